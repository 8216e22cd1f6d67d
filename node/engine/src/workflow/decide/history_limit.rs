//! Pauses a run at its history limit instead of terminating it, if its namespace has `history.pauseAtLimit`.
//!
//! The request that crosses the limit succeeds, and a started workflow task may finish. Then only the outcomes of
//! pending work are added to the history: requests that could be repeated without end are rejected. A wake-up unpauses
//! the run if it is within its limits again; the node sends one when they change.

use everlog_proto::api::{
    enums::v1::EventType,
    workflowservice::v1::{PauseWorkflowExecutionRequest, UnpauseWorkflowExecutionRequest},
};

use crate::{
    base::{event::event_type, reject::Reject},
    workflow::{
        decide::{pause, terminate::SERVER_IDENTITY},
        execution::Pause,
        record::Record,
        transaction::Transaction,
    },
};

/// Whether the run is exempt from termination. Disabling the setting does not terminate the runs that it has paused.
pub(super) fn applies(tx: &Transaction<'_>) -> bool {
    tx.ctx.limits.pauses_at_history_limit || tx.execution.is_paused_at_limit()
}

/// Describes the exceeded limits and their remedy, if there are any.
fn excess(tx: &Transaction<'_>) -> Option<String> {
    let execution = &tx.execution;
    let limits = tx.ctx.limits;
    [
        (execution.history_length(), limits.history_events_max, "events", "limit.historyCount.error"),
        (execution.history_bytes, limits.history_bytes_max, "bytes", "limit.historySize.error"),
    ]
    .into_iter()
    .filter(|(amount, limit, ..)| amount > limit)
    .map(|(_, limit, unit, key)| {
        format!(
            "the history exceeds its limit of {limit} {unit}; raise it with \
             `everlog config set {key} VALUE --namespace NAMESPACE`"
        )
    })
    .reduce(|count, size| format!("{count}; {size}"))
}

/// Rejects a request that would add to a full history. A run cannot be paused before its first workflow task.
pub(super) fn check_capacity(tx: &Transaction<'_>) -> Result<(), Reject> {
    if applies(tx)
        && (tx.execution.is_paused() || !tx.execution.tasks.has_first)
        && let Some(excess) = excess(tx)
    {
        return Err(Reject::FailedPrecondition(format!("the workflow accepts no more events: {excess}")));
    }
    Ok(())
}

/// Pauses the run if the transaction has added events beyond the limit. An unpaused run first gets a workflow task.
pub(super) fn pause_if_exceeded(tx: &mut Transaction<'_>) {
    if !tx.ctx.limits.pauses_at_history_limit
        || !tx.execution.is_running()
        || tx.leader_state.started.is_some()
    {
        return;
    }

    let Some(reason) = excess(tx) else { return };
    let mut added = tx.records.iter().filter_map(|record| match record {
        Record::Event(record) | Record::Flushed(record) => Some(event_type(&record.event)),
        _ => None,
    });
    if added.clone().next().is_some() && added.all(|kind| kind != EventType::WorkflowExecutionUnpaused) {
        tx.flush_buffer();
        let request = PauseWorkflowExecutionRequest {
            identity: SERVER_IDENTITY.into(),
            reason,
            request_id: Pause::HISTORY_LIMIT.into(),
            ..Default::default()
        };
        // Rejected if the run is paused already, or has not begun.
        let _ = pause::pause(tx, &request);
    }
}

/// Unpauses a run whose limit has been raised.
pub(super) fn wake(tx: &mut Transaction<'_>) {
    if tx.execution.is_paused_at_limit() {
        let request = UnpauseWorkflowExecutionRequest {
            identity: SERVER_IDENTITY.into(),
            reason: "the history limit was raised".into(),
            ..Default::default()
        };
        // Rejected while the run exceeds a limit.
        let _ = pause::unpause(tx, &request);
    }
}
