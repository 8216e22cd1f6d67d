//! Visibility: lists and counts over all shards, by scatter-gather.
//!
//! The coordinator groups the shards by leader and sends one request to each node. There, every
//! shard passes a read barrier and scans a limited number of its own rows. The coordinator merges
//! the results and repeats until the page is full, and a cancelled call stops at the next row. A
//! query is parsed once on the coordinator, and once per request on other nodes.
//!
//! The API has reserved the memory of the coordinator's page. Each scan reserves its own, because
//! the requests of all nodes meet at a leader.
//!
//! Visibility rows are written in the same apply as the history, and a shard reads each round
//! from one snapshot. So a list has every acknowledged write, and every run that matches
//! throughout.

mod memos;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
    time::Duration,
};

use everlog_api::{
    backend::{LIST_BYTES_MAX, ListKind, ListPage},
    status::NO_LEADER,
};
use everlog_common::{memory::MemoryPool, metrics::Metrics};
use everlog_engine::{
    cluster::{Cluster, custom_attributes},
    schedule,
    standalone::{self, Kind as StandaloneKind},
    visibility::{
        Counts, ExecutionKind, Filter, PageToken, Part, Purpose, QUEUED_TASK, Row, Search,
        SearchError, Stored, merge,
    },
    wait::queued::{self, WithQueuedTasks},
};
use everlog_raft_store::threads::spawn_blocking;
use everlog_state::{base::reject::Reject, task::Offer};
use everlog_types::{
    id::{BlockId, NamespaceId, NodeId, ShardId},
    time::Time,
};
use futures::{TryStreamExt as _, future::try_join_all, stream::FuturesUnordered};
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::drivers::{
    context::NodeContext,
    metrics::namespace_label,
    readers::Class,
    retry::Retry,
    rpc::{Handlers, Rpc, rpcs},
    scan::CountingReader,
};

/// Maximum number of rows that a shard reads in one round. The scan continues if the caller still
/// waits. Among the ties of an `ORDER BY` with several fields, the call gets `INVALID_ARGUMENT`
/// instead.
const READS_MAX: usize = 16 * 1024;
/// Matches that a shard reads beyond its share of a page, so that one round nearly always fills it.
const SHARD_SLACK_ROWS: usize = 8;
/// The memory of the scans on one node, which suffices for an ordinary query on all shards at once.
/// Further scans wait, and a larger one runs alone.
const SCANS_BYTES_MAX: usize = 96 << 20;
/// After this time a list returns a short page, with a token to continue.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_RETRY: Retry = Retry::within(Duration::from_secs(4));
const OPEN_WORKFLOWS_EVERY: Duration = Duration::from_secs(15);

/// A visibility query. It is parsed on first use, and clones share the result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ListQuery {
    kind: ListKind,
    namespace_id: NamespaceId,
    text: String,
    purpose: Purpose,
    /// The origin of relative times, the same on every shard and page. Without it they are
    /// rejected.
    now: Option<Time>,
    #[serde(skip)]
    filter: Arc<OnceLock<Result<Filter, Reject>>>,
}

impl ListQuery {
    /// A query for acting on all matches: `ORDER BY`, `LIMIT`, `GROUP BY` and relative times are
    /// rejected.
    pub fn new(kind: ListKind, namespace_id: &NamespaceId, text: &str) -> ListQuery {
        let namespace_id = namespace_id.clone();
        let text = text.to_owned();
        ListQuery {
            kind,
            namespace_id,
            text,
            purpose: Purpose::Match,
            now: None,
            filter: Arc::default(),
        }
    }

    /// Allows relative times, counted from `now`, and the clauses of `purpose`.
    pub fn with(self, purpose: Purpose, now: Time) -> ListQuery {
        ListQuery { purpose, now: Some(now), filter: Arc::default(), ..self }
    }

    #[cfg(test)]
    pub fn text(&self) -> &str {
        &self.text
    }

    fn filter(&self, context: &NodeContext) -> Result<&Filter, Reject> {
        let parsed = self.filter.get_or_init(|| {
            let cluster = context.cluster.borrow().clone();
            self.parse(&cluster)
        });
        parsed.as_ref().map_err(Reject::clone)
    }

