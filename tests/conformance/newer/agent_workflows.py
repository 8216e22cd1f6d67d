"""An agent that streams tokens without continuing as new, and one with a long history."""

from temporalio import workflow
from temporalio.contrib.workflow_streams import WorkflowStream


@workflow.defn(sandboxed=False)
class Agent:
    @workflow.init
    def __init__(self):
        self.stream = WorkflowStream(None)

    @workflow.signal
    def say(self, token: int):
        self.stream.topic("tokens").publish(token)

    @workflow.run
    async def run(self):
        await workflow.wait_condition(lambda: False)


@workflow.defn(sandboxed=False)
class Conversation:
    def __init__(self):
        self.messages, self.has_ended = 0, False

    @workflow.update
    def message(self, _text: bytes, events: int):
        self.messages += 1
        for event in range(events):
            workflow.upsert_memo({"event": event})

    @workflow.signal
    def end(self):
        self.has_ended = True

    @workflow.run
    async def run(self) -> int:
        await workflow.wait_condition(lambda: self.has_ended)
        return self.messages
