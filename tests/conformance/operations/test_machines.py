"""docs/operations/failures.md: three nodes on real parts, whose names, addresses, clocks and disks misbehave.

Each node has a network namespace, a small file system and a clock. The nodes use TLS, and know each other by names
from dnsmasq. A worker of the Python SDK reaches them through nginx.
"""

import asyncio
import contextlib
import datetime
import os
import pathlib
import shutil
import signal
import socket
import time
import uuid

import pytest
from harness import wire
from harness.cluster import WAIT_SECONDS_MAX, Cluster, free_address, until
from harness.regions import OWN_HOST, Regions
from harness.report import show
from temporalio import activity, workflow
from temporalio.api.taskqueue.v1 import TaskQueue
from temporalio.api.workflowservice.v1 import PollActivityTaskQueueRequest
from temporalio.client import Client, WorkflowExecutionStatus
from temporalio.common import WorkflowIDConflictPolicy, WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError
from temporalio.worker import Worker

from . import ROOT

PROGRAMS = ("dnsmasq", "nginx", "haproxy", "cc", "openssl", "nsenter", "unshare")
DISK_BYTES = 256 << 20
MONTH_SECONDS = 30 * 86400
CLIENTS = 3
NAP_SECONDS = 2
# The error of cluster time that docs/operations/failures.md allows.
TOLERANCE_SECONDS = 2.5
# Longer than the timeouts of connections and elections.
FAULT_SECONDS = 8
IDLE_POLLS = 10

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off; client_max_body_size 0;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    upstream everlog {{ {servers} }}
    server {{ listen {address} http2; location / {{ grpc_pass grpcs://everlog; grpc_read_timeout 60s; }} }}
}}
"""
HAPROXY = """
defaults
    mode http
    timeout connect 5s
    timeout client 60s
    timeout server 60s
listen everlog
    bind {address} proto h2
    server-template node 1 {server} ssl verify none alpn h2
"""


@activity.defn
async def double(number: int) -> int:
    return 2 * number


@workflow.defn(sandboxed=False)
class Nap:
    """Returns its argument doubled, and the dates before and after a timer."""

    @workflow.run
    async def run(self, number: int, seconds: int) -> tuple[int, float, float]:
        before = workflow.time()
        await asyncio.sleep(seconds)
        timeout = datetime.timedelta(seconds=5)
        return await workflow.execute_activity(double, number, start_to_close_timeout=timeout), before, workflow.time()


class Machines(Cluster):
    """A cluster whose node N is `node-N.test`, on the host `hosts[N]`."""

    def __init__(self, binary, regions):
        super().__init__(binary)
        self.regions = regions
        self.hosts = {node.id: node.id for node in self.nodes}
        self.front = free_address()

    def name(self, node):
        return f"node-{node.id}.test"

    def set_up(self):
        self.run("cc", "-std=c23", "-shared", "-fPIC", "-o", "machine.so", ROOT / "tests/cluster/src/cluster/machine.c", "-ldl")
        (self.directory / "resolv.conf").write_text(f"nameserver {self.regions.address(OWN_HOST)}\n")
        (self.directory / "names").touch()
        self.dns = self.spawn(
            "dnsmasq",
            *("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"),
            *("--bind-interfaces", f"--listen-address={self.regions.address(OWN_HOST)}"),
            f"--addn-hosts={self.directory}/names",
        )
        until(lambda: "started" in (self.directory / "dnsmasq.log").read_text(), True, "dnsmasq")
        self.publish()

        # A certificate for all nodes, as in the Helm chart. It is valid whatever their clocks say.
        names = ",".join(f"DNS:{self.name(node)}" for node in self.nodes)
        self.issue(names)

        peers = ",".join(f"{{id={it.id},peer='{self.name(it)}:7333',api='{self.name(it)}:7233'}}" for it in self.nodes)
        files = "certificate='node.pem',key='node.key'"
        for node in self.nodes:
            self.mount_disk(node)
            node.settings += [f"node_id={node.id}", f"peers=[{peers}]", "bootstrap_expect=3", "insecure=true"]
            node.settings += ["api.listen=[::]:7233", "peer.listen=[::]:7333", "metrics.listen=[::]:7433"]
            node.settings += [f"api.tls={{{files}}}", f"peer.tls={{{files},authority='ca.pem'}}"]
            self.boot(node)
        self.until_ready_all()

        servers = " ".join(f"server {self.regions.address(host)}:7233 max_fails=0;" for host in self.hosts)
        (self.directory / "nginx.conf").write_text(NGINX.format(servers=servers, address=self.front))
        self.spawn_proxy(self.front, "nginx", "-p", self.directory, "-c", "nginx.conf")

    def issue(self, names):
        """Issues certificates with a clock that is two months behind."""
        (self.directory / "clock").write_text(str(-2 * MONTH_SECONDS))
        clock = f"LD_PRELOAD={self.directory}/machine.so", f"EVERLOG_TEST_MACHINE={self.directory}"
        new = "env", *clock, "openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "365"
        self.run(*new, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.pem")
        self.run(
            *(*new, "-subj", "/CN=node", "-keyout", "node.key", "-out", "node.pem"),
            *("-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"),
            *("-addext", f"subjectAltName=DNS:everlog-peer,{names}"),
        )

    def spawn_proxy(self, address, name, *arguments):
        def listens():
            host, port = address.split(":")
            socket.create_connection((host, int(port))).close()
            return True

        self.until_ready(name, self.spawn(name, name, *arguments), listens)

    def mount_disk(self, node):
        """Gives a node a mount namespace, with its own disk and name server."""
        mount = self.directory / node.name / "disk"
        mount.mkdir(parents=True)
        script = "mount --bind resolv.conf /etc/resolv.conf && "
        script += f"mount -t tmpfs -o size={DISK_BYTES} everlog-test {mount} && exec sleep infinity"
        holder = self.spawn(f"disk-{node.id}", "unshare", "--mount", "sh", "-c", script)

        node.disk = pathlib.Path(f"/proc/{holder.pid}/root{mount}")
        until(lambda: shutil.disk_usage(node.disk).total, DISK_BYTES, "the small disk")
        (node.disk / "lost+found").mkdir()
        node.data = mount
        node.launcher = ["nsenter", f"--mount=/proc/{holder.pid}/ns/mnt", f"--wdns={self.directory}"]
        node.env = {"LD_PRELOAD": self.directory / "machine.so", "EVERLOG_TEST_MACHINE": mount.parent}

    def boot(self, node):
        host = self.hosts[node.id]
        node.metrics = f"{self.regions.address(host)}:7433"
        node.on_host = lambda: self.regions.inside(host)
        node.start()

    def publish(self):
        """Lets DNS catch up with the addresses."""
        lines = (f"{self.regions.address(self.hosts[it.id])} {self.name(it)}\n" for it in self.nodes)
        (self.directory / "names").write_text("".join(lines))
        self.dns.send_signal(signal.SIGHUP)

    def set_clock(self, node, seconds):
        (self.directory / node.name / "next").write_text(str(seconds))
        (self.directory / node.name / "next").replace(self.directory / node.name / "clock")

    def kill_all(self):
        for node in self.nodes:
            node.kill()

    def until_ready_all(self):
        for node in self.nodes:
            node.until_ready()

    def until_health(self, status):
        def statuses():
            return [wire.over_http(node.metrics, "GET", "/clusterz")[0] for node in self.nodes]

        until(statuses, [status] * len(self.nodes), "the health of the cluster")

    def log(self, node):
        return (self.directory / f"{node.name}.log").read_text()


@pytest.fixture
def machines(everlog):
    if not all(map(shutil.which, PROGRAMS)):
        pytest.skip(f"it needs {', '.join(PROGRAMS)} on the PATH")
    with Regions(3, 0, 0) as regions, Machines(everlog, regions) as machines:
        machines.set_up()
        yield machines


def addresses_are_swapped(machines):
    machines.kill_all()
    machines.hosts = {node: host % 3 + 1 for node, host in machines.hosts.items()}
    for node in machines.nodes:
        machines.boot(node)
    time.sleep(FAULT_SECONDS)
    machines.publish()


def a_node_restarts_while_dns_hangs(machines):
    node = machines.nodes[1]
    machines.dns.send_signal(signal.SIGSTOP)
    node.kill()
    machines.boot(node)
    until(lambda: "name server" in machines.log(node), True, "the error in the log")
    time.sleep(FAULT_SECONDS)
    machines.dns.send_signal(signal.SIGCONT)


def a_host_falls_silent(machines):
    machines.regions.isolated.value = 1
    time.sleep(FAULT_SECONDS)
    machines.regions.isolated.value = 0


def an_old_clock_boots_first(machines):
    first, last, old = machines.nodes
    machines.kill_all()
    machines.set_clock(old, -MONTH_SECONDS)
    machines.boot(first)
    machines.boot(old)
    time.sleep(FAULT_SECONDS)
    machines.boot(last)
    first.until_ready()
    machines.set_clock(old, 0)


def a_clock_jumps_while_a_node_is_down(machines):
    wrong, down, _ = machines.nodes
    down.kill()
    machines.set_clock(wrong, MONTH_SECONDS)
    time.sleep(FAULT_SECONDS)
    machines.set_clock(wrong, 0)
    machines.boot(down)


def all_disks_are_full_at_boot(machines):
    machines.kill_all()
    for node in machines.nodes:
        with contextlib.suppress(OSError), (node.disk / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(os.urandom(1 << 20))
        assert shutil.disk_usage(node.disk).free == 0
        machines.boot(node)

    machines.until_ready_all()
    machines.until_health(503)
    assert all("ballast is released" in machines.log(node) for node in machines.nodes)
    asyncio.run(delete_a_workflow(machines))
    for node in machines.nodes:
        (node.disk / "filler").unlink()


async def delete_a_workflow(machines):
    client = await Client.connect(machines.front)
    request = wire.METHODS.request(
        "DeleteWorkflowExecution", {"namespace": "default", "workflow_execution": {"workflow_id": "needless"}}
    )
    await client.workflow_service.delete_workflow_execution(request, retry=True)


FAULTS = (
    addresses_are_swapped,
    a_node_restarts_while_dns_hangs,
    a_host_falls_silent,
    an_old_clock_boots_first,
    a_clock_jumps_while_a_node_is_down,
    all_disks_are_full_at_boot,
)


async def persist(call):
    """Repeats a call for as long as the cluster may be away."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            return await call()
        except RPCError:
            if time.monotonic() > deadline:
                raise
            await asyncio.sleep(0.25)


async def start(client, workflow_id, number, seconds):
    def attempt():
        return client.start_workflow(
            Nap.run,
            args=[number, seconds],
            id=workflow_id,
            task_queue="naps",
            id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
        )

    with contextlib.suppress(WorkflowAlreadyStartedError):
        await persist(attempt)
    return client.get_workflow_handle_for(Nap.run, workflow_id)


async def take_naps(client, done: list, stop: asyncio.Event):
    while not stop.is_set():
        number, began = len(done), time.time()
        handle = await start(client, uuid.uuid4().hex, number, NAP_SECONDS)
        doubled, *dates = await asyncio.wait_for(persist(handle.result), WAIT_SECONDS_MAX)
        ended = time.time()

        assert doubled == 2 * number
        assert ended - began >= NAP_SECONDS - 0.1, "a timer is early"
        assert all(began - TOLERANCE_SECONDS <= it <= ended + TOLERANCE_SECONDS for it in dates), "misdated"
        done.append(handle)


def test_nothing_is_lost_early_or_stuck(machines):
    async def run():
        client = await Client.connect(machines.front)
        done, sleepers, stop = [], [], asyncio.Event()
        await start(client, "needless", 0, MONTH_SECONDS)

        async with Worker(client, task_queue="naps", workflows=[Nap], activities=[double]):
            clients = asyncio.gather(*(take_naps(client, done, stop) for _ in range(CLIENTS)))
            for fault in FAULTS:
                sleepers.append(await start(client, fault.__name__, 0, 3600))
                await asyncio.to_thread(fault, machines)
                ended = time.monotonic()
                await asyncio.to_thread(machines.until_ready_all)
                show(f"{fault.__name__}: all nodes were ready {time.monotonic() - ended:.1f} s after its end")

                await asyncio.to_thread(machines.until_health, 200)
                wanted = len(done) + CLIENTS
                await asyncio.to_thread(until, lambda: len(done) >= wanted or clients.done(), True, "progress")
            stop.set()
            await clients

        for handles, status in (done, WorkflowExecutionStatus.COMPLETED), (sleepers, WorkflowExecutionStatus.RUNNING):
            assert {(await handle.describe()).status for handle in handles} == {status}
        assert all((node.disk / "ballast").exists() for node in machines.nodes)

    asyncio.run(run())


def test_idle_polls_end_before_a_proxy_cuts_them_off(machines):
    haproxy = free_address()
    server = f"{machines.regions.address(1)}:7233"
    (machines.directory / "haproxy.cfg").write_text(HAPROXY.format(address=haproxy, server=server))
    machines.spawn_proxy(haproxy, "haproxy", "-db", "-f", "haproxy.cfg")

    async def poll(address, number):
        client = await Client.connect(address)
        request = PollActivityTaskQueueRequest(namespace="default", task_queue=TaskQueue(name=f"idle-{number}"))
        timeout = datetime.timedelta(seconds=70)
        assert not (await client.workflow_service.poll_activity_task_queue(request, timeout=timeout)).task_token

    async def run():
        await asyncio.gather(*(poll(it, n) for it in (machines.front, haproxy) for n in range(IDLE_POLLS)))

    asyncio.run(run())
