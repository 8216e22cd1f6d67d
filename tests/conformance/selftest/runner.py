"""Runs the cases, one after the other. They need neither Everlog nor Temporal."""

import time
import traceback

from harness.report import Result, selected

from .cases import CASES
from .suite import Suite


def run(options, report):
    for name, function in CASES.items():
        if not selected(name, options):
            continue

        start = time.monotonic()
        complaint = ""
        with Suite() as suite:
            try:
                function(suite)
            except Exception as error:
                complaint = f"{error!r}\n{traceback.format_exc()}"
        report.add(Result(name, time.monotonic() - start, complaint))
