"""The end of a key's access: in open calls, and in a later namespace of the same name."""

import hashlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from google.protobuf.wrappers_pb2 import Int64Value
from harness.cluster import until

from . import equal
from .issuer import NEW_KEY
from .site import DENIED

RETENTION = {"workflow_execution_retention_period": {"seconds": 86_400}}


@pytest.mark.own_cluster
def test_revocation_ends_polls(site):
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


def test_expiry_and_withdrawal_end_polls(site):
    def field(number, content):
        return bytes([number << 3 | 2, len(content)]) + content

    site.issuer.keys["stolen"] = ("ES256", NEW_KEY["ES256"]())
    signed, queue = site.holder("default:worker", kid="stolen"), {"task_queue": {"name": "withdrawn"}}
    with ThreadPoolExecutor(1) as pool:
        poll = pool.submit(signed.code, "PollWorkflowTaskQueue", identity="signed", **queue)
        until(lambda: len(signed.call("DescribeTaskQueue", **queue).pollers), 1, "the poll")
        del site.issuer.keys["stolen"]
        # The command counts in days, so this encodes a CreateApiKeyRequest.
        secret, expires = "everlog.brief.secret", Int64Value(value=time.time_ns() + 10**9).SerializeToString()[1:]
        key = field(1, b"brief") + field(2, b"default:worker") + bytes([3 << 3]) + expires
        request = field(1, key) + field(2, hashlib.sha256(secret.encode()).digest())
        site.caller(None, "olga", site.nodes[0].peer).send("/everlog.cluster.v1.Operator/CreateApiKey", request)
        equal([site.caller(secret).code("PollActivityTaskQueue", **queue), poll.result()], [DENIED.code] * 2)


def test_successor_of_a_namespace(site):
    root = site.holder("temporal-system:admin")
    root.call("RegisterNamespace", namespace="reused", **RETENTION)
    key, token = site.caller(site.key("former", "reused:admin", "--role", "default:read")), site.holder("reused:admin")
    equal(token.code("RegisterNamespace", namespace="reused", **RETENTION), "AlreadyExists")
    key.call("DeleteNamespace", namespace="reused")
    equal([it.code("RegisterNamespace", namespace="reused", **RETENTION) for it in (key, token)], [DENIED.code] * 2)
    root.call("RegisterNamespace", namespace="reused", **RETENTION)
    equal((key.code(namespace="reused"), key.code()), (DENIED.code, "Ok"))
