//! The removal of a quarantined entity.
//!
//! A workflow is deleted as by a client, so that its parent, its children and its callbacks learn
//! of its end. That is decided here and not by its actor, which would also resume its other work.
//! If it fails, the rows are deleted without regard to the state.

use std::sync::Arc;

use everlog_engine::entity::{
    Entity,
    quarantine::{QuarantineCommand, deletion},
};
use everlog_raft_store::Tables;
use everlog_state::{
    base::{codec::CodecError, reject::Reject, rows},
    workflow::execution::Execution,
};
use everlog_types::{id::ShardId, key::WorkflowKey};

use crate::drivers::{context::NodeContext, decoded::read_state, lookup};

/// Removes an entity, if it is quarantined. Fails unless this node is the leader, and with
/// `FailedPrecondition` after it has removed a workflow without notifying anyone.
pub async fn remove(context: &NodeContext, shard: ShardId, entity: Entity) -> Result<(), Reject> {
    let removal = QuarantineCommand::Remove(entity.clone()).encode();
    let Entity::Workflow(key) = &entity else { return context.propose(shard, removal).await };

    let failure = match decide(context, shard, key.clone()).await? {
        None => return context.propose(shard, removal).await,
        Some(Ok(entry)) => {
            let command = QuarantineCommand::Delete { entity: entity.clone(), entry };
            context.propose(shard, command.encode()).await?;
            None
        }
        Some(Err(why)) => Some(why),
    };
    let Some(quarantine) = context.machine.quarantine().get(shard, &entity) else { return Ok(()) };

    context.propose(shard, removal).await?;
    let why = failure.as_ref().unwrap_or(&quarantine.reason);
    Err(Reject::FailedPrecondition(format!(
        "{entity} is removed, but its parent, its children and its callers are not notified: {why:.1000}"
    )))
}

/// The [`deletion`] of a workflow, or `None` if nobody is to learn of its end.
async fn decide(
    context: &NodeContext,
    shard: ShardId,
    key: WorkflowKey,
) -> Result<Option<Result<Vec<u8>, String>>, Reject> {
    let namespace_id = key.namespace_id.clone();
    let namespace = context.cluster.borrow().namespace_by_id(&namespace_id).ok().cloned();
    // It still runs at the source, from which the next pass copies it again.
    if namespace.as_ref().is_some_and(|it| it.is_standby()) {
        return Ok(None);
    }
    let limits = namespace.map_or_else(Arc::default, |it| context.dynamic.limits(&it));
    let now = context.clock.time();

    let read = move |tables: &Tables| match runs_of(tables, &key) {
        Ok(runs) if runs.is_empty() => None,
        Ok(runs) => Some(deletion(&runs, now, &limits)),
        Err(error) => Some(Err(error.to_string())),
    };
    lookup::on_leader(context, shard, &namespace_id, read).await
}

fn runs_of(tables: &Tables, key: &WorkflowKey) -> Result<Vec<Arc<Execution>>, CodecError> {
    let start = rows::executions_start(key);
    let end = rows::end_of(&start);
    let keys = tables.scan(start, end).keys();
    keys.filter_map(|row| read_state::<Execution>(tables, &row).transpose()).collect()
}
