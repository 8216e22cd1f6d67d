"""Fields that say where something came from: request ids, identities, links and task ids."""

from .. import standalone
from ..case import script
from ..commands import complete_workflow, continue_as_new, fail_workflow, schedule_activity, seconds
from ..nexus import endpoint, poll_nexus, schedule_operation
from ..render import direction
from .callbacks import callback_of, handler_step, start_handler
from .resets import reset


@script(opted_in=True)
def request_ids_of_signals(t):
    """A description maps the request id of each signal to its event, also after a reset."""
    t.signal_with_start(request_id="with-start")
    task = t.poll()
    t.signal(request_id="buffered")
    t.describe()
    t.complete(task)
    t.signal(request_id="written")
    t.describe()
    reset(t, 5)
    t.describe()
    reset(t, 5, request_id="without", reset_reapply_exclude_types=["RESET_REAPPLY_EXCLUDE_TYPE_SIGNAL"])
    t.describe()


@script
def identity_of_a_heartbeat(t):
    """A heartbeat names the worker only if the poll did not."""
    t.start()
    for name, identity in ("a", ""), ("b", "poller"):
        t.step(schedule_activity(t, name, start_to_close_timeout=seconds(600)))
        task = t.poll_activity(identity=identity)
        t.heartbeat(task, identity="heartbeater")
        t.describe()
        t.complete_activity(task)


@script
def identity_of_a_cancellation(t):
    """A canceled standalone activity names the client that requested it, not the worker."""
    standalone.start(t, start_to_close_timeout=seconds(600))
    task = t.poll_activity(identity="worker")
    standalone.cancel(t, identity="client")
    t.cancel_activity_task(task, identity="worker")
    standalone.outcome(t)


@script
def link_of_an_attached_callback(t):
    """A completion that overtakes the start response links to the request that attached its callback."""
    endpoint(t)
    start_handler(t, [])
    t.start()
    t.step(schedule_operation(t))
    start_handler(
        t,
        [callback_of(poll_nexus(t))],
        request_id="attaching",
        workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING",
        on_conflict_options={"attach_request_id": True, "attach_completion_callbacks": True},
    )
    handler_step(t, complete_workflow())
    t.until_event("NEXUS_OPERATION_COMPLETED")


@script(seconds=3)
def task_ids_across_runs(t):
    """Task ids keep rising after a retry, a continue-as-new, a new start and a reset."""
    t.start(retry_policy={"maximum_attempts": 2})
    tasks = [t.step(last) for last in (fail_workflow(), continue_as_new(t), complete_workflow())]
    t.start()
    tasks.append(t.step(complete_workflow()))
    reset(t, 4)
    events = [event for task in tasks for event in t.events(run_id=task.workflow_execution.run_id)] + t.events()[3:]
    t.note("task ids", direction([event.task_id for event in events]))
