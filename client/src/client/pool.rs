//! gRPC connections to the nodes of a cluster, with retries and failover.
//!
//! A call is retried only when that is safe: when the server returns Unavailable, ResourceExhausted
//! or Aborted, or when the connection broke before the response. The latter is safe because every
//! mutating request carries a request id or a task token. Retries use exponential backoff with
//! jitter. Each attempt has a timeout, and so does the call as a whole.

use std::error::Error as _;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use everlog_proto::api::operatorservice::v1::operator_service_client::OperatorServiceClient;
use everlog_proto::api::workflowservice::v1::workflow_service_client::WorkflowServiceClient;
use parking_lot::Mutex;
use prost::Name;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataKey, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use super::profile::Tls;
use crate::codec::{CODEC_RETRY_MIN, Codecs, retry_codecs};
use crate::error::{ClientError, is_too_large};
use crate::interceptor::Interceptors;
use crate::retry::Backoff;
use crate::{SDK_NAME, SDK_VERSION};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// HTTP/2 keepalive: a peer is considered dead after the interval plus the timeout without a
/// response.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection is replaced at most once in this time. The old one lives on until its polls end.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(4);
/// Histories come in pages of up to 4 MiB, and one event may be as large again.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
const FIRST_WAIT: Duration = Duration::from_millis(50);
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Timeout of one attempt when there is another node to fail over to.
const FAILOVER_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of one long poll. The server responds within 20 s.
const LONG_POLL_ATTEMPT: Duration = Duration::from_secs(35);
/// While no node responds, a long poll is retried for this long, or until the client's deadline if
/// that is later.
const LONG_POLL_RETRY_MIN: Duration = Duration::from_secs(120);

/// A raw client of the gRPC `WorkflowService`.
pub type Service = WorkflowServiceClient<InterceptedService<Channel, Headers>>;

/// A raw client of the gRPC `OperatorService`.
pub type OperatorService = OperatorServiceClient<InterceptedService<Channel, Headers>>;

/// Calls a method of the service: `rpc!(pool, plan, method, request)`.
macro_rules! rpc {
    ($pool:expr, $plan:expr, $method:ident, $request:expr) => {
        $pool
            .call($plan, $request, |mut stub, request| async move { stub.$method(request).await })
            .await
    };
}
pub(crate) use rpc;

/// Connections to the nodes of a cluster.
pub(crate) struct Pool {
    nodes: Vec<Node>,
    preferred: AtomicUsize,
    pub(crate) namespace: String,
    pub(crate) identity: String,
    pub(crate) deadline: Duration,
    pub(crate) codecs: Codecs,
    pub(crate) interceptors: Interceptors,
}

/// The configuration of a [`Pool`].
pub(crate) struct Settings {
    pub(crate) addresses: Vec<String>,
    pub(crate) namespace: String,
    pub(crate) identity: String,
    pub(crate) deadline: Duration,
    pub(crate) codecs: Codecs,
    pub(crate) interceptors: Interceptors,
    /// Extra headers for every call.
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) tls: Tls,
    pub(crate) transport: Transport,
}

/// Creates the channel to one node.
pub(crate) type Transport = Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync>;

struct Node {
    address: String,
    endpoint: Endpoint,
    headers: Headers,
    transport: Transport,
    connection: Mutex<Connection>,
}

struct Connection {
    channel: Channel,
    /// `None` for the first connection.
    replaced_at: Option<Instant>,
}

/// The timeouts of a call: per attempt and in total.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    attempt: Option<Duration>,
    total: Total,
    /// Whether the call is retried if the workflow's run is closing.
    retries_closing: bool,
    /// The time for which the encoding of the request is retried.
    encoding: Duration,
}

#[derive(Debug, Clone, Copy)]
enum Total {
    /// The client's deadline, but at least this long.
    Deadline(Duration),
    Fixed(Duration),
}

impl Plan {
    /// An ordinary call, within the client's own deadline.
    pub(crate) fn quick() -> Self {
        Self {
            attempt: None,
            total: Total::Deadline(Duration::ZERO),
            retries_closing: true,
            encoding: CODEC_RETRY_MIN,
        }
    }

