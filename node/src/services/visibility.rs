//! Lists and counts over all shards.
//!
//! Each shard's leader confirms that it leads and reads its own rows, a bounded number at a time; whoever was
//! asked merges, and asks again if that was not enough. A caller that goes away is therefore read for no
//! longer than one piece. A row is written in the same apply as the history, so a list sees every write that
//! was acknowledged before it.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use everlog_engine::{
    base::{key::SLOTS_PER_BLOCK, reject::Reject, time::Time},
    schedule,
    standalone::{self, Kind as StandaloneKind},
    visibility::{Counts, Filter, Part, Purpose, Rows, Search, SearchError, Stored, Subject, merge},
    workflow::list,
};
use everlog_raft_store::Tables;
use serde::{Deserialize, Serialize};

use crate::runtime::{
    context::NodeContext,
    rpc::{self, NodeMessage, NodeReply, misfit},
};
use everlog_api::status::NO_LEADER;

/// Rows that one shard reads at once for a list or a count.
const READS_MAX: usize = 16 * 1024;
/// A list that has found less than a page by then is handed out as it is, to be gone on with.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a list waits for the leader of a shard, and how often it looks.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
const LEADER_PAUSE: Duration = Duration::from_millis(50);

/// What one shard is asked for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListQuery {
    pub namespace_id: String,
    pub query: String,
    /// Rows up to and including this sort key were read before.
    pub after: Vec<u8>,
    pub most: usize,
    pub listed: Listed,
    pub purpose: Purpose,
    /// Relative times count from this moment, on every shard and page.
    pub now: Option<Time>,
}

impl ListQuery {
    /// All rows that match, from the beginning.
    pub fn new(listed: Listed, namespace_id: &str, query: &str) -> ListQuery {
        ListQuery {
            namespace_id: namespace_id.to_owned(),
            query: query.to_owned(),
            after: Vec::new(),
            most: usize::MAX,
            listed,
            purpose: Purpose::Match,
            now: None,
        }
    }
}

/// What a list is of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listed {
    Workflows,
    Schedules,
    Activities,
    Operations,
}

/// Tables as lists read them, counting what they read.
pub struct Counted<'a> {
    tables: &'a Tables,
    reads: Cell<u64>,
}

impl Counted<'_> {
    pub fn new(tables: &Tables) -> Counted<'_> {
        Counted { tables, reads: Cell::new(0) }
    }
}

impl Stored for Counted<'_> {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.reads.set(self.reads.get() + 1);
        self.tables.get(key).map(|value| value.to_bytes().to_vec())
    }

    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Rows<'_> {
        let mut scan = self.tables.scan(from, to);
        let mut known = 0;
        Box::new(std::iter::from_fn(move || {
            let row = scan.next();
            self.reads.set(self.reads.get() + scan.rows_read() - known);
            known = scan.rows_read();
            row.map(|(key, value)| (key, value.to_bytes().to_vec()))
        }))
    }
}

/// The first rows of a shard that pass the filter, in list order.
pub async fn of_shard(context: &NodeContext, shard: u16, query: &ListQuery) -> Result<Part, Reject> {
    let (most, listed) = (query.most, query.listed);
    in_shard(context, shard, query, move |search, tables| match starts(&search, listed) {
        None => search.list(tables, most),
        Some(starts) => search.list_at(tables, starts, most),
    })
    .await
}

/// How many rows of a shard pass the filter, and up to where they were counted if there are more.
pub async fn count_of_shard(
    context: &NodeContext,
    shard: u16,
    query: &ListQuery,
) -> Result<(Counts, Option<Vec<u8>>), Reject> {
    let listed = query.listed;
    in_shard(context, shard, query, move |search, tables| match starts(&search, listed) {
        None => search.count(tables),
        Some(starts) => search.count_at(tables, starts),
    })
    .await
}

/// The open workflows of a namespace in the shards that this node takes itself to lead. It reads tallies, and blocks.
pub fn open_here(context: &NodeContext, namespace_id: &str) -> Option<i64> {
    let query = ListQuery::new(Listed::Workflows, namespace_id, "ExecutionStatus = 'Running'");
    let slots = context
        .router
        .shards()
        .filter(|shard| context.router.leads(*shard))
        .flat_map(|shard| context.register.slots(shard));
    let blocks: Vec<u16> = slots.copied().step_by(usize::from(SLOTS_PER_BLOCK)).collect();
    let filter = parse(context, &query).ok()?;
    let search = Search {
        namespace_id,
        filter: &filter,
        blocks: &blocks,
        after: &[],
        reads_max: READS_MAX,
        row_of_state: list::row_of_state,
    };
    Some(search.count(&Counted { tables: &context.tables, reads: Cell::new(0) }).ok()?.0.total)
}

/// Behind what the rows of a list lie that has no index.
fn starts(search: &Search<'_>, listed: Listed) -> Option<Vec<Vec<u8>>> {
    let namespace_id = search.namespace_id;
    let start = |block: &u16| match listed {
        Listed::Workflows => None,
        Listed::Schedules => Some(schedule::rows::list_start(*block, namespace_id)),
        Listed::Activities => {
            Some(standalone::rows::list_start(*block, StandaloneKind::Activity, namespace_id))
        }
        Listed::Operations => {
            Some(standalone::rows::list_start(*block, StandaloneKind::Operation, namespace_id))
        }
    };
    search.blocks.iter().map(start).collect()
}

