"""Workflows that keep changing: they get signals, start children, signal another workflow and continue as new."""

from datetime import timedelta

from temporalio import workflow

ORDERS_PER_RUN = 4


def step(name):
    """An attempt that a stopping worker's last poll has taken has to time out."""
    return workflow.execute_activity("step", name, start_to_close_timeout=timedelta(seconds=5))


@workflow.defn(sandboxed=False)
class Job:
    @workflow.run
    async def run(self):
        await step(workflow.info().workflow_id)
        await workflow.sleep(0.5)


@workflow.defn(sandboxed=False)
class Ledger:
    def __init__(self):
        self.entries = []

    @workflow.signal
    def add(self, entry: str):
        self.entries.append(entry)

    @workflow.query
    def read(self) -> list[str]:
        return self.entries

    @workflow.run
    async def run(self):
        await workflow.wait_condition(lambda: False)


@workflow.defn(sandboxed=False)
class Shop:
    def __init__(self):
        self.orders = []

    @workflow.signal
    def order(self, name: str):
        self.orders.append(name)

    @workflow.run
    async def run(self, orders: list[str]):
        self.orders[:0] = orders
        for _ in range(ORDERS_PER_RUN):
            await workflow.wait_condition(lambda: self.orders)
            name = self.orders.pop(0)
            await workflow.execute_child_workflow(Job.run, id=name, task_timeout=timedelta(seconds=3))
            await workflow.get_external_workflow_handle("ledger").signal(Ledger.add, name)
        workflow.continue_as_new(self.orders)
