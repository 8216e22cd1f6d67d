"""Sends the largest values of one field, and checks what they leave behind."""

import contextlib
import functools
import itertools
import threading
import time

from harness import wire

from . import api, cases, values
from .node import MEMORY_LIMIT_BYTES, QUOTA_BYTES, UNLIMITED

# A call that keeps less than this has kept nothing large.
LARGE_BYTES = 200_000
# A namespace that stores this much keeps nothing large any more, not even to finish work.
FULL_BYTES = 6 * QUOTA_BYTES
# Requests are admitted up to twice the quota, and a value may be copied into states, histories and visibility rows.
COPIES_MAX = 5
STORED_BYTES_MAX = (2 * COPIES_MAX + 1) * QUOTA_BYTES
MEMORY_BYTES_MAX = MEMORY_LIMIT_BYTES // 4
RESTART_FACTOR_MAX = 2
# Requests that are prepared before the first is sent, because a full namespace cannot prepare any.
BURST = 4
PREPARATION_BYTES = 8000
# Of a wait for background work; about 16 s in which the machine runs.
ATTEMPTS_MAX = 40
OPEN_METHODS = ("GetSystemInfo", "Check", "Watch")
FAULTS = ("Internal", "Unknown", "Unavailable", "DataLoss", "DeadlineExceeded")


class SlowRestart(AssertionError):
    """Other load on the machine adds to CPU time, so this counts only if it happens again."""


