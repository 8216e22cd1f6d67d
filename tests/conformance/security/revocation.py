"""The end of a key's access: in open calls, in a later namespace of the same name, and after a restore."""

from concurrent.futures import ThreadPoolExecutor

from harness.cluster import Node, until

from . import case, cluster_case, equal
from .site import DENIED

RETENTION = {"workflow_execution_retention_period": {"seconds": 86_400}}


@cluster_case
def revocation_ends_polls(site):
    """Each node has a poll of one queue, so two of them are forwarded."""
    site.open(3)
    root, queue = site.holder("temporal-system:admin"), {"task_queue": {"name": "revoked"}}
    leaked, kept = site.key("leaked", "default:worker"), site.key("kept", "default:worker")
    with ThreadPoolExecutor(4) as pool:
        polls = [
            pool.submit(site.caller(leaked, at=node.api).code, "PollWorkflowTaskQueue", identity=node.name, **queue)
            for node in site.nodes
        ]
        task = pool.submit(site.caller(kept).call, "PollWorkflowTaskQueue", identity="kept", **queue)
        until(lambda: len(root.call("DescribeTaskQueue", **queue).pollers), 4, "the polls")
        site.everlog("key", "revoke", "leaked")
        equal([poll.result() for poll in polls], [DENIED.code] * 3)
        root.start("revoked")
        equal(task.result().workflow_execution.workflow_id, "revoked")
    site.until_recorded(principal="api-key:leaked", outcome="denied: the key was revoked")


@case
def successor_of_a_namespace(site):
    root = site.holder("temporal-system:admin")
    root.call("RegisterNamespace", namespace="reused", **RETENTION)
    key, token = site.caller(site.key("former", "reused:admin", "--role", "default:read")), site.holder("reused:admin")
    equal(token.code("RegisterNamespace", namespace="reused", **RETENTION), "AlreadyExists")
    key.call("DeleteNamespace", namespace="reused")
    equal([it.code("RegisterNamespace", namespace="reused", **RETENTION) for it in (key, token)], [DENIED.code] * 2)
    root.call("RegisterNamespace", namespace="reused", **RETENTION)
    equal((key.code(namespace="reused"), key.code()), (DENIED.code, "Ok"))


@case
def restore_lists_valid_keys(site):
    for name in ("revoked-before", "revoked-after"):
        site.key(name, "default:write")
    site.everlog("key", "revoke", "revoked-before")
    site.everlog("backup", "create", "with-keys")
    site.everlog("key", "revoke", "revoked-after")
    output = site.everlog("restore", "with-keys", *Node(site, 8).options())
    assert "revoked-after  default:write" in output and "revoked-before" not in output, output
