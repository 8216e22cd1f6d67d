//! The archiver of a namespace. It runs on the leader of the shard to which the namespace hashes.
//!
//! It keeps no state: a run that is waiting has a row in its own shard, until the archiver reports
//! that the run is durable. A *round* reads these rows from all shards, a batch at a time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use everlog_admission::{Priority, Work};
use everlog_api::{
    backend::{HistoryRead, Order},
    status::of_reject,
};
use everlog_common::metrics::{
    Metrics,
    limited::{LimitedFamily, Value},
};
use everlog_engine::{
    cluster::{Dataset, Datasets, Namespace},
    derived::unarchived::Unarchived,
    visibility::Row,
    workflow::request::Request,
};
use everlog_raft_store::{
    Tables,
    threads::{block_on, spawn_blocking},
};
use everlog_runtime::drivers::{
    cluster,
    context::NodeContext,
    history, lookup,
    retry::Retry,
    rpc::{Handlers, rpcs},
    scan::CountingReader,
};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::{RunKey, WorkflowKey},
};
use everlog_util::backoff::Backoff;
use futures::{
    StreamExt as _,
    future::join_all,
    stream::{self, BoxStream},
};
use parking_lot::Mutex;
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use serde::{Deserialize, Serialize};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    batch::{self, Histories},
    line,
    stores::Archives,
};

const TICK: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(TICK, Duration::from_secs(60));
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const BATCH_RUNS: usize = 8_192;
/// The runs that one request marks as archived. They share a log entry.
const MARKED_RUNS_MAX: usize = 64;
/// The runs whose first page is read ahead, and the sizes of that page and of later ones.
const READ_AHEAD_RUNS: usize = 16;
const FIRST_PAGE_BYTES: usize = 256 << 10;
const PAGE_BYTES: usize = 2 << 20;
const PAGE_ROWS: usize = 4_096;

/// Requests the runs of a shard that are waiting.
#[derive(Debug, Serialize, Deserialize)]
struct ReadUnarchived {
    shard: ShardId,
    namespace_id: NamespaceId,
    after: Vec<u8>,
    runs_max: usize,
}

/// Lets some runs of one shard expire. Idempotent.
#[derive(Debug, Serialize, Deserialize)]
struct EndArchival {
    runs: Vec<RunKey>,
    datasets: Datasets,
}

rpcs! {
    ReadUnarchived => Unarchived;
    EndArchival => ();
}

pub(crate) fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(
        context,
        async |context, ReadUnarchived { shard, namespace_id, after, runs_max }| {
            let blocks: Vec<_> = context.slots().blocks(shard).collect();
            let charged = namespace_id.clone();
            let read = move |tables: &Tables| {
                Unarchived::read(
                    &CountingReader::new(tables),
                    &blocks,
                    &namespace_id,
                    &after,
                    runs_max,
                )
            };
            lookup::on_leader(&context, shard, &charged, read).await
        },
    );

    handlers.add(context, async |context, EndArchival { runs, datasets }| {
        let end = |run: RunKey| {
            let request = Request::EndArchival { run_id: run.run_id.to_string(), datasets };
            context.call((run.workflow, request))
        };
        let replies = join_all(runs.into_iter().map(end)).await;
        let mut errors = replies.into_iter().filter_map(Result::err);
        errors.find(|reject| !matches!(reject, Reject::NotFound(_))).map_or(Ok(()), Err)
    });
}

/// The start of the first round that has not archived all that was waiting.
type BehindSince = Arc<Mutex<Option<Instant>>>;

/// Runs the archivers that belong on this node. Runs forever.
pub(crate) async fn supervise(archives: Arc<Archives>, metrics: Metrics) {
    let delays = metrics.add(
        "everlog_archival_delay_seconds",
        "Time for which a namespace's archiver has been failing or catching up, on the node that runs it",
        LimitedFamily::<Gauge>::default(),
    );
    let archived = metrics.add(
        "everlog_archived_runs",
        "Runs that this node has archived",
        <Counter>::default(),
    );

    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<NamespaceId, BehindSince>::new();
    loop {
        sleep(TICK).await;
        while let Some(ended) = tasks.try_join_next() {
            running.remove(&ended.unwrap_or_else(|error: tokio::task::JoinError| {
                std::panic::resume_unwind(error.into_panic())
            }));
        }

        let cluster = archives.context.cluster.borrow().clone();
        let own: Vec<_> =
            cluster.namespaces.values().filter(|it| is_own(&archives.context, it)).collect();
        for namespace in &own {
            running.entry(namespace.id.clone()).or_insert_with(|| {
                let archiver = Archiver {
                    archives: archives.clone(),
                    namespace_id: namespace.id.clone(),
                    archived: archived.clone(),
                    behind_since: BehindSince::default(),
                };
                let behind_since = archiver.behind_since.clone();
                tasks.spawn(archiver.run());
                behind_since
            });
        }

        delays.replace(|delays| {
            for namespace in &own {
                let since = *running[&namespace.id].lock();
                let seconds = since.map_or(0, |since| since.elapsed().as_secs() as i64);
                delays.with(&namespace.name, &[("namespace", Value::Namespace)], |it| {
                    it.set(seconds)
                });
            }
        });
    }
}

