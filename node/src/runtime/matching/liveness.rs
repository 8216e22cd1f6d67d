//! Detects that a task queue has no workers left, so that its queries can fail fast.
//!
//! A queue without pollers may still have workers: they may be polling their sticky queues, on any node, or be busy
//! with a task. The check is conservative: if any node does not reply, the workers are assumed to be alive.

use std::collections::BTreeSet;

use everlog_engine::{
    base::key::RunKey,
    queue::{QueueKey, QueueKind, StickyWorkers},
};

use super::{
    queue_rpc::{FindStickyWorkers, QueueName},
    shard_rpc::HasStartedTask,
};
use crate::runtime::context::NodeContext;

/// Whether no worker polls its sticky queue, and none is processing a task from there or of one of `runs`.
pub(super) async fn are_workers_absent(context: &NodeContext, key: &QueueKey, mut runs: Vec<RunKey>) -> bool {
    let Some(sticky_runs) = last_sticky_runs(context, key).await else { return false };
    runs.extend(sticky_runs);
    if runs.is_empty() {
        return true;
    }
    for run in runs {
        let shard = context.router.shard_of_slot(run.workflow.slot());
        if context.rpc.call_leader(shard, HasStartedTask(run)).await != Ok(false) {
            return false;
        }
    }
    // A worker may have completed its task meanwhile, and polled again.
    last_sticky_runs(context, key).await.is_some()
}

/// The runs whose tasks the queue's workers last received from their sticky queues. `None` if a worker is polling
/// there, or if a node does not reply.
async fn last_sticky_runs(context: &NodeContext, key: &QueueKey) -> Option<Vec<RunKey>> {
    let mut runs = Vec::new();
    if key.kind == QueueKind::Sticky {
        return Some(runs);
    }
    let owners: Option<BTreeSet<u64>> =
        context.router.shards().map(|shard| context.router.leader(shard)).collect();
    for node in owners? {
        let request =
            FindStickyWorkers { queue: QueueName::new(key), version: key.version.as_deref().cloned() };
        match context.rpc.call(node, request).await {
            Ok(StickyWorkers::NotPolling(more)) => runs.extend(more),
            _ => return None,
        }
    }
    Some(runs)
}
