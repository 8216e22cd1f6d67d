"""A workflow cannot close while it has unhandled events."""

from ..case import AMPLE, LONG_TASK_TIMEOUT, script
from ..commands import (
    cancel_timer,
    cancel_workflow,
    complete_workflow,
    continue_as_new,
    fail_workflow,
    record_marker,
    start_timer,
)


@script
def complete_with_a_signal_buffered(t):
    """The close is rejected, the signal written, and the workflow gets a normal task to see it."""
    t.start()
    task = t.poll()
    t.signal()
    t.complete(task, complete_workflow())
    t.step(complete_workflow())


@script
def other_commands_are_discarded_too(t):
    """The other commands of the rejected completion have no effect."""
    t.start()
    task = t.poll()
    t.signal()
    t.complete(task, record_marker(), start_timer(), fail_workflow())
    t.step(complete_workflow())


@script
def every_close_command(t):
    """Fail, cancel and continue-as-new as another type are rejected in the same way."""
    for close in (fail_workflow(), cancel_workflow(), continue_as_new(t, workflow_type={"name": "another"})):
        t.start()
        task = t.poll()
        t.signal()
        t.complete(task, close)
        t.step(complete_workflow())


@script(seconds=2)
def continued_with_signals_buffered(t):
    """Temporal rejects continue-as-new while signals are buffered."""
    t.start()
    task = t.poll()
    t.signal("one")
    t.signal("two")
    t.complete(task, continue_as_new(t))
    t.step(complete_workflow())


@script
def with_the_next_task_inline(t):
    """The worker may request the next task in the response; it gets the error."""
    t.start()
    task = t.poll()
    t.signal()
    t.complete(task, complete_workflow(), return_new_workflow_task=True)
    t.step(complete_workflow())


@script
def signal_while_closing_is_attempted(t):
    """After a rejected close, signals that arrive during the next started task are rejected."""
    t.start()
    task = t.poll()
    t.signal("one")
    t.complete(task, complete_workflow())
    t.signal("two")
    task = t.poll()
    t.signal("three")
    t.cancel()
    t.complete(task, start_timer())
    t.signal("four")
    t.step(complete_workflow())


@script
def on_the_second_attempt(t):
    """On a later attempt the rejected close writes nothing itself; the signal is written, then a normal task."""
    t.start()
    t.fail_task(t.poll())
    task = t.poll()
    t.signal()
    t.complete(task, complete_workflow())
    t.step(complete_workflow())


@script(seconds=4)
def timer_fired_but_buffered(t):
    """Cancelling a timer that fired during the task removes the buffered TimerFired, so the workflow can close."""
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    task = t.step_and_hold(start_timer("t", after=0.5))
    t.sleep(AMPLE + 0.5)
    t.settle()  # No call reveals a buffered TimerFired.
    t.complete(task, cancel_timer("t"), complete_workflow())


@script(seconds=4)
def timer_fired_and_not_cancelled(t):
    """A buffered TimerFired keeps the workflow from closing."""
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    task = t.step_and_hold(start_timer("t", after=0.5))
    t.sleep(AMPLE + 0.5)
    t.settle()
    t.complete(task, complete_workflow())
    t.step(complete_workflow())


@script
def cancel_request_buffered(t):
    """A buffered cancel request keeps the workflow from closing, like a signal."""
    t.start()
    task = t.poll()
    t.cancel()
    t.complete(task, complete_workflow())
    t.step(cancel_workflow())
