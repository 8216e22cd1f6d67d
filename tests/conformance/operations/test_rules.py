"""The unmodified alert rules on synthetic metrics: a value for each minute of seven hours."""

import json
import re

from . import ALERTS

CHECKS = ("started", "bootstrapped", "namespaces", "applied", "leaders", "recovered", "member", "joined", "disk")
BACKUP = "everlog_backup_last_success_timestamp_seconds"
AGE, UNPOLLED = "approximate_backlog_age_seconds", "everlog_backlog_without_workers"
ERRORS, CLOCK = 'service_errors service_name="frontend"', 'everlog_node_unhealthy kind="clock"'
OLD, NEW = 'everlog_build_info version="1"', 'everlog_build_info version="2"'
EXPIRY, TIME = (f'everlog_cluster_check_failing check="{name}"' for name in ("expiry", "time"))
LOST_ACTIONS = "schedule_action_errors", "schedule_missed_catchup_window", "schedule_buffer_overruns"
DELIVERED, RETRIED = (f'callback_invocation_events outcome="{it}"' for it in ("success", "retryable_error"))
LEADERS, REPLICAS = (f'everlog_cluster_check_failing check="{name}"' for name in ("leaders", "replicas"))
SLOW, WAITING = 'everlog_node_unhealthy kind="slow"', 'everlog_admission_waiting kind="new"'


def problems(cause):
    return f'everlog_problems cause="{cause}",namespace="shop",name="charge"'


def check(name):
    return f'everlog_check_failing check="{name}"'


# The series of each of three nodes. "0+60" starts at 0 and grows by 60 a minute.
HEALTHY = {
    **{check(name): 0 for name in CHECKS},
    LEADERS: 0,
    REPLICAS: 0,
    EXPIRY: 0,
    TIME: 0,
    "everlog_store_damaged": 0,
    "up": 1,
    'everlog_raft_peer_lag peer="2"': 100,
    "everlog_replica_divergences_total": 0,
    "everlog_quarantined_entities": 0,
    "everlog_disk_free_bytes": 25,
    "everlog_disk_size_bytes": 100,
    "everlog_rejecting_new_work": 0,
    "process_open_fds": 60,
    "process_max_fds": 100,
    "everlog_backup_interval_seconds": 3600,
    'service_requests service_name="frontend"': "0+100",
    'service_requests service_name="matching"': "0+1000",
    ERRORS: "0+1",
    CLOCK: 0,
    SLOW: 0,
    WAITING: 0,
    problems("ACTIVITY_FAILING"): 1,
    problems("PAUSED"): 100,
    problems("WORKFLOW_FAILED"): 1,
    OLD: 1,
    AGE: 10,
    UNPOLLED: 0,
    **dict.fromkeys(LOST_ACTIONS, 0),
    DELIVERED: "0+10",
    RETRIED: "0+1",
}
# The only alert that fires, and what differs on the first node.
FAULTS = [
    (None, {}),
    # A restart, maintenance, and an upgrade that is rolled back.
    (None, {"up": "1 0 1", LEADERS: "0 0 1 0", REPLICAS: "0 1 1 1 0", check("applied"): "0 0 1 1 0"}),
    (None, {check("member"): "1x30 0"}),
    (None, {NEW: "1x60 _"}),
    # A burst, and a release that is rolled back at once.
    (None, {WAITING: "0 900x5 0", problems("WORKFLOW_TASK_FAILING"): "0 50 80 20 0"}),
    ("NodeDown", {"up": 0}),
    *(("NodeNotReady", {check(name): 1}) for name in CHECKS[:4]),
    ("ShardWithoutLeader", {LEADERS: 1}),
    ("UnderReplicated", {REPLICAS: 1}),
    ("SettingsIgnored", {'everlog_cluster_check_failing check="settings"': 1}),
    ("CredentialExpiring", {EXPIRY: 1}),
    ("DataDamaged", {"everlog_store_damaged": 1}),
    ("ErasureOverdue", {"everlog_store_erased_timestamp_seconds": -86400}),
    ("NodeRecovering", {check("recovered"): 1}),
    ("NodeOutOfService", {check("member"): 1}),
    ("NodeOutOfService", {check("joined"): 1}),
    ("VersionsMixed", {OLD: "_", NEW: 1}),
    ("ReplicaLagging", {'everlog_raft_peer_lag peer="2"': 20000}),
    ("ReplicasDiverged", {"everlog_replica_divergences_total": "0 1"}),
    ("EntityQuarantined", {"everlog_quarantined_entities": 1}),
    ("DiskFilling", {"everlog_disk_free_bytes": 15}),
    ("RejectingNewWork", {"everlog_rejecting_new_work": 1}),
    ("DiskUnhealthy", {check("disk"): 1}),
    ("ClockSkew", {CLOCK: 1}),
    ("ClockSkew", {TIME: 1}),
    ("NodeSlow", {SLOW: 1}),
    ("Overloaded", {WAITING: 900}),
    ("WorkflowTasksFailing", {problems("WORKFLOW_TASK_FAILING"): 1}),
    *(("ActivitiesFailing", {problems(f"{it}_FAILING"): 3}) for it in ("ACTIVITY", "LOCAL_ACTIVITY", "WORKFLOW")),
    ("HighFileDescriptorUsage", {"process_open_fds": 80}),
    ("BackupOverdue", {BACKUP: 0}),
    ("ArchivalDelayed", {'everlog_archival_delay_seconds namespace="shop"': "0+60"}),
    ("StoreMissing", {'everlog_cluster_check_failing check="archive"': 1}),
    ("WorkflowsFailed", {problems("WORKFLOW_FAILED"): 60}),
    ("ScheduleFailing", {problems("SCHEDULE_FAILING"): 1}),
    ("CallsFailing", {ERRORS: "0+20"}),
    ("QueueWithoutWorkers", {UNPOLLED: 5, AGE: "0+60"}),
    ("TaskBacklogOld", {AGE: "0+60"}),
    *(("ScheduleActionsLost", {name: "0 1"}) for name in LOST_ACTIONS),
    ("CallbacksFailing", {RETRIED: "0+50"}),
]


def series(node, metrics):
    for metric, values in metrics.items():
        name, _, label = metric.partition(" ")
        yield {"series": f'{name}{{job="everlog",instance="{node}",{label}}}', "values": f"{values}x420"}


def rule_test(alert, fault):
    first = HEALTHY | {BACKUP: "0+60"} | fault
    fired = {
        "expr": 'group by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1d]))',
        "eval_time": "7h",
        "exp_samples": [{"labels": f'{{alertname="Everlog{alert}"}}', "value": 1}] if alert else [],
    }
    metrics = [*series(1, first), *series(2, HEALTHY), *series(3, HEALTHY)]
    return {"name": str(fault), "interval": "1m", "input_series": metrics, "promql_expr_test": [fired]}


def test_each_alert_fires_alone(t):
    untried = set(re.findall(r"alert: Everlog(\w+)", ALERTS.read_text())) - {alert for alert, _ in FAULTS}
    assert not untried, f"there is no case for {untried}"

    # A case takes seconds, and all of them take longer than a command may.
    for fault in FAULTS:
        tests = {"rule_files": [str(ALERTS)], "tests": [rule_test(*fault)]}
        (t.directory / "tests.yml").write_text(json.dumps(tests))
        t.run("promtool", "test", "rules", "tests.yml")
