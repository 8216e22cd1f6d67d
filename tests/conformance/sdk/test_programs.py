"""Runs the programs of every SDK: a process for each batch of cases, several at a time.

As in `harness/comparison.py`, a case that fails while the machine stalls is void, and is repeated after the others.
"""

import concurrent.futures
import secrets
import subprocess
import threading
import time

import pytest
from harness import servers, stalls
from harness.cluster import die_with_parent
from harness.parallel import Results, cancelling, selected
from harness.plugin import OPTIONS
from harness.report import Result, show_void

from . import go, java, python, rust, typescript
from .batch import parsed

# Each batch is a process that loads an SDK: more at a time only slows all of them down.
JOBS_MAX = {python: 6, typescript: 3, rust: 4, go: 4, java: 2}
LINES_SHOWN_MAX = 20


class Programs:
    """Collecting an SDK's cases builds its programs. Each SDK has a class, so that a node id can collect it alone."""

    def test_program(self, name, results):
        results.check(name)


class TestPython(Programs):
    language = python


class TestTypeScript(Programs):
    language = typescript


class TestRust(Programs):
    language = rust


class TestGo(Programs):
    language = go


class TestJava(Programs):
    language = java


def pytest_generate_tests(metafunc):
    language = metafunc.cls.language
    if hasattr(language, "missing") and (reason := language.missing()):
        metafunc.parametrize("name", [pytest.param("all", marks=pytest.mark.skip(reason))])
        return

    names = [name for batch in language.batches(lambda _name: True) for name in batch.names]
    if language is python and not metafunc.config.stash[OPTIONS].starts_everlog:
        skip = pytest.mark.skip("the SDKs' test environments need an Everlog binary: use --everlog")
        names.append(pytest.param("sdk/testing", marks=skip))
    metafunc.parametrize("name", names)


@pytest.fixture(scope="class")
def results(request, options):
    with Results(run_language(request.cls.language, set(selected(request, "name")), options)) as results:
        yield results


def run_language(language, waiting, options):
    """Yields the result of each case in `waiting`."""
    jobs = min(options.jobs, JOBS_MAX[language])
    with servers.under_test(options) as server, stalls.Monitor("sdk") as monitor:
        for attempts_left in reversed(range(stalls.ATTEMPTS_MAX)):
            nonce = secrets.token_hex(3)
            batches = list(language.batches(waiting.__contains__))
            with cancelling(concurrent.futures.ThreadPoolExecutor(jobs)) as threads:
                futures = [
                    threads.submit(run_batch, batch, rotated(server.addresses, number), nonce, options)
                    for number, batch in enumerate(batches)
                ]
                for result, start, end in (attempt for future in futures for attempt in future.result()):
                    if result.complaint and attempts_left and (stall := monitor.stall(start, end)):
                        show_void(result, stall)
                    else:
                        waiting.remove(result.name)
                        yield result
            jobs = 1


def rotated(addresses, number):
    """The nodes, starting with a different one for each batch."""
    first = number % len(addresses)
    return [*addresses[first:], *addresses[:first]]


def run_batch(batch, addresses, nonce, options):
    """The result of each case, with the times of its start and its end."""
    start = time.monotonic()
    limit = batch.seconds * options.timeout_scale
    process = subprocess.Popen(
        batch.command(addresses, nonce),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        env=dict(batch.env, CONFORMANCE_TIMEOUT_SCALE=str(options.timeout_scale)),
        preexec_fn=die_with_parent,
    )
    timeout = threading.Timer(limit, process.kill)
    timeout.start()

    waiting = set(batch.names)
    attempts = []
    output = []
    for line in process.stdout:
        record = parsed(line)
        if record and record["case"] in waiting:
            waiting.remove(record["case"])
            end = time.monotonic()
            attempts.append((Result(record["case"], record["complaint"]), end - record["seconds"], end))
        else:
            output.append(line.rstrip())

    code = process.wait()
    reason = f"not reported, exit code {code}" if timeout.is_alive() else f"timed out after {limit:g} s"
    timeout.cancel()
    complaint = "\n".join([reason, *output[-LINES_SHOWN_MAX:]])
    return attempts + [(Result(name, complaint), start, time.monotonic()) for name in sorted(waiting)]
