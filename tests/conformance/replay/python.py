"""The official Python SDK's side of the cross-replay; `test_replay.py` has the command line."""

import asyncio
import dataclasses
import json
import logging
import os
import pathlib
import sys
from datetime import timedelta

from temporalio import activity, common, converter, workflow
from temporalio.api.common.v1 import Payload, WorkflowType
from temporalio.client import Client, WorkflowHistory
from temporalio.exceptions import ActivityError, ApplicationError, FailureError
from temporalio.worker import Replayer, UnsandboxedWorkflowRunner, Worker, WorkerDeploymentConfig

SHORT, SOON, LONG = timedelta(milliseconds=100), timedelta(seconds=20), timedelta(hours=1)
# An update with this number calls an activity before it answers.
SLOW_UPDATE = 4
NUMBER = common.SearchAttributeKey.for_int("CustomIntField")


class Reversed(converter.PayloadCodec):
    """A payload codec that reverses the bytes."""

    async def encode(self, payloads):
        return [Payload(metadata={**each.metadata, "reversed": b"yes"}, data=each.data[::-1]) for each in payloads]

    async def decode(self, payloads):
        def plain(payload):
            metadata = dict(payload.metadata)
            return Payload(metadata=metadata, data=payload.data[::-1]) if metadata.pop("reversed", 0) else payload

        return [plain(each) for each in payloads]


class BinaryMessages(converter.CompositePayloadConverter):
    def __init__(self):
        super().__init__(
            converter.BinaryNullPayloadConverter(),
            converter.BinaryProtoPayloadConverter(),
            converter.JSONPlainPayloadConverter(),
        )


PLAIN = converter.DataConverter(payload_converter_class=BinaryMessages)
SEALED = dataclasses.replace(PLAIN, payload_codec=Reversed())


def rejection():
    return ApplicationError("rejected", type="Rejected", non_retryable=True)


@activity.defn
async def add_one(value: int) -> int:
    return value + 1


@activity.defn
async def stumble(value: int) -> int:
    if activity.info().attempt == 1:
        raise ApplicationError("not yet")
    return value + 1


@activity.defn
async def reject(_: int) -> int:
    raise rejection()


@activity.defn
async def leave(_: int) -> int:
    activity.raise_complete_async()


@activity.defn
async def beat(_: int) -> int:
    while True:
        activity.heartbeat()
        await asyncio.sleep(SHORT.total_seconds())


@activity.defn
async def hold(_: int) -> int:
    print("holding", flush=True)
    return await asyncio.Future()


@activity.defn
async def lengthen(kind: WorkflowType) -> WorkflowType:
    return WorkflowType(name=kind.name + "c")


def call(function, value, limit=SOON, **options):
    return workflow.start_activity(function, value, start_to_close_timeout=limit, **options)


def local(function, value):
    return workflow.start_local_activity(function, value, start_to_close_timeout=SOON)


async def ten_if_failed(outcome) -> int:
    try:
        await outcome
    except (FailureError, TimeoutError):
        return 10
    return 0


