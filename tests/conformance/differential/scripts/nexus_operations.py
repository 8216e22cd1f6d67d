"""Nexus operations called from workflows: commands, handler responses and history events."""

import time

from ..case import AMPLE, LONG_TASK_TIMEOUT, script
from ..commands import complete_workflow, failure, payload, seconds
from ..nexus import (
    cancel_operation,
    endpoint,
    fail_task,
    fail_with,
    go_on,
    handler_failure,
    nexus_queue,
    pending,
    poll_nexus,
    respond,
    schedule_operation,
    succeed,
)


@script
def answered_at_once(t):
    """A synchronous operation is scheduled and completed; nothing is written in between."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    t.describe()
    task = poll_nexus(t)
    succeed(t, task)
    t.until_event("NEXUS_OPERATION_COMPLETED")
    t.describe()
    succeed(t, task)
    t.step(complete_workflow())


@script
def started(t):
    """An asynchronous operation is written as started, with the token that the handler gave it."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t, user_metadata={"summary": payload("sum")}, nexus_header={"Key": "value"}))
    go_on(t, poll_nexus(t))
    t.until_event("NEXUS_OPERATION_STARTED")
    t.describe()
    t.step(complete_workflow())


@script
def failed(t):
    """An operation that fails closes, whatever kind of failure it is."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    fail_with(t, poll_nexus(t), failure("no", "Kind", non_retryable=False))
    t.until_event("NEXUS_OPERATION_FAILED")
    t.step(schedule_operation(t))
    fail_with(t, poll_nexus(t), {"message": "stopped", "canceled_failure_info": {}})
    t.until_event("NEXUS_OPERATION_CANCELED")
    t.step(complete_workflow())


@script
def failed_plainly_as_older_workers_say(t):
    """Operation errors in the legacy failure format: only a message, with a cause, and with all fields."""
    endpoint(t)
    t.start()
    full = {"message": "no", "stack_trace": "here", "metadata": {"k": "v"}, "details": b'{"a": 1}'}
    for failure_of_nexus in (
        {"message": "no"},
        {"message": "no", "cause": {"message": "why"}},
        {**full, "cause": {"message": "why", "stack_trace": "there", "metadata": {"c": "d"}}},
    ):
        t.step(schedule_operation(t))
        error = {"operation_state": "failed", "failure": failure_of_nexus}
        respond(t, poll_nexus(t), start_operation={"operation_error": error})
        t.step(schedule_operation(t))
        error = {"operation_state": "canceled", "failure": failure_of_nexus}
        respond(t, poll_nexus(t), start_operation={"operation_error": error})
        t.step(schedule_operation(t))
        error = {"error_type": "BAD_REQUEST", "failure": failure_of_nexus}
        t.call("RespondNexusTaskFailed", task_token=poll_nexus(t).task_token, error=error)
    t.step(complete_workflow())


@script(seconds=6)
def too_late_for_another_attempt(t):
    """Too little of the operation's timeout is left for a retry."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t, schedule_to_close_timeout=seconds(AMPLE + 2.2)))
    late = time.monotonic() + AMPLE
    task = poll_nexus(t)
    t.sleep(max(0, late - time.monotonic()))
    fail_task(t, task, handler_failure("busy", "INTERNAL"))
    t.until_event("NEXUS_OPERATION_TIMED_OUT")
    poll_nexus(t, timeout=2.5)
    t.step(complete_workflow())


