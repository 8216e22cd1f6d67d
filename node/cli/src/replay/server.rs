//! A minimal server that implements only the RPCs that a worker needs to replay a history.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use everlog_proto::api::{
    common::v1::WorkflowExecution,
    enums::v1::{CommandType, EventType, NamespaceState, QueryResultType, TaskQueueKind},
    failure::v1::Failure,
    history::v1::{History, history_event::Attributes},
    namespace::v1::NamespaceInfo,
    workflowservice::v1::{
        DescribeNamespaceRequest, DescribeNamespaceResponse, GetWorkflowExecutionHistoryResponse,
        PollWorkflowTaskQueueRequest, PollWorkflowTaskQueueResponse,
        RespondQueryTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
        RespondWorkflowTaskFailedRequest,
    },
};
use parking_lot::Mutex;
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
    admission::in_flight::InFlightBytes,
    call::{CallResult, encode},
    grpc::wire::{self, Encoding},
    methods::system,
    replay::{CompletedTask, Outline, Technique, Verdict, failure_of_completion},
    status,
};

/// Long-poll timeout, shorter than the deadline of any SDK.
const POLL_MAX: Duration = Duration::from_secs(30);
const REQUEST_BYTES_MAX: usize = 4 << 20;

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
    /// The name of the worker's SDK, unless that is a supported one.
    unsupported_sdk: Option<String>,
}

struct Replay {
    queue: String,
    task: PollWorkflowTaskQueueResponse,
    last_event_id: i64,
    /// The command with which the history closes, if it does.
    close: Option<CommandType>,
    /// Set when a worker receives the task.
    technique: Option<Technique>,
    verdict: oneshot::Sender<(Verdict, Option<Technique>)>,
}

impl ReplayState {
    /// Encodes the waiting task for a poller of `queue`.
    fn dispatch(&mut self, queue: &str, technique: Technique) -> Option<Bytes> {
        let replay =
            self.replay.as_mut().filter(|it| it.queue == queue && it.technique.is_none())?;
        replay.technique = Some(technique);

        // A worker would answer a query from its cache if the run id repeats, as with two histories
        // of one run or after a reset.
        if let Some(run) = &mut replay.task.workflow_execution
            && (run.run_id.is_empty()
                || technique != Technique::FailingTask && !self.runs.insert(run.run_id.clone()))
        {
            run.run_id = uuid::Uuid::new_v4().to_string();
        }

        let suffix = technique.prepare(&mut replay.task, replay.last_event_id);
        replay.task.history.get_or_insert_default().events.extend(suffix);
        Some(encode(&replay.task))
    }
}

impl ReplayServer {
    pub(super) async fn serve(&self, listener: TcpListener) -> anyhow::Result<()> {
        let server = self.clone();
        let routes =
            axum::Router::new().fallback(async move |request: axum::extract::Request| match server
                .call(request)
                .await
            {
                Ok(answer) => wire::response(&answer, Encoding::Identity).await,
                Err(status) => wire::rejection(&status),
            });

        let connections = TcpIncoming::from(listener).with_nodelay(Some(true));
        Ok(Server::builder()
            .add_routes(Routes::from(routes))
            .serve_with_incoming(connections)
            .await?)
    }

    /// Sends a history to the worker of `queue`, or of the history's own task queue, and waits for
    /// the result.
    pub(super) async fn replay(
        &self,
        history: History,
        queue: Option<&str>,
        timeout: Duration,
    ) -> Result<(), String> {
        let mut outline = Outline::default();
        outline.extend(&history.events);
        let Some((last, earlier)) = outline.tasks.split_last() else {
            return Err(
                "no workflow task is completed in this history, so it proves nothing".to_owned()
            );
        };

        let technique = self.replay_through(&history, last, queue, timeout).await?;
        // The Go SDK compares no commands once the workflow has returned.
        if technique == Some(Technique::FailingTask)
            && closing_command(&history).is_some()
            && let Some(previous) = earlier.last()
        {
            self.replay_through(&history, previous, queue, timeout).await?;
        }
        Ok(())
    }

