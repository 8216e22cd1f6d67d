//! Workflow task handling, from the poll response to the completion request.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::command::v1::Command as WireCommand;
use everlog_proto::api::common::v1::MeteringMetadata;
use everlog_proto::api::common::v1::{Payloads, WorkflowExecution};
use everlog_proto::api::enums::v1::{QueryResultType, TaskQueueKind, WorkflowTaskFailedCause};
use everlog_proto::api::failure::v1::Failure;
use everlog_proto::api::history::v1::HistoryEvent;
use everlog_proto::api::protocol::v1::Message;
use everlog_proto::api::query::v1::WorkflowQueryResult;
use everlog_proto::api::sdk::v1::WorkflowTaskCompletedMetadata;
use everlog_proto::api::taskqueue::v1::{StickyExecutionAttributes, TaskQueue};
use everlog_proto::api::workflowservice::v1::respond_workflow_task_completed_request::Capabilities;
use everlog_proto::api::workflowservice::v1::{
    GetWorkflowExecutionHistoryRequest, PollWorkflowTaskQueueResponse,
    RespondQueryTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
    RespondWorkflowTaskFailedRequest,
};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tonic::Request;

use super::cache::Handler;
use super::flow::TaskInFlight;
use super::leases::Hold;
use super::locals::Locals;
use super::shared::{Phase, Shared};
use super::threads::{Done, Reply, WorkflowJob};
use super::{Version, activities};
use crate::Severity;
use crate::client::{Plan, Service, rpc};
use crate::error::ClientError;
use crate::failure;
use crate::interceptor::WorkflowTask;
use crate::replay::TaskError;
use crate::replay::command::Command;
use crate::replay::info::Identity;
use crate::replay::update::Update;
use crate::time::to_wire;
use crate::{SDK_NAME, SDK_VERSION};

/// Total and per-attempt timeouts for reporting a result.
const REPORT_TOTAL: Duration = Duration::from_secs(60);
const REPORT_ATTEMPT: Duration = Duration::from_secs(5);
/// Fraction of the task timeout after which a task with running local activities heartbeats, by
/// forcing a new task.
const HEARTBEAT_FRACTION: f64 = 0.8;
/// Maximum number of activities requested for eager execution per workflow task.
const EAGER_ACTIVITIES_MAX: usize = 3;

/// The task in the response to a completion, and the hold of that call.
type NextTask = Option<(PollWorkflowTaskQueueResponse, Hold)>;

/// Handles a task, and any follow-up tasks that the server returns in completion responses.
pub(super) async fn handle(
    shared: Arc<Shared>,
    task: PollWorkflowTaskQueueResponse,
    slot: OwnedSemaphorePermit,
    hold: Hold,
) {
    let mut locals = Locals::new(&shared);
    let handler = Handler::new();
    let run_id = task.workflow_execution.as_ref().map(|run| run.run_id.clone()).unwrap_or_default();
    let in_flight = shared.windows.of(&run_id).begin_task();

    let mut next = Some((task, hold));
    while let Some((task, _hold)) = next.take() {
        next = handle_one(&shared, handler, &in_flight, &mut locals, task).await;
    }

    if !locals.is_empty() {
        // The local activities are aborted here, and a cached run would wait for them forever.
        shared.threads.evict(&run_id, handler);
    }
    drop(slot);
}

