"""Containers without an engine: processes under bubblewrap, each host with its own address in a private network.

The root file system stands in for the image. It has only busybox, the binary under test and its libraries.
"""

import contextlib
import ctypes
import os
import pathlib
import random
import select
import shutil
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading

import pytest

from . import eventually, run, tools

IMAGE_USER = 7233
SUBNET = "10.72.33"
# The address at which containers reach the test.
GATEWAY = f"{SUBNET}.1"
CLONE_NEWNET = 0x40000000


@contextlib.contextmanager
def private_network():
    """Moves this thread, and the threads and processes that it starts, to a new network namespace."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original:
        if libc.unshare(CLONE_NEWNET) != 0:
            pytest.skip("needs root, for network namespaces")
        try:
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


class Sandbox:
    """The network, the image and the processes of one test. `cleanup` removes them; the logs stay."""

    def __init__(self, cleanup: contextlib.ExitStack, everlog: pathlib.Path, logs: pathlib.Path):
        self.cleanup, self.logs, self.addresses, self.namespaces = cleanup, logs, {}, {}
        self.bwrap, self.ip = tools.system("bwrap", "bubblewrap"), tools.system("ip", "iproute2")
        busybox = tools.system("busybox", "busybox-static")
        cleanup.enter_context(private_network())
        self.configure("link add name hub up type bridge", f"address add {GATEWAY}/24 dev hub")
        # A bridge would otherwise change its MAC address as hosts are added.
        self.configure("link set hub address 02:00:00:00:00:01")
        # The image's user cannot enter pytest's directories.
        self.files = pathlib.Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.files.chmod(0o755)
        self.bin, self.hosts = self.volume("bin"), self.files / "hosts"
        shutil.copy(everlog, self.bin / "everlog")
        run(shutil.copy(busybox, self.bin), "--install", self.bin)

    def configure(self, *commands: str, within=()):
        run(*within, self.ip, "-batch", "-", input="\n".join(["link set lo up", *commands]))

    def volume(self, name: str, group: int = IMAGE_USER) -> pathlib.Path:
        path = self.files / name
        path.mkdir(exist_ok=True)
        os.chown(path, 0, group)
        path.chmod(0o2775)
        return path

    def spawn(self, name: str, *command, **options) -> subprocess.Popen:
        with open(self.logs / f"{name}.log", "a") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def address(self, host: str) -> str:
        """The address of a host, which gets a network namespace and a DNS name on first use."""
        if host not in self.addresses:
            address = self.addresses[host] = f"{SUBNET}.{len(self.addresses) + 2}"
            with private_network():
                pid = self.spawn("network", "sleep", "infinity").pid
            self.namespaces[host] = ["nsenter", f"--net=/proc/{pid}/ns/net"]
            self.configure(f"link add name veth{pid} up master hub type veth peer name eth0 netns {pid}")
            self.configure("link set eth0 up", f"address add {address}/24 dev eth0", within=self.namespaces[host])
            with open(self.hosts, "a") as hosts:
                print(address, host, file=hosts)
        return self.addresses[host]

    def container(self, host: str, env: dict, mounts, read_only: bool, user=IMAGE_USER, group=IMAGE_USER) -> list[str]:
        """The prefix that runs a command as process 1 of a container. A mount is (source, target, is read-only)."""
        self.address(host)
        command = [*self.namespaces[host], "setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups"]
        command += [self.bwrap, "--unshare-pid", "--as-pid-1", "--die-with-parent", "--clearenv"]
        command += ["--proc", "/proc", "--dev", "/dev", "--ro-bind", self.bin, "/bin"]
        command += ["--ro-bind", self.hosts, "/etc/hosts"]
        for path in "/lib", "/lib64", "/etc/ssl/certs/ca-certificates.crt":
            command += ["--ro-bind-try", path, path]
        for source, target, is_read_only in mounts:
            command += ["--ro-bind" if is_read_only else "--bind", source, target]
        for name, value in {"PATH": "/bin", **env}.items():
            command += ["--setenv", name, value]
        return list(map(str, command + (["--remount-ro", "/"] if read_only else [])))

    def publish(self, port: int, backends):
        """Forwards each connection to a loopback port to one of the (address, port) pairs that `backends()` returns."""

        def forward(client, *_):
            with contextlib.suppress(OSError, IndexError), socket.create_connection(random.choice(backends())) as node:
                while True:
                    for source in select.select([client, node], [], [])[0]:
                        if not (data := source.recv(65536)):
                            return
                        (node if source is client else client).sendall(data)

        server = self.cleanup.enter_context(socketserver.ThreadingTCPServer(("127.0.0.1", port), forward))
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        self.cleanup.callback(server.shutdown)


def send_signal(container: subprocess.Popen, name: str):
    """Signals process 1 of a container, unless it has exited."""
    if container.poll() is None:
        subprocess.run(["pkill", f"-{name}", "--parent", str(container.pid)])


class Load:
    """Runs `support.ledger` in a sandbox, with the variables `TEMPORAL_*` of `env`."""

    LEDGER = (sys.executable, "-m", "support.ledger")

    def __init__(self, sandbox: Sandbox, **env: str):
        self.sandbox, self.env, self.record = sandbox, os.environ | env, sandbox.logs / "ledger"
        self.record.touch()

    @contextlib.contextmanager
    def running(self):
        process = self.sandbox.spawn("load", *self.LEDGER, "load", self.record, env=self.env)
        self.await_progress()
        yield
        process.terminate()
        assert process.wait() == 0, "the load has failed; see load.log"

    def await_progress(self):
        wanted = self.record.read_text().count("update") + 10
        eventually(lambda: self.record.read_text().count("update") >= wanted, "acknowledged calls")

    def check(self):
        print(run(*self.LEDGER, "check", self.record, env=self.env).splitlines()[-1])
