//! Per-namespace limits.
//!
//! The defaults are [Temporal's], and each field is documented with its dynamic config key there.
//! The node decides which limits users can change; see `docs/configuration.md`.
//!
//! [Temporal's]: https://github.com/temporalio/temporal/blob/v1.32.0/common/dynamicconfig/constants.go

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_proto::api::enums::v1::WorkflowExecutionStatus;
use everlog_state::cluster::namespace::Datasets;
use everlog_types::time::Time;

/// The limits of each schedule.
#[derive(Clone, Debug, PartialEq)]
pub struct ScheduleLimits {
    /// `MaxBufferSize`: buffered starts, and pending backfills.
    pub buffered_max: usize,
    /// `IdleTime`: how long a schedule is kept when it has no action left. Zero is forever.
    pub idle_ttl: Duration,
    /// `DefaultCatchupWindow`: how late a start may be before it counts as missed.
    pub catchup_window: Duration,
    /// `MinCatchupWindow`
    pub catchup_window_min: Duration,
    /// `CanceledTerminatedCountAsFailures`, for `pause_on_failure`.
    pub stops_are_failures: bool,
}

impl Default for ScheduleLimits {
    fn default() -> ScheduleLimits {
        ScheduleLimits {
            buffered_max: 1000,
            idle_ttl: Duration::from_hours(7 * 24),
            catchup_window: Duration::from_hours(365 * 24),
            catchup_window_min: Duration::from_secs(10),
            stops_are_failures: false,
        }
    }
}

