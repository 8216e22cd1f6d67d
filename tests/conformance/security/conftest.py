"""Tests share one running node, unless they are marked `own_cluster`."""

import pytest

from .site import Site


@pytest.fixture(scope="package")
def shared_site(everlog):
    with Site(everlog) as site:
        site.open(1)
        yield site


@pytest.fixture
def site(request, everlog):
    if request.node.get_closest_marker("own_cluster"):
        with Site(everlog) as site:
            yield site
    else:
        yield request.getfixturevalue("shared_site")
