//! Completions, failures, cancellations and heartbeats of an attempt, by task token or by id.

use everlog_proto::api::{
    common::v1::Payloads,
    enums::v1::ActivityTaskFailedCause as Cause,
    failure::v1::Failure,
    history::v1::{
        ActivityTaskCanceledEventAttributes, ActivityTaskCompletedEventAttributes,
        ActivityTaskFailedEventAttributes, history_event::Attributes,
    },
    workflowservice::v1::{
        RespondActivityTaskCanceledRequest, RespondActivityTaskCompletedRequest,
        RespondActivityTaskFailedRequest,
    },
};
use everlog_state::{
    activity::ActivityRecord,
    base::{
        codec::Proto,
        reject::Reject,
        token::{TaskToken, TokenTask},
    },
    workflow::execution::ActivityStart,
};
use everlog_types::mutant::{self, Mutant};
use prost::Message;

use super::{failure, lease, records};
use crate::workflow::{
    decide::{Decided, workflow_task::schedule_if_needed},
    reply::Reply,
    request::ActivityRef,
    transaction::Transaction,
};

pub fn complete(
    tx: &mut Transaction<'_>,
    reference: &ActivityRef,
    request: &RespondActivityTaskCompletedRequest,
) -> Decided {
    let found = find(tx, reference, &request.identity)?;
    if is_too_large(tx, request.result.as_ref()) {
        let failure = failure::server_failure(failure::RESULT_TOO_LARGE);
        end_attempt(tx, &found.started()?, Some(failure), Cause::Unspecified, &request.identity);
        return Ok(Some(Reply::Done));
    }

    // Completion by id is allowed without a started attempt; the caller is then recorded as the
    // worker.
    let mut start = found.start.unwrap_or_else(|| ActivityStart {
        time: tx.now(),
        identity: request.identity.clone(),
        request_id: String::new(),
        ..ActivityStart::default()
    });
    #[allow(deprecated, reason = "workers without deployments send only this")]
    if let Some(stamp) = &request.worker_version {
        start.build_id.clone_from(&stamp.build_id);
    }

    let scheduled_event_id = found.scheduled_event_id;
    super::close(tx, scheduled_event_id, Some(&start), |started_event_id| {
        Attributes::ActivityTaskCompletedEventAttributes(ActivityTaskCompletedEventAttributes {
            result: request.result.clone(),
            scheduled_event_id,
            started_event_id,
            identity: request.identity.clone(),
            ..Default::default()
        })
    });

    schedule_if_needed(tx);
    Ok(Some(Reply::Done))
}

pub fn fail(
    tx: &mut Transaction<'_>,
    reference: &ActivityRef,
    request: &RespondActivityTaskFailedRequest,
) -> Decided {
    let mut attempt = find(tx, reference, &request.identity)?.started()?;
    let activity = records::pending(tx, attempt.scheduled_event_id);
    if attempt.is_earlier && !lease::is_final(activity, request.failure.as_ref()) {
        return Ok(Some(Reply::Done));
    }

    #[allow(deprecated, reason = "workers without deployments send only this")]
    if let Some(stamp) = &request.worker_version {
        attempt.start.build_id.clone_from(&stamp.build_id);
    }

    if let Some(details) = &request.last_heartbeat_details
        && !is_too_large(tx, Some(details))
    {
        record_progress(tx, attempt.scheduled_event_id, Some(Proto(details.clone())));
    }

    let failure = request.failure.as_ref().map(|failure| failure::reported(failure, tx.ctx.limits));
    end_attempt(tx, &attempt, failure, request.cause(), &request.identity);
    Ok(Some(Reply::Done))
}

