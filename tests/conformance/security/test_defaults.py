"""A node never starts a second cluster or weakens its own, and a user's text stays text."""

import base64
import json
import os
import shutil
import signal
import tarfile

import pytest
from harness import wire
from harness.cluster import WAIT_SECONDS_MAX, Cluster, free_ports, until

from . import equal
from .site import SCRAPER


@pytest.fixture
def cluster(everlog):
    """Nodes without TLS, which are not started yet."""
    with Cluster(everlog) as cluster:
        yield cluster


def start(node, *settings):
    node.settings += settings
    node.start()
    node.until_ready()


def wipe(node):
    node.kill()
    shutil.rmtree(node.data)


def log(node):
    return (node.cluster.directory / f"{node.name}.log").read_text()


def assert_exits(node, why):
    equal(node.process.wait(WAIT_SECONDS_MAX), 1)
    assert why in log(node).splitlines()[-1], log(node)


def status(cluster):
    return cluster.run(cluster.binary, "cluster", "status", code=None)


def key(cluster):
    (cluster.directory / "keys").write_bytes(base64.b64encode(os.urandom(32)))
    return "encryption.key_file=keys"


def grow(cluster):
    first, *others = cluster.nodes
    start(first, "bootstrap_expect=1")
    for node in others:
        start(node, f"join=['{first.peer}']")
    first.start_workflow("order-1")
    return first, others


def test_a_grown_node_does_not_bootstrap_again(cluster):
    first, others = grow(cluster)
    advice = "replace its `--bootstrap-expect 1`"
    until(lambda: status(cluster).count(advice), 1, "the warning about the first node")
    wipe(first)
    # Without the automatic bootstrap, no race with the calls decides this test.
    first.settings.append("bootstrap_expect=0")
    first.start()
    until(lambda: "would start a second cluster" in status(cluster), True, "the calls of the other nodes")
    equal(json.loads((first.data / "identity.json").read_text())["cluster_id"], None)

    first.kill()
    start(first, "bootstrap_expect=1", f"join=['{others[0].peer}']")
    first.call("DescribeWorkflowExecution", execution={"workflow_id": "order-1"})
    assert advice not in status(cluster)


def test_a_second_cluster_yields_to_members_that_call_late(cluster):
    first, others = grow(cluster)
    for node in others:
        node.process.send_signal(signal.SIGSTOP)
    wipe(first)
    start(first)
    for node in others:
        node.process.send_signal(signal.SIGCONT)
    assert_exits(first, "is a second one")
    first.start()
    assert_exits(first, "--join")


def test_an_encrypted_cluster_admits_no_node_without_a_key(cluster):
    encrypted = key(cluster)
    first, _, third = cluster.bootstrap(encrypted)
    third.settings.remove(encrypted)
    for way in ([], [f"join=['{first.peer}']"]):
        wipe(third)
        third.settings += way
        third.start()
        assert_exits(third, "this node has no key")

    wipe(third)
    start(third, encrypted)


def test_a_cluster_is_encrypted_one_node_at_a_time(cluster):
    nodes, encrypted = cluster.bootstrap(), key(cluster)
    nodes[0].start_workflow("order-1")
    for node in nodes:
        wipe(node)
        start(node, encrypted)
        equal("only partly encrypted" in status(cluster), node is not nodes[-1], node.name)
    nodes[0].call("DescribeWorkflowExecution", execution={"workflow_id": "order-1"})


def test_only_health_needs_no_credential(site):
    def code(path, **headers):
        return wire.over_http(site.nodes[0].metrics, "GET", path, headers=headers)[0]

    equal([code("/metrics", **it) for it in ({}, {"authorization": "Bearer for"}, SCRAPER)], [401, 401, 200])
    equal(code("/livez"), 200)


def test_a_development_server_needs_no_certificates(cluster):
    port = free_ports(4)
    ports = [f"--{name}={port + it}" for it, name in enumerate(("port", "peer-port", "metrics-port", "http-port"))]
    command = (cluster.binary, "dev", "--headless", "--data-dir=data", "--set=auth.mode=required", *ports)
    process = cluster.spawn("dev", *command)
    cluster.until_ready("dev", process, lambda: wire.over_http(f"127.0.0.1:{port + 2}", "GET", "/readyz")[0] == 200)
    assert cluster.everlog("key", "create", "ci", "--role=default:read", f"--peer=127.0.0.1:{port + 1}")


def test_the_id_of_a_lost_run_stays_text(cluster):
    node, name = cluster.nodes[0], "order-$(touch ran)-'\x1b[2J\nFORGED"
    (cluster.directory / "token").write_text("for-prometheus")
    start(node, "bootstrap_expect=1", "metrics.token_file=token")
    node.start_workflow(name)
    cluster.terminate(node.process)
    for generation in (node.data / "history").iterdir():
        shutil.rmtree(generation)
    start(node)

    until(lambda: "--workflow-id" in status(cluster), True, "the report of the loss")
    (line,) = (it for it in status(cluster).splitlines() if "FORGED" in it)
    equal(cluster.run("bash", "-c", f"printf '%s\\0' {line}").split("\0")[3], name)
    assert "\x1b" not in line + log(node) and "\nFORGED" not in log(node)
    assert json.loads(cluster.run(cluster.binary, "cluster", "status", "--json", code=None))["problems"]

    for headers in ({}, SCRAPER):
        equal(b"FORGED" in wire.over_http(node.metrics, "GET", "/clusterz", headers=headers)[2], bool(headers))
    cluster.everlog("debug", "bundle", "bundle.tar.gz")
    equal((cluster.directory / "bundle.tar.gz").stat().st_mode & 0o777, 0o600)
    with tarfile.open(cluster.directory / "bundle.tar.gz") as bundle:
        equal([it.name for it in bundle if b"FORGED" in bundle.extractfile(it).read()], [])
