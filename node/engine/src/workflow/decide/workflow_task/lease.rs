//! The lease on a started workflow task. See [`crate::lease`].

use everlog_proto::api::enums::v1::TimeoutType;

use super::fail::end_attempt;
use crate::workflow::{
    request::{EndLease, LeaseEnd, TaskEnd},
    transaction::Transaction,
};

pub fn end_lease(tx: &mut Transaction<'_>, request: &EndLease) {
    let Some(task) = &mut tx.leader_state.started else { return };
    if !request.is_for(task.lease, tx.execution.wall_time(task.time)) {
        return;
    }

    match request.end {
        LeaseEnd::Waived => task.lease = None,
        // Its timeout is short, and a live worker would repeat its local activities.
        LeaseEnd::Doubted => {}
        // The timeout also takes the run off the worker's sticky queue.
        LeaseEnd::Lapsed | LeaseEnd::Unreceived => {
            end_attempt(tx, TaskEnd::TimedOut(TimeoutType::StartToClose), None);
            super::schedule_if_needed(tx);
        }
    }
}
