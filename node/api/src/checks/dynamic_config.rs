//! Dynamic configuration: limits and feature flags under Temporal's key names.
//!
//! A key has a global value and optional per-namespace overrides. Keys are case-insensitive, as in Temporal. An unknown
//! key is only a warning, because users bring their existing files; known keys that have no effect here are ignored
//! silently. An invalid value is an error, and so is a limit that Everlog does not enforce, because a limit that
//! silently does nothing is worse than a node that does not start.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use everlog_engine::{
    base::limits::{Limits, RetryDefaults, ScheduleLimits},
    cluster::Namespace,
    deployment::request::DrainageTimes,
};
use serde_json::Value;

use crate::checks::{
    addresses::{AllowedAddress, allowed},
    rate::RateLimit,
};

/// The effective settings of one namespace.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    pub limits: Limits,
    pub api: ApiLimits,
}

/// Limits and feature flags that the API enforces, as opposed to the engine's [`Limits`].
#[derive(Clone, Debug, PartialEq)]
pub struct ApiLimits {
    /// `frontend.namespaceRPS` and its relatives. Unlimited by default: Temporal's default is a fraction of what one
    /// Everlog node can serve.
    pub rate: RateLimit,
    /// `frontend.namespaceRPS.visibility` and its relatives.
    pub visibility_rate: RateLimit,
    /// `frontend.rps` and `frontend.globalRPS`, for all namespaces together. Only the global value is used.
    pub total_rate: RateLimit,
    /// `worker.schedulerNamespaceStartWorkflowRPS`
    pub schedule_start_rate: RateLimit,
    /// `frontend.httpAllowedHosts`: patterns in which `*` matches any text. Only the global value is used.
    pub http_hosts: Vec<String>,
    /// `frontend.callbackURLMaxLength`
    pub callback_url_bytes_max: usize,
    /// `frontend.callbackHeaderMaxLength`
    pub callback_header_bytes_max: usize,
    /// `frontend.sendRawWorkflowHistory`
    pub raw_histories: bool,
    /// `frontend.namespaceCount`: concurrent long polls per method.
    pub waiting_calls_max: usize,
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
    /// `frontend.enableCancelWorkerPollsOnShutdown`
    pub cancel_polls_on_shutdown: bool,
    /// `history.longPollExpirationInterval`
    pub history_poll_timeout: Duration,
    /// `activity.longPollTimeout`
    pub activity_poll_timeout: Duration,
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
    /// `frontend.WorkerHeartbeatsEnabled`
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
    /// `system.enableTokenNamespaceEnforcement`
    pub token_namespace_enforced: bool,
    /// `frontend.disableListVisibilityByFilter`
    pub list_by_filter_disabled: bool,
    /// `frontend.MaxConcurrentBatchOperationPerNamespace`
    pub batches_max: usize,
    /// `system.namespaceMinRetentionLocal`: the minimum retention of a namespace.
    pub retention_min: Duration,
    /// `retention.applyToClosedWorkflows`: a shorter retention period also applies to runs that have closed before.
    pub retention_applies_to_closed: bool,
    /// `worker.protectedNamespaces`: the names of the namespaces that cannot be deleted.
    pub protected_namespaces: Vec<String>,
    /// `matching.wv.VersionDrainageStatusVisibilityGracePeriod`: the delay before the first drainage check of a version
    /// that no longer gets new workflows. Only the global value is used.
    pub drainage_grace: Duration,
    /// `matching.wv.VersionDrainageStatusRefreshInterval`: the interval of later drainage checks.
    pub drainage_refresh: Duration,
    /// `nexusoperation.enableStandalone`
    pub standalone_nexus_operations: bool,
    /// `frontend.WorkflowPauseEnabled`
    pub workflow_pause: bool,
    /// `frontend.WorkflowTimeSkippingEnabled`
    pub time_skipping: bool,
    /// `history.enableUpdateCallbacks`. On by default, because Temporal's default accepts a callback and never calls
    /// it.
    pub update_callbacks: bool,
    /// `activity.enableCallbacks`
    pub activity_callbacks: bool,
    /// `history.enableSignalWithStartFromWorkflow`
    pub signal_with_start_from_workflow: bool,
    /// `callback.allowedAddresses`
    pub callback_addresses: Vec<AllowedAddress>,
    /// `component.nexusoperations.callback.endpoint.template`; empty if it is not set.
    pub callback_url_template: String,
}

