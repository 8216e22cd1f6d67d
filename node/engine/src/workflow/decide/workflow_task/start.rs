//! The start of a workflow task. It changes the leader's state, and normally writes nothing.

use everlog_proto::api::{
    common::v1::{WorkflowExecution, WorkflowType},
    enums::v1::{EventType, SuggestContinueAsNewReason, TaskQueueKind},
    history::v1::HistoryEvent,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::PollWorkflowTaskQueueResponse,
};
use everlog_state::{
    lease::Lease,
    workflow::{
        execution::{Execution, SentWith, WorkflowTask},
        record::InternalRecord,
    },
};

use crate::{
    deployment::{WorkerVersion, directory::Target},
    workflow::{
        decide::{Decided, query, update_delivery},
        leader_state::StartedTask,
        reply::{HistorySpan, Reply, WorkflowTaskReply},
        request::{StartWorkflowTask, TaskRouting},
        transaction::{Transaction, speculative_scheduled},
    },
};

/// The request id of a task that is returned inline with the completion of the previous one.
const INLINE_REQUEST_ID: &str = "request-from-RespondWorkflowTaskCompleted";

pub fn start_task(tx: &mut Transaction<'_>, request: &StartWorkflowTask) -> Decided {
    if !tx.execution.is_running() {
        return Ok(Some(Reply::TaskGone));
    }
    let Some(task) = tx.workflow_task() else { return Ok(Some(Reply::TaskGone)) };
    if task.scheduled_event_id != request.scheduled_event_id || task.attempt != request.attempt {
        return Ok(Some(Reply::TaskGone));
    }

    let sticky = task.sticky_timeout.is_some() && task.queue == request.queue;
    let has_no_updates =
        tx.leader_state.speculative.is_some() && tx.leader_state.updates.is_empty();
    if has_no_updates && tx.leader_state.started.is_none() {
        tx.leader_state.speculative = None;
        return Ok(Some(Reply::TaskGone));
    }

    if let Some(started) = &tx.leader_state.started {
        // The task queue retries because the reply was lost.
        let same = started.request_id == request.request_id && !request.request_id.is_empty();
        return Ok(Some(if same {
            Reply::WorkflowTask(started_reply(tx))
        } else {
            Reply::TaskGone
        }));
    }

    if !tx.execution.can_dispatch() {
        return Ok(Some(Reply::TaskGone));
    }
    if !sticky && request.queue != tx.execution.task_queue() {
        // A sticky poller for a run that is no longer sticky.
        return Ok(Some(Reply::TaskGone));
    }
    if !tx.execution.versioning.admits(request.routing.version.as_ref()) {
        // The task was offered before the run was pinned to its current version.
        return Ok(Some(Reply::TaskGone));
    }

    tx.flush_buffer();
    // New events since the failed attempt turn the transient task into a normal first attempt.
    if let Some(task) = &tx.execution.tasks.pending
        && !task.written
        && task.scheduled_event_id != tx.execution.next_event_id
    {
        tx.record(InternalRecord::NextAttempt(1));
        super::write_scheduled(tx, 1);
    }

    let worker = Worker {
        identity: &request.identity,
        request_id: &request.request_id,
        build_id: &request.build_id,
        version: request.routing.version.as_ref(),
        routing: Some(&request.routing),
        sent_with: SentWith::Poll,
        lease: request.lease,
    };
    mark_started(tx, worker, sticky, false);
    Ok(Some(Reply::WorkflowTask(started_reply(tx))))
}

/// Starts the just-scheduled task for the worker that completed or heartbeated the previous one.
pub fn start_inline(
    tx: &mut Transaction<'_>,
    identity: &str,
    build_id: &str,
    version: Option<&WorkerVersion>,
    after_heartbeat: bool,
    sent_with: SentWith,
    lease: Option<Lease>,
) -> Box<WorkflowTaskReply> {
    let request_id = INLINE_REQUEST_ID;
    let worker =
        Worker { identity, request_id, build_id, version, routing: None, sent_with, lease };
    mark_started(tx, worker, true, after_heartbeat);
    started_reply(tx)
}

/// Starts the first task for the client that requested an eager workflow start.
pub fn start_eagerly(
    tx: &mut Transaction<'_>,
    identity: &str,
    request_id: &str,
) -> Box<WorkflowTaskReply> {
    let worker = Worker {
        identity,
        request_id,
        build_id: "",
        version: None,
        routing: None,
        sent_with: SentWith::EagerStart,
        lease: None,
    };
    mark_started(tx, worker, false, false);
    if let Some(started) = &mut tx.leader_state.started {
        // Nothing of this run is persisted yet.
        started.history_bytes = 0;
    }
    started_reply(tx)
}

struct Worker<'a> {
    identity: &'a str,
    request_id: &'a str,
    build_id: &'a str,
    version: Option<&'a WorkerVersion>,
    /// The task queue's routing, or `None` for an inline or eager start.
    routing: Option<&'a TaskRouting>,
    sent_with: SentWith,
    lease: Option<Lease>,
}