/// Whether this node runs the archiver of a namespace. One that has disabled archival still needs
/// it, for the runs that were waiting then.
fn is_own(context: &NodeContext, namespace: &Namespace) -> bool {
    Dataset::ALL.into_iter().any(|dataset| namespace.archival_uri(dataset).is_some())
        && !namespace.is_suspended()
        && !namespace.is_deleted()
        && context.router.is_leader(context.router.shard_of(&namespace.id, ""))
}

struct Archiver {
    archives: Arc<Archives>,
    namespace_id: NamespaceId,
    archived: Counter,
    behind_since: BehindSince,
}

impl Archiver {
    /// Returns the namespace's id once its archiver no longer belongs on this node.
    async fn run(self) -> NamespaceId {
        let mut ended: Option<Instant> = None;
        let mut backoff = BACKOFF;
        let mut retry_after = None;
        while let Some(namespace) = self.namespace() {
            let delay = self.archives.context.dynamic.api(&namespace.name).archival_delay;
            if ended.is_none_or(|ended| ended.elapsed() >= retry_after.unwrap_or(delay)) {
                self.behind_since.lock().get_or_insert_with(Instant::now);
                match self.round().await {
                    Ok(()) => {
                        *self.behind_since.lock() = None;
                        backoff.reset();
                        retry_after = None;
                    }
                    Err(error) => {
                        tracing::error!(
                            namespace = namespace.name,
                            "cannot archive closed workflows, so they do not expire; will retry: {error:#}"
                        );
                        retry_after = Some(backoff.next_delay());
                    }
                }
                ended = Some(Instant::now());
            }
            sleep(TICK).await;
        }
        self.namespace_id
    }

    fn namespace(&self) -> Option<Arc<Namespace>> {
        let context = &self.archives.context;
        let namespace = context.cluster.borrow().namespaces.get(&self.namespace_id).cloned();
        namespace.filter(|namespace| is_own(context, namespace))
    }

    /// Archives what is waiting. A shard or a run that cannot be read holds up no other, and fails
    /// the round at its end.
    async fn round(&self) -> Result<()> {
        let context = &self.archives.context;
        let mut positions: BTreeMap<_, _> =
            context.router.shards().map(|it| (it, Vec::new())).collect();
        let mut outcome = Ok(());

        while !positions.is_empty() {
            let (rows, read) = self.read_batch(&mut positions).await;
            outcome = outcome.and(read);
            if rows.is_empty() {
                continue;
            }

            // With stale metadata, these runs could be taken for those of a disabled archive.
            cluster::refresh(context).await.map_err(error_of)?;
            let Some(namespace) = self.namespace() else { break };
            let (runs, written) = self.write_batch(&namespace, rows).await?;
            outcome = outcome.and(written).and(self.end(runs, namespace.archived_datasets()).await);
        }
        outcome
    }

    /// Reads the next runs of each shard, and advances its position or removes it.
    async fn read_batch(
        &self,
        positions: &mut BTreeMap<ShardId, Vec<u8>>,
    ) -> (Vec<Row>, Result<()>) {
        let context = &self.archives.context;
        let runs_max = BATCH_RUNS.div_ceil(context.router.shards().count());
        let read = async |(shard, after): (ShardId, Vec<u8>)| {
            let namespace_id = &self.namespace_id;
            let request = || ReadUnarchived {
                shard,
                namespace_id: namespace_id.clone(),
                after: after.clone(),
                runs_max,
            };
            (shard, call(|| context.rpc.call_leader(shard, request())).await)
        };

        let mut rows = Vec::new();
        let mut outcome = Ok(());
        for (shard, page) in join_all(std::mem::take(positions).into_iter().map(read)).await {
            match page {
                Ok(page) => {
                    rows.extend(page.rows);
                    positions.extend(page.next.map(|next| (shard, next)));
                }
                Err(error) => outcome = Err(error.context(format!("cannot read shard {shard}"))),
            }
        }
        rows.sort_by_key(line::close_time);
        (rows, outcome)
    }

