//! The HTTP API: gRPC-JSON transcoding according to the API's `google.api.http` annotations.
//!
//! A request is converted to an encoded message and passed through the gRPC pipeline
//! (`service::invoke`), and the response is converted back to JSON. `routes` maps paths to methods,
//! `request` builds the message, `json` converts, and `response` writes the result. `nexus` serves
//! the Nexus routes.

use std::{
    io::Read as _,
    sync::{Arc, LazyLock},
    time::Duration,
};

use axum::{body::Body, response::IntoResponse as _};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use everlog_api::{
    admission::in_flight::{Receiving, RequestPermit},
    auth::{Caller, Requirement},
    call,
    checks::{addresses, version::SERVER_VERSION},
    grpc::service,
    shared::Shared,
};
use everlog_common::{
    message_sizes::{OPEN_REQUEST_BYTES_MAX, REQUEST_BYTES_MAX, REQUEST_GROWTH_BYTES_MAX},
    offload::offload,
    remote::Remote,
    tenant::Tenant,
};
use everlog_proto::{
    OPENAPI_V2_JSON_GZ, OPENAPI_V3_YAML_GZ,
    events::v1::ReadEventsResponse,
    prost::{Message as _, Name as _},
};
use flate2::read::GzDecoder;
use futures::StreamExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use prost_reflect::{DynamicMessage, FieldDescriptor, Value};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use routes::{Found, ROUTES, Route};

mod events;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod json;
mod nexus;
mod request;
mod response;
mod routes;
#[cfg(test)]
mod scenarios;

pub use events::json_of_event;
pub(super) use request::{parameter, unescape};
pub(super) use response::Style;
pub(super) use routes::operation;

/// The timeout for receiving a request body.
const BODY_WAIT_MAX: Duration = Duration::from_secs(60);
/// The default `client-name` of HTTP callers.
const CLIENT_NAME: &str = "temporal-server-http";
/// Headers with this prefix become gRPC metadata, without the prefix.
const CALL_HEADER_PREFIX: &str = "grpc-metadata-";
/// Headers that become gRPC metadata without needing the prefix.
const CALL_HEADERS: [&str; 3] = ["authorization", "client-name", "client-version"];

static OPENAPI_V2: LazyLock<Vec<u8>> = LazyLock::new(|| unpack(OPENAPI_V2_JSON_GZ));
static OPENAPI_V3: LazyLock<Vec<u8>> = LazyLock::new(|| unpack(OPENAPI_V3_YAML_GZ));

/// The HTTP API of one node. Cheap to clone.
#[derive(Clone)]
pub struct Http {
    shared: Arc<Shared>,
    /// The remote end of the request that this clone serves.
    remote: Remote,
}

impl Http {
    pub(super) fn new(shared: Arc<Shared>) -> Http {
        Http { shared, remote: Remote::default() }
    }

    pub(super) fn for_request(self, request: &Request<Body>) -> Http {
        Http { remote: Remote::of(request.extensions()), ..self }
    }

    /// Identifies the caller from `headers`, without rejecting it or writing to the audit log.
    pub(super) async fn caller(&self, headers: &HeaderMap) -> Option<Caller> {
        self.shared.authenticate("", Requirement::Nothing, headers, &self.remote).await.ok()
    }

    pub(super) fn has_roles(&self) -> bool {
        self.shared.authenticator.is_some()
    }

