//! A worker's response to a workflow task: `RespondWorkflowTaskCompleted` or
//! `RespondWorkflowTaskFailed`.
//!
//! A completion is atomic. An invalid command rolls back the whole completion and fails the task
//! instead (service/history/api/respondworkflowtaskcompleted).

use everlog_proto::api::{
    enums::v1::{TimeoutType, WorkflowTaskFailedCause},
    failure::v1::{Failure, ServerFailureInfo, failure::FailureInfo},
    history::v1::{
        WorkflowTaskCompletedEventAttributes, WorkflowTaskFailedEventAttributes,
        history_event::Attributes,
    },
    protocol::v1::Message,
    workflowservice::v1::{
        RespondWorkflowTaskCompletedRequest, RespondWorkflowTaskCompletedResponse,
        RespondWorkflowTaskFailedRequest,
    },
};
use everlog_state::{
    base::{reject::Reject, token::TaskToken},
    lease::Lease,
    workflow::{
        execution::{SentWith, Sticky},
        record::InternalRecord,
    },
};
use everlog_types::{
    mutant::{self, Mutant},
    time::{DURATION_MAX, Time, set_duration},
};

use crate::{
    deployment::WorkerVersion,
    workflow::{
        SERVER_IDENTITY,
        decide::{
            BadCommand, CompletedTask, Decided, activity,
            command::{self, Outcome},
            local_activity, pause, query, terminate,
            update::{self, MessageKind, Messages},
            workflow_task::{self, check_token},
        },
        leader_state::StartedTask,
        reply::{CompletedReply, Reply},
        request::{Namespaces, TaskEnd},
        transaction::Transaction,
    },
};

/// Maximum number of events since the last task that a worker with this capability can roll back.
const ROLLBACK_EVENTS_MAX: i64 = 10;

pub fn complete(
    tx: &mut Transaction<'_>,
    token: &TaskToken,
    request: &RespondWorkflowTaskCompletedRequest,
    namespaces: &Namespaces,
) -> Decided {
    if !tx.execution.is_running() {
        return Err(Reject::workflow_task_not_found());
    }
    if let Err(reject) = check_token(tx, token) {
        let has_written = activity::undo_eager_starts(tx, token);
        if let Some(is_discarded) = workflow_task::resend_inline(tx, token) {
            let mut reply = completed_reply(tx, Outcome { is_discarded, ..Outcome::default() });
            reply.workflow_task = Some(workflow_task::started_reply(tx));
            return Ok(Some(Reply::Completed(Box::new(reply))));
        }
        return if has_written { Ok(Some(Reply::Rejected(reject))) } else { Err(reject) };
    }
    if tx.execution.is_paused() && request.force_create_new_workflow_task {
        let message = "Workflow is paused and force create new workflow task is not allowed.";
        return Err(Reject::FailedPrecondition(message.into()));
    }
    command::check_sequence(&request.commands)?;

    debug_assert!(tx.workflow_task().is_some(), "a started task is pending");
    let first_scheduled =
        tx.workflow_task().map(|task| task.original_scheduled_time).unwrap_or_default();
    let nonce = tx.leader_state.started.as_ref().map_or(0, |task| task.nonce);
    let heartbeat = request.force_create_new_workflow_task
        && request.commands.is_empty()
        && request.messages.is_empty();
    if heartbeat && first_scheduled + tx.ctx.limits.workflow_task_heartbeat_max < tx.now() {
        end_attempt_of_heartbeat(tx);
        return Ok(Some(Reply::HeartbeatTimedOut));
    }

    if let Some(binary) = &namespaces.bad_binary {
        let message = format!("binary {binary} is marked as bad deployment");
        return reject(tx, request, &BadCommand::new(WorkflowTaskFailedCause::BadBinary, message));
    }

    let before = tx.checkpoint();
    let executed = if is_discardable(tx, request) {
        discard(tx, request)
    } else {
        execute(tx, request, namespaces)
    };
    tx.group_markers.clear();

    match executed {
        Ok(ended) => {
            let lease = namespaces.lease;
            Ok(Some(finish(tx, request, ended, nonce, heartbeat, first_scheduled, lease)))
        }
        Err(bad) => {
            if !mutant::is(Mutant::CommandsHalfApplied) {
                tx.roll_back(before);
            }
            if bad.only_call {
                return Err(Reject::InvalidArgument(bad.message));
            }
            reject(tx, request, &bad)
        }
    }
}

