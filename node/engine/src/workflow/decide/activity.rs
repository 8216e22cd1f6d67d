//! Activities of a workflow: scheduled by a command, and retried until they close.
//!
//! The history has one Scheduled event and, later, one Started event just before the closing event.
//! Attempts, their failures and heartbeats are internal records, so retries do not grow the
//! history. The Started event describes only the last attempt, and carries its real start time.
//!
//! The start of an attempt is recorded, but dispatch does not wait for the commit. If the record is
//! lost in a leader change, the attempt is dispatched again and the first response wins; the task
//! token has the contents of the lost record. A lost attempt would not count towards a maximum,
//! hence [`must_be_durable_before_dispatch`].
//!
//! The [timeouts and heartbeats] are Temporal's.
//!
//! [timeouts and heartbeats]: https://docs.temporal.io/encyclopedia/detecting-activity-failures

mod command;
mod describe;
mod dispatch;
mod failure;
mod lease;
mod options;
mod pause;
pub(super) mod records;
mod reset;
mod respond;
mod select;
mod timeout;

#[cfg(test)]
mod tests;

pub use command::{NO_SESSIONS, check_options, normalise_start, request_cancel, schedule};
pub use describe::pending_info;
pub(super) use dispatch::eager_request_id;
pub use dispatch::{
    attach_input, priority, start_eagerly, start_task, undo_eager_starts, undo_start,
};
pub use failure::oversize;
pub use lease::end_lease;
pub use options::{current as current_options, update as update_options};
pub use pause::{pause, unpause};
pub use reset::reset;
pub use respond::{cancel, complete, fail, heartbeat};
pub use timeout::wake;

// Shared with standalone activities.
pub(crate) use command::normalise_timeouts;
pub use command::priority_error;
pub(crate) use failure::{
    CANCEL_DETAILS_TOO_LARGE, HEARTBEAT_TOO_LARGE, RESULT_TOO_LARGE, kept, no_time_to_retry,
    reported, server_failure, timeout as timed_out,
};
pub(crate) use lease::{
    Ending, ending, has_outlived_attempt, is_final, is_released_by, lapsed_start,
    may_heartbeat_late,
};
pub use options::camel_case;
pub(crate) use options::merge as merge_options;
pub(crate) use timeout::rank as timeout_rank;

use std::time::Duration;

use everlog_proto::api::{
    enums::v1::{RetryState, TimeoutType},
    failure::v1::{Failure, failure::FailureInfo},
    history::v1::{ActivityTaskStartedEventAttributes, history_event::Attributes},
};
use everlog_state::{
    base::codec::Proto,
    workflow::execution::{Activity, ActivityStart},
};
use everlog_types::time::Time;

use crate::workflow::{
    decide::retry::{self, Next},
    transaction::Transaction,
};

/// Whether the start must be committed before the worker receives the task, because the attempt
/// must not run twice: it counts towards a maximum, or holds a concurrency slot.
pub fn must_be_durable_before_dispatch(activity: &Activity) -> bool {
    let policy = activity.scheduled.retry_policy.as_ref();
    activity.claim().is_some() || policy.is_some_and(|policy| policy.maximum_attempts > 0)
}

/// Schedules a retry after this failure, or returns why there is none.
fn retry(
    tx: &mut Transaction<'_>,
    scheduled_event_id: i64,
    failure: Option<&Failure>,
) -> Result<(), RetryState> {
    let now = tx.now();
    let activity = records::pending(tx, scheduled_event_id);
    let after = match next(activity, failure, now) {
        Next::Retry { after } => after,
        Next::Stop(state) => return Err(state),
    };

    // For a paused activity, the unpause sets the time of the next attempt.
    let scheduled_time = if activity.is_paused() { activity.scheduled_time } else { now + after };
    let kept_bytes_max = tx.ctx.limits.activity_failure_bytes_max;
    let retry = records::Retry {
        attempt: activity.attempt + 1,
        scheduled_time,
        interval: after,
        failure: failure.map(|failure| Proto(failure::kept(failure, kept_bytes_max))),
        at: now,
    };
    records::retry(tx, scheduled_event_id, retry);
    Ok(())
}

fn next(activity: &Activity, failure: Option<&Failure>, now: Time) -> Next {
    let policy = activity.scheduled.retry_policy.as_ref();
    if policy.is_some() && activity.cancel_requested() {
        return Next::Stop(RetryState::CancelRequested);
    }
    if policy.is_some() && failure.is_some_and(is_schedule_timeout) {
        return Next::Stop(RetryState::Timeout);
    }

    if activity.is_paused()
        && let Some(policy) = policy
    {
        // The limits on attempts and time do not apply while the activity is paused: the operator
        // decides.
        let is_final = failure.is_some_and(|failure| {
            !retry::is_retryable(failure, &policy.non_retryable_error_types)
        });
        let stop = Next::Stop(RetryState::NonRetryableFailure);
        return if is_final { stop } else { Next::Retry { after: Duration::ZERO } };
    }

    retry::next_of_activity(policy, activity.attempt, activity.expiration(), failure, now)
}

/// Whether the failure is a schedule-to-start or schedule-to-close timeout, which a retry would hit
/// as well.
pub(crate) fn is_schedule_timeout(failure: &Failure) -> bool {
    let Some(FailureInfo::TimeoutFailureInfo(info)) = &failure.failure_info else { return false };
    matches!(info.timeout_type(), TimeoutType::ScheduleToStart | TimeoutType::ScheduleToClose)
}

/// Writes the event that closes an activity, preceded by the Started event if an attempt is
/// started. `closing` gets the id of that event, or 0 if there is none or it is buffered (the flush
/// then fills it in).
fn close(
    tx: &mut Transaction<'_>,
    scheduled_event_id: i64,
    start: Option<&ActivityStart>,
    closing: impl FnOnce(i64) -> Attributes,
) {
    let started_event_id = match start {
        Some(start) => write_started(tx, scheduled_event_id, start),
        None => 0,
    };
    tx.event(closing(started_event_id));
}

fn write_started(tx: &mut Transaction<'_>, scheduled_event_id: i64, start: &ActivityStart) -> i64 {
    let activity = records::pending(tx, scheduled_event_id);
    let attributes = ActivityTaskStartedEventAttributes {
        scheduled_event_id,
        identity: start.identity.clone(),
        request_id: start.request_id.clone(),
        attempt: activity.attempt,
        last_failure: activity.last_failure.clone().map(|failure| failure.0),
        #[allow(deprecated, reason = "workers without deployments send only this")]
        worker_version: super::workflow_task::stamp_of(&start.build_id),
        ..Default::default()
    };
    tx.event_at(start.time, Attributes::ActivityTaskStartedEventAttributes(attributes))
}
