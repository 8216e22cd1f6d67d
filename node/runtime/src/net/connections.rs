//! Connection admission for one port: limits, handshake timeouts, and load shedding.
//!
//! A port has a fixed budget of permits. A connection is *pending* until its preamble has arrived:
//! the TLS handshake, if any, and the HTTP/2 preface or the first HTTP/1 header. A pending
//! connection keeps its permit for at most ten seconds, and is evicted when the port is full and a
//! new one arrives. So idle connections, as in a Slowloris attack, cannot lock clients out; nor can
//! unauthenticated ones (see [`super::unauthenticated`]). When all permits are held by established
//! connections, a new client receives an error in its own protocol.
//!
//! Handshakes are polled one step at a time, at low priority (`PortBudget::throttle`). A flood of
//! handshakes therefore slows down other handshakes, but not the requests on established
//! connections.
//!
//! An established connection may stay idle, since a worker can wait for hours. HTTP/2 and TCP
//! keepalives detect dead peers.

use std::{
    collections::BTreeMap, future::ready, io, net::SocketAddr, pin::pin, sync::Arc, task::Poll,
    time::Duration,
};

use bytes::Bytes;
use everlog_util::backoff::Backoff;
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::{
    body::{Body, Incoming},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
};
use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
};
use tokio::{
    io::AsyncReadExt as _,
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::{Instant, sleep, timeout},
};

use super::cork;
use super::guard::WatchPermits;
use super::unauthenticated::{Metered, Unauthenticated, Usage};
use everlog_common::metrics::Metrics;
use everlog_common::net::{Listener, Socket, Stream};
use everlog_common::wait_until_set;
use everlog_common::{remote::Remote, tls::Tls};
use everlog_raft::transport::take_heartbeat_prefix;

/// Maximum time until a new connection has sent its preamble. A slower one is closed.
const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Grace period for requests in flight after a graceful close has begun. Longer than any long poll.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(300);
/// Exponential backoff for peeking at an incomplete preamble, since each peek uses the handshake
/// permit.
const PEEK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// A longer header counts as complete here; the HTTP server reads and limits the rest.
const PREAMBLE_BYTES_MAX: usize = 4_096;
/// The first byte of a TLS connection (RFC 8446, 5.1).
const TLS_HANDSHAKE: u8 = 22;
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Maximum number of excess connections that are being sent a rejection. Further ones are closed
/// without a response.
const REJECTIONS_MAX: usize = 16;
/// Maximum time spent on sending a rejection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after `accept` failed for a local reason, such as too many open files.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Minimum interval between two log lines about the same kind of connection error.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A listening port with its connection budget.
pub struct Connections {
    tls: Option<Arc<dyn Tls>>,
    age: Duration,
    heartbeat_runtime: Option<Handle>,
    listener: Box<dyn Listener>,
    budget: Arc<PortBudget>,
}

/// The state needed to serve a connection.
#[derive(Clone)]
struct ConnectionServer<Handler> {
    tls: Option<Arc<dyn Tls>>,
    age: Duration,
    heartbeat_runtime: Option<Handle>,
    http: Builder<TokioExecutor>,
    handler: Handler,
    budget: Arc<PortBudget>,
    stop: watch::Receiver<bool>,
}

/// A connection whose preamble has arrived.
struct Established {
    stream: Box<dyn Stream>,
    remote: Remote,
    /// The runtime that serves it, unless that is the current one.
    runtime: Option<Handle>,
}

struct PortBudget {
    /// The port's name in the configuration.
    port: &'static str,
    max: usize,
    free: Arc<Semaphore>,
    rejections: Arc<Semaphore>,
    /// Connections whose preamble has not arrived yet, in order of arrival.
    pending_connections: Mutex<BTreeMap<u64, Pending>>,
    unauthenticated: Arc<Unauthenticated>,
    /// A single permit, held for one poll of one handshake.
    handshake_permit: Semaphore,
    rejected: Counter,
    full_log: LogLimiter,
    protocol_error_log: LogLimiter,
    accept_error_log: LogLimiter,
}