/// The effective limits of one namespace.
#[derive(Clone, Debug, PartialEq)]
pub struct Limits {
    /// `limit.blobSize.error`
    pub blob_bytes_max: usize,
    /// `limit.blobSize.warn`: the size to which an oversized failure is truncated.
    pub blob_bytes_warn: usize,
    /// `limit.mutableStateActivityFailureSize.error`: the size to which the stored failure of an
    /// attempt is truncated.
    pub activity_failure_bytes_max: usize,
    /// `limit.memoSize.error`
    pub memo_bytes_max: usize,
    /// `limit.maxIDLength`
    pub id_bytes_max: usize,
    /// `limit.historyCount.error`
    pub history_events_max: i64,
    /// `limit.historySize.error`
    pub history_bytes_max: i64,
    /// `history.pauseAtLimit`: a run that exceeds one of these two limits is paused instead of
    /// terminated.
    pub pauses_at_history_limit: bool,
    /// `limit.historyCount.suggestContinueAsNew`
    pub suggest_continue_as_new_events: i64,
    /// `limit.historySize.suggestContinueAsNew`
    pub suggest_continue_as_new_bytes: i64,
    /// `limit.numPendingActivities.error`
    pub pending_activities_max: usize,
    /// `limit.numPendingChildExecutions.error`
    pub pending_children_max: usize,
    /// `limit.numPendingSignals.error`
    pub pending_signals_max: usize,
    /// `limit.numPendingCancelRequests.error`
    pub pending_cancels_max: usize,
    /// Whether commands may target another namespace than that of their workflow.
    pub cross_namespace_commands: bool,
    /// `history.maximumSignalsPerExecution`. Zero is no limit.
    pub signals_max: usize,
    /// `history.maximumBufferedEventsBatch`
    pub buffered_events_max: usize,
    /// `history.maximumBufferedEventsSizeInBytes`
    pub buffered_bytes_max: usize,
    /// `history.MaxBufferedQueryCount`
    pub buffered_queries_max: usize,
    /// `history.workflowTaskHeartbeatTimeout`
    pub workflow_task_heartbeat_max: Duration,
    /// `history.defaultWorkflowTaskTimeout`
    pub workflow_task_timeout: Duration,
    /// `history.maxWorkflowTaskTimeout`
    pub workflow_task_timeout_max: Duration,
    /// `history.workflowTaskRetryMaxInterval`
    pub workflow_task_retry_interval_max: Duration,
    /// `history.workflowTaskCriticalAttempts` and beyond: the timeout grows with each further
    /// attempt.
    pub workflow_task_attempts_before_backoff: i32,
    /// `system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute`: consecutive workflow
    /// task failures after which `TemporalReportedProblems` is set. Zero disables it.
    pub task_problems_before_report: usize,
    /// `history.defaultActivityRetryPolicy`
    pub activity_retry: RetryDefaults,
    /// `history.defaultWorkflowRetryPolicy`. A workflow without a policy is not retried.
    pub workflow_retry: RetryDefaults,
    /// `limit.userMetadataSummarySize`
    pub summary_bytes_max: usize,
    /// `limit.userMetadataDetailsSize`
    pub details_bytes_max: usize,
    /// `limit.mutableStateSize.error`
    pub state_bytes_max: usize,
    /// `history.continueAsNewMinInterval`; used while the next one is not set.
    pub continue_as_new_interval_min: Duration,
    /// `history.workflowIdReuseMinimalInterval`, which also paces continue-as-new. Unless it is
    /// set, starts are not paced, as in Temporal's development server.
    pub workflow_id_reuse_interval_min: Option<Duration>,
    /// `frontend.searchAttributesNumberOfKeysLimit`
    pub search_attribute_keys_max: usize,
    /// `frontend.searchAttributesSizeOfValueLimit`
    pub search_attribute_value_bytes_max: usize,
    /// `frontend.searchAttributesTotalSizeLimit`
    pub search_attributes_bytes_max: usize,
    /// How long a closed run is kept; the namespace's own setting.
    pub retention: Duration,
    /// `retention.failedWorkflows`: how long a run that has failed or timed out is kept, if that is
    /// longer.
    pub failed_retention: Duration,
    /// The datasets in which closed runs are archived; the namespace's own setting.
    pub archived_datasets: Datasets,
    /// Whether an archive may have runs of the namespace, so that a deletion must reach it.
    pub has_archive: bool,
    /// Whether this node has not found one of `archived_datasets`, which may have lost its runs.
    pub is_archive_missing: bool,
    /// A time that has certainly passed, while the clock may be ahead. See [`Limits::may_expire`].
    pub certain_time: Option<Time>,
    /// Whether the namespace has reached the hard limit of `quota.storedBytes`.
    pub is_storage_full: bool,
    /// Whether only the reserve of the disks is free.
    pub is_low_on_disk: bool,
    /// The cluster's feature level. A decision must not yield records that a later level
    /// introduced.
    pub feature_level: u32,
    /// Limit on concurrent activity attempts, by task queue name.
    pub queue_concurrency: Arc<BTreeMap<String, u32>>,
    /// False on a starting node: until it has caught up with the cluster, `queue_concurrency` may
    /// be stale and too high.
    pub knows_queue_concurrency: bool,
    /// `system.enableEagerWorkflowStart`
    pub eager_workflow_start: bool,
    /// `system.enableActivityEagerExecution`
    pub eager_activities: bool,
    /// `history.maxInFlightUpdates`: updates of a run that are not completed yet. Zero is no limit.
    pub updates_in_flight_max: usize,
    /// `history.maxInFlightUpdatePayloads`: total size of the requests of in-flight updates. Zero
    /// is no limit.
    pub updates_in_flight_bytes_max: usize,
    /// `history.maxTotalUpdates`: updates over the lifetime of a run. Zero is no limit. `None` is
    /// no limit either, but continue-as-new is suggested as it is with Temporal's default.
    pub updates_total_max: Option<usize>,
    /// `history.maxTotalUpdates.suggestContinueAsNewThreshold`: the fraction of `updates_total_max`
    /// at which continue-as-new is suggested.
    pub suggest_continue_as_new_updates_part: f64,
    /// `component.nexusoperations.limit.operation.concurrency`
    pub pending_nexus_operations_max: usize,
    /// `component.nexusoperations.limit.header.size`
    pub nexus_header_bytes_max: usize,
    /// `callback.maxPerExecution`
    pub callbacks_max: usize,
    /// `chasm.maxLinksPerComponent`, of a standalone activity
    pub standalone_links_max: usize,
    /// `scheduler.tweakables`
    pub schedules: ScheduleLimits,
    /// `matching.maxDeployments`, of one namespace
    pub deployments_max: usize,
    /// `matching.maxVersionsInDeployment`
    pub versions_in_deployment_max: usize,
    /// `matching.maxTaskQueuesInDeploymentVersion`
    pub queues_in_version_max: usize,
}

