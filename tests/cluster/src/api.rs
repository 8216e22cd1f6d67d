//! A client for the public API that classifies outcomes.
//!
//! It knows all nodes and fails over to the next when one does not reply. Like the official SDKs,
//! it retries a write with the same request id. After a timeout or a retryable error the outcome is
//! unknown until a retry is acknowledged.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use everlog_proto::api::{
    common::v1::{Payload, Payloads, WorkflowExecution},
    history::v1::HistoryEvent,
    operatorservice::v1::operator_service_client::OperatorServiceClient,
    workflowservice::v1::{
        GetWorkflowExecutionHistoryRequest, workflow_service_client::WorkflowServiceClient,
    },
};
use parking_lot::Mutex;
use tonic::{
    Code, Request, Response, Status,
    transport::{Channel, Endpoint},
};

use crate::unique::Rng;

pub const NAMESPACE: &str = "default";
/// Timeout of one attempt. A suspended process neither replies nor closes the connection.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// A suspended process keeps its connections open, so only keep-alive pings detect it.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(1);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Events per page. Below the server's limit, so that pagination is exercised.
const PAGE_EVENTS: i32 = 100;

/// The key in [`Api::errors`] for a call that raced with the graceful shutdown of its connection.
pub const NOT_PROCESSED: &str = "not processed: the server had sent GOAWAY";

pub type Client = WorkflowServiceClient<Channel>;
pub type Operator = OperatorServiceClient<Channel>;

/// One connection to each node.
#[derive(Clone, Debug)]
pub struct Api {
    channels: Vec<Channel>,
    errors: Arc<Mutex<BTreeMap<String, usize>>>,
}

/// The outcome of a write that was retried until it had a definite reply or reached its deadline.
#[derive(Debug)]
pub enum Answer<T> {
    Done(T),
    Rejected(Status),
    /// The number of attempts and the last error.
    Unknown(usize, Status),
}

impl Api {
    /// Connects lazily, and reconnects whenever a connection is lost.
    pub fn new(addresses: &[String]) -> Result<Self> {
        Self::over(addresses, Endpoint::connect_lazy)
    }

    /// Like [`Api::new`], over another transport than TCP.
    pub fn over(addresses: &[String], transport: impl Fn(&Endpoint) -> Channel) -> Result<Self> {
        let connect = |address: &String| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))
                .with_context(|| format!("{address} is not an address"))?
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEP_ALIVE_EVERY)
                .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
                .keep_alive_while_idle(true);
            Ok(transport(&endpoint))
        };
        Ok(Self {
            channels: addresses.iter().map(connect).collect::<Result<_>>()?,
            errors: Arc::default(),
        })
    }

    pub fn nodes(&self) -> usize {
        self.channels.len()
    }

    /// The client of one node. The index wraps around.
    pub fn node(&self, index: usize) -> Client {
        // The limit of the official SDKs.
        WorkflowServiceClient::new(self.channel(index)).max_decoding_message_size(128 << 20)
    }

    pub fn operator(&self, index: usize) -> Operator {
        OperatorServiceClient::new(self.channel(index))
    }

    pub fn channel(&self, index: usize) -> Channel {
        self.channels[index % self.channels.len()].clone()
    }

    /// Counts an error, whether or not the call is retried.
    pub fn note(&self, status: &Status) {
        let what = match was_not_processed(status) {
            true => NOT_PROCESSED.to_owned(),
            false => format!("{:?}: {}", status.code(), status.message()),
        };
        *self.errors.lock().entry(what).or_default() += 1;
    }

    /// Counts of all errors, including those followed by a successful retry.
    pub fn errors(&self) -> BTreeMap<String, usize> {
        self.errors.lock().clone()
    }

    /// Retries a write on each node in turn until it has a definite reply or `deadline` has passed.
    pub async fn retry<T, F, Called>(&self, first: usize, deadline: Instant, call: F) -> Answer<T>
    where
        F: Fn(Client) -> Called,
        Called: Future<Output = Result<Response<T>, Status>>,
    {
        self.retry_at(first, deadline, |node| call(self.node(node))).await
    }

    /// Like the method above, but passes the node's index, so that the call can use any service.
    pub async fn retry_at<T, F, Called>(
        &self,
        first: usize,
        deadline: Instant,
        call: F,
    ) -> Answer<T>
    where
        F: Fn(usize) -> Called,
        Called: Future<Output = Result<Response<T>, Status>>,
    {
        let (mut tries, mut may_have_happened) = (0, false);
        loop {
            let status = match limited(CALL_TIMEOUT, call(first + tries)).await {
                Ok(response) => return Answer::Done(response.into_inner()),
                Err(status) => status,
            };
            tries += 1;
            self.note(&status);
            // After an indeterminate attempt, a rejection may be caused by that attempt's success.
            match is_final(status.code()) {
                true if may_have_happened => return Answer::Unknown(tries, status),
                true => return Answer::Rejected(status),
                false => may_have_happened |= status.code() != Code::ResourceExhausted,
            }
            if Instant::now() >= deadline {
                return Answer::Unknown(tries, status);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Retries a read until it succeeds.
    pub async fn read<T, F, Called>(&self, first: usize, deadline: Instant, call: F) -> Result<T>
    where
        F: Fn(Client) -> Called,
        Called: Future<Output = Result<Response<T>, Status>>,
    {
        match self.retry(first, deadline, call).await {
            Answer::Done(value) => Ok(value),
            Answer::Rejected(status) => Err(status).context("a read was rejected"),
            Answer::Unknown(tries, status) => {
                anyhow::bail!("no reply to a read in {tries} attempts: {status}")
            }
        }
    }
}

/// Whether the call was never processed because of a GOAWAY (RFC 9113, 6.8). tonic still reports
/// INTERNAL.
fn was_not_processed(status: &Status) -> bool {
    let causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
    causes.filter_map(|cause| cause.downcast_ref::<h2::Error>()).any(|error| {
        error.is_go_away() && error.is_remote() && error.reason() == Some(h2::Reason::NO_ERROR)
    })
}

/// Reads all pages of a run's history from one node. An empty run id means the current run.
pub async fn history(
    client: Client,
    workflow_id: &str,
    run_id: &str,
) -> Result<Vec<HistoryEvent>, Status> {
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution(workflow_id, run_id)),
        maximum_page_size: PAGE_EVENTS,
        ..Default::default()
    };
    history_from(&client, request).await
}

