"""Fields of namespaces, lists, batches and schedules that no other script depends on; see `fields/requests.txt`."""

import struct

from harness import wire

from .. import nexus, operations
from ..case import LONG_TASK_TIMEOUT, script
from ..commands import continue_as_new, payload, seconds
from . import batches, deployments, schedules, workers
from .fields_of_workflows import START_OPTIONS
from .namespaces import DAY, own_namespace
from .workflow_options import AUTO_UPGRADE

ARCHIVAL = {
    "history_archival_state": "ARCHIVAL_STATE_ENABLED",
    "history_archival_uri": "file:///history",
    "visibility_archival_state": "ARCHIVAL_STATE_ENABLED",
    "visibility_archival_uri": "file:///visibility",
}
COMPUTE = {"compute_config_scaling_groups": {"group": {"scaling_group": {"provider": {"type": "unknown"}}}}}


def set_fields(message):
    return [field.name for field, _ in message.ListFields()]


def succeeds(t, method, **fields):
    try:
        t.quiet(method, **fields)
    except wire.Failure as error:
        if error.code == "Internal":
            raise
        return False
    return True


def add_attribute(t):
    own_namespace(t)
    t.call("AddSearchAttributes", search_attributes={"Colour": "INDEXED_VALUE_TYPE_KEYWORD"})
    t.until(lambda: succeeds(t, "CountWorkflowExecutions", query="Colour = 'red'"), "the attribute")


def colour(value):
    return {"indexed_fields": {"Colour": payload(value)}}


# Namespaces


@script(seconds=5)
def bad_binaries(t):
    """A worker whose binary is marked as bad can neither poll nor complete a workflow task."""
    own_namespace(t)
    t.start(workflow_task_timeout=LONG_TASK_TIMEOUT)
    task = t.poll(binary_checksum="bad")
    config = {"bad_binaries": {"binaries": {"bad": {"reason": "leaks", "operator": "me"}}}}
    # Temporal stores them only beside another change.
    t.call("UpdateNamespace", config=config, update_info={"description": "changed"})
    poll = {"task_queue": {"name": t.queue}, "binary_checksum": "bad", "timeout": 3}
    t.until(lambda: not succeeds(t, "PollWorkflowTaskQueue", **poll), "the rejection of polls")
    # Each service of Temporal reloads the namespaces every two seconds.
    t.sleep(3)
    t.poll(binary_checksum="bad")
    t.complete(task, binary_checksum="bad")
    t.step(binary_checksum="good")
    t.call("UpdateNamespace", delete_bad_binary="bad")
    t.call("UpdateNamespace", delete_bad_binary="bad")


@script(seconds=3)
def aliases(t):
    """Custom search attributes are aliases in the configuration of their namespace."""
    own_namespace(t)
    t.call("UpdateNamespace", config={"custom_search_attribute_aliases": {"Keyword01": "Colour"}})
    t.note("custom", dict(t.quiet("ListSearchAttributes").custom_attributes))
    t.call("RemoveSearchAttributes", search_attributes=["Colour"])
    t.call("DescribeNamespace")


@script(seconds=3)
def replication_and_archival(t):
    """Other clusters are rejected. Archival stays disabled, because the cluster has none."""
    own_namespace(t)
    new = {"namespace": f"{t.namespace}-2", "workflow_execution_retention_period": seconds(DAY)}
    for other in ({"active_cluster_name": "other"}, {"clusters": [{"cluster_name": "other"}]}):
        t.call("RegisterNamespace", **new, **other)
        t.call("UpdateNamespace", replication_config=other)
    t.call("UpdateNamespace", replication_config={"state": "REPLICATION_STATE_HANDOVER"})
    t.call("RegisterNamespace", **new, is_global_namespace=True)
    t.call("UpdateNamespace", promote_namespace=True)
    t.call("RegisterNamespace", **new, **ARCHIVAL)
    t.call("DescribeNamespace", namespace=new["namespace"])
    t.call("UpdateNamespace", config=ARCHIVAL)


