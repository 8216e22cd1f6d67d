//! Deletion of a run.

use std::time::Duration;

use everlog_state::{
    base::reject::Reject,
    workflow::{execution::Archival, record::InternalRecord},
};
use everlog_types::time::Time;

use crate::workflow::{
    SERVER_IDENTITY,
    decide::{Decided, query, terminate},
    pending,
    reply::Reply,
    transaction::Transaction,
};

/// The time for which a deleted run is kept if calls are waiting for it, because they need its
/// history.
const AWAITED_RUN_KEPT: Duration = Duration::from_secs(5);

/// Deletes a run, terminating it in the same entry if it is open. If it has pending messages, for
/// example to its parent or children, it is deleted as soon as they are delivered. It also stays
/// until it is removed from the archive, so that the archive never serves a run that is gone.
pub fn delete(tx: &mut Transaction<'_>) -> Decided {
    close(tx);

    if tx.ctx.limits.has_archive && !tx.execution.is_deletion_requested {
        tx.record(InternalRecord::Archival(Archival::Deleting));
    } else if !tx.ctx.limits.has_archive && tx.execution.archival == Archival::Deleting {
        // The namespace has been deleted since, and has no archiver any more.
        tx.record(InternalRecord::Archival(Archival::NotRequired));
    }

    tx.record(InternalRecord::DeletionRequested);
    if tx.is_watched || !tx.leader_state.queries.is_empty() {
        let until =
            tx.execution.retain_until.unwrap_or(Time::NEVER).min(tx.now() + AWAITED_RUN_KEPT);
        tx.record(InternalRecord::RetainUntil(until));
    } else if pending::messages(&tx.execution).is_empty() && !tx.execution.awaits_archival() {
        erase(tx);
    } else {
        tx.record(InternalRecord::RetainUntil(tx.now()));
    }
    Ok(Some(Reply::Done))
}

/// Deletes a run at once. Its pending messages are never sent.
pub fn purge(tx: &mut Transaction<'_>) -> Decided {
    close(tx);
    tx.record(InternalRecord::DeletionRequested);
    erase(tx);
    Ok(Some(Reply::Done))
}

fn close(tx: &mut Transaction<'_>) {
    if tx.execution.is_running() {
        terminate::end(tx, "Delete workflow execution", None, SERVER_IDENTITY, Vec::new());
    }
}

/// Deletes the run now and fails its waiting queries.
pub(super) fn erase(tx: &mut Transaction<'_>) {
    let gone = Reject::run_not_found(tx.execution.workflow_id(), tx.execution.run_id());
    tx.record(InternalRecord::Deleted);
    query::fail_all(tx, &gone);
}
