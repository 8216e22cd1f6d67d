"""What needs only a setting here, with an unchanged SDK: large payloads, and streams with many subscribers."""

import asyncio
import datetime
import json
import os
import re

import pytest
from harness.cluster import WAIT_SECONDS_MAX, Cluster
from harness.report import show
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.contrib.workflow_streams import WorkflowStreamClient
from temporalio.worker import Worker

from .stream_workflow import Feed

# The limit includes the payload's metadata.
PAYLOAD_BYTES = (32 << 20) - 1000
MEMORY_BYTES = 2 << 30
SUBSCRIBERS = 200
ITEMS = 12
MINUTE = datetime.timedelta(minutes=1)


@activity.defn
async def reverse(data: bytes) -> bytes:
    return data[::-1]


@workflow.defn(sandboxed=False)
class Report:
    def __init__(self):
        self.is_told = False

    @workflow.signal
    def go(self):
        self.is_told = True

    @workflow.run
    async def run(self, data: bytes) -> bytes:
        await workflow.wait_condition(lambda: self.is_told)
        return (await workflow.execute_activity(reverse, data, start_to_close_timeout=MINUTE))[:1000]


@pytest.fixture
def own_cluster(everlog):
    with Cluster(everlog) as cluster:
        yield cluster


def leaders(cluster):
    """For each shard, its leader and term."""
    nodes = json.loads(cluster.everlog("cluster", "status", "--json"))["nodes"]
    return {it["shard"]: (node["node"], it["term"]) for node in nodes for it in node["shards"] if it["serving"]}


def peak_memory(node):
    with open(f"/proc/{node.process.pid}/status") as status:
        return int(re.search(r"VmHWM:\s+(\d+)", status.read())[1]) << 10


def test_large_payloads(own_cluster):
    cluster = own_cluster
    for node in cluster.nodes:
        node.settings = [it for it in node.settings if not it.startswith("store.")]
    cluster.bootstrap(f"memory_limit={MEMORY_BYTES}")
    cluster.everlog("config", "set", "limit.blobSize.error", str(32 << 20))
    cluster.everlog("config", "set", "limit.historySize.error", str(100 << 20))
    data = os.urandom(PAYLOAD_BYTES)

    async def run():
        before = leaders(cluster)
        client = await Client.connect(cluster.nodes[0].api)
        await client.start_workflow(Report.run, data, id="report", task_queue="reports", task_timeout=MINUTE)
        assert leaders(cluster) == before

        for node in cluster.nodes:
            node.kill()
            node.start()
            node.until_ready()
        client = await Client.connect(cluster.nodes[1].api)
        async with Worker(client, task_queue="reports", workflows=[Report], activities=[reverse]):
            await client.get_workflow_handle("report").signal(Report.go)
            assert await client.get_workflow_handle("report").result() == data[::-1][:1000]

    asyncio.run(asyncio.wait_for(run(), 2 * WAIT_SECONDS_MAX))
    cluster.everlog("backup", "create", "backups")
    assert "is intact" in cluster.everlog("backup", "verify", "backups")
    cluster.everlog("export", "files", "--address", cluster.nodes[2].api)
    cluster.nodes[0].call("RegisterNamespace", namespace="copy", workflow_execution_retention_period={"seconds": 86400})
    assert "1 imported" in cluster.everlog("import", "files", "--to-namespace", "copy")

    peak = max(map(peak_memory, cluster.nodes))
    show(f"a node took at most {peak >> 20} MiB")
    assert peak < MEMORY_BYTES


def test_subscribers_of_a_stream(own_cluster):
    cluster = own_cluster
    cluster.bootstrap()
    cluster.everlog("config", "set", "history.maxInFlightUpdates", "250")
    # The clients' own node stays, as a load balancer would.
    victim = cluster.nodes[leaders(cluster)[0][0] - 1]
    survivor = next(node for node in cluster.nodes if node is not victim)

    async def run():
        client = await Client.connect(survivor.api)
        received = [[] for _ in range(SUBSCRIBERS)]

        async def subscribe(items):
            async for item in WorkflowStreamClient.create(client, "feed").subscribe(result_type=int):
                items.append(item.data)
                if len(items) == ITEMS:
                    return

        async def publish():
            for number in range(ITEMS):
                await client.get_workflow_handle("feed").signal(Feed.publish, number)
                if number == ITEMS // 2:
                    victim.kill()
                while sum(len(items) > number for items in received) < SUBSCRIBERS // 2:
                    await asyncio.sleep(0.05)

        async with Worker(client, task_queue="feeds", workflows=[Feed]):
            await client.start_workflow(Feed.run, None, id="feed", task_queue="feeds")
            await asyncio.gather(publish(), *map(subscribe, received))
        assert received == [list(range(ITEMS))] * SUBSCRIBERS

    asyncio.run(asyncio.wait_for(run(), WAIT_SECONDS_MAX))
