//! Termination: by a client, by a start that replaces the run, or by the engine when a limit is
//! exceeded.

use everlog_proto::api::{
    common::v1::{Link, Payloads},
    enums::v1::{RetryState, WorkflowTaskFailedCause},
    failure::v1::Failure,
    history::v1::{WorkflowExecutionTerminatedEventAttributes, history_event::Attributes},
    workflowservice::v1::TerminateWorkflowExecutionRequest,
};
use everlog_state::{
    base::reject::Reject,
    cluster::namespace::Datasets,
    workflow::{
        execution::{Archival, RecentFailure},
        record::InternalRecord,
    },
};
use everlog_types::mutant::{self, Mutant};

use crate::workflow::{
    SERVER_IDENTITY,
    decide::{Decided, cancel::check_chain, workflow_task},
    failures::{error_text, error_type, is_benign},
    reply::Reply,
    transaction::Transaction,
};

pub fn terminate(tx: &mut Transaction<'_>, request: &TerminateWorkflowExecutionRequest) -> Decided {
    check_chain(tx, &request.first_execution_run_id)?;
    if !tx.execution.is_running() && !mutant::is(Mutant::ClosedAgain) {
        return Err(Reject::already_completed());
    }
    end(tx, &request.reason, request.details.clone(), &request.identity, request.links.clone());
    Ok(Some(Reply::Done))
}

/// Terminates the run. Buffered events are flushed before the close event.
pub fn end(
    tx: &mut Transaction<'_>,
    reason: &str,
    details: Option<Payloads>,
    identity: &str,
    links: Vec<Link>,
) {
    workflow_task::fail_started(
        tx,
        WorkflowTaskFailedCause::ForceCloseCommand,
        None,
        SERVER_IDENTITY,
    );
    tx.flush_buffer();

    let attributes = Attributes::WorkflowExecutionTerminatedEventAttributes(
        WorkflowExecutionTerminatedEventAttributes {
            reason: reason.to_owned(),
            details,
            identity: identity.to_owned(),
        },
    );
    tx.full_event(tx.now(), attributes, None, links);
    closed(tx);
}

/// Starts the retention period. Must be called after every close event.
pub fn closed(tx: &mut Transaction<'_>) {
    let limits = tx.ctx.limits;
    tx.record(InternalRecord::RetainUntil(tx.now() + limits.retention_of(tx.execution.status())));
    if limits.archived_datasets != Datasets::NONE {
        tx.record(InternalRecord::Archival(Archival::Pending));
    }
    tx.leader_state.started = None;
}

/// Reports a run that has just closed with a failure as a problem. One that is retried is reported
/// through its next attempts.
pub fn report_failure(tx: &mut Transaction<'_>, failure: &Failure, retry_state: RetryState) {
    if retry_state == RetryState::InProgress || is_benign(failure) {
        return;
    }

    let error = error_text(Some(failure));
    let error_type = error_type(Some(failure));
    tx.record(InternalRecord::RecentFailure(Some(Box::new(RecentFailure { error, error_type }))));
}
