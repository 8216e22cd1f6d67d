"""A cluster under load gets TLS and roles by the steps of docs/security.md."""

import pathlib
import socket
import ssl

import pytest
from harness.cluster import WAIT_SECONDS_MAX, until
from harness.report import show

from . import equal
from .load import Load
from .site import DENIED, SecureNode


@pytest.mark.own_cluster
def test_switched_on_under_load(site):
    nodes, names = site.bootstrap(), []

    def step(caller, number):
        names.append(f"order-{number}")
        caller.start(names[-1])
        caller.signal(names[-1])

    def restart(mode, **credential):
        for node in nodes:
            del load.callers[node]
            load.flow()
            node.process.terminate()
            equal(node.process.wait(WAIT_SECONDS_MAX), 0)
            node.secure(mode)
            node.start()
            node.until_ready()
            load.callers[node] = site.caller(at=node.api, **credential)
        load.flow()

    with Load({it: site.caller(at=it.api, tls=False) for it in nodes}, step) as load:
        restart('mode = "permissive"', tls=False)
        site.until_recorded(operation="SignalWorkflowExecution", outcome="would be denied: no credential")
        key = site.key("shop", "default:write")
        load.callers = {it: site.caller(key, at=it.api) for it in nodes}
        restart("", token=key)
        for node in nodes:
            equal(site.caller(at=node.api).code(), DENIED.code)
            for address in (node.api, node.peer):
                equal(site.caller(key, at=address, tls=False).code(), "Unavailable")
            node.certify()
        for node in nodes:
            new = ssl.PEM_cert_to_DER_cert(pathlib.Path(site.files(node.name)[0]).read_text())
            for address in (node.api, node.peer):
                until(lambda: certificate_at(site, address), new, "the new certificate")
        fourth = SecureNode(site, 4)
        fourth.settings.append(f"join=['{nodes[0].peer}']")
        fourth.secure()
        fourth.start()
        fourth.until_ready()
        load.callers[fourth] = site.caller(key, at=fourth.api)
        load.flow()
    site.everlog("backup", "create", "backups")
    site.everlog("backup", "verify", "backups")
    for name in names:
        equal(len(load.callers[fourth].signallers(name)), 1, name)
    show(f"{2 * len(names)} calls, {site.repeated} repetitions, and none failed")


def certificate_at(site, address):
    context = site.caller(certificate="olga").context
    connection = socket.create_connection(tuple(address.split(":")), WAIT_SECONDS_MAX)
    with context.wrap_socket(connection, server_hostname="localhost") as secured:
        return secured.getpeercert(binary_form=True)