impl Default for ApiLimits {
    fn default() -> ApiLimits {
        ApiLimits {
            rate: RateLimit::unlimited(2.0),
            visibility_rate: RateLimit::unlimited(1.0),
            total_rate: RateLimit::unlimited(2.0),
            schedule_start_rate: RateLimit::unlimited(0.0),
            http_hosts: vec!["*".to_owned()],
            callback_url_bytes_max: 1000,
            callback_header_bytes_max: 8 << 10,
            raw_histories: false,
            waiting_calls_max: 10_000,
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
            cancel_polls_on_shutdown: false,
            history_poll_timeout: Duration::from_secs(20),
            activity_poll_timeout: Duration::from_secs(20),
            standalone_activities: true,
            schedules: true,
            batches: true,
            activity_batches: true,
            updates: true,
            deployments: true,
            worker_heartbeats: true,
            worker_commands: false,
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
            protected_namespaces: Vec::new(),
            drainage_grace: Duration::from_secs(3 * 60),
            drainage_refresh: Duration::from_secs(3 * 60),
            standalone_nexus_operations: false,
            workflow_pause: false,
            time_skipping: false,
            update_callbacks: true,
            activity_callbacks: false,
            signal_with_start_from_workflow: false,
            callback_addresses: Vec::new(),
            callback_url_template: String::new(),
        }
    }
}

impl ApiLimits {
    /// Whether batches may operate on standalone activities.
    pub fn has_activity_batches(&self) -> bool {
        self.standalone_activities && self.activity_batches
    }
}

#[derive(Debug, thiserror::Error, PartialEq)]
pub enum Error {
    #[error("`{key}` is not a setting of this server")]
    UnknownKey { key: String },
    #[error("`{key}` is always true in this server")]
    AlwaysOn { key: String },
    #[error("`{key}` is a table, not a setting: put the whole key in quotes, as in \"{key}.name\" = 1")]
    Unquoted { key: String },
    #[error("`{key}` is a limit that this server does not enforce: remove it, or see docs/configuration.md")]
    NotEnforced { key: String },
    #[error("`{key}` cannot be {value}: {expected} is expected")]
    Value { key: String, value: String, expected: &'static str },
    #[error("`{key}` cannot have the constraints {constraints}: only `namespace` is supported")]
    Constraints { key: String, constraints: String },
}

/// The parsed configuration. It does not change while the node runs.
#[derive(Debug)]
pub struct DynamicConfig {
    global: Arc<Settings>,
    namespaces: HashMap<String, Arc<Settings>>,
    /// Cache for [`DynamicConfig::limits`], by namespace name.
    limits: Mutex<HashMap<String, Arc<Limits>>>,
}

impl Default for DynamicConfig {
    fn default() -> DynamicConfig {
        DynamicConfig::build(Vec::new())
    }
}

impl DynamicConfig {
    /// Parses key-value pairs from a file or the command line, and returns the configuration with warnings to log.
    ///
    /// A value is a number, a string, a duration or, as in Temporal's files, a list of `{"value": .., "constraints":
    /// {"namespace": ".."}}`. Fails on the first invalid value.
    pub fn read<K: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<(DynamicConfig, Vec<String>), Error> {
        let mut values = Vec::new();
        let mut unknown = Vec::new();
        for (key, value) in pairs {
            let (key, text) = (key.as_ref(), value.as_ref());
            let value = serde_json::from_str(text).unwrap_or_else(|_| Value::String(text.to_owned()));
            let Some(setting) = find(key) else {
                // TOML reads a dotted key without quotes as a table.
                if value.is_object() && !key.contains('.') {
                    return Err(Error::Unquoted { key: key.to_owned() });
                }
                if is_unenforced_limit(key) && restricts(&value) {
                    return Err(Error::NotEnforced { key: key.to_owned() });
                }
                unknown.extend(warning(key, &value).map(|warning| warning.to_string()));
                continue;
            };
            match value {
                Value::Array(list) if list.iter().all(|item| item.get("value").is_some()) => {
                    for constrained in list {
                        let namespace = constrained_namespace(key, &constrained["constraints"])?;
                        values.push((setting, namespace, constrained["value"].clone()));
                    }
                }
                value => values.push((setting, None, value)),
            }
        }
        for (setting, _, value) in &values {
            (setting.set)(&mut Settings::default(), value).map_err(|expected| Error::Value {
                key: setting.key.to_owned(),
                value: value.to_string(),
                expected,
            })?;
        }
        Ok((DynamicConfig::build(values), unknown))
    }

