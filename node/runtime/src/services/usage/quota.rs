//! Storage usage of a namespace, for its quota.
//!
//! An exact measurement scans all its rows, but reads no history. A large namespace is scanned only
//! now and then. In between, the last scan is adjusted by the change of the usage counters.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use everlog_engine::{derived::footprint, usage::Usage};
use everlog_raft_store::{Tables, threads::spawn_blocking};
use everlog_state::{
    base::{
        overflow,
        reject::Reject,
        rows::{self, Kind},
    },
    standalone, task,
    workflow::execution::Execution,
};
use everlog_types::id::{BlockId, NamespaceId, ShardId, SlotId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::drivers::{
    barrier,
    context::NodeContext,
    rpc::{Handlers, rpcs},
    scan::CountingReader,
};

const SHARD_TIMEOUT: Duration = Duration::from_secs(120);
/// A namespace is large in a shard if its counters there exceed this.
const LARGE_BYTES: u64 = 16 << 20;
/// A large namespace is scanned again after this time, or once its counters have changed by one
/// part in this many.
const RESCAN_AFTER: Duration = Duration::from_hours(24);
const RESCAN_DIVISOR: u64 = 8;
/// The most rows that have the key of an entity: its state, its wake-up time, the pointer to its
/// latest run, and a ticket of a semaphore. Only the first is scanned.
const KEY_COPIES: usize = 4;
/// Each list of a block, with the rows that its entities have in the block's slots.
const LISTED: [(Kind, &[Kind]); 3] = [
    (Kind::Visibility, &[Kind::Execution, Kind::History]),
    (Kind::ScheduleList, &[Kind::Schedule]),
    (Kind::StandaloneList, &[Kind::Standalone]),
];

#[derive(Debug, Serialize, Deserialize)]
struct MeasureUsage {
    shard: ShardId,
    namespace_id: NamespaceId,
}

rpcs! { MeasureUsage => u64; }

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
    let state = (context.clone(), Scans::default());
    handlers.add(&state, async |(context, scans), request| measure(context, scans, request).await);
}

/// The last scan of each large namespace in each shard.
#[derive(Clone, Default)]
struct Scans(Arc<Mutex<BTreeMap<(ShardId, NamespaceId), Scan>>>);

#[derive(Clone, Copy)]
struct Scan {
    at: Instant,
    bytes: u64,
    /// The sum of the usage counters at that time.
    counted_bytes: u64,
}

impl Scan {
    /// The current size, or `None` if it takes another scan to know it.
    fn adjusted(self, now: Instant, counted_bytes: u64) -> Option<u64> {
        let change = counted_bytes.abs_diff(self.counted_bytes);
        let is_valid = now - self.at < RESCAN_AFTER && change < self.counted_bytes / RESCAN_DIVISOR;
        is_valid.then(|| (self.bytes + counted_bytes).saturating_sub(self.counted_bytes))
    }
}

/// The size of a namespace's rows and cluster metadata, for one replica and before compression.
pub async fn stored_bytes(
    context: &NodeContext,
    namespace_id: &NamespaceId,
) -> Result<u64, Reject> {
    let mut total = context.cluster.borrow().namespace_bytes(namespace_id) as u64;
    for shard in context.router.shards() {
        let request = MeasureUsage { shard, namespace_id: namespace_id.clone() };
        total += context.rpc.call_leader_within(shard, request, SHARD_TIMEOUT).await?;
    }
    Ok(total)
}

async fn measure(
    context: NodeContext,
    scans: Scans,
    MeasureUsage { shard, namespace_id }: MeasureUsage,
) -> Result<u64, Reject> {
    barrier::read_index(&context, shard).await?;
    let now = Instant::now();
    let sum = spawn_blocking(move || {
        let blocks: Vec<BlockId> = context.slots().blocks(shard).collect();
        let reader = CountingReader::new(&context.tables);
        let counted_bytes =
            Usage::read(&reader, &blocks, Some(&[namespace_id.to_string()])).total_bytes();

        let key = (shard, namespace_id);
        let last = scans.0.lock().get(&key).copied();
        if let Some(bytes) = last.and_then(|scan| scan.adjusted(now, counted_bytes)) {
            return bytes;
        }

        let scanner = Scanner { tables: &context.tables, namespace_id: &key.1 };
        let bytes = blocks.iter().map(|block| scanner.block_bytes(*block)).sum();
        let mut scans = scans.0.lock();
        scans.retain(|other, scan| *other != key && now - scan.at < RESCAN_AFTER);
        if counted_bytes > LARGE_BYTES {
            scans.insert(key, Scan { at: now, bytes, counted_bytes });
        }
        bytes
    });
    sum.await.map_err(|error| Reject::Internal(error.to_string()))
}

