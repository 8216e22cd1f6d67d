//! The search for the workers of a queue that nobody polls. In doubt they are there.

use std::collections::BTreeSet;

use everlog_engine::{
    base::key::RunKey,
    queue::{QueueKey, QueueKind, StickyWorkers},
};

use crate::runtime::{
    context::NodeContext,
    router::Place,
    rpc::{self, NodeMessage, NodeReply, WireQueue},
};

/// Whether no worker is at its sticky queue, and none holds a task from there or of these runs.
pub(super) async fn are_workers_absent(context: &NodeContext, key: &QueueKey, mut runs: Vec<RunKey>) -> bool {
    let Some(sticky_runs) = taken_from_sticky_queues(context, key).await else { return false };
    runs.extend(sticky_runs);
    if runs.is_empty() {
        return true;
    }
    for run in runs {
        let shard = context.router.shard_of_slot(run.workflow.slot());
        let held = rpc::send(context, shard, NodeMessage::IsTaskHeld(run)).await;
        if !matches!(held, Ok(NodeReply::Gone)) {
            return false;
        }
    }
    // A worker may have completed its task meanwhile, and polled again.
    taken_from_sticky_queues(context, key).await.is_some()
}

/// The runs whose tasks the workers of a queue took last from their sticky queues, which live on any node that leads
/// a shard. None if a worker polls there, or if a node does not say.
async fn taken_from_sticky_queues(context: &NodeContext, key: &QueueKey) -> Option<Vec<RunKey>> {
    let (mut runs, mut asked) = (Vec::new(), BTreeSet::new());
    if key.kind == QueueKind::Sticky {
        return Some(runs);
    }
    for shard in context.router.shards() {
        let node = match context.router.place(shard) {
            Place::Here { .. } => context.me,
            Place::There { node, .. } => node,
            Place::Nowhere { .. } => return None,
        };
        if !asked.insert(node) {
            continue;
        }
        let (queue, version) = (WireQueue::new(key), key.version.as_deref().cloned());
        match rpc::send_to(context, node, NodeMessage::StickyWorkers { queue, version }).await {
            Ok(NodeReply::StickyWorkers(StickyWorkers::Silent(more))) => runs.extend(more),
            _ => return None,
        }
    }
    Some(runs)
}
