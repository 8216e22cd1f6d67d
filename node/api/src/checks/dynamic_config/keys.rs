//! The keys: those that take effect, and those of Temporal that do not.

use serde_json::Value;

use super::{
    settings::Settings,
    values::{self, ToValue as _},
};

pub(super) struct Setting {
    pub key: &'static str,
    pub scope: Scope,
    /// Applies the value. The error describes the expected format.
    pub set: fn(&mut Settings, &Value) -> Result<(), &'static str>,
    pub get: fn(&Settings) -> Value,
}

/// The smallest unit that can have its own value.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    Cluster,
    Namespace,
    TaskQueue,
}

pub(super) fn find(key: &str) -> Option<&'static Setting> {
    let key = ALIASES
        .iter()
        .find(|(alias, _)| alias.eq_ignore_ascii_case(key))
        .map_or(key, |(_, key)| *key);
    SETTINGS.iter().find(|setting| setting.key.eq_ignore_ascii_case(key))
}

/// Other names of keys.
pub(super) const ALIASES: &[(&str, &str)] = &[
    ("component.callbacks.allowedAddresses", "callback.allowedAddresses"),
    ("frontend.WorkflowTimeSkippingEnabled", "system.workflowTimeSkippingEnabled"),
    ("frontend.WorkflowTimeSkippingMaxSkipPerSession", "system.timeSkippingMaxSkipPerSession"),
    ("limit.historyMaxPageSize", "frontend.historyMaxPageSize"),
    (
        "nexusoperation.callback.endpoint.template",
        "component.nexusoperations.callback.endpoint.template",
    ),
    ("system.maxCallbacksPerWorkflow", "callback.maxPerExecution"),
];

/// Feature flags that cannot be disabled in Everlog.
pub(super) const ALWAYS_ON: &[&str] = &[
    "activity.startDelayEnabled",
    "component.nexusoperations.recordCancelRequestCompletionEvents",
    "frontend.ListWorkersEnabled",
    "frontend.activityAPIsEnabled",
    "frontend.enableExecuteMultiOperation",
    "frontend.enableUpdateWorkflowExecutionAsyncAccepted",
    "history.enableRequestIdRefLinks",
    "history.enableResetWorkflowRequestIdDeduplication",
    "history.enableSignalWithStartRequestIdDeduplication",
    "history.enableStandaloneActivityOperatorCommands",
    "history.externalPayloadsEnabled",
    "matching.enableFairness",
    "system.enableExecuteMultiOperation",
    "system.enableNexus",
    "system.enableSendTargetVersionChanged",
];

/// Keys that test environments commonly set, and that have no effect in Everlog.
pub(super) const IGNORED: &[&str] = &[
    // Internals of Temporal: its caches, databases, services and engines.
    "activity.enableEagerStart",
    "frontend.enableMatchingFanOutForPollCancellation",
    "frontend.enableServerVersionCheck",
    "frontend.persistenceMaxQPS",
    "history.chasmSchedulerCreationRolloutPercent",
    "history.enableCHASMCallbacks",
    "history.enableCHASMSchedulerCreation",
    "history.enableCHASMSchedulerRouting",
    "history.enableChasm",
    "history.enableTransitionHistory",
    "history.hostLevelCacheMaxSize",
    "history.persistenceMaxQPS",
    "history.rps",
    "limit.mutableStateActivityFailureTotalSize.error",
    "matching.historyMaxPageSize",
    "matching.numTaskqueueReadPartitions",
    "matching.numTaskqueueWritePartitions",
    "matching.persistenceMaxQPS",
    "matching.rps",
    "matching.useNewMatcher",
    "nexusoperation.enableChasmWorkflowOperations",
    "system.forceSearchAttributesCacheRefreshOnRead",
    "system.refreshNexusEndpointsMinWait",
    // Names that Temporal does not read either.
    "frontend.enableActivityEagerExecution",
    "frontend.enableEagerWorkflowStart",
    "frontend.forceSearchAttributesCacheRefreshOnRead",
    // Parts of the versioning by build id that do nothing alone.
    "frontend.workerVersioningWorkflowAPIs",
    "worker.buildIdScavengerEnabled",
    "worker.removableBuildIdDurationSinceDefault",
];