async fn handle_one(
    shared: &Arc<Shared>,
    handler: Handler,
    in_flight: &TaskInFlight,
    locals: &mut Locals,
    mut task: PollWorkflowTaskQueueResponse,
) -> NextTask {
    let received = Instant::now();
    let execution = task.workflow_execution.take().unwrap_or_default();
    let run_id = execution.run_id.clone();
    let workflow = &execution.workflow_id;
    if let Some(test) = &shared.problems.test
        && task.query.is_none()
    {
        test.workflow_task(workflow);
    }

    let job = match to_job(shared, handler, &execution, &mut task, received.into_std()).await {
        Ok(job) => job,
        Err(error) => {
            // The server will redeliver the task.
            shared.problems.request_failed("read the history of workflow", workflow, &error);
            return None;
        }
    };

    let mut reply = shared.threads.advance(Box::new(job)).await;
    loop {
        reply = match reply {
            Reply::NeedHistory(mut job) => match read_history(shared, &execution, Vec::new()).await
            {
                Ok(events) => {
                    job.events =
                        until(splice(events, std::mem::take(&mut job.events)), job.started_id);
                    shared.threads.advance(job).await
                }
                Err(error) => {
                    shared.problems.request_failed(
                        "read the history of workflow",
                        workflow,
                        &error,
                    );
                    return None;
                }
            },
            Reply::Working { locals: tasks, task_timeout, next_timer } => {
                locals.begin(&execution, tasks, next_timer.is_some());
                let open_for = task_timeout
                    .mul_f64(HEARTBEAT_FRACTION)
                    .min(next_timer.unwrap_or(Duration::MAX));
                let heartbeat = received + open_for;
                tokio::select! {
                    done = locals.next() => shared.threads.local_done(&run_id, handler, done).await,
                    () = tokio::time::sleep_until(heartbeat) => shared.threads.flush(&run_id, handler).await,
                    () = shared.reached(Phase::HandingBack) => {
                        // The one cause that the server does not count as a problem of the workflow.
                        let cause = WorkflowTaskFailedCause::ForceCloseCommand;
                        report_failure(shared, &task, &execution, cause, failure::handed_back()).await;
                        return None;
                    }
                }
            }
            Reply::Done(done) => {
                if !done.heartbeat {
                    locals.clear();
                }
                notify_interceptors(shared, &task, &execution, received, None);
                in_flight.expect_results(done.commands.len());
                let completion =
                    complete(shared, handler, &task, &execution, done, locals.take_retries());
                return in_flight.complete(completion).await;
            }
            Reply::Late => {
                let message = format!(
                    "the replay of workflow {workflow:?} exceeded the workflow task timeout"
                );
                shared.problems.report(Severity::Warning, "slow replay", &message);
                return None;
            }
            // The server will redeliver the task.
            Reply::Gone => return None,
            Reply::Answer(answer) => {
                answer_query(shared, &task, answer).await;
                return None;
            }
            Reply::Failed(error) => {
                locals.clear();
                shared.threads.evict(&run_id, handler);
                if task.query.is_some() {
                    let message = format!("workflow {workflow:?} cannot be queried: {error}");
                    shared.problems.report(Severity::Error, &topic(&task, &error), &message);
                    answer_query(shared, &task, Err(error.to_string())).await;
                } else {
                    notify_interceptors(shared, &task, &execution, received, Some(&error));
                    fail(shared, &task, &execution, &error).await;
                }
                return None;
            }
        }
    }
}

/// Notifies the interceptors of a processed task.
fn notify_interceptors(
    shared: &Shared,
    task: &PollWorkflowTaskQueueResponse,
    execution: &WorkflowExecution,
    received: Instant,
    error: Option<&TaskError>,
) {
    shared.client.pool.interceptors.workflow_task(&WorkflowTask {
        workflow_id: &execution.workflow_id,
        run_id: &execution.run_id,
        workflow_type: task.workflow_type.as_ref().map_or("", |kind| &kind.name),
        took: received.elapsed(),
        error: error.map(ToString::to_string).as_deref(),
    });
}

