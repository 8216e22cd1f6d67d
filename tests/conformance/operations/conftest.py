"""The cluster of each test."""

import shutil

import pytest
from harness.cluster import Cluster


@pytest.fixture
def t(everlog):
    if not all(map(shutil.which, ("prometheus", "promtool", "cc"))):
        pytest.skip("it needs `prometheus`, `promtool` and `cc` on the PATH")
    with Cluster(everlog) as cluster:
        yield cluster
