"""One node that requires roles and gives every namespace a quota, its callers, and measurements from outside."""

import json
import pathlib
import re
import shutil
import statistics
import struct
import time
import uuid

from harness import wire
from harness.cluster import WAIT_SECONDS_MAX, Cluster
from harness.servers import SWITCHED_ON
from harness.wire import grpc

from . import api
from .values import NUMBERS

QUOTA_BYTES = 1_000_000
MEMORY_LIMIT_BYTES = 1 << 30
# The namespaces without a quota: of the other tenant, and for calls that a quota would only slow down.
NEIGHBOUR, UNLIMITED = "default", "unlimited"
EXEMPT = [{"value": 0, "constraints": {"namespace": it}} for it in (NEIGHBOUR, UNLIMITED)]
# The node is replaced after this many tenants, so that their small remains do not add up.
TENANTS_MAX = 100
DAY = {"seconds": 86_400}
DYNAMIC = SWITCHED_ON | {
    "quota.storedBytes": json.dumps([*EXEMPT, {"value": QUOTA_BYTES}]),
    "frontend.enableCancelWorkerPollsOnShutdown": "true",
    "frontend.MaxConcurrentBatchOperationPerNamespace": 100,
    "history.enableWorkflowTaskCompletionPagination": "true",
}
# Make jemalloc and glibc return freed memory at once, so that resident memory is memory in use.
ALLOCATORS = {"_RJEM_MALLOC_CONF": "dirty_decay_ms:0", "MALLOC_MMAP_THRESHOLD_": "65536"}
CHANNEL = {
    "grpc.max_receive_message_length": -1,
    "grpc.max_metadata_size": wire.MESSAGE_BYTES_MAX,
    "grpc.use_local_subchannel_pool": 1,
}


class Node(Cluster):
    def __init__(self, binary, issuer):
        super().__init__(binary)
        self.issuer, self.node, self.channels, self.methods = issuer, self.nodes[0], {}, None
        self.node.env = ALLOCATORS
        self.node.settings += [
            "bootstrap_expect=1",
            f"memory_limit={MEMORY_LIMIT_BYTES}",
            f"auth.jwt.keys={issuer.url}/keys",
            f"auth.jwt.issuer={issuer.url}",
            "auth.jwt.audience=everlog",
            "insecure=true",
            *(f'dynamic."{key}"={json.dumps(value)}' for key, value in DYNAMIC.items()),
        ]
        self.administrator = Caller(self, "administrator", "default", "temporal-system:admin")
        self.neighbour = Caller(self, "neighbour", NEIGHBOUR, f"{NEIGHBOUR}:write")
        self.unauthenticated = Caller(self, "unauthenticated", "default")
        self.callback(self.disconnect)

    def replace(self):
        """Starts the node with an empty data directory."""
        if self.node.data.exists():
            self.node.kill()
            shutil.rmtree(self.node.data)
        self.start()
        self.methods = self.methods or api.reflect(self.channel("administrator"), self.administrator.metadata)
        endpoint = {"name": "end", "target": {"worker": {"namespace": "default", "task_queue": "n"}}}
        self.administrator.call("CreateNexusEndpoint", spec=endpoint)
        self.register(UNLIMITED)
        self.reusable = None
        self.is_used, self.tenants, self.empty_memory_bytes = False, 0, self.memory_bytes()

    def calibrate(self):
        """Measures the usual restart: that of a node with one workflow, whose input is as large as the quota."""
        self.replace()
        start = {"workflow_id": "w", "workflow_type": {"name": "W"}, "task_queue": {"name": "q"}}
        self.tenant().call("StartWorkflowExecution", **start, input={"payloads": [{"data": bytes(QUOTA_BYTES)}]})
        self.usual_restart, self.is_used = statistics.median(self.restart() for _ in range(3)), True

    def restart(self, cpu_seconds_max=WAIT_SECONDS_MAX):
        """Returns the CPU time until the node is ready. Stops waiting at the maximum."""
        self.disconnect()
        self.node.process.terminate()
        self.node.process.wait(WAIT_SECONDS_MAX)
        return self.start(cpu_seconds_max)

    def start(self, cpu_seconds_max=WAIT_SECONDS_MAX):
        self.disconnect()
        self.node.start()
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not self.is_ready() and self.cpu_seconds() <= cpu_seconds_max:
            assert self.node.process.poll() is None and time.monotonic() < deadline, "the node does not start"
            time.sleep(0.02)
        return self.cpu_seconds()

    def is_ready(self):
        try:
            return wire.over_http(self.node.metrics, "GET", "/readyz", seconds=1)[0] == 200
        except OSError:
            return False

    def channel(self, name, address=None):
        if name not in self.channels:
            self.channels[name] = grpc.insecure_channel(address or self.node.api, list(CHANNEL.items()))
        return self.channels[name]

    def disconnect(self):
        while self.channels:
            self.channels.popitem()[1].close()

    def register(self, name):
        self.administrator.call("RegisterNamespace", namespace=name, workflow_execution_retention_period=DAY)
        return name

    def tenant(self, name=None):
        """The administrator of a namespace. By default that is a new one, whose quota is unused."""
        name = name or self.register(f"tenant-{next(NUMBERS)}")
        self.tenants += 1
        self.is_used |= self.tenants > TENANTS_MAX
        return Caller(self, "tenant", name, f"{name}:admin")

    def cpu_seconds(self):
        # The id that `clock_getcpuclockid` returns on Linux.
        return time.clock_gettime(~self.node.process.pid << 3 | 2)

    def memory_bytes(self):
        status = pathlib.Path(f"/proc/{self.node.process.pid}/status").read_text()
        return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) << 10

    def stored_bytes(self):
        """The size of all rows, uncompressed, from the block headers of a backup. The quota's own count is not used."""
        chunks = self.channel("operator", self.node.peer).unary_stream("/everlog.cluster.v1.Operator/Backup")
        backup = b"".join(data for it in chunks(b"", WAIT_SECONDS_MAX) for data in api.values(it, 1))
        frame = struct.Struct("<IQQ")
        at = len("EVERBAK2")
        contents = []
        while at < len(backup):
            size, _, _ = frame.unpack_from(backup, at)
            at += frame.size + size
            contents.append(backup[at - size : at])
        # The first frame is the header, and the last is empty.
        return sum(map(uncompressed_bytes, contents[1:-1]))


