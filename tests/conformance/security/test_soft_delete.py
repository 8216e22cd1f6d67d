"""Soft deletion and restore of a namespace, on three nodes. Temporal 1.32 does not serve these methods."""

import pytest
from harness.cluster import until
from temporalio.api.operatorservice.v1 import DeleteNamespaceRequest

from . import equal
from .site import DENIED

SERVICE = "/temporal.api.operatorservice.v1.OperatorService/"
DELETE, RESTORE, DESCRIBE = "SoftDeleteNamespace", "RestoreNamespace", "DescribeNamespaceRestore"
PROTECTED = """
"worker.protectedNamespaces" = '["kept"]'
"""
SOFT_DELETED = 4
# The first field of a description: NAMESPACE_RESTORE_STATE_COMPLETED.
COMPLETED = bytes([1 << 3, 2])


def request(namespace="default", **fields):
    """The pinned SDK lacks these methods. Their requests have the fields of DeleteNamespace."""
    return DeleteNamespaceRequest(namespace=namespace, **fields).SerializeToString()


def code(caller, method, **fields):
    return caller.code(SERVICE + method, message=request(**fields))


@pytest.mark.own_cluster
def test_soft_delete(site):
    for node in site.nodes:
        node.secure()
        node.config.write_text(node.config.read_text() + PROTECTED)
    site.bootstrap()
    admins = [site.caller(site.token("default:admin"), at=node.api) for node in site.nodes]
    admin, root, reader = admins[0], site.holder("temporal-system:admin"), site.holder("default:read")
    root.call("RegisterNamespace", namespace="kept", workflow_execution_retention_period={"seconds": 86_400})
    by_id = {"namespace": "", "namespace_id": admin.call("DescribeNamespace").namespace_info.id}
    for method, too_low in ((DELETE, "default:write"), (RESTORE, "default:write"), (DESCRIBE, "kept:read")):
        for caller in (site.caller(), site.holder(too_low), site.holder("kept:admin")):
            equal([code(caller, method), code(caller, method, **by_id)], [DENIED.code] * 2, method)
    for name in ("kept", "temporal-system"):
        equal(code(root, DELETE, namespace=name), "FailedPrecondition", name)
    equal(code(reader, DESCRIBE), "NotFound")

    names = [f"order-{it}" for it in range(8)]
    for name in names:
        admin.start(name)
    equal([code(admin, DELETE), code(admin, DELETE, **by_id)], ["Ok", "Ok"])
    for caller in admins:
        until(caller.code, "FailedPrecondition", "the node to reject calls")
    equal(admin.call("DescribeNamespace").namespace_info.state, SOFT_DELETED)
    root.start("unaffected", namespace="kept")

    equal(code(admin, RESTORE, **by_id), "Ok")
    equal([caller.call("CountWorkflowExecutions").count for caller in admins], [len(names)] * 3)
    for name in names:
        equal(admin.call("PollWorkflowTaskQueue", task_queue={"name": name}).workflow_execution.workflow_id, name)
    described = reader.send(SERVICE + DESCRIBE, request())
    assert described.startswith(COMPLETED), described
    equal((code(admin, RESTORE), reader.send(SERVICE + DESCRIBE, request())), ("Ok", described), "a repeated restore")
    for method in (DELETE, RESTORE):
        site.until_recorded(operation=method, namespace="default", outcome="done")

    equal(code(admin, DELETE), "Ok")
    admin.call("DeleteNamespace")
    assert code(root, RESTORE, **by_id) in ("FailedPrecondition", "NotFound")
    until(lambda: code(root, DESCRIBE, **by_id), "NotFound", "the purge")
