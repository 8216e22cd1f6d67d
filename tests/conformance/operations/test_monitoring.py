"""A Prometheus server scrapes three nodes. A failure fires exactly its alerts, which resolve when it is fixed."""

import contextlib
import json
import pathlib
import re
import shutil
import subprocess
import urllib.parse

import pytest
from harness import wire
from harness.cluster import free_address, until

from . import ALERTS, ROOT

DISK_BYTES = 200 << 20


class Prometheus:
    """Bootstraps the cluster, and waits until it is seen to be healthy."""

    def __init__(self, t, *settings):
        # An alert that always fires shows that the rules have seen all nodes.
        rules = re.sub(r"for: \w+", "for: 2s", ALERTS.read_text())
        rules += "      - { alert: Watching, expr: count(up) == 3, for: 4s }\n"
        # The free space of this machine's disk must not fire an alert.
        if t.nodes[0].data.is_relative_to(t.directory):
            rules = rules.replace("expr: everlog_disk_free_bytes", "expr: 1 + everlog_disk_free_bytes")
        targets = [node.metrics for node in t.bootstrap(*settings)]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "everlog", "static_configs": [{"targets": targets}]}],
        }
        (t.directory / "rules.yml").write_text(rules)
        (t.directory / "prometheus.yml").write_text(json.dumps(config))
        self.address = free_address()
        options = ("--config.file=prometheus.yml", "--storage.tsdb.path=metrics")
        t.spawn("prometheus", "prometheus", *options, f"--web.listen-address={self.address}")
        until(lambda: wire.over_http(self.address, "GET", "/-/ready")[0], 200, "Prometheus")
        self.until_alerts()

    def query(self, text):
        path = f"/api/v1/query?query={urllib.parse.quote(text)}"
        status, _, body = wire.over_http(self.address, "GET", path)
        assert status == 200, f"{text}: {body}"
        return [it["metric"] for it in json.loads(body)["data"]["result"]]

    def until_alerts(self, *names):
        """Waits until exactly these alerts are firing, and no other is pending."""
        expected = {(name, "firing") for name in ("Watching", *(f"Everlog{it}" for it in names))}

        def alerts():
            return {(it["alertname"], it["alertstate"]) for it in self.query("ALERTS")}

        until(alerts, expected, "alerts")


def test_nodes_die(t):
    watch, (_, two, three) = Prometheus(t), t.nodes
    three.kill()
    watch.until_alerts("NodeDown", "UnderReplicated")
    two.kill()
    watch.until_alerts("NodeDown", "UnderReplicated", "ShardWithoutLeader")
    two.start()
    three.start()
    watch.until_alerts()


def test_a_disk_is_lost_while_a_node_is_down(t):
    watch, (_, two, three) = Prometheus(t), t.nodes
    three.kill()
    two.kill()
    shutil.rmtree(two.data)
    two.start()
    of_shards = "UnderReplicated", "ShardWithoutLeader"
    watch.until_alerts("NodeDown", *of_shards, "NodeRecovering", "NodeNotReady", "NodeOutOfService")
    three.start()
    watch.until_alerts()


def test_a_node_is_drained(t):
    watch = Prometheus(t)
    t.everlog("cluster", "drain", "2")
    watch.until_alerts("NodeOutOfService")
    t.everlog("cluster", "resume", "2")
    watch.until_alerts()


def test_a_queue_has_no_workers(t):
    watch, node = Prometheus(t), t.nodes[0]
    node.start_workflow("waits", "pay-ments")
    watch.until_alerts("QueueWithoutWorkers")
    assert watch.query('ALERTS{namespace_name="default",taskqueue_name="pay-ments"}')
    work(node, "pay-ments", "complete")
    watch.until_alerts()


