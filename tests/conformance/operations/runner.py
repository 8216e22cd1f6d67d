"""Runs the cases, one after the other."""

import shutil
import sys
import time
import traceback

from harness import cargo
from harness.cluster import Cluster
from harness.report import Result, selected

from . import CASES, backups, monitoring, rules, traces  # noqa: F401  (registers them)


def run(_judge, _subject, options, report):
    if options.server or options.against_itself:
        sys.exit("the part operations starts nodes of its own: use --everlog")
    if not all(map(shutil.which, ("prometheus", "promtool"))):
        sys.exit("the part operations needs `prometheus` and `promtool` on the PATH")
    binary = options.everlog or cargo.built_server()
    for name, function in CASES.items():
        if selected(name, options.only):
            begun, complaint = time.monotonic(), ""
            with Cluster(binary) as cluster:
                try:
                    function(cluster)
                except Exception as error:
                    complaint = f"{error!r}\n{traceback.format_exc()}{cluster.tails()}"
            report.add(Result(name, time.monotonic() - begun, complaint))
