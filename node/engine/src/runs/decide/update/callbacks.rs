//! Completion callbacks of updates.
//!
//! Those of the first request are in the event that accepts the update. A further request for the same update leaves
//! its own by an event of changed options. Whoever is told an outcome or a rejection at once needs none.

use everlog_proto::api::{
    failure::v1::Failure,
    history::v1::{
        WorkflowExecutionOptionsUpdatedEventAttributes, history_event::Attributes,
        workflow_execution_options_updated_event_attributes::WorkflowUpdateOptionsUpdate,
    },
    update::v1::Request as UpdateRequest,
};

use super::{id_of, waiting};
use crate::{
    base::{codec::Proto, reject::Reject},
    runs::{decide::callback::check_room, fact::Record, turn::Turn},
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
        turn.record(Record::UpdateRejected { update_id, at: turn.now(), failure });
    }
}
