"""The largest filters and pages of every list and count, and long resets, with many callers and capped memory."""

import collections
import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import sys

import pytest
from harness import wire
from harness.cluster import until
from security.issuer import Issuer

from . import cases
from .node import UNLIMITED, Node
from .values import BLOB_BYTES, MESSAGE_BYTES, NUMBERS

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it measures its node through /proc")
CAP_BYTES = 512 << 20
CALLERS = 40
# Of each kind. Together they fill several pages.
ROWS = 200
ARCHIVED = "ListArchivedWorkflowExecutions"
# The field that has the rows of each list.
LISTS = {
    "ListWorkflowExecutions": "executions",
    "ScanWorkflowExecutions": "executions",
    "ListOpenWorkflowExecutions": "executions",
    "ListClosedWorkflowExecutions": "executions",
    ARCHIVED: "executions",
    "ListSchedules": "schedules",
    "ListActivityExecutions": "executions",
    "ListNexusOperationExecutions": "operations",
    "ListWorkers": "workers_info",
    "ListWorkerDeployments": "worker_deployments",
    "ListBatchOperations": "operation_info",
}
FILTERED = [
    *(it for it in LISTS if not re.search("Open|Closed|Deployments|Batch", it)),
    *(f"Count{it}" for it in ("WorkflowExecutions", "ActivityExecutions", "NexusOperationExecutions")),
    "CountSchedules",
    "CountWorkers",
]
KEYWORDS = [f"Keyword{number}" for number in range(8)]
# By their numbers in the API.
ATTRIBUTES = dict.fromkeys(KEYWORDS, 2) | {"Note": 1, "Tags": 7}
LONG = "x" * (MESSAGE_BYTES - 100)
PATTERN = "".join(map(chr, range(0x100, 0x100 + 120)))


def literals(count, length=0):
    return [f"'{number:0{length}}'" for number in range(count)]


# `{0}` is a keyword. The filters with `Note` or `Tags` are invalid for workers, which must be cheap too.
FILTERS = {
    "long equal": f"{{0}} = '{LONG}'",
    "long range": f"{{0}} != '{LONG}'",
    "long prefix": f"{{0}} STARTS_WITH '{LONG}'",
    "long part": f"{{0}} CONTAINS '{LONG}'",
    "long between": f"{{0}} BETWEEN '{LONG[::2]}' AND '{LONG[::2]}'",
    "long values": f"{{0}} IN ({','.join(literals(64, 60_000))})",
    "long items": f"Tags IN ({','.join(literals(64, 60_000))})",
    "long word": f"Note = '{LONG[:250_000]}'",
    "many values": f"{{0}} IN ({','.join(literals(130_000))})",
    "many scans": " OR ".join(f"{{0}} = {it}" for it in literals(80, 1000)),
    "many patterns": " OR ".join([f"{{0}} LIKE '{PATTERN}'"] * 15_000),
    "many words": f"Note = '{' '.join(f'w{number}' for number in range(35_000))}'",
    "too many words": f"Note = '{'a ' * (len(LONG) // 2)}'",
    "long phrase": f"Note = '{'a-' * 120_000}'",
}


class CappedNode(Node):
    """A node with the usual allocator and shards. The kernel kills it at its limit, if the test may create a cgroup."""

    def __init__(self, binary, issuer):
        super().__init__(binary, issuer)
        self.archive = self.directory / "archive"
        self.archive.mkdir()
        self.node.env = {}
        self.node.settings += [
            f"memory_limit={CAP_BYTES}",
            "raft.shards=16",
            f'dynamic."archival.allowedPrefixes"={json.dumps(json.dumps([self.archive.as_uri()]))}',
            'dynamic."history.archivalProcessorArchiveDelay"="1s"',
        ]
        with contextlib.suppress(OSError):
            self.node.launcher = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', self.new_cgroup() / "cgroup.procs"]

    def new_cgroup(self):
        """It is below the cgroup of this process, whose limits thus still apply."""
        own = dict(line.split(":", 2)[1:] for line in pathlib.Path("/proc/self/cgroup").read_text().splitlines())
        controller, limit = ("memory", "memory.limit_in_bytes") if "memory" in own else ("", "memory.max")
        cgroup = pathlib.Path("/sys/fs/cgroup", controller, own[controller].lstrip("/"), self.directory.name)
        cgroup.mkdir()
        self.callback(cgroup.rmdir)
        (cgroup / limit).write_text(str(CAP_BYTES))
        return cgroup

    @contextlib.contextmanager
    def within_cap(self):
        """Checks the kernel's high-water mark, which needs no cgroup, and that another namespace can still list."""
        process = pathlib.Path(f"/proc/{self.node.process.pid}")
        (process / "clear_refs").write_text("5")
        yield
        assert self.node.process.poll() is None, f"the node was killed\n{self.tails()}"
        peak_bytes = int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1]) << 10
        assert peak_bytes < CAP_BYTES
        self.neighbour.call("ListWorkflowExecutions")


@pytest.fixture(scope="module")
def node(everlog):
    with Issuer() as issuer, CappedNode(everlog, issuer) as node:
        node.replace()
        yield node


