"""Runs the cases, one after the other."""

import time
import traceback

from harness import cargo
from harness.report import Result, selected

from . import ON_A_CLUSTER, ON_ONE_NODE
from . import advice, at_rest, audit, callbacks, clients, credentials, events, quotas, roles, switch  # noqa
from .site import Site


def run(_judge, _subject, options, report):
    if options.server or options.against_itself:
        print("left out, since it starts nodes of ours: the part security")
        return
    for cases in (ON_ONE_NODE.items(), *([it] for it in ON_A_CLUSTER.items())):
        if chosen := [it for it in cases if selected(it[0], options.only)]:
            with Site(options.everlog or cargo.built_server()) as site:
                for name, function in chosen:
                    report.add(one(site, name, function))


def one(site, name, function):
    begun, complaint, shown = time.monotonic(), "", None
    try:
        if name in ON_ONE_NODE and len(site.nodes) > 1:
            site.open(1)
        shown = function(site)
    except Exception as error:
        complaint = f"{error!r}\n{traceback.format_exc()}{site.tails()}"
    return Result(name, time.monotonic() - begun, complaint, shown or "")
