"""The SDK's test environments, with the server under test as their server binary."""

import asyncio
import os
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.api.testservice.v1 import SleepUntilRequest, UnlockTimeSkippingRequest
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.testing import WorkflowEnvironment
from temporalio.worker import Worker

from ..case import case, equal

# Unset if the server under test was already running.
BINARY = os.environ.get("EVERLOG")
MONTH = timedelta(days=30)
SOON = timedelta(seconds=20)
CUSTOMER = SearchAttributeKey.for_keyword("Customer")


@activity.defn
async def charge(month: int) -> int:
    return month


@workflow.defn
class Subscription:
    @workflow.run
    async def run(self, months: int) -> list[int]:
        charged = []
        for month in range(months):
            charged.append(await workflow.execute_activity(charge, month, start_to_close_timeout=SOON))
            await asyncio.sleep(MONTH.total_seconds())
        return charged


def worker(environment, env):
    return Worker(environment.client, task_queue=env.queue, workflows=[Subscription], activities=[charge])


async def time_skipping(env):
    """A year of subscriptions passes at once, and time stands still while no client waits for a result."""
    environment = await WorkflowEnvironment.start_time_skipping(test_server_existing_path=BINARY)
    async with environment, worker(environment, env):
        begun = await environment.get_current_time()
        result = await environment.client.execute_workflow(
            Subscription.run, 12, id=env.id(), task_queue=env.queue
        )
        equal(result, list(range(12)))
        passed = await environment.get_current_time() - begun
        assert 12 * MONTH <= passed < 13 * MONTH, passed
        await environment.sleep(MONTH)
        assert await environment.get_current_time() - begun >= 13 * MONTH
        await environment.client.test_service.unlock_time_skipping(UnlockTimeSkippingRequest())
        await environment.client.test_service.sleep_until(SleepUntilRequest(timestamp=begun + 15 * MONTH))
        assert await environment.get_current_time() - begun >= 15 * MONTH


async def time_of_each_workflow(env):
    """Per-workflow time skipping, on a server whose own clock runs normally."""
    key = "frontend.WorkflowTimeSkippingEnabled=true"
    environment = await WorkflowEnvironment.start_time_skipping_v2(
        dev_server_existing_path=BINARY, dev_server_extra_args=["--dynamic-config-value", key]
    )
    async with environment, worker(environment, env):
        started = {"task_queue": env.queue}
        result = await environment.client.execute_workflow(Subscription.run, 12, id=env.id("a"), **started)
        equal(result, list(range(12)))
        with environment.with_time_skipping_disabled():
            handle = await environment.client.start_workflow(Subscription.run, 3, id=env.id("b"), **started)
        begun = await environment.get_current_time(handle)
        equal(await environment.fast_forward(handle, 1.5 * MONTH), True)
        passed = await environment.get_current_time(handle) - begun
        assert 1.5 * MONTH <= passed < 2 * MONTH, passed
        try:
            equal(await environment.fast_forward(handle, 12 * MONTH), False)
        except Exception as error:
            # The newest SDK raises an error for an interrupted fast-forward.
            equal(type(error).__name__, "FastForwardInterruptedError")
        equal(await handle.result(), list(range(3)))


async def development_server(env):
    """A server with a namespace and a search attribute of its own."""
    environment = await WorkflowEnvironment.start_local(
        dev_server_existing_path=BINARY, namespace="shop", search_attributes=[CUSTOMER]
    )
    async with environment, worker(environment, env):
        attributes = TypedSearchAttributes([SearchAttributePair(CUSTOMER, "Ada")])
        result = await environment.client.execute_workflow(
            Subscription.run, 0, id=env.id(), task_queue=env.queue, search_attributes=attributes
        )
        equal(result, [])


if BINARY:
    case(time_skipping, worker=False)
    case(time_of_each_workflow, worker=False)
    case(development_server, worker=False)
