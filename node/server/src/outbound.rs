//! Outgoing HTTP requests: calls to external Nexus endpoints, and completion callbacks.
//!
//! Every address has been configured or allowed by an administrator. Redirects cannot leave its
//! origin, and each request has a timeout and a limit on its response size.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use everlog_api::{
    checks::dynamic_config::DynamicConfig,
    nexus::{self, content, failure, header},
};
use everlog_common::weak_map::WeakMap;
use everlog_engine::workflow::{
    decide::nexus::with_namespace,
    message::{Message, MessageKey},
    nexus::{
        CallOf, Outcome, REQUEST_TIMEOUT,
        callback::{End, HttpCompletion, OPERATION_TOKEN_HEADER, rejection},
        links, null,
    },
};
use everlog_proto::{
    api::{
        enums::v1::NexusHandlerErrorRetryBehavior as Retry,
        failure::v1::{
            ApplicationFailureInfo, Failure, NexusHandlerFailureInfo, failure::FailureInfo,
        },
        nexus::v1::{Request, request::Variant},
    },
    prost::Message as _,
};
use everlog_runtime::{
    drivers::{
        nexus::call::{OutboundHttp, USER_AGENT, call_error, failed, is_retryable, known_links},
        permits::{Permit, PermitPool},
    },
    net::open_files,
};
use everlog_state::base::codec::Proto;
use http::{HeaderMap, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use reqwest::{Client, Url, redirect::Policy};
use serde::Deserialize;
use tokio::time::{Instant, timeout};

use crate::{http_client, urls};

/// The response to a callback carries at most the reason for a rejection.
const CALLBACK_RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Maximum length of that reason, which the state of a run stores for each of its callbacks.
const REASON_CHARS_MAX: usize = 500;
const REDIRECTS_MAX: usize = 10;
/// Idle connections that are pooled for each endpoint host.
const IDLE_CONNECTIONS_MAX: usize = 8;
/// After a failure, requests to an origin bypass the pool until its connections have expired.
const UNPOOLED_FOR: Duration = http_client::IDLE_TIMEOUT.saturating_mul(2);

pub(crate) struct External {
    dynamic: Arc<DynamicConfig>,
    /// Without and with a pool, each without and with TLS. Built lazily, since a machine may have no
    /// root certificates.
    clients: [[OnceLock<Client>; 2]; 2],
    /// The origins of endpoints whose pooled connections may lead to the wrong party, with the time
    /// of the failure.
    failures: Mutex<HashMap<String, Instant>>,
    /// Limits concurrent requests by origin, so that they cannot use up the file descriptors that
    /// the log needs.
    permits: PermitPool,
    /// Each namespace's smaller pool, which its requests pass first.
    namespaces: WeakMap<PermitPool>,
    capacity: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Receiver {
    Endpoint,
    /// An address pattern can match any number of hosts, so these connections are not pooled.
    Callback,
}

struct HttpResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
    /// The body exceeded the size limit.
    is_truncated: bool,
}

/// A failure to obtain a valid Nexus response.
struct Fault {
    message: String,
    retryable: bool,
}

fn transient(message: impl Into<String>) -> Fault {
    Fault { message: message.into(), retryable: true }
}

fn permanent(message: impl Into<String>) -> Fault {
    Fault { message: message.into(), retryable: false }
}

impl External {
    pub(crate) fn new(dynamic: Arc<DynamicConfig>) -> External {
        let capacity = open_files::outgoing_max();
        let permits = PermitPool::new(capacity, capacity.div_ceil(3));
        External {
            dynamic,
            clients: Default::default(),
            failures: Mutex::default(),
            permits,
            namespaces: WeakMap::default(),
            capacity,
        }
    }

    /// Waits until a namespace may send a request to an origin. The result is to be held until the
    /// response.
    async fn acquire(&self, namespace: &str, origin: &str) -> ([Permit; 2], Arc<PermitPool>) {
        let create =
            || PermitPool::new(self.capacity - self.capacity / 4, self.capacity.div_ceil(4));
        let own = self.namespaces.get_or_create(namespace, create);
        let permits = [own.acquire(origin).await, self.permits.acquire(origin).await];
        (permits, own)
    }

    fn request(
        &self,
        base: &str,
        message: &Message,
        request: Request,
    ) -> Result<(Url, HeaderMap, Vec<u8>), Fault> {
        let mut headers = user_headers(request.header.iter())?;
        let url_of = |service: &str, operation: &str, rest: &str| {
            let mut url = Url::parse(base)
                .map_err(|error| permanent(format!("invalid endpoint URL: {error}")))?;
            // These names would escape the endpoint's path.
            if [service, operation].iter().any(|name| ["", ".", ".."].contains(name)) {
                return Err(permanent(
                    "the name of the service or the operation cannot be part of a URL",
                ));
            }
            let service = links::escaped(service);
            let operation = links::escaped(operation);
            let path = format!("{}/{service}/{operation}{rest}", url.path().trim_end_matches('/'));
            url.set_path(&path);
            Ok(url)
        };

        match request.variant {
            Some(Variant::StartOperation(start)) => {
                let mut url = url_of(&start.service, &start.operation, "")?;
                url.query_pairs_mut().append_pair("callback", &self.callback_url(message)?);
                for (name, value) in &start.callback_header {
                    nexus::set(&mut headers, &format!("{}{name}", nexus::CALLBACK_PREFIX), value);
                }
                nexus::set(&mut headers, nexus::FAILURE_SUPPORT, "true");
                let body = content::write(start.payload.unwrap_or_else(null), &mut headers);
                Ok((url, headers, body))
            }
            Some(Variant::CancelOperation(cancel)) => {
                let mut url = url_of(&cancel.service, &cancel.operation, "/cancel")?;
                if !nexus::set(&mut headers, OPERATION_TOKEN_HEADER, &cancel.operation_token) {
                    url.query_pairs_mut().append_pair("token", &cancel.operation_token);
                }
                Ok((url, headers, Vec::new()))
            }
            None => Err(permanent("empty request")),
        }
    }

    /// Returns the URL at which the handler completes the operation.
    fn callback_url(&self, message: &Message) -> Result<String, Fault> {
        let template = &self.dynamic.api(&message.from_namespace).callback_url_template;
        if template.is_empty() {
            return Err(transient(
                "component.nexusoperations.callback.endpoint.template is not set",
            ));
        }
        let url = template.replace("{{.NamespaceID}}", &message.from.workflow.namespace_id);
        Ok(url.replace("{{.NamespaceName}}", &links::escaped(&message.from_namespace)))
    }

    async fn send(
        &self,
        namespace: &str,
        receiver: Receiver,
        url: Url,
        headers: HeaderMap,
        body: Vec<u8>,
        within: Duration,
        bytes_max: usize,
    ) -> Result<HttpResponse, Fault> {
        // A URL may have secrets in it, and readers of the namespace see the failure.
        let fault = |error: reqwest::Error| {
            transient(format!("{:#}", anyhow::Error::from(error.without_url())))
        };
        let origin = url.origin().ascii_serialization();
        let is_pooled = receiver == Receiver::Endpoint && !self.failures().contains_key(&origin);
        let client = self.client(is_pooled, url.scheme() == "https").map_err(fault)?;

        let until = Instant::now() + within;
        let permit = timeout(within / 4, self.acquire(namespace, &origin)).await;
        let _permit =
            permit.map_err(|_| transient("too many requests to external servers are in flight"))?;

        let within = until - Instant::now();
        let response = client.post(url).headers(headers).body(body).timeout(within).send().await;
        if is_pooled && !response.as_ref().is_ok_and(|it| it.status().is_success()) {
            self.failures().insert(origin, Instant::now());
        }

        let mut response = response.map_err(fault)?;
        let headers = std::mem::take(response.headers_mut());
        let mut reply = HttpResponse {
            status: response.status(),
            headers,
            body: Vec::new(),
            is_truncated: false,
        };

        while !reply.is_truncated
            && let Some(chunk) = response.chunk().await.map_err(fault)?
        {
            reply.is_truncated = reply.body.len() + chunk.len() > bytes_max;
            if !reply.is_truncated {
                reply.body.extend_from_slice(&chunk);
            }
        }

        if !reply.is_truncated {
            let content = content::decompress(&reply.headers, &reply.body, bytes_max);
            reply.body =
                content.ok_or_else(|| transient("invalid gzip in the response"))?.into_owned();
            reply.is_truncated = reply.body.len() > bytes_max;
        }
        Ok(reply)
    }

    /// The recent failures.
    fn failures(&self) -> MutexGuard<'_, HashMap<String, Instant>> {
        let mut failures = self.failures.lock();
        failures.retain(|_, at| at.elapsed() < UNPOOLED_FOR);
        failures
    }

    fn client(&self, is_pooled: bool, has_tls: bool) -> reqwest::Result<&Client> {
        let cell = &self.clients[usize::from(is_pooled)][usize::from(has_tls)];
        if let Some(client) = cell.get() {
            return Ok(client);
        }

        let builder = http_client::builder()
            .user_agent(USER_AGENT)
            .redirect(same_origin_redirects())
            .pool_max_idle_per_host(if is_pooled { IDLE_CONNECTIONS_MAX } else { 0 })
            .connect_timeout(REQUEST_TIMEOUT);
        let client =
            if has_tls { builder } else { builder.no_proxy().tls_certs_only([]) }.build()?;
        Ok(cell.get_or_init(|| client))
    }
}

