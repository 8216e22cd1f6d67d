"""Workflows of the Python SDK start on Temporal, are imported, complete on an Everlog cluster, and are exported."""

import asyncio
import collections
import itertools
import json
import logging
import re
import time
import uuid

from harness import servers
from harness.cluster import WAIT_SECONDS_MAX
from harness.report import show
from temporalio.api.enums.v1 import PendingActivityState
from temporalio.api.workflowservice.v1 import ResetWorkflowExecutionRequest
from temporalio.client import Client, WorkflowHistory, WorkflowUpdateStage
from temporalio.worker import Replayer, Worker

from .workflows import Activities, Mover

KINDS = ("signal", "timer", "parent", "retry", "held", "update", "chain", "unbegun", "reset")
AT_A_TIME = 16


def test_from_temporal(cluster, options):
    # Some activities fail on purpose.
    logging.getLogger("temporalio.activity").setLevel(logging.ERROR)
    with servers.reference(options) as temporal:
        move = Move(cluster, temporal.addresses[0], options.workflows)
        show(asyncio.run(asyncio.wait_for(move.run(), 2 * WAIT_SECONDS_MAX + options.workflows)))


def outcomes(summary):
    """The number of runs by outcome, where "already imported" counts as "imported"."""
    counts = collections.Counter()
    for count, outcome in re.findall(r"(\d+) (?:already )?(\w+)", summary):
        counts[outcome] += int(count)
    return counts