/// Switches of features that Everlog lacks, each with its replacement.
pub(super) const UNSUPPORTED: &[(&str, &str)] = &[
    ("frontend.workerVersioningDataAPIs", "worker deployments"),
    ("frontend.workerVersioningRuleAPIs", "worker deployments"),
    ("system.chasmSchedulerTimeSkippingEnabled", "`everlog dev --time-skipping`"),
    ("system.enableDeployments", "worker deployments"),
    (
        "system.enableReadFromHistoryArchival",
        "`archival.allowedPrefixes`, and the settings of each namespace",
    ),
    (
        "system.enableReadFromVisibilityArchival",
        "`archival.allowedPrefixes`, and the settings of each namespace",
    ),
    (
        "system.historyArchivalState",
        "`archival.allowedPrefixes`, and the settings of each namespace",
    ),
    (
        "system.visibilityArchivalState",
        "`archival.allowedPrefixes`, and the settings of each namespace",
    ),
];

/// Prefixes of the keys that restrict what users may do. Those that are not in `SETTINGS` are
/// errors.
pub(super) const NOT_ENFORCED: &[&str] = &[
    "admin.matchingNamespace",
    "callback.totalMaxSizePerExecution",
    "component.nexusoperations.disallowedHeaders",
    "component.nexusoperations.limit.",
    "frontend.MaxExecutionCountBatchOperationPerNamespace",
    "frontend.blockOldVersioningPollers",
    "frontend.maxBadBinaries",
    "frontend.nexusRequestHeadersBlacklist",
    "limit.endpoint",
    "nexusoperation.disallowedHeaders",
    "nexusoperation.limit.",
    "nexusoperation.rejectedHeaderPrefixes",
    "quota.",
    "system.disallowQuery",
    "system.maxCallbacksPerUpdateID",
    "system.timeSkippingMaxAccumulatedDuration",
    "system.visibilityDisableOrderByClause",
];

pub(super) fn is_unenforced_limit(key: &str) -> bool {
    if IGNORED.iter().any(|ignored| ignored.eq_ignore_ascii_case(key)) {
        return false;
    }

    let key = key.to_ascii_lowercase();
    (key.starts_with("limit.") && key.ends_with(".error"))
        || NOT_ENFORCED.iter().any(|prefix| key.starts_with(&prefix.to_ascii_lowercase()))
}

/// Defines `SETTINGS`. Each line maps a key to a field and a parser. The default scope is the
/// namespace.
macro_rules! settings {
    ($($key:literal $(for $scope:ident)? => $($field:ident).+: $read:ident,)*) => {
        pub(super) const SETTINGS: &[Setting] = &[$(Setting {
            key: $key,
            scope: [$(Scope::$scope,)? Scope::Namespace][0],
            set: |settings, value| {
                settings.$($field).+ = values::$read(value)?;
                Ok(())
            },
            get: |settings| settings.$($field).+.to_value(),
        }),*];
    };
}

