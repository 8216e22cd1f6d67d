"""Finds the fields of a request that can be large, and makes one of them large while the others stay valid."""

import functools
import itertools

from .api import new

MESSAGE_BYTES = (4 << 20) - 4096
# Also just below the hard limit of the quota.
BLOB_BYTES = 2_000_000
MEDIUM_BYTES = 60_000
ID_BYTES = 1000
# The sizes that are tried, at or just below each limit of the server.
LENGTHS = (MESSAGE_BYTES, BLOB_BYTES, 500_000, MEDIUM_BYTES, 2000, ID_BYTES, 250, 60)
COUNTS = (100_000, 10_000, 1990, 1000, 100, 10, 1)
# A longer list takes seconds, so the list of a message that many methods share is that long in only one of them.
REPETITION_COUNT_MAX = 10_000
# Replaced by a different text in each element of a large list or map.
EACH = "each-one-0"

JSON = {"metadata": {"encoding": b"json/plain"}, "data": b'["a"]'}
VERSION = {"deployment_name": "d", "build_id": "1"}
RUN = {"namespace": "n", "run_id": "00000000-0000-4000-8000-000000000000"}
# The content of messages that are invalid when empty, by the end of their full name.
VALID = {
    "Callback": {"nexus": {"url": "http://127.0.0.1:1/"}},
    "common.v1.Link": {"batch_job": {"job_id": "j"}},
    "Link.WorkflowEvent": RUN | {"workflow_id": "w"},
    "Link.Workflow": RUN | {"workflow_id": "w"},
    "Link.Activity": RUN | {"activity_id": "a"},
    "Link.NexusOperation": RUN | {"operation_id": "o"},
    "Link.Callback": {
        "namespace": "n",
        "request_id": "r",
        "execution": {"type": 1, "business_id": "w", "run_id": RUN["run_id"]},
    },
    "SearchAttributes": {"indexed_fields": {"TemporalChangeVersion": JSON}},
    "TaskQueue": {"name": "q"},
    "StickyExecutionAttributes": {"worker_task_queue": {"name": "s", "kind": 2}},
    "WorkerDeploymentOptions": VERSION | {"worker_versioning_mode": 1},
    "WorkerDeploymentVersion": VERSION,
    "VersioningOverride": {"auto_upgrade": True},
    "PinnedOverride": {"behavior": 1, "version": VERSION},
    "WorkerHeartbeat": {"worker_instance_key": EACH},
    "WorkflowExecution": {"workflow_id": EACH},
    "SignalWorkflow": {"signal_name": "s"},
    "TimeSkippingConfig": {"enabled": True, "fast_forward_config": {"id": "f", "duration": {"seconds": 1}}},
    "Deployment": {"series_name": "d", "build_id": "1"},
    "Range": {"start": 1},
    "IntervalSpec": {"interval": {"seconds": 10**9}},
}
# Texts with a syntax, by the name of their field.
SYNTAX = {
    "query": "TaskQueue = '%s'",
    "ListSchedulesRequest.query": "ScheduleId = '%s'",
    "CountSchedulesRequest.query": "ScheduleId = '%s'",
    "details": '"%s"',
    "visibility_query": "TaskQueue = '%s'",
    "filter": "TaskQueue = '%s'",
    "url": "http://127.0.0.1:1/%s",
    "cron_string": "0 0 1 1 * #%s",
    "data": '["%s"]',
}
# Texts that are lists of numbers, by the name of their field: an item, and the end.
LISTS = dict.fromkeys(("second", "minute", "hour", "day_of_month", "month", "day_of_week"), (b"1,", b"1"))
LISTS |= {"year": (b"2099,", b"2099"), "cron_schedule": (b"1,", b"1 0 1 1 *")}
NUMBERS = itertools.count()


def valid(descriptor):
    endings = [it for it in VALID if descriptor.full_name.endswith(f".{it}")]
    return new(descriptor, **VALID[max(endings, key=len)] if endings else {})


def is_map(field):
    return field.message_type and field.message_type.GetOptions().map_entry


def unpacked(message):
    """The content of an `Any`, or None."""
    if message.DESCRIPTOR.full_name == "google.protobuf.Any" and message.type_url:
        content = new(message.DESCRIPTOR.file.pool.FindMessageTypeByName(message.TypeName()))
        message.Unpack(content)
        return content


