//! Cancellation, termination, deletion and timers. They work alike for both kinds, except for the
//! cancellation of an execution that no worker or handler has started.

use everlog_proto::api::failure::v1::{Failure, TerminatedFailureInfo, failure::FailureInfo};
use everlog_state::{
    base::{codec::Proto, payload, reject::Reject},
    standalone::{
        record::StandaloneRecord,
        state::{CancelRequest, Outcome, Status, pending_callbacks},
    },
};

use super::{
    Kind, activity, operation,
    request::{StopRequest, in_terminal_state, invalid_transition},
    transaction::Transaction,
};
use crate::base::limits::EXPIRY_RETRY_DELAY;
use crate::workflow::reply::Reply;

pub fn request_cancel(tx: &mut Transaction<'_>, request: &StopRequest) -> Result<Reply, Reject> {
    let state = &tx.state;
    if state.run.kind == Kind::Operation && !state.is_running() {
        return Err(Reject::FailedPrecondition("operation already completed".into()));
    }
    if !state.is_running() {
        return Err(in_terminal_state(state.run.kind, state.status));
    }
    if let Some(cancel) = &state.cancel {
        return Err(Reject::FailedPrecondition(format!(
            "cancellation already requested with request ID {}",
            cancel.request_id
        )));
    }

    tx.record(StandaloneRecord::CancelRequested(CancelRequest {
        request_id: request.request_id.clone(),
        identity: request.identity.clone(),
        reason: request.reason.clone(),
        time: tx.ctx.now,
    }));

    let cancels_at_once = match tx.state.run.kind {
        Kind::Activity => !tx.state.activity().is_some_and(activity::is_started),
        // The cancel request is sent to the handler once the operation has started.
        Kind::Operation => false,
    };
    if cancels_at_once {
        activity::close_as_canceled(tx, Some(payload::text(&request.reason)));
    }
    Ok(Reply::Done)
}

pub fn terminate(tx: &mut Transaction<'_>, request: &StopRequest) -> Result<Reply, Reject> {
    let state = &tx.state;
    match state.status {
        Status::Running => {}
        // Temporal allows terminating a canceled operation.
        Status::Canceled if state.run.kind == Kind::Operation => {}
        Status::Terminated => {
            return Err(Reject::FailedPrecondition(format!(
                "already terminated with request ID {}",
                state.terminate_request_id
            )));
        }
        Status::Completed if state.run.kind == Kind::Operation => {
            return Err(Reject::FailedPrecondition("invalid transition from Succeeded".into()));
        }
        status => return Err(invalid_transition(status)),
    }

    let info = TerminatedFailureInfo { identity: request.identity.clone(), ..Default::default() };
    let failure = Failure {
        message: request.reason.clone(),
        failure_info: Some(FailureInfo::TerminatedFailureInfo(info)),
        ..Failure::default()
    };
    let outcome = Outcome { result: None, failure: Some(Proto(failure)), retry_state: 0 };
    tx.close(Status::Terminated, outcome, &request.request_id);
    Ok(Reply::Done)
}

/// Deletes the run. Long polls on it fail with `NotFound`.
pub fn delete(tx: &mut Transaction<'_>) -> Reply {
    tx.record(StandaloneRecord::DeletionRequested);
    tx.record(StandaloneRecord::Deleted);
    Reply::Done
}

/// Fires expired timeouts, or deletes a closed run after its retention period.
pub fn wake(tx: &mut Transaction<'_>) {
    let now = tx.ctx.now;
    if !tx.state.is_running() {
        if tx.state.retain_until.is_some_and(|until| until <= now)
            && pending_callbacks(&tx.state).next().is_none()
        {
            if tx.ctx.limits.may_expire(tx.state.close_time, tx.ctx.limits.retention) {
                tx.record(StandaloneRecord::Deleted);
            } else {
                tx.record(StandaloneRecord::RetainUntil(now + EXPIRY_RETRY_DELAY));
            }
        }
        return;
    }

    match tx.state.run.kind {
        Kind::Activity => {
            activity::time_out(tx);
            activity::end_backoff(tx);
        }
        Kind::Operation => operation::time_out(tx),
    }
}
