//! The delivery of admitted updates to a worker, with a workflow task. [`super::update`] admits and
//! completes them.

use everlog_proto::api::protocol::v1::{Message, message::SequencingId};
use prost::Message as _;

use crate::workflow::{leader_state::WaitingUpdate, transaction::Transaction};

/// The protobuf package of update messages.
pub(super) const PROTOCOL: &str = "temporal.api.update.v1";

pub(super) fn waiting<'a>(tx: &'a Transaction<'_>, id: &str) -> Option<&'a WaitingUpdate> {
    tx.leader_state.updates.iter().find(|update| update.id == id)
}

/// Attaches the admitted updates to the workflow task that is being started. After a workflow task
/// heartbeat, those already sent are not sent again.
pub(super) fn attach(tx: &mut Transaction<'_>, after_heartbeat: bool) -> Vec<String> {
    let mut attached = Vec::new();
    for update in
        tx.leader_state.updates.iter_mut().filter(|update| !(after_heartbeat && update.sent))
    {
        update.sent = true;
        attached.push(update.id.clone());
    }
    attached
}

/// Requeues the updates of a failed workflow task.
pub(super) fn release(tx: &mut Transaction<'_>) {
    for update in &mut tx.leader_state.updates {
        update.sent = false;
    }
}

/// The protocol messages that deliver a task's updates to its worker.
pub(super) fn outgoing(
    tx: &Transaction<'_>,
    ids: &[String],
    started_event_id: i64,
) -> Vec<Message> {
    let mut messages = Vec::new();
    for id in ids {
        // A worker reads a reapplied update from its Admitted event.
        let Some(request) = waiting(tx, id).and_then(|update| update.request.as_ref()) else {
            continue;
        };
        messages.push(Message {
            id: message_id(id),
            protocol_instance_id: id.clone(),
            body: Some(prost_types::Any {
                type_url: format!("type.googleapis.com/{PROTOCOL}.Request"),
                value: request.encode_to_vec(),
            }),
            sequencing_id: Some(SequencingId::EventId(started_event_id - 1)),
        });
    }
    messages
}

/// The id of the message that delivers an update to a worker.
pub(super) fn message_id(update_id: &str) -> String {
    format!("{update_id}/request")
}

/// The number of updates of the run, excluding rejected ones.
pub(super) fn count(tx: &Transaction<'_>) -> usize {
    let updates = &tx.execution.updates;
    tx.leader_state.updates.len() + updates.accepted.len() + updates.completed.len()
}

/// Whether the run has enough updates to suggest continue-as-new.
pub(super) fn are_too_many(tx: &Transaction<'_>) -> bool {
    /// Temporal's default of `history.maxTotalUpdates`.
    const USUAL_MAX: usize = 2000;

    let limits = tx.ctx.limits;
    let max = limits.updates_total_max.unwrap_or(USUAL_MAX);
    let suggested = max as f64 * limits.suggest_continue_as_new_updates_part;
    suggested > 0.0 && count(tx) as f64 >= suggested
}
