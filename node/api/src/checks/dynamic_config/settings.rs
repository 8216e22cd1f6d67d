//! The typed settings and their defaults. Lists and texts are shared, because namespaces copy the
//! global settings.

use std::{sync::Arc, time::Duration};

use everlog_common::message_sizes::{
    BESIDE_PAYLOAD_BYTES, LARGE_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX,
};
use everlog_engine::base::limits::Limits;
use everlog_state::base::{fairness::PRIORITY_MAX, shared::Shared};

use super::rate_limit::RateLimit;
use crate::checks::addresses::AllowedAddress;

/// The effective settings of one namespace.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    pub limits: Limits,
    pub api: Shared<ApiLimits>,
    /// `log.level`; empty if each node uses its own.
    pub log_level: Arc<str>,
    /// `cluster.leaderZones`: the zones in which leaders should be, best first.
    pub leader_zones: Arc<[String]>,
}

/// Limits and feature flags that the API enforces, as opposed to the engine's [`Limits`].
#[derive(Clone, Debug, PartialEq)]
pub struct ApiLimits {
    /// `frontend.namespaceRPS` and its relatives. Unlimited by default: Temporal's default is a
    /// fraction of what one Everlog node can serve.
    pub rate: RateLimit,
    /// `frontend.namespaceRPS.visibility` and its relatives.
    pub visibility_rate: RateLimit,
    /// `frontend.rps` and `frontend.globalRPS`, for all namespaces together. Only the global value
    /// is used.
    pub total_rate: RateLimit,
    /// `worker.schedulerNamespaceStartWorkflowRPS`, for the whole cluster.
    pub schedule_start_rate: Option<f64>,
    /// `worker.batcherRPS`: the default and the limit of a batch's operations per second.
    pub batch_rate: Option<f64>,
    /// `matching.priorityLevels`. Only the default is accepted.
    pub priority_levels: usize,
    /// `system.visibilityAllowList`: a Keyword or Text attribute may have several values.
    pub attribute_lists: bool,
    /// `frontend.httpAllowedHosts`: patterns in which `*` matches any text. Only the global value
    /// is used.
    pub http_hosts: Arc<[String]>,
    /// `frontend.callbackURLMaxLength`
    pub callback_url_bytes_max: usize,
    /// `frontend.callbackHeaderMaxLength`
    pub callback_header_bytes_max: usize,
    /// `frontend.sendRawWorkflowHistory`
    pub raw_histories: bool,
    /// `frontend.namespaceCount`: concurrent long polls per method.
    pub waiting_calls_max: usize,
    /// `frontend.globalNamespaceCount`: the same for all nodes together. Unless it is zero, it
    /// overrides the former.
    pub cluster_waiting_calls_max: usize,
    /// `quota.openWorkflows`. Zero means unlimited, as for the other quotas.
    pub open_workflows_max: usize,
    /// `quota.storedBytes`
    pub stored_bytes_max: usize,
    /// `quota.connections`, per node.
    pub connections_max: usize,
    /// `frontend.visibilityMaxPageSize`
    pub visibility_page_rows_max: usize,
    /// `frontend.historyMaxPageSize`
    pub history_page_rows_max: usize,
    /// `frontend.maxLinksPerRequest`
    pub links_max: usize,
    /// `frontend.linkMaxSize`
    pub link_bytes_max: usize,
    /// `limit.workerBuildIdSize`
    pub build_id_bytes_max: usize,
    /// `matching.longPollExpirationInterval`
    pub poll_timeout: Duration,
    /// `matching.PollerHistoryTTL`: how long a poller is listed after its last poll.
    pub poller_listed: Duration,
    /// `matching.maxFairnessKeyWeightOverrides`, per request and per task queue.
    pub fairness_weights_max: usize,
    /// `matching.retryActivitiesOfDeadWorkers`: the official SDKs get leases on activities.
    pub retries_activities_of_dead_workers: bool,
    /// `frontend.enableCancelWorkerPollsOnShutdown`
    pub cancel_polls_on_shutdown: bool,
    /// `history.longPollExpirationInterval`
    pub history_poll_timeout: Duration,
    /// `activity.longPollTimeout`
    pub activity_poll_timeout: Duration,
    /// `nexusoperation.longPollTimeout`
    pub operation_poll_timeout: Duration,
    /// `activity.enableStandalone`
    pub standalone_activities: bool,
    /// `frontend.enableSchedules`
    pub schedules: bool,
    /// `frontend.enableBatcher`
    pub batches: bool,
    /// `frontend.enableBatchOperationsForStandaloneActivities`
    pub activity_batches: bool,
    /// `frontend.enableUpdateWorkflowExecution`
    pub updates: bool,
    /// `system.enableDeploymentVersions`
    pub deployments: bool,
    /// `frontend.WorkerHeartbeatsEnabled`: heartbeats are recorded, and tasks get leases.
    pub worker_heartbeats: bool,
    /// `frontend.WorkerCommandsEnabled`: workers are told to poll a control queue.
    pub worker_commands: bool,
    /// `system.enableCancelActivityWorkerCommand`
    pub cancel_by_worker_command: bool,
    /// `history.enableCHASMSignalBacklinks`: descriptions have the request ids of signals.
    pub signal_backlinks: bool,
    /// `history.enableWorkflowTaskCompletionPagination`
    pub paged_completions: bool,
    /// `history.workflowTaskCompletionBufferSizeLimit`
    pub completion_bytes_max: usize,
    /// `history.workflowTaskCompletionBufferTotalSizeLimit`, per node.
    pub all_completions_bytes_max: usize,
    /// `history.workflowTaskCompletionBufferNamespaceRatio`
    pub completions_namespace_ratio: f64,
    /// `frontend.pollerAutoscalingAutoEnroll`
    pub pollers_scale_by_default: bool,
    /// `frontend.enableTokenNamespaceEnforcement`
    pub token_namespace_enforced: bool,
    /// `frontend.disableListVisibilityByFilter`
    pub list_by_filter_disabled: bool,
    /// `frontend.MaxConcurrentBatchOperationPerNamespace`
    pub batches_max: usize,
    /// `system.namespaceMinRetentionLocal`: the minimum retention of a namespace.
    pub retention_min: Duration,
    /// `retention.applyToClosedWorkflows`: a shorter retention period also applies to runs that
    /// have closed before.
    pub retention_applies_to_closed: bool,
    /// `archival.allowedPrefixes`: the URIs below which a namespace may archive. The first is the
    /// default.
    pub archival_prefixes: Arc<[String]>,
    /// `archival.allowUnencrypted`: a cluster that is encrypted at rest may archive in plain text.
    pub archives_unencrypted: bool,
    /// `history.archivalProcessorArchiveDelay`: the pause between two rounds of archiving.
    pub archival_delay: Duration,
    /// `worker.protectedNamespaces`: the names of the namespaces that cannot be deleted.
    pub protected_namespaces: Arc<[String]>,
    /// `matching.wv.VersionDrainageStatusVisibilityGracePeriod`: the delay before the first
    /// drainage check of a version that no longer gets new workflows.
    pub drainage_grace: Duration,
    /// `matching.wv.VersionDrainageStatusRefreshInterval`: the interval of later drainage checks.
    pub drainage_refresh: Duration,
    /// `nexusoperation.enableStandalone`
    pub standalone_nexus_operations: bool,
    /// `frontend.WorkflowPauseEnabled`
    pub workflow_pause: bool,
    /// `system.workflowTimeSkippingEnabled`
    pub time_skipping: bool,
    /// `system.timeSkippingMaxSkipPerSession`: the default limit on skips, so that a workflow that
    /// keeps failing stops skipping eventually.
    pub skips_max: usize,
    /// `history.enableUpdateCallbacks`. On by default, because Temporal's default accepts a
    /// callback and never calls it.
    pub update_callbacks: bool,
    /// `activity.enableCallbacks`
    pub activity_callbacks: bool,
    /// `history.enableSignalWithStartFromWorkflow`
    pub signal_with_start_from_workflow: bool,
    /// `callback.allowedAddresses`
    pub callback_addresses: Arc<[AllowedAddress]>,
    /// `component.nexusoperations.callback.endpoint.template`; empty if it is not set.
    pub callback_url_template: Arc<str>,
}

