//! How far all shards have come, as their leaders confirm it.

use std::time::Duration;

use everlog_engine::base::reject::Reject;
use futures::future::try_join_all;
use tokio::time::sleep;

use crate::shells::{
    messages::{self, NodeMessage, NodeReply, misfit},
    router::Router,
};

const CATCH_UP_PAUSE: Duration = Duration::from_millis(1);

/// Waits until this node has applied all that is committed now, and returns these indexes. It has no deadline.
pub async fn catch_up(router: &Router) -> Result<Vec<u64>, Reject> {
    let committed = committed(router).await?;
    while !has_all(&committed, |group| router.tables().applied(group)) {
        sleep(CATCH_UP_PAUSE).await;
    }
    Ok(committed)
}

pub fn has_all(committed: &[u64], applied: impl Fn(u64) -> Option<u64>) -> bool {
    (0..).zip(committed).all(|(group, index)| applied(group) >= Some(*index))
}

pub fn shards(router: &Router) -> std::ops::Range<u16> {
    0..router.groups().iter().count() as u16
}

pub async fn committed(router: &Router) -> Result<Vec<u64>, Reject> {
    try_join_all(shards(router).map(|shard| async move {
        match messages::send(router, shard, NodeMessage::Committed { shard }).await? {
            NodeReply::Index(index) => Ok(index),
            _ => Err(misfit()),
        }
    }))
    .await
}

/// The commit index of a shard that this node leads.
pub async fn committed_here(router: &Router, shard: u16) -> Result<u64, Reject> {
    let group = router.groups().get(shard.into()).map_err(|error| Reject::Unavailable(error.to_string()))?;
    group.read_index().await.map_err(|error| Reject::Unavailable(error.to_string()))
}