/// Connection metrics of all ports.
#[derive(Clone)]
pub(crate) struct ConnectionMetrics {
    metrics: Metrics,
    open: Family<PortLabel, Gauge>,
    max: Family<PortLabel, Gauge>,
    rejected: Family<PortLabel, Counter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PortLabel {
    port: &'static str,
}

/// The permit of a pending connection. Dropping this signals eviction to the connection's task.
struct Pending {
    permit: OwnedSemaphorePermit,
    _evict: oneshot::Sender<()>,
}

impl ConnectionMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let metrics = metrics.clone();
        let open = Family::default();
        let max = Family::default();
        let rejected = Family::default();
        metrics.register(|registry| {
            registry.register("everlog_connections", "Open connections, by port", open.clone());
            registry.register("everlog_connections_max", "Connection limit, by port", max.clone());
            registry.register(
                "everlog_connections_rejected",
                "Connections rejected because their port was full",
                rejected.clone(),
            );
        });
        Self { metrics, open, max, rejected }
    }

    fn report(&self, budget: Arc<PortBudget>) {
        let label = PortLabel { port: budget.port };
        self.max.get_or_create(&label).set(budget.max as i64);
        let open = self.open.get_or_create(&label).clone();
        self.metrics.on_scrape(move || {
            open.set(budget.max.saturating_sub(budget.free.available_permits()) as i64);
        });
    }
}

impl Connections {
    pub(crate) fn new(
        port: &'static str,
        listener: Box<dyn Listener>,
        max: usize,
        connection_metrics: &ConnectionMetrics,
    ) -> Self {
        let budget = PortBudget {
            port,
            max,
            free: Arc::new(Semaphore::new(max)),
            rejections: Arc::new(Semaphore::new(REJECTIONS_MAX)),
            pending_connections: Mutex::default(),
            unauthenticated: Arc::new(Unauthenticated::new(max)),
            handshake_permit: Semaphore::new(1),
            rejected: connection_metrics.rejected.get_or_create(&PortLabel { port }).clone(),
            full_log: LogLimiter::default(),
            protocol_error_log: LogLimiter::default(),
            accept_error_log: LogLimiter::default(),
        };
        let budget = Arc::new(budget);
        connection_metrics.report(budget.clone());
        Self { listener, budget, age: Duration::ZERO, tls: None, heartbeat_runtime: None }
    }

    pub(crate) fn with_tls(self, tls: Option<Arc<dyn Tls>>) -> Self {
        Self { tls, ..self }
    }

    /// Sets whether the CPU time of unauthenticated connections is limited.
    pub(crate) fn with_cpu_limit(self, is_limited: bool) -> Self {
        self.budget.unauthenticated.limit_cpu(is_limited);
        self
    }

    /// Sets the approximate maximum age of a connection, after which it is closed gracefully. Zero
    /// means no limit.
    pub(crate) fn with_age(self, age: Duration) -> Self {
        Self { age, ..self }
    }

    /// Accepts the connections that peers open for their heartbeats, and serves them on a runtime.
    pub(crate) fn with_heartbeats(self, runtime: Handle) -> Self {
        Self { heartbeat_runtime: Some(runtime), ..self }
    }

    /// Serves requests until `stop` becomes true, then waits for all connections to close.
    /// Connections beyond the limit receive the response from `rejection`.
    pub async fn serve<Handler, ResponseFuture, B>(
        self,
        http: Builder<TokioExecutor>,
        handler: Handler,
        rejection: fn() -> Response<B>,
        mut stop: watch::Receiver<bool>,
    ) where
        Handler: Fn(Request<Incoming>) -> ResponseFuture + Clone + Send + Sync + 'static,
        ResponseFuture: Future<Output = Result<Response<B>, !>> + Send + 'static,
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<tower::BoxError>,
    {
        let Self { mut listener, budget, age, tls, heartbeat_runtime } = self;
        let rejecting = move |_: Request<Incoming>| ready(Ok::<_, !>(rejection()));
        let rejecting = ConnectionServer {
            http: http.clone(),
            age,
            tls: tls.clone(),
            heartbeat_runtime: heartbeat_runtime.clone(),
            handler: rejecting,
            budget: budget.clone(),
            stop: stop.clone(),
        };
        let serving = ConnectionServer {
            http,
            handler,
            age,
            tls,
            heartbeat_runtime,
            budget: budget.clone(),
            stop: stop.clone(),
        };

        for number in 0.. {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = wait_until_set(&mut stop) => break,
            };
            let (socket, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    budget.accept_failed(&error).await;
                    continue;
                }
            };

