//! Metrics of the public API, under Temporal's names so that its dashboards work.

use std::time::Duration;

use everlog_common::metrics::{
    Metrics,
    limited::{LimitedFamily, UNKNOWN, Value},
    sample::Sample,
    seconds_histogram,
};
use everlog_proto::{
    api::{
        enums::v1::{ResourceExhaustedCause as Cause, ResourceExhaustedScope as Scope},
        errordetails::v1::ResourceExhaustedFailure,
    },
    prost::Message as _,
};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};
use tonic::{Code, Status};

use crate::{
    proto::WORKFLOW_SERVICE,
    shared::{CallLabels, Observer},
    status::first_detail,
};

/// Error counters and the gRPC codes that each counts. The first counts server-side errors.
const ERRORS: [(&str, &[Code]); 6] = [
    ("service_errors", &[Code::Internal, Code::Unavailable, Code::Unknown, Code::DataLoss]),
    ("service_errors_invalid_argument", &[Code::InvalidArgument]),
    ("service_errors_entity_not_found", &[Code::NotFound]),
    ("service_errors_execution_already_started", &[Code::AlreadyExists]),
    ("service_errors_resource_exhausted", &[Code::ResourceExhausted]),
    ("service_errors_context_timeout", &[Code::DeadlineExceeded]),
];

/// The `action_type` of the calls that count as an `action` ([telemetry.go]).
///
/// [telemetry.go]: https://github.com/temporalio/temporal/blob/v1.32.0/common/rpc/interceptor/telemetry.go
const ACTIONS: [&str; 13] = [
    "grpc_StartWorkflowExecution",
    "grpc_SignalWorkflowExecution",
    "grpc_SignalWithStartWorkflowExecution",
    "grpc_ResetWorkflowExecution",
    "grpc_UpdateWorkflowExecution",
    "grpc_ExecuteMultiOperation",
    "grpc_QueryWorkflow",
    "grpc_RecordActivityTaskHeartbeat",
    "grpc_RecordActivityTaskHeartbeatById",
    "grpc_CreateSchedule",
    "grpc_UpdateSchedule",
    "grpc_DeleteSchedule",
    "grpc_PatchSchedule",
];

/// The methods besides polls that can wait for an event or a worker. Their latency says little
/// about the server.
const WAITING: [&str; 5] = [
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
    errors: [(LimitedFamily<Counter>, &'static [Code]); ERRORS.len()],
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
    /// Returns the request counter of a step for which Temporal would call one of its internal
    /// services.
    pub fn inner_requests(&self, service: &'static str, operation: &'static str) -> Counter {
        let labels =
            [("service_name", Value::Fixed(service)), ("operation", Value::Fixed(operation))];
        self.requests.with(UNKNOWN, &labels, Counter::clone)
    }

    pub fn count_action(
        &self,
        namespace: &str,
        operation: &'static str,
        action_type: &'static str,
    ) {
        let [service, operation, named] = labels(operation);
        let labels = [service, operation, named, ("action_type", Value::Fixed(action_type))];
        self.actions.with(namespace, &labels, Counter::inc);
    }

    /// The node's sample of the current interval.
    pub fn sample(&self) -> MutexGuard<'_, Sample> {
        self.sample.lock()
    }

    fn add_to_sample(&self, operation: &'static str, took: Duration, error: Option<Code>) {
        let may_wait = operation.starts_with("Poll") || WAITING.contains(&operation);

        let mut sample = self.sample();
        sample.requests += 1;
        match error {
            None => sample.tasks_failed += u64::from(TASK_FAILURES.contains(&operation)),
            Some(Code::ResourceExhausted) => sample.requests_throttled += 1,
            Some(code) => sample.request_errors += u64::from(ERRORS[0].1.contains(&code)),
        }

        if !may_wait {
            sample.latencies.observe(took);
        }
    }

    pub fn new(metrics: &Metrics) -> ApiMetrics {
        ApiMetrics {
            requests: metrics.add(
                "service_requests",
                "Calls of the public API",
                LimitedFamily::default(),
            ),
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
                "Errors by their type",
                LimitedFamily::default(),
            ),
            sample: Mutex::default(),
            errors: ERRORS.map(|(name, codes)| {
                let help = format!("Calls that failed with one of the codes {codes:?}");
                (metrics.add(name, &help, LimitedFamily::default()), codes)
            }),
        }
    }
}

impl Observer for ApiMetrics {
    fn began(&self, call: CallLabels<'_>) {
        self.requests.with(
            call.namespace.unwrap_or(UNKNOWN),
            &labels(call.operation),
            Counter::inc,
        );
    }

