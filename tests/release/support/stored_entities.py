"""The entities of a stored cluster that `stored_work` lacks: how they are created, read and finished.

Never change what they are or how they finish, since the fixtures have them. Nothing expires for a century.
"""

import asyncio
import json

from google.protobuf.json_format import MessageToDict
from harness import wire
from harness.cluster import Node, until
from temporalio.client import Client

from support import stored_work
from support.stored_work import CENTURY

NAMESPACE = "entities"
ARCHIVED = "archived"
# The working directory of the nodes, because a namespace cannot change the URI of its archive.
ARCHIVE_URI = "file:///proc/self/cwd/archive"
FIRST_FORMAT_WITH_ARCHIVAL = 21
SETTINGS = (
    "dynamic.nexusoperation.enableStandalone=true",
    "dynamic.frontend.MaxConcurrentBatchOperationPerNamespace=2",
    "dynamic.frontend.WorkflowPauseEnabled=true",
    "dynamic.system.namespaceMinRetentionLocal=1s",
)
# A batch stops in its second page of 100, and has a third.
TARGETS = 205


def payload(value: object) -> dict:
    return {"metadata": {"encoding": b"json/plain"}, "data": json.dumps(value).encode()}


def register(node: Node, namespace: str, **fields: object) -> None:
    node.call("RegisterNamespace", namespace=namespace, **{"workflow_execution_retention_period": CENTURY, **fields})


def start_shipment(node: Node, namespace: str, workflow_id: str, **fields: object) -> None:
    fields |= {"workflow_type": {"name": "Shipment"}, "task_queue": {"name": stored_work.QUEUE}}
    fields |= {"input": {"payloads": [payload("parcel")]}, "request_id": workflow_id}
    node.call("StartWorkflowExecution", namespace=namespace, workflow_id=workflow_id, **fields)


def version_of(name: str) -> dict:
    return {"namespace": NAMESPACE, "deployment_version": {"deployment_name": name, "build_id": "1"}}


def prepare(node: Node) -> None:
    register(node, NAMESPACE)
    attributes = {"EverlogConcurrencyKey": "INDEXED_VALUE_TYPE_KEYWORD"}
    node.call("AddSearchAttributes", namespace=NAMESPACE, search_attributes=attributes)
    node.cluster.everlog("events", "enable", "--namespace", NAMESPACE, "--address", node.api)


def create(node: Node, name: str) -> None:
    node.call("CreateWorkerDeployment", namespace=NAMESPACE, deployment_name=name, request_id=name)
    node.call("CreateWorkerDeploymentVersion", **version_of(name), request_id=name)
    entries = {"commit": payload("1a2b3c"), "built_from": payload(name), "": payload("")}
    node.call("UpdateWorkerDeploymentVersionMetadata", **version_of(name), upsert_entries=entries)
    current = {"deployment_name": name, "build_id": "1", "allow_no_pollers": True}
    node.call("SetWorkerDeploymentCurrentVersion", namespace=NAMESPACE, **current)

    queue = {"namespace": NAMESPACE, "task_queue": name, "task_queue_type": "TASK_QUEUE_TYPE_ACTIVITY"}
    node.call("UpdateTaskQueueConfig", **queue, update_queue_rate_limit={"rate_limit": {"requests_per_second": 7}})

    for role in ("holder", "waiter"):
        key = {"indexed_fields": {"EverlogConcurrencyKey": payload(name)}}
        start_shipment(node, NAMESPACE, f"{name}-{role}", search_attributes=key)
    start_shipment(node, NAMESPACE, f"{name}-paused")
    node.call("PauseWorkflowExecution", namespace=NAMESPACE, workflow_id=f"{name}-paused", request_id=name)

    spec = {"name": name, "target": {"worker": {"namespace": NAMESPACE, "task_queue": name}}}
    call_cluster(node, "CreateNexusEndpoint", spec=spec)
    operation = {"endpoint": name, "service": "service", "operation": "echo", "input": payload(name)}
    node.call("StartNexusOperationExecution", namespace=NAMESPACE, operation_id=name, request_id=name, **operation)

    create_batches(node, name)


def call_cluster(node: Node, method: str, **fields: object):
    """Calls a method whose request has no namespace."""
    connection = wire.Connection([node.api])
    request = wire.METHODS.request(method, fields)
    return wire.finish(connection.start(method, request, timeout=60, metadata=wire.SDK_METADATA))


def batches_of(name: str) -> dict:
    """The ways in which the batches in the namespace `name` select their targets, by job id."""
    named = [{"workflow_id": f"target-{number}"} for number in range(TARGETS)]
    return {"named": {"executions": named}, "queried": {"visibility_query": "WorkflowType = 'Shipment'"}}


def create_batches(node: Node, name: str) -> None:
    """Leaves two batches unfinished, by suspending their namespace."""
    register(node, name)
    for number in range(TARGETS):
        start_shipment(node, name, f"target-{number}")
    for job, targets in batches_of(name).items():
        signal = {"signal_operation": {"signal": job, "identity": "client"}, "max_operations_per_second": 30}
        node.call("StartBatchOperation", namespace=name, job_id=job, reason="stored", **signal, **targets)

    def completed() -> list[int]:
        jobs = (node.call("DescribeBatchOperation", namespace=name, job_id=job) for job in batches_of(name))
        return [job.complete_operation_count for job in jobs]

    until(completed, [100, 100], "the first page of the batches")
    node.call("SoftDeleteNamespace", namespace=name)


