"""The cutover takes no silence for proof: it waits for started activities, and names the writes that follow it."""

import contextlib
import copy
import re

import pytest
from harness import servers, wire
from harness.cluster import until

QUEUE = {"task_queue": {"name": "orders"}}
PAYMENT = {
    "command_type": "COMMAND_TYPE_SCHEDULE_ACTIVITY_TASK",
    "schedule_activity_task_command_attributes": {
        "activity_id": "pay",
        "activity_type": {"name": "Charge"},
        "start_to_close_timeout": {"seconds": 3_600},
        **QUEUE,
    },
}


class Source:
    def __init__(self, cluster, connection):
        self.cluster, self.connection = cluster, connection

    def call(self, method, **fields):
        request = wire.METHODS.request(method, {"namespace": "default", **fields})
        return wire.finish(self.connection.start(method, request, timeout=60, metadata=wire.SDK_METADATA))

    def start(self, name, **fields):
        before = self.call("CountWorkflowExecutions").count
        self.call("StartWorkflowExecution", workflow_id=name, workflow_type={"name": "Order"}, **QUEUE, **fields)
        until(lambda: self.call("CountWorkflowExecutions").count, before + 1, "the source's list")

    def schedule(self, name):
        workflow = {"workflow_id": name, "workflow_type": {"name": "Report"}, **QUEUE}
        schedule = {"action": {"start_workflow": workflow}, "state": {"paused": True}}
        self.call("CreateSchedule", schedule_id=name, request_id=name, schedule=schedule)
        until(lambda: name in [it.schedule_id for it in self.call("ListSchedules").schedules], True, "the list")

    def move(self, *flags, code=0):
        return self.cluster.everlog("import", "--address", self.connection.addresses[0], *flags, code=code)


@pytest.fixture
def source(cluster):
    with servers.temporal("temporal", {"frontend.sendRawWorkflowHistory": "true"}) as temporal:
        with contextlib.closing(temporal.connect()) as connection:
            yield Source(cluster, connection)


def test_a_started_activity_holds_up_the_cutover(source):
    source.start("order")
    task = source.call("PollWorkflowTaskQueue", **QUEUE)
    source.call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=[PAYMENT])
    payment = source.call("PollActivityTaskQueue", identity="stopping", **QUEUE)

    cutover = ("--cutover", "--ignore-pollers", "--wait=0s")
    named = '"order" has the started activity "pay" (Charge) on the worker "stopping"'
    output = source.move(*cutover, code=1)
    assert named in output and "still in standby" in output
    assert "has not been cut over" in source.move("--verify", code=1)
    assert named in source.move(*cutover, "--accept-started-activities")

    source.call("RespondActivityTaskCompleted", task_token=payment.task_token)
    assert "ActivityTaskCompleted" in source.move("--verify", "--accept-started-activities", code=1)


def test_writes_after_the_cutover_are_named(source, cluster):
    for name in "quiet", "signalled", "closed-here", "reused":
        source.start(name)
    source.call("TerminateWorkflowExecution", workflow_execution={"workflow_id": "reused"})
    source.start("retried", workflow_run_timeout={"seconds": 6}, retry_policy={"maximum_attempts": 2})
    source.move("--cutover")

    # Timeouts and retries happen on both sides.
    until(lambda: source.call("CountWorkflowExecutions").count, 6, "the retry")
    cluster.nodes[0].call("TerminateWorkflowExecution", workflow_execution={"workflow_id": "closed-here"})
    assert "no later write" in source.move("--verify")

    for name in "signalled", "closed-here":
        source.call("SignalWorkflowExecution", workflow_execution={"workflow_id": name}, signal_name="approve")
    source.start("reused")
    for flag in "--verify", "--cutover":
        output = source.move(flag, code=1)
        assert [line.split('"')[1] for line in output.splitlines() if ", run " in line] == [
            "closed-here",
            "reused",
            "signalled",
        ]
        assert output.count('the signal "approve"') == 2


@pytest.mark.parametrize(("attempts", "named"), [(2, "attempts of its activities"), (1, "ActivityTaskStarted")])
def test_an_attempt_that_times_out_is_named(source, attempts, named):
    source.start("order")
    task = source.call("PollWorkflowTaskQueue", **QUEUE)
    payment = copy.deepcopy(PAYMENT)
    payment["schedule_activity_task_command_attributes"] |= {
        "start_to_close_timeout": {"seconds": 1},
        "retry_policy": {"maximum_attempts": attempts, "initial_interval": {"seconds": 600}},
    }
    source.call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=[payment])
    source.move("--cutover", "--ignore-pollers")

    def has_started():
        pending = source.call("DescribeWorkflowExecution", execution={"workflow_id": "order"}).pending_activities
        return any(it.attempt == 1 for it in pending)

    source.call("PollActivityTaskQueue", **QUEUE)
    until(has_started, False, "the attempt to time out")
    assert named in source.move("--verify", code=1)


def test_a_run_that_was_imported_late_is_named(source, cluster):
    source.move("--cutover")
    source.start("late")
    until(lambda: source.call("CountWorkflowExecutions").count, 1, "the list")
    assert "only at the source" in source.move("--verify", code=1)

    source.move("--workflow-id", "late")
    assert "imported after the cutover" in source.move("--verify", code=1)