@script(seconds=3)
def states_of_a_namespace(t):
    """A namespace is deprecated, and then marked as deleted, which hides it from lists."""
    own_namespace(t)
    t.call("DeprecateNamespace")
    t.call("DescribeNamespace")
    t.call("UpdateNamespace", update_info={"owner_email": "new@example.org", "state": "NAMESPACE_STATE_DELETED"})
    for deleted in (False, True):
        listed = t.quiet("ListNamespaces", page_size=10_000, namespace_filter={"include_deleted": deleted})
        t.note("listed", any(it.namespace_info.name == t.namespace for it in listed.namespaces))


@script
def server(t):
    """Descriptions whose values are specific to a server."""
    cluster = t.quiet("ListClusters").clusters[0]
    t.note("cluster", [name for name in set_fields(cluster) if name != "http_address"])
    t.note("information", [name for name in set_fields(t.quiet("GetClusterInfo")) if name != "version_info"])
    t.note("type of WorkflowId", t.quiet("GetSearchAttributes").keys["WorkflowId"])
    t.note("and in a namespace", t.quiet("ListSearchAttributes").system_attributes["WorkflowId"])
    partitions = t.quiet("ListTaskQueuePartitions", task_queue={"name": t.queue})
    for it in (*partitions.workflow_task_queue_partitions, *partitions.activity_task_queue_partitions):
        t.note(it.key, set_fields(it))


@script(seconds=3)
def remote_cluster(t):
    """No other cluster can be added."""
    t.note("added", succeeds(t, "AddOrUpdateRemoteCluster", frontend_address="127.0.0.1:1", timeout=3))


@script(seconds=10)
def delayed_deletion(t):
    """A deleted namespace stays under its new name during the delay."""
    own_namespace(t)
    name = t.quiet("DeleteNamespace", namespace_delete_delay=seconds(3600)).deleted_namespace
    t.sleep(5)
    t.note("still there", succeeds(t, "DescribeNamespace", namespace=name))


# Lists


@script(seconds=3)
def older_lists(t):
    """Each filter of the older list methods, and their pages."""
    own_namespace(t)
    for name in "abcd":
        t.start(name, workflow_type={"name": name})
    t.terminate("a")
    t.terminate("b")
    for query in ("ExecutionStatus = 'Running'", "ExecutionStatus = 'Terminated'"):
        t.until(lambda: t.quiet("CountWorkflowExecutions", query=query).count == 2, "the list")

    def listed(method, **fields):
        page = t.quiet(f"{method}WorkflowExecutions", **fields)
        t.note(f"{method} {list(fields)}", [it.execution.workflow_id for it in page.executions])
        return page.next_page_token

    for method, name in (("ListOpen", "c"), ("ListClosed", "a")):
        listed(method, maximum_page_size=1, next_page_token=listed(method, maximum_page_size=1))
        listed(method, execution_filter={"workflow_id": name, "run_id": t.runs_of_id("d")[0]})
        listed(method, type_filter={"name": name})
        listed(method, start_time_filter={"latest_time": {"seconds": 1000}})
        future = {"earliest_time": {"seconds": 4 * 10**9}, "latest_time": {"seconds": 5 * 10**9}}
        listed(method, start_time_filter=future)
    listed("ListClosed", status_filter={"status": "WORKFLOW_EXECUTION_STATUS_FAILED"})
    listed("Scan", query="WorkflowId = 'a'")
    listed("Scan", page_size=1, next_page_token=listed("Scan", page_size=1))
    t.runs = {}


@script(seconds=3)
def attributes_of_other_starts(t):
    """The search attributes of a signal-with-start and of a standalone operation."""
    add_attribute(t)
    t.signal_with_start(search_attributes=colour("red"))
    operations.begin(t, search_attributes=colour("red"))
    described = t.quiet("DescribeNexusOperationExecution", operation_id=t.id)
    t.note("attributes", list(described.info.search_attributes.indexed_fields))
    operations.terminate(t)
    t.note("namespaces in a page", len(t.quiet("ListNamespaces", page_size=1).namespaces))


# Workers


@script(seconds=3)
def environments(t):
    """The environment of a worker is shown as it was sent."""
    own_namespace(t)
    for name, more in (("linux", {"libc": 1}), ("macos", {}), ("windows", {"crt": 1})):
        platform = {name: {"version": "1", "architecture": 1, **more}}
        environment = {"platform": platform, "hosting_environments": [{"type": 1, "version": "2"}]}
        t.call("RecordWorkerHeartbeat", worker_heartbeat=[workers.heartbeat(name, environment=environment)])
        t.call("DescribeWorker", worker_instance_key=name)


