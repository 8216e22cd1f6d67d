//! Forwarding, and retries when a leader is lost.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicUsize, Ordering},
};

use everlog_common::status::{NOT_APPLIED, not_applied};
use everlog_engine::workflow::{
    reply::{Reply, Started},
    request::Request,
};
use everlog_proto::{
    api::{
        common::v1::WorkflowExecution, deployment::v1::WorkerDeploymentVersion,
        enums::v1::WorkflowExecutionStatus, workflowservice::v1::*,
    },
    prost::Message,
};
use everlog_state::base::{
    reject::Reject,
    token::{DeliveryId, TaskToken, TokenTask},
};
use everlog_types::{
    id::{NodeId, ShardId},
    key::WorkflowKey,
};
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::admission::start;
use crate::{
    backend::{CallError, Place},
    delivery::DELIVERY_ID,
    route::LEADER,
    testing::{Fake, NAMESPACE, NAMESPACE_ID, RUN_ID, done, signed},
};

fn started(_: &Request) -> Reply {
    Reply::Started(Started {
        run_id: "run".into(),
        first_run_id: "first".into(),
        started: true,
        status: WorkflowExecutionStatus::Running,
        attached_request_id: None,
        eager_task: None,
    })
}

fn signal(request_id: &str) -> SignalWorkflowExecutionRequest {
    SignalWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: "w".into(),
            run_id: String::new(),
        }),
        signal_name: "s".into(),
        request_id: request_id.into(),
        ..Default::default()
    }
}

fn at(places: impl IntoIterator<Item = Place>) -> Mutex<VecDeque<Place>> {
    Mutex::new(places.into_iter().collect())
}

/// Returns a fake whose first calls fail with `errors`.
fn failing(errors: Vec<CallError>, then: fn(&Request) -> Reply) -> Fake {
    let calls = AtomicUsize::new(0);
    let replies = move |request: &Request| match errors.get(calls.fetch_add(1, Ordering::Relaxed)) {
        Some(error) => Err(error.clone()),
        None => Ok(then(request)),
    };
    Fake { replies: Box::new(replies), ..Fake::default() }
}

#[tokio::test]
async fn a_start_gets_a_request_id_before_it_is_forwarded() {
    let fake = Fake { places: at([Place::There(NodeId::new(2))]), ..Fake::default() };
    let response = StartWorkflowExecutionResponse { run_id: "there".into(), ..Default::default() };
    fake.forwards.lock().push_back(Ok(response.encode_to_vec().into()));
    let server =
        fake.serve().with("client-name", "temporal-python").with("authorization", "secret");
    let response: StartWorkflowExecutionResponse =
        server.call("StartWorkflowExecution", &start()).await.unwrap();
    assert_eq!(response.run_id, "there");
    let forwarded = server.fake.forwarded.lock();
    let (node, path, message, metadata) = &forwarded[0];
    assert_eq!(*node, NodeId::new(2));
    assert_eq!(*path, "/temporal.api.workflowservice.v1.WorkflowService/StartWorkflowExecution");
    let request = StartWorkflowExecutionRequest::decode(message.clone()).unwrap();
    assert!(!request.request_id.is_empty());
    assert_eq!(metadata.get("client-name").unwrap(), "temporal-python");
    assert!(metadata.get("authorization").is_none());
}

