"""The launcher of local servers: `Processes` runs programs, and `Cluster` runs Everlog nodes as an operator does.

The kernel signals every child when this process exits, so that a killed run leaves no server behind.
"""

import contextlib
import ctypes
import os
import pathlib
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

from harness import wire

WAIT_SECONDS_MAX = 120
STOP_SECONDS_MAX = 30
LOG_LINES_SHOWN = 10
# Random, so that suites that start at the same time do not compete for the same ports.
FIRST_PORT = random.randrange(20000, 30000)
SETTINGS = (
    "raft.shards=2",
    "store.segment_bytes=8388608",
    "store.batch_bytes_max=4194304",
    "store.ballast_bytes=8388608",
)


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


def free_ports(count: int) -> int:
    """The first of `count` consecutive unused ports.

    Taken below the range from which the kernel gives ports to outgoing connections, so that none of those can take one
    before the server does.
    """
    with _giving:
        for port in range(FIRST_PORT, 32000, count):
            if all(is_free(port + i) for i in range(count)):
                return port
    raise RuntimeError("no free port")


_given = set()
_giving = threading.Lock()


def is_free(port: int) -> bool:
    if port in _given:
        return False
    with socket.socket() as s:
        try:
            s.bind(("127.0.0.1", port))
        except OSError:
            return False
    _given.add(port)
    return True


def die_with_parent():
    """Makes Linux send SIGTERM to the child when this process exits, for any reason."""
    if sys.platform == "linux":
        pr_set_pdeathsig = 1
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGTERM)


def kill(process):
    process.kill()
    process.wait()


class Processes(contextlib.ExitStack):
    """Programs with a temporary directory for their data and logs. On exit they are killed, and it is removed."""

    def __init__(self):
        super().__init__()
        self.directory = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="conformance-")))
        self.env = {key: it for key, it in os.environ.items() if not key.startswith(("AWS_", "OTEL_"))}

    def spawn(self, name, *command, env=()):
        with (self.directory / f"{name}.log").open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            env = self.env | dict(env)
            process = subprocess.Popen(command, cwd=self.directory, env=env, preexec_fn=die_with_parent, **streams)
        self.callback(kill, process)
        return process

    def terminate(self, process):
        process.terminate()
        try:
            process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            print(f"{process.args[0]} ignored SIGTERM:\n{self.tails()}", file=sys.stderr)

    def run(self, *command, code=0):
        """The output of a command, which must exit with `code`. With None, its standard output, however it exits."""
        done = subprocess.run(
            command, capture_output=True, text=True, cwd=self.directory, env=self.env, timeout=WAIT_SECONDS_MAX
        )
        if code is None:
            return done.stdout

        output = done.stdout + done.stderr
        assert done.returncode == code, f"{command} exited with {done.returncode}:\n{output}"
        return output

    def until_ready(self, name, process, is_ready):
        def probe():
            assert process.poll() is None, f"{name} exited with code {process.returncode}:\n{self.tails()}"
            return is_ready()

        try:
            until(probe, True, f"{name} to be ready")
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{self.tails()}") from None

    def tails(self):
        return "\n".join(
            f"{log.stem}: {line}"
            for log in sorted(self.directory.glob("*.log"))
            for line in log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        )


class Cluster(Processes):
    """Three nodes, with a process for each, that are not started yet."""

    def __init__(self, binary):
        super().__init__()
        self.binary = pathlib.Path(binary).resolve()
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

    def everlog(self, *arguments, code=0):
        return self.run(self.binary, *arguments, code=code)


class Node:
    def __init__(self, cluster, number):
        self.cluster, self.id, self.name = cluster, number, f"node-{number}"
        self.api, self.peer, self.metrics = free_address(), free_address(), free_address()
        self.data = cluster.directory / self.name / "data"
        self.settings = [*SETTINGS, f"name={self.name}"]
        self.settings += self.listen_settings()
        self.env = {}
        self.on_host = contextlib.nullcontext
        # A command that executes the node.
        self.launcher = []

    def listen_settings(self):
        return [f"{port}.listen={getattr(self, port)}" for port in ("api", "peer", "metrics")]

    def move_to(self, address, on_host):
        """Gives the node another IP address. It is started within the context `on_host()`."""
        self.api, self.peer, self.metrics = (f"{address}:{port}" for port in (7233, 7333, 7433))
        self.settings += self.listen_settings()
        self.on_host = on_host

    def options(self):
        return ["--data-dir", self.data, *(f"--set={it}" for it in self.settings)]

    def start(self):
        command = (*self.launcher, self.cluster.binary, "server", *self.options())
        with self.on_host():
            self.process = self.cluster.spawn(self.name, *command, env=self.env)

    def kill(self):
        kill(self.process)

    def until_ready(self):
        def is_ready():
            return wire.over_http(self.metrics, "GET", "/readyz")[0] == 200

        self.cluster.until_ready(self.name, self.process, is_ready)

    def call(self, method, metadata=(), **fields):
        request = wire.METHODS.request(method, {"namespace": "default", **fields})
        metadata = wire.SDK_METADATA | dict(metadata)
        with contextlib.closing(wire.Connection([self.api])) as connection:
            return wire.finish(connection.start(method, request, timeout=60, metadata=metadata))

    def start_workflow(self, name, queue="orders", **fields):
        fields |= {"workflow_type": {"name": "Order"}, "task_queue": {"name": queue}}
        self.call("StartWorkflowExecution", workflow_id=name, request_id=name, **fields)