    fn parse(&self, cluster: &Cluster) -> Result<Filter, Reject> {
        let attributes =
            cluster.namespace_by_id(&self.namespace_id).map(|it| custom_attributes(it));
        let attributes = attributes.unwrap_or_default();
        let ListQuery { purpose, now, .. } = *self;

        let kind = match self.kind {
            ListKind::Workflows => ExecutionKind::Workflows,
            ListKind::Schedules => {
                return Filter::parse_for_schedules(purpose, &self.text, &attributes, now);
            }
            ListKind::Activities => ExecutionKind::Activities,
            ListKind::Operations => ExecutionKind::Operations,
        };
        Ok(Filter::parse_for(purpose, kind, &self.text, &attributes, now)?)
    }

    /// Key prefixes to scan for a list without an index. `None` for workflows, which have indexes.
    fn prefixes(&self, blocks: &[BlockId]) -> Option<Vec<Vec<u8>>> {
        let standalone =
            |block, kind| standalone::list::list_start(block, kind, &self.namespace_id);
        let prefix = |&block| match self.kind {
            ListKind::Workflows => None,
            ListKind::Schedules => Some(schedule::list::list_start(block, &self.namespace_id)),
            ListKind::Activities => Some(standalone(block, StandaloneKind::Activity)),
            ListKind::Operations => Some(standalone(block, StandaloneKind::Operation)),
        };
        blocks.iter().map(prefix).collect()
    }
}

/// For each shard, the position up to and including which it has been read. Empty at the start.
type Cursors = BTreeMap<ShardId, Vec<u8>>;

/// Requests the first `limit` matches of some shards, merged.
#[derive(Debug, Serialize, Deserialize)]
struct ListShards {
    query: ListQuery,
    cursors: Cursors,
    limit: usize,
    /// Maximum matches that one shard reads.
    shard_limit: usize,
}

/// Counts the matches of some shards. The reply has a cursor for each shard that has not been read
/// to its end.
#[derive(Debug, Serialize, Deserialize)]
struct CountShards {
    query: ListQuery,
    cursors: Cursors,
}

rpcs! {
    ListShards => Part;
    CountShards => (Counts, Cursors);
}

pub fn register(handlers: &mut Handlers, context: &NodeContext, metrics: &Metrics) {
    memos::register(handlers, context);
    let memory = Arc::new(MemoryPool::new(SCANS_BYTES_MAX));
    let scanner = Scanner { context: context.clone(), metrics: metrics.clone(), memory };
    handlers.add(&scanner, async |scanner, ListShards { query, cursors, limit, shard_limit }| {
        let parts = scanner.scan(query, cursors, move |search, tables, prefixes| match prefixes {
            None => search.list(tables, shard_limit),
            Some(prefixes) => search.list_at(tables, prefixes, shard_limit),
        });
        Ok(merge(parts.map_ok(|(_, part)| part).try_collect().await?, limit))
    });

    handlers.add(&scanner, async |scanner, CountShards { query, cursors }| {
        let mut parts = scanner.scan(query, cursors, |search, tables, prefixes| match prefixes {
            None => search.count(tables),
            Some(prefixes) => search.count_at(tables, prefixes),
        });
        let mut counts = Counts::default();
        let mut unfinished = Cursors::new();
        while let Some((shard, (part, read_to))) = parts.try_next().await? {
            counts.merge(&part)?;
            unfinished.extend(read_to.map(|cursor| (shard, cursor)));
        }
        Ok((counts, unfinished))
    });
}

/// Lists one page for the API.
pub async fn page(
    context: &NodeContext,
    query: ListQuery,
    page_size: usize,
    token: &[u8],
) -> Result<ListPage, Reject> {
    let token = PageToken::decode(token)?.unwrap_or_else(|| PageToken::first(context.clock.time()));
    let query = query.with(Purpose::List, token.now);
    let filter = query.filter(context)?;
    let limit = token.rows_max(filter, page_size);
    if limit == 0 {
        return Ok(ListPage::default());
    }

    let mut listed = list(context, &query, token.after.clone(), limit).await?;
    let rows: Result<Vec<_>, _> =
        listed.rows.iter().map(|it| Row::decode(&it.row).map(|row| (row, it.bytes()))).collect();
    let rows = rows.map_err(|error| Reject::Internal(error.to_string()))?;

    let (mut rows, consumed) = memos::add(context, query.kind, rows).await?;
    // A run that closes between two rounds is found in both.
    let mut seen = BTreeSet::new();
    rows.retain(|row| seen.insert((row.workflow_id.clone(), row.run_id.clone())));

    if consumed < listed.rows.len() {
        listed = merge(vec![listed], consumed);
    }
    let next_page_token =
        token.next(filter, page_size, &listed).map(|next| next.encode()).unwrap_or_default();
    Ok(ListPage { rows, next_page_token })
}

