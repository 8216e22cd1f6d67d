"""Workflow pause, as seen by SDK workers and clients."""

import asyncio
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import EventType, PendingActivityState, WorkflowExecutionStatus
from temporalio.api.query.v1 import WorkflowQuery
from temporalio.api.workflowservice.v1 import (
    DescribeWorkflowExecutionRequest,
    PauseWorkflowExecutionRequest,
    QueryWorkflowRequest,
    UnpauseWorkflowExecutionRequest,
)

from ..case import case, equal, until

SOON = timedelta(seconds=30)
PAUSED = WorkflowExecutionStatus.WORKFLOW_EXECUTION_STATUS_PAUSED
STARTED = PendingActivityState.PENDING_ACTIVITY_STATE_STARTED
EVENTS_OF_TWO_STEPS = 16
# Longer than any step of a running workflow takes.
A_WHILE_SECONDS = 1


@activity.defn
async def count(number: int) -> int:
    return number + 1


@workflow.defn
class Counts:
    """Counts until it is signalled to stop, by activities or by timers."""

    def __init__(self) -> None:
        self.counted = 0
        self.stopped = False

    @workflow.run
    async def run(self, by_activities: bool) -> int:
        while not self.stopped:
            if by_activities:
                self.counted = await workflow.execute_activity(count, self.counted, start_to_close_timeout=SOON)
            else:
                await workflow.sleep(0.02)
                self.counted += 1
        return self.counted

    @workflow.signal
    def stop(self) -> None:
        self.stopped = True

    @workflow.query
    def so_far(self) -> int:
        return self.counted


async def pause(env, handle):
    request = PauseWorkflowExecutionRequest(namespace="default", workflow_id=handle.id, reason="lunch")
    await env.client.workflow_service.pause_workflow_execution(request)


async def unpause(env, handle):
    request = UnpauseWorkflowExecutionRequest(namespace="default", workflow_id=handle.id)
    await env.client.workflow_service.unpause_workflow_execution(request)


async def has_counted(env, handle):
    """Sends no query: the SDK drops a task that arrives together with one while it evicts the run."""

    async def some():
        return await history_length(env, handle) > EVENTS_OF_TWO_STEPS

    await until(some, "some progress")


async def has_come_to_rest(env, handle):
    """Waits for the work that was in flight at the pause to finish: a task, an activity, a timer."""

    async def rests():
        state = await described(env, handle)
        works = state.HasField("pending_workflow_task") or any(it.state == STARTED for it in state.pending_activities)
        kinds = [event.event_type for event in (await handle.fetch_history()).events]
        sleeps = kinds.count(EventType.EVENT_TYPE_TIMER_STARTED) > kinds.count(EventType.EVENT_TYPE_TIMER_FIRED)
        return not works and not sleeps

    await until(rests, "the end of what was on its way")


async def described(env, handle):
    """The raw status: this SDK does not know it yet."""
    execution = WorkflowExecution(workflow_id=handle.id)
    request = DescribeWorkflowExecutionRequest(namespace="default", execution=execution)
    return await env.client.workflow_service.describe_workflow_execution(request)


async def queried(env, handle):
    """The raw query response, which has the workflow status if the query is rejected."""
    execution, query = WorkflowExecution(workflow_id=handle.id), WorkflowQuery(query_type="so_far")
    request = QueryWorkflowRequest(namespace="default", execution=execution, query=query)
    return await env.client.workflow_service.query_workflow(request)


async def history_length(env, handle):
    return (await described(env, handle)).workflow_execution_info.history_length


async def holds_still(env, by_activities):
    async with env.worker([Counts], [count]):
        handle = await env.start(Counts.run, by_activities)
        await has_counted(env, handle)
        await pause(env, handle)
        equal((await described(env, handle)).workflow_extended_info.pause_info.reason, "lunch")
        await has_come_to_rest(env, handle)
        length = await history_length(env, handle)
        equal((await queried(env, handle)).query_rejected.status, PAUSED)
        await asyncio.sleep(A_WHILE_SECONDS)
        equal(await history_length(env, handle), length)
        await handle.signal(Counts.stop)
        await asyncio.sleep(A_WHILE_SECONDS)
        equal(await history_length(env, handle), length + 1)
        await unpause(env, handle)
        equal(await handle.result() > 1, True)


@case
async def paused_among_activities(env):
    """A paused workflow makes no progress; after the unpause it receives the signals sent meanwhile, and completes."""
    await holds_still(env, True)


@case
async def paused_among_timers(env):
    """A pending timer fires during the pause, but the workflow makes no progress."""
    await holds_still(env, False)