    /// Returns the effective settings of the namespace with this name.
    pub fn settings(&self, namespace: &str) -> &Arc<Settings> {
        self.namespaces.get(namespace).unwrap_or(&self.global)
    }

    pub fn drainage(&self) -> DrainageTimes {
        DrainageTimes { grace: self.global.api.drainage_grace, refresh: self.global.api.drainage_refresh }
    }

    pub fn api(&self, namespace: &str) -> &ApiLimits {
        &self.settings(namespace).api
    }

    /// Returns the engine's limits for a namespace, including its retention.
    pub fn limits(&self, namespace: &Namespace) -> Arc<Limits> {
        let mut cached = self.limits.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(limits) = cached.get(&namespace.name)
            && limits.retention == namespace.retention
        {
            return limits.clone();
        }
        let retention = namespace.retention;
        let limits = Arc::new(Limits { retention, ..self.settings(&namespace.name).limits.clone() });
        cached.insert(namespace.name.clone(), limits.clone());
        limits
    }

    fn build(values: Vec<(&'static Setting, Option<String>, Value)>) -> DynamicConfig {
        let mut global = Settings::default();
        for (setting, _, value) in values.iter().filter(|(_, namespace, _)| namespace.is_none()) {
            // `read` has validated the value.
            let _ = (setting.set)(&mut global, value);
        }
        let mut namespaces: HashMap<String, Settings> = HashMap::new();
        for (setting, namespace, value) in values {
            let Some(namespace) = namespace else { continue };
            let settings = namespaces.entry(namespace).or_insert_with(|| global.clone());
            let _ = (setting.set)(settings, &value);
        }
        DynamicConfig {
            global: Arc::new(global),
            namespaces: namespaces.into_iter().map(|(name, settings)| (name, Arc::new(settings))).collect(),
            limits: Mutex::default(),
        }
    }
}

struct Setting {
    key: &'static str,
    /// Applies the value. The error describes the expected format.
    set: fn(&mut Settings, &Value) -> Result<(), &'static str>,
}

fn find(key: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.key.eq_ignore_ascii_case(key))
}

/// Feature flags that cannot be disabled in Everlog.
const ALWAYS_ON: &[&str] = &[
    "activity.startDelayEnabled",
    "component.nexusoperations.recordCancelRequestCompletionEvents",
    "frontend.ListWorkersEnabled",
    "frontend.activityAPIsEnabled",
    "frontend.enableExecuteMultiOperation",
    "frontend.enableUpdateWorkflowExecutionAsyncAccepted",
    "history.enableRequestIdRefLinks",
    "history.enableStandaloneActivityOperatorCommands",
    "history.externalPayloadsEnabled",
    "matching.enableFairness",
    "system.enableExecuteMultiOperation",
    "system.enableNexus",
    "system.enableSendTargetVersionChanged",
];

/// Keys that test environments commonly set, and that have no effect in Everlog.
const IGNORED: &[&str] = &[
    // Internals of Temporal: its caches, databases, services and engines.
    "frontend.enableServerVersionCheck",
    "frontend.persistenceMaxQPS",
    "history.enableCHASMCallbacks",
    "history.enableChasm",
    "history.enableTransitionHistory",
    "history.hostLevelCacheMaxSize",
    "history.persistenceMaxQPS",
    "history.rps",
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
    // Unimplemented features. Their calls are rejected, and no capability advertises them.
    "frontend.workerVersioningDataAPIs",
    "frontend.workerVersioningRuleAPIs",
    "frontend.workerVersioningWorkflowAPIs",
    "system.enableDeployments",
    "worker.buildIdScavengerEnabled",
    "worker.removableBuildIdDurationSinceDefault",
];

/// Prefixes of the keys that restrict what users may do. Those that are not in `SETTINGS` stop the start.
const NOT_ENFORCED: &[&str] = &[
    "admin.matchingNamespace",
    "component.nexusoperations.disallowedHeaders",
    "component.nexusoperations.limit.",
    "frontend.MaxExecutionCountBatchOperationPerNamespace",
    "frontend.globalNamespaceCount",
    "frontend.maxBadBinaries",
    "frontend.nexusRequestHeadersBlacklist",
    "limit.endpoint",
    "nexusoperation.disallowedHeaders",
    "nexusoperation.limit.",
    "quota.",
    "system.disallowQuery",
    "system.maxCallbacksPerUpdateID",
    "system.visibilityDisableOrderByClause",
    "worker.batcherRPS",
];

fn is_unenforced_limit(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    key.starts_with("limit.") && key.ends_with(".error")
        || NOT_ENFORCED.iter().any(|prefix| key.starts_with(&prefix.to_ascii_lowercase()))
}

/// Whether the value of a limit is anything but `false` or an empty list.
fn restricts(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().any(|item| item.get("value").is_none_or(restricts)),
        value => boolean(value) != Ok(false),
    }
}

