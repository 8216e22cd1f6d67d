//! Prometheus metrics, and the port that serves them.
//!
//! Events are counted where they happen. Gauges that describe a state, such as the leader or the
//! applied index, are computed at scrape time by the callbacks of [`Metrics::on_scrape`], and cost
//! nothing in between. Names are Temporal's where the meaning is the same. Labels never contain a
//! workflow id.

use std::fmt::Write as _;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeLabelSet, text::encode};
use prometheus_client::metrics::{
    counter::Counter,
    family::Family,
    gauge::Gauge,
    histogram::{Histogram, exponential_buckets},
};
use prometheus_client::registry::Metric;

mod http;
pub mod limited;
pub mod process;
mod registry;
pub mod sample;
mod stable;
pub mod store;

pub use http::{HealthChecks, routes};
pub use registry::Registry;

/// The metrics registry of one node. Clones share it.
#[derive(Clone)]
pub struct Metrics {
    inner: Arc<Inner>,
    pub raft: RaftMetrics,
    /// Consensus rounds that a request waited for, by kind of request.
    rounds_waited: Family<KindLabel, Counter>,
    /// Entries that this node's shards proposed.
    log_entries: Counter,
    list_rows_read: Counter,
}

struct Inner {
    registry: Mutex<Registry>,
    readers: Mutex<Vec<Reader>>,
}

