"""Runs the programs of every SDK: a process for each batch of cases, several at a time.

As in `harness/comparison.py`, a case that fails while the machine stalls is void, and is repeated after the others.
"""

import concurrent.futures
import json
import os
import secrets
import subprocess
import threading
import time

from harness import node, servers, stalls
from harness.report import Result, selected

from . import go, java, python, rust, topics, typescript

# Each batch is a process that loads an SDK: more at a time only slows all of them down.
JOBS_MAX = {python: 6, typescript: 3, rust: 4, go: 4, java: 2}
# The SDKs that are skipped on a machine without their toolchain.
MISSING = {typescript: node.missing, go: go.missing, java: java.missing}
LINES_SHOWN_MAX = 20


def run(options, report):
    def is_chosen(name):
        return selected(name, options)

    if not options.only:
        for result in topics.check():
            report.add(result)
    if not options.starts_everlog:
        report.skip("sdk/testing", "the SDKs' test environments need an Everlog binary: use --everlog")
    for language in JOBS_MAX:
        if language in MISSING and (reason := MISSING[language]()):
            report.skip(f"{language.DIRECTORY.name}/*", reason)
        # Collecting the batches installs, bundles and compiles, so it is done before the server starts.
        elif batches := list(language.batches(is_chosen)):
            with servers.under_test(options) as server, stalls.Monitor("sdk") as monitor:
                run_language(language, batches, server, monitor, options, report)
        elif not options.only:
            report.add(Result(language.__name__, 0.0, "the SDK's programs list no cases"))


def run_language(language, batches, server, monitor, options, report):
    jobs = min(options.jobs, JOBS_MAX[language])
    for attempts_left in reversed(range(stalls.ATTEMPTS_MAX)):
        nonce, void = secrets.token_hex(3), set()

        def conclude(result):
            end = time.monotonic()
            if result.complaint and attempts_left and (stall := monitor.stall(end - result.seconds, end)):
                report.void(result, stall)
                void.add(result.name)
            else:
                report.add(result)

        executor = concurrent.futures.ThreadPoolExecutor(jobs)
        try:
            futures = [
                executor.submit(run_batch, batch, rotated(server.addresses, number), nonce, options, conclude)
                for number, batch in enumerate(batches)
            ]
            for future in futures:
                future.result()
        finally:
            executor.shutdown(cancel_futures=True)
        if not void:
            return
        batches, jobs = list(language.batches(void.__contains__)), 1


def rotated(addresses, number):
    """The nodes, starting with a different one for each batch."""
    first = number % len(addresses)
    return [*addresses[first:], *addresses[:first]]


def run_batch(batch, addresses, nonce, options, conclude):
    """Calls `conclude` for each case as the process reports it, and at the end for those that it did not report."""
    start = time.monotonic()
    limit = batch.seconds * options.timeout_scale
    process = subprocess.Popen(
        batch.command(addresses, nonce),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        env=dict(batch.env or os.environ, CONFORMANCE_TIMEOUT_SCALE=str(options.timeout_scale)),
        preexec_fn=servers.die_with_parent,
    )
    timeout = threading.Timer(limit, process.kill)
    timeout.start()
    waiting, output = set(batch.names), []
    for line in process.stdout:
        record = parsed(line)
        if record and record["case"] in waiting:
            waiting.remove(record["case"])
            conclude(Result(record["case"], record["seconds"], record["complaint"]))
        else:
            output.append(line.rstrip())
    code = process.wait()
    reason = f"not reported, exit code {code}" if timeout.is_alive() else f"timed out after {limit:g} s"
    timeout.cancel()
    for name in sorted(waiting):
        conclude(Result(name, time.monotonic() - start, "\n".join([reason, *output[-LINES_SHOWN_MAX:]])))


def parsed(line):
    """The result of a case, if the line is one."""
    try:
        value = json.loads(line)
    except ValueError:
        return None
    return value if isinstance(value, dict) and "case" in value else None
