"""Runs the scenarios, with a worker for each server; `harness/comparison.py` compares the transcripts."""

import contextlib
import importlib
import pkgutil
import sys
import traceback

import pytest
from harness import servers
from harness.comparison import ABORTED, NONCE, Comparison, Side
from harness.parallel import selected

from . import commands, scenarios
from .case import SCENARIOS, Cli

# Each command starts a CLI process, which is expensive.
JOBS_MAX = 4
QUEUE = f"cli-{NONCE}"

for module in pkgutil.iter_modules(scenarios.__path__):
    importlib.import_module(f"{scenarios.__name__}.{module.name}")


@pytest.fixture(scope="module")
def succeeded():
    """The command lines that scenarios ran on the server under test with exit code 0."""
    return set()


@pytest.fixture(scope="module")
def comparison(options, succeeded):
    @contextlib.contextmanager
    def serve(_chosen, is_temporal):
        start = servers.reference if is_temporal else servers.under_test
        with start(options) as server:
            server.spawn("worker", sys.executable, "-m", "cli.worker", server.addresses[-1], QUEUE)

            def transcript(scenario, nonce):
                address = server.addresses[SCENARIOS.index(scenario) % len(server.addresses)]
                cli = play(scenario, address, nonce)
                if not is_temporal:
                    succeeded.update(cli.succeeded)
                return cli.lines

            yield Side(server.name, transcript)

    return Comparison("cli", serve, lambda chosen: [(chosen, min(options.jobs, JOBS_MAX))], options)


@pytest.fixture(scope="module")
def results(request, comparison):
    with comparison.running(selected(request, "scenario"), SCENARIOS) as results:
        yield results


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.name.removeprefix("cli/"))
def test_scenario(scenario, results):
    results.check(scenario.name)


@pytest.mark.usefixtures("results")
def test_every_transcript_has_a_case(comparison):
    orphans = list(comparison.orphans(SCENARIOS))
    assert not orphans, "\n".join(orphans)


def test_every_command(results, succeeded):
    if len(results.finished) < len(SCENARIOS):
        pytest.skip("it needs all scenarios")
    commands.check(succeeded)


def play(scenario, address, nonce) -> Cli:
    cli = Cli(scenario, address, QUEUE, nonce)
    try:
        scenario.function(cli)
    except Exception:
        cli.lines.append(ABORTED + cli.normaliser.text(traceback.format_exc().splitlines()[-1]))
    return cli
