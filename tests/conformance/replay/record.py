"""Three SDKs run the same programs, and each replays the histories of all.

The program of an SDK takes `work QUEUE MODE`, with the address in TEMPORAL_ADDRESS, and `replay FILE..`, which writes a
line of JSON for each file. A worker in the mode `sealed` has a codec and a deployment version, and Everlog's no cache.
Histories that were changed on purpose show that each replayer detects nondeterminism.
"""

import asyncio
import concurrent.futures
import contextlib
import multiprocessing
import os
import pathlib
import secrets
import subprocess
import sys
import tempfile
import time

from harness import cargo, node, servers
from harness.report import Result, selected
from harness.servers import die_with_parent
from sdk import go, java, rust, typescript
from sdk.runner import LINES_SHOWN_MAX, MISSING, parsed

MODES = ("plain", "sealed")
SECONDS_MAX = 120
ROLLOUTS_AT_A_TIME = 2
FORGED = "forged-"
ORIGINS = ("everlog-", "python-", "rust-", FORGED)
# With this flag in a history the official SDKs compare ids and types as well, as they do in their own histories.
ID_AND_TYPE_CHECKS = 1


def run(options, report):
    programs = {
        "everlog": [cargo.beside_server(options, "everlog-cross-replay")],
        "python": [sys.executable, str(pathlib.Path(__file__).with_name("python.py"))],
        "rust": [rust.program().path],
    }
    limit = SECONDS_MAX * options.timeout_scale
    with tempfile.TemporaryDirectory(prefix="conformance-replay-") as directory:
        directory = pathlib.Path(directory)
        # The SDK's native threads stay out of the suite's own process.
        child = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        with servers.under_test(options) as server, child:
            recorded = child.submit(record, programs, server.addresses[0], options, directory, limit)
            for result in recorded.result():
                report.add(result)
        files = sorted(map(str, directory.glob("*.json")))
        if not options.only:
            # The histories come from the server's list: if that were empty, nothing would be replayed.
            missing = [f"no history is named {it}*" for it in ORIGINS if not any(directory.glob(f"{it}*.json"))]
            report.add(Result("replay/every_origin_has_histories", 0.0, "\n".join(missing)))
        for sdk, program in programs.items() if files else ():
            begun = time.monotonic()
            lines = map(parsed, output([*program, "replay", *files], limit))
            complaints = {line["case"]: line["complaint"] for line in lines if line}
            check(f"by the replayer of {sdk}", files, complaints, begun, report)
            begun = time.monotonic()
            plain = [file for file in files if "-plain-" in pathlib.Path(file).name]
            gate = [cargo.beside_server(options, "everlog"), "replay", "--port", "0", "--task-queue", "gate"]
            lines = output([*gate, *plain, "--", *program, "work", "gate", "plain"], limit)
            complaints = dict(line[5:].partition(": ")[::2] for line in lines if line[:5] in ("ok   ", "FAIL "))
            check(f"by `everlog replay` with a worker of {sdk}", plain, complaints, begun, report)
        check_versions(programs, options, directory, report)


def check_versions(programs, options, directory, report):
    """Runs `candidates.py` with these programs, and with the workers of the other SDKs."""

    def name(sdk):
        return f"replay/check-version with workers of {sdk}"

    def typescript_worker():
        env, bundle = node.ensure(typescript.DIRECTORY), directory / "bundle.js"
        typescript.output(env, "node", str(typescript.DIRECTORY / "bundle.js"), str(bundle))
        return ["env", f"NODE_PATH={env['NODE_PATH']}", "node", typescript.DIRECTORY / "candidate.js", bundle]

    builds = {
        go: lambda: [go.program(*go.RELEASES[0])],
        java: lambda: java.program("current", java.VERSIONS["current"], "harness.Candidate"),
        typescript: typescript_worker,
    }
    programs = {sdk: program for sdk, program in programs.items() if selected(name(sdk), options)}
    for language, build in builds.items():
        sdk = language.DIRECTORY.name
        if not selected(name(sdk), options):
            continue
        if reason := MISSING[language]():
            report.skip(name(sdk), reason)
        else:
            programs[sdk] = build()
    if not programs:
        return
    if options.against_itself:
        return report.skip("replay/check-version", "the command needs an Everlog server")

    everlog, limit = cargo.beside_server(options, "everlog"), SECONDS_MAX * options.timeout_scale
    children = concurrent.futures.ProcessPoolExecutor(ROLLOUTS_AT_A_TIME, multiprocessing.get_context("spawn"))
    with servers.under_test(options, nodes=3) as server, children:
        cases = [(name(sdk), limit, sdk, it, everlog, server.addresses, directory) for sdk, it in programs.items()]
        for result in children.map(check_version, cases):
            report.add(result)


