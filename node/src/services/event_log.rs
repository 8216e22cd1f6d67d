//! Event logs over all shards: their switch, their pages and their retention.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_engine::{
    base::reject::Reject,
    entity::event_log::{
        Head, Order,
        read::{Page, Query, heads},
    },
    visibility::Filter,
};
use everlog_raft_store::Tables;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

use crate::{
    runtime::{
        barrier, cluster,
        context::NodeContext,
        rpc::{self, NodeMessage, NodeReply, misfit},
    },
    services::{
        audit,
        visibility::{Counted, patiently},
    },
};

const EXPIRE_EVERY: Duration = Duration::from_secs(30);

/// For the leader of a shard.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum EventLogRequest {
    Read(Query),
    Retain { namespace_id: String, retention: Duration },
}

/// Whether any namespace may have its log on in a shard. Without one, an apply looks for no head.
#[derive(Default)]
pub struct InUse(Mutex<Option<bool>>);

impl InUse {
    pub fn get(&self, tables: &Tables, mut blocks: impl Iterator<Item = u16>) -> bool {
        let is_on =
            |block| heads(&Counted::new(tables), block).map_or(true, |all| all.iter().any(Head::is_on));
        *self.lock().get_or_insert_with(|| blocks.any(is_on))
    }

    /// None: the rows have to tell.
    pub fn set(&self, is_in_use: Option<bool>) {
        *self.lock() = is_in_use;
    }

    fn lock(&self) -> MutexGuard<'_, Option<bool>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sets the retention in all shards. After an error some may have it.
pub async fn retain(context: &NodeContext, namespace_id: &str, retention: Duration) -> Result<(), Reject> {
    audit::note(context, "UpdateEventLog", format!("retention {retention:?}")).await;
    let request = EventLogRequest::Retain { namespace_id: namespace_id.to_owned(), retention };
    of_all_shards(context, &request).await.map(drop)
}

pub async fn read(context: &NodeContext, query: &Query) -> Result<Page, Reject> {
    let replies = of_all_shards(context, &EventLogRequest::Read(query.clone())).await?;
    let parts = replies.into_iter().map(|reply| match reply {
        NodeReply::Events(part) => Ok(part),
        _ => Err(misfit()),
    });
    query.merge(parts.collect::<Result<_, _>>()?)
}

async fn of_all_shards(context: &NodeContext, request: &EventLogRequest) -> Result<Vec<NodeReply>, Reject> {
    let ask = |shard| rpc::send(context, shard, NodeMessage::EventLog { shard, request: request.clone() });
    try_join_all(context.router.shards().map(|shard| patiently(move || ask(shard)))).await
}

/// Answers as the leader of a shard.
pub async fn answer(
    context: &NodeContext,
    shard: u16,
    request: EventLogRequest,
) -> Result<NodeReply, Reject> {
    let query = match request {
        EventLogRequest::Read(query) => query,
        EventLogRequest::Retain { namespace_id, retention } => {
            context.propose(shard, Order::Retain { namespace_id, retention }.encode()).await?;
            return Ok(NodeReply::Done);
        }
    };
    barrier::committed_here(context, shard).await?;
    let cluster = context.cluster.borrow().clone();
    let attributes = cluster.namespace_by_id(&query.namespace_id).map(|it| it.custom_attributes());
    let filter = Filter::parse(&query.filter, &attributes.unwrap_or_default())?;
    let (blocks, shards): (Vec<_>, _) =
        (context.register.blocks(shard).collect(), context.router.shards().len());
    let part = in_tables(context, move |tables| query.read(tables, &blocks, shards, &filter)).await;
    if context.group(shard)?.is_observer() {
        return Err(Reject::Unavailable("the shard has left this node, please retry".into()));
    }
    Ok(NodeReply::Events(part??))
}

async fn in_tables<T: Send + 'static>(
    context: &NodeContext,
    read: impl FnOnce(&Counted<'_>) -> T + Send + 'static,
) -> Result<T, Reject> {
    let tables = context.tables.clone();
    tokio::task::spawn_blocking(move || read(&Counted::new(&tables))).await.map_err(internal)
}

/// Removes old events of the shards that this node leads, for ever.
pub async fn expire(context: NodeContext) {
    loop {
        tokio::time::sleep(EXPIRE_EVERY).await;
        for shard in context.router.shards() {
            for block in context.register.blocks(shard) {
                if let Err(reject) = expire_in(&context, shard, block).await {
                    tracing::warn!(shard, ?reject, "old events stay for now");
                }
            }
        }
    }
}

async fn expire_in(context: &NodeContext, shard: u16, block: u16) -> Result<(), Reject> {
    let mut goes_on = true;
    while std::mem::take(&mut goes_on) && context.router.leads(shard) && context.clock.is_certain() {
        for head in in_tables(context, move |tables| heads(tables, block)).await?.map_err(internal)? {
            let now = context.clock.time();
            let order = if head.is_on() && is_deleted(context, &head.namespace_id).await? {
                Some(Order::Retain { namespace_id: head.namespace_id, retention: Duration::ZERO })
            } else {
                in_tables(context, move |tables| head.expired(tables, block, now)).await?.map_err(internal)?
            };
            if let Some(order) = order {
                // Under load some rows always expire meanwhile, and the next block has to have its turn.
                goes_on |= order.is_full();
                context.propose(shard, order.encode()).await?;
            }
        }
    }
    Ok(())
}

async fn is_deleted(context: &NodeContext, namespace_id: &str) -> Result<bool, Reject> {
    let is_there = || context.cluster.borrow().namespace_by_id(namespace_id).is_ok_and(|it| !it.is_deleted());
    if !is_there() {
        // It may be new.
        cluster::refresh(context).await?;
    }
    Ok(!is_there())
}

fn internal(error: impl ToString) -> Reject {
    Reject::Internal(error.to_string())
}
