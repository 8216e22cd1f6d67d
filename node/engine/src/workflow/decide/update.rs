//! Workflow updates (Temporal's [workflow-update.md]).
//!
//! An update is *admitted* when it may be sent to a worker, *accepted* by a history event when the
//! worker's validator passes, and *completed* by another event that has its outcome. A rejected
//! update leaves no event.
//!
//! An admitted update is at first only in the leader's memory. It is persisted after a short delay,
//! or with any other write to the run, so that the next leader delivers it even if its caller is
//! gone.
//!
//! [workflow-update.md]: https://github.com/temporalio/temporal/blob/v1.32.0/docs/architecture/workflow-update.md

mod callbacks;
mod messages;
#[cfg(test)]
mod scenarios;
mod wait;
mod with_start;

use std::{collections::BTreeSet, time::Duration};

pub use callbacks::fail_not_reapplied;
use everlog_proto::api::{
    enums::v1::UpdateWorkflowExecutionLifecycleStage as Stage,
    update::v1::Request as UpdateRequest, workflowservice::v1::UpdateWorkflowExecutionRequest,
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    workflow::record::InternalRecord,
};
use everlog_types::mutant::{self, Mutant};
use prost::Message as _;

use crate::workflow::{
    decide::{
        Decided,
        cancel::check_chain,
        update_delivery::{count, waiting},
        workflow_task,
    },
    leader_state::WaitingUpdate,
    transaction::Transaction,
};
pub use messages::{MessageKind, Messages, reject_unanswered};
pub use wait::finish_transaction;
pub use with_start::{WithStart, completed, final_reply, with_start};

/// From this workflow task attempt on, new updates are rejected. Admitted ones are sent with each
/// further attempt.
const TASK_ATTEMPTS_BEFORE_REJECTION: i32 = 3;
/// An update that nobody waits for is abandoned at this age. A leader knows of a disconnection for
/// at least as long, unless it has been replaced.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// The size counted for an admitted update in addition to its request and twice its id.
const WAITING_BYTES: usize = 55;

pub fn update(
    tx: &mut Transaction<'_>,
    call: u64,
    request: &UpdateWorkflowExecutionRequest,
    timeout_ms: u64,
) -> Decided {
    check_chain(tx, &request.first_execution_run_id)?;
    let body = body_of(request)?;
    admit(tx, body)?;
    wait::wait(tx, call, id_of(body), stage_of(request), timeout_ms, None);
    Ok(None)
}

/// Waits for an update that an earlier request sent.
pub fn poll(
    tx: &mut Transaction<'_>,
    call: u64,
    update_id: &str,
    stage: Stage,
    timeout_ms: u64,
) -> Decided {
    check_aborted(tx, update_id)?;
    if !is_known(tx, update_id) {
        return Err(Reject::NotFound(format!("update {update_id:?} not found")));
    }
    wait::wait(tx, call, update_id, stage, timeout_ms, None);
    Ok(None)
}

/// Admits an update, unless it is already in flight or completed.
fn admit(tx: &mut Transaction<'_>, request: &UpdateRequest) -> Result<(), Reject> {
    let id = id_of(request);
    check_aborted(tx, id)?;
    if !tx.execution.is_running() {
        return if is_known(tx, id) { Ok(()) } else { Err(Reject::already_completed()) };
    }

    if let Err(reject) = check_receptive(tx) {
        // A rejection would tell the sender of a retry that its update has no effect.
        let is_retry = is_known(tx, id) && !callbacks::has_new(tx, request);
        return if is_retry { Ok(()) } else { Err(reject) };
    }
    if is_known(tx, id) && !(mutant::is(Mutant::UpdateDedupeLost) && waiting(tx, id).is_none()) {
        return callbacks::attach(tx, request);
    }

    check_capacity(tx, request)?;
    super::callback::check_capacity(tx, &request.completion_callbacks)?;
    tx.leader_state.updates.push(WaitingUpdate {
        id: id.to_owned(),
        request: Some(Proto(request.clone()).into()),
        admitted: tx.now(),
        persisted: false,
        sent: false,
        attached: Vec::new(),
    });
    Ok(())
}

/// Fails if no worker could process an update now.
fn check_receptive(tx: &Transaction<'_>) -> Result<(), Reject> {
    if tx.execution.is_paused() {
        return Err(Reject::FailedPrecondition(
            "Workflow is paused. Cannot update the workflow.".into(),
        ));
    }
    let attempt = tx.execution.tasks.pending.as_ref().map_or(0, |task| task.attempt);
    if attempt.max(tx.execution.tasks.next_attempt) >= TASK_ATTEMPTS_BEFORE_REJECTION {
        let reason =
            "Unable to perform workflow execution update due to Workflow Task in failed state.";
        return Err(Reject::WorkflowNotReady(reason.into()));
    }
    if tx.execution.tasks.close_attempted && tx.leader_state.started.is_some() {
        return Err(Reject::closing());
    }
    Ok(())
}

fn check_capacity(tx: &Transaction<'_>, request: &UpdateRequest) -> Result<(), Reject> {
    let limits = tx.ctx.limits;
    let in_flight = tx.leader_state.updates.len() + tx.execution.updates.accepted.len();
    let max = limits.updates_in_flight_max;
    if max > 0 && in_flight >= max && in_flight - abandoned(tx) >= max {
        return Err(Reject::TooManyUpdates(format!(
            "limit on number of concurrent in-flight updates has been reached ({max})"
        )));
    }
    check_total(tx)?;

    let max = limits.updates_in_flight_bytes_max;
    let waiting: usize = tx.leader_state.updates.iter().map(weight_bytes).sum();
    if max > 0 && waiting + 2 * id_of(request).len() + request.encoded_len() >= max {
        return Err(Reject::TooManyUpdates(format!(
            "limit on total payload size of in-flight updates has been reached ({max} bytes)"
        )));
    }
    Ok(())
}

