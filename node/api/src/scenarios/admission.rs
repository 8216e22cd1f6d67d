//! Admission: namespaces, task tokens, rate limits, and malformed requests.

use everlog_common::status::RpcStatus;
use everlog_proto::{
    api::{
        common::v1::{WorkflowExecution, WorkflowType},
        enums::v1::NamespaceState,
        errordetails::v1::NamespaceNotFoundFailure,
        failure::v1::Failure,
        taskqueue::v1::TaskQueue,
        workflowservice::v1::*,
    },
    prost::Message,
};
use everlog_state::base::token::{TaskToken, TokenTask};
use everlog_types::key::WorkflowKey;
use tonic::{Code, Status};

use crate::{
    backend::DiskLevel,
    checks::dynamic_config::DynamicConfig,
    testing::{Fake, NAMESPACE, NAMESPACE_ID, OTHER, RUN_ID, namespace, signed},
};

pub(super) fn start() -> StartWorkflowExecutionRequest {
    StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: "w".into(),
        workflow_type: Some(WorkflowType { name: "t".into() }),
        task_queue: Some(TaskQueue { name: "q".into(), ..TaskQueue::default() }),
        ..StartWorkflowExecutionRequest::default()
    }
}

fn workflow_token(namespace_id: &str) -> Vec<u8> {
    let task = TokenTask::Workflow {
        scheduled_event_id: 2,
        started_event_id: 3,
        attempt: 1,
        nonce: 7,
        request_id: String::new(),
        start: Default::default(),
    };
    signed(&TaskToken { run: WorkflowKey::new(&namespace_id.into(), "w").run(RUN_ID), task })
}

#[tokio::test]
async fn the_namespace_is_checked_first() {
    let server = Fake::default().serve();
    let rejection = async |namespace: &str| {
        let request =
            StartWorkflowExecutionRequest { namespace: namespace.into(), ..Default::default() };
        server.rejection("StartWorkflowExecution", &request).await
    };
    assert_eq!(rejection("").await, "Namespace is empty.");
    assert_eq!(rejection(&"n".repeat(1001)).await, "Namespace length exceeds limit.");
    assert_eq!(
        rejection(&"n".repeat(1000)).await,
        format!("Namespace {} is not found.", "n".repeat(1000))
    );
    assert_eq!(rejection(NAMESPACE).await, "WorkflowId is not set on request.");

    let request = StartWorkflowExecutionRequest { namespace: "nope".into(), ..Default::default() };
    let rejected =
        server.call::<StartWorkflowExecutionResponse>("StartWorkflowExecution", &request).await;
    let rejected = rejected.unwrap_err();
    assert_eq!(rejected.code, Code::NotFound);
    let status = Status::from_header_map(&rejected.headers).unwrap();
    let detail = RpcStatus::decode(status.details()).unwrap().details.remove(0);
    assert_eq!(
        detail.type_url,
        "type.googleapis.com/temporal.api.errordetails.v1.NamespaceNotFoundFailure"
    );
    assert_eq!(
        NamespaceNotFoundFailure::decode(detail.value.as_slice()).unwrap().namespace,
        "nope"
    );
}

#[tokio::test]
async fn a_namespace_that_is_new_to_this_node_is_found() {
    let fake = Fake::default();
    fake.unapplied.lock().push(namespace("fresh", "id-of-fresh"));
    let server = fake.serve();
    let request = StartWorkflowExecutionRequest { namespace: "fresh".into(), ..Default::default() };
    assert_eq!(
        server.rejection("StartWorkflowExecution", &request).await,
        "WorkflowId is not set on request."
    );
}

