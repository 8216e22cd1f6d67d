"""The commands that copy events and histories keep their files private, and reset no setting."""

import json
import os
import stat

import pytest


@pytest.fixture
def node(cluster):
    return cluster.nodes[0]


def test_enabling_the_event_log_again_keeps_its_retention(cluster, node):
    def days(*arguments):
        output = cluster.everlog("events", *arguments, "--json", "--address", node.api)
        return json.loads(output)["retention_seconds"] / 86_400

    assert [days("enable"), days("enable", "--retention=90d"), days("enable")] == [7, 90, 90]
    assert "events disable" in cluster.everlog("events", "enable", "--retention=0s", "--address", node.api, code=2)
    assert [days("enable"), days("disable"), days("enable")] == [90, 0, 7]


def test_files_with_payloads_are_private(cluster, node):
    cluster.everlog("events", "enable", "--address", node.api)
    node.start_workflow("order")
    out = cluster.directory / "out"
    umask = os.umask(0o022)
    try:
        cluster.everlog("export", out / "histories", "--address", node.api)
        cluster.everlog("events", "--file", out / "events.jsonl", "--address", node.api)
    finally:
        os.umask(umask)

    modes = [(path.is_dir(), stat.S_IMODE(path.stat().st_mode)) for path in (out, *out.rglob("*"))]
    assert sorted(modes) == [(False, 0o600)] * 4 + [(True, 0o700)] * 2