#[tonic::async_trait]
impl OutboundHttp for External {
    async fn call(
        &self,
        url: &str,
        message: &Message,
        what: &CallOf,
        request: Request,
        within: Duration,
        bytes_max: usize,
    ) -> Outcome {
        let called = async {
            let (url, headers, body) = self.request(url, message, request)?;
            let reply = self
                .send(
                    &message.from_namespace,
                    Receiver::Endpoint,
                    url,
                    headers,
                    body,
                    within,
                    bytes_max,
                )
                .await?;
            match (what, reply.status.as_u16()) {
                (CallOf::Cancel { .. }, 202) => Ok(Outcome::Accepted),
                (CallOf::Start { .. }, 200 | 201 | nexus::UNSUCCESSFUL) => reply.started(bytes_max),
                _ => {
                    reply.handler_error().map(|(_, failure, retryable)| failed(failure, retryable))
                }
            }
        };

        let is_standalone = matches!(message.key, MessageKey::Operation(_));
        called
            .await
            .unwrap_or_else(|fault| call_error(is_standalone, fault.message, fault.retryable))
    }

    async fn post(&self, namespace: &str, posted: &HttpCompletion) -> Outcome {
        let sent = async {
            // The callback of an update has not been checked, and the setting may have changed.
            let url =
                urls::check_allowed(&self.dynamic.api(namespace).callback_addresses, &posted.url)
                    .map_err(permanent)?;
            let (headers, body) = completion(namespace, posted)?;
            let reply = self
                .send(
                    namespace,
                    Receiver::Callback,
                    url,
                    headers,
                    body,
                    REQUEST_TIMEOUT,
                    CALLBACK_RESPONSE_BYTES_MAX,
                )
                .await?;

            if reply.status.is_success() {
                return Ok::<_, Fault>(Outcome::Accepted);
            }
            let (kind, failure, retryable) = reply.handler_error()?;
            Ok(failed(
                rejection(&shortened(&kind), &shortened(&failure.message), retryable),
                retryable,
            ))
        };

        sent.await.unwrap_or_else(|Fault { message, retryable }| {
            let info = ApplicationFailureInfo {
                non_retryable: !retryable,
                ..ApplicationFailureInfo::default()
            };
            let failure_info = Some(FailureInfo::ApplicationFailureInfo(info));
            failed(
                Failure { message: shortened(&message), failure_info, ..Failure::default() },
                retryable,
            )
        })
    }
}