@script(seconds=3)
def pollers(t):
    """A poller is shown with its build, and a Nexus poll carries heartbeats."""
    own_namespace(t)
    older = {"worker_version_capabilities": {"build_id": "1"}}
    newer = {"deployment_options": deployments.options(t, "1", deployments.UNVERSIONED)}
    for kind in ("Workflow", "Activity", "Nexus"):
        for name, build in (("older", older), ("newer", newer)):
            queue = {"task_queue": {"name": t.queue_of(name)}}
            t.background(f"Poll{kind}TaskQueue", **queue, **build)
            queue["task_queue_type"] = f"TASK_QUEUE_TYPE_{kind.upper()}"
            poller = t.until(lambda: t.quiet("DescribeTaskQueue", **queue).pollers, "the poller")[0]
            t.record(f"{kind}, {name}", t.renderer.message(poller))
    queue = {"name": nexus.nexus_queue(t)}
    t.background("PollNexusTaskQueue", task_queue=queue, worker_heartbeat=[workers.heartbeat("a")])
    t.until(lambda: succeeds(t, "DescribeWorker", worker_instance_key="a"), "the heartbeat")


@script(seconds=3)
def version_by_its_older_name(t):
    """A version is described with its creator, and deleted by its dotted name."""
    name = deployments.name_of(t)
    t.call("CreateWorkerDeployment", deployment_name=name, request_id="r")
    t.call("DescribeWorkerDeployment", deployment_name=name)
    t.call("CreateWorkerDeploymentVersion", deployment_version=deployments.version(t, "1"), request_id="r")
    t.call("DescribeWorkerDeploymentVersion", version=f"{name}.1")
    t.call("DeleteWorkerDeploymentVersion", version=f"{name}.1")


@script(seconds=5)
def nexus_tasks_follow_the_current_version(t):
    """Of two versions that poll a Nexus queue, the current one gets the task, although the other has waited longer."""
    queue, polls = {"name": nexus.nexus_queue(t)}, {}
    for build in "12":
        options = deployments.options(t, build)
        polls[build] = t.background("PollNexusTaskQueue", task_queue=queue, deployment_options=options, timeout=40)
        t.until(lambda: getattr(deployments.described(t, build), "version_task_queues", None), "the version")
    deployments.set_current(t, "2")

    def routing():
        return t.quiet("DescribeTaskQueue", task_queue=queue, task_queue_type="TASK_QUEUE_TYPE_NEXUS").versioning_info

    t.until(lambda: routing().current_deployment_version.build_id == "2", "the routing")
    operations.begin(t)
    nexus.succeed(t, polls["2"].join())
    operations.outcome(t)
    deployments.set_ramping(t, "", 10, version=f"{deployments.name_of(t)}.1")
    t.until(lambda: routing().ramping_deployment_version.build_id == "1", "the ramp")


@script(seconds=5)
def rate_of_a_nexus_queue(t):
    """A rate limit of zero holds Nexus tasks back."""
    name, kind = nexus.nexus_queue(t), {"task_queue_type": "TASK_QUEUE_TYPE_NEXUS"}
    t.call("UpdateTaskQueueConfig", task_queue=name, update_queue_rate_limit={"rate_limit": {}}, **kind)
    described = {"task_queue": {"name": name}, "report_config": True, **kind}
    t.until(lambda: t.quiet("DescribeTaskQueue", **described).config.HasField("queue_rate_limit"), "the limit")
    t.settle()
    operations.begin(t)
    nexus.poll_nexus(t, timeout=4)
    operations.terminate(t)


@script(seconds=5)
def load(t):
    """A task reports the backlog that it leaves, and the queue its dispatch rate."""
    for name in "abc":
        t.start(t.other(name), workflow_task_timeout=LONG_TASK_TIMEOUT)

    def stats():
        return t.quiet("DescribeTaskQueue", task_queue={"name": t.queue}, report_stats=True).stats

    t.until(lambda: stats().approximate_backlog_count == 3, "the backlog")
    t.settle()
    status = t.quiet("DescribeTaskQueue", task_queue={"name": t.queue}, include_task_queue_status=True)
    t.note("hint of the queue", status.task_queue_status.backlog_count_hint)
    enhanced = {"api_mode": "DESCRIBE_TASK_QUEUE_MODE_ENHANCED", "task_queue_types": ["TASK_QUEUE_TYPE_WORKFLOW"]}
    described = t.quiet("DescribeTaskQueue", task_queue={"name": t.queue}, report_stats=True, **enhanced)
    t.note("types", sorted(described.versions_info[""].types_info))
    t.note("has a hint", t.quiet_poll().backlog_count_hint > 0)
    t.until(lambda: stats().tasks_dispatch_rate > 0, "the rate")
    t.runs = {}