async fn to_job(
    shared: &Shared,
    handler: Handler,
    execution: &WorkflowExecution,
    task: &mut PollWorkflowTaskQueueResponse,
    received: std::time::Instant,
) -> Result<WorkflowJob, ClientError> {
    let mut events = task.history.take().unwrap_or_default().events;
    if !task.next_page_token.is_empty() {
        let token = std::mem::take(&mut task.next_page_token);
        events.extend(read_history(shared, execution, token).await?);
    }

    let only_query = task.query.clone();
    let started_id = if only_query.is_some() { 0 } else { task.started_event_id };
    Ok(WorkflowJob {
        handler,
        identity: Identity {
            namespace: shared.client.namespace().to_owned(),
            workflow_id: execution.workflow_id.clone(),
            run_id: execution.run_id.clone(),
        },
        received,
        events: until(events, started_id),
        previous_started_id: task.previous_started_event_id,
        started_id,
        queries: std::mem::take(&mut task.queries).into_iter().collect(),
        updates: std::mem::take(&mut task.messages).into_iter().map(Update::from_message).collect(),
        only_query,
    })
}

/// Prepends the earlier part of `history` to a task's own events. A server need not return the
/// events of a speculative or transient task with the history.
fn splice(mut history: Vec<HistoryEvent>, own: Vec<HistoryEvent>) -> Vec<HistoryEvent> {
    if let Some(first) = own.first() {
        history.retain(|event| event.event_id < first.event_id);
    }
    history.extend(own);
    history
}

/// Drops the events after the task's started event, which belong to the next task.
fn until(mut events: Vec<HistoryEvent>, started_id: i64) -> Vec<HistoryEvent> {
    if started_id > 0 {
        events.retain(|event| event.event_id <= started_id);
    }
    events
}

async fn read_history(
    shared: &Shared,
    execution: &WorkflowExecution,
    next_page_token: Vec<u8>,
) -> Result<Vec<HistoryEvent>, ClientError> {
    let request = GetWorkflowExecutionHistoryRequest {
        namespace: shared.client.namespace().to_owned(),
        execution: Some(execution.clone()),
        next_page_token,
        ..Default::default()
    };
    let read_page = |request| async move {
        rpc!(shared.client.pool, Plan::quick(), get_workflow_execution_history, request)
    };
    everlog_proto::read_history(request, read_page).await
}

async fn complete(
    shared: &Arc<Shared>,
    handler: Handler,
    task: &PollWorkflowTaskQueueResponse,
    execution: &WorkflowExecution,
    done: Done,
    local_retries: u32,
) -> NextTask {
    let stays = !done.closed && !shared.is_stopping();
    let mut messages = done.rejections;
    let (commands, mut eager_slots) = match to_wire_commands(shared, done.commands, &mut messages) {
        Ok(commands) => commands,
        Err(error) => {
            shared.threads.evict(&execution.run_id, handler);
            fail(shared, task, execution, &error).await;
            return None;
        }
    };

    let sticky_queue = if stays { shared.sticky_queue.clone() } else { None };
    let request = RespondWorkflowTaskCompletedRequest {
        task_token: task.task_token.clone(),
        commands,
        messages,
        identity: shared.client.pool.identity.clone(),
        sticky_attributes: sticky_queue.map(|name| to_sticky(shared, name)),
        return_new_workflow_task: !shared.is_stopping() || done.heartbeat,
        force_create_new_workflow_task: done.heartbeat,
        metering_metadata: (local_retries > 0).then(|| MeteringMetadata {
            nonfirst_local_activity_execution_attempts: local_retries,
            ..Default::default()
        }),
        query_results: to_results(shared, done.answers),
        namespace: shared.client.namespace().to_owned(),
        resource_id: format!("workflow:{}", execution.workflow_id),
        sdk_metadata: (done.first_of_sdk || !done.sdk_flags.is_empty()).then(|| {
            WorkflowTaskCompletedMetadata {
                sdk_name: SDK_NAME.into(),
                sdk_version: SDK_VERSION.into(),
                lang_used_flags: done.sdk_flags,
                ..Default::default()
            }
        }),
        capabilities: Some(Capabilities {
            discard_speculative_workflow_task_with_events: done.may_be_discarded,
        }),
        worker_instance_key: shared.instance.clone(),
        deployment_options: shared.version.as_ref().map(Version::to_wire),
        versioning_behavior: shared
            .version
            .as_ref()
            .map_or(0, |version| version.behavior(done.is_pinned) as i32),
        ..Default::default()
    };

    let plan = Plan::slow(REPORT_ATTEMPT, REPORT_TOTAL);
    let hold = Hold::begin(shared.leases.as_ref());
    let send = |mut stub: Service, request: Request<RespondWorkflowTaskCompletedRequest>| {
        let request = hold.label(request);
        async move { stub.respond_workflow_task_completed(request).await }
    };
    match shared.client.pool.call(plan, request, send).await {
        Ok(response) => {
            hold.set_answered();
            for activity in response.activity_tasks {
                if let Some(slot) = eager_slots.pop() {
                    shared.spawn(activities::handle(
                        Arc::clone(shared),
                        activity,
                        slot,
                        hold.clone(),
                    ));
                }
            }
            response
                .workflow_task
                .filter(|task| !task.task_token.is_empty())
                .map(|task| (task, hold))
        }
        Err(error) => {
            // The cached run has produced commands that are not in the history, so it must be
            // replayed.
            shared.threads.evict(&execution.run_id, handler);
            if error.is_too_large() {
                fail(shared, task, execution, &TaskError::TooLarge(error.to_string())).await;
            } else if error.to_string().contains("UnhandledCommand") {
                // An event arrived while the workflow was closing. The next task delivers it.
                tracing::debug!(workflow = execution.workflow_id, %error, "a workflow task is repeated");
            } else {
                shared.problems.request_failed(
                    "complete a task of workflow",
                    &execution.workflow_id,
                    &error,
                );
            }
            None
        }
    }
}

