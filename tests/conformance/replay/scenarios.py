"""The programs, and their clients.

A program is a list of steps that transform a number, initially 1. Each SDK has one workflow that interprets such lists,
each step with that SDK's own API. Most programs end with an activity, so the history shows the number.
"""

import asyncio

from temporalio import client as sdk
from temporalio.api.enums.v1 import PendingActivityState
from temporalio.common import WorkflowIDConflictPolicy

# Steps, and the result or the error. A word with a colon says how the program is started.
SCENARIOS = {
    "sleep call": 2,
    "sleeps call": 5,
    "call call": 3,
    "calls call": 10,
    "window call": 28,
    "call_retried call": 3,
    "call_failing call": 12,
    "call_unserved call": 12,
    "call_urgent call": 3,
    "call_left_open call": 41,
    "call_in_time call": 3,
    "call_too_late call": 12,
    "call_and_sleep call": 3,
    "protobuf call": 5,
    "local call": 3,
    "locals call": 10,
    "local_retried call": 3,
    "local_failing call": 12,
    "patch call": 3,
    "patch_deprecated call": 2,
    "attribute call": 3,
    "memo call": 3,
    "child call": 3,
    "children call": 6,
    "child_failing call": 12,
    "child_continued call": 4,
    "child_signalled call": 7,
    "child_cancelled call": 12,
    "child_abandon call": 2,
    "child_request_cancel call": 2,
    "child_terminate call": 2,
    "signal_nobody call": 12,
    "nexus call": 3,
    "nexus_workflow call": 3,
    "nexus_failing call": 12,
    "signal call": 7,
    "signal_in_time call": 7,
    "signal_never call": 12,
    "update call": 7,
    "update_rejected call": 7,
    "update_slow call": 7,
    "update_failing call": 2,
    "call continue local continue call": 4,
    "call fail": "ApplicationError",
    "call cancelled": "CancelledError",
    "cancelled_call": "CancelledError",
    "cancelled_cleanly": "CancelledError",
    # Cancellations in the last task.
    "call_in_time": 2,
    "call_too_late": 11,
    "signal_in_time continue call": 7,
    # Each kind of command has its own sequence numbers.
    "sleep call local child sleep nexus local call_in_time sleep call": 8,
    "patch local patch_deprecated attribute memo sleep patch call": 7,
    "update signal update_slow signal_in_time call": 22,
    "with_signal: signal call": 7,
    "with_update: update call": 7,
    "by_schedule: call": 2,
}
PAUSE_SECONDS = 0.2


async def play(client, scenario, name, queue, endpoint):
    """Starts a program, does what its steps wait for, and returns its result or the name of its error."""
    how, _, steps = scenario.rpartition(": ")
    steps = steps.split()
    handle = await start(client, how, {"id": name, "endpoint": endpoint, "steps": steps, "value": 1}, queue)
    for at, step in enumerate([] if how else steps):
        if step in ANSWERS:
            while await handle.query("state") != len(steps) - at:
                await asyncio.sleep(PAUSE_SECONDS)
            await ANSWERS[step](client, handle)
    try:
        return await handle.result()
    except sdk.WorkflowFailureError as error:
        return type(error.cause).__name__


async def start(client, how, program, queue):
    place = {"id": program["id"], "task_queue": queue}
    if how == "with_update":
        begin = sdk.WithStartWorkflowOperation(
            "program", program, id_conflict_policy=WorkflowIDConflictPolicy.FAIL, **place
        )
        assert await client.execute_update_with_start_workflow("add", 5, start_workflow_operation=begin) == 5
        return await begin.workflow_handle()
    if how == "by_schedule":
        schedule = sdk.Schedule(sdk.ScheduleActionStartWorkflow("program", program, **place), sdk.ScheduleSpec())
        schedule = await client.create_schedule(program["id"], schedule, trigger_immediately=True)
        while not (actions := (await schedule.describe()).info.recent_actions):
            await asyncio.sleep(PAUSE_SECONDS)
        await schedule.delete()
        return client.get_workflow_handle(actions[0].action.workflow_id)
    signal = {"start_signal": "inbox", "start_signal_args": [5]} if how == "with_signal" else {}
    return await client.start_workflow("program", program, **place, **signal)


def updates(*asked):
    """Sends each number, and expects its answer; `None` is a failure."""

    async def send(_, handle):
        for more, expected in asked:
            try:
                answer = await handle.execute_update("add", more)
            except sdk.WorkflowUpdateFailedError:
                answer = None
            assert answer == expected, f"the update with {more} is answered with {answer}"

    return send


async def running_activity(handle) -> str:
    while True:
        for pending in (await handle.describe()).raw_description.pending_activities:
            if pending.state == PendingActivityState.PENDING_ACTIVITY_STATE_STARTED:
                return pending.activity_id
        await asyncio.sleep(PAUSE_SECONDS)


async def complete(client, handle):
    left = await running_activity(handle)
    await client.get_async_activity_handle(workflow_id=handle.id, run_id=None, activity_id=left).complete(40)


async def cancel_running(_, handle):
    await running_activity(handle)
    await handle.cancel()


ANSWERS = {
    **dict.fromkeys(("signal", "signal_in_time"), lambda _, handle: handle.signal("inbox", 5)),
    **dict.fromkeys(("cancelled", "cancelled_cleanly"), lambda _, handle: handle.cancel()),
    "cancelled_call": cancel_running,
    "call_left_open": complete,
    "update": updates((5, 5)),
    "update_rejected": updates((-1, None), (5, 5)),
    "update_slow": updates((4, 5)),
    "update_failing": updates((0, None)),
}
