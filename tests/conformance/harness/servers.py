"""The development servers of Temporal and Everlog: their settings and command lines. `cluster.py` launches them."""

import contextlib
import pathlib
import sys

from harness import wire
from harness.cluster import Processes, free_ports, until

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
# The defaults of the pinned Temporal, where Everlog has those of 1.33, or needs the feature for its leases.
OLDER_DEFAULTS = {
    "nexusoperation.enableStandalone": "false",
    "frontend.enableCancelWorkerPollsOnShutdown": "false",
    "frontend.WorkerCommandsEnabled": "false",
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
# which Temporal does not. Balancing is put off rather than disabled, so that a new cluster still spreads its leaders.
STABLE_LEADERS = ("raft.election_min_ms=3000", "raft.election_max_ms=4000", "raft.balance_ms=3600000")


class Server(Processes):
    """The addresses of a server's nodes, and the processes that run beside it, such as workers."""

    def __init__(self, name, addresses, http=None, ui=None):
        super().__init__()
        self.name = name
        self.addresses = addresses
        # The HTTP API of each node; for a server that is already running, the default port.
        self.http = http or [default_http_address(address) for address in addresses]
        self.ui = ui
        # Imports this server's workflows into itself. Only an Everlog server that this suite has started has it.
        self.import_command = None

    def start(self, *command):
        process = self.spawn(self.name, *command)
        # `everlog dev` must stop its other nodes before their directory is removed.
        self.callback(self.terminate, process)
        self.until_ready(self.name, process, self.is_ready)

    def is_ready(self) -> bool:
        return all(map(wire.is_ready, self.addresses))

    def connect(self) -> wire.Connection:
        return self.enter_context(contextlib.closing(wire.Connection(self.addresses, self.http, self.import_command)))


def under_test(options, switched_on=SWITCHED_ON, with_ui=False, nodes=None):
    """The server that the command line selects for testing."""
    if options.server:
        return already_running("the server under test", options.server.split(","))
    if options.against_itself:
        return temporal("second-temporal", switched_on, with_ui)
    return everlog(options.everlog, nodes or options.nodes, switched_on, with_ui)


def reference(options, switched_on=SWITCHED_ON):
    """The Temporal server to compare with. One that is already running is expected to have the usual settings."""
    if options.temporal and switched_on == SWITCHED_ON:
        return already_running("temporal", [options.temporal])
    return temporal("temporal", switched_on)


@contextlib.contextmanager
def already_running(name, addresses):
    with Server(name, addresses) as server:
        until(server.is_ready, True, f"{name} at {addresses} to be ready")
        yield server


@contextlib.contextmanager
def temporal(name, switched_on, with_ui=False):
    """Temporal's development server, in memory."""
    port, http, ui = (free_ports(1) for _ in range(3))
    flags = ["--ip=127.0.0.1", f"--port={port}", f"--http-port={http}", "--log-level=error"]
    flags += [f"--ui-port={ui}" if with_ui else "--headless"]
    flags += dynamic_flags(TEMPORAL_SETTINGS | callback_url(http) | switched_on)

    with Server(name, local_addresses(port, 1), local_addresses(http, 1), f"127.0.0.1:{ui}") as server:
        server.start(temporal_cli(), "server", "start-dev", *flags)
        yield server


@contextlib.contextmanager
def everlog(binary, nodes, switched_on, with_ui):
    """`everlog dev`. The leaders of several nodes do not change."""
    # The first port of a cluster is its load balancer. The cases call the nodes, which have the next ones.
    first = 0 if nodes == 1 else 1
    port, http, ui, peer_port = (free_ports(first + nodes) for _ in range(4))
    peer = f"--peer=127.0.0.1:{peer_port}"
    flags = [f"--port={port}", f"--http-port={http}", f"--peer-port={peer_port}", "--data-dir=data"]
    # Frequent checkpoints, so that the cases read histories from sled.
    flags += ["--set=store.checkpoint_seconds=2", *dynamic_flags(callback_url(http) | switched_on)]
    if with_ui:
        flags += [f"--ui-port={ui}"]
    if nodes > 1:
        flags += [f"--nodes={nodes}", *(f"--set={it}" for it in STABLE_LEADERS)]

    addresses = [local_addresses(it + first, nodes) for it in (port, http)]
    with Server("everlog", *addresses, f"127.0.0.1:{ui}") as server:
        server.import_command = [str(binary), "import", "--address", server.addresses[0], peer]
        server.start(binary, "dev", *flags)
        yield server


def local_addresses(first_port, count):
    return [f"127.0.0.1:{first_port + offset}" for offset in range(count)]


def dynamic_flags(settings):
    return [f"--dynamic-config-value={key}={value}" for key, value in settings.items()]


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
