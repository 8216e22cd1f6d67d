//! Middleware of the gRPC port: admission control, graceful shutdown, and panic isolation. Every call gets a response.
//!
//! A long poll waits for up to a minute, here or on the node that owns its queue. On shutdown it gets an empty
//! response, as if it had timed out, and the worker polls another node. Any other call that is still in flight after a
//! grace period fails with UNAVAILABLE, which clients retry elsewhere. Not every client handles a dropped connection as
//! well.
//!
//! A panic in a handler fails only that call, with INTERNAL. Shards and Raft groups run in other tasks, and a panic
//! there stops the node.
//!
//! Metadata stays in memory while its call is in flight, so its total size is limited. So is the number of calls: each
//! connection has reserved permits, and all connections share a pool for more.

use std::{
    convert::Infallible,
    future::ready,
    panic::AssertUnwindSafe,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use everlog_proto::api::enums::v1::{ResourceExhaustedCause, ResourceExhaustedScope};
use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt as _, Full};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::{Status, body::Body};

use everlog_common::{status::exhausted, wait_until_set};

/// Grace period for long polls. Local queues complete their own polls first, since they know which tasks were just
/// dispatched.
const POLL_GRACE_PERIOD: Duration = Duration::from_millis(200);
const CALL_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Maximum metadata size of one call.
const METADATA_BYTES_MAX: usize = 4 << 20;
/// Per-field overhead in addition to name and value (RFC 9113, 6.5.2), since empty fields use memory too.
const FIELD_OVERHEAD_BYTES: usize = 32;
/// Calls with more metadata than this count against [`METADATA_BYTES_TOTAL_MAX`].
const METADATA_BYTES_SMALL: usize = 16 << 10;
const METADATA_BYTES_TOTAL_MAX: usize = 256 << 20;

/// Concurrent calls that are reserved for each connection.
const RESERVED_CALLS_MAX: usize = 200;
/// Additional concurrent calls, shared by all connections.
const SHARED_CALLS_MAX: usize = 100_000;
/// This service needs no authentication, so it cannot use the shared permits.
const HEALTH_SERVICE: &str = "/grpc.health.";

/// Long-poll methods, for which an empty response means that there is no task.
const POLLS: [&str; 3] = ["PollWorkflowTaskQueue", "PollActivityTaskQueue", "PollNexusTaskQueue"];

/// The Tower layer that implements this module.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    stopping: watch::Receiver<bool>,
    headers: MetadataBudget,
    shared_calls: Arc<Semaphore>,
}

/// The reserved call permits of one connection, attached to each of its requests.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionPermits(Arc<Semaphore>);

impl Default for ConnectionPermits {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(RESERVED_CALLS_MAX)))
    }
}

impl Guard {
    pub(crate) fn new(stopping: watch::Receiver<bool>) -> Self {
        Self {
            stopping,
            headers: MetadataBudget::default(),
            shared_calls: Arc::new(Semaphore::new(SHARED_CALLS_MAX)),
        }
    }

    fn acquire_permit<B>(&self, request: &http::Request<B>) -> Result<OwnedSemaphorePermit, Status> {
        let reserved = request.extensions().get::<ConnectionPermits>().map(|reserved| &reserved.0);
        let shared = (!request.uri().path().starts_with(HEALTH_SERVICE)).then_some(&self.shared_calls);
        let permit =
            reserved.into_iter().chain(shared).find_map(|budget| budget.clone().try_acquire_owned().ok());
        permit.ok_or_else(|| too_many("too many calls are in flight on this node"))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GuardedService<S> {
    inner: S,
    guard: Guard,
}

/// The memory budget for the metadata of large calls.
#[derive(Clone, Debug)]
pub(crate) struct MetadataBudget(Arc<Semaphore>);

impl Default for MetadataBudget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(METADATA_BYTES_TOTAL_MAX)))
    }
}

impl MetadataBudget {
    /// Admits or rejects a call by its metadata size. The permit must be held while the call is in flight.
    pub(crate) fn admit(&self, headers: &HeaderMap) -> Result<Option<OwnedSemaphorePermit>, Status> {
        let fields = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        let bytes = fields.sum::<usize>() + headers.len() * FIELD_OVERHEAD_BYTES;
        if bytes <= METADATA_BYTES_SMALL {
            return Ok(None);
        }
        let bytes = match u32::try_from(bytes) {
            Ok(small) if bytes <= METADATA_BYTES_MAX => small,
            _ => {
                return Err(Status::resource_exhausted(format!(
                    "the call has {bytes} bytes of metadata, more than the limit of {METADATA_BYTES_MAX}"
                )));
            }
        };
        let budget = self.0.clone().try_acquire_many_owned(bytes);
        budget.map(Some).map_err(|_| too_many("too many calls with large metadata are in flight"))
    }
}

