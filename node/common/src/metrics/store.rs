//! What the disk is doing: the figures of the store, read when somebody asks.

use std::sync::{Arc, atomic::Ordering};

use everlog_raft_store::{Store, StoreMetrics};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

use super::Metrics;

/// Name, meaning and value.
type Figure = (&'static str, &'static str, fn(&StoreMetrics) -> u64);

const COUNTERS: [Figure; 10] = [
    ("raft_log_syncs", "Times the log was synced to disk", |it| it.log_syncs),
    ("raft_log_bytes", "Bytes written to the log", |it| it.log_bytes),
    ("store_checkpoints", "Checkpoints made", |it| it.checkpoints),
    ("store_checkpoints_failed", "Checkpoints that failed", |it| it.checkpoints_failed),
    ("store_checkpoint_rows", "Rows written by checkpoints", |it| it.checkpoint_rows),
    ("store_checkpoint_bytes", "Bytes written by checkpoints", |it| it.checkpoint_bytes),
    ("store_merged_bytes", "Bytes written by compaction", |it| it.merged_bytes),
    ("store_settled_rows", "Rows that came to rest in sled", |it| it.settled_rows),
    ("store_scrubbed_bytes", "Bytes that the scrub has verified", |it| it.scrubbed_bytes),
    ("store_scrub_passes", "Complete passes of the scrub", |it| it.scrub_passes),
];

const GAUGES: [Figure; 6] = [
    ("raft_log_segments", "Segments of the log on disk", |it| it.log_segments),
    ("store_memtable_bytes", "Bytes of rows that no checkpoint has written yet", |it| it.memtable_bytes),
    ("store_sorted_tables", "Sorted tables on disk", |it| it.sorted_tables),
    ("store_sorted_bytes", "Bytes of the sorted tables", |it| it.sorted_bytes),
    ("store_scrub_last_pass_timestamp_seconds", "Time at which the last pass of the scrub ended", |it| {
        it.scrub_ended
    }),
    ("store_damaged", "1 while known damage awaits repair", |it| it.damaged),
];

/// Reports the figures of a node's store from now on.
pub fn report(metrics: &Metrics, store: Arc<Store>) {
    let trouble =
        metrics.add("store_trouble", "1 while the store can't go on, as on a full disk", <Gauge>::default());
    let counters = COUNTERS.map(|(name, help, read)| (metrics.add(name, help, <Counter>::default()), read));
    let gauges = GAUGES.map(|(name, help, read)| (metrics.add(name, help, <Gauge>::default()), read));
    metrics.on_scrape(move || {
        let now = store.metrics();
        trouble.set(i64::from(store.trouble().is_some()));
        for (counter, read) in &counters {
            counter.inner().store(read(&now), Ordering::Relaxed);
        }
        for (gauge, read) in &gauges {
            gauge.set(read(&now) as i64);
        }
    });
}
