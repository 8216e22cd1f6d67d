"""Tests the Web UI of the server under test with the installed browser."""

import contextlib
import os
import pathlib
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from unittest import mock

from harness import servers, wire
from harness.cluster import until
from harness.report import Result, selected
from harness.servers import die_with_parent
from playwright.sync_api import Error, sync_playwright

from . import pages  # noqa: F401  (registers them)
from .case import CASES, Case

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
FLAGS = (
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--ignore-certificate-errors",
)
WINDOW = {"width": 1500, "height": 1000}


def run(options, report):
    browser = os.environ.get("CHROMIUM") or next(filter(None, map(shutil.which, BROWSERS)), None)
    if not browser:
        return report.skip("ui/*", "no browser found: install Chromium, or set CHROMIUM to its path")
    with tempfile.TemporaryDirectory() as home, mock.patch.dict(os.environ, XDG_DATA_HOME=home):
        if options.starts_everlog:
            install = [pathlib.Path(options.everlog).resolve(), "ui", "install", "--temporal", servers.temporal_cli()]
            subprocess.run(install, check=True, stdout=subprocess.DEVNULL)
        with servers.under_test(options, with_ui=True) as server:
            browse(browser, server, options, report)


def browse(browser, server, options, report):
    nonce = secrets.token_hex(3)
    queue = f"ui-{nonce}"
    connection = wire.Connection(server.addresses)
    base = f"http://{server.ui}"
    until(lambda: wire.over_http(server.ui, "GET", "/")[0], 200, "the files of the Web UI")
    if options.starts_everlog:
        from . import console, login  # noqa: F401  (they start nodes of their own)
    else:
        report.skip("ui/console_and_login", "these cases start their own Everlog nodes: use --everlog")
    with contextlib.ExitStack() as stack:
        stack.callback(connection.close)
        stack.enter_context(worker(server.addresses[-1], queue))
        profile = stack.enter_context(tempfile.TemporaryDirectory())
        driver = stack.enter_context(sync_playwright())
        context = driver.chromium.launch_persistent_context(
            profile, executable_path=browser, headless=True, viewport=WINDOW, args=list(FLAGS)
        )
        stack.callback(context.close)
        for definition in CASES:
            if selected(definition.name, options):
                report.add(run_case(definition, context, base, connection, queue, nonce, options))


def run_case(definition, context, base, connection, queue, nonce, options) -> Result:
    begun = time.monotonic()
    page = context.new_page()
    case = Case(definition, page, base, connection, queue, nonce)
    try:
        definition.function(case)
    except (Error, TimeoutError, wire.Failure, AssertionError) as error:
        case.complaints.append(f"{type(error).__name__}: {error}")
    if options.screenshots:
        directory = pathlib.Path(options.screenshots)
        directory.mkdir(parents=True, exist_ok=True)
        page.screenshot(path=directory / f"{definition.name.partition('/')[2]}.png")
    page.close()
    case.stack.close()
    return Result(definition.name, time.monotonic() - begun, "\n".join(case.complaints))


@contextlib.contextmanager
def worker(address, queue):
    process = subprocess.Popen(
        [sys.executable, "-m", "ui.worker", address, queue],
        preexec_fn=die_with_parent,
        stderr=subprocess.DEVNULL,
    )
    try:
        yield
    finally:
        process.kill()
        process.wait()
