//! The request pipeline that all methods share.
//!
//! It looks up the method, authenticates the caller, reads the message, runs admission and the
//! handler, and writes the response. Malformed messages, unknown methods, expired deadlines and
//! handler panics are all turned into a status here; none of them stops the node. The HTTP API and
//! the system endpoint enter through `invoke`, and forwarded calls through `invoke_forwarded`.

mod foreign_token;
mod methods;
mod scope;
pub mod stream;

use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use everlog_common::{
    message_sizes::{OPEN_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX},
    remote::Remote,
    tenant::{INCLUDED_BYTES, Tenant},
    traces,
};
use everlog_engine::cluster::Namespace;
use everlog_proto::{
    api::workflowservice::v1::GetWorkflowExecutionHistoryRequest, conventions::LEASE_HEADER,
    prost::Message as _,
};
use everlog_types::access::Role;
use futures::{FutureExt, future::BoxFuture, stream::BoxStream};
use http::{HeaderMap, Request, Response, StatusCode};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Status, body::Body, server::NamedService};

use crate::{
    admission::{decoded_size, reads::ReadSlot},
    auth::{Caller, Requirement},
    call::{self, Call, CallResult},
    checks::nesting,
    delivery::DeliverySlot,
    grpc::wire::{self, Encoding},
    lease,
    proto::{EVENT_SERVICE, INSPECT_SERVICE, OPERATOR_SERVICE, TEST_SERVICE, WORKFLOW_SERVICE},
    route::ROUTE_TIMEOUT,
    shared::{CallLabels, NoObserver, Observer, Shared},
    status,
};

/// The timeout for receiving a request message.
const MESSAGE_WAIT_MAX: Duration = Duration::from_secs(60);
/// How long after its deadline a call's message is still awaited. At the deadline, grpc-java resets
/// the stream and only then sends the message. If a response is queued at that moment, h2 closes
/// the connection with all its other calls.
const LATE_MESSAGE_WAIT: Duration = Duration::from_secs(5);

/// An entry of the method table.
struct Method {
    /// `/package.Service/Name`
    path: &'static str,
    operation: &'static str,
    requirement: Requirement,
    run: fn(Call) -> methods::Dispatched,
}

impl Method {
    fn is_read(&self) -> bool {
        matches!(self.requirement, Requirement::AnyRole | Requirement::Role(Role::Read))
    }

    fn is_task_poll(&self) -> bool {
        self.requirement == Requirement::Role(Role::Worker) && self.operation.starts_with("Poll")
    }

    fn may_deliver_tasks(&self) -> bool {
        self.is_task_poll()
            || matches!(self.operation, "StartWorkflowExecution" | "RespondWorkflowTaskCompleted")
    }
}

#[derive(Clone)]
struct Api {
    shared: Arc<Shared>,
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

        let observer = self.shared.observer.clone();
        let observed = Observed::new(&*observer, method);
        let call_permits =
            (encoding == Encoding::Gzip).then(|| Remote::of(request.extensions()).call_permits);
        let confirmation =
            lease::confirmation(&self.shared.backend, method.operation, request.headers());
        let mut response = match observe(&observed, self.run(&observed, request, encoding)).await {
            Ok(message) => {
                // A response that waits for its compression counts as unread.
                let _unread = call_permits.and_then(|it| it.try_acquire_response(message.len()));
                wire::response(&message, encoding).await
            }
            Err(status) => return wire::rejection(&status),
        };

        if let Some(confirmation) = confirmation {
            response.headers_mut().insert(LEASE_HEADER, confirmation);
        }

