"""Makes each attack while one caller starts workflows. A case fails if a start does; times are only printed."""

import pathlib
import re
import sys
import time
import uuid

from harness import cargo
from harness.report import Result, selected
from security.site import Site

CALM_SECONDS = 5
PAUSE_SECONDS = 0.005
# Longer than a silent connection is kept, and than the allocator keeps what was freed.
REST_SECONDS = 15
ON_EVERY_PORT = ("silent", "garbage", "half_open")
ATTACKS = {
    "api": (*ON_EVERY_PORT, "slow", "resets", "large_metadata", "large_calls"),
    "http": (*ON_EVERY_PORT, "deep_json"),
    "ui": ON_EVERY_PORT,
    "peer": ON_EVERY_PORT,
    "metrics": ON_EVERY_PORT,
}


def run(_judge, _subject, options, report):
    with Site(options.everlog or cargo.built_server()) as site:
        site.open(1)
        node, key = site.nodes[0], site.key("flood", "default:write")
        caller = site.caller(key)
        calm(caller)  # The first calls of a node are slower.
        before = megabytes(node)
        for port, attack in ((port, it) for port, attacks in ATTACKS.items() for it in attacks):
            name, begun = f"flood/{port}.{attack}", time.monotonic()
            if selected(name, options.only):
                usual = calm(caller)
                command = (sys.executable, "-m", "flood.attacks", attack, getattr(node, port), site.ca, key)
                attacker = site.spawn("attacker", *command)
                times = starts(caller, lambda: attacker.poll() is None)
                complaint = site.tails() if attacker.returncode else ""
                shown = f"{len(times)} starts: p99 {p99(times):.1f} ms, calm {p99(usual):.1f} ms; {megabytes(node)} MB"
                report.add(Result(name, time.monotonic() - begun, complaint, shown))
        time.sleep(REST_SECONDS)
        print(f"memory: {before} MB before, {megabytes(node)} MB after {REST_SECONDS} s of rest")


def starts(caller, goes_on):
    """The milliseconds that each took."""
    times = []
    while goes_on():
        begun = time.monotonic()
        # A workflow that sleeps takes no memory of the node.
        caller.start(str(uuid.uuid4()), workflow_start_delay={"seconds": 86_400})
        times.append(1000 * (time.monotonic() - begun))
        time.sleep(PAUSE_SECONDS)
    return times


def calm(caller):
    until = time.monotonic() + CALM_SECONDS
    return starts(caller, lambda: time.monotonic() < until)


def p99(times):
    return sorted(times)[len(times) * 99 // 100]


def megabytes(node):
    status = pathlib.Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) // 1024
