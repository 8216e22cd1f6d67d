//! The way that every call takes, whatever it asks.
//!
//! Read the message, find the method, admit the call, let the handler answer, write the answer. What can
//! go wrong on that way goes wrong here once for all methods: a broken message, an unknown method, an
//! expired deadline, a handler that panics. None of it stops the node.

mod admission;
mod foreign_token;
mod methods;
pub(crate) mod stream;

use std::{
    convert::Infallible,
    panic::AssertUnwindSafe,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture, stream::BoxStream};
use http::{HeaderMap, Request, Response, StatusCode};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Status, body::Body, server::NamedService};

use crate::{
    NoObserver, Observer, Shared,
    auth::{Caller, Need},
    call::{self, Answer, Call},
    checks::nesting,
    grpc::wire::{self, Encoding},
    status,
};
use everlog_common::limits::{FORWARDED_BYTES_MAX, REQUEST_BYTES_MAX};
use everlog_common::{tls::Remote, traces};

pub const WORKFLOW_SERVICE: &str = "temporal.api.workflowservice.v1.WorkflowService";
pub const OPERATOR_SERVICE: &str = "temporal.api.operatorservice.v1.OperatorService";
pub const EVENT_SERVICE: &str = "everlog.events.v1.EventService";
pub const TEST_SERVICE: &str = "temporal.api.testservice.v1.TestService";

/// How long a request's message may take to arrive.
const MESSAGE_WAIT_MAX: Duration = Duration::from_secs(60);

/// A method that is served.
struct Method {
    /// `/package.Service/Name`
    path: &'static str,
    operation: &'static str,
    need: Need,
    run: fn(Call) -> BoxFuture<'static, Answer>,
}

/// Who calls: a client, or another node on behalf of one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    Client,
    Node,
}

#[derive(Clone)]
struct Api {
    shared: Arc<Shared>,
    origin: Origin,
}

impl Api {
    async fn serve(self, request: Request<Body>) -> Response<Body> {
        if !wire::is_grpc(&request) {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
            return response;
        }
        let encoding = match Encoding::of(request.headers()) {
            Ok(encoding) => encoding,
            Err(status) => return wire::rejection(&status),
        };
        let Some(method) = methods::find(request.uri().path()) else {
            return wire::rejection(&unknown_method(request.uri().path()));
        };
        if method.path == stream::PATH {
            let pages = Box::pin(self.pages(request, encoding)).await;
            return pages.map_or_else(|status| wire::rejection(&status), wire::stream);
        }
        // The node that a client has called counts the call.
        let shared = self.shared.clone();
        let observer = if self.origin == Origin::Client { &*shared.observer } else { &NoObserver };
        match observed(observer, method, self.run(method, request, encoding)).await {
            Ok(message) => wire::answer(&message, encoding),
            Err(status) => wire::rejection(&status),
        }
    }

    async fn pages(
        self,
        request: Request<Body>,
        encoding: Encoding,
    ) -> Result<BoxStream<'static, Answer>, Status> {
        let (head, body) = request.into_parts();
        let remote = Remote::of(&head.extensions);
        // Nothing of a stranger is read.
        caller(&self.shared, stream::PATH, &head.headers, &remote).await?;
        let mut held = self.shared.held.begin();
        let message =
            timeout(MESSAGE_WAIT_MAX, wire::read(body, encoding, REQUEST_BYTES_MAX, &mut held)).await;
        stream::pages(self.shared, remote, &head.headers, message.map_err(|_| deadline_exceeded())??).await
    }

    async fn run(self, method: &'static Method, request: Request<Body>, encoding: Encoding) -> Answer {
        let (head, body) = request.into_parts();
        let arrived = Instant::now();
        let timeout = call::timeout(&head.headers)?;
        let deadline = timeout.map(|timeout| arrived + timeout);
        let remote = (self.origin == Origin::Client).then(|| Remote::of(&head.extensions));
        let caller = match &remote {
            Some(remote) => {
                Caller::authenticate(&self.shared, method.operation, method.need, &head.headers, remote)
                    .await?
            }
            None => Caller::forwarded(&head.headers),
        };
        let bytes_max = match self.origin {
            Origin::Client => REQUEST_BYTES_MAX,
            Origin::Node => FORWARDED_BYTES_MAX,
        };
        let read_until = deadline.unwrap_or(arrived + MESSAGE_WAIT_MAX).min(arrived + MESSAGE_WAIT_MAX);
        let mut held = self.shared.held.begin();
        let message = timeout_at(read_until, wire::read(body, encoding, bytes_max, &mut held))
            .await
            .map_err(|_| deadline_exceeded())??;
        handled(self.shared, method, caller, &head.headers, message, deadline, remote).await
    }
}

