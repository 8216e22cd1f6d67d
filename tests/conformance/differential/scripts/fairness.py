"""Fairness keys: the order in which a backlog is dispatched."""

from ..case import script
from ..commands import seconds


def started(t, *keys):
    """Starts a workflow for each key and weight, while no worker polls."""
    for number, (key, weight) in enumerate(keys):
        fairness = {"fairness_key": key, "fairness_weight": weight}
        # No timeout may fire before the script ends.
        t.start(workflow_id=f"{t.id}-{key}{number}", priority=fairness, workflow_task_timeout=seconds(100))
    t.sleep(1)


def note_shares(t, count, of_b):
    """Polls the tasks, and notes whether the key `b` has its share of them at every moment, give or take 1.5.

    Temporal breaks ties between tasks nondeterministically. In FIFO order, or with other weights, the tasks would be
    off by more.
    """
    served = [t.quiet("PollWorkflowTaskQueue", task_queue={"name": t.queue}) for _ in range(count)]
    keys = [task.workflow_execution.workflow_id.rpartition("-")[2][0] for task in served]
    off = max(abs(keys[:n].count("b") - n * of_b) for n in range(1, count + 1))
    t.note("shares", "kept" if off <= 1.5 else keys)


def update(t, kind, **fields):
    kind = f"TASK_QUEUE_TYPE_{kind}"
    return t.call("UpdateTaskQueueConfig", task_queue=t.queue, task_queue_type=kind, **fields)


@script(seconds=3)
def in_turn(t):
    """Two fairness keys of equal weight alternate, although one was enqueued first."""
    started(t, *[("a", 0)] * 4, *[("b", 0)] * 4)
    note_shares(t, 8, 1 / 2)


@script(seconds=3)
def weighted(t):
    """Fairness weights of 3 to 1."""
    started(t, *[("a", 0)] * 3, *[("b", 3)] * 9)
    note_shares(t, 12, 3 / 4)


@script(seconds=3)
def weighted_by_the_operator(t):
    """The queue's configured weights override those of the tasks."""
    update(t, "WORKFLOW", set_fairness_weight_overrides={"b": 2})
    started(t, *[("a", 0)] * 4, *[("b", 0.1)] * 8)
    note_shares(t, 12, 2 / 3)
