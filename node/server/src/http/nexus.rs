//! The Nexus HTTP routes: external callers start and cancel operations on our workers, and external
//! handlers complete operations that this cluster started.
//!
//! Each route requires `write` in its target namespace. If there is no such namespace, it requires
//! that role cluster-wide, so a rejection reveals nothing about what exists.

use std::{collections::HashMap, sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use everlog_admission::{Priority, Work};
use everlog_api::{
    admission::{decoded_size, quota::Growth, rate::Class},
    auth::{Caller, Requirement},
    backend::{NexusTaskOutcome, namespace_state},
    nexus::{self, content, failure, header},
    shared::Shared,
    status,
};
use everlog_common::{audit::on_behalf, remote::Remote, tenant::Tenant};
use everlog_engine::{
    base::go_duration,
    cluster::{EndpointTarget, Namespace},
    workflow::nexus::{
        Outcome,
        callback::{
            self, Completion, End, OPERATION_TOKEN_HEADER, OperationRef, SYSTEM_URL, TOKEN_HEADER,
        },
        links, null,
    },
};
use everlog_proto::{
    api::{
        common::v1::Payload,
        enums::v1::{NamespaceState, NexusHandlerErrorRetryBehavior as Retry},
        failure::v1::failure::FailureInfo,
        nexus::v1::{
            self as api, CancelOperationRequest, Failure as NexusFailure, StartOperationRequest,
            request, response, start_operation_response::Variant,
        },
    },
    prost::Message as _,
};
use everlog_state::base::{audit::AuditedCall, codec::Proto};
use everlog_types::{access::Role, id::NamespaceId, time::Time};
use http::{HeaderMap, Method, Request, Response, StatusCode, request::Parts};
use serde_json::json;
use tonic::{Code, Status};

use super::{parameter, unescape};

const REQUIREMENT: Requirement = Requirement::Role(Role::Write);
/// The maximum time to wait for a worker.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The part of the caller's timeout that is reserved for returning the response.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);
/// The maximum total size of a request's headers and query.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Headers that are hidden from workers, in addition to hop-by-hop headers.
const WITHHELD: [&str; 4] =
    ["authorization", "authorization-extras", "cookie", nexus::FAILURE_SUPPORT];
/// The header that attributes an error to the worker.
const SOURCE: &str = "temporal-nexus-failure-source";

pub(super) enum Route {
    /// A request to an endpoint. `rest` holds the remaining path segments.
    Endpoint {
        id: String,
        rest: Vec<String>,
    },
    Queue {
        namespace: String,
        queue: String,
        rest: Vec<String>,
    },
    Completion {
        namespace: Option<String>,
    },
}

impl Route {
    pub(super) fn parse(method: &Method, path: &str) -> Option<Route> {
        const SEGMENTS_MAX: usize = 10;
        if method != Method::POST || !path.contains("/nexus") {
            return None;
        }

        let all: Vec<String> =
            path.split('/').skip(1).take(SEGMENTS_MAX).map(unescape).collect::<Option<_>>()?;
        Some(match all.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["nexus", "endpoints", id, "services", ..] => {
                Route::Endpoint { id: id.into(), rest: all[4..].to_vec() }
            }
            ["namespaces", namespace, "task-queues", queue, "nexus-services", ..] => Route::Queue {
                namespace: namespace.into(),
                queue: queue.into(),
                rest: all[5..].to_vec(),
            },
            ["namespaces", namespace, "nexus", "callback"] => {
                Route::Completion { namespace: Some(namespace.into()) }
            }
            ["nexus", "callback"] => Route::Completion { namespace: None },
            _ => return None,
        })
    }

    /// Returns the operation name for the audit log and the long poll limit.
    fn operation(&self) -> &'static str {
        match self {
            Route::Endpoint { .. } => "DispatchNexusTaskByEndpoint",
            Route::Queue { .. } => "DispatchNexusTaskByNamespaceAndTaskQueue",
            Route::Completion { .. } => "CompleteNexusOperation",
        }
    }
}

