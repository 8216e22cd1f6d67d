//! The `Diagnostics` gRPC service of `cluster.proto`: a node's part of a debug bundle, and the
//! sizes of its replicas.
//!
//! A bundle is meant to be shared, so text is left out unless it is known to be harmless.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, OnceLock},
};

use everlog_common::{clock::Clock, config::Config, metrics::Metrics};
use everlog_proto::{cluster as proto, cluster::diagnostics_server};
use everlog_raft_store::{Machine as _, threads::spawn_blocking};
use everlog_runtime::drivers::context::NodeContext;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tonic::{Request, Response, Status};
use tracing::{
    Event,
    field::{Field, Visit},
};

const REDACTED: &str = "[redacted]";
/// The configuration keys and sections whose text is only names, addresses and paths.
const PUBLIC_KEYS: &str =
    "name zone join data_dir peers api peer metrics ui auth log backup.target encryption.key_file";

/// The version of the binary, with its commit. The library does not know the commit, so that it is
/// not rebuilt for one.
pub static VERSION: OnceLock<&str> = OnceLock::new();
/// The latest warning or error of each log statement, by source location. A flood of one kind
/// displaces no other.
static WARNINGS: Mutex<BTreeMap<String, Value>> = Mutex::new(BTreeMap::new());

/// The implementation of the `Diagnostics` service.
pub struct Diagnostics {
    pub context: NodeContext,
    pub config: Arc<Config>,
    pub metrics: Metrics,
}

#[tonic::async_trait]
impl diagnostics_server::Diagnostics for Diagnostics {
    async fn report(
        &self,
        _: Request<proto::ReportRequest>,
    ) -> Result<Response<proto::ReportReply>, Status> {
        let metrics = self.metrics.clone();
        let metrics = spawn_blocking(move || metrics.text()).await;
        let warnings = json!(*WARNINGS.lock());
        let system = json!({
            "version": VERSION.get(), "os": std::env::consts::OS, "architecture": std::env::consts::ARCH,
            "cpus": std::thread::available_parallelism().ok(), "time": Clock::default().time().proto().to_string(),
        });

        let files = [
            ("system.json", format!("{system:#}\n")),
            ("config.json", format!("{:#}\n", redacted_config(&self.config))),
            ("settings.json", format!("{:#}\n", redacted_settings(&self.context))),
            ("warnings.json", format!("{warnings:#}\n")),
            ("metrics.txt", metrics.map_err(|_| Status::internal("cannot read the metrics"))?),
        ];
        let files =
            files.map(|(name, content)| proto::ReportFile { name: name.to_owned(), content });
        Ok(Response::new(proto::ReportReply { files: files.into() }))
    }

    async fn replica_sizes(
        &self,
        _: Request<proto::ReplicaSizesRequest>,
    ) -> Result<Response<proto::ReplicaSizesReply>, Status> {
        let context = &self.context;
        let replicas = context.groups.iter().map(|group| proto::ReplicaSize {
            stored_bytes: context
                .tables
                .estimated_bytes(&context.machine.ranges(group.id().group())),
            received_bytes: context.groups.snapshot_received_bytes(group.id()),
        });
        Ok(Response::new(proto::ReplicaSizesReply { replicas: replicas.collect() }))
    }
}

/// Keeps a log event for reports: its numeric fields, and its message up to the first colon. The
/// other fields and the causes after the colon may quote a request or a file.
pub fn record_warning(event: &Event<'_>) {
    let source = event.metadata();
    let now = Clock::default().time().proto().to_string();
    let location = format!("{}:{}", source.target(), source.line().unwrap_or_default());
    let mut fields = PublicFields(json!({ "time": now }));
    event.record(&mut fields);

    let mut warnings = WARNINGS.lock();
    let warning = warnings
        .entry(location)
        .or_insert_with(|| json!({ "level": source.level().as_str(), "first_time": now }));
    warning["count"] = json!(warning["count"].as_u64().unwrap_or_default() + 1);
    warning["latest"] = fields.0;
}

struct PublicFields(Value);

impl Visit for PublicFields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0[field.name()] = value.into();
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.0[field.name()] = value.into();
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.0["message"] = format!("{value:?}").split(':').next().into();
        }
    }
}

/// Returns a configuration as JSON, without text that may be a secret.
pub fn redacted_config(config: &Config) -> Value {
    let mut config = serde_json::to_value(config).unwrap_or_default();
    redact(&mut config, "", false);
    config
}

/// The live settings as this node has applied them.
fn redacted_settings(context: &NodeContext) -> Value {
    let to_json = |setting: proto::Setting| {
        let source = setting.source().as_str_name();
        let name = setting.name.unwrap_or_default();
        let mut value = serde_json::from_str(&setting.value).unwrap_or(Value::Null);
        redact(&mut value, "", true);
        json!({
            "key": name.key, "namespace": name.namespace, "task_queue": name.task_queue, "task_type": name.task_type,
            "value": value, "source": source,
        })
    };
    super::settings::applied(context, false).into_iter().map(to_json).collect()
}

/// Replaces text that is not public, and shortens public URLs to their scheme and host.
fn redact(value: &mut Value, key: &str, is_public: bool) {
    let is_public = is_public || PUBLIC_KEYS.split(' ').any(|public| public == key);
    match value {
        Value::Array(items) => {
            for item in items {
                redact(item, key, is_public);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                redact(field, format!("{key}.{name}").trim_start_matches('.'), is_public);
            }
        }
        Value::String(text) if !is_public && !text.is_empty() => *text = REDACTED.to_owned(),
        // It may be the user information of a URL.
        Value::String(text) if text.contains('@') && !text.contains("://") => {
            *text = REDACTED.to_owned()
        }
        Value::String(text) => {
            let Some((scheme, rest)) = text.split_once("://") else { return };
            // A password may contain any delimiter, so the host after it cannot be found reliably.
            *text = match rest.split_once(['/', '?', '#']) {
                _ if rest.contains('@') => format!("{scheme}://{REDACTED}"),
                Some((host, _)) => format!("{scheme}://{host}/{REDACTED}"),
                None => return,
            };
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redacted_configuration_keeps_names_and_numbers() {
        let config = r#"
            name = "one"
            encryption.key_command = "echo SECRET"
            backup.target = "s3://bucket/SECRET?token=SECRET"
            auth.jwt = [{ keys = "https://user:SECRET/@example.com" }, { keys = "https://example.com?SECRET" }]
            dynamic = { name = "SECRET", list = [{ value = "SECRET" }], limit = 7 }
        "#;
        let config = redacted_config(&toml::from_str(config).unwrap());
        assert!(!config.to_string().contains("SECRET"), "{config}");
        assert_eq!(
            json!([config["name"], config["backup"]["target"], config["dynamic"]["limit"]]),
            json!(["one", "s3://bucket/[redacted]", 7])
        );
    }
}
