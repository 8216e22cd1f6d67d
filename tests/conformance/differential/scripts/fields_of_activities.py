"""Fields of activity calls that no other script depends on; see `fields/requests.txt`."""

from .. import lowered, nexus, operations, standalone
from ..case import script
from ..commands import cancel_activity, failure, payloads, schedule_activity, schedule_on_own_queue, seconds
from . import batches
from .deployments import UNVERSIONED, options
from .fields_of_workflows import NOBODY, OLD_WORKER

AT_ONCE = {"initial_interval": seconds(0.01), "backoff_coefficient": 1}
LONG = {"start_to_close_timeout": seconds(600)}
# So long that a random part of it is practically never below five minutes.
JITTER = seconds(50 * 365 * 24 * 3600)


def note_activity(t, workflow_id=None):
    it = t.pending_activities(workflow_id)[0]
    is_delayed = it.scheduled_time.seconds > t.events(workflow_id)[0].event_time.seconds + 300
    timeout = it.activity_options.start_to_close_timeout.seconds
    t.note("activity", f"{it.attempt=} {it.paused=} {len(it.heartbeat_details.payloads)=} {is_delayed=} {timeout=}")


@script
def failed_by_id(t):
    """A call by id takes any kind of failure, and the last heartbeat details."""
    t.start()
    t.step(schedule_activity(t, retry_policy=AT_ONCE, **LONG))
    timeout = {"timeout_failure_info": {"timeout_type": "TIMEOUT_TYPE_START_TO_CLOSE"}}
    for number, kind in enumerate(({}, timeout, {"server_failure_info": {"non_retryable": True}})):
        t.poll_activity()
        fields = {"failure": {"message": "gave up", **kind}, "last_heartbeat_details": payloads(number)}
        t.call("RespondActivityTaskFailedById", workflow_id=t.id, activity_id="a", **fields)


@script
def of_another_run(t):
    """A call that names another run does not reach the current one."""
    t.start()
    t.step(schedule_activity(t, **LONG))
    t.poll_activity()
    other = {"workflow_id": t.id, "run_id": NOBODY}
    for verb in ("Pause", "Unpause", "Reset"):
        t.call(f"{verb}ActivityExecution", activity_id="a", **other)
    t.call("UpdateActivityExecutionOptions", activity_id="a", restore_original=True, **other)
    for method in ("RecordActivityTaskHeartbeat", "RespondActivityTaskCanceled", "RespondActivityTaskCompleted"):
        t.call(f"{method}ById", activity_id="a", **other)
    t.call("RespondActivityTaskFailedById", activity_id="a", failure=failure("no"), **other)
    t.call("PauseWorkflowExecution", **other)
    t.call("UnpauseWorkflowExecution", **other)
    standalone.start(t)
    standalone.cancel(t, run_id=NOBODY)
    standalone.terminate(t, run_id=NOBODY)
    standalone.of(t, "DeleteActivityExecution", run_id=NOBODY)
    standalone.terminate(t)
    operations.begin(t)
    operations.cancel(t, run_id=NOBODY)
    operations.terminate(t)
    operations.outcome(t)


@script
def token_of_another_namespace(t):
    """A response must name the namespace of its task, or none."""
    other = {"namespace": "temporal-system"}
    t.start()
    task = t.poll()
    t.fail_task(task, **other)
    t.complete(task, **other)
    t.complete(task, schedule_activity(t, **LONG))
    task = t.poll_activity()
    t.heartbeat(task, **other)
    t.cancel_activity_task(task, **other)
    t.fail_activity(task, failure("no"), **other)
    t.complete_activity(task, **other)
    query, task = t.ask(), t.poll()
    t.answer(task, **other)
    t.answer(task)
    query.join()
    operations.begin(t)
    task = nexus.poll_nexus(t)
    nexus.fail_task(t, task, nexus.handler_failure("no", "BAD_REQUEST"), **other)
    response = {"start_operation": {"sync_success": {}}}
    t.call("RespondNexusTaskCompleted", task_token=task.task_token, response=response, **other)
    nexus.respond(t, task, **response)
    operations.outcome(t)