@script
def failed_as_older_workers_say(t):
    """An operation failure in the legacy failure format."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    error = {
        "operation_state": "failed",
        "failure": {"message": "no", "metadata": {"k": "v"}, "details": b'{"a": 1}'},
    }
    respond(t, poll_nexus(t), start_operation={"operation_error": error})
    t.until_event("NEXUS_OPERATION_FAILED")
    t.step(schedule_operation(t))
    error = {"operation_state": "canceled", "failure": {"message": "stopped"}}
    respond(t, poll_nexus(t), start_operation={"operation_error": error})
    t.until_event("NEXUS_OPERATION_CANCELED")
    t.step(complete_workflow())


@script
def handler_errors(t):
    """Non-retryable handler errors fail the operation."""
    endpoint(t)
    t.start()
    for kind in ("BAD_REQUEST", "UNAUTHENTICATED", "UNAUTHORIZED", "NOT_FOUND", "NOT_IMPLEMENTED", "CONFLICT"):
        t.step(schedule_operation(t))
        cause = failure("why", "Why")
        fail_task(t, poll_nexus(t), handler_failure("bad", kind, cause=cause))
        t.until(lambda: not pending(t), "the operation to end")
    t.step(complete_workflow())


@script
def handler_errors_of_older_workers(t):
    """Handler errors in the legacy failure format."""
    endpoint(t)
    t.start()
    for error in (
        {
            "error_type": "BAD_REQUEST",
            "failure": {"message": "bad", "metadata": {"k": "v"}, "details": b'{"a": 1}'},
        },
        {"error_type": "NOT_FOUND"},
        {"error_type": "INTERNAL", "retry_behavior": "NEXUS_HANDLER_ERROR_RETRY_BEHAVIOR_NON_RETRYABLE"},
    ):
        t.step(schedule_operation(t))
        fail_task(t, poll_nexus(t), error=error)
        t.until(lambda: not pending(t), "the operation to end")
    t.step(complete_workflow())


@script(seconds=4, tight=True)
def retried(t):
    """Retryable handler errors are retried after a backoff, and only Describe shows them."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    cause = failure("why", "Why")
    fail_task(t, poll_nexus(t), handler_failure("busy", "UNAVAILABLE", cause=cause))
    t.until(lambda: pending(t)[0].attempt == 1, "the first attempt to fail")
    t.describe()
    behavior = "NEXUS_HANDLER_ERROR_RETRY_BEHAVIOR_RETRYABLE"
    worse = {"type": "BAD_REQUEST", "retry_behavior": behavior}
    fail_task(t, poll_nexus(t), {"message": "worse", "nexus_handler_failure_info": worse})
    t.until(lambda: pending(t)[0].attempt == 2, "the second attempt to fail")
    t.describe()
    succeed(t, poll_nexus(t))
    t.until_event("NEXUS_OPERATION_COMPLETED")
    t.step(complete_workflow())


@script(seconds=3)
def timed_out(t):
    """The schedule-to-close, schedule-to-start and start-to-close timeouts of an operation."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t, schedule_to_close_timeout=seconds(1.2)))
    t.until_event("NEXUS_OPERATION_TIMED_OUT")
    t.step(schedule_operation(t, schedule_to_start_timeout=seconds(1.2)))
    t.until_event("NEXUS_OPERATION_TIMED_OUT", 2)
    t.step(schedule_operation(t, start_to_close_timeout=seconds(1)))
    go_on(t, poll_nexus(t))
    t.until_event("NEXUS_OPERATION_TIMED_OUT", 3)
    t.describe()
    t.step(complete_workflow())


@script
def cancelled(t):
    """A cancel request goes to the handler, once the operation is started."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    go_on(t, poll_nexus(t))
    t.until_event("NEXUS_OPERATION_STARTED")
    t.step(cancel_operation())
    task = poll_nexus(t)
    t.describe()
    respond(t, task, cancel_operation={})
    t.until_event("NEXUS_OPERATION_CANCEL_REQUEST_COMPLETED")
    t.describe()
    t.step(complete_workflow())


@script
def cancel_rejected(t):
    """A cancel request that the handler rejects is written as failed."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    go_on(t, poll_nexus(t))
    t.until_event("NEXUS_OPERATION_STARTED")
    t.step(cancel_operation())
    fail_task(t, poll_nexus(t), handler_failure("never", "NOT_IMPLEMENTED"))
    t.until_event("NEXUS_OPERATION_CANCEL_REQUEST_FAILED")
    t.describe()
    t.step(complete_workflow())


@script
def cancelled_before_it_started(t):
    """A cancel request is deferred until the operation has started; a second one is invalid."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t), cancel_operation())
    t.describe()
    go_on(t, poll_nexus(t))
    respond(t, poll_nexus(t), cancel_operation={})
    t.until_event("NEXUS_OPERATION_CANCEL_REQUEST_COMPLETED")
    task = t.poll()
    t.complete(task, cancel_operation())
    t.step(complete_workflow())


