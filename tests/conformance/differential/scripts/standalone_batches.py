"""Batch operations on standalone activities."""

from .. import standalone
from ..case import script
from ..commands import seconds
from .batches import done, start_batch
from .namespaces import own_namespace

NAMES = ("closed", "started", "waiting")
QUERY = "ActivityType = 'work'"
STOP = {"identity": "me", "reason": "of the operation"}


def count(t, query):
    return t.quiet("CountActivityExecutions", query=query).count


def activities(t):
    """Starts an activity in each state, one that the query does not match, and a workflow with the id of one."""
    own_namespace(t)
    long = {"start_to_close_timeout": seconds(300)}
    standalone.start(t, "closed", **long)
    t.complete_activity(t.poll_activity())
    standalone.start(t, "started", **long)
    t.poll_activity()
    standalone.start(t, "waiting", **long)
    standalone.start(t, "other", activity_type={"name": "other"})
    t.start("waiting")
    t.until(lambda: count(t, "") == 4 and count(t, "ExecutionStatus = 'Running'") == 3, "the list")


def targets(*names):
    return [{"type": "EXECUTION_TYPE_ACTIVITY", "business_id": name} for name in names]


def outcomes(t):
    done(t)
    t.call("ListBatchOperations")
    for name in (*NAMES, "other"):
        found = t.quiet("DescribeActivityExecution", activity_id=name, include_outcome=True)
        t.note(name, (found.info.status, found.info.run_state, found.info.canceled_reason))
        t.record("its outcome", t.renderer.message(found.outcome))


@script(seconds=4)
def terminate_by_query(t):
    """A query selects only running activities."""
    activities(t)
    start_batch(t, visibility_query=QUERY, terminate_activities_operation=STOP)
    outcomes(t)


@script(seconds=4)
def terminate_by_list(t):
    """A closed activity counts as a failure, and an unknown one does not."""
    activities(t)
    start_batch(t, target_executions=targets(*NAMES, "nobody"), terminate_activities_operation={})
    outcomes(t)


@script(seconds=4)
def cancel_by_query(t):
    """A waiting activity is canceled, and a started one gets a request."""
    activities(t)
    start_batch(t, visibility_query=QUERY, cancel_activities_operation=STOP)
    outcomes(t)


@script(seconds=4)
def cancel_by_the_older_list(t):
    """The list of workflows can name activities."""
    activities(t)
    start_batch(t, executions=[{"workflow_id": name} for name in NAMES], cancel_activities_operation=STOP)
    outcomes(t)


@script(seconds=4)
def delete(t):
    """Open and closed activities are deleted."""
    activities(t)
    start_batch(t, visibility_query=QUERY, delete_activities_operation={})
    done(t)
    t.until(lambda: count(t, "") == 1, "the deletion of three")
    start_batch(t, "list", target_executions=targets("other"), delete_activities_operation={})
    done(t, "list")
    t.until(lambda: count(t, "") == 0, "the deletion of the last")


@script(seconds=3)
def rejected_requests(t):
    """Targets of another type are rejected, and an unknown attribute fails the batch."""
    own_namespace(t)
    for kind, operation in enumerate(("cancel", "terminate")):
        wrong = [*targets("a"), {"type": kind, "business_id": "b"}]
        start_batch(t, target_executions=wrong, **{f"{operation}_activities_operation": {}})
    start_batch(t, visibility_query="NoSuchAttribute = 1", delete_activities_operation={})
    done(t)


@script(seconds=3, by_default=True)
def by_default(t):
    """These batches need no setting."""
    own_namespace(t)
    capabilities = t.quiet("DescribeNamespace").namespace_info.capabilities
    t.note("advertised", capabilities.standalone_activity_batch_operations)
    start_batch(t, target_executions=targets("nobody"), cancel_activities_operation={})