impl<S> tower::Layer<S> for Guard {
    type Service = GuardedService<S>;

    fn layer(&self, inner: S) -> GuardedService<S> {
        GuardedService { inner, guard: self.clone() }
    }
}

impl<S, B> tower::Service<http::Request<B>> for GuardedService<S>
where
    S: tower::Service<http::Request<B>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let is_poll = request.uri().path().rsplit('/').next().is_some_and(|method| POLLS.contains(&method));
        let (budget, permit) =
            match (self.guard.headers.admit(request.headers()), self.guard.acquire_permit(&request)) {
                (Ok(budget), Ok(permit)) => (budget, permit),
                (Err(why), _) | (_, Err(why)) => {
                    return Box::pin(ready(Ok(why.into_http())));
                }
            };
        let mut stopping = self.guard.stopping.clone();
        // A poll that arrives during shutdown gets an error; after an empty response it would return immediately.
        let is_late = *stopping.borrow();
        let response = AssertUnwindSafe(self.inner.call(request)).catch_unwind();
        Box::pin(async move {
            let _budget = budget;
            let grace_expired = async {
                wait_until_set(&mut stopping).await;
                tokio::time::sleep(if is_poll { POLL_GRACE_PERIOD } else { CALL_GRACE_PERIOD }).await;
            };
            tokio::select! {
                response = response => match response {
                    Ok(Ok(response)) => Ok(response.map(|body| holding(body, permit))),
                    Err(_) => Ok(panicked()),
                },
                () = grace_expired => Ok(if is_poll && !is_late { empty() } else { stopped() }),
            }
        })
    }
}

/// Holds the permit until the response body, which may be a stream, is dropped.
fn holding(body: Body, permit: OwnedSemaphorePermit) -> Body {
    Body::new(body.map_err(move |status| {
        let _ = &permit;
        status
    }))
}

/// The error details let clients distinguish an overloaded node, which is retryable, from an oversized call.
fn too_many(why: &str) -> Status {
    exhausted(why, ResourceExhaustedCause::ConcurrentLimit, ResourceExhaustedScope::System)
}

fn stopped() -> http::Response<Body> {
    Status::unavailable("this node is stopping, try another one").into_http()
}

/// The panic hook has already logged the details.
fn panicked() -> http::Response<Body> {
    Status::internal("internal error: the request handler panicked").into_http()
}