    fn ended(&self, call: CallLabels<'_>, took: Duration, error: Option<&Status>) {
        let namespace = call.namespace.unwrap_or(UNKNOWN);
        let labels = labels(call.operation);

        if error.is_none()
            && let Some(action_type) =
                ACTIONS.iter().find(|it| it.strip_prefix("grpc_") == Some(call.operation))
        {
            self.count_action(namespace, call.operation, action_type);
        }

        // The console's own calls must not appear in its charts.
        if call.path.trim_start_matches('/').starts_with(WORKFLOW_SERVICE) {
            self.add_to_sample(call.operation, took, error.map(Status::code));
        }
        self.latency.with(namespace, &labels, |it| it.observe(took.as_secs_f64()));

        let Some(status) = error else { return };
        let [service, operation, named] = labels;
        let error_type = error_type(status);
        self.errors_by_type.with(
            namespace,
            &[service, operation, named, ("error_type", Value::Fixed(error_type))],
            Counter::inc,
        );

        let Some((errors, _)) =
            self.errors.iter().find(|(_, codes)| codes.contains(&status.code()))
        else {
            return;
        };
        if status.code() == Code::ResourceExhausted {
            let [cause, scope] = exhaustion(status);
            errors.with(namespace, &[service, operation, named, cause, scope], Counter::inc);
        } else {
            errors.with(namespace, &labels, Counter::inc);
        }
    }
}

/// The name of the Go type that Temporal has for an error.
fn error_type(status: &Status) -> &'static str {
    const BY_DETAIL: [&str; 11] = [
        "serviceerror_ActivityExecutionAlreadyStarted",
        "serviceerror_ClientVersionNotSupported",
        "serviceerror_MultiOperationExecution",
        "serviceerror_NamespaceAlreadyExists",
        "serviceerror_NamespaceInvalidState",
        "serviceerror_NamespaceNotFound",
        "serviceerror_NexusOperationExecutionAlreadyStarted",
        "serviceerror_QueryFailed",
        "serviceerror_ServerVersionNotSupported",
        "serviceerror_WorkflowExecutionAlreadyStarted",
        "serviceerror_WorkflowNotReady",
    ];

    let detail = first_detail(status).map(|(type_url, _)| type_url).unwrap_or_default();
    let name = detail.rsplit('.').next().and_then(|name| name.strip_suffix("Failure"));
    let by_detail = BY_DETAIL.into_iter().find(|it| it.strip_prefix("serviceerror_") == name);
    by_detail.unwrap_or(match status.code() {
        Code::Cancelled => "serviceerror_Canceled",
        Code::InvalidArgument => "serviceerror_InvalidArgument",
        Code::DeadlineExceeded => "serviceerror_DeadlineExceeded",
        Code::NotFound => "serviceerror_NotFound",
        Code::AlreadyExists => "serviceerror_AlreadyExists",
        Code::PermissionDenied | Code::Unauthenticated => "serviceerror_PermissionDenied",
        Code::ResourceExhausted => "serviceerror_ResourceExhausted",
        Code::FailedPrecondition => "serviceerror_FailedPrecondition",
        Code::Aborted => "serviceerror_Aborted",
        Code::Unimplemented => "serviceerror_Unimplemented",
        Code::Unavailable => "serviceerror_Unavailable",
        Code::DataLoss => "serviceerror_DataLoss",
        Code::Ok | Code::Unknown | Code::OutOfRange | Code::Internal => "serviceerror_Internal",
    })
}

/// The labels for the cause and the scope of a RESOURCE_EXHAUSTED.
fn exhaustion(status: &Status) -> [(&'static str, Value<'static>); 2] {
    let failure = first_detail(status)
        .and_then(|(_, bytes)| ResourceExhaustedFailure::decode(&bytes[..]).ok());
    let failure = failure.unwrap_or_default();
    let cause = match failure.cause() {
        Cause::RpsLimit => "RpsLimit",
        Cause::ConcurrentLimit => "ConcurrentLimit",
        Cause::SystemOverloaded => "SystemOverloaded",
        Cause::BusyWorkflow => "BusyWorkflow",
        Cause::PersistenceStorageLimit => "PersistenceStorageLimit",
        Cause::WorkerDeploymentLimits => "WorkerDeploymentLimits",
        _ => "Unspecified",
    };
    let scope = match failure.scope() {
        Scope::Namespace => "Namespace",
        Scope::System => "System",
        Scope::Unspecified => "Unspecified",
    };
    [
        ("resource_exhausted_cause", Value::Fixed(cause)),
        ("resource_exhausted_scope", Value::Fixed(scope)),
    ]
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
        api.ended(
            call("PollWorkflowExecutionHistory"),
            Duration::from_secs(20),
            Some(&Status::unavailable("")),
        );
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
        api.ended(
            call("StartWorkflowExecution"),
            Duration::from_millis(3),
            Some(&Status::not_found("")),
        );
        let text = metrics.text();
        let labels =
            r#"{service_name="frontend",operation="StartWorkflowExecution",namespace="my_ns"}"#;
        for name in ["service_requests", "service_latency_count", "service_errors_entity_not_found"]
        {
            assert!(text.contains(&format!("\n{name}{labels} 1\n")), "{name} is not in\n{text}");
        }
        assert!(
            text.contains("# TYPE service_requests counter") && !text.contains("service_errors{"),
            "{text}"
        );
    }
}
