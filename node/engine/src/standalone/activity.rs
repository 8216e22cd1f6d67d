//! Standalone activities: their attempts, from start to outcome.
//!
//! As for a workflow's activity, the start of an attempt is recorded, but dispatch does not wait
//! for the commit unless the attempts are limited ([`must_be_durable_before_dispatch`]). The task
//! token proves that the attempt was started.

mod describe;
mod dispatch;
mod lease;
mod operations;
mod options;
mod respond;
mod start;
mod timeout;

use std::time::Duration;

use everlog_proto::api::{enums::v1::RetryState, failure::v1::Failure};
use everlog_state::{
    activity::ActivityRecord,
    base::codec::Proto,
    standalone::{
        record::StandaloneRecord,
        state::{ActivityBody, Standalone, Status},
    },
};
use everlog_types::time::{Time, set_duration};

use super::transaction::Transaction;
use crate::workflow::decide::{
    activity::{is_schedule_timeout, kept},
    retry::{self, Next},
};

pub(super) use describe::status;
pub use describe::{Shown, info, outcome};
pub(super) use dispatch::end_backoff;
pub use dispatch::{
    cancel_command, cancel_command_sent, on_semaphore_message, start_task, stored_task, token,
    undo_start,
};
pub use lease::end_lease;
pub use operations::{pause, reset, unpause};
pub use options::{current as current_options, update as update_options};
pub(super) use respond::close_as_canceled;
pub use respond::{cancel, complete, fail, heartbeat};
pub use start::start;
pub(super) use timeout::time_out;

pub use crate::workflow::decide::activity::must_be_durable_before_dispatch;
pub use everlog_state::standalone::state::{deadlines, dispatch_time};

/// The state of an activity, named as in Temporal's error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Scheduled,
    Started,
    CancelRequested,
    Paused,
    PauseRequested,
    ResetRequested,
    Closed(Status),
}

impl Stage {
    pub fn of(state: &Standalone) -> Stage {
        let Some(body) = state.running_activity() else { return Stage::Closed(state.status) };
        let is_paused = body.activity.is_paused();

        if !is_started(body) {
            if is_paused { Stage::Paused } else { Stage::Scheduled }
        } else if state.cancel.is_some() {
            Stage::CancelRequested
        } else if body.reset.is_some() {
            Stage::ResetRequested
        } else if is_paused {
            Stage::PauseRequested
        } else {
            Stage::Started
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Stage::Scheduled => "Scheduled",
            Stage::Started => "Started",
            Stage::CancelRequested => "CancelRequested",
            Stage::Paused => "Paused",
            Stage::PauseRequested => "PauseRequested",
            Stage::ResetRequested => "ResetRequested",
            Stage::Closed(status) => status.name(),
        }
    }
}

/// Whether a worker has started the current attempt.
pub(super) fn is_started(body: &ActivityBody) -> bool {
    body.activity.started.is_some()
}

/// The body of a run that the caller has found to be an activity.
fn body_of(state: &Standalone) -> &ActivityBody {
    state.activity().expect("the run is an activity")
}

/// Records one state transition.
fn record(tx: &mut Transaction<'_>, steps: impl Into<Vec<ActivityRecord>>) {
    tx.record(StandaloneRecord::Activity(steps.into()));
}

/// Restarts the attempt count at 1.
fn record_reset(
    tx: &mut Transaction<'_>,
    scheduled_time: Time,
    drops_heartbeats: bool,
    keeps_pause: bool,
) {
    let mut steps = vec![
        ActivityRecord::AttemptsReset,
        ActivityRecord::Rescheduled { scheduled_time, interval: None },
    ];
    if drops_heartbeats {
        steps.push(ActivityRecord::HeartbeatCleared);
    }
    if !keeps_pause {
        steps.push(ActivityRecord::Paused(None));
    }
    record(tx, steps);
}

/// Ends the current attempt and schedules a retry. If there is no retry, returns the reason and
/// stores `last` as the last failure.
fn end_attempt(
    tx: &mut Transaction<'_>,
    identity: Option<&str>,
    failure: Option<&Failure>,
    last: Option<&Failure>,
) -> Result<(), RetryState> {
    let now = tx.ctx.now;
    let body = body_of(&tx.state);
    let attempt = body.activity.attempt;
    let reset = body.reset;
    let next = next(&tx.state, body, failure, now);

    // The failure of an attempt that is retried is truncated.
    let bytes_max = tx.ctx.limits.activity_failure_bytes_max;
    let kept = match next {
        Next::Retry { .. } => failure.map(|failure| kept(failure, bytes_max)),
        Next::Stop(_) => last.cloned(),
    };
    let mut steps = vec![ActivityRecord::AttemptFailed { at: now, failure: kept.map(Proto) }];
    steps.extend(identity.map(|identity| ActivityRecord::Worker(identity.to_owned())));
    record(tx, steps);

    let after = match next {
        Next::Retry { after } => after,
        Next::Stop(state) => return Err(state),
    };
    record(
        tx,
        [ActivityRecord::Retry {
            attempt: attempt + 1,
            scheduled_time: now + after,
            interval: after,
            is_persistent: false,
        }],
    );

    if let Some(reset) = reset {
        if reset.restores_options {
            options::restore(tx);
        }
        record_reset(tx, now, reset.drops_heartbeats, reset.keeps_pause);
    }
    Ok(())
}

fn next(state: &Standalone, body: &ActivityBody, failure: Option<&Failure>, now: Time) -> Next {
    let activity = &body.activity;
    let policy = activity.scheduled.retry_policy.as_ref();
    if state.cancel.is_some() {
        return Next::Stop(RetryState::CancelRequested);
    }
    if failure.is_some_and(is_schedule_timeout) {
        return Next::Stop(RetryState::NonRetryableFailure);
    }
    if body.reset.is_some() {
        return Next::Retry { after: Duration::ZERO };
    }

    // Unlike in a workflow, the policy applies if the worker asks for a delay of zero.
    let non_retryable = policy.map_or(&[][..], |policy| &policy.non_retryable_error_types);
    let failure =
        failure.filter(|it| requests_delay(it) || !retry::is_retryable(it, non_retryable));
    retry::next_of_activity(policy, activity.attempt, activity.expiration(), failure, now)
}

/// Whether the worker has chosen the backoff after this failure.
fn requests_delay(failure: &Failure) -> bool {
    set_duration(retry::requested_delay(failure)).is_some()
}
