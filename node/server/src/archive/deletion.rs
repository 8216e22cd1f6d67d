//! Deletions from the archive. They run on the node of the namespace's archiver.

use std::{io, sync::Arc};

use everlog_engine::{
    cluster::{Dataset, Namespace, Ownership},
    visibility::Row,
};
use everlog_raft_store::threads::spawn_blocking;
use everlog_runtime::drivers::rpc::Handlers;
use everlog_state::base::reject::Reject;
use everlog_types::{key::RunKey, time::Time};

use super::{
    line,
    removal::Removal,
    stores::{Archives, DeleteArchived, Location, unavailable},
    waiting::error_of,
};

pub(super) fn register(handlers: &mut Handlers, archives: &Arc<Archives>) {
    handlers
        .add(archives, async |archives, DeleteArchived(run)| delete_expired(&archives, run).await);
}

/// Removes runs that were deleted on request from both datasets.
pub(super) async fn delete_stored(
    archives: &Archives,
    namespace: &Namespace,
    rows: Arc<[Row]>,
) -> Result<(), Reject> {
    let ownership = archives.context.cluster.borrow().ownership.clone();
    for dataset in Dataset::ALL.into_iter().filter(|it| namespace.archival_uri(*it).is_some()) {
        let (rows, ownership) = (rows.clone(), ownership.clone());
        let removed = remove(archives, namespace, dataset, move |location| {
            let mut removal = Removal::new(&location.files, dataset);
            for row in rows.iter() {
                removal.add(row);
                if Time(row.start_time) <= ownership.epoch {
                    let closed = Time(row.start_time)..=Time::NEVER;
                    removal.look_up((&row.workflow_id, &row.run_id), closed, None)?;
                }
            }
            removal.finish()
        });

        match removed.await {
            // Disabling archival is the way out of a store that is gone for good.
            Err(Removing::Unowned(why)) if !namespace.archives(dataset) => tracing::warn!(
                namespace = namespace.name,
                "deleted workflows may remain in an archive that is disabled: {:#}",
                error_of(why)
            ),
            removed => removed.map_err(Removing::into_reject)?,
        }
    }
    Ok(())
}

/// Removes the list's lines of the earlier closes of runs that have closed again after a restore, so
/// that each is listed once. Their earlier histories stay. It blocks.
pub(super) fn unlist_earlier_closes(
    visibility: &Location,
    rows: &[&Row],
    ownership: &Ownership,
) -> io::Result<()> {
    let mut removal = Removal::new(&visibility.files, Dataset::Visibility);
    for row in rows {
        if Time(row.start_time) <= ownership.epoch
            && line::close_time(row) > ownership.restored_from
        {
            let closed = Time(row.start_time)..=Time::NEVER;
            removal.look_up((&row.workflow_id, &row.run_id), closed, Some(row))?;
        }
    }

    let _removing = visibility.open.removing.lock();
    removal.finish()
}

/// Returns whether the archive had the run.
async fn delete_expired(archives: &Archives, run: RunKey) -> Result<bool, Reject> {
    let cluster = archives.context.cluster.borrow().clone();
    let namespace = cluster.namespace_by_id(&run.workflow.namespace_id)?;

    // The history goes last, since its index tells in which objects the list has the run.
    let mut closed = None;
    let steps = [(Dataset::History, false), (Dataset::Visibility, true), (Dataset::History, true)];
    for (dataset, is_removed) in steps {
        if namespace.archival_uri(dataset).is_none() {
            continue;
        }

        let (run, range) = (run.clone(), closed.clone().unwrap_or(Time(0)..=Time::NEVER));
        let found = remove(archives, namespace, dataset, move |location| {
            let mut removal = Removal::new(&location.files, dataset);
            let found = removal.look_up((&run.workflow.workflow_id, &run.run_id), range, None)?;
            if is_removed {
                removal.finish()?;
            }
            Ok(found)
        });
        closed = found.await.map_err(Removing::into_reject)?.or(closed);
    }
    Ok(closed.is_some())
}

/// The stage at which a removal has failed.
enum Removing {
    /// The store is not allowed, does not respond, or is not this cluster's.
    Unowned(Reject),
    Failed(Reject),
}

impl Removing {
    fn into_reject(self) -> Reject {
        let (Removing::Unowned(reject) | Removing::Failed(reject)) = self;
        reject
    }
}

/// Runs a removal on a thread. It stops if the archiver moves to another node, where another could
/// rewrite the same object.
async fn remove<T: Send + 'static>(
    archives: &Archives,
    namespace: &Namespace,
    dataset: Dataset,
    work: impl FnOnce(&Location) -> io::Result<T> + Send + 'static,
) -> Result<T, Removing> {
    let location = archives.locate_for_archiver(namespace, dataset).map_err(Removing::Unowned)?;
    let permit = location.open.batches.clone().acquire_owned().await;
    let removing = spawn_blocking(move || {
        let _permit = permit;
        location.own().map_err(|error| Removing::Unowned(unavailable(error)))?;

        let _removing = location.open.removing.lock();
        // A store that has vanished meanwhile looks like one without the runs.
        let removed = work(&location).and_then(|done| location.own().map(|()| done));
        removed.map_err(|error| Removing::Failed(unavailable(error)))
    });
    removing.await.map_err(|ended| Removing::Failed(Reject::Internal(ended.to_string())))?
}
