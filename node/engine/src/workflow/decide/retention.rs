//! The expiry of a closed run, which waits for its messages and for the archive.

use everlog_state::{
    cluster::namespace::Datasets,
    workflow::{execution::Archival, record::InternalRecord},
};

use crate::{
    base::limits::EXPIRY_RETRY_DELAY,
    workflow::{
        decide::{Decided, delete},
        pending,
        reply::Reply,
        transaction::Transaction,
    },
};

/// Deletes a closed run whose retention period has ended.
pub(super) fn expire_if_due(tx: &mut Transaction<'_>) {
    let run = &tx.execution;
    let limits = tx.ctx.limits;
    let is_due = run.retain_until.is_some_and(|until| until <= tx.now());
    if !is_due || run.awaits_archival() || !pending::messages(run).is_empty() {
        return;
    }

    // A dataset may have been enabled since the run closed. If the store is missing, the archiver
    // looks for the run once it is back.
    let archived = match run.archival {
        Archival::Done(datasets) if !limits.is_archive_missing => datasets,
        _ => Datasets::NONE,
    };
    if !archived.includes(limits.archived_datasets) && !run.is_deletion_requested {
        tx.record(InternalRecord::Archival(Archival::Pending));
    } else if run.is_deletion_requested
        || limits.may_expire(run.close_time, limits.retention_of(run.status()))
    {
        delete::erase(tx);
    } else {
        tx.record(InternalRecord::RetainUntil(tx.now() + EXPIRY_RETRY_DELAY));
    }
}

/// Ends the retention period of a closed run now.
pub fn expire(tx: &mut Transaction<'_>) -> Decided {
    if tx.execution.retain_until.is_some_and(|until| until > tx.now()) {
        tx.record(InternalRecord::RetainUntil(tx.now()));
    }
    expire_if_due(tx);
    Ok(Some(Reply::Done))
}

/// Lets a run that was waiting for the archive expire.
pub fn end_archival(tx: &mut Transaction<'_>, datasets: Datasets) -> Decided {
    if tx.execution.awaits_archival() && tx.execution.archival == Archival::Pending {
        tx.record(InternalRecord::Archival(Archival::Done(datasets)));
    }
    Ok(Some(Reply::Done))
}

/// Finishes the deletion of a run that the archive no longer has.
pub fn end_archived_deletion(tx: &mut Transaction<'_>) -> Decided {
    if tx.execution.archival == Archival::Deleting {
        tx.record(InternalRecord::Archival(Archival::NotRequired));
        expire_if_due(tx);
    }
    Ok(Some(Reply::Done))
}