/// Finds out who is about to [`ask`].
pub(crate) async fn caller(
    shared: &Shared,
    path: &str,
    headers: &HeaderMap,
    remote: &Remote,
) -> Result<Caller, Status> {
    let method = methods::find(path).ok_or_else(|| unknown_method(path))?;
    Caller::authenticate(shared, method.operation, method.need, headers, remote).await
}

/// Asks what a client asks that does not speak gRPC: by the method's full path, with the headers that a gRPC
/// call would have and the message that it would carry.
pub(crate) async fn ask(
    shared: Arc<Shared>,
    caller: Caller,
    remote: Remote,
    path: &str,
    headers: &HeaderMap,
    message: Bytes,
) -> Answer {
    let method = methods::find(path).ok_or_else(|| unknown_method(path))?;
    let arrived = Instant::now();
    observed(&*shared.observer.clone(), method, async move {
        let deadline = call::timeout(headers)?.map(|timeout| arrived + timeout);
        let mut held = shared.held.begin();
        held.add(message.len())?;
        handled(shared, method, caller, headers, message, deadline, Some(remote)).await
    })
    .await
}

/// Counts and times a call, and lives through its panic.
async fn observed(observer: &dyn Observer, method: &Method, call: impl Future<Output = Answer>) -> Answer {
    let began = Instant::now();
    observer.began(method.operation);
    let answer = AssertUnwindSafe(call).catch_unwind().await;
    let answer = answer.unwrap_or_else(|panic| {
        let reason = panic_text(panic.as_ref());
        tracing::error!(operation = method.operation, reason, "a handler panicked");
        Err(Status::internal("something went wrong inside, please retry"))
    });
    let answer = answer.map_err(status::with_short_text);
    let error = answer.as_ref().err().map(|status| code_name(status.code()));
    observer.ended(method.operation, began.elapsed(), error);
    answer
}

/// Lets a call's handler answer, for as long as the caller waits.
async fn handled(
    shared: Arc<Shared>,
    method: &Method,
    caller: Caller,
    headers: &HeaderMap,
    message: Bytes,
    deadline: Option<Instant>,
    client: Option<Remote>,
) -> Answer {
    nesting::check(method.path, &message)?;
    // A forwarded call has had its turn.
    let bytes = if client.is_some() { message.len() } else { 0 };
    let call = Call {
        shared: shared.clone(),
        operation: method.operation,
        path: method.path,
        message,
        metadata: call::forwarded_metadata(headers),
        client: call::client(headers),
        caller,
        need: method.need,
        deadline,
        forwarded: client.is_none(),
        connection: client.map(|client| client.connection),
    };
    let answer = traces::call(method.path, headers, shared.turns.handle(bytes, (method.run)(call)));
    match deadline {
        Some(deadline) => timeout_at(deadline, answer).await.unwrap_or_else(|_| Err(deadline_exceeded())),
        None => answer.await,
    }
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

fn unknown_method(path: &str) -> Status {
    let path = path.strip_prefix('/').unwrap_or(path);
    let (service, method) = path.rsplit_once('/').unwrap_or((path, ""));
    Status::unimplemented(format!("unknown method {method} for service {service}"))
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no reason given")
}

/// The code's name as it is written in metrics.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "ok",
        Code::Cancelled => "canceled",
        Code::Unknown => "unknown",
        Code::InvalidArgument => "invalid_argument",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::NotFound => "not_found",
        Code::AlreadyExists => "already_exists",
        Code::PermissionDenied => "permission_denied",
        Code::ResourceExhausted => "resource_exhausted",
        Code::FailedPrecondition => "failed_precondition",
        Code::Aborted => "aborted",
        Code::OutOfRange => "out_of_range",
        Code::Unimplemented => "unimplemented",
        Code::Internal => "internal",
        Code::Unavailable => "unavailable",
        Code::DataLoss => "data_loss",
        Code::Unauthenticated => "unauthenticated",
    }
}

/// One service by its name, for tonic's router.
macro_rules! named_service {
    ($service:ident, $name:expr) => {
        #[derive(Clone)]
        pub struct $service(Api);

        impl $service {
            /// For clients.
            pub fn public(shared: Arc<Shared>) -> $service {
                $service(Api { shared, origin: Origin::Client })
            }

            /// For calls that other nodes forward.
            pub fn forwarded(shared: Arc<Shared>) -> $service {
                $service(Api { shared, origin: Origin::Node })
            }
        }

        impl NamedService for $service {
            const NAME: &'static str = $name;
        }

        impl tower::Service<Request<Body>> for $service {
            type Response = Response<Body>;
            type Error = Infallible;
            type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: Request<Body>) -> Self::Future {
                Box::pin(self.0.clone().serve(request).map(Ok))
            }
        }
    };
}

named_service!(WorkflowApi, WORKFLOW_SERVICE);
named_service!(OperatorApi, OPERATOR_SERVICE);
named_service!(EventApi, EVENT_SERVICE);
named_service!(TestApi, TEST_SERVICE);
