"""Agents run to completion: long streams with the default settings, and histories beyond the default limits."""

import asyncio
import datetime
import os
import time

import pytest
from harness.cluster import WAIT_SECONDS_MAX, Cluster
from harness.report import show
from temporalio.api.enums.v1 import EventType
from temporalio.client import Client
from temporalio.contrib.workflow_streams import WorkflowStreamClient
from temporalio.worker import Worker

from .agent_workflows import Agent, Conversation

VIEWERS = 8
TOKENS = 660
UPDATES_MIN = 5_000
TIMEOUT_SECONDS = 10 * WAIT_SECONDS_MAX


@pytest.fixture
def nodes(everlog):
    with Cluster(everlog) as cluster:
        yield cluster.bootstrap()


def count(history, event_type):
    return sum(event.event_type == event_type for event in history.events)


def test_viewers_of_a_long_stream(nodes):
    async def run():
        client = await Client.connect(nodes[0].api)
        # The clients' own node stays, as a load balancer would.
        for name in (f"agent-{number}" for number in range(100)):
            handle = await client.start_workflow(Agent.run, id=name, task_queue="agents")
            if "on node 2" in nodes[0].cluster.everlog("why", name, "--address", nodes[0].api):
                break
        received = [[] for _ in range(VIEWERS)]

        async def view(tokens):
            stream = WorkflowStreamClient.create(client, name)
            async for item in stream.subscribe(result_type=int, poll_cooldown=datetime.timedelta()):
                tokens.append(item.data)
                if len(tokens) == TOKENS:
                    return

        async def speak():
            for token in range(TOKENS):
                await handle.signal(Agent.say, token)
                if token == TOKENS // 2:
                    nodes[1].kill()
                while min(map(len, received)) <= token:
                    await asyncio.sleep(0.005)

        async with Worker(client, task_queue="agents", workflows=[Agent]):
            await asyncio.gather(speak(), *map(view, received))
        assert received == [list(range(TOKENS))] * VIEWERS
        return await handle.fetch_history()

    history = asyncio.run(asyncio.wait_for(run(), TIMEOUT_SECONDS))
    updates = count(history, EventType.EVENT_TYPE_WORKFLOW_EXECUTION_UPDATE_COMPLETED)
    assert updates > UPDATES_MIN
    show(f"{updates} updates in {len(history.events)} events")


@pytest.mark.parametrize(
    ("messages", "events", "size"), [(200, 0, 1 << 20), (2_000, 100, 10)], ids=["bytes", "events"]
)
def test_a_long_history_survives_a_restart_of_its_worker(nodes, messages, events, size):
    nodes[0].cluster.everlog("config", "set", "limit.historyCount.error", "1000000")
    nodes[0].cluster.everlog("config", "set", "limit.historySize.error", str(1 << 30))

    async def run():
        client = await Client.connect(nodes[0].api)
        handle = await client.start_workflow(Conversation.run, id="talk", task_queue="talks")

        async with Worker(client, task_queue="talks", workflows=[Conversation]):
            for _ in range(messages):
                await handle.execute_update(Conversation.message, args=[os.urandom(size), events])
        await handle.signal(Conversation.end)
        length = (await handle.describe()).history_length
        assert length > messages * events

        began = time.monotonic()
        async with Worker(client, task_queue="talks", workflows=[Conversation]):
            assert await handle.result() == messages
        return length, time.monotonic() - began

    length, seconds = asyncio.run(asyncio.wait_for(run(), 2 * TIMEOUT_SECONDS))
    show(f"a new worker replayed {length} events in {seconds:.1f} s")
