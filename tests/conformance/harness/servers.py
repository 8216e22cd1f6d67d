"""Starting and stopping Temporal and Everlog servers.

A server is started on a free port, waited for until it answers, and stopped with SIGTERM. Its output goes to a file
that is shown only if it fails to start or to stop. The kernel signals every child when this process exits, so that a
killed run leaves no server behind.
"""

import ctypes
import json
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time

from harness import wire

START_SECONDS_MAX = 60
STOP_SECONDS_MAX = 30
# Random, so that suites that start at the same time do not compete for the same ports.
FIRST_PORT = random.randrange(20000, 30000)

# Temporal's rate limits would make results depend on the suite's speed, its four partitions per queue would make the
# order of tasks nondeterministic, and its checks before a deletion take up to a minute. Workflows see no difference.
TEMPORAL_SETTINGS = {
    "frontend.rps": 100000,
    "frontend.namespaceRPS": 100000,
    "frontend.namespaceRPS.visibility": 100000,
    "frontend.namespaceCount": 100000,
    "frontend.persistenceMaxQPS": 100000,
    "history.rps": 100000,
    "history.persistenceMaxQPS": 100000,
    # Changes of task queues, namespaces and versions.
    "frontend.rps.namespaceReplicationInducingAPIs": 100000,
    "matching.rps": 100000,
    "matching.persistenceMaxQPS": 100000,
    # Off by default; always on in Everlog.
    "matching.enableFairness": "true",
    "matching.numTaskqueueReadPartitions": 1,
    "matching.numTaskqueueWritePartitions": 1,
    "history.transferProcessorEnsureCloseBeforeDelete": "false",
    "history.visibilityProcessorEnsureCloseBeforeDelete": "false",
}
# Off by default, and enabled by the same key on both servers. Scripts with `by_default=True` test them disabled.
SWITCHED_ON = {
    "nexusoperation.enableStandalone": "true",
    "frontend.WorkflowPauseEnabled": "true",
    "frontend.WorkflowTimeSkippingEnabled": "true",
    "history.enableUpdateCallbacks": "true",
    "activity.enableCallbacks": "true",
    "history.enableSignalWithStartFromWorkflow": "true",
    "callback.allowedAddresses": '[{"Pattern":"127.0.0.1:*","AllowInsecure":true},{"Pattern":"*.secure.invalid"}]',
}
# Settings under which no leader changes, even on a busy machine. A new leader dispatches a started workflow task again,
# which Temporal does not, and balancing would move most shards of a new cluster while the first cases run.
STABLE_LEADERS = ("raft.balance_ms=0", "raft.election_min_ms=3000", "raft.election_max_ms=4000")


class Server:
    """A server that this suite starts and stops, or (without `command`) one that is already running."""

    def __init__(self, name, addresses, command=None, http=None, ui=None, peer=None):
        self.name = name
        self.addresses = addresses
        # The HTTP API of each node; for a server that is already running, the default port.
        self.http = http or [default_http_address(address) for address in addresses]
        self.ui = ui
        self.peer = peer  # The peer port of an Everlog node.
        self.command = command
        self.process = None
        self.directory = None

    def __enter__(self):
        if self.command:
            self.directory = tempfile.mkdtemp(prefix=f"conformance-{self.name}-")
            self.log = pathlib.Path(self.directory) / "output.log"
            command = [part.replace("{directory}", self.directory) for part in self.command]
            with self.log.open("wb") as out:
                self.process = subprocess.Popen(
                    command,
                    stdout=out,
                    stderr=subprocess.STDOUT,
                    stdin=subprocess.DEVNULL,
                    cwd=self.directory,
                    preexec_fn=die_with_parent,
                )
        try:
            self.wait_until_ready()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *_):
        self.stop()

    def wait_until_ready(self):
        """Waits until every address answers for the namespace `default`."""
        deadline = time.monotonic() + START_SECONDS_MAX
        for address in self.addresses:
            while not wire.is_ready(address):
                if self.process and self.process.poll() is not None:
                    sys.exit(f"{self.name} exited with code {self.process.returncode}:\n{self.tail()}")
                if time.monotonic() > deadline:
                    sys.exit(f"{self.name} at {address} is not ready:\n{self.tail()}")
                time.sleep(0.1)

    def stop(self):
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            try:
                self.process.wait(STOP_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                print(f"{self.name} ignored SIGTERM:\n{self.tail()}", file=sys.stderr)
                self.process.kill()
                self.process.wait()
        if self.directory:
            shutil.rmtree(self.directory, ignore_errors=True)

    def import_command(self):
        """The command that imports this server's workflows into itself, or None if it is not Everlog."""
        return self.peer and [self.command[0], "import", "--address", self.addresses[0], "--peer", self.peer]

    def tail(self) -> str:
        if not self.process:
            return "(not started by this suite)"
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-20:])


