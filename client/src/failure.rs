//! Conversions between Rust errors and the API's `Failure`.

use everlog_proto::api::common::v1::{Payload, Payloads};
use everlog_proto::api::enums::v1::TimeoutType;
use everlog_proto::api::failure::v1::failure::FailureInfo;
use everlog_proto::api::failure::v1::{
    ApplicationFailureInfo, CanceledFailureInfo, Failure, TimeoutFailureInfo,
};

use crate::codec::{CodecError, renames};
use crate::error::{AppError, CallError, RemoteError, TimeoutKind};

/// The `source` field of failures created by this crate.
const SOURCE: &str = "everlog-rust";
/// Maximum depth of a failure's cause chain. Servers reject messages that are nested too deeply.
const CAUSES_MAX: usize = 20;
/// The failure type of a panic.
pub(crate) const PANIC: &str = "Panic";
/// The failure type of a call to an unregistered activity.
pub(crate) const UNKNOWN_ACTIVITY: &str = "UnknownActivity";
/// The failure type of a task that a stopping worker hands back.
const WORKER_SHUTDOWN: &str = "WorkerShutdown";
/// The failure type of an update that must be sent again, because its run is about to continue as
/// new.
pub(crate) const DEFERRED: &str = "EverlogUpdateDeferred";

/// Converts an error into an application failure.
pub(crate) fn of_error<E: AppError>(error: &E) -> Failure {
    let details =
        error.details().map(|payload| Payloads { payloads: vec![payload], ..Default::default() });
    let cause = error.caused_by().and_then(|cause| of_cause(cause, CAUSES_MAX));
    Failure { cause, ..application(error.to_string(), error.kind(), !error.retryable(), details) }
}

fn of_cause(error: RemoteError, levels: usize) -> Option<Box<Failure>> {
    let below = levels.checked_sub(1)?;
    let cause = error.cause.and_then(|cause| of_cause(*cause, below));
    Some(Box::new(Failure {
        cause,
        ..application(error.message, error.kind, !error.retryable, None)
    }))
}

/// An application failure without details.
pub(crate) fn plain(message: impl Into<String>, kind: &str, retryable: bool) -> Failure {
    application(message.into(), kind.to_owned(), !retryable, None)
}

/// The failure of an update that had no effect.
pub(crate) fn rejected(reason: String) -> Failure {
    plain(reason, "Rejected", false)
}

/// The failure that defers an update.
pub(crate) fn deferred() -> Failure {
    plain("the workflow is about to continue as new; send the update again", DEFERRED, true)
}

/// The failure of a task that its worker could not finish before it stopped.
pub(crate) fn handed_back() -> Failure {
    plain("the worker stopped before it had finished the task", WORKER_SHUTDOWN, true)
}

/// A cancellation failure.
pub(crate) fn cancelled(details: Option<Payloads>) -> Failure {
    Failure {
        message: "cancelled".into(),
        source: SOURCE.into(),
        failure_info: Some(FailureInfo::CanceledFailureInfo(CanceledFailureInfo {
            details,
            ..Default::default()
        })),
        ..Default::default()
    }
}

/// A start-to-close timeout failure.
pub(crate) fn timed_out(message: &str) -> Failure {
    Failure {
        message: message.into(),
        source: SOURCE.into(),
        failure_info: Some(FailureInfo::TimeoutFailureInfo(TimeoutFailureInfo {
            timeout_type: TimeoutType::StartToClose as i32,
            ..Default::default()
        })),
        ..Default::default()
    }
}

/// The failure type, if the failure is retryable.
pub(crate) fn retryable_kind(failure: &Failure) -> Option<&str> {
    match &failure.failure_info {
        Some(FailureInfo::ApplicationFailureInfo(info)) if info.non_retryable => None,
        Some(FailureInfo::ApplicationFailureInfo(info)) => Some(&info.r#type),
        Some(FailureInfo::CanceledFailureInfo(_)) => None,
        _ => Some(""),
    }
}

/// The message of a caught panic.
pub(crate) fn panic_message(payload: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text.clone()
    } else {
        "a panic payload that is not a string".to_owned()
    }
}