pub fn fail(
    tx: &mut Transaction<'_>,
    token: &TaskToken,
    request: &RespondWorkflowTaskFailedRequest,
) -> Decided {
    if !tx.execution.is_running() {
        return Err(Reject::already_completed());
    }
    check_token(tx, token)?;

    if request.cause() == WorkflowTaskFailedCause::GrpcMessageTooLarge {
        terminate::end(tx, "GrpcMessageTooLarge", None, SERVER_IDENTITY, Vec::new());
        return Ok(Some(Reply::Done));
    }

    let failed = WorkflowTaskFailedEventAttributes {
        cause: request.cause,
        failure: request.failure.clone(),
        identity: request.identity.clone(),
        #[allow(deprecated)]
        binary_checksum: request.binary_checksum.clone(),
        ..Default::default()
    };
    workflow_task::end_attempt(tx, TaskEnd::Failed { cause: request.cause() }, Some(failed));
    workflow_task::schedule_if_needed(tx);
    Ok(Some(Reply::Done))
}

/// Fails the task and terminates the run, because the pages of its completion exceed their limit.
pub fn too_large(
    tx: &mut Transaction<'_>,
    token: &TaskToken,
    page: &RespondWorkflowTaskCompletedRequest,
) -> Decided {
    if !tx.execution.is_running() {
        return Err(Reject::workflow_task_not_found());
    }
    check_token(tx, token)?;
    let message = "workflow task completion buffer size exceeds the per-workflow limit";
    reject(tx, page, &BadCommand::too_large(WorkflowTaskFailedCause::RequestTooLarge, message))
}

fn execute(
    tx: &mut Transaction<'_>,
    request: &RespondWorkflowTaskCompletedRequest,
    namespaces: &Namespaces,
) -> Result<Outcome, BadCommand> {
    tx.write_speculative(&request.identity);
    let Some(started) = workflow_task::write_started(tx) else { return Ok(Outcome::default()) };
    tx.buffering = true;

    let deployment = request.deployment_options.as_ref();
    let version = WorkerVersion::of_worker(deployment);
    #[allow(
        deprecated,
        reason = "older workers still send these fields and expect to read them back"
    )]
    let completed = WorkflowTaskCompletedEventAttributes {
        scheduled_event_id: started.scheduled_event_id,
        started_event_id: started.started_event_id,
        identity: request.identity.clone(),
        binary_checksum: request.binary_checksum.clone(),
        worker_version: request.worker_version_stamp.clone(),
        sdk_metadata: request.sdk_metadata.clone(),
        metering_metadata: request.metering_metadata.clone(),
        versioning_behavior: request.versioning_behavior,
        worker_deployment_name: deployment
            .map(|options| options.deployment_name.clone())
            .unwrap_or_default(),
        deployment_version: version.as_ref().map(WorkerVersion::api),
        ..Default::default()
    };
    let completed_event_id = tx.event(Attributes::WorkflowTaskCompletedEventAttributes(completed));

    if tx.execution.versioning.revision != started.revision {
        tx.record(InternalRecord::RoutedBy(started.revision));
    }
    record_target(tx, &started);
    set_sticky(tx, request);

    let task = CompletedTask {
        completed_event_id,
        nonce: started.nonce,
        identity: &request.identity,
        build_id: build_of(request),
        control_queue: &request.worker_control_task_queue,
        version: version.as_ref(),
        namespaces,
    };
    let mut messages = Messages::new(&request.messages, completed_event_id);
    let outcome = command::run(tx, &request.commands, &mut messages, task)?;
    local_activity::observe(tx, request);

    if !request.force_create_new_workflow_task && tx.execution.is_running() {
        update::reject_unanswered(tx);
    }
    Ok(outcome)
}

