//! The lease on a started attempt. See [`crate::lease`].

use std::time::Duration;

use everlog_proto::{
    api::{
        common::v1::Payloads,
        enums::v1::TimeoutType,
        failure::v1::{Failure, failure::FailureInfo},
    },
    conventions::is_left_open,
};
use everlog_state::{
    activity::{Activity, ActivityRecord, ActivityStart},
    base::token::{TaskToken, TokenTask},
    lease::Lease,
};
use everlog_types::time::{Time, set_duration};

use super::{failure, timeout::time_out};
use crate::workflow::{
    decide::{
        retry::{self, Next},
        workflow_task::schedule_if_needed,
    },
    request::{EndLease, LeaseEnd},
    transaction::Transaction,
};

/// A heartbeat that is this recent was sent after the worker had fallen silent, so by whoever has the
/// attempt's token.
const HEARTBEAT_AGE_MAX: Duration = Duration::from_secs(5);

/// The effect of the end of a lease on its attempt.
pub(crate) enum Ending {
    /// The attempt and its lease continue.
    Kept,
    /// The attempt is dispatched again, and does not count.
    Returned,
    /// The attempt continues without a lease.
    Released,
    TimedOut(TimeoutType, Box<Failure>),
}

/// Decides the effect of the end of a lease. `next` applies the retry policy.
///
/// The official SDKs do not report that an attempt awaits a completion by token, which outlives its
/// worker. So their attempts time out only if the activity stays open, and can still accept it.
pub(crate) fn ending(
    activity: &Activity,
    request: &EndLease,
    now: Time,
    next: impl FnOnce(&Failure) -> Next,
) -> Ending {
    let is_official = request.lease.is_of_official_sdk();
    let started = activity.started.as_ref().map(|start| start.time);
    let heartbeat = activity.heartbeat_time.filter(|time| Some(*time) >= started);
    let has_recent_heartbeat = heartbeat.is_some_and(|time| now < time + HEARTBEAT_AGE_MAX);

    match request.end {
        LeaseEnd::Unreceived => Ending::Returned,
        LeaseEnd::Waived => Ending::Released,
        LeaseEnd::Doubted if heartbeat.is_some() => Ending::Kept,
        LeaseEnd::Lapsed if is_official && has_recent_heartbeat => Ending::Released,
        LeaseEnd::Lapsed | LeaseEnd::Doubted => {
            let heartbeat_timeout = set_duration(activity.scheduled.heartbeat_timeout.as_ref());
            let (kind, failure) = failure::lapse(heartbeat_timeout.is_some());
            if !is_official || matches!(next(&failure), Next::Retry { .. }) {
                Ending::TimedOut(kind, Box::new(failure))
            } else {
                Ending::Released
            }
        }
    }
}

pub fn end_lease(tx: &mut Transaction<'_>, scheduled_event_id: i64, request: &EndLease) {
    let Some(activity) = tx.execution.activities.get(&scheduled_event_id) else { return };
    let Some(start) = &activity.started else { return };
    if !tx.execution.is_running()
        || !request.is_for(activity.lease(), tx.execution.wall_time(start.time))
    {
        return;
    }

    let now = tx.now();
    match ending(activity, request, now, |failure| super::next(activity, Some(failure), now)) {
        Ending::Kept => {}
        Ending::Returned => tx.record_activity(scheduled_event_id, ActivityRecord::Returned),
        Ending::Released => tx.record_activity(scheduled_event_id, ActivityRecord::LeaseReleased),
        Ending::TimedOut(kind, failure) => {
            tx.record_activity(scheduled_event_id, ActivityRecord::LeaseLapsed);
            if time_out(tx, scheduled_event_id, kind, *failure) {
                schedule_if_needed(tx);
            }
        }
    }
}

/// Whether a heartbeat releases the lease, because the attempt now awaits a completion by token.
pub(crate) fn is_released_by(activity: &Activity, details: Option<&Payloads>) -> bool {
    activity.lease().is_some() && details.is_some_and(is_left_open)
}

/// Whether a token is of an earlier attempt that a lapsed lease may have ended. It then stays valid,
/// because its worker may have passed it on before it died.
pub(crate) fn has_outlived_attempt(activity: &Activity, token: &TaskToken) -> bool {
    let (TokenTask::Activity { attempt, .. } | TokenTask::StandaloneActivity { attempt, .. }) =
        token.task
    else {
        return false;
    };
    activity.first_lapsed_attempt.is_some_and(|first| (first..activity.attempt).contains(&attempt))
}

/// The stand-in for the start of an attempt whose lease has lapsed, for a response by id while the
/// retry waits.
pub(crate) fn lapsed_start(
    activity: &Activity,
    identity: &str,
    now: Time,
) -> Option<ActivityStart> {
    let is_waiting = activity.started.is_none() && activity.first_lapsed_attempt.is_some();
    is_waiting.then(|| ActivityStart {
        time: now,
        identity: identity.to_owned(),
        ..ActivityStart::default()
    })
}

/// Whether the failure of an earlier attempt fails the activity. Any other would only have led to the
/// retry that has happened.
pub(crate) fn is_final(activity: &Activity, failure: Option<&Failure>) -> bool {
    let policy = activity.scheduled.retry_policy.as_ref();
    let non_retryable = policy.map_or(&[][..], |policy| &policy.non_retryable_error_types);
    failure.is_some_and(|failure| {
        matches!(failure.failure_info, Some(FailureInfo::ApplicationFailureInfo(_)))
            && !retry::is_retryable(failure, non_retryable)
    })
}

/// Whether the heartbeat of an earlier attempt counts for the current one. A worker that reports its
/// tasks would have released the lease of one that it passed on, so that attempt has to stop.
pub(crate) fn may_heartbeat_late(start: &ActivityStart) -> bool {
    start.lease.is_none_or(Lease::is_of_official_sdk)
}
