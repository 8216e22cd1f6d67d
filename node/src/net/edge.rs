//! The edge where calls come in: each gets an answer, also when the node stops, and also when it has a bug.
//!
//! A poll waits for a minute, here or at the node where its queue lives. When the node stops it ends empty, as
//! it would have at its end, and the worker polls another node. Whatever else is still under way after a
//! moment ends with UNAVAILABLE, which clients repeat elsewhere. A connection that is cut instead is an error
//! that not every client knows how to take.
//!
//! A panic concerns the one call in which it happened, which ends with INTERNAL. What shards and groups do
//! is done elsewhere: their panics end the node.
//!
//! Metadata is kept for as long as its call is under way, so what all calls bring has a bound. So has their number:
//! each connection has room for some, and all share the room for more.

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

use everlog_common::{risen, status::exhausted};

/// The polls of this node's own queues are ended by the queues, which know what was just handed out.
const POLLS_END_AFTER: Duration = Duration::from_millis(200);
const CALLS_END_AFTER: Duration = Duration::from_secs(1);

/// Metadata of one call.
const METADATA_BYTES_MAX: usize = 4 << 20;
/// What a field counts beside its name and value (RFC 9113, 6.5.2). Many empty ones take memory too.
const FIELD_OVERHEAD_BYTES: usize = 32;
/// Calls with more than this are counted together.
const METADATA_BYTES_USUAL: usize = 16 << 10;
const METADATA_BYTES_MAX_OF_ALL: usize = 256 << 20;

/// Calls that a connection may have under way whatever others do.
const OWN_CALLS_MAX: usize = 200;
/// Further calls of all connections together.
const SHARED_CALLS_MAX: usize = 100_000;
/// Anybody may call it, so it gets none of those.
const HEALTH_SERVICE: &str = "/grpc.health.";

/// Calls whose empty answer says that there was nothing to do.
const POLLS: [&str; 3] = ["PollWorkflowTaskQueue", "PollActivityTaskQueue", "PollNexusTaskQueue"];

/// Sees to it that each call is answered.
#[derive(Clone, Debug)]
pub(crate) struct Edge {
    stopping: watch::Receiver<bool>,
    headers: Headers,
    shared_calls: Arc<Semaphore>,
}

/// The room of one connection, which each of its requests carries.
#[derive(Clone, Debug)]
pub(crate) struct OwnCalls(Arc<Semaphore>);

impl Default for OwnCalls {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(OWN_CALLS_MAX)))
    }
}

impl Edge {
    pub(crate) fn new(stopping: watch::Receiver<bool>) -> Self {
        Self {
            stopping,
            headers: Headers::default(),
            shared_calls: Arc::new(Semaphore::new(SHARED_CALLS_MAX)),
        }
    }

    fn place_for<B>(&self, request: &http::Request<B>) -> Result<OwnedSemaphorePermit, Status> {
        let own = request.extensions().get::<OwnCalls>().map(|own| &own.0);
        let shared = (!request.uri().path().starts_with(HEALTH_SERVICE)).then_some(&self.shared_calls);
        let place = own.into_iter().chain(shared).find_map(|room| room.clone().try_acquire_owned().ok());
        place.ok_or_else(|| too_many("too many calls are under way at this node"))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Answering<S> {
    inner: S,
    edge: Edge,
}

/// Room for the metadata of large calls.
#[derive(Clone, Debug)]
pub(crate) struct Headers(Arc<Semaphore>);

impl Default for Headers {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(METADATA_BYTES_MAX_OF_ALL)))
    }
}

impl Headers {
    /// Lets a call in, or says why not. What is returned is held for as long as the call is under way.
    pub(crate) fn admit(&self, headers: &HeaderMap) -> Result<Option<OwnedSemaphorePermit>, Status> {
        let fields = headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        let bytes = fields.sum::<usize>() + headers.len() * FIELD_OVERHEAD_BYTES;
        if bytes <= METADATA_BYTES_USUAL {
            return Ok(None);
        }
        let bytes = match u32::try_from(bytes) {
            Ok(small) if bytes <= METADATA_BYTES_MAX => small,
            _ => {
                return Err(Status::resource_exhausted(format!(
                    "the call has {bytes} bytes of metadata, and may have {METADATA_BYTES_MAX}"
                )));
            }
        };
        let room = self.0.clone().try_acquire_many_owned(bytes);
        room.map(Some).map_err(|_| too_many("too many calls with large metadata are under way"))
    }
}

