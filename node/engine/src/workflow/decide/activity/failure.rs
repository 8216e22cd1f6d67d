//! Failures that the server creates or truncates.
//!
//! A failure comes from user code and can have any size. Rejecting an oversized one would leave the
//! attempt hanging, so it is truncated and wrapped in a server failure; the user sees both.

use everlog_proto::api::{
    enums::v1::TimeoutType,
    failure::v1::{
        ApplicationFailureInfo, Failure, ServerFailureInfo, TimeoutFailureInfo,
        failure::FailureInfo,
    },
    workflowservice::v1::RespondActivityTaskFailedRequest,
};
use prost::Message;

use crate::{base::limits::Limits, workflow::decide::retry::timeout_name};

pub(crate) const RESULT_TOO_LARGE: &str = "Complete result exceeds size limit.";
pub(crate) const CANCEL_DETAILS_TOO_LARGE: &str = "Cancel details exceed size limit.";
pub(crate) const HEARTBEAT_TOO_LARGE: &str = "Heartbeat details exceed size limit.";
const FAILURE_TOO_LARGE: &str = "Failure exceeds size limit.";

const WORKER_LOST: &str = "its worker is gone, or no longer runs the attempt";
const NO_TIME_TO_RETRY: &str = "Not enough time to schedule next retry before activity ScheduleToClose timeout, giving up retrying";

/// Maximum depth of causes in a truncated failure.
const CAUSES_MAX: usize = 20;

/// Approximate protobuf overhead of a string, an application failure and any other failure.
const STRING_FRAME_BYTES: usize = 4;
const APPLICATION_FRAME_BYTES: usize = 8;
const FRAME_BYTES: usize = 4;

/// A non-retryable server failure.
pub(crate) fn server_failure(message: &str) -> Failure {
    wrapped(message, true, None)
}

fn wrapped(message: &str, non_retryable: bool, cause: Option<Failure>) -> Failure {
    Failure {
        message: message.to_owned(),
        cause: cause.map(Box::new),
        failure_info: Some(FailureInfo::ServerFailureInfo(ServerFailureInfo {
            non_retryable,
            ..Default::default()
        })),
        ..Failure::default()
    }
}

pub(crate) fn timeout(kind: TimeoutType) -> Failure {
    timed_out(format!("activity {} timeout", timeout_name(kind)), kind)
}

/// The timeout of an attempt whose lease has lapsed. Its type is that of the timeout that would have
/// shown the loss of the worker, so that workflows and retry policies treat both alike.
pub(super) fn lapse(has_heartbeat_timeout: bool) -> (TimeoutType, Failure) {
    let kind =
        if has_heartbeat_timeout { TimeoutType::Heartbeat } else { TimeoutType::StartToClose };
    (kind, timed_out(format!("activity {} timeout: {WORKER_LOST}", timeout_name(kind)), kind))
}

/// The schedule-to-close timeout reported when a retry would start after the expiration.
pub(crate) fn no_time_to_retry() -> Failure {
    timed_out(NO_TIME_TO_RETRY.into(), TimeoutType::ScheduleToClose)
}

fn timed_out(message: String, kind: TimeoutType) -> Failure {
    let info = TimeoutFailureInfo { timeout_type: kind as i32, ..Default::default() };
    Failure {
        message,
        source: "Server".into(),
        failure_info: Some(FailureInfo::TimeoutFailureInfo(info)),
        ..Failure::default()
    }
}

/// The failure to record for a reported one. If it is too large, it is truncated and becomes
/// non-retryable.
pub(crate) fn reported(failure: &Failure, limits: &Limits) -> Failure {
    if failure.encoded_len() <= limits.blob_bytes_max {
        return failure.clone();
    }
    wrapped(FAILURE_TOO_LARGE, true, Some(truncate(failure, limits.blob_bytes_warn, CAUSES_MAX)))
}

/// The failure to store for an attempt that is retried, truncated to about `bytes_max`.
pub(crate) fn kept(failure: &Failure, bytes_max: usize) -> Failure {
    if failure.encoded_len() <= bytes_max {
        return failure.clone();
    }
    wrapped(FAILURE_TOO_LARGE, false, Some(truncate(failure, bytes_max, CAUSES_MAX)))
}

/// The value of `RespondActivityTaskFailedResponse.failures`: one entry for each oversized part of
/// the request.
pub fn oversize(request: &RespondActivityTaskFailedRequest, limits: &Limits) -> Vec<Failure> {
    let mut failures = Vec::new();
    if request.last_heartbeat_details.as_ref().map_or(0, Message::encoded_len)
        > limits.blob_bytes_max
    {
        failures.push(server_failure(HEARTBEAT_TOO_LARGE));
    }
    if let Some(failure) = &request.failure
        && failure.encoded_len() > limits.blob_bytes_max
    {
        failures.push(reported(failure, limits));
    }
    failures
}

/// Truncates a failure to about `bytes` ([failure.go]). The budget is spent in order
/// of importance: type, source, message, stack trace, cause.
///
/// [failure.go]: https://github.com/temporalio/temporal/blob/v1.32.0/common/failure/failure.go
fn truncate(failure: &Failure, bytes: usize, causes: usize) -> Failure {
    let mut budget = Budget(bytes);
    let failure_info = match &failure.failure_info {
        Some(FailureInfo::ApplicationFailureInfo(info)) => {
            let r#type = budget.text(&info.r#type);
            budget.spend(APPLICATION_FRAME_BYTES);
            let info = ApplicationFailureInfo {
                r#type,
                non_retryable: info.non_retryable,
                ..Default::default()
            };
            Some(FailureInfo::ApplicationFailureInfo(info))
        }
        Some(FailureInfo::ServerFailureInfo(info)) => {
            budget.spend(FRAME_BYTES);
            Some(FailureInfo::ServerFailureInfo(info.clone()))
        }
        _ => None,
    };

    let source = budget.text(&failure.source);
    let message = budget.text(&failure.message);
    let stack_trace = budget.text(&failure.stack_trace);
    let cause = match &failure.cause {
        Some(cause) if budget.0 > FRAME_BYTES && causes > 0 => {
            Some(Box::new(truncate(cause, budget.0 - FRAME_BYTES, causes - 1)))
        }
        _ => None,
    };
    Failure { message, source, stack_trace, cause, failure_info, ..Failure::default() }
}

/// The remaining bytes.
struct Budget(usize);

impl Budget {
    fn spend(&mut self, bytes: usize) {
        // A frame is counted after its contents, and may exceed what is left.
        self.0 = self.0.saturating_sub(bytes);
    }

    /// The longest prefix of whole characters that fits the budget.
    fn text(&mut self, text: &str) -> String {
        let prefix = &text[..text.floor_char_boundary(self.0)];
        if !prefix.is_empty() {
            self.spend(prefix.len() + STRING_FRAME_BYTES);
        }
        prefix.to_owned()
    }
}
