//! The HTTP/1 servers: the JSON API, the Web UI, and metrics.
//!
//! As on the gRPC port, every request gets a response, even during shutdown or after a panic in its
//! handler.

mod browser;

use std::{panic::AssertUnwindSafe, time::Duration};

use axum::{
    body::Body,
    extract::{Request, State},
    middleware::{self, Next},
    response::{IntoResponse, Response},
};
use everlog_common::wait_until_set;
use everlog_runtime::{
    lifecycle::ports::HttpPort,
    net::calls::{self, Charged},
};
use futures::FutureExt as _;
use http::{StatusCode, header};
use hyper_util::{
    rt::{TokioExecutor, TokioTimer},
    server::conn::auto::Builder,
};
use tokio::sync::watch;
use tower::Service as _;

use self::browser::Protection;

/// Grace period on shutdown. A request that is still waiting then fails, so that the client retries
/// elsewhere.
const CALL_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Idle timeout of a connection. Load balancers use one minute, and should be the first to close.
const IDLE_MAX: Duration = Duration::from_secs(75);
/// The same limit as in Temporal: 1 MiB of headers, plus some slack.
const HEADER_BYTES_MAX: usize = (1 << 20) + 4_096;

/// The state of the middleware.
#[derive(Clone, Debug)]
struct Guard {
    stopping: watch::Receiver<bool>,
}

/// Serves a port until it is closed.
pub(crate) async fn serve(port: HttpPort) {
    let HttpPort { connections, routes, is_local, requires_tls, stopping, stop } = port;
    let mut routes = Protection { is_local, requires_tls }.apply(routes);
    if let Some(stopping) = stopping {
        routes = routes.layer(middleware::from_fn_with_state(Guard { stopping }, guard_request));
    }

    let mut http = Builder::new(TokioExecutor::new()).http1_only();
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_MAX)
        .max_buf_size(HEADER_BYTES_MAX);
    let handler = move |request: http::Request<_>| {
        let mut routes = routes.clone();
        calls::serve(request.map(Body::new), unavailable, move |request| routes.call(request))
    };
    connections.serve(http, handler, full, stop).await;
}

fn full() -> Response<Charged<Body>> {
    unavailable("this node is at its connection limit, try another one").map(Charged::free)
}

fn unavailable(why: &str) -> Response {
    rejected(StatusCode::SERVICE_UNAVAILABLE, 14, why)
}

async fn guard_request(State(guard): State<Guard>, request: Request, next: Next) -> Response {
    let mut stopping = guard.stopping;
    let grace_expired = async {
        wait_until_set(&mut stopping).await;
        tokio::time::sleep(CALL_GRACE_PERIOD).await;
    };
    tokio::select! {
        response = AssertUnwindSafe(next.run(request)).catch_unwind() => response.unwrap_or_else(|_| {
            rejected(StatusCode::INTERNAL_SERVER_ERROR, 13, "internal error: the request handler panicked")
        }),
        () = grace_expired => rejected(StatusCode::SERVICE_UNAVAILABLE, 14, "this node is stopping, try another one"),
    }
}

/// An error response in the API's JSON format.
fn rejected(status: StatusCode, code: u32, why: &str) -> Response {
    let json = format!(r#"{{"code":{code},"message":"{why}"}}"#);
    (status, [(header::CONTENT_TYPE, "application/json")], Body::from(json)).into_response()
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use http_body_util::BodyExt as _;

    use super::*;

    async fn send(router: Router, stopping: watch::Receiver<bool>) -> (StatusCode, String) {
        let guard = Guard { stopping };
        let mut router = router.layer(middleware::from_fn_with_state(guard, guard_request));
        let response = router.call(Request::new(Body::empty())).await.expect("a response");
        let status = response.status();
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        (status, String::from_utf8_lossy(&body).into_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_fails_on_shutdown() {
        let (_stop, stopping) = watch::channel(true);
        let never = Router::new().fallback(std::future::pending::<()>);
        let (status, body) = send(never, stopping).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(body, r#"{"code":14,"message":"this node is stopping, try another one"}"#);
    }

    #[tokio::test]
    async fn a_panic_becomes_an_error_response() {
        let (_stop, stopping) = watch::channel(false);
        async fn panics() -> StatusCode {
            panic!("expected by the test")
        }
        let panics = Router::new().fallback(panics);
        let (status, _) = send(panics, stopping).await;
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR);
    }
}
