//! Metrics of the public API, under Temporal's names so that its dashboards work.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use everlog_common::metrics::{
    Metrics,
    limited::{LimitedFamily, UNKNOWN, Value},
    sample::Sample,
    seconds_histogram,
};
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};

use crate::{
    proto::WORKFLOW_SERVICE,
    shared::{CallLabels, Observer},
};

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

/// The methods besides polls that can wait for an event or a worker. Their latency says little about the server.
const WAITING: [&str; 6] = [
    "GetWorkflowExecutionHistory",
    "QueryWorkflow",
    "UpdateWorkflowExecution",
    "ExecuteMultiOperation",
    "DescribeActivityExecution",
    "DescribeNexusOperationExecution",
];
const TASK_FAILURES: [&str; 3] =
    ["RespondWorkflowTaskFailed", "RespondActivityTaskFailed", "RespondActivityTaskFailedById"];

/// Counts and times the calls that clients make to one node.
pub struct ApiMetrics {
    requests: LimitedFamily<Counter>,
    latency: LimitedFamily<Histogram>,
    actions: LimitedFamily<Counter>,
    errors_by_type: LimitedFamily<Counter>,
    errors: [(LimitedFamily<Counter>, &'static [&'static str]); ERRORS.len()],
    sample: Mutex<Sample>,
}

fn labels(operation: &'static str) -> [(&'static str, Value<'static>); 3] {
    [
        ("service_name", Value::Fixed("frontend")),
        ("operation", Value::Fixed(operation)),
        ("namespace", Value::Namespace),
    ]
}

impl ApiMetrics {
    /// Returns the request counter of a step for which Temporal would call one of its internal services.
    pub fn inner_requests(&self, service: &'static str, operation: &'static str) -> Counter {
        let labels = [("service_name", Value::Fixed(service)), ("operation", Value::Fixed(operation))];
        self.requests.with(UNKNOWN, &labels, Counter::clone)
    }

    pub fn count_actions(&self, namespace: &str, operation: &'static str, count: u64) {
        self.actions.with(namespace, &labels(operation), |it| it.inc_by(count));
    }

    /// The node's sample of the current interval.
    pub fn sample(&self) -> MutexGuard<'_, Sample> {
        self.sample.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_to_sample(&self, operation: &'static str, took: Duration, error: Option<&'static str>) {
        let may_wait = operation.starts_with("Poll") || WAITING.contains(&operation);

        let mut sample = self.sample();
        sample.requests += 1;
        match error {
            None => sample.tasks_failed += u64::from(TASK_FAILURES.contains(&operation)),
            Some("resource_exhausted") => sample.requests_throttled += 1,
            Some(code) => sample.request_errors += u64::from(ERRORS[0].1.contains(&code)),
        }

        if !may_wait {
            sample.latencies.observe(took);
        }
    }

    pub fn new(metrics: &Metrics) -> ApiMetrics {
        ApiMetrics {
            requests: metrics.add("service_requests", "Calls of the public API", LimitedFamily::default()),
            latency: metrics.add(
                "service_latency",
                "Latency of public API calls in seconds, including long polls",
                LimitedFamily::new(seconds_histogram),
            ),
            actions: metrics.add(
                "action",
                "Calls and commands that Temporal counts as actions",
                LimitedFamily::default(),
            ),
            errors_by_type: metrics.add(
                "service_error_with_type",
                "Errors by gRPC code",
                LimitedFamily::default(),
            ),
            sample: Mutex::default(),
            errors: ERRORS.map(|(name, codes)| {
                let help = format!("Calls that failed with {}", codes.join(", "));
                (metrics.add(name, &help, LimitedFamily::default()), codes)
            }),
        }
    }
}

impl Observer for ApiMetrics {
    fn began(&self, call: CallLabels<'_>) {
        self.requests.with(call.namespace.unwrap_or(UNKNOWN), &labels(call.operation), Counter::inc);
    }

    fn ended(&self, call: CallLabels<'_>, took: Duration, error: Option<&'static str>) {
        let namespace = call.namespace.unwrap_or(UNKNOWN);
        let labels = labels(call.operation);

        if error.is_none() && ACTIONS.contains(&call.operation) {
            self.count_actions(namespace, call.operation, 1);
        }

        // The console's own calls must not appear in its charts.
        if call.path.trim_start_matches('/').starts_with(WORKFLOW_SERVICE) {
            self.add_to_sample(call.operation, took, error);
        }
        self.latency.with(namespace, &labels, |it| it.observe(took.as_secs_f64()));

        let Some(code) = error else { return };
        let with_type = [labels[0], labels[1], labels[2], ("error_type", Value::Fixed(code))];
        self.errors_by_type.with(namespace, &with_type, Counter::inc);
        if let Some((errors, _)) = self.errors.iter().find(|(_, codes)| codes.contains(&code)) {
            errors.with(namespace, &labels, Counter::inc);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(operation: &'static str) -> CallLabels<'static> {
        CallLabels {
            path: format!("/{WORKFLOW_SERVICE}/{operation}").leak(),
            operation,
            namespace: Some("my-ns"),
        }
    }

    #[test]
    fn sampled_latencies_exclude_long_polls() {
        let api = ApiMetrics::new(&Metrics::new());
        api.ended(call("PollActivityTaskQueue"), Duration::from_secs(60), None);
        api.ended(call("GetWorkflowExecutionHistory"), Duration::from_secs(20), Some("unavailable"));
        api.ended(call("RespondActivityTaskFailed"), Duration::from_millis(3), None);
        let sample = api.sample();
        assert_eq!((sample.requests, sample.request_errors, sample.tasks_failed), (3, 1, 1));
        assert!(sample.latencies.percentile(100).unwrap() < 0.004);
    }

    #[test]
    fn calls_are_counted_and_timed() {
        let metrics = Metrics::new();
        let api = ApiMetrics::new(&metrics);
        api.began(call("StartWorkflowExecution"));
        api.ended(call("StartWorkflowExecution"), Duration::from_millis(3), Some("not_found"));
        let text = metrics.text();
        let labels = r#"{service_name="frontend",operation="StartWorkflowExecution",namespace="my_ns"}"#;
        for name in ["service_requests", "service_latency_count", "service_errors_entity_not_found"] {
            assert!(text.contains(&format!("\n{name}{labels} 1\n")), "{name} is not in\n{text}");
        }
        assert!(
            text.contains("# TYPE service_requests counter") && !text.contains("service_errors{"),
            "{text}"
        );
    }
}