            if let Some(evicted_signal) = budget.acquire(number) {
                tokio::spawn(serving.clone().handshake_and_run(
                    number,
                    evicted_signal,
                    socket,
                    from,
                ));
            } else {
                budget.rejected(from);
                if let Ok(rejection) = budget.rejections.clone().try_acquire_owned() {
                    let rejecting = rejecting.clone();
                    tokio::spawn(async move {
                        let reject = async {
                            if let Ok(Established { stream, remote, .. }) =
                                rejecting.establish(socket, from).await
                            {
                                let (stream, usage) = rejecting.meter(stream);
                                rejecting.run(stream, usage, remote, from).await;
                            }
                        };
                        let _ = timeout(REJECTION_TIMEOUT, reject).await;
                        drop(rejection);
                    });
                }
            }
        }

        // New connections now fail immediately, so clients fail over to another node.
        drop(listener);
        let _ = budget.free.acquire_many(u32::try_from(budget.max).unwrap_or(u32::MAX)).await;
    }
}

impl<Handler, ResponseFuture, B> ConnectionServer<Handler>
where
    Handler: Fn(Request<Incoming>) -> ResponseFuture + Send + Sync + 'static,
    ResponseFuture: Future<Output = Result<Response<B>, !>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<tower::BoxError>,
{
    async fn handshake_and_run(
        self,
        number: u64,
        evicted_signal: oneshot::Receiver<()>,
        socket: Box<dyn Socket>,
        from: SocketAddr,
    ) {
        let mut stop = self.stop.clone();
        let handshake = self.budget.throttle(Box::pin(self.establish(socket, from)));
        let established = tokio::select! {
            _ = evicted_signal => None,
            () = wait_until_set(&mut stop) => None,
            established = timeout(PREAMBLE_TIMEOUT, handshake) => established.ok().and_then(Result::ok),
        };

        // `None` if the connection has just been evicted.
        let permit = self.budget.pending_connections.lock().remove(&number);
        let (Some(established), Some(Pending { permit, .. })) = (established, permit) else {
            return;
        };

        let Established { stream, remote, runtime } = established;
        let (stream, usage) = self.meter(stream);
        // Boxed, so that pending connections do not pay for these large futures.
        let running = Box::pin(self.run(stream, usage.clone(), remote, from));
        let serving = async move {
            Box::pin(usage.run(running)).await;
            drop(permit);
        };
        match runtime {
            Some(runtime) => drop(runtime.spawn(serving)),
            None => serving.await,
        }
    }

    /// Chooses the runtime of a connection, and waits for its handshake.
    async fn establish(
        &self,
        mut socket: Box<dyn Socket>,
        from: SocketAddr,
    ) -> io::Result<Established> {
        let mut runtime = None;
        if let Some(heartbeats) = &self.heartbeat_runtime
            && take_heartbeat_prefix(&mut *socket).await?
        {
            socket.register_with(heartbeats)?;
            runtime = Some(heartbeats.clone());
        }

        let (stream, remote) = self.handshake(socket, from).await?;
        Ok(Established { stream, remote, runtime })
    }

    /// Waits for the preamble, and performs the TLS handshake if the client starts one.
    async fn handshake(
        &self,
        mut socket: Box<dyn Socket>,
        from: SocketAddr,
    ) -> io::Result<(Box<dyn Stream>, Remote)> {
        let is_complete =
            if self.http.is_http1_available() { is_complete_header } else { is_complete_preface };
        let first = peek_preamble(&mut *socket, is_complete).await?;
        let remote = Remote { address: Some(from), ..Remote::default() };

        let accepted = match &self.tls {
            Some(tls) if first == TLS_HANDSHAKE => tls.accept(socket).await,
            Some(tls) if tls.is_required() => Err(io::Error::other("the client does not use TLS")),
            _ => return Ok((Box::new(socket), remote)),
        };
        let (stream, names) = accepted.inspect_err(|why| {
            if let Some(suppressed) = self.budget.protocol_error_log.permit() {
                tracing::warn!(port = self.budget.port, %from, %why, suppressed, "TLS handshake failed");
            }
        })?;

        let (mut reader, writer) = tokio::io::split(stream);
        let mut received = Vec::new();
        while received.is_empty() || !is_complete(&received) {
            if reader.read_buf(&mut received).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok((
            Box::new(tokio::io::join(io::Cursor::new(received).chain(reader), writer)),
            Remote { names, ..remote },
        ))
    }

    fn meter(&self, stream: Box<dyn Stream>) -> (Metered, Arc<Usage>) {
        self.budget.unauthenticated.meter(stream, !self.http.is_http1_available())
    }

    async fn run(self, socket: Metered, usage: Arc<Usage>, remote: Remote, from: SocketAddr) {
        let Self { http, handler, budget, mut stop, age, .. } = self;
        let alive = Arc::new(());
        let remote = Remote {
            connection: Arc::downgrade(&alive),
            connection_permit: usage.connection_permit.clone(),
            ..remote
        };
        let watches = WatchPermits::default();
        let handler = move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(usage.clone());
            request.extensions_mut().insert(remote.clone());
            request.extensions_mut().insert(watches.clone());
            handler(request)
        };

        // Jitter, so that clients that connected together do not reconnect together.
        let age = age + age * u32::from(from.port() % 20) / 100;
        let should_close = async {
            tokio::select! {
                () = wait_until_set(&mut stop) => {}
                () = sleep(age), if !age.is_zero() => {}
            }
        };

        let serve = |socket| async move {
            let connection = http.serve_connection(TokioIo::new(socket), service_fn(handler));
            let mut connection = pin!(connection);
            tokio::select! {
                result = connection.as_mut() => result,
                () = should_close => {
                    drop(alive);
                    connection.as_mut().graceful_shutdown();
                    // A client that ignores the close must not keep its permit, or the roles of its
                    // certificate.
                    timeout(CLOSING_TIMEOUT, connection).await.unwrap_or(Ok(()))
                }
            }
        };
        if let Err(error) = cork::run(socket, serve).await {
            budget.log_protocol_error(from, error.as_ref());
        }
    }
}

