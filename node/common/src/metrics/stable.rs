//! The metrics that the compatibility promise covers.
//!
//! The reference and the test of the promise take them from the help texts at `/metrics`.

/// Our own stable metrics, without the suffix `_total`. Any other is unstable, so that a new metric
/// is never promised by accident. Add a metric before an alert or a guide relies on it.
pub(super) const STABLE: &[&str] = &[
    "everlog_admission_waiting",
    "everlog_backlog_without_workers",
    "everlog_backup_interval_seconds",
    "everlog_backup_last_success_timestamp_seconds",
    "everlog_backups_failed",
    "everlog_build_info",
    "everlog_check_failing",
    "everlog_clock_offset_seconds",
    "everlog_cluster_check_failing",
    "everlog_concurrency_limit_holders",
    "everlog_concurrency_limit_wait_seconds",
    "everlog_concurrency_limit_waiters",
    "everlog_connections",
    "everlog_connections_max",
    "everlog_connections_rejected",
    "everlog_deleted_namespace_runs",
    "everlog_disk_free_bytes",
    "everlog_disk_size_bytes",
    "everlog_expiry_timestamp_seconds",
    "everlog_log_dropped_lines",
    "everlog_memory_limit_bytes",
    "everlog_memory_shedding",
    "everlog_node_latency_seconds",
    "everlog_node_unhealthy",
    "everlog_open_workflows",
    "everlog_problems",
    "everlog_quarantined_entities",
    "everlog_raft_is_leader",
    "everlog_raft_leader_changes",
    "everlog_raft_peer_lag",
    "everlog_rejecting_new_work",
    "everlog_replica_divergences",
    "everlog_store_damaged",
    "everlog_store_erased_timestamp_seconds",
    "everlog_store_fault",
    "everlog_stored_bytes",
];
