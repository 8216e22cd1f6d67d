//! The gRPC servers of the API port and the peer port.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
// Only hyper calls it. The dependency keeps a program that embeds a node, and so has its own lock
// file, from getting a release that lets any caller exhaust its memory.
use h2 as _;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic_health::{ServingStatus, server::HealthReporter};
use tower::{Layer as _, Service as _};

use super::calls::{self, Charged};
use super::connections::Connections;
use super::guard::Guard;
use everlog_api::grpc::service::unknown_method;
use everlog_common::{
    config::PEER_PORT_CLOSED, message_sizes::OPEN_REQUEST_BYTES_MAX, metrics::HealthChecks,
    remote::Remote, tenant::Tenant,
};
use everlog_raft::transport::{
    CONNECTION_WINDOW_BYTES, HEADERS_BYTES_MAX, Runtimes, STREAM_WINDOW_BYTES,
};

/// The [gRPC health service] answers a check with the readiness of at most this long ago.
///
/// [gRPC health service]: https://github.com/grpc/grpc/blob/master/doc/health-checking.md
const HEALTH_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the readiness of a ready node is evaluated for the streams that watch it.
const WATCHED_HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// The service names that clients health-check. The empty name is the server as a whole.
const HEALTH_SERVICES: [&str; 3] = [
    "",
    "temporal.api.workflowservice.v1.WorkflowService",
    "temporal.api.operatorservice.v1.OperatorService",
];

/// HTTP/2 keepalive: an idle connection is pinged at this interval, and closed if the ping times
/// out. Clients built on gRPC's C core check for pings only every five seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Shorter for peers, to detect a dead node sooner.
const PEER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const PEER_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum concurrent streams on a client connection; further calls queue in the client. Most calls
/// are long polls, and the calls queued after them are the ones that would complete them, so this
/// is far above hyper's default of 200.
///
/// h2 closes a connection whose small unread frames exceed half of its window, at 256 bytes each.
const CONNECTION_CALLS_MAX: u32 = 20_000;
const _: () = assert!(CONNECTION_CALLS_MAX * 256 < CLIENT_WINDOW_BYTES / 2);
/// The HTTP/2 flow-control window of a client connection.
const CLIENT_WINDOW_BYTES: u32 = 16 << 20;
/// Maximum number of streams that a client has reset before the node accepted them. More count as a
/// rapid reset attack.
const PENDING_RESETS_MAX: usize = 500;
/// Maximum number of frames for already reset streams over the life of a connection. More close the
/// connection.
const LATE_FRAMES_MAX: usize = 20_000;

/// Returns the HTTP/2 settings of a gRPC port.
pub(crate) fn grpc(
    keepalive_interval: Duration,
    keepalive_timeout: Duration,
) -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new()).http2_only();
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(keepalive_interval)
        .keep_alive_timeout(keepalive_timeout)
        .initial_connection_window_size(CLIENT_WINDOW_BYTES)
        .max_header_list_size(HEADERS_BYTES_MAX);
    http
}

/// The response to a client beyond the port's connection limit.
pub(crate) fn full() -> http::Response<tonic::body::Body> {
    unavailable("this node is at its connection limit, try another one")
}

/// The routes of a peer port that serves nobody.
pub(crate) fn closed() -> Routes {
    let deny = async || Status::permission_denied(PEER_PORT_CLOSED).into_http::<axum::body::Body>();
    Routes::from(axum::Router::new().fallback(deny))
}

fn unavailable(why: &str) -> http::Response<tonic::body::Body> {
    Status::unavailable(why).into_http()
}

/// Serves the public API and the health service until `stop` becomes true. Calls in flight are
/// cancelled a grace period after `stopping` becomes true.
pub(crate) async fn serve(
    connections: Connections,
    api: Routes,
    health: HealthChecks,
    stopping: watch::Receiver<bool>,
    stop: watch::Receiver<bool>,
) {
    let (reporter, service) = tonic_health::server::health_reporter();
    // Temporal's SDKs compress all requests.
    let service = service
        .accept_compressed(CompressionEncoding::Gzip)
        .send_compressed(CompressionEncoding::Gzip);
    let service = service.max_decoding_message_size(OPEN_REQUEST_BYTES_MAX);
    let readiness = Arc::new(Readiness { checks: health, reporter, reported: Mutex::default() });
    let refresh = middleware::from_fn_with_state(readiness.clone(), refresh_readiness);
    let health = Routes::new(service).into_axum_router().route_layer(refresh).reset_fallback();
    let unknown = async |uri: http::Uri| unknown_method(uri.path()).into_http::<axum::body::Body>();
    let routes = Routes::from(api.into_axum_router().merge(health).fallback(unknown));

    let reporting = tokio::spawn(readiness.report_periodically(stopping.clone()));

    let service = Guard::new(stopping).layer(routes.prepare());
    let handler = move |request: http::Request<_>| {
        let mut service = service.clone();
        calls::serve(request.map(tonic::body::Body::new), unavailable, move |request| {
            service.call(request)
        })
    };

    let mut http = grpc(KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT);
    http.http2()
        .max_concurrent_streams(CONNECTION_CALLS_MAX)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .max_local_error_reset_streams(LATE_FRAMES_MAX);
    connections.serve(http, handler, || full().map(Charged::free), stop).await;
    reporting.abort();
}