impl Default for ApiLimits {
    fn default() -> ApiLimits {
        ApiLimits {
            rate: RateLimit::unlimited(2.0),
            visibility_rate: RateLimit::unlimited(1.0),
            total_rate: RateLimit::unlimited(2.0),
            schedule_start_rate: None,
            batch_rate: None,
            priority_levels: PRIORITY_MAX as usize,
            attribute_lists: false,
            http_hosts: ["*".to_owned()].into(),
            callback_url_bytes_max: 1000,
            callback_header_bytes_max: 8 << 10,
            raw_histories: false,
            waiting_calls_max: 10_000,
            cluster_waiting_calls_max: 0,
            open_workflows_max: 0,
            stored_bytes_max: 0,
            connections_max: 0,
            visibility_page_rows_max: 1000,
            history_page_rows_max: 256,
            links_max: 10,
            link_bytes_max: 4000,
            build_id_bytes_max: 255,
            poll_timeout: Duration::from_secs(60),
            poller_listed: Duration::from_secs(5 * 60),
            fairness_weights_max: 1000,
            retries_activities_of_dead_workers: false,
            cancel_polls_on_shutdown: true,
            history_poll_timeout: Duration::from_secs(20),
            activity_poll_timeout: Duration::from_secs(20),
            operation_poll_timeout: Duration::from_secs(20),
            standalone_activities: true,
            schedules: true,
            batches: true,
            activity_batches: true,
            updates: true,
            deployments: true,
            worker_heartbeats: true,
            worker_commands: true,
            cancel_by_worker_command: false,
            signal_backlinks: false,
            paged_completions: false,
            completion_bytes_max: 40 << 20,
            all_completions_bytes_max: 1 << 30,
            completions_namespace_ratio: 0.5,
            pollers_scale_by_default: false,
            token_namespace_enforced: true,
            list_by_filter_disabled: false,
            batches_max: 1,
            retention_min: Duration::from_secs(60 * 60),
            retention_applies_to_closed: false,
            archival_prefixes: Arc::default(),
            archives_unencrypted: false,
            archival_delay: Duration::from_secs(60),
            protected_namespaces: Arc::default(),
            drainage_grace: Duration::from_secs(3 * 60),
            drainage_refresh: Duration::from_secs(3 * 60),
            standalone_nexus_operations: true,
            workflow_pause: false,
            time_skipping: false,
            skips_max: 200,
            update_callbacks: true,
            activity_callbacks: false,
            signal_with_start_from_workflow: false,
            callback_addresses: Arc::default(),
            callback_url_template: Arc::default(),
        }
    }
}

impl Settings {
    /// The maximum size of a request. It is above Temporal's only if the blob size limit needs
    /// that.
    pub fn request_bytes_max(&self) -> usize {
        let needed = self.limits.blob_bytes_max.saturating_add(BESIDE_PAYLOAD_BYTES);
        needed.clamp(REQUEST_BYTES_MAX, LARGE_REQUEST_BYTES_MAX)
    }
}

impl ApiLimits {
    /// The limit on the concurrent long polls of one method on a node, given the number of nodes.
    pub fn waiting_calls_of_node(&self, nodes: impl FnOnce() -> usize) -> usize {
        match self.cluster_waiting_calls_max {
            0 => self.waiting_calls_max,
            of_cluster => of_cluster.div_ceil(nodes().max(1)),
        }
    }

    /// Whether batches may operate on standalone activities.
    pub fn has_activity_batches(&self) -> bool {
        self.standalone_activities && self.activity_batches
    }
}