def element(message, field, index=0):
    """A copy of a field's value, or of one element or entry; a valid one if there is none."""
    value = getattr(message, field.name)
    if is_map(field):
        entries = ({"key": it, "value": value[it]} for it in value)
        return new(field.message_type, **next(entries, {"key": EACH}))
    if not field.message_type:
        return value[0] if value else {field.TYPE_STRING: EACH, field.TYPE_BYTES: EACH.encode()}.get(field.type, 1)
    copy = valid(field.message_type)
    if len(value) if field.is_repeated else message.HasField(field.name):
        copy.CopyFrom(value[index] if field.is_repeated else value)
    return copy


def fields(message, outer=()):
    """Yields the path and descriptor of each string, bytes, map and repeated field. `[]` stands for all elements."""
    if (content := unpacked(message)) is not None:
        message = content
    outer = (*outer, message.DESCRIPTOR)
    for field in message.DESCRIPTOR.fields:
        if field.is_repeated:
            yield f"{field.name}[]", field
        if field.type in (field.TYPE_STRING, field.TYPE_BYTES):
            yield field.name, field
        elif field.message_type and field.message_type not in outer:
            yield from ((f"{field.name}.{path}", it) for path, it in fields(element(message, field), outer))


def leaf(message, path):
    """The message that has the last field of a path, and that field."""
    if (content := unpacked(message)) is not None:
        message = content
    name, _, rest = path.partition(".")
    field = message.DESCRIPTOR.fields_by_name[name.removesuffix("[]")]
    return leaf(element(message, field), rest) if rest else (message, field)


def sizes(request, path, is_repetition):
    """The sizes in bytes to try for a field, in descending order."""
    if not path.endswith("[]"):
        return LENGTHS
    one = len(encoded(*leaf(request, path)))
    all_sizes = (MESSAGE_BYTES, BLOB_BYTES, *(one * it for it in COUNTS if one * it < BLOB_BYTES))
    return [it for it in all_sizes if not is_repetition or it <= one * REPETITION_COUNT_MAX]


def enlarged(message, path, size) -> bytes:
    """The encoding of a message whose field at `path` has `size` bytes, and differs from all earlier values."""
    if (content := unpacked(message)) is not None:
        return delimited(1, message.type_url.encode()) + delimited(2, enlarged(content, path, size))
    name, _, rest = path.partition(".")
    field = message.DESCRIPTOR.fields_by_name[name.removesuffix("[]")]
    # The only list whose order matters is that of a start and an update.
    index = int(rest.startswith("update_workflow."))
    if rest:
        value = delimited(field.number, enlarged(element(message, field, index), rest, size))
    elif name.endswith("[]"):
        value = repeated(encoded(message, field), size).replace(b"each-", b"%05x" % next(NUMBERS))
    elif name in LISTS:
        item, end = LISTS[name]
        value = delimited(field.number, item * ((size - len(end)) // len(item)) + end)
    else:
        syntax = SYNTAX.get(f"{message.DESCRIPTOR.name}.{name}", SYNTAX.get(name, "%s")).encode()
        value = delimited(field.number, syntax % (b"%d" % next(NUMBERS)).ljust(size - len(syntax) + 2, b"x"))
    others = new(message.DESCRIPTOR)
    others.CopyFrom(message)
    if field.is_repeated and not is_map(field):
        del getattr(others, field.name)[index : index + 1]
    else:
        others.ClearField((field.containing_oneof or field).name)
    return others.SerializeToString() + value if index else value + others.SerializeToString()


def encoded(message, field):
    """One element of a list or map, with its tag."""
    if field.message_type:
        return delimited(field.number, element(message, field).SerializeToString())
    return new(message.DESCRIPTOR, **{field.name: [element(message, field)]}).SerializeToString()


@functools.lru_cache(32)
def repeated(one, size):
    parts, count = one.split(EACH.encode()), size // len(one)
    return b"".join([(b"each-%05x" % it).join(parts) for it in range(count)]) if parts[1:] else one * count


def delimited(number, content):
    return varint(number << 3 | 2) + varint(len(content)) + content


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)