/// Copies this node's readiness to the gRPC health service.
struct Readiness {
    checks: HealthChecks,
    reporter: HealthReporter,
    /// The last status, and when it was evaluated.
    reported: Mutex<Option<(ServingStatus, Instant)>>,
}

impl Readiness {
    async fn refresh(&self, age_max: Duration) -> ServingStatus {
        let mut reported = self.reported.lock().await;
        if let Some((status, _)) = reported.filter(|(_, at)| at.elapsed() < age_max) {
            return status;
        }

        let status =
            if self.checks.ready().0 { ServingStatus::Serving } else { ServingStatus::NotServing };
        // Each report is sent to every `Watch` stream.
        if reported.is_none_or(|(before, _)| before != status) {
            for name in HEALTH_SERVICES {
                self.reporter.set_service_status(name, status).await;
            }
        }
        *reported = Some((status, Instant::now()));
        status
    }

    async fn report_periodically(self: Arc<Self>, mut stopping: watch::Receiver<bool>) {
        loop {
            let is_serving = self.refresh(Duration::ZERO).await == ServingStatus::Serving;
            tokio::select! {
                () = sleep(if is_serving { WATCHED_HEALTH_INTERVAL } else { HEALTH_INTERVAL }) => {}
                Ok(()) = stopping.changed() => {}
            }
        }
    }
}

async fn refresh_readiness(
    State(readiness): State<Arc<Readiness>>,
    request: Request,
    next: Next,
) -> Response {
    readiness.refresh(HEALTH_INTERVAL).await;
    next.run(request).await
}