@script(seconds=5)
def draining_version(t):
    """A version that was current is deleted only if its drainage is skipped."""
    for build in "12":
        deployments.set_current(t, build, allow_no_pollers=True)
    version = {"deployment_version": deployments.version(t, "1")}
    t.until(lambda: deployments.described(t, "1").worker_deployment_version_info.drainage_info.status, "the drainage")
    t.until(lambda: deployments.described(t).worker_deployment_info.routing_config_update_state == 2, "the routing")
    t.call("DeleteWorkerDeploymentVersion", **version, skip_drainage=True)
    t.call("UpdateWorkerDeploymentVersionComputeConfig", deployment_version=deployments.version(t, "2"), **COMPUTE)


@script(opted_in=True, seconds=3)
def polls_end_with_their_worker(t):
    """The shutdown of a worker completes its polls of each kind. That and other capabilities are advertised."""
    capabilities = t.quiet("DescribeNamespace").namespace_info.capabilities
    for name in (
        "worker_poll_complete_on_shutdown",
        "poller_autoscaling_auto_enroll",
        "reported_problems_search_attribute",
        "workflow_update_callbacks",
    ):
        t.note(name, getattr(capabilities, name))
    for kind in ("Workflow", "Activity", "Nexus"):
        queue, queue_type = {"name": t.queue}, f"TASK_QUEUE_TYPE_{kind.upper()}"
        worker = {"worker_instance_key": t.other(kind)}
        poll = t.background(f"Poll{kind}TaskQueue", task_queue=queue, timeout=60, **worker)
        t.until(lambda: t.quiet("DescribeTaskQueue", task_queue=queue, task_queue_type=queue_type).pollers, "the poll")
        t.settle()
        t.call("ShutdownWorker", task_queue=t.queue, task_queue_types=[queue_type], **worker)
        t.until(poll.future.done, "the end of the poll")
        poll.join()


# Batches


def reset_by_a_batch(t, continues=False, **operation):
    """Resets a workflow that has had a signal after each of three tasks, which the builds 1, 2 and 3 completed."""
    batches.several(t, 1)
    name = t.other("0")
    for build in "123":
        t.complete(t.quiet_poll(), worker_version_stamp={"build_id": build})
        t.signal(workflow_id=name)
    if continues:
        t.quiet_step(continue_as_new(t, backoff_start_interval=seconds(600)))
    batches.start_batch(t, executions=batches.executions(t, 1), reset_operation=operation)
    batches.done(t)
    t.note("events", [event.event_type for event in t.events(name)])
    t.runs = {}


@script(seconds=3)
def reset_to_the_last_task(t):
    """Without the later signal."""
    reset_by_a_batch(t, options={"last_workflow_task": {}, "reset_reapply_type": "RESET_REAPPLY_TYPE_NONE"})


@script(seconds=3)
def reset_to_a_task(t):
    """With new options."""
    update = {"workflow_execution_options": AUTO_UPGRADE, "update_mask": {"paths": list(AUTO_UPGRADE)}}
    options = {"workflow_task_id": 8, "reset_reapply_exclude_types": ["RESET_REAPPLY_EXCLUDE_TYPE_SIGNAL"]}
    reset_by_a_batch(t, options=options, post_reset_operations=[{"update_workflow_options": update}])


@script(seconds=3)
def reset_to_a_build(t):
    """To the first task that the build completed."""
    reset_by_a_batch(t, options={"build_id": "2"})


@script(seconds=3)
def reset_within_the_current_run(t):
    """A build that only an earlier run has seen is not found."""
    reset_by_a_batch(t, continues=True, options={"build_id": "2", "current_run_only": True})


