"""Renders messages as lines of text by which two servers can be compared.

Values that must differ between servers (times, run ids, tokens) become placeholders that keep what may not differ: that
the field is present, and that equal ids are equal. Every other field that is set is shown unchanged, so a field that
one server omits is a line in the diff.
"""

import json
import re

from google.protobuf.descriptor import FieldDescriptor
from harness import wire
from temporalio.api.workflowservice.v1 import SignalWithStartWorkflowExecutionResponse

INDENT = "  "
TEXT_CHARS_MAX = 400

UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
TIME_IN_TEXT = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)")
# Each server has its own ports, and so has each peer of a script.
ADDRESS = re.compile(r"(127\.0\.0\.1|localhost):\d{4,5}")

RUN_OF_ONE = re.compile(r"([^ ])\1{39,}")

# Opaque, server-specific bytes.
TOKENS = {"task_token", "next_page_token", "token", "run_id_token", "long_poll_token", "conflict_token"}
# Values that depend on the server's encoding and bookkeeping, not on the workflow.
MEASURES = {
    "history_size_bytes",
    "state_transition_count",
    "size_bytes",
    "state_size_bytes",
    "execution_duration",
}
# Maps with server-generated keys.
NAMED_BY_SERVER = {"queries"}
# Lists that Temporal builds from a map, in nondeterministic order.
UNORDERED = {
    "messages",
    "pending_activities",
    "pending_children",
    "pending_nexus_operations",
    "pollers",
    "task_queue_infos",
    "version_task_queues",
    "worker_deployments",
}
# Hints about load, which depend on how long a poll happened to wait, and on how far a change has propagated.
HINTS = {"backlog_count_hint", "poller_scaling_decision", "routing_config_update_state"}
# Optional capabilities: each server reports its own.
OFFERS = {"capabilities"}
# Fields that the pinned Temporal server does not have yet. The part `newer` checks them.
NEWER = {"propagated_nexus_serialization_context"}
# Predefined search attributes that are newer than the reference server.
NEWER_ATTRIBUTES = {"TemporalPriorityKey", "TemporalFairnessKey"}
# Internal ids of Temporal's storage.
STORAGE = {"task_id_block"}
OMITTED = HINTS | OFFERS | NEWER | STORAGE
# The API's RATE_LIMIT_SOURCE_SYSTEM.
SOURCE_SYSTEM = 3
# Headers that contain measured durations or opaque tokens.
MEASURED_HEADERS = {"request-timeout", "operation-timeout", "nexus-operation-timeout"}
TOKEN_HEADERS = {"temporal-callback-token"}
# The result of the system Nexus operation: its serialised form contains ids.
SYSTEM_RESULT = SignalWithStartWorkflowExecutionResponse
# Durations that depend on elapsed time.
MEASURED_DURATIONS = {"first_workflow_task_backoff"}