@workflow.defn(name="program")
class Interpreter:
    """The steps of `scenarios.py`, as a user of this SDK writes them."""

    def __init__(self):
        self.steps_left, self.name, self.received = 0, "", []

    @workflow.run
    async def run(self, at: dict) -> int:
        self.at = at
        while at["steps"]:
            self.steps_left = len(at["steps"])
            self.name = at["steps"].pop(0).split("|")[-1 if "CHANGED" in os.environ else 0]
            value = await self.step(at["value"])
            at["value"] = at["value"] if value is None else value
        return at["value"]

    @workflow.query
    def state(self) -> int:
        return self.steps_left

    @workflow.signal
    def inbox(self, more: int):
        self.received.append(more)

    @workflow.update
    async def add(self, more: int) -> int:
        more = await call(add_one, more) if more == SLOW_UPDATE else more
        self.received.append(more)
        if more == 0:
            raise rejection()
        return more

    @add.validator
    def validate_add(self, more: int):
        if more < 0:
            raise ValueError("negative")

    def other(self, steps):
        """A program for a child or an operation of the current step."""
        name = f"{self.at['id']}/{len(self.at['steps'])}-{steps.replace(' ', '-')}"
        return {**self.at, "id": name, "steps": steps.split()}

    def start(self, steps, **options):
        return workflow.start_child_workflow("program", self.other(steps), id=self.other(steps)["id"], **options)

    async def child(self, steps):
        return await (await self.start(steps))

    def nexus(self, operation, steps):
        desk = workflow.create_nexus_client(service="desk", endpoint=self.at["endpoint"])
        return desk.execute_operation(operation, self.other(steps))

    async def receive(self, limit=None):
        await workflow.wait_condition(lambda: bool(self.received), timeout=limit)
        return self.received.pop(0)

    async def step(self, value):
        match self.name:
            case "skip":
                pass
            case "sleep":
                await workflow.sleep(SHORT)
            case "sleeps":
                return value + len(await asyncio.gather(*(workflow.sleep(SHORT * n) for n in (1, 2, 3))))
            case "call":
                return await call(add_one, value)
            case "calls":
                return sum(await asyncio.gather(*(call(add_one, value + n) for n in range(3))))
            case "window":
                items = iter(range(6))

                async def branch():
                    return sum([await call(add_one, value + n) for n in items])

                return sum(await asyncio.gather(branch(), branch()))
            case "call_retried":
                return await call(stumble, value)
            case "call_failing":
                return value + await ten_if_failed(call(reject, value))
            case "call_unserved":
                unserved = call(add_one, value, task_queue="nobody", schedule_to_start_timeout=SHORT)
                return value + await ten_if_failed(unserved)
            case "call_urgent":
                return await call(add_one, value, priority=common.Priority(1, "tenant", 2.0))
            case "call_left_open":
                return await call(leave, value, LONG)
            case "call_in_time":
                return await asyncio.wait_for(call(add_one, value), LONG.total_seconds())
            case "call_too_late":
                late = asyncio.wait_for(call(add_one, value, task_queue="nobody"), SHORT.total_seconds())
                return value + await ten_if_failed(late)
            case "call_and_sleep":
                return (await asyncio.gather(call(add_one, value), workflow.sleep(SHORT)))[0]
            case "protobuf":
                return value + len((await call(lengthen, WorkflowType(name="ab"))).name)
            case "local":
                return await local(add_one, value)
            case "local_held":
                return await workflow.start_local_activity(hold, value, start_to_close_timeout=LONG)
            case "locals":
                return sum(await asyncio.gather(*(local(add_one, value + n) for n in range(3))))
            case "local_retried":
                return await local(stumble, value)
            case "local_failing":
                return value + await ten_if_failed(local(reject, value))
            case "patch":
                return value + workflow.patched("new")
            case "patch_deprecated":
                workflow.deprecate_patch("old")
            case "attribute":
                workflow.upsert_search_attributes([NUMBER.value_set(value + 1)])
                return workflow.info().typed_search_attributes[NUMBER]
            case "memo":
                workflow.upsert_memo({"note": value + 1})
                return workflow.memo_value("note")
            case "child":
                return await self.child("call")
            case "children":
                return sum(await asyncio.gather(*map(self.child, ("call", "sleep", "local"))))
            case "child_failing":
                return value + await ten_if_failed(self.child("fail"))
            case "child_continued":
                return await self.child("call continue call")
            case "child_signalled":
                child = await self.start("signal")
                await child.signal("inbox", 5)
                return await child
            case "child_cancelled":
                child = await self.start("signal")
                await workflow.get_external_workflow_handle(child.id).cancel()
                return value + await ten_if_failed(child)
            case "child_abandon" | "child_request_cancel" | "child_terminate":
                policy = workflow.ParentClosePolicy[self.name.removeprefix("child_").upper()]
                await self.start("signal", parent_close_policy=policy)
            case "signal_nobody":
                return value + await ten_if_failed(workflow.get_external_workflow_handle("nobody").signal("inbox", 5))
            case "nexus":
                return await self.nexus("at_once", "call")
            case "nexus_workflow":
                return await self.nexus("by_workflow", "sleep call")
            case "nexus_failing":
                return value + await ten_if_failed(self.nexus("by_workflow", "fail"))
            case "signal" | "update" | "update_rejected" | "update_slow" | "update_failing":
                return value + await self.receive()
            case "signal_in_time":
                return value + await self.receive(LONG)
            case "signal_never":
                return value + await ten_if_failed(self.receive(SHORT))
            case "cancelled":
                await asyncio.sleep(LONG.total_seconds())
            case "cancelled_call":
                wait = workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED
                try:
                    await call(beat, value, LONG, heartbeat_timeout=timedelta(seconds=3), cancellation_type=wait)
                except ActivityError as error:
                    raise asyncio.CancelledError from error
            case "cancelled_cleanly":
                try:
                    await asyncio.sleep(LONG.total_seconds())
                except asyncio.CancelledError:
                    await call(add_one, value)
                    raise
            case "continue":
                workflow.continue_as_new(self.at)
            case "fail":
                raise rejection()
            case _:
                raise ValueError(f"there is no step {self.name}")


WORKFLOWS = {"workflows": [Interpreter], "workflow_runner": UnsandboxedWorkflowRunner(), "debug_mode": True}


async def work(queue, mode):
    data, options = PLAIN, {}
    if mode == "sealed":
        version = common.WorkerDeploymentVersion(queue, "1")
        deployment = WorkerDeploymentConfig(version, True, common.VersioningBehavior.PINNED)
        data, options = SEALED, {"deployment_config": deployment}
    elif build := os.environ.get("BUILD_ID"):
        version = common.WorkerDeploymentVersion(queue, build)
        options = {"deployment_config": WorkerDeploymentConfig(version, True, common.VersioningBehavior.AUTO_UPGRADE)}
    client = await Client.connect(os.environ["TEMPORAL_ADDRESS"], data_converter=data)
    # Many Java workers start with this call, so `everlog replay` must serve it.
    assert await client.service_client.check_health()
    activities = [add_one, stumble, reject, leave, beat, hold, lengthen]
    await Worker(client, task_queue=queue, activities=activities, **WORKFLOWS, **options).run()


async def replay(*files):
    replayer = Replayer(data_converter=SEALED, **WORKFLOWS)
    for file in files:
        history = WorkflowHistory.from_json("replayed", pathlib.Path(file).read_text())
        failure = (await replayer.replay_workflow(history, raise_on_replay_failure=False)).replay_failure
        print(json.dumps({"case": file, "complaint": failure and str(failure)}), flush=True)


if __name__ == "__main__":
    # Activities fail on purpose.
    logging.disable(logging.WARNING)
    asyncio.run({"work": work, "replay": replay}[sys.argv[1]](*sys.argv[2:]))
