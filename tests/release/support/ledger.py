"""A load of the official Python SDK that records each acknowledged call, and the check that none of them is lost.

    python -m support.ledger load FILE     # appends to FILE until SIGTERM
    python -m support.ledger check FILE    # completes the workflows of FILE, and compares their contents

Both run a worker, and take the address and the credentials from the variables `TEMPORAL_*`. A copy of FILE from before
a backup has the calls that a restore must bring back.
"""

import asyncio
import collections
import datetime
import os
import signal
import sys
import traceback
import uuid

from temporalio import activity, workflow
from temporalio.client import Client, WorkflowUpdateRPCTimeoutOrCancelledError
from temporalio.envconfig import ClientConfig
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "ledger"
CLIENTS = 3
PAYLOAD_BYTES = 1000
TIMEOUT = datetime.timedelta(seconds=10)


@activity.defn
async def book(entry: str, _payload: str) -> str:
    return entry


@workflow.defn
class Account:
    """Books an entry for its start, and for each signal and update. Returns them when it is closed."""

    def __init__(self):
        self.entries, self.is_closed = [], False

    @workflow.run
    async def run(self, entry: str, payload: str) -> list[str]:
        await self.update(entry, payload)
        await workflow.wait_condition(lambda: self.is_closed and workflow.all_handlers_finished())
        return self.entries

    @workflow.update
    async def update(self, entry: str, payload: str):
        booked = await workflow.execute_activity(book, args=[entry, payload], start_to_close_timeout=TIMEOUT)
        self.entries.append(booked)

    @workflow.signal
    async def signal(self, entry: str, payload: str):
        await self.update(entry, payload)

    @workflow.signal
    def close(self):
        self.is_closed = True


async def call_forever(client: Client, record):
    def call(entry):
        return {"args": [entry, os.urandom(PAYLOAD_BYTES).hex()], "rpc_timeout": TIMEOUT}

    while True:
        name = f"account-{uuid.uuid4()}"
        try:
            handle = await client.start_workflow(Account.run, id=name, task_queue=QUEUE, **call("start"))
            print(name, "start", file=record, flush=True)
            await handle.signal(Account.signal, **call("signal"))
            print(name, "signal", file=record, flush=True)
            await handle.execute_update(Account.update, **call("update"))
            print(name, "update", file=record, flush=True)
        except (RPCError, WorkflowUpdateRPCTimeoutOrCancelledError) as error:
            print(f"{name}: not acknowledged: {error!r}", file=sys.stderr)
        await asyncio.sleep(0.3)


async def load(client: Client, path: str):
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    with open(path, "a") as record:
        await asyncio.gather(*(call_forever(client, record) for _ in range(CLIENTS)))


async def check(client: Client, path: str):
    acknowledged, permits = collections.defaultdict(set), asyncio.Semaphore(16)
    with open(path) as record:
        for name, entry in map(str.split, record):
            acknowledged[name].add(entry)
    assert acknowledged, f"{path} has no calls"

    async def compare(name, expected):
        handle = client.get_workflow_handle(name)
        async with permits:
            try:
                await handle.signal(Account.close)
            except RPCError as error:
                # An earlier check may have closed it. If it is lost, reading its result fails.
                assert error.status == RPCStatusCode.NOT_FOUND, error
            entries = await handle.result()
        assert expected <= set(entries), f"{name} has lost {expected - set(entries)}"
        assert len(set(entries)) == len(entries), f"{name} has duplicates: {entries}"

    await asyncio.gather(*(compare(*it) for it in acknowledged.items()))
    print(f"all {sum(map(len, acknowledged.values()))} acknowledged calls took effect once")


async def main(action: str, path: str):
    client = await Client.connect(**ClientConfig.load_client_connect_config(disable_file=True))
    runner = UnsandboxedWorkflowRunner()
    async with Worker(client, task_queue=QUEUE, workflows=[Account], activities=[book], workflow_runner=runner):
        await {"load": load, "check": check}[action](client, path)


if __name__ == "__main__":
    # The SDK can deadlock when the interpreter shuts down with calls in flight.
    try:
        asyncio.run(main(*sys.argv[1:]))
    except Exception:
        traceback.print_exc()
        os._exit(1)