/// Reads rows of a shard, once its leader is known to lead, where it is no harm to wait for the disk.
async fn in_shard<T: Send + 'static>(
    context: &NodeContext,
    shard: u16,
    query: &ListQuery,
    read: impl FnOnce(Search<'_>, &Counted<'_>) -> Result<T, SearchError> + Send + 'static,
) -> Result<T, Reject> {
    let group = context.groups.get(u64::from(shard)).map_err(|_| no_leader())?;
    group.read_index().await.map_err(|_| no_leader())?;
    let filter = parse(context, query)?;
    let slots = context.cluster.borrow().slots.clone();
    let blocks: Vec<u16> = slots.slots_of(shard).step_by(usize::from(SLOTS_PER_BLOCK)).collect();
    let (tables, metrics, query) = (context.tables.clone(), context.metrics.clone(), query.clone());
    let read = tokio::task::spawn_blocking(move || {
        let tables = Counted { tables: &tables, reads: Cell::new(0) };
        let search = Search {
            namespace_id: &query.namespace_id,
            filter: &filter,
            blocks: &blocks,
            after: &query.after,
            reads_max: READS_MAX,
            row_of_state: list::row_of_state,
        };
        let outcome = read(search, &tables);
        metrics.list_rows_read(tables.reads.get());
        outcome
    });
    let read = read.await.map_err(|error| Reject::Internal(error.to_string()))?;
    if group.is_observer() {
        // The shard has left this node meanwhile.
        return Err(no_leader());
    }
    Ok(read?)
}

/// The first rows of all shards, in list order: as many as are wanted, unless there are no more of them or
/// they are hard to find.
pub async fn of_cluster(context: &NodeContext, mut query: ListQuery) -> Result<Part, Reject> {
    parse(context, &query)?;
    let until = Instant::now() + LIST_TIMEOUT;
    let mut listed = Part::default();
    loop {
        let now = &query;
        let asked = shards(context).into_iter().map(|shard| patiently(move || ask(context, shard, now)));
        let part = merge(futures::future::try_join_all(asked).await?, query.most);
        query.most -= part.rows.len();
        listed.rows.extend(part.rows);
        listed.read_to = part.read_to;
        match &listed.read_to {
            Some(read_to) if query.most > 0 && Instant::now() < until => query.after.clone_from(read_to),
            _ => return Ok(listed),
        }
    }
}

/// How many rows of all shards pass the filter.
pub async fn count_of_cluster(context: &NodeContext, query: ListQuery) -> Result<Counts, Reject> {
    parse(context, &query)?;
    let counted = shards(context).into_iter().map(|shard| {
        let mut query = query.clone();
        async move {
            let mut counts = Counts::default();
            loop {
                let (part, read_to) = patiently(|| ask_count(context, shard, &query)).await?;
                counts.merge(&part)?;
                match read_to {
                    Some(read_to) => query.after = read_to,
                    None => return Ok::<_, Reject>(counts),
                }
            }
        }
    });
    let mut counts = Counts::default();
    for part in futures::future::try_join_all(counted).await? {
        counts.merge(&part)?;
    }
    Ok(counts)
}

/// Asks again while a shard's leader is being replaced: reading changes nothing.
pub async fn patiently<T, Asked: Future<Output = Result<T, Reject>>>(
    ask: impl Fn() -> Asked,
) -> Result<T, Reject> {
    let until = Instant::now() + LEADER_TIMEOUT;
    loop {
        match ask().await {
            Err(Reject::Unavailable(_)) if Instant::now() < until => tokio::time::sleep(LEADER_PAUSE).await,
            answer => return answer,
        }
    }
}

async fn ask(context: &NodeContext, shard: u16, query: &ListQuery) -> Result<Part, Reject> {
    match rpc::send(context, shard, NodeMessage::List { shard, query: query.clone() }).await? {
        NodeReply::Rows(part) => Ok(part),
        _ => Err(misfit()),
    }
}

async fn ask_count(
    context: &NodeContext,
    shard: u16,
    query: &ListQuery,
) -> Result<(Counts, Option<Vec<u8>>), Reject> {
    match rpc::send(context, shard, NodeMessage::Count { shard, query: query.clone() }).await? {
        NodeReply::Counted { counts, read_to } => Ok((counts, read_to)),
        _ => Err(misfit()),
    }
}

fn shards(context: &NodeContext) -> Vec<u16> {
    context.cluster.borrow().slots.shards()
}

pub fn parse(context: &NodeContext, query: &ListQuery) -> Result<Filter, Reject> {
    let cluster = context.cluster.borrow().clone();
    let attributes = cluster
        .namespace_by_id(&query.namespace_id)
        .map(|namespace| namespace.custom_attributes())
        .unwrap_or_default();
    let ListQuery { purpose, now, .. } = *query;
    let entity = match query.listed {
        Listed::Workflows => Subject::Workflows,
        Listed::Schedules => return Filter::parse_for_schedules(purpose, &query.query, &attributes, now),
        Listed::Activities => Subject::Activities,
        Listed::Operations => Subject::Operations,
    };
    Ok(Filter::parse_for(purpose, entity, &query.query, &attributes, now)?)
}

fn no_leader() -> Reject {
    Reject::Unavailable(NO_LEADER.into())
}
