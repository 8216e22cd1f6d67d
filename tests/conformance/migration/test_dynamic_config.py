"""One workload on both servers, with each numeric key of docs/configuration.md at zero, and with all of them large.

The differential scripts cover the defaults, and the limits that `differential/lowered.py` sets.
"""

import concurrent.futures
import contextlib
import pathlib
import re

from differential import commands
from differential.case import Case
from harness import servers, wire
from harness.cluster import free_ports
from harness.report import show

DOCUMENT = pathlib.Path(__file__).parents[3] / "docs/configuration.md"
ROWS = re.findall(r"^\| `([\w.]+)` \| ([^|]+) \| `(null|[\d.]+[smh]?)` \|(.*)", DOCUMENT.read_text(), re.MULTILINE)
KEYS = {key: unit for key, unit, _, text in ROWS if "specific to Everlog" not in text and not key.startswith("quota.")}
LARGE = {"duration": '"1000h"', "fraction": "1", "levels": "5", "rows": "100000"}
UNUSABLE = ["no workflow starts"]
# The keys whose zero differs on purpose.
KNOWN = {
    "frontend.namespaceRPS.visibility": "Temporal lets the first call pass",
    "frontend.historyMaxPageSize": "pages are shorter than a request asks for",
    "limit.historyMaxPageSize": "Temporal dispatches no workflow task",
}
REJECTED = ["the value is rejected"]


def outcomes(server):
    """The code of each call, and the events of the workflow."""
    t = Case("settings.workload", server.connect(), "1", 1)
    found = []

    def call(method, timeout=5, **fields):
        try:
            response = t.quiet(method, timeout=timeout, **fields)
        except wire.Failure as failure:
            found.append(f"{method}: {failure.code}")
            return None
        is_empty = method.startswith("Poll") and not response.task_token
        found.append(f"{method}: {'empty' if is_empty else 'ok'}")
        return None if is_empty else response

    data = commands.payloads("x")
    execution = {"workflow_id": t.id}
    queue = {"task_queue": {"name": t.queue}}
    action = {"workflow_id": t.id, "workflow_type": {"name": "probe"}, "input": data}
    if not call("StartWorkflowExecution", request_id="start", **action, **queue):
        return UNUSABLE

    call("SignalWorkflowExecution", workflow_execution=execution, signal_name="go", input=data)
    if task := call("PollWorkflowTaskQueue", **queue):
        work = [commands.schedule_activity(t), commands.start_timer(), commands.modify_properties(note="x")]
        if call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=work):
            if task := call("PollActivityTaskQueue", **queue):
                call("RecordActivityTaskHeartbeat", task_token=task.task_token, details=data)
                call("RespondActivityTaskCompleted", task_token=task.task_token, result=data)

    call("ListWorkflowExecutions")
    call("CreateSchedule", schedule_id="s", request_id="s", schedule={"action": {"start_workflow": action | queue}})
    call("TerminateWorkflowExecution", workflow_execution=execution)
    if page := call("GetWorkflowExecutionHistory", execution=execution, maximum_page_size=100):
        found.append([it.event_type for it in page.history.events])
    return found


def run(name, program, settings):
    port = free_ports(1)
    flags = [f"--port={port}", *servers.dynamic_flags(settings)]
    with servers.Server(name, servers.local_addresses(port, 1)) as server:
        process = server.spawn(name, *program, *flags)
        with contextlib.suppress(AssertionError):
            server.until_ready(name, process, lambda: is_answering(server))
            return outcomes(server)
        if name != "everlog":
            return UNUSABLE
        assert any(f"`{key}`" in server.tails() for key in settings), f"it fails for another reason:\n{server.tails()}"
        return REJECTED


def is_answering(server):
    """Whether the namespace exists, or calls are rejected. Not every setting lets a server become ready."""
    fields = {"namespace": "default", "execution": {"workflow_id": "w"}}
    request = wire.METHODS.request("DescribeWorkflowExecution", fields)
    with contextlib.closing(wire.Connection(server.addresses)) as connection:
        try:
            wire.finish(connection.start("DescribeWorkflowExecution", request, timeout=2, metadata=wire.CLI_METADATA))
        except wire.Failure as failure:
            is_starting = failure.code in ("Unavailable", "DeadlineExceeded") or "Namespace default" in failure.message
            return not is_starting
    return True


def differences(everlog, settings):
    temporal = [servers.temporal_cli(), "server", "start-dev", "--headless", "--log-level=error"]
    ports = [f"--{it}-port={free_ports(1)}" for it in ("http", "peer", "metrics")]
    ours = run("everlog", [everlog, "dev", "--headless", *ports], settings)
    if ours == REJECTED:
        return REJECTED
    theirs = run("temporal", temporal, servers.TEMPORAL_SETTINGS | settings)
    return [f"- {it}" for it in theirs if it not in ours] + [f"+ {it}" for it in ours if it not in theirs]


def test_large_values(everlog):
    assert differences(everlog, {key: LARGE.get(unit, 1 << 30) for key, unit in KEYS.items()}) == []


def test_zero(everlog):
    """A zero has Temporal's effect, or is rejected."""

    def at_zero(key):
        return differences(everlog, {key: '"0s"' if KEYS[key] == "duration" else 0})

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        found = dict(zip(KEYS, pool.map(at_zero, KEYS), strict=True))

    show(f"{len(found)} keys; zero is rejected for {[key for key, it in found.items() if it == REJECTED]}")

    # Temporal lets one call pass, and its own workers race the workload for it.
    assert found.pop("frontend.namespaceRPS")[-1:] in ([], [f"+ {UNUSABLE[0]}"])
    different = {key: it for key, it in found.items() if it and it != REJECTED}
    assert different.keys() == KNOWN.keys(), different
