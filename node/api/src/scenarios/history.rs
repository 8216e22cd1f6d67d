//! History reads: pagination, long polls, and reverse order.

use std::sync::Arc;

use everlog_engine::workflow::{
    reply::Reply,
    request::{Request, Until},
};
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::{HistoryEventFilterType, WorkflowExecutionStatus},
    history::v1::History,
    query::v1::WorkflowQuery,
    workflowservice::v1::*,
};
use prost::Message as _;

use crate::{
    checks::dynamic_config::DynamicConfig,
    testing::{Fake, NAMESPACE, RUN_ID, Server, run, state, with_started_task},
};

const ROWS: [&[i64]; 4] = [&[1, 2], &[3], &[4, 5, 6], &[7]];

fn fake(replies: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> Fake {
    Fake {
        rows: ROWS.map(<[i64]>::to_vec).to_vec(),
        replies: Box::new(move |request| Ok(replies(request))),
        ..Fake::default()
    }
}

fn open() -> Fake {
    fake(|_| state(run(7, WorkflowExecutionStatus::Running)))
}

fn closed() -> Fake {
    fake(|_| state(run(7, WorkflowExecutionStatus::Completed)))
}

fn request() -> GetWorkflowExecutionHistoryRequest {
    GetWorkflowExecutionHistoryRequest {
        namespace: NAMESPACE.into(),
        execution: Some(WorkflowExecution { workflow_id: "w".into(), run_id: String::new() }),
        ..Default::default()
    }
}

async fn read(
    server: &Server,
    request: &GetWorkflowExecutionHistoryRequest,
) -> (Vec<i64>, Vec<u8>) {
    let page: GetWorkflowExecutionHistoryResponse =
        server.call("GetWorkflowExecutionHistory", request).await.unwrap();
    let events = page.history.expect("a page has a history, even an empty one").events;
    (events.iter().map(|event| event.event_id).collect(), page.next_page_token)
}

#[tokio::test]
async fn a_history_is_read_page_by_page() {
    let server = open().serve();
    let mut request = GetWorkflowExecutionHistoryRequest { maximum_page_size: 2, ..request() };
    let (events, token) = read(&server, &request).await;
    assert_eq!(events, [1, 2, 3]);
    assert!(!token.is_empty());
    request.next_page_token = token;
    let (events, token) = read(&server, &request).await;
    assert_eq!(events, [4, 5, 6, 7]);
    assert!(token.is_empty());
    // An invalid page size selects the limit.
    for maximum_page_size in [0, -1, i32::MAX] {
        let request = GetWorkflowExecutionHistoryRequest { maximum_page_size, ..self::request() };
        assert_eq!(read(&server, &request).await.0.len(), 7);
    }
}

#[tokio::test]
async fn a_setting_selects_raw_histories() {
    let server = open()
        .serve_with(DynamicConfig::read([("frontend.sendRawWorkflowHistory", "true")]).unwrap().0);
    let page: GetWorkflowExecutionHistoryResponse =
        server.call("GetWorkflowExecutionHistory", &request()).await.unwrap();
    assert_eq!(page.history, Some(History::default()));
    assert_eq!(page.raw_history[0].encoding_type().as_str_name(), "ENCODING_TYPE_PROTO3");
    assert_eq!(History::decode(&*page.raw_history[0].data).unwrap().events.len(), 7);
}

#[tokio::test]
async fn a_token_is_bound_to_its_run() {
    let server = open().serve();
    let mut request = GetWorkflowExecutionHistoryRequest { maximum_page_size: 1, ..request() };
    let (_, token) = read(&server, &request).await;
    request.next_page_token = token.clone();
    request.execution.as_mut().unwrap().run_id = RUN_ID.into();
    assert_eq!(read(&server, &request).await.0, [3]);
    let requests = server.fake.requests.lock().last().unwrap().clone();
    assert!(matches!(requests, Request::ReadForReplay { run_id, .. } if run_id == RUN_ID));
    let rejection = async |run_id: &str, next_page_token: Vec<u8>| {
        let execution = Some(WorkflowExecution { workflow_id: "w".into(), run_id: run_id.into() });
        let request =
            GetWorkflowExecutionHistoryRequest { execution, next_page_token, ..self::request() };
        server.rejection("GetWorkflowExecutionHistory", &request).await
    };
    let other_run = "00000000-0000-4000-8000-000000000000";
    assert_eq!(
        rejection(other_run, token.clone()).await,
        "RunId in the request does not match the NextPageToken."
    );
    assert_eq!(rejection("", b"zz".to_vec()).await, "Invalid NextPageToken.");
    assert_eq!(rejection("no uuid", Vec::new()).await, "Invalid RunId.");
    let reverse = GetWorkflowExecutionHistoryReverseRequest {
        namespace: NAMESPACE.into(),
        execution: self::request().execution,
        next_page_token: token,
        ..Default::default()
    };
    assert_eq!(
        server.rejection("GetWorkflowExecutionHistoryReverse", &reverse).await,
        "Invalid NextPageToken."
    );
}

#[tokio::test]
async fn a_long_poll_waits_for_the_next_event() {
    let server = fake(|request| match request {
        Request::Watch { until: Until::Events(7), .. } => {
            state(run(7, WorkflowExecutionStatus::Running))
        }
        Request::Read { .. } => state(run(7, WorkflowExecutionStatus::Running)),
        other => panic!("{other:?}"),
    })
    .serve();
    let mut request = GetWorkflowExecutionHistoryRequest { wait_new_event: true, ..request() };
    let (events, token) = read(&server, &request).await;
    assert_eq!(events.len(), 7);
    request.next_page_token = token.clone();
    // The long poll timed out without an event, so the client gets the same token again.
    assert_eq!(read(&server, &request).await, (vec![], token));
}

#[tokio::test]
async fn a_long_poll_of_a_closed_run_returns_no_token() {
    let server = closed().serve();
    let request = GetWorkflowExecutionHistoryRequest { wait_new_event: true, ..request() };
    let (events, token) = read(&server, &request).await;
    assert_eq!((events.len(), token.len()), (7, 0));
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_returns_before_the_deadline() {
    for (timeout, expected) in [("3S", 2_000), ("500m", 450), ("90S", 20_000)] {
        let server = fake(|request| match request {
            Request::Watch { .. } => state(run(7, WorkflowExecutionStatus::Running)),
            other => panic!("{other:?}"),
        })
        .serve()
        .with("grpc-timeout", timeout);
        let request = GetWorkflowExecutionHistoryRequest {
            wait_new_event: true,
            history_event_filter_type: HistoryEventFilterType::CloseEvent as i32,
            ..request()
        };
        let (events, token) = read(&server, &request).await;
        assert!(events.is_empty() && !token.is_empty());
        let requests = server.fake.requests.lock();
        let Request::Watch { until: Until::ClosedOrPaused, timeout_ms, .. } = &requests[0] else {
            panic!("{requests:?}")
        };
        assert_eq!(*timeout_ms, expected, "{timeout}");
    }
}

#[tokio::test]
async fn the_close_event_filter_returns_only_that_event() {
    let close = HistoryEventFilterType::CloseEvent as i32;
    let request =
        GetWorkflowExecutionHistoryRequest { history_event_filter_type: close, ..request() };
    assert_eq!(read(&closed().serve(), &request).await, (vec![7], vec![]));
    assert_eq!(read(&open().serve(), &request).await, (vec![], vec![]));
    let request = GetWorkflowExecutionHistoryRequest { wait_new_event: true, ..request };
    assert_eq!(read(&closed().serve(), &request).await, (vec![7], vec![]));
}

#[tokio::test]
async fn replaying_clients_see_transient_events() {
    // (attempt, client, expected events after the seven stored ones)
    let cases: [(i32, &str, &[i64]); 6] = [
        (1, "temporal-python", &[8]),
        (1, "temporal-cli", &[8]),
        (1, "", &[8]),
        (3, "temporal-python", &[8, 9]),
        (3, "temporal-cli", &[]),
        (3, "", &[8, 9]),
    ];
    for (attempt, client, more) in cases {
        let server = fake(move |_| Reply::State(with_started_task(7, attempt)))
            .serve()
            .with("client-name", client);
        let (events, token) = read(&server, &request()).await;
        assert_eq!(events[7..], *more, "{attempt} {client}");
        assert!(token.is_empty());
        // Only the last page includes them.
        let first = GetWorkflowExecutionHistoryRequest { maximum_page_size: 1, ..request() };
        assert_eq!(read(&server, &first).await.0, [1, 2]);
        // A long poll gets them only once they are stored.
        let follow = GetWorkflowExecutionHistoryRequest { wait_new_event: true, ..request() };
        assert_eq!(read(&server, &follow).await.0.len(), 7);
    }
}

/// A run with `events` events and a completed task, whose next task is started.
fn queryable(events: i64, attempt: i32) -> Reply {
    let mut state = with_started_task(events, attempt);
    Arc::make_mut(&mut state.execution).tasks.last_completed_event_id = 4;
    Reply::State(state)
}

#[tokio::test]
async fn a_worker_that_may_cache_for_a_query_sees_only_stored_events() {
    let execution = WorkflowExecution { workflow_id: "w".into(), run_id: RUN_ID.into() };
    let of_worker = GetWorkflowExecutionHistoryRequest { execution: Some(execution), ..request() };
    let of_client = GetWorkflowExecutionHistoryRequest {
        history_event_filter_type: HistoryEventFilterType::AllEvent as i32,
        ..of_worker.clone()
    };

    // (SDK, request, attempt, expected events after the seven stored ones)
    let cases: [(&str, _, i32, &[i64]); 8] = [
        ("temporal-python", &of_worker, 1, &[]),
        ("temporal-python", &of_worker, 3, &[]),
        ("temporal-rust", &of_worker, 3, &[]),
        ("temporal-python", &of_client, 1, &[8]),
        ("temporal-python", &of_client, 3, &[8, 9]),
        ("temporal-typescript", &request(), 3, &[8, 9]),
        ("temporal-java", &of_worker, 3, &[8, 9]),
        ("temporal-go", &of_client, 3, &[8, 9]),
    ];
    for (sdk, request, attempt, more) in cases {
        let server = fake(move |_| queryable(7, attempt)).serve().with("client-name", sdk);
        assert_eq!(read(&server, request).await.0[7..], *more, "{sdk} {attempt} {request:?}");
    }
}

#[tokio::test]
async fn transient_events_end_the_pages_of_a_workflow_task_but_not_of_a_query() {
    for (query, last) in [(None, 302), (Some(WorkflowQuery::default()), 300)] {
        let mut task = super::workers::task(1, 300);
        task.response.query = query;
        let rows = (1..=300).map(|id| vec![id]).collect();
        let server = Fake { task: Some(task), rows, ..fake(|_| queryable(300, 3)) }
            .serve()
            .with("grpc-timeout", "60S")
            .with("client-name", "temporal-python");

        let task: PollWorkflowTaskQueueResponse =
            server.call("PollWorkflowTaskQueue", &super::workers::poll()).await.unwrap();
        let rest = GetWorkflowExecutionHistoryRequest {
            execution: Some(WorkflowExecution { workflow_id: "w".into(), run_id: RUN_ID.into() }),
            next_page_token: task.next_page_token,
            ..request()
        };
        assert_eq!(read(&server, &rest).await, ((257..=last).collect(), vec![]));
    }
}

#[tokio::test]
async fn reverse_reads_start_at_the_newest_event() {
    let request = |next_page_token| GetWorkflowExecutionHistoryReverseRequest {
        namespace: NAMESPACE.into(),
        execution: self::request().execution,
        maximum_page_size: 2,
        next_page_token,
    };
    let read = async |server: &Server, token: Vec<u8>| {
        let page: GetWorkflowExecutionHistoryReverseResponse =
            server.call("GetWorkflowExecutionHistoryReverse", &request(token)).await.unwrap();
        let events: Vec<i64> =
            page.history.unwrap().events.iter().map(|event| event.event_id).collect();
        (events, page.next_page_token)
    };
    let server = open().serve();
    let (events, token) = read(&server, Vec::new()).await;
    assert_eq!(events, [7, 6, 5, 4]);
    let (events, token) = read(&server, token).await;
    assert_eq!(events, [3, 2, 1]);
    assert!(token.is_empty());
    let server = fake(|_| Reply::State(with_started_task(7, 1))).serve();
    assert_eq!(read(&server, Vec::new()).await.0, [8, 7, 6, 5, 4]);
}