    /// Replays a history up to the end of the task `last`, and returns the technique that its
    /// worker needed.
    async fn replay_through(
        &self,
        history: &History,
        last: &CompletedTask,
        queue: Option<&str>,
        timeout: Duration,
    ) -> Result<Option<Technique>, String> {
        let last_event_id = last.last_event_id;
        let events = history.events.iter().take_while(|event| event.event_id <= last_event_id);
        let history = History { events: events.cloned().collect() };
        let close = closing_command(&history);
        let task = task_with(history, last.started_event_id)?;
        let own_queue =
            task.workflow_execution_task_queue.as_ref().map(|queue| queue.name.as_str());
        let queue = queue.or(own_queue).unwrap_or_default().to_owned();

        let (verdict, receiver) = oneshot::channel();
        if !self.state.lock().without_pollers.contains(&queue) {
            self.state.lock().replay = Some(Replay {
                queue: queue.clone(),
                task,
                last_event_id,
                close,
                technique: None,
                verdict,
            });
            self.offers.notify_waiters();
            if let Ok(Ok((verdict, technique))) = time::timeout(timeout, receiver).await {
                return match verdict {
                    Verdict::Compatible => Ok(technique),
                    Verdict::Incompatible(why) | Verdict::Inconclusive(why) => {
                        Err(match &self.state.lock().unsupported_sdk {
                            Some(sdk) => format!(
                                "the SDK {sdk:?} is not supported, so the history may be valid: {why}"
                            ),
                            None => why,
                        })
                    }
                };
            }
        }

        let mut state = self.state.lock();
        state.replay = None;
        if state.polled.contains(&queue) {
            return Err(format!("the worker did not respond within {timeout:?}"));
        }

        let polled = &state.polled;
        let why = if polled.is_empty() {
            "no worker has connected; it must connect to TEMPORAL_ADDRESS".to_owned()
        } else {
            format!("no worker polls the task queue {queue:?}, only {polled:?}; see --task-queue")
        };
        state.without_pollers.insert(queue);
        Err(why)
    }

