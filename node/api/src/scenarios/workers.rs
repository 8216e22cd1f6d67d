//! Workers: polling for tasks and responding to them.

use std::time::Duration;

use everlog_engine::{
    standalone::request::{AttemptRef, StandaloneRequest},
    workflow::{
        reply::{CompletedReply, HistorySpan, Reply, WorkflowTaskReply},
        request::{ActivityRef, Request},
    },
};
use everlog_proto::api::{
    common::v1::{Payload, Payloads},
    enums::v1::QueryResultType,
    failure::v1::Failure,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::*,
};
use everlog_state::base::token::{TaskToken, TokenTask};
use everlog_types::key::WorkflowKey;
use tonic::Code;

use crate::testing::{Fake, NAMESPACE, NAMESPACE_ID, RUN_ID, Server, event, signed};

pub(super) fn poll() -> PollWorkflowTaskQueueRequest {
    PollWorkflowTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: Some(TaskQueue { name: "q".into(), ..TaskQueue::default() }),
        ..Default::default()
    }
}

pub(super) fn task(from: i64, to: i64) -> WorkflowTaskReply {
    let run = WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID);
    WorkflowTaskReply {
        response: PollWorkflowTaskQueueResponse {
            task_token: b"token".to_vec(),
            ..Default::default()
        },
        history: HistorySpan {
            run,
            from,
            to,
            rows: Vec::new(),
            suffix: vec![event(to + 1), event(to + 2)],
        },
    }
}

fn serve(task: WorkflowTaskReply, rows: Vec<Vec<i64>>) -> Server {
    Fake { task: Some(task), rows, ..Fake::default() }.serve().with("grpc-timeout", "60S")
}

async fn polled(server: &Server) -> (Vec<i64>, bool) {
    let task: PollWorkflowTaskQueueResponse =
        server.call("PollWorkflowTaskQueue", &poll()).await.unwrap();
    assert!(task.task_token.starts_with(b"token"));
    let events = task.history.unwrap().events.iter().map(|event| event.event_id).collect();
    (events, !task.next_page_token.is_empty())
}

#[tokio::test]
async fn a_task_brings_its_history() {
    let rows = vec![vec![1, 2], vec![3, 4, 5]];
    assert_eq!(polled(&serve(task(1, 5), rows.clone())).await, (vec![1, 2, 3, 4, 5, 6, 7], false));
    // A sticky worker gets only the new events, even if they share a row with older ones.
    assert_eq!(polled(&serve(task(4, 5), rows.clone())).await, (vec![4, 5, 6, 7], false));
    assert_eq!(polled(&serve(task(6, 5), rows)).await, (vec![6, 7], false));
}

#[tokio::test]
async fn a_long_history_is_continued_by_a_page_token() {
    let rows: Vec<Vec<i64>> = (1..=300).map(|id| vec![id]).collect();
    let (events, more) = polled(&serve(task(1, 300), rows)).await;
    assert_eq!(events, (1..=256).collect::<Vec<_>>());
    assert!(more);
}

#[tokio::test(start_paused = true)]
async fn an_empty_poll_returns_before_the_deadline() {
    let rejection = async |timeout: Option<&str>| {
        let mut server = Fake::default().serve();
        if let Some(timeout) = timeout {
            server = server.with("grpc-timeout", timeout);
        }
        let began = tokio::time::Instant::now();
        let rejection = server.rejection("PollWorkflowTaskQueue", &poll()).await;
        (rejection, began.elapsed().as_secs())
    };
    let too_short = |elapsed| ("Context timeout is too short.".to_owned(), elapsed);
    assert_eq!(rejection(Some("1999m")).await, too_short(0));
    assert_eq!(rejection(Some("2S")).await, (String::new(), 1));
    assert_eq!(rejection(Some("10S")).await, (String::new(), 9));
    let (message, seconds) = rejection(Some("120S")).await;
    assert!(message.is_empty() && (50..=58).contains(&seconds), "{message} after {seconds} s");
    assert_eq!(rejection(None).await, ("Context timeout is not set.".to_owned(), 0));
}

#[tokio::test(start_paused = true)]
async fn a_canceled_call_drops_its_poll() {
    let server = Fake::default().serve().with("grpc-timeout", "60S");
    let poll = poll();
    let left = tokio::time::timeout(
        Duration::from_secs(5),
        server.rejection("PollWorkflowTaskQueue", &poll),
    );
    assert!(left.await.is_err());
    let polls = server.fake.polls.lock();
    assert_eq!(polls.len(), 1);
    assert!(!polls[0].request_id.is_empty());
}

#[tokio::test]
async fn poll_requests_are_validated() {
    let server = Fake::default().serve().with("grpc-timeout", "60S");
    let rejection = async |request: PollWorkflowTaskQueueRequest| {
        server.rejection("PollWorkflowTaskQueue", &request).await
    };
    let queue = |name: &str| Some(TaskQueue { name: name.into(), ..TaskQueue::default() });
    let with = |task_queue| PollWorkflowTaskQueueRequest { task_queue, ..poll() };
    assert_eq!(rejection(with(None)).await, "taskQueue is not set");
    assert_eq!(rejection(with(queue(""))).await, "missing task queue name");
    assert_eq!(
        rejection(with(queue("/_sys/q/1"))).await,
        "task queue name cannot start with reserved prefix /_sys/"
    );
    let nameless = PollWorkflowTaskQueueRequest { identity: "i".repeat(1001), ..poll() };
    assert_eq!(rejection(nameless).await, "Identity length exceeds limit.");
}