    /// A long poll for a result.
    pub(crate) fn long_poll() -> Self {
        Self {
            attempt: Some(LONG_POLL_ATTEMPT),
            total: Total::Deadline(LONG_POLL_RETRY_MIN),
            ..Self::quick()
        }
    }

    /// A long call, with a timeout per attempt, retried for up to `total`.
    pub(crate) fn slow(attempt: Duration, total: Duration) -> Self {
        Self { attempt: Some(attempt), total: Total::Fixed(total), ..Self::quick() }
    }

    /// For a request that is worth waiting for a failing codec.
    pub(crate) fn encoding_within(self, encoding: Duration) -> Self {
        Self { encoding, ..self }
    }

    /// For a call that names a run, and whose caller moves on once that run is closing. If a run
    /// continues as new before it accepts an update, Temporal reports it as closing to every retry.
    pub(crate) fn unless_closing(self) -> Self {
        Self { retries_closing: false, ..self }
    }
}

/// A per-caller node cursor, which spreads pollers over the nodes.
#[derive(Debug, Default)]
pub(crate) struct Route {
    at: AtomicUsize,
}

impl Route {
    pub(crate) fn new(at: usize) -> Self {
        Self { at: AtomicUsize::new(at) }
    }
}

impl Pool {
    pub(crate) fn new(settings: Settings) -> Result<Self, ClientError> {
        let Settings {
            addresses,
            namespace,
            identity,
            deadline,
            codecs,
            interceptors,
            headers,
            tls,
            transport,
        } = settings;

        let headers = Headers::new(&namespace, &headers)?;
        let mut nodes = Vec::new();
        for address in addresses {
            nodes.push(Node::new(address, headers.clone(), &tls, &transport)?);
        }
        if nodes.is_empty() {
            return Err(ClientError::Address {
                address: String::new(),
                reason: "no address was given".into(),
            });
        }

        Ok(Self {
            nodes,
            preferred: AtomicUsize::new(0),
            namespace,
            identity,
            deadline,
            codecs,
            interceptors,
        })
    }

    /// The stub of the currently preferred node.
    pub(crate) fn preferred_stub(&self) -> Service {
        self.node(self.preferred.load(Ordering::Relaxed)).stub()
    }

    /// A stub with a new connection, which the caller's runtime drives. It leads to the node that is
    /// `turn` places after the preferred one.
    pub(crate) fn separate_stub(&self, turn: usize) -> Service {
        let node = self.node(self.preferred.load(Ordering::Relaxed).wrapping_add(turn));
        node.stub_on((node.transport)(&node.endpoint))
    }

    /// The stub of the node that `route` points to.
    pub(crate) fn stub(&self, route: &Route) -> Service {
        self.node(route.at.load(Ordering::Relaxed)).stub()
    }

    /// Moves `route` on to the next node, after a call that has failed with `status`.
    pub(crate) fn fail_over(&self, route: &Route, status: &Status) {
        self.node(route.at.fetch_add(1, Ordering::Relaxed)).note_failure(status);
    }

    pub(crate) fn preferred_operator(&self) -> OperatorService {
        let node = self.node(self.preferred.load(Ordering::Relaxed));
        OperatorServiceClient::with_interceptor(node.channel(), node.headers.clone())
    }

    fn node(&self, index: usize) -> &Node {
        &self.nodes[index % self.nodes.len()]
    }