@script
def cancel_of_what_is_over(t):
    """A cancel request for a closed or unknown operation is an invalid command."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    task = poll_nexus(t)
    succeed(t, task)
    t.until_event("NEXUS_OPERATION_COMPLETED")
    t.step(cancel_operation())
    t.step(complete_workflow())


@script
def buffered(t):
    """Events during a started workflow task are written after it, completions of operations last."""
    endpoint(t)
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    # The calls of the handler time out after ten seconds, so nothing else is done while they last.
    task = t.step_and_hold(schedule_operation(t), schedule_operation(t, "other"))
    polled = [t.quiet("PollNexusTaskQueue", task_queue={"name": nexus_queue(t)}) for _ in range(2)]
    # Their order is nondeterministic.
    by_name = {each.request.start_operation.operation: each for each in polled}
    one, two = by_name["work"], by_name["other"]
    for each in (one, two):
        t.record("PollNexusTaskQueue", t.renderer.message(each))
    succeed(t, one)
    go_on(t, two)
    t.until(lambda: len(pending(t)) == 1, "an operation to end")
    t.until(lambda: pending(t)[0].operation_token, "the other one to start")
    t.signal("second")
    t.complete(task)
    t.step(complete_workflow())


@script
def bad_commands(t):
    """Attributes that are rejected."""
    endpoint(t)
    for number, fields in enumerate(
        (
            {"endpoint": ""},
            {"endpoint": "nobody"},
            {"service": ""},
            {"service": "s" * 1000},
            {"service": "s" * 1001},
            {"operation": ""},
            {"operation": "o" * 1000},
            {"operation": "o" * 1001},
            {"schedule_to_close_timeout": seconds(-1)},
            {"schedule_to_start_timeout": seconds(-1)},
            {"start_to_close_timeout": seconds(-1)},
            {"nexus_header": {"k" * 4096: "v" * 4096}},
            {"nexus_header": {"k" * 4096: "v" * 4097}},
            {"nexus_header": {"Request-Timeout": "1s"}},
            {"nexus_header": {"content-type": "text"}},
            {"nexus_header": {"nexus-callback-x": "text"}},
            {"nexus_header": {"operation-timeout": "1s"}},
            {"nexus_header": {"temporal-callback-token": "1s"}},
            {"input": None},
        )
    ):
        name = t.other(str(number))
        t.start(name, task_queue={"name": t.queue_of(str(number))})
        task = t.poll(t.queue_of(str(number)))
        t.complete(task, schedule_operation(t, **fields))


@script
def trimmed_timeouts(t):
    """Schedule-to-close is capped at the run timeout, and the other timeouts at schedule-to-close."""
    endpoint(t)
    t.start(workflow_run_timeout=seconds(100))
    t.step(
        schedule_operation(t),
        schedule_operation(t, schedule_to_close_timeout=seconds(200)),
        schedule_operation(
            t,
            schedule_to_close_timeout=seconds(50),
            schedule_to_start_timeout=seconds(60),
            start_to_close_timeout=seconds(70),
        ),
        schedule_operation(t, schedule_to_start_timeout=seconds(300), start_to_close_timeout=seconds(10)),
    )
    t.history()


@script
def too_many(t):
    """The limit on pending Nexus operations per workflow."""
    endpoint(t)
    t.start()
    task = t.poll()
    t.complete(task, *[schedule_operation(t, f"o{n}") for n in range(31)])
    t.step(*[schedule_operation(t, f"o{n}") for n in range(30)])
    t.signal()
    t.step(schedule_operation(t))


@script(seconds=12, tight=True)
def nobody_takes_it(t):
    """A request that no worker polls in time is made again."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    t.until(lambda: pending(t)[0].attempt, "the first attempt to fail")
    t.describe()


@script(seconds=12)
def nobody_answers(t):
    """A request times out if the worker that polled it does not respond."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    task = poll_nexus(t)
    t.until(lambda: pending(t)[0].attempt, "the first attempt to fail")
    succeed(t, task)


@script
def without_a_name(t):
    """An operation with an empty name fails."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t, ""))
    t.until_event("NEXUS_OPERATION_FAILED")
    t.step(complete_workflow())


@script(seconds=3)
def endpoint_deleted(t):
    """Deleting an endpoint fails the operations scheduled on it."""
    made = endpoint(t)
    t.start()
    t.step(schedule_operation(t))
    task = poll_nexus(t)
    t.quiet("DeleteNexusEndpoint", id=made.id, version=made.version)
    fail_task(t, task, handler_failure("busy", "UNAVAILABLE"))
    t.until_event("NEXUS_OPERATION_FAILED")
    t.step(complete_workflow())


@script
def reserved_headers(t):
    """Reserved headers."""
    endpoint(t)
    for number, name in enumerate(
        ("Caller-Name", "caller-type", "call-initiation", "xdc-redirection-api", "nexus-request-id")
    ):
        queue = t.queue_of(str(number))
        t.start(t.other(str(number)), task_queue={"name": queue})
        t.complete(t.poll(queue), schedule_operation(t, nexus_header={name: "x"}))


@script(seconds=2)
def no_time_left(t):
    """An operation whose timeout is below the minimum request timeout times out without a request."""
    endpoint(t)
    t.start()
    t.step(schedule_operation(t, schedule_to_close_timeout=seconds(0.5)))
    t.until_event("NEXUS_OPERATION_TIMED_OUT")
    t.step(schedule_operation(t, schedule_to_start_timeout=seconds(0.9)))
    t.until_event("NEXUS_OPERATION_TIMED_OUT", 2)
    both = {"schedule_to_start_timeout": seconds(20), "schedule_to_close_timeout": seconds(0.9)}
    t.step(schedule_operation(t, **both))
    t.until_event("NEXUS_OPERATION_TIMED_OUT", 3)
    t.step(complete_workflow())