    async fn call(&self, request: axum::extract::Request) -> CallResult {
        let (head, body) = request.into_parts();
        let encoding = Encoding::of(&head.headers)?;
        let budget = InFlightBytes::default();
        let mut held = budget.begin(everlog_common::tenant::Tenant::Unnamed);
        let message =
            wire::read(tonic::body::Body::new(body), encoding, REQUEST_BYTES_MAX, &mut held)
                .await?;

        match head.uri.path().rsplit('/').next().unwrap_or_default() {
            "GetSystemInfo" => return Ok(encode(&system::info())),
            // `grpc.health.v1.Health`, without which many Java workers do not start. Field 1, the
            // status, is SERVING.
            "Check" => return Ok(Bytes::from_static(&[1 << 3, 1])),
            "DescribeNamespace" => {
                let DescribeNamespaceRequest { namespace: name, .. } = decode(message)?;
                let info = NamespaceInfo {
                    name,
                    state: NamespaceState::Registered.into(),
                    ..Default::default()
                };
                return Ok(encode(&DescribeNamespaceResponse {
                    namespace_info: Some(info),
                    ..Default::default()
                }));
            }
            "PollWorkflowTaskQueue" => {
                let sdk = head
                    .headers
                    .get("client-name")
                    .and_then(|name| name.to_str().ok())
                    .unwrap_or_default();
                self.state.lock().unsupported_sdk =
                    (!Technique::supports(sdk)).then(|| sdk.to_owned());
                let technique = match Technique::of(sdk) {
                    // Its worker does not answer every such task for a file, and may exit here
                    // without harm.
                    Technique::FailingCoreTask => Technique::FailingQuery,
                    technique => technique,
                };
                let poll = self.poll(decode(message)?, technique);
                return Ok(time::timeout(POLL_MAX, poll).await.unwrap_or_default());
            }
            "GetWorkflowExecutionHistory" => {
                let history = self
                    .state
                    .lock()
                    .replay
                    .as_ref()
                    .and_then(|replay| replay.task.history.clone());
                return Ok(encode(&GetWorkflowExecutionHistoryResponse {
                    history,
                    ..Default::default()
                }));
            }
            "RespondQueryTaskCompleted" => {
                let answer: RespondQueryTaskCompletedRequest = decode(message)?;
                let is_answered = answer.completed_type() == QueryResultType::Answered;
                self.complete(
                    &answer.task_token,
                    if is_answered {
                        Verdict::Compatible
                    } else {
                        Verdict::of_error(&answer.error_message)
                    },
                );
            }
            "RespondWorkflowTaskFailed" => {
                let failed: RespondWorkflowTaskFailedRequest = decode(message)?;
                self.complete(
                    &failed.task_token,
                    self.verdict_of(&failed.failure.unwrap_or_default()),
                );
            }
            "RespondWorkflowTaskCompleted" => {
                let completion: RespondWorkflowTaskCompletedRequest = decode(message)?;
                let token = completion.task_token.clone();
                let verdict = match completion.commands.last() {
                    Some(command) if Some(command.command_type()) == self.close() => {
                        Verdict::Compatible
                    }
                    _ => self.verdict_of(&failure_of_completion(completion)),
                };
                self.complete(&token, verdict);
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

    async fn poll(&self, request: PollWorkflowTaskQueueRequest, technique: Technique) -> Bytes {
        let queue = request.task_queue.unwrap_or_default();
        if queue.kind() != TaskQueueKind::Sticky {
            let mut state = self.state.lock();
            state.without_pollers.remove(&queue.name);
            state.polled.insert(queue.name.clone());
        }

        loop {
            let offered = self.offers.notified();
            if let Some(task) = self.state.lock().dispatch(&queue.name, technique) {
                return task;
            }
            offered.await;
        }
    }

    /// The command that must close the workflow in the current replay.
    fn close(&self) -> Option<CommandType> {
        self.state.lock().replay.as_ref()?.close
    }

    fn verdict_of(&self, failure: &Failure) -> Verdict {
        match Verdict::of_failure(failure) {
            Verdict::Compatible if self.close().is_some() => {
                Verdict::of_error("the workflow continues at the point where its history closes")
            }
            verdict => verdict,
        }
    }

    fn complete(&self, token: &[u8], verdict: Verdict) {
        if let Some(replay) =
            self.state.lock().replay.take_if(|replay| replay.task.task_token == token)
        {
            // The receiver may just have timed out.
            let _ = replay.verdict.send((verdict, replay.technique));
        }
    }
}

fn closing_command(history: &History) -> Option<CommandType> {
    Some(match history.events.last()?.event_type() {
        EventType::WorkflowExecutionCompleted => CommandType::CompleteWorkflowExecution,
        EventType::WorkflowExecutionFailed => CommandType::FailWorkflowExecution,
        EventType::WorkflowExecutionCanceled => CommandType::CancelWorkflowExecution,
        EventType::WorkflowExecutionContinuedAsNew => CommandType::ContinueAsNewWorkflowExecution,
        _ => return None,
    })
}

fn task_with(
    history: History,
    previous_started_event_id: i64,
) -> Result<PollWorkflowTaskQueueResponse, String> {
    let first = history.events.first().and_then(|event| event.attributes.clone());
    let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) = first else {
        return Err("not a history: it does not begin with WorkflowExecutionStarted".to_owned());
    };

    Ok(PollWorkflowTaskQueueResponse {
        task_token: uuid::Uuid::new_v4().into_bytes().into(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: started.workflow_id,
            run_id: started.original_execution_run_id,
        }),
        workflow_type: started.workflow_type,
        workflow_execution_task_queue: started.task_queue,
        previous_started_event_id,
        attempt: 1,
        history: Some(history),
        ..Default::default()
    })
}

fn decode<M: prost::Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| status::malformed(&error))
}