    /// Serves a request to the HTTP port.
    pub async fn serve(self, request: Request<Body>) -> Response<Body> {
        if let Err(status) = self.shared.wait_for_settings().await {
            return response::rejection(&status, Style::PLAIN);
        }

        let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
        let host = request.uri().authority().map(|it| it.as_str()).or(host).unwrap_or_default();
        let is_allowed =
            self.shared.api("").http_hosts.iter().any(|pattern| addresses::matches(pattern, host));

        if let Some(route) = nexus::Route::parse(request.method(), request.uri().path()) {
            return nexus::serve(&self.shared, route, request).await;
        }

        match (request.method(), request.uri().path()) {
            // As in Temporal, the allowed hosts do not apply to the Nexus routes.
            _ if !is_allowed => {
                response::rejection(&Status::permission_denied("Host not allowed"), Style::PLAIN)
            }
            (&Method::GET, "/swagger.json" | "/api/v1/swagger.json") => {
                document(&OPENAPI_V2, "application/vnd.oai.openapi+json;version=2.0")
            }
            (&Method::GET, "/openapi.yaml" | "/api/v1/openapi.yaml") => {
                document(&OPENAPI_V3, "application/vnd.oai.openapi;version=3.0")
            }
            _ => {
                let style =
                    Style::negotiate(request.headers(), request.uri().query().unwrap_or_default());
                let mut headers = call_headers(request.headers());
                headers.entry("client-name").or_insert(HeaderValue::from_static(CLIENT_NAME));
                headers.entry("client-version").or_insert(HeaderValue::from_static(SERVER_VERSION));
                self.for_request(&request).call(request, headers, style).await
            }
        }
    }

    /// Routes a request to its method and invokes that with `headers` as gRPC metadata.
    pub(super) async fn call(
        self,
        request: Request<Body>,
        headers: HeaderMap,
        style: Style,
    ) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let (route, values) = match ROUTES.find(request.method(), &path) {
            Found::Route(route, values) => (route, values),
            Found::OtherVerb => {
                return response::rejection(&Status::unimplemented("Method Not Allowed"), style);
            }
            Found::Nothing => return response::rejection(&Status::not_found("Not Found"), style),
        };

        if route.path == service::stream::PATH {
            let query = request.uri().query().unwrap_or_default().to_owned();
            let lines = self.stream(route, &values, &query, &headers, style).await;
            return lines.unwrap_or_else(|status| response::rejection(&status, style));
        }

        let (head, message) = match self.call_route(request, route, &values, &headers, style).await
        {
            Ok(response) => response.into_parts(),
            Err(status) => return response::rejection(&status, style),
        };

