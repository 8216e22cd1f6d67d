"""Namespace deletion."""

import contextlib

from harness import wire

from ..case import script
from ..commands import seconds
from ..lowered import PROTECTED_NAMESPACE
from .namespaces import DAY, until_usable


def own(t, suffix=""):
    name = f"ns-{t.id}{suffix}".replace(".", "-").replace("_", "-")
    t.quiet("RegisterNamespace", namespace=name, workflow_execution_retention_period=seconds(DAY))
    until_usable(t, name)
    return name


@script(seconds=20)
def deleted(t):
    """The name is free at once; the contents are deleted in the background."""
    name = own(t)
    t.start(namespace=name)
    t.runs = {}
    # Its new name ends with a part of its id, which is random.
    deleted = t.quiet("DeleteNamespace", namespace=name).deleted_namespace
    t.note("its new name", deleted[:-5])
    t.call("DescribeNamespace", namespace=name)
    t.start(namespace=name)
    t.note("its state", t.quiet("DescribeNamespace", namespace=deleted).namespace_info.state)
    t.note("deleted again", t.quiet("DeleteNamespace", namespace=deleted).deleted_namespace == deleted)


@script
def rejected_requests(t):
    """An unknown namespace, the system namespace, and both a name and an id."""
    t.call("DeleteNamespace", namespace=None)
    t.call("DeleteNamespace", namespace="no-such-namespace")
    t.call("DeleteNamespace", namespace="temporal-system")
    t.call("DeleteNamespace", namespace="default", namespace_id="x")
    t.call("DeleteNamespace", namespace=None, namespace_id="11111111-2222-3333-4444-555555555555")
    t.call("DeleteNamespace", namespace=None, namespace_id="x")
    t.call("DeleteNamespace", namespace="no-such-namespace", namespace_delete_delay=seconds(-1))


@script
def by_id(t):
    """Deletion by namespace id, with `namespace_delete_delay`."""
    name = own(t)
    described = t.quiet("DescribeNamespace", namespace=name)
    deleted = t.quiet(
        "DeleteNamespace",
        namespace=None,
        namespace_id=described.namespace_info.id,
        namespace_delete_delay=seconds(3600),
    ).deleted_namespace
    t.note("its new name", deleted[:-5])
    t.note("its state", t.quiet("DescribeNamespace", namespace=deleted).namespace_info.state)


@script(seconds=3, lowered=True)
def protected(t):
    """A namespace in `worker.protectedNamespaces` is deleted neither by name nor by id."""
    t.namespace = PROTECTED_NAMESPACE
    # It exists if this script is repeated.
    with contextlib.suppress(wire.Failure):
        t.quiet("RegisterNamespace", workflow_execution_retention_period=seconds(DAY))
    t.call("DeleteNamespace")
    t.call("DeleteNamespace", namespace=None, namespace_id=t.quiet("DescribeNamespace").namespace_info.id)
    t.note("its state", t.quiet("DescribeNamespace").namespace_info.state)