def uncompressed_bytes(chunk):
    """The size of the blocks and the records in a chunk of a backup."""
    header = struct.Struct("<II")
    at = header.size
    records_at = at + header.unpack_from(chunk)[1]
    total = int.from_bytes(chunk[records_at : records_at + 4], "little")
    while at < records_at:
        _, size = header.unpack_from(chunk, at)
        at = end_of_lz4(chunk, at + header.size, size)
        total += size
    return total


def end_of_lz4(data, at, size):
    """The position after the LZ4 block that begins at `at` and decompresses to `size` bytes."""

    def length(nibble, at):
        if nibble < 15:
            return nibble, at
        last = re.compile(b"[^\xff]").search(data, at).start()
        return nibble + 255 * (last - at) + data[last], last + 1

    while True:
        token = data[at]
        literals, at = length(token >> 4, at + 1)
        at += literals
        if literals == size:
            return at
        match, at = length(token & 15, at + 2)
        size -= literals + match + 4


class Caller:
    def __init__(self, node, connection, namespace, role=None):
        self.node, self.connection, self.namespace = node, connection, namespace
        credential = {"authorization": f"Bearer {node.issuer.token(role)}"} if role else {}
        self.metadata = tuple((wire.SDK_METADATA | credential).items())
        # The id of the objects that a case creates, and the calls that it leaves waiting.
        self.id, self.waiting = None, []

    def request(self, method, /, **fields):
        kind = self.node.methods[method].input_type
        usual = {"namespace": self.namespace, "identity": "test", "request_id": str(uuid.uuid4())}
        return api.new(kind, **{name: it for name, it in usual.items() if name in kind.fields_by_name} | fields)

    def begin(self, method, message, seconds=WAIT_SECONDS_MAX):
        path = f"/{self.node.methods[method].containing_service.full_name}/{method}"
        stub = self.node.channel(self.connection).unary_stream(path)
        return stub(message, seconds, self.metadata, wait_for_ready=True)

    def send(self, method, message, seconds=WAIT_SECONDS_MAX) -> bytes:
        responses = self.begin(method, message, seconds)
        try:
            return next(responses) if self.node.methods[method].server_streaming else list(responses)[0]
        except grpc.RpcError as error:
            raise wire.Failure(wire.pascal(error.code().name), error.details()[:200], wire.details_of(error)) from None
        finally:
            responses.cancel()

    def call(self, method, /, **fields):
        response = self.send(method, self.request(method, **fields).SerializeToString())
        return api.new(self.node.methods[method].output_type).FromString(response)

    def leave_waiting(self, method, /, **fields):
        self.waiting.append(self.begin(method, self.request(method, **fields).SerializeToString()))