impl<S> tower::Layer<S> for Edge {
    type Service = Answering<S>;

    fn layer(&self, inner: S) -> Answering<S> {
        Answering { inner, edge: self.clone() }
    }
}

impl<S, B> tower::Service<http::Request<B>> for Answering<S>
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
        let (room, place) = match (self.edge.headers.admit(request.headers()), self.edge.place_for(&request))
        {
            (Ok(room), Ok(place)) => (room, place),
            (Err(why), _) | (_, Err(why)) => {
                return Box::pin(ready(Ok(why.into_http())));
            }
        };
        let mut stopping = self.edge.stopping.clone();
        // A poll that comes now would only come again at once.
        let is_late = *stopping.borrow();
        let answer = AssertUnwindSafe(self.inner.call(request)).catch_unwind();
        Box::pin(async move {
            let _room = room;
            let over = async {
                risen(&mut stopping).await;
                tokio::time::sleep(if is_poll { POLLS_END_AFTER } else { CALLS_END_AFTER }).await;
            };
            tokio::select! {
                answer = answer => match answer {
                    Ok(Ok(answer)) => Ok(answer.map(|body| holding(body, place))),
                    Err(_) => Ok(panicked()),
                },
                () = over => Ok(if is_poll && !is_late { empty() } else { stopped() }),
            }
        })
    }
}

/// An answer may be a stream: its call keeps its place until it ends.
fn holding(body: Body, place: OwnedSemaphorePermit) -> Body {
    Body::new(body.map_err(move |status| {
        let _ = &place;
        status
    }))
}

/// The detail tells a node that is busy from a call that is too large: this one may be repeated.
fn too_many(why: &str) -> Status {
    exhausted(why, ResourceExhaustedCause::ConcurrentLimit, ResourceExhaustedScope::System)
}

fn stopped() -> http::Response<Body> {
    Status::unavailable("this node is stopping, try another one").into_http()
}

/// What went wrong is in the log, where the panic was reported.
fn panicked() -> http::Response<Body> {
    Status::internal("this is a bug of the server").into_http()
}

