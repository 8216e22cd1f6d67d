//! Started workflow tasks across a leader change.
//!
//! No worker waits for the commit of a start. It is recorded with the run's next entry, or after a
//! short delay in an entry of its own, and the next leader then continues the task. A leader that
//! knows of no start offers the task again, but accepts the start that a token carries while the
//! worker's history is still the run's.

use everlog_state::{
    base::{
        reject::Reject,
        shared::Shared,
        token::{TaskToken, TokenTask},
    },
    workflow::{
        execution::{Execution, SentWith, StartedTask},
        record::InternalRecord,
    },
};
use everlog_types::mutant::{self, Mutant};

use crate::workflow::{clock_rollback, transaction::Transaction};

/// Records the started task if the transaction writes anyway, or the delay has passed.
///
/// The record of a task that has ended is always replaced. So is that of one that is sent again:
/// the return of its first response may come much later, and to another leader. And so is that of
/// one whose lease is waived, which the next leader must not watch.
pub fn record_start_if_needed(tx: &mut Transaction<'_>) {
    let identify = |task: &StartedTask| (task.nonce, task.is_sent_again, task.lease);
    let started = tx.leader_state.started.as_ref().map(identify);
    let recorded = tx.execution.tasks.started.as_ref();
    let is_outdated = recorded.is_some_and(|start| Some(identify(&start.task)) != started);
    let is_due = tx.leader_state.record_start_at(&tx.execution).is_some_and(|at| at <= tx.now());
    if is_outdated || is_due || !tx.records.is_empty() {
        record_start(tx);
    }
}

/// Records the started task, or that there is none, unless the mutable state has that already.
pub fn record_start(tx: &mut Transaction<'_>) {
    let start = tx.leader_state.start_to_record();
    if start.as_ref() != tx.execution.tasks.started.as_deref() {
        // The next leader would otherwise continue a task that has ended.
        tx.best_effort = false;
        tx.record(InternalRecord::TaskStarted(start.map(Shared::from)));
    }
}

/// Checks that the token belongs to the started task. If there is none, a [`lost_start`] becomes
/// the started task, unless the clock has been rolled back since.
pub fn check_token(tx: &mut Transaction<'_>, token: &TaskToken) -> Result<(), Reject> {
    if !matches!(token.task, TokenTask::Workflow { .. }) {
        return Err(Reject::InvalidArgument("Error deserializing task token.".into()));
    }

    if tx.leader_state.started.is_none()
        && let Some(task) = lost_start(&tx.execution, token)
        && !clock_rollback::is_ahead(task.time, tx.now())
    {
        tx.leader_state.mark_sent(&task.updates);
        tx.leader_state.started = Some(task);
    }
    let holds = tx.leader_state.started.as_ref().is_some_and(|started| started.has_token(token));
    if holds { Ok(()) } else { Err(Reject::workflow_task_not_found()) }
}

/// The start that the token carries, if it is one of the pending task, and the events that it
/// leads to are those that its worker has. The caller checks that no other worker holds the task.
///
/// A speculative task is never found: it has lost its updates with its leader.
pub fn lost_start(execution: &Execution, token: &TaskToken) -> Option<StartedTask> {
    let pending = execution.tasks.pending.as_ref()?;
    let task = StartedTask::of_token(token)?;

    let has_same_history =
        task.history_hash == execution.history_hash || mutant::is(Mutant::OutdatedStartAccepted);
    let has_updates = task.updates.iter().all(|id| execution.updates.admitted.contains_key(id));
    // A transient task fails without an event.
    (has_same_history && task.attempt == pending.attempt && has_updates).then_some(task)
}

/// Prepares to send the started task again, if a former leader has sent it in response to the
/// completion with this token. The worker repeats that completion because it has got no response.
/// Returns whether the completed task was discarded.
pub fn resend_inline(tx: &mut Transaction<'_>, completed: &TaskToken) -> Option<bool> {
    let TokenTask::Workflow { nonce: completed, .. } = completed.task else { return None };
    let now = tx.now();
    let inherited = tx.leader_state.inherited;
    let task = tx.leader_state.started.as_mut().filter(|task| inherited == Some(task.nonce))?;

    match task.sent_with {
        SentWith::Completion { nonce, is_discarded } if nonce == completed => {
            task.is_sent_again = true;
            // The worker counts the timeout from now, and heartbeats by it.
            task.deadline = task.deadline.max(now + task.timeout);
            Some(is_discarded)
        }
        _ => None,
    }
}
