//! How much a namespace stores, for its quota. Each measurement reads the states of all its runs.

use std::time::Duration;

use everlog_engine::{
    base::{
        reject::Reject,
        rows::{self, Kind},
    },
    standalone,
    workflow::execution::Execution,
};

use crate::runtime::{
    barrier,
    context::NodeContext,
    rpc::{self, NodeMessage, NodeReply, misfit},
};

const SHARD_TIMEOUT: Duration = Duration::from_secs(120);

/// The states and histories of its entities, open and closed: one replica, before compression.
pub async fn stored_bytes(context: &NodeContext, namespace_id: &str) -> Result<u64, Reject> {
    let mut all = 0;
    for shard in context.router.shards() {
        let question = NodeMessage::StoredBytes { shard, namespace_id: namespace_id.to_owned() };
        let NodeReply::StoredBytes(bytes) = rpc::send_within(context, shard, question, SHARD_TIMEOUT).await?
        else {
            return Err(misfit());
        };
        all += bytes;
    }
    Ok(all)
}

pub async fn stored_here(context: &NodeContext, shard: u16, namespace_id: String) -> Result<u64, Reject> {
    barrier::committed_here(context, shard).await?;
    let context = context.clone();
    let sum = tokio::task::spawn_blocking(move || {
        let starts = context.register.slots(shard).iter().flat_map(|slot| {
            let starts = [Kind::Execution, Kind::Schedule]
                .map(|kind| rows::namespace_start(*slot, kind, &namespace_id));
            starts.into_iter().chain(standalone::rows::namespace_starts(*slot, &namespace_id))
        });
        let states = starts.flat_map(|start| context.tables.scan(start.clone(), rows::end_of(&start)));
        let size = |key: &[u8], state: &[u8]| {
            let run = rows::is_execution(key).then(|| Execution::decode(state).ok()).flatten();
            state.len() as u64 + run.map_or(0, |run| run.history_bytes.unsigned_abs())
        };
        states.map(|(key, state)| size(&key, &state.to_bytes())).sum()
    });
    sum.await.map_err(|error| Reject::Internal(error.to_string()))
}