/// Returns the warning for a key that is not in `SETTINGS`, if it needs one.
fn warning(key: &str, value: &Value) -> Option<Error> {
    let is_among = |keys: &[&str]| keys.iter().any(|known| known.eq_ignore_ascii_case(key));
    if is_among(ALWAYS_ON) {
        let is_on = match value {
            Value::Array(list) => list.iter().all(|constrained| boolean(&constrained["value"]) == Ok(true)),
            value => boolean(value) == Ok(true),
        };
        return (!is_on).then(|| Error::AlwaysOn { key: key.to_owned() });
    }
    (!is_among(IGNORED)).then(|| Error::UnknownKey { key: key.to_owned() })
}

/// Defines `SETTINGS`. Each line maps a key to a field and a parser.
macro_rules! settings {
    ($($key:literal => $($field:ident).+: $read:ident,)*) => {
        const SETTINGS: &[Setting] = &[$(Setting {
            key: $key,
            set: |settings, value| {
                settings.$($field).+ = $read(value)?;
                Ok(())
            },
        }),*];
    };
}

settings! {
    "limit.blobSize.error" => limits.blob_bytes_max: count,
    "limit.blobSize.warn" => limits.blob_bytes_warn: count,
    "limit.mutableStateActivityFailureSize.error" => limits.activity_failure_bytes_max: count,
    "limit.memoSize.error" => limits.memo_bytes_max: count,
    "limit.maxIDLength" => limits.id_bytes_max: count,
    "limit.historyCount.error" => limits.history_events_max: signed_count,
    "limit.historySize.error" => limits.history_bytes_max: signed_count,
    "limit.historyCount.suggestContinueAsNew" => limits.suggest_continue_as_new_events: signed_count,
    "limit.historySize.suggestContinueAsNew" => limits.suggest_continue_as_new_bytes: signed_count,
    "limit.numPendingActivities.error" => limits.pending_activities_max: count,
    "limit.numPendingChildExecutions.error" => limits.pending_children_max: count,
    "limit.numPendingSignals.error" => limits.pending_signals_max: count,
    "limit.numPendingCancelRequests.error" => limits.pending_cancels_max: count,
    "limit.userMetadataSummarySize" => limits.summary_bytes_max: count,
    "limit.userMetadataDetailsSize" => limits.details_bytes_max: count,
    "limit.mutableStateSize.error" => limits.state_bytes_max: count,
    "history.maximumSignalsPerExecution" => limits.signals_max: signed_count,
    "system.numConsecutiveWorkflowTaskProblemsToTriggerSearchAttribute" => limits.task_problems_before_report: count,
    "history.maximumBufferedEventsBatch" => limits.buffered_events_max: count,
    "history.maximumBufferedEventsSizeInBytes" => limits.buffered_bytes_max: count,
    "history.MaxBufferedQueryCount" => limits.buffered_queries_max: count,
    "history.workflowTaskHeartbeatTimeout" => limits.workflow_task_heartbeat_max: duration,
    "history.defaultWorkflowTaskTimeout" => limits.workflow_task_timeout: duration,
    "history.defaultActivityRetryPolicy" => limits.activity_retry: retry_defaults,
    "history.defaultWorkflowRetryPolicy" => limits.workflow_retry: retry_defaults,
    "history.maxWorkflowTaskTimeout" => limits.workflow_task_timeout_max: duration,
    "history.workflowTaskRetryMaxInterval" => limits.workflow_task_retry_interval_max: duration,
    "history.continueAsNewMinInterval" => limits.continue_as_new_interval_min: duration,
    "history.workflowIdReuseMinimalInterval" => limits.workflow_id_reuse_interval_min: duration,
    "system.enableEagerWorkflowStart" => limits.eager_workflow_start: boolean,
    "system.enableCrossNamespaceCommands" => limits.cross_namespace_commands: boolean,
    "system.enableActivityEagerExecution" => limits.eager_activities: boolean,
    "history.maxInFlightUpdates" => limits.updates_in_flight_max: count,
    "history.maxInFlightUpdatePayloads" => limits.updates_in_flight_bytes_max: count,
    "history.maxTotalUpdates" => limits.updates_total_max: count,
    "history.maxTotalUpdates.suggestContinueAsNewThreshold" =>
        limits.suggest_continue_as_new_updates_part: number,
    "component.nexusoperations.limit.operation.concurrency" => limits.pending_nexus_operations_max: count,
    "component.nexusoperations.limit.header.size" => limits.nexus_header_bytes_max: count,
    "callback.maxPerExecution" => limits.callbacks_max: count,
    "history.enableUpdateCallbacks" => api.update_callbacks: boolean,
    "activity.enableCallbacks" => api.activity_callbacks: boolean,
    "history.enableSignalWithStartFromWorkflow" => api.signal_with_start_from_workflow: boolean,
    "callback.allowedAddresses" => api.callback_addresses: allowed,
    "component.callbacks.allowedAddresses" => api.callback_addresses: allowed,
    "component.nexusoperations.callback.endpoint.template" => api.callback_url_template: url_template,
    "frontend.searchAttributesNumberOfKeysLimit" => limits.search_attribute_keys_max: count,
    "frontend.searchAttributesSizeOfValueLimit" => limits.search_attribute_value_bytes_max: count,
    "frontend.searchAttributesTotalSizeLimit" => limits.search_attributes_bytes_max: count,
    "frontend.rps" => api.total_rate.per_node: number,
    "frontend.globalRPS" => api.total_rate.per_cluster: number,
    "frontend.namespaceRPS" => api.rate.per_node: number,
    "frontend.globalNamespaceRPS" => api.rate.per_cluster: number,
    "frontend.namespaceBurstRatio" => api.rate.burst_seconds: number,
    "frontend.namespaceRPS.visibility" => api.visibility_rate.per_node: number,
    "frontend.globalNamespaceRPS.visibility" => api.visibility_rate.per_cluster: number,
    "frontend.namespaceBurstRatio.visibility" => api.visibility_rate.burst_seconds: number,
    "worker.schedulerNamespaceStartWorkflowRPS" => api.schedule_start_rate.per_cluster: number,
    "scheduler.tweakables" => limits.schedules: schedule_limits,
    "frontend.httpAllowedHosts" => api.http_hosts: names,
    "frontend.callbackURLMaxLength" => api.callback_url_bytes_max: count,
    "frontend.callbackHeaderMaxLength" => api.callback_header_bytes_max: count,
    "system.maxCallbacksPerWorkflow" => limits.callbacks_max: count,
    "frontend.sendRawWorkflowHistory" => api.raw_histories: boolean,
    "limit.historyMaxPageSize" => api.history_page_rows_max: count,
    "frontend.namespaceCount" => api.waiting_calls_max: count,
    "quota.openWorkflows" => api.open_workflows_max: count,
    "quota.storedBytes" => api.stored_bytes_max: count,
    "quota.connections" => api.connections_max: count,
    "frontend.visibilityMaxPageSize" => api.visibility_page_rows_max: count,
    "frontend.historyMaxPageSize" => api.history_page_rows_max: count,
    "frontend.maxLinksPerRequest" => api.links_max: count,
    "frontend.linkMaxSize" => api.link_bytes_max: count,
    "frontend.disableListVisibilityByFilter" => api.list_by_filter_disabled: boolean,
    "limit.workerBuildIdSize" => api.build_id_bytes_max: count,
    "matching.longPollExpirationInterval" => api.poll_timeout: duration,
    "matching.PollerHistoryTTL" => api.poller_listed: duration,
    "matching.maxFairnessKeyWeightOverrides" => api.fairness_weights_max: count,
    "frontend.enableCancelWorkerPollsOnShutdown" => api.cancel_polls_on_shutdown: boolean,
    "history.longPollExpirationInterval" => api.history_poll_timeout: duration,
    "activity.longPollTimeout" => api.activity_poll_timeout: duration,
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
    "history.workflowTaskCompletionBufferTotalSizeLimit" => api.all_completions_bytes_max: count,
    "history.workflowTaskCompletionBufferNamespaceRatio" => api.completions_namespace_ratio: number,
    "frontend.pollerAutoscalingAutoEnroll" => api.pollers_scale_by_default: boolean,
    "system.enableTokenNamespaceEnforcement" => api.token_namespace_enforced: boolean,
    "frontend.MaxConcurrentBatchOperationPerNamespace" => api.batches_max: count,
    "system.namespaceMinRetentionLocal" => api.retention_min: duration,
    "retention.applyToClosedWorkflows" => api.retention_applies_to_closed: boolean,
    "worker.protectedNamespaces" => api.protected_namespaces: names,
    "matching.maxDeployments" => limits.deployments_max: count,
    "matching.maxVersionsInDeployment" => limits.versions_in_deployment_max: count,
    "matching.maxTaskQueuesInDeploymentVersion" => limits.queues_in_version_max: count,
    "matching.wv.VersionDrainageStatusVisibilityGracePeriod" => api.drainage_grace: duration,
    "matching.wv.VersionDrainageStatusRefreshInterval" => api.drainage_refresh: duration,
    "nexusoperation.enableStandalone" => api.standalone_nexus_operations: boolean,
    "frontend.WorkflowPauseEnabled" => api.workflow_pause: boolean,
    "frontend.WorkflowTimeSkippingEnabled" => api.time_skipping: boolean,
}

