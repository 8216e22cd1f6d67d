"""The pytest plugin of the conformance suite: its command line, and the fixtures that all parts share."""

import argparse
import os
import pathlib
import signal

import pytest

from harness import cargo, environment, servers

# The others run only on request: they need a browser, Prometheus, or a quiet machine.
DEFAULT_PARTS = "selftest differential idempotency sdk cli replay examples security largest newer migration".split()
RECORDED_PARTS = ["differential", "cli"]
OPTIONS = pytest.StashKey[argparse.Namespace]()


def pytest_addoption(parser):
    add_options(parser.getgroup("conformance").addoption)


def add_options(option):
    option("--server", metavar="HOST:PORT[,HOST:PORT..]", help="test a server that is already running; implies --live")
    option("--everlog", metavar="BINARY", help="start this binary as the server under test")
    option(
        "--against-itself",
        action="store_true",
        help="test a second Temporal server, to show that the cases are deterministic; implies --live",
    )
    option("--live", action="store_true", help="compare with a running Temporal server as well as with the recordings")
    option("--record", action="store_true", help="record transcripts and pins of the selected cases; implies --live")
    option("--temporal", metavar="HOST:PORT", help="use a Temporal server that is already running; implies --live")
    option(environment.NEWEST, action="store_true", help="use the newest SDKs for Python and TypeScript")
    option("--nodes", type=int, default=1, help="number of nodes to start with --everlog")
    option("--partition", metavar="K/N", type=partition, default="1/1", help="run the Kth of N shares of `largest`")
    option("--jobs", type=int, default=24, help="number of scripts to run concurrently")
    option("--timeout-scale", type=float, default=1.0, help="factor for deadlines, on slow machines")
    option("--workflows", type=int, default=32, help="number of running workflows that the migration part moves")
    option("--screenshots", metavar="DIRECTORY", help="directory in which the ui part saves a screenshot of each page")
    option("--show", action="store_true", help="print Temporal's transcript of every case")
    option("--common", action="store_true", help="at the end, list the differences by frequency")
    option("--ignore-lines", metavar="REGEX", help="omit matching lines of the transcripts, and the lines under them")


def resolved(parsed) -> argparse.Namespace:
    """A validated copy of the options, with the implied ones."""
    options = argparse.Namespace(**vars(parsed))
    options.ignore = parsed.ignore_lines
    if sum(map(bool, (options.server, options.everlog, options.against_itself))) > 1:
        raise pytest.UsageError("give only one of --server, --everlog and --against-itself")
    if options.record and (options.server or options.temporal or options.ignore):
        raise pytest.UsageError("--record needs fresh servers and all lines: omit --server, --temporal, --ignore-lines")

    options.live = bool(options.live or options.record or options.server or options.temporal or options.against_itself)
    options.starts_everlog = not (options.server or options.against_itself)
    return options


def partition(text) -> slice:
    """Every Nth item from the Kth on, so that the shares take about equally long."""
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return slice(number - 1, None, count)


def pytest_sessionstart(session):
    # Tears the fixtures down, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    config = session.config
    options = config.stash[OPTIONS] = resolved(config.option)

    # Parts and node ids are relative to the suite, whatever the working directory is.
    parts = options.file_or_dir or (RECORDED_PARTS if options.record else DEFAULT_PARTS)
    config.args = [str(config.rootpath / part.removeprefix("tests/conformance/")) for part in parts]

    if options.starts_everlog and parts != ["selftest"]:
        options.everlog = pathlib.Path(options.everlog or cargo.built_server()).resolve()
        # For programs that start a server of their own.
        os.environ["EVERLOG"] = str(options.everlog)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    directories = {item.path.parent for item in items}
    for part in map(pathlib.Path, config.args):
        if part.parent == config.rootpath and part not in directories:
            raise pytest.UsageError(f"no test was collected in {part}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the `tails()` of a test's fixtures to its failure, such as the last lines of its servers' logs."""
    report = yield
    if report.failed:
        report.sections += [("logs", it.tails()) for it in item.funcargs.values() if hasattr(it, "tails")]
    return report


@pytest.fixture(scope="session")
def options(pytestconfig):
    return pytestconfig.stash[OPTIONS]


@pytest.fixture(scope="session")
def everlog(options) -> pathlib.Path:
    """The binary, for tests that start nodes of their own."""
    if not options.starts_everlog:
        pytest.skip("it starts its own Everlog nodes: use --everlog")
    return options.everlog


@pytest.fixture(scope="module")
def server(options):
    with servers.under_test(options) as server:
        yield server