/// Remembers the target version of which the worker was told, until the target is the run's own
/// version again. An override makes the run forget it.
fn record_target(tx: &mut Transaction<'_>, started: &StartedTask) {
    let versioning = &tx.execution.versioning;
    let notified = match &started.target {
        _ if versioning.manual_override.is_some() => None,
        Some(target) if started.target_changed => Some(target.clone()),
        Some(target) if target.version == versioning.version => None,
        _ => return,
    };
    if versioning.notified != notified || versioning.declined.is_some() {
        tx.record(InternalRecord::TargetNotified(notified));
    }
}

/// Whether the speculative task can be discarded: the worker only rejected updates, and is able to
/// roll back.
fn is_discardable(tx: &Transaction<'_>, request: &RespondWorkflowTaskCompletedRequest) -> bool {
    if tx.leader_state.speculative.is_none()
        || !request.commands.is_empty()
        || request.force_create_new_workflow_task
    {
        return false;
    }

    let can_roll_back = request
        .capabilities
        .as_ref()
        .is_some_and(|capabilities| capabilities.discard_speculative_workflow_task_with_events);
    let max = if can_roll_back { ROLLBACK_EVENTS_MAX } else { 0 };
    // The number of events after the last task's Started and Completed events.
    let events_since =
        tx.execution.next_event_id - (tx.execution.tasks.last_completed_started_event_id + 2);
    let is_rejection = |message: &Message| MessageKind::of(message) == Some(MessageKind::Rejection);
    (0..=max).contains(&events_since) && request.messages.iter().all(is_rejection)
}

/// Discards a speculative task whose updates were all rejected.
fn discard(
    tx: &mut Transaction<'_>,
    request: &RespondWorkflowTaskCompletedRequest,
) -> Result<Outcome, BadCommand> {
    tx.leader_state.started = None;
    tx.leader_state.speculative = None;
    Messages::new(&request.messages, 0).rest(tx)?;
    update::reject_unanswered(tx);

    let is_empty = tx.is_empty();
    set_sticky(tx, request);
    tx.best_effort = is_empty;
    Ok(Outcome { is_discarded: true, ..Outcome::default() })
}

/// The build id of the worker that completes the task, or empty.
fn build_of(request: &RespondWorkflowTaskCompletedRequest) -> &str {
    #[allow(deprecated, reason = "workers without deployments send only this")]
    request.worker_version_stamp.as_ref().map_or("", |stamp| &stamp.build_id)
}

fn set_sticky(tx: &mut Transaction<'_>, request: &RespondWorkflowTaskCompletedRequest) {
    let sticky = request.sticky_attributes.as_ref().and_then(|attributes| {
        let queue = attributes.worker_task_queue.as_ref().filter(|queue| !queue.name.is_empty())?;
        // Without a timeout, the task stays on the sticky queue for as long as that has a poller.
        let timeout =
            set_duration(attributes.schedule_to_start_timeout.as_ref()).unwrap_or(DURATION_MAX);
        Some(Sticky { queue: queue.name.clone(), schedule_to_start_timeout: timeout })
    });
    if tx.execution.tasks.sticky != sticky {
        tx.record(InternalRecord::Sticky(sticky));
    }
}

/// The reply to a completion, without a next task.
fn completed_reply(tx: &Transaction<'_>, outcome: Outcome) -> CompletedReply {
    let reset_history_event_id =
        if outcome.is_discarded { tx.execution.tasks.last_completed_started_event_id } else { 0 };
    CompletedReply {
        response: RespondWorkflowTaskCompletedResponse {
            activity_tasks: outcome.eager_activities,
            reset_history_event_id,
            ..Default::default()
        },
        is_discarded: outcome.is_discarded,
        workflow_task: None,
    }
}

