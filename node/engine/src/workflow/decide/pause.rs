//! Pause and unpause workflows (service/history/api/pauseworkflow/api.go).
//!
//! A paused run dispatches no tasks and schedules no workflow task, but new events are still added to its history. A
//! started workflow task continues; a scheduled one is failed, and unpausing schedules a new one. Timers and timeouts
//! keep running.

use everlog_proto::api::{
    history::v1::{
        WorkflowExecutionPausedEventAttributes, WorkflowExecutionUnpausedEventAttributes,
        history_event::Attributes,
    },
    workflowservice::v1::{PauseWorkflowExecutionRequest, UnpauseWorkflowExecutionRequest},
};

use crate::{
    base::reject::Reject,
    workflow::{
        decide::{Decided, history_limit, workflow_task},
        record::InternalRecord,
        reply::Reply,
        transaction::Transaction,
    },
};

/// Temporal's error for pausing a run that has never had a workflow task.
const NOT_BEGUN: &str = "something went wrong, please retry (c27988bd)";

pub fn pause(tx: &mut Transaction<'_>, request: &PauseWorkflowExecutionRequest) -> Decided {
    if !tx.execution.is_running() {
        return Err(Reject::already_completed());
    }
    if tx.execution.is_paused() {
        let by = tx.execution.pauses.workflow.as_ref().map_or("", |pause| &pause.request_id);
        if !by.is_empty() && by == request.request_id {
            return Ok(Some(Reply::Done));
        }
        return Err(Reject::FailedPrecondition("workflow is already paused.".into()));
    }
    if !tx.execution.tasks.has_first {
        return Err(Reject::Internal(NOT_BEGUN.into()));
    }

    workflow_task::fail_waiting(tx);
    let paused = WorkflowExecutionPausedEventAttributes {
        identity: request.identity.clone(),
        reason: request.reason.clone(),
        request_id: request.request_id.clone(),
    };
    tx.ignorable_event(Attributes::WorkflowExecutionPausedEventAttributes(paused), Vec::new());
    Ok(Some(Reply::Done))
}

/// Unpauses the run. The new workflow task is a first attempt, regardless of earlier failures.
pub fn unpause(tx: &mut Transaction<'_>, request: &UnpauseWorkflowExecutionRequest) -> Decided {
    if !tx.execution.is_running() {
        return Err(Reject::already_completed());
    }
    if !tx.execution.is_paused() {
        return Err(Reject::FailedPrecondition("workflow is not paused.".into()));
    }
    history_limit::check_capacity(tx)?;

    let unpaused = WorkflowExecutionUnpausedEventAttributes {
        identity: request.identity.clone(),
        reason: request.reason.clone(),
        request_id: request.request_id.clone(),
    };
    tx.ignorable_event(Attributes::WorkflowExecutionUnpausedEventAttributes(unpaused), Vec::new());

    if tx.execution.tasks.next_attempt > 1 && tx.execution.tasks.pending.is_none() {
        tx.record(InternalRecord::NextAttempt(1));
    }
    workflow_task::schedule_if_needed(tx);
    Ok(Some(Reply::Done))
}
