//! Neighbouring versions run side by side.
//!
//! A newer version writes nothing new before the cluster's feature level is raised, so until then any node may go back.
//! The level rises when all members answer and can read it: by a command, or after they have run for long enough.

use std::time::Duration;

use everlog_engine::{
    base::reject::Reject,
    cluster::{FEATURE_LEVEL, Request},
};
use tokio::time::{Instant, sleep};

use crate::runtime::{
    cluster::{self, CLUSTER_SHARD},
    context::NodeContext,
};

const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The request for this build's level, if all other members can read it and have run for so long.
pub async fn request(context: &NodeContext, uptime_min: Duration) -> Result<Request, Reject> {
    let statuses = context.peers.statuses().await;
    let cluster = context.cluster.borrow().clone();
    for node in cluster.active_members().map(|member| member.info.id).filter(|node| *node != context.me) {
        // The list of members may not know yet that a node has gone back.
        let why = match statuses.get(&node) {
            None => "does not answer".to_owned(),
            Some(it) if it.feature_level != FEATURE_LEVEL => format!(
                "reads feature level {}, and node {} level {FEATURE_LEVEL}; upgrade all nodes first",
                it.feature_level, context.me
            ),
            Some(it) if it.uptime_seconds < uptime_min.as_secs() => "has not run for long enough".to_owned(),
            Some(_) => continue,
        };
        return Err(Reject::FailedPrecondition(format!("node {node} {why}")));
    }
    Ok(Request::RaiseFeatureLevel { level: FEATURE_LEVEL })
}

/// Raises the level when its time has come, if this node leads shard 0 then. Never if `after` is zero.
pub async fn raise_when_due(context: NodeContext, after: Duration) {
    let started = Instant::now();
    while !after.is_zero() && context.cluster.borrow().feature_level < FEATURE_LEVEL {
        sleep(LOOK_EVERY).await;
        if started.elapsed() >= after
            && context.router.leads(CLUSTER_SHARD)
            && let Ok(request) = request(&context, after).await
        {
            match cluster::decide_here(&context, request).await {
                Ok(_) => {
                    tracing::info!(level = FEATURE_LEVEL, "the feature level is raised; there is no way back")
                }
                Err(reject) => tracing::warn!(?reject, "the feature level is not raised yet"),
            }
        }
    }
}
