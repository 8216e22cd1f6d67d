//! The event log of a namespace: enabling it, reading it, and enforcing its retention.
//!
//! Each block of slots has a log of its own. A read gathers a page from every shard's leader and
//! merges them.

use std::time::Duration;

use everlog_engine::{
    cluster::custom_attributes,
    entity::event_log::{
        EventLogCommand,
        read::{Page, Query, heads},
    },
    visibility::Filter,
};
use everlog_raft_store::Tables;
use everlog_state::base::reject::Reject;
use everlog_types::id::{BlockId, NamespaceId, ShardId};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::audit;
use crate::drivers::{
    cluster,
    context::NodeContext,
    lookup,
    readers::Class,
    retry::Retry,
    rpc::{Handlers, Rpc, rpcs},
    scan::CountingReader,
};

const EXPIRE_EVERY: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
struct ReadEventLog {
    shard: ShardId,
    query: Query,
}

#[derive(Debug, Serialize, Deserialize)]
struct SetEventRetention {
    shard: ShardId,
    namespace_id: NamespaceId,
    retention: Duration,
}

rpcs! {
    ReadEventLog => Page;
    SetEventRetention => ();
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, read_shard);
    handlers.add(context, async |context, SetEventRetention { shard, namespace_id, retention }| {
        context.propose(shard, EventLogCommand::Retain { namespace_id, retention }.encode()).await
    });
}

/// Sets the retention in all shards; zero disables the log. Not atomic: after an error, some shards
/// may have it.
pub async fn retain(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    retention: Duration,
) -> Result<(), Reject> {
    audit::record(context, "UpdateEventLog", format!("retention {retention:?}")).await;
    let request =
        |shard| SetEventRetention { shard, namespace_id: namespace_id.clone(), retention };
    broadcast(context, request).await.map(drop)
}

pub async fn read(context: &NodeContext, query: &Query) -> Result<Page, Reject> {
    let mut page = query
        .merge(broadcast(context, |shard| ReadEventLog { shard, query: query.clone() }).await?)?;
    let keys =
        query.body_rows(&page).into_iter().map(|(block, key)| (block.first_slot(), key)).collect();
    let bodies = lookup::rows(context, &query.namespace_id, keys).await?;
    query.add_bodies(&mut page, bodies)?;
    Ok(page)
}

async fn broadcast<R: Rpc>(
    context: &NodeContext,
    request: impl Fn(ShardId) -> R,
) -> Result<Vec<R::Reply>, Reject> {
    let request = &request;
    let call =
        |shard| Retry::LEADER_CHANGE.run(move || context.rpc.call_leader(shard, request(shard)));
    try_join_all(context.router.shards().map(call)).await
}

async fn read_shard(
    context: NodeContext,
    ReadEventLog { shard, query }: ReadEventLog,
) -> Result<Page, Reject> {
    let cluster = context.cluster.borrow().clone();
    let attributes = cluster.namespace_by_id(&query.namespace_id).map(|it| custom_attributes(it));
    let filter = Filter::parse(&query.filter, &attributes.unwrap_or_default())?;

    let blocks: Vec<_> = context.slots().blocks(shard).collect();
    let shards = context.router.shards().count();
    let namespace_id = query.namespace_id.clone();
    let read =
        move |tables: &Tables| query.read(&CountingReader::new(tables), &blocks, shards, &filter);
    lookup::on_leader(&context, shard, &namespace_id, read).await?
}

async fn in_tables<T: Send + 'static>(
    context: &NodeContext,
    read: impl FnOnce(&CountingReader<'_>) -> T + Send + 'static,
) -> Result<T, Reject> {
    context
        .readers
        .run(Class::Scan, NamespaceId::none(), |tables, _| read(&CountingReader::new(tables)))
        .await
}

/// Periodically deletes expired events from the shards led by this node.
pub async fn expire(context: NodeContext) {
    loop {
        tokio::time::sleep(EXPIRE_EVERY).await;
        for shard in context.router.shards() {
            for block in context.slots().blocks(shard) {
                if let Err(reject) = expire_in(&context, shard, block).await {
                    tracing::warn!(
                        shard = shard.get(),
                        ?reject,
                        "cannot delete expired events; will retry"
                    );
                }
            }
        }
    }
}

/// Deletes the expired events of a block, and the whole logs of deleted namespaces.
pub(super) async fn expire_in(
    context: &NodeContext,
    shard: ShardId,
    block: BlockId,
) -> Result<(), Reject> {
    let mut has_more = true;
    while has_more && context.router.is_leader(shard) {
        has_more = false;
        for head in
            in_tables(context, move |tables| heads(tables, block)).await?.map_err(internal)?
        {
            let namespace_id = head.namespace_id.clone();
            let is_deleted = is_deleted(context, &namespace_id).await?;
            if !is_deleted && context.cluster.borrow().suspended.contains(&namespace_id) {
                continue;
            }

            let now = context.clock.certain_time();
            let command = if is_deleted && head.is_on() {
                Some(EventLogCommand::Retain { namespace_id, retention: Duration::ZERO })
            } else {
                let expired = in_tables(context, move |tables| head.expired(tables, block, now));
                let purge = is_deleted.then_some(EventLogCommand::Purge { namespace_id, block });
                expired.await?.map_err(internal)?.or(purge)
            };

            if let Some(command) = command {
                // A log in use continues only after a full page. Under load its rows keep expiring,
                // which would starve the next block.
                has_more |= is_deleted || command.is_full();
                context.propose(shard, command.encode()).await?;
            }
        }
    }
    Ok(())
}

async fn is_deleted(context: &NodeContext, namespace_id: &NamespaceId) -> Result<bool, Reject> {
    let exists =
        || context.cluster.borrow().namespace_by_id(namespace_id).is_ok_and(|it| !it.is_deleted());
    if !exists() {
        // It may have just been created.
        cluster::refresh(context).await?;
    }
    Ok(!exists())
}

fn internal(error: impl ToString) -> Reject {
    Reject::Internal(error.to_string())
}
