"""Workflows that become idle in different states, and end with a known result after the signal `go`."""

import asyncio
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ApplicationError

MINUTE = timedelta(minutes=1)


class Activities:
    """One instance for each server's worker."""

    def __init__(self, is_moved):
        self.is_moved, self.doubled = is_moved, []

    @activity.defn
    async def double(self, number: int) -> int:
        self.doubled.append(number)
        return 2 * number

    @activity.defn
    async def resume(self, number: int) -> int:
        """Fails before the migration; afterwards it needs its heartbeat details and attempt count."""
        if not self.is_moved:
            activity.heartbeat(number)
            raise ApplicationError("not here")
        return activity.info().heartbeat_details[0] if activity.info().attempt > 1 else -1

    @activity.defn
    async def hand_over(self) -> int:
        """Its only attempt is completed asynchronously."""
        activity.raise_complete_async()


@workflow.defn(sandboxed=False)
class Mover:
    def __init__(self):
        self.is_told, self.added = False, 0

    @workflow.signal
    def go(self):
        self.is_told = True

    @workflow.signal
    def ignore(self, _ballast: bytes):
        pass

    @workflow.update
    async def add(self, number: int) -> int:
        await workflow.wait_condition(lambda: self.is_told)
        self.added += number
        return self.added

    @workflow.run
    async def run(self, kind: str, number: int) -> int:
        """Three times the number, whatever the kind."""
        if kind == "chain":
            workflow.continue_as_new(args=["signal", number])
        doubled = await workflow.execute_activity("double", number, start_to_close_timeout=MINUTE)
        rest, own_id = number, workflow.info().workflow_id
        if kind == "parent":
            child = workflow.execute_child_workflow(Mover.run, args=["signal", -number], id=f"{own_id}-child")
            return doubled - await child // 3
        if kind == "retry":
            policy = RetryPolicy(timedelta(seconds=3), backoff_coefficient=1)
            # An attempt that the old worker's last poll has taken has to time out.
            options = {"retry_policy": policy, "start_to_close_timeout": timedelta(seconds=5)}
            rest = await workflow.execute_activity("resume", number, **options)
        if kind == "held":
            once = {"retry_policy": RetryPolicy(maximum_attempts=1), "start_to_close_timeout": 60 * MINUTE}
            rest = await workflow.execute_activity("hand_over", activity_id="held", **once)
        timer = asyncio.create_task(asyncio.sleep(3 if kind == "timer" else 3600))
        if kind != "closed":
            await workflow.wait_condition(lambda: self.is_told and workflow.all_handlers_finished())
        if kind == "timer":
            await timer
        return doubled + (self.added if kind == "update" else rest)
