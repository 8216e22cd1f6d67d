"""Runs the scenarios, with a worker for each server; `harness/comparison.py` compares the transcripts."""

import contextlib
import importlib
import pkgutil
import subprocess
import sys
import traceback

from harness import servers
from harness.comparison import ABORTED, NONCE, Comparison, Side

from . import commands, scenarios
from .case import SCENARIOS, Cli

# Each command starts a CLI process, which is expensive.
JOBS_MAX = 4
QUEUE = f"cli-{NONCE}"


def run(options, report):
    for module in pkgutil.iter_modules(scenarios.__path__):
        importlib.import_module(f"{scenarios.__name__}.{module.name}")
    succeeded = set()

    @contextlib.contextmanager
    def serve(_chosen, is_temporal):
        start = servers.reference if is_temporal else servers.under_test
        with start(options) as server, worker(server.addresses[-1]):

            def transcript(scenario, nonce):
                address = server.addresses[SCENARIOS.index(scenario) % len(server.addresses)]
                cli = play(scenario, address, nonce)
                if not is_temporal:
                    succeeded.update(cli.succeeded)
                return cli.lines

            yield Side(server.name, transcript)

    Comparison("cli", serve, lambda chosen: [(chosen, min(options.jobs, JOBS_MAX))], options, report).run(SCENARIOS)
    if not options.only:
        report.add(commands.check(succeeded))


@contextlib.contextmanager
def worker(address):
    command = [sys.executable, "-m", "cli.worker", address, QUEUE]
    process = subprocess.Popen(command, preexec_fn=servers.die_with_parent)
    try:
        yield
    finally:
        process.kill()
        process.wait()


def play(scenario, address, nonce) -> Cli:
    cli = Cli(scenario, address, QUEUE, nonce)
    try:
        scenario.function(cli)
    except Exception:
        cli.lines.append(ABORTED + cli.normaliser.text(traceback.format_exc().splitlines()[-1]))
    return cli
