//! The caller's state of Nexus operations, and their pending calls.
//!
//! A command schedules an operation, and the handler of an endpoint, in another namespace or system, executes it.
//! Pending calls are computed from the state ([`crate::workflow::pending`]); the runtime makes each call and reports an
//! [`Outcome`]. Calls are at least once, because a new leader may repeat one. Handlers deduplicate by request id, and
//! an outcome counts only for its own attempt.

pub mod callback;
pub mod links;

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::{
    common::v1::{Link, Payload},
    enums::v1::{
        NexusOperationCancellationState as CancelState, PendingNexusOperationState as State, TimeoutType,
    },
    failure::v1::Failure,
    history::v1::NexusOperationScheduledEventAttributes,
    workflow::v1::{NexusOperationCancellationInfo, PendingNexusOperationInfo},
};
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::Proto,
        time::{Time, set_duration},
    },
    workflow::{execution::Execution, nexus::callback::OperationRef},
};

/// The endpoint of the server's own operations. It has no id, and its name is reserved.
pub const SYSTEM_ENDPOINT: &str = "__temporal_system";
/// The timeout of one call: `component.nexusoperations.request.timeout`.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// No call is made with less time left: `component.nexusoperations.limit.request.timeout.min`.
pub const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(1500);

/// A pending operation. A workflow drops its input once it has started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NexusOperation {
    pub scheduled: Proto<NexusOperationScheduledEventAttributes>,
    pub scheduled_time: Time,
    /// The attempts of the start call.
    pub start: Attempts,
    /// Set once the handler has started the operation asynchronously.
    pub started_time: Option<Time>,
    pub operation_token: String,
    pub cancel: Option<NexusCancel>,
}

/// A cancel request. It is sent to the handler once the operation has started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NexusCancel {
    pub requested_event_id: i64,
    pub requested_time: Time,
    pub attempts: Attempts,
    /// Set once the request is delivered or permanently rejected.
    pub resolution: Option<Resolution>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution {
    Succeeded,
    Failed,
}

/// The attempts of one call, which is retried with exponential backoff.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Attempts {
    /// The number of finished attempts.
    pub made: i32,
    pub last_complete_time: Option<Time>,
    pub last_failure: Option<Proto<Failure>>,
    /// The earliest time of the next attempt.
    pub next_time: Time,
}

impl Attempts {
    /// No attempts so far; the first is due at `next_time`.
    pub fn from(next_time: Time) -> Attempts {
        Attempts { next_time, ..Attempts::default() }
    }

    pub fn succeed(&mut self, at: Time) {
        self.made += 1;
        self.last_complete_time = Some(at);
        self.last_failure = None;
    }

    pub fn fail(&mut self, at: Time, failure: Option<Proto<Failure>>, next_time: Time) {
        self.made += 1;
        self.last_complete_time = Some(at);
        self.last_failure = failure;
        self.next_time = next_time;
    }

    pub fn is_backing_off(&self, now: Time) -> bool {
        self.made > 0 && self.next_time > now
    }
}

