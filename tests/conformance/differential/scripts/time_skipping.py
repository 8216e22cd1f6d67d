"""Per-workflow time skipping, enabled by a dynamic config key."""

from ..case import AMPLE, script
from ..commands import (
    complete_workflow,
    continue_as_new,
    fail_workflow,
    failure,
    schedule_activity,
    seconds,
    start_child,
    start_timer,
)
from .workflow_options import update_options

HOUR = 60 * 60
DAY = 24 * HOUR
SKIPS = {"enabled": True}


def options(t, config, **fields):
    return update_options(t, {"time_skipping_config": config}, "time_skipping_config", **fields)


def fast_forward(fast_forward_id, duration, **config):
    return {**SKIPS, "fast_forward_config": {"id": fast_forward_id, "duration": seconds(duration)}, **config}


def hours(t, workflow_id=None, run_id=""):
    """How many hours after the first event each other one happened."""
    events = t.events(workflow_id, run_id)
    first = events[0].event_time.seconds
    t.note("hours", [f"{e.event_id}: {round((e.event_time.seconds - first) / HOUR)}" for e in events])


def awaited(t, fast_forward_id, **fields):
    return t.call(
        "PollWorkflowExecutionTimeSkipping",
        workflow_execution={"workflow_id": t.id},
        fast_forward_id=fast_forward_id,
        **fields,
    )


@script
def timers(t):
    """Time skips to each timer in turn, but not while a task is pending."""
    t.start(time_skipping_config=SKIPS)
    t.describe()
    t.step(start_timer("a", 10 * HOUR), start_timer("b", 30 * HOUR))
    t.until_event("TIMER_FIRED")
    t.describe()
    t.step()
    t.step(complete_workflow())
    t.describe()
    hours(t)
    t.history()


@script
def activities(t):
    """A running activity blocks time skipping; its backoff between two attempts does not."""
    t.start(time_skipping_config=SKIPS)
    retry = {"initial_interval": seconds(5 * HOUR), "maximum_attempts": 2}
    t.step(schedule_activity(t, retry_policy=retry), start_timer("a", 100 * HOUR))
    t.fail_activity(t.poll_activity(), failure("no"))
    t.fail_activity(t.poll_activity(), failure("no"))
    t.step()
    t.step(complete_workflow())
    hours(t)


@script
def fast_forwards(t):
    """A fast-forward skips time up to its target, and then stops."""
    t.start(time_skipping_config=fast_forward("f", 15 * HOUR))
    t.describe()
    t.step(start_timer("a", 10 * HOUR), start_timer("b", 30 * HOUR))
    t.step()
    awaited(t, "f")
    awaited(t, "g")
    t.describe()
    hours(t)
    t.signal()
    options(t, fast_forward("g", 5 * HOUR))
    t.step()
    awaited(t, "g")
    awaited(t, "f")
    t.signal()
    options(t, SKIPS)
    t.step()
    t.step(complete_workflow())
    awaited(t, "g")
    hours(t)


@script
def switched_on_later(t):
    """Time skipping is enabled and then disabled on a running workflow."""
    t.start()
    t.step(start_timer("a", 10 * HOUR), start_timer("b", 30 * HOUR))
    awaited(t, "f")
    options(t, {"enabled": False})
    t.describe()
    t.signal()
    options(t, {"enabled": True, "max_session_skip_count": 1})
    t.step()
    t.until_event("TIMER_FIRED")
    t.describe()
    t.step()
    t.describe()
    options(t, {})
    t.describe()
    t.terminate()
    t.describe()
    hours(t)


@script
def rejections(t):
    """Invalid configurations."""
    t.start(time_skipping_config={"enabled": False})
    t.describe()
    for number, config in enumerate(
        [
            {"fast_forward_config": {"id": "f", "duration": seconds(1)}},
            {**SKIPS, "fast_forward_config": {"duration": seconds(1)}},
            {**SKIPS, "fast_forward_config": {"id": "f"}},
            fast_forward("f", 0),
            fast_forward("f", -1),
            fast_forward("f" * 1001, HOUR),
            {**SKIPS, "max_session_skip_count": -1},
            {**SKIPS, "max_session_skip_count": 1_000_000},
        ]
    ):
        t.start(t.other(str(number)), time_skipping_config=config)
        options(t, config)
    awaited(t, "")
    awaited(t, "x" * 1001)
    awaited(t, "f", namespace="no-such-namespace")