#[tokio::test]
async fn a_deprecated_namespace_rejects_starts() {
    let fake = Fake::default();
    let mut leaving = namespace("leaving", "id");
    leaving.state = NamespaceState::Deprecated as i32;
    fake.unapplied.lock().push(leaving);
    let server = fake.serve();
    let request = StartWorkflowExecutionRequest { namespace: "leaving".into(), ..start() };
    assert_eq!(
        server.rejection("StartWorkflowExecution", &request).await,
        "Namespace has invalid state: Deprecated. Must be Registered."
    );
    let signal =
        SignalWorkflowExecutionRequest { namespace: "leaving".into(), ..Default::default() };
    assert_eq!(
        server.rejection("SignalWorkflowExecution", &signal).await,
        "Execution is not set on request."
    );
}

#[tokio::test]
async fn a_token_belongs_to_its_namespace() {
    let server = Fake::default().serve();
    let rejection = async |namespace: &str, task_token: Vec<u8>| {
        let request = RespondWorkflowTaskFailedRequest {
            namespace: namespace.into(),
            task_token,
            ..Default::default()
        };
        server.rejection("RespondWorkflowTaskFailed", &request).await
    };
    let token = || workflow_token(NAMESPACE_ID);
    assert_eq!(rejection(NAMESPACE, token()).await, "");
    assert_eq!(rejection("", token()).await, "");
    assert_eq!(rejection("", Vec::new()).await, "Task token not set on request.");
    assert_eq!(rejection(NAMESPACE, b"forged".to_vec()).await, "Error deserializing task token.");
    let mut bent = token();
    bent[10] ^= 1;
    assert_eq!(rejection(NAMESPACE, bent).await, "Error deserializing task token.");
    assert_eq!(
        rejection(OTHER, token()).await,
        "Operation requested with a token from a different namespace."
    );
    assert_eq!(rejection("nope", b"forged".to_vec()).await, "Namespace nope is not found.");
    let elsewhere = workflow_token("an-unknown-id");
    assert_eq!(rejection("", elsewhere).await, "Namespace an-unknown-id is not found.");
}

#[tokio::test]
async fn a_token_is_valid_only_for_its_kind_of_task() {
    let server = Fake::default().serve();
    let task_token = workflow_token(NAMESPACE_ID);
    let completed = RespondActivityTaskCompletedRequest {
        task_token: task_token.clone(),
        ..Default::default()
    };
    assert_eq!(
        server.rejection("RespondActivityTaskCompleted", &completed).await,
        "invalid activityID or activity already timed out or invoking workflow is completed"
    );
    let query_response = RespondQueryTaskCompletedRequest { task_token, ..Default::default() };
    assert_eq!(
        server.rejection("RespondQueryTaskCompleted", &query_response).await,
        "query task not found, or already expired"
    );
    assert!(server.fake.requests.lock().is_empty());
}

#[tokio::test]
async fn calls_are_rate_limited_per_namespace() {
    let (dynamic, _) = DynamicConfig::read([
        ("frontend.namespaceRPS", r#"[{"value": 2, "constraints": {"namespace": "default"}}]"#),
        ("frontend.namespaceBurstRatio", "1"),
    ])
    .unwrap();
    let server = Fake::default().serve_with(dynamic);
    let signal = |namespace: &str| SignalWorkflowExecutionRequest {
        namespace: namespace.into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: "w".into(),
            run_id: String::new(),
        }),
        signal_name: "s".into(),
        ..Default::default()
    };
    let mut rejections = Vec::new();
    for _ in 0..3 {
        rejections.push(server.rejection("SignalWorkflowExecution", &signal(NAMESPACE)).await);
    }
    assert_eq!(rejections, ["", "", "namespace rate limit exceeded"]);
    assert_eq!(server.rejection("SignalWorkflowExecution", &signal(OTHER)).await, "");
    // A forwarded call was already counted by the node that the client called.
    let server = server.called_by_node();
    assert_eq!(server.rejection("SignalWorkflowExecution", &signal(NAMESPACE)).await, "");
}

