"""Worker commands: a started activity is canceled through its worker's control queue."""

from temporalio.api.nexusservices.workerservice.v1 import ExecuteCommandsRequest

from ..case import script
from ..commands import cancel_activity, complete_workflow, continue_as_new, schedule_on_own_queue, seconds
from .resets import reset


def control_queue(t, worker):
    return f"temporal-sys/worker-commands/{t.namespace}/{t.id}-{worker}"


def activity(t, name, **fields):
    return schedule_on_own_queue(t, name, start_to_close_timeout=seconds(600), **fields)


def running(t, **workers):
    """Starts a workflow with activities, each on the given worker, and returns their tasks."""
    t.start()
    t.step(*(activity(t, name) for name in workers))
    return [
        t.poll_activity(t.queue_of(name), worker_control_task_queue=control_queue(t, worker))
        for name, worker in workers.items()
    ]


def receive(t, worker, tasks, **fields):
    """Polls a control queue and responds. Records and returns the ids of the activities that are to be canceled."""
    queue = {"name": control_queue(t, worker), "kind": "TASK_QUEUE_KIND_WORKER_COMMANDS"}
    # The first poll of a control queue ends the other polls of its identity, which all scripts would share.
    polled = t.quiet("PollNexusTaskQueue", task_queue=queue, identity=f"{t.id}-{worker}", **fields)
    start = polled.request.start_operation
    ids = {task.task_token: task.activity_id for task in tasks}
    commands = ExecuteCommandsRequest.FromString(start.payload.data).commands
    canceled = sorted(ids[command.cancel_activity.task_token] for command in commands)
    t.note(worker, (start.service, start.operation, dict(start.payload.metadata), canceled))
    if polled.task_token:
        response = {"start_operation": {"sync_success": {}}}
        t.call("RespondNexusTaskCompleted", task_token=polled.task_token, response=response)
    return canceled


@script(by_default=True, seconds=3)
def disabled(t):
    """By default, commands are neither advertised nor sent."""
    t.note("capability", t.quiet("DescribeNamespace").namespace_info.capabilities.worker_commands)
    tasks = running(t, a="one")
    t.terminate()
    receive(t, "one", tasks, timeout=3)


@script(opted_in=True)
def cancel_requested(t):
    """The cancel requests of a workflow task reach each worker in one request."""
    t.note("capability", t.quiet("DescribeNamespace").namespace_info.capabilities.worker_commands)
    tasks = running(t, a="one", b="one", c="two", d="one")
    t.signal()
    t.step(cancel_activity(5), cancel_activity(6), cancel_activity(7))
    receive(t, "one", tasks)
    receive(t, "two", tasks)
    t.cancel_activity_task(tasks[0])
    t.cancel_activity_task(tasks[1])
    t.step(cancel_activity(8))
    receive(t, "one", tasks)


@script(opted_in=True)
def eager(t):
    """An eager activity has the control queue of the completion, and is canceled when its workflow is terminated."""
    t.start()
    scheduled = activity(t, "a", request_eager_execution=True)
    completed = t.complete(t.poll(), scheduled, worker_control_task_queue=control_queue(t, "one"))
    t.terminate()
    receive(t, "one", completed.activity_tasks)


@script(opted_in=True)
def closed(t):
    """The activities of a run are canceled when it completes or continues as new."""
    for last in complete_workflow(), continue_as_new(t, backoff_start_interval=seconds(600)):
        tasks = running(t, a="one")
        t.signal()
        t.step(last)
        receive(t, "one", tasks)


@script(opted_in=True)
def ended_by_a_reset(t):
    """The activities of the run that a reset terminates are canceled."""
    tasks = running(t, a="one")
    reset(t, 4)
    receive(t, "one", tasks)
