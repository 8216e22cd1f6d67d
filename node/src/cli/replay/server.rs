//! A minimal server that implements only the RPCs that a worker needs to answer a query.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::{EventType, NamespaceState, QueryResultType, TaskQueueKind},
    history::v1::{History, history_event::Attributes},
    namespace::v1::NamespaceInfo,
    query::v1::WorkflowQuery,
    workflowservice::v1::{
        DescribeNamespaceRequest, DescribeNamespaceResponse, GetWorkflowExecutionHistoryResponse,
        PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse, RespondQueryTaskCompletedRequest,
        RespondWorkflowTaskFailedRequest,
    },
};
use tokio::{
    net::TcpListener,
    sync::{Notify, oneshot},
    time::{self, sleep},
};
use tonic::{
    Status,
    service::Routes,
    transport::{Server, server::TcpIncoming},
};

use everlog_api::{
    call::{CallResult, encode},
    checks::in_flight::InFlightBytes,
    grpc::wire::{self, Encoding},
    methods::system,
    status,
};

/// A built-in query that every SDK handles.
const QUERY: &str = "__temporal_workflow_metadata";
/// Long-poll timeout, shorter than the deadline of any SDK.
const POLL_MAX: Duration = Duration::from_secs(30);
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The result of a replay, with the reason if it failed.
pub(super) type Verdict = Result<(), String>;

/// Replays one history at a time. Cloning is cheap.
#[derive(Clone, Default)]
pub(super) struct ReplayServer {
    state: Arc<Mutex<ReplayState>>,
    offers: Arc<Notify>,
}

#[derive(Default)]
struct ReplayState {
    replay: Option<Replay>,
    runs: BTreeSet<String>,
    polled: BTreeSet<String>,
    /// Task queues that timed out without a poller. Later histories for them fail immediately.
    without_pollers: BTreeSet<String>,
}

struct Replay {
    queue: String,
    task: PollWorkflowTaskQueueResponse,
    is_dispatched: bool,
    verdict: oneshot::Sender<Verdict>,
}

impl ReplayServer {
    pub(super) async fn serve(&self, listener: TcpListener) -> anyhow::Result<()> {
        let server = self.clone();
        let routes = axum::Router::new().fallback(async move |request: axum::extract::Request| match server
            .call(request)
            .await
        {
            Ok(answer) => wire::response(&answer, Encoding::Identity),
            Err(status) => wire::rejection(&status),
        });
        let connections = TcpIncoming::from(listener).with_nodelay(Some(true));
        Ok(Server::builder().add_routes(Routes::from(routes)).serve_with_incoming(connections).await?)
    }

    /// Sends a history to the worker of `queue`, or of the history's own task queue, and waits for the result.
    pub(super) async fn replay(&self, history: History, queue: Option<&str>, timeout: Duration) -> Verdict {
        let mut task = query_task(history)?;
        // A worker would answer from its cache if the run id repeats, as with two histories of one run or after a
        // reset.
        if let Some(run) = &mut task.workflow_execution
            && (run.run_id.is_empty() || !self.state().runs.insert(run.run_id.clone()))
        {
            run.run_id = uuid::Uuid::new_v4().to_string();
        }
        let own_queue = task.workflow_execution_task_queue.as_ref().map(|queue| queue.name.as_str());
        let queue = queue.or(own_queue).unwrap_or_default().to_owned();
        let (verdict, receiver) = oneshot::channel();
        if !self.state().without_pollers.contains(&queue) {
            self.state().replay = Some(Replay { queue: queue.clone(), task, is_dispatched: false, verdict });
            self.offers.notify_waiters();
            if let Ok(Ok(verdict)) = time::timeout(timeout, receiver).await {
                return verdict;
            }
        }
        let mut state = self.state();
        state.replay = None;
        if state.polled.contains(&queue) {
            return Err(format!("the worker did not respond within {timeout:?}"));
        }
        let why = match &state.polled {
            none if none.is_empty() => {
                "no worker has connected; it must connect to TEMPORAL_ADDRESS".to_owned()
            }
            others => format!("no worker polls the task queue {queue:?}, only {others:?}; see --task-queue"),
        };
        state.without_pollers.insert(queue);
        Err(why)
    }

