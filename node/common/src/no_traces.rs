//! The interface of `traces.rs` in a build without the Cargo feature `otlp`: no span is ever recorded.

use std::{collections::BTreeMap, time::SystemTime};

use http::HeaderMap;

/// The exporter. It has no values, because [`start`] never creates one.
pub enum Provider {}

impl Provider {
    /// Flushes the remaining spans.
    pub fn shutdown(self) -> anyhow::Result<()> {
        match self {}
    }
}

/// Fails if the environment names a collector, so that traces are never dropped silently.
pub fn start(_node: u64) -> anyhow::Result<Option<Provider>> {
    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let is_off = variable("OTEL_SDK_DISABLED") == "true" || variable("OTEL_TRACES_EXPORTER") == "none";
    for endpoint in ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"] {
        anyhow::ensure!(
            is_off || variable(endpoint).is_empty(),
            "{endpoint} is set, but this binary was built without the Cargo feature `otlp`; \
             build it with `--features full`, or set OTEL_SDK_DISABLED=true"
        );
    }
    Ok(None)
}

/// Returns a constant, because there is no span to stamp.
pub fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH
}

/// Returns the call unchanged.
pub fn call<Call: Future>(_path: &'static str, _headers: &HeaderMap, call: Call) -> Call {
    call
}

/// Leaves the metadata unchanged.
pub fn propagate(_metadata: &mut tonic::metadata::MetadataMap) {}

/// The span of a request in its shard. It has no values, because no call is sampled.
pub enum ShardSpan {}

/// Timestamps of a log entry, from proposal to commit.
pub struct Commit {
    pub index: u64,
    pub proposed: SystemTime,
    /// When the leader learned that the entry was durable, by node.
    pub durable: BTreeMap<u64, SystemTime>,
}

impl ShardSpan {
    /// Returns `None`.
    pub fn begin(_shard: u16) -> Option<Box<ShardSpan>> {
        None
    }

    /// Records the entry that the request waited for.
    pub fn waited_for(&self, _commit: &Commit, _me: u64) {
        match *self {}
    }
}
