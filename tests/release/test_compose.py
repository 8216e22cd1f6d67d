"""The Compose file: its validity, and the commands of docs/containers.md on its services."""

import contextlib
import json
import subprocess
import urllib.request

import pytest
from support import ROOT, eventually, run, tools
from support.containers import Load, Sandbox, send_signal
from support.documents import blocks_of


@pytest.fixture(scope="module")
def services() -> dict[str, dict]:
    """The services, as Docker Compose validates and normalizes them."""
    compose = tools.conda("docker-compose", "docker-compose=5.5.1")
    return json.loads(run(compose, "config", "--format=json", cwd=ROOT / "scripts/packaging"))["services"]


class Compose:
    """A stand-in for `docker compose` that runs the services in a sandbox."""

    def __init__(self, sandbox: Sandbox, services: dict[str, dict]):
        self.sandbox, self.services, self.containers, self.processes = sandbox, services, {}, {}
        for name, service in services.items():
            mounts = [(sandbox.volume(it["source"]), it["target"], False) for it in service["volumes"]]
            mounts += [(sandbox.volume(f"{name}-tmpfs"), it, False) for it in service["tmpfs"]]
            self.containers[name] = sandbox.container(name, service["environment"], mounts, service["read_only"])
            for port in service["ports"]:
                sandbox.publish(int(port["published"]), lambda to=(sandbox.address(name), port["target"]): [to])

    def shell(self, script: str):
        for line in script.splitlines():
            match line.removeprefix("docker compose ").split():
                case ["up", "--wait"]:
                    self.up()
                case ["exec", name, *command]:
                    run(*self.containers[name], *command)
                case ["kill", name]:
                    self.stop(name, "KILL")
                case ["down"]:
                    assert {self.stop(name, "TERM") for name in list(self.processes)} == {0}
                case _:
                    pytest.fail(f"cannot imitate `{line}`")

    def up(self):
        for name in self.services.keys() - self.processes.keys():
            command = [*self.containers[name], "everlog", *self.services[name]["command"]]
            self.processes[name] = self.sandbox.spawn(name, *command)
        eventually(lambda: all(map(self.is_healthy, self.services)), "healthy services")

    def is_healthy(self, name: str) -> bool:
        _, *command = self.services[name]["healthcheck"]["test"]
        return subprocess.run([*self.containers[name], *command]).returncode == 0

    def stop(self, name: str, signal: str) -> int:
        send_signal(self.processes[name], signal)
        return self.processes.pop(name).wait()


@pytest.fixture
def compose(services, everlog, tmp_path):
    with contextlib.ExitStack() as cleanup:
        yield Compose(Sandbox(cleanup, everlog, tmp_path), services)


@pytest.mark.short
def test_compose_publishes_only_on_loopback(services):
    assert {port.get("host_ip") for it in services.values() for port in it["ports"]} == {"127.0.0.1"}


def test_compose_survives_a_killed_node(compose):
    load = Load(compose.sandbox, TEMPORAL_ADDRESS="127.0.0.1:7233")
    with blocks_of("docs/containers.md", "test_compose_survives_a_killed_node") as take:
        compose.shell(take("everlog cluster"))
        for port in 8233, 8234, 8235:
            assert b"/_app/" in urllib.request.urlopen(f"http://127.0.0.1:{port}").read()
        with load.running():
            compose.shell(take("kill"))
            assert not compose.is_healthy("node-2")
            load.await_progress()
            compose.shell(take("up --wait"))
            load.await_progress()
        compose.shell(take("down"))
    compose.up()
    compose.stop("node-1", "KILL")
    Load(compose.sandbox, TEMPORAL_ADDRESS="127.0.0.1:7234").check()
