"""A whole namespace moves from Temporal to three nodes while it is in use."""

import asyncio
import collections
import contextlib
import datetime
import itertools
import json
import os
import time

import pytest
from harness import servers
from harness.cluster import WAIT_SECONDS_MAX, kill
from harness.report import show
from temporalio import activity
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, ListSearchAttributesRequest
from temporalio.api.workflowservice import v1
from temporalio.client import (
    Client,
    Schedule,
    ScheduleActionStartWorkflow,
    ScheduleIntervalSpec,
    ScheduleOverlapPolicy,
    SchedulePolicy,
    ScheduleSpec,
)
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Worker

from .live_workflows import Job, Ledger, Shop

SHOPS = 4
SECOND = datetime.timedelta(seconds=1)
OPTIONS = {"task_queue": "shops", "task_timeout": 3 * SECOND}
NAMESPACE = {"namespace": "default"}
EVENTS = 200
DIVISION = SearchAttributeKey.for_keyword("TemporalNamespaceDivision")


async def until(probe):
    while not await probe():
        await asyncio.sleep(0.2)


class Move:
    def __init__(self, cluster, source):
        self.cluster, self.source = cluster, source
        self.steps = {"old": [], "new": []}
        self.orders = []

    async def connect(self):
        self.old = await Client.connect(self.source)
        self.new = await Client.connect(self.cluster.nodes[1].api)

    async def everlog(self, *flags, code=0):
        return await asyncio.to_thread(self.cluster.everlog, "import", "--address", self.source, *flags, code=code)

    async def result(self, *flags):
        return json.JSONDecoder().raw_decode(await self.everlog("--json", *flags))[0]

    def worker(self, side):
        @activity.defn
        async def step(name: str):
            self.steps[side].append(name)

        options = {"workflows": [Job, Ledger, Shop], "activities": [step], "graceful_shutdown_timeout": 5 * SECOND}
        return Worker(getattr(self, side), task_queue="shops", **options)

    @contextlib.asynccontextmanager
    async def ordering(self, client):
        stop = asyncio.Event()

        async def order():
            while not stop.is_set():
                name = f"order-{len(self.orders)}"
                await client.get_workflow_handle(f"shop-{len(self.orders) % SHOPS}").signal(Shop.order, name)
                self.orders.append(name)
                await asyncio.sleep(0.4)

        task = asyncio.create_task(order())
        yield
        stop.set()
        await task

    async def more_orders(self, count):
        count += len(self.orders)
        while len(self.orders) < count:
            await asyncio.sleep(0.1)

    async def set_up(self):
        attributes = {"Team": "INDEXED_VALUE_TYPE_KEYWORD"}
        await self.old.operator_service.add_search_attributes(
            AddSearchAttributesRequest(**NAMESPACE, search_attributes=attributes)
        )
        settings = {"config": {"workflow_execution_retention_ttl": {"seconds": 3 * 86_400}}}
        await self.old.workflow_service.update_namespace(v1.UpdateNamespaceRequest(**NAMESPACE, **settings))
        version = {"deployment_name": "billing", "build_id": "v7", "allow_no_pollers": True, "identity": "test"}
        await self.old.workflow_service.set_worker_deployment_current_version(
            v1.SetWorkerDeploymentCurrentVersionRequest(**NAMESPACE, **version), retry=True
        )

        await self.old.start_workflow(Ledger.run, id="ledger", **OPTIONS)
        for shop in range(SHOPS):
            await self.old.start_workflow(Shop.run, [], id=f"shop-{shop}", **OPTIONS)
        action = ScheduleActionStartWorkflow(Job.run, id="tick", **OPTIONS)
        spec = ScheduleSpec(intervals=[ScheduleIntervalSpec(every=2 * SECOND)])
        policy = SchedulePolicy(overlap=ScheduleOverlapPolicy.ALLOW_ALL)
        await self.old.create_schedule("tick", Schedule(action=action, spec=spec, policy=policy))

    async def rehearse(self):
        """Nothing of a dry run, a killed pass or a discarded copy remains or runs."""
        assert "would move" in await self.everlog("--dry-run")
        assert (await self.new.count_workflows()).count == 0

        process = self.cluster.spawn("import", self.cluster.binary, "import", "--address", self.source)
        while process.poll() is None and (await self.new.count_workflows()).count == 0:
            pass
        kill(process)
        assert (await self.result())["state"] == "standby"
        with pytest.raises(RPCError) as rejected:
            await self.new.start_workflow(Job.run, id="early", **OPTIONS)
        assert rejected.value.status == RPCStatusCode.FAILED_PRECONDITION
        assert (await self.new.get_schedule_handle("tick").describe()).id == "tick"

        await self.everlog("--discard")
        assert (await self.new.count_workflows()).count == 0
        assert [it async for it in await self.new.list_schedules()] == []

    async def run(self):
        await self.connect()
        await self.set_up()
        async with self.worker("new"):
            async with self.worker("old"), self.ordering(self.old):
                await self.more_orders(8)
                await self.rehearse()
                await self.everlog()
                self.cluster.nodes[2].kill()
                await self.more_orders(12)
                assert "not quiet" in await self.everlog("--cutover", "--wait=0s", code=1)
                self.cluster.nodes[2].start()
                await self.more_orders(4)

            assert self.steps["new"] == []
            cutover = await self.result("--cutover", "--wait=90s")
            assert (await self.result("--cutover"))["state"] == "active"
            async with self.ordering(self.new):
                await self.more_orders(8)
            await self.check()
        return f"{len(self.orders)} orders; the cutover took {cutover['cutover_seconds']:.1f} s"

    async def check(self):
        async def has_all_orders():
            return set(await self.new.get_workflow_handle("ledger").query(Ledger.read)) == set(self.orders)

        async def is_idle():
            query = "WorkflowType = 'Job' AND ExecutionStatus = 'Running'"
            return (await self.new.count_workflows(query)).count == 0

        await until(has_all_orders)
        await self.new.get_schedule_handle("tick").pause()
        await self.new.get_schedule_handle("tick").describe()
        await until(is_idle)
        assert sorted(await self.new.get_workflow_handle("ledger").query(Ledger.read)) == sorted(self.orders)

        steps = collections.Counter(self.steps["old"] + self.steps["new"])
        assert set(steps.values()) == {1}, steps.most_common(3)
        assert set(self.orders) <= set(steps)
        ticks = sorted(datetime.datetime.fromisoformat(it[5:]) for it in steps if it.startswith("tick-"))
        assert {later - earlier for earlier, later in itertools.pairwise(ticks)} == {2 * SECOND}
        assert all(any(it.startswith("tick-") for it in steps) for steps in self.steps.values())

        service = self.new.workflow_service
        namespace = await service.describe_namespace(v1.DescribeNamespaceRequest(**NAMESPACE))
        assert namespace.config.workflow_execution_retention_ttl.seconds == 3 * 86_400
        attributes = await self.new.operator_service.list_search_attributes(ListSearchAttributesRequest(**NAMESPACE))
        assert "Team" in attributes.custom_attributes
        request = v1.DescribeWorkerDeploymentRequest(**NAMESPACE, deployment_name="billing")
        routing = (await service.describe_worker_deployment(request)).worker_deployment_info.routing_config
        assert routing.current_deployment_version.build_id == "v7"

    async def start_late(self):
        """A waiting cutover also finds the runs that are paused, or that the default list omits."""

        async def is_copied():
            return (await self.new.count_workflows()).count == 1

        await self.connect()
        service = self.old.workflow_service
        async with self.worker("old"):
            await self.old.start_workflow(Ledger.run, id="ledger", **OPTIONS)
            await self.old.get_workflow_handle("ledger").query(Ledger.read)
            while not await is_copied():
                await self.everlog()
            cutover = asyncio.create_task(self.result("--cutover", "--wait=90s"))
            await asyncio.sleep(3)

            await self.old.start_workflow(Ledger.run, id="paused", task_queue="idle")
            pause = v1.PauseWorkflowExecutionRequest(**NAMESPACE, workflow_id="paused", request_id="pause")
            await service.pause_workflow_execution(pause)
            division = TypedSearchAttributes([SearchAttributePair(DIVISION, "x")])
            await self.old.start_workflow(Ledger.run, id="divided", task_queue="idle", search_attributes=division)

        await cutover
        for name in "paused", "divided":
            request = v1.DescribeWorkflowExecutionRequest(**NAMESPACE, execution={"workflow_id": name})
            await self.new.workflow_service.describe_workflow_execution(request)

    async def start_aged(self, number, permits):
        """Starts an idle workflow with `EVENTS` events."""
        queue = {"task_queue": {"name": "aged"}, **NAMESPACE}
        markers = [
            {
                "command_type": "COMMAND_TYPE_RECORD_MARKER",
                "record_marker_command_attributes": {
                    "marker_name": "step",
                    "details": {"result": {"payloads": [{"data": os.urandom(256)}]}},
                },
            }
            for _ in range(EVENTS - 4)
        ]
        async with permits:
            await self.old.start_workflow("Aged", id=f"aged-{number}", task_queue="aged", task_timeout=60 * SECOND)
            poll = v1.PollWorkflowTaskQueueRequest(identity="generator", **queue)
            # A poll may end without a task, even while one waits in another partition.
            task = v1.PollWorkflowTaskQueueResponse()
            while not task.task_token:
                task = await self.old.workflow_service.poll_workflow_task_queue(poll, timeout=60 * SECOND)
            done = v1.RespondWorkflowTaskCompletedRequest(task_token=task.task_token, commands=markers, **NAMESPACE)
            await self.old.workflow_service.respond_workflow_task_completed(done, retry=True)

    async def catch_up(self, count):
        async def are_listed():
            return (await self.old.count_workflows()).count == count

        await self.connect()
        permits = asyncio.Semaphore(8)
        for first in range(0, count, 100):
            numbers = range(first, min(first + 100, count))
            await asyncio.gather(*(self.start_aged(number, permits) for number in numbers))
        await until(are_listed)

        began = time.monotonic()
        assert (await self.result())["imported"] == count
        full = time.monotonic() - began

        changed = range(0, count, 100)
        for number in changed:
            await self.old.get_workflow_handle(f"aged-{number}").signal("go")
        cutover = await self.result("--cutover")
        assert (cutover["state"], cutover["imported"], cutover["open_runs"]) == ("active", len(changed), count)
        took = cutover["cutover_seconds"]
        return f"{count} workflows: a full import took {full:.1f} s, the cutover {took:.1f} s ({took / full:.2f})"


def test_runs_that_appear_during_the_cutover(cluster):
    with servers.temporal("temporal", servers.SWITCHED_ON) as temporal:
        asyncio.run(asyncio.wait_for(Move(cluster, temporal.addresses[0]).start_late(), WAIT_SECONDS_MAX))


def test_a_live_namespace(cluster):
    with servers.temporal("temporal", {}) as temporal:
        show(asyncio.run(asyncio.wait_for(Move(cluster, temporal.addresses[0]).run(), 3 * WAIT_SECONDS_MAX)))


def test_the_cutover_transfers_only_what_has_changed(cluster, options):
    with servers.temporal("temporal", {}) as temporal:
        move = Move(cluster, temporal.addresses[0])
        show(asyncio.run(asyncio.wait_for(move.catch_up(options.workflows), WAIT_SECONDS_MAX + options.workflows)))
