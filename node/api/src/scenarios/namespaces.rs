//! Namespace management, advertised capabilities, list requests, and start validation.

use everlog_engine::workflow::{
    reply::{Reply, Started},
    request::Request,
};
use everlog_proto::api::{
    common::v1::{Payload, Payloads},
    enums::v1::{
        NamespaceState, WorkflowExecutionStatus, WorkflowIdConflictPolicy, WorkflowIdReusePolicy,
    },
    filter::v1::WorkflowExecutionFilter,
    namespace::v1::{NamespaceConfig, UpdateNamespaceInfo},
    workflowservice::v1::*,
};

use super::admission::start;
use crate::{
    checks::dynamic_config::DynamicConfig,
    testing::{Fake, NAMESPACE},
};

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

#[tokio::test]
async fn a_namespace_is_registered_once() {
    let server = Fake::default().serve();
    let register = async |name: &str, retention: Option<prost_types::Duration>| {
        let request = RegisterNamespaceRequest {
            namespace: name.into(),
            workflow_execution_retention_period: retention,
            ..Default::default()
        };
        server.rejection("RegisterNamespace", &request).await
    };
    let invalid = "A valid retention period is not set on request.";
    assert_eq!(register("", seconds(3600)).await, "Namespace not set on request.");
    assert_eq!(register(&"n".repeat(1001), seconds(3600)).await, "Namespace length exceeds limit.");
    for retention in [None, seconds(0), seconds(-1), seconds(3599)] {
        assert_eq!(register("new", retention).await, invalid);
    }
    assert_eq!(register("new", seconds(3600)).await, "");
    assert_eq!(register("new", seconds(3600)).await, "Namespace \"new\" already exists");

    let describe = DescribeNamespaceRequest { namespace: "new".into(), ..Default::default() };
    let described: DescribeNamespaceResponse =
        server.call("DescribeNamespace", &describe).await.unwrap();
    let info = described.namespace_info.unwrap();
    assert_eq!(info.limits.unwrap().blob_size_limit_error, 2 << 20);
    // Implemented features are advertised.
    let capabilities = info.capabilities.unwrap();
    assert!(capabilities.eager_workflow_start && capabilities.worker_heartbeats);
    assert!(capabilities.poller_autoscaling && capabilities.worker_poll_complete_on_shutdown);
    assert!(info.supports_schedules);
    let by_id = DescribeNamespaceRequest { id: info.id, ..Default::default() };
    let server = server.with("client-name", "temporal-python").with("client-version", "1.26.0");
    let described: DescribeNamespaceResponse =
        server.call("DescribeNamespace", &by_id).await.unwrap();
    assert!(
        !described.namespace_info.unwrap().capabilities.unwrap().worker_poll_complete_on_shutdown
    );
}

#[tokio::test]
async fn a_disabled_feature_is_rejected_and_not_advertised() {
    let off = [
        "activity.enableStandalone",
        "frontend.enableSchedules",
        "frontend.enableBatcher",
        "frontend.enableUpdateWorkflowExecution",
        "system.enableDeploymentVersions",
        "frontend.WorkerHeartbeatsEnabled",
    ];
    let server =
        Fake::default().serve_with(DynamicConfig::read(off.map(|key| (key, "false"))).unwrap().0);
    // All these requests have the namespace in their first field.
    let request = DescribeNamespaceRequest { namespace: NAMESPACE.into(), ..Default::default() };
    for (method, rejection) in [
        (
            "CountActivityExecutions",
            "Standalone activity is disabled (Everlog: enable it with `everlog config set activity.enableStandalone true`)",
        ),
        ("ListSchedules", "Schedules are disabled on this namespace."),
        ("ListBatchOperations", "Batch operation feature are disabled on this namespace."),
        ("ListWorkerDeployments", "Worker Deployment Versions are disabled on this namespace."),
        (
            "UpdateWorkflowExecution",
            "UpdateWorkflowExecution operation is disabled on this namespace.",
        ),
        ("UpdateWorkflowExecutionOptions", "WorkflowId is not set on request."),
    ] {
        assert_eq!(server.rejection(method, &request).await, rejection, "{method}");
    }
    let described: DescribeNamespaceResponse =
        server.call("DescribeNamespace", &request).await.unwrap();
    let info = described.namespace_info.unwrap();
    let can = info.capabilities.unwrap();
    assert!(
        !(info.supports_schedules
            || can.standalone_activities
            || can.sync_update
            || can.worker_heartbeats)
    );
}

