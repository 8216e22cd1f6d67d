"""Runs the programs on workers of each SDK, and saves their histories and forged copies."""

import asyncio
import contextlib
import os
import secrets
import subprocess

from harness.cluster import die_with_parent
from temporalio.api.history.v1 import History
from temporalio.api.nexus.v1 import EndpointSpec, EndpointTarget
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, CreateNexusEndpointRequest
from temporalio.api.workflowservice.v1 import SetWorkerDeploymentCurrentVersionRequest
from temporalio.client import Client
from temporalio.service import RPCError

from . import python, scenarios

MODES = ("plain", "sealed")
FORGED = "forged"
# With this flag in a history the official SDKs compare ids and types as well, as they do in their own histories.
ID_AND_TYPE_CHECKS = 1


def record(programs, cases, address, directory, limit) -> dict:
    """The outcome of each case, which is an SDK, a mode and a scenario."""
    nonce = secrets.token_hex(3)
    with contextlib.ExitStack() as stack:
        for sdk, program in programs.items():
            for mode in MODES:
                command = [*program, "work", f"{sdk}-{mode}-{nonce}", mode]
                env = dict(os.environ, TEMPORAL_ADDRESS=address)
                stack.callback(subprocess.Popen(command, env=env, preexec_fn=die_with_parent).kill)

        outcomes = {}
        for mode in MODES:
            outcomes |= asyncio.run(record_mode(list(programs), mode, cases, nonce, address, directory, limit))
        return outcomes


async def record_mode(sdks, mode, cases, nonce, address, directory, limit) -> dict:
    client = await Client.connect(address, data_converter=python.SEALED if mode == "sealed" else python.PLAIN)
    queues = {sdk: f"{sdk}-{mode}-{nonce}" for sdk in sdks}
    # Our worker handles the Nexus operations of all SDKs.
    await asyncio.wait_for(prepare(client, queues["everlog"], queues.values() if mode == "sealed" else ()), limit)
    permits = asyncio.Semaphore(16)
    outcomes = {}

    async def one(sdk, scenario):
        async with permits:
            workflow = f"{queues[sdk]}-{scenario.replace(':', '').replace(' ', '-')}"
            try:
                played = scenarios.play(client, scenario, workflow, queues[sdk], queues["everlog"])
                outcomes[sdk, mode, scenario] = await asyncio.wait_for(played, limit)
            except Exception as error:
                outcomes[sdk, mode, scenario] = repr(error)

    await asyncio.gather(*(one(sdk, scenario) for sdk, its_mode, scenario in cases if its_mode == mode))
    for sdk, queue in queues.items():
        async for listed in client.list_workflows(f"TaskQueue = '{queue}'"):
            history = await client.get_workflow_handle(listed.id, run_id=listed.run_id).fetch_history()
            steps = listed.id.partition(nonce)[2].replace("/", "+").replace(":", "")
            save(history, directory, f"{sdk}-{mode}{steps}.{listed.run_id}.json")
    return outcomes


async def prepare(client, endpoint, deployments):
    target = EndpointTarget(worker=EndpointTarget.Worker(namespace="default", task_queue=endpoint))
    create = CreateNexusEndpointRequest(spec=EndpointSpec(name=endpoint, target=target))
    await client.operator_service.create_nexus_endpoint(create)
    number = {"CustomIntField": "INDEXED_VALUE_TYPE_INT"}
    await client.operator_service.add_search_attributes(
        AddSearchAttributesRequest(namespace="default", search_attributes=number)
    )
    for name in deployments:
        current = SetWorkerDeploymentCurrentVersionRequest(namespace="default", deployment_name=name, build_id="1")
        while True:
            # The version is unknown until its worker has polled.
            with contextlib.suppress(RPCError):
                await client.workflow_service.set_worker_deployment_current_version(current)
                break
            await asyncio.sleep(0.2)


def save(history, directory, name):
    completed = [event for event in history.events if event.HasField("workflow_task_completed_event_attributes")]
    # A child may be terminated before its first task.
    if not completed:
        return
    completed[0].workflow_task_completed_event_attributes.sdk_metadata.core_used_flags.append(ID_AND_TYPE_CHECKS)
    write(history, directory / name)
    if "-plain-sleep-call." in name:
        for what, old, new in ("type", '"add_one"', '"another"'), ("timer", '"timerId": "1"', '"timerId": "7"'):
            write(history.from_json("", history.to_json().replace(old, new)), directory / f"{FORGED}-{what}-{name}")
        history.events[-1].event_type = "EVENT_TYPE_WORKFLOW_EXECUTION_FAILED"
        history.events[-1].workflow_execution_failed_event_attributes.failure.message = "another end"
        write(history, directory / f"{FORGED}-end-{name}")


def write(history, file):
    file.write_text(history.to_json())
    file.with_suffix(".json.pb").write_bytes(History(events=history.events).SerializeToString())
