//! Nexus task handling: starting and cancelling operations.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use everlog_proto::api::common::v1::Payload;
use everlog_proto::api::nexus::v1::{
    self as nexus, CancelOperationResponse, HandlerError, Response, StartOperationRequest,
    StartOperationResponse, UnsuccessfulOperationError, request, response,
    start_operation_response,
};
use everlog_proto::api::workflowservice::v1::{
    PollNexusTaskQueueResponse, RespondNexusTaskCompletedRequest, RespondNexusTaskFailedRequest,
};
use futures_util::FutureExt as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;

use super::registry::{Operation, Started};
use super::shared::{Phase, Shared};
use crate::Severity;
use crate::client::{Client, Plan, rpc};
use crate::codec::{self, Argument};
use crate::error::{AppError, ClientError, Error};
use crate::failure;
use crate::workflow::Workflow;

/// Used for requests without a `request-timeout` header.
const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

/// The token of a workflow-backed operation, in the format of the official SDKs.
#[derive(Serialize, Deserialize)]
struct Token {
    /// The token type; 1 is a workflow run.
    t: u8,
    ns: String,
    wid: String,
}

/// A synchronous operation, which completes when its handler returns.
pub(super) fn immediate<In, Out, F>(
    handle: impl Fn(Client, In) -> F + Send + Sync + 'static,
) -> Arc<Operation>
where
    In: DeserializeOwned,
    Out: Serialize,
    F: Future<Output = Result<Out, Error>> + Send + 'static,
{
    Arc::new(move |client, start| {
        let handled =
            codec::decode(&start.payload.unwrap_or_default()).map(|input| handle(client, input));
        Box::pin(async move {
            let output = handled.map_err(unreadable)?.await?;
            Ok(Started::Done(codec::encode(&output)?))
        })
    })
}

/// A workflow-backed operation. The workflow id derives from the input, so a retried request finds
/// the same workflow.
pub(super) fn by_workflow<W: Workflow>(
    id: impl Fn(&W::Input) -> String + Send + Sync + 'static,
) -> Arc<Operation>
where
    W::Input: DeserializeOwned + Send + Sync,
{
    Arc::new(move |client, start| {
        let input: Result<W::Input, _> =
            codec::decode(start.payload.as_ref().unwrap_or(&Payload::default()));
        let begun = input.map(|input| {
            let id = id(&input);
            let token = to_token(&client, &id);
            let begun = client.start_encoded(W::NAME, input.with(W::encode)).id(&id);
            (id, begun.with_nexus_callback(start, token))
        });

        Box::pin(async move {
            let (id, begun) = begun.map_err(unreadable)?;
            match begun.await {
                Ok(_) => Ok(Started::Running(id)),
                // Another request started it. A retry would run the workflow again after it closes.
                Err(error @ ClientError::AlreadyStarted { .. }) => {
                    Err(Error::permanent(error.to_string()).with_kind("AlreadyStarted"))
                }
                Err(error) => Err(error.into()),
            }
        })
    })
}

fn unreadable(error: codec::CodecError) -> Error {
    Error::permanent(error.to_string()).with_kind("Codec")
}

fn to_token(client: &Client, workflow_id: &str) -> String {
    let token = Token { t: 1, ns: client.namespace().to_owned(), wid: workflow_id.to_owned() };
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).expect("a number and strings are valid JSON"))
}

pub(super) async fn handle(
    shared: Arc<Shared>,
    polled: PollNexusTaskQueueResponse,
    slot: OwnedSemaphorePermit,
) {
    let request = polled.request.unwrap_or_default();
    let takes_failures = request.capabilities.is_some_and(|can| can.temporal_failure_responses);
    let timeout = request.header.iter().find_map(|(name, value)| request_timeout(name, value));
    let name = match &request.variant {
        Some(request::Variant::StartOperation(start)) => {
            format!("{}/{}", start.service, start.operation)
        }
        Some(request::Variant::CancelOperation(cancel)) => {
            format!("{}/{}", cancel.service, cancel.operation)
        }
        None => String::new(),
    };

    let handling = async {
        match request.variant {
            Some(request::Variant::StartOperation(start)) => {
                begin(&shared, &name, start, takes_failures).await
            }
            Some(request::Variant::CancelOperation(cancel)) => {
                stop(&shared, &cancel.operation_token).await.inspect_err(|error| {
                    let reason = error.failure.as_ref().map_or("", |failure| &failure.message);
                    report(
                        &shared,
                        Severity::Warning,
                        &name,
                        &format!("cannot be cancelled: {reason}"),
                    );
                })
            }
            None => {
                Err(rejection("NOT_IMPLEMENTED", "this worker does not support this request type"))
            }
        }
    };
    let handling = async {
        tokio::select! {
            biased;
            outcome = handling => outcome,
            () = shared.reached(Phase::HandingBack) => {
                Err(rejection("UNAVAILABLE", &failure::handed_back().message))
            }
        }
    };
    // After the timeout the caller no longer waits, and its next attempt needs the slot.
    let Ok(outcome) =
        tokio::time::timeout(timeout.unwrap_or(REQUEST_TIMEOUT_DEFAULT), handling).await
    else {
        report(&shared, Severity::Warning, &name, "timed out");
        return;
    };

    let identity = shared.client.pool.identity.clone();
    let namespace = shared.client.namespace().to_owned();
    let pool = &shared.client.pool;
    let task_token = polled.task_token;
    let reported = match outcome {
        Ok(response) => {
            let response = Some(Response { variant: Some(response) });
            let request = RespondNexusTaskCompletedRequest {
                namespace,
                identity,
                task_token,
                response,
                ..Default::default()
            };
            rpc!(pool, Plan::quick(), respond_nexus_task_completed, request).map(drop)
        }
        Err(error) => {
            #[expect(deprecated, reason = "its successor is not understood by older servers")]
            let request = RespondNexusTaskFailedRequest {
                namespace,
                identity,
                task_token,
                error: Some(error),
                ..Default::default()
            };
            rpc!(pool, Plan::quick(), respond_nexus_task_failed, request).map(drop)
        }
    };

    if let Err(error) = reported {
        shared.problems.request_failed("report the outcome of Nexus operation", &name, &error);
    }
    drop(slot);
}

