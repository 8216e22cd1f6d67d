"""Runs every field if this part is named on the command line, and otherwise a sample."""

import concurrent.futures
import contextlib
import functools
import os
import queue
import re
import sys

import pytest
from harness.parallel import cancelling, selected
from harness.plugin import OPTIONS
from harness.report import show
from security.issuer import Issuer

from . import values
from .cases import CASES
from .node import Node
from .trial import SlowRestart, Trial

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it measures its nodes through /proc")
NODES_MAX = 8
RESTART_ATTEMPTS = 3
# One field for each place in which a node keeps what a tenant sends.
SAMPLE = {
    "StartWorkflowExecution/memo.fields.value.data",
    "StartWorkflowExecution/workflow_id",
    "StartWorkflowExecution/header.fields[]",
    "ExecuteMultiOperation/operations[]",
    "RespondWorkflowTaskCompleted-record_marker/commands.record_marker_command_attributes.header.fields.key",
    "RecordActivityTaskHeartbeat/details.payloads.data",
    "RespondActivityTaskCompleted-standalone/result.payloads.data",
    "RespondNexusTaskCompleted/response.start_operation.failure.message",
    "PollWorkflowTaskQueue/identity",
    "UpdateTaskQueueConfig/task_queue",
    "RecordWorkerHeartbeat-shutdown/worker_heartbeat.worker_instance_key",
    "UpdateWorkerDeploymentVersionMetadata/upsert_entries.value.data",
    "StartBatchOperation-signal/signal_operation.input.payloads.data",
    "CreateSchedule/schedule.action.start_workflow.input.payloads.data",
    "UpdateNamespace/update_info.data.value",
    "Check/service",
}


def pytest_generate_tests(metafunc):
    if "field" not in metafunc.fixturenames:
        return

    options = metafunc.config.stash[OPTIONS]
    is_named = any("largest" in argument for argument in options.file_or_dir)
    names = sorted(SAMPLE)
    if is_named and options.starts_everlog and sys.platform == "linux":
        fields, _complaints = plan(options.everlog)
        names = list(fields)
    metafunc.parametrize("field", names[options.partition])


@pytest.fixture(scope="module")
def trials(request, everlog, options):
    fields, _complaints = plan(everlog)
    count = min(len(os.sched_getaffinity(0)), options.jobs, NODES_MAX)
    idle = queue.SimpleQueue()

    def run(field):
        node = idle.get()
        try:
            return try_field(node, *fields[field])
        except Exception as error:
            node.is_used = True
            raise AssertionError(f"{error!r}\n{node.tails()}") from error
        finally:
            idle.put(node)

    with Issuer() as issuer, contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(Node(everlog, issuer)) for _ in range(count)]
        # A node exits with the thread that has started it, so the same threads calibrate the nodes and use them.
        threads = stack.enter_context(cancelling(concurrent.futures.ThreadPoolExecutor(count)))
        list(threads.map(Node.calibrate, nodes))
        for node in nodes:
            idle.put(node)
        yield {field: threads.submit(run, field) for field in selected(request, "field")}


def test_every_method_has_a_valid_request(everlog):
    fields, complaints = plan(everlog)
    assert not complaints, "\n".join(complaints)
    assert SAMPLE <= fields.keys()


def test_field(field, trials, options):
    outcome = trials[field].result()
    if options.show:
        show(outcome)


@functools.cache
def plan(everlog):
    """The arguments of each field's trial, and a complaint for each method that has no case whose request succeeds."""
    fields = {}
    seen = set()
    with Issuer() as issuer, Node(everlog, issuer) as node:
        node.replace()
        complaints = [f"{it} has no case" for it in node.methods if it not in CASES]
        for name, case in CASES.items():
            try:
                request = Trial(node, case).valid_request()
                for path, field in paths(case, request):
                    is_repetition = field in seen and "." in path
                    fields[f"{name}/{path}"] = case, path, request, values.sizes(request, path, is_repetition)
                    seen.add(field)
            except Exception as error:
                complaints.append(f"{name}: {error!r}")
    return fields, complaints


def paths(case, request):
    """The fields that a case covers.

    A message that occurs in several places, such as a payload or a link, has all its fields tried in the first. In the
    others only one is, which makes the message large.
    """
    claimed, seen = [it.only for it in CASES.values() if it.method == case.method and it.only], set()
    for path, field in values.fields(request):
        if re.match(case.only, path) if case.only else not any(re.match(it, path) for it in claimed):
            if (field, path[-1]) not in seen or field.name in ("data", "message", "job_id", "name"):
                yield path, field
            seen.add((field, path[-1]))


def try_field(node, case, path, request, sizes):
    for _ in range(RESTART_ATTEMPTS - 1):
        try:
            return Trial(node, case, path, request).run(sizes)
        except SlowRestart:
            node.calibrate()
    return Trial(node, case, path, request).run(sizes)
