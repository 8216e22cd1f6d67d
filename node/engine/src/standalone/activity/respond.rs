//! Completions, failures, cancellations and heartbeats of an attempt, by task token or by id.

use everlog_proto::api::{
    common::v1::Payloads,
    failure::v1::{CanceledFailureInfo, Failure, failure::FailureInfo},
    workflowservice::v1::{
        RespondActivityTaskCanceledRequest, RespondActivityTaskCompletedRequest,
        RespondActivityTaskFailedRequest,
    },
};
use everlog_state::{
    activity::ActivityRecord,
    base::{codec::Proto, reject::Reject, token::TokenTask},
    standalone::{
        record::StandaloneRecord,
        state::{Outcome, Status},
    },
    workflow::execution::ActivityStart,
};
use everlog_types::mutant::{self, Mutant};
use prost::Message;

use super::{Stage, body_of, end_attempt, record};
use crate::{
    standalone::{
        request::{AttemptRef, invalid_transition, not_found},
        transaction::Transaction,
    },
    workflow::{
        decide::activity::{
            CANCEL_DETAILS_TOO_LARGE, HEARTBEAT_TOO_LARGE, RESULT_TOO_LARGE, has_outlived_attempt,
            is_final, is_released_by, lapsed_start, may_heartbeat_late, reported, server_failure,
        },
        reply::Reply,
    },
};

pub fn complete(
    tx: &mut Transaction<'_>,
    reference: &AttemptRef,
    request: &RespondActivityTaskCompletedRequest,
) -> Result<Reply, Reject> {
    let is_closed = !tx.state.is_running() && !mutant::is(Mutant::StandaloneClosedTwice);
    if matches!(reference, AttemptRef::Id { .. }) && is_closed {
        return Err(invalid_transition(tx.state.status));
    }

    // Completion by id is allowed without a started attempt; the caller is then recorded as the
    // worker.
    let start = find(tx, reference, &request.identity)?;
    if is_too_large(tx, request.result.as_ref()) {
        start.ok_or_else(|| unknown(tx))?;
        fail_attempt(tx, Some(server_failure(RESULT_TOO_LARGE)), &request.identity);
        return Ok(Reply::Done);
    }

    if body_of(&tx.state).activity.started.is_none() {
        let start = start.unwrap_or_else(|| ActivityStart {
            time: tx.ctx.now,
            identity: request.identity.clone(),
            request_id: String::new(),
            ..ActivityStart::default()
        });
        record_start(tx, start);
    }

    record(
        tx,
        [
            ActivityRecord::AttemptCompleted { at: tx.ctx.now },
            ActivityRecord::Worker(request.identity.clone()),
        ],
    );
    let result = request.result.clone().unwrap_or_default();
    tx.close(
        Status::Completed,
        Outcome { result: Some(Proto(result)), failure: None, retry_state: 0 },
        "",
    );
    Ok(Reply::Done)
}

pub fn fail(
    tx: &mut Transaction<'_>,
    reference: &AttemptRef,
    request: &RespondActivityTaskFailedRequest,
) -> Result<Reply, Reject> {
    if find_earlier(tx, reference)?.is_some()
        && !is_final(&body_of(&tx.state).activity, request.failure.as_ref())
    {
        return Ok(Reply::Done);
    }

    find_started(tx, reference, &request.identity)?;
    if let Some(details) = &request.last_heartbeat_details
        && !is_too_large(tx, Some(details))
    {
        record_progress(tx, Some(Proto(details.clone())));
    }

    let failure = request.failure.as_ref().map(|failure| reported(failure, tx.ctx.limits));
    fail_attempt(tx, failure, &request.identity);
    Ok(Reply::Done)
}

pub fn cancel(
    tx: &mut Transaction<'_>,
    reference: &AttemptRef,
    request: &RespondActivityTaskCanceledRequest,
) -> Result<Reply, Reject> {
    find_started(tx, reference, &request.identity)?;
    if is_too_large(tx, request.details.as_ref()) {
        fail_attempt(tx, Some(server_failure(CANCEL_DETAILS_TOO_LARGE)), &request.identity);
        return Ok(Reply::Done);
    }

    if tx.state.cancel.is_none() {
        return Err(Reject::InvalidArgument(
            "unable to mark activity as canceled without activity being request canceled first"
                .into(),
        ));
    }
    close_as_canceled(tx, request.details.clone());
    Ok(Reply::Done)
}

/// Closes the activity as canceled, in the name of the client that requested it.
pub(in crate::standalone) fn close_as_canceled(
    tx: &mut Transaction<'_>,
    details: Option<Payloads>,
) {
    let request = tx.state.cancel.as_ref().expect("a cancellation follows its request");
    let info =
        CanceledFailureInfo { details, identity: request.identity.clone(), ..Default::default() };
    let failure = Failure {
        message: "Activity canceled".into(),
        failure_info: Some(FailureInfo::CanceledFailureInfo(info)),
        ..Failure::default()
    };
    tx.close(
        Status::Canceled,
        Outcome { result: None, failure: Some(Proto(failure)), retry_state: 0 },
        "",
    );
}