@script(lowered=True)
def failure_that_is_too_large(t):
    """The response to a failure reports that its heartbeat details were dropped."""
    large = {"failure": failure("no"), "last_heartbeat_details": payloads("x" * 2 * lowered.BLOB_BYTES)}
    t.start()
    t.step(schedule_activity(t, retry_policy={**AT_ONCE, "maximum_attempts": 2}, **LONG))
    t.fail_activity(t.poll_activity(), **large)
    t.poll_activity()
    t.call("RespondActivityTaskFailedById", workflow_id=t.id, activity_id="a", **large)


@script
def heartbeat_by_id_after_a_reset(t):
    """The response reports the reset. A heartbeat also names a worker whose poll did not."""
    t.start()
    t.step(schedule_activity(t, **LONG))
    t.poll_activity(identity="")
    t.call("RecordActivityTaskHeartbeatById", workflow_id=t.id, activity_id="a")
    t.note("worker", t.pending_activities()[0].last_worker_identity)
    t.call("ResetActivity", execution={"workflow_id": t.id}, id="a")
    t.call("RecordActivityTaskHeartbeatById", workflow_id=t.id, activity_id="a")


@script
def version_of_a_response(t):
    """The ways in which a worker names its build when it ends an attempt."""
    named = {**OLD_WORKER, "deployment_options": options(t, "1", UNVERSIONED)}
    t.start()
    t.step(*(schedule_on_own_queue(t, name, **LONG) for name in "abc"))
    a, b, c = (t.poll_activity(t.queue_of(name)) for name in "abc")
    t.complete_activity(a, **named)
    t.fail_activity(b, failure("no", non_retryable=True), **named)
    t.step(cancel_activity(7))
    t.cancel_activity_task(c, **named)


@script
def version_of_a_standalone_attempt(t):
    """A standalone activity does not show the deployment of its worker."""
    standalone.start(t, input=payloads(1), **LONG)
    t.poll_activity(deployment_options=options(t, "1", UNVERSIONED))
    standalone.describe(t)
    standalone.terminate(t)


@script
def jitter(t):
    """A jitter delays the next attempt."""
    for method in ("UnpauseActivity", "ResetActivity", "UnpauseActivityExecution", "ResetActivityExecution"):
        name = t.other(method)
        older, newer = {"execution": {"workflow_id": name}, "id": "a"}, {"workflow_id": name, "activity_id": "a"}
        t.start(name)
        t.quiet_step(schedule_activity(t))
        t.call("PauseActivity", **older)
        t.call(method, jitter=JITTER, **(newer if method.endswith("Execution") else older))
        note_activity(t, name)


def in_a_batch(t, **operation):
    """Runs a batch on an activity that has failed once with details, has a changed timeout, and is paused."""
    batches.several(t, 1, lambda: schedule_activity(t, retry_policy={"initial_interval": seconds(50)}, **LONG))
    t.fail_activity(t.poll_activity(), failure("no"), last_heartbeat_details=payloads(1))
    target = {"execution": {"workflow_id": t.other("0")}, "id": "a"}
    changed = {"start_to_close_timeout": seconds(7)}
    t.call("UpdateActivityOptions", activity_options=changed, update_mask={"paths": list(changed)}, **target)
    t.call("PauseActivity", **target)
    batches.start_batch(t, executions=batches.executions(t, 1), **operation)
    batches.done(t)
    note_activity(t, t.other("0"))


@script(seconds=3)
def unpaused_by_a_batch(t):
    """With all options."""
    flags = dict.fromkeys(("match_all", "reset_attempts", "reset_heartbeat"), True)
    in_a_batch(t, unpause_activities_operation={"jitter": JITTER, **flags})


@script(seconds=3)
def reset_by_a_batch(t):
    """With a jitter and the original options."""
    flags = dict.fromkeys(("reset_attempts", "reset_heartbeat", "restore_original_options"), True)
    in_a_batch(t, reset_activities_operation={"identity": "me", "type": "work", "jitter": JITTER, **flags})


@script(seconds=3)
def kept_paused_by_a_batch(t):
    """A reset that keeps the pause."""
    in_a_batch(t, reset_activities_operation={"match_all": True, "keep_paused": True})


@script(seconds=3)
def restored_by_a_batch(t):
    """The original options of all activities. Temporal needs a mask, even an empty one."""
    in_a_batch(t, update_activity_options_operation={"match_all": True, "restore_original": True, "update_mask": {}})
