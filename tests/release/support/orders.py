"""The worker that the guides assume. Its argument, if any, is its build id in the deployment `shop`."""

import asyncio
import os
import sys
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy, VersioningBehavior, WorkerDeploymentVersion
from temporalio.exceptions import ApplicationError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker, WorkerDeploymentConfig


@activity.defn(name="Charge")
async def charge() -> None:
    raise ApplicationError("HTTP 503", type="GatewayError")


@workflow.defn
class Order:
    @workflow.run
    async def run(self, attempts: int = 0) -> None:
        # With this backoff, one failure counts as a problem.
        retry = RetryPolicy(initial_interval=timedelta(hours=1), maximum_attempts=attempts)
        await workflow.execute_activity(charge, start_to_close_timeout=timedelta(minutes=5), retry_policy=retry)


async def main(build_id: str | None = None) -> None:
    client = await Client.connect("127.0.0.1:7233", namespace=os.environ.get("TEMPORAL_NAMESPACE", "default"))
    version = WorkerDeploymentVersion("shop", build_id)
    await Worker(
        client,
        task_queue="orders",
        workflows=[Order],
        activities=[charge],
        workflow_runner=UnsandboxedWorkflowRunner(),
        deployment_config=build_id and WorkerDeploymentConfig(version, True, VersioningBehavior.AUTO_UPGRADE),
    ).run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