/// The values for the unset fields of a retry policy.
#[derive(Clone, Debug, PartialEq)]
pub struct RetryDefaults {
    pub initial_interval: Duration,
    pub backoff_coefficient: f64,
    /// The maximum interval, as a multiple of the initial interval.
    pub maximum_interval_coefficient: f64,
    /// Zero is no limit.
    pub maximum_attempts: i32,
}

impl Default for RetryDefaults {
    fn default() -> RetryDefaults {
        RetryDefaults {
            initial_interval: Duration::from_secs(1),
            backoff_coefficient: 2.0,
            maximum_interval_coefficient: 100.0,
            maximum_attempts: 0,
        }
    }
}

/// The delay before a deletion is retried that [`Limits::may_expire`] has prevented.
pub const EXPIRY_RETRY_DELAY: Duration = Duration::from_secs(600);

impl Limits {
    /// The retention period of a workflow run that has closed with this status.
    pub fn retention_of(&self, status: WorkflowExecutionStatus) -> Duration {
        match status {
            WorkflowExecutionStatus::Failed | WorkflowExecutionStatus::TimedOut => {
                self.retention.max(self.failed_retention)
            }
            _ => self.retention,
        }
    }

    /// Whether a run whose `retention` has ended by the clock would be expired even if that is
    /// wrong.
    pub fn may_expire(&self, close_time: Option<Time>, retention: Duration) -> bool {
        self.certain_time.is_none_or(|now| close_time.is_some_and(|at| at + retention <= now))
    }
}

impl Default for Limits {
    fn default() -> Limits {
        const KIB: usize = 1 << 10;
        const MIB: usize = 1 << 20;
        Limits {
            blob_bytes_max: 2 * MIB,
            blob_bytes_warn: 512 * KIB,
            activity_failure_bytes_max: 4 * KIB,
            memo_bytes_max: 2 * MIB,
            id_bytes_max: 1000,
            history_events_max: 50 * 1024,
            history_bytes_max: 50 * MIB as i64,
            pauses_at_history_limit: false,
            suggest_continue_as_new_events: 4 * 1024,
            suggest_continue_as_new_bytes: 4 * MIB as i64,
            pending_activities_max: 2000,
            pending_children_max: 2000,
            pending_signals_max: 2000,
            pending_cancels_max: 2000,
            cross_namespace_commands: false,
            signals_max: 0,
            buffered_events_max: 100,
            buffered_bytes_max: 2 * MIB,
            buffered_queries_max: 1,
            workflow_task_heartbeat_max: Duration::from_secs(30 * 60),
            workflow_task_timeout: Duration::from_secs(10),
            workflow_task_timeout_max: Duration::from_secs(120),
            workflow_task_retry_interval_max: Duration::from_secs(10 * 60),
            workflow_task_attempts_before_backoff: 3,
            task_problems_before_report: 5,
            activity_retry: RetryDefaults::default(),
            workflow_retry: RetryDefaults::default(),
            summary_bytes_max: 400,
            details_bytes_max: 20_000,
            state_bytes_max: 8 * MIB,
            continue_as_new_interval_min: Duration::from_secs(1),
            workflow_id_reuse_interval_min: None,
            search_attribute_keys_max: 100,
            search_attribute_value_bytes_max: 2 * KIB,
            search_attributes_bytes_max: 40 * KIB,
            retention: Duration::from_secs(24 * 60 * 60),
            failed_retention: Duration::ZERO,
            archived_datasets: Datasets::NONE,
            has_archive: false,
            is_archive_missing: false,
            certain_time: None,
            is_storage_full: false,
            is_low_on_disk: false,
            feature_level: 1,
            queue_concurrency: Arc::default(),
            knows_queue_concurrency: true,
            eager_workflow_start: true,
            eager_activities: true,
            updates_in_flight_max: 10,
            updates_in_flight_bytes_max: 20 * MIB,
            updates_total_max: None,
            suggest_continue_as_new_updates_part: 0.9,
            pending_nexus_operations_max: 30,
            nexus_header_bytes_max: 8 * KIB,
            callbacks_max: 2000,
            standalone_links_max: 2000,
            schedules: ScheduleLimits::default(),
            deployments_max: 100,
            versions_in_deployment_max: 100,
            queues_in_version_max: 100,
        }
    }
}
