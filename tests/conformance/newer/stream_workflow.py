"""A workflow that publishes each number that it is sent."""

from temporalio import workflow
from temporalio.contrib.workflow_streams import WorkflowStream, WorkflowStreamState

ITEMS_PER_RUN = 4


@workflow.defn(sandboxed=False)
class Feed:
    @workflow.init
    def __init__(self, state: WorkflowStreamState | None):
        self.stream = WorkflowStream(state)
        self.published = 0

    @workflow.signal
    def publish(self, number: int):
        self.stream.topic("numbers").publish(number)
        self.published += 1

    @workflow.run
    async def run(self, state: WorkflowStreamState | None):
        await workflow.wait_condition(lambda: self.published >= ITEMS_PER_RUN)
        await self.stream.continue_as_new(lambda state: [state])