@pytest.fixture(scope="module")
def tenant(node):
    """A namespace with large rows of each kind."""
    t = node.tenant(UNLIMITED)
    t.call("AddSearchAttributes", search_attributes=ATTRIBUTES)
    archival = {"visibility_archival_state": 2, "visibility_archival_uri": node.archive.as_uri()}
    node.administrator.call("UpdateNamespace", namespace=UNLIMITED, config=archival)

    for number in range(ROWS):
        t.id = f"id-{next(NUMBERS)}"
        values = {name: f"{number:02000}" for name in KEYWORDS} | {"Note": "a " * 900, "Tags": ["t"]}
        indexed = {"search_attributes": {"indexed_fields": {name: payload(it) for name, it in values.items()}}}
        shown = indexed | {"memo": {"fields": {"m": {"data": os.urandom(20_000 if number % 25 else BLOB_BYTES)}}}}

        t.call("StartWorkflowExecution", **cases.start(t), **shown)
        t.call("TerminateWorkflowExecution", workflow_execution={"workflow_id": t.id})
        t.call("StartWorkflowExecution", **cases.start(t), **shown)
        t.call("CreateSchedule", **cases.new_schedule(t), **shown)
        t.call("StartActivityExecution", activity_id=t.id, **cases.ACTIVITY, **cases.queue(t), **indexed)
        t.call("StartNexusOperationExecution", operation_id=t.id, **cases.OPERATION, **indexed)
        heartbeat = {"worker_instance_key": t.id, "plugins": [{"name": "p" * 1000}] * 50}
        t.call("RecordWorkerHeartbeat", worker_heartbeat=[heartbeat])
        if number < expected_rows("ListBatchOperations"):
            cases.deployment(t)
            cases.running_batch(t)

    until(lambda: count_rows(t, ARCHIVED), ROWS, "the closed runs to be archived")
    return t


def payload(value):
    return {"metadata": {"encoding": b"json/plain"}, "data": json.dumps(value).encode()}


def expected_rows(method):
    if method in ("ListWorkerDeployments", "ListBatchOperations"):
        return 20
    return 2 * ROWS if method in ("ListWorkflowExecutions", "ScanWorkflowExecutions") else ROWS


def count_rows(tenant, method):
    """Reads all pages, at the largest page size."""
    count, token = 0, b""
    while True:
        page = tenant.call(method, next_page_token=token)
        count, token = count + len(getattr(page, LISTS[method])), page.next_page_token
        if not token:
            return count


def at_once(tenant, method, requests):
    """The number of calls with each outcome."""

    def outcome(request):
        try:
            tenant.send(method, request)
        except wire.Failure as failure:
            return failure.code
        return "OK"

    with concurrent.futures.ThreadPoolExecutor(len(requests)) as threads:
        return collections.Counter(threads.map(outcome, requests))


def repeated(tenant, method, callers, **fields):
    return at_once(tenant, method, [tenant.request(method, **fields).SerializeToString()] * callers)


def test_every_list_and_count_with_a_filter_is_covered(node):
    with_query = {name for name, it in node.methods.items() if "query" in it.input_type.fields_by_name}
    assert {it for it in with_query if re.match("List|Scan|Count", it)} == set(FILTERED)


@pytest.mark.parametrize("method", LISTS)
def test_pages(node, tenant, method):
    with node.within_cap():
        outcomes = repeated(tenant, method, CALLERS)
        # Responses that the callers are slow to read may get others rejected, which SDKs retry.
        assert outcomes["OK"] and outcomes.keys() <= {"OK", "ResourceExhausted"}
        assert count_rows(tenant, method) == expected_rows(method)


@pytest.mark.parametrize("method", [it for it in FILTERED if it.startswith("Count") and it != "CountWorkers"])
def test_groups(node, tenant, method):
    with node.within_cap():
        assert repeated(tenant, method, CALLERS, query=f"GROUP BY {KEYWORDS[0]}") == {"OK": CALLERS}


@pytest.mark.parametrize("method", FILTERED)
def test_filters(node, tenant, method):
    keyword = "TaskQueue" if method.endswith("Workers") else KEYWORDS[0]
    for name, text in FILTERS.items():
        with node.within_cap():
            outcomes = repeated(tenant, method, 4, query=text.format(keyword))
        is_invalid = "InvalidArgument" in outcomes and (name == "too many words" or keyword == "TaskQueue")
        assert outcomes.keys() <= {"InvalidArgument" if is_invalid else "OK", "ResourceExhausted"}, name


def test_resets(everlog):
    with Issuer() as issuer, CappedNode(everlog, issuer) as node:
        node.replace()
        t, method, requests = node.tenant(UNLIMITED), "ResetWorkflowExecution", []
        for number in range(16):
            t.id = f"long-{number}"
            run = {"workflow_execution": cases.idle(t)}
            for _ in range(150):
                signal = {"signal_name": "s", "input": {"payloads": [{"data": os.urandom(100_000)}]}}
                t.call("SignalWorkflowExecution", **run, **signal)
            requests.append(t.request(method, **run, workflow_task_finish_event_id=4).SerializeToString())

        node.restart()
        with node.within_cap():
            assert at_once(t, method, requests) == {"OK": len(requests)}