class StableCluster(Server):
    """Several Everlog nodes whose leaders are spread before the first case, and do not change afterwards."""

    def __init__(self, addresses, command, http, ui):
        peer_port = free_ports(len(addresses))
        command = [*command, "--nodes", str(len(addresses)), "--peer-port", str(peer_port)]
        super().__init__("everlog", addresses, command + [f"--set={it}" for it in STABLE_LEADERS], http, ui)
        self.peer = f"127.0.0.1:{peer_port}"

    def wait_until_ready(self):
        """Also assigns the leaders round-robin, so that calls and messages between shards cross nodes."""
        super().wait_until_ready()
        deadline = time.monotonic() + START_SECONDS_MAX
        while report := self.spread_leaders():
            if time.monotonic() > deadline:
                sys.exit(f"cannot spread the leaders of {self.name}:\n{report}\n{self.tail()}")
            time.sleep(0.1)

    def spread_leaders(self) -> str:
        """Requests the transfers that are still needed. Returns an empty string if there were none, else a report."""
        status = self.cluster("status", "--json")
        nodes = [node for node in json.loads(status.stdout or "{}").get("nodes", []) if node.get("shards")]
        if len(nodes) < len(self.addresses):
            return f"not all nodes report their shards: {status.stderr}"
        transfers = [
            self.cluster("transfer-leader", f"--shard={shard['shard']}", f"--to={node['node']}")
            for node in nodes
            for shard in node["shards"]
            if shard["shard"] % len(nodes) + 1 == node["node"] and not shard["serving"]
        ]
        return "\n".join(f"exit code {it.returncode}: {it.stdout}{it.stderr}" for it in transfers)

    def cluster(self, *arguments):
        command = [self.command[0], "cluster", "--peer", self.peer, *arguments]
        return subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)


def under_test(options, switched_on=SWITCHED_ON, with_ui=False, nodes=None):
    """The server that the command line selects for testing."""
    if options.server:
        return Server("the server under test", options.server.split(","))
    if options.against_itself:
        return temporal("second-temporal", switched_on, with_ui)
    return everlog(options.everlog, nodes or options.nodes, switched_on=switched_on, with_ui=with_ui)


def reference(options, switched_on=SWITCHED_ON):
    """The Temporal server to compare with. One that is already running is expected to have the usual settings."""
    if options.temporal and switched_on == SWITCHED_ON:
        return Server("temporal", [options.temporal])
    return temporal("temporal", switched_on)


def temporal(name, switched_on, with_ui=False):
    """Temporal's development server, in memory, on a free port."""
    port, http, ui = free_ports(1), free_ports(1), free_ports(1)
    command = [temporal_cli(), "server", "start-dev", "--ip", "127.0.0.1"]
    command += ["--ui-port", str(ui)] if with_ui else ["--headless"]
    command += ["--port", str(port), "--http-port", str(http), "--log-level", "error"]
    for key, value in {**TEMPORAL_SETTINGS, **callback_url(http), **switched_on}.items():
        command += ["--dynamic-config-value", f"{key}={value}"]
    return Server(name, [f"127.0.0.1:{port}"], command, [f"127.0.0.1:{http}"], f"127.0.0.1:{ui}")


def everlog(binary, nodes, with_ui=False, switched_on=SWITCHED_ON):
    """Everlog, one node or several, its data in a directory that is removed afterwards."""
    port, http = free_ports(nodes), free_ports(nodes)
    command = [str(pathlib.Path(binary).resolve()), "dev", "--port", str(port), "--http-port", str(http)]
    # Frequent checkpoints, so that the cases read histories from sled.
    command += ["--data-dir", "{directory}/data", "--set=store.checkpoint_seconds=2"]
    for key, value in {**callback_url(http), **switched_on}.items():
        command += ["--dynamic-config-value", f"{key}={value}"]
    ui_port = free_ports(nodes)
    if with_ui:
        command += ["--ui-port", str(ui_port)]
    addresses = [f"127.0.0.1:{port + i}" for i in range(nodes)]
    over_http = [f"127.0.0.1:{http + i}" for i in range(nodes)]
    ui = f"127.0.0.1:{ui_port}"
    if nodes > 1:
        return StableCluster(addresses, command, over_http, ui)
    peer_port = free_ports(1)
    return Server("everlog", addresses, [*command, f"--peer-port={peer_port}"], over_http, ui, f"127.0.0.1:{peer_port}")


def callback_url(http_port):
    """The setting for the callback URL at which other servers complete an operation."""
    url = f"http://127.0.0.1:{http_port}/namespaces/{{{{.NamespaceName}}}}/nexus/callback"
    return {"component.nexusoperations.callback.endpoint.template": f'"{url}"'}


def default_http_address(address) -> str:
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + 10}"


def temporal_cli() -> str:
    """The `temporal` program of the suite's own environment."""
    return str(pathlib.Path(sys.executable).parent / "temporal")


def free_ports(count: int) -> int:
    """The first of `count` consecutive unused ports.

    Taken below the range from which the kernel gives ports to outgoing connections, so that none of those can take one
    before the server does.
    """
    for port in range(FIRST_PORT, 32000, count):
        if all(is_free(port + i) for i in range(count)):
            return port
    raise RuntimeError("no free port")


_given = set()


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
