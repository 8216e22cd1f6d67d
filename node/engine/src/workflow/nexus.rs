//! The calls of Nexus operations to their handlers, and the outcomes of these calls.
//!
//! A command schedules an operation, and the handler of an endpoint, in another namespace or
//! system, executes it. Pending calls are computed from the state ([`crate::workflow::pending`]);
//! the runtime makes each call and reports an [`Outcome`]. Calls are at least once, because a new
//! leader may repeat one. Handlers deduplicate by request id, and an outcome counts only for its
//! own attempt.

pub mod callback;
pub mod links;

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::{
    common::v1::{Link, Payload},
    failure::v1::Failure,
};
use everlog_state::{base::codec::Proto, workflow::execution::Execution};
use everlog_types::time::{Time, set_duration};
use everlog_util::backoff::Backoff;
use serde::{Deserialize, Serialize};

use crate::{base::context::DecisionContext, workflow::nexus::callback::OperationRef};

pub use everlog_state::nexus::{
    Attempts, NexusCancel, NexusOperation, PendingCall, Resolution, TimeoutKind,
};

/// The endpoint of the server's own operations. It has no id, and its name is reserved.
pub const SYSTEM_ENDPOINT: &str = "__temporal_system";
/// The timeout of one call: `component.nexusoperations.request.timeout`.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// No call is made with less time left: `component.nexusoperations.limit.request.timeout.min`.
pub const REQUEST_TIMEOUT_MIN: Duration = Duration::from_millis(1500);
/// The backoff after a failed call. Its maximum is Temporal's
/// `component.nexusoperations.retryPolicy.maxInterval`.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60 * 60));
/// Maximum jitter of a backoff, so that calls that failed together are not retried together.
const JITTER_PERCENT: u64 = 20;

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

/// The `binary/null` payload, which represents a missing value.
pub fn null() -> Payload {
    let metadata = [("encoding".to_owned(), b"binary/null".to_vec())].into();
    Payload { metadata, ..Payload::default() }
}

/// The start call of a workflow's operation.
pub fn start_call(execution: &Execution, id: i64) -> Option<Call> {
    let operation =
        execution.nexus.operations.get(&id).filter(|operation| !operation.is_started())?;
    let callback = OperationRef {
        run: execution.key().clone(),
        scheduled_event_id: id,
        request_id: operation.scheduled.request_id.clone(),
    };
    Some(Call::start(operation, callback))
}

/// The cancel call of a workflow's started operation.
pub fn cancel_call(execution: &Execution, id: i64) -> Option<Call> {
    let operation = execution.nexus.operations.get(&id)?;
    match operation.pending_call()? {
        (PendingCall::Cancel(_), _) => Some(Call::cancel(operation)),
        (PendingCall::Start(_), _) => None,
    }
}

impl Call {
    /// The start call. `callback` identifies the operation in its completion.
    pub fn start(operation: &NexusOperation, callback: OperationRef) -> Call {
        let a = &operation.scheduled;
        let scheduled = operation.scheduled_time;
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
        Call::new(operation, what, deadline)
    }

    pub fn cancel(operation: &NexusOperation) -> Call {
        let what = CallOf::Cancel { operation_token: operation.operation_token.clone() };
        let deadline = closes_at(operation).map(|at| (at, TimeoutKind::ScheduleToClose));
        Call::new(operation, what, deadline)
    }

    fn new(
        operation: &NexusOperation,
        what: CallOf,
        deadline: Option<(Time, TimeoutKind)>,
    ) -> Call {
        let a = &operation.scheduled;
        Call {
            endpoint_id: a.endpoint_id.clone(),
            endpoint: a.endpoint.clone(),
            service: a.service.clone(),
            operation: a.operation.clone(),
            header: a
                .nexus_header
                .iter()
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect(),
            what,
            deadline,
            closes_at: closes_at(operation),
        }
    }
}

/// The schedule-to-close deadline.
fn closes_at(operation: &NexusOperation) -> Option<Time> {
    let close = set_duration(operation.scheduled.schedule_to_close_timeout.as_ref())?;
    Some(operation.scheduled_time + close)
}

/// The retry time of a call that failed after `made` earlier attempts: exponential backoff with
/// jitter.
pub fn next_time(ctx: &DecisionContext<'_>, made: i32) -> Time {
    debug_assert!(made >= 0, "attempts are counted from zero");
    let backoff = BACKOFF.delay(made.unsigned_abs());
    let jitter = ctx.rng() % (JITTER_PERCENT + 1);
    ctx.now + backoff.mul_f64((100 - jitter) as f64 / 100.0)
}
