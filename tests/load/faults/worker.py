"""A worker of the official Python SDK, with default options. `../src/faults.rs` has the same workflow.

Usage: worker.py ADDRESS QUEUE.
"""

import asyncio
import sys
import time
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.worker import Worker


@activity.defn
async def square(number: int, millis: int) -> int:
    info = activity.info()
    print(f"{time.time():.3f} {info.workflow_id} begins step {number}, attempt {info.attempt}", flush=True)
    await asyncio.sleep(millis / 1000)
    return number * number


@workflow.defn(name="squares", sandboxed=False)
class Squares:
    def __init__(self) -> None:
        self.is_stopped = False

    @workflow.run
    async def run(self, millis: int, queue: str) -> list[int]:
        results = []
        while not self.is_stopped:
            step = workflow.execute_activity(
                square, args=[len(results), millis], task_queue=queue, start_to_close_timeout=timedelta(hours=1)
            )
            results.append(await step)
        return results

    @workflow.signal
    def stop(self, _reason: str) -> None:
        self.is_stopped = True


async def main(address: str, queue: str) -> None:
    await Worker(await Client.connect(address), task_queue=queue, workflows=[Squares], activities=[square]).run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
