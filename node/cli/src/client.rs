//! A retrying client for the public API of Everlog or of any other Temporal-compatible server.

mod options;

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use anyhow::{Context, Result};
use clap::Args;
use everlog_client::client::profile;
use everlog_common::{config::Config, message_sizes::PEER_MESSAGE_BYTES_MAX};
use everlog_server::http_client;
use everlog_util::backoff::Backoff;
use everlog_util::text;
use http_body_util::BodyExt as _;
use prost::Message;
use tokio::time::{self, Instant, sleep};
use tonic::{Code, Request, Status, client::Grpc, metadata::AsciiMetadataValue};
use tonic_prost::ProstCodec;

use super::{node_file, print_error};

pub(super) use options::Connection;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_ADVICE: &str = "Check that the server is running, that --address or the profile names its gRPC port, \
                              and whether it needs --tls or --tls-ca-path";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call is retried, unless the command runs indefinitely.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// Its maximum is long enough for an idle connection to expire, and short enough to recover within
/// seconds.
pub(super) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

#[derive(Debug, Args)]
pub(super) struct Server {
    #[command(flatten)]
    connection: Connection,
    /// A node's configuration file, from which the addresses and the CA certificate are taken.
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(super) struct Client {
    pub namespace: String,
    /// Whether a flag, a variable or the profile named the namespace.
    pub has_namespace: bool,
    /// The timeout of each attempt.
    pub call_timeout: Duration,
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint that a call tries first.
    preferred: AtomicUsize,
    /// Whether any endpoint has ever responded. Until then, a wrong address is likelier than an
    /// outage.
    has_connected: AtomicBool,
    authorization: Option<AsciiMetadataValue>,
}

struct Endpoint {
    url: String,
    /// The URL, with the name that TLS verifies as its host.
    origin: http::Uri,
    http: reqwest::Client,
}

impl Server {
    pub(super) fn client(self) -> Result<Client> {
        self.connection.client(node_file::read(self.config.as_deref())?.as_ref())
    }
}

impl Connection {
    /// Builds a client, which connects on its first call. `node` is the configuration of one of the
    /// servers.
    pub(super) fn client(self, node: Option<&Config>) -> Result<Client> {
        let config = self.resolve(node, std::env::vars_os().collect())?;
        let endpoint = |url: &String| {
            Endpoint::new(url, &config, node).with_context(|| format!("cannot connect to `{url}`"))
        };
        let endpoints = config.addresses.iter().map(endpoint).collect::<Result<_>>()?;
        let authorization =
            config.api_key.map(|key| format!("Bearer {key}").parse::<AsciiMetadataValue>());

        Ok(Client {
            has_namespace: config.namespace.is_some(),
            namespace: config.namespace.unwrap_or_else(|| "default".into()),
            call_timeout: CALL_TIMEOUT,
            endpoints,
            preferred: AtomicUsize::new(0),
            has_connected: AtomicBool::new(false),
            authorization: authorization.transpose().context("the API key is malformed")?,
        })
    }
}

impl Endpoint {
    fn new(url: &str, config: &profile::Config, node: Option<&Config>) -> Result<Endpoint> {
        let mut origin: http::Uri = url.parse()?;
        let mut headers = http::HeaderMap::new();
        for (name, value) in &config.headers {
            headers.insert(name.parse::<http::HeaderName>()?, value.as_bytes().try_into()?);
        }

        let builder =
            http_client::builder().http2_prior_knowledge().connect_timeout(CONNECT_TIMEOUT);
        let mut builder = builder.no_proxy().default_headers(headers);

        if let Some(authority) = &config.tls.authority {
            builder = builder
                .tls_certs_only(reqwest::Certificate::from_pem_bundle(authority.as_bytes())?);
        } else if origin.scheme_str() != Some("https") {
            builder = builder.tls_certs_only([]);
        } else {
            // The file does not name the issuer of the API's certificate: one of its authorities,
            // or a public one.
            let sections =
                node.into_iter().flat_map(|node| [&node.api.tls, &node.peer.tls]).flatten();
            for path in sections.flat_map(|tls| &tls.authority) {
                let pem = text::read_pem(path)?;
                builder =
                    builder.tls_certs_merge(reqwest::Certificate::from_pem_bundle(pem.as_bytes())?);
            }
        }

        if let Some((certificate, key)) = &config.tls.identity {
            builder = builder
                .identity(reqwest::Identity::from_pem(format!("{certificate}\n{key}").as_bytes())?);
        }

        if let Some(name) = &config.tls.domain {
            let host = origin.host().unwrap_or_default();
            let port = origin.port_u16().unwrap_or(443);
            builder = http_client::connect_to(builder, host);
            origin = format!("https://{name}:{port}").parse()?;
        }

        Ok(Endpoint { url: url.to_owned(), origin, http: builder.build()? })
    }
}

impl Client {
    /// Calls an idempotent method, and retries transient errors until every address was tried and
    /// `timeout` has elapsed. If no server has ever responded, it fails after one round, unless
    /// `timeout` is [`Duration::MAX`].
    pub(super) async fn call<Response: Message + Default + 'static>(
        &self,
        service: &str,
        method: &str,
        request: &(impl Message + Clone + 'static),
        timeout: Duration,
    ) -> Result<Response, Status> {
        let began = Instant::now();
        let mut backoff = BACKOFF;
        let mut index = self.preferred.load(Ordering::Relaxed);
        let count = self.endpoints.len();
        let mut errors = Vec::new();

        loop {
            let endpoint = &self.endpoints[index];
            let attempt = self.attempt(endpoint, format!("/{service}/{method}"), request.clone());
            let outcome = time::timeout(self.call_timeout, attempt).await;
            let status = match outcome
                .unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")))
            {
                Err(status) if is_transient(status.code()) => status,
                answer => return answer,
            };

            index = (index + 1) % count;
            self.preferred.store(index, Ordering::Relaxed);
            errors.push(format!("{}: {}", endpoint.url, status.message()));
            if errors.len() < count {
                continue;
            }

            let why = std::mem::take(&mut errors).join("; ");
            if timeout != Duration::MAX && !self.has_connected.load(Ordering::Relaxed) {
                return Err(Status::unavailable(format!("cannot reach {why}. {CONNECT_ADVICE}")));
            }
            if began.elapsed() >= timeout {
                return Err(if count == 1 { status } else { Status::new(status.code(), why) });
            }
            back_off(&mut backoff, &why).await;
        }
    }