/// Finishes the completion of the task with this `nonce`: flushes buffered events, and schedules or
/// starts the next task. One that it starts gets the `lease`.
fn finish(
    tx: &mut Transaction<'_>,
    request: &RespondWorkflowTaskCompletedRequest,
    outcome: Outcome,
    nonce: u64,
    heartbeat: bool,
    first_scheduled: Time,
    lease: Option<Lease>,
) -> Reply {
    tx.buffering = false;
    query::task_completed(tx, &request.query_results);

    // Before the first completed task there is no event to roll back to, and SDKs take the id 0 for
    // no rollback. The worker would keep the discarded events, and skip those that get their ids.
    // After an error, it drops the run instead.
    let must_evict = outcome.is_discarded && !tx.execution.has_completed_task();

    let Outcome { is_discarded, canceled_unstarted_activity, .. } = outcome;
    let mut reply = completed_reply(tx, outcome);

    if tx.execution.is_running() {
        // Events that only attach callbacks to an accepted update need no new task.
        let is_options = |attributes: &Option<Attributes>| {
            matches!(
                attributes,
                Some(Attributes::WorkflowExecutionOptionsUpdatedEventAttributes(_))
            )
        };
        if tx.unseen == 0
            && tx.execution.tasks.buffered.iter().all(|event| is_options(&event.attributes))
        {
            tx.flush_buffer();
        }

        // Before the next task, which may start at once.
        pause::at_history_limit(tx);

        let needs_task = request.force_create_new_workflow_task
            || !tx.execution.tasks.buffered.is_empty()
            || canceled_unstarted_activity;
        if needs_task {
            workflow_task::schedule(tx);
            if heartbeat {
                tx.record(InternalRecord::OriginalSchedule(first_scheduled));
            }
        } else if tx.leader_state.updates.iter().any(|update| !update.sent) {
            // Only updates are waiting. The task can be speculative only if the worker starts it
            // inline.
            if request.return_new_workflow_task {
                workflow_task::schedule_for_updates(tx);
            } else {
                workflow_task::schedule(tx);
            }
        }

        if request.return_new_workflow_task && !must_evict && tx.workflow_task().is_some() {
            let after_heartbeat = request.force_create_new_workflow_task;
            let version = WorkerVersion::of_worker(request.deployment_options.as_ref());
            let build_id = build_of(request);
            let task = workflow_task::start_inline(
                tx,
                &request.identity,
                build_id,
                version.as_ref(),
                after_heartbeat,
                SentWith::Completion { nonce, is_discarded },
                lease,
            );
            reply.workflow_task = Some(task);
        }
    }

    query::unblock(tx);
    if must_evict {
        let message = "The first workflow task only rejected updates, so it was discarded.";
        return Reply::Rejected(Reject::NotFound(message.into()));
    }
    Reply::Completed(Box::new(reply))
}

/// Fails the task because of an invalid command, and returns the reason to the worker.
fn reject(
    tx: &mut Transaction<'_>,
    request: &RespondWorkflowTaskCompletedRequest,
    bad: &BadCommand,
) -> Decided {
    let unhandled = bad.cause == WorkflowTaskFailedCause::UnhandledCommand;
    let attempt = tx.workflow_task().map_or(1, |task| task.attempt);
    let text = bad.text();
    if attempt > 1 && !unhandled && !bad.terminates {
        // Write nothing: the task will time out, which slows down a broken worker.
        return Err(Reject::InvalidArgument(text));
    }

    let failure = Failure {
        message: text.clone(),
        failure_info: Some(FailureInfo::ServerFailureInfo(ServerFailureInfo::default())),
        ..Failure::default()
    };
    let failed = WorkflowTaskFailedEventAttributes {
        cause: bad.cause as i32,
        failure: Some(failure),
        identity: request.identity.clone(),
        #[allow(deprecated)]
        binary_checksum: request.binary_checksum.clone(),
        ..Default::default()
    };

    // The worker is not at fault for an event that it could not see, and its next task can serve
    // the updates.
    if !unhandled {
        update::fail_sent(tx);
    }
    workflow_task::end_attempt(tx, TaskEnd::Failed { cause: bad.cause }, Some(failed));
    if bad.terminates {
        terminate::end(tx, &text, None, SERVER_IDENTITY, Vec::new());
    } else {
        if unhandled {
            tx.record(InternalRecord::CloseAttempted(true));
        }
        workflow_task::schedule_if_needed(tx);
    }
    Ok(Some(Reply::Rejected(Reject::InvalidArgument(text))))
}

fn end_attempt_of_heartbeat(tx: &mut Transaction<'_>) {
    workflow_task::end_attempt(tx, TaskEnd::TimedOut(TimeoutType::StartToClose), None);
    if tx.execution.tasks.sticky.is_some() {
        tx.record(InternalRecord::Sticky(None));
    }
    tx.record(InternalRecord::NextAttempt(1));
    workflow_task::schedule_if_needed(tx);
}
