"""A worker on Temporal's Rust core caches only recorded events.

It skips the events whose ids it has seen, so it would miss a signal that takes the id of an unrecorded event. The
server recognizes such a worker's read of a history by the shape of the request, and only a real SDK shows that shape.
"""

import asyncio
import concurrent.futures
import contextlib
import datetime
import threading

import grpc
import pytest
from harness.cluster import WAIT_SECONDS_MAX
from sdk.case import until
from temporalio import workflow
from temporalio.api.enums.v1 import EventType
from temporalio.api.workflowservice.v1 import (
    GetWorkflowExecutionHistoryResponse,
    PollWorkflowTaskQueueResponse,
)
from temporalio.client import Client
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

PROXY_THREADS = 32
TASK_SCHEDULED = EventType.EVENT_TYPE_WORKFLOW_TASK_SCHEDULED
TASK_COMPLETED = EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED


@workflow.defn
class Inbox:
    def __init__(self) -> None:
        self.received = []

    @workflow.run
    async def run(self, continues: bool) -> list[str]:
        if continues:
            workflow.continue_as_new(False)
        await workflow.wait_condition(lambda: "last" in self.received)
        return self.received

    @workflow.signal
    def put(self, message: str) -> None:
        self.received.append(message)

    @workflow.query
    def messages(self) -> list[str]:
        return self.received


class Proxy(grpc.GenericRpcHandler):
    """Holds back a worker's reads of histories until `may_read`, and can lose the tasks that carry an update."""

    def __init__(self, channel):
        self.channel = channel
        self.has_asked = threading.Event()
        self.may_read = threading.Event()
        self.events_read = []
        self.loses_updates = True

    def service(self, call):
        def answer(request, context):
            is_read = call.method.endswith("/GetWorkflowExecutionHistory")
            if is_read:
                self.has_asked.set()
                self.may_read.wait(WAIT_SECONDS_MAX)

            response = self.forward(call, request, context)
            if is_read:
                self.events_read = GetWorkflowExecutionHistoryResponse.FromString(response).history.events
            is_poll = call.method.endswith("/PollWorkflowTaskQueue")
            if is_poll and self.loses_updates and PollWorkflowTaskQueueResponse.FromString(response).messages:
                return b""
            return response

        return grpc.unary_unary_rpc_method_handler(answer)

    def forward(self, call, request, context):
        method = self.channel.unary_unary(call.method)
        forwarded = method.future(request, timeout=WAIT_SECONDS_MAX, metadata=call.invocation_metadata)
        context.add_callback(forwarded.cancel)
        try:
            return forwarded.result()
        except grpc.FutureCancelledError:
            return b""
        except grpc.RpcError as error:
            context.abort(error.code(), error.details())


@contextlib.contextmanager
def proxy_of(address):
    with grpc.insecure_channel(address) as channel:
        proxy = Proxy(channel)
        server = grpc.server(concurrent.futures.ThreadPoolExecutor(PROXY_THREADS), [proxy])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield proxy, f"127.0.0.1:{port}"
        finally:
            server.stop(None)


async def until_last_event(handle, event_type):
    async def has_arrived():
        history = await handle.fetch_history()
        return history.events[-1].event_type == event_type

    await until(has_arrived, f"{EventType.Name(event_type)} in {handle.id}", WAIT_SECONDS_MAX)


@pytest.mark.parametrize("origin", ["start", "continue-as-new", "reset"])
def test_a_query_after_a_cache_miss_hides_no_signal(t, origin):
    async def run(proxy):
        client = await Client.connect(t.connection.addresses[1])
        await client.start_workflow(Inbox.run, origin == "continue-as-new", id=t.id, task_queue=t.id)
        handle = client.get_workflow_handle(t.id)
        await until_last_event(handle, TASK_COMPLETED)
        if origin == "reset":
            fields = {"workflow_task_finish_event_id": 4, "request_id": t.id}
            t.quiet("ResetWorkflowExecution", workflow_execution={"workflow_id": t.id}, **fields)
            await until_last_event(handle, TASK_COMPLETED)

        # Another run evicts this one, so the worker has to read the history for the query.
        other = await client.start_workflow(Inbox.run, False, id=t.other("other"), task_queue=t.id)
        await until_last_event(other, TASK_COMPLETED)
        query = asyncio.create_task(handle.query(Inbox.messages))
        assert await asyncio.to_thread(proxy.has_asked.wait, WAIT_SECONDS_MAX)

        # An update schedules a speculative task. A client sees its event, and the worker must not.
        t.update()
        await until_last_event(handle, TASK_SCHEDULED)
        proxy.may_read.set()
        assert await query == []
        assert proxy.events_read[-1].event_type == TASK_COMPLETED

        # The next leader knows nothing of that task, and gives its id to a signal. It may still deliver the update.
        t.restart()
        proxy.loses_updates = False
        for message in "first", "last":
            await handle.signal(Inbox.put, message)
        assert await handle.result() == ["first", "last"]

    async def with_worker(proxy, address):
        worker = Worker(
            await Client.connect(address),
            task_queue=t.id,
            workflows=[Inbox],
            workflow_runner=UnsandboxedWorkflowRunner(),
            max_cached_workflows=1,
            sticky_queue_schedule_to_start_timeout=datetime.timedelta(seconds=WAIT_SECONDS_MAX),
        )
        async with worker:
            await asyncio.wait_for(run(proxy), 2 * WAIT_SECONDS_MAX)

    with proxy_of(t.connection.addresses[0]) as (proxy, address):
        asyncio.run(with_worker(proxy, address))
