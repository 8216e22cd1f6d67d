"""Tests the Web UI of the server under test with the installed browser."""

import contextlib
import os
import pathlib
import secrets
import shutil
import subprocess
import sys
import tempfile
from unittest import mock

import pytest
from harness import servers, wire
from harness.cluster import until
from playwright.sync_api import sync_playwright

from . import FLAGS
from .case import Case

NONCE = secrets.token_hex(3)
QUEUE = f"ui-{NONCE}"
BROWSERS = ("chromium", "chromium-browser", "google-chrome")
WINDOW = {"width": 1500, "height": 1000}


@pytest.fixture(scope="package")
def browser():
    path = os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, BROWSERS)), None)
    if not path:
        pytest.skip("no browser found: install Chromium, or set CHROMIUM to its path")

    with tempfile.TemporaryDirectory() as profile, sync_playwright() as driver:
        env = dict(os.environ, XDG_DATA_HOME=profile)
        context = driver.chromium.launch_persistent_context(
            profile, executable_path=path, headless=True, viewport=WINDOW, args=list(FLAGS), env=env
        )
        yield context
        context.close()


@pytest.fixture(scope="package")
def server(options):
    with tempfile.TemporaryDirectory() as home, mock.patch.dict(os.environ, XDG_DATA_HOME=home):
        if options.starts_everlog:
            install = [options.everlog, "ui", "install", "--temporal", servers.temporal_cli()]
            subprocess.run(install, check=True, stdout=subprocess.DEVNULL)

        with servers.under_test(options, with_ui=True) as server:
            until(lambda: wire.over_http(server.ui, "GET", "/")[0], 200, "the files of the Web UI")
            server.spawn("worker", sys.executable, "-m", "ui.worker", server.addresses[-1], QUEUE)
            yield server


@pytest.fixture
def t(request, browser, server, options):
    name = request.node.name.removeprefix("test_")
    rejected = [path for marker in request.node.iter_markers("rejected") for path in marker.args]
    case = Case(f"{name}-{NONCE}", rejected, browser.new_page(), f"http://{server.ui}", server.connect(), QUEUE)

    with case.stack, contextlib.closing(case.page):
        yield case
        if options.screenshots:
            case.page.screenshot(path=pathlib.Path(options.screenshots) / f"{name}.png")
    # Only now has the page delivered all its events.
    assert not case.complaints, "\n".join(case.complaints)
