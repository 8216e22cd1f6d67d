//! Dynamic configuration: limits and feature flags under [Temporal's key names].
//!
//! The values are stored in the cluster metadata, and a node installs them here whenever it applies
//! a change. Consumers look them up for each use, and keep no copy.
//!
//! Keys are case-insensitive, as in Temporal. An unknown key in a file is only a warning, because
//! users bring their existing files; known keys that have no effect here are ignored silently. An
//! invalid value is an error, and so is a limit or a constraint that Everlog does not enforce.
//!
//! [Temporal's key names]: https://github.com/temporalio/temporal/blob/v1.32.0/common/dynamicconfig/constants.go

mod document;
mod keys;
mod rate_limit;
mod settings;
mod values;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use everlog_engine::{
    base::limits::Limits,
    cluster::{Namespace, SettingName, StoredSettings},
    deployment::request::DrainageTimes,
};
use everlog_proto::api::enums::v1::TaskQueueType;
use everlog_types::id::NamespaceId;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, watch};

pub use self::{
    document::{Document, Error, defaults, stored_name, stored_value},
    rate_limit::{Rate, RateLimit},
    settings::{ApiLimits, Settings},
    values::duration,
};

/// The current settings of a node.
#[derive(Debug, Default)]
pub struct DynamicConfig {
    current: watch::Sender<Parsed>,
    loaded: SetOnce<()>,
    /// See [`DynamicConfig::suggest_continue_as_new`].
    suggested_events: watch::Sender<Option<i64>>,
    /// See [`DynamicConfig::set_found_archives`].
    found_archives: Mutex<HashSet<NamespaceId>>,
}

#[derive(Debug, Default)]
struct Parsed {
    stored: Arc<StoredSettings>,
    global: Arc<Settings>,
    namespaces: HashMap<String, Arc<Settings>>,
    /// The keys that have a value for some task queue.
    queue_keys: Vec<String>,
    /// The largest [`Settings::request_bytes_max`] in `namespaces`.
    request_bytes_max: usize,
    /// Cache for [`DynamicConfig::limits`], by namespace name.
    limits: Mutex<HashMap<String, Arc<Limits>>>,
}

impl DynamicConfig {
    /// Creates settings without a cluster, and returns them with their warnings. See
    /// [`Document::read`].
    pub fn read<K: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<(DynamicConfig, Vec<String>), Error> {
        let document = Document::read(pairs)?;
        let config = DynamicConfig::default();
        let stored = StoredSettings { of_file: document.values, ..StoredSettings::default() };
        config.install(&Arc::new(stored));
        Ok((config, document.warnings))
    }

    /// Replaces all settings. Cheap if these are installed already.
    pub fn install(&self, stored: &Arc<StoredSettings>) {
        if !Arc::ptr_eq(&self.current.borrow().stored, stored) {
            self.current.send_replace(Parsed::new(stored));
        }
    }

    /// Lets a starting node serve, once it has caught up with the cluster's settings.
    pub fn set_loaded(&self) {
        // Fails only if it is set already.
        let _ = self.loaded.set(());
    }

    pub fn is_loaded(&self) -> bool {
        self.loaded.initialized()
    }

    /// Waits for [`Self::set_loaded`].
    pub async fn loaded(&self) {
        self.loaded.wait().await;
    }

