//! A shorter retention also reaches the runs that are closed already.
//!
//! A run that closes notes when it is to go, and that is all it takes while the retention stays. The leader of shard 0
//! looks for runs that have outlived the present one: when it sees it shortened, and now and then in any case.

use std::{collections::BTreeSet, time::Duration};

use everlog_engine::{
    base::{reject::Reject, time::Time},
    visibility::ALL_DIVISIONS,
};
use tokio::time::Instant;

use crate::{
    runtime::{
        cluster::{self, CLUSTER_SHARD},
        context::NodeContext,
    },
    services::{
        batches::delete_runs,
        visibility::{self, ListQuery, Listed},
    },
};

const LOOK_EVERY: Duration = Duration::from_secs(2);
const SWEEP_EVERY: Duration = Duration::from_secs(600);
const PAGE_RUNS: usize = 100;

/// Sweeps for ever.
pub async fn enforce(context: NodeContext) {
    let (mut before, mut swept) = (context.cluster.borrow().clone(), Instant::now());
    // On every node, since any of them may be the next leader.
    let mut pending = BTreeSet::new();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (now, is_due) = (context.cluster.borrow().clone(), swept.elapsed() > SWEEP_EVERY);
        for (id, namespace) in &now.namespaces {
            let is_shorter = before.namespaces.get(id).is_some_and(|old| namespace.retention < old.retention);
            if is_due || is_shorter {
                pending.insert(id.clone());
            }
        }
        pending.retain(|id| now.namespaces.contains_key(id));
        for id in pending.clone() {
            match sweep(&context, &id).await {
                Ok(true) => {
                    pending.remove(&id);
                }
                Ok(false) => break,
                Err(reject) if is_due => {
                    tracing::warn!(namespace_id = id, ?reject, "old runs could not be deleted")
                }
                Err(reject) => tracing::debug!(namespace_id = id, ?reject, "a sweep is tried again"),
            }
        }
        if is_due {
            swept = Instant::now();
        }
        before = now;
    }
}

/// Whether the sweep came to its end.
async fn sweep(context: &NodeContext, namespace_id: &str) -> Result<bool, Reject> {
    let mut after = Vec::new();
    while context.router.leads(CLUSTER_SHARD) && context.clock.is_certain() {
        // An operator who takes a mistake back stops the deletion.
        cluster::refresh(context).await?;
        let retention = context.cluster.borrow().namespace_by_id(namespace_id)?.retention;
        let Some(limit) = context.clock.time().since(Time(0)).checked_sub(retention) else {
            return Ok(true);
        };
        let query = format!("CloseTime < '{}' AND ({ALL_DIVISIONS})", (Time(0) + limit).proto());
        let query =
            ListQuery { after, most: PAGE_RUNS, ..ListQuery::new(Listed::Workflows, namespace_id, &query) };
        let page = visibility::of_cluster(context, query).await?;
        delete_runs(context, namespace_id, &page).await?;
        let Some(next) = page.rows.last().map(|row| row.sort_key.clone()).or(page.read_to) else {
            return Ok(true);
        };
        after = next;
    }
    Ok(false)
}