/// A message without fields, and the status that says that all is well.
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

    /// Calls a service that never answers, and stops the node meanwhile, or before.
    async fn call(path: &str, stop_before: bool) -> http::Response<Body> {
        let (stop, stopping) = watch::channel(stop_before);
        let never = tower::service_fn(|_: http::Request<Body>| std::future::pending());
        let mut service = Edge::new(stopping).layer(never);
        let request = http::Request::builder().uri(path).body(Body::empty()).expect("a request");
        let call = tokio::spawn(service.call(request));
        tokio::task::yield_now().await;
        stop.send_replace(true);
        call.await.expect("no panic").expect("an answer")
    }

    const POLL: &str = "/temporal.api.workflowservice.v1.WorkflowService/PollWorkflowTaskQueue";
    const SIGNAL: &str = "/temporal.api.workflowservice.v1.WorkflowService/SignalWorkflowExecution";

    #[tokio::test(start_paused = true)]
    async fn a_poll_that_waits_ends_empty() {
        let response = call(POLL, false).await;
        let collected = response.into_body().collect().await.expect("a body");
        let trailers = collected.trailers().expect("trailers").clone();
        assert_eq!(trailers[&Status::GRPC_STATUS], "0");
        let body = collected.to_bytes();
        let message = PollWorkflowTaskQueueResponse::decode(&body[5..]).expect("a message");
        assert_eq!(message, PollWorkflowTaskQueueResponse::default());
    }

    #[tokio::test(start_paused = true)]
    async fn everything_else_may_be_repeated_elsewhere() {
        for (path, stop_before) in [(SIGNAL, false), (SIGNAL, true), (POLL, true)] {
            let status = call(path, stop_before).await.headers()[&Status::GRPC_STATUS].clone();
            assert_eq!(status, "14", "{path}");
        }
    }

    #[test]
    fn the_metadata_of_all_calls_has_a_bound() {
        let with = |bytes: usize| {
            let mut headers = HeaderMap::new();
            headers.insert("x", "x".repeat(bytes - 1 - FIELD_OVERHEAD_BYTES).parse().expect("a value"));
            headers
        };
        let room = Headers::default();
        assert!(room.admit(&with(METADATA_BYTES_MAX + 1)).is_err());
        let largest = with(METADATA_BYTES_MAX);
        let held: Vec<_> = std::iter::from_fn(|| room.admit(&largest).ok()).collect();
        assert_eq!(held.len(), METADATA_BYTES_MAX_OF_ALL / METADATA_BYTES_MAX);
        assert!(room.admit(&with(METADATA_BYTES_USUAL)).is_ok(), "usual calls go on");
        drop(held);
        assert!(room.admit(&largest).is_ok());
    }

    #[tokio::test]
    async fn a_connection_with_many_calls_leaves_others_their_own_room() {
        let (_stop, stopping) = watch::channel(false);
        let answers = tower::service_fn(|_: http::Request<Body>| ready(Ok(empty())));
        let edge = Edge { shared_calls: Arc::new(Semaphore::new(10)), ..Edge::new(stopping) };
        let mut service = edge.layer(answers);
        let mut call = |own: &OwnCalls| {
            let request = http::Request::builder().extension(own.clone()).body(Body::empty());
            let answer = service.call(request.expect("a request")).now_or_never()?.ok();
            answer.filter(|answer| !answer.headers().contains_key(Status::GRPC_STATUS))
        };
        let (greedy, other) = (OwnCalls::default(), OwnCalls::default());
        let unread: Vec<_> = std::iter::from_fn(|| call(&greedy)).take(1_000).collect();
        assert_eq!(unread.len(), OWN_CALLS_MAX + 10);
        assert!(call(&other).is_some());
        drop(unread);
        assert!(call(&greedy).is_some());
    }

    #[test]
    fn strangers_do_not_reach_the_shared_room() {
        let (edge, own) = (Edge::new(watch::channel(false).1), OwnCalls::default());
        let request = http::Request::builder().uri("/grpc.health.v1.Health/Watch").extension(own).body(());
        let request = request.expect("a request");
        let places: Vec<_> = std::iter::from_fn(|| edge.place_for(&request).ok()).collect();
        assert_eq!(places.len(), OWN_CALLS_MAX);
    }

    #[tokio::test]
    async fn a_busy_node_names_cause_and_scope() {
        let (_stop, stopping) = watch::channel(false);
        let full = || Arc::new(Semaphore::new(0));
        let edge = Edge::new(stopping);
        for edge in [Edge { shared_calls: full(), ..edge.clone() }, Edge { headers: Headers(full()), ..edge }]
        {
            let answers = tower::service_fn(|_: http::Request<Body>| ready(Ok(empty())));
            let request = http::Request::builder().header("x", "x".repeat(METADATA_BYTES_USUAL));
            let request = request.body(Body::empty()).expect("a request");
            let response = edge.layer(answers).call(request).await.expect("an answer");
            let status = Status::from_header_map(response.headers()).expect("a status");
            assert_eq!(status.code(), tonic::Code::ResourceExhausted);
            let details = RpcStatus::decode(status.details()).expect("a status").details;
            let failure = ResourceExhaustedFailure::decode(details[0].value.as_slice()).expect("a detail");
            assert_eq!(failure.cause(), ResourceExhaustedCause::ConcurrentLimit);
            assert_eq!(failure.scope(), ResourceExhaustedScope::System);
        }
    }

    #[tokio::test]
    async fn a_panic_is_an_answer_too() {
        let (_stop, stopping) = watch::channel(false);
        let panics = tower::service_fn(|_: http::Request<Body>| async { panic!("as it is meant to") });
        let mut service = Edge::new(stopping).layer(panics);
        let response = service.call(http::Request::new(Body::empty())).await.expect("an answer");
        assert_eq!(response.headers()[&Status::GRPC_STATUS], "13");
    }
}
