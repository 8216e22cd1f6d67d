//! The four activity timeouts. Schedule-to-start and schedule-to-close close the activity;
//! start-to-close and heartbeat fail only the attempt, which may be retried.

use everlog_proto::api::{
    enums::v1::{RetryState, TimeoutType},
    failure::v1::{Failure, failure::FailureInfo},
};
use everlog_state::{
    base::codec::Proto,
    standalone::state::{Outcome, Status},
};
use everlog_types::time::Time;

use super::{body_of, deadlines, end_attempt};
use crate::{
    standalone::transaction::Transaction,
    workflow::decide::activity::{no_time_to_retry, timed_out, timeout_rank},
};

/// Fires the earliest expired timeout.
pub(in crate::standalone) fn time_out(tx: &mut Transaction<'_>) {
    let now = tx.ctx.now;
    let body = body_of(&tx.state);
    // An attempt times out at most once. Ties are broken by `timeout_rank`.
    let due: Option<(Time, u8, TimeoutType)> = deadlines(body)
        .filter(|(_, at)| *at <= now)
        .map(|(kind, at)| (at, timeout_rank(kind), kind))
        .min_by_key(|(at, rank, _)| (*at, *rank));
    if let Some((_, _, kind)) = due {
        fire(tx, kind, timed_out(kind));
    }
}

/// Fires a timeout with this failure.
pub(super) fn fire(tx: &mut Transaction<'_>, kind: TimeoutType, failure: Failure) {
    // Only the final failure has the previous one as its cause, so that causes do not pile up.
    let plain = Failure { source: String::new(), ..failure };
    let failure = described(tx, plain.clone());
    let retry_state = match kind {
        TimeoutType::ScheduleToClose if tx.state.cancel.is_some() => RetryState::CancelRequested,
        TimeoutType::ScheduleToStart | TimeoutType::ScheduleToClose => RetryState::Timeout,
        _ => match end_attempt(tx, None, Some(&plain), Some(&failure)) {
            Ok(()) => return,
            Err(state) => state,
        },
    };

    let is_of_attempt = matches!(kind, TimeoutType::StartToClose | TimeoutType::Heartbeat);
    let failure = if is_of_attempt && retry_state == RetryState::Timeout {
        Failure { cause: failure.cause.clone(), ..described(tx, no_time_to_retry()) }
    } else {
        failure
    };
    let outcome =
        Outcome { result: None, failure: Some(Proto(failure)), retry_state: retry_state as i32 };
    tx.close(Status::TimedOut, outcome, "");
}

/// Adds the last heartbeat details, and the previous failure as the cause. Temporal sets no source
/// here.
fn described(tx: &Transaction<'_>, mut failure: Failure) -> Failure {
    let body = body_of(&tx.state);
    if let Some(FailureInfo::TimeoutFailureInfo(info)) = &mut failure.failure_info {
        info.last_heartbeat_details =
            body.activity.heartbeat_details.clone().map(|details| details.0);
    }
    failure.source = String::new();
    failure.cause = body.activity.last_failure.clone().map(|failure| Box::new(failure.0));
    failure
}
