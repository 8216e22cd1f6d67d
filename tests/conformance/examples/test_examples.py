"""Runs each example, with `--live` on Temporal too. It must print what its first comment says, and stay short."""

import concurrent.futures
import contextlib
import os
import pathlib
import subprocess
import sys
import time

from harness import cargo, servers
from harness.report import Result, selected

DIRECTORY = pathlib.Path(__file__).resolve().parents[3] / "client" / "examples"
PRINTS = "//! Prints: "
SECONDS_MAX = 120
# Line limits that keep the examples short: whole programs in rustfmt's default layout, without comments.
LINES_MAX = {
    "hello": 24,
    "subscription": 123,
    "saga": 58,
    "approval": 92,
    "polling": 43,
    "batch": 68,
    "children": 62,
    "agent": 66,
    "search": 61,
    "versions": 91,
    "encryption": 54,
}


def run(options, report):
    chosen = [source for source in sorted(DIRECTORY.glob("*.rs")) if selected(f"examples/{source.stem}", options)]
    with contextlib.ExitStack() as stack:
        running = [stack.enter_context(servers.under_test(options))]
        if options.live:
            running.append(stack.enter_context(servers.reference(options)))
        pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor(4))
        for job in [pool.submit(one, source, server, options) for source in chosen for server in running]:
            report.add(job.result())
    for source in chosen:
        if most := LINES_MAX.get(source.stem):
            count = lines_of(source)
            report.add(Result(f"examples/{source.stem} has {count} lines", 0, f"{most} at most" * (count > most)))


def one(source, server, options) -> Result:
    begun = time.monotonic()
    expected = [line.removeprefix(PRINTS) for line in source.read_text().splitlines() if line.startswith(PRINTS)]
    command = [cargo.beside_server(options, f"examples/{source.stem}"), ",".join(server.addresses)]
    environment = {**os.environ, "PYTHON": sys.executable}
    timeout = SECONDS_MAX * options.timeout_scale
    try:
        ended = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=timeout)
        is_right = ended.returncode == 0 and expected and all(line.strip("`") in ended.stdout for line in expected)
        complaint = "" if is_right else f"it should print {expected}\n{ended.stdout}{ended.stderr}"
    except subprocess.TimeoutExpired as late:
        complaint = f"timed out after {late.timeout:g} s\n{late.stdout}\n{late.stderr}"
    return Result(f"examples/{source.stem} on {server.name}", time.monotonic() - begun, complaint)


def lines_of(source) -> int:
    command = ["rustfmt", "--edition", "2024", "--config-path", "/dev/null"]
    text = subprocess.run(command, input=source.read_text(), capture_output=True, text=True, check=True).stdout
    return sum(1 for line in map(str.strip, text.splitlines()) if line and not line.startswith("//"))
