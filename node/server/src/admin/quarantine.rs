//! Operator commands for quarantined entities: list, add, release and remove.
//!
//! Commands are proposed directly to a shard's log, bypassing its driver, which may be stuck on the
//! very entity.

use std::time::Duration;

use everlog_engine::entity::{
    Entity,
    quarantine::{Quarantine, QuarantineCommand},
};
use everlog_proto::cluster::{
    EntityName, ListQuarantineReply, QuarantinedEntity, change_quarantine_request::Action,
};
use everlog_runtime::{
    drivers::{
        barrier, cluster,
        context::NodeContext,
        retry::Retry,
        rpc::{Handlers, rpcs},
    },
    services::{audit, quarantine},
};
use everlog_state::base::reject::Reject;
use everlog_types::id::ShardId;
use futures::future::{join, join_all};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// Time that an operator waits for a shard to have a leader and to reply.
const SHARD_TIMEOUT: Duration = Duration::from_secs(5);

/// A linearizable read of a shard's quarantined entities.
#[derive(Debug, Serialize, Deserialize)]
struct ListQuarantine {
    shard: ShardId,
}

/// Commits a command. Idempotent.
#[derive(Debug, Serialize, Deserialize)]
struct ChangeQuarantine {
    shard: ShardId,
    command: QuarantineCommand,
}

rpcs! {
    ListQuarantine => Vec<Quarantine>;
    ChangeQuarantine => ();
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ListQuarantine { shard }| {
        barrier::read_index(&context, shard).await?;
        Ok(context.machine.quarantine().list(shard))
    });
    handlers.add(context, async |context, ChangeQuarantine { shard, command }| match command {
        QuarantineCommand::Remove(entity) => quarantine::remove(&context, shard, entity).await,
        command => context.propose(shard, command.encode()).await,
    });
}

pub async fn list(context: &NodeContext) -> ListQuarantineReply {
    let (found, unconfirmed) = gather(context).await;
    let entity = |(shard, it): (ShardId, Quarantine)| QuarantinedEntity {
        entity: Some(name_of(context, &it.entity)),
        shard: shard.into(),
        index: it.index,
        term: it.term,
        since_unix_nanos: it.at.0,
        reason: it.reason,
        change: it.change.into(),
    };
    ListQuarantineReply {
        entities: found.into_iter().map(entity).collect(),
        unconfirmed_shards: unconfirmed.into_iter().map(u32::from).collect(),
    }
}

/// Quarantines, releases or removes an entity. Release and removal fail with `NotFound` unless it
/// is quarantined.
pub async fn change(
    context: &NodeContext,
    action: Action,
    name: &EntityName,
) -> Result<(), Reject> {
    let EntityName { kind, namespace, id } = name;
    let record =
        |operation| audit::record(context, operation, format!("{kind} {id} in {namespace}"));

    let commands = match action {
        Action::Unspecified => return Err(Reject::InvalidArgument("the action is not set".into())),
        Action::Add => {
            record("Quarantine").await;
            let namespace_id = context.cluster.borrow().namespace(namespace)?.id.clone();
            let entity = Entity::of_name(kind, &namespace_id, id).ok_or_else(|| {
                Reject::InvalidArgument(format!("cannot quarantine an entity of kind {kind:?}"))
            })?;
            vec![QuarantineCommand::Quarantine {
                entity,
                reason: "requested by an operator".into(),
                at: context.clock.time(),
            }]
        }
        Action::Release => {
            record("Release").await;
            find(context, name).await?.into_iter().map(QuarantineCommand::Release).collect()
        }
        Action::Remove => {
            record("Remove").await;
            find(context, name).await?.into_iter().map(QuarantineCommand::Remove).collect()
        }
    };

    for command in commands {
        let shard = context.router.shard_of_slot(command.entity().slot());
        retry(|| {
            context.rpc.call_leader(shard, ChangeQuarantine { shard, command: command.clone() })
        })
        .await?;
    }
    Ok(())
}

/// The quarantined entities of all shards, and the shards whose leader did not reply. For those,
/// the result has this node's own view, which may be stale or empty.
async fn gather(context: &NodeContext) -> (Vec<(ShardId, Quarantine)>, Vec<ShardId>) {
    let list = |shard| retry(move || context.rpc.call_leader(shard, ListQuarantine { shard }));
    // The refresh is for the names of namespaces. If it fails, their ids are shown.
    let (replies, _) =
        join(join_all(context.router.shards().map(list)), retry(|| cluster::refresh(context)))
            .await;

    let mut all = Vec::new();
    let mut unconfirmed = Vec::new();
    for (shard, reply) in context.router.shards().zip(replies) {
        let found = reply.unwrap_or_else(|_| {
            unconfirmed.push(shard);
            context.machine.quarantine().list(shard)
        });
        all.extend(found.into_iter().map(|it| (shard, it)));
    }
    (all, unconfirmed)
}

/// The quarantined entities of this name: at least one. Unreadable entries of different shards may
/// share an index.
async fn find(context: &NodeContext, name: &EntityName) -> Result<Vec<Entity>, Reject> {
    let (all, unconfirmed) = gather(context).await;
    let found: Vec<_> = all
        .into_iter()
        .map(|(_, it)| it.entity)
        .filter(|it| name_of(context, it) == *name)
        .collect();
    let EntityName { kind, id, .. } = name;
    match unconfirmed.first() {
        _ if !found.is_empty() => Ok(found),
        None => Err(Reject::NotFound(format!("{kind} {id:?} is not quarantined"))),
        Some(shard) => Err(Reject::Unavailable(format!(
            "{kind} {id:?} is not known to be quarantined, but the leader of shard {shard} did not reply"
        ))),
    }
}

fn name_of(context: &NodeContext, entity: &Entity) -> EntityName {
    let (kind, namespace_id, id) = entity.named();
    let namespace =
        context.cluster.borrow().namespace_by_id(namespace_id).map(|found| found.name.clone());
    EntityName {
        kind: kind.to_owned(),
        namespace: namespace.unwrap_or_else(|_| namespace_id.to_string()),
        id,
    }
}

async fn retry<T, F: Future<Output = Result<T, Reject>>>(
    attempt: impl FnMut() -> F,
) -> Result<T, Reject> {
    let timed_out =
        |_| Reject::Unavailable("the shard's leader did not reply in time, please retry".into());
    timeout(SHARD_TIMEOUT, Retry::within(SHARD_TIMEOUT).run(attempt)).await.map_err(timed_out)?
}
