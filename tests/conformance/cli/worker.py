"""The worker for the CLI's workflows: `python -m cli.worker ADDRESS QUEUE`.

It has one workflow, which supports everything that the scenarios exercise, and a Nexus service.
"""

import asyncio
import logging
import sys
from datetime import timedelta

import nexusrpc.handler
from temporalio import activity, nexus, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.converter import DataConverter, DefaultFailureConverter
from temporalio.exceptions import ApplicationError
from temporalio.runtime import LoggingConfig, Runtime, TelemetryConfig, TelemetryFilter
from temporalio.worker import Worker

IDENTITY = "cli-worker"
# The recordings contain it, in Base64. The SDK's default is a digest of all loaded modules, so it varies by machine.
BUILD_ID = "9584489686500dbe5f3cf0107b5e6ab7"
SOON = timedelta(seconds=30)


@activity.defn
async def shout(word: str) -> str:
    return word.upper()


@activity.defn
async def later() -> str:
    """It is completed asynchronously."""
    activity.raise_complete_async()


@workflow.defn
class Box:
    """Collects signals; completes when it is signalled to, or at once if it is given a word.

    With the word `stay` it also ignores cancellation until it is signalled to complete.
    """

    def __init__(self) -> None:
        self.items: list[str] = []
        self.done = False

    @workflow.run
    async def run(self, word: str = "") -> list[str]:
        if word == "fail":
            raise ApplicationError("as you wish", type="Wish", non_retryable=True)
        if word == "elsewhere":
            self.items.append(
                await workflow.execute_activity(
                    "anything",
                    activity_id="elsewhere",
                    task_queue="nobody-polls-this-queue",
                    start_to_close_timeout=SOON,
                    result_type=str,
                )
            )
            return self.items
        if word == "later":
            self.items.append(
                await workflow.execute_activity(
                    later,
                    activity_id="later",
                    start_to_close_timeout=SOON,
                    retry_policy=RetryPolicy(maximum_attempts=1),
                )
            )
            return self.items
        if word and word != "stay":
            self.items.append(await workflow.execute_activity(shout, word, start_to_close_timeout=SOON))
            return self.items
        try:
            await workflow.wait_condition(lambda: self.done)
        except asyncio.CancelledError:
            if word == "stay":
                await workflow.wait_condition(lambda: self.done)
            raise
        return self.items

    @workflow.signal
    def put(self, item: str) -> None:
        self.items.append(item)

    @workflow.signal
    def finish(self) -> None:
        self.done = True

    @workflow.update
    def add(self, item: str) -> int:
        self.items.append(item)
        return len(self.items)

    @add.validator
    def check(self, item: str) -> None:
        if not item:
            raise ApplicationError("nothing to add", type="Empty")

    @workflow.update
    async def wait_until_done(self) -> str:
        await workflow.wait_condition(lambda: len(self.items) > 1)
        return "done waiting"

    @workflow.query
    def count(self) -> int:
        return len(self.items)


@nexusrpc.handler.service_handler(name="desk")
class Desk:
    @nexusrpc.handler.sync_operation
    async def shout(self, _: nexusrpc.handler.StartOperationContext, word: str) -> str:
        return word.upper()

    @nexus.workflow_run_operation
    async def box(self, ctx: nexus.WorkflowRunOperationContext, name: str) -> nexus.WorkflowHandle[list[str]]:
        """Starts a `Box` workflow with this name, which completes on a signal."""
        return await ctx.start_workflow(Box.run, "stay", id=name)


class ConstantStackTraces(DefaultFailureConverter):
    """Replaces stack traces, whose paths and line numbers would tie the recorded transcripts to one machine."""

    def to_failure(self, exception, payload_converter, failure):
        super().to_failure(exception, payload_converter, failure)
        if failure.stack_trace:
            failure.stack_trace = "first frame\nsecond frame"


async def main():
    address, queue = sys.argv[1:3]
    logging.disable(logging.CRITICAL)
    quiet = LoggingConfig(filter=TelemetryFilter(core_level="ERROR", other_level="ERROR"))
    telemetry = TelemetryConfig(logging=quiet)
    Runtime.set_default(Runtime(telemetry=telemetry, worker_heartbeat_interval=timedelta(seconds=1)))
    converter = DataConverter(failure_converter_class=ConstantStackTraces)
    client = await Client.connect(address, identity=IDENTITY, data_converter=converter)
    # Eager execution would make histories depend on timing.
    worker = Worker(
        client,
        task_queue=queue,
        workflows=[Box],
        activities=[shout, later],
        nexus_service_handlers=[Desk()],
        identity=IDENTITY,
        build_id=BUILD_ID,
        disable_eager_activity_execution=True,
    )
    await worker.run()


if __name__ == "__main__":
    asyncio.run(main())