/// A handler error that originates in the server, not in a worker.
struct Rejection {
    kind: &'static str,
    retry: Retry,
    message: String,
}

fn rejection(kind: &'static str, message: impl Into<String>) -> Rejection {
    Rejection { kind, retry: Retry::Unspecified, message: message.into() }
}

fn bad(message: impl Into<String>) -> Rejection {
    rejection("BAD_REQUEST", message)
}

impl From<Status> for Rejection {
    fn from(status: Status) -> Rejection {
        let kind = match status.code() {
            Code::InvalidArgument | Code::FailedPrecondition => "BAD_REQUEST",
            Code::PermissionDenied => "UNAUTHORIZED",
            Code::NotFound => "NOT_FOUND",
            Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
            Code::DeadlineExceeded => "UPSTREAM_TIMEOUT",
            _ => "UNAVAILABLE",
        };
        rejection(kind, status.message())
    }
}

type Served = Result<Response<Body>, Rejection>;
/// A namespace that the caller may write to, and the audit record for changes to it.
type Admitted = Result<(Arc<Namespace>, Option<Box<AuditedCall>>), Rejection>;

pub(super) async fn serve(shared: &Shared, route: Route, request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    let served = async {
        let remote = Remote::of(&head.extensions);
        let caller =
            shared.authenticate(route.operation(), REQUIREMENT, &head.headers, &remote).await?;
        let call = NexusCall { shared, caller, head: &head, operation: route.operation() };
        match &route {
            Route::Endpoint { id, rest } => call.at_endpoint(id, rest, body).await,
            Route::Queue { namespace, queue, rest } => {
                call.dispatch(&call.admit(namespace).await?.0, queue, "", rest, body).await
            }
            Route::Completion { namespace } => call.complete(namespace.as_deref(), body).await,
        }
    };

    let served = served.await;
    if matches!(served, Err(Rejection { kind: "UNAUTHORIZED", .. })) {
        shared.backend.node.audit_stored().await;
    }
    served.unwrap_or_else(|Rejection { kind, retry, message }| {
        error(kind, retry, &failure::handler_error(kind, retry, &message, None), HeaderMap::new())
    })
}

struct NexusCall<'a> {
    shared: &'a Shared,
    caller: Caller,
    head: &'a Parts,
    operation: &'static str,
}

