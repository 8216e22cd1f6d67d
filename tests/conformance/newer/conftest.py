"""Runs the cases one after the other, on three nodes that they may restart. Calls go to the nodes in turn."""

import time
import traceback
import types

from differential.case import Case
from harness import wire
from harness.cluster import Cluster
from harness.report import Result, selected
from harness.servers import STABLE_LEADERS

from .cases import CASES

ENABLED = (
    "history.enableWorkflowTaskCompletionPagination",
    "nexusoperation.enableStandalone",
    "system.enableCancelActivityWorkerCommand",
)
TRANSCRIPT_LINES_SHOWN = 30


class ClusterCase(Case):
    def __init__(self, name, cluster, options):
        connection = wire.Connection([node.api for node in cluster.nodes])
        super().__init__(types.SimpleNamespace(name=name), connection, "1", options.timeout_scale)
        self.cluster = cluster

    def restart(self):
        """Kills and starts all nodes, so that every shard has a leader without volatile state."""
        self.connection.close()
        for node in self.cluster.nodes:
            node.kill()
        for node in self.cluster.nodes:
            node.start()
        for node in self.cluster.nodes:
            node.until_ready()
        self.connection = wire.Connection(self.connection.addresses)


def run(options, report):
    if not options.starts_everlog:
        return report.skip("newer/*", "this part starts its own Everlog nodes: use --everlog")
    if chosen := [it for it in CASES.items() if selected(it[0], options)]:
        with Cluster(options.everlog) as cluster:
            cluster.bootstrap(*STABLE_LEADERS, *(f'dynamic."{key}"=true' for key in ENABLED))
            for name, function in chosen:
                begun, complaint, t = time.monotonic(), "", ClusterCase(name, cluster, options)
                try:
                    function(t)
                except Exception as error:
                    lines = t.lines[-TRANSCRIPT_LINES_SHOWN:]
                    complaint = "\n".join([repr(error), traceback.format_exc(), *lines, cluster.tails()])
                t.connection.close()
                report.add(Result(name, time.monotonic() - begun, complaint))
