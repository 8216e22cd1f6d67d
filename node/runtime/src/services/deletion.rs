//! Bulk deletion of the contents of deleted namespaces.
//!
//! The leader of shard 0 lists what a deleted namespace still contains and deletes it, page by
//! page. Once all lists are empty it purges the namespace. No progress is stored, because deleted
//! entities no longer appear in the lists.

use std::{collections::BTreeMap, time::Duration};

use everlog_admission::Priority;
use everlog_api::backend::ListKind;
use everlog_common::metrics::Metrics;
use everlog_engine::{
    cluster::{Request, work::Work},
    entity::EntityRequest,
    schedule::{self, ScheduleKey, request::ScheduleRequest},
    standalone::{self, Kind, StandaloneKey, request::StandaloneRequest},
    visibility::{ALL_DIVISIONS, Part, Row},
};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{NamespaceId, ShardId},
    key::{RunKey, WorkflowKey},
};
use futures::{StreamExt as _, stream};
use prometheus_client::metrics::gauge::Gauge;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::{
    batches::{self, CONCURRENCY_MAX, OPERATION_TIMEOUT},
    visibility::{self, ListQuery},
};
use crate::drivers::{
    cluster::{self},
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

/// A purge that is noticed within this time has become due in the ordinary way.
const JUST_DUE: Duration = Duration::from_secs(60);
const PAGE_ENTITIES: usize = 500;
/// Schedules go first, because they start workflows.
const LISTS: [ListKind; 4] =
    [ListKind::Schedules, ListKind::Activities, ListKind::Operations, ListKind::Workflows];
/// The pause while there is nothing that can be deleted.
const CHECK_EVERY: Duration = Duration::from_secs(5);
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Deletes an entity other than a workflow. Succeeds if it does not exist.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum DeleteEntity {
    Schedule(ScheduleKey),
    Standalone { key: StandaloneKey, run_id: String },
}

rpcs! { DeleteEntity => (); }

impl DeleteEntity {
    fn of_row(list: ListKind, namespace_id: &NamespaceId, row: &Row) -> Option<DeleteEntity> {
        let standalone = |kind, id: &str, run_id| {
            Some(DeleteEntity::Standalone {
                key: StandaloneKey::new(kind, namespace_id, id),
                run_id,
            })
        };
        match list {
            ListKind::Workflows => None,
            ListKind::Schedules => Some(DeleteEntity::Schedule(ScheduleKey::new(
                namespace_id,
                &schedule::list::entry(row).schedule_id,
            ))),
            ListKind::Activities => {
                let entry = standalone::list::activity_entry(row);
                standalone(Kind::Activity, &entry.activity_id, entry.run_id)
            }
            ListKind::Operations => {
                let entry = standalone::list::operation_entry(row);
                standalone(Kind::Operation, &entry.operation_id, entry.run_id)
            }
        }
    }
}

impl From<DeleteEntity> for EntityRequest {
    fn from(delete: DeleteEntity) -> EntityRequest {
        match delete {
            DeleteEntity::Schedule(key) => (key, ScheduleRequest::Delete).into(),
            DeleteEntity::Standalone { key, run_id } => {
                (key, StandaloneRequest::Delete { run_id }).into()
            }
        }
    }
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, delete: DeleteEntity| match context.call(delete).await {
        Ok(_) | Err(Reject::NotFound(_)) => Ok(()),
        Err(reject) => Err(reject),
    });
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

/// The progress of emptying one namespace, in passes over its lists.
#[derive(Default)]
struct Purge {
    /// The index in [`LISTS`], and the sort key after which it continues.
    list: usize,
    after: Vec<u8>,
    /// The entities that this pass has found, and that the previous one found.
    found: usize,
    found_before: usize,
    paused_until: Option<Instant>,
    runs_left: i64,
    reported_at: Option<Instant>,
}

impl Purge {
    /// Deletes one page, or the namespace itself after an empty pass. Returns whether to continue
    /// at once.
    async fn step(
        &mut self,
        context: &NodeContext,
        namespace_id: &NamespaceId,
    ) -> Result<bool, Reject> {
        if self.paused_until.is_some_and(|until| Instant::now() < until) {
            return Ok(false);
        }
        let Some(&list) = LISTS.get(self.list) else {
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

        // By default a list omits the workflows that have a namespace division.
        let query = ListQuery::new(
            list,
            namespace_id,
            if list == ListKind::Workflows { ALL_DIVISIONS } else { "" },
        );
        let page = visibility::list(context, &query, self.after.clone(), PAGE_ENTITIES).await?;

        // The next pass finds what cannot be deleted now.
        self.found += page.rows.len();
        if page.read_to.is_none() {
            self.list += 1;
        }
        self.after = page.read_to.clone().unwrap_or_default();

        let deleted = if list == ListKind::Workflows {
            delete_runs(context, namespace_id, &page).await
        } else {
            let entities = rows(&page)
                .into_iter()
                .filter_map(|row| DeleteEntity::of_row(list, namespace_id, &row));
            let in_turn = |entity| {
                context.admission.run(namespace_id, Priority::Background, delete(context, entity))
            };
            attempt_all(entities.map(in_turn).collect()).await
        };
        if let Err(reject) = deleted {
            tracing::warn!(
                namespace_id = namespace_id.as_str(),
                ?reject,
                "cannot delete an entity of a deleted namespace; will retry"
            );
        }
        Ok(true)
    }

    async fn end_pass(
        &mut self,
        context: &NodeContext,
        namespace_id: &NamespaceId,
    ) -> Result<bool, Reject> {
        let found = std::mem::take(&mut self.found);
        self.list = 0;
        if found == 0 {
            cluster::decide_as_leader(
                context,
                Request::PurgeNamespace { id: namespace_id.clone() },
            )
            .await?;
            tracing::info!(namespace_id = namespace_id.as_str(), "purged a deleted namespace");
            return Ok(false);
        }

        // A run stays listed until its messages are delivered, which another pass does not speed
        // up.
        let is_stuck = std::mem::replace(&mut self.found_before, found) == found;
        self.paused_until = is_stuck.then(|| Instant::now() + CHECK_EVERY);
        Ok(!is_stuck)
    }
}

/// The workflow runs of a page.
pub(super) fn runs(namespace_id: &NamespaceId, page: &Part) -> impl Iterator<Item = RunKey> {
    let key = |row: Row| WorkflowKey::new(namespace_id, &row.workflow_id).run(&row.run_id);
    rows(page).into_iter().map(key)
}

async fn delete_runs(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    page: &Part,
) -> Result<(), Reject> {
    let deletions = runs(namespace_id, page).map(Work::deletion);
    let delete = |work| async move { batches::operate(context, &work).await };
    attempt_all(deletions.map(delete).collect()).await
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

async fn delete(context: &NodeContext, entity: DeleteEntity) -> Result<(), Reject> {
    let shard = context.router.shard_of_slot(EntityRequest::from(entity.clone()).entity().slot());
    let deleted = timeout(OPERATION_TIMEOUT, context.rpc.call_leader(shard, entity)).await;
    deleted.unwrap_or_else(|_| Err(batches::timed_out()))
}

fn rows(page: &Part) -> Vec<Row> {
    page.rows.iter().filter_map(|found| Row::decode(&found.row).ok()).collect()
}