def test_a_schedule_that_was_created_late_is_named(source):
    source.schedule("early")
    source.move("--cutover", "--ignore-pollers")
    source.schedule("late")
    output = source.move("--verify", code=1)
    assert 'schedule "late": it is only at the source' in output and '"early"' not in output


def test_changes_of_schedules_deployments_and_settings_are_named_only_at_the_source(source, cluster):
    def deploy(server, build):
        version = {"deployment_name": "billing", "build_id": build, "allow_no_pollers": True, "identity": "test"}
        server.call("SetWorkerDeploymentCurrentVersion", **version)

    def change(server, schedule, deleted):
        server.call("PatchSchedule", schedule_id=schedule, request_id="unpause", patch={"unpause": "go"})
        server.call("DeleteSchedule", schedule_id=deleted)
        server.call("UpdateNamespace", config={"workflow_execution_retention_ttl": {"seconds": 9 * 86_400}})
        deploy(server, "v2")

    for name in "changed-here", "deleted-here", "changed", "deleted":
        source.schedule(name)
    deploy(source, "v1")
    until(lambda: len(source.call("ListWorkerDeployments").worker_deployments), 1, "the list")
    source.move("--cutover", "--ignore-pollers")

    change(cluster.nodes[0], "changed-here", "deleted-here")
    assert "no later write" in source.move("--verify")

    change(source, "changed", "deleted")
    output = source.move("--verify", code=1)
    assert re.findall(r"everlog: (.*): it was (\w+) at the source", output) == [
        ('deployment "billing"', "changed"),
        ('schedule "changed"', "changed"),
        ('schedule "deleted"', "deleted"),
        ("the namespace (retention, archival or bad binaries)", "changed"),
    ]


def test_a_parent_without_its_child_fails_a_selective_import(source):
    child = {"workflow_id": "parcel", "workflow_type": {"name": "Ship"}, "task_queue": {"name": "parcels"}}
    start = {
        "command_type": "COMMAND_TYPE_START_CHILD_WORKFLOW_EXECUTION",
        "start_child_workflow_execution_command_attributes": child,
    }

    def has_started():
        pending = source.call("DescribeWorkflowExecution", execution={"workflow_id": "order"}).pending_children
        return any(it.run_id for it in pending)

    source.start("order")
    task = source.call("PollWorkflowTaskQueue", **QUEUE)
    source.call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=[start])
    until(has_started, True, "the child")
    until(lambda: source.call("CountWorkflowExecutions").count, 2, "the source's list")

    for flags in ["--dry-run"], [], []:
        assert 'waits for its child "parcel"' in source.move("--workflow-id", "order", *flags, code=1)
    source.move("--workflow-id", "parcel")
    assert "1 already imported" in source.move("--workflow-id", "order")


def test_what_is_not_copied_must_be_accepted_by_kind(source):
    source.start("order")
    activity = {"activity_type": {"name": "Refund"}, "start_to_close_timeout": {"seconds": 3_600}, **QUEUE}
    source.call("StartActivityExecution", activity_id="refund-7", request_id="refund-7", **activity)
    until(lambda: source.call("CountActivityExecutions").count, 1, "the source's list")
    endpoint = {"spec": {"name": "payments", "target": {"worker": {"namespace": "default", "task_queue": "pay"}}}}
    request = wire.METHODS.request("CreateNexusEndpoint", endpoint)
    wire.finish(source.connection.start("CreateNexusEndpoint", request, timeout=60, metadata=wire.SDK_METADATA))

    for flags, code in (["--dry-run"], 0), ([], 0), (["--cutover"], 1):
        output = source.move(*flags, code=code)
        assert '"refund-7"' in output and '"payments"' in output
    assert "--leave-behind standalone-activities,nexus-endpoints" in output

    output = source.move("--cutover", "--leave-behind=nexus-endpoints", code=1)
    assert '"refund-7"' in output and "still in standby" in output
    assert "has not been cut over" in source.move("--verify", code=1)

    accepted = "--leave-behind=standalone-activities,nexus-endpoints"
    assert "is active" in source.move("--cutover", accepted)
    assert "no later write" in source.move("--verify", accepted)
    assert '"refund-7"' in source.move("--verify", "--leave-behind=nexus-endpoints", code=1)


def test_the_limit_of_a_task_queue_holds_up_the_cutover(source):
    source.start("order")
    task = source.call("PollWorkflowTaskQueue", **QUEUE)
    source.call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=[PAYMENT])
    limit = {"update_queue_rate_limit": {"rate_limit": {"requests_per_second": 5}}}
    source.call("UpdateTaskQueueConfig", task_queue="orders", task_queue_type="TASK_QUEUE_TYPE_ACTIVITY", **limit)

    cutover = ("--cutover", "--ignore-pollers")
    assert "--leave-behind task-queue-settings" in source.move(*cutover, code=1)
    source.move(*cutover, "--leave-behind=task-queue-settings")
    assert "--leave-behind task-queue-settings" in source.move("--verify", code=1)