pub fn cancel(
    tx: &mut Transaction<'_>,
    reference: &ActivityRef,
    request: &RespondActivityTaskCanceledRequest,
) -> Decided {
    let attempt = find(tx, reference, &request.identity)?.started()?;
    if is_too_large(tx, request.details.as_ref()) {
        let failure = failure::server_failure(failure::CANCEL_DETAILS_TOO_LARGE);
        end_attempt(tx, &attempt, Some(failure), Cause::Unspecified, &request.identity);
        return Ok(Some(Reply::Done));
    }

    let scheduled_event_id = attempt.scheduled_event_id;
    let cancel_requested_event_id =
        records::pending(tx, scheduled_event_id).cancel_requested_event_id;
    if cancel_requested_event_id == 0 {
        return Err(Reject::InvalidArgument(
            "unable to mark activity as canceled without activity being request canceled first"
                .into(),
        ));
    }

    super::close(tx, scheduled_event_id, Some(&attempt.start), |started_event_id| {
        Attributes::ActivityTaskCanceledEventAttributes(ActivityTaskCanceledEventAttributes {
            details: request.details.clone(),
            latest_cancel_requested_event_id: cancel_requested_event_id,
            scheduled_event_id,
            started_event_id,
            identity: request.identity.clone(),
            ..Default::default()
        })
    });

    schedule_if_needed(tx);
    Ok(Some(Reply::Done))
}

/// Records a heartbeat. Its details replace the previous ones, even if they are absent.
pub fn heartbeat(
    tx: &mut Transaction<'_>,
    reference: &ActivityRef,
    details: Option<&Proto<Payloads>>,
    identity: &str,
) -> Decided {
    let attempt = find(tx, reference, identity)?.started()?;
    if attempt.is_earlier && !lease::may_heartbeat_late(&attempt.start) {
        return Err(Reject::activity_not_found());
    }
    if attempt.is_earlier && records::pending(tx, attempt.scheduled_event_id).started.is_none() {
        return Ok(Some(heartbeat_reply(tx, attempt.scheduled_event_id)));
    }

    if is_too_large(tx, details.map(|details| &details.0)) {
        let failure = failure::server_failure(failure::HEARTBEAT_TOO_LARGE);
        end_attempt(tx, &attempt, Some(failure), Cause::Unspecified, identity);
        // The attempt has failed, and a cancel request is the only way to stop the worker.
        let over = Reply::Heartbeat { cancel_requested: true, paused: false, reset: false };
        return Ok(Some(over));
    }

    restore_start(tx, &attempt);
    record_progress(tx, attempt.scheduled_event_id, details.cloned());
    if attempt.start.identity.is_empty() && !identity.is_empty() {
        tx.record_activity(attempt.scheduled_event_id, ActivityRecord::Worker(identity.to_owned()));
    }
    let activity = records::pending(tx, attempt.scheduled_event_id);
    if lease::is_released_by(activity, details.map(|details| &details.0)) {
        tx.record_activity(attempt.scheduled_event_id, ActivityRecord::LeaseReleased);
    }

    Ok(Some(heartbeat_reply(tx, attempt.scheduled_event_id)))
}

fn heartbeat_reply(tx: &Transaction<'_>, scheduled_event_id: i64) -> Reply {
    let activity = records::pending(tx, scheduled_event_id);
    Reply::Heartbeat {
        cancel_requested: activity.cancel_requested(),
        paused: activity.is_paused(),
        reset: activity.is_reset,
    }
}

/// The activity that a response refers to, and the start of its current attempt, if any.
struct Found {
    scheduled_event_id: i64,
    start: Option<ActivityStart>,
    /// The start is that of an earlier attempt. See [`lease::has_outlived_attempt`].
    is_earlier: bool,
}

/// A started attempt.
struct Attempt {
    scheduled_event_id: i64,
    start: ActivityStart,
    is_earlier: bool,
}

impl Found {
    fn started(self) -> Result<Attempt, Reject> {
        let start = self.start.ok_or_else(Reject::activity_not_found)?;
        Ok(Attempt {
            scheduled_event_id: self.scheduled_event_id,
            start,
            is_earlier: self.is_earlier,
        })
    }
}

fn find(tx: &Transaction<'_>, reference: &ActivityRef, identity: &str) -> Result<Found, Reject> {
    if !tx.execution.is_running() {
        return Err(Reject::already_completed());
    }
    match reference {
        ActivityRef::Token(token) => find_by_token(tx, token, identity),
        ActivityRef::Id { activity_id, .. } => find_by_id(tx, activity_id, identity),
    }
}

