//! Bulk deletion of the contents of deleted namespaces.
//!
//! The leader of shard 0 has each shard delete the namespace's [`remains`], page by page. Once no
//! shard has any, it purges the namespace. No progress is stored, because what is deleted is not
//! found again.
//!
//! A namespace that was soft-deleted stays suspended meanwhile, so that its deletion has no effect
//! outside of it.

use std::{collections::BTreeMap, time::Duration};

use everlog_admission::Priority;
use everlog_api::backend::ListKind;
use everlog_common::metrics::Metrics;
use everlog_engine::{
    cluster::{Request, work::Work},
    deployment::request::DeploymentRequest,
    entity::{
        EntityRequest,
        remains::{self, Remains},
    },
    schedule::request::ScheduleRequest,
    standalone::request::StandaloneRequest,
    workflow::request::Request as WorkflowRequest,
};
use everlog_raft_store::Tables;
use everlog_state::{base::reject::Reject, semaphore::TicketMessage};
use everlog_types::id::{NamespaceId, ShardId};
use futures::{StreamExt as _, stream};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{
    batches::{self, CONCURRENCY_MAX},
    event_log, quarantine,
    visibility::{self, ListQuery},
};
use crate::drivers::{
    cluster::{self},
    context::NodeContext,
    lookup,
    rpc::{Handlers, rpcs},
    scan::CountingReader,
};

/// A purge that is noticed within this time has become due in the ordinary way.
const JUST_DUE: Duration = Duration::from_secs(60);
const PAGE_ENTITIES: usize = 500;
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause while there is nothing that can be deleted.
const CHECK_EVERY: Duration = Duration::from_secs(5);
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Deletes the next page of a namespace's remains in a shard.
#[derive(Debug, Serialize, Deserialize)]
struct PurgePage {
    shard: ShardId,
    namespace_id: NamespaceId,
    /// The row key after which the page begins.
    after: Vec<u8>,
}

#[derive(Debug, Serialize, Deserialize)]
struct PurgedPage {
    /// Includes what could not be deleted.
    found: u64,
    /// The key after which the next page begins, unless this was the last.
    next: Option<Vec<u8>>,
}

rpcs! { PurgePage => PurgedPage; }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, purge_page);
}

/// Empties and purges deleted namespaces, a page of each in turn, while this node is the leader of
/// shard 0.
pub async fn purge_namespaces(context: NodeContext, metrics: Metrics) {
    let Ok(group) = context.group(ShardId::METADATA) else { return };
    let mut leadership = group.leadership();
    let mut view = context.cluster.clone();
    let remaining: Gauge = metrics.add(
        "everlog_deleted_namespace_runs",
        "Runs that are left in deleted namespaces",
        Gauge::default(),
    );

    let mut purges = BTreeMap::<NamespaceId, Purge>::new();
    loop {
        let is_leader = leadership.borrow_and_update().is_me;
        let now = context.clock.time();
        let cluster = view.borrow_and_update().clone();
        purges.retain(|id, _| is_leader && cluster.purges.contains_key(id));

        let mut has_work = false;
        for (namespace_id, due) in
            cluster.purges.iter().filter(|(_, due)| is_leader && **due <= now)
        {
            // A delay must not end only because the clock has jumped past it.
            let is_skipped = *due > context.clock.certain_time() && now.since(*due) > JUST_DUE;
            if is_skipped && !purges.contains_key(namespace_id) {
                continue;
            }

            match purges.entry(namespace_id.clone()).or_default().step(&context, namespace_id).await
            {
                Ok(continues) => has_work |= continues,
                Err(reject) => {
                    tracing::debug!(%namespace_id, ?reject, "cannot purge a deleted namespace; will retry")
                }
            }
        }
        remaining.set(purges.values().map(|purge| purge.runs_left).sum());

        if !has_work {
            let delays =
                cluster.purges.values().filter(|due| **due > now).map(|due| due.since(now));
            let pause = delays.fold(CHECK_EVERY, Duration::min);
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return },
                changed = view.changed() => if changed.is_err() { return },
                () = sleep(pause) => {}
            }
        }
    }
}

/// The progress of emptying one namespace, in passes over the shards.
#[derive(Default)]
struct Purge {
    /// The number of shards that this pass has finished, and its position in the next.
    shards_done: usize,
    after: Vec<u8>,
    /// The entities that this pass has found, and that the previous one found.
    found: u64,
    found_before: Option<u64>,
    paused_until: Option<Instant>,
    runs_left: i64,
    reported_at: Option<Instant>,
}

impl Purge {
    /// Deletes one page, or the namespace itself once it is empty. Returns whether to continue at
    /// once.
    async fn step(
        &mut self,
        context: &NodeContext,
        namespace_id: &NamespaceId,
    ) -> Result<bool, Reject> {
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return Ok(false);
        }
        let Some(shard) = context.router.shards().nth(self.shards_done) else {
            return self.end_pass(context, namespace_id).await;
        };

