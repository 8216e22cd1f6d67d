"""The options and fixtures of all release tests, and the line with the totals."""

import pathlib

import pytest


def pytest_addoption(parser):
    parser.addoption("--everlog", metavar="BINARY", help="the server under test, built with `--features full`")
    parser.addoption("--packages", metavar="DIRECTORY", help="the artifacts of a release, such as target/distrib")


@pytest.fixture(scope="session")
def everlog(request) -> pathlib.Path:
    return path_option(request, "--everlog")


@pytest.fixture(scope="session")
def packages(request) -> pathlib.Path:
    return path_option(request, "--packages")


def path_option(request, name: str) -> pathlib.Path:
    return pathlib.Path(request.config.getoption(name) or pytest.skip(f"needs {name}")).resolve(strict=True)


def pytest_unconfigure(config):
    if reporter := config.pluginmanager.get_plugin("terminalreporter"):
        passed, failed, errors, skipped = (reporter.stats.get(it, []) for it in ("passed", "failed", "error", "skipped"))
        for report in skipped:
            _file, _line, message = report.longrepr
            # The reason may quote several lines of a program's output.
            reason = " ".join(message.removeprefix("Skipped: ").split())
            print(f"skipped: release: {report.nodeid}: {reason}")
        for report in failed + errors:
            print(f"failed: release: {report.nodeid}")
        print(f"{len(passed)} passed, {len(failed + errors)} failed, {len(skipped)} skipped")
