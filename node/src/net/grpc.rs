//! The port of the public API.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::sync::watch;
use tonic::Status;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tower::{Layer as _, Service as _};

use super::connections::Connections;
use super::edge::Edge;
use everlog_common::{limits::OPEN_REQUEST_BYTES_MAX, metrics::Health, tls::Remote};
use everlog_raft::transport::{
    CLUSTER_ID, CONNECTION_WINDOW_BYTES, FORWARDED, FROM, HEADERS_BYTES_MAX, STREAM_WINDOW_BYTES, TARGET,
};

/// How often health is asked for the health service's watchers.
const HEALTH_EVERY: Duration = Duration::from_millis(100);
/// The services whose health clients ask for, besides that of the server as a whole.
const HEALTH_SERVICES: [&str; 3] = [
    "",
    "temporal.api.workflowservice.v1.WorkflowService",
    "temporal.api.operatorservice.v1.OperatorService",
];

/// A quiet connection is asked so often whether its caller is still there, and is closed if there is no answer.
/// A client in C looks every five seconds whether it was asked.
const ASK_EVERY: Duration = Duration::from_secs(30);
const ASK_TIMEOUT: Duration = Duration::from_secs(20);
/// Nodes notice sooner that one of them has gone.
const ASK_PEER_EVERY: Duration = Duration::from_secs(5);
const ASK_PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Calls under way on one connection of a client; further ones wait in the client. Most calls are long polls, and
/// those that wait behind them are the ones that would end them. So this is far above the library's 200.
///
/// The library closes a connection whose small unread frames exceed half of its window, at 256 bytes each.
const CONNECTION_CALLS_MAX: u32 = 20_000;
const _: () = assert!(CONNECTION_CALLS_MAX * 256 < CONNECTION_WINDOW_BYTES / 2);
/// Calls that a client has cancelled before the node has seen them. With more it is taken for an attacker.
const CANCELLED_UNSEEN_MAX: usize = 500;
/// Frames for calls that were rejected already, in the life of a connection. With more it is closed.
const LATE_FRAMES_MAX: usize = 20_000;

/// How gRPC is spoken on a port.
pub(crate) fn grpc(ask_every: Duration, ask_timeout: Duration) -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new()).http2_only();
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(ask_every)
        .keep_alive_timeout(ask_timeout)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(HEADERS_BYTES_MAX);
    http
}

/// What a caller is told for whom its port has no place.
pub(crate) fn full() -> http::Response<tonic::body::Body> {
    Status::unavailable("this node has as many connections as it takes, try another one").into_http()
}

/// Serves the public API and its health until `stop` becomes true, and ends what is in flight some time
/// after `stopping` does.
pub(crate) async fn serve(
    connections: Connections,
    api: Routes,
    health: Health,
    stopping: watch::Receiver<bool>,
    stop: watch::Receiver<bool>,
) {
    let (reporter, service) = tonic_health::server::health_reporter();
    // Official clients compress whatever they send.
    let service =
        service.accept_compressed(CompressionEncoding::Gzip).send_compressed(CompressionEncoding::Gzip);
    let routes = api.add_service(service.max_decoding_message_size(OPEN_REQUEST_BYTES_MAX));
    let reporting = tokio::spawn(async move {
        loop {
            let status = if health.ready().0 { ServingStatus::Serving } else { ServingStatus::NotServing };
            for name in HEALTH_SERVICES {
                reporter.set_service_status(name, status).await;
            }
            tokio::time::sleep(HEALTH_EVERY).await;
        }
    });
    let service = Unmark.layer(Edge::new(stopping).layer(routes.prepare()));
    let answer = move |request: http::Request<_>| service.clone().call(request.map(tonic::body::Body::new));
    let mut http = grpc(ASK_EVERY, ASK_TIMEOUT);
    http.http2()
        .max_concurrent_streams(CONNECTION_CALLS_MAX)
        .max_pending_accept_reset_streams(CANCELLED_UNSEEN_MAX)
        .max_local_error_reset_streams(LATE_FRAMES_MAX);
    connections.serve(http, answer, full, stop).await;
    reporting.abort();
}

