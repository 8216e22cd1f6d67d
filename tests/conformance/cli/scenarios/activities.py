"""`temporal activity`: operations on an activity without a worker."""

import time

from ..case import scenario


def waiting(t):
    """Starts a workflow whose activity `elsewhere` waits for a worker."""
    t.run(f"workflow start --type Box --task-queue {t.queue} -w {t.id} -i '\"elsewhere\"'")
    deadline = time.monotonic() + 20
    while "ACTIVITY_TASK_SCHEDULED" not in t.quietly(f"workflow show -w {t.id} -o json"):
        assert time.monotonic() < deadline, "the activity was not scheduled"
        time.sleep(0.2)


@scenario
def paused(t):
    """Paused, described, unpaused, completed."""
    waiting(t)
    of = f"-w {t.id} --activity-id elsewhere"
    t.run(f"activity pause {of} --reason 'not now'", text=True)
    t.run(f"workflow describe -w {t.id}", text=True)
    t.run(f"activity unpause {of}", text=True)
    t.run(f"workflow describe -w {t.id}", text=True)
    t.run(f"activity complete {of} --result '\"manually\"'")
    t.run(f"workflow result -w {t.id}")
    t.run(f"activity pause {of}", text=True)


@scenario
def reset(t):
    """A plain reset, and one that keeps the pause, clears heartbeat details and restores the original options."""
    waiting(t)
    of = f"-w {t.id} --activity-id elsewhere"
    t.run(f"activity reset {of}", text=True)
    t.run(f"activity reset {of} --keep-paused --clear-heartbeat-details --restore-original-options", text=True)
    t.run(f"workflow describe -w {t.id}")
    t.run(f"activity complete {of} --result '\"manually\"'")


@scenario
def options(t):
    """Updates the activity options, then restores the original ones."""
    waiting(t)
    of = f"-w {t.id} --activity-id elsewhere"
    t.run(f"activity update-options {of} --heartbeat-timeout 7s --retry-maximum-attempts 3", text=True)
    t.run(f"workflow describe -w {t.id}")
    t.run(f"activity update-options {of} --restore-original-options", text=True)
    t.run(f"workflow describe -w {t.id}")
    t.run(f"activity complete {of} --result '\"manually\"'")


@scenario
def not_found(t):
    """Every operation on an activity that does not exist."""
    waiting(t)
    of = f"-w {t.id} --activity-id nobody"
    for command in ("pause", "unpause", "reset", "update-options --heartbeat-timeout 7s"):
        t.run(f"activity {command} {of}", text=True)
        t.run(f"activity {command} -w {t.id}-nobody --activity-id elsewhere", text=True)
    t.run(f"activity complete -w {t.id} --activity-id elsewhere --result '\"manually\"'")


@scenario
def failed(t):
    """Failed manually, with a reason and a detail: only a started activity can fail."""
    waiting(t)
    t.run(f"activity fail -w {t.id} --activity-id elsewhere --reason 'too early'", text=True)
    t.run(f"activity complete -w {t.id} --activity-id elsewhere --result '\"manually\"'")
    t.run(f"workflow start --type Box --task-queue {t.queue} -w {t.id}-later -i '\"later\"'")
    deadline = time.monotonic() + 20
    while "PENDING_ACTIVITY_STATE_STARTED" not in t.quietly(f"workflow describe -w {t.id}-later -o json"):
        assert time.monotonic() < deadline, "the activity was not started"
        time.sleep(0.2)
    of = f"-w {t.id}-later --activity-id later"
    t.run(f"activity fail {of} --reason 'no luck' --detail '{{\"a\": 1}}'")
    t.run(f"workflow result -w {t.id}-later", text=True)
    t.run(f"workflow show -w {t.id}-later", json=False)
    t.run(f"activity fail {of} --reason 'too late'", text=True)