/// Follows redirects within the origin. Any other would let the receiver send the node to an
/// address that no administrator has allowed.
fn same_origin_redirects() -> Policy {
    Policy::custom(|attempt| {
        let visited = attempt.previous();
        let stays = visited.first().is_some_and(|first| first.origin() == attempt.url().origin());
        if stays && visited.len() <= REDIRECTS_MAX { attempt.follow() } else { attempt.stop() }
    })
}

fn shortened(text: &str) -> String {
    text.chars().take(REASON_CHARS_MAX).collect()
}

/// Converts user-supplied headers, omitting transport and content headers.
fn user_headers<'a>(
    pairs: impl Iterator<Item = (&'a String, &'a String)>,
) -> Result<HeaderMap, Fault> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        let name = name.to_ascii_lowercase();
        if nexus::is_hop_by_hop(&name) || name.starts_with("content-") {
            continue;
        }
        if !nexus::set(&mut headers, &name, value) {
            return Err(permanent(format!("invalid header {name:?}")));
        }
    }
    Ok(headers)
}

fn completion(namespace: &str, posted: &HttpCompletion) -> Result<(HeaderMap, Vec<u8>), Fault> {
    let mut headers = user_headers(posted.header.iter().map(|(name, value)| (name, value)))?;
    let completion = &posted.completion;
    let links = completion
        .links
        .iter()
        .filter_map(|link| links::to_nexus(&with_namespace(link, namespace)));
    nexus::add_links(&mut headers, &links.collect::<Vec<_>>());

    let (state, body) = match completion.end.clone() {
        End::Succeeded(result) => {
            ("succeeded", content::write(result.map_or_else(null, |it| it.0), &mut headers))
        }
        End::Failed { failure, canceled } => {
            nexus::set(&mut headers, "content-type", nexus::JSON);
            (
                if canceled { "canceled" } else { "failed" },
                failure::write(&failure::to_nexus(failure.0)),
            )
        }
    };

    nexus::set(&mut headers, nexus::STATE, state);
    nexus::set(&mut headers, nexus::START_TIME, &completion.started.http_date());
    nexus::set(&mut headers, nexus::CLOSE_TIME, &completion.closed.rfc3339_millis());
    Ok((headers, body))
}

