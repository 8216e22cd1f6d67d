"""Runs the cases on the server under test alone: Temporal applies many of these retries a second time."""

import contextlib
import time
import traceback

from differential.case import Case, Script
from harness import servers, wire
from harness.comparison import new_nonce
from harness.report import Result, selected

from .cases import CASES


def run(options, report):
    scripts = [Script(f"idempotency/{it.__name__}", it.__doc__, it, 1, "usual", False) for it in CASES]
    scripts = [script for script in scripts if selected(script.name, options)]
    if not scripts:
        return
    if options.against_itself:
        return report.skip("idempotency/*", "Temporal applies many of these retries a second time")

    with (
        servers.under_test(options, servers.SWITCHED_ON) as server,
        contextlib.closing(wire.Connection(server.addresses, server.http)) as connection,
    ):
        for script in scripts:
            start, complaint = time.monotonic(), ""
            try:
                script.function(Case(script, connection, new_nonce(), options.timeout_scale))
            except Exception as error:
                complaint = f"{error!r}\n{traceback.format_exc()}"
            report.add(Result(script.name, time.monotonic() - start, complaint))