#[tokio::test]
async fn a_call_with_a_request_id_is_forwarded_unchanged() {
    let fake = Fake { places: at([Place::There(NodeId::new(3))]), ..Fake::default() };
    fake.forwards.lock().push_back(Ok(Default::default()));
    let server = fake.serve();
    // An unknown field must be forwarded too.
    let mut message = signal("named").encode_to_vec();
    message.extend([0xf8, 0x7f, 0x01]);
    server.call_raw("SignalWorkflowExecution", message.clone().into()).await.unwrap();
    assert_eq!(server.fake.forwarded.lock()[0].2, message);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_moved_is_followed() {
    let fake = Fake {
        places: at([Place::Here(ShardId::new(1)), Place::Unknown, Place::There(NodeId::new(2))]),
        ..failing(vec![CallError::NotHere], started)
    };
    fake.forwards.lock().push_back(Err(not_applied("not here")));
    fake.forwards.lock().push_back(Ok(Default::default()));
    let server = fake.serve();
    // Even a signal without a request id is retried, because no attempt was applied.
    server.call_raw("SignalWorkflowExecution", signal("").encode_to_vec().into()).await.unwrap();
    assert_eq!(server.fake.requests.lock().len(), 1);
    assert_eq!(server.fake.forwarded.lock().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_call_with_an_unknown_outcome_is_retried_only_with_a_request_id() {
    let lost = || vec![CallError::from(Reject::Unavailable("the leader is gone".into()))];
    let server = failing(lost(), done).serve();
    server
        .call_raw("SignalWorkflowExecution", signal("named").encode_to_vec().into())
        .await
        .unwrap();
    assert_eq!(server.fake.requests.lock().len(), 2);

    let server = failing(lost(), done).serve();
    let rejected =
        server.call_raw("SignalWorkflowExecution", signal("").encode_to_vec().into()).await;
    assert_eq!(rejected.unwrap_err().code, Code::Unavailable);
    assert_eq!(server.fake.requests.lock().len(), 1);

    // The same holds for a forwarded call.
    let fake = Fake { places: at([Place::There(NodeId::new(2))]), ..Fake::default() };
    fake.forwards.lock().push_back(Err(Status::unavailable("reset")));
    let server = fake.serve();
    let rejected =
        server.call_raw("SignalWorkflowExecution", signal("").encode_to_vec().into()).await;
    assert_eq!(rejected.unwrap_err().code, Code::Unavailable);
    assert_eq!(server.fake.forwarded.lock().len(), 1);
}

/// Returns how often a call is forwarded if the first response is lost.
async fn attempts(method: &str, request: &impl Message) -> usize {
    let forwards = Mutex::new([Err(Status::unavailable("reset")), Ok(Default::default())].into());
    let server =
        Fake { places: at([Place::There(NodeId::new(2))]), forwards, ..Fake::default() }.serve();
    let rejection = server.rejection(method, request).await;

    let attempts = server.fake.forwarded.lock().len();
    assert!(attempts > 0, "{method}: {rejection}");
    attempts
}

#[tokio::test(start_paused = true)]
async fn an_update_of_activity_options_is_retried_only_with_a_request_id() {
    for workflow_id in ["w", ""] {
        for (request_id, expected) in [("", 1), ("named", 2)] {
            let request = UpdateActivityExecutionOptionsRequest {
                namespace: NAMESPACE.into(),
                workflow_id: workflow_id.into(),
                activity_id: "a".into(),
                request_id: request_id.into(),
                restore_original: true,
                ..Default::default()
            };
            assert_eq!(attempts("UpdateActivityExecutionOptions", &request).await, expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_could_undo_a_later_one_is_not_retried() {
    let request = UpdateWorkflowExecutionOptionsRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: signal("").workflow_execution,
        workflow_execution_options: Some(Default::default()),
        update_mask: Some(Default::default()),
        ..Default::default()
    };
    assert_eq!(attempts("UpdateWorkflowExecutionOptions", &request).await, 1);

    let version = WorkerDeploymentVersion { deployment_name: "d".into(), build_id: "b".into() };
    let request = UpdateWorkerDeploymentVersionMetadataRequest {
        namespace: NAMESPACE.into(),
        deployment_version: Some(version.clone()),
        remove_entries: vec!["key".into()],
        ..Default::default()
    };
    assert_eq!(attempts("UpdateWorkerDeploymentVersionMetadata", &request).await, 1);

    let request = DeleteWorkerDeploymentVersionRequest {
        namespace: NAMESPACE.into(),
        deployment_version: Some(version),
        ..Default::default()
    };
    assert_eq!(attempts("DeleteWorkerDeploymentVersion", &request).await, 1);

    let request = DeleteWorkerDeploymentRequest {
        namespace: NAMESPACE.into(),
        deployment_name: "d".into(),
        ..Default::default()
    };
    assert_eq!(attempts("DeleteWorkerDeployment", &request).await, 1);
}

#[tokio::test(start_paused = true)]
async fn the_response_to_a_query_is_not_retried() {
    let token = TaskToken {
        run: WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID),
        task: TokenTask::Query { id: 4 },
    };
    let request =
        RespondQueryTaskCompletedRequest { task_token: signed(&token), ..Default::default() };
    assert_eq!(attempts("RespondQueryTaskCompleted", &request).await, 1);
}

#[tokio::test(start_paused = true)]
async fn the_search_for_a_leader_times_out() {
    let server = Fake { places: at([Place::Unknown]), ..Fake::default() }.serve();
    let began = tokio::time::Instant::now();
    let rejected =
        server.call_raw("SignalWorkflowExecution", signal("named").encode_to_vec().into()).await;
    assert_eq!(rejected.unwrap_err().code, Code::Unavailable);
    assert!((9..=10).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());

    let server = server.with("grpc-timeout", "1500m");
    let began = tokio::time::Instant::now();
    let rejected =
        server.call_raw("SignalWorkflowExecution", signal("named").encode_to_vec().into()).await;
    assert_eq!(rejected.unwrap_err().code, Code::Unavailable);
    assert!(began.elapsed().as_millis() < 1500, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_deadline_that_passes_at_the_leader_is_not_reported_as_a_lost_leader() {
    for request_id in ["", "named"] {
        let server = Fake { is_slow: true, ..Fake::default() }.serve().with("grpc-timeout", "2S");
        let rejected =
            server.call_raw("SignalWorkflowExecution", signal(request_id).encode_to_vec().into());
        assert_eq!(rejected.await.unwrap_err().code, Code::DeadlineExceeded);
    }
}

#[tokio::test]
async fn a_forwarded_call_is_not_forwarded_again() {
    for (place, leader) in [(Place::There(NodeId::new(7)), Some("7")), (Place::Unknown, None)] {
        let server = Fake { places: at([place]), ..Fake::default() }.serve().called_by_node();
        let rejected = server
            .call_raw("SignalWorkflowExecution", signal("named").encode_to_vec().into())
            .await
            .unwrap_err();
        assert_eq!(rejected.code, Code::Unavailable);
        assert!(rejected.headers.contains_key(NOT_APPLIED));
        assert_eq!(rejected.headers.get(LEADER).map(|leader| leader.to_str().unwrap()), leader);
        assert!(server.fake.forwarded.lock().is_empty());
    }
}

#[tokio::test]
async fn a_forwarded_call_that_was_lost_does_not_claim_to_have_changed_nothing() {
    let server = failing(vec![CallError::Lost], done).serve().called_by_node();
    let rejected = server
        .call_raw("SignalWorkflowExecution", signal("named").encode_to_vec().into())
        .await
        .unwrap_err();
    assert_eq!(rejected.code, Code::Unavailable);
    assert!(!rejected.headers.contains_key(NOT_APPLIED));
}

#[tokio::test]
async fn a_rejection_is_passed_to_the_client() {
    let fake = Fake { places: at([Place::There(NodeId::new(2))]), ..Fake::default() };
    fake.forwards.lock().push_back(Err(Status::not_found("no such workflow")));
    let server = fake.serve();
    assert_eq!(
        server.rejection("SignalWorkflowExecution", &signal("named")).await,
        "no such workflow"
    );

    let replies =
        |_: &Request| Ok(Reply::Rejected(Reject::InvalidArgument("written, yet rejected".into())));
    let server = Fake { replies: Box::new(replies), ..Fake::default() }.serve();
    assert_eq!(
        server.rejection("SignalWorkflowExecution", &signal("named")).await,
        "written, yet rejected"
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_that_hangs_is_not_waited_for() {
    // Node 2 stays the leader for a while after the call was forwarded; then this node takes over.
    let hung = Place::There(NodeId::new(2));
    let serve = || {
        Fake {
            places: at([hung, hung, hung, Place::Here(ShardId::new(1))]),
            hangs: true,
            ..Fake::default()
        }
        .serve()
    };
    let server = serve();
    let began = tokio::time::Instant::now();
    server
        .call_raw("SignalWorkflowExecution", signal("named").encode_to_vec().into())
        .await
        .unwrap();
    assert!(began.elapsed().as_secs() < 2, "{:?}", began.elapsed());
    assert_eq!(server.fake.requests.lock().len(), 1);

    // A call that is not idempotent waits for the response until its deadline.
    let server = serve().with("grpc-timeout", "5S");
    let rejected =
        server.call_raw("SignalWorkflowExecution", signal("").encode_to_vec().into()).await;
    assert_eq!(rejected.unwrap_err().code, Code::DeadlineExceeded);
    assert!(server.fake.requests.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_delivery_of_a_lost_attempt_is_abandoned() {
    let server = Fake { places: at([Place::There(NodeId::new(2))]), ..Fake::default() }.serve();
    let responses = [Err(Status::unavailable("the connection broke")), Ok(Default::default())];
    server.fake.forwards.lock().extend(responses);

    let request = StartWorkflowExecutionRequest { request_eager_execution: true, ..start() };
    assert_eq!(server.rejection("StartWorkflowExecution", &request).await, "");

    let forwarded = server.fake.forwarded.lock();
    let ids = forwarded.iter().map(|(.., metadata)| metadata.get(DELIVERY_ID).unwrap());
    let ids = Vec::from_iter(ids.map(|id| DeliveryId::of(id.to_str().unwrap()).unwrap()));
    assert_ne!(ids[0], ids[1]);
    assert_eq!(*server.fake.abandoned.lock(), ids[..1]);
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_finds_no_leader_abandons_no_delivery() {
    let places = at([Place::Unknown, Place::Unknown, Place::There(NodeId::new(2))]);
    let server = Fake { places, ..Fake::default() }.serve();
    server.fake.forwards.lock().push_back(Ok(Default::default()));

    let request = StartWorkflowExecutionRequest { request_eager_execution: true, ..start() };
    assert_eq!(server.rejection("StartWorkflowExecution", &request).await, "");

    let forwarded = server.fake.forwarded.lock();
    let (.., metadata) = &forwarded[0];
    assert!(metadata.contains_key(DELIVERY_ID));
    assert_eq!(*server.fake.abandoned.lock(), []);
}
