"""Descriptions of task queues by worker version."""

from ..case import script
from ..commands import complete_workflow
from .deployments import name_of, version, worker
from .version_overrides import pinned
from .versioned_workflows import done, set_current, take


def enhanced(t, versions, **fields):
    """For each version: its reachability, and the backlog and the number of pollers of each type of task."""
    reports = {"report_stats": True, "report_pollers": True, "report_task_reachability": True, **fields}
    mode = "DESCRIBE_TASK_QUEUE_MODE_ENHANCED"
    found = t.quiet("DescribeTaskQueue", task_queue={"name": t.queue}, api_mode=mode, versions=versions, **reports)

    def types(info):
        types = sorted(info.types_info.items())
        return [(kind, it.stats.approximate_backlog_count, len(it.pollers)) for kind, it in types]

    return {name: (info.task_reachability, types(info)) for name, info in sorted(found.versions_info.items())}


def backlog(t, build_id):
    request = {"deployment_version": version(t, build_id), "report_task_queue_stats": True}
    [queue] = t.quiet("DescribeWorkerDeploymentVersion", **request).version_task_queues
    return queue.stats.approximate_backlog_count


def backlogs(t):
    """Two tasks wait for the current version 1, and one for version 2."""
    worker(t, "1")
    worker(t, "2")
    set_current(t, "1")
    t.start(t.other("a"))
    t.start(t.other("b"))
    t.start(t.other("c"), versioning_override=pinned(t, "2"))
    t.runs = {}
    t.until(lambda: (backlog(t, "1"), backlog(t, "2")) == (2, 1), "the backlogs")


@script(seconds=8)
def selected(t):
    """Each selected version has its own backlog and pollers."""
    backlogs(t)
    t.note("by default", enhanced(t, None))
    t.note("by full name", enhanced(t, {"build_ids": [f"{name_of(t)}:1", f"{name_of(t)}:9"]}))
    t.note("by build id", enhanced(t, {"build_ids": ["2", "9"]}))
    t.note("dotted", enhanced(t, {"build_ids": [f"{name_of(t)}.2"]}))
    t.note("nothing", enhanced(t, {}))


@script(seconds=8)
def all_active(t):
    """The versions that have had tasks or polls."""
    backlogs(t)
    t.note("all", enhanced(t, {"all_active": True, "unversioned": True}))


@script(seconds=8)
def backlog_follows_the_current_version(t):
    """Tasks that are not pinned count for the version that would get them."""
    backlogs(t)
    set_current(t, "2")
    t.until(lambda: (backlog(t, "1"), backlog(t, "2")) == (0, 3), "the move of the backlog")


@script(seconds=4)
def build_of_a_go_worker(t):
    """The Go SDK sends the older stamp beside its deployment options. Filters and reachability see that build."""
    worker(t, "1")
    set_current(t, "1")
    t.start()
    done(t, take(t, "1"), "1", complete_workflow(), worker_version_stamp={"build_id": "1", "use_versioning": True})
    query = f"WorkflowId = '{t.id}' AND BuildIds = 'versioned:1' AND ExecutionStatus = 'Completed'"
    t.until(lambda: t.quiet("CountWorkflowExecutions", query=query).count, "the row")
    t.note("reachability", {name: it[0] for name, it in enhanced(t, {"build_ids": ["1", "it's"]}).items()})
