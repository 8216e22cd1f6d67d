//! The runs that wait for the archiver. Each has a row in its own shard, until it is released.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use everlog_admission::{Priority, Work};
use everlog_api::status::of_reject;
use everlog_engine::{
    cluster::Datasets, derived::unarchived::Unarchived, visibility::Row, workflow::request::Request,
};
use everlog_raft_store::Tables;
use everlog_runtime::drivers::{
    context::NodeContext,
    lookup,
    retry::Retry,
    rpc::{Handlers, Rpc, rpcs},
    scan::CountingReader,
};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::{RunKey, WorkflowKey},
};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::line;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The runs that one request releases. They share a log entry.
const RELEASED_RUNS_MAX: usize = 64;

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

/// Finishes the deletion of some runs of one shard. Idempotent.
#[derive(Debug, Serialize, Deserialize)]
struct EndArchivedDeletion {
    runs: Vec<RunKey>,
}

rpcs! {
    ReadUnarchived => Unarchived;
    EndArchival => ();
    EndArchivedDeletion => ();
}

pub(super) fn register(handlers: &mut Handlers, context: &NodeContext) {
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
        tell_runs(&context, runs, move |run_id| Request::EndArchival { run_id, datasets }).await
    });
    handlers.add(context, async |context, EndArchivedDeletion { runs }| {
        tell_runs(&context, runs, |run_id| Request::EndArchivedDeletion { run_id }).await
    });
}

async fn tell_runs(
    context: &NodeContext,
    runs: Vec<RunKey>,
    request: impl Fn(String) -> Request,
) -> Result<(), Reject> {
    let tell = |run: RunKey| context.call((run.workflow, request(run.run_id.to_string())));
    let replies = join_all(runs.into_iter().map(tell)).await;
    let mut errors = replies.into_iter().filter_map(Result::err);
    errors.find(|reject| !matches!(reject, Reject::NotFound(_))).map_or(Ok(()), Err)
}

/// The waiting runs of one namespace, read from all shards a batch at a time.
pub(super) struct Waiting<'a> {
    context: &'a NodeContext,
    namespace_id: &'a NamespaceId,
    /// The shards that have unread runs, each with its position.
    positions: BTreeMap<ShardId, Vec<u8>>,
}

pub(super) struct Batch {
    /// The runs to archive, by close time.
    pub closed: Vec<Row>,
    /// The runs to remove from the archive.
    pub deleted: Vec<Row>,
    /// The error of a shard that could not be read, and is left out from now on.
    pub outcome: Result<()>,
}

impl<'a> Waiting<'a> {
    pub(super) fn new(context: &'a NodeContext, namespace_id: &'a NamespaceId) -> Waiting<'a> {
        let positions = context.router.shards().map(|shard| (shard, Vec::new())).collect();
        Waiting { context, namespace_id, positions }
    }

    /// Reads up to about this many runs. `None` after the last batch.
    pub(super) async fn next(&mut self, runs_max: usize) -> Option<Batch> {
        if self.positions.is_empty() {
            return None;
        }

        let Waiting { context, namespace_id, .. } = *self;
        let runs_max = runs_max.div_ceil(context.router.shards().count());
        let read = async |(shard, after): (ShardId, Vec<u8>)| {
            let request = || ReadUnarchived {
                shard,
                namespace_id: namespace_id.clone(),
                after: after.clone(),
                runs_max,
            };
            (shard, call(|| context.rpc.call_leader(shard, request())).await)
        };

        let mut batch = Batch { closed: Vec::new(), deleted: Vec::new(), outcome: Ok(()) };
        let positions = std::mem::take(&mut self.positions);
        for (shard, page) in join_all(positions.into_iter().map(read)).await {
            match page {
                Ok(page) => {
                    batch.closed.extend(page.rows);
                    batch.deleted.extend(page.deleted);
                    self.positions.extend(page.next.map(|next| (shard, next)));
                }
                Err(error) => {
                    batch.outcome = Err(error.context(format!("cannot read shard {shard}")));
                }
            }
        }
        batch.closed.sort_by_key(line::close_time);
        Some(batch)
    }

    /// Lets runs expire, which these datasets have.
    pub(super) async fn end_archival(&self, runs: Vec<RunKey>, datasets: Datasets) -> Result<()> {
        self.release(runs, move |runs| EndArchival { runs, datasets }).await
    }

    /// Lets deleted runs go, which the archive no longer has.
    pub(super) async fn end_deletion(&self, runs: Vec<RunKey>) -> Result<()> {
        self.release(runs, |runs| EndArchivedDeletion { runs }).await
    }

    /// Each request waits for its turn, like other background work.
    async fn release<R: Rpc<Reply = ()>>(
        &self,
        runs: Vec<RunKey>,
        request: impl Fn(Vec<RunKey>) -> R + Sync,
    ) -> Result<()> {
        let Waiting { context, namespace_id, .. } = *self;
        let mut by_shard = BTreeMap::<ShardId, Vec<RunKey>>::new();
        for run in runs {
            let shard = context.router.shard_of_slot(run.workflow.slot());
            by_shard.entry(shard).or_default().push(run);
        }

        let release_in = async |(shard, runs): (ShardId, Vec<RunKey>)| {
            for runs in runs.chunks(RELEASED_RUNS_MAX) {
                let seats = context.admission.admit(Work::new(namespace_id, Priority::Background));
                let released = call(|| context.rpc.call_leader(shard, request(runs.to_vec())));
                let released = seats.await.hold(released).await;
                released.with_context(|| format!("cannot release the runs of shard {shard}"))?;
            }
            Ok(())
        };
        join_all(by_shard.into_iter().map(release_in)).await.into_iter().collect()
    }
}

/// Calls the leader of a shard, and outlasts its election.
async fn call<T, F: Future<Output = Result<T, Reject>>>(attempt: impl FnMut() -> F) -> Result<T> {
    let reply = timeout(CALL_TIMEOUT, Retry::LEADER_CHANGE.including_overload().run(attempt)).await;
    reply.context("its leader did not reply")?.map_err(error_of)
}

pub(super) fn error_of(reject: Reject) -> anyhow::Error {
    anyhow!("{}", of_reject(reject).message())
}

pub(super) fn key_of(row: &Row) -> RunKey {
    WorkflowKey::new(&row.namespace_id, &row.workflow_id).run(&row.run_id)
}
