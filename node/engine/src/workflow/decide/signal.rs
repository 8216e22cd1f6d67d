//! Signals: at most once per request id, in the order in which they were accepted.

use everlog_proto::api::{
    common::v1::{Payloads, WorkflowExecution},
    history::v1::{WorkflowExecutionSignaledEventAttributes, history_event::Attributes},
    workflowservice::v1::SignalWorkflowExecutionRequest,
};
use everlog_state::{
    base::reject::Reject,
    workflow::execution::{Execution, SignalRequest},
};
use everlog_types::mutant::{self, Mutant};

use crate::workflow::{
    decide::{Decided, history_limit, workflow_task},
    reply::Reply,
    transaction::Transaction,
};

pub fn signal(tx: &mut Transaction<'_>, request: &SignalWorkflowExecutionRequest) -> Decided {
    assert!(
        !(mutant::is(Mutant::SignalPanics) && request.signal_name == "panic"),
        "an injected bug"
    );
    signal_from(tx, request, None)
}

/// Adds a signal from the workflow `sender`, or from a client if that is `None`.
pub fn signal_from(
    tx: &mut Transaction<'_>,
    request: &SignalWorkflowExecutionRequest,
    sender: Option<WorkflowExecution>,
) -> Decided {
    // A duplicate request succeeds, even if the run has closed since.
    if is_repeated(tx, &request.request_id) {
        return Ok(Some(signaled(tx)));
    }
    if !tx.execution.is_running() {
        return Err(Reject::already_completed());
    }
    check_capacity(tx)?;

    add(tx, request, sender);
    workflow_task::schedule_if_needed(tx);
    Ok(Some(signaled(tx)))
}

fn signaled(tx: &Transaction<'_>) -> Reply {
    Reply::Signaled { run_id: tx.execution.run_id().to_owned() }
}

pub fn is_repeated(tx: &Transaction<'_>, request_id: &str) -> bool {
    !request_id.is_empty()
        && !mutant::is(Mutant::SignalDedupeLost)
        && tx.execution.requests.signal_ids.contains_key(request_id)
}

/// Whether a run has received this very signal. Within an open run the request id alone decides, as
/// in Temporal; any other run must not take a different signal for a retry.
pub fn has_received(
    run: &Execution,
    request_id: &str,
    name: &str,
    input: Option<&Payloads>,
) -> bool {
    run.requests
        .signal_ids
        .get(request_id)
        .is_some_and(|it| it.digest == SignalRequest::digest_of(name, input))
}

/// Checks that the run can accept another signal now.
pub fn check_capacity(tx: &Transaction<'_>) -> Result<(), Reject> {
    let max = tx.ctx.limits.signals_max;
    if max > 0 && tx.execution.requests.signal_count as usize >= max {
        return Err(Reject::InvalidArgument(
            "exceeded workflow execution limit for signal events".into(),
        ));
    }
    if tx.execution.tasks.close_attempted && tx.leader_state.started.is_some() {
        return Err(Reject::closing());
    }
    history_limit::check_capacity(tx)
}

/// Adds the signal. Applying its event indexes the request id.
pub fn add(
    tx: &mut Transaction<'_>,
    request: &SignalWorkflowExecutionRequest,
    sender: Option<WorkflowExecution>,
) {
    let attributes = Attributes::WorkflowExecutionSignaledEventAttributes(
        WorkflowExecutionSignaledEventAttributes {
            signal_name: request.signal_name.clone(),
            input: request.input.clone(),
            identity: request.identity.clone(),
            header: request.header.clone(),
            request_id: request.request_id.clone(),
            external_workflow_execution: sender,
            ..Default::default()
        },
    );
    tx.full_event(tx.now(), attributes, None, request.links.clone());
}
