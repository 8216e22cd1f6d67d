//! Questions of schedules, as requests to workflows.

use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::WorkflowExecutionStatus,
    history::v1::{HistoryEvent, history_event::Attributes},
    workflowservice::v1::{RequestCancelWorkflowExecutionRequest, TerminateWorkflowExecutionRequest},
};

use crate::{
    base::{codec::Proto, reject::Reject},
    schedule::ask::{Ask, Asked, Closed},
    workflow::{
        execution::Execution,
        reply::Reply,
        request::{Request, Until},
    },
};

impl Ask {
    pub fn request(&self, workflow_id: &str) -> Request {
        let execution =
            || Some(WorkflowExecution { workflow_id: workflow_id.to_owned(), run_id: String::new() });
        match self {
            Ask::Start(start) => Request::Start(Box::new(start.0.clone())),
            Ask::Cancel(stopping) => Request::Cancel(Box::new(RequestCancelWorkflowExecutionRequest {
                workflow_execution: execution(),
                identity: stopping.identity.clone(),
                request_id: stopping.request_id.clone(),
                first_execution_run_id: stopping.first_run_id.clone(),
                reason: stopping.reason.clone(),
                ..Default::default()
            })),
            Ask::Terminate(stopping) => Request::Terminate(Box::new(TerminateWorkflowExecutionRequest {
                workflow_execution: execution(),
                identity: stopping.identity.clone(),
                first_execution_run_id: stopping.first_run_id.clone(),
                reason: stopping.reason.clone(),
                ..Default::default()
            })),
            Ask::Watch { timeout_ms, .. } => {
                Request::Watch { run_id: String::new(), until: Until::Closed, timeout_ms: *timeout_ms }
            }
        }
    }

    /// What a workflow's answer means. `last_event` reads the event that closed a run, `creator` the request
    /// that created one: only the latest run of a chain knows its own, and a start that is repeated after the
    /// chain has gone on has to find out whether it is the one that began it.
    pub fn conclude(
        &self,
        answer: Result<Reply, Reject>,
        last_event: impl FnOnce(&Execution) -> Option<HistoryEvent>,
        creator: impl FnOnce(&str) -> Option<String>,
    ) -> Asked {
        match (self, answer) {
            (Ask::Start(_), Ok(Reply::Started(started))) => Asked::Started { run_id: started.run_id },
            (Ask::Start(start), Err(Reject::AlreadyStarted { first_run_id, .. }))
                if creator(&first_run_id).is_some_and(|creator| creator == start.request_id) =>
            {
                Asked::Started { run_id: first_run_id }
            }
            (Ask::Cancel(_) | Ask::Terminate(_), Ok(_) | Err(Reject::NotFound(_))) => Asked::Done,
            (Ask::Watch { first_run_id, .. }, Ok(Reply::State(state))) => {
                let execution = &state.execution;
                if execution.start.first_execution_run_id != *first_run_id {
                    return unknown_end();
                }
                if execution.is_running() || !execution.new_run_id.is_empty() {
                    return Asked::Running;
                }
                Asked::Closed(Box::new(closed(execution, last_event(execution))))
            }
            (Ask::Watch { .. }, Err(Reject::NotFound(_))) => unknown_end(),
            (_, Err(reject)) => Asked::Rejected(reject),
            (_, Ok(_)) => Asked::Rejected(Reject::Internal("unexpected answer to a schedule".to_owned())),
        }
    }
}

/// The chain is gone, and nobody knows what came of it: it runs no more, which is what matters.
fn unknown_end() -> Asked {
    Asked::Closed(Box::new(Closed { status: WorkflowExecutionStatus::Completed as i32, ..Closed::default() }))
}

fn closed(execution: &Execution, event: Option<HistoryEvent>) -> Closed {
    let (result, failure) = match event.and_then(|event| event.attributes) {
        Some(Attributes::WorkflowExecutionCompletedEventAttributes(a)) => (a.result, None),
        Some(Attributes::WorkflowExecutionFailedEventAttributes(a)) => (None, a.failure),
        _ => (None, None),
    };
    Closed { status: execution.status, result: result.map(Proto), failure: failure.map(Proto) }
}