    /// Sends a request, retrying until it succeeds, fails permanently or runs out of time.
    pub(crate) async fn call<Req, Res, Send, Sent>(
        &self,
        plan: Plan,
        mut message: Req,
        send: Send,
    ) -> Result<Res, ClientError>
    where
        Req: prost::Message + Name + Default + Clone,
        Res: prost::Message + Name + Default,
        Send: Fn(Service, Request<Req>) -> Sent,
        Sent: Future<Output = Result<Response<Res>, Status>>,
    {
        retry_codecs(plan.encoding, || self.codecs.encode(&mut message)).await?;

        let started = Instant::now();
        let total = match plan.total {
            Total::Deadline(least) => self.deadline.max(least),
            Total::Fixed(total) => total,
        };
        let mut backoff = Backoff::new(FIRST_WAIT, WAIT_MAX);
        loop {
            let left = total.saturating_sub(started.elapsed());
            let attempt = match plan.attempt {
                Some(attempt) => attempt.min(left),
                None if self.nodes.len() > 1 => FAILOVER_ATTEMPT_TIMEOUT.min(left),
                None => left,
            };

            let preferred = self.preferred.load(Ordering::Relaxed);
            let stub = self.node(preferred).stub();
            let mut request = Request::new(message.clone());
            request.set_timeout(attempt);
            let sent = Instant::now();

            let status = match tokio::time::timeout(attempt, send(stub, request)).await {
                Ok(Ok(response)) => {
                    let mut answer = response.into_inner();
                    retry_codecs(CODEC_RETRY_MIN, || self.codecs.decode(&mut answer)).await?;
                    return Ok(answer);
                }
                Ok(Err(status))
                    if status.code() != Code::DeadlineExceeded
                        || sent.elapsed() < attempt.mul_f64(0.99) =>
                {
                    self.node(preferred).note_failure(&status);
                    status
                }
                // The server has the same deadline, by a clock that may run slightly faster.
                Ok(Err(_)) | Err(_) => {
                    Status::unavailable(format!("no response within {attempt:?}"))
                }
            };

            let verdict = Verdict::of(&status);
            if verdict == Verdict::Final || (!plan.retries_closing && is_closing(&status)) {
                return Err(status.into());
            }
            if verdict == Verdict::Failover {
                // Fail over, unless a concurrent call has already done so.
                let next = preferred.wrapping_add(1);
                let _ = self.preferred.compare_exchange(
                    preferred,
                    next,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                );
            }

            let wait = backoff.wait();
            if started.elapsed() + wait >= total {
                return Err(self.give_up(status, started.elapsed()));
            }
            tracing::debug!(%status, ?wait, "retrying the call");
            tokio::time::sleep(wait).await;
        }
    }

