"""Runs the cases, one after the other."""

import time
import traceback

from harness.report import Result, Skipped, selected

from . import ON_A_CLUSTER, ON_ONE_NODE
from . import advice, at_rest, audit, callbacks, clients, credentials, events, quotas, roles  # noqa
from . import in_flight, soft_delete, switch  # noqa
from . import certificates, login  # noqa
from . import browser, revocation  # noqa
from .site import Site


def run(options, report):
    if not options.starts_everlog:
        return report.skip("security/*", "this part starts its own Everlog nodes: use --everlog")
    for cases in (ON_ONE_NODE.items(), *([it] for it in ON_A_CLUSTER.items())):
        if chosen := [it for it in cases if selected(it[0], options)]:
            with Site(options.everlog) as site:
                for name, function in chosen:
                    run_case(site, name, function, report)


def run_case(site, name, function, report):
    begun, complaint, shown = time.monotonic(), "", None
    try:
        if name in ON_ONE_NODE and len(site.nodes) > 1:
            site.open(1)
        shown = function(site)
    except Skipped as reason:
        return report.skip(name, str(reason))
    except Exception as error:
        complaint = f"{error!r}\n{traceback.format_exc()}{site.tails()}"
    report.add(Result(name, time.monotonic() - begun, complaint, shown or ""))