@script(seconds=3)
def reset_by_an_older_client(t):
    """The deprecated fields."""
    reset_by_a_batch(t, reset_type="RESET_TYPE_LAST_WORKFLOW_TASK", reset_reapply_type="RESET_REAPPLY_TYPE_NONE")


@script(seconds=5)
def batches_in_pages(t):
    """Two batches that signal a named run."""
    batches.several(t, 1)
    target = {"type": 1, "business_id": t.other("0"), "run_id": t.runs_of_id(t.other("0"))[0]}
    signal = {"signal": "go", "identity": "me"}
    for job in "ab":
        batches.start_batch(t, job, target_executions=[target], signal_operation=signal)
        batches.done(t, job)
    t.until(lambda: len(t.quiet("ListBatchOperations").operation_info) == 2, "the list")
    first = t.quiet("ListBatchOperations", page_size=1)
    second = t.quiet("ListBatchOperations", page_size=1, next_page_token=first.next_page_token)
    t.note("pages", [[it.job_id for it in page.operation_info] for page in (first, second)])


@script(seconds=3)
def header_of_a_batch_signal(t):
    """Temporal drops the header."""
    batches.several(t, 1)
    signal = {"signal": "go", "identity": "me", "header": START_OPTIONS["header"]}
    batches.start_batch(t, executions=batches.executions(t, 1), signal_operation=signal)
    batches.done(t)


# Schedules


@script(seconds=5)
def action(t):
    """The options of a schedule's action reach its workflow, and its own attributes are listed."""
    add_attribute(t)
    options = {**START_OPTIONS, "search_attributes": colour("red")}
    policies = {"pause_on_failure": True, "keep_original_workflow_id": True}
    state = {"limited_actions": True, "remaining_actions": 5}
    schedules.create(t, action_fields=options, policies=policies, state=state, search_attributes=colour("green"))
    schedules.describe(t)
    schedules.trigger(t, schedules.SUNDAY)
    t.note("year in the id", t.poll().workflow_execution.workflow_id.removeprefix(t.id)[:5])
    t.until(lambda: [it for it in t.quiet("ListSchedules").schedules if it.info.recent_actions], "the list")
    t.call("ListSchedules")
    t.call("CountSchedules", query="GROUP BY TemporalNamespaceDivision")
    plain = {"action": schedules.action(t)}
    t.call("UpdateSchedule", schedule_id=t.id, schedule=plain, search_attributes=colour("blue"))
    schedules.until(t, lambda it: b"blue" in it.search_attributes.indexed_fields["Colour"].data, "the update")
    schedules.delete(t)


@script(seconds=3)
def action_with_an_override(t):
    """Temporal describes the versioning override of an action, but does not apply it."""
    policy = {"workflow_id_reuse_policy": "WORKFLOW_ID_REUSE_POLICY_ALLOW_DUPLICATE"}
    schedules.create(t, action_fields=AUTO_UPGRADE | policy)
    schedules.describe(t)
    schedules.trigger(t, schedules.SUNDAY)
    t.poll()
    schedules.delete(t)


@script
def specification(t):
    """A specification with every part, and a time zone that is three hours behind, given as TZif data."""
    zone = b"TZif" + bytes(16) + struct.pack(">6l", 0, 0, 0, 0, 1, 4) + struct.pack(">lbb", -3 * 3600, 0, 0) + b"ABC\0"
    years = {"year": [{"start": 2090, "end": 2094, "step": 2}], "comment": "never"}
    start, end = {"seconds": 4 * 10**9}, {"seconds": 4 * 10**9 + 400 * DAY}
    spec = {
        "calendar": [{"second": "7", "minute": "8", "day_of_month": "9", "month": "10"}],
        "interval": [{"interval": seconds(300 * DAY), "phase": seconds(5)}],
        "exclude_structured_calendar": [years],
        "start_time": start,
        "end_time": end,
        "jitter": seconds(0.5),
        "timezone_name": "Own/Zone",
        "timezone_data": zone,
    }
    schedules.create(t, spec, state={"paused": True})
    t.record("schedule", t.renderer.message(t.quiet("DescribeSchedule", schedule_id=t.id).schedule))
    times = t.quiet("ListScheduleMatchingTimes", schedule_id=t.id, start_time=start, end_time=end).start_time
    t.note("times", [it.seconds for it in times])
    schedules.delete(t)