#[tokio::test]
async fn a_client_that_is_too_new_is_rejected() {
    let server =
        Fake::default().serve().with("client-name", "temporal-go").with("client-version", "2.0.0");
    assert_eq!(
        server.rejection("StartWorkflowExecution", &start()).await,
        "Client version 2.0.0 is not supported. Server supports temporal-go versions: <2.0.0"
    );
    assert!(
        server
            .rejection("GetSystemInfo", &GetSystemInfoRequest {})
            .await
            .starts_with("Client version")
    );
}

#[tokio::test]
async fn malformed_requests_and_panics_do_not_stop_the_node() {
    let server = Fake::default().serve();
    let malformed = async |message: &'static [u8]| {
        let rejected = server.call_raw("StartWorkflowExecution", message.into()).await.unwrap_err();
        (rejected.code, rejected.message)
    };
    let (code, message) = malformed(&[0xff, 0xff, 0xff]).await;
    assert_eq!(code, Code::Internal);
    assert!(message.starts_with("grpc: error unmarshalling request: "), "{message}");
    assert_eq!(
        malformed(&[0x12, 0x02, 0xff, 0xfe]).await.1,
        "grpc: error unmarshalling request: string field contains invalid UTF-8"
    );
    let unknown = server.call_raw("Nope", Default::default()).await.unwrap_err();
    assert_eq!(unknown.code, Code::Unimplemented);
    assert_eq!(
        unknown.message,
        "unknown method Nope for service temporal.api.workflowservice.v1.WorkflowService (Everlog: \
         docs/compatibility.md lists the methods)"
    );
    let count =
        CountWorkflowExecutionsRequest { namespace: NAMESPACE.into(), ..Default::default() };
    let panicked = server.call_raw("CountWorkflowExecutions", count.encode_to_vec().into()).await;
    assert_eq!(panicked.unwrap_err().code, Code::Internal);
    assert_eq!(server.rejection("GetSystemInfo", &GetSystemInfoRequest {}).await, "");
}

#[tokio::test(start_paused = true)]
async fn the_deadline_is_enforced() {
    let server = Fake::default().serve().with("grpc-timeout", "3S");
    let poll = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: start().task_queue,
        ..Default::default()
    };
    let began = tokio::time::Instant::now();
    let rejected =
        server.call::<PollActivityTaskQueueResponse>("PollActivityTaskQueue", &poll).await;
    assert_eq!(rejected.unwrap_err().code, Code::DeadlineExceeded);
    assert_eq!(began.elapsed().as_secs(), 3);
}

#[tokio::test]
async fn deep_nesting_is_rejected_from_clients_and_peers() {
    let mut cause = Failure::default();
    for _ in 0..99 {
        cause = Failure { cause: Some(Box::new(cause)), ..Failure::default() };
    }
    let request = StartWorkflowExecutionRequest { continued_failure: Some(cause), ..start() };
    let text = "the request has more than 88 messages nested inside each other";
    assert_eq!(Fake::default().serve().rejection("StartWorkflowExecution", &request).await, text);
    let node = Fake::default().serve().called_by_node();
    assert_eq!(node.rejection("StartWorkflowExecution", &request).await, text);
}

#[tokio::test]
async fn low_disk_space_rejects_only_new_work() {
    rejects_only_new_work(Fake { disk_level: DiskLevel::Low, ..Fake::default() }).await;
}

#[tokio::test]
async fn the_reserve_of_the_disks_holds_back_running_workflows() {
    use DiskLevel::{Critical, Enough, Low};
    use everlog_proto::api::{command::v1::Command, enums::v1::CommandType::*};

    let padding = |bytes| everlog_proto::api::query::v1::WorkflowQueryResult {
        error_message: "x".repeat(bytes),
        ..Default::default()
    };
    for (command, padding_bytes, rejected_from) in [
        (StartChildWorkflowExecution, 0, Some(Low)),
        (ContinueAsNewWorkflowExecution, 0, Some(Low)),
        (ScheduleActivityTask, 100_000, Some(Critical)),
        (CompleteWorkflowExecution, 0, None),
    ] {
        let request = RespondWorkflowTaskCompletedRequest {
            task_token: workflow_token(NAMESPACE_ID),
            commands: vec![Command { command_type: command.into(), ..Command::default() }],
            query_results: [(String::new(), padding(padding_bytes))].into(),
            ..Default::default()
        };
        for disk_level in [Enough, Low, Critical] {
            let server = Fake { disk_level, ..Fake::default() }.serve();
            let outcome = server
                .call::<RespondWorkflowTaskCompletedResponse>(
                    "RespondWorkflowTaskCompleted",
                    &request,
                )
                .await;
            let is_rejected = outcome.is_err_and(|it| it.code == Code::ResourceExhausted);
            let expected = rejected_from.is_some_and(|level| disk_level >= level);
            assert_eq!(is_rejected, expected, "{command:?} at {disk_level:?}");
        }
    }
}

