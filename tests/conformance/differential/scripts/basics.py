"""The simplest workflows: one start, one task, one close."""

from ..case import script
from ..commands import complete_workflow, schedule_activity, start_timer


@script
def hello(t):
    """The minimal workflow: a start, one workflow task, and the completion."""
    t.start()
    task = t.poll()
    t.complete(task, complete_workflow())
    t.describe()


@script
def one_activity(t):
    """ActivityTaskStarted is written only together with the completion."""
    t.start()
    t.step(schedule_activity(t))
    activity = t.poll_activity()
    t.describe()
    t.complete_activity(activity)
    t.step(complete_workflow())


@script(seconds=2)
def one_timer(t):
    """A timer fires and gives the workflow its next task."""
    t.start()
    t.step(start_timer(after=1))
    t.step(complete_workflow())
    # Only a long timer is still pending when its workflow is described.
    t.start(t.other("waits"))
    t.step(start_timer(after=600))
    t.describe(t.other("waits"))
