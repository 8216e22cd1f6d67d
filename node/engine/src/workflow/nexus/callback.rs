//! Completion callbacks, which report the outcome of a workflow, an update or a standalone
//! activity.
//!
//! A callback is retried until it is accepted or permanently rejected. One that targets this
//! cluster completes a Nexus operation, and is delivered like any other message between workflows.
//! The others are sent by HTTP.

use everlog_proto::api::{
    common::v1::{Link, callback::Variant, link},
    enums::v1::{EventType, TimeoutType},
    failure::v1::{
        ApplicationFailureInfo, CanceledFailureInfo, Failure, TerminatedFailureInfo,
        TimeoutFailureInfo, failure::FailureInfo,
    },
    history::v1::{HistoryEvent, history_event::Attributes},
};
use everlog_state::{
    base::codec::{self, Proto},
    workflow::execution::Execution,
};
use everlog_types::{key::RunKey, time::Time};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{Outcome, Resolution, next_time};
use crate::{base::context::DecisionContext, workflow::failures::abandoned_update};

pub use everlog_state::callback::{Callback, Delivery, DeliveryResult, End, OfUpdate, SYSTEM_URL};
pub use everlog_state::workflow::callbacks::{is_triggered, pending};

/// The header with the [`OperationRef`].
pub const TOKEN_HEADER: &str = "temporal-callback-token";
/// Separates the token from its signature, which the node adds and verifies.
pub const SIGNATURE_MARK: char = '.';
/// The header with the operation token, needed if the completion arrives before the start response.
pub const OPERATION_TOKEN_HEADER: &str = "nexus-operation-token";

/// The callback token: identifies an operation in its completion.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OperationRef {
    pub run: RunKey,
    /// The id of the event that scheduled the operation, or 0 for a standalone operation.
    pub scheduled_event_id: i64,
    pub request_id: String,
}

/// Maximum number of concurrent deliveries per run. Each one has a copy of the result. The others
/// wait.
const IN_FLIGHT_MAX: usize = 16;

const TOKEN_KIND: u8 = b'B';
const TOKEN_VERSION: u8 = 1;
const CHECKSUM_BYTES: usize = 8;

impl OperationRef {
    pub fn for_standalone(run: RunKey, request_id: &str) -> OperationRef {
        OperationRef { run, scheduled_event_id: 0, request_id: request_id.to_owned() }
    }

    pub fn is_standalone(&self) -> bool {
        self.scheduled_event_id == 0
    }

    /// Encodes the token as a header value: hexadecimal, with a checksum.
    pub fn encode(&self) -> String {
        let mut bytes = codec::encode(TOKEN_KIND, TOKEN_VERSION, self);
        bytes.extend(xxh3_64(&bytes).to_le_bytes());
        hex::encode(bytes)
    }

    pub fn decode(text: &str) -> Option<OperationRef> {
        let bytes = hex::decode(text.split(SIGNATURE_MARK).next()?).ok()?;
        let (body, checksum) = bytes.split_at(bytes.len().checked_sub(CHECKSUM_BYTES)?);
        let is_valid = xxh3_64(body).to_le_bytes() == checksum;
        if is_valid { codec::decode(TOKEN_KIND, TOKEN_VERSION, body).ok() } else { None }
    }
}

/// The completion of an operation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Completion {
    /// `None` if the token is missing or invalid.
    pub operation: Option<OperationRef>,
    /// Only needed if the operation is not yet recorded as started.
    pub operation_token: String,
    pub started: Time,
    pub closed: Time,
    pub links: Vec<Proto<Link>>,
    pub end: End,
}

/// A completion to send to another server by HTTP.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HttpCompletion {
    pub url: String,
    pub header: Vec<(String, String)>,
    pub completion: Completion,
}

impl HttpCompletion {
    pub fn new(callback: &Callback, completion: Completion) -> HttpCompletion {
        let header = match &callback.callback.variant {
            Some(Variant::Nexus(nexus)) => nexus.header.clone().into_iter().collect(),
            _ => Vec::new(),
        };
        HttpCompletion { url: callback.url().to_owned(), header, completion }
    }
}

impl Completion {
    /// The completion of the operation that the headers of `callback` name.
    pub fn new(
        callback: &Callback,
        started: Time,
        closed: Time,
        link: link::Variant,
        end: End,
    ) -> Completion {
        Completion {
            operation: OperationRef::decode(callback.header(TOKEN_HEADER)),
            operation_token: callback.header(OPERATION_TOKEN_HEADER).to_owned(),
            started,
            closed,
            links: vec![Proto(Link { variant: Some(link), ..Default::default() })],
            end,
        }
    }
}

/// Converts an outcome to a record, unless it belongs to an earlier attempt. The first attempt
/// after the retention period is the last, so that an unreachable receiver cannot keep a closed run
/// forever.
pub fn attempted(
    delivery: Delivery,
    callbacks: &[Callback],
    outcome: &Outcome,
    ctx: &DecisionContext<'_>,
    at: Time,
    retain_until: Option<Time>,
) -> Option<DeliveryResult> {
    let index = delivery.index;
    if callbacks.get(index as usize)?.delivery(index as usize) != Some(delivery) {
        return None;
    }

    let Outcome::Error { failure, retryable } = outcome else {
        return Some(DeliveryResult {
            index,
            at,
            failure: None,
            next_time: at,
            resolution: Some(Resolution::Succeeded),
        });
    };

    let is_last = !retryable || retain_until.is_some_and(|until| until <= ctx.now);
    let failure = Some((**failure).clone());
    let next_time = next_time(ctx, delivery.made);
    Some(DeliveryResult {
        index,
        at,
        failure,
        next_time,
        resolution: is_last.then_some(Resolution::Failed),
    })
}