/// Converts a failure for a client. An error that does not decode is untyped.
pub(crate) fn to_call_error<E: AppError>(failure: Option<&Failure>) -> CallError<E> {
    decode(failure)
        .unwrap_or_else(|_| CallError::Other(remote(failure.unwrap_or(&Failure::default()))))
}

/// Converts the failure of a call into the error that the workflow sees.
pub(crate) fn decode<E: AppError>(failure: Option<&Failure>) -> Result<CallError<E>, CodecError> {
    let Some(failure) = failure else {
        return Ok(CallError::Other(remote(&Failure::default())));
    };

    Ok(match &failure.failure_info {
        Some(FailureInfo::ApplicationFailureInfo(info)) if info.r#type == PANIC => {
            CallError::Panicked(failure.message.clone())
        }
        Some(FailureInfo::ApplicationFailureInfo(info)) => {
            let remote = remote(failure);
            if let Some(error) = E::restore(&remote, first(info.details.as_ref()))? {
                return Ok(CallError::App(error));
            }

            let is_from_worker =
                ["Codec", UNKNOWN_ACTIVITY, WORKER_SHUTDOWN].contains(&remote.kind.as_str());
            if failure.source == SOURCE && !is_from_worker {
                let expected = std::any::type_name::<E>();
                renames::suspect(|| {
                    format!("its error is no {expected}, and so is now a `CallError::Other`")
                });
            }
            CallError::Other(remote)
        }
        Some(FailureInfo::CanceledFailureInfo(_)) => CallError::Cancelled,
        Some(FailureInfo::TimeoutFailureInfo(info)) => {
            let kind = match info.timeout_type() {
                TimeoutType::ScheduleToStart => TimeoutKind::ScheduleToStart,
                TimeoutType::ScheduleToClose => TimeoutKind::ScheduleToClose,
                TimeoutType::Heartbeat => TimeoutKind::Heartbeat,
                _ => TimeoutKind::StartToClose,
            };
            CallError::Timeout(kind, failure.cause.as_deref().map(remote))
        }
        Some(
            FailureInfo::ActivityFailureInfo(_)
            | FailureInfo::ChildWorkflowExecutionFailureInfo(_)
            | FailureInfo::NexusOperationExecutionFailureInfo(_),
        ) => decode(failure.cause.as_deref())?,
        _ => CallError::Other(remote(failure)),
    })
}

/// Converts a failure into an untyped error.
pub(crate) fn remote(failure: &Failure) -> RemoteError {
    let (kind, retryable) = match &failure.failure_info {
        Some(FailureInfo::ApplicationFailureInfo(info)) => {
            (info.r#type.clone(), !info.non_retryable)
        }
        Some(FailureInfo::TimeoutFailureInfo(_)) => ("Timeout".into(), true),
        Some(FailureInfo::CanceledFailureInfo(_)) => ("Cancelled".into(), false),
        Some(FailureInfo::TerminatedFailureInfo(_)) => ("Terminated".into(), false),
        Some(FailureInfo::ServerFailureInfo(info)) => ("Server".into(), !info.non_retryable),
        _ => (String::new(), true),
    };

    RemoteError {
        kind,
        message: failure.message.clone(),
        retryable,
        cause: failure.cause.as_deref().map(|cause| Box::new(remote(cause))),
    }
}

fn application(
    message: String,
    kind: String,
    non_retryable: bool,
    details: Option<Payloads>,
) -> Failure {
    Failure {
        message,
        source: SOURCE.into(),
        failure_info: Some(FailureInfo::ApplicationFailureInfo(ApplicationFailureInfo {
            r#type: kind,
            non_retryable,
            details,
            ..Default::default()
        })),
        ..Default::default()
    }
}

fn first(payloads: Option<&Payloads>) -> Option<&Payload> {
    payloads?.payloads.first()
}
