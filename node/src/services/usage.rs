//! Storage usage of a namespace, for its quota. Each measurement scans the states of all its entities.

use std::time::Duration;

use everlog_engine::{
    base::{
        reject::Reject,
        rows::{self, Kind},
    },
    standalone,
    workflow::execution::Execution,
};

use serde::{Deserialize, Serialize};

use crate::runtime::{
    barrier,
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

const SHARD_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Serialize, Deserialize)]
struct MeasureUsage {
    shard: u16,
    namespace_id: String,
}

rpcs! { MeasureUsage => u64; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, measure);
}

/// The size of a namespace's states and histories, open and closed, for one replica and before compression.
pub async fn stored_bytes(context: &NodeContext, namespace_id: &str) -> Result<u64, Reject> {
    let mut total = 0;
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
        let starts = context.slots().of(shard).iter().flat_map(|slot| {
            let starts = [Kind::Execution, Kind::Schedule]
                .map(|kind| rows::namespace_start(*slot, kind, &namespace_id));
            starts.into_iter().chain(standalone::rows::namespace_starts(*slot, &namespace_id))
        });
        let states = starts.flat_map(|start| context.tables.scan(start.clone(), rows::end_of(&start)));
        let size = |key: &[u8], state: &[u8]| {
            let run = rows::is_execution(key).then(|| Execution::decode_core(state).ok()).flatten();
            state.len() as u64 + run.map_or(0, |run| run.history_bytes.unsigned_abs())
        };
        states.map(|(key, state)| size(&key, &state.to_bytes())).sum()
    });
    sum.await.map_err(|error| Reject::Internal(error.to_string()))
}