impl PortBudget {
    /// Acquires a permit for a new connection, evicting the oldest pending one if the port is full.
    /// The receiver resolves if this connection is evicted in turn.
    fn acquire(&self, number: u64) -> Option<oneshot::Receiver<()>> {
        let mut pending_connections = self.pending_connections.lock();
        let permit = self.free.clone().try_acquire_owned().ok();
        let permit =
            permit.or_else(|| pending_connections.pop_first().map(|(_, oldest)| oldest.permit))?;
        let (sender, evicted_signal) = oneshot::channel();
        pending_connections.insert(number, Pending { permit, _evict: sender });
        Some(evicted_signal)
    }

    /// Polls a handshake only while holding the handshake permit, and after yielding to all other
    /// ready tasks.
    async fn throttle<T>(&self, mut handshake: BoxFuture<'_, T>) -> T {
        loop {
            let handshake_permit = self.handshake_permit.acquire().await;
            tokio::task::yield_now().await;
            if let Poll::Ready(established) = futures::poll!(&mut handshake) {
                return established;
            }
            drop(handshake_permit);
            // Until the handshake's waker fires.
            futures::pending!();
        }
    }

    fn rejected(&self, from: SocketAddr) {
        self.rejected.inc();
        if let Some(suppressed) = self.full_log.permit() {
            tracing::warn!(
                port = self.port, %from, connections = self.max, suppressed,
                "connection rejected: the port is at its connection limit"
            );
        }
    }