    fn give_up(&self, status: Status, after: Duration) -> ClientError {
        match status.code() {
            Code::ResourceExhausted | Code::Aborted => status.into(),
            _ => {
                let addresses: Vec<_> =
                    self.nodes.iter().map(|node| node.address.as_str()).collect();
                ClientError::Unreachable {
                    after,
                    addresses: addresses.join(", "),
                    last: explain(&status),
                }
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Verdict {
    Final,
    Retry,
    Failover,
}

impl Verdict {
    pub(crate) fn of(status: &Status) -> Self {
        match status.code() {
            _ if is_too_large(status) => Verdict::Final,
            Code::ResourceExhausted | Code::Aborted => Verdict::Retry,
            Code::Unavailable => Verdict::Failover,
            // A status sent by a server has no source, so this is a transport error.
            _ if status.source().is_some() => Verdict::Failover,
            _ => Verdict::Final,
        }
    }
}

/// The cause `BUSY_WORKFLOW` has other meanings too, so only the message tells.
fn is_closing(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && status.message().ends_with("workflow is closing")
}

/// The status message, followed by any causes that it does not already contain.
pub(crate) fn explain(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut next = status.source();
    while let Some(source) = next {
        let part = source.to_string();
        if !text.contains(&part) {
            text = format!("{text}: {part}");
        }
        next = source.source();
    }
    text
}

impl Node {
    fn new(
        address: String,
        headers: Headers,
        tls: &Tls,
        transport: &Transport,
    ) -> Result<Self, ClientError> {
        let bad = |reason: String| ClientError::Address { address: address.clone(), reason };
        let url =
            if address.contains("://") { address.clone() } else { format!("http://{address}") };
        let endpoint =
            Endpoint::from_shared(url.clone()).map_err(|error| bad(error.to_string()))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            // No limit: each late response to a cancelled call counts as a reset, for the
            // connection's lifetime.
            .http2_max_local_error_reset_streams(None)
            .user_agent(format!("{SDK_NAME}/{SDK_VERSION}"))
            .map_err(|error| bad(error.to_string()))?;
        let endpoint =
            if url.starts_with("https://") { secure(endpoint, tls, bad)? } else { endpoint };

        let connection =
            Mutex::new(Connection { channel: transport(&endpoint), replaced_at: None });
        Ok(Self { address, endpoint, headers, transport: transport.clone(), connection })
    }

    fn channel(&self) -> Channel {
        self.connection.lock().channel.clone()
    }

    fn stub(&self) -> Service {
        self.stub_on(self.channel())
    }

    fn stub_on(&self, channel: Channel) -> Service {
        WorkflowServiceClient::with_interceptor(channel, self.headers.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Replaces the connection if its party has answered that it does not serve the API, now or at
    /// all. The address may lead to another one by now.
    ///
    /// A channel that is broken reconnects on its own. One that is still connecting is kept, since
    /// its lookup may only be slow.
    fn note_failure(&self, status: &Status) {
        use Code::{Internal, Unavailable, Unimplemented, Unknown};

        let is_suspect = status.source().is_none()
            && matches!(status.code(), Unavailable | Unimplemented | Unknown | Internal);

        let mut connection = self.connection.lock();
        if is_suspect && connection.replaced_at.is_none_or(|at| at.elapsed() >= RECONNECT_INTERVAL)
        {
            let channel = (self.transport)(&self.endpoint);
            *connection = Connection { channel, replaced_at: Some(Instant::now()) };
        }
    }
}

#[cfg(feature = "tls")]
fn secure(
    endpoint: Endpoint,
    tls: &Tls,
    bad: impl Fn(String) -> ClientError,
) -> Result<Endpoint, ClientError> {
    use tonic::transport::{Certificate, ClientTlsConfig, Identity};

    let mut config = match &tls.authority {
        Some(authority) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority)),
        None => ClientTlsConfig::new().with_native_roots(),
    };
    if let Some((certificate, key)) = &tls.identity {
        config = config.identity(Identity::from_pem(certificate, key));
    }
    if let Some(domain) = &tls.domain {
        config = config.domain_name(domain);
    }
    endpoint.tls_config(config.timeout(CONNECT_TIMEOUT)).map_err(|error| bad(error.to_string()))
}

#[cfg(not(feature = "tls"))]
fn secure(
    _: Endpoint,
    _: &Tls,
    bad: impl Fn(String) -> ClientError,
) -> Result<Endpoint, ClientError> {
    Err(bad("https needs the feature `tls` of everlog-client".into()))
}

/// A tonic interceptor that adds the client's headers to every call.
#[derive(Debug, Clone)]
pub struct Headers {
    namespace: MetadataValue<Ascii>,
    more: Arc<[(MetadataKey<Ascii>, MetadataValue<Ascii>)]>,
}

impl Headers {
    fn new(namespace: &str, more: &[(String, String)]) -> Result<Self, ClientError> {
        let bad = |what: &str, reason: &str| ClientError::Address {
            address: what.into(),
            reason: reason.into(),
        };
        let more: Result<_, ClientError> = more
            .iter()
            .map(|(name, value)| {
                let key = name.parse().map_err(|_| bad(name, "not a valid header name"))?;
                let mut value: MetadataValue<Ascii> =
                    value.parse().map_err(|_| bad(name, "the header's value is not ASCII"))?;
                value.set_sensitive(true);
                Ok((key, value))
            })
            .collect();

        // From bytes, because the name of a namespace need not be ASCII.
        let namespace = MetadataValue::try_from(namespace.as_bytes())
            .map_err(|_| bad(namespace, "not a valid namespace name"))?;
        Ok(Self { namespace, more: more? })
    }
}

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert("client-name", MetadataValue::from_static(SDK_NAME));
        metadata.insert("client-version", MetadataValue::from_static(SDK_VERSION));
        metadata.insert("supported-features", MetadataValue::from_static("follows-next-run-id"));
        metadata.insert("temporal-namespace", self.namespace.clone());
        for (key, value) in self.more.iter() {
            metadata.insert(key.clone(), value.clone());
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_retryable_errors_are_retried() {
        assert_eq!(Verdict::of(&Status::unavailable("")), Verdict::Failover);
        assert_eq!(Verdict::of(&Status::resource_exhausted("")), Verdict::Retry);
        assert_eq!(Verdict::of(&Status::aborted("")), Verdict::Retry);
        for code in [Code::InvalidArgument, Code::NotFound, Code::Internal, Code::DeadlineExceeded]
        {
            assert_eq!(Verdict::of(&Status::new(code, "")), Verdict::Final, "{code}");
        }
        let long = Status::resource_exhausted(
            "grpc: received message larger than max (5000000 vs. 4194304)",
        );
        assert_eq!(Verdict::of(&long), Verdict::Final);
        let broken = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        assert_eq!(Verdict::of(&broken), Verdict::Failover);
    }

    fn unreachable(deadline: Duration) -> Pool {
        let pool = Pool::new(Settings {
            addresses: vec!["127.0.0.1:1".into(), "127.0.0.1:2".into()],
            namespace: "default".into(),
            identity: "me".into(),
            deadline,
            codecs: Codecs::default(),
            interceptors: Interceptors::default(),
            headers: Vec::new(),
            tls: Tls::default(),
            transport: Arc::new(Endpoint::connect_lazy),
        });
        pool.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_poll_outlasts_an_outage_as_long_as_any_call() {
        for (deadline, expected) in [(10, 120), (900, 900)] {
            let pool = unreachable(Duration::from_secs(deadline));
            let request = everlog_proto::api::workflowservice::v1::GetSystemInfoRequest {};
            let started = Instant::now();
            rpc!(pool, Plan::long_poll(), get_system_info, request).unwrap_err();
            assert!(started.elapsed().as_secs().abs_diff(expected) <= 2, "{:?}", started.elapsed());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_for_one_run_ends_when_that_run_is_closing() {
        const CLOSING: &str = "workflow operation can not be applied because workflow is closing";
        let pool = unreachable(Duration::from_secs(10));
        let attempts = async |plan: Plan, message: &str| {
            let count = AtomicUsize::new(0);
            let reject = |_, _| {
                count.fetch_add(1, Ordering::Relaxed);
                std::future::ready(Err::<Response<()>, _>(Status::resource_exhausted(message)))
            };
            pool.call(plan, (), reject).await.unwrap_err();
            count.into_inner()
        };

        assert_eq!(attempts(Plan::long_poll().unless_closing(), CLOSING).await, 1);
        assert!(attempts(Plan::long_poll().unless_closing(), "overloaded").await > 1);
        assert!(attempts(Plan::long_poll(), CLOSING).await > 1);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_whose_party_does_not_serve_the_api_is_replaced() {
        let channels = Arc::new(AtomicUsize::new(0));
        let counted = channels.clone();
        let transport: Transport = Arc::new(move |endpoint| {
            counted.fetch_add(1, Ordering::Relaxed);
            endpoint.connect_lazy()
        });
        let headers = Headers::new("default", &[]).unwrap();
        let node = Node::new("node:7233".into(), headers, &Tls::default(), &transport).unwrap();
        let channels_after = |status| {
            node.note_failure(&status);
            channels.load(Ordering::Relaxed)
        };

        assert_eq!(channels_after(Status::not_found("")), 1);
        assert_eq!(channels_after(Status::from_error(std::io::Error::other("reset").into())), 1);
        assert_eq!(channels_after(Status::unimplemented("")), 2);
        assert_eq!(channels_after(Status::unavailable("")), 2, "not again so soon");
        tokio::time::advance(RECONNECT_INTERVAL).await;
        assert_eq!(channels_after(Status::unavailable("")), 3);
    }

    #[test]
    fn a_namespace_need_not_be_ascii() {
        let headers = Headers::new("zürich", &[]).unwrap();
        assert_eq!(headers.namespace.as_bytes(), "zürich".as_bytes());
    }

    #[tokio::test]
    async fn an_unreachable_cluster_is_reported_with_its_addresses() {
        let pool = unreachable(Duration::from_millis(300));
        let request = everlog_proto::api::workflowservice::v1::GetSystemInfoRequest {};
        let started = Instant::now();
        let error = rpc!(pool, Plan::quick(), get_system_info, request).unwrap_err().to_string();
        assert!(started.elapsed() < Duration::from_secs(5));
        assert!(error.contains("127.0.0.1:1, 127.0.0.1:2"), "{error}");
    }
}
