"""The other half of `python_streams.rs`, which runs this script. It ends when its input is closed."""

import asyncio
import os
import sys
import uuid
from dataclasses import dataclass
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.contrib.workflow_streams import WorkflowStream, WorkflowStreamClient, WorkflowStreamState
from temporalio.worker import UnsandboxedWorkflowRunner, Worker


@dataclass
class Line:
    text: str


@activity.defn
async def python_verse() -> None:
    async with WorkflowStreamClient.from_within_activity() as stream:
        stream.topic("lines", type=Line).publish(Line("Python verse"))


@workflow.defn
class PythonPoem:
    @workflow.init
    def __init__(self, stanza: int, state: WorkflowStreamState | None) -> None:
        self.stream = WorkflowStream(prior_state=state)

    @workflow.run
    async def run(self, stanza: int, state: WorkflowStreamState | None) -> None:
        self.stream.topic("lines", type=Line).publish(Line(f"Python {stanza}"))
        timeout = timedelta(seconds=30)
        await workflow.execute_activity("rust_verse", task_queue="rust-poems", start_to_close_timeout=timeout)
        if stanza < 2:
            await self.stream.continue_as_new(lambda state: [stanza + 1, state])
        self.stream.detach_pollers()
        await workflow.wait_condition(workflow.all_handlers_finished)


async def main():
    client = await Client.connect(sys.argv[1].split(",")[0].removeprefix("http://"))
    # The sandbox would import this script again, but it is not a file.
    code = dict(workflows=[PythonPoem], activities=[python_verse], workflow_runner=UnsandboxedWorkflowRunner())
    async with Worker(client, task_queue="python-poems", **code):
        handle = await client.start_workflow("RustPoem", 1, id=str(uuid.uuid4()), task_queue="rust-poems")
        lines = WorkflowStreamClient.create(client, handle.id).subscribe("lines", result_type=Line)
        print("Python read:", ", ".join([f"{line.offset} {line.data.text}" async for line in lines]), flush=True)
        await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())

# The SDK's threads can crash the interpreter while it finalizes.
os._exit(0)
