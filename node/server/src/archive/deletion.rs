//! Deletions from the archive. They run on the node of the namespace's archiver.

use std::{io, slice, sync::Arc, time::Duration};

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
    object::Files,
    removal::{self, Removal, unless_damaged},
    stores::{Archives, DeleteArchived, Location, unavailable},
    turn::Turn,
};

/// A repeat begins this much earlier than it was asked to. That covers the difference of two clocks,
/// and the deletions of an archiver that has ended before its own repeat.
const REPEAT_MARGIN: Duration = Duration::from_hours(1);

pub(super) fn register(handlers: &mut Handlers, archives: &Arc<Archives>) {
    handlers
        .add(archives, async |archives, DeleteArchived(run)| delete_expired(&archives, run).await);
}

/// Removes runs that were deleted on request from both datasets. Returns the runs that are gone:
/// a damaged file holds up those that it may have.
pub(super) async fn delete_stored(
    archives: &Arc<Archives>,
    namespace: &Namespace,
    mut rows: Vec<Row>,
) -> Result<Vec<Row>, Reject> {
    // After a restore, the other close may be one that only the list has.
    let epoch = archives.context.cluster.borrow().ownership.epoch;
    let mut may_close_later = !namespace.archives(Dataset::History)
        || rows.iter().any(|row| Time(row.start_time) <= epoch);
    for dataset in served_datasets(archives, namespace) {
        let removed = remove(archives, namespace, dataset, move |files, now| {
            let mut remove = |rows: &[Row]| {
                unless_damaged(remove_rows(files, dataset, rows, &mut may_close_later, now))
            };
            if remove(&rows)? {
                return Ok((rows, may_close_later));
            }
            let one_by_one = rows.into_iter().filter_map(|row| {
                remove(slice::from_ref(&row)).map(|is_gone| is_gone.then_some(row)).transpose()
            });
            let gone = one_by_one.collect::<io::Result<Vec<Row>>>()?;
            Ok((gone, may_close_later))
        });
        (rows, may_close_later) = removed.await?;
    }
    Ok(rows)
}

/// Repeats the deletions that a late write since a time may have undone.
pub(super) async fn repeat(
    archives: &Arc<Archives>,
    namespace: &Namespace,
    since: Time,
) -> Result<(), Reject> {
    let first = since - REPEAT_MARGIN;
    for dataset in served_datasets(archives, namespace) {
        remove(archives, namespace, dataset, move |files, now| removal::repeat(files, first..=now))
            .await?;
    }
    Ok(())
}

/// The history comes first. A dataset that is disabled and no longer allowed is left out, which is
/// the way out of a store that is gone for good.
fn served_datasets(archives: &Archives, namespace: &Namespace) -> Vec<Dataset> {
    let is_served = |it: &Dataset| namespace.archives(*it) || archives.is_allowed(namespace, *it);
    Dataset::ALL.into_iter().filter(is_served).collect()
}

/// The archive may also have another close of a run, from before a restore or an import.
///
/// The list's index has no run ids, so a search for a later close reads all later runs of the
/// workflow. It is made only with `may_close_later`, which the history sets if its index has one.
pub(super) fn remove_rows(
    files: &Files,
    dataset: Dataset,
    rows: &[Row],
    may_close_later: &mut bool,
    now: Time,
) -> io::Result<()> {
    let mut removal = Removal::new(files, dataset);
    let mut rows = Vec::from_iter(rows);
    rows.iter().for_each(|row| removal.add(row));
    if dataset == Dataset::Visibility && *may_close_later {
        // The lookup of a workflow's first run covers its later ones.
        rows.sort_by_key(|&row| (&row.workflow_id, row.start_time));
        rows.dedup_by(|row, earlier| row.workflow_id == earlier.workflow_id);
    }
    for row in rows {
        let own = line::close_time(row);
        let last = if *may_close_later { Time::NEVER } else { own };
        let closed = Time(row.start_time)..=last;
        let found = removal.look_up((&row.workflow_id, &row.run_id), closed, None)?;
        *may_close_later |= found.latest_indexed > Some(own);
    }
    removal.delete(now)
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
async fn delete_expired(archives: &Arc<Archives>, run: RunKey) -> Result<bool, Reject> {
    let cluster = archives.context.cluster.borrow().clone();
    let namespace = cluster.namespace_by_id(&run.workflow.namespace_id)?;

    // The history goes last, since its index tells in which objects the list has the run.
    let mut closed = None;
    let steps = [(Dataset::History, false), (Dataset::Visibility, true), (Dataset::History, true)];
    let served = served_datasets(archives, namespace);
    for (dataset, is_removed) in steps.into_iter().filter(|(it, _)| served.contains(it)) {
        let (run, range) = (run.clone(), closed.clone().unwrap_or(Time(0)..=Time::NEVER));
        let found = remove(archives, namespace, dataset, move |files, now| {
            let mut removal = Removal::new(files, dataset);
            let found = removal.look_up((&run.workflow.workflow_id, &run.run_id), range, None)?;
            if is_removed {
                removal.delete(now)?;
            }
            Ok(found.stored)
        });
        closed = found.await?.or(closed);
    }
    Ok(closed.is_some())
}

/// Runs a removal on a thread. It stops if the archiver moves to another node, where another could
/// rewrite the same object.
async fn remove<T: Send + 'static>(
    archives: &Arc<Archives>,
    namespace: &Namespace,
    dataset: Dataset,
    work: impl FnOnce(&Files, Time) -> io::Result<T> + Send + 'static,
) -> Result<T, Reject> {
    let location = archives.locate_for_archiver(namespace, dataset)?;
    let turn = Turn::begin(archives, &namespace.id);
    let permit = location.open.batches.clone().acquire_owned().await;
    let removing = spawn_blocking(move || {
        let _permit = permit;
        location.own_and_probe()?;

        let _removing = location.open.removing.lock();
        // A store that has vanished meanwhile looks like one without the runs.
        turn.change(|now| work(&location.files, now)).and_then(|done| location.own().map(|()| done))
    });
    removing.await.unwrap_or_else(|ended| Err(io::Error::other(ended))).map_err(unavailable)
}
