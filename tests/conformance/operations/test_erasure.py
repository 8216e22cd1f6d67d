"""An erasure that succeeds has removed all that was deleted before it. Otherwise it names what is left."""

import os

import pytest
from harness.cluster import Cluster

HOUR = {"seconds": 3_600}
QUEUE = {"task_queue": {"name": "orders"}}


class Secrets(dict):
    """Random payloads by name, which no compression hides."""

    def payloads(self, name):
        self[name] = os.urandom(64)
        return {"payloads": [{"data": self[name]}]}

    def stored(self, node):
        files = [path.read_bytes() for path in node.data.rglob("*") if path.is_file()]
        return {name for name, secret in self.items() if any(secret[16:48] in file for file in files)}


@pytest.fixture
def node(everlog):
    with Cluster(everlog) as cluster:
        del cluster.nodes[1:]
        (node,) = cluster.bootstrap("bootstrap_expect=1")
        yield node


def create_schedule(node, name, secrets):
    workflow = {"workflow_id": name, "workflow_type": {"name": "Report"}, "input": secrets.payloads(name), **QUEUE}
    schedule = {"action": {"start_workflow": workflow}, "state": {"paused": True}}
    node.call("CreateSchedule", schedule_id=name, request_id=name, schedule=schedule)


def erase(node, secrets):
    node.cluster.everlog("cluster", "erase")
    node.kill()
    return secrets.stored(node)


def test_a_deleted_namespace_leaves_nothing(node):
    secrets = Secrets()
    node.cluster.everlog("events", "enable", "--address", node.api)
    for name in "open", "quarantined":
        node.start_workflow(name, input=secrets.payloads(name))
    node.cluster.everlog("cluster", "quarantine", "add", "--workflow", "quarantined")
    create_schedule(node, "schedule", secrets)
    activity = {"activity_type": {"name": "Refund"}, "start_to_close_timeout": HOUR, **QUEUE}
    node.call("StartActivityExecution", activity_id="a", request_id="a", input=secrets.payloads("activity"), **activity)

    version = {"deployment_name": "billing", "build_id": "v7"}
    node.call("SetWorkerDeploymentCurrentVersion", allow_no_pollers=True, identity="test", **version)
    metadata = {"note": secrets.payloads("deployment")["payloads"][0]}
    node.call("UpdateWorkerDeploymentVersionMetadata", deployment_version=version, upsert_entries=metadata)

    node.call("DeleteNamespace")
    assert erase(node, secrets) == set()


def test_a_deleted_schedule_and_a_disabled_event_log_leave_nothing(node):
    secrets = Secrets()
    node.cluster.everlog("events", "enable", "--address", node.api)
    node.start_workflow("logged", input=secrets.payloads("logged"))
    for name in "kept", "deleted":
        create_schedule(node, name, secrets)

    node.call("DeleteSchedule", schedule_id="deleted")
    node.call("DeleteWorkflowExecution", workflow_execution={"workflow_id": "logged"})
    node.cluster.everlog("events", "disable", "--address", node.api)
    assert erase(node, secrets) == {"kept"}


def test_a_postponed_purge_is_named(node):
    name = node.call("DeleteNamespace", namespace_delete_delay=HOUR).deleted_namespace
    assert f'namespace "{name}", whose purge is due' in node.cluster.everlog("cluster", "erase", code=1)
