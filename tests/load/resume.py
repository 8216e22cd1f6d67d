#!/usr/bin/env python3
"""Resumes the workflows of `cargo x bench --aged` with a new worker of the official Python SDK, from a cold disk.

Usage: resume.py ADDRESS WORKFLOWS DIRECTORY. The last line of its output is the result, as JSON.
"""

import asyncio
import contextlib
import json
import os
import pathlib
import statistics
import sys
import time
from datetime import timedelta

CONFORMANCE = pathlib.Path(__file__).resolve().parent.parent / "conformance"
sys.dont_write_bytecode = True
sys.path.insert(0, str(CONFORMANCE))

from harness import environment  # noqa: E402

PYTHON = environment.ensure(CONFORMANCE / "requirements.txt")
if sys.executable != PYTHON:
    os.execv(PYTHON, [PYTHON, *sys.argv])

from temporalio import workflow  # noqa: E402
from temporalio.api.enums.v1 import TimeoutType  # noqa: E402
from temporalio.api.workflowservice.v1 import GetWorkflowExecutionHistoryReverseRequest  # noqa: E402
from temporalio.client import Client  # noqa: E402
from temporalio.worker import UnsandboxedWorkflowRunner, Worker  # noqa: E402

# The histories whose read is timed alone.
SAMPLES = 5
# A replay takes over a second of Python's one core, so more tasks at once would only time out in the worker.
TASKS_AT_ONCE = 2

resumed = set()


@workflow.defn(name="account")
class Account:
    def __init__(self):
        self.entries = asyncio.Queue()

    @workflow.run
    async def run(self, _number: int):
        while True:
            entry = await self.entries.get()
            await workflow.execute_activity("echo", entry, start_to_close_timeout=timedelta(minutes=1))

    @workflow.signal
    def entry(self, text: str):
        self.entries.put_nowait(text)

    @workflow.signal
    def resume(self):
        resumed.add(workflow.info().workflow_id)


def evict(directory):
    """Drops the files from the page cache. The node may delete files and directories meanwhile."""
    os.sync()
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError), open(os.path.join(parent, name), "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def read_seconds(handle, directory):
    evict(directory)
    began = time.monotonic()
    await handle.fetch_history()
    return time.monotonic() - began


async def timeouts(client, handle):
    """The timeouts of started tasks among the last events."""
    request = GetWorkflowExecutionHistoryReverseRequest(
        namespace=client.namespace, execution={"workflow_id": handle.id}, maximum_page_size=10
    )
    events = (await client.workflow_service.get_workflow_execution_history_reverse(request)).history.events
    kinds = [event.workflow_task_timed_out_event_attributes.timeout_type for event in events]
    return kinds.count(TimeoutType.TIMEOUT_TYPE_START_TO_CLOSE)


async def main(address, workflows, directory):
    client = await Client.connect(address)
    handles = [client.get_workflow_handle(f"account-{number}") for number in range(int(workflows))]
    reads = [await read_seconds(handle, directory) for handle in handles[:: max(1, len(handles) // SAMPLES)]]

    worker = Worker(
        client,
        task_queue="accounts",
        workflows=[Account],
        workflow_runner=UnsandboxedWorkflowRunner(),
        max_cached_workflows=0,
        max_concurrent_workflow_tasks=TASKS_AT_ONCE,
    )
    evict(directory)
    began = time.monotonic()
    async with worker:
        for handle in handles:
            await handle.signal("resume")
        while len(resumed) < len(handles):
            await asyncio.sleep(0.01)
        seconds = time.monotonic() - began

    timed_out = sum([await timeouts(client, handle) for handle in handles])
    print(json.dumps({"seconds": seconds, "timeouts": timed_out, "history_ms": 1000 * statistics.median(reads)}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