/// Converts the commands, and reserves a slot for each activity requested for eager execution.
fn to_wire_commands(
    shared: &Shared,
    commands: Vec<Command>,
    messages: &mut Vec<Message>,
) -> Result<(Vec<WireCommand>, Vec<OwnedSemaphorePermit>), TaskError> {
    let mut slots = Vec::new();
    let mut wire = Vec::with_capacity(commands.len());
    for command in commands {
        if let Some(test) = &shared.problems.test
            && let Some((queue, type_name)) = command.task()
        {
            test.scheduled(queue, type_name);
        }

        let mut eager = false;
        if let Command::ScheduleActivity(schedule) = &command
            && slots.len() < EAGER_ACTIVITIES_MAX
            && !shared.is_stopping()
            && schedule.own_queue == shared.queue
            && shared.registry.find_activity(&schedule.name).is_some()
            && let Ok(slot) = Arc::clone(&shared.activity_slots.free).try_acquire_owned()
        {
            slots.push(slot);
            eager = true;
        }
        wire.push(command.into_wire(eager, messages)?);
    }
    Ok((wire, slots))
}

fn to_sticky(shared: &Shared, name: String) -> StickyExecutionAttributes {
    StickyExecutionAttributes {
        worker_task_queue: Some(TaskQueue {
            name,
            kind: TaskQueueKind::Sticky as i32,
            normal_name: shared.queue.clone(),
        }),
        schedule_to_start_timeout: Some(to_wire(shared.sticky_timeout)),
    }
}

fn to_results(
    shared: &Shared,
    answers: Vec<(String, Result<Payloads, String>)>,
) -> HashMap<String, WorkflowQueryResult> {
    let to_result = |answer: Result<Payloads, String>| match answer {
        Ok(answer) => WorkflowQueryResult {
            result_type: QueryResultType::Answered as i32,
            answer: Some(answer),
            ..Default::default()
        },
        Err(error_message) => WorkflowQueryResult {
            result_type: QueryResultType::Failed as i32,
            failure: Some(failure::plain(&error_message, "QueryFailed", false)),
            error_message: shared.client.pool.codecs.redact(&error_message),
            ..Default::default()
        },
    };
    answers.into_iter().map(|(id, answer)| (id, to_result(answer))).collect()
}

