"""The activities and the client of the workflow in `python.rs`, which runs this script."""

import asyncio
import os
import sys
import uuid

from temporalio import activity
from temporalio.client import Client, WorkflowFailureError
from temporalio.exceptions import ApplicationError
from temporalio.worker import Worker


@activity.defn
async def price(item: str, count: int) -> int | None:
    if item == "gold":
        raise ApplicationError("no such item", type="Unknown", non_retryable=True)
    return None if item == "water" else 250 * count


@activity.defn
async def currency() -> str:
    return "EUR"


@activity.defn
async def render(text: str) -> bytes:
    return text.encode()


async def main():
    client = await Client.connect(sys.argv[1].split(",")[0].removeprefix("http://"))
    async with Worker(client, task_queue="python", activities=[price, currency, render]):
        for order in (["tea", 2], ["water", 1], ["gold", 1], ["tea", 500]):
            handle = await client.start_workflow("Quote", args=order, id=str(uuid.uuid4()), task_queue="quotes")
            await handle.execute_update("setDiscount", 10)
            subject = await handle.query("subject")
            await handle.signal("go")
            try:
                print(f"{subject}: {await handle.result()}")
            except WorkflowFailureError as error:
                print(f"{subject}: {error.cause.type}")


asyncio.run(main())

# The SDK's threads can crash the interpreter while it finalizes.
sys.stdout.flush()
os._exit(0)
