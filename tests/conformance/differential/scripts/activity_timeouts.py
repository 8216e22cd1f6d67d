"""The four activity timeouts, and the resulting failures."""

from ..case import AMPLE, LONG_TASK_TIMEOUT, script
from ..commands import complete_workflow, failure, payloads, schedule_activity, seconds

ONCE = {"maximum_attempts": 1}
FAST = {"initial_interval": seconds(0.2), "backoff_coefficient": 1}


@script(seconds=2)
def schedule_to_start(t):
    """No worker starts the activity in time: written without a started event, never retried."""
    t.start()
    t.step(schedule_activity(t, schedule_to_start_timeout=seconds(1), retry_policy=FAST))
    t.step(complete_workflow())
    t.poll_activity(timeout=3)


@script(seconds=2)
def schedule_to_close_unstarted(t):
    """Schedule-to-close expires before any worker starts the activity."""
    t.start()
    t.step(
        schedule_activity(
            t, start_to_close_timeout=None, schedule_to_close_timeout=seconds(1), retry_policy=FAST
        )
    )
    t.step(complete_workflow())


@script(seconds=4)
def schedule_to_close_started(t):
    """Schedule-to-close expires during the first attempt; the late completion is rejected."""
    t.start()
    t.step(schedule_activity(t, schedule_to_close_timeout=seconds(AMPLE)))
    activity = t.poll_activity()
    t.step(complete_workflow())
    t.complete_activity(activity)


@script(seconds=2)
def start_to_close_once(t):
    """Start-to-close expires with no attempts left."""
    t.start()
    t.step(schedule_activity(t, start_to_close_timeout=seconds(1), retry_policy=ONCE))
    activity = t.poll_activity()
    task = t.poll()
    t.complete_activity(activity)
    t.fail_activity(activity, failure("late"))
    t.heartbeat(activity)
    t.complete(task, complete_workflow())


@script(seconds=4)
def start_to_close_retried(t):
    """A start-to-close timeout is retried like a failure."""
    t.start()
    t.step(schedule_activity(t, start_to_close_timeout=seconds(AMPLE), retry_policy=FAST))
    t.poll_activity()
    activity = t.poll_activity()
    t.describe()
    t.complete_activity(activity)
    t.step(complete_workflow())


@script(seconds=3)
def start_to_close_without_time_to_retry(t):
    """With too little time left for another attempt the failure is a schedule-to-close one."""
    t.start()
    t.step(
        schedule_activity(
            t,
            start_to_close_timeout=seconds(1),
            schedule_to_close_timeout=seconds(10),
            retry_policy={"initial_interval": seconds(20)},
        )
    )
    t.poll_activity()
    t.step(complete_workflow())


@script(seconds=6)
def start_to_close_attempts_run_out(t):
    """The last attempt's timeout is written, with the attempt before as its cause or not at all."""
    t.start()
    policy = {**FAST, "maximum_attempts": 2}
    t.step(schedule_activity(t, start_to_close_timeout=seconds(AMPLE), retry_policy=policy))
    t.fail_activity(t.poll_activity(), failure("the first attempt"))
    t.poll_activity()
    t.step(complete_workflow())


@script(seconds=2)
def start_to_close_not_retryable(t):
    """A timeout type can be listed in the non-retryable error types."""
    t.start()
    policy = {**FAST, "non_retryable_error_types": ["TemporalTimeout:StartToClose"]}
    t.step(schedule_activity(t, start_to_close_timeout=seconds(1), retry_policy=policy))
    t.poll_activity()
    t.step(complete_workflow())


@script(seconds=5)
def heartbeat_once(t):
    """The heartbeat timeout expires; the failure has the last heartbeat details."""
    t.start()
    t.step(schedule_activity(t, heartbeat_timeout=seconds(AMPLE), retry_policy=ONCE))
    activity = t.poll_activity()
    t.heartbeat(activity, {"progress": 1})
    t.heartbeat(activity, {"progress": 2})
    task = t.poll()
    t.heartbeat(activity, {"progress": 3})
    t.complete(task, complete_workflow())


@script(seconds=5)
def heartbeat_retried(t):
    """The next attempt gets the details of the last heartbeat."""
    t.start()
    t.step(schedule_activity(t, heartbeat_timeout=seconds(AMPLE), retry_policy=FAST))
    t.heartbeat(t.poll_activity(), "half")
    activity = t.poll_activity()
    t.describe()
    t.complete_activity(activity)
    t.step(complete_workflow())


@script(seconds=5)
def heartbeats_keep_it_alive(t):
    """Heartbeats that come in time prevent the timeout."""
    t.start()
    t.step(schedule_activity(t, heartbeat_timeout=seconds(AMPLE), retry_policy=ONCE))
    activity = t.poll_activity()
    for beat in range(2 * AMPLE + 2):
        t.sleep(0.5)
        t.heartbeat(activity, beat)
    t.describe()
    t.complete_activity(activity)
    t.step(complete_workflow())


@script(seconds=5)
def schedule_to_close_over_all_attempts(t):
    """Schedule-to-close counts from the first scheduling, over all attempts."""
    t.start()
    t.step(schedule_activity(t, schedule_to_close_timeout=seconds(4), retry_policy=FAST))
    t.fail_activity(t.poll_activity(), failure("one", details=payloads("d")))
    t.poll_activity()
    t.step(complete_workflow())


@script(seconds=4)
def schedule_to_start_while_backing_off(t):
    """The schedule-to-start timeout restarts for the next attempt."""
    t.start()
    t.step(
        schedule_activity(
            t,
            schedule_to_start_timeout=seconds(AMPLE),
            retry_policy={"initial_interval": seconds(0.2)},
        )
    )
    t.fail_activity(t.poll_activity(), failure("one"))
    t.step(complete_workflow())


@script(seconds=4)
def during_a_started_task(t):
    """A timeout that fires during a started workflow task is buffered like a completion."""
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    t.step(schedule_activity(t, start_to_close_timeout=seconds(AMPLE), retry_policy=ONCE))
    t.signal("first")
    task = t.poll()
    t.poll_activity()
    t.until(lambda: not t.pending_activities(), "the activity to time out")
    t.signal("second")
    t.complete(task)
    t.step(complete_workflow())
