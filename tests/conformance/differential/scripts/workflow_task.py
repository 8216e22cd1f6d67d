"""Workflow tasks: scheduling, start, completion, failure and timeout."""

import time

from ..case import AMPLE, script
from ..commands import complete_workflow, payloads, record_marker, schedule_activity, seconds, start_timer


@script
def completed_with_metadata(t):
    """The worker's identity and metadata are written into the completed event."""
    t.start()
    task = t.poll(identity="poller", binary_checksum="checksum")
    t.complete(
        task,
        record_marker("m", details={"k": payloads(1)}, header={"fields": {"h": {"data": b"v"}}}),
        identity="completer",
        binary_checksum="checksum",
        sdk_metadata={
            "core_used_flags": [1, 2],
            "lang_used_flags": [3],
            "sdk_name": "tester",
            "sdk_version": "1.2.3",
        },
        metering_metadata={"nonfirst_local_activity_execution_attempts": 2},
    )
    t.signal()
    t.step(complete_workflow())
    t.describe()


@script
def completed_twice(t):
    """A token is valid for one completion."""
    t.start()
    task = t.poll()
    t.complete(task)
    t.complete(task)
    t.fail_task(task)


@script
def stale_attempt(t):
    """The token of an earlier attempt is invalid for the next, though the event ids are the same."""
    t.start()
    t.fail_task(t.poll())
    second = t.poll()
    t.fail_task(second)
    third = t.poll()
    t.complete(second, complete_workflow())
    t.fail_task(second)
    t.complete(third, complete_workflow())


@script
def as_an_sdk_sends_it(t):
    """The build ids, capabilities and keys that current SDK workers send with every call."""
    version = {"build_id": "build-1", "use_versioning": False}
    options = {"build_id": "build-1", "worker_versioning_mode": "WORKER_VERSIONING_MODE_UNVERSIONED"}
    t.start()
    for last in (False, True):
        task = t.poll(
            worker_version_capabilities=version,
            deployment_options=options,
            worker_instance_key="instance-of-an-sdk",
        )
        t.complete(
            task,
            *([complete_workflow()] if last else [schedule_activity(t)]),
            worker_version_stamp=version,
            deployment_options=options,
            worker_instance_key="instance-of-an-sdk",
            capabilities={"discard_speculative_workflow_task_with_events": True},
        )
        if not last:
            activity = t.poll_activity(worker_version_capabilities=version, deployment_options=options)
            t.complete_activity(activity, worker_version=version, deployment_options=options)
    t.describe()


@script
def completed_after_the_close(t):
    """A completion that comes after the end of the run changes nothing."""
    t.start()
    task = t.poll()
    t.terminate()
    t.complete(task, complete_workflow())


@script
def forged_tokens(t):
    """Bytes that are not a token, and no bytes at all."""
    t.start()
    t.complete(b"")
    t.complete(b"not a token")
    t.complete(b"\xff" * 20)
    t.fail_task(b"")
    t.fail_task(b"\xff" * 20)
    t.complete_activity(b"")
    t.complete_activity(b"\xff" * 20)
    t.answer(b"")
    t.answer(b"\xff" * 20)


@script
def tokens_of_another_server(t):
    """Task tokens in Temporal's format: namespace, workflow id, run id, event id and attempt."""
    own = t.quiet("DescribeNamespace").namespace_info.id
    strange = "01234567-89ab-4def-8123-456789abcdef"
    for namespace_id in (strange, own, ""):
        texts = enumerate((namespace_id, "w", strange), 1)
        token = b"".join(bytes([tag << 3 | 2, len(text)]) + text.encode() for tag, text in texts) + b"\x20\x05\x28\x01"
        t.complete(token)
        t.complete_activity(token)
        t.heartbeat(token)


@script
def failed(t):
    """A failure is written with its cause; attempt 2 is a transient workflow task."""
    t.start()
    task = t.poll()
    t.fail_task(task, identity="failer", binary_checksum="sum")
    t.poll()
    t.history()


@script
def failed_again_writes_nothing(t):
    """Only the first failure is in the history; the attempt that succeeds is written with its number."""
    t.start()
    t.fail_task(t.poll(), "NON_DETERMINISTIC_ERROR", "first")
    t.fail_task(t.poll(), "WORKFLOW_WORKER_UNHANDLED_FAILURE", "second")
    t.fail_task(t.poll(), "WORKFLOW_WORKER_UNHANDLED_FAILURE", "third")
    t.describe()
    t.step(complete_workflow())


@script
def attempt_two_becomes_normal_by_a_signal(t):
    """An event that arrives before a transient workflow task starts converts it to a normal task with attempt 1."""
    t.start()
    t.fail_task(t.poll())
    t.signal()
    t.step(complete_workflow())


@script
def attempt_two_with_a_buffered_signal(t):
    """A signal during a started retry is buffered; completing writes task and signal in order."""
    t.start()
    t.fail_task(t.poll())
    task = t.poll()
    t.signal()
    t.complete(task, start_timer())
    t.step(complete_workflow())


@script
def attempt_two_fails_with_a_buffered_signal(t):
    """A retry that fails with events buffered writes those, and the next task is a normal one."""
    t.start()
    t.fail_task(t.poll())
    task = t.poll()
    t.signal()
    t.fail_task(task)
    t.step(complete_workflow())