/// The pending callbacks that may be in flight at `now`, longest overdue first.
pub fn due<'a>(
    pending: impl Iterator<Item = (Delivery, &'a Callback)>,
    now: Time,
) -> Vec<Delivery> {
    let timed = pending.map(|(delivery, callback)| (callback.attempts.next_time, delivery));
    let mut due: Vec<(Time, Delivery)> = timed.filter(|(at, _)| *at <= now).collect();
    due.sort_unstable();
    due.into_iter().take(IN_FLIGHT_MAX).map(|(_, delivery)| delivery).collect()
}

/// The completion that a triggered callback delivers. The runtime fills in the namespace name in
/// its link.
pub fn completion(execution: &Execution, callback: &Callback) -> Option<Completion> {
    use link::workflow_event::{EventReference, Reference, RequestIdReference};
    let by_request = |event_type: i32| {
        Reference::RequestIdRef(RequestIdReference {
            request_id: callback.request_id.clone(),
            event_type,
            ..Default::default()
        })
    };
    let reference = match execution.requests.attached.get(&callback.request_id) {
        Some(attached) if attached.event_id != 1 => by_request(attached.event_type),
        _ if callback.update.is_some() => {
            by_request(EventType::WorkflowExecutionUpdateAccepted as i32)
        }
        _ => Reference::EventRef(EventReference {
            event_id: 1,
            event_type: EventType::WorkflowExecutionStarted as i32,
            ..Default::default()
        }),
    };

    let link = link::Variant::WorkflowEvent(link::WorkflowEvent {
        namespace: String::new(),
        workflow_id: execution.workflow_id().to_owned(),
        run_id: execution.run_id().to_owned(),
        reference: Some(reference),
        ..Default::default()
    });

    let Some(update) = &callback.update else {
        let closed = execution.close_time?;
        let end = end(execution.nexus.end.as_ref()?)?;
        return Some(Completion::new(callback, execution.start_time, closed, link, end));
    };

    let (closed, end) = match update.end {
        Some(key) => (**execution.nexus.update_ends.get(&key)?).clone(),
        None => (execution.close_time?, End::with_failure(abandoned_update())),
    };
    Some(Completion::new(callback, callback.registered, closed, link, end))
}

/// Converts a workflow's close event to the outcome of an operation.
fn end(event: &HistoryEvent) -> Option<End> {
    let failed = |message: &str, canceled: bool, info: FailureInfo| {
        let failure =
            Failure { message: message.into(), failure_info: Some(info), ..Failure::default() };
        End::Failed { failure: Box::new(Proto(failure)), canceled }
    };

    Some(match event.attributes.as_ref()? {
        Attributes::WorkflowExecutionCompletedEventAttributes(a) => {
            End::with_result(a.result.as_ref())
        }
        Attributes::WorkflowExecutionFailedEventAttributes(a) => {
            End::with_failure(a.failure.clone().unwrap_or_default())
        }
        Attributes::WorkflowExecutionCanceledEventAttributes(a) => {
            let info = CanceledFailureInfo { details: a.details.clone(), ..Default::default() };
            failed("operation canceled", true, FailureInfo::CanceledFailureInfo(info))
        }
        Attributes::WorkflowExecutionTimedOutEventAttributes(_) => {
            let info = TimeoutFailureInfo {
                timeout_type: TimeoutType::Unspecified as i32,
                ..TimeoutFailureInfo::default()
            };
            failed(
                "operation exceeded internal timeout",
                false,
                FailureInfo::TimeoutFailureInfo(info),
            )
        }
        Attributes::WorkflowExecutionTerminatedEventAttributes(_) => failed(
            "operation terminated",
            false,
            FailureInfo::TerminatedFailureInfo(TerminatedFailureInfo::default()),
        ),
        _ => return None,
    })
}

/// The failure for a rejected completion, as callback descriptions report it.
pub fn rejection(kind: &str, why: &str, retryable: bool) -> Failure {
    let info =
        ApplicationFailureInfo { non_retryable: !retryable, ..ApplicationFailureInfo::default() };
    let colon = if why.is_empty() { "" } else { ": " };
    Failure {
        message: format!("handler error ({kind}){colon}{why}"),
        failure_info: Some(FailureInfo::ApplicationFailureInfo(info)),
        ..Failure::default()
    }
}

/// Parses a [`rejection`] into its error type and reason.
pub fn rejection_parts(failure: &Failure) -> (&str, &str) {
    let parts =
        failure.message.strip_prefix("handler error (").and_then(|rest| rest.split_once("): "));
    parts.unwrap_or(("INTERNAL", &failure.message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use everlog_types::key::WorkflowKey;

    #[test]
    fn in_flight_callbacks_are_limited_and_retries_queue_last() {
        let mut callbacks = vec![Callback::default(); 100];
        callbacks[0].attempts.next_time = Time(1);
        let pending =
            callbacks.iter().enumerate().map(|(index, it)| (it.delivery(index).unwrap(), it));
        assert!(
            due(pending, Time(1))
                .iter()
                .map(|delivery| delivery.index)
                .eq(1..=IN_FLIGHT_MAX as u32)
        );
    }

    #[test]
    fn damaged_token_is_rejected() {
        let operation = OperationRef {
            run: WorkflowKey::new(&"n".into(), "w").run("r"),
            scheduled_event_id: 5,
            request_id: "id".into(),
        };
        let text = operation.encode();
        assert_eq!(OperationRef::decode(&text), Some(operation));
        for damaged in ["", "0", "zz", &text[1..], &text[..text.len() - 2], &text.replace('5', "6")]
        {
            assert_eq!(OperationRef::decode(damaged), None, "{damaged}");
        }
    }
}
