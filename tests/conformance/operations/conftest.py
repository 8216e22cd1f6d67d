"""Runs the cases, one after the other."""

import shutil
import time
import traceback

from harness.cluster import Cluster
from harness.report import Result, Skipped, selected

from . import CASES, backups, monitoring, rules, traces  # noqa: F401  (registers them)


def run(options, report):
    if not options.starts_everlog:
        return report.skip("operations/*", "this part starts its own Everlog nodes: use --everlog")
    if not all(map(shutil.which, ("prometheus", "promtool", "cc"))):
        return report.skip("operations/*", "this part needs `prometheus`, `promtool` and `cc` on the PATH")
    for name, function in CASES.items():
        if selected(name, options):
            run_case(name, function, options, report)


def run_case(name, function, options, report):
    begun, complaint = time.monotonic(), ""
    with Cluster(options.everlog) as cluster:
        try:
            function(cluster)
        except Skipped as reason:
            return report.skip(name, str(reason))
        except Exception as error:
            complaint = f"{error!r}\n{traceback.format_exc()}{cluster.tails()}"
    report.add(Result(name, time.monotonic() - begun, complaint))