settings! {
    "log.level" for Cluster => log_level: log_filter,
    "cluster.leaderZones" for Cluster => leader_zones: names,
    "limit.blobSize.error" => limits.blob_bytes_max: fatal_limit,
    "limit.blobSize.warn" => limits.blob_bytes_warn: count,
    "limit.mutableStateActivityFailureSize.error" => limits.activity_failure_bytes_max: count,
    "limit.memoSize.error" => limits.memo_bytes_max: fatal_limit,
    "limit.maxIDLength" => limits.id_bytes_max: count,
    "limit.historyCount.error" => limits.history_events_max: fatal_limit,
    "limit.historySize.error" => limits.history_bytes_max: fatal_limit,
    "history.pauseAtLimit" => limits.pauses_at_history_limit: boolean,
    "limit.historyCount.suggestContinueAsNew" => limits.suggest_continue_as_new_events: signed_count,
    "limit.historySize.suggestContinueAsNew" => limits.suggest_continue_as_new_bytes: signed_count,
    "limit.numPendingActivities.error" => limits.pending_activities_max: optional_limit,
    "limit.numPendingChildExecutions.error" => limits.pending_children_max: optional_limit,
    "limit.numPendingSignals.error" => limits.pending_signals_max: optional_limit,
    "limit.numPendingCancelRequests.error" => limits.pending_cancels_max: optional_limit,
    "limit.userMetadataSummarySize" => limits.summary_bytes_max: count,
    "limit.userMetadataDetailsSize" => limits.details_bytes_max: count,
    "limit.mutableStateSize.error" => limits.state_bytes_max: fatal_limit,
    "history.maximumSignalsPerExecution" => limits.signals_max: count,
    "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute" => limits.task_problems_before_report: count,
    "history.maximumBufferedEventsBatch" => limits.buffered_events_max: count,
    "history.maximumBufferedEventsSizeInBytes" => limits.buffered_bytes_max: count,
    "history.MaxBufferedQueryCount" => limits.buffered_queries_max: count,
    "history.workflowTaskHeartbeatTimeout" => limits.workflow_task_heartbeat_max: interval,
    "history.defaultWorkflowTaskTimeout" => limits.workflow_task_timeout: timeout,
    "history.defaultActivityRetryPolicy" => limits.activity_retry: retry_defaults,
    "history.defaultWorkflowRetryPolicy" => limits.workflow_retry: retry_defaults,
    "history.maxWorkflowTaskTimeout" => limits.workflow_task_timeout_max: timeout,
    "history.workflowTaskRetryMaxInterval" => limits.workflow_task_retry_interval_max: interval,
    "history.continueAsNewMinInterval" => limits.continue_as_new_interval_min: interval,
    "history.workflowIdReuseMinimalInterval" => limits.workflow_id_reuse_interval_min: interval_or_null,
    "system.enableEagerWorkflowStart" => limits.eager_workflow_start: boolean,
    "system.enableCrossNamespaceCommands" => limits.cross_namespace_commands: boolean,
    "system.enableActivityEagerExecution" => limits.eager_activities: boolean,
    "history.maxInFlightUpdates" => limits.updates_in_flight_max: count,
    "history.maxInFlightUpdatePayloads" => limits.updates_in_flight_bytes_max: count,
    "history.maxTotalUpdates" => limits.updates_total_max: count_or_null,
    "history.maxTotalUpdates.suggestContinueAsNewThreshold" =>
        limits.suggest_continue_as_new_updates_part: number,
    "component.nexusoperations.limit.operation.concurrency" => limits.pending_nexus_operations_max: count,
    "component.nexusoperations.limit.header.size" => limits.nexus_header_bytes_max: count,
    "callback.maxPerExecution" => limits.callbacks_max: count,
    "chasm.maxLinksPerComponent" => limits.standalone_links_max: count,
    "history.enableUpdateCallbacks" => api.update_callbacks: boolean,
    "activity.enableCallbacks" => api.activity_callbacks: boolean,
    "history.enableSignalWithStartFromWorkflow" => api.signal_with_start_from_workflow: boolean,
    "callback.allowedAddresses" => api.callback_addresses: addresses,
    "component.nexusoperations.callback.endpoint.template" => api.callback_url_template: url_template,
    "frontend.searchAttributesNumberOfKeysLimit" => limits.search_attribute_keys_max: fatal_limit,
    "frontend.searchAttributesSizeOfValueLimit" => limits.search_attribute_value_bytes_max: fatal_limit,
    "frontend.searchAttributesTotalSizeLimit" => limits.search_attributes_bytes_max: fatal_limit,
    "frontend.rps" for Cluster => api.total_rate.per_node: rate,
    "frontend.globalRPS" for Cluster => api.total_rate.per_cluster: number,
    "frontend.namespaceRPS" => api.rate.per_node: rate,
    "frontend.globalNamespaceRPS" => api.rate.per_cluster: number,
    "frontend.namespaceBurstRatio" => api.rate.burst_seconds: number,
    "frontend.namespaceRPS.visibility" => api.visibility_rate.per_node: rate,
    "frontend.globalNamespaceRPS.visibility" => api.visibility_rate.per_cluster: number,
    "frontend.namespaceBurstRatio.visibility" => api.visibility_rate.burst_seconds: number,
    "worker.schedulerNamespaceStartWorkflowRPS" => api.schedule_start_rate: positive_rate,
    "worker.batcherRPS" => api.batch_rate: positive_rate,
    "matching.priorityLevels" for TaskQueue => api.priority_levels: priority_levels,
    "system.visibilityAllowList" => api.attribute_lists: boolean,
    "scheduler.tweakables" => limits.schedules: schedule_limits,
    "frontend.httpAllowedHosts" for Cluster => api.http_hosts: names,
    "frontend.callbackURLMaxLength" => api.callback_url_bytes_max: count,
    "frontend.callbackHeaderMaxLength" => api.callback_header_bytes_max: count,
    "frontend.sendRawWorkflowHistory" => api.raw_histories: boolean,
    "frontend.namespaceCount" => api.waiting_calls_max: count,
    "frontend.globalNamespaceCount" => api.cluster_waiting_calls_max: count,
    "quota.openWorkflows" => api.open_workflows_max: count,
    "quota.storedBytes" => api.stored_bytes_max: count,
    "quota.connections" => api.connections_max: count,
    "frontend.visibilityMaxPageSize" => api.visibility_page_rows_max: page_rows,
    "frontend.historyMaxPageSize" => api.history_page_rows_max: count,
    "frontend.maxLinksPerRequest" => api.links_max: count,
    "frontend.linkMaxSize" => api.link_bytes_max: count,
    "frontend.disableListVisibilityByFilter" => api.list_by_filter_disabled: boolean,
    "limit.workerBuildIdSize" => api.build_id_bytes_max: count,
    "matching.longPollExpirationInterval" for TaskQueue => api.poll_timeout: timeout,
    "matching.PollerHistoryTTL" => api.poller_listed: interval,
    "matching.maxFairnessKeyWeightOverrides" for TaskQueue => api.fairness_weights_max: count,
    "matching.retryActivitiesOfDeadWorkers" for TaskQueue => api.retries_activities_of_dead_workers: boolean,
    "frontend.enableCancelWorkerPollsOnShutdown" => api.cancel_polls_on_shutdown: boolean,
    "history.longPollExpirationInterval" => api.history_poll_timeout: interval,
    "activity.longPollTimeout" => api.activity_poll_timeout: interval,
    "nexusoperation.longPollTimeout" => api.operation_poll_timeout: interval,
    "activity.enableStandalone" => api.standalone_activities: boolean,
    "frontend.enableSchedules" => api.schedules: boolean,
    "frontend.enableBatcher" => api.batches: boolean,
    "frontend.enableBatchOperationsForStandaloneActivities" => api.activity_batches: boolean,
    "frontend.enableUpdateWorkflowExecution" => api.updates: boolean,
    "system.enableDeploymentVersions" => api.deployments: boolean,
    "frontend.WorkerHeartbeatsEnabled" => api.worker_heartbeats: boolean,
    "frontend.WorkerCommandsEnabled" => api.worker_commands: boolean,
    "system.enableCancelActivityWorkerCommand" => api.cancel_by_worker_command: boolean,
    "history.enableCHASMSignalBacklinks" => api.signal_backlinks: boolean,
    "history.enableWorkflowTaskCompletionPagination" => api.paged_completions: boolean,
    "history.workflowTaskCompletionBufferSizeLimit" => api.completion_bytes_max: count,
    "history.workflowTaskCompletionBufferTotalSizeLimit" for Cluster => api.all_completions_bytes_max: count,
    "history.workflowTaskCompletionBufferNamespaceRatio" => api.completions_namespace_ratio: number,
    "frontend.pollerAutoscalingAutoEnroll" => api.pollers_scale_by_default: boolean,
    "frontend.enableTokenNamespaceEnforcement" => api.token_namespace_enforced: boolean,
    "frontend.MaxConcurrentBatchOperationPerNamespace" => api.batches_max: count,
    "system.namespaceMinRetentionLocal" for Cluster => api.retention_min: interval,
    "retention.applyToClosedWorkflows" => api.retention_applies_to_closed: boolean,
    "retention.failedWorkflows" => limits.failed_retention: interval,
    "archival.allowedPrefixes" => api.archival_prefixes: archival_prefixes,
    "archival.allowUnencrypted" => api.archives_unencrypted: boolean,
    "history.archivalProcessorArchiveDelay" => api.archival_delay: interval,
    "worker.protectedNamespaces" => api.protected_namespaces: names,
    "matching.maxDeployments" => limits.deployments_max: count,
    "matching.maxVersionsInDeployment" => limits.versions_in_deployment_max: count,
    "matching.maxTaskQueuesInDeploymentVersion" => limits.queues_in_version_max: count,
    "matching.wv.VersionDrainageStatusVisibilityGracePeriod" => api.drainage_grace: interval,
    "matching.wv.VersionDrainageStatusRefreshInterval" => api.drainage_refresh: interval,
    "nexusoperation.enableStandalone" => api.standalone_nexus_operations: boolean,
    "frontend.WorkflowPauseEnabled" => api.workflow_pause: boolean,
    "system.workflowTimeSkippingEnabled" => api.time_skipping: boolean,
    "system.timeSkippingMaxSkipPerSession" => api.skips_max: count,
}
