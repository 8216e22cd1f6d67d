"""Resets that the feature matrix lacks: of an earlier run, with deleted runs, with exclusions."""

from ..case import script
from ..commands import complete_workflow, continue_as_new
from ..peer import Peer
from .callbacks import delivered, handler_step, operation_of_a_workflow
from .deleting import delete, until_gone
from .nexus_http import OK, callback_to
from .resets import reset


@script(seconds=2)
def callback_of_a_later_chain(t):
    """The run that the reset terminates calls back, because the new run does not have its callback."""
    with Peer(t, OK) as peer:
        first = t.start()
        t.step(complete_workflow())
        t.start(completion_callbacks=[callback_to(peer)])
        reset(t, 4, run_id=first.run_id)
        peer.called()


@script(seconds=2)
def callback_of_a_successor(t):
    """A terminated successor of the base calls back too, and so does the new run."""
    with Peer(t, OK) as peer:
        first = t.start(completion_callbacks=[callback_to(peer)])
        t.step(continue_as_new(t))
        t.step()
        reset(t, 4, run_id=first.run_id)
        peer.called()
        t.step(complete_workflow())
        peer.called()


@script(seconds=4)
def deleted_successor(t):
    """Signals are reapplied up to the first deleted run."""
    first = t.start()
    t.step()
    t.signal("of the first")
    t.step(continue_as_new(t))
    second = t.step(continue_as_new(t)).workflow_execution.run_id
    t.step()
    t.signal("of the third")
    delete(t, run_id=second)
    until_gone(t, second)
    reset(t, 4, run_id=first.run_id)


@script(seconds=3)
def operation_of_a_deleted_base(t):
    """The completion of an operation reaches the new run, although the run that it names is gone."""
    operation_of_a_workflow(t)
    task = t.step()
    reset(t, task.started_event_id + 1)
    delete(t, run_id=task.workflow_execution.run_id)
    until_gone(t, task.workflow_execution.run_id)
    handler_step(t, complete_workflow("handled"))
    delivered(t)


@script
def operation_excluded(t):
    """The result of an operation is not reapplied if Nexus events are excluded."""
    operation_of_a_workflow(t)
    task = t.step()
    handler_step(t, complete_workflow("handled"))
    delivered(t)
    reset(t, task.started_event_id + 1, reset_reapply_exclude_types=["RESET_REAPPLY_EXCLUDE_TYPE_NEXUS"])
