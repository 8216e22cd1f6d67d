"""The scrapes of one workload: a metric with Temporal's name has its labels, and their values."""

import asyncio
import collections
import contextlib
import datetime
import logging
import re

from harness import servers, wire
from harness.cluster import WAIT_SECONDS_MAX, free_ports, until
from harness.report import show
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.exceptions import TemporalError
from temporalio.worker import Worker

SECOND = datetime.timedelta(seconds=1)
# The metrics of Temporal's own components, whose operations Everlog does not have.
INTERNAL = re.compile(r"persistence_|client_|task_(requests|errors|latency|attempt)|process_|memory_|num_")
# Labels with the same values for the same workload.
COMPARED = ("workflowType", "activityType", "action_type", "error_type", "versioning_behavior", "failure")
EXPECTED = {"activity_success", "activity_task_fail", "failed_workflow_tasks", "workflow_success", "action"}


@activity.defn
async def fails_once():
    if activity.info().attempt == 1:
        raise RuntimeError("once")


@workflow.defn(sandboxed=False)
class Order:
    @workflow.run
    async def run(self, has_bug: bool):
        if has_bug:
            raise RuntimeError("a bug")
        policy = RetryPolicy(SECOND / 100)
        await workflow.execute_activity(fails_once, start_to_close_timeout=60 * SECOND, retry_policy=policy)
        await workflow.sleep(0.1)


async def workload(address):
    client = await Client.connect(address)
    async with Worker(client, task_queue="orders", workflows=[Order], activities=[fails_once]):
        await client.execute_workflow(Order.run, False, id="good", task_queue="orders")
        bad = await client.start_workflow(Order.run, True, id="bad", task_queue="orders")
        while not (await bad.fetch_history()).events[3:]:
            await asyncio.sleep(0.1)

        with contextlib.suppress(TemporalError):
            await client.start_workflow(Order.run, True, id="bad", task_queue="orders")
        with contextlib.suppress(TemporalError):
            await client.get_workflow_handle("missing").describe()
        await bad.terminate()


def scrape(address):
    """For each metric, the values of each label."""
    metrics = collections.defaultdict(lambda: collections.defaultdict(set))
    text = wire.over_http(address, "GET", "/metrics")[2]
    for name, labels in re.findall(r"^(\w+)\{(.*)\} ", text if isinstance(text, str) else text.decode(), re.MULTILINE):
        labels = dict(re.findall(r'(\w+)="([^"]*)"', labels))
        if labels.get("namespace", "default") == "default" and not INTERNAL.match(name):
            for label, value in labels.items():
                metrics[name][label].add(value)
    return metrics


def metrics_of(name, *program):
    port, metrics_port = free_ports(1), free_ports(1)
    with servers.Server(name, servers.local_addresses(port, 1)) as server:
        server.start(*program, "--headless", f"--port={port}", f"--metrics-port={metrics_port}")
        asyncio.run(asyncio.wait_for(workload(server.addresses[0]), WAIT_SECONDS_MAX))

        address = f"127.0.0.1:{metrics_port}"
        until(lambda: {*EXPECTED, "workflow_terminate"} - scrape(address).keys(), set(), "the metrics")
        return scrape(address)


def test_labels(everlog):
    logging.getLogger("temporalio").setLevel(logging.ERROR)
    theirs = metrics_of("temporal", servers.temporal_cli(), "server", "start-dev")
    ours = metrics_of("everlog", everlog, "dev", *(f"--{it}-port={free_ports(1)}" for it in ("http", "peer")))

    differences = []
    shared = sorted(theirs.keys() & ours.keys())
    for name in shared:
        for label, values in theirs[name].items():
            own = ours[name].get(label)
            if own is None or (label in COMPARED and not own <= values):
                differences.append(f"{name}, {label}: {own} instead of {sorted(values)[:8]}")

    show(f"{len(shared)} metrics were compared")
    assert not differences, "\n".join(differences)
