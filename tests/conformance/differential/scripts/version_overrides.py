"""Versioning overrides by every way in: their validation, and their effect on drainage."""

from ..case import script
from ..commands import complete_workflow, continue_as_new, start_child
from . import batches
from .deployments import described, version, worker
from .namespaces import own_namespace
from .versioned_workflows import OLD_ENOUGH_SECONDS, done, set_current, take

DRAINING = 4


def pinned(t, build_id):
    return {"pinned": {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": version(t, build_id)}}


def once(t, build_id):
    return {"one_time": {"target_deployment_version": version(t, build_id)}}


def as_options(override):
    options = {"versioning_override": override}
    return {"workflow_execution_options": options, "update_mask": {"paths": ["versioning_override"]}}


def update_options(t, override):
    t.call("UpdateWorkflowExecutionOptions", workflow_execution={"workflow_id": t.id}, **as_options(override))


def reset(t, override):
    t.call(
        "ResetWorkflowExecution",
        workflow_execution={"workflow_id": t.id},
        workflow_task_finish_event_id=4,
        request_id="reset",
        post_reset_operations=[{"update_workflow_options": as_options(override)}],
    )


def in_a_batch(t, job_id, override):
    operation = {"update_workflow_options_operation": as_options(override)}
    if batches.start_batch(t, job_id, executions=[{"workflow_id": t.id}], **operation) is not None:
        batches.done(t, job_id)


def until_draining(t, build_id):
    t.until(lambda: described(t, build_id).worker_deployment_version_info.status == DRAINING, f"{build_id} to drain")
    t.note("draining", build_id)


@script(seconds=8)
def rejected_by_every_way_in(t):
    """A version that does not poll the queue, and an override without a behavior."""
    own_namespace(t)
    t.start()
    t.step()
    invalid = {"unknown": pinned(t, "1"), "once": once(t, "1"), "incomplete": {"pinned": {"version": version(t, "1")}}}
    for name, override in invalid.items():
        t.start(t.other("new"), versioning_override=override)
        t.signal_with_start(workflow_id=t.other("new"), versioning_override=override)
        t.update_with_start(workflow_id=t.other("new"), versioning_override=override).join()
        update_options(t, override)
        reset(t, override)
        in_a_batch(t, name, override)
    t.start(versioning_override=pinned(t, "1"), workflow_id_conflict_policy="WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING")
    t.signal_with_start(versioning_override=pinned(t, "1"))


@script(seconds=3)
def child_of_an_unknown_version(t):
    """The child fails to start."""
    t.start()
    t.step(start_child(t, versioning_override=pinned(t, "1")))
    t.step(complete_workflow())


@script
def child_with_an_incomplete_override(t):
    """The command is rejected."""
    t.start()
    t.step(start_child(t, versioning_override={"pinned": {"version": version(t, "1")}}))
    t.terminate()


@script(seconds=3)
def child_with_its_own_override(t):
    """The child goes to that version, which then drains."""
    worker(t, "1", queue=t.queue_of("child"))
    t.start()
    t.step(start_child(t, versioning_override=pinned(t, "1")))
    done(t, take(t, "1", t.queue_of("child")), "1")
    until_draining(t, "1")


@script(seconds=4)
def child_inherits_a_pending_one_time_override(t):
    """The override arrives while the parent's task runs on another version."""
    worker(t, "1")
    for queue in (t.queue, t.queue_of("child")):
        worker(t, "2", queue=queue)
    worker(t, "1", queue=t.queue_of("child"))
    set_current(t, "1")
    t.start()
    task = take(t, "1")
    update_options(t, once(t, "2"))
    done(t, task, "1", start_child(t))
    take(t, "2", t.queue_of("child"))
    t.terminate()
    t.runs = {}


@script(seconds=12)
def pinned_workflows_make_a_version_drain(t):
    """An inactive version drains as soon as a workflow is pinned to it, and cannot be deleted then."""
    own_namespace(t)
    ways = {
        "start": lambda override: t.start(t.other("a"), versioning_override=override),
        "signal": lambda override: t.signal_with_start(workflow_id=t.other("b"), versioning_override=override),
        "options": lambda override: update_options(t, override),
        "batch": lambda override: in_a_batch(t, "job", override),
        "reset": lambda override: reset(t, override),
    }
    t.start()
    t.step()
    for build_id, pin in ways.items():
        worker(t, build_id)
        t.note("before", described(t, build_id).worker_deployment_version_info.status)
        pin(pinned(t, build_id))
        until_draining(t, build_id)
    t.call("DeleteWorkerDeploymentVersion", deployment_version=version(t, "start"))
    t.runs = {}


@script(seconds=6)
def declined_upgrade(t):
    """A pinned run that continues as new on its version is not told of the same target again, only of the next."""
    for build_id in "123":
        worker(t, build_id)
    set_current(t, "1")
    t.start()
    done(t, take(t, "1"), "1")
    set_current(t, "2")
    t.sleep(OLD_ENOUGH_SECONDS)
    t.signal()
    done(t, take(t, "1"), "1", continue_as_new(t))
    done(t, take(t, "1"), "1")
    set_current(t, "3")
    t.signal()
    done(t, take(t, "1"), "1", complete_workflow())