    async fn attempt<Response: Message + Default + 'static>(
        &self,
        endpoint: &Endpoint,
        path: String,
        message: impl Message + 'static,
    ) -> Result<Response, Status> {
        let send = |request: http::Request<tonic::body::Body>| async move {
            let lost = |error: reqwest::Error| {
                Status::unavailable(anyhow::Error::new(error).root_cause().to_string())
            };
            let (head, body) = request.into_parts();
            let request = endpoint.http.post(head.uri.to_string()).headers(head.headers);
            let response =
                request.body(body.collect().await?.to_bytes()).send().await.map_err(lost)?;
            self.has_connected.store(true, Ordering::Relaxed);
            Ok::<_, Status>(http::Response::<reqwest::Body>::from(response))
        };

        let mut request = Request::new(message);
        request.set_timeout(self.call_timeout);
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
            // Temporal Cloud needs this header to route a request with an API key.
            if let Ok(namespace) = AsciiMetadataValue::try_from(self.namespace.as_bytes()) {
                request.metadata_mut().insert("temporal-namespace", namespace);
            }
        }

        let grpc = Grpc::with_origin(tower::service_fn(send), endpoint.origin.clone());
        let mut grpc = grpc.max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
        let path = path.try_into().map_err(|_| Status::internal("invalid method path"))?;
        Ok(grpc.unary(request, path, ProstCodec::default()).await?.into_inner())
    }
}

/// Whether an error is retryable. A broken connection can surface as any of these codes.
fn is_transient(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        Unavailable
            | DeadlineExceeded
            | ResourceExhausted
            | Cancelled
            | Unknown
            | Internal
            | Aborted
    )
}

/// Reports a failure, and waits before the next attempt.
pub(super) async fn back_off(backoff: &mut Backoff, why: &str) {
    let delay = backoff.next_delay();
    print_error(&format!("{why}; retrying in {delay:?}"));
    sleep(delay).await;
}
