"""Reads `requests.txt` and `responses.txt`, and notes which of their fields a script sends and receives."""

import collections
import functools
import pathlib

from google.protobuf.message import DecodeError, Message
from harness import wire


@functools.cache
def claims(table, verdict="honoured") -> dict[str, set[str]]:
    """The fields with this verdict, as `package.Message.field`, by the differential script that their line names."""
    fields = collections.defaultdict(set)
    for line in pathlib.Path(__file__).with_name(f"{table}.txt").read_text().splitlines():
        if not line.startswith(" "):
            message = line
            continue
        names, _, judgement = line.partition(": ")
        word, _, test = judgement.partition(", ")
        if word == verdict and "::" not in test:
            fields[f"differential/{test}"] |= {f"{message}.{name}" for name in names.split()}
    return dict(fields)


@functools.cache
def name_of(field) -> str:
    return field.full_name.removeprefix("temporal.api.").replace(".v1.", ".")


def walk(message, removed=None) -> set[str]:
    """The names of the fields that are set in a message, at any depth. Clears the field `removed`."""
    if message.DESCRIPTOR.full_name == "google.protobuf.Any":
        return walk_packed(message, removed)
    names = set()
    for field, value in message.ListFields():
        names.add(name_of(field))
        if name_of(field) == removed:
            message.ClearField(field.name)
        elif isinstance(value, Message):
            names |= walk(value, removed)
        elif field.message_type:
            for item in value.values() if hasattr(value, "values") else value:
                names |= walk(item, removed) if isinstance(item, Message) else set()
    return names


def walk_packed(packed, removed) -> set[str]:
    try:
        message = wire.unpack(packed)
    except DecodeError:
        return set()
    names = set() if message is packed else walk(message, removed)
    if removed in names:
        packed.Pack(message)
    return names


class Watched:
    """A connection that keeps the calls of one script, and removes the field `removed` from its requests."""

    def __init__(self, connection, removed=None):
        self.connection, self.removed = connection, removed
        self.calls = []

    def __getattr__(self, name):
        return getattr(self.connection, name)

    def start(self, method, request, **options):
        sent = set() if isinstance(request, bytes) else walk(request, self.removed)
        future = self.connection.start(method, request, **options)
        self.calls.append((sent, future))
        return future

    def unproven(self, script) -> list[str]:
        """The fields for which the tables name the script, although it has not sent or received them."""
        unsent = claims("requests").get(script, set()).difference(*(sent for sent, _ in self.calls))
        unseen = set(claims("responses").get(script, ()))
        for _, future in self.calls:
            if unseen and future.done() and not future.cancelled() and not future.exception():
                unseen -= walk(future.result())
        return sorted(unsent | unseen)


def is_named(script) -> bool:
    return script in claims("requests") or script in claims("responses")