/// Finds the attempt of a task token. The token proves that it was started, even if that record was
/// lost.
fn find_by_token(tx: &Transaction<'_>, token: &TaskToken, identity: &str) -> Result<Found, Reject> {
    let TokenTask::Activity {
        scheduled_event_id,
        attempt,
        started,
        request_id,
        generation,
        lease,
        ..
    } = &token.task
    else {
        return Err(Reject::InvalidArgument("Error deserializing task token.".into()));
    };

    let activity = tx
        .execution
        .activities
        .get(scheduled_event_id)
        .filter(|activity| activity.generation == *generation)
        .ok_or_else(Reject::activity_not_found)?;
    let is_earlier = lease::has_outlived_attempt(activity, token);
    if activity.attempt != *attempt && !is_earlier && !mutant::is(Mutant::OldAttemptCompletes) {
        return Err(Reject::activity_not_found());
    }

    let start = match &activity.started {
        Some(start) if start.time == *started && start.request_id == *request_id => start.clone(),
        _ => ActivityStart {
            time: *started,
            identity: identity.to_owned(),
            request_id: request_id.clone(),
            lease: *lease,
            ..ActivityStart::default()
        },
    };
    Ok(Found { scheduled_event_id: *scheduled_event_id, start: Some(start), is_earlier })
}

fn find_by_id(tx: &Transaction<'_>, activity_id: &str, identity: &str) -> Result<Found, Reject> {
    if activity_id.is_empty() {
        return Err(Reject::InvalidArgument("ActivityId is not set on request.".into()));
    }

    let (scheduled_event_id, activity) =
        tx.execution.activity_by_id(activity_id).ok_or_else(|| {
            Reject::NotFound(format!(
                "cannot find pending activity with ActivityID {activity_id}, \
                     check workflow execution history for more details"
            ))
        })?;
    let lapsed = lease::lapsed_start(activity, identity, tx.now());
    Ok(Found {
        scheduled_event_id: *scheduled_event_id,
        is_earlier: lapsed.is_some(),
        start: lapsed.or_else(|| activity.started.clone()),
    })
}

/// Fails the attempt, then retries or fails the activity.
fn end_attempt(
    tx: &mut Transaction<'_>,
    attempt: &Attempt,
    failure: Option<Failure>,
    cause: Cause,
    identity: &str,
) {
    restore_start(tx, attempt);
    let scheduled_event_id = attempt.scheduled_event_id;
    let Err(retry_state) = super::retry(tx, scheduled_event_id, failure.as_ref()) else { return };

    super::close(tx, scheduled_event_id, Some(&attempt.start), |started_event_id| {
        Attributes::ActivityTaskFailedEventAttributes(ActivityTaskFailedEventAttributes {
            failure,
            scheduled_event_id,
            started_event_id,
            identity: identity.to_owned(),
            retry_state: retry_state as i32,
            cause: cause.into(),
            ..Default::default()
        })
    });
    schedule_if_needed(tx);
}

/// Records the start again if it was lost in a leader change, so that the attempt's timeouts run.
fn restore_start(tx: &mut Transaction<'_>, attempt: &Attempt) {
    let activity = records::pending(tx, attempt.scheduled_event_id);
    if activity.started.is_none() {
        let record =
            ActivityRecord::Started { attempt: activity.attempt, start: attempt.start.clone() };
        tx.record_activity(attempt.scheduled_event_id, record);
    }
}

fn record_progress(
    tx: &mut Transaction<'_>,
    scheduled_event_id: i64,
    details: Option<Proto<Payloads>>,
) {
    tx.record_activity(scheduled_event_id, ActivityRecord::Heartbeat { time: tx.now(), details });
}

fn is_too_large(tx: &Transaction<'_>, payloads: Option<&Payloads>) -> bool {
    payloads.map_or(0, Message::encoded_len) > tx.ctx.limits.blob_bytes_max
}