async fn answer_query(
    shared: &Shared,
    task: &PollWorkflowTaskQueueResponse,
    answer: Result<Payloads, String>,
) {
    let mut request = RespondQueryTaskCompletedRequest {
        task_token: task.task_token.clone(),
        namespace: shared.client.namespace().to_owned(),
        ..Default::default()
    };

    match answer {
        Ok(answer) => {
            request.completed_type = QueryResultType::Answered as i32;
            request.query_result = Some(answer);
        }
        Err(message) => {
            request.completed_type = QueryResultType::Failed as i32;
            request.failure = Some(failure::plain(&message, "QueryFailed", false));
            request.error_message = shared.client.pool.codecs.redact(&message);
        }
    }

    if let Err(error) =
        rpc!(shared.client.pool, Plan::quick(), respond_query_task_completed, request)
    {
        let name = task.query.as_ref().map_or("", |query| &query.query_type);
        shared.problems.request_failed("answer query", name, &error);
    }
}

/// The topic under which a task error is rate-limited: its kind and the workflow type.
fn topic(task: &PollWorkflowTaskQueueResponse, error: &TaskError) -> String {
    format!("{:?} {:?}", task.workflow_type, std::mem::discriminant(error))
}

/// Reports a task as failed. Usually only the first attempt is reported; later ones are left to
/// time out, which spaces out the retries of a stuck workflow.
async fn fail(
    shared: &Shared,
    task: &PollWorkflowTaskQueueResponse,
    execution: &WorkflowExecution,
    error: &TaskError,
) {
    let workflow = &execution.workflow_id;
    let what = format!("a task of workflow {workflow:?} failed and will be retried: {error}");
    shared.problems.report(Severity::Error, &topic(task, error), &what);
    // The server terminates a run whose completion is too large, but only if it learns of that.
    if task.attempt > 1 && !matches!(error, TaskError::TooLarge(_)) {
        return;
    }

    let (cause, kind) = match error {
        TaskError::Undecodable { .. } => {
            (WorkflowTaskFailedCause::WorkflowWorkerUnhandledFailure, "Undecodable")
        }
        TaskError::Divergence(_) => {
            (WorkflowTaskFailedCause::NonDeterministicError, "NonDeterminism")
        }
        TaskError::Panicked(_) => {
            (WorkflowTaskFailedCause::WorkflowWorkerUnhandledFailure, failure::PANIC)
        }
        TaskError::TooLarge(_) => (WorkflowTaskFailedCause::GrpcMessageTooLarge, "TooLarge"),
        _ => (WorkflowTaskFailedCause::WorkflowWorkerUnhandledFailure, "WorkflowTask"),
    };
    let failure = failure::plain(error.to_string(), kind, true);
    report_failure(shared, task, execution, cause, failure).await;
}

async fn report_failure(
    shared: &Shared,
    task: &PollWorkflowTaskQueueResponse,
    execution: &WorkflowExecution,
    cause: WorkflowTaskFailedCause,
    failure: Failure,
) {
    let workflow = &execution.workflow_id;
    let request = RespondWorkflowTaskFailedRequest {
        task_token: task.task_token.clone(),
        cause: cause as i32,
        failure: Some(failure),
        identity: shared.client.pool.identity.clone(),
        namespace: shared.client.namespace().to_owned(),
        resource_id: format!("workflow:{workflow}"),
        ..Default::default()
    };

    if let Err(error) =
        rpc!(shared.client.pool, Plan::quick(), respond_workflow_task_failed, request)
    {
        shared.problems.request_failed("report a failed task of workflow", workflow, &error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_miss_keeps_the_events_of_the_task() {
        let events = |ids: std::ops::Range<i64>| -> Vec<_> {
            ids.map(|event_id| HistoryEvent { event_id, ..Default::default() }).collect()
        };
        assert_eq!(splice(events(1..5), events(4..7)), events(1..7));
        assert_eq!(splice(events(1..5), Vec::new()), events(1..5));
    }
}