/// The response body for an operation that was started asynchronously.
#[derive(Deserialize)]
struct Running {
    token: String,
    state: String,
}

impl HttpResponse {
    fn started(&self, bytes_max: usize) -> Result<Outcome, Fault> {
        let too_large = || permanent("http: response body too large");
        if self.is_truncated {
            return Err(too_large());
        }

        let links = known_links(
            &nexus::links(&self.headers).ok_or_else(|| transient("invalid links header"))?,
        );
        if self.status == StatusCode::OK {
            let payload = content::read(&self.headers, &self.body)
                .ok_or_else(|| transient("invalid result"))?;
            if payload.encoded_len() > bytes_max {
                return Err(too_large());
            }
            return Ok(Outcome::Succeeded { payload: Some(Proto(payload)), links });
        }

        if !nexus::is_json(&self.headers) {
            return Err(transient(format!(
                "invalid response content type: {:?}",
                header(&self.headers, "content-type")
            )));
        }

        if self.status == StatusCode::CREATED {
            let running: Running = serde_json::from_slice(&self.body)
                .map_err(|_| transient("invalid operation info"))?;
            return match (running.state.as_str(), running.token.len()) {
                ("running", 0) => Err(transient("empty operation token in response")),
                ("running", ..=nexus::OPERATION_TOKEN_BYTES_MAX) => {
                    Ok(Outcome::Started { operation_token: running.token, links })
                }
                ("running", _) => {
                    Err(permanent("invalid operation token: length exceeds allowed limit"))
                }
                _ => Err(transient("invalid operation state in response info")),
            };
        }

        let read =
            failure::read(&self.body).ok_or_else(|| transient("invalid failure in response"))?;
        let canceled = match failure::state_of(&read)
            .as_deref()
            .unwrap_or(header(&self.headers, nexus::STATE))
        {
            "failed" => false,
            "canceled" => true,
            _ => return Err(transient("invalid operation state in response")),
        };
        Ok(Outcome::Unsuccessful {
            failure: Box::new(Proto(failure::of_operation(read, canceled))),
            canceled,
        })
    }