    /// Calls `apply` with the global settings, now and after each change. Never returns.
    pub async fn follow(&self, mut apply: impl FnMut(&Settings)) {
        let mut changes = self.current.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            apply(&self.settings(""));
        }
    }

    /// Waits for a change of the settings after which `holds` is true.
    pub async fn until(&self, holds: impl Fn() -> bool) {
        let mut changes = self.current.subscribe();
        while changes.changed().await.is_ok() && !holds() {}
    }

    /// Returns the effective settings of the namespace with this name.
    pub fn settings(&self, namespace: &str) -> Arc<Settings> {
        self.current.borrow().of(namespace).clone()
    }

    /// The maximum size of a request whose namespace is not known yet.
    pub fn request_bytes_max(&self) -> usize {
        let current = self.current.borrow();
        current.request_bytes_max.max(current.global.request_bytes_max())
    }

    pub fn drainage(&self, namespace: &str) -> DrainageTimes {
        let api = self.api(namespace);
        DrainageTimes { grace: api.drainage_grace, refresh: api.drainage_refresh }
    }

    pub fn api(&self, namespace: &str) -> Arc<ApiLimits> {
        self.current.borrow().of(namespace).api.arc()
    }

    /// Like [`Self::api`], with the values that are constrained to a task queue.
    pub fn of_queue(&self, namespace: &str, queue: &str, kind: TaskQueueType) -> Arc<ApiLimits> {
        let current = self.current.borrow();
        let mut settings = current.of(namespace).clone();
        for key in &current.queue_keys {
            let task_type = document::task_type(&(kind as i32).into()).unwrap_or_default().into();
            let name = SettingName {
                key: key.clone(),
                namespace: namespace.into(),
                task_queue: queue.into(),
                task_type,
            };
            if let Some((name, value)) = current.stored.resolve(&name)
                && !name.task_queue.is_empty()
            {
                set(&mut settings, &name, value);
            }
        }
        settings.api.arc()
    }

    /// Overrides the history length from which this node suggests continue-as-new, for chaos tests.
    /// Unlike a setting, it is not stored, and no request can change it.
    pub fn suggest_continue_as_new(&self, events: Option<i64>) {
        self.suggested_events.send_replace(events);
    }

    /// Sets the namespaces whose archive this node has found. The runs of no other namespace with
    /// archival expire.
    pub fn set_found_archives(&self, namespaces: HashSet<NamespaceId>) {
        *self.found_archives.lock() = namespaces;
    }

    /// Returns the engine's limits for a namespace, including its retention and archival.
    pub fn limits(&self, namespace: &Namespace) -> Arc<Limits> {
        let mut limits = self.configured_limits(namespace);
        if let Some(events) = *self.suggested_events.borrow()
            && events < limits.suggest_continue_as_new_events
        {
            Arc::make_mut(&mut limits).suggest_continue_as_new_events = events;
        }
        limits
    }

    fn configured_limits(&self, namespace: &Namespace) -> Arc<Limits> {
        let current = self.current.borrow();
        let mut cached = current.limits.lock();
        let retention = namespace.retention;
        let archived_datasets = namespace.archived_datasets();
        let has_archive = namespace.has_archive();
        let is_archive_missing = has_archive && !self.found_archives.lock().contains(&namespace.id);
        if let Some(limits) = cached.get(&namespace.name)
            && (limits.retention, limits.archived_datasets) == (retention, archived_datasets)
            && (limits.has_archive, limits.is_archive_missing) == (has_archive, is_archive_missing)
        {
            return limits.clone();
        }

        let configured = current.of(&namespace.name).limits.clone();
        let limits = Arc::new(Limits {
            retention,
            archived_datasets,
            has_archive,
            is_archive_missing,
            ..configured
        });
        cached.insert(namespace.name.clone(), limits.clone());
        limits
    }
}

impl Parsed {
    fn new(stored: &Arc<StoredSettings>) -> Parsed {
        let mut parsed = Parsed { stored: stored.clone(), ..Parsed::default() };
        let mut of_namespaces = Vec::new();
        for (name, value) in stored.merged() {
            match (name.namespace.as_str(), name.task_queue.as_str()) {
                ("", "") => set(&mut parsed.global, name, value),
                (_, "") => of_namespaces.push((name, value)),
                _ => parsed.queue_keys.push(name.key.clone()),
            }
        }
        parsed.queue_keys.dedup();

        // A namespace starts from the global settings, so those must be complete first.
        for (name, value) in of_namespaces {
            let settings = parsed
                .namespaces
                .entry(name.namespace.clone())
                .or_insert_with(|| parsed.global.clone());
            set(settings, name, value);
        }
        parsed.request_bytes_max =
            parsed.namespaces.values().map(|it| it.request_bytes_max()).max().unwrap_or(0);
        parsed
    }

    fn of(&self, namespace: &str) -> &Arc<Settings> {
        self.namespaces.get(namespace).unwrap_or(&self.global)
    }
}

