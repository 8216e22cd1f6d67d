//! Middleware of the gRPC port: maximums, graceful shutdown, and panic isolation. Every call gets a
//! response.
//!
//! A long poll waits for up to a minute, here or on the node that owns its queue. On shutdown it
//! gets an empty response, as if it had timed out, and the worker polls another node. Any other
//! call that is still in flight after a grace period fails with UNAVAILABLE, which clients retry
//! elsewhere. Not every client handles a dropped connection as well.
//!
//! A panic in a handler fails only that call, with INTERNAL. Shards and Raft groups run in other
//! tasks, and a panic there stops the node.

use std::{
    future::ready,
    panic::AssertUnwindSafe,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt as _, Full};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::{Status, body::Body};

use everlog_common::{tenant::too_many, wait_until_set};

/// Grace period for long polls. Local queues complete their own polls first, since they know which
/// tasks were just dispatched.
const POLL_GRACE_PERIOD: Duration = Duration::from_millis(200);
const CALL_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Maximum metadata size of one call. A call with more gets `RESOURCE_EXHAUSTED`.
const METADATA_BYTES_MAX: usize = 4 << 20;
/// Per-field overhead in addition to name and value (RFC 9113, 6.5.2), since empty fields use
/// memory too.
const FIELD_OVERHEAD_BYTES: usize = 32;

/// Maximum number of health watches on a connection. They need no credential and never end. A
/// further one is rejected.
const WATCHES_MAX: usize = 200;
const WATCH: &str = "/grpc.health.v1.Health/Watch";

/// Long-poll methods, for which an empty response means that there is no task.
const POLLS: [&str; 3] = ["PollWorkflowTaskQueue", "PollActivityTaskQueue", "PollNexusTaskQueue"];

/// The Tower layer that implements this module.
#[derive(Clone, Debug)]
pub(crate) struct Guard {
    stopping: watch::Receiver<bool>,
}

/// The permits of one connection for health watches, attached to each of its requests.
#[derive(Clone, Debug)]
pub(crate) struct WatchPermits(Arc<Semaphore>);

impl Default for WatchPermits {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(WATCHES_MAX)))
    }
}

impl Guard {
    pub(crate) fn new(stopping: watch::Receiver<bool>) -> Self {
        Self { stopping }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct GuardedService<S> {
    inner: S,
    guard: Guard,
}

/// Checks the size of a call's metadata. Returns the permit of a health watch.
fn admit<B>(request: &http::Request<B>) -> Result<Option<OwnedSemaphorePermit>, Status> {
    let fields = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    let bytes = fields.sum::<usize>() + request.headers().len() * FIELD_OVERHEAD_BYTES;
    if bytes > METADATA_BYTES_MAX {
        return Err(Status::resource_exhausted(format!(
            "the call has {bytes} bytes of metadata, more than the limit of {METADATA_BYTES_MAX}"
        )));
    }

    if request.uri().path() != WATCH {
        return Ok(None);
    }
    let watches = request.extensions().get::<WatchPermits>();
    watches
        .map(|it| it.0.clone().try_acquire_owned().map_err(|_| too_many("health watches")))
        .transpose()
}

impl<S> tower::Layer<S> for Guard {
    type Service = GuardedService<S>;

    fn layer(&self, inner: S) -> GuardedService<S> {
        GuardedService { inner, guard: self.clone() }
    }
}

impl<S, B> tower::Service<http::Request<B>> for GuardedService<S>
where
    S: tower::Service<http::Request<B>, Response = http::Response<Body>, Error = !>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let is_poll =
            request.uri().path().rsplit('/').next().is_some_and(|method| POLLS.contains(&method));
        let permit = match admit(&request) {
            Ok(permit) => permit,
            Err(why) => return Box::pin(ready(Ok(why.into_http()))),
        };

        let mut stopping = self.guard.stopping.clone();
        // A poll that arrives during shutdown gets an error; after an empty response it would
        // return immediately.
        let is_late = *stopping.borrow();
        let response = AssertUnwindSafe(self.inner.call(request)).catch_unwind();
        Box::pin(async move {
            let grace_expired = async {
                wait_until_set(&mut stopping).await;
                tokio::time::sleep(if is_poll { POLL_GRACE_PERIOD } else { CALL_GRACE_PERIOD })
                    .await;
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
fn holding(body: Body, permit: Option<OwnedSemaphorePermit>) -> Body {
    let Some(permit) = permit else { return body };
    Body::new(body.map_err(move |status| {
        let _ = &permit;
        status
    }))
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
    let body =
        Full::new(Bytes::from_static(MESSAGE)).with_trailers(async move { Some(Ok(trailers)) });
    let mut response = http::Response::new(Body::new(body));
    response
        .headers_mut()
        .insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

#[cfg(test)]
mod tests {
    use everlog_proto::api::workflowservice::v1::PollWorkflowTaskQueueResponse;
    use prost::Message as _;
    use tower::{Layer as _, Service as _};

    use super::*;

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
    fn health_watches_are_limited_without_blocking_checks() {
        let permits = WatchPermits::default();
        let call = |path| {
            admit(
                &http::Request::post(path).extension(permits.clone()).body(()).expect("a request"),
            )
        };
        let watches: Vec<_> = std::iter::from_fn(|| call(WATCH).ok()).take(1_000).collect();
        assert_eq!(watches.len(), WATCHES_MAX);
        assert!(call("/grpc.health.v1.Health/Check").is_ok());
    }

    #[tokio::test]
    async fn a_panic_becomes_an_error_response() {
        let (_stop, stopping) = watch::channel(false);
        let panics =
            tower::service_fn(|_: http::Request<Body>| async { panic!("expected by the test") });
        let mut service = Guard::new(stopping).layer(panics);
        let response = service.call(http::Request::new(Body::empty())).await.expect("a response");
        assert_eq!(response.headers()[&Status::GRPC_STATUS], "13");
    }
}
