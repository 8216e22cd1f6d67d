"""The work that the fixtures of a release contain: how it is created, read and finished.

Never change the workflows, since they replay the stored histories. Nothing expires or times out for a century.
"""

import asyncio
import base64
import datetime
import hashlib
import json

from google.protobuf.json_format import MessageToDict
from temporalio import activity, workflow
from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleSpec,
    ScheduleState,
    WorkflowUpdateStage,
)
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.converter import DataConverter, DefaultFailureConverter
from temporalio.exceptions import ApplicationError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

CENTURY = datetime.timedelta(days=36_500)
QUEUE = "orders"
# It has no worker until the work is finished.
BACKLOG = "shipping"


@activity.defn
async def digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@workflow.defn
class Shipment:
    @workflow.run
    async def run(self, text: str) -> str:
        return await workflow.execute_activity(digest, text, task_queue=BACKLOG, start_to_close_timeout=CENTURY)


@workflow.defn
class Order:
    """Continues as new once, and then waits with a timer, a child and an accepted update."""

    def __init__(self):
        self.notes = []

    @workflow.run
    async def run(self, text: str, is_first_run: bool) -> list[str]:
        if is_first_run:
            await workflow.execute_activity(digest, text, start_to_close_timeout=CENTURY)
            workflow.continue_as_new(args=[text, False])
        if not text:
            raise ApplicationError("an empty order")
        shipment = await workflow.start_child_workflow(Shipment.run, text, id=f"{workflow.info().workflow_id}-shipment")
        await workflow.wait_condition(lambda: "paid" in self.notes and workflow.all_handlers_finished(), timeout=CENTURY)
        return [*self.notes, await shipment]

    @workflow.signal
    def note(self, text: str):
        self.notes.append(text)

    @workflow.update
    async def receipt(self) -> int:
        await workflow.wait_condition(lambda: "paid" in self.notes)
        return len(self.notes)


class WithoutStackTraces(DefaultFailureConverter):
    """Keeps the paths of one machine out of the fixtures."""

    def to_failure(self, exception, payload_converter, failure):
        super().to_failure(exception, payload_converter, failure)
        failure.stack_trace = ""


def worker(client: Client, queue: str) -> Worker:
    options = {"workflow_runner": UnsandboxedWorkflowRunner(), "identity": "worker", "max_cached_workflows": 0}
    return Worker(client, task_queue=queue, workflows=[Order, Shipment], activities=[digest], **options)


def text_of(name: str) -> str:
    """Large enough to be stored apart from the state of its workflow."""
    return base64.b64encode(hashlib.shake_128(name.encode()).digest(2400)).decode()


async def create(node, name: str):
    converter = DataConverter(failure_converter_class=WithoutStackTraces)
    client = await Client.connect(node.api, identity="client", data_converter=converter)
    node.call("UpdateNamespace", config={"workflow_execution_retention_ttl": CENTURY})
    node.call("AddSearchAttributes", search_attributes={name: "INDEXED_VALUE_TYPE_KEYWORD"})
    async with worker(client, QUEUE):
        attribute = SearchAttributePair(SearchAttributeKey.for_keyword(name), "indexed")
        indexed = {"memo": {"note": name}, "search_attributes": TypedSearchAttributes([attribute])}
        order = await client.start_workflow(Order.run, args=[text_of(name), True], id=name, task_queue=QUEUE, **indexed)
        empty = await client.start_workflow(Order.run, args=["", True], id=f"{name}-empty", task_queue=QUEUE)
        await asyncio.gather(empty.result(), return_exceptions=True)
        while not (await order.describe()).raw_description.pending_children:
            await asyncio.sleep(0.1)
        await order.signal(Order.note, "stored")
        await order.start_update(Order.receipt, id="receipt", wait_for_stage=WorkflowUpdateStage.ACCEPTED)
        while not (await client.get_workflow_handle(f"{name}-shipment").describe()).raw_description.pending_activities:
            await asyncio.sleep(0.1)
    await client.start_activity(digest, name, id=name, task_queue=BACKLOG, start_to_close_timeout=CENTURY)
    action = ScheduleActionStartWorkflow(Shipment.run, name, id=f"{name}-scheduled", task_queue=QUEUE)
    spec = ScheduleSpec(cron_expressions=["0 3 * * *"], time_zone_name="Europe/Rome")
    await client.create_schedule(name, Schedule(action, spec, state=ScheduleState(paused=True)))
    node.call("CreateWorkerDeployment", deployment_name=name, request_id=name)
    node.cluster.everlog("key", "create", name, "--role=default:read", "--days=36500")
    node.cluster.everlog("config", "set", "quota.openWorkflows", "1000", "--namespace", name)


def read(node, names) -> dict:
    """Everything that must be the same in each later build."""
    found = {"namespace": node.call("DescribeNamespace").config, "list": node.call("ListWorkflowExecutions")}
    for run in found["list"].executions:
        key = f"{run.execution.workflow_id} {run.execution.run_id}"
        found[f"history of {key}"] = node.call("GetWorkflowExecutionHistory", execution=run.execution).history
        found[f"state of {key}"] = node.call("DescribeWorkflowExecution", execution=run.execution)
    for name in names:
        found[f"count {name}"] = node.call("CountWorkflowExecutions", query=f"{name} = 'indexed'")
        found[f"schedule {name}"] = node.call("DescribeSchedule", schedule_id=name).schedule
        found[f"deployment {name}"] = node.call("DescribeWorkerDeployment", deployment_name=name)
    listed = {it: json.loads(node.cluster.everlog(it, "list", "--json")) for it in ("key", "config")}
    return {key: MessageToDict(message) for key, message in found.items()} | listed


async def finish(node, name: str):
    client = await Client.connect(node.api)
    async with worker(client, QUEUE), worker(client, BACKLOG):
        order = client.get_workflow_handle(name)
        await order.signal(Order.note, "paid")
        assert await order.result() == ["stored", "paid", await digest(text_of(name))]
        assert await order.get_update_handle("receipt").result() == 2
        assert await client.get_activity_handle(name).result() == await digest(name)
