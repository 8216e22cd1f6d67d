//! Metrics of the public API, under Temporal's names so that its dashboards work.

use std::time::Duration;

use everlog_common::metrics::{Durations, Metrics, durations};
use prometheus_client::metrics::{counter::Counter, family::Family};

use crate::shared::Observer;

type Labels<const N: usize> = [(&'static str, &'static str); N];

const SERVICE: (&str, &str) = ("service_name", "frontend");

/// Error counters and the gRPC codes that each counts. The first counts server-side errors.
const ERRORS: [(&str, &[&str]); 6] = [
    ("service_errors", &["internal", "unavailable", "unknown", "data_loss"]),
    ("service_errors_invalid_argument", &["invalid_argument"]),
    ("service_errors_entity_not_found", &["not_found"]),
    ("service_errors_execution_already_started", &["already_exists"]),
    ("service_errors_resource_exhausted", &["resource_exhausted"]),
    ("service_errors_context_timeout", &["deadline_exceeded"]),
];

/// The calls that count as an `action` (common/rpc/interceptor/telemetry.go).
const ACTIONS: [&str; 13] = [
    "StartWorkflowExecution",
    "SignalWorkflowExecution",
    "SignalWithStartWorkflowExecution",
    "ResetWorkflowExecution",
    "UpdateWorkflowExecution",
    "ExecuteMultiOperation",
    "QueryWorkflow",
    "RecordActivityTaskHeartbeat",
    "RecordActivityTaskHeartbeatById",
    "CreateSchedule",
    "UpdateSchedule",
    "DeleteSchedule",
    "PatchSchedule",
];

/// Counts and times the calls that clients make to one node. Labels are methods and codes, never user input.
pub struct ApiMetrics {
    requests: Family<Labels<2>, Counter>,
    latency: Durations<Labels<2>>,
    actions: Family<Labels<2>, Counter>,
    errors_by_type: Family<Labels<3>, Counter>,
    errors: [(Family<Labels<2>, Counter>, &'static [&'static str]); ERRORS.len()],
}

impl ApiMetrics {
    /// Returns the request counter of a step for which Temporal would call one of its internal services.
    pub fn inner_requests(&self, service: &'static str, operation: &'static str) -> Counter {
        self.requests.get_or_create_owned(&[("service_name", service), ("operation", operation)])
    }

    pub fn actions(&self, operation: &'static str) -> Counter {
        self.actions.get_or_create_owned(&[SERVICE, ("operation", operation)])
    }

    pub fn new(metrics: &Metrics) -> ApiMetrics {
        ApiMetrics {
            requests: metrics.add("service_requests", "Calls of the public API", Family::default()),
            latency: metrics.add(
                "service_latency",
                "Latency of public API calls in seconds, including long polls",
                durations(),
            ),
            actions: metrics.add(
                "action",
                "Calls and commands that Temporal counts as actions",
                Family::default(),
            ),
            errors_by_type: metrics.add("service_error_with_type", "Errors by gRPC code", Family::default()),
            errors: ERRORS.map(|(name, codes)| {
                (
                    metrics.add(
                        name,
                        &format!("Calls that failed with {}", codes.join(", ")),
                        Family::default(),
                    ),
                    codes,
                )
            }),
        }
    }
}

impl Observer for ApiMetrics {
    fn began(&self, operation: &'static str) {
        self.requests.get_or_create(&[SERVICE, ("operation", operation)]).inc();
    }

    fn ended(&self, operation: &'static str, took: Duration, error: Option<&'static str>) {
        if error.is_none() && ACTIONS.contains(&operation) {
            self.actions(operation).inc();
        }
        let operation = ("operation", operation);
        self.latency.get_or_create(&[SERVICE, operation]).observe(took.as_secs_f64());
        let Some(code) = error else { return };
        self.errors_by_type.get_or_create(&[SERVICE, operation, ("error_type", code)]).inc();
        if let Some((errors, _)) = self.errors.iter().find(|(_, codes)| codes.contains(&code)) {
            errors.get_or_create(&[SERVICE, operation]).inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_counted_and_timed() {
        let metrics = Metrics::new();
        let api = ApiMetrics::new(&metrics);
        api.began("StartWorkflowExecution");
        api.ended("StartWorkflowExecution", Duration::from_millis(3), Some("not_found"));
        let text = metrics.text();
        let labels = r#"{service_name="frontend",operation="StartWorkflowExecution"}"#;
        for name in ["service_requests", "service_latency_count", "service_errors_entity_not_found"] {
            assert!(text.contains(&format!("\n{name}{labels} 1\n")), "{name} is not in\n{text}");
        }
        assert!(
            text.contains("# TYPE service_requests counter") && !text.contains("service_errors{"),
            "{text}"
        );
    }
}