class Trial:
    def __init__(self, node, case, path=None, example=None):
        self.node, self.case, self.path, self.example = node, case, path, example

    def prepare(self, tenant, id_bytes=0):
        tenant.id = f"id-{next(values.NUMBERS)}".ljust(id_bytes, "x")
        return tenant.request(self.case.method, **self.case.prepare(tenant))

    def send(self, caller, message, queue=None):
        """Returns the rejection, if any."""
        try:
            with worker(caller, queue) if queue and self.case.method in cases.ANSWERED else contextlib.nullcontext():
                caller.send(self.case.method, message)
        except wire.Failure as failure:
            assert failure.code not in FAULTS, repr(failure)
            return failure
        if queue and self.case.method in cases.NEXUS_RESPONSES:
            eventually(lambda: cases.has_completed_attempt(caller, queue), "the response has no effect")

    def tenant(self, size):
        """A tenant whose quota has space for `size`. A node measures each new one, so tenants are used again."""
        # A batch is charged for its decoded size, which for a list is far above `size`.
        is_amplified = self.case.method == "StartBatchOperation" and str(self.path).endswith("[]")
        if is_amplified or "Namespace" in self.case.method or values.MEDIUM_BYTES < size <= values.BLOB_BYTES:
            return self.node.tenant()
        tenant, used = self.node.reusable or (self.node.tenant(), 0)
        # A request above the hard limit is not charged.
        used += PREPARATION_BYTES + (size if size <= values.MEDIUM_BYTES else 0)
        self.node.reusable = (tenant, used) if used < QUOTA_BYTES // 4 else None
        return tenant

    def valid_request(self):
        tenant = self.node.tenant(None if "Namespace" in self.case.method else UNLIMITED)
        request = self.prepare(tenant)
        rejection = self.send(tenant, request.SerializeToString(), tenant.id)
        assert bool(rejection) == self.case.is_rejected, f"the valid request: {rejection or 'accepted'!r}"
        return request

    def run(self, sizes) -> str:
        """Returns a description of the largest value that was accepted."""
        node = self.node
        if node.is_used:
            node.replace()
        self.fill_memory(values.MESSAGE_BYTES, self.without_credential)
        outcome = None
        for size in sizes[:1] if self.case.is_rejected else sizes:
            if values.MEDIUM_BYTES < size < sizes[0] and not self.path.endswith("[]") and not self.may_be_long:
                continue
            rejection, kept = self.as_tenant(size)
            if not rejection and (kept or not outcome):
                outcome = f"{size} bytes accepted{kept}"
            # A call may succeed and drop a value above the blob limit.
            if not rejection and (kept or size <= values.BLOB_BYTES):
                break
        self.check_others()
        return outcome or f"rejected: {rejection.message}"

    @functools.cached_property
    def may_be_long(self):
        return not self.as_tenant(values.MEDIUM_BYTES)[0]

    def without_credential(self):
        rejection = self.send(self.node.unauthenticated, values.enlarged(self.example, self.path, values.MESSAGE_BYTES))
        is_denied = rejection and rejection.code == "PermissionDenied"
        assert is_denied or self.case.method in OPEN_METHODS, f"without a credential: {rejection!r}"

    def prepared(self, tenant, size):
        """A function that sends a request with the large value. An id must be as long when its object is created."""
        message, field = values.leaf(self.example, self.path)
        is_id = size <= values.ID_BYTES and str(getattr(message, field.name)).startswith("id-")
        request, queue = self.prepare(tenant, size if is_id else 0), tenant.id
        if is_id:
            return lambda: self.send(tenant, request.SerializeToString(), queue)
        return lambda: self.send(tenant, values.enlarged(request, self.path, size), queue)

    def as_tenant(self, size):
        node = self.node
        if node.is_used:
            node.replace()
        tenant = self.tenant(size)
        try:
            first = self.prepared(tenant, size)
        except wire.Failure as failure:
            assert size <= values.ID_BYTES, f"cannot prepare: {failure!r}"
            return failure, ""
        if size <= (values.ID_BYTES if self.path.endswith("[]") else values.MEDIUM_BYTES):
            return first(), ""
        more = []
        with contextlib.suppress(wire.Failure):
            more.extend(self.prepared(tenant, size) for _ in range(min(BURST - 1, FULL_BYTES // size)))
        earlier, memory = node.stored_bytes(), node.memory_bytes()
        node.is_used |= earlier > 2 * QUOTA_BYTES
        rejection = first()
        if not rejection:
            # Meanwhile the node does the work that follows a response, such as that of a schedule.
            self.check_others()
            # What it stores even later must not be attributed to the next call.
            node.is_used |= size >= LARGE_BYTES
        if (stored := node.stored_bytes() - earlier) >= LARGE_BYTES:
            node.is_used = True
            assert size <= values.BLOB_BYTES or stored < size, f"a call above the hard limit stores {stored} bytes"
            # Commands store much more than they are charged, and only the next measurement stops them.
            more = more if stored <= COPIES_MAX * size else []
            return rejection, self.check_stored(tenant, more, earlier, stored)
        if size >= LARGE_BYTES and node.memory_bytes() - memory >= size // 2:
            tenant = tenant if rejection else node.tenant(UNLIMITED)
            with contextlib.suppress(wire.Failure):
                return rejection, self.fill_memory(size, lambda: self.prepared(tenant, size)())
        return rejection, ""

    def fill_memory(self, size, send):
        """Repeats a call for as long as the node's memory grows with it."""
        before = self.node.memory_bytes()
        for count in itertools.count(1):
            send()
            self.check_memory()
            if (grown := self.node.memory_bytes() - before) < count * max(size, LARGE_BYTES) * 3 // 4:
                break
        if count <= BURST:
            return ""
        self.node.is_used = True
        self.check_others()
        return f", {grown} in memory"

    def check_memory(self):
        allowed = self.node.empty_memory_bytes + MEMORY_BYTES_MAX
        eventually(lambda: self.node.memory_bytes() <= allowed, f"more than {MEMORY_BYTES_MAX} bytes stay in memory")

    def check_stored(self, tenant, more, earlier, stored):
        node = self.node
        for send in more:
            send()
            if (added := node.stored_bytes() - earlier - stored) < LARGE_BYTES:
                break
            assert stored < FULL_BYTES, f"with {stored} bytes stored, a call adds {added}"
            stored += added
        assert stored <= STORED_BYTES_MAX, f"{stored} bytes are stored"
        self.check_memory()
        memory = node.memory_bytes() - node.empty_memory_bytes
        self.check_others()
        allowed = RESTART_FACTOR_MAX * node.usual_restart
        if (seconds := node.restart(allowed)) > allowed:
            raise SlowRestart(f"a restart takes {seconds:.2f} s of CPU or more, and usually {node.usual_restart:.2f} s")
        # The restart has cleared what admission has charged, so only a measurement that finds the rows rejects this.
        if stored >= QUOTA_BYTES * 3 // 2:
            eventually(lambda: is_over_quota(tenant), f"the quota does not count {stored} stored bytes")
        return f", {stored} stored, {memory} in memory, restart {seconds / node.usual_restart:.1f} times the usual"

    def check_others(self):
        """Another tenant runs a workflow and adds to what namespaces share, and the administrator registers one."""
        other = self.node.neighbour
        other.id = f"id-{next(values.NUMBERS)}"
        cases.idle(other, cases.command("complete_workflow_execution"))
        other.call("DescribeWorker", **cases.worker(other))
        other.call("UpdateTaskQueueConfig", task_queue=other.id, **cases.QUEUE_CONFIG)
        self.node.tenant()


def eventually(condition, complaint):
    for attempt in range(ATTEMPTS_MAX):
        if condition():
            return
        time.sleep(0.02 * attempt)
    raise AssertionError(complaint)


def is_over_quota(tenant):
    """Tries new work that is rejected in any case, and so stores nothing."""
    try:
        tenant.call("SignalWorkflowExecution", workflow_execution={"workflow_id": "none"}, signal_name="s")
    except wire.Failure as failure:
        return failure.code == "ResourceExhausted"


@contextlib.contextmanager
def worker(tenant, queue):
    """Answers one workflow task in the background."""
    method = "PollWorkflowTaskQueue"
    poll = tenant.begin(method, tenant.request(method, task_queue={"name": queue}).SerializeToString())

    def work():
        with contextlib.suppress(wire.grpc.RpcError, wire.Failure):
            cases.answer(tenant, api.new(tenant.node.methods[method].output_type).FromString(next(poll)))

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        poll.cancel()
        thread.join()