@script
def failed_with_every_cause(t):
    """The cause given by the worker is the cause written."""
    t.start()
    for cause in ("UNHANDLED_COMMAND", "RESET_STICKY_TASK_QUEUE", "UNSPECIFIED"):
        t.fail_task(t.poll(), cause)
        t.signal()
    t.step(complete_workflow())


@script
def failed_with_a_too_large_message(t):
    """The failure cause GRPC_MESSAGE_TOO_LARGE terminates the workflow."""
    t.start()
    t.fail_task(t.poll(), "GRPC_MESSAGE_TOO_LARGE", "too large")


@script(seconds=5)
def times_out(t):
    """A task that is not completed in time is written as timed out; the late completion is rejected."""
    t.start(workflow_task_timeout=seconds(AMPLE))
    task = t.poll()
    t.until_event("WORKFLOW_TASK_TIMED_OUT")
    t.complete(task, complete_workflow())
    t.step(complete_workflow())


@script(seconds=6)
def times_out_twice(t):
    """The second timeout writes nothing; the third attempt completes."""
    t.start(workflow_task_timeout=seconds(AMPLE))
    t.poll()
    t.until_event("WORKFLOW_TASK_TIMED_OUT")
    t.poll()
    t.step(complete_workflow())


@script(seconds=5)
def times_out_with_a_buffered_signal(t):
    """The buffered signal is written after the timeout; then a normal task."""
    t.start(workflow_task_timeout=seconds(AMPLE))
    t.poll()
    t.signal()
    t.until_event("WORKFLOW_TASK_TIMED_OUT")
    t.step(complete_workflow())


@script
def heartbeat(t):
    """A workflow task heartbeat (no commands, a forced new task) writes completed, scheduled and started events."""
    t.start()
    task = t.poll()
    answer = t.complete(task, return_new_workflow_task=True, force_create_new_workflow_task=True)
    answer = t.complete(
        answer.workflow_task, return_new_workflow_task=True, force_create_new_workflow_task=True
    )
    t.complete(answer.workflow_task, complete_workflow())


@script
def forced_new_task_without_inline(t):
    """The forced task goes to the queue when the worker does not want it inline."""
    t.start()
    task = t.poll()
    t.complete(task, start_timer(), force_create_new_workflow_task=True)
    t.step(complete_workflow())


@script
def inline_next_task(t):
    """With events buffered, the next task comes back in the answer, already started."""
    t.start()
    task = t.poll()
    t.signal()
    answer = t.complete(task, start_timer(), return_new_workflow_task=True)
    t.complete(answer.workflow_task, complete_workflow(), return_new_workflow_task=True)


@script
def no_inline_task_without_need(t):
    """Nothing new has happened: there is no next task to return."""
    t.start()
    t.complete(t.poll(), start_timer(), return_new_workflow_task=True)
    t.history()


@script
def empty_long_poll(t):
    """A poll that finds nothing returns empty shortly before the caller's deadline."""
    for poll in (t.poll, t.poll_activity):
        start = time.monotonic()
        poll(timeout=3)
        t.note("the poll has waited", time.monotonic() - start > 0.5)


@script
def rejected_polls(t):
    """A poll needs a task queue and a namespace that exists."""
    t.call("PollWorkflowTaskQueue")
    t.call("PollActivityTaskQueue")
    t.poll(namespace="no-such-namespace")
    t.poll_activity(namespace="no-such-namespace")
    t.poll(namespace="")
    t.poll("q" * 1001)
    t.poll_activity("q" * 1001)
    t.poll("/_sys/reserved")
    t.poll(identity="i" * 1001)


def problems(t):
    info = t.quiet("DescribeWorkflowExecution", execution={"workflow_id": t.id}).workflow_execution_info
    found = info.search_attributes.indexed_fields.get("TemporalReportedProblems")
    t.note("problems", found and found.data.decode())


def until_problems_listed(t, count):
    query = f"WorkflowId = '{t.id}' AND TemporalReportedProblems = 'category=WorkflowTaskFailed'"
    t.until(lambda: t.quiet("CountWorkflowExecutions", query=query).count == count, "the list")


@script
def reported_problems(t):
    """Five consecutive failures set TemporalReportedProblems, also across a signal, until a task completes."""
    t.start()
    for attempt in range(6):
        t.fail_task(t.poll())
        problems(t)
        if attempt == 1:
            t.signal()
    t.describe()
    until_problems_listed(t, 1)
    t.step(start_timer())
    problems(t)
    until_problems_listed(t, 0)


@script
def reported_problems_with_another_cause(t):
    """Temporal keeps the cause of the first attempt."""
    t.start()
    for _ in range(4):
        t.fail_task(t.poll())
    t.fail_task(t.poll(), cause="NON_DETERMINISTIC_ERROR")
    problems(t)


@script
def reported_problems_of_a_closed_run(t):
    """A terminated run keeps its TemporalReportedProblems."""
    t.start()
    for _ in range(5):
        t.fail_task(t.poll(), cause="NON_DETERMINISTIC_ERROR")
    t.terminate()
    problems(t)