@script
def successors_and_children(t):
    """Child workflows and the run after continue-as-new inherit the workflow's virtual time."""
    t.start(time_skipping_config=SKIPS)
    t.step(start_timer("a", 10 * HOUR))
    t.step(start_child(t))
    t.step()
    t.until_event("WORKFLOW_TASK_SCHEDULED", workflow_id=t.other("child"))
    t.describe(t.other("child"))
    t.complete(t.poll(t.queue_of("child")), start_timer("b", 10 * HOUR))
    t.complete(t.poll(t.queue_of("child")), complete_workflow())
    hours(t, t.other("child"))
    t.step(continue_as_new(t))
    t.describe()
    t.step(start_timer("c", 10 * HOUR))
    t.step(complete_workflow())
    hours(t)


@script
def no_propagation(t):
    """Without propagation, children start at their parent's virtual time but do not skip time."""
    t.start(time_skipping_config={**SKIPS, "disable_propagation": True})
    t.step(start_timer("a", 10 * HOUR))
    t.step(start_child(t))
    t.until_event("CHILD_WORKFLOW_EXECUTION_STARTED")
    t.until_event("WORKFLOW_TASK_SCHEDULED", workflow_id=t.other("child"))
    t.describe(t.other("child"))
    t.terminate(t.other("child"))
    t.until_event("CHILD_WORKFLOW_EXECUTION_TERMINATED")


@script
def timeouts(t):
    """After its first workflow task, an idle run skips to its run timeout."""
    t.start(time_skipping_config=SKIPS, workflow_run_timeout=seconds(5 * HOUR))
    t.step()
    t.until_event("WORKFLOW_EXECUTION_TIMED_OUT")
    t.describe()
    hours(t)


@script
def delays_and_retries(t):
    """The delay before the first task and between two runs is skipped."""
    retry = {"initial_interval": seconds(5 * HOUR), "maximum_attempts": 2}
    t.start(time_skipping_config=SKIPS, workflow_start_delay=seconds(3 * HOUR), retry_policy=retry)
    t.step(fail_workflow())
    t.step(complete_workflow())
    t.describe()
    hours(t)


@script
def chains(t):
    """The time-skipping state that a run passes to its successor."""
    t.start(time_skipping_config={**SKIPS, "max_session_skip_count": 7})
    t.step(start_timer("a", 10 * HOUR))
    t.step(continue_as_new(t))
    t.describe()
    options(t, fast_forward("f", 30 * HOUR))
    t.step()
    awaited(t, "f")
    t.describe()
    t.terminate()


@script
def no_more_in_the_next_run(t):
    """After time skipping is disabled, the next run inherits the virtual time but does not skip time."""
    t.start(time_skipping_config=SKIPS)
    t.step(start_timer("a", 10 * HOUR))
    t.until_event("TIMER_FIRED")
    options(t, {"enabled": False})
    t.step(continue_as_new(t))
    t.describe()
    t.step(complete_workflow())
    hours(t)


@script
def asked_for_twice(t):
    """Setting the same configuration again writes another event."""
    t.start()
    for config in (SKIPS, SKIPS, fast_forward("f", DAY), fast_forward("f", DAY), {}, {}):
        options(t, config)
    update_options(t, {"priority": {"priority_key": 2}}, "priority")
    t.terminate()


@script
def waits(t):
    """A poll for a fast-forward reports the close of the workflow, a replaced fast-forward, and timeouts."""
    t.start()
    options(t, fast_forward("f", DAY))
    waiting = t.background(
        "PollWorkflowExecutionTimeSkipping", workflow_execution={"workflow_id": t.id}, fast_forward_id="f"
    )
    t.settle()
    awaited(t, "f", timeout=3)
    options(t, fast_forward("g", DAY))
    waiting.join()
    waiting = t.background(
        "PollWorkflowExecutionTimeSkipping", workflow_execution={"workflow_id": t.id}, fast_forward_id="g"
    )
    t.settle()
    options(t, {"enabled": False})
    waiting.join()
    options(t, fast_forward("h", DAY))
    waiting = t.background(
        "PollWorkflowExecutionTimeSkipping", workflow_execution={"workflow_id": t.id}, fast_forward_id="h"
    )
    t.settle()
    t.terminate()
    waiting.join()
    awaited(t, "h")
    t.describe()


@script(seconds=3)
def passes_automatically(t):
    """A fast-forward completes while a worker is busy."""
    t.start(time_skipping_config=fast_forward("f", AMPLE))
    t.poll()
    awaited(t, "f")
    t.describe()
    t.terminate()


@script(by_default=True)
def switched_off(t):
    """The responses with default settings."""
    t.start(time_skipping_config=SKIPS)
    t.start()
    options(t, SKIPS)
    awaited(t, "f")
    t.signal_with_start(workflow_id=t.other("s"), time_skipping_config=SKIPS)


@script
def used_up_at_once(t):
    """The options-updated event has the requested configuration, even if its skip count is exhausted at once."""
    t.start()
    t.step(start_timer("a", 10 * HOUR))
    options(t, {"enabled": True, "max_session_skip_count": 1})
    t.until_event("TIMER_FIRED")
    t.terminate()