/// Reads the page of a history that `request` names, and all pages after it, from one node.
pub(crate) async fn history_from(
    client: &Client,
    request: GetWorkflowExecutionHistoryRequest,
) -> Result<Vec<HistoryEvent>, Status> {
    let read_page = |request| async move {
        let mut client = client.clone();
        let page = limited(CALL_TIMEOUT, client.get_workflow_execution_history(request)).await?;
        Ok(page.into_inner())
    };
    everlog_proto::read_history(request, read_page).await
}

/// Applies a client-side timeout to a call.
pub async fn limited<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    tokio::time::timeout(limit, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")))
}

/// A request with a gRPC deadline.
pub fn with_deadline<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

/// Whether a status is a definite failure: the write did not take effect and never will.
pub fn is_final(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated
    )
}

pub fn execution(workflow_id: &str, run_id: &str) -> WorkflowExecution {
    WorkflowExecution { workflow_id: workflow_id.into(), run_id: run_id.into() }
}

pub fn duration(length: Duration) -> prost_types::Duration {
    prost_types::Duration { seconds: length.as_secs() as i64, nanos: length.subsec_nanos() as i32 }
}

static PADDING: OnceLock<Mutex<Rng>> = OnceLock::new();

/// Adds random hex digits to all later [`payloads`] of this process: 1 to 8 KiB, or 32 KiB for one
/// in fifty.
pub fn pad_payloads() {
    PADDING.get_or_init(|| Mutex::new(Rng::new(0)));
}

fn padding() -> Option<(String, Vec<u8>)> {
    let mut rng = PADDING.get()?.lock();
    let bytes = if rng.below(50) == 0 { 32 << 10 } else { (1 << 10) + rng.below(7 << 10) };
    let digits = (0..bytes / 16).flat_map(|_| format!("{:016x}", rng.draw()).into_bytes());
    Some(("padding".to_owned(), digits.collect()))
}

/// One payload of JSON.
pub fn payloads(json: &str) -> Payloads {
    let metadata =
        [("encoding".to_owned(), b"json/plain".to_vec())].into_iter().chain(padding()).collect();
    Payloads {
        payloads: vec![Payload { metadata, data: json.as_bytes().to_vec(), ..Default::default() }],
        ..Default::default()
    }
}

/// A payload with a number and a unique mark.
pub fn marked(value: u64, mark: &str) -> Payloads {
    payloads(&serde_json::json!({ "value": value, "mark": mark }).to_string())
}

/// The number in a plain or marked payload; 0 if there is none.
pub fn number(payloads: Option<&Payloads>) -> u64 {
    json(payloads)
        .and_then(|json| json.as_u64().or_else(|| json.get("value")?.as_u64()))
        .unwrap_or_default()
}

pub fn mark(payloads: Option<&Payloads>) -> Option<String> {
    Some(json(payloads)?.get("mark")?.as_str()?.to_owned())
}

pub fn text(payloads: Option<&Payloads>) -> Option<String> {
    Some(json(payloads)?.as_str()?.to_owned())
}

fn json(payloads: Option<&Payloads>) -> Option<serde_json::Value> {
    serde_json::from_slice(&payloads?.payloads.first()?.data).ok()
}
