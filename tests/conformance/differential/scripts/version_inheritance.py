"""What a child, a continue-as-new and a retry inherit, for each behaviour, override and task queue."""

import itertools

from ..case import LONG_TASK_TIMEOUT, script
from ..commands import continue_as_new, fail_workflow, seconds, start_child
from .deployments import options, worker
from .version_overrides import as_options, once, pinned
from .versioned_workflows import AUTO_UPGRADE, PINNED, set_current

# The versions that poll each queue. The workflow runs on version 1, in the queue "own".
QUEUES = {"own": "12", "both": "12", "first": "1", "second": "2", "neither": ""}
SUCCESSORS = [*itertools.product(("child", "continued"), QUEUES), ("retry", "own")]
BEHAVIORS = {"pinned": PINNED, "auto_upgrade": AUTO_UPGRADE}
# Each is set while the task runs that starts a child. It would fail a task that closes the run, so it precedes that.
OVERRIDES = {
    "none": lambda t: None,
    "own_version": lambda t: pinned(t, "1"),
    "other_version": lambda t: pinned(t, "2"),
    "auto_upgrade": lambda t: {"auto_upgrade": True},
    "one_time": lambda t: once(t, "2"),
}


def inherited(started):
    override = started.versioning_override
    return {
        "pinned": started.inherited_pinned_version.build_id,
        "auto_upgrade": started.inherited_auto_upgrade_info.source_deployment_version.build_id,
        "override": override.WhichOneof("override"),
        "overridden": override.pinned.version.build_id or override.one_time.target_deployment_version.build_id,
    }


def cell(t, behavior, override, successor, queue):
    name = t.other(f"{successor}-{queue}")
    own = {"task_queue": {"name": t.queue}}
    target = {"task_queue": {"name": t.queue if queue == "own" else t.queue_of(queue)}}
    start = {"workflow_type": {"name": "probe"}, "workflow_task_timeout": LONG_TASK_TIMEOUT, "request_id": name}
    t.quiet("StartWorkflowExecution", workflow_id=name, retry_policy={"initial_interval": seconds(60)}, **start, **own)
    if successor == "child":
        build_id = "1"
        task = t.quiet("PollWorkflowTaskQueue", deployment_options=options(t, build_id), **own)
    if override:
        t.quiet("UpdateWorkflowExecutionOptions", workflow_execution={"workflow_id": name}, **as_options(override))
    if successor != "child":
        build_id = "2" if override in (pinned(t, "2"), once(t, "2")) else "1"
        task = t.quiet("PollWorkflowTaskQueue", deployment_options=options(t, build_id), **own)

    next_name = f"{name}-child" if successor == "child" else name
    command = {
        "child": start_child(t, workflow_id=next_name, **target),
        "continued": continue_as_new(t, **target),
        "retry": fail_workflow(),
    }[successor]
    worker_fields = {"deployment_options": options(t, build_id), "versioning_behavior": behavior}
    t.quiet("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=[command], **worker_fields)
    if successor == "child":
        t.until_event("CHILD_WORKFLOW_EXECUTION_STARTED", workflow_id=name)

    t.note(f"{successor}, queue {queue}", inherited(t.events(next_name)[0].workflow_execution_started_event_attributes))
    for each in dict.fromkeys((next_name, name)):
        t.quiet("TerminateWorkflowExecution", workflow_execution={"workflow_id": each})


def register(behavior, override):
    def table(t):
        for queue, versions in QUEUES.items():
            for build_id in versions:
                worker(t, build_id, queue=None if queue == "own" else t.queue_of(queue))
        set_current(t, "1")
        for successor, queue in SUCCESSORS:
            cell(t, BEHAVIORS[behavior], OVERRIDES[override](t), successor, queue)
        t.runs = {}

    table.__name__ = f"{behavior}_with_{override}"
    script(table, seconds=8)


for pair in itertools.product(BEHAVIORS, OVERRIDES):
    register(*pair)
