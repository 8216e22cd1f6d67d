"""Each quota rejects with its cause, does not affect other namespaces, and is released again."""

import json
import uuid

import pytest
from harness import wire
from harness.cluster import until
from temporalio.api.enums.v1 import ResourceExhaustedCause, ResourceExhaustedScope

from . import equal

FULL = "PERSISTENCE_STORAGE_LIMIT"
LIMITS = """
[dynamic]
"quota.openWorkflows" = 1
"quota.storedBytes" = 1000000
"quota.connections" = 1
"""


def cause(call, *arguments, **fields):
    try:
        call(*arguments, **fields)
    except wire.Failure as failure:
        equal(failure.code, "ResourceExhausted")
        equal(failure.details[0].scope, ResourceExhaustedScope.RESOURCE_EXHAUSTED_SCOPE_NAMESPACE)
        return ResourceExhaustedCause.Name(failure.details[0].cause).removeprefix("RESOURCE_EXHAUSTED_CAUSE_")


@pytest.mark.own_cluster
def test_quotas(site):
    del site.nodes[1:]
    site.nodes[0].config.write_text(LIMITS)
    site.bootstrap("bootstrap_expect=1")
    first, second = site.caller(tls=False), site.caller(tls=False)
    first.call("RegisterNamespace", namespace="other", workflow_execution_retention_period={"seconds": 86_400})
    execution = {"workflow_execution": {"workflow_id": "one"}}

    # The same request again and again, which starts one workflow.
    until(lambda: cause(first.start, "one"), "CONCURRENT_LIMIT", "the quota of workflows")
    large = {"payloads": [{"data": bytes(1_000_000)}]}
    first.call("SignalWorkflowExecution", signal_name="go", input=large, **execution)
    until(lambda: cause(first.signal, "one"), FULL, "the quota of bytes")
    equal(cause(second.call, "CountWorkflowExecutions"), "CONCURRENT_LIMIT")
    second.start("one", namespace="other")

    first.call("DeleteWorkflowExecution", **execution)
    first.channel.close()
    until(lambda: cause(second.start, str(uuid.uuid4())), None, "all three quotas to be released")


def with_quota(site):
    del site.nodes[1:]
    site.nodes[0].config.write_text('[dynamic]\n"quota.storedBytes" = 1000000\n')
    site.bootstrap("bootstrap_expect=1")
    return site.caller(tls=False)


def payloads(size):
    return {"payloads": [{"data": bytes(size)}]}


@pytest.mark.own_cluster
def test_quota_counts_deployments(site):
    tenant = with_quota(site)
    version = {"deployment_version": {"deployment_name": "shop", "build_id": "1"}}
    tenant.call("CreateWorkerDeployment", deployment_name="shop")
    tenant.call("CreateWorkerDeploymentVersion", **version)
    update, entries = "UpdateWorkerDeploymentVersionMetadata", {"k": {"data": bytes(1_200_000)}}
    tenant.call(update, upsert_entries=entries, **version)
    until(lambda: cause(tenant.call, update, upsert_entries=entries, **version), FULL, "the quota")
    # After a restart, only a measurement can find the metadata.
    site.nodes[0].kill()
    site.nodes[0].start()
    until(lambda: tenant.code("CreateWorkerDeployment", deployment_name="shop"), "ResourceExhausted", "the quota")
    tenant.call(update, remove_entries=["k"], **version)
    until(lambda: cause(tenant.start, "one"), None, "the quota to be released")