#[tokio::test]
async fn a_completion_response_carries_the_next_task() {
    let replies = |_: &Request| {
        Ok(Reply::Completed(Box::new(CompletedReply {
            is_discarded: false,
            response: RespondWorkflowTaskCompletedResponse {
                reset_history_event_id: 9,
                ..Default::default()
            },
            workflow_task: Some(Box::new(task(3, 4))),
        })))
    };
    let fake =
        Fake { replies: Box::new(replies), rows: vec![vec![1, 2, 3], vec![4]], ..Fake::default() };
    let token = TaskToken {
        run: WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID),
        task: TokenTask::Workflow {
            scheduled_event_id: 2,
            started_event_id: 3,
            attempt: 1,
            nonce: 1,
            request_id: String::new(),
            start: Default::default(),
        },
    };
    let request =
        RespondWorkflowTaskCompletedRequest { task_token: signed(&token), ..Default::default() };
    let response: RespondWorkflowTaskCompletedResponse =
        fake.serve().call("RespondWorkflowTaskCompleted", &request).await.unwrap();
    assert_eq!(response.reset_history_event_id, 9);
    let next = response.workflow_task.unwrap();
    assert!(next.task_token.starts_with(b"token"));
    let events: Vec<i64> =
        next.history.unwrap().events.iter().map(|event| event.event_id).collect();
    assert_eq!(events, [3, 4, 5, 6]);
}

#[tokio::test]
async fn a_workflow_task_heartbeat_timeout_is_not_found() {
    let fake = Fake { replies: Box::new(|_| Ok(Reply::HeartbeatTimedOut)), ..Fake::default() };
    let token = TaskToken {
        run: WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID),
        task: TokenTask::Workflow {
            scheduled_event_id: 2,
            started_event_id: 3,
            attempt: 1,
            nonce: 1,
            request_id: String::new(),
            start: Default::default(),
        },
    };
    let request =
        RespondWorkflowTaskCompletedRequest { task_token: signed(&token), ..Default::default() };
    let server = fake.serve();
    let rejected = server
        .call::<RespondWorkflowTaskCompletedResponse>("RespondWorkflowTaskCompleted", &request);
    let rejected = rejected.await.unwrap_err();
    assert_eq!(
        (rejected.code, rejected.message.as_str()),
        (Code::NotFound, "workflow task heartbeat timeout")
    );
}

#[tokio::test]
async fn an_activity_may_be_named_by_its_id() {
    let server = Fake::default().serve();
    let rejection = async |workflow_id: &str, run_id: &str, activity_id: &str| {
        let request = RespondActivityTaskCompletedByIdRequest {
            namespace: NAMESPACE.into(),
            workflow_id: workflow_id.into(),
            run_id: run_id.into(),
            activity_id: activity_id.into(),
            ..Default::default()
        };
        server.rejection("RespondActivityTaskCompletedById", &request).await
    };
    assert_eq!(rejection("w", "", "").await, "ActivityId is not set on request.");
    assert_eq!(rejection("", "", "a").await, "");
    assert_eq!(rejection("w", "x", "a").await, "RunId is not valid UUID.");
    assert_eq!(rejection("w", "", "a").await, "");
    let requests = server.fake.requests.lock();
    assert!(matches!(
        &requests[..],
        [Request::CompleteActivity { reference: ActivityRef::Id { run_id, activity_id }, .. }]
            if run_id.is_empty() && activity_id == "a"
    ));
    // Without a workflow id, the request addresses a standalone activity.
    let standalone = server.fake.standalone_requests.lock();
    assert!(matches!(
        &standalone[..],
        [StandaloneRequest::CompleteActivity { reference: AttemptRef::Id { run_id }, .. }] if run_id.is_empty()
    ));
}

#[tokio::test]
async fn an_activity_failure_must_be_an_application_failure() {
    let token = TaskToken {
        run: WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID),
        task: TokenTask::Activity {
            scheduled_event_id: 5,
            attempt: 1,
            activity_id: "a".into(),
            started: Default::default(),
            request_id: "r".into(),
            generation: 0,
            lease: None,
        },
    };
    let request = RespondActivityTaskFailedRequest {
        task_token: signed(&token),
        failure: Some(Failure { message: "m".into(), ..Failure::default() }),
        ..Default::default()
    };
    let rejection = Fake::default().serve().rejection("RespondActivityTaskFailed", &request).await;
    assert_eq!(rejection, "Failure must have ApplicationFailureInfo.");
}

#[tokio::test]
async fn an_oversized_query_result_fails_the_query() {
    let token = TaskToken {
        run: WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID),
        task: TokenTask::Query { id: 4 },
    };
    let large = Payload { data: vec![0; 2 << 20], ..Payload::default() };
    let request = RespondQueryTaskCompletedRequest {
        task_token: signed(&token),
        completed_type: QueryResultType::Answered as i32,
        query_result: Some(Payloads { payloads: vec![large], ..Default::default() }),
        ..Default::default()
    };
    let server = Fake::default().serve();
    assert_eq!(server.rejection("RespondQueryTaskCompleted", &request).await, "");
    let requests = server.fake.requests.lock();
    let [Request::AnswerQuery { request, .. }] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(request.completed_type(), QueryResultType::Failed);
    assert_eq!(request.error_message, "Blob data size exceeds limit.");
    assert!(request.query_result.is_none());
}