    /// Logs a failed `accept` and backs off if the cause is local, since it would fail again
    /// immediately.
    async fn accept_failed(&self, error: &io::Error) {
        use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
        if matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted) {
            return;
        }
        if let Some(suppressed) = self.accept_error_log.permit() {
            tracing::warn!(port = self.port, %error, suppressed, "cannot accept a connection");
        }
        sleep(ACCEPT_BACKOFF).await;
    }

    /// Logs a protocol error. Plain disconnects are not logged.
    fn log_protocol_error(&self, from: SocketAddr, error: &(dyn std::error::Error + 'static)) {
        let chain = || std::iter::successors(Some(error), |error| error.source());
        let is_disconnect = |error: &(dyn std::error::Error + 'static)| {
            error.is::<io::Error>()
                || error.downcast_ref::<hyper::Error>().is_some_and(|error| {
                    error.is_incomplete_message() || error.is_timeout() || error.is_closed()
                })
        };
        if chain().any(is_disconnect) {
            return;
        }

        if let Some(suppressed) = self.protocol_error_log.permit() {
            let why = chain().last().map(ToString::to_string).unwrap_or_default();
            tracing::warn!(port = self.port, %from, why, suppressed, "connection closed: protocol error");
        }
    }
}

/// Peeks until the preamble is complete or known to be invalid, without consuming it. Returns the
/// first byte.
async fn peek_preamble(socket: &mut dyn Socket, is_complete: fn(&[u8]) -> bool) -> io::Result<u8> {
    let mut backoff = PEEK_BACKOFF;
    loop {
        let received = socket.peek(PREAMBLE_BYTES_MAX).await?;
        if received.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if is_complete(&received) {
            return Ok(received[0]);
        }
        drop(received);
        sleep(backoff.next_delay()).await;
    }
}

fn is_complete_preface(received: &[u8]) -> bool {
    received.len() >= HTTP2_PREFACE.len() || !HTTP2_PREFACE.starts_with(received)
}

fn is_complete_header(received: &[u8]) -> bool {
    let ends = |end: &[u8]| received.windows(end.len()).any(|part| part == end);
    received.len() >= PREAMBLE_BYTES_MAX
        || !received[0].is_ascii_alphabetic()
        || ends(b"\n\r\n")
        || ends(b"\n\n")
}

/// Rate limiter for one kind of log line.
#[derive(Debug, Default)]
struct LogLimiter(Mutex<(Option<Instant>, u64)>);

impl LogLimiter {
    /// Returns the number of suppressed lines if a line may be logged now.
    fn permit(&self) -> Option<u64> {
        let mut state = self.0.lock();
        let (logged_at, suppressed) = &mut *state;
        if logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            *suppressed += 1;
            return None;
        }

        *logged_at = Some(Instant::now());
        Some(std::mem::take(suppressed))
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use hyper_util::rt::TokioTimer;
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::net::calls::{self, Charged};

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";

    /// Starts a server that replies "hello", with a limit of `max` connections.
    async fn serve(http: Builder<TokioExecutor>, max: usize) -> (SocketAddr, watch::Sender<bool>) {
        // These tests hold hundreds of sockets, and the soft limit of macOS is 256.
        crate::net::open_files::raise_open_files_limit();

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let connections = Connections::new(
            "test",
            Box::new(listener),
            max,
            &ConnectionMetrics::new(&Metrics::new()),
        );
        let (stop, stopped) = watch::channel(false);
        fn text(text: &str) -> Response<Body> {
            Response::new(Body::from(text.to_owned()))
        }
        let handler =
            |request: Request<Incoming>| calls::serve(request, text, |_| ready(Ok(text("hello"))));
        tokio::spawn(connections.serve(http, handler, || text("full").map(Charged::free), stopped));
        (address, stop)
    }

    fn http1() -> Builder<TokioExecutor> {
        let mut http = Builder::new(TokioExecutor::new()).http1_only();
        http.http1().timer(TokioTimer::new()).header_read_timeout(None);
        http
    }

    async fn connect_and_send(address: SocketAddr, what: &[u8]) -> TcpStream {
        let mut socket = TcpStream::connect(address).await.expect("a connection");
        socket.write_all(what).await.expect("written");
        socket
    }