impl NexusCall<'_> {
    /// Authorizes and admits the caller to a namespace.
    async fn admit(&self, name: &str) -> Admitted {
        let shared = self.shared;
        let audited = self.caller.check(&shared.backend, REQUIREMENT, Some(name))?;
        let namespace = shared.namespace(name).await.map_err(|status| match status.code() {
            Code::NotFound => rejection("NOT_FOUND", format!("namespace not found: {name:?}")),
            _ => status.into(),
        })?;

        let allowed = [NamespaceState::Registered, NamespaceState::Deprecated];
        if !allowed.contains(&namespace_state(&namespace)) {
            return Err(status::namespace_state(name, namespace_state(&namespace), &allowed).into());
        }

        shared.admission.check_rates(&namespace, Class::Progress)?;
        let headers =
            self.head.headers.iter().map(|(name, value)| name.as_str().len() + value.len());
        if headers.sum::<usize>() + self.head.uri.query().map_or(0, str::len) > HEAD_BYTES_MAX {
            return Err(bad("headers exceed size limit"));
        }
        Ok((namespace, audited))
    }

    fn tenant(&self, namespace: &Namespace) -> Result<Tenant, Status> {
        self.shared.tenant(&self.caller, self.head.extensions.get(), &namespace.name)
    }

    /// Like `admit`, by namespace id. `missing` is returned only to callers who may learn that it
    /// does not exist.
    async fn admit_by_id(&self, id: &NamespaceId, missing: Rejection) -> Admitted {
        match self.shared.namespace_by_id(id).await {
            Ok(namespace) => self.admit(&namespace.name).await,
            Err(status) if status.code() == Code::NotFound => Err(self.unless_forbidden(missing)),
            Err(status) => Err(status.into()),
        }
    }

    /// Returns `rejection` for a request without a target namespace, unless the caller lacks the
    /// cluster-wide role.
    fn unless_forbidden(&self, rejection: Rejection) -> Rejection {
        self.caller
            .check(&self.shared.backend, REQUIREMENT, None)
            .map_or_else(Rejection::from, |_| rejection)
    }

    async fn at_endpoint(&self, id: &str, rest: &[String], body: Body) -> Served {
        let backend = &self.shared.backend;
        if !backend.metadata.state().endpoints.contains_key(id) {
            backend.metadata.refresh().await.map_err(Status::from)?;
        }

        let Some(endpoint) = backend.metadata.state().endpoints.get(id).cloned() else {
            let missing = rejection("NOT_FOUND", "nexus endpoint not found");
            return Err(self.unless_forbidden(Rejection { retry: Retry::NonRetryable, ..missing }));
        };

        let invalid = bad("invalid endpoint target");
        let EndpointTarget::Worker { namespace_id, queue } = &endpoint.spec.target else {
            return Err(self.unless_forbidden(invalid));
        };
        let (namespace, _) = self.admit_by_id(namespace_id, invalid).await?;
        self.dispatch(&namespace, queue, &endpoint.spec.name, rest, body).await
    }

    async fn dispatch(
        &self,
        namespace: &Namespace,
        queue: &str,
        endpoint: &str,
        rest: &[String],
        body: Body,
    ) -> Served {
        let shared = self.shared;
        let headers = &self.head.headers;
        let limits = shared.dynamic.limits(namespace);
        if queue.is_empty() || queue.len() > limits.id_bytes_max {
            return Err(bad("invalid task queue"));
        }

        let within = match header(headers, nexus::REQUEST_TIMEOUT) {
            "" => Some(WAIT_MAX),
            text => go_duration::parse(text)
                .and_then(|nanos| nanos.try_into().ok())
                .map(Duration::from_nanos),
        };
        let within = within.ok_or_else(|| bad("invalid request timeout header"))?.min(WAIT_MAX);

        let waiting = shared.admission.waiting.try_acquire(
            &namespace.id,
            self.operation,
            shared.admission.waiting_calls_max(&namespace.name),
        );
        let _waiting = waiting.ok_or_else(status::too_many_polls)?;
        let mut permit = shared.admission.in_flight.begin(self.tenant(namespace)?);
        let body = super::read(body, &mut permit).await?;

        let variant = match rest.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            [service, operation] => self.start(service, operation, &body, limits.blob_bytes_max)?,
            [service, operation, "cancel"] => cancel(service, operation, self.token())?,
            [service, operation, token, "cancel"] => cancel(service, operation, token.to_owned())?,
            _ => return Err(rejection("NOT_FOUND", "not found")),
        };

        let is_start = matches!(variant, request::Variant::StartOperation(_));
        let is_own = |name: &str| {
            if is_start {
                name.starts_with("content-") || name.starts_with(nexus::CALLBACK_PREFIX)
            } else {
                name == OPERATION_TOKEN_HEADER
            }
        };
        let is_shown =
            |name: &&str| !(is_own(name) || nexus::is_hop_by_hop(name) || WITHHELD.contains(name));
        let names = headers.keys().map(|name| name.as_str()).filter(is_shown);
        let mut shown: HashMap<_, _> =
            names.map(|name| (name.to_owned(), header(headers, name).to_owned())).collect();

        let within = within.saturating_sub(RESPONSE_MARGIN).max(within / 2);
        shown.insert(nexus::REQUEST_TIMEOUT.to_owned(), format!("{}ms", within.as_millis()));

        let has_causes = header(headers, nexus::FAILURE_SUPPORT) == "true";
        let request = api::Request {
            header: shown,
            scheduled_time: Some(shared.backend.node.now().proto()),
            endpoint: endpoint.to_owned(),
            capabilities: Some(request::Capabilities { temporal_failure_responses: has_causes }),
            variant: Some(variant),
        };
        permit.add(decoded_size::of_decoded(&request).saturating_sub(body.len()))?;
        drop(body);

        let wait =
            shared.backend.matching.dispatch_nexus_task(&namespace.id, queue, request, within);
        let outcome =
            shared.until_revoked(&self.caller, REQUIREMENT, &namespace.name, wait).await?;
        Ok(task_response(outcome, is_start, has_causes))
    }

    fn start(
        &self,
        service: &str,
        operation: &str,
        body: &[u8],
        bytes_max: usize,
    ) -> Result<request::Variant, Rejection> {
        let headers = &self.head.headers;
        let for_callback = headers.keys().filter_map(|name| {
            let inner = name.as_str().strip_prefix(nexus::CALLBACK_PREFIX)?;
            Some((inner.to_owned(), header(headers, name.as_str()).to_owned()))
        });

        let callback = self.parameter("callback");
        // The handler would attach the callback with its own roles, which may exceed the caller's.
        let token = header(headers, &format!("{}{TOKEN_HEADER}", nexus::CALLBACK_PREFIX));
        if callback == SYSTEM_URL
            && OperationRef::decode(token).is_some()
            && !self.shared.signer().has_signed(token)
        {
            return Err(bad("invalid callback token"));
        }

        Ok(request::Variant::StartOperation(StartOperationRequest {
            service: service.to_owned(),
            operation: operation.to_owned(),
            request_id: header(headers, nexus::REQUEST_ID).to_owned(),
            callback,
            payload: Some(self.payload(body, "input", bytes_max)?),
            callback_header: for_callback.collect(),
            links: self.links()?,
        }))
    }

    async fn complete(&self, named: Option<&str>, body: Body) -> Served {
        let headers = &self.head.headers;
        let invalid = || bad("invalid callback token");
        let token = Some(header(headers, TOKEN_HEADER))
            .filter(|token| self.shared.signer().has_signed(token));
        let ((namespace, audited), operation) = match (named, token.and_then(OperationRef::decode))
        {
            (Some(name), operation) => (self.admit(name).await?, operation),
            (None, None) => return Err(self.unless_forbidden(invalid())),
            (None, Some(it)) => {
                (self.admit_by_id(&it.run.workflow.namespace_id, invalid()).await?, Some(it))
            }
        };
        let operation = operation
            .filter(|it| it.run.workflow.namespace_id == namespace.id)
            .ok_or_else(invalid)?;

        let tenant = self.tenant(&namespace)?;
        let mut permit = self.shared.admission.in_flight.begin(tenant);
        let body = super::read(body, &mut permit).await?;
        let end = self.end(&body, self.shared.dynamic.limits(&namespace).blob_bytes_max)?;

        let bytes = match &end {
            End::Succeeded(result) => {
                result.as_ref().map_or(0, |result| decoded_size::of_decoded(&result.0))
            }
            End::Failed { failure, .. } => decoded_size::of_decoded(&failure.0),
        };
        permit.add(bytes.saturating_sub(body.len()))?;
        let _storage_permit =
            self.shared.admission.quotas.admit_bytes(&namespace, Growth::Finish, body.len())?;
        drop(body);

        let operation_token = header(headers, OPERATION_TOKEN_HEADER).to_owned();
        if operation_token.len() > nexus::OPERATION_TOKEN_BYTES_MAX {
            return Err(bad("operation token length exceeds allowed limit"));
        }

        let now = self.shared.backend.node.now();
        let started = Time::from_http_date(header(headers, nexus::START_TIME));
        let completion = Completion {
            operation: Some(operation),
            operation_token,
            started: started.filter(|at| (Time::default()..now).contains(at)).unwrap_or(now),
            closed: now,
            links: self.links()?.iter().filter_map(links::from_nexus).map(Proto).collect(),
            end,
        };

        let work = Work::new(&namespace.id, Priority::Finish);
        let seats = self.shared.admission.wait_for_turn(work, bytes, None).await?;
        let completing =
            on_behalf(audited, self.shared.backend.shards.complete_nexus_operation(completion));
        match seats.hold(completing).await {
            Ok(Outcome::Error { failure, .. }) => {
                let (kind, why) = callback::rejection_parts(&failure);
                Err(rejection(nexus::kind_of(nexus::status_of(kind)).unwrap_or_default(), why))
            }
            Ok(_) => Ok(response(200, HeaderMap::new(), Vec::new())),
            Err(error) => Err(Status::from(error).into()),
        }
    }

    fn end(&self, body: &Bytes, bytes_max: usize) -> Result<End, Rejection> {
        let headers = &self.head.headers;
        let canceled = match header(headers, nexus::STATE) {
            "succeeded" => {
                return Ok(End::Succeeded(Some(Proto(self.payload(body, "result", bytes_max)?))));
            }
            "failed" => false,
            "canceled" => true,
            state => return Err(bad(format!("invalid request operation state: {state:?}"))),
        };

        if !nexus::is_json(headers) {
            return Err(bad(format!(
                "invalid request content type: {:?}",
                header(headers, "content-type")
            )));
        }

        let body =
            &content::decompress(headers, body, bytes_max).ok_or_else(|| bad("invalid failure"))?;
        if body.len() > bytes_max {
            return Err(bad("failure exceeds size limit"));
        }
        let read =
            failure::read(body).ok_or_else(|| bad("failed to read Failure from request body"))?;
        Ok(End::Failed {
            failure: Box::new(Proto(failure::of_operation(read, canceled))),
            canceled,
        })
    }

    fn payload(&self, body: &[u8], name: &str, bytes_max: usize) -> Result<Payload, Rejection> {
        let invalid = || bad(format!("invalid {name}"));
        let body = content::decompress(&self.head.headers, body, bytes_max).ok_or_else(invalid)?;
        let payload = content::read(&self.head.headers, &body).ok_or_else(invalid)?;
        if payload.encoded_len() > bytes_max {
            return Err(bad(format!("{name} exceeds size limit")));
        }
        Ok(payload)
    }

    fn links(&self) -> Result<Vec<api::Link>, Rejection> {
        nexus::links(&self.head.headers)
            .ok_or_else(|| bad(format!("invalid {:?} header", nexus::LINK)))
    }

    fn parameter(&self, name: &str) -> String {
        parameter(self.head.uri.query().unwrap_or_default(), name).unwrap_or_default()
    }

    fn token(&self) -> String {
        match header(&self.head.headers, OPERATION_TOKEN_HEADER) {
            "" => self.parameter("token"),
            token => token.to_owned(),
        }
    }
}