def check_version(case) -> Result:
    from . import candidates

    return candidates.check(*case)


def output(command, limit) -> list[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=limit).stdout.splitlines()


def check(how, files, complaints, begun, report):
    """One case for the histories of each SDK, and one for the forged ones."""
    for origin in ORIGINS:
        own = [file for file in files if pathlib.Path(file).name.startswith(origin)]
        wrong = [
            f"{pathlib.Path(file).name}: {complaints.get(file, 'not reported') or 'it replays'}"
            for file in own
            if file not in complaints or bool(complaints[file]) != (origin == FORGED)
        ]
        if own:
            name = f"replay/{len(own)} {origin[:-1]} histories {how}"
            report.add(Result(name, time.monotonic() - begun, "\n".join(wrong[:LINES_SHOWN_MAX])))


def record(programs, address, options, directory, limit) -> list[Result]:
    nonce = secrets.token_hex(3)
    with contextlib.ExitStack() as stack:
        for sdk, program in programs.items():
            for mode in MODES:
                command = [*program, "work", f"{sdk}-{mode}-{nonce}", mode]
                env = dict(os.environ, TEMPORAL_ADDRESS=address)
                stack.callback(subprocess.Popen(command, env=env, preexec_fn=die_with_parent).kill)
        return [
            result
            for mode in MODES
            for result in asyncio.run(record_mode(list(programs), mode, nonce, address, options, directory, limit))
        ]


async def record_mode(sdks, mode, nonce, address, options, directory, limit) -> list[Result]:
    from temporalio.client import Client

    from . import python, scenarios

    client = await Client.connect(address, data_converter=python.SEALED if mode == "sealed" else python.PLAIN)
    queues = {sdk: f"{sdk}-{mode}-{nonce}" for sdk in sdks}
    # Our worker handles the Nexus operations of all SDKs.
    await asyncio.wait_for(prepare(client, queues["everlog"], queues.values() if mode == "sealed" else ()), limit)
    permits = asyncio.Semaphore(16)

    async def one(name, scenario, queue):
        async with permits:
            begun, expected = time.monotonic(), scenarios.SCENARIOS[scenario]
            workflow = f"{queue}-{scenario.replace(':', '').replace(' ', '-')}"
            try:
                played = scenarios.play(client, scenario, workflow, queue, queues["everlog"])
                outcome = await asyncio.wait_for(played, limit)
            except Exception as error:
                outcome = repr(error)
            complaint = "" if outcome == expected else f"{outcome} is not {expected}"
            return Result(name, time.monotonic() - begun, complaint)

    cases = [(f"replay/{sdk} {mode}: {each}", each, queues[sdk]) for each in scenarios.SCENARIOS for sdk in sdks]
    results = await asyncio.gather(*(one(*case) for case in cases if selected(case[0], options)))
    for sdk, queue in queues.items():
        async for listed in client.list_workflows(f"TaskQueue = '{queue}'"):
            history = await client.get_workflow_handle(listed.id, run_id=listed.run_id).fetch_history()
            steps = listed.id.partition(nonce)[2].replace("/", "+").replace(":", "")
            save(history, directory, f"{sdk}-{mode}{steps}.{listed.run_id}.json")
    return results


async def prepare(client, endpoint, deployments):
    from temporalio.api.nexus.v1 import EndpointSpec, EndpointTarget
    from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest, CreateNexusEndpointRequest
    from temporalio.api.workflowservice.v1 import SetWorkerDeploymentCurrentVersionRequest
    from temporalio.service import RPCError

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
            write(history.from_json("", history.to_json().replace(old, new)), directory / f"{FORGED}{what}-{name}")
        history.events[-1].event_type = "EVENT_TYPE_WORKFLOW_EXECUTION_FAILED"
        history.events[-1].workflow_execution_failed_event_attributes.failure.message = "another end"
        write(history, directory / f"{FORGED}end-{name}")


def write(history, file):
    from temporalio.api.history.v1 import History

    file.write_text(history.to_json())
    file.with_suffix(".json.pb").write_bytes(History(events=history.events).SerializeToString())
