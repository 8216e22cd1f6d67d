//! The state of an injector, and the last calls of a killed worker, which arrive after its death.
//! None of those may take a task with it.

use std::{
    io,
    pin::pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use everlog_proto::{
    Raw,
    api::{
        command::v1::{Command, ScheduleActivityTaskCommandAttributes, command::Attributes},
        common::v1::{WorkflowExecution, WorkflowType},
        taskqueue::v1::StickyExecutionAttributes,
        workflowservice::v1::{
            PollActivityTaskQueueRequest, PollActivityTaskQueueResponse,
            PollWorkflowTaskQueueResponse, RespondWorkflowTaskCompletedRequest,
            SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
        },
    },
};
use futures::FutureExt as _;
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message;
use tonic::{
    Request,
    server::Grpc,
    transport::{Channel, Endpoint},
};

use super::{CALLS_BETWEEN_TRIMS, Injector};
use crate::{
    Injected, Kind, Plan, Target, Timing,
    upstream::Call,
    work::{ENTRIES_MAX, WorkflowKey},
};

const KILLED: &str = "the key of a killed worker";

/// The target of an injector without faults.
#[derive(Default)]
struct Untouched {
    suggestion: Mutex<Option<i64>>,
}

impl Target for Untouched {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn report(&self, _: Injected) {}

    fn suggest_continue_as_new(&self, events: Option<i64>) {
        *self.suggestion.lock() = events;
    }

    fn has_killed(&self, instance_key: &str) -> bool {
        instance_key == KILLED
    }
}

/// A node that responds to each call with its request.
fn echo() -> Channel {
    let respond = async |request: http::Request<Incoming>| {
        let echo =
            tower::service_fn(async |it: Request<Bytes>| Ok(tonic::Response::new(it.into_inner())));
        Ok::<_, !>(Grpc::new(Raw).unary(echo, request).await)
    };
    Endpoint::from_static("http://echo").connect_with_connector_lazy(tower::service_fn(
        move |_| async move {
            let (client, server) = tokio::io::duplex(1 << 10);
            let builder = http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(server), service_fn(respond)));
            Ok::<_, io::Error>(TokioIo::new(client))
        },
    ))
}

fn injector() -> Injector {
    injector_with(Plan::exactly(1, &[]), Arc::default())
}

fn injector_with(plan: Plan, target: Arc<Untouched>) -> Injector {
    let any = Duration::from_secs(1);
    let timing =
        Timing { retry: any, delay: any, overtake: any, worker_restart: any, failover: any };
    Injector::new(vec![echo()], target, plan, timing)
}

fn call(method: &str, request: &impl Message) -> Call {
    Call::new(method.to_owned(), Request::new(request.encode_to_vec().into()))
}

#[tokio::test]
async fn a_poll_during_the_kill_reaches_no_node() {
    let injector = injector();
    let call = call("PollActivityTaskQueue", &PollActivityTaskQueueRequest::default());

    injector.suspend_polls();
    let mut poll = pin!(injector.poll_activity_task(&call));
    assert!(poll.as_mut().now_or_never().is_none());

    injector.resume_polls();
    assert!(matches!(poll.as_mut().now_or_never(), Some(Ok(response)) if response.is_empty()));
    assert_eq!(injector.state().polls.count(), 0);
}

#[tokio::test]
async fn a_poll_after_the_kill_reaches_no_node() {
    let injector = injector();
    let poll = PollActivityTaskQueueRequest {
        worker_instance_key: KILLED.to_owned(),
        ..Default::default()
    };

    let response =
        injector.poll_activity_task(&call("PollActivityTaskQueue", &poll)).now_or_never();
    assert!(matches!(response, Some(Ok(response)) if response.is_empty()));
    assert_eq!(injector.state().polls.count(), 0);
}

