# Prometheus alerting rules for one cluster whose metrics ports are scraped by the job `everlog`.
groups:
  - name: everlog
    rules:
      - alert: EverlogNodeDown
        expr: up{job="everlog"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is down. Restart or replace it."
      - alert: EverlogNodeNotReady
        expr: everlog_check_failing{check=~"started|bootstrapped|namespaces|applied|settings"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not ready. Its /readyz endpoint reports the reason."
      - alert: EverlogShardWithoutLeader
        expr: everlog_cluster_check_failing{check="leaders"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot reach the leader of some shards. Start the other nodes, or see `everlog cluster recover`."
      - alert: EverlogUnderReplicated
        expr: max(everlog_cluster_check_failing{check="replicas"}) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Some shards are under-replicated. `everlog cluster status` lists them."
      - alert: EverlogSettingsIgnored
        expr: max(everlog_cluster_check_failing{check="settings"}) == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "A preferred zone has no node, or a node's settings do not apply. See `everlog cluster status`."
      - alert: EverlogCredentialExpiring
        expr: everlog_cluster_check_failing{check="expiry"} == 1
        labels: { severity: warning }
        annotations:
          summary: "A certificate or an API key of {{ $labels.instance }} expires soon. `everlog cluster status` names it."
      - alert: EverlogDataDamaged
        expr: everlog_store_damaged == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged data that is not repaired yet. See `everlog cluster status`."
      - alert: EverlogErasureOverdue
        # The default of `store.erase_seconds`.
        expr: time() - everlog_store_erased_timestamp_seconds > 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} may still have payloads that were deleted a day ago. Check its free disk space and its log."
      - alert: EverlogNodeRecovering
        expr: everlog_check_failing{check="recovered"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has lost state, and does not vote until it has caught up. Do not stop another node."
      - alert: EverlogNodeOutOfService
        expr: everlog_check_failing{check=~"member|joined"} == 1
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is still joining, leaving or drained. See `everlog cluster members`."
      - alert: EverlogVersionsMixed
        expr: count(count by (version) (everlog_build_info)) > 1
        for: 6h
        labels: { severity: warning }
        annotations:
          summary: "Nodes run different versions. Finish or roll back the upgrade; `everlog cluster status` lists the versions."
      - alert: EverlogReplicaLagging
        expr: max by (peer) (everlog_raft_peer_lag) > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.peer }} is lagging. Check its disk and network."
      - alert: EverlogReplicasDiverged
        expr: increase(everlog_replica_divergences_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Replicas have diverged. Save the logs and report a bug."
      - alert: EverlogEntityQuarantined
        expr: everlog_quarantined_entities > 0
        labels: { severity: critical }
        annotations:
          summary: "A workflow or another entity is quarantined. See `everlog cluster quarantine list`."
      - alert: EverlogDiskFilling
        expr: everlog_disk_free_bytes / everlog_disk_size_bytes < 0.2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has less than 20 % free disk space."
      - alert: EverlogRejectingNewWork
        expr: everlog_rejecting_new_work == 1
        labels: { severity: critical }
        annotations:
          summary: "New work is rejected because disks are nearly full. Free disk space."
      - alert: EverlogDiskUnhealthy
        expr: everlog_check_failing{check="disk"} == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is hung, failing or full."
      - alert: EverlogClockSkew
        expr: everlog_node_unhealthy{kind="clock"} == 1 or on (instance) everlog_cluster_check_failing{check="time"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} is skewed, or the node cannot reach a quorum to compare it with."
      - alert: EverlogNodeSlow
        expr: everlog_node_unhealthy{kind="slow"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is much slower than its peers, and has given up its shards. `everlog cluster status` names the resource."
      - alert: EverlogOverloaded
        expr: min_over_time(everlog_admission_waiting{kind="new"}[10m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "New work keeps waiting for admission on {{ $labels.instance }}. `everlog top` shows who sends it."
      - alert: EverlogHighFileDescriptorUsage
        expr: process_open_fds{job="everlog"} / process_max_fds > 0.7
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses over 70 % of its file descriptors. Raise its open file limit."
      - alert: EverlogBackupOverdue
        expr: time() - max(everlog_backup_last_success_timestamp_seconds) > 2 * max(everlog_backup_interval_seconds)
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "The scheduled backup is overdue. Check the log of the leader of shard 0."
      - alert: EverlogArchivalDelayed
        expr: max by (namespace) (everlog_archival_delay_seconds) > 900
        labels: { severity: warning }
        annotations:
          summary: "Closed workflows of namespace {{ $labels.namespace }} are not being archived, so they do not expire. The nodes' logs have the error."
      - alert: EverlogStoreMissing
        expr: everlog_cluster_check_failing{check=~"archive|backup_target"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the {{ $labels.check }} of its cluster. `everlog cluster status` has the cause."
      - alert: EverlogCallsFailing
        expr: sum(rate(service_errors[5m])) / sum(rate(service_requests{service_name="frontend"}[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 5 % of calls fail with server-side errors."
      - alert: EverlogWorkflowTasksFailing
        expr: sum by (namespace, name) (everlog_problems{cause="WORKFLOW_TASK_FAILING"}) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Workflows of type {{ $labels.name }} in namespace {{ $labels.namespace }} cannot continue, often because of a release. `everlog problems` shows the error."
      - alert: EverlogActivitiesFailing
        # A single workflow that keeps failing is rarely an outage.
        expr: sum by (namespace, name) (everlog_problems{cause=~"(ACTIVITY|LOCAL_ACTIVITY|NEXUS_OPERATION|WORKFLOW)_FAILING"}) >= 5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.name }} in namespace {{ $labels.namespace }} keeps failing for {{ $value }} workflows. `everlog problems` shows the error."
      - alert: EverlogWorkflowsFailed
        expr: sum by (namespace, name) (everlog_problems{cause="WORKFLOW_FAILED"}) >= 10
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} workflows of type {{ $labels.name }} in namespace {{ $labels.namespace }} have failed or timed out within an hour. `everlog problems` shows the errors."
      - alert: EverlogScheduleFailing
        expr: sum by (namespace) (everlog_problems{cause="SCHEDULE_FAILING"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The workflows of a schedule in namespace {{ $labels.namespace }} all fail. `everlog problems` names it, and shows the error."
      - alert: EverlogQueueWithoutWorkers
        expr: sum by (namespace_name, taskqueue_name) (everlog_backlog_without_workers) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Task queue {{ $labels.taskqueue_name }} in namespace {{ $labels.namespace_name }} has a backlog and no pollers. Start workers."
      - alert: EverlogTaskBacklogOld
        expr: max by (namespace_name, taskqueue_name) (approximate_backlog_age_seconds unless everlog_backlog_without_workers > 0) > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks in queue {{ $labels.taskqueue_name }} in namespace {{ $labels.namespace_name }} wait for more than five minutes. `everlog top --task-queue` shows why."
      - alert: EverlogScheduleActionsLost
        expr: sum by (namespace_name) (increase(schedule_action_errors[15m]) + increase(schedule_missed_catchup_window[15m]) + increase(schedule_buffer_overruns[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Schedules in namespace {{ $labels.namespace_name }} have failed, missed or dropped actions. See `temporal schedule describe`."
      - alert: EverlogCallbacksFailing
        expr: sum by (namespace_name) (rate(callback_invocation_events{outcome!="success"}[15m])) / sum by (namespace_name) (rate(callback_invocation_events[15m])) > 0.5
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: "Most callbacks of namespace {{ $labels.namespace_name }} fail. `temporal workflow describe` shows the last error of each."
