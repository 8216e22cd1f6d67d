import pytest
from harness.cluster import Cluster


@pytest.fixture
def cluster(everlog):
    with Cluster(everlog) as cluster:
        cluster.bootstrap()
        yield cluster