    /// Returns the runs that may expire, and the error of one that could not be read. Fails if a
    /// store does.
    async fn write_batch(
        &self,
        namespace: &Namespace,
        rows: Vec<Row>,
    ) -> Result<(Vec<RunKey>, Result<()>)> {
        let locate = |dataset| {
            let location =
                namespace.archives(dataset).then(|| self.archives.locate(namespace, dataset));
            location.transpose().map_err(error_of)
        };
        let locations = [locate(Dataset::History)?, locate(Dataset::Visibility)?];
        let _permit = match locations.iter().flatten().next() {
            Some(location) => Some(location.batches.clone().acquire_owned().await?),
            None => None,
        };

        let context = self.archives.context.clone();
        let write = move || {
            let files = locations.each_ref().map(|it| it.as_ref().map(|it| &it.files));
            let mut histories = StoredHistories::new(&context, &rows);
            let is_complete = batch::write(&rows, &mut histories, files, context.clock.time())?;

            let complete = rows.iter().zip(is_complete).filter(|(_, is_complete)| *is_complete);
            Ok((complete.map(|(row, _)| key_of(row)).collect(), histories.outcome))
        };
        spawn_blocking(write).await?
    }

    /// Lets runs expire. Each request waits for its turn, like other background work.
    async fn end(&self, runs: Vec<RunKey>, datasets: Datasets) -> Result<()> {
        let context = &self.archives.context;
        let mut by_shard = BTreeMap::<ShardId, Vec<RunKey>>::new();
        for run in runs {
            by_shard
                .entry(context.router.shard_of_slot(run.workflow.slot()))
                .or_default()
                .push(run);
        }

        let end_in_shard = async |(shard, runs): (ShardId, Vec<RunKey>)| {
            for runs in runs.chunks(MARKED_RUNS_MAX) {
                let request = || EndArchival { runs: runs.to_vec(), datasets };
                let seats =
                    context.admission.admit(Work::new(&self.namespace_id, Priority::Background));
                let ended =
                    seats.await.hold(call(|| context.rpc.call_leader(shard, request()))).await;
                ended.with_context(|| {
                    format!("cannot mark the runs of shard {shard} as archived")
                })?;
                if datasets != Datasets::NONE {
                    self.archived.inc_by(runs.len() as u64);
                }
            }
            Ok(())
        };
        join_all(by_shard.into_iter().map(end_in_shard)).await.into_iter().collect()
    }
}

/// Calls the leader of a shard, and outlasts its election.
async fn call<T, F: Future<Output = Result<T, Reject>>>(attempt: impl FnMut() -> F) -> Result<T> {
    let reply = timeout(CALL_TIMEOUT, Retry::LEADER_CHANGE.including_overload().run(attempt)).await;
    reply.context("its leader did not reply")?.map_err(error_of)
}

fn error_of(reject: Reject) -> anyhow::Error {
    anyhow!("{}", of_reject(reject).message())
}

fn key_of(row: &Row) -> RunKey {
    WorkflowKey::new(&row.namespace_id, &row.workflow_id).run(&row.run_id)
}

/// Reads histories from this node's replicas, or else from the leaders.
struct StoredHistories<'a> {
    context: &'a NodeContext,
    /// The first page of each run, in order. Most runs have no other.
    first_pages: BoxStream<'a, Result<Vec<u8>, Reject>>,
    outcome: Result<()>,
}

impl<'a> StoredHistories<'a> {
    fn new(context: &'a NodeContext, rows: &'a [Row]) -> StoredHistories<'a> {
        let read = move |at: usize| read_page(context, &rows[at], 1);
        let first_pages = stream::iter(0..rows.len()).map(read).buffered(READ_AHEAD_RUNS).boxed();
        StoredHistories { context, first_pages, outcome: Ok(()) }
    }
}

impl Histories for StoredHistories<'_> {
    fn page(&mut self, row: &Row, from: i64) -> Option<Vec<u8>> {
        let page = if from == 1 {
            block_on(self.first_pages.next()).expect("each run has a first page")
        } else {
            block_on(read_page(self.context, row, from))
        };

        match page {
            Ok(events) => return Some(events),
            // The run was deleted meanwhile.
            Err(Reject::NotFound(_)) => {}
            Err(reject) => {
                let run = format!("cannot read workflow {:?}, run {}", row.workflow_id, row.run_id);
                self.outcome = Err(error_of(reject).context(run));
            }
        }
        None
    }
}

async fn read_page(context: &NodeContext, row: &Row, from: i64) -> Result<Vec<u8>, Reject> {
    let read = HistoryRead {
        from,
        to: row.closed.unwrap_or_default().history_length,
        order: Order::Forward,
        rows_max: PAGE_ROWS,
        bytes_max: if from == 1 { FIRST_PAGE_BYTES } else { PAGE_BYTES },
        is_urgent: false,
    };
    Ok(history::read(context, &key_of(row), read).await?.concat())
}
