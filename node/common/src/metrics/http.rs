//! `/metrics`, `/livez`, `/readyz` and `/clusterz` on their own port.
//!
//! Alive means that the process answers; it does not ask for a quorum, or a minority that was cut off
//! would be killed for no fault of its own. Ready means that no other node would serve callers better.
//! Faults of the cluster, which no load balancer could route around, fail the checks of `/clusterz` instead.

use std::sync::{Arc, Mutex, PoisonError};

use axum::{
    Router,
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::IntoResponse,
    routing::get,
};

use prometheus_client::metrics::{family::Family, gauge::Gauge};

use super::Metrics;

/// A list of named checks. A node has one for its readiness, and one for the health of the cluster.
#[derive(Clone, Default)]
pub struct Health {
    checks: Arc<Mutex<Vec<(&'static str, Check)>>>,
}

type Check = Box<dyn Fn() -> Result<(), String> + Send + Sync>;

impl Health {
    /// Adds a check. It must not block.
    pub fn check(&self, name: &'static str, check: impl Fn() -> Result<(), String> + Send + Sync + 'static) {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner).push((name, Box::new(check)));
    }

    /// Reports the checks as figures.
    pub fn report(&self, metrics: &Metrics, name: &str, help: &str) {
        let failing = metrics.add(name, help, Family::<_, Gauge>::default());
        // Checks know parts of the node that know the figures.
        let checks = Arc::downgrade(&self.checks);
        metrics.on_scrape(move || {
            let Some(checks) = checks.upgrade() else { return };
            for (name, check) in checks.lock().unwrap_or_else(PoisonError::into_inner).iter() {
                failing.get_or_create(&[("check", *name)]).set(i64::from(check().is_err()));
            }
        });
    }

    /// The checks that fail, each with its reason.
    pub fn failures(&self) -> Vec<(&'static str, String)> {
        let checks = self.checks.lock().unwrap_or_else(PoisonError::into_inner);
        checks.iter().filter_map(|(name, check)| Some((*name, check().err()?))).collect()
    }

    /// Whether all checks pass, and a line for each.
    pub fn ready(&self) -> (bool, String) {
        let mut all = true;
        let mut lines = String::new();
        for (name, check) in self.checks.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            match check() {
                Ok(()) => lines.push_str(&format!("[+]{name} ok\n")),
                Err(why) => {
                    all = false;
                    lines.push_str(&format!("[-]{name} failed: {why}\n"));
                }
            }
        }
        (all, lines)
    }
}

pub fn routes(metrics: Metrics, readiness: Health, cluster: Health) -> Router {
    Router::new()
        .route("/metrics", get(read_metrics).with_state(metrics))
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(read_checks).with_state((readiness, "ready")))
        .route("/clusterz", get(read_checks).with_state((cluster, "healthy")))
}

async fn read_metrics(State(metrics): State<Metrics>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], metrics.text())
}

async fn read_checks(
    State((health, good)): State<(Health, &'static str)>,
    RawQuery(query): RawQuery,
) -> impl IntoResponse {
    let verbose =
        query.is_some_and(|query| query.split('&').any(|part| part.split('=').next() == Some("verbose")));
    match health.ready() {
        (true, lines) if verbose => (StatusCode::OK, format!("{lines}{good}\n")),
        (true, _) => (StatusCode::OK, format!("{good}\n")),
        // Who is told no wants to know why, asked or not.
        (false, lines) => (StatusCode::SERVICE_UNAVAILABLE, format!("{lines}not {good}\n")),
    }
}