#[allow(deprecated, reason = "older workers read the id")]
fn cancel(service: &str, operation: &str, token: String) -> Result<request::Variant, Rejection> {
    if token.is_empty() {
        return Err(bad("missing operation token"));
    }
    Ok(request::Variant::CancelOperation(CancelOperationRequest {
        service: service.to_owned(),
        operation: operation.to_owned(),
        operation_id: token.clone(),
        operation_token: token,
    }))
}

/// Converts the outcome of a Nexus task to the HTTP response.
fn task_response(outcome: NexusTaskOutcome, is_start: bool, has_causes: bool) -> Response<Body> {
    let own = |kind: &str, message| {
        (
            kind.to_owned(),
            Retry::Unspecified,
            failure::handler_error(kind, Retry::Unspecified, message, None),
        )
    };
    let (kind, retry, failure) = match outcome {
        NexusTaskOutcome::Completed(_) if !is_start => {
            return response(202, HeaderMap::new(), Vec::new());
        }
        NexusTaskOutcome::Completed(Proto(api::Response {
            variant:
                Some(response::Variant::StartOperation(api::StartOperationResponse {
                    variant: Some(start),
                })),
        })) => return started(start, has_causes),
        NexusTaskOutcome::Completed(_) => own("INTERNAL", "empty outcome"),
        NexusTaskOutcome::Failed { error: Some(Proto(error)), .. } => {
            let retry = error.retry_behavior();
            let failure = failure::handler_error(&error.error_type, retry, "", error.failure);
            (error.error_type, retry, failure)
        }
        NexusTaskOutcome::Failed { failure, .. } => {
            let failure = failure.unwrap_or_default().0;
            let (kind, retry) = match &failure.failure_info {
                Some(FailureInfo::NexusHandlerFailureInfo(info)) => {
                    (info.r#type.clone(), info.retry_behavior())
                }
                _ => (String::new(), Retry::Unspecified),
            };
            (kind, retry, failure::to_nexus(failure))
        }
        NexusTaskOutcome::TimedOut | NexusTaskOutcome::Moved => {
            own("UPSTREAM_TIMEOUT", "upstream timeout")
        }
    };

    let mut headers = HeaderMap::new();
    nexus::set(&mut headers, SOURCE, "worker");
    // A caller without support for causes gets only the cause; the HTTP status carries the error
    // type.
    let shown = match failure.cause.as_deref() {
        Some(cause) if !has_causes => cause,
        _ => &failure,
    };
    error(&kind, retry, shown, headers)
}

#[allow(deprecated, reason = "older workers have an id for a token, and an error for a failure")]
fn started(start: Variant, has_causes: bool) -> Response<Body> {
    let mut headers = HeaderMap::new();
    let (is_canceled, cause) = match start {
        Variant::SyncSuccess(success) => {
            nexus::add_links(&mut headers, &success.links);
            let body = content::write(success.payload.unwrap_or_else(null), &mut headers);
            return response(200, headers, body);
        }
        Variant::AsyncSuccess(started) => {
            nexus::add_links(&mut headers, &started.links);
            nexus::set(&mut headers, "content-type", nexus::JSON);
            let token = if started.operation_token.is_empty() {
                started.operation_id
            } else {
                started.operation_token
            };
            return response(
                201,
                headers,
                json!({ "token": token, "state": "running" }).to_string().into(),
            );
        }
        Variant::OperationError(error) => {
            (error.operation_state == "canceled", error.failure.unwrap_or_default())
        }
        Variant::Failure(failure) => (
            matches!(failure.failure_info, Some(FailureInfo::CanceledFailureInfo(_))),
            failure::to_nexus(failure),
        ),
    };

    let state = if is_canceled { "canceled" } else { "failed" };
    for (name, value) in [("content-type", nexus::JSON), (nexus::STATE, state), (SOURCE, "worker")]
    {
        nexus::set(&mut headers, name, value);
    }
    let failure = if has_causes { failure::wrapped(state, cause) } else { cause };
    response(nexus::UNSUCCESSFUL, headers, failure::write(&failure))
}

fn error(
    kind: &str,
    retry: Retry,
    failure: &NexusFailure,
    mut headers: HeaderMap,
) -> Response<Body> {
    nexus::set(&mut headers, "content-type", nexus::JSON);
    if retry != Retry::Unspecified {
        nexus::set(&mut headers, nexus::RETRYABLE, &(retry == Retry::Retryable).to_string());
    }
    response(nexus::status_of(kind), headers, failure::write(failure))
}

fn response(status: u16, headers: HeaderMap, body: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    *response.headers_mut() = headers;
    response
}