    /// Reads a response and returns its last line.
    async fn read_body(socket: &mut TcpStream) -> String {
        let mut buffer = vec![0; 1_000];
        // Closing a socket with unread data resets the connection, which shows here as an error.
        let length = socket.read(&mut buffer).await.unwrap_or_default();
        let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
        text.rsplit("\r\n").next().unwrap_or_default().to_owned()
    }

    #[tokio::test]
    async fn pending_connections_do_not_lock_clients_out() {
        let (address, _stop) = serve(http1(), 2).await;
        let mut idle = Vec::new();
        for _ in 0..10 {
            idle.push(connect_and_send(address, b"GET / HT").await);
        }
        let mut client = connect_and_send(address, REQUEST).await;
        assert_eq!(read_body(&mut client).await, "hello");
    }

    #[tokio::test]
    async fn unauthenticated_connections_do_not_lock_clients_out() {
        let (address, _stop) = serve(http1(), 100).await;
        let mut unauthenticated = Vec::new();
        for _ in 0..200 {
            let mut client = connect_and_send(address, REQUEST).await;
            assert_eq!(read_body(&mut client).await, "hello");
            unauthenticated.push(client);
        }
        assert_eq!(read_body(&mut unauthenticated[0]).await, "");
    }

    #[tokio::test]
    async fn sequential_unauthenticated_requests_are_served_indefinitely() {
        let (address, _stop) = serve(http1(), 100).await;
        let large_request =
            format!("GET / HTTP/1.1\r\nhost: x\r\ncookie: {}\r\n\r\n", "x".repeat(3_000));
        let mut unauthenticated = Vec::new();
        for _ in 0..40 {
            unauthenticated.push(connect_and_send(address, b"").await);
        }
        for _ in 0..5 {
            for client in &mut unauthenticated {
                client.write_all(large_request.as_bytes()).await.expect("written");
                assert_eq!(read_body(client).await, "hello");
            }
        }
    }

    #[tokio::test]
    async fn a_connection_beyond_the_limit_gets_an_error_response() {
        let (address, _stop) = serve(http1(), 1).await;
        let mut first = connect_and_send(address, REQUEST).await;
        assert_eq!(read_body(&mut first).await, "hello");
        assert_eq!(read_body(&mut connect_and_send(address, REQUEST).await).await, "full");
        first.write_all(REQUEST).await.expect("written");
        assert_eq!(read_body(&mut first).await, "hello");
    }

    /// Runs on paused time, which advances to the timeout automatically.
    #[tokio::test(start_paused = true)]
    async fn an_incomplete_preamble_times_out() {
        let grpc = Builder::new(TokioExecutor::new()).http2_only();
        for (http, halves) in
            [(http1(), [&REQUEST[..20], b""]), (grpc, [&HTTP2_PREFACE[..20], b""])]
        {
            let (address, _stop) = serve(http, 5).await;
            for half in halves {
                let mut socket = connect_and_send(address, half).await;
                assert_eq!(read_body(&mut socket).await, "");
            }
        }
    }

    #[tokio::test]
    async fn other_tasks_run_between_handshake_steps() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let budget = Connections::new(
            "test",
            Box::new(listener),
            1,
            &ConnectionMetrics::new(&Metrics::new()),
        )
        .budget;
        let steps = Arc::new(Semaphore::new(0));
        for _ in 0..100 {
            let (budget, steps) = (budget.clone(), steps.clone());
            tokio::spawn(
                async move { budget.throttle(Box::pin(async { steps.add_permits(1) })).await },
            );
        }
        while steps.available_permits() < 100 {
            let before = steps.available_permits();
            tokio::task::yield_now().await;
            assert!(steps.available_permits() <= before + 2);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_log_lines_are_suppressed() {
        let rarely = LogLimiter::default();
        assert_eq!([rarely.permit(), rarely.permit(), rarely.permit()], [Some(0), None, None]);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!([rarely.permit(), rarely.permit()], [Some(2), None]);
    }
}
