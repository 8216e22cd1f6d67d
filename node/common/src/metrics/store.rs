//! Metrics of the write-ahead log, the LSM tree and sled, read from the store at each scrape.

use std::sync::{Arc, atomic::Ordering};

use everlog_raft_store::{Store, StoreMetrics};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::Metrics;

/// The name, the help text and the accessor of a metric.
type Metric = (&'static str, &'static str, fn(&StoreMetrics) -> u64);

const COUNTERS: [Metric; 12] = [
    ("everlog_raft_log_syncs", "Times the log was synced to disk", |it| it.log_syncs),
    ("everlog_raft_log_bytes", "Bytes written to the log", |it| it.log_bytes),
    ("everlog_store_checkpoints", "Checkpoints made", |it| it.checkpoints),
    ("everlog_store_checkpoints_failed", "Checkpoints that failed", |it| it.checkpoints_failed),
    ("everlog_store_checkpoint_rows", "Rows written by checkpoints", |it| it.checkpoint_rows),
    ("everlog_store_checkpoint_bytes", "Bytes written by checkpoints", |it| it.checkpoint_bytes),
    ("everlog_store_compacted_bytes", "Bytes written by compaction", |it| it.compacted_bytes),
    ("everlog_store_history_repaired_bytes", "Bytes of history rewritten to repair damage", |it| {
        it.history_repaired_bytes
    }),
    ("everlog_store_history_copied_bytes", "Bytes of history copied to reclaim space", |it| {
        it.history_copied_bytes
    }),
    ("everlog_store_history_opens", "Sled databases that were opened for reading", |it| {
        it.history_opens
    }),
    ("everlog_store_scrubbed_bytes", "Bytes that the scrub has verified", |it| it.scrubbed_bytes),
    ("everlog_store_scrub_passes", "Complete passes of the scrub", |it| it.scrub_passes),
];

const GAUGES: [Metric; 9] = [
    ("everlog_raft_log_segments", "Segments of the log on disk", |it| it.log_segments),
    ("everlog_store_memtable_bytes", "Bytes of rows that no checkpoint has written yet", |it| {
        it.memtable_bytes
    }),
    ("everlog_store_sstables", "SSTables on disk", |it| it.sstables),
    ("everlog_store_sstable_bytes", "Bytes of the SSTables", |it| it.sstable_bytes),
    ("everlog_store_sstable_meta_bytes", "Memory of the block indexes and Bloom filters", |it| {
        it.sstable_meta_bytes
    }),
    ("everlog_store_history_generations", "sled databases that hold histories", |it| {
        it.history_generations
    }),
    ("everlog_store_history_bytes", "Bytes of the sled databases", |it| it.history_bytes),
    (
        "everlog_store_scrub_last_pass_timestamp_seconds",
        "Time at which the last pass of the scrub ended",
        |it| it.scrub_ended,
    ),
    ("everlog_store_damaged", "1 while known damage awaits repair", |it| it.damaged),
];

/// Registers the metrics of a node's store.
pub fn report(metrics: &Metrics, store: Arc<Store>) {
    let fault = metrics.add(
        "everlog_store_fault",
        "1 while the store cannot accept writes, as on a full disk",
        <Gauge>::default(),
    );
    let counters =
        COUNTERS.map(|(name, help, read)| (metrics.add(name, help, <Counter>::default()), read));
    let gauges =
        GAUGES.map(|(name, help, read)| (metrics.add(name, help, <Gauge>::default()), read));

    metrics.on_scrape(move || {
        let now = store.metrics();
        fault.set(i64::from(store.fault().is_some()));
        for (counter, read) in &counters {
            counter.inner().store(read(&now), Ordering::Relaxed);
        }
        for (gauge, read) in &gauges {
            gauge.set(read(&now) as i64);
        }
    });
}