        if self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
            let runs =
                visibility::count(context, &ListQuery::new(ListKind::Workflows, namespace_id, ""))
                    .await?;
            self.runs_left = runs.total;
            self.reported_at = Some(Instant::now());
            tracing::info!(
                namespace_id = namespace_id.as_str(),
                runs_left = self.runs_left,
                "emptying a deleted namespace"
            );
        }

        let namespace_id = namespace_id.clone();
        let request = PurgePage { shard, namespace_id, after: self.after.clone() };
        let page = context.rpc.call_leader_within(shard, request, PAGE_TIMEOUT).await?;

        // The next pass finds what could not be deleted now.
        self.found += page.found;
        self.shards_done += usize::from(page.next.is_none());
        self.after = page.next.unwrap_or_default();
        Ok(true)
    }

    async fn end_pass(
        &mut self,
        context: &NodeContext,
        namespace_id: &NamespaceId,
    ) -> Result<bool, Reject> {
        let found = std::mem::take(&mut self.found);
        let is_unchanged = self.found_before.replace(found) == Some(found);
        self.shards_done = 0;

        // One empty pass proves nothing: a deleted run may have started a child in a shard that the
        // pass had left.
        if is_unchanged && found == 0 {
            cluster::decide_as_leader(
                context,
                Request::PurgeNamespace { id: namespace_id.clone() },
            )
            .await?;
            tracing::info!(namespace_id = namespace_id.as_str(), "purged a deleted namespace");
            return Ok(false);
        }

        // A run stays until its messages are delivered, which another pass does not speed up.
        self.paused_until = is_unchanged.then(|| Instant::now() + CHECK_EVERY);
        Ok(!is_unchanged)
    }
}

async fn purge_page(
    context: NodeContext,
    PurgePage { shard, namespace_id, after }: PurgePage,
) -> Result<PurgedPage, Reject> {
    // Whether the namespace is suspended decides how its runs are deleted.
    cluster::refresh(&context).await?;

    let blocks = Vec::from_iter(context.slots().blocks(shard));
    let own = namespace_id.clone();
    let find = move |tables: &Tables| {
        remains::find(&CountingReader::new(tables), &blocks, &own, &after, PAGE_ENTITIES)
    };
    let page = lookup::on_leader(&context, shard, &namespace_id, find).await?;
    let next = page.get(PAGE_ENTITIES - 1).map(|(key, _)| key.clone());
    let mut found = page.len() as u64;

    // These reject every request, and may have no other row than that of their quarantine.
    for quarantined in context.machine.quarantine().list(shard) {
        if *quarantined.entity.namespace_id() == namespace_id {
            quarantine::remove(&context, shard, quarantined.entity).await?;
            found += 1;
        }
    }

    let deletions = page.into_iter().map(|(_, it)| delete(&context, shard, &namespace_id, it));
    if let Err(reject) = attempt_all(deletions.collect()).await {
        tracing::warn!(
            namespace_id = namespace_id.as_str(),
            ?reject,
            "cannot delete an entity of a deleted namespace; will retry"
        );
    }
    Ok(PurgedPage { found, next })
}

/// Succeeds if there is nothing to delete any more.
async fn delete(
    context: &NodeContext,
    shard: ShardId,
    namespace_id: &NamespaceId,
    remains: Remains,
) -> Result<(), Reject> {
    let is_suspended = context.cluster.borrow().suspended.contains(namespace_id);
    let request: EntityRequest = match remains {
        Remains::Run(run) if is_suspended => {
            (run.workflow, WorkflowRequest::Purge { run_id: run.run_id.to_string() }).into()
        }
        Remains::Run(run) => return batches::operate(context, &Work::deletion(run)).await,
        Remains::EventLog(block) => return event_log::expire_in(context, shard, block).await,
        Remains::ImportMark(mark) => return context.propose(shard, mark.encode()).await,
        // Its reset adopts it, or the leader's sweep discards it.
        Remains::Draft => return Ok(()),
        Remains::Schedule(key) => (key, ScheduleRequest::Purge).into(),
        Remains::Deployment(key) => (key, DeploymentRequest::Purge).into(),
        Remains::Standalone(run) => {
            (run.key(), StandaloneRequest::Delete { run_id: run.run.run_id.to_string() }).into()
        }
        Remains::Ticket(ticket) => {
            (ticket.semaphore.clone(), (TicketMessage::Release, ticket)).into()
        }
    };

    match context.admission.run(namespace_id, Priority::Background, context.call(request)).await {
        Ok(_) | Err(Reject::NotFound(_)) => Ok(()),
        Err(reject) => Err(reject),
    }
}

/// Runs all deletions, even if one fails, as that of a quarantined entity does. Returns the first
/// error.
pub(super) async fn attempt_all(
    deletions: Vec<impl Future<Output = Result<(), Reject>>>,
) -> Result<(), Reject> {
    stream::iter(deletions)
        .buffer_unordered(CONCURRENCY_MAX)
        .collect::<Vec<_>>()
        .await
        .into_iter()
        .collect()
}