fn number(value: &Value) -> Result<f64, &'static str> {
    let number = match value {
        Value::Number(number) => number.as_f64(),
        Value::String(text) => text.trim().parse().ok(),
        _ => None,
    };
    number.filter(|number: &f64| number.is_finite() && *number >= 0.0).ok_or("a non-negative number")
}

fn signed_count(value: &Value) -> Result<i64, &'static str> {
    let number = match value {
        Value::Number(number) => number.as_i64(),
        Value::String(text) => text.trim().parse().ok(),
        _ => None,
    };
    number.filter(|number| *number >= 0).ok_or("a non-negative integer")
}

fn count(value: &Value) -> Result<usize, &'static str> {
    usize::try_from(signed_count(value)?).map_err(|_| "a smaller number")
}

/// Parses a map in which each key overrides one default. Values that no retry policy may have are errors.
fn retry_defaults(value: &Value) -> Result<RetryDefaults, &'static str> {
    const EXPECTED: &str = "a map with any of InitialIntervalInSeconds (above 0), BackoffCoefficient (at least 1), \
                            MaximumIntervalCoefficient and MaximumAttempts";
    let mut defaults = RetryDefaults::default();
    for (key, value) in value.as_object().ok_or(EXPECTED)? {
        match key.to_ascii_lowercase().as_str() {
            "initialintervalinseconds" => defaults.initial_interval = duration(value)?,
            "backoffcoefficient" => defaults.backoff_coefficient = number(value)?,
            "maximumintervalcoefficient" => defaults.maximum_interval_coefficient = number(value)?,
            "maximumattempts" => {
                defaults.maximum_attempts = count(value)?.try_into().map_err(|_| EXPECTED)?
            }
            _ => return Err(EXPECTED),
        }
    }
    let is_valid = !defaults.initial_interval.is_zero() && defaults.backoff_coefficient >= 1.0;
    is_valid.then_some(defaults).ok_or(EXPECTED)
}