    fn state(&self) -> MutexGuard<'_, ReplayState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn call(&self, request: axum::extract::Request) -> CallResult {
        let (head, body) = request.into_parts();
        let (encoding, budget) = (Encoding::of(&head.headers)?, InFlightBytes::default());
        let mut held = budget.begin(everlog_common::tenant::Tenant::Unnamed);
        let message =
            wire::read(tonic::body::Body::new(body), encoding, REQUEST_BYTES_MAX, &mut held).await?;
        match head.uri.path().rsplit('/').next().unwrap_or_default() {
            "GetSystemInfo" => return Ok(encode(&system::info())),
            // `grpc.health.v1.Health`, without which many Java workers do not start. Field 1, the status, is SERVING.
            "Check" => return Ok(Bytes::from_static(&[1 << 3, 1])),
            "DescribeNamespace" => {
                let DescribeNamespaceRequest { namespace: name, .. } = decode(message)?;
                let info =
                    NamespaceInfo { name, state: NamespaceState::Registered.into(), ..Default::default() };
                return Ok(encode(&DescribeNamespaceResponse {
                    namespace_info: Some(info),
                    ..Default::default()
                }));
            }
            "PollWorkflowTaskQueue"
                if head.headers.get("client-name").is_some_and(|sdk| sdk == "temporal-go") =>
            {
                let why =
                    "the Go SDK compares no commands for a query, so this proves nothing: use its replayer";
                return Err(Status::invalid_argument(why));
            }
            "PollWorkflowTaskQueue" => {
                return Ok(time::timeout(POLL_MAX, self.poll(decode(message)?)).await.unwrap_or_default());
            }
            "GetWorkflowExecutionHistory" => {
                let history = self.state().replay.as_ref().and_then(|replay| replay.task.history.clone());
                return Ok(encode(&GetWorkflowExecutionHistoryResponse { history, ..Default::default() }));
            }
            "RespondQueryTaskCompleted" => {
                let answer: RespondQueryTaskCompletedRequest = decode(message)?;
                let is_answered = answer.completed_type() == QueryResultType::Answered;
                self.complete(
                    &answer.task_token,
                    if is_answered { Ok(()) } else { Err(answer.error_message) },
                );
            }
            "RespondWorkflowTaskFailed" => {
                let failed: RespondWorkflowTaskFailedRequest = decode(message)?;
                self.complete(&failed.task_token, Err(failed.failure.unwrap_or_default().message));
            }
            "PollActivityTaskQueue" | "PollNexusTaskQueue" => sleep(POLL_MAX).await,
            "RecordWorkerHeartbeat" | "ResetStickyTaskQueue" | "ShutdownWorker" => {}
            other => {
                return Err(Status::unimplemented(format!(
                    "`everlog replay` serves workers only, not {other}"
                )));
            }
        }
        Ok(Bytes::new())
    }

    async fn poll(&self, request: PollWorkflowTaskQueueRequest) -> Bytes {
        let queue = request.task_queue.unwrap_or_default();
        if queue.kind() != TaskQueueKind::Sticky {
            let mut state = self.state();
            state.without_pollers.remove(&queue.name);
            state.polled.insert(queue.name.clone());
        }
        loop {
            let offered = self.offers.notified();
            if let Some(replay) = &mut self.state().replay
                && replay.queue == queue.name
                && !std::mem::replace(&mut replay.is_dispatched, true)
            {
                return encode(&replay.task);
            }
            offered.await;
        }
    }

    fn complete(&self, token: &[u8], verdict: Verdict) {
        if let Some(replay) = self.state().replay.take_if(|replay| replay.task.task_token == token) {
            // The receiver may just have timed out.
            let _ = replay.verdict.send(verdict);
        }
    }
}

fn query_task(history: History) -> Result<PollWorkflowTaskQueueResponse, String> {
    let first = history.events.first().and_then(|event| event.attributes.clone());
    let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = first else {
        return Err("not a history: it does not begin with WorkflowExecutionStarted".to_owned());
    };
    let completed =
        history.events.iter().rfind(|event| event.event_type() == EventType::WorkflowTaskCompleted);
    let Some(Attributes::WorkflowTaskCompletedEventAttributes(last)) =
        completed.and_then(|it| it.attributes.as_ref())
    else {
        return Err("no workflow task is completed in this history, so it proves nothing".to_owned());
    };
    Ok(PollWorkflowTaskQueueResponse {
        task_token: uuid::Uuid::new_v4().into_bytes().into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: started.workflow_id,
            run_id: started.original_execution_run_id,
        }),
        workflow_type: started.workflow_type,
        workflow_execution_task_queue: started.task_queue,
        previous_started_event_id: last.started_event_id,
        attempt: 1,
        query: Some(WorkflowQuery { query_type: QUERY.to_owned(), ..Default::default() }),
        history: Some(history),
        ..Default::default()
    })
}

fn decode<M: prost::Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| status::malformed(&error))
}