/// Lists up to `limit` matches after the sort key `after`, in order. Returns fewer if they reach
/// [`LIST_BYTES_MAX`], or are so sparse that the scan times out; [`Part::read_to`] is `None` only
/// at the end of the list.
pub async fn list(
    context: &NodeContext,
    query: &ListQuery,
    mut after: Vec<u8>,
    mut limit: usize,
) -> Result<Part, Reject> {
    query.filter(context)?;
    // Runs are spread evenly, so each shard reads a little more than its share.
    let shares = context.shards.len();
    let mut shard_limit = limit / shares + limit / shares / 2 + SHARD_SLACK_ROWS;
    let deadline = Instant::now() + LIST_TIMEOUT;
    let mut listed = Part::default();
    let mut bytes_left = LIST_BYTES_MAX;

    loop {
        let cursors = context.router.shards().map(|shard| (shard, after.clone())).collect();
        shard_limit = shard_limit.min(limit);
        let parts = scatter(context, &cursors, |cursors| ListShards {
            query: query.clone(),
            cursors,
            limit,
            shard_limit,
        });
        let part = merge(parts.await?, limit).fit(bytes_left);

        shard_limit = limit;
        limit -= part.rows.len();
        bytes_left = bytes_left.saturating_sub(part.bytes());
        listed.rows.extend(part.rows);
        listed.read_to = part.read_to;
        match &listed.read_to {
            Some(read_to) if limit > 0 && bytes_left > 0 && Instant::now() < deadline => {
                after.clone_from(read_to)
            }
            _ => return Ok(listed),
        }
    }
}

/// Counts all matches.
pub async fn count(context: &NodeContext, query: &ListQuery) -> Result<Counts, Reject> {
    query.filter(context)?;
    let mut cursors: Cursors = context.router.shards().map(|shard| (shard, Vec::new())).collect();
    let mut counts = Counts::default();
    while !cursors.is_empty() {
        let parts =
            scatter(context, &cursors, |cursors| CountShards { query: query.clone(), cursors })
                .await?;
        cursors.clear();
        for (part, unfinished) in parts {
            counts.merge(&part)?;
            cursors.extend(unfinished);
        }
    }
    Ok(counts)
}

/// Sends each leader one request for its shards. Reads are idempotent, so a leader change repeats
/// the round.
async fn scatter<R: Rpc>(
    context: &NodeContext,
    cursors: &Cursors,
    request: impl Fn(Cursors) -> R,
) -> Result<Vec<R::Reply>, Reject> {
    let round = || async {
        let mut by_leader = BTreeMap::<NodeId, Cursors>::new();
        for (&shard, cursor) in cursors {
            by_leader.entry(context.rpc.leader(shard)?).or_default().insert(shard, cursor.clone());
        }
        try_join_all(
            by_leader.into_iter().map(|(node, cursors)| context.rpc.call(node, request(cursors))),
        )
        .await
    };
    LEADER_RETRY.run(round).await
}

#[derive(Clone)]
struct Scanner {
    context: NodeContext,
    metrics: Metrics,
    memory: Arc<MemoryPool>,
}