fn url_template(value: &Value) -> Result<String, &'static str> {
    let is_known =
        |text: &&str| !text.replace("{{.NamespaceName}}", "").replace("{{.NamespaceID}}", "").contains("{{");
    value
        .as_str()
        .filter(is_known)
        .map(str::to_owned)
        .ok_or("a URL whose only placeholders are {{.NamespaceName}} and {{.NamespaceID}}")
}

/// Parses `scheduler.tweakables`. Its other fields tune the internals of Temporal's scheduler.
fn schedule_limits(value: &Value) -> Result<ScheduleLimits, &'static str> {
    let mut limits = ScheduleLimits::default();
    for (name, value) in value.as_object().ok_or(r#"an object such as {"IdleTime": "24h"}"#)? {
        match name.to_ascii_lowercase().as_str() {
            "maxbuffersize" => {
                limits.buffered_max =
                    count(value).ok().filter(|size| *size > 0).ok_or("a positive MaxBufferSize")?;
            }
            "idletime" => limits.idle_ttl = duration(value)?,
            "defaultcatchupwindow" => limits.catchup_window = duration(value)?,
            "mincatchupwindow" => limits.catchup_window_min = duration(value)?,
            "canceledterminatedcountasfailures" => limits.stops_are_failures = boolean(value)?,
            _ => {}
        }
    }
    Ok(limits)
}

