//! The endpoints `/metrics`, `/livez`, `/readyz` and `/clusterz`.
//!
//! Liveness means only that the process answers. It needs no quorum, or a partitioned minority
//! would be restarted for no reason. Readiness means that no other node would serve callers better.
//! Faults of the whole cluster, which a load balancer cannot route around, fail `/clusterz`
//! instead.
//!
//! Health checks need no credential. The metrics and the reasons of failed cluster checks may,
//! because they name namespaces, task queues and workflows.

use std::sync::Arc;

use axum::{
    Router,
    extract::{RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use parking_lot::Mutex;

use prometheus_client::metrics::{family::Family, gauge::Gauge};

use super::Metrics;
use crate::config::MetricsAccess;

/// A registry of named checks. A node has one for its readiness, and one for the health of the
/// cluster.
#[derive(Clone, Default)]
pub struct HealthChecks {
    checks: Arc<Mutex<Vec<(&'static str, Check)>>>,
}

type Check = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

impl HealthChecks {
    /// Adds a check. It must not block.
    pub fn check<E: std::fmt::Display>(
        &self,
        name: &'static str,
        check: impl Fn() -> Result<(), E> + Send + Sync + 'static,
    ) {
        let check = move || check().map_err(|error| error.to_string());
        self.checks.lock().push((name, Box::new(check)));
    }

    /// Registers a gauge that is 1 for each failing check.
    pub fn report(&self, metrics: &Metrics, name: &str, help: &str) {
        let failing = metrics.add(name, help, Family::<_, Gauge>::default());
        // Weak, because checks reference components that reference the metrics.
        let checks = Arc::downgrade(&self.checks);
        metrics.on_scrape(move || {
            let Some(checks) = checks.upgrade() else { return };
            for (name, check) in checks.lock().iter() {
                failing.get_or_create(&[("check", *name)]).set(i64::from(check().is_err()));
            }
        });
    }

    /// Returns the failing checks with their reasons.
    pub fn failures(&self) -> Vec<(&'static str, String)> {
        let checks = self.checks.lock();
        checks.iter().filter_map(|(name, check)| Some((*name, check().err()?))).collect()
    }

    /// Returns whether all checks pass, and a report with a line for each.
    pub fn ready(&self) -> (bool, String) {
        self.run(true)
    }

    fn run(&self, has_reasons: bool) -> (bool, String) {
        let mut all = true;
        let mut lines = String::new();
        for (name, check) in self.checks.lock().iter() {
            match check() {
                Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
                Err(why) => {
                    all = false;
                    let why = if has_reasons { &why } else { "see `everlog cluster status`" };
                    lines.push_str(&format!("[-]{name} failed: {why}\n"));
                }
            }
        }
        (all, lines)
    }
}

pub fn routes(
    metrics: Metrics,
    readiness: HealthChecks,
    cluster: HealthChecks,
    access: MetricsAccess,
) -> Router {
    let open = MetricsAccess::Everybody;
    Router::new()
        .route("/metrics", get(read_metrics).with_state((metrics, access.clone())))
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(read_checks).with_state((readiness, "ready", open)))
        .route("/clusterz", get(read_checks).with_state((cluster, "healthy", access)))
}

fn is_allowed(access: &MetricsAccess, headers: &HeaderMap) -> bool {
    let token = match access {
        MetricsAccess::Everybody => return true,
        MetricsAccess::Nobody => return false,
        MetricsAccess::Bearer(token) => token,
    };
    let given = headers.get(header::AUTHORIZATION).and_then(|it| it.to_str().ok()?.split_once(' '));
    given.is_some_and(|(scheme, given)| {
        // In constant time, so that the delay reveals no prefix of the token.
        let difference = given.bytes().zip(token.bytes()).fold(0, |all, (a, b)| all | (a ^ b));
        scheme.eq_ignore_ascii_case("bearer") && given.len() == token.len() && difference == 0
    })
}

async fn read_metrics(
    State((metrics, access)): State<(Metrics, MetricsAccess)>,
    headers: HeaderMap,
) -> Response {
    if !is_allowed(&access, &headers) {
        let why = "the metrics need the bearer token of `metrics.token_file`\n";
        return (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], why)
            .into_response();
    }
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], metrics.text())
        .into_response()
}

async fn read_checks(
    State((health, good, access)): State<(HealthChecks, &'static str, MetricsAccess)>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> impl IntoResponse {
    let verbose = query.is_some_and(|query| {
        query.split('&').any(|part| part.split('=').next() == Some("verbose"))
    });
    match health.run(is_allowed(&access, &headers)) {
        (true, lines) if verbose => (StatusCode::OK, format!("{lines}{good}\n")),
        (true, _) => (StatusCode::OK, format!("{good}\n")),
        // A failure always includes the details.
        (false, lines) => (StatusCode::SERVICE_UNAVAILABLE, format!("{lines}not {good}\n")),
    }
}
