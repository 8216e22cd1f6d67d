"""The options and fixtures of all release tests."""

import pathlib

import pytest
from support.terminal import terminal  # noqa: F401  (a fixture)


def pytest_addoption(parser):
    parser.addoption("--everlog", metavar="BINARY", help="the server under test, built with `--features full`")
    parser.addoption("--packages", metavar="DIRECTORY", help="the artifacts of a release, such as target/distrib")
    parser.addoption("--without-web-ui", action="store_true", help="the binary in the packages has no embedded Web UI")


@pytest.fixture(scope="session")
def everlog(request) -> pathlib.Path:
    return path_option(request, "--everlog")


@pytest.fixture(scope="session")
def packages(request) -> pathlib.Path:
    return path_option(request, "--packages")


def path_option(request, name: str) -> pathlib.Path:
    return pathlib.Path(request.config.getoption(name) or pytest.skip(f"needs {name}")).resolve(strict=True)