        // The port may still reject the response.
        if let Some(delivery) = observed.delivery_slot.as_ref().and_then(DeliverySlot::send) {
            response.extensions_mut().insert(delivery);
        }
        response
    }

    async fn pages(
        self,
        request: Request<Body>,
        encoding: Encoding,
    ) -> Result<BoxStream<'static, CallResult>, Status> {
        let (head, body) = request.into_parts();
        let remote = Remote::of(&head.extensions);

        // Authenticate before reading the body.
        let caller = caller(&self.shared, stream::PATH, &head.headers, &remote).await?;
        let mut permit = self.shared.admission.in_flight.begin(self.shared.tenant(
            &caller,
            Some(&remote),
            "",
        )?);

        let read = wire::read(body, encoding, REQUEST_BYTES_MAX, &mut permit);
        let message = timeout(MESSAGE_WAIT_MAX, read).await.map_err(|_| deadline_exceeded())??;
        stream::pages(self.shared, remote, &head.headers, message).await
    }

    async fn run(
        self,
        observed: &Observed<'_>,
        request: Request<Body>,
        encoding: Encoding,
    ) -> CallResult {
        let method = observed.method;
        let (head, body) = request.into_parts();
        let arrived = Instant::now();
        let timeout = call::timeout(&head.headers)?;
        let deadline = timeout.map(|timeout| arrived + timeout);

        // Authenticate before reading the body. The namespace is not known yet.
        let remote = Remote::of(&head.extensions);
        let caller =
            self.shared.authenticate(method.operation, method.requirement, &head.headers, &remote);
        let caller = caller.await?;
        let tenant = self.shared.tenant(&caller, Some(&remote), "")?;

        let bytes_max = match tenant {
            Tenant::Unauthenticated => OPEN_REQUEST_BYTES_MAX,
            _ => self.shared.dynamic.request_bytes_max(),
        };
        let read_until = arrived
            + (timeout.unwrap_or(MESSAGE_WAIT_MAX) + LATE_MESSAGE_WAIT).min(MESSAGE_WAIT_MAX);
        let mut permit = self.shared.admission.in_flight.begin(tenant);
        let message = timeout_at(read_until, wire::read(body, encoding, bytes_max, &mut permit))
            .await
            .map_err(|_| deadline_exceeded())??;
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(deadline_exceeded());
        }

        // It was read with the limit of the namespace that allows most.
        if message.len() > REQUEST_BYTES_MAX {
            nesting::check(method.path, &message)?;
            let (namespace, _) = decoded_size::of_request(method.path, &message);
            wire::check_length(
                message.len(),
                self.shared.dynamic.settings(namespace).request_bytes_max(),
            )?;
        }

        // From here on, the message is charged to its namespace.
        drop(permit);
        dispatch(self.shared, observed, caller, &head.headers, message, deadline, Some(remote))
            .await
    }
}

/// Authenticates the caller of the method at `path`, in preparation for [`invoke`].
pub async fn caller(
    shared: &Shared,
    path: &str,
    headers: &HeaderMap,
    remote: &Remote,
) -> Result<Caller, Status> {
    let method = methods::find(path).ok_or_else(|| unknown_method(path))?;
    shared.authenticate(method.operation, method.requirement, headers, remote).await
}

/// Invokes a method without gRPC framing, given its full path and the headers and message of the
/// equivalent gRPC call.
///
/// If the response carries tasks, its extensions have their delivery. They return to their queues
/// unless those extensions reach the port.
pub async fn invoke(
    shared: Arc<Shared>,
    caller: Caller,
    remote: Remote,
    path: &str,
    headers: &HeaderMap,
    message: Bytes,
) -> Result<Response<Bytes>, Status> {
    let method = methods::find(path).ok_or_else(|| unknown_method(path))?;
    let arrived = Instant::now();
    let observer = shared.observer.clone();
    let observed = &Observed::new(&*observer, method);
    let call = async move {
        let deadline = call::timeout(headers)?.map(|timeout| arrived + timeout);
        dispatch(shared, observed, caller, headers, message, deadline, Some(remote)).await
    };

    let mut response = Response::new(observe(observed, call).await?);
    if let Some(delivery) = observed.delivery_slot.as_ref().and_then(DeliverySlot::get) {
        response.extensions_mut().insert(delivery);
    }
    // The reserved memory also covers the transcoding of the response.
    if let Some(slot) = &observed.read_slot {
        response.extensions_mut().insert(slot.clone());
    }
    Ok(response)
}

