"""Standalone activities: start, dispatch, description, completion."""

from ..case import AMPLE, script
from ..commands import failure, payload, payloads, seconds
from ..standalone import complete_by_id, describe, of, outcome, start, terminate, until_closed

QUICK = {"initial_interval": seconds(0.05), "backoff_coefficient": 1}
SLOW = {"initial_interval": seconds(60), "backoff_coefficient": 1}


@script
def completed(t):
    """From the start to the result, with a description at each step."""
    start(t, input=payloads("in", 2))
    describe(t)
    task = t.poll_activity()
    describe(t)
    t.complete_activity(task)
    describe(t)
    outcome(t)
    t.complete_activity(task)


@script
def with_everything(t):
    """Every field of a start is described, and passed to the worker."""
    start(
        t,
        input=payloads("in"),
        header={"fields": {"h": payload("header")}},
        user_metadata={"summary": payload("summary"), "details": payload("details")},
        priority={"priority_key": 2, "fairness_key": "f", "fairness_weight": 1.5},
        retry_policy={"maximum_attempts": 3, "non_retryable_error_types": ["Fatal"]},
        heartbeat_timeout=seconds(5),
        schedule_to_start_timeout=seconds(100),
        schedule_to_close_timeout=seconds(200),
        request_id="the request",
    )
    describe(t)
    describe(t, include_input=False, include_outcome=False)
    describe(t, include_heartbeat_details=False, include_last_failure=False)
    task = t.poll_activity()
    t.heartbeat(task, "half")
    describe(t)
    describe(t, include_heartbeat_details=False, include_last_failure=False)
    t.complete_activity(task)
    describe(t)


@script
def timeouts_are_filled_in(t):
    """Timeouts that are omitted follow from those that are given."""
    start(t, start_to_close_timeout=None, schedule_to_close_timeout=seconds(20))
    describe(t)
    start(
        t,
        t.other("capped"),
        start_to_close_timeout=seconds(30),
        schedule_to_close_timeout=seconds(20),
        schedule_to_start_timeout=seconds(30),
        heartbeat_timeout=seconds(30),
    )
    describe(t, t.other("capped"))
    start(t, t.other("heartbeat"), heartbeat_timeout=seconds(30))
    describe(t, t.other("heartbeat"))
    start(t, t.other("zero"), schedule_to_close_timeout=seconds(0), heartbeat_timeout=seconds(0))
    describe(t, t.other("zero"))


@script(seconds=2)
def retried(t):
    """The second attempt succeeds; descriptions show the first one's failure."""
    start(t, retry_policy=QUICK)
    t.fail_activity(t.poll_activity(), failure("first", "Passing"))
    task = t.poll_activity()
    describe(t)
    describe(t, include_last_failure=False)
    t.complete_activity(task)
    describe(t)
    outcome(t)


@script
def waits_for_its_next_attempt(t):
    """During a backoff no worker has the activity."""
    start(t, retry_policy=SLOW)
    t.fail_activity(t.poll_activity(), failure("first"))
    describe(t)
    terminate(t)
    describe(t)


@script
def next_delay_of_the_failure(t):
    """A failure may set the next retry delay."""
    start(t, retry_policy=QUICK)
    t.fail_activity(t.poll_activity(), failure("first", next_retry_delay=seconds(77)))
    describe(t)
    terminate(t)


@script
def out_of_attempts(t):
    """The last failure is the outcome."""
    start(t, retry_policy={**QUICK, "maximum_attempts": 2})
    t.fail_activity(t.poll_activity(), failure("first"))
    t.fail_activity(t.poll_activity(), failure("second"))
    describe(t)
    outcome(t)


@script
def not_to_be_retried(t):
    """Non-retryable by the failure's flag, by its type, and with a maximum of one attempt."""
    start(t)
    t.fail_activity(t.poll_activity(), failure("final", non_retryable=True))
    describe(t)
    outcome(t)
    start(t, t.other("type"), retry_policy={"non_retryable_error_types": ["Fatal"]})
    t.fail_activity(t.poll_activity(), failure("fatal", "Fatal"))
    outcome(t, t.other("type"))
    start(t, t.other("one"), retry_policy={"maximum_attempts": 1})
    t.fail_activity(t.poll_activity(), failure("only"))
    outcome(t, t.other("one"))


@script
def no_time_for_another_attempt(t):
    """The next attempt would start after schedule-to-close."""
    start(t, schedule_to_close_timeout=seconds(30), retry_policy=SLOW)
    t.fail_activity(t.poll_activity(), failure("late"))
    describe(t)
    outcome(t)


@script
def failures_of_other_kinds(t):
    """A failure that is not an application failure."""
    start(t, retry_policy=SLOW)
    task = t.poll_activity()
    t.fail_activity(task, {"message": "server", "server_failure_info": {}})
    t.fail_activity(task, {"message": "nothing"})
    t.fail_activity(task, None)
    describe(t)
    outcome(t, timeout=3)