/// Sums the sizes of a namespace's rows.
struct Scanner<'a> {
    tables: &'a Tables,
    namespace_id: &'a NamespaceId,
}

impl Scanner<'_> {
    fn block_bytes(&self, block: BlockId) -> u64 {
        let shared = [
            Kind::Index,
            Kind::Tally,
            Kind::Task,
            Kind::EventLog,
            Kind::EventLogBody,
            Kind::Deployment,
        ];
        let mut bytes: u64 =
            shared.into_iter().map(|kind| self.bytes(block.first_slot(), kind)).sum();
        for (list, kinds) in LISTED {
            let listed = self.bytes(block.first_slot(), list);
            // Most lists of most namespaces are empty, which spares a scan of each slot.
            if listed > 0 {
                let slots = block.slots();
                let sizes =
                    slots.flat_map(|slot| kinds.iter().map(move |kind| self.bytes(slot, *kind)));
                bytes += listed + sizes.sum::<u64>();
            }
        }
        bytes
    }

    fn overflow_bytes(&self, state_key: &[u8]) -> usize {
        let (from, to) = overflow::range(state_key);
        self.tables.scan(from, to).map(|(key, value)| key.len() + value.to_bytes().len()).sum()
    }

    fn bytes(&self, slot: SlotId, kind: Kind) -> u64 {
        let prefixes = match kind {
            Kind::Standalone | Kind::StandaloneList => {
                standalone::rows::namespace_starts(slot, kind, self.namespace_id).into()
            }
            Kind::Task => vec![task::rows::namespace_start(slot.block(), self.namespace_id)],
            _ => vec![rows::namespace_start(slot, kind, self.namespace_id)],
        };
        let footprints = prefixes.iter().map(|prefix| footprint::key(prefix));
        let scans = prefixes.iter().map(|it| self.tables.scan(it.clone(), rows::end_of(it)));
        if kind == Kind::History {
            // The state of a run has the size of the values.
            return scans.flat_map(|scan| scan.keys()).map(|key| key.len() as u64).sum();
        }

        let is_state = matches!(kind, Kind::Execution | Kind::Schedule | Kind::Standalone);
        let size = |key: &[u8], value: &[u8]| {
            let run =
                if kind == Kind::Execution { Execution::decode_core(value).ok() } else { None };
            let keys = if is_state { KEY_COPIES } else { 1 };
            let overflow =
                if is_state && overflow::count(value) > 0 { self.overflow_bytes(key) } else { 0 };
            (keys * key.len() + value.len() + overflow) as u64
                + run.map_or(0, |run| run.history_bytes.unsigned_abs())
        };
        let mut bytes = scans.flatten().map(|(key, value)| size(&key, &value.to_bytes())).sum();
        if is_state {
            let footprints =
                footprints.flat_map(|from| self.tables.scan(from.clone(), rows::end_of(&from)));
            bytes += footprints
                .map(|(key, value)| (key.len() + value.to_bytes().len()) as u64)
                .sum::<u64>();
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_follows_the_counters_until_they_have_changed_much() {
        let now = Instant::now();
        let scan = Scan { at: now, bytes: 1_000, counted_bytes: 800 };
        let adjusted = [700, 750, 899, 900].map(|counted| scan.adjusted(now, counted));
        assert_eq!(adjusted, [None, Some(950), Some(1_099), None]);
        assert_eq!(scan.adjusted(now + RESCAN_AFTER, 800), None);
    }
}