def test_a_clock_is_wrong(t):
    t.run("cc", "-std=c23", "-shared", "-fPIC", "-o", "machine.so", ROOT / "tests/cluster/src/cluster/machine.c", "-ldl")
    t.nodes[0].env = {"LD_PRELOAD": t.directory / "machine.so", "EVERLOG_TEST_MACHINE": t.directory}
    watch, clock = Prometheus(t), t.directory / "clock"
    clock.write_text("3600")
    watch.until_alerts("ClockSkew")
    clock.unlink()
    watch.until_alerts()


def test_disks_fill(t):
    """All nodes share a small tmpfs, mounted in a private mount namespace."""
    if subprocess.run(["unshare", "--map-root-user", "--mount", "true"], capture_output=True).returncode:
        pytest.skip("this machine does not allow user namespaces")
    mount = f"mkdir disk && mount -t tmpfs -o size={DISK_BYTES} everlog-test disk && exec sleep infinity"
    holder = t.spawn("disk", "unshare", "--map-root-user", "--mount", "sh", "-c", mount)
    disk = pathlib.Path(f"/proc/{holder.pid}/root{t.directory}/disk")
    until(lambda: shutil.disk_usage(disk).total, DISK_BYTES, "the small disk")
    for node in t.nodes:
        node.data = disk / node.name
    watch, filler = Prometheus(t), disk / "filler"
    for percent_free, alerts in (15, ["DiskFilling"]), (5, ["DiskFilling", "RejectingNewWork"]):
        with filler.open("ab") as file:
            file.write(bytes(shutil.disk_usage(disk).free - DISK_BYTES * percent_free // 100))
        watch.until_alerts(*alerts)
    filler.unlink()
    watch.until_alerts()


def test_the_dashboard_has_its_metrics(t):
    """Every dashboard query returns data, with the labels that its legend uses."""
    watch, node = Prometheus(t, "backup.target=backups"), t.nodes[0]
    panels = json.loads((ROOT / "docs/dashboard.json").read_text())["panels"]
    targets = [target for panel in panels for target in panel.get("targets", ())]
    for end in "complete", "fail", "cancel", "continue_as_new":
        node.start_workflow(end, end)
        work(node, end, end)
    node.start_workflow("late", workflow_run_timeout={"seconds": 1})
    node.start_workflow("unwanted", completion_callbacks=[{"nexus": {"url": "temporal://system"}}])
    node.call("TerminateWorkflowExecution", workflow_execution={"workflow_id": "unwanted"})
    node.start_workflow("waits")
    queue = {"name": "orders"}
    action = {"start_workflow": {"workflow_id": "due", "workflow_type": {"name": "Order"}, "task_queue": queue}}
    schedule = {"spec": {"interval": [{"interval": {"seconds": 1}}]}, "action": action}
    node.call("CreateSchedule", schedule_id="often", request_id="often", schedule=schedule)
    node.call("AddSearchAttributes", search_attributes={"EverlogConcurrencyLimit": "INDEXED_VALUE_TYPE_INT"})
    limit = {"EverlogConcurrencyLimit": {"metadata": {"encoding": b"json/plain"}, "data": b"1"}}
    for name in "holder", "waiter":
        node.start_workflow(name, search_attributes={"indexed_fields": limit})
    with contextlib.suppress(wire.Failure):
        node.call("DescribeWorkflowExecution", execution={"workflow_id": "none"})

    def is_shown(target):
        query = target["expr"].replace("$job", "everlog").replace("$namespace", "default")
        found = watch.query(query.replace("$__rate_interval", "1m"))
        return found and set(re.findall(r"{{(\w+)}}", target["legendFormat"])) <= set(found[0])

    until(lambda: [it["expr"] for it in targets if not is_shown(it)], [], "answers to all queries")


def work(node, queue, end):
    """Polls a workflow task from the queue and closes its run."""
    task = node.call("PollWorkflowTaskQueue", task_queue={"name": queue})
    attributes = {"failure": {"message": "no"}} if end == "fail" else {}
    command = {
        "command_type": f"COMMAND_TYPE_{end.upper()}_WORKFLOW_EXECUTION",
        f"{end}_workflow_execution_command_attributes": attributes,
    }
    node.call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=[command])
