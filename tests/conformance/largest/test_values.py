"""Runs every field if this part is named on the command line, and otherwise a sample."""

import concurrent.futures
import contextlib
import os
import queue
import re
import sys
import time

from harness.report import Result, selected
from security.issuer import Issuer

from . import values
from .cases import CASES
from .node import Node
from .trial import SlowRestart, Trial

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


def run(options, report):
    if not options.starts_everlog or sys.platform != "linux":
        return report.skip("largest/*", "this part starts its own Everlog nodes: use --everlog, on Linux")
    if options.only and "largest" not in options.named_parts:
        return
    is_whole = "largest" in options.named_parts
    count, idle = min(len(os.sched_getaffinity(0)), options.jobs, NODES_MAX), queue.SimpleQueue()
    # A node exits with the thread that has started it, so the threads outlive the nodes.
    with concurrent.futures.ThreadPoolExecutor(count) as threads, Issuer() as issuer, contextlib.ExitStack() as stack:
        nodes = [stack.enter_context(Node(options.everlog, issuer)) for _ in range(count)]
        list(threads.map(Node.calibrate, nodes))
        for node in nodes:
            idle.put(node)

        def check(field):
            node, begun, complaint, outcome = idle.get(), time.monotonic(), "", ""
            try:
                outcome = try_field(node, *fields[field])
            except Exception as error:
                complaint, node.is_used = f"{error!r}\n{node.tails()}", True
            idle.put(node)
            report.add(Result(f"largest/{field}", time.monotonic() - begun, complaint, outcome * options.show))

        fields = plan(nodes[0], report)
        chosen = [it for it in fields if (is_whole or it in SAMPLE) and selected(f"largest/{it}", options)]
        list(threads.map(check, chosen[options.partition]))


def plan(node, report):
    """Checks that every method has a case whose request succeeds. Returns the arguments of each trial."""
    begun, fields, seen = time.monotonic(), {}, set()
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
    complaints += [f"the sample has the unknown field {it}" for it in SAMPLE - set(fields)]
    report.add(Result("largest/every_method_has_a_valid_request", time.monotonic() - begun, "\n".join(complaints)))
    return fields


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