/// A call to a handler.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Call {
    pub endpoint_id: String,
    pub endpoint: String,
    pub service: String,
    pub operation: String,
    pub header: BTreeMap<String, String>,
    pub what: CallOf,
    /// The time after which the response is useless, and the timeout that fires then.
    pub deadline: Option<(Time, TimeoutKind)>,
    /// The operation's schedule-to-close deadline.
    pub closes_at: Option<Time>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum CallOf {
    Start {
        request_id: String,
        input: Option<Proto<Payload>>,
        /// The callback token, which the handler returns with the completion.
        callback: OperationRef,
        /// The operation's start-to-close timeout.
        operation_timeout: Option<Duration>,
    },
    Cancel {
        operation_token: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimeoutKind {
    ScheduleToStart,
    ScheduleToClose,
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Outcome {
    /// The operation continues asynchronously, under this token.
    Started {
        operation_token: String,
        links: Vec<Proto<Link>>,
    },
    Succeeded {
        payload: Option<Proto<Payload>>,
        links: Vec<Proto<Link>>,
    },
    /// The operation itself failed or was canceled.
    Unsuccessful {
        failure: Box<Proto<Failure>>,
        canceled: bool,
    },
    /// The call has failed.
    Error {
        failure: Box<Proto<Failure>>,
        retryable: bool,
    },
    /// There is not enough time left for another call.
    TooLate(TimeoutKind),
    /// The cancel request or the completion was accepted.
    Accepted,
}

impl NexusOperation {
    /// `endpoint/service/operation`.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}/{}", self.scheduled.endpoint, self.scheduled.service, self.scheduled.operation)
    }

    /// The failure of the last attempt, until the operation has started.
    pub(crate) fn start_failure(&self) -> Option<&Failure> {
        self.start.last_failure.as_deref().filter(|_| self.started_time.is_none())
    }

    pub fn is_started(&self) -> bool {
        self.started_time.is_some()
    }

    /// The earliest deadline, and its timeout type.
    pub fn deadline(&self) -> Option<(Time, TimeoutType)> {
        let a = &self.scheduled;
        let from = |start: Time, timeout: &Option<prost_types::Duration>, kind| {
            set_duration(timeout.as_ref()).map(|timeout| (start + timeout, kind))
        };
        let all = from(self.scheduled_time, &a.schedule_to_close_timeout, TimeoutType::ScheduleToClose);
        let phase = match self.started_time {
            None => from(self.scheduled_time, &a.schedule_to_start_timeout, TimeoutType::ScheduleToStart),
            Some(started) => from(started, &a.start_to_close_timeout, TimeoutType::StartToClose),
        };
        // On a tie, the timeout of the current phase wins over schedule-to-close.
        phase.into_iter().chain(all).min_by_key(|(time, _)| *time)
    }

    /// The next call to make, and its earliest time.
    pub fn pending_call(&self) -> Option<(PendingCall, Time)> {
        if !self.is_started() {
            return Some((PendingCall::Start(self.start.made), self.start.next_time));
        }
        let cancel = self.cancel.as_ref().filter(|cancel| cancel.resolution.is_none())?;
        Some((PendingCall::Cancel(cancel.attempts.made), cancel.attempts.next_time))
    }

    pub fn info(&self, scheduled_event_id: i64, now: Time) -> PendingNexusOperationInfo {
        let a = &self.scheduled;
        let backs_off = !self.is_started() && self.start.is_backing_off(now);
        let state = match (self.is_started(), backs_off) {
            (true, _) => State::Started,
            (false, true) => State::BackingOff,
            (false, false) => State::Scheduled,
        };
        #[allow(deprecated, reason = "older clients look for the id")]
        PendingNexusOperationInfo {
            endpoint: a.endpoint.clone(),
            service: a.service.clone(),
            operation: a.operation.clone(),
            operation_id: self.operation_token.clone(),
            schedule_to_close_timeout: a.schedule_to_close_timeout,
            schedule_to_start_timeout: a.schedule_to_start_timeout,
            start_to_close_timeout: a.start_to_close_timeout,
            scheduled_time: Some(self.scheduled_time.proto()),
            state: state as i32,
            attempt: self.start.made,
            last_attempt_complete_time: self.start.last_complete_time.map(Time::proto),
            last_attempt_failure: self.start.last_failure.clone().map(|failure| failure.0),
            next_attempt_schedule_time: backs_off.then(|| self.start.next_time.proto()),
            cancellation_info: self.cancel.as_ref().map(|cancel| cancel.info(self.started_time, now)),
            scheduled_event_id,
            operation_token: self.operation_token.clone(),
            ..PendingNexusOperationInfo::default()
        }
    }
}

/// The `binary/null` payload, which represents a missing value.
pub fn null() -> Payload {
    let metadata = [("encoding".to_owned(), b"binary/null".to_vec())].into();
    Payload { metadata, ..Payload::default() }
}

/// A pending call of an operation, with the number of earlier attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PendingCall {
    Start(i32),
    Cancel(i32),
}

impl NexusCancel {
    fn info(&self, started: Option<Time>, now: Time) -> NexusOperationCancellationInfo {
        // There is nothing to report until the operation has started.
        let Some(started) = started else { return NexusOperationCancellationInfo::default() };
        let backs_off = self.resolution.is_none() && self.attempts.is_backing_off(now);
        let state = match self.resolution {
            Some(Resolution::Succeeded) => CancelState::Succeeded,
            Some(Resolution::Failed) => CancelState::Failed,
            None if backs_off => CancelState::BackingOff,
            None => CancelState::Scheduled,
        };
        NexusOperationCancellationInfo {
            requested_time: Some(self.requested_time.max(started).proto()),
            state: state as i32,
            attempt: self.attempts.made,
            last_attempt_complete_time: self.attempts.last_complete_time.map(Time::proto),
            last_attempt_failure: self.attempts.last_failure.clone().map(|failure| failure.0),
            next_attempt_schedule_time: backs_off.then(|| self.attempts.next_time.proto()),
            blocked_reason: String::new(),
        }
    }
}

/// The start call of a workflow's operation.
pub fn start_call(execution: &Execution, id: i64) -> Option<Call> {
    let operation = execution.nexus.operations.get(&id).filter(|operation| !operation.is_started())?;
    Some(operation.start_call(OperationRef {
        run: execution.key().clone(),
        scheduled_event_id: id,
        request_id: operation.scheduled.request_id.clone(),
    }))
}

/// The cancel call of a workflow's started operation.
pub fn cancel_call(execution: &Execution, id: i64) -> Option<Call> {
    let operation = execution.nexus.operations.get(&id)?;
    matches!(operation.pending_call()?, (PendingCall::Cancel(_), _)).then(|| operation.cancel_call())
}

impl NexusOperation {
    /// The start call. `callback` identifies the operation in its completion.
    pub fn start_call(&self, callback: OperationRef) -> Call {
        let a = &self.scheduled;
        let scheduled = self.scheduled_time;
        let by = |timeout: Option<&prost_types::Duration>, kind| {
            set_duration(timeout).map(|timeout| (scheduled + timeout, kind))
        };
        let deadline = by(a.schedule_to_start_timeout.as_ref(), TimeoutKind::ScheduleToStart)
            .or_else(|| by(a.schedule_to_close_timeout.as_ref(), TimeoutKind::ScheduleToClose));
        let what = CallOf::Start {
            request_id: a.request_id.clone(),
            input: a.input.clone().map(Proto),
            callback,
            operation_timeout: set_duration(a.start_to_close_timeout.as_ref()),
        };
        self.call(what, deadline)
    }

    pub fn cancel_call(&self) -> Call {
        let what = CallOf::Cancel { operation_token: self.operation_token.clone() };
        let deadline = self.closes_at().map(|at| (at, TimeoutKind::ScheduleToClose));
        self.call(what, deadline)
    }

    fn call(&self, what: CallOf, deadline: Option<(Time, TimeoutKind)>) -> Call {
        let a = &self.scheduled;
        Call {
            endpoint_id: a.endpoint_id.clone(),
            endpoint: a.endpoint.clone(),
            service: a.service.clone(),
            operation: a.operation.clone(),
            header: a.nexus_header.iter().map(|(name, value)| (name.clone(), value.clone())).collect(),
            what,
            deadline,
            closes_at: self.closes_at(),
        }
    }

    /// The schedule-to-close deadline.
    fn closes_at(&self) -> Option<Time> {
        let close = set_duration(self.scheduled.schedule_to_close_timeout.as_ref())?;
        Some(self.scheduled_time + close)
    }
}
