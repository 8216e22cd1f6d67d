"""The operations on a run.

Each is a generator in up to three parts: a preparation before the start, the operation, and what follows when the row
has tried to resolve its pending item.
"""

import itertools
import subprocess
import threading
import time

from ..commands import cancel_workflow, complete_workflow, fail_workflow, seconds
from ..commands import continue_as_new as continue_command
from ..scripts import deployments
from ..scripts.versioned_workflows import AUTO_UPGRADE, PINNED
from .cell import ACTIVITY_POLL, PAUSED, WORKFLOW_POLL

WORKFLOW_QUEUE, ACTIVITY_QUEUE = 1, 2
# Temporal's changes of deployments time out if many run at once.
DEPLOYING = threading.Semaphore(4)

COLUMNS = {}


def column(function):
    COLUMNS[function.__name__.rstrip("_")] = function
    return function


def reset_to(c, event):
    fields = {"workflow_task_finish_event_id": event.event_id, "reason": "again", "request_id": "reset"}
    c.runs.append(c.t.quiet("ResetWorkflowExecution", workflow_execution=c.execution, **fields).run_id)


@column
def reset_before(c):
    """A reset to the first workflow task, before the item was pending."""
    yield
    reset_to(c, c.events("WORKFLOW_TASK_COMPLETED")[0])


@column
def reset(c):
    """A reset to the last completed workflow task."""
    yield
    reset_to(c, c.events("WORKFLOW_TASK_COMPLETED")[-1])


@column
def reset_resolved(c):
    """A reset to the same task, but after the item was resolved."""
    yield
    point = c.events("WORKFLOW_TASK_COMPLETED")[-1]
    yield
    c.work()
    reset_to(c, point)


def close_run(c, command):
    # Buffered events make the first attempt fail.
    if not c.outcome("the closing task", c.complete(c.next_task(), command)):
        if c.open().workflow_execution_info.status == PAUSED:
            c.call("UnpauseWorkflowExecution", workflow_id=c.id, request_id="unpause")
        c.step(command)


@column
def continue_as_new(c):
    """The run continues as new."""
    yield
    close_run(c, continue_command(c.t))


@column
def retry(c):
    """The run fails, and is retried."""
    c.start_fields["retry_policy"] = {"initial_interval": seconds(0.1), "maximum_attempts": 2}
    yield
    close_run(c, fail_workflow())


@column
def cron(c):
    """The run completes, and the next one of its cron schedule follows."""
    c.start_fields["cron_schedule"] = "@every 1s"
    c.last_command = cancel_workflow()
    yield
    close_run(c, complete_workflow("first"))


@column
def pause(c):
    """The workflow is paused while the item is resolved."""
    yield
    c.call("PauseWorkflowExecution", workflow_id=c.id, reason="because", request_id="pause")
    yield
    c.call("UnpauseWorkflowExecution", workflow_id=c.id, request_id="unpause")


@column
def terminate(c):
    """The workflow is terminated."""
    yield
    c.t.quiet("TerminateWorkflowExecution", workflow_execution=c.execution, reason="enough")


@column
def delete(c):
    """The open workflow is deleted."""
    yield
    c.t.quiet("DeleteWorkflowExecution", workflow_execution=c.execution)
    if not c.awaits_deletion:
        yield
    c.t.until(lambda: not c.described(), "the deletion")


@column
def import_(c):
    """Everlog imports the workflows into another namespace. On Temporal they continue undisturbed."""
    source, command = c.t.namespace, c.t.connection.import_command
    c.enter(target := f"{source}-target")
    c.t.namespace = source
    yield
    if command:
        selection = ["--namespace", source, "--to-namespace", target, "--query", f"WorkflowId STARTS_WITH '{c.id}'"]
        done = subprocess.run([*command, *selection], capture_output=True, text=True, stdin=subprocess.DEVNULL)
        assert bool(done.returncode) == bool(c.import_error) and c.import_error in done.stderr, done.stderr
        c.t.namespace = source if c.import_error else target


def deploy(c, behavior):
    """Registers two versions, of which the first is current."""
    with DEPLOYING:
        for build, kind in itertools.product("12", queue_kinds(c)):
            register(c, build, kind)
        set_current(c, "1")
    c.t.settle()
    c.build, c.behavior = "1", behavior


def queue_kinds(c):
    return (WORKFLOW_QUEUE, ACTIVITY_QUEUE) if c.has_activities else (WORKFLOW_QUEUE,)


def register(c, build, kind):
    method = WORKFLOW_POLL if kind == WORKFLOW_QUEUE else ACTIVITY_POLL
    poll = c.send(method, task_queue={"name": c.t.queue}, deployment_options=deployments.options(c.t, build))
    # On Temporal a description is a query of a workflow, which competes with the registration.
    pauses = itertools.count(0.02, 0.2)

    def is_registered():
        time.sleep(next(pauses))
        found = deployments.described(c.t, build)
        return found and any(queue.type == kind for queue in found.version_task_queues)

    c.t.until(is_registered, "the version")
    poll.cancel()


def set_current(c, build):
    def is_current(kind):
        queue = c.t.quiet("DescribeTaskQueue", task_queue={"name": c.t.queue}, task_queue_type=kind)
        return queue.versioning_info.current_deployment_version.build_id == build

    c.t.quiet("SetWorkerDeploymentCurrentVersion", deployment_name=deployments.name_of(c.t), build_id=build)
    c.t.until(lambda: all(map(is_current, queue_kinds(c))), "the current version")


def pin(c, build):
    pinned = {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": deployments.version(c.t, build)}
    update_options(c, versioning_override={"pinned": pinned})


def update_options(c, **options):
    fields = {"workflow_execution_options": options, "update_mask": {"paths": list(options)}}
    c.t.quiet("UpdateWorkflowExecutionOptions", workflow_execution=c.execution, **fields)


@column
def version_upgrade(c):
    """Another version becomes current, and an auto-upgrading workflow follows."""
    deploy(c, AUTO_UPGRADE)
    yield
    set_current(c, "2")
    c.build = "2"


@column
def version_override(c):
    """An override moves a pinned workflow to another version."""
    deploy(c, PINNED)
    yield
    pin(c, "2")
    c.build = "2"
