"""Everlog nodes as an operator runs them: a process for each, and other programs beside them."""

import contextlib
import os
import pathlib
import subprocess
import tempfile
import time

from harness import wire
from harness.servers import die_with_parent, free_ports

WAIT_SECONDS_MAX = 120
SETTINGS = ("raft.shards=2", "store.segment_bytes=8388608", "store.batch_bytes_max=4194304")


def until(probe, expected, what):
    """Waits until `probe` returns what is expected. The server that it calls may not listen yet."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            found = probe()
        except OSError as error:
            found = error
        if found == expected:
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}: {found}, and not {expected}")
        time.sleep(0.25)


def free_address():
    return f"127.0.0.1:{free_ports(1)}"


def kill(process):
    process.kill()
    process.wait()


class Cluster(contextlib.ExitStack):
    """A context manager that kills its processes and removes its directory on exit."""

    def __init__(self, binary):
        super().__init__()
        self.binary = pathlib.Path(binary).resolve()
        self.directory = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="conformance-")))
        self.env = {key: it for key, it in os.environ.items() if not key.startswith(("AWS_", "OTEL_"))}
        self.nodes = [Node(self, number) for number in (1, 2, 3)]
        self.env["EVERLOG_PEER"] = self.nodes[0].peer

    def bootstrap(self, *settings):
        peers = ",".join(f"{{id={it.id},peer='{it.peer}',api='{it.api}'}}" for it in self.nodes)
        for node in self.nodes:
            node.settings += [f"node_id={node.id}", f"peers=[{peers}]", "bootstrap_expect=3", *settings]
            node.start()
        for node in self.nodes:
            node.until_ready()
        return self.nodes

    def spawn(self, name, *command, env=()):
        with (self.directory / f"{name}.log").open("ab") as log:
            env = self.env | dict(env)
            process = subprocess.Popen(
                command, stdout=log, stderr=log, cwd=self.directory, env=env, preexec_fn=die_with_parent
            )
        self.callback(kill, process)
        return process

    def run(self, *command, code=0):
        """The output of a command, which must exit with `code`."""
        done = subprocess.run(
            command, capture_output=True, text=True, cwd=self.directory, env=self.env, timeout=WAIT_SECONDS_MAX
        )
        output = done.stdout + done.stderr
        assert done.returncode == code, f"{command} exited with {done.returncode}:\n{output}"
        return output

    def everlog(self, *arguments, code=0):
        return self.run(self.binary, *arguments, code=code)

    def tails(self):
        logs = sorted(self.directory.glob("*.log"))
        return "\n".join(f"{it.stem}: {line}" for it in logs for line in it.read_text().splitlines()[-5:])


class Node:
    def __init__(self, cluster, number):
        self.cluster, self.id, self.name = cluster, number, f"node-{number}"
        self.api, self.peer, self.metrics = free_address(), free_address(), free_address()
        self.data = cluster.directory / self.name / "data"
        self.settings = [*SETTINGS, f"name={self.name}"]
        self.settings += [f"{port}.listen={getattr(self, port)}" for port in ("api", "peer", "metrics")]
        self.env = {}

    def options(self):
        return ["--data-dir", self.data, *(f"--set={it}" for it in self.settings)]

    def start(self):
        command = (self.cluster.binary, "server", *self.options())
        self.process = self.cluster.spawn(self.name, *command, env=self.env)

    def kill(self):
        kill(self.process)

    def until_ready(self):
        def status():
            assert self.process.poll() is None, f"{self.name} has exited"
            return wire.over_http(self.metrics, "GET", "/readyz")[0]

        until(status, 200, f"{self.name} to be ready")

    def call(self, method, metadata=(), **fields):
        request = wire.METHODS.request(method, {"namespace": "default", **fields})
        metadata = wire.SDK_METADATA | dict(metadata)
        with contextlib.closing(wire.Connection([self.api])) as connection:
            return wire.finish(connection.start(method, request, timeout=60, metadata=metadata))

    def start_workflow(self, name, queue="orders", **fields):
        fields |= {"workflow_type": {"name": "Order"}, "task_queue": {"name": queue}}
        self.call("StartWorkflowExecution", workflow_id=name, request_id=name, **fields)
