//! How far a shard has come, as its leader confirms it.

use everlog_engine::base::reject::Reject;

use crate::shells::{
    messages::{self, NodeMessage, NodeReply, misfit},
    router::Router,
};

/// The commit index of a shard.
pub async fn committed(router: &Router, shard: u16) -> Result<u64, Reject> {
    match messages::send(router, shard, NodeMessage::Committed { shard }).await? {
        NodeReply::Index(index) => Ok(index),
        _ => Err(misfit()),
    }
}

/// The same, on its leader. All entries up to there are applied.
pub async fn committed_here(router: &Router, shard: u16) -> Result<u64, Reject> {
    router.group(shard)?.read_index().await.map_err(|error| Reject::Unavailable(error.to_string()))
}