/// Marks the task as started, with the values sent to the worker.
fn mark_started(tx: &mut Transaction<'_>, worker: Worker<'_>, sticky: bool, after_heartbeat: bool) {
    debug_assert!(tx.workflow_task().is_some(), "only a pending task starts");
    let Some(&WorkflowTask { scheduled_event_id, attempt, written, .. }) = tx.workflow_task()
    else {
        return;
    };
    let limits = tx.ctx.limits;
    let versioning = tx.execution.versioning.clone();

    let mut reasons = Vec::new();
    let started_event_id = tx.execution.next_event_id + i64::from(!written);
    if tx.execution.history_bytes >= limits.suggest_continue_as_new_bytes {
        reasons.push(SuggestContinueAsNewReason::HistorySizeTooLarge as i32);
    }
    if started_event_id >= limits.suggest_continue_as_new_events {
        reasons.push(SuggestContinueAsNewReason::TooManyHistoryEvents as i32);
    }
    if update_delivery::are_too_many(tx) {
        reasons.push(SuggestContinueAsNewReason::TooManyUpdates as i32);
    }

    let is_pinned_by_behavior = versioning.manual_override.is_none() && versioning.is_pinned();
    let target = match worker.routing {
        Some(routing) if is_pinned_by_behavior => {
            Some(Target { version: routing.target.clone(), revision: routing.revision })
        }
        _ => None,
    };

    query::attach(tx);
    let timeout = super::start_to_close_timeout(tx, attempt);
    tx.leader_state.started = Some(StartedTask {
        scheduled_event_id: if written { scheduled_event_id } else { tx.execution.next_event_id },
        started_event_id,
        attempt,
        time: tx.now(),
        identity: worker.identity.to_owned(),
        request_id: worker.request_id.to_owned(),
        build_id: worker.build_id.to_owned(),
        version: worker.version.cloned(),
        revision: match worker.routing {
            _ if worker.version.is_none() => 0,
            Some(routing) if !versioning.is_pinned() => routing.revision,
            _ => versioning.revision,
        },
        target_changed: target.as_ref().is_some_and(|target| versioning.is_news(target)),
        target,
        history_bytes: tx.execution.history_bytes,
        suggest_continue_as_new: !reasons.is_empty(),
        suggest_reasons: reasons,
        history_hash: tx.execution.history_hash,
        nonce: tx.ctx.rng(),
        sent_with: worker.sent_with,
        is_sent_again: false,
        timeout,
        deadline: tx.now() + timeout,
        fetched_event_id: 0,
        sticky,
        updates: update_delivery::attach(tx, after_heartbeat),
        // The growing timeout of a task that keeps failing is its backoff, which also has to hold
        // if the workflow's code kills each worker.
        lease: worker.lease.filter(|_| attempt <= limits.workflow_task_attempts_before_backoff),
    });
}

/// Builds the poll response for the started task. A sticky worker gets only the new events.
pub fn started_reply(tx: &Transaction<'_>) -> Box<WorkflowTaskReply> {
    let execution = &tx.execution;
    let unstarted = StartedTask::default();
    let started = tx.leader_state.started.as_ref().unwrap_or(&unstarted);
    let scheduled_time = tx.workflow_task().map(|task| task.scheduled_time).unwrap_or_default();

    let key = execution.key().clone();
    let from = if started.sticky { execution.tasks.last_completed_started_event_id + 1 } else { 1 };
    let response = PollWorkflowTaskQueueResponse {
        task_token: started.token(key.clone()).encode(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: execution.workflow_id().to_owned(),
            run_id: execution.run_id().to_owned(),
        }),
        workflow_type: Some(WorkflowType { name: execution.workflow_type().to_owned() }),
        previous_started_event_id: execution.tasks.last_completed_started_event_id,
        started_event_id: started.started_event_id,
        attempt: started.attempt,
        workflow_execution_task_queue: Some(TaskQueue {
            name: execution.task_queue().to_owned(),
            kind: TaskQueueKind::Normal as i32,
            normal_name: String::new(),
        }),
        scheduled_time: Some(scheduled_time.proto()),
        started_time: Some(started.time.proto()),
        queries: query::attached(tx),
        messages: update_delivery::outgoing(tx, &started.updates, started.started_event_id),
        ..Default::default()
    };

    let to = execution.history_length();
    let history = HistorySpan { run: key, from, to, rows: Vec::new(), suffix: unwritten(tx) };
    Box::new(WorkflowTaskReply { response, history })
}

/// The started task's events that are not yet written.
fn unwritten(tx: &Transaction<'_>) -> Vec<HistoryEvent> {
    let leader_state = &tx.leader_state;
    unwritten_events(
        &tx.execution,
        leader_state.speculative.as_ref(),
        leader_state.started.as_ref(),
    )
}

/// The workflow task's events that are not yet written, as history reads must show them.
pub fn unwritten_events(
    execution: &Execution,
    speculative: Option<&WorkflowTask>,
    started: Option<&StartedTask>,
) -> Vec<HistoryEvent> {
    if !execution.is_running() {
        return Vec::new();
    }
    let Some(task) = execution.tasks.pending.as_ref().or(speculative) else { return Vec::new() };

    let scheduled_event_id =
        if task.written { task.scheduled_event_id } else { execution.next_event_id };
    let timeout = started.map_or(task.start_to_close_timeout, |started| started.timeout);

    // An event takes two kilobytes, and a growing vector would begin with four.
    let mut events =
        Vec::with_capacity(usize::from(!task.written) + usize::from(started.is_some()));
    if !task.written {
        events.push(HistoryEvent {
            event_id: scheduled_event_id,
            event_time: Some(task.scheduled_time.proto()),
            event_type: EventType::WorkflowTaskScheduled as i32,
            attributes: Some(match speculative {
                Some(task) => speculative_scheduled(execution, task),
                None => super::transient_scheduled(execution, task.attempt, timeout),
            }),
            ..Default::default()
        });
    }

    let Some(started) = started else { return events };
    events.push(HistoryEvent {
        event_id: started.started_event_id,
        event_time: Some(started.time.proto()),
        event_type: EventType::WorkflowTaskStarted as i32,
        task_id: if task.written { execution.task_id(started.started_event_id) } else { 0 },
        attributes: Some(super::started_attributes(started)),
        ..Default::default()
    });
    events
}
