//! Applies the events and records of activities.

use std::time::Duration;

use everlog_proto::api::{
    activity::v1::ActivityOptions,
    common::v1::RetryPolicy,
    failure::v1::Failure,
    history::v1::{ActivityTaskCancelRequestedEventAttributes, ActivityTaskScheduledEventAttributes},
};

use super::pause;
use crate::{
    base::{codec::Proto, heap, time::Time},
    workflow::execution::{Activity, ActivityStart, Execution, Pause},
};

/// The memory up to which an input stays in the state, which saves a read at each dispatch. Part of the stored format.
const INLINE_INPUT_BYTES_MAX: usize = 2 << 10;

pub(super) fn scheduled(
    execution: &mut Execution,
    attributes: &ActivityTaskScheduledEventAttributes,
    event_id: i64,
    at: Time,
) {
    let mut scheduled = attributes.clone();
    let is_input_in_history =
        heap::input_bytes(scheduled.input.as_ref(), scheduled.header.as_ref()) > INLINE_INPUT_BYTES_MAX;
    if is_input_in_history {
        (scheduled.input, scheduled.header) = (None, None);
    }
    let activity = Activity {
        scheduled: Proto(scheduled).into(),
        is_input_in_history,
        reached_time: at,
        first_scheduled_time: at,
        scheduled_time: at,
        attempt: 1,
        ..Activity::default()
    };
    execution.activities.insert(event_id, activity.into());
}

pub(super) fn cancel_requested(
    execution: &mut Execution,
    attributes: &ActivityTaskCancelRequestedEventAttributes,
    event_id: i64,
) {
    change(execution, attributes.scheduled_event_id, |activity| {
        activity.cancel_requested_event_id = event_id;
    });
}

pub(super) fn finished(execution: &mut Execution, scheduled_event_id: i64) {
    let finished = execution.activities.remove(&scheduled_event_id);
    if finished.is_some_and(|activity| activity.is_paused()) {
        pause::update_info(execution);
    }
}

/// Changes an activity if it is pending.
pub(super) fn change(execution: &mut Execution, scheduled_event_id: i64, change: impl FnOnce(&mut Activity)) {
    if let Some(activity) = execution.activities.get_mut(&scheduled_event_id) {
        change(activity);
    }
}

pub(super) fn started(
    execution: &mut Execution,
    scheduled_event_id: i64,
    attempt: i32,
    start: &ActivityStart,
) {
    change(execution, scheduled_event_id, |activity| {
        if activity.attempt == attempt {
            activity.start(start);
        }
    });
}

/// Schedules the retry of a failed attempt.
pub(super) fn schedule_retry(
    activity: &mut Activity,
    attempt: i32,
    scheduled_time: Time,
    interval: Duration,
    failure: Option<&Proto<Failure>>,
    at: Time,
) {
    activity.attempt = attempt;
    activity.scheduled_time = scheduled_time;
    activity.retry_interval = Some(interval);
    activity.last_failure = failure.cloned();
    activity.last_attempt_complete_time = Some(at);
    activity.clear_attempt();
}

pub(super) fn paused(execution: &mut Execution, scheduled_event_id: i64, pause: Option<&Pause>) {
    change(execution, scheduled_event_id, |activity| {
        activity.pause = pause.cloned();
        activity.stamp += 1;
    });
    pause::update_info(execution);
}

/// Restarts the attempt count at 1.
pub(super) fn reset_attempts(activity: &mut Activity) {
    if activity.attempt != 1 {
        activity.attempt = 1;
        activity.generation += 1;
    }
}

/// Sets a new dispatch time and clears the last failure.
pub(super) fn reschedule(activity: &mut Activity, scheduled_time: Time) {
    activity.scheduled_time = scheduled_time;
    activity.retry_interval = activity.last_attempt_complete_time.map(|ended| scheduled_time.since(ended));
    activity.last_failure = None;
    activity.stamp += 1;
    activity.clear_attempt();
}

/// Replaces the options, saving the original ones the first time. Earlier offers become invalid.
pub(super) fn set_options(activity: &mut Activity, options: &Proto<ActivityOptions>) {
    if activity.original_options.is_none() {
        activity.original_options = Some(Proto(activity.options()));
    }
    let scheduled = &mut activity.scheduled.0;
    scheduled.task_queue = options.task_queue.clone();
    scheduled.schedule_to_close_timeout = options.schedule_to_close_timeout;
    scheduled.schedule_to_start_timeout = options.schedule_to_start_timeout;
    scheduled.start_to_close_timeout = options.start_to_close_timeout;
    scheduled.heartbeat_timeout = options.heartbeat_timeout;
    if let (Some(policy), Some(new)) = (&mut scheduled.retry_policy, &options.retry_policy) {
        let types = std::mem::take(&mut policy.non_retryable_error_types);
        *policy = RetryPolicy { non_retryable_error_types: types, ..new.clone() };
    }
    scheduled.priority = options.priority.clone();
    activity.stamp += 1;
}
