//! Deletion: by request, or when the retention of a closed run has passed.

use crate::{
    base::reject::Reject,
    workflow::{
        decide::{
            Decided, query,
            terminate::{self, SERVER_IDENTITY},
        },
        pending,
        record::InternalRecord,
        reply::Reply,
        turn::Turn,
    },
};

/// Deletes a run; one that still runs is terminated in the same entry. What it owes to its parent and its
/// children is said first: it is kept until then, and no longer.
pub fn delete(turn: &mut Turn<'_>) -> Decided {
    if turn.execution.is_running() {
        terminate::end(turn, "Delete workflow execution", None, SERVER_IDENTITY, Vec::new());
    }
    if pending::messages(&turn.execution).is_empty() {
        erase(turn);
    } else {
        turn.record(InternalRecord::RetainUntil(turn.now()));
    }
    Ok(Some(Reply::Done))
}

/// The run goes, and with it whatever was asked of it.
pub(super) fn erase(turn: &mut Turn<'_>) {
    let gone = Reject::workflow_not_found(turn.execution.workflow_id());
    turn.record(InternalRecord::Deleted);
    query::give_up(turn, &gone);
}
