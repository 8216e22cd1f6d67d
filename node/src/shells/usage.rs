//! How much a namespace stores, for its quota. Each measurement reads the states of all its runs.

use everlog_engine::{
    base::{reject::Reject, rows},
    runs::execution::Execution,
};

use crate::shells::{
    barrier,
    messages::{self, NodeMessage, NodeReply, misfit},
    router::Router,
};

/// The states and histories of its workflows, open and closed: one replica, before compression.
pub async fn stored_bytes(router: &Router, namespace_id: &str) -> Result<u64, Reject> {
    let mut all = 0;
    for shard in router.shards() {
        let question = NodeMessage::StoredBytes { shard, namespace_id: namespace_id.to_owned() };
        let NodeReply::StoredBytes(bytes) = messages::send(router, shard, question).await? else {
            return Err(misfit());
        };
        all += bytes;
    }
    Ok(all)
}

pub async fn stored_here(router: &Router, shard: u16, namespace_id: String) -> Result<u64, Reject> {
    barrier::committed_here(router, shard).await?;
    let router = router.clone();
    let sum = tokio::task::spawn_blocking(move || {
        let states = router.register().slots(shard).iter().flat_map(|slot| {
            let from = rows::executions_of_namespace(*slot, &namespace_id);
            let to = rows::end_of(&from);
            router.tables().scan(from, to)
        });
        let size = |state: &[u8]| {
            state.len() as u64 + Execution::decode(state).map_or(0, |run| run.history_bytes.unsigned_abs())
        };
        states.map(|(_, state)| size(&state.to_bytes())).sum()
    });
    sum.await.map_err(|error| Reject::Internal(error.to_string()))
}