#[tokio::test]
async fn a_namespace_update_changes_only_the_given_fields() {
    let server = Fake::default().serve();
    let update = async |info: UpdateNamespaceInfo, retention: Option<prost_types::Duration>| {
        let config =
            NamespaceConfig { workflow_execution_retention_ttl: retention, ..Default::default() };
        let request = UpdateNamespaceRequest {
            namespace: NAMESPACE.into(),
            update_info: Some(info),
            config: Some(config),
            ..Default::default()
        };
        server.call::<UpdateNamespaceResponse>("UpdateNamespace", &request).await
    };
    let info = UpdateNamespaceInfo {
        description: "d".into(),
        data: [("k".to_owned(), "v".to_owned())].into(),
        ..Default::default()
    };
    let updated = update(info, seconds(7200)).await.unwrap();
    assert_eq!(updated.namespace_info.unwrap().description, "d");
    let updated = update(UpdateNamespaceInfo::default(), None).await.unwrap();
    assert_eq!(updated.config.unwrap().workflow_execution_retention_ttl, seconds(7200));
    let info = updated.namespace_info.unwrap();
    assert_eq!((info.description.as_str(), info.data["k"].as_str()), ("d", "v"));

    let state =
        |state: NamespaceState| UpdateNamespaceInfo { state: state as i32, ..Default::default() };
    assert!(update(state(NamespaceState::Deleted), None).await.is_ok());
    let rejected = update(state(NamespaceState::Registered), None).await.unwrap_err();
    assert_eq!(rejected.message, "Invalid namespace state update.");
}

#[tokio::test]
async fn namespaces_are_listed_in_pages() {
    let server = Fake::default().serve();
    let mut names = Vec::new();
    let mut next_page_token = Vec::new();
    loop {
        let request = ListNamespacesRequest { page_size: 1, next_page_token, ..Default::default() };
        let page: ListNamespacesResponse = server.call("ListNamespaces", &request).await.unwrap();
        // A full page has a token, so the last page is empty.
        assert_eq!(page.namespaces.is_empty(), page.next_page_token.is_empty());
        names.extend(
            page.namespaces.into_iter().map(|namespace| namespace.namespace_info.unwrap().name),
        );
        next_page_token = page.next_page_token;
        if next_page_token.is_empty() {
            break;
        }
    }
    assert_eq!(names, ["default", "other", "temporal-system"]);
}

#[tokio::test]
async fn legacy_lists_are_rewritten_as_queries() {
    let server = Fake::default().serve();
    let open = ListOpenWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        maximum_page_size: 5,
        filters: Some(list_open_workflow_executions_request::Filters::ExecutionFilter(
            WorkflowExecutionFilter { workflow_id: "it's".into(), run_id: String::new() },
        )),
        ..Default::default()
    };
    assert_eq!(server.rejection("ListOpenWorkflowExecutions", &open).await, "");
    let list = ListWorkflowExecutionsRequest {
        namespace: NAMESPACE.into(),
        page_size: 5000,
        ..Default::default()
    };
    assert_eq!(server.rejection("ListWorkflowExecutions", &list).await, "");
    assert_eq!(
        *server.fake.queries.lock(),
        ["ExecutionStatus = 'Running' AND WorkflowId = 'it''s' | 5", " | 1000"]
    );
}

#[tokio::test]
async fn a_start_gets_its_defaults_before_it_reaches_the_shard() {
    let replies = |_: &Request| {
        Ok(Reply::Started(Started {
            run_id: "run".into(),
            first_run_id: "first".into(),
            started: true,
            status: WorkflowExecutionStatus::Running,
            attached_request_id: None,
            eager_task: None,
        }))
    };
    let server = Fake { replies: Box::new(replies), ..Fake::default() }.serve();
    let response: StartWorkflowExecutionResponse =
        server.call("StartWorkflowExecution", &start()).await.unwrap();
    assert_eq!(
        (response.run_id.as_str(), response.first_execution_run_id.as_str()),
        ("run", "first")
    );
    assert!(response.started && response.link.is_some());
    let requests = server.fake.requests.lock();
    let [Request::Start(request)] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(request.workflow_id_reuse_policy(), WorkflowIdReusePolicy::AllowDuplicate);
    assert_eq!(request.workflow_id_conflict_policy(), WorkflowIdConflictPolicy::Fail);
    assert!(!request.request_id.is_empty());
}

#[tokio::test]
async fn the_first_validation_error_is_reported() {
    let (dynamic, _) = DynamicConfig::read([("limit.blobSize.error", "100")]).unwrap();
    let server = Fake::default().serve_with(dynamic);
    let rejection = async |request: StartWorkflowExecutionRequest| {
        server.rejection("StartWorkflowExecution", &request).await
    };
    let retry_policy = Some(everlog_proto::api::common::v1::RetryPolicy {
        maximum_attempts: -1,
        ..Default::default()
    });
    let both = StartWorkflowExecutionRequest { retry_policy, workflow_type: None, ..start() };
    assert_eq!(rejection(both).await, "MaximumAttempts cannot be negative on retry policy.");
    let payload = Payload { data: vec![0; 97], ..Payload::default() };
    let input = Some(Payloads { payloads: vec![payload], ..Default::default() });
    assert_eq!(
        rejection(StartWorkflowExecutionRequest { input: input.clone(), ..start() }).await,
        "Blob data size exceeds limit."
    );
    let nameless = StartWorkflowExecutionRequest { input, task_queue: None, ..start() };
    assert_eq!(rejection(nameless).await, "taskQueue is not set");
}