#[tokio::test]
async fn low_memory_rejects_only_new_work() {
    rejects_only_new_work(Fake { is_low_on_memory: true, ..Fake::default() }).await;
}

async fn rejects_only_new_work(node: Fake) {
    let server = node.serve();
    let rejected =
        server.call::<StartWorkflowExecutionResponse>("StartWorkflowExecution", &start()).await;
    let rejected = rejected.unwrap_err();
    assert_eq!(rejected.code, Code::ResourceExhausted);
    let terminate = TerminateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: "w".into(),
            run_id: String::new(),
        }),
        ..TerminateWorkflowExecutionRequest::default()
    };
    let ended =
        server.call::<TerminateWorkflowExecutionResponse>("TerminateWorkflowExecution", &terminate);
    ended.await.expect("requests that free space are admitted");
}

#[tokio::test]
async fn a_full_disk_admits_only_batches_that_close_or_delete_runs() {
    use everlog_proto::api::batch::v1::BatchOperationSignal;
    use start_batch_operation_request::Operation;

    let signal = BatchOperationSignal { signal: "s".into(), ..Default::default() };
    for (operation, expected) in [
        (Operation::DeletionOperation(Default::default()), None),
        (Operation::TerminationOperation(Default::default()), None),
        (Operation::CancellationOperation(Default::default()), None),
        (Operation::SignalOperation(signal), Some(Code::ResourceExhausted)),
    ] {
        let request = StartBatchOperationRequest {
            namespace: NAMESPACE.into(),
            job_id: "job".into(),
            reason: "the disk is full".into(),
            visibility_query: "WorkflowType = 't'".into(),
            operation: Some(operation),
            ..Default::default()
        };
        let server = Fake { disk_level: DiskLevel::Low, ..Fake::default() }.serve();
        let started =
            server.call::<StartBatchOperationResponse>("StartBatchOperation", &request).await;
        assert_eq!(started.err().map(|status| status.code), expected, "{request:?}");
    }
}

#[tokio::test]
async fn the_rate_limits_of_the_node_and_of_the_cluster_apply() {
    for (key, of_other) in [
        ("frontend.rps", true),
        ("frontend.globalRPS", true),
        ("frontend.globalNamespaceRPS", false),
    ] {
        let server = Fake::default().serve_with(DynamicConfig::read([(key, "0.001")]).unwrap().0);
        let mut limited = Vec::new();
        for namespace in [NAMESPACE, NAMESPACE, OTHER] {
            let request =
                StartWorkflowExecutionRequest { namespace: namespace.into(), ..Default::default() };
            limited.push(
                server
                    .rejection("StartWorkflowExecution", &request)
                    .await
                    .ends_with("rate limit exceeded"),
            );
        }
        assert_eq!(limited, [false, true, of_other], "{key}");
    }
}

#[tokio::test]
async fn the_unknown_fields_of_a_priority_are_limited() {
    let mut request = start();
    prost::encoding::bytes::encode(
        200,
        &vec![0; 1000],
        &mut request.priority.get_or_insert_default().unknown_fields,
    );
    assert_eq!(
        Fake::default().serve().rejection("StartWorkflowExecution", &request).await,
        "priority size exceeds limit"
    );
}