/// An empty message with the status OK.
fn empty() -> http::Response<Body> {
    const MESSAGE: &[u8] = &[0; 5];
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let body = Full::new(Bytes::from_static(MESSAGE)).with_trailers(async move { Some(Ok(trailers)) });
    let mut response = http::Response::new(Body::new(body));
    response.headers_mut().insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::{
        errordetails::v1::ResourceExhaustedFailure, workflowservice::v1::PollWorkflowTaskQueueResponse,
    };
    use prost::Message as _;
    use tower::{Layer as _, Service as _};

    use super::*;
    use everlog_common::status::RpcStatus;

    /// Calls a service that never responds, and starts the shutdown before or during the call.
    async fn call(path: &str, stop_before: bool) -> http::Response<Body> {
        let (stop, stopping) = watch::channel(stop_before);
        let never = tower::service_fn(|_: http::Request<Body>| std::future::pending());
        let mut service = Guard::new(stopping).layer(never);
        let request = http::Request::builder().uri(path).body(Body::empty()).expect("a request");
        let call = tokio::spawn(service.call(request));
        tokio::task::yield_now().await;
        stop.send_replace(true);
        call.await.expect("no panic").expect("a response")
    }

    const POLL: &str = "/temporal.api.workflowservice.v1.WorkflowService/PollWorkflowTaskQueue";
    const SIGNAL: &str = "/temporal.api.workflowservice.v1.WorkflowService/SignalWorkflowExecution";

    #[tokio::test(start_paused = true)]
    async fn a_waiting_poll_gets_an_empty_response_on_shutdown() {
        let response = call(POLL, false).await;
        let collected = response.into_body().collect().await.expect("a body");
        let trailers = collected.trailers().expect("trailers").clone();
        assert_eq!(trailers[&Status::GRPC_STATUS], "0");
        let body = collected.to_bytes();
        let message = PollWorkflowTaskQueueResponse::decode(&body[5..]).expect("a message");
        assert_eq!(message, PollWorkflowTaskQueueResponse::default());
    }

    #[tokio::test(start_paused = true)]
    async fn other_calls_fail_with_unavailable_on_shutdown() {
        for (path, stop_before) in [(SIGNAL, false), (SIGNAL, true), (POLL, true)] {
            let status = call(path, stop_before).await.headers()[&Status::GRPC_STATUS].clone();
            assert_eq!(status, "14", "{path}");
        }
    }

    #[test]
    fn total_metadata_is_limited() {
        let with = |bytes: usize| {
            let mut headers = HeaderMap::new();
            headers.insert("x", "x".repeat(bytes - 1 - FIELD_OVERHEAD_BYTES).parse().expect("a value"));
            headers
        };
        let budget = MetadataBudget::default();
        assert!(budget.admit(&with(METADATA_BYTES_MAX + 1)).is_err());
        let largest = with(METADATA_BYTES_MAX);
        let held: Vec<_> = std::iter::from_fn(|| budget.admit(&largest).ok()).collect();
        assert_eq!(held.len(), METADATA_BYTES_TOTAL_MAX / METADATA_BYTES_MAX);
        assert!(budget.admit(&with(METADATA_BYTES_SMALL)).is_ok(), "small calls are still admitted");
        drop(held);
        assert!(budget.admit(&largest).is_ok());
    }

    #[tokio::test]
    async fn a_busy_connection_leaves_others_their_reserved_permits() {
        let (_stop, stopping) = watch::channel(false);
        let handler = tower::service_fn(|_: http::Request<Body>| ready(Ok(empty())));
        let guard = Guard { shared_calls: Arc::new(Semaphore::new(10)), ..Guard::new(stopping) };
        let mut service = guard.layer(handler);
        let mut call = |reserved: &ConnectionPermits| {
            let request = http::Request::builder().extension(reserved.clone()).body(Body::empty());
            let response = service.call(request.expect("a request")).now_or_never()?.ok();
            response.filter(|response| !response.headers().contains_key(Status::GRPC_STATUS))
        };
        let (greedy, other) = (ConnectionPermits::default(), ConnectionPermits::default());
        let unread: Vec<_> = std::iter::from_fn(|| call(&greedy)).take(1_000).collect();
        assert_eq!(unread.len(), RESERVED_CALLS_MAX + 10);
        assert!(call(&other).is_some());
        drop(unread);
        assert!(call(&greedy).is_some());
    }

    #[test]
    fn health_checks_cannot_use_shared_permits() {
        let (guard, reserved) = (Guard::new(watch::channel(false).1), ConnectionPermits::default());
        let request =
            http::Request::builder().uri("/grpc.health.v1.Health/Watch").extension(reserved).body(());
        let request = request.expect("a request");
        let permits: Vec<_> = std::iter::from_fn(|| guard.acquire_permit(&request).ok()).collect();
        assert_eq!(permits.len(), RESERVED_CALLS_MAX);
    }

    #[tokio::test]
    async fn a_busy_node_names_cause_and_scope() {
        let (_stop, stopping) = watch::channel(false);
        let full = || Arc::new(Semaphore::new(0));
        let guard = Guard::new(stopping);
        for guard in [
            Guard { shared_calls: full(), ..guard.clone() },
            Guard { headers: MetadataBudget(full()), ..guard },
        ] {
            let handler = tower::service_fn(|_: http::Request<Body>| ready(Ok(empty())));
            let request = http::Request::builder().header("x", "x".repeat(METADATA_BYTES_SMALL));
            let request = request.body(Body::empty()).expect("a request");
            let response = guard.layer(handler).call(request).await.expect("a response");
            let status = Status::from_header_map(response.headers()).expect("a status");
            assert_eq!(status.code(), tonic::Code::ResourceExhausted);
            let details = RpcStatus::decode(status.details()).expect("a status").details;
            let failure = ResourceExhaustedFailure::decode(details[0].value.as_slice()).expect("a detail");
            assert_eq!(failure.cause(), ResourceExhaustedCause::ConcurrentLimit);
            assert_eq!(failure.scope(), ResourceExhaustedScope::System);
        }
    }

    #[tokio::test]
    async fn a_panic_becomes_an_error_response() {
        let (_stop, stopping) = watch::channel(false);
        let panics = tower::service_fn(|_: http::Request<Body>| async { panic!("expected by the test") });
        let mut service = Guard::new(stopping).layer(panics);
        let response = service.call(http::Request::new(Body::empty())).await.expect("a response");
        assert_eq!(response.headers()[&Status::GRPC_STATUS], "13");
    }
}