/// Serves the peer port until `stop` becomes true.
pub(crate) async fn serve_peers(
    connections: Connections,
    routes: Routes,
    runtimes: Runtimes,
    stop: watch::Receiver<bool>,
) {
    let mut http = grpc(PEER_KEEPALIVE_INTERVAL, PEER_KEEPALIVE_TIMEOUT);
    // One connection carries Raft traffic and all forwarded calls of a node, which has already
    // limited them.
    http.http2()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None);

    let routes = routes.prepare();
    let handler = move |request: http::Request<_>| {
        // The TLS handshake has already authenticated the caller.
        if let Some(remote) = request.extensions().get::<Remote>() {
            // If the port is full, the next call tries again.
            let _ = remote.connection_permit.accept(&Tenant::Administrator);
        }
        routes.clone().call(request.map(tonic::body::Body::new))
    };
    connections.with_heartbeats(runtimes.heartbeat).serve(http, handler, full, stop).await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };
    use tonic::{Code, Request};
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

    use super::*;
    use crate::net::connections::ConnectionMetrics;
    use crate::net::port::Port;
    use everlog_common::metrics::Metrics;

    #[tokio::test]
    async fn an_old_connection_is_replaced_and_its_calls_continue() {
        let (port, metrics) = (
            Port::bind(&crate::net::port::tcp(), "api", ([127, 0, 0, 1], 0).into())
                .expect("a port"),
            Metrics::new(),
        );
        let endpoint =
            everlog_raft::transport::endpoint(&port.address().to_string()).expect("an address");
        let connections = port
            .listen(10, &ConnectionMetrics::new(&metrics))
            .expect("it listens")
            .with_age(Duration::from_secs(2));
        let (health, (_running, stop)) = (HealthChecks::default(), watch::channel(false));
        tokio::spawn(serve(connections, Routes::default(), health.clone(), stop.clone(), stop));
        let mut client = HealthClient::new(endpoint.connect_lazy());
        let mut updates =
            client.watch(HealthCheckRequest::default()).await.expect("a stream").into_inner();
        let replaced = async {
            while !metrics.text().contains("everlog_connections{port=\"api\"} 2") {
                tokio::time::sleep(HEALTH_INTERVAL).await;
                // A call that races with the connection's close may fail; clients retry it.
                let _ = client.check(HealthCheckRequest::default()).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), replaced).await.expect("a second connection");
        health.check("ready", || Err(String::new()));
        while updates.message().await.expect("lives").expect("a status").status != 2 {}
    }

    #[tokio::test]
    async fn oversized_metadata_fails_only_its_own_call() {
        let port = Port::bind(&crate::net::port::tcp(), "api", ([127, 0, 0, 1], 0).into())
            .expect("a port");
        let address = port.address();
        let connections =
            port.listen(10, &ConnectionMetrics::new(&Metrics::new())).expect("it listens");
        let (health, ready) = (HealthChecks::default(), Arc::new(AtomicBool::new(true)));
        let is_ready = ready.clone();
        health.check("ready", move || {
            is_ready.load(Ordering::Relaxed).then_some(()).ok_or_else(String::new)
        });
        let (_running, stop) = watch::channel(false);
        tokio::spawn(serve(connections, Routes::default(), health, stop.clone(), stop));
        let channel = everlog_raft::transport::endpoint(&address.to_string())
            .expect("an address")
            .connect_lazy();
        let mut client = HealthClient::new(channel);
        // A stream that stays open on the same connection throughout.
        let mut updates =
            client.watch(HealthCheckRequest::default()).await.expect("a stream").into_inner();
        assert_eq!(updates.message().await.expect("lives").expect("a status").status, 1);
        for (bytes, code) in [
            (20_000, Code::Ok),
            (70_000, Code::Ok),
            (2_000_000, Code::Ok),
            (5_000_000, Code::ResourceExhausted),
        ] {
            let mut request = Request::new(HealthCheckRequest::default());
            request
                .metadata_mut()
                .insert("authorization", "x".repeat(bytes).parse().expect("ASCII"));
            let response = client.check(request).await;
            assert_eq!(response.map_or_else(|status| status.code(), |_| Code::Ok), code, "{bytes}");
        }
        ready.store(false, Ordering::Relaxed);
        // The old status may be repeated before the new one.
        while updates.message().await.expect("lives").expect("a status").status != 2 {}
    }

    /// h2 keeps the memory of the most streams that a connection ever had, including reset ones.
    /// Anyone can have a stream reset, by not ending a request that fails. A late frame shows
    /// whether its stream is remembered: it is then ignored, and otherwise an error.
    #[tokio::test]
    async fn a_connection_remembers_few_reset_streams() {
        const STREAMS: u32 = 300;
        const REMEMBERED_MAX: usize = 50;
        /// From HPACK's static table: POST, http and the path `/`.
        const REQUEST: &[u8] = b"\x83\x86\x84";

        let port = Port::bind(&crate::net::port::tcp(), "api", ([127, 0, 0, 1], 0).into())
            .expect("a port");
        let address = port.address();
        let connections =
            port.listen(10, &ConnectionMetrics::new(&Metrics::new())).expect("it listens");
        let (_running, stop) = watch::channel(false);
        let health = HealthChecks::default();
        tokio::spawn(serve(connections, Routes::default(), health, stop.clone(), stop));

        let mut client = RawClient::connect(address).await;
        let streams = (1..2 * STREAMS).step_by(2);
        for stream in streams.clone() {
            client.send(HEADERS, END_HEADERS, stream, REQUEST).await;
            while client.receive().await != RST_STREAM {}
        }

        let mut remembered = 0;
        for stream in streams {
            client.send(DATA, 0, stream, b"late").await;
            remembered += usize::from(!client.receives_reset().await);
        }
        assert!(remembered <= REMEMBERED_MAX, "{remembered} streams are remembered");
    }

    /// HTTP/2 frame types and flags (RFC 9113, 6).
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const END_HEADERS: u8 = 4;

    /// An HTTP/2 client that sends any frame on any stream.
    struct RawClient(TcpStream);

    impl RawClient {
        async fn connect(address: std::net::SocketAddr) -> Self {
            let mut socket = TcpStream::connect(address).await.expect("a connection");
            socket.set_nodelay(true).expect("a TCP socket");
            socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.expect("written");

            let mut client = Self(socket);
            client.send(SETTINGS, 0, 0, &[]).await;
            client
        }

        async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
            let length = (payload.len() as u32).to_be_bytes();
            let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
            self.0.write_all(&frame).await.expect("written");
        }

        /// Returns the type of the next frame.
        async fn receive(&mut self) -> u8 {
            let mut header = [0; 9];
            self.0.read_exact(&mut header).await.expect("a frame");
            let [high, middle, low, kind, ..] = header;

            let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            self.0.read_exact(&mut payload).await.expect("a payload");
            kind
        }

        /// Whether the node answers the frames so far with a reset.
        async fn receives_reset(&mut self) -> bool {
            let mut is_reset = false;
            // The reply to the first ping can overtake a reset.
            for _ in 0..2 {
                self.send(PING, 0, 0, &[0; 8]).await;
                loop {
                    match self.receive().await {
                        PING => break,
                        kind => is_reset |= kind == RST_STREAM,
                    }
                }
            }
            is_reset
        }
    }
}
