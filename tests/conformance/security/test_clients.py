"""The official SDKs and the CLI, with each kind of credential."""

import asyncio
import datetime
import json
import pathlib

import pytest
from harness import node
from harness.cluster import WAIT_SECONDS_MAX
from harness.servers import temporal_cli
from sdk import rust
from temporalio import activity, workflow
from temporalio.client import Client, TLSConfig
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from . import equal
from .site import DENIED

HERE = pathlib.Path(__file__).resolve().parent
KINDS = ("api-key", "jwt", "certificate")


def credential(site, kind, role, name):
    """A bearer token, and the files of a certificate, its key and the CA certificate."""
    if kind == "certificate":
        return None, *site.files(role)
    permission = f"default:{role}"
    token = site.token(permission) if kind == "jwt" else site.key(f"{name}-{role}", permission)
    return token, None, None, site.ca


@activity.defn
async def greet(name: str) -> str:
    activity.heartbeat()
    return f"Hello, {name}"


@workflow.defn
class Greeting:
    name = ""

    @workflow.run
    async def run(self) -> str:
        await workflow.wait_condition(lambda: self.name)
        ample = datetime.timedelta(seconds=WAIT_SECONDS_MAX)
        return await workflow.execute_activity(greet, self.name, start_to_close_timeout=ample)

    @workflow.update
    def set_name(self, name: str):
        self.name = name

    @workflow.query
    def get_name(self) -> str:
        return self.name


def test_python_sdk(site):
    async def connect(kind, role):
        token, *files = credential(site, kind, role, "python")
        certificate, key, ca = (it and pathlib.Path(it).read_bytes() for it in files)
        tls = TLSConfig(server_root_ca_cert=ca, client_cert=certificate, client_private_key=key)
        return await Client.connect(site.nodes[0].api, api_key=token, tls=tls)

    async def work(kind):
        client, name = await connect(kind, "write"), f"python-{kind}"
        code = {"workflows": [Greeting], "activities": [greet]}
        runner = UnsandboxedWorkflowRunner()
        async with Worker(await connect(kind, "worker"), task_queue=name, workflow_runner=runner, **code):
            handle = await client.start_workflow(Greeting.run, id=name, task_queue=name)
            await handle.execute_update(Greeting.set_name, "Ann")
            equal((await handle.result(), await handle.query(Greeting.get_name)), ("Hello, Ann", "Ann"))
        equal((await handle.fetch_history()).events[0].principal.type, kind)

    for kind in KINDS:
        asyncio.run(asyncio.wait_for(work(kind), WAIT_SECONDS_MAX))
    denied = [it for it in site.audit() if "python" in it["principal"] and it["outcome"].startswith("denied")]
    equal(denied, [], "calls that the SDK makes implicitly")


def test_typescript_sdk(site):
    if reason := node.missing():
        pytest.skip(reason)
    site.env["NODE_PATH"] = node.ensure(HERE.parent / "sdk" / "typescript")["NODE_PATH"]
    pairs = [[credential(site, kind, role, "typescript") for role in ("write", "worker")] for kind in KINDS]
    site.run("node", HERE / "client.js", site.nodes[0].api, json.dumps(pairs))


def test_rust_sdk(site):
    names = [f"CONFORMANCE_{it}" for it in ("TOKEN", "CERTIFICATE", "KEY", "AUTHORITY")]
    for kind in KINDS:
        given = [f"{name}={it}" for name, it in zip(names, credential(site, kind, "write", "rust")) if it]
        said = site.run("env", *given, rust.program().path, "hello", site.nodes[0].api, kind, "rust/hello.hello")
        equal(json.loads(said.splitlines()[0])["complaint"], "", kind)


def test_cli(site):
    flags = ("--api-key", "--tls-cert-path", "--tls-key-path", "--tls-ca-path")
    for kind in KINDS:
        writer, reader = (
            [f"{flag}={it}" for flag, it in zip(flags, credential(site, kind, role, "cli")) if it]
            for role in ("write", "read")
        )
        command, name = (temporal_cli(), "workflow", f"--address={site.nodes[0].api}"), f"-w=cli-{kind}"
        site.run(*command, "start", name, "--type=Order", "--task-queue=cli", *writer)
        assert f'"{kind}"' in site.run(*command, "show", name, "--output=json", *reader)
        assert DENIED.message in site.run(*command, "terminate", name, *reader, code=1)