#[tokio::test]
async fn the_completion_of_a_task_that_is_taken_back_requests_no_tasks() {
    let completion = |requests_tasks: bool| {
        let activity = ScheduleActivityTaskCommandAttributes {
            request_eager_execution: requests_tasks,
            ..Default::default()
        };
        let attributes = Some(Attributes::ScheduleActivityTaskCommandAttributes(activity));
        RespondWorkflowTaskCompletedRequest {
            commands: vec![Command { attributes, ..Default::default() }],
            sticky_attributes: requests_tasks.then(StickyExecutionAttributes::default),
            return_new_workflow_task: requests_tasks,
            ..Default::default()
        }
    };

    let call = call("RespondWorkflowTaskCompleted", &completion(true));
    let forwarded = injector().complete_workflow_task(&call).await.unwrap();
    assert_eq!(RespondWorkflowTaskCompletedRequest::decode(forwarded).unwrap(), completion(false));
}

/// No call shows the end of these workflows and their tasks, as when they time out.
#[tokio::test]
async fn workflows_that_are_never_seen_to_end_take_bounded_memory() {
    let injector = injector_with(Plan::dense(1, &[Kind::DropCache]), Arc::default());
    let poll = call("PollActivityTaskQueue", &());
    let limit = ENTRIES_MAX + CALLS_BETWEEN_TRIMS;

    for number in 0..2 * limit {
        let id = number.to_string();
        let run = WorkflowExecution { workflow_id: id.clone(), run_id: id.clone() };
        let workflow_task = PollWorkflowTaskQueueResponse {
            task_token: id.clone().into(),
            workflow_execution: Some(run.clone()),
            workflow_type: Some(WorkflowType { name: id.clone() }),
            ..Default::default()
        };
        let activity_task = PollActivityTaskQueueResponse {
            task_token: id.into(),
            workflow_execution: Some(run),
            ..Default::default()
        };

        injector.count_call();
        assert!(injector.workflow_task_started(&poll, "default", &workflow_task, 0));
        assert!(injector.start_activity(&poll, "default", &activity_task, 0).await);
    }

    let state = injector.state();
    let sizes = [state.work.paths().count(), state.workflow_tasks.len(), state.attempts.len()];
    assert!(sizes.iter().all(|size| (1..=limit).contains(size)), "{sizes:?}");
}

#[tokio::test]
async fn the_suggestion_to_a_workflow_that_is_left_behind_reaches_no_later_test() {
    let target = Arc::new(Untouched::default());
    let injector = injector_with(Plan::default(), target.clone());
    let suggestion = || *target.suggestion.lock();
    let start = async |id: &str| {
        let request =
            StartWorkflowExecutionRequest { workflow_id: id.into(), ..Default::default() };
        injector.start_workflow(&call("StartWorkflowExecution", &request)).await.unwrap();
    };

    start("earlier").await;
    injector.suggest(|it| it.thresholds.extend([(WorkflowKey::new("", "earlier"), 4)]));
    assert_eq!(suggestion(), Some(4));
    start("later").await;
    assert_eq!(suggestion(), None);

    let run = WorkflowExecution { workflow_id: "earlier".into(), run_id: String::new() };
    let signal =
        SignalWorkflowExecutionRequest { workflow_execution: Some(run), ..Default::default() };
    injector.signal_workflow(&call("SignalWorkflowExecution", &signal)).await.unwrap();
    assert_eq!(suggestion(), Some(4));
}

/// An SDK retries a call only for some seconds, so a second loss could fail a correct program.
#[tokio::test(start_paused = true)]
async fn a_late_retry_gets_its_response() {
    let request = StartWorkflowExecutionRequest {
        workflow_id: "order".into(),
        request_id: "once".into(),
        ..Default::default()
    };
    let start = call("StartWorkflowExecution", &request);

    for seed in 0..20 {
        let injector = injector_with(Plan::dense(seed, &[Kind::LoseResponse]), Arc::default());
        assert!(injector.start_workflow(&start).await.is_err(), "seed {seed}");

        tokio::time::sleep(Duration::from_secs(8)).await;
        assert!(injector.start_workflow(&start).await.is_ok(), "seed {seed}");
    }
}