def create_archive(node: Node) -> None:
    """Leaves a run that is only in the archive."""
    (node.cluster.directory / "archive").mkdir()
    node.cluster.everlog("config", "set", "archival.allowedPrefixes", json.dumps([ARCHIVE_URI]))
    archival = {}
    for dataset in ("history", "visibility"):
        archival |= {f"{dataset}_archival_state": "ARCHIVAL_STATE_ENABLED", f"{dataset}_archival_uri": ARCHIVE_URI}
    register(node, ARCHIVED, workflow_execution_retention_period={"seconds": 1}, **archival)

    start_shipment(node, ARCHIVED, "expired", memo={"fields": {"note": payload("archived")}})
    node.call("TerminateWorkflowExecution", namespace=ARCHIVED, workflow_execution={"workflow_id": "expired"})
    until(lambda: len(node.call("ListWorkflowExecutions", namespace=ARCHIVED).executions), 0, "the run to expire")


def read(node: Node, names: tuple[str, ...], format_version: int) -> dict:
    """Everything that must be the same in each later build."""
    found = {"endpoints": call_cluster(node, "ListNexusEndpoints")}
    for name in names:
        found[f"version {name}"] = node.call("DescribeWorkerDeploymentVersion", **version_of(name))
        queue = {"task_queue": {"name": name}, "task_queue_type": "TASK_QUEUE_TYPE_ACTIVITY", "report_config": True}
        found[f"queue {name}"] = node.call("DescribeTaskQueue", namespace=NAMESPACE, **queue).config
        found[f"namespace {name}"] = node.call("DescribeNamespace", namespace=name).namespace_info

    if format_version >= FIRST_FORMAT_WITH_ARCHIVAL:
        found["archive"] = node.call(
            "ListArchivedWorkflowExecutions", namespace=ARCHIVED, query="WorkflowId = 'expired'"
        )
        [run] = found["archive"].executions
        history = node.call("GetWorkflowExecutionHistory", namespace=ARCHIVED, execution=run.execution)
        assert history.archived
        found["archived history"] = history.history
    return {key: MessageToDict(message) for key, message in found.items()}


def finish(node: Node, names: tuple[str, ...]) -> None:
    for name in names:
        node.call("RestoreNamespace", namespace=name)

    for name in names:
        node.call("UnpauseWorkflowExecution", namespace=NAMESPACE, workflow_id=f"{name}-paused", request_id="unpause")
        limit = node.cluster.everlog("limits", f"key:{name}", "--namespace", NAMESPACE, "--address", node.api)
        assert f"{name}-holder" in limit and f"{name}-waiter" in limit
    asyncio.run(finish_workflows(node, names))

    for name in names:
        finish_operation(node, name)
        finish_batches(node, name)
    events = node.cluster.everlog("events", "--namespace", NAMESPACE, "--address", node.api)
    assert all(f"{name}-waiter" in events for name in names)


async def finish_workflows(node: Node, names: tuple[str, ...]) -> None:
    client = await Client.connect(node.api, namespace=NAMESPACE)
    async with stored_work.worker(client, stored_work.QUEUE), stored_work.worker(client, stored_work.BACKLOG):
        for workflow_id in (f"{name}-{role}" for name in names for role in ("holder", "waiter", "paused")):
            assert await client.get_workflow_handle(workflow_id).result() == await stored_work.digest("parcel")


def finish_operation(node: Node, name: str) -> None:
    """Serves the call until the operation closes. It is sent again if it times out, or if its shard changes leaders."""
    closed = {"operation_id": name, "wait_stage": "NEXUS_OPERATION_WAIT_STAGE_CLOSED"}

    def serve() -> bytes:
        task = node.call("PollNexusTaskQueue", namespace=NAMESPACE, task_queue={"name": name}, identity="worker")
        response = {"start_operation": {"sync_success": {"payload": task.request.start_operation.payload}}}
        try:
            node.call("RespondNexusTaskCompleted", namespace=NAMESPACE, task_token=task.task_token, response=response)
        except wire.Failure as failure:
            if failure.code != "NotFound":
                raise
            return b""
        return bytes(node.call("PollNexusOperationExecution", namespace=NAMESPACE, **closed).result.data)

    until(serve, json.dumps(name).encode(), f"the operation {name}")


def finish_batches(node: Node, name: str) -> None:
    """Waits until each batch has signalled each target, and checks that it has done so once."""
    for job in batches_of(name):

        def outcome(job: str = job) -> tuple[bool, int, int]:
            found = node.call("DescribeBatchOperation", namespace=name, job_id=job)
            return found.HasField("close_time"), found.complete_operation_count, found.failure_operation_count

        until(outcome, (True, TARGETS, 0), f"the batch {job}")

    for number in range(TARGETS):
        execution = {"workflow_id": f"target-{number}"}
        events = node.call("GetWorkflowExecutionHistory", namespace=name, execution=execution).history.events
        signals = [event.workflow_execution_signaled_event_attributes.signal_name for event in events]
        assert sorted(filter(None, signals)) == sorted(batches_of(name)), execution
    assert (
        node.call("CountWorkflowExecutions", namespace=name, query="WorkflowId STARTS_WITH 'target'").count == TARGETS
    )