/// Serves the port where other nodes call, until `stop` becomes true.
pub(crate) async fn serve_peers(connections: Connections, routes: Routes, stop: watch::Receiver<bool>) {
    let mut http = grpc(ASK_PEER_EVERY, ASK_PEER_TIMEOUT);
    // One connection carries consensus and the calls of all clients of a node, which has bounded them already.
    http.http2()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(usize::MAX)
        .max_local_error_reset_streams(None);
    let routes = routes.prepare();
    let answer = move |request: http::Request<_>| {
        // The handshake has decided who may call here.
        request.extensions().get().into_iter().for_each(Remote::accept);
        routes.clone().call(request.map(tonic::body::Body::new))
    };
    connections.serve(http, answer, full, stop).await;
}

/// Removes what only nodes may say: a client that marks its call as forwarded would not be routed.
#[derive(Clone, Copy, Debug)]
struct Unmark;

#[derive(Clone, Debug)]
struct Unmarked<S>(S);

impl<S> tower::Layer<S> for Unmark {
    type Service = Unmarked<S>;

    fn layer(&self, inner: S) -> Unmarked<S> {
        Unmarked(inner)
    }
}

impl<S, B> tower::Service<http::Request<B>> for Unmarked<S>
where
    S: tower::Service<http::Request<B>, Error = Infallible>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> S::Future {
        for mark in [CLUSTER_ID, TARGET, FROM, FORWARDED] {
            request.headers_mut().remove(mark);
        }
        self.0.call(request)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use tonic::{Code, Request};
    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

    use super::*;
    use crate::net::connections::Figures;
    use crate::net::port::Port;
    use everlog_common::metrics::Metrics;

    #[tokio::test]
    async fn an_old_connection_is_replaced_and_its_calls_go_on() {
        let (port, metrics) =
            (Port::take("api", ([127, 0, 0, 1], 0).into()).expect("a port"), Metrics::new());
        let endpoint = everlog_raft::transport::endpoint(&port.address().to_string()).expect("an address");
        let connections =
            port.listen(10, &Figures::new(&metrics)).expect("it listens").with_age(Duration::from_secs(2));
        let (health, (_running, stop)) = (Health::default(), watch::channel(false));
        tokio::spawn(serve(connections, Routes::default(), health.clone(), stop.clone(), stop));
        let mut client = HealthClient::new(endpoint.connect_lazy());
        let mut news = client.watch(HealthCheckRequest::default()).await.expect("a stream").into_inner();
        let replaced = async {
            while !metrics.text().contains("everlog_connections{port=\"api\"} 2") {
                tokio::time::sleep(HEALTH_EVERY).await;
                // A call that meets the end of the connection is its client's to repeat.
                let _ = client.check(HealthCheckRequest::default()).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), replaced).await.expect("a second connection");
        health.check("ready", || Err(String::new()));
        while news.message().await.expect("lives").expect("a status").status != 2 {}
    }

    #[tokio::test]
    async fn large_metadata_concerns_one_call_only() {
        let port = Port::take("api", ([127, 0, 0, 1], 0).into()).expect("a port");
        let address = port.address();
        let connections = port.listen(10, &Figures::new(&Metrics::new())).expect("it listens");
        let (health, ready) = (Health::default(), Arc::new(AtomicBool::new(true)));
        let is_ready = ready.clone();
        health.check("ready", move || is_ready.load(Ordering::Relaxed).then_some(()).ok_or_else(String::new));
        let (_running, stop) = watch::channel(false);
        tokio::spawn(serve(connections, Routes::default(), health, stop.clone(), stop));
        let channel =
            everlog_raft::transport::endpoint(&address.to_string()).expect("an address").connect_lazy();
        let mut client = HealthClient::new(channel);
        // A call that waits on the same connection all the time.
        let mut news = client.watch(HealthCheckRequest::default()).await.expect("a stream").into_inner();
        assert_eq!(news.message().await.expect("lives").expect("a status").status, 1);
        for (bytes, code) in [
            (20_000, Code::Ok),
            (70_000, Code::Ok),
            (2_000_000, Code::Ok),
            (5_000_000, Code::ResourceExhausted),
        ] {
            let mut request = Request::new(HealthCheckRequest::default());
            request.metadata_mut().insert("authorization", "x".repeat(bytes).parse().expect("ASCII"));
            let answered = client.check(request).await;
            assert_eq!(answered.map_or_else(|status| status.code(), |_| Code::Ok), code, "{bytes}");
        }
        ready.store(false, Ordering::Relaxed);
        // The same status may come again before the new one.
        while news.message().await.expect("lives").expect("a status").status != 2 {}
    }
}