    /// Parses a handler error into its type, its failure, and whether it is retryable. Falls back
    /// on the HTTP status.
    fn handler_error(&self) -> Result<(String, Failure, bool), Fault> {
        let read = if nexus::is_json(&self.headers) {
            failure::read(&self.body).map(failure::of_nexus)
        } else {
            None
        };
        let (info, failure) = match read {
            Some(
                ref failure @ Failure {
                    failure_info: Some(FailureInfo::NexusHandlerFailureInfo(ref info)),
                    ..
                },
            ) => (info.clone(), failure.clone()),
            cause => {
                let kind = nexus::kind_of(self.status.as_u16())
                    .ok_or_else(|| self.unexpected(cause.as_ref()))?;
                let retry: Retry = failure::retry(
                    header(&self.headers, nexus::RETRYABLE).to_ascii_lowercase().parse().ok(),
                );
                let info = NexusHandlerFailureInfo {
                    r#type: kind.into(),
                    retry_behavior: retry as i32,
                    ..Default::default()
                };
                let failure_info = Some(FailureInfo::NexusHandlerFailureInfo(info.clone()));
                (info, Failure { cause: cause.map(Box::new), failure_info, ..Failure::default() })
            }
        };

        let retryable = is_retryable(&info.r#type, info.retry_behavior());
        Ok((info.r#type, failure, retryable))
    }

    fn unexpected(&self, detail: Option<&Failure>) -> Fault {
        let detail = detail
            .filter(|detail| !detail.message.is_empty())
            .map(|detail| format!(": {}", detail.message));
        transient(format!(
            "unexpected response status: \"{}\"{}",
            self.status,
            detail.unwrap_or_default()
        ))
    }
}

#[cfg(test)]
mod tests {
    use axum::{body::Body, response::Redirect, routing::post};
    use bytes::Bytes;
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn redirects_and_responses_are_limited() {
        let endless = || async {
            Body::from_stream(futures::stream::repeat(Ok::<_, !>(Bytes::from_static(&[0; 4096]))))
        };
        let routes = axum::Router::new()
            .route("/moved", post(|| async { Redirect::temporary("http://127.0.0.1:1/") }))
            .route("/circle", post(|| async { Redirect::temporary("/circle") }))
            .route("/endless", post(endless))
            .route("/silent", post(std::future::pending::<()>));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async { axum::serve(listener, routes).await });
        let external = External::new(Arc::default());
        let send = |path: &str, millis| {
            let url = format!("http://localhost:{}/{path}", address.port()).parse().unwrap();
            external.send(
                "orders",
                Receiver::Callback,
                url,
                HeaderMap::new(),
                Vec::new(),
                Duration::from_millis(millis),
                10_000,
            )
        };
        for path in ["moved", "circle"] {
            assert!(
                send(path, 60_000)
                    .await
                    .is_ok_and(|reply| reply.status == StatusCode::TEMPORARY_REDIRECT)
            );
        }
        assert!(
            send("endless", 60_000)
                .await
                .is_ok_and(|reply| reply.is_truncated && reply.body.len() <= 10_000)
        );
        assert!(send("silent", 50).await.is_err_and(|fault| fault.retryable));
    }

    #[test]
    fn a_namespace_leaves_permits_for_others_however_many_servers_it_calls() {
        let external = External::new(Arc::default());
        let acquire = |namespace: &str, host: usize| {
            external.acquire(namespace, &host.to_string()).now_or_never()
        };
        for hosts in [1, external.capacity] {
            let held: Vec<_> =
                (0..external.capacity).map(|number| acquire("greedy", number % hosts)).collect();
            assert!(held.iter().any(Option::is_none) && acquire("modest", 0).is_some());
        }
    }

    #[tokio::test]
    async fn a_saturated_destination_does_not_block_others() {
        let routes = axum::Router::new().route("/", post(|| async { StatusCode::OK }));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async { axum::serve(listener, routes).await });
        let external = External::new(Arc::default());
        let url = |host: &str| Url::parse(&format!("http://{host}:{port}/")).unwrap();
        let send = |host: &str, millis| {
            let within = Duration::from_millis(millis);
            external.send(
                "orders",
                Receiver::Callback,
                url(host),
                HeaderMap::new(),
                Vec::new(),
                within,
                10_000,
            )
        };
        let origin = format!("http://localhost:{port}");
        let try_acquire =
            || tokio::task::unconstrained(external.permits.acquire(&origin)).now_or_never();
        let _all = Vec::from_iter(std::iter::from_fn(try_acquire));
        let rejected = send("localhost", 50).await;
        assert!(
            rejected.is_err_and(|fault| fault.retryable && fault.message.starts_with("too many"))
        );
        assert!(send("127.0.0.1", 60_000).await.is_ok_and(|reply| reply.status == StatusCode::OK));
    }
}
