"""Cron workflows (`cron_schedule`)."""

from ..case import AMPLE, script
from ..commands import (
    cancel_workflow,
    complete_workflow,
    continue_as_new,
    fail_workflow,
    payload,
    payloads,
    seconds,
    start_child,
)

# Times are whole seconds, so a wait may be up to a second shorter.
PERIOD = AMPLE + 1
EVERY = f"@every {PERIOD}s"


def until_due(t, workflow_id=None):
    """Waits for the end of the current run's backoff, which would otherwise race the next call."""
    t.until_event("WORKFLOW_TASK_SCHEDULED", workflow_id=workflow_id)


@script(seconds=9)
def completed(t):
    """After a completed run, the next cron run gets its result as the last completion result."""
    t.start(cron_schedule=EVERY, input=payloads("in"), memo={"fields": {"m": payload(1)}})
    t.describe()
    t.step(complete_workflow("first"))
    t.step(complete_workflow("second"))
    t.describe()
    t.terminate()


@script(seconds=16)
def failed(t):
    """After a failed run, the next cron run gets its failure and the last completion result."""
    t.start(cron_schedule=EVERY)
    t.step(complete_workflow("good"))
    t.step(fail_workflow("bad"))
    t.step(complete_workflow("better"))
    until_due(t)
    t.terminate()


@script(seconds=12)
def failed_and_retried(t):
    """The retry policy takes precedence over the cron schedule."""
    t.start(
        cron_schedule=EVERY,
        retry_policy={"initial_interval": seconds(0.2), "maximum_attempts": 2},
    )
    t.step(fail_workflow("first"))
    t.step(fail_workflow("second"))
    t.step(complete_workflow())
    until_due(t)
    t.terminate()


@script(seconds=9)
def timed_out(t):
    t.start(cron_schedule=EVERY, workflow_run_timeout=seconds(AMPLE))
    t.poll()
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT", run_id=t.runs_of_id()[0])
    t.step(complete_workflow())
    t.terminate()


@script
def canceled(t):
    """A run that closes as cancelled ends the cron schedule."""
    t.start(cron_schedule="@every 600s")
    t.cancel()
    t.step(cancel_workflow())
    t.describe()


@script(seconds=5)
def continued_by_command(t):
    """Continue-as-new starts the new run at once. On Temporal that run has no cron schedule, and is the last."""
    t.start(cron_schedule=EVERY)
    t.step(continue_as_new(t))
    t.step(complete_workflow("done"))
    t.note("waits", 1 <= t.quiet_backoff() <= PERIOD)
    t.terminate()


@script(seconds=8)
def a_child_with_a_schedule(t):
    """A child workflow with a cron schedule repeats until its parent closes."""
    t.start()
    t.step(start_child(t, cron_schedule=EVERY))
    t.until_event("CHILD_WORKFLOW_EXECUTION_STARTED")
    task = t.poll(t.queue_of("child"))
    t.complete(task, complete_workflow("child's"))
    until_due(t, t.other("child"))
    t.terminate()
    t.until(lambda: not t.is_running(t.other("child")), "the child's end")


@script
def rejected(t):
    """Invalid cron schedules, and options that cannot be combined with one."""
    for schedule in ["x", "* * * *", "61 * * * *", "@sometimes", "CRON_TZ=Nowhere/Land 0 0 * * *", "@every x"]:
        t.start(cron_schedule=schedule)
    t.start(cron_schedule="* * * * *", workflow_start_delay=seconds(1))
    t.start(cron_schedule="0 0 1 1 *", request_eager_execution=True)
    t.terminate()


@script
def never(t):
    """A cron schedule that never matches is rejected, for a child workflow too."""
    for schedule in ["0 0 31 2 *", "0 0 30 2 *", "0 0 31 4,6,9,11 *"]:
        t.start(cron_schedule=schedule)
    t.signal_with_start(cron_schedule="0 0 31 2 *")
    t.start()
    t.step(start_child(t, cron_schedule="0 0 31 2 *"))


@script
def continued_with_a_date_that_never_comes(t):
    """Temporal does not validate the cron schedule of continue-as-new."""
    t.start()
    t.step(continue_as_new(t, cron_schedule="0 0 31 2 *", backoff_start_interval=seconds(600)))


@script
def canceled_in_its_pause(t):
    """The workflow ignores a cancel request sent during its cron backoff; on Temporal another run follows."""
    t.start(cron_schedule="@every 600s")
    t.cancel()
    t.step(complete_workflow())
    t.note("goes on", t.is_running())


@script
def far_away(t):
    """Cron strings with time zones, names, ranges and steps: each delays the first workflow task."""
    for number, schedule in enumerate(["CRON_TZ=Europe/Berlin 0 12 * * MON-FRI", "*/15 3,4 1-7 JAN *", "@yearly"]):
        t.start(t.other(f"w{number}"), cron_schedule=schedule)
        t.note("waits", t.quiet_backoff(t.other(f"w{number}")) > 0)
        t.terminate(t.other(f"w{number}"))
