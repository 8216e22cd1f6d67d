"""The tests share three nodes, which they may restart. Calls go to the nodes in turn."""

import pytest
from differential.case import Case
from harness import wire
from harness.cluster import Cluster
from harness.servers import STABLE_LEADERS

ENABLED = (
    "history.enableWorkflowTaskCompletionPagination",
    "system.enableCancelActivityWorkerCommand",
    "system.workflowTimeSkippingEnabled",
)
TRANSCRIPT_LINES_SHOWN = 30


class ClusterCase(Case):
    def __init__(self, name, cluster, options):
        connection = wire.Connection([node.api for node in cluster.nodes])
        super().__init__(name, connection, "1", options.timeout_scale)
        self.cluster = cluster

    def tails(self):
        return "\n".join(self.lines[-TRANSCRIPT_LINES_SHOWN:])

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


@pytest.fixture(scope="package")
def cluster(everlog):
    with Cluster(everlog) as cluster:
        cluster.bootstrap(*STABLE_LEADERS, *(f'dynamic."{key}"=true' for key in ENABLED))
        yield cluster


@pytest.fixture
def t(request, cluster, options):
    case = ClusterCase(request.node.name, cluster, options)
    yield case
    case.connection.close()
