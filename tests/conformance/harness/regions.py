"""Hosts in network namespaces, with a delay and packet loss between them.

Not every kernel has netem. So each host has a TUN device, and a relay process carries the packets. The test's own
namespace is one more host, which is next to all others.
"""

import collections
import contextlib
import ctypes
import fcntl
import multiprocessing
import os
import random
import select
import shutil
import struct
import subprocess
import time

import pytest

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
# Jumbo frames, since the relay's speed is in packets.
MTU = 9000
OWN_HOST = 100
DESTINATION_LAST_BYTE = 19

libc = ctypes.CDLL(None)


class Regions(contextlib.ExitStack):
    """Hosts 1 to `count`. A packet between two of them takes half of `round_trip` seconds, or is lost."""

    def __init__(self, count: int, round_trip: float, loss: float):
        super().__init__()
        if os.geteuid() != 0 or not shutil.which("ip") or not os.path.exists("/dev/net/tun"):
            pytest.skip("it needs root, `ip` and /dev/net/tun")

        # RFC 2544 reserves this range for tests of networks.
        self.subnet = f"198.18.{random.randrange(256)}"
        self.original = self.enter_context(open("/proc/thread-self/ns/net"))
        self.namespaces = {}
        devices = {OWN_HOST: self.add_device(OWN_HOST)}
        for host in range(1, count + 1):
            assert libc.unshare(CLONE_NEWNET) == 0
            self.namespaces[host] = self.enter_context(open("/proc/thread-self/ns/net"))
            with self.inside(host):
                devices[host] = self.add_device(host)

        # The host that is cut off, or 0.
        self.isolated = multiprocessing.RawValue("i", 0)
        process = multiprocessing.get_context("fork").Process(
            target=relay, args=(devices, round_trip / 2, loss, self.isolated), daemon=True
        )
        process.start()
        self.callback(process.kill)

    def address(self, host: int) -> str:
        return f"{self.subnet}.{host}"

    @contextlib.contextmanager
    def inside(self, host: int):
        """Sockets and processes that this thread creates meanwhile belong to the host."""
        assert libc.setns(self.namespaces[host].fileno(), CLONE_NEWNET) == 0
        try:
            yield
        finally:
            assert libc.setns(self.original.fileno(), CLONE_NEWNET) == 0

    def add_device(self, host: int) -> int:
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        self.callback(os.close, device)
        reply = fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"region%d", IFF_TUN_NO_PI))
        name = reply[:16].rstrip(b"\0").decode()

        commands = ["link set lo up", f"link set {name} up mtu {MTU} txqueuelen 10000"]
        commands.append(f"address add {self.address(host)}/24 dev {name}")
        # As docs/regions.md advises, whatever the machine's default is.
        commands.append(f"route replace {self.subnet}.0/24 dev {name} congctl bbr")
        subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
        return device


def relay(devices: dict[int, int], delay: float, loss: float, isolated):
    hosts = {device: host for host, device in devices.items()}
    in_flight = collections.deque()

    while True:
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for device in select.select(list(hosts), [], [], timeout)[0]:
            packet = os.read(device, MTU)
            ends = (hosts[device], packet[DESTINATION_LAST_BYTE])
            if packet[0] >> 4 != 4 or ends[1] not in devices or isolated.value in ends:
                continue
            if OWN_HOST in ends:
                os.write(devices[ends[1]], packet)
            elif random.random() >= loss:
                in_flight.append((time.monotonic() + delay, devices[ends[1]], packet))

        while in_flight and in_flight[0][0] <= time.monotonic():
            _, device, packet = in_flight.popleft()
            os.write(device, packet)
