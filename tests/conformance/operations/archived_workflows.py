"""A workflow whose history has several pages in the archive."""

import datetime
import os

from temporalio import activity, workflow


@activity.defn
async def scan(size: int) -> bytes:
    return os.urandom(size)


@workflow.defn(sandboxed=False)
class Invoice:
    @workflow.run
    async def run(self, sizes: list[int]) -> int:
        timeout = datetime.timedelta(seconds=30)
        return sum([len(await workflow.execute_activity(scan, it, start_to_close_timeout=timeout)) for it in sizes])
