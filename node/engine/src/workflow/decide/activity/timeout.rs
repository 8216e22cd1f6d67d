//! The four activity timeouts.
//!
//! Schedule-to-start and schedule-to-close close the activity. Start-to-close and heartbeat fail
//! only the attempt, which is retried like any other failure.

use everlog_proto::api::{
    enums::v1::{RetryState, TimeoutType},
    failure::v1::{Failure, failure::FailureInfo},
    history::v1::{ActivityTaskTimedOutEventAttributes, history_event::Attributes},
};
use everlog_state::{
    activity::{ActivityRecord, all_deadlines},
    workflow::execution::Activity,
};
use everlog_types::time::Time;

use super::{failure, records};
use crate::workflow::transaction::Transaction;

/// An expired timeout of one attempt. Timeouts fire ordered by time, then activity, then type
/// ([timer_sequence.go]).
///
/// [timer_sequence.go]: https://github.com/temporalio/temporal/blob/v1.32.0/service/history/workflow/timer_sequence.go
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Time,
    scheduled_event_id: i64,
    kind: TimeoutType,
    attempt: i32,
}

/// Fires expired timeouts, ends expired backoffs and marks long-running attempts. Returns whether
/// an activity closed, in which case the workflow needs a task.
pub fn wake(tx: &mut Transaction<'_>) -> bool {
    let now = tx.now();
    let mut due: Vec<Due> = tx
        .execution
        .activities
        .due(now)
        .flat_map(|(id, activity)| {
            deadlines(activity).map(|(kind, at)| Due {
                at,
                scheduled_event_id: *id,
                kind,
                attempt: activity.attempt,
            })
        })
        .filter(|due| due.at <= now)
        .collect();
    // On a tie: schedule-to-start, then schedule-to-close, then start-to-close.
    due.sort_unstable_by_key(|due| (due.at, due.scheduled_event_id, rank(due.kind)));

    let mut closed = false;
    for due in due {
        // An earlier timeout may have closed the activity or replaced this attempt.
        let attempt =
            tx.execution.activities.get(&due.scheduled_event_id).map(|activity| activity.attempt);
        if attempt == Some(due.attempt) {
            closed |= time_out(tx, due.scheduled_event_id, due.kind, failure::timeout(due.kind));
        }
    }

    let ready = tx
        .execution
        .activities
        .due(now)
        .filter(|(_, it)| it.is_backing_off() && it.scheduled_time <= now);
    for scheduled_event_id in ready.map(|(id, _)| *id).collect::<Vec<_>>() {
        tx.record_activity(scheduled_event_id, ActivityRecord::BackoffEnded);
    }

    let long = tx
        .execution
        .activities
        .due(now)
        .filter(|(_, it)| it.long_running_at().is_some_and(|at| at <= now));
    for scheduled_event_id in long.map(|(id, _)| *id).collect::<Vec<_>>() {
        tx.record_activity(scheduled_event_id, ActivityRecord::LongRunning);
    }
    closed
}

pub(crate) fn rank(kind: TimeoutType) -> u8 {
    match kind {
        TimeoutType::ScheduleToStart => 0,
        TimeoutType::ScheduleToClose => 1,
        TimeoutType::StartToClose => 2,
        _ => 3,
    }
}

/// The timeouts that apply in the current state. None apply while the activity is paused; those
/// that expire in the meantime fire when it is unpaused.
pub(super) fn deadlines(activity: &Activity) -> impl Iterator<Item = (TimeoutType, Time)> + use<> {
    let running = if activity.is_paused() { None } else { Some(all_deadlines(activity)) };
    running.into_iter().flatten()
}

/// Fires a timeout. Returns whether that has closed the activity.
pub(super) fn time_out(
    tx: &mut Transaction<'_>,
    scheduled_event_id: i64,
    kind: TimeoutType,
    failure: Failure,
) -> bool {
    let Err(retry_state) = super::retry(tx, scheduled_event_id, Some(&failure)) else {
        return false;
    };

    let activity = records::pending(tx, scheduled_event_id);
    let mut failure = if retry_state == RetryState::Timeout && kind != TimeoutType::ScheduleToStart
    {
        failure::no_time_to_retry()
    } else {
        failure
    };
    if let Some(FailureInfo::TimeoutFailureInfo(info)) = &mut failure.failure_info {
        info.last_heartbeat_details = activity.heartbeat_details.clone().map(|details| details.0);
    }
    failure.cause = activity.last_failure.clone().map(|failure| Box::new(failure.0));

    let start = activity.started.clone();
    super::close(tx, scheduled_event_id, start.as_ref(), |started_event_id| {
        Attributes::ActivityTaskTimedOutEventAttributes(ActivityTaskTimedOutEventAttributes {
            failure: Some(failure),
            scheduled_event_id,
            started_event_id,
            retry_state: retry_state as i32,
        })
    });
    true
}