@script
def details_of_the_last_heartbeat(t):
    """A failure may carry heartbeat details, and the next attempt gets them."""
    start(t, retry_policy=QUICK, heartbeat_timeout=seconds(8))
    task = t.poll_activity()
    t.heartbeat(task, "one")
    t.heartbeat(task)
    describe(t)
    t.fail_activity(task, failure("first"), last_heartbeat_details=payloads("last"))
    task = t.poll_activity()
    describe(t)
    t.fail_activity(task, failure("final", non_retryable=True), last_heartbeat_details=payloads("very last"))
    describe(t)


@script
def by_id_and_run(t):
    """A run id, if given, must match the activity's."""
    first = start(t)
    t.poll_activity()
    complete_by_id(t, run_id="00000000-0000-4000-8000-000000000000")
    complete_by_id(t, run_id="no uuid")
    complete_by_id(t, run_id=first.run_id)
    outcome(t, run_id=first.run_id)
    complete_by_id(t, "", run_id=first.run_id)
    of(t, "RespondActivityTaskFailedById", "", failure=failure("x"))
    of(t, "RecordActivityTaskHeartbeatById", "")


@script
def tokens_of_the_past(t):
    """The token of a finished attempt is invalid."""
    start(t, retry_policy=QUICK)
    first = t.poll_activity()
    t.fail_activity(first, failure("first"))
    second = t.poll_activity()
    t.complete_activity(first)
    t.fail_activity(first, failure("again"))
    t.heartbeat(first)
    t.cancel_activity_task(first)
    t.cancel_activity_task(second)
    t.complete_activity(second)
    t.complete_activity(second)
    t.fail_activity(second, failure("again"))
    t.heartbeat(second)
    t.cancel_activity_task(second)


@script(seconds=3)
def timed_out_unstarted(t):
    """No worker starts the activity in time."""
    start(t, schedule_to_start_timeout=seconds(1))
    until_closed(t)
    describe(t)
    outcome(t)


@script(seconds=3)
def schedule_to_close_unstarted(t):
    """Schedule-to-close expires before a worker starts the activity."""
    start(t, schedule_to_close_timeout=seconds(1))
    until_closed(t)
    describe(t)


@script(seconds=5)
def schedule_to_close_started(t):
    """Schedule-to-close expires during an attempt."""
    start(t, schedule_to_close_timeout=seconds(AMPLE), retry_policy={"maximum_attempts": 1})
    task = t.poll_activity()
    until_closed(t)
    describe(t)
    t.complete_activity(task)


@script(seconds=9)
def start_to_close(t):
    """The attempt that timed out is followed by another."""
    start(t, start_to_close_timeout=seconds(AMPLE), retry_policy={**QUICK, "maximum_attempts": 3})
    first = t.poll_activity()
    t.heartbeat(t.poll_activity(), "half")
    describe(t)
    t.poll_activity()
    describe(t)
    t.complete_activity(first)
    until_closed(t)
    describe(t)
    outcome(t)


@script(seconds=5)
def heartbeat_timeout(t):
    """A worker stops sending heartbeats."""
    start(t, heartbeat_timeout=seconds(AMPLE), retry_policy={"maximum_attempts": 1})
    t.heartbeat(t.poll_activity(), "half")
    until_closed(t)
    describe(t)
    outcome(t)


@script(seconds=5)
def schedule_to_close_while_it_waits(t):
    """Schedule-to-close expires during a backoff."""
    start(t, schedule_to_close_timeout=seconds(4), retry_policy={"initial_interval": seconds(1)})
    t.fail_activity(t.poll_activity(), failure("first"))
    until_closed(t)
    describe(t)


@script(seconds=2)
def polled_while_it_runs(t):
    """A long poll for the outcome returns when the activity closes."""
    start(t)
    waiting = t.background("PollActivityExecution", activity_id=t.id)
    t.complete_activity(t.poll_activity())
    waiting.join()


@script(seconds=4, tight=True)
def polled_in_vain(t):
    """A long poll without an outcome returns an empty response before the caller's deadline."""
    start(t)
    outcome(t, timeout=3)
    outcome(t, timeout=1)


@script(seconds=4, tight=True)
def described_when_something_changes(t):
    """Describe with a long-poll token waits for a state change."""
    first = start(t)
    token = describe(t).long_poll_token
    waiting = t.background(
        "DescribeActivityExecution", activity_id=t.id, run_id=first.run_id, long_poll_token=token
    )
    task = t.poll_activity()
    token = waiting.join().long_poll_token
    describe(t, run_id=first.run_id, long_poll_token=token, timeout=2)
    t.complete_activity(task)
    describe(t, run_id=first.run_id, long_poll_token=token)
    describe(t, long_poll_token=token)
    describe(t, run_id=first.run_id, long_poll_token=b"nonsense")
    second = start(t, t.other("second"))
    describe(t, t.other("second"), run_id=second.run_id, long_poll_token=token)