        let write = || {
            if route.output.name() == ReadEventsResponse::NAME {
                let json = events::json_of_page(&message, style.writes_shorthand);
                return response::of_json(json, style);
            }
            match decode(route, message.clone()) {
                Ok(it) => response::of_json(json::write(&it, style.writes_shorthand), style),
                Err(status) => response::rejection(&status, style),
            }
        };
        let mut response = offload(message.len(), write).await;
        if response.status().is_success() {
            response.extensions_mut().extend(head.extensions);
        }
        response
    }

    /// Streams the event log as one JSON line per page. An error is written as the last line.
    async fn stream(
        self,
        route: &Route,
        values: &[&str],
        query: &str,
        headers: &HeaderMap,
        style: Style,
    ) -> Result<Response<Body>, Status> {
        // Authenticate before parsing the query.
        service::caller(&self.shared, &route.path, headers, &self.remote).await?;
        let message =
            request::message(route, values, query, "", style.reads_shorthand)?.encode_to_vec();
        let pages =
            service::stream::pages(self.shared, self.remote, headers, message.into()).await?;

        let lines = pages.then(move |page| async move {
            let line = match page {
                Ok(page) => {
                    offload(page.len(), || events::json_of_page(&page, style.writes_shorthand)).await?
                }
                Err(status) => {
                    let error =
                        serde_json::json!({ "code": status.code() as i32, "message": status.message() });
                    serde_json::json!({ "error": error }).to_string()
                }
            };
            anyhow::Ok(line + "\n")
        });

        let headers = [
            (header::CONTENT_TYPE, "application/x-ndjson"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // Otherwise nginx holds the lines back until its buffer is full.
            (header::HeaderName::from_static("x-accel-buffering"), "no"),
        ];
        Ok((headers, Body::from_stream(lines)).into_response())
    }

    /// Streams all events of a run as one JSON array. `path` is the API path of its history.
    pub(super) async fn history(
        self,
        path: &str,
        headers: HeaderMap,
        style: Style,
    ) -> Response<Body> {
        let (stream, parts) = mpsc::channel(1);
        let path = path.to_owned();
        tokio::spawn(async move {
            let mut before = "[";
            let mut next = String::new();
            loop {
                let (json, token) = match self.page(&format!("{path}{next}"), &headers, style).await
                {
                    Ok(page) => page,
                    Err(status) => {
                        let error = serde_json::json!({ "error": status.to_string() });
                        (vec![error.to_string()], String::new())
                    }
                };

                for event in json {
                    if stream.send(Ok::<_, !>(format!("{before}{event}\n"))).await.is_err() {
                        return;
                    }
                    before = ",";
                }

                if token.is_empty() {
                    break;
                }
                let token: String = form_urlencoded::byte_serialize(token.as_bytes()).collect();
                next = format!("&nextPageToken={token}");
            }

            let end = if before == "[" { "[]" } else { "]" };
            let _ = stream.send(Ok(end.to_owned())).await;
        });

        let mut response = Response::new(Body::from_stream(ReceiverStream::new(parts)));
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static(style.content_type));
        response
    }

    /// Returns the events of one history page as JSON, and the token of the next page.
    async fn page(
        &self,
        path: &str,
        headers: &HeaderMap,
        style: Style,
    ) -> Result<(Vec<String>, String), Status> {
        let mut request = Request::new(Body::empty());
        *request.uri_mut() =
            path.parse().map_err(|_| Status::invalid_argument("invalid history path"))?;
        let path = request.uri().path().to_owned();
        let Found::Route(route, values) = ROUTES.find(&Method::GET, &path) else {
            return Err(Status::not_found("Not Found"));
        };

        let page = self.clone().call_route(request, route, &values, headers, style).await?;
        // The head holds the memory that the read has reserved.
        let (_head, page) = page.into_parts();
        offload(page.len(), || events_of_page(&decode(route, page)?, style)).await
    }

    /// Returns the encoded response of the route's method.
    async fn call_route(
        self,
        request: Request<Body>,
        route: &'static Route,
        values: &[&str],
        headers: &HeaderMap,
        style: Style,
    ) -> Result<Response<Bytes>, Status> {
        if call::timeout(headers).is_err() {
            let text = headers.get("grpc-timeout").map(HeaderValue::as_bytes).unwrap_or_default();
            let text = String::from_utf8_lossy(text);
            return Err(Status::invalid_argument(format!("invalid grpc-timeout: {text}")));
        }

        let (head, body) = request.into_parts();
        let caller = service::caller(&self.shared, &route.path, headers, &self.remote).await?;

        let is_namespace =
            |fields: &[FieldDescriptor]| matches!(fields, [field] if field.name() == "namespace");
        let namespace = route.variables().zip(values).find(|(fields, _)| is_namespace(fields));
        let namespace = namespace.and_then(|(_, value)| unescape(value)).unwrap_or_default();
        let tenant = self.shared.tenant(&caller, Some(&self.remote), &namespace)?;

        let query = head.uri.query().unwrap_or_default().to_owned();
        if tenant == Tenant::Unauthenticated && query.len() > OPEN_REQUEST_BYTES_MAX {
            return Err(Status::invalid_argument(
                "the query is too long for a request without a credential",
            ));
        }

        let mut permit = self.shared.admission.in_flight.begin(tenant.clone());
        let body = match route.body {
            routes::Body::None => Bytes::new(),
            _ => read(body, &mut permit).await?,
        };

        let bytes = body.len() + query.len();
        let values: Vec<String> = values.iter().map(|&value| value.to_owned()).collect();
        let parse = move || {
            let values: Vec<&str> = values.iter().map(String::as_str).collect();
            encoded(route, &values, &query, &body, style)
        };
        let message = self.shared.admission.json.parse(&tenant, bytes, parse).await?;
        drop(permit);

        let bytes_max = REQUEST_BYTES_MAX + REQUEST_GROWTH_BYTES_MAX;
        if message.len() > bytes_max {
            // The body was within its limit, but shorthand payloads grow when they are encoded.
            let size = message.len();
            let text = format!("grpc: received message larger than max ({size} vs. {bytes_max})");
            return Err(Status::resource_exhausted(text));
        }

        service::invoke(self.shared, caller, self.remote, &route.path, headers, message.into())
            .await
    }
}