fn names(value: &Value) -> Result<Vec<String>, &'static str> {
    serde_json::from_value(value.clone()).map_err(|_| "a list of names")
}

/// Returns the namespace to which a value is constrained. Other constraints are errors: if they were ignored, the value
/// would apply more widely than it was meant to.
fn constrained_namespace(key: &str, constraints: &Value) -> Result<Option<String>, Error> {
    let unsupported = || Error::Constraints { key: key.to_owned(), constraints: constraints.to_string() };
    if constraints.is_null() {
        return Ok(None);
    }
    match Vec::from_iter(constraints.as_object().ok_or_else(unsupported)?)[..] {
        [] => Ok(None),
        [(name, Value::String(namespace))] if name.eq_ignore_ascii_case("namespace") => {
            Ok(Some(namespace.clone()))
        }
        _ => Err(unsupported()),
    }
}

fn boolean(value: &Value) -> Result<bool, &'static str> {
    match value {
        Value::Bool(boolean) => Ok(*boolean),
        Value::String(text) => text.trim().parse().map_err(|_| "true or false"),
        _ => Err("true or false"),
    }
}

/// Parses a number of seconds, or a duration with units such as `1h30m` or `1.5s`.
pub fn duration(value: &Value) -> Result<Duration, &'static str> {
    const EXPECTED: &str = "a duration such as 10s, 500ms or 1h30m";
    let text = match value {
        Value::Number(_) => return Duration::try_from_secs_f64(number(value)?).map_err(|_| EXPECTED),
        Value::String(text) => text.trim(),
        _ => return Err(EXPECTED),
    };
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
        let (amount, tail) = rest.split_at(digits);
        let letters = tail.find(|c: char| c.is_ascii_digit()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(letters);
        let amount: f64 = amount.parse().map_err(|_| EXPECTED)?;
        let seconds = match unit {
            "d" => 24.0 * 60.0 * 60.0,
            "h" => 60.0 * 60.0,
            "m" => 60.0,
            "s" | "" => 1.0,
            "ms" => 1e-3,
            "us" | "µs" => 1e-6,
            "ns" => 1e-9,
            _ => return Err(EXPECTED),
        };
        let part = Duration::try_from_secs_f64(amount * seconds).map_err(|_| EXPECTED)?;
        total = total.checked_add(part).ok_or(EXPECTED)?;
        rest = tail;
    }
    if text.is_empty() { Err(EXPECTED) } else { Ok(total) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<(DynamicConfig, Vec<String>), Error> {
        DynamicConfig::read(pairs.iter().copied())
    }

    #[test]
    fn temporal_keys_are_parsed() {
        let (config, unknown) = read(&[
            ("limit.blobSize.error", "1024"),
            ("LIMIT.MAXIDLENGTH", "10"),
            ("history.workflowTaskHeartbeatTimeout", "1m30s"),
            ("matching.longPollExpirationInterval", "\"2s\""),
            ("system.enableEagerWorkflowStart", "false"),
            ("frontend.namespaceRPS", "12.5"),
            ("frontend.unheardOf", "1"),
        ])
        .unwrap();
        let settings = config.settings("any");
        assert_eq!(settings.limits.blob_bytes_max, 1024);
        assert_eq!(settings.limits.id_bytes_max, 10);
        assert_eq!(settings.limits.workflow_task_heartbeat_max, Duration::from_secs(90));
        assert_eq!(settings.api.poll_timeout, Duration::from_secs(2));
        assert!(!settings.limits.eager_workflow_start);
        assert_eq!(settings.api.rate.per_node, 12.5);
        assert_eq!(unknown, ["`frontend.unheardOf` is not a setting of this server"]);
    }

    /// A row of the table is "| `key` | unit | `default` | description |".
    #[test]
    fn the_document_lists_every_key_with_its_default() {
        let document = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md"));
        let (_, rest) =
            document.split_once("| key | unit | default | |").expect("the document has the table");
        let rows = rest.trim_start().lines().skip(1).take_while(|line| line.starts_with('|'));
        let mut documented = Vec::new();
        for row in rows {
            let (key, default) = match row.split('`').collect::<Vec<_>>()[..] {
                [_, key, _, default, ..] => (key, default),
                _ => panic!("{row}"),
            };
            let (config, unknown) = read(&[(key, default)]).expect(row);
            assert_eq!(unknown, [""; 0], "{row}");
            assert_eq!(*config.global, Settings::default(), "{key} has another default");
            documented.push(key);
        }
        documented.sort_unstable();
        let mut keys: Vec<&str> = SETTINGS.iter().map(|setting| setting.key).collect();
        keys.sort_unstable();
        assert_eq!(documented, keys);
    }

    #[test]
    fn ignored_keys_cause_no_warning_and_are_documented() {
        let document = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md"));
        for key in ALWAYS_ON.iter().chain(IGNORED) {
            assert!(find(key).is_none() && document.contains(&format!("`{key}`")), "{key}");
            assert_eq!(read(&[(*key, "true")]).unwrap().1, [""; 0]);
        }
        for off in ["false", r#"[{"value": true}, {"value": false, "constraints": {"namespace": "n"}}]"#] {
            let (_, warnings) = read(&[("system.enableNexus", off), ("history.enableChasm", off)]).unwrap();
            assert_eq!(warnings, ["`system.enableNexus` is always true in this server"]);
        }
    }

    #[test]
    fn a_limit_takes_effect_or_stops_the_start() {
        let document = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md"));
        assert!(matches!(read(&[("limit", r#"{"maxIDLength": 5}"#)]), Err(Error::Unquoted { .. })));
        assert!(NOT_ENFORCED.iter().all(|prefix| document.contains(&format!("`{prefix}"))));
        for pair in [
            (
                "system.disallowQuery",
                r#"[{"value": false}, {"value": true, "constraints": {"namespace": "n"}}]"#,
            ),
            ("frontend.nexusRequestHeadersBlacklist", r#"["secret"]"#),
            ("limit.blobSise.error", "1"),
            ("Quota.bytes", "1"),
        ] {
            assert!(matches!(read(&[pair]), Err(Error::NotEnforced { .. })), "{pair:?}");
        }
        assert!(
            read(&[("system.disallowQuery", "false"), ("nexusoperation.disallowedHeaders", "[]")]).is_ok()
        );
    }

    #[test]
    fn a_namespace_may_have_its_own_value() {
        let list = r#"[{"value": 5}, {"value": 7, "constraints": {"namespace": "big"}}]"#;
        let (config, _) = read(&[("limit.maxIDLength", list), ("frontend.namespaceCount", "3")]).unwrap();
        assert_eq!(config.settings("other").limits.id_bytes_max, 5);
        assert_eq!(config.settings("big").limits.id_bytes_max, 7);
        assert_eq!(config.api("big").waiting_calls_max, 3);
    }

    #[test]
    fn a_constraint_that_is_not_understood_is_an_error() {
        let with = |constraints: &str| {
            read(&[("limit.maxIDLength", &format!(r#"[{{"value": 7, "constraints": {constraints}}}]"#))])
        };
        for constraints in
            [r#"{"taskQueueName": "q"}"#, r#"{"namespace": "n", "shardId": 1}"#, r#"{"namespace": 1}"#, "1"]
        {
            assert!(matches!(with(constraints), Err(Error::Constraints { .. })), "{constraints}");
        }
        assert_eq!(with("{}").unwrap().0.settings("any").limits.id_bytes_max, 7);
        assert_eq!(with(r#"{"Namespace": "n"}"#).unwrap().0.settings("any").limits.id_bytes_max, 1000);
    }

    #[test]
    fn a_value_that_cannot_be_read_is_an_error() {
        for (key, value) in [
            ("limit.blobSize.error", "-1"),
            ("limit.blobSize.error", "much"),
            ("limit.blobSize.error", "[{\"constraints\": {}}]"),
            ("matching.longPollExpirationInterval", "10 parsecs"),
            ("matching.longPollExpirationInterval", ""),
            ("system.enableEagerWorkflowStart", "perhaps"),
            ("frontend.namespaceRPS", "-3"),
        ] {
            let error = read(&[(key, value)]).unwrap_err();
            assert!(matches!(error, Error::Value { .. }), "{key}={value}: {error}");
        }
    }

    #[test]
    fn the_engine_gets_the_retention_of_the_namespace() {
        let config = DynamicConfig::default();
        let cluster = everlog_engine::cluster::Cluster::initial(1);
        let mut namespace = Namespace::clone(cluster.namespaces.values().next().unwrap());
        namespace.retention = Duration::from_secs(7);
        assert_eq!(config.limits(&namespace).retention, Duration::from_secs(7));
        namespace.retention = Duration::from_secs(8);
        assert_eq!(config.limits(&namespace).retention, Duration::from_secs(8));
    }
}