@script
def not_found(t):
    """Every method gives the same error for an unknown activity."""
    nobody = t.other("nobody")
    run = "00000000-0000-4000-8000-000000000000"
    for method in ("DescribeActivityExecution", "PollActivityExecution", "DeleteActivityExecution"):
        of(t, method, nobody)
        of(t, method, nobody, run_id=run)
        of(t, method, nobody, run_id="no uuid")
        of(t, method, "")
    for method in (
        "RequestCancelActivityExecution",
        "TerminateActivityExecution",
        "PauseActivityExecution",
        "UnpauseActivityExecution",
        "ResetActivityExecution",
        "UpdateActivityExecutionOptions",
        "RespondActivityTaskCompletedById",
        "RespondActivityTaskFailedById",
        "RespondActivityTaskCanceledById",
        "RecordActivityTaskHeartbeatById",
    ):
        more = {}
        if method == "UpdateActivityExecutionOptions":
            more = {"activity_options": {}, "update_mask": {"paths": ["priority"]}}
        of(t, method, nobody, **more)
        of(t, method, nobody, run_id=run, **more)
        of(t, method, nobody, run_id="no uuid", **more)
        of(t, method, "", **more)


@script
def other_run(t):
    """A run id that is not this activity's."""
    start(t)
    run = "00000000-0000-4000-8000-000000000000"
    describe(t, run_id=run)
    outcome(t, run_id=run)
    of(t, "RequestCancelActivityExecution", run_id=run)
    terminate(t, run_id=run)
    of(t, "DeleteActivityExecution", run_id=run)


@script(seconds=4)
def delayed(t):
    """A start delay postpones the first attempt."""
    limits = {"schedule_to_start_timeout": seconds(50), "schedule_to_close_timeout": seconds(70)}
    start(t, start_delay=seconds(AMPLE), **limits)
    task = t.poll_activity()
    describe(t)
    t.complete_activity(task)
    # Only a long start delay is still pending when the activity is described.
    start(t, t.other("waits"), start_delay=seconds(40), **limits)
    describe(t, t.other("waits"))
    start(t, t.other("negative"), start_delay={"seconds": -1})


@script
def eagerly(t):
    """Temporal accepts a request for eager execution and ignores it."""
    start(t, request_eager_execution=True)
    t.complete_activity(t.poll_activity())
    describe(t)


@script
def rejected_starts(t):
    """Invalid starts, and the order of validation."""
    start(t, "")
    start(t, activity_type=None)
    start(t, activity_type={"name": ""})
    start(t, task_queue=None)
    start(t, task_queue={"name": ""})
    start(t, task_queue={"name": "/_sys/x"})
    start(t, start_to_close_timeout=None)
    start(t, start_to_close_timeout=seconds(0))
    start(t, start_to_close_timeout={"seconds": -1})
    start(t, schedule_to_start_timeout={"seconds": -1})
    start(t, schedule_to_close_timeout={"seconds": -1})
    start(t, heartbeat_timeout={"seconds": -1})
    start(t, retry_policy={"maximum_attempts": -1})
    start(t, retry_policy={"backoff_coefficient": 0.5})
    start(t, priority={"priority_key": -1})
    start(t, priority={"fairness_weight": -1})
    start(t, priority={"fairness_key": "x" * 65})
    start(t, search_attributes={"indexed_fields": {"NoSuchAttribute": payload("k")}})
    start(t, search_attributes={"indexed_fields": {"CustomIntField": payload("k")}})
    start(t, search_attributes={"indexed_fields": {"ActivityType": payload("k")}})
    start(t, id_reuse_policy=9)
    start(t, id_conflict_policy=9)
    start(t, namespace="")
    start(t, namespace="no-such-namespace")
    start(t, "", activity_type=None, task_queue=None, start_to_close_timeout=None, start_delay={"seconds": -1})
    start(t, activity_type=None, retry_policy={"maximum_attempts": -1}, start_to_close_timeout=None)


@script(seconds=2)
def links_and_callbacks(t):
    """Links are shown; callbacks are for Nexus."""
    link = {"workflow_event": {"namespace": "default", "workflow_id": "w", "run_id": "r"}}
    callback = {"nexus": {"url": "http://localhost:1/nothing"}}
    start(t, links=[link])
    describe(t)
    start(t, t.other("callback"), completion_callbacks=[callback])
    describe(t, t.other("callback"))
    start(t, t.other("both"), completion_callbacks=[{}], links=[{}])
    terminate(t, t.other("callback"))
    terminate(t)
