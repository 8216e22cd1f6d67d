//! Deletions from the archive. They run on the node of the namespace's archiver.

use std::{
    io::{self, ErrorKind},
    slice,
    sync::Arc,
};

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
};

pub(super) fn register(handlers: &mut Handlers, archives: &Arc<Archives>) {
    handlers
        .add(archives, async |archives, DeleteArchived(run)| delete_expired(&archives, run).await);
}

/// Removes runs that were deleted on request from both datasets. Returns the runs that are gone:
/// a damaged file holds up those that it may have.
pub(super) async fn delete_stored(
    archives: &Archives,
    namespace: &Namespace,
    mut rows: Vec<Row>,
) -> Result<Vec<Row>, Reject> {
    for dataset in Dataset::ALL.into_iter().filter(|it| namespace.archival_uri(*it).is_some()) {
        // The way out of a store that is gone for good. Nothing is served from it any more.
        if !namespace.archives(dataset) && archives.locate(namespace, dataset).is_err() {
            continue;
        }

        let removed = remove(archives, namespace, dataset, move |location| {
            let remove = |rows: &[Row]| unless_damaged(remove_rows(location, dataset, rows));
            if remove(&rows)? {
                return Ok(rows);
            }
            let one_by_one = rows.into_iter().filter_map(|row| {
                remove(slice::from_ref(&row)).map(|is_gone| is_gone.then_some(row)).transpose()
            });
            one_by_one.collect()
        });
        rows = removed.await?;
    }
    Ok(rows)
}

/// The archive may also have another close of a run, from before a restore or an import.
fn remove_rows(location: &Location, dataset: Dataset, rows: &[Row]) -> io::Result<()> {
    let mut removal = Removal::new(&location.files, dataset);
    let mut rows = Vec::from_iter(rows);
    rows.iter().for_each(|row| removal.add(row));
    if dataset == Dataset::Visibility {
        // The lookup of a workflow's first run covers its later ones.
        rows.sort_by_key(|&row| (&row.workflow_id, row.start_time));
        rows.dedup_by(|row, earlier| row.workflow_id == earlier.workflow_id);
    }
    for row in rows {
        let closed = Time(row.start_time)..=Time::NEVER;
        removal.look_up((&row.workflow_id, &row.run_id), closed, None)?;
    }
    removal.finish()
}

/// False if a damaged file, which has been logged, has ended the work.
fn unless_damaged(outcome: io::Result<()>) -> io::Result<bool> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::InvalidData => Ok(false),
        outcome => outcome.map(|()| true),
    }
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
            let found = removal.look_up((&row.workflow_id, &row.run_id), closed, Some(row));
            unless_damaged(found.map(drop))?;
        }
    }

    // A run that is listed twice is no reason to stop the archival.
    let _removing = visibility.open.removing.lock();
    unless_damaged(removal.finish()).map(drop)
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
        closed = found.await?.or(closed);
    }
    Ok(closed.is_some())
}

/// Runs a removal on a thread. It stops if the archiver moves to another node, where another could
/// rewrite the same object.
async fn remove<T: Send + 'static>(
    archives: &Archives,
    namespace: &Namespace,
    dataset: Dataset,
    work: impl FnOnce(&Location) -> io::Result<T> + Send + 'static,
) -> Result<T, Reject> {
    let location = archives.locate_for_archiver(namespace, dataset)?;
    let permit = location.open.batches.clone().acquire_owned().await;
    let removing = spawn_blocking(move || {
        let _permit = permit;
        location.own()?;

        let _removing = location.open.removing.lock();
        // A store that has vanished meanwhile looks like one without the runs.
        work(&location).and_then(|done| location.own().map(|()| done))
    });
    removing.await.unwrap_or_else(|ended| Err(io::Error::other(ended))).map_err(unavailable)
}
