//! Bulk deletion: of listed workflows, and of the contents of deleted namespaces.
//!
//! The leader of shard 0 lists what a deleted namespace still contains and deletes it, page by page. Once all lists are
//! empty it purges the namespace. No progress is stored, because deleted entities no longer appear in the lists.

use std::{collections::BTreeMap, time::Duration};

use everlog_api::backend::ListKind;
use everlog_engine::{
    base::{key::WorkflowKey, reject::Reject},
    cluster::{Request, work::Work},
    entity::EntityRequest,
    schedule::{self, ScheduleKey, request::ScheduleRequest},
    standalone::{self, Kind, StandaloneKey, request::StandaloneRequest},
    visibility::{ALL_DIVISIONS, Part, Row},
};
use everlog_proto::api::common::v1::WorkflowExecution;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{
    batches::{self, CONCURRENCY_MAX, OPERATION_TIMEOUT},
    visibility::{self, ListQuery},
};
use crate::runtime::{
    cluster::{self, CLUSTER_SHARD},
    context::NodeContext,
    rpc::{Handlers, rpcs},
};

const PAGE_ENTITIES: usize = 100;
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// The pause after a full page.
const PAGE_PAUSE: Duration = Duration::from_millis(10);

/// Deletes an entity other than a workflow. Succeeds if it does not exist.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum DeleteEntity {
    Schedule(ScheduleKey),
    Standalone { key: StandaloneKey, run_id: String },
}

rpcs! { DeleteEntity => (); }

impl DeleteEntity {
    fn of_row(list: ListKind, namespace_id: &str, row: &Row) -> Option<DeleteEntity> {
        let standalone = |kind, id: &str, run_id| {
            Some(DeleteEntity::Standalone { key: StandaloneKey::new(kind, namespace_id, id), run_id })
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
            DeleteEntity::Standalone { key, run_id } => (key, StandaloneRequest::Delete { run_id }).into(),
        }
    }
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, delete: DeleteEntity| match context.call(delete).await {
        Ok(_) | Err(Reject::NotFound(_)) => Ok(()),
        Err(reject) => Err(reject),
    });
}

/// Empties and purges deleted namespaces, while this node is the leader of shard 0.
pub async fn purge_namespaces(context: NodeContext) {
    let Ok(group) = context.group(CLUSTER_SHARD) else { return };
    let (mut leadership, mut view) = (group.leadership(), context.cluster.clone());
    let mut last_pages = BTreeMap::new();
    loop {
        let (is_leader, now) = (leadership.borrow_and_update().is_me, context.clock.time());
        let cluster = view.borrow_and_update().clone();
        let (mut pause, before) = (CHECK_EVERY, std::mem::take(&mut last_pages));
        for (namespace_id, _) in cluster.purges.iter().filter(|(_, due)| is_leader && **due <= now) {
            match purge(&context, namespace_id).await {
                Ok(full_pages) => {
                    // A run stays listed until its messages are delivered, so the same page may return for long.
                    if !full_pages.is_empty() && before.get(namespace_id) != Some(&full_pages) {
                        pause = PAGE_PAUSE;
                    }
                    last_pages.insert(namespace_id.clone(), full_pages);
                }
                Err(reject) => {
                    tracing::debug!(%namespace_id, ?reject, "cannot purge a deleted namespace; will retry")
                }
            }
        }
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            changed = view.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}

/// Deletes one page of each kind of entity, or the namespace itself if it is empty. Returns the runs of the full
/// pages.
async fn purge(context: &NodeContext, namespace_id: &str) -> Result<Vec<WorkflowExecution>, Reject> {
    let (mut is_empty, mut full_pages) = (true, Vec::new());
    for list in [ListKind::Schedules, ListKind::Activities, ListKind::Operations, ListKind::Workflows] {
        // By default a list omits the workflows that have a namespace division.
        let query =
            ListQuery::new(list, namespace_id, if list == ListKind::Workflows { ALL_DIVISIONS } else { "" });
        let page = visibility::list(context, &query, Vec::new(), PAGE_ENTITIES).await?;
        // A scan that timed out may have found nothing although there is more.
        is_empty &= page.rows.is_empty() && page.read_to.is_none();
        if page.rows.len() >= PAGE_ENTITIES {
            full_pages.extend(rows(&page).iter().filter_map(|row| row.info().execution));
        }
        if list == ListKind::Workflows {
            delete_runs(context, namespace_id, &page).await?;
        }
        for entity in rows(&page).iter().filter_map(|row| DeleteEntity::of_row(list, namespace_id, row)) {
            delete(context, entity).await?;
        }
    }
    if is_empty {
        cluster::decide_as_leader(context, Request::PurgeNamespace { id: namespace_id.to_owned() }).await?;
    }
    Ok(full_pages)
}

/// Deletes the workflow runs of a page.
pub async fn delete_runs(context: &NodeContext, namespace_id: &str, page: &Part) -> Result<(), Reject> {
    let executions = rows(page).into_iter().filter_map(|row| row.info().execution);
    let deletions: Vec<Work> = executions
        .map(|it| Work::deletion(WorkflowKey::new(namespace_id, &it.workflow_id).run(&it.run_id)))
        .collect();
    let delete = |work| async move { batches::operate(context, &work).await };
    stream::iter(deletions).map(Ok).try_for_each_concurrent(CONCURRENCY_MAX, delete).await
}

async fn delete(context: &NodeContext, entity: DeleteEntity) -> Result<(), Reject> {
    let shard = context.router.shard_of_slot(EntityRequest::from(entity.clone()).entity().slot());
    let deleted = timeout(OPERATION_TIMEOUT, context.rpc.call_leader(shard, entity)).await;
    deleted.unwrap_or_else(|_| Err(batches::timed_out()))
}

fn rows(page: &Part) -> Vec<Row> {
    page.rows.iter().filter_map(|found| Row::decode(&found.row).ok()).collect()
}
