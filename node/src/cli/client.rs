//! A retrying client for the public API of Everlog or of any other Temporal-compatible server.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use anyhow::{Context, Result};
use clap::Args;
use http_body_util::BodyExt as _;
use prost::Message;
use tokio::time::{self, Instant, sleep};
use tonic::{Code, Request, Status, client::Grpc, metadata::AsciiMetadataValue};
use tonic_prost::ProstCodec;

use super::print_error;
use everlog_common::{limits::PEER_MESSAGE_BYTES_MAX, tls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call is retried, unless the command runs indefinitely.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct Server {
    /// The server's gRPC address. With several addresses, a failed call is retried on the next one.
    #[arg(long, global = true, value_name = "HOST:PORT,..", value_delimiter = ',')]
    #[arg(env = "TEMPORAL_ADDRESS", default_value = "127.0.0.1:7233")]
    address: Vec<String>,
    /// The namespace on the server.
    #[arg(long, global = true, env = "TEMPORAL_NAMESPACE")]
    pub namespace: Option<String>,
    /// API key or token for the server.
    #[arg(long, global = true, env = "TEMPORAL_API_KEY", hide_env_values = true)]
    api_key: Option<String>,
    /// Connect with TLS. Implied by --tls-ca-path and --tls-cert-path.
    #[arg(long, global = true)]
    tls: bool,
    /// Path to the server's CA certificate, if it is not in the system's trust store.
    #[arg(long, global = true, value_name = "FILE")]
    tls_ca_path: Option<PathBuf>,
    /// Path to the client certificate.
    #[arg(long, global = true, value_name = "FILE", requires = "tls_key_path")]
    tls_cert_path: Option<PathBuf>,
    /// Path to the client certificate's private key.
    #[arg(long, global = true, value_name = "FILE", requires = "tls_cert_path")]
    tls_key_path: Option<PathBuf>,
}

pub(super) struct Client {
    pub namespace: String,
    http: reqwest::Client,
    origins: Vec<http::Uri>,
    /// The number of failed calls, which selects the origin round-robin.
    failures: AtomicUsize,
    authorization: Option<AsciiMetadataValue>,
}

impl Server {
    pub(super) fn client(self) -> Result<Client> {
        tls::prepare();
        let read = |path: &PathBuf| std::fs::read(path).with_context(|| path.display().to_string());
        let has_tls = self.tls || self.tls_ca_path.is_some() || self.tls_cert_path.is_some();
        let mut http = reqwest::Client::builder().http2_prior_knowledge().connect_timeout(CONNECT_TIMEOUT);
        if let Some(authority) = &self.tls_ca_path {
            http = http.tls_certs_only(reqwest::Certificate::from_pem_bundle(&read(authority)?)?);
        } else if !has_tls {
            http = http.tls_certs_only([]);
        }
        if let (Some(certificate), Some(key)) = (&self.tls_cert_path, &self.tls_key_path) {
            http =
                http.identity(reqwest::Identity::from_pem(&[read(certificate)?, read(key)?].join(&b'\n'))?);
        }
        let scheme = if has_tls { "https" } else { "http" };
        let origin = |address: &String| {
            format!("{scheme}://{address}")
                .parse::<http::Uri>()
                .with_context(|| format!("`{address}` is not a valid address"))
        };
        Ok(Client {
            namespace: self.namespace.unwrap_or_else(|| "default".into()),
            http: http.no_proxy().build()?,
            origins: self.address.iter().map(origin).collect::<Result<_>>()?,
            failures: AtomicUsize::new(0),
            authorization: self
                .api_key
                .map(|key| format!("Bearer {key}").parse::<AsciiMetadataValue>())
                .transpose()?,
        })
    }
}

impl Client {
    /// Calls an idempotent method, and retries transient errors until `timeout` has elapsed.
    pub(super) async fn call<Response: Message + Default + 'static>(
        &self,
        service: &str,
        method: &str,
        request: &(impl Message + Clone + 'static),
        timeout: Duration,
    ) -> Result<Response, Status> {
        let (began, mut backoff) = (Instant::now(), Backoff::default());
        loop {
            let origin = &self.origins[self.failures.load(Ordering::Relaxed) % self.origins.len()];
            let called = time::timeout(
                CALL_TIMEOUT,
                self.attempt(origin, format!("/{service}/{method}"), request.clone()),
            );
            match called.await.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out"))) {
                Err(status) if is_transient(status.code()) && began.elapsed() < timeout => {
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    backoff.wait(&format!("{origin}: {}", status.message())).await;
                }
                answer => return answer,
            }
        }
    }

    async fn attempt<Response: Message + Default + 'static>(
        &self,
        origin: &http::Uri,
        path: String,
        message: impl Message + 'static,
    ) -> Result<Response, Status> {
        let send = |request: http::Request<tonic::body::Body>| async move {
            let lost = |error: reqwest::Error| {
                Status::unavailable(anyhow::Error::new(error).root_cause().to_string())
            };
            let (head, body) = request.into_parts();
            let request = self.http.post(head.uri.to_string()).headers(head.headers);
            let response = request.body(body.collect().await?.to_bytes()).send().await.map_err(lost)?;
            Ok::<_, Status>(http::Response::<reqwest::Body>::from(response))
        };
        let mut request = Request::new(message);
        request.set_timeout(CALL_TIMEOUT);
        if let Some(authorization) = &self.authorization {
            request.metadata_mut().insert("authorization", authorization.clone());
            // Temporal Cloud needs this header to route a request with an API key.
            if let Ok(namespace) = self.namespace.parse::<AsciiMetadataValue>() {
                request.metadata_mut().insert("temporal-namespace", namespace);
            }
        }
        let grpc = Grpc::with_origin(tower::service_fn(send), origin.clone());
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
        Unavailable | DeadlineExceeded | ResourceExhausted | Cancelled | Unknown | Internal | Aborted
    )
}

/// Exponential backoff between attempts.
#[derive(Default)]
pub(super) struct Backoff(Duration);

impl Backoff {
    pub(super) async fn wait(&mut self, why: &str) {
        self.0 = (self.0 * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        print_error(&format!("{why}; retrying in {:?}", self.0));
        sleep(self.0).await;
    }
}
