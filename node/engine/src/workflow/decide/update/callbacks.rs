//! Completion callbacks of updates.
//!
//! Those of the first request are in the event that accepts the update. A further request for the same update leaves
//! its own by an event of changed options. Whoever is told an outcome or a rejection at once needs none.

use std::collections::BTreeSet;

use everlog_proto::api::{
    failure::v1::Failure,
    history::v1::{
        WorkflowExecutionOptionsUpdatedEventAttributes, history_event::Attributes,
        workflow_execution_options_updated_event_attributes::WorkflowUpdateOptionsUpdate,
    },
    update::v1::Request as UpdateRequest,
};

use super::{id_of, messages::server_failure, waiting};
use crate::{
    base::{codec::Proto, reject::Reject},
    workflow::{
        decide::callback::check_room,
        execution::Execution,
        nexus::{Settled, callback::Tried},
        record::InternalRecord,
        turn::Turn,
    },
};

/// A further request for an update that is known.
pub(super) fn attach(turn: &mut Turn<'_>, request: &UpdateRequest) -> Result<(), Reject> {
    let id = id_of(request);
    if request.completion_callbacks.is_empty()
        || turn.execution.updates.completed.contains_key(id)
        || is_repeated(turn, id, &request.request_id)
    {
        return Ok(());
    }
    check_room(turn, &request.completion_callbacks)?;
    let options = WorkflowUpdateOptionsUpdate {
        update_id: id.to_owned(),
        attached_request_id: request.request_id.clone(),
        attached_completion_callbacks: request.completion_callbacks.clone(),
    };
    match turn.volatile.updates.iter_mut().find(|update| update.id == id) {
        Some(update) => update.attached.push(options),
        None => write(turn, options),
    }
    Ok(())
}

fn is_repeated(turn: &Turn<'_>, id: &str, request_id: &str) -> bool {
    turn.execution.nexus.callbacks.iter().any(|it| it.waits_for(id) && it.request_id == request_id)
        || waiting(turn, id).is_some_and(|update| {
            let first = update.request.as_ref().filter(|first| !first.completion_callbacks.is_empty());
            first.is_some_and(|first| first.request_id == request_id)
                || update.attached.iter().any(|other| other.attached_request_id == request_id)
        })
}

pub(super) fn write(turn: &mut Turn<'_>, options: WorkflowUpdateOptionsUpdate) {
    let attributes = WorkflowExecutionOptionsUpdatedEventAttributes {
        workflow_update_options: vec![options],
        ..Default::default()
    };
    turn.ignorable_event(Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(attributes), Vec::new());
}

/// Only an update that a reset has admitted again has callbacks before it is accepted.
pub(super) fn rejected(turn: &mut Turn<'_>, id: &str, failure: &Failure) {
    if turn.execution.is_running() && turn.execution.nexus.callbacks.iter().any(|it| it.waits_for(id)) {
        let (update_id, failure) = (id.to_owned(), Proto(failure.clone()));
        turn.record(InternalRecord::UpdateRejected { update_id, at: turn.now(), failure });
    }
}

/// A reset has ended this run. Callbacks of updates that the new run has not taken over hear a failure.
pub fn fail_left_out(ended: &mut Turn<'_>, new: &Execution) {
    let taken: BTreeSet<_> = waiting_callbacks(new).into_iter().map(|(_, key)| key).collect();
    let (handed_on, left_out): (Vec<_>, Vec<_>) =
        waiting_callbacks(&ended.execution).into_iter().partition(|(_, key)| taken.contains(key));
    let updates: BTreeSet<String> = left_out.into_iter().map(|(_, (update_id, _))| update_id).collect();
    let (at, settled) = (ended.now(), Some(Settled::Succeeded));
    // An update ends for all its callbacks at once, so those that the new run delivers are settled here.
    for (index, (update_id, _)) in handed_on {
        if updates.contains(&update_id) {
            ended.record(InternalRecord::CallbackTried(Tried {
                index,
                at,
                failure: None,
                next_time: at,
                settled,
            }));
        }
    }
    for update_id in updates {
        let message = "Workflow Update failed because a reset of the Workflow did not reapply it.";
        let failure = Proto(server_failure(message, "UpdateNotReapplied"));
        ended.record(InternalRecord::UpdateRejected { update_id, at, failure });
    }
}

/// The callbacks of updates that have not ended: their places, with the ids of the update and of the request.
fn waiting_callbacks(execution: &Execution) -> Vec<(u32, (String, String))> {
    let found = execution.nexus.callbacks.iter().enumerate().filter_map(|(index, callback)| {
        let update = callback.update.as_ref().filter(|update| update.end.is_none())?;
        Some((index as u32, (update.id.clone(), callback.request_id.clone())))
    });
    found.collect()
}
