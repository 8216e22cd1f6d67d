"""The advice that commands give to an operator who has omitted a step."""

import pytest
from harness.cluster import free_address, until
from harness.wire import over_http

from . import equal

CREATE_KEY = ("key", "create", "ci", "--role", "default:read")


def until_advised(site, advice, *options):
    until(lambda: advice in site.run(site.binary, *CREATE_KEY, *options, code=1), True, f"the advice `{advice}`")


@pytest.mark.own_cluster
def test_cluster_is_not_bootstrapped(site):
    node = site.nodes[0]
    node.settings += ["node_id=1", f"peers=[{{id=1,peer='{node.peer}',api='{node.api}'}}]", "bootstrap_expect=0"]
    node.secure()
    node.start()
    until_advised(site, "not bootstrapped; `everlog cluster status`")
    assert "everlog cluster init" in site.run(site.binary, "cluster", "status", code=1)


def test_certificate_is_not_an_operators(site):
    certificate, key, _ = site.files("write")
    until_advised(site, "everlog cert operator", "--tls-cert", certificate, "--tls-key", key)


def mutual_tls(site):
    certificate, key, authority = site.files(site.nodes[0].name)
    files = {"certificate": certificate, "key": key, "authority": authority, "names": '["*"]'}
    return [f"--set=api.tls.{name}={value}" for name, value in files.items()]


@pytest.mark.own_cluster
def test_single_node_with_mutual_tls_closes_its_plain_peer_port(site):
    ports = {port: free_address() for port in ("api", "peer", "metrics")}
    listen = [f"--set={port}.listen={address}" for port, address in ports.items()]
    site.spawn("single", site.binary, "server", "--data-dir=single", "--bootstrap-expect=1", *listen, *mutual_tls(site))
    until(lambda: over_http(ports["metrics"], "GET", "/readyz")[0], 200, "the node to be ready")
    unauthenticated = ["env", *(f"--unset=EVERLOG_TLS_{it}" for it in ("CERT", "KEY", "CA")), site.binary]
    for command in ("backup", "create", "stolen"), ("key", "create", "mine", "--role=temporal-system:admin"):
        error = site.run(*unauthenticated, *command, "--peer", ports["peer"], code=1)
        assert "rejects all operator commands" in error


def test_ways_around_authentication(site):
    def validate(*options, code=0):
        return site.run(site.binary, "config", "validate", *options, code=code)

    node = site.nodes[0]
    equal(validate("--config", node.config, f"--set=data_dir={node.data}"), "the configuration is valid\n")
    assert "peer.tls must be required" in validate("--set=auth.mode=required", code=1)
    assert "require `[peer.tls]`" in validate("--set=auth.mode=required", "--set=insecure=true")
    assert "peer.tls must be required" in validate(*mutual_tls(site), '--set=join=["127.0.0.1:1"]', code=1)
    (site.directory / "open").mkdir()
    (site.directory / "open").chmod(0o770)
    assert "chmod 700" in validate("--set=data_dir=open")