class Move:
    def __init__(self, cluster, source, running):
        self.cluster, self.source, self.queue = cluster, source, f"move-{uuid.uuid4()}"
        kinds = [*itertools.islice(itertools.cycle(KINDS), running - 1), "large", *["closed"] * 3]
        self.workflows = [(f"{self.queue}-{number}", kind, number) for number, kind in enumerate(kinds, 1)]
        self.selection = ("--query", f"TaskQueue = '{self.queue}'")
        self.lengths = {}  # Of each workflow's history before the import.

    async def run(self):
        self.old, self.new = await Client.connect(self.source), await Client.connect(self.cluster.nodes[1].api)
        async with self.worker(self.old, Activities(is_moved=False)):
            await self.each(self.begin, lambda kind: kind != "unbegun")
        await self.each(self.begin, lambda kind: kind == "unbegun")
        runs = len(self.workflows) + sum(kind in ("parent", "chain", "reset") for _, kind, _ in self.workflows)
        while (await self.old.count_workflows(self.selection[1])).count < runs:
            await asyncio.sleep(0.2)
        await self.each(self.measure)

        begun = time.monotonic()
        await self.everlog("import", "--address", self.source, "--workflow-id", self.workflows[0][0], says="1 imported")
        everything = ("import", "--address", self.source, *self.selection)
        await self.everlog(*everything, says=f"1 already imported, {runs - 1} imported")
        took = time.monotonic() - begun
        await self.everlog(*everything, says=f"{runs} already imported")
        await self.each(self.compare)
        activities = Activities(is_moved=True)
        async with self.worker(self.new, activities):
            await self.each(self.release, lambda kind: kind != "closed")
            await self.each(self.check_result)
        unbegun = [number for _, kind, number in self.workflows if kind == "unbegun"]
        assert sorted(activities.doubled) == unbegun, f"activities ran again: {activities.doubled}"
        await self.export(runs)
        return f"{runs} runs were imported in {took:.1f} s"

    async def export(self, runs):
        """The SDK replays the exported files, and another namespace imports them."""
        node, directory = self.cluster.nodes[0], self.cluster.directory / "exported"
        await self.everlog("export", directory, "--address", node.api, says=f"{runs} exported")
        files, replayer = sorted(directory.glob("*.json")), Replayer(workflows=[Mover])
        for file in files[:50]:
            text = file.read_text()
            name = json.loads(text)["events"][0]["workflowExecutionStartedEventAttributes"]["workflowId"]
            await replayer.replay_workflow(WorkflowHistory.from_json(name, text))
        node.call("RegisterNamespace", namespace="copy", workflow_execution_retention_period={"seconds": 86_400})
        files.sort(key=lambda it: it.stat().st_size)
        files[0].with_suffix(".description").unlink()
        events = json.loads(files[0].read_text())["events"]
        events[0]["workflowExecutionStartedEventAttributes"]["originalExecutionRunId"] = str(uuid.uuid4())
        (directory / "gap.json").write_text(json.dumps({"events": events[:1] + events[2:]}))
        (directory / "torn.json").write_text("{")
        await self.everlog("import", directory, "--to-namespace", "copy", says=f"2 failed, {runs} imported", code=1)

    def worker(self, client, activities):
        methods = [activities.double, activities.resume, activities.hand_over]
        return Worker(client, task_queue=self.queue, workflows=[Mover], activities=methods)

    async def everlog(self, *arguments, says, code=0):
        said = await asyncio.to_thread(self.cluster.everlog, *arguments, code=code)
        summary = re.search(r"runs: (.*)\n", said)
        assert summary, said
        if "retrying in" in said:
            # A run whose response was lost already exists at the second attempt.
            assert outcomes(summary[1]) == outcomes(says), said
        else:
            assert summary[1] == says, said

    async def each(self, step, wanted=lambda _: True):
        permits = asyncio.Semaphore(AT_A_TIME)

        async def one(workflow):
            async with permits:
                await step(*workflow)

        await asyncio.gather(*(one(it) for it in self.workflows if wanted(it[1])))

    async def begin(self, name, kind, number):
        options = {"id": name, "task_queue": self.queue, "memo": {"number": number}}
        await self.old.start_workflow(Mover.run, args=[kind, number], **options)
        handle = self.old.get_workflow_handle(name)
        await self.until_idle(handle, kind)
        if kind == "reset":
            events = (await handle.fetch_history()).events
            last = max(it.event_id for it in events if it.HasField("workflow_task_completed_event_attributes"))
            fields = {"workflow_execution": {"workflow_id": name}, "workflow_task_finish_event_id": last}
            request = ResetWorkflowExecutionRequest(namespace="default", request_id=name, **fields)
            await self.old.workflow_service.reset_workflow_execution(request, retry=True)
            await self.until_idle(handle, kind)
        if kind == "large":
            # Makes the history larger than one gRPC message.
            for _ in range(12):
                await handle.signal(Mover.ignore, bytes(400_000))
        if kind == "update":
            await handle.start_update(Mover.add, number, wait_for_stage=WorkflowUpdateStage.ACCEPTED)

    async def until_idle(self, handle, kind):
        while kind != "unbegun" and not await self.is_idle(handle, kind):
            await asyncio.sleep(0.1)

    async def is_idle(self, handle, kind):
        if kind in ("retry", "held"):
            pending = (await handle.describe()).raw_description.pending_activities
            is_held = PendingActivityState.PENDING_ACTIVITY_STATE_STARTED
            if kind == "retry":
                return any(it.heartbeat_details.payloads and it.attempt > 1 for it in pending)
            return any((it.activity_id, it.state) == ("held", is_held) for it in pending)
        said = {it.WhichOneof("attributes") for it in (await handle.fetch_history()).events}
        if kind == "parent":
            is_started = "child_workflow_execution_started_event_attributes" in said
            return is_started and await self.is_idle(self.old.get_workflow_handle(f"{handle.id}-child"), "signal")
        return ("workflow_execution_completed" if kind == "closed" else "timer_started") + "_event_attributes" in said

    async def measure(self, name, _kind, _number):
        self.lengths[name] = (await self.old.get_workflow_handle(name).describe()).history_length

    async def compare(self, name, kind, _number):
        handles = [client.get_workflow_handle(name) for client in (self.old, self.new)]
        old, new = [await it.describe() for it in handles]
        # The source reads its clock twice for a reset.
        times = () if kind == "reset" else ("start_time", "close_time")
        for field in ("run_id", "status", "workflow_type", "task_queue", *times):
            assert getattr(old, field) == getattr(new, field), f"{name} has another {field}"
        assert await old.memo() == await new.memo()

        old, new = [(await it.fetch_history()).events for it in handles]
        assert len(new) >= self.lengths[name], f"{name} has {len(new)} of its {self.lengths[name]} events"
        # A timer or a sticky task may have timed out on either server since, and parents name
        # another namespace id.
        if kind not in ("timer", "parent", "large"):
            assert list(old)[: len(new)] == list(new)[: len(old)], f"{name} has another history"

    async def release(self, name, kind, number):
        if kind == "held":
            await self.new.get_async_activity_handle(workflow_id=name, run_id=None, activity_id="held").complete(number)
        await self.new.get_workflow_handle(f"{name}-child" if kind == "parent" else name).signal(Mover.go)

    async def check_result(self, name, kind, number):
        result = await self.new.get_workflow_handle(name).result()
        assert result == 3 * number, f"{name} ({kind}) ends with {result}"