class Renderer:
    """Renders the messages of one transcript; ids are numbered as they are first seen."""

    def __init__(self):
        self.uuids = {}
        self.shown_events = set()

    def text(self, value: str) -> str:
        # Everlog adds to an UNIMPLEMENTED what to use instead.
        value = re.sub(r' \(Everlog: [^"]*\)', "", value)
        value = UUID.sub(lambda m: self.name(m.group()), value)
        value = TIME_IN_TEXT.sub("<time>", value)
        value = ADDRESS.sub("<address>", value)
        # Go's text format of messages varies its white space on purpose.
        value = re.sub(" +", " ", value)
        value = RUN_OF_ONE.sub(lambda m: f"<{m[1]} x {len(m[0])}>", value)
        if len(value) > TEXT_CHARS_MAX:
            value = f"{value[:40]}.. ({len(value)} chars)"
        return value

    def name(self, uuid: str) -> str:
        return self.uuids.setdefault(uuid, f"<uuid {len(self.uuids) + 1}>")

    def message(self, message, depth=0) -> list[str]:
        kind = message.DESCRIPTOR.full_name
        if kind == "temporal.api.history.v1.History":
            return self.history(message, depth)
        lines = []
        for field, value in message.ListFields():
            if field.name in OMITTED:
                continue
            if field.name == "requests_per_second" and is_the_systems(message):
                # The system default rate limit is server-specific.
                continue
            if field.name == "first_workflow_task_backoff" and is_throttled(message):
                continue
            if field.name == "first_workflow_task_backoff" and message.cron_schedule:
                # The backoff until the next cron time depends on when the script runs.
                lines.append(f"{INDENT * depth}{field.name}: <until its time>")
                continue
            if field.name == "start_to_close_timeout" and is_backed_off(message):
                lines.append(f"{INDENT * depth}{field.name}: <with backoff>")
                continue
            lines += self.field(field, value, depth)
        return lines

    def field(self, field, value, depth) -> list[str]:
        name = field.name
        if field.message_type and field.message_type.GetOptions().map_entry:
            of = field.message_type.fields_by_name["value"]
            return [
                line
                for shown, key in sorted((self.key(name, key), key) for key in sorted(value))
                if key not in NEWER_ATTRIBUTES
                for line in self.one(of, f"{name}[{shown}]", self.value(key, value[key]), depth)
            ]
        if is_repeated(field):
            items = [self.one(field, f"{name}[]", item, depth) for item in value]
            if name in UNORDERED:
                items.sort()
            return [line for item in items for line in item]
        return self.one(field, name, value, depth)

    def key(self, name, key) -> str:
        return "*" if name in NAMED_BY_SERVER else self.text(str(key))

    def value(self, key, value):
        """The value of a map, or its placeholder."""
        if isinstance(value, str) and str(key).lower() in MEASURED_HEADERS:
            return "<measure>"
        return "<token>" if isinstance(value, str) and str(key).lower() in TOKEN_HEADERS else value

    def one(self, field, label, value, depth) -> list[str]:
        margin = INDENT * depth
        if field.type != FieldDescriptor.TYPE_MESSAGE:
            return [f"{margin}{label}: {self.scalar(field, value)}"]
        brief = self.brief(field, value)
        if brief is not None:
            return [f"{margin}{label}: {brief}"]
        if value.DESCRIPTOR.full_name == "google.protobuf.Any":
            value = wire.unpack(value)
            label = f"{label} ({value.DESCRIPTOR.name})"
        inner = self.message(value, depth + 1)
        return [f"{margin}{label}:", *inner] if inner else [f"{margin}{label}: {{}}"]

    def scalar(self, field, value) -> str:
        if field.name in TOKENS:
            return "<token>"
        if field.name in MEASURES:
            return "<measure>"
        if field.enum_type:
            known = field.enum_type.values_by_number.get(value)
            return known.name if known else str(value)
        if isinstance(value, bytes):
            return self.data(value)
        if isinstance(value, str):
            return f'"{self.text(value)}"'
        return str(value)

    def data(self, value: bytes) -> str:
        try:
            return self.text(value.decode())
        except UnicodeDecodeError:
            return f"0x{value[:40].hex()} ({len(value)} bytes)"

    def brief(self, field, value):
        """Messages that read better on one line; None for all others."""
        kind = value.DESCRIPTOR.full_name
        if field.name in MEASURES:
            return "<measure>"
        if kind == "google.protobuf.Timestamp":
            return "<time>" if value.seconds > 0 else "<time zero>"
        if kind == "google.protobuf.Duration":
            seconds = round(value.seconds + value.nanos / 1e9, 3)
            return measured(seconds) if field.name in MEASURED_DURATIONS else f"{seconds:g}s"
        if kind == "temporal.api.common.v1.Payload":
            return self.payload(value)
        return None

    def payload(self, value) -> str:
        metadata = dict(value.metadata)
        encoding = metadata.pop("encoding", b"").decode(errors="replace")
        rest = "".join(f" {k}={self.data(metadata[k])}" for k in sorted(metadata))
        if metadata.get("messageType") == SYSTEM_RESULT.DESCRIPTOR.full_name.encode():
            return f"[{encoding}{rest}] {' '.join(self.message(SYSTEM_RESULT.FromString(value.data)))}"
        return f"[{encoding}{rest}] {self.data(value.data)}"

    def history(self, history, depth) -> list[str]:
        """A history: one heading an event, its attributes under it.

        An event that was already shown, word for word, is only named: a task's
        history repeats what came before, and the diff should not.
        """
        lines = []
        for event in history.events:
            shown = self.event(event, depth)
            key = tuple(line.strip() for line in shown)
            lines += shown[:1] if key in self.shown_events else shown
            self.shown_events.add(key)
        if len(history.events) > 1:
            lines.append(INDENT * depth + f"(task ids: {direction([e.task_id for e in history.events])})")
        return lines

    def event(self, event, depth) -> list[str]:
        kind = event.DESCRIPTOR.fields_by_name["event_type"].enum_type.values_by_number[event.event_type]
        lines = [f"{INDENT * depth}{event.event_id} {kind.name.removeprefix('EVENT_TYPE_')}"]
        inner = INDENT * (depth + 1)
        if not event.HasField("event_time"):
            lines.append(inner + "event_time is missing")
        for field, value in event.ListFields():
            if field.name in ("event_id", "event_type", "event_time"):
                continue
            if field.name == "task_id":
                continue
            if field.name.endswith("_event_attributes"):
                lines += self.message(value, depth + 1)
            else:
                lines += self.field(field, value, depth + 1)
        return lines

    def failure(self, failure) -> list[str]:
        """An error: its code, message and typed details."""
        if failure.code == "DeadlineExceeded" and not failure.details:
            # Whether the client's or the server's deadline fires first is a race.
            return ["! DeadlineExceeded"]
        lines = [f"! {failure.code}: {self.text(failure.message)}"]
        for detail in failure.details:
            lines.append(f"{INDENT}detail {detail.DESCRIPTOR.name}:")
            lines += self.message(detail, 2)
        return lines


    # Over HTTP

    def http(self, status, headers, text):
        """An HTTP response, as transcript lines and as parsed JSON."""
        kind = (headers["content-type"] or "").partition(";")[0]
        # Temporal sends plain JSON with the content type `*`.
        kind = "application/json" if kind == "*" else kind
        try:
            value = json.loads(text) if text else None
        except ValueError:
            return [f"{status} {kind} ({'empty' if not text else 'no JSON'})"], None
        shown = json.dumps(self.plain(value), indent=2, sort_keys=True, ensure_ascii=False)
        several = len(text.splitlines()) > 1
        return [f"{status} {kind}{' over several lines' if several else ''}", *shown.splitlines()], value

    def plain(self, value, name=""):
        """JSON without the values that may differ between servers."""
        name = snake(name)
        if name in MEASURES:
            return "<measure>"
        if name in TOKENS:
            return "<token>"
        if isinstance(value, dict):
            kept = {k: v for k, v in value.items() if snake(k) not in HINTS | OFFERS | NEWER | {"task_id"}}
            return {self.text(k): self.plain(v, k) for k, v in kept.items() if k not in NEWER_ATTRIBUTES}
        if isinstance(value, list):
            return [self.plain(item, name) for item in value]
        if not isinstance(value, str):
            return value
        # Removes the location in Temporal's source from an error message.
        return self.text(re.sub(r" \(in /.*\)$", "", value))