/// Records a heartbeat. Its details replace the previous ones, even if they are absent.
pub fn heartbeat(
    tx: &mut Transaction<'_>,
    reference: &AttemptRef,
    details: Option<&Proto<Payloads>>,
    identity: &str,
) -> Result<Reply, Reject> {
    if let Some(start) = find_earlier(tx, reference)? {
        if !may_heartbeat_late(&start) {
            return Err(unknown(tx));
        }
        if body_of(&tx.state).activity.started.is_none() {
            return Ok(heartbeat_reply(tx));
        }
    }

    find_started(tx, reference, identity)?;
    if is_too_large(tx, details.map(|details| &details.0)) {
        fail_attempt(tx, Some(server_failure(HEARTBEAT_TOO_LARGE)), identity);
        // The attempt has failed, and a cancel request is the only way to stop the worker.
        return Ok(Reply::Heartbeat { cancel_requested: true, paused: false, reset: false });
    }

    record_progress(tx, details.cloned());
    if is_released_by(&body_of(&tx.state).activity, details.map(|details| &details.0)) {
        record(tx, [ActivityRecord::LeaseReleased]);
    }

    Ok(heartbeat_reply(tx))
}

fn heartbeat_reply(tx: &Transaction<'_>) -> Reply {
    let stage = Stage::of(&tx.state);
    Reply::Heartbeat {
        cancel_requested: stage == Stage::CancelRequested,
        paused: stage == Stage::PauseRequested,
        reset: stage == Stage::ResetRequested,
    }
}

/// The start of the referenced attempt if that is an earlier one. See [`has_outlived_attempt`].
fn find_earlier(
    tx: &Transaction<'_>,
    reference: &AttemptRef,
) -> Result<Option<ActivityStart>, Reject> {
    let start = find(tx, reference, "")?;
    let activity = &body_of(&tx.state).activity;
    Ok(start.filter(|_| match reference {
        AttemptRef::Token(token) => has_outlived_attempt(activity, token),
        AttemptRef::Id { .. } => activity.started.is_none(),
    }))
}

/// The start of the referenced attempt, or `None` if no attempt is started. A token proves that its
/// attempt was started, even if that record was lost.
fn find(
    tx: &Transaction<'_>,
    reference: &AttemptRef,
    identity: &str,
) -> Result<Option<ActivityStart>, Reject> {
    if !tx.state.is_running() && !mutant::is(Mutant::StandaloneClosedTwice) {
        return Err(unknown(tx));
    }
    let Some(body) = tx.state.activity() else { return Err(unknown(tx)) };
    let activity = &body.activity;

    let AttemptRef::Token(token) = reference else {
        return Ok(activity
            .started
            .clone()
            .or_else(|| lapsed_start(activity, identity, tx.ctx.now)));
    };
    let TokenTask::StandaloneActivity { attempt, started, request_id, generation, lease } =
        &token.task
    else {
        return Err(Reject::InvalidArgument("Error deserializing task token.".into()));
    };
    let is_valid = activity.attempt == *attempt || has_outlived_attempt(activity, token);
    if !is_valid || activity.generation != *generation {
        return Err(unknown(tx));
    }

    Ok(Some(match &activity.started {
        Some(start) if start.time == *started && start.request_id == *request_id => start.clone(),
        _ => ActivityStart {
            time: *started,
            identity: identity.to_owned(),
            request_id: request_id.clone(),
            lease: *lease,
            ..ActivityStart::default()
        },
    }))
}

/// Requires a started attempt. Records its start again if that record was lost in a leader change.
fn find_started(
    tx: &mut Transaction<'_>,
    reference: &AttemptRef,
    identity: &str,
) -> Result<(), Reject> {
    let start = find(tx, reference, identity)?.ok_or_else(|| unknown(tx))?;
    if body_of(&tx.state).activity.started.is_none() {
        record_start(tx, start);
    }
    Ok(())
}

fn record_start(tx: &mut Transaction<'_>, start: ActivityStart) {
    let attempt = body_of(&tx.state).activity.attempt;
    tx.record(StandaloneRecord::Sdk { name: String::new(), version: String::new() });
    record(tx, [ActivityRecord::Started { attempt, start }]);
}

fn unknown(tx: &Transaction<'_>) -> Reject {
    not_found(tx.state.run.kind, tx.state.id())
}

/// Fails the attempt, then retries or fails the activity.
fn fail_attempt(tx: &mut Transaction<'_>, failure: Option<Failure>, identity: &str) {
    let Err(retry_state) = end_attempt(tx, Some(identity), failure.as_ref(), failure.as_ref())
    else {
        return;
    };
    let failure = Some(Proto(failure.unwrap_or_default()));
    let outcome = Outcome { result: None, failure, retry_state: retry_state as i32 };
    tx.close(Status::Failed, outcome, "");
}

fn record_progress(tx: &mut Transaction<'_>, details: Option<Proto<Payloads>>) {
    record(tx, [ActivityRecord::Heartbeat { time: tx.ctx.now, details }]);
}

fn is_too_large(tx: &Transaction<'_>, payloads: Option<&Payloads>) -> bool {
    payloads.map_or(0, Message::encoded_len) > tx.ctx.limits.blob_bytes_max
}
