//! Storage usage of a namespace, for its quota. Each measurement scans all its rows, but reads no history.

use std::time::Duration;

use everlog_engine::{
    base::{
        reject::Reject,
        rows::{self, Kind},
    },
    standalone, task,
    workflow::execution::Execution,
};

use serde::{Deserialize, Serialize};

use crate::runtime::{
    barrier,
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

const SHARD_TIMEOUT: Duration = Duration::from_secs(120);
/// The rows that have the key of an entity: its state, its wake-up time, and the pointer to the latest run.
const KEY_COPIES: usize = 3;

#[derive(Debug, Serialize, Deserialize)]
struct MeasureUsage {
    shard: u16,
    namespace_id: String,
}

rpcs! { MeasureUsage => u64; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, measure);
}

/// The size of a namespace's rows and cluster metadata, for one replica and before compression.
pub async fn stored_bytes(context: &NodeContext, namespace_id: &str) -> Result<u64, Reject> {
    let mut total = context.cluster.borrow().namespace_bytes(namespace_id) as u64;
    for shard in context.router.shards() {
        let request = MeasureUsage { shard, namespace_id: namespace_id.to_owned() };
        total += context.rpc.call_leader_within(shard, request, SHARD_TIMEOUT).await?;
    }
    Ok(total)
}

async fn measure(
    context: NodeContext,
    MeasureUsage { shard, namespace_id }: MeasureUsage,
) -> Result<u64, Reject> {
    barrier::read_index(&context, shard).await?;
    let sum = tokio::task::spawn_blocking(move || {
        let slots = context.slots();
        let of_slots = slots.of(shard).iter().map(|slot| slot_bytes(&context, *slot, &namespace_id));
        of_slots.chain(slots.blocks(shard).map(|block| block_bytes(&context, block, &namespace_id))).sum()
    });
    sum.await.map_err(|error| Reject::Internal(error.to_string()))
}

/// The size of the entities of a namespace in a slot.
fn slot_bytes(context: &NodeContext, slot: u16, namespace_id: &str) -> u64 {
    let start = |kind| rows::namespace_start(slot, kind, namespace_id);
    let states = [Kind::Execution, Kind::Schedule, Kind::Deployment].map(start);
    let standalone = standalone::rows::namespace_starts(slot, Kind::Standalone, namespace_id);
    let (mut bytes, mut has_runs) = (bytes_of(context, [start(Kind::Semaphore)]), false);
    for prefix in states.into_iter().chain(standalone) {
        for (key, state) in context.tables.scan(prefix.clone(), rows::end_of(&prefix)) {
            let state = state.to_bytes();
            let run = rows::is_execution(&key).then(|| Execution::decode_core(&state).ok()).flatten();
            has_runs |= run.is_some();
            bytes += (KEY_COPIES * key.len() + state.len()) as u64;
            bytes += run.map_or(0, |run| run.history_bytes.unsigned_abs());
        }
    }
    if has_runs {
        let history = start(Kind::History);
        let keys = context.tables.scan(history.clone(), rows::end_of(&history)).keys();
        bytes += keys.map(|key| key.len() as u64).sum::<u64>();
    }
    bytes
}

/// The size of the lists, indexes, tasks and event log of a namespace in a block.
fn block_bytes(context: &NodeContext, block: u16, namespace_id: &str) -> u64 {
    let kinds = [Kind::Visibility, Kind::Index, Kind::Tally, Kind::ScheduleList, Kind::EventLog];
    bytes_of(context, kinds.map(|kind| rows::namespace_start(block, kind, namespace_id)))
        + bytes_of(context, standalone::rows::namespace_starts(block, Kind::StandaloneList, namespace_id))
        + bytes_of(context, [task::rows::namespace_start(block, namespace_id)])
}

fn bytes_of(context: &NodeContext, prefixes: impl IntoIterator<Item = Vec<u8>>) -> u64 {
    let rows = prefixes.into_iter().flat_map(|it| context.tables.scan(it.clone(), rows::end_of(&it)));
    rows.map(|(key, value)| (key.len() + value.to_bytes().len()) as u64).sum()
}
