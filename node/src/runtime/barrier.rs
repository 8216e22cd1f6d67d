//! How far a shard has come, as its leader confirms it.

use everlog_engine::base::reject::Reject;

use crate::runtime::{
    context::NodeContext,
    rpc::{self, NodeMessage, NodeReply, misfit},
};

/// The commit index of a shard.
pub async fn committed(context: &NodeContext, shard: u16) -> Result<u64, Reject> {
    match rpc::send(context, shard, NodeMessage::Committed { shard }).await? {
        NodeReply::Index(index) => Ok(index),
        _ => Err(misfit()),
    }
}

/// The same, on its leader. All entries up to there are applied.
pub async fn committed_here(context: &NodeContext, shard: u16) -> Result<u64, Reject> {
    context.group(shard)?.read_index().await.map_err(|error| Reject::Unavailable(error.to_string()))
}