def snake(name: str) -> str:
    return re.sub("([A-Z])", lambda m: "_" + m[1].lower(), name)


def direction(numbers) -> str:
    """The order of a list of task ids: their values are server-specific, their order is not.

    Events that are not written yet have no task id.
    """
    numbers = [n for n in numbers if n]
    if not numbers:
        return "missing"
    if numbers == sorted(set(numbers)):
        return "rising"
    return "falling" if numbers[::-1] == sorted(set(numbers)) else "mixed"


def measured(seconds: float) -> str:
    if seconds == int(seconds):
        return f"{seconds:g}s"
    return "less than a second" if seconds < 1 else f"about {round(seconds)}s"


def is_throttled(message) -> bool:
    """Whether the first workflow task backoff is only continue-as-new throttling, which is at most a second."""
    continued = "CONTINUE_AS_NEW_INITIATOR_WORKFLOW"
    initiators = message.DESCRIPTOR.fields_by_name["initiator"].enum_type.values_by_number
    backoff = message.first_workflow_task_backoff
    return initiators[message.initiator].name == continued and backoff.seconds + backoff.nanos / 1e9 <= 1


def is_backed_off(message) -> bool:
    """Whether this workflow task was retried so often that its timeout includes a jittered backoff."""
    if message.DESCRIPTOR.name != "WorkflowTaskScheduledEventAttributes":
        return False
    return message.attempt > 3 and message.start_to_close_timeout.nanos != 0


def is_repeated(field) -> bool:
    value = getattr(field, "is_repeated", None)
    return value if value is not None else field.label == FieldDescriptor.LABEL_REPEATED


def is_the_systems(message) -> bool:
    """Whether this is a rate limit that neither a worker nor an operator has set."""
    return message.DESCRIPTOR.name == "EffectiveRateLimit" and message.rate_limit_source == SOURCE_SYSTEM