/// The number of accepted updates whose callers have gone. They do not count as in flight, or the
/// former subscribers of an idle stream would lock out the next one.
fn abandoned(tx: &Transaction<'_>) -> usize {
    let known = &tx.leader_state;
    let awaited: BTreeSet<&String> =
        known.update_waiters.iter().map(|waiter| &waiter.update_id).collect();
    let unawaited = tx.execution.updates.accepted.iter().filter(|(id, _)| !awaited.contains(id));
    unawaited
        .filter(|(id, it)| {
            known.disconnected.contains(*id) || it.time + ABANDONED_AFTER <= tx.now()
        })
        .count()
}

fn check_total(tx: &Transaction<'_>) -> Result<(), Reject> {
    let max = tx.ctx.limits.updates_total_max.unwrap_or_default();
    if max > 0 && count(tx) >= max {
        return Err(Reject::FailedPrecondition(format!(
            "The limit on the total number of distinct updates in this workflow has been reached ({max}). \
             Make sure any duplicate updates share an Update ID so the server can deduplicate them, and \
             consider rejecting updates that you aren't going to process. You can also Continue-as-New to avoid \
             this; we recommend you check Continue-as-New Suggested in your Workflow."
        )));
    }
    Ok(())
}

fn weight_bytes(update: &WaitingUpdate) -> usize {
    WAITING_BYTES
        + 2 * update.id.len()
        + update.request.as_ref().map_or(0, |request| request.encoded_len())
}

fn is_known(tx: &Transaction<'_>, id: &str) -> bool {
    let updates = &tx.execution.updates;
    updates.completed.contains_key(id)
        || updates.accepted.contains_key(id)
        || waiting(tx, id).is_some()
}

/// Repeats the error of an aborted update, for as long as the leader remembers it.
fn check_aborted(tx: &Transaction<'_>, id: &str) -> Result<(), Reject> {
    match tx.leader_state.aborted.iter().find(|(aborted, _)| aborted == id) {
        Some((_, why)) => Err(why.clone()),
        None => Ok(()),
    }
}

/// Restores the updates that a previous leader persisted, and schedules a workflow task to deliver
/// them.
pub fn restore(tx: &mut Transaction<'_>) {
    if !tx.execution.is_running() {
        return;
    }

    tx.leader_state.restore_updates(&tx.execution.updates);
    workflow_task::schedule_for_updates(tx);
}

/// Persists admitted updates: all of them if the transaction writes anyway, otherwise those that
/// are due.
fn persist(tx: &mut Transaction<'_>) {
    let now = tx.now();
    let is_writing = !tx.records.is_empty();
    let is_due =
        |update: &WaitingUpdate| !update.persisted && (is_writing || update.persist_at() <= now);

    let mut records = Vec::new();
    for update in tx.leader_state.updates.iter_mut().filter(|update| is_due(update)) {
        update.persisted = true;
        let Some(request) = update.request.clone() else { continue };
        records.push(InternalRecord::UpdateAdmitted { request, time: update.admitted });
    }

    for record in records {
        tx.record(record);
    }
}

/// Fails the updates sent to a worker whose response was invalid, because their outcome is unknown.
pub fn fail_sent(tx: &mut Transaction<'_>) {
    let reason =
        "Unable to perform workflow execution update due to unexpected workflow task failure.";
    let updates = std::mem::take(&mut tx.leader_state.updates);
    let (failed, kept): (Vec<_>, Vec<_>) = updates.into_iter().partition(|update| update.sent);
    tx.leader_state.updates = kept;

    for update in failed {
        wait::answer_with(tx, &update.id, &Err(Reject::WorkflowNotReady(reason.into())));
        if update.request.is_some() {
            remove_persisted(tx, &update);
        } else {
            // Its Admitted event stays in the history, so the worker of the next task sees it.
            tx.leader_state.updates.push(WaitingUpdate { sent: false, ..update });
        }
    }
}

/// Removes a persisted admitted update from the mutable state.
fn remove_persisted(tx: &mut Transaction<'_>, update: &WaitingUpdate) {
    if tx.execution.updates.admitted.contains_key(&update.id) {
        tx.record(InternalRecord::UpdateRemoved { update_id: update.id.clone() });
    }
}

fn body_of(request: &UpdateWorkflowExecutionRequest) -> Result<&UpdateRequest, Reject> {
    request
        .request
        .as_ref()
        .ok_or_else(|| Reject::InvalidArgument("Update meta is not set on request.".into()))
}

fn id_of(request: &UpdateRequest) -> &str {
    request.meta.as_ref().map_or("", |meta| &meta.update_id)
}

fn stage_of(request: &UpdateWorkflowExecutionRequest) -> Stage {
    request.wait_policy.as_ref().map_or(Stage::Unspecified, |policy| policy.lifecycle_stage())
}

/// Marks the accepted updates that have become long-running.
pub fn wake(tx: &mut Transaction<'_>) {
    let now = tx.now();
    let accepted = tx.execution.updates.accepted.iter();
    let due = accepted.filter(|(_, update)| update.long_running_at().is_some_and(|at| at <= now));
    for update_id in due.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
        tx.record(InternalRecord::UpdateLongRunning { update_id });
    }
}