/// A callback that updates gauges before a scrape.
type Reader = Box<dyn Fn() + Send + Sync>;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct KindLabel {
    pub kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ShardLabel {
    pub shard: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerLabel {
    pub shard: u64,
    pub peer: u64,
}

/// The metrics of Raft, by shard.
#[derive(Clone, Default)]
pub struct RaftMetrics {
    pub is_leader: Family<ShardLabel, Gauge>,
    pub is_replica: Family<ShardLabel, Gauge>,
    pub term: Family<ShardLabel, Gauge>,
    pub commit_index: Family<ShardLabel, Gauge>,
    pub applied_index: Family<ShardLabel, Gauge>,
    pub apply_lag: Family<ShardLabel, Gauge>,
    pub snapshot_index: Family<ShardLabel, Gauge>,
    pub snapshot_sent_bytes: Counter,
    pub snapshot_received_bytes: Counter,
    pub purged_index: Family<ShardLabel, Gauge>,
    pub peer_lag: Family<PeerLabel, Gauge>,
    pub leader_changes: Family<ShardLabel, Counter>,
    pub proposals: Family<ShardLabel, Counter>,
    pub proposals_failed: Family<ShardLabel, Counter>,
    pub proposals_pending: Family<ShardLabel, Gauge>,
    pub read_indexes: Family<ShardLabel, Counter>,
    pub link_messages: Family<KindLabel, Counter>,
}

impl Metrics {
    pub fn new() -> Self {
        let metrics = Self {
            inner: Arc::new(Inner { registry: Mutex::default(), readers: Mutex::default() }),
            raft: RaftMetrics::default(),
            rounds_waited: Family::default(),
            log_entries: Counter::default(),
            list_rows_read: Counter::default(),
        };

        metrics.register(|registry| {
            metrics.raft.register(registry);
            registry.register(
                "everlog_rounds_waited",
                "Consensus rounds that a request waited for",
                metrics.rounds_waited.clone(),
            );
            registry.register(
                "everlog_log_entries",
                "Log entries proposed by the shard leaders on this node",
                metrics.log_entries.clone(),
            );
            registry.register(
                "everlog_list_rows_read",
                "Rows read for lists and counts by the shard leaders on this node",
                metrics.list_rows_read.clone(),
            );
        });
        metrics
    }

    /// Counts a consensus round that a request waited for.
    pub fn round_waited(&self, kind: &'static str) {
        self.rounds_waited.get_or_create(&KindLabel { kind }).inc();
    }

    /// Counts entries that this node proposed.
    pub fn log_entries(&self, count: u64) {
        self.log_entries.inc_by(count);
    }

    /// Counts rows that were read for a list or a count.
    pub fn list_rows_read(&self, rows: u64) {
        self.list_rows_read.inc_by(rows);
    }

    /// Registers the metrics of another component.
    pub fn register(&self, add: impl FnOnce(&mut Registry)) {
        add(&mut self.inner.registry.lock());
    }

    /// Adds a callback that runs before each scrape. It must not block.
    pub fn on_scrape(&self, reader: impl Fn() + Send + Sync + 'static) {
        self.inner.readers.lock().push(Box::new(reader));
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn text(&self) -> String {
        for reader in self.inner.readers.lock().iter() {
            reader();
        }

        let mut text = String::new();
        let registry = self.inner.registry.lock();
        if let Err(error) = encode(&mut text, &registry.0) {
            // A partial page would be mistaken for a complete one.
            text.clear();
            let _ = writeln!(text, "# {error}");
        }
        classic(&text)
    }

    /// Registers a metric, and returns it.
    pub fn add<M: Metric + Clone>(&self, name: &str, help: &str, metric: M) -> M {
        self.register(|registry| registry.register(name, help, metric.clone()));
        metric
    }

    /// Registers a counter whose total is kept elsewhere.
    pub fn add_counter(
        &self,
        name: &str,
        help: &str,
        total: impl Fn() -> u64 + Send + Sync + 'static,
    ) {
        let counter = self.add(name, help, <Counter>::default());
        self.on_scrape(move || {
            counter.inc_by(total().saturating_sub(counter.get()));
        });
    }

    /// Like [`Metrics::add`], for a metric to which Temporal gives these constant labels.
    pub fn add_labeled<M: Metric + Clone>(
        &self,
        name: &str,
        help: &str,
        labels: &[(&'static str, &'static str)],
        metric: M,
    ) -> M {
        self.register(|registry| registry.register_labeled(name, help, labels, metric.clone()));
        metric
    }
}

/// Counters with this prefix are ours and end in `_total`. The others are Temporal's and do not.
const OWN_PREFIX: &str = "everlog_";

/// Converts OpenMetrics text to the classic Prometheus format, in which a counter may have any
/// name. Also marks the unstable metrics in their help.
fn classic(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = "";
    let mut counter = None;
    for line in open_metrics.lines() {
        let split_after =
            |prefix| line.strip_prefix(prefix).and_then(|rest: &str| rest.split_once(' '));
        if let Some((_, text)) = split_after("# HELP ") {
            help = text;
        } else if let Some((name, kind)) = split_after("# TYPE ") {
            let is_own = name.starts_with(OWN_PREFIX);
            let suffix = if kind == "counter" && is_own { "_total" } else { "" };
            counter = (kind == "counter" && !is_own).then_some(name);

            let is_stable = !is_own || stable::STABLE.contains(&name);
            let mark = if is_stable { "" } else { "Unstable: " };
            let _ = writeln!(text, "# HELP {name}{suffix} {mark}{help}");
            let _ = writeln!(text, "# TYPE {name}{suffix} {kind}");
        } else {
            let renamed = counter
                .and_then(|name| Some((name, line.strip_prefix(name)?.strip_prefix("_total")?)));
            let (name, rest) = renamed.unwrap_or(("", line));
            let _ = writeln!(text, "{name}{rest}");
        }
    }
    text
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl RaftMetrics {
    fn register(&self, registry: &mut Registry) {
        registry.register(
            "everlog_raft_is_leader",
            "1 if this node is the leader of the shard",
            self.is_leader.clone(),
        );
        registry.register(
            "everlog_raft_is_replica",
            "1 if this node has a replica of the shard",
            self.is_replica.clone(),
        );
        registry.register("everlog_raft_term", "The shard's term", self.term.clone());
        registry.register(
            "everlog_raft_commit_index",
            "Index of the last committed entry",
            self.commit_index.clone(),
        );
        registry.register(
            "everlog_raft_applied_index",
            "Index of the last applied entry",
            self.applied_index.clone(),
        );
        registry.register(
            "everlog_raft_apply_lag",
            "Entries committed and not yet applied",
            self.apply_lag.clone(),
        );
        registry.register(
            "everlog_raft_snapshot_index",
            "Last index in the snapshot",
            self.snapshot_index.clone(),
        );
        registry.register(
            "everlog_raft_snapshot_sent_bytes",
            "Bytes of snapshots sent",
            self.snapshot_sent_bytes.clone(),
        );
        registry.register(
            "everlog_raft_snapshot_received_bytes",
            "Bytes of snapshots received",
            self.snapshot_received_bytes.clone(),
        );
        registry.register(
            "everlog_raft_purged_index",
            "Last index that was purged from the log",
            self.purged_index.clone(),
        );
        registry.register(
            "everlog_raft_peer_lag",
            "Entries by which a follower lags its leader",
            self.peer_lag.clone(),
        );
        registry.register(
            "everlog_raft_leader_changes",
            "Changes of leader seen by this node",
            self.leader_changes.clone(),
        );
        registry.register(
            "everlog_raft_proposals",
            "Entries proposed by this node",
            self.proposals.clone(),
        );
        registry.register(
            "everlog_raft_proposals_failed",
            "Proposals rejected, or lost with an unknown outcome",
            self.proposals_failed.clone(),
        );
        registry.register(
            "everlog_raft_proposals_pending",
            "Proposals without an outcome yet",
            self.proposals_pending.clone(),
        );
        registry.register(
            "everlog_raft_read_indexes",
            "Rounds that confirmed a leader for reads",
            self.read_indexes.clone(),
        );
        registry.register(
            "everlog_raft_link_messages",
            "Messages sent to peers",
            self.link_messages.clone(),
        );
    }
}

/// Histograms of durations, by their labels.
pub type Durations<L> = Family<L, Histogram, fn() -> Histogram>;

pub fn durations<L: Clone + Eq + std::hash::Hash>() -> Durations<L> {
    Family::new_with_constructor(seconds_histogram)
}

/// A histogram of durations from 50 microseconds to about 105 seconds, in seconds.
pub fn seconds_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.000_05, 2.0, 22))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gauges_are_updated_at_scrape_time() {
        let metrics = Metrics::new();
        let term = metrics.raft.term.clone();
        metrics.on_scrape(move || {
            term.get_or_create(&ShardLabel { shard: 3 }).set(7);
        });
        metrics.round_waited("start");
        metrics.round_waited("start");
        metrics.log_entries(5);
        let text = metrics.text();
        assert!(text.contains("everlog_raft_term{shard=\"3\"} 7"), "{text}");
        assert!(text.contains("everlog_rounds_waited_total{kind=\"start\"} 2"), "{text}");
        assert!(text.contains("everlog_log_entries_total 5"), "{text}");
        assert!(text.contains("# TYPE everlog_log_entries_total counter"), "{text}");
    }
}
