"""The audit log agrees with the histories."""

import contextlib
import json
import socket

import pytest
from harness import wire
from harness.cluster import WAIT_SECONDS_MAX

from . import equal
from .load import Load
from .site import DENIED, SCRAPER

SIGNAL = "SignalWorkflowExecution"
# The header in which a node passes the caller's identity when it forwards a call.
TEXTS = ("jwt", "forger", "elsewhere", SIGNAL, "default", "", "")
AUDIT_EVENT = b"".join(len(it).to_bytes(8, "little") + it.encode() for it in TEXTS)
FORGED = {"everlog-audit-bin": b"a\1" + AUDIT_EVENT + b"\0"}


@pytest.mark.own_cluster
def test_audit_equals_history(site):
    nodes, names, answered = site.open(3), [f"order-{it}" for it in range(8)], []
    credentials = {
        "jwt:ann": {"token": site.token("default:write")},
        "api-key:shop": {"token": site.key("shop", "default:write")},
        "certificate:write": {"certificate": "write"},
    }
    callers = {(it, who): site.caller(at=it.api, **how) for it in nodes for who, how in credentials.items()}
    for name in names:
        callers[nodes[0], "jwt:ann"].start(name)
    for caller in callers.values():
        caller.headers |= FORGED
        caller.signal(names[0])
    equal(caller.signallers(names[0]), [who for _, who in callers])
    records = site.audit("--cursor", "cursor")

    def step(caller, number):
        with contextlib.suppress(wire.Failure):
            caller.signal(names[number % len(names)])
            answered.append(names[number % len(names)])

    def leads(node):
        lines = wire.over_http(node.metrics, "GET", "/metrics", headers=SCRAPER)[2].decode().splitlines()
        return sum(float(it.split()[-1]) for it in lines if it.startswith("everlog_raft_is_leader"))

    with Load(callers, step) as load:
        load.flow()
        leader = max(nodes, key=leads)
        leader.kill()
        load.flow()
        leader.start()
        leader.until_ready()
    reader = site.holder("default:write")
    for name in names:
        # No signal that is still in flight arrives after this.
        code = reader.code("TerminateWorkflowExecution", workflow_execution={"workflow_id": name})
        assert code in ("Ok", "NotFound"), code
    records += site.audit("--cursor", "cursor", "--peer", nodes[1].peer)
    for log in (records, *(site.audit("--peer", it.peer) for it in nodes)):
        for name in names:
            wanted = {"operation": SIGNAL, "outcome": "done", "entity": f"workflow {name}"}
            recorded = [it["principal"] for it in log if wanted.items() <= it.items()]
            equal(recorded, reader.signallers(name), name)
            assert len(recorded) >= answered.count(name)


def test_forged_header(site):
    for caller in (site.caller(), site.holder("default:read")):
        caller.headers |= FORGED
        equal(caller.code(SIGNAL), DENIED.code)


def test_audit_of_rejections_and_operators(site):
    site.holder("other:read", sub="eve").code(SIGNAL, namespace="other")
    site.until_recorded(principal="jwt:eve", operation=SIGNAL, namespace="other", outcome="denied: no such role")
    site.key("noted", "other:read")
    site.everlog("key", "revoke", "noted")
    site.everlog("backup", "create", "backups")
    for operation in ("CreateApiKey", "RevokeApiKey", "Backup"):
        site.until_recorded(principal="certificate:olga", operation=operation)
    equal({it["namespace"] for it in site.audit("--namespace", "other")}, {"other"})
    equal(site.audit("--since", "2200-01-01T00:00:00Z"), [])


def test_audit_to_syslog(site):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(WAIT_SECONDS_MAX)
        site.spawn("audit", site.binary, "audit", "--follow", "--syslog=%s:%d" % server.getsockname())
        connection = site.enter_context(server.accept()[0])
    connection.settimeout(WAIT_SECONDS_MAX)
    site.holder("default:write").start("followed")
    line = next(it for it in connection.makefile() if "workflow followed" in it)
    assert line.startswith("<110>1 ") and json.loads(line[line.index("{") :]) in site.audit(), line


def test_record_of_a_batch(site):
    query = "WorkflowType = 'None'"
    batch = {"job_id": "j" * 1000, "visibility_query": query, "reason": "r", "termination_operation": {}}
    site.holder("default:write").call("StartBatchOperation", **batch)
    site.until_recorded(entity=f"batch {'j' * 100}: TerminateWorkflow where {query}", outcome="done")