fn decode(route: &Route, response: Bytes) -> Result<DynamicMessage, Status> {
    DynamicMessage::decode(route.output.clone(), response)
        .map_err(|error| Status::internal(format!("cannot decode the response: {error}")))
}

/// Returns the events of a history page as JSON, and the token of the next page.
fn events_of_page(page: &DynamicMessage, style: Style) -> Result<(Vec<String>, String), Status> {
    let token = page.get_field_by_name("next_page_token");
    let token = token.as_deref().and_then(Value::as_bytes).cloned().unwrap_or_default();

    let history = page.get_field_by_name("history");
    let events = history.as_deref().and_then(Value::as_message);
    let events = events.and_then(|history| history.get_field_by_name("events"));
    let events = events.as_deref().and_then(Value::as_list).unwrap_or_default();
    let events = events.iter().filter_map(Value::as_message);
    let events = events.map(|event| json::write(event, style.writes_shorthand));
    let events = events.collect::<Result<_, _>>().map_err(Status::internal)?;
    Ok((events, STANDARD.encode(token)))
}

/// Converts the parts of an HTTP request to the encoded gRPC request.
fn encoded(
    route: &Route,
    values: &[&str],
    query: &str,
    body: &[u8],
    style: Style,
) -> Result<Vec<u8>, Status> {
    let text = std::str::from_utf8(body)
        .map_err(|_| Status::invalid_argument("temporalproto: invalid UTF-8 in the body"))?;
    Ok(request::message(route, values, query, text, style.reads_shorthand)?.encode_to_vec())
}

/// Reads a whole request body, within the size limit and the timeout, adding its bytes to `permit`.
async fn read(body: Body, permit: &mut RequestPermit) -> Result<Bytes, Status> {
    let mut body = Limited::new(body, REQUEST_BYTES_MAX);
    let mut receiving = Receiving::default();
    let collecting = async {
        while let Some(frame) = body.frame().await {
            receiving.push(&frame?.into_data().unwrap_or_default(), permit);
        }
        Ok::<_, tower::BoxError>(())
    };

    let collected = timeout(BODY_WAIT_MAX, collecting).await;
    let collected =
        collected.map_err(|_| Status::deadline_exceeded("timed out reading the request body"))?;
    match collected {
        Ok(()) => receiving.finish(),
        Err(error) if error.is::<LengthLimitError>() => {
            Err(Status::invalid_argument("http: request body too large"))
        }
        Err(error) => Err(Status::invalid_argument(error.to_string())),
    }
}

/// Converts HTTP headers to gRPC metadata.
fn call_headers(headers: &HeaderMap) -> HeaderMap {
    let mut translated = HeaderMap::new();
    for (name, value) in headers {
        let name = name.as_str();
        let kept = match name.strip_prefix(CALL_HEADER_PREFIX) {
            Some(inner) => inner,
            // `grpc-timeout` is passed on under its own name, without the metadata prefix.
            None if CALL_HEADERS.contains(&name) || name == "grpc-timeout" => name,
            None => continue,
        };
        if let Ok(name) = HeaderName::from_bytes(kept.as_bytes()) {
            translated.insert(name, value.clone());
        }
    }
    translated
}

/// Decompresses a document that is embedded in the binary.
fn unpack(packed: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    GzDecoder::new(packed).read_to_end(&mut text).expect("the generator writes valid gzip");
    text
}

fn document(text: &'static [u8], content_type: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Writes an API message as one line of JSON. With `shorthand`, JSON payloads are inlined.
pub fn json_line<M: prost::Name>(message: &M, shorthand: bool) -> anyhow::Result<String> {
    let json =
        everlog_proto::json::reflect(message).and_then(|message| json::write(&message, shorthand));
    // Raw line breaks can only be whitespace within an inlined payload.
    Ok(json.map_err(anyhow::Error::msg)?.replace(['\n', '\r'], " "))
}