@pytest.mark.own_cluster
def test_quota_has_a_hard_limit(site):
    """A workflow that retries its timeouts grows without any call."""
    tenant = with_quota(site)
    retry = {"initial_interval": {"nanos": 1_000_000}, "backoff_coefficient": 1}
    tenant.start("loop", input=payloads(600_000), workflow_run_timeout={"nanos": 1_000_000}, retry_policy=retry)
    execution = {"workflow_id": "loop"}

    def backoff():
        info = tenant.call("DescribeWorkflowExecution", execution=execution).workflow_execution_info
        return info.execution_time.seconds - info.start_time.seconds

    until(backoff, 3_600, "the retries to be throttled")
    equal(cause(tenant.call, "PollWorkflowTaskQueue", task_queue={"name": "loop"}), FULL)
    terminate = "TerminateWorkflowExecution"
    equal(cause(tenant.call, terminate, workflow_execution=execution, details=payloads(100_000)), FULL)
    tenant.call(terminate, workflow_execution=execution)
    tenant.call(
        "StartBatchOperation", job_id="clean", reason="full", visibility_query="WorkflowId = 'loop'", deletion_operation={}
    )
    until(lambda: cause(tenant.start, "one"), None, "the quota to be released")


@pytest.mark.own_cluster
def test_metadata_is_listed_and_deleted(site):
    tenant = with_quota(site)
    queue = {"task_queue": {"name": "slow"}}
    stop = {"update_queue_rate_limit": {"rate_limit": {"requests_per_second": 0}}}
    tenant.call("UpdateTaskQueueConfig", task_queue="slow", task_queue_type=2, **stop)
    activity = {"activity_id": "a", "activity_type": {"name": "A"}, "start_to_close_timeout": {"seconds": 60}}
    tenant.call("StartActivityExecution", **activity, **queue)
    tenant.call("StartBatchOperation", job_id="job", reason="r", visibility_query="WorkflowId = 'x'", deletion_operation={})
    site.env = {name: value for name, value in site.env.items() if "_TLS_" not in name}

    def listed(*options):
        found = json.loads(site.everlog("cluster", "metadata", "list", "--json", *options))
        return sorted((it["kind"], it["name"]) for it in found)

    equal(listed(), [("namespace", "default"), ("namespace", "temporal-system")])
    equal(listed("-n", "default"), [("batch", "job"), ("task-queue", "slow")])
    for kind, name in listed("-n", "default"):
        for code in (0, 1):
            site.everlog("cluster", "metadata", "delete", "-n", "default", f"--{kind}", name, code=code)
    equal(listed("-n", "default"), [])
    site.until_recorded(operation="DeleteObject", namespace="default")
    equal(tenant.call("PollActivityTaskQueue", **queue).activity_id, "a")


@pytest.mark.own_cluster
def test_deployments_have_a_share_without_a_quota(site):
    del site.nodes[1:]
    site.bootstrap("bootstrap_expect=1")
    caller = site.caller(tls=False)
    caller.call("RegisterNamespace", namespace="other", workflow_execution_retention_period={"seconds": 86_400})

    def store(namespace, name):
        version = {"namespace": namespace, "deployment_version": {"deployment_name": name, "build_id": "1"}}
        caller.call("CreateWorkerDeployment", namespace=namespace, deployment_name=name)
        caller.call("CreateWorkerDeploymentVersion", **version)
        entries = {"k": {"data": bytes(2_000_000)}}
        return caller.code("UpdateWorkerDeploymentVersionMetadata", upsert_entries=entries, **version)

    equal([store("default", f"shop-{number}") for number in range(17)], ["Ok"] * 16 + ["ResourceExhausted"])
    equal(store("other", "shop"), "Ok")


@pytest.mark.own_cluster
def test_started_tasks_pin_only_a_share_of_the_memory(site):
    del site.nodes[1:]
    site.bootstrap("bootstrap_expect=1", f"memory_limit={512 << 20}")
    caller = site.caller(tls=False)
    caller.call("RegisterNamespace", namespace="other", workflow_execution_retention_period={"seconds": 86_400})
    eager = {"request_eager_execution": True, "workflow_task_timeout": {"seconds": 120}}
    # When decoded, this memo fills a shard's part of the share. One of 16 shards gets two of them.
    memo = {"fields": {str(key): {"data": b"1"} for key in range(22_000)}}
    try:
        for number in range(17):
            caller.start(str(number), memo=memo, **eager)
        raise AssertionError("no start was rejected")
    except wire.Failure as failure:
        assert "whole share" in failure.message, failure
    caller.start(str(number))
    for number in range(64):
        caller.start(str(number), namespace="other", **eager)