/// Applies a stored value. It was validated, but possibly by another release.
fn set(settings: &mut Arc<Settings>, name: &SettingName, value: &str) {
    let known = keys::find(&name.key).zip(serde_json::from_str::<serde_json::Value>(value).ok());
    if known.is_none_or(|(setting, value)| (setting.set)(Arc::make_mut(settings), &value).is_err())
    {
        tracing::error!(%name, value, "this release does not support a setting of the cluster, and ignores it");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::{keys::*, *};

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
        assert_eq!(settings.api.rate.per_node, Some(12.5));
        assert_eq!(unknown, ["`frontend.unheardOf` is not a setting of this server"]);
    }

    /// A row of the table is "| `key` | unit | `default` | description |".
    #[test]
    fn the_document_lists_every_key_with_its_default() {
        let document =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md"));
        let (_, tables) = document.split_once("### Keys").expect("the document has the section");
        let rows = tables.lines().filter(|line| line.starts_with("| `"));
        let mut documented = Vec::new();
        for row in rows {
            let (key, default) = match row.split('`').collect::<Vec<_>>()[..] {
                [_, key, _, default, ..] => (key, default),
                _ => panic!("{row}"),
            };
            let (config, unknown) = read(&[(key, default)]).expect(row);
            assert_eq!(unknown, [""; 0], "{row}");
            assert_eq!(*config.settings(""), Settings::default(), "{key} has another default");
            documented.push(key);
        }
        documented.sort_unstable();
        let mut keys: Vec<&str> = SETTINGS
            .iter()
            .map(|setting| setting.key)
            .chain(ALIASES.iter().map(|it| it.0))
            .collect();
        keys.sort_unstable();
        assert_eq!(documented, keys);
    }

    #[test]
    fn ignored_keys_cause_no_warning_and_are_documented() {
        let document =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md"));
        for key in ALWAYS_ON.iter().chain(IGNORED) {
            assert!(find(key).is_none() && document.contains(&format!("`{key}`")), "{key}");
            assert_eq!(read(&[(*key, "true")]).unwrap().1, [""; 0]);
        }
        for off in
            ["false", r#"[{"value": true}, {"value": false, "constraints": {"namespace": "n"}}]"#]
        {
            let (_, warnings) =
                read(&[("system.enableNexus", off), ("history.enableChasm", off)]).unwrap();
            assert_eq!(warnings, ["`system.enableNexus` is always true in this server"]);
        }
    }

    #[test]
    fn a_limit_takes_effect_or_stops_the_start() {
        let document =
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md"));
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
            read(&[("system.disallowQuery", "false"), ("nexusoperation.disallowedHeaders", "[]")])
                .is_ok()
        );
    }

    #[test]
    fn a_namespace_may_have_its_own_value() {
        let list = r#"[{"value": 5}, {"value": 7, "constraints": {"namespace": "big"}}]"#;
        let (config, _) =
            read(&[("limit.maxIDLength", list), ("frontend.namespaceCount", "3")]).unwrap();
        assert_eq!(config.settings("other").limits.id_bytes_max, 5);
        assert_eq!(config.settings("big").limits.id_bytes_max, 7);
        assert_eq!(config.api("big").waiting_calls_max, 3);
    }

    #[test]
    fn a_constraint_that_is_not_understood_is_an_error() {
        let with = |constraints: &str| {
            read(&[(
                "limit.maxIDLength",
                &format!(r#"[{{"value": 7, "constraints": {constraints}}}]"#),
            )])
        };
        for constraints in [
            r#"{"taskQueueName": "q"}"#,
            r#"{"namespace": "n", "shardId": 1}"#,
            r#"{"namespace": 1}"#,
            "1",
        ] {
            assert!(matches!(with(constraints), Err(Error::Constraints { .. })), "{constraints}");
        }
        assert_eq!(with("{}").unwrap().0.settings("any").limits.id_bytes_max, 7);
        assert_eq!(
            with(r#"{"Namespace": "n"}"#).unwrap().0.settings("any").limits.id_bytes_max,
            1000
        );
    }

    #[test]
    fn constraints_have_the_precedence_of_temporal() {
        let with = |key, entries: serde_json::Value| read(&[(key, &entries.to_string())]);
        let key = "matching.longPollExpirationInterval";
        let entries = json!([
            {"value": 1, "constraints": {"namespace": "n", "taskQueueName": "q", "taskType": "Activity"}},
            {"value": 2, "constraints": {"namespace": "n", "taskQueueName": "q"}},
            {"value": 3, "constraints": {"taskQueueName": "q"}},
            {"value": 4, "constraints": {"namespace": "m"}},
            {"value": 5},
            {"value": 6},
        ]);
        let (config, _) = with(key, entries).unwrap();
        let seconds =
            |namespace, queue, kind| config.of_queue(namespace, queue, kind).poll_timeout.as_secs();
        assert_eq!(seconds("n", "q", TaskQueueType::Activity), 1);
        let queues = [("n", "q"), ("m", "q"), ("m", "r"), ("n", "r")];
        assert_eq!(
            queues.map(|(namespace, queue)| seconds(namespace, queue, TaskQueueType::Workflow)),
            [2, 3, 4, 5]
        );
        for (key, constraints) in [
            (key, json!({"taskType": 1})),
            (key, json!({"namespace": ""})),
            ("frontend.rps", json!({"namespace": "n"})),
        ] {
            let read = with(key, json!([{"value": 1, "constraints": constraints}]));
            assert!(matches!(read, Err(Error::Constraints { .. })), "{constraints}");
        }
    }

    #[test]
    fn the_listed_defaults_change_nothing() {
        let (config, _) =
            DynamicConfig::read(defaults().into_iter().map(|(name, value)| (name.key, value)))
                .unwrap();
        assert_eq!(*config.settings(""), Settings::default());
    }

    #[test]
    fn a_value_that_cannot_be_read_is_an_error() {
        for (key, value) in [
            ("limit.blobSize.error", "-1"),
            ("limit.blobSize.error", "much"),
            ("limit.blobSize.error", "0"),
            ("frontend.searchAttributesTotalSizeLimit", "0"),
            ("matching.longPollExpirationInterval", "0s"),
            ("limit.blobSize.error", "[{\"constraints\": {}}]"),
            ("matching.longPollExpirationInterval", "10 parsecs"),
            ("matching.longPollExpirationInterval", ""),
            ("system.enableEagerWorkflowStart", "perhaps"),
            ("frontend.namespaceRPS", "-3"),
            ("frontend.namespaceRPS", r#"[{"value": 1, "constraints": null, "namespace": "n"}]"#),
            ("history.defaultWorkflowTaskTimeout", "0"),
            ("log.level", "verbose"),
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
