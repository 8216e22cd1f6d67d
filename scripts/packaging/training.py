"""The work on which the compiler profiles the server: `training.py EVERLOG`. `build.py` runs it.

The compiler optimizes for speed what runs here, and for size what does not. So this imitates a deployment, with an
official SDK and default settings. It shares nothing with the benchmarks, whose results would otherwise be flattered.
"""

import asyncio
import contextlib
import itertools
import random
import subprocess
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

from temporalio import activity, workflow
from temporalio.client import Client, WorkflowHandle
from temporalio.common import RetryPolicy, SearchAttributeKey, SearchAttributePair, TypedSearchAttributes
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

QUEUE = "claims"
CLAIMS = 600
# Enough documents for several checkpoints and a compaction.
DOCUMENTS = 4_000
CONCURRENCY = 12
# The work takes a minute or two. A workflow that hangs must fail the build.
WORK_SECONDS_MAX = 1_200
CUSTOMER = SearchAttributeKey.for_keyword("Customer")
STAGE = SearchAttributeKey.for_keyword("Stage")
TIMEOUT = timedelta(minutes=10)
RETRY = RetryPolicy(initial_interval=timedelta(milliseconds=10))


def document(number: int, fields_max: int) -> dict:
    """A JSON object whose keys compress, and whose values do not."""
    rng = random.Random(number)
    return {f"field_{field}": rng.randbytes(12).hex() for field in range(rng.randint(1, fields_max))}


@activity.defn
async def assess(number: int) -> dict:
    if number % 5 == 0:
        activity.heartbeat(number)
    if number % 20 == 0 and activity.info().attempt == 1:
        raise ApplicationError("the assessor is busy", category=ApplicationErrorCategory.BENIGN)
    return document(number, 40)


@workflow.defn
class Payment:
    @workflow.run
    async def run(self, number: int, instalments: int) -> None:
        await workflow.execute_activity(assess, number, start_to_close_timeout=TIMEOUT, retry_policy=RETRY)
        if instalments > 1:
            await workflow.sleep(timedelta(milliseconds=20))
            workflow.continue_as_new(args=[number + 1, instalments - 1])


@workflow.defn
class Claim:
    """An insurance claim, which is assessed, amended, approved and paid."""

    def __init__(self):
        self.reports = []
        self.is_approved = False

    @workflow.run
    async def run(self, number: int, _form: dict) -> int:
        options = {"start_to_close_timeout": TIMEOUT, "retry_policy": RETRY}
        self.reports.append(await workflow.execute_local_activity(assess, number, **options))
        for step in range(number % 7):
            self.reports.append(await workflow.execute_activity(assess, number + step, **options))
        workflow.upsert_search_attributes([STAGE.value_set("assessed")])

        await workflow.wait_condition(lambda: self.is_approved, timeout=timedelta(days=30))
        checks = [workflow.execute_activity(assess, number + step, **options) for step in range(number % 4)]
        await asyncio.gather(*checks)
        if number % 3 == 0:
            await workflow.execute_child_workflow(Payment.run, args=[number, 2])
        return len(self.reports)

    @workflow.query
    def progress(self) -> int:
        return len(self.reports)

    @workflow.update
    def amend(self, report: dict) -> None:
        self.reports.append(report)

    @workflow.signal
    def approve(self) -> None:
        self.is_approved = True


def customer(number: int) -> TypedSearchAttributes:
    return TypedSearchAttributes([SearchAttributePair(CUSTOMER, f"customer-{number % 50}")])


async def settle_claim(client: Client, number: int):
    arguments = [number, document(number, 40)]
    claim: WorkflowHandle = await client.start_workflow(
        Claim.run, args=arguments, id=f"claim-{number}", task_queue=QUEUE, search_attributes=customer(number)
    )
    await claim.query(Claim.progress)
    if number % 2 == 0:
        await claim.execute_update(Claim.amend, document(number, 10))
    await claim.query(Claim.progress)
    await claim.signal(Claim.approve)
    await claim.result()

    if number % 10 == 0:
        await claim.describe()
        await claim.fetch_history()


async def file_document(client: Client, number: int):
    """Starts a workflow that no worker serves."""
    options = {"id": f"document-{number}", "task_queue": "archive", "search_attributes": customer(number)}
    filed = await client.start_workflow("Archive", document(number, 1_000), **options)
    if number % 4 == 0:
        await filed.terminate()

    if number % 100 == 0:
        query = f"Customer = 'customer-{number // 100}' AND ExecutionStatus = 'Running'"
        await client.count_workflows(query)
        async for _ in client.list_workflows(query):
            pass


async def each(count: int, job, clients: list[Client]):
    numbers = iter(range(count))

    async def take_turns():
        for number in numbers:
            await job(clients[number // 2 % len(clients)], number)

    await asyncio.gather(*(take_turns() for _ in range(CONCURRENCY)))


async def work(addresses: list[str]):
    clients = [await Client.connect(address) for address in addresses]
    async with contextlib.AsyncExitStack() as workers:
        for client in clients:
            code = {"workflows": [Claim, Payment], "activities": [assess]}
            worker = Worker(client, task_queue=QUEUE, workflow_runner=UnsandboxedWorkflowRunner(), **code)
            await workers.enter_async_context(worker)
        await each(CLAIMS, settle_claim, clients)
    await each(DOCUMENTS, file_document, clients)


@contextlib.contextmanager
def cluster(everlog: str, nodes: int, data: Path):
    """Runs `everlog dev`, and yields the addresses of each node by the names of its ports."""
    command = [everlog, "dev", f"--nodes={nodes}", f"--data-dir={data}", "--port=0", "--headless"]
    command += [f"--search-attribute={key.name}=Keyword" for key in (CUSTOMER, STAGE)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            lines = [line.split() for line in itertools.takewhile(lambda line: line != "ready\n", server.stdout)]
            if len(lines) < nodes:
                sys.exit("the server did not start")
            yield [dict(zip(words[::2], words[1::2])) for words in lines if words[0] == "node"]
        finally:
            # A process writes its counts when it exits in good order.
            server.terminate()
            server.communicate()
    if server.returncode != 0:
        sys.exit(f"the server has exited with {server.returncode}")


def train(everlog: str, size: int):
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch, "data")
        with cluster(everlog, size, data) as nodes:
            asyncio.run(asyncio.wait_for(work([node["api"] for node in nodes]), WORK_SECONDS_MAX))

        # The recovery after a restart is also worth optimizing.
        with cluster(everlog, size, data) as nodes:
            subprocess.run([everlog, "backup", "create", "--peer", nodes[0]["peer"], f"{scratch}/backups"], check=True)


if __name__ == "__main__":
    for size in (1, 3):
        train(sys.argv[1], size)
