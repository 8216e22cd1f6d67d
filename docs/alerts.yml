# Alert rules for Prometheus, for one cluster whose metrics ports are scraped by the job `everlog`.
groups:
  - name: everlog
    rules:
      - alert: EverlogNodeDown
        expr: up{job="everlog"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Start {{ $labels.instance }} again, or replace it."
      - alert: EverlogNodeNotReady
        expr: everlog_check_failing{check=~"started|formed|namespaces|applied"} == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "/readyz of {{ $labels.instance }} says why."
      - alert: EverlogShardWithoutLeader
        expr: everlog_cluster_check_failing{check="leaders"} == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reaches no leader of some shards. Start the other nodes, or see `everlog cluster recover`."
      - alert: EverlogUnderReplicated
        expr: max(everlog_cluster_check_failing{check="replicas"}) == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Shards have fewer replicas than they should. `everlog cluster status` names them."
      - alert: EverlogExpiring
        expr: everlog_expiry_timestamp_seconds - time() < 30 * 86400
        labels: { severity: warning }
        annotations:
          summary: "Replace the {{ $labels.kind }} `{{ $labels.name }}` of {{ $labels.instance }}: it expires within 30 days."
      - alert: EverlogDataDamaged
        expr: store_damaged == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged data that awaits repair. See `everlog cluster status`."
      - alert: EverlogNodeRecovering
        expr: everlog_check_failing{check="recovered"} == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has lost data, and has no vote until it is filled. Stop no other node."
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
          summary: "Finish the upgrade, or go back. `everlog cluster status` names each node's version."
      - alert: EverlogReplicaBehind
        expr: max by (peer) (raft_peer_lag) > 10000
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.peer }} does not keep up. Look at its disk and network."
      - alert: EverlogReplicasDiffer
        expr: increase(everlog_rows_differ_total[1h]) > 0
        labels: { severity: critical }
        annotations:
          summary: "Members wrote different rows. Keep the logs and report it."
      - alert: EverlogSetApart
        expr: everlog_set_apart > 0
        labels: { severity: critical }
        annotations:
          summary: "Something is out of service. See `everlog cluster apart`."
      - alert: EverlogDiskFilling
        expr: disk_free_bytes / disk_size_bytes < 0.2
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Make room on {{ $labels.instance }}."
      - alert: EverlogRefusingNewWork
        expr: rejecting_new_work == 1
        labels: { severity: critical }
        annotations:
          summary: "The disks are nearly full. Make room."
      - alert: EverlogDiskTrouble
        expr: everlog_check_failing{check="disk"} == 1
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs, fails or is full."
      - alert: EverlogClockWrong
        expr: everlog_unhealthy_to_lead{kind="clock"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Set the clock of {{ $labels.instance }}, unless it reaches no majority to compare it with."
      - alert: EverlogFilesRunningOut
        expr: process_open_fds{job="everlog"} / process_max_fds > 0.7
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Raise the limit of open files of {{ $labels.instance }}."
      - alert: EverlogBackupOverdue
        expr: time() - max(backup_last_success_timestamp_seconds) > 2 * max(backup_interval_seconds)
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "The log of the leader of shard 0 says why no backup is made."
      - alert: EverlogCallsFailing
        expr: sum(rate(service_errors[5m])) / sum(rate(service_requests{service_name="frontend"}[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "More than 5 % of the calls fail by a fault of the cluster."
      - alert: EverlogQueueWithoutWorkers
        expr: sum by (namespace, taskqueue) (everlog_backlog_without_workers) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Start workers for {{ $labels.taskqueue }}."
      - alert: EverlogWorkersBehind
        expr: approximate_backlog_age_seconds > 300 unless everlog_backlog_without_workers > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Add workers for {{ $labels.taskqueue }}."
