"""`temporal workflow list` and `count`."""

import time

from ..case import scenario

UNPOLLED = "--task-queue nobody-polls-this-queue"


def several(t):
    """Creates two closed workflows and a running one, and waits until they are listed."""
    for word in ("a", "b"):
        t.quietly(
            f"workflow execute --type Box --task-queue {t.queue} -w {t.id}-{word} -i '\"{word}\"' -o json"
        )
    t.quietly(f"workflow start --type Lonely {UNPOLLED} -w {t.id}-c")
    deadline = time.monotonic() + 20
    for condition, count in (("CloseTime IS NOT NULL", 2), ("CloseTime IS NULL", 1)):
        query = f"WorkflowId STARTS_WITH '{t.id}' AND {condition}"
        while f'"count": "{count}"' not in t.quietly(f'workflow count --query "{query}" -o json'):
            assert time.monotonic() < deadline, f"{condition} is not {count}"
            time.sleep(0.2)


@scenario
def listed(t):
    """Found by a filter, newest first; as a table and as JSON."""
    several(t)
    mine = f"WorkflowId STARTS_WITH '{t.id}'"
    t.run(f'workflow list --query "{mine}"', text=True)
    t.run(f'workflow list --query "{mine}" --limit 2', text=True)
    t.run(f"workflow list --query \"{mine} AND ExecutionStatus = 'Running'\"", text=True)
    t.run(f"workflow list --query \"{mine} AND WorkflowType = 'nobody'\"", text=True)


@scenario
def counted(t):
    """Counted, and counted by status."""
    several(t)
    mine = f"WorkflowId STARTS_WITH '{t.id}'"
    t.run(f'workflow count --query "{mine}"', text=True)
    t.run(f"workflow count --query \"{mine} AND ExecutionStatus = 'Completed'\"", text=True)
    groups = ("Total: 3", "Group total: 1, values: Running", "Group total: 2, values: Completed")
    t.says(f'workflow count --query "{mine} GROUP BY ExecutionStatus"', *groups)


@scenario
def bad_filters(t):
    """Invalid filters are reported."""
    t.run("workflow list --query nonsense", text=True)
    t.run("workflow count --query \"WorkflowId = 'x' ORDER BY StartTime\"", text=True)