fn report(shared: &Shared, severity: Severity, name: &str, problem: &str) {
    shared.problems.report(
        severity,
        &format!("Nexus {severity:?}"),
        &format!("Nexus operation {name:?} {problem}"),
    );
}

/// Parses a `request-timeout` header, such as `9500ms` or `9.5s`. `None` for other headers.
fn request_timeout(name: &str, value: &str) -> Option<Duration> {
    if !name.eq_ignore_ascii_case("request-timeout") {
        return None;
    }

    let value = value.strip_suffix('s')?;
    let (number, per_second) = value.strip_suffix('m').map_or((value, 1.0), |number| (number, 1e3));
    Duration::try_from_secs_f64(number.parse::<f64>().ok()? / per_second).ok()
}

async fn begin(
    shared: &Shared,
    name: &str,
    start: StartOperationRequest,
    takes_failures: bool,
) -> Result<response::Variant, HandlerError> {
    let Some(operation) = shared.registry.find_operation(&start.service, &start.operation) else {
        let what =
            format!("no operation {:?} of {:?} is registered", start.operation, start.service);
        report(shared, Severity::Error, name, "is not registered with this worker");
        return Err(rejection("NOT_FOUND", &what));
    };

    let redact = |error: &Error| shared.client.pool.codecs.redact(&error.to_string());
    let starting =
        AssertUnwindSafe(async { operation(shared.client.on_queue(&shared.queue), start).await });
    let started = starting.catch_unwind().await.unwrap_or_else(|panic| {
        Err(Error::new(format!("the handler panicked: {}", failure::panic_message(&*panic))))
    });
    if let Err(error) = &started {
        report(shared, Severity::Warning, name, &format!("failed: {error}"));
    }

    let variant = match started {
        Ok(Started::Done(payload)) => {
            let done =
                start_operation_response::Sync { payload: Some(payload), ..Default::default() };
            start_operation_response::Variant::SyncSuccess(done)
        }
        Ok(Started::Running(id)) => {
            let operation_token = to_token(&shared.client, &id);
            let running = start_operation_response::Async { operation_token, ..Default::default() };
            start_operation_response::Variant::AsyncSuccess(running)
        }
        // The server retries.
        Err(error) if error.retryable() => return Err(rejection("INTERNAL", &redact(&error))),
        Err(error) if takes_failures => {
            start_operation_response::Variant::Failure(failure::of_error(&error))
        }
        Err(error) => failed(&error, redact(&error)),
    };
    Ok(response::Variant::StartOperation(StartOperationResponse { variant: Some(variant) }))
}

/// An operation error in the legacy format, with metadata from which older servers rebuild the
/// failure.
#[expect(deprecated, reason = "its successor is not understood by older servers")]
fn failed(error: &Error, message: String) -> start_operation_response::Variant {
    let info = serde_json::json!({
        "applicationFailureInfo": { "type": error.kind(), "nonRetryable": true },
    });
    start_operation_response::Variant::OperationError(UnsuccessfulOperationError {
        operation_state: "failed".into(),
        failure: Some(nexus::Failure {
            message,
            metadata: [("type".to_owned(), "temporal.api.failure.v1.Failure".to_owned())].into(),
            details: info.to_string().into_bytes(),
            ..Default::default()
        }),
    })
}

async fn stop(shared: &Shared, token: &str) -> Result<response::Variant, HandlerError> {
    let token = URL_SAFE_NO_PAD
        .decode(token)
        .ok()
        .and_then(|token| serde_json::from_slice::<Token>(&token).ok());
    let Some(token) = token.filter(|token| token.ns == shared.client.namespace()) else {
        return Err(rejection("BAD_REQUEST", "not a token of this worker's operations"));
    };

    match shared.client.handle_untyped(token.wid).cancel().await {
        // A closed workflow needs no cancellation.
        Ok(()) | Err(ClientError::NotFound(_)) => {
            Ok(response::Variant::CancelOperation(CancelOperationResponse {}))
        }
        Err(error) => Err(rejection("INTERNAL", &error.to_string())),
    }
}

fn rejection(kind: &str, message: &str) -> HandlerError {
    let failure = Some(nexus::Failure { message: message.to_owned(), ..Default::default() });
    HandlerError { error_type: kind.to_owned(), failure, ..Default::default() }
}