/// Invokes a method for the peer that a client has called. That node has authorized the call and
/// records its metrics, so clients must not reach this.
pub async fn invoke_forwarded(
    shared: Arc<Shared>,
    path: &str,
    headers: &HeaderMap,
    message: Bytes,
    timeout: Option<Duration>,
) -> CallResult {
    let method = methods::find(path).ok_or_else(|| unknown_method(path))?;
    let observed = &Observed::new(&NoObserver, method);
    let caller = Caller::forwarded(headers);
    let deadline = timeout.map(|timeout| Instant::now() + timeout);

    let call = dispatch(shared, observed, caller, headers, message, deadline, None);
    let response = observe(observed, call).await.map_err(|status| wire::fitted(&status))?;

    // If the response is lost from here on, the peer abandons the delivery.
    if let Some(delivery_slot) = &observed.delivery_slot {
        delivery_slot.send();
    }
    Ok(response)
}

/// A call on its way to its [`Observer`].
struct Observed<'a> {
    observer: &'a dyn Observer,
    method: &'static Method,
    /// Set when the call is counted: as soon as its namespace is known, or when it fails before
    /// that.
    namespace: OnceLock<Option<Arc<Namespace>>>,
    /// Set if the call is counted under another name than its method's.
    operation: OnceLock<&'static str>,
    /// These outlive the handler, until the response is built.
    delivery_slot: Option<DeliverySlot>,
    read_slot: Option<ReadSlot>,
}

impl<'a> Observed<'a> {
    fn new(observer: &'a dyn Observer, method: &'static Method) -> Self {
        let delivery_slot = method.may_deliver_tasks().then(DeliverySlot::default);
        Observed {
            observer,
            method,
            namespace: OnceLock::new(),
            operation: OnceLock::new(),
            delivery_slot,
            read_slot: method.is_read().then(ReadSlot::default),
        }
    }

    /// Counts the call, unless it is counted already.
    fn begin(&self, namespace: Option<Arc<Namespace>>) {
        if self.namespace.set(namespace).is_ok() {
            self.observer.began(self.labels());
        }
    }

    fn labels(&self) -> CallLabels<'_> {
        let namespace = self.namespace.get().and_then(Option::as_ref).map(|it| &*it.name);
        let operation = self.operation.get().copied().unwrap_or(self.method.operation);
        CallLabels { path: self.method.path, operation, namespace }
    }
}

/// Records the metrics of a call, and turns a panic into `INTERNAL`.
async fn observe(observed: &Observed<'_>, call: impl Future<Output = CallResult>) -> CallResult {
    let began = Instant::now();
    let method = observed.method;
    let response = AssertUnwindSafe(call).catch_unwind().await;
    let response = response.unwrap_or_else(|panic| {
        let reason = panic_text(panic.as_ref());
        tracing::error!(operation = method.operation, reason, "a handler panicked");
        Err(Status::internal("internal error: the request handler panicked; retry the request"))
    });

    let response = response.map_err(status::with_short_text);
    observed.begin(None);
    observed.observer.ended(observed.labels(), began.elapsed(), response.as_ref().err());
    response
}