impl Scanner {
    /// Runs `read` on each of the shards in parallel, on blocking threads. Yields an error unless
    /// this node leads all of them.
    fn scan<T, F>(
        &self,
        query: ListQuery,
        cursors: Cursors,
        read: F,
    ) -> FuturesUnordered<impl Future<Output = Result<(ShardId, T), Reject>> + use<T, F>>
    where
        T: Send + 'static,
        F: Fn(Search<'_>, &dyn Stored, Option<Vec<Vec<u8>>>) -> Result<T, SearchError>,
        F: Copy + Send + 'static,
    {
        let query = Arc::new(query);
        let scan = |(shard, after)| self.clone().scan_shard(query.clone(), shard, after, read);
        cursors.into_iter().map(scan).collect()
    }

    async fn scan_shard<T, F>(
        self,
        query: Arc<ListQuery>,
        shard: ShardId,
        after: Vec<u8>,
        read: F,
    ) -> Result<(ShardId, T), Reject>
    where
        T: Send + 'static,
        F: Fn(Search<'_>, &dyn Stored, Option<Vec<Vec<u8>>>) -> Result<T, SearchError>,
        F: Send + 'static,
    {
        let no_leader = || Reject::Unavailable(NO_LEADER.into());
        let context = self.context.clone();
        let group = context.group(shard)?;
        group.read_index().await.map_err(|_| no_leader())?;

        let namespace_id = query.namespace_id.clone();
        let blocks: Vec<BlockId> = context.slots().blocks(shard).collect();
        let bytes = Search::memory_bytes(&query.text, blocks.len(), part_bytes_max(&context));
        let memory = self.memory.reserve(&namespace_id, bytes).await;

        let found = context.readers.run(Class::Scan, &namespace_id, move |tables, caller| {
            // The thread holds it, even if the caller leaves.
            let _memory = memory;
            let Scanner { context, metrics, .. } = &self;
            let tables = tables.isolated(shard.group());
            let tables = CountingReader::new(&tables).until_gone(caller);
            let queue_of =
                |offer: &Offer| queued::queue_of(&context.machine.deployments().read(), offer);
            let with_tasks = WithQueuedTasks { stored: &tables, queue_of: &queue_of };
            let stored: &dyn Stored =
                if query.text.contains(QUEUED_TASK) { &with_tasks } else { &tables };

            let search = search(context, &query, &blocks, &after)?;
            let found = read(search, stored, query.prefixes(&blocks));
            metrics.list_rows_read(tables.rows_read());
            Ok::<_, Reject>(found?)
        });
        let found = found.await?;
        // This node's replica may have been removed during the scan.
        if group.has_rows() { Ok((shard, found?)) } else { Err(no_leader()) }
    }
}

fn search<'a>(
    context: &NodeContext,
    query: &'a ListQuery,
    blocks: &'a [BlockId],
    after: &'a [u8],
) -> Result<Search<'a>, Reject> {
    let namespace_id = &query.namespace_id;
    let filter = query.filter(context)?;
    let reads_max = filter.scale_reads(READS_MAX);
    Ok(Search {
        namespace_id,
        filter,
        blocks,
        after,
        reads_max,
        bytes_max: part_bytes_max(context),
    })
}

/// The share of each shard in the size of a page.
fn part_bytes_max(context: &NodeContext) -> usize {
    LIST_BYTES_MAX / context.shards.len()
}

/// Periodically updates `everlog_open_workflows` for the shards led by this node. Reads counters,
/// not workflows.
pub async fn report_open_workflows(context: NodeContext, metrics: Metrics) {
    let gauges = Family::<[(&str, String); 1], Gauge>::default();
    let gauges = metrics.add("everlog_open_workflows", "Running workflows", gauges);
    loop {
        tokio::time::sleep(OPEN_WORKFLOWS_EVERY).await;
        let cluster = context.cluster.borrow().clone();
        let context = context.clone();
        let counts = spawn_blocking(move || {
            let blocks = context.led_blocks();
            let open = |id: &NamespaceId| {
                let query = ListQuery::new(ListKind::Workflows, id, "ExecutionStatus = 'Running'");
                let counted = search(&context, &query, &blocks, &[])
                    .ok()?
                    .count(&CountingReader::new(&context.tables));
                Some(([namespace_label(&cluster, id)], counted.ok()?.0.total))
            };
            cluster.namespaces.keys().filter_map(open).collect::<Vec<_>>()
        });
        let counts = match counts.await {
            Ok(counts) => counts,
            Err(error) => {
                tracing::warn!(%error, "cannot count the open workflows");
                continue;
            }
        };

        gauges.clear();
        for (labels, open) in counts {
            gauges.get_or_create(&labels).inc_by(open);
        }
    }
}
