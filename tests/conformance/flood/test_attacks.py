"""Runs each attack while one caller starts workflows, and new callers connect.

A case fails if a start fails, if a call needs a retry while the machine runs normally, or if a new caller is
rejected. Times and memory are only printed. A second node, the control, gets the same starts and no attack: it shows
what the machine and the starts themselves account for.
"""

import concurrent.futures
import pathlib
import re
import sys
import time
import uuid

import pytest
from harness import stalls, wire
from harness.cluster import WAIT_SECONDS_MAX
from harness.report import show
from security.site import Site

CALM_SECONDS = 5
PAUSE_SECONDS = 0.002
NEWCOMER_EVERY_SECONDS = 0.5
# Longer than the timeout for silent connections, and than the allocator retains freed memory.
REST_SECONDS = 15
ON_EVERY_PORT = ("silent", "garbage", "half_open", "slow")
ATTACKS = {
    "peer": ON_EVERY_PORT,
    "metrics": ON_EVERY_PORT,
    "ui": ON_EVERY_PORT,
    "http": (*ON_EVERY_PORT, "unread_documents", "deep_json"),
    # The last one leaves its workflows in the node.
    "api": (*ON_EVERY_PORT, "idle", "endless_header", "resets", "unfinished_calls", "large_metadata", "large_calls"),
}


class Watched:
    """A node, and a caller who is connected to it."""

    def __init__(self, site):
        site.open(1)
        self.site, self.node, self.key = site, site.nodes[0], site.key("flood", "default:write")
        self.caller = site.caller(self.key)
        self.latest = None  # The id of the workflow that was started last.

    def start(self):
        """Starts a workflow and returns the latency in milliseconds. A delayed workflow takes no memory of the node."""
        begun = time.monotonic()
        self.latest = str(uuid.uuid4())
        self.caller.start(self.latest, workflow_start_delay={"seconds": 86_400})
        return 1000 * (time.monotonic() - begun)

    def connect(self):
        """The seconds until a new caller is served. Like an SDK, it retries if its connection breaks."""
        begun = time.monotonic()
        while True:
            caller = self.site.caller(self.key)
            try:
                caller.call("DescribeNamespace")
                return time.monotonic() - begun
            except wire.Failure as failure:
                if "connection limit" in failure.message or time.monotonic() > begun + WAIT_SECONDS_MAX:
                    raise
            finally:
                caller.channel.close()

    def megabytes(self):
        status = pathlib.Path(f"/proc/{self.node.process.pid}/status").read_text()
        return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) // 1024


@pytest.fixture(scope="module")
def site(everlog):
    with Site(everlog) as site:
        yield site


@pytest.fixture(scope="module")
def nodes(site, everlog):
    with Site(everlog) as other:
        target = Watched(site)
        control = Watched(other)
        calm(target, control)  # The first calls of a node are slower.
        yield target, control

        time.sleep(REST_SECONDS)
        show(f"after {REST_SECONDS} s idle: {target.megabytes()} MB, control {control.megabytes()} MB")


@pytest.mark.parametrize("port, attack", [(port, it) for port, attacks in ATTACKS.items() for it in attacks])
def test_attack(port, attack, site, nodes, request):
    target, control = nodes
    begun = time.monotonic()
    usual = calm(target, control)[0]
    before = f"before {target.megabytes()} MB, control {control.megabytes()} MB"

    address = getattr(target.node, port)
    attacker = site.spawn("attacker", sys.executable, "-m", "flood.attacks", attack, address, site.ca, target.key)
    request.addfinalizer(attacker.kill)
    site.repeated = 0
    with stalls.Monitor("flood") as monitor:
        attacked, spared, connect, peak = watch(target, control, lambda: attacker.poll() is None)
        stall = monitor.stall(begun, time.monotonic())

    target.caller.call("DescribeWorkflowExecution", execution={"workflow_id": target.latest})
    assert stall or not site.repeated, f"calls needed {site.repeated} retries"
    assert attacker.returncode == 0

    done = (site.directory / "attacker.log").read_text().splitlines()[-1]
    show(
        f"{done}; p99 {attacked:.1f} ms, calm {usual:.1f}, control {spared:.1f}; "
        f"a new caller {connect:.1f} s at most; {peak} MB at most, {before}"
    )


def watch(target, control, is_running):
    """The p99 start latency on both nodes, the longest wait of a new caller, and the peak memory."""

    def every(seconds, measure):
        found = [measure()]
        while is_running():
            time.sleep(seconds)
            found.append(measure())
        return sorted(found)

    with concurrent.futures.ThreadPoolExecutor(4) as threads:
        starts = [threads.submit(every, PAUSE_SECONDS, it.start) for it in (target, control)]
        others = [threads.submit(every, NEWCOMER_EVERY_SECONDS, it) for it in (target.connect, target.megabytes)]
        return *(p99(it.result()) for it in starts), *(it.result()[-1] for it in others)


def calm(target, control):
    until = time.monotonic() + CALM_SECONDS
    return watch(target, control, lambda: time.monotonic() < until)


def p99(times):
    return times[len(times) * 99 // 100]