/// Runs a method until it returns or the caller's deadline expires.
async fn dispatch(
    shared: Arc<Shared>,
    observed: &Observed<'_>,
    caller: Caller,
    headers: &HeaderMap,
    message: Bytes,
    deadline: Option<Instant>,
    client: Option<Remote>,
) -> CallResult {
    let method = observed.method;
    // Both work on the encoded message, before decoding spends stack and memory on it.
    nesting::check(method.path, &message)?;
    let (namespace, decoded_bytes) = decoded_size::of_request(method.path, &message);

    // As in Temporal, so that waits can be told from slow reads.
    if method.operation == "GetWorkflowExecutionHistory"
        && GetWorkflowExecutionHistoryRequest::decode(&message[..])
            .is_ok_and(|it| it.wait_new_event)
    {
        observed.operation.get_or_init(|| "PollWorkflowExecutionHistory");
    }

    // Only existing namespaces become labels, so that a caller cannot create time series at will.
    let is_labeled = client.is_some() && !namespace.is_empty() && caller.may_read(namespace);
    observed.begin(if is_labeled {
        shared.cluster().namespace(namespace).ok().cloned()
    } else {
        None
    });

    let tenant = shared.tenant(&caller, client.as_ref(), namespace)?;
    let mut permit = shared.admission.in_flight.begin(tenant.clone());
    permit.add(message.len() + decoded_bytes)?;

    // The forwarding node applies the limit on unread responses.
    let is_read = client.is_some() && method.is_read();
    if client.is_some() && method.is_task_poll() {
        shared.admission.calls.check_unread(&tenant)?;
    }

    let call = Call {
        shared: shared.clone(),
        operation: method.operation,
        path: method.path,
        message,
        metadata: call::forwarded_metadata(headers),
        client: call::client(headers),
        caller,
        requirement: method.requirement,
        deadline,
        default_timeout: ROUTE_TIMEOUT,
        forwarded: client.is_none(),
        connection: client.map(|client| client.connection),
        delivery_slot: observed.delivery_slot.clone(),
        read_slot: observed.read_slot.clone(),
    };

    let run = async {
        shared.wait_for_settings().await?;
        shared.backend.wait_for_time().await?;
        let outcome = (method.run)(call)?.await;
        let response = shared.recorded(outcome).await?;
        if is_read && response.len() > INCLUDED_BYTES {
            shared.admission.calls.check_unread(&tenant)?;
        }
        CallResult::Ok(response)
    };
    let response = traces::call(method.path, headers, run);

    match deadline {
        Some(deadline) => match timeout_at(deadline, response).await {
            // A wait within the handler has ended at the same deadline, which says nothing about
            // the cluster.
            Ok(Err(status)) if status.code() == Code::Unavailable && Instant::now() >= deadline => {
                Err(deadline_exceeded())
            }
            response => response.unwrap_or_else(|_| Err(deadline_exceeded())),
        },
        None => response.await,
    }
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The error for a path that no service has.
pub fn unknown_method(path: &str) -> Status {
    let path = path.strip_prefix('/').unwrap_or(path);
    let (service, method) = path.rsplit_once('/').unwrap_or((path, ""));
    let instead = if service.ends_with(".AdminService") {
        "use `temporal operator` or `everlog cluster` instead of `tctl admin`"
    } else {
        "docs/compatibility.md lists the methods"
    };
    status::unimplemented(format!("unknown method {method:.64} for service {service:.64}"), instead)
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no panic message")
}

/// Defines a service type for tonic's router.
macro_rules! named_service {
    ($service:ident, $name:expr) => {
        #[derive(Clone)]
        pub struct $service(Api);

        impl $service {
            pub fn new(shared: Arc<Shared>) -> $service {
                $service(Api { shared })
            }
        }

        impl NamedService for $service {
            const NAME: &'static str = $name;
        }

        impl tower::Service<Request<Body>> for $service {
            type Response = Response<Body>;
            type Error = !;
            type Future = BoxFuture<'static, Result<Response<Body>, !>>;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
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
named_service!(InspectApi, INSPECT_SERVICE);
named_service!(TestApi, TEST_SERVICE);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{proto::WORKFLOW_SERVICE, testing::Fake};

    #[tokio::test(start_paused = true)]
    async fn an_expired_call_is_answered_only_after_its_message() {
        let (began, delay) = (Instant::now(), Duration::from_secs(2));
        let message = futures::stream::once(async move {
            tokio::time::sleep(delay).await;
            Ok::<_, Status>(Bytes::from_static(&[0; 5]))
        });
        let request = Request::post(format!("/{WORKFLOW_SERVICE}/GetSystemInfo"))
            .header("content-type", "application/grpc")
            .header("grpc-timeout", "5m")
            .body(Body::new(axum::body::Body::from_stream(message)));
        let api = Api { shared: Fake::default().serve().shared };
        let status = Status::from_header_map(api.serve(request.unwrap()).await.headers()).unwrap();
        assert_eq!((status.code(), began.elapsed()), (Code::DeadlineExceeded, delay));
    }
}
