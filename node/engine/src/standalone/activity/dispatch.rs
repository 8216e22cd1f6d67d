//! Dispatch of activity attempts to workers.

use everlog_proto::api::{
    common::v1::WorkflowExecution, workflowservice::v1::PollActivityTaskQueueResponse,
};
use everlog_state::{
    activity::ActivityRecord,
    base::token::{TaskToken, TokenTask},
    semaphore::{Holder, Ticket, TicketMessage},
    standalone::{record::StandaloneRecord, state::Standalone},
    workflow::{execution::ActivityStart, worker_command::CancelCommands},
};

use super::record;
use crate::{
    standalone::{request::StartStandaloneTask, transaction::Transaction},
    workflow::{
        decide::claim::lacking_claim,
        message::{self, Message, MessageKey, Outcome},
        reply::Reply,
    },
};

pub use everlog_state::standalone::rows::stored_task;

/// Adds the attempt to the backlog if its backoff or start delay has expired.
pub(in crate::standalone) fn end_backoff(tx: &mut Transaction<'_>) {
    let activity = tx.state.running_activity().map(|body| &body.activity);
    if activity
        .is_some_and(|activity| activity.is_backing_off() && activity.scheduled_time <= tx.ctx.now)
    {
        record(tx, [ActivityRecord::BackoffEnded]);
    }
}

/// Records an offered attempt as started by a poller. Idempotent by the poll's request id.
pub fn start_task(tx: &mut Transaction<'_>, request: &StartStandaloneTask) -> Reply {
    let now = tx.ctx.now;
    let Some(body) = tx.state.running_activity() else { return Reply::TaskGone };
    let activity = &body.activity;
    if activity.attempt != request.attempt {
        return Reply::TaskGone;
    }

    match &activity.started {
        Some(start) if start.request_id != request.request_id => return Reply::TaskGone,
        Some(_) => {}
        // A pause or an option change invalidates earlier offers.
        None if activity.is_paused() || activity.stamp != request.stamp => return Reply::TaskGone,
        None if activity.scheduled_time > now || activity.waits_for_slot() => {
            return Reply::TaskGone;
        }
        None => {
            let priority_key =
                activity.scheduled.priority.as_ref().map_or(0, |priority| priority.priority_key);
            let run = &tx.state.run.run;
            if let Some(claim) = lacking_claim(
                activity,
                run,
                Holder::StandaloneActivity,
                priority_key,
                tx.ctx.limits,
            ) {
                record(tx, [ActivityRecord::Claim(Some(Box::new(claim)))]);
                return Reply::TaskGone;
            }

            let start = ActivityStart {
                time: now,
                identity: request.identity.clone(),
                request_id: request.request_id.clone(),
                build_id: request.build_id.clone(),
                version: None,
                control_queue: request.control_queue.clone(),
                lease: request.lease,
                is_lease_released: false,
            };
            let attempt = activity.attempt;
            tx.record(StandaloneRecord::Sdk {
                name: request.sdk_name.clone(),
                version: request.sdk_version.clone(),
            });
            record(tx, [ActivityRecord::Started { attempt, start }]);
        }
    }

    let task = task(&tx.state).expect("the attempt has started");
    Reply::ActivityTask(Box::new(task), None)
}

/// Undoes the start of an attempt that never reached a worker, so that it is dispatched again. A
/// cancellation or reset requested in the meantime waits for the end of that attempt.
pub fn undo_start(tx: &mut Transaction<'_>, token: &TaskToken) -> Reply {
    if let TokenTask::StandaloneActivity { started, request_id, .. } = &token.task
        && tx.state.is_running()
        && tx.state.activity().is_some_and(|body| body.activity.is_started_by(request_id, *started))
    {
        record(tx, [ActivityRecord::Returned]);
    }
    Reply::Done
}

/// Handles a message from the semaphore. Replying `Unknown` releases the slot.
pub fn on_semaphore_message(
    tx: &mut Transaction<'_>,
    kind: TicketMessage,
    ticket: &Ticket,
) -> Outcome {
    let Some(claim) = tx.state.claim().filter(|claim| claim.ticket == *ticket) else {
        return Outcome::Unknown;
    };
    if let Some(claim) = claim.after(kind) {
        record(tx, [ActivityRecord::Claim(Some(Box::new(claim)))]);
    }
    Outcome::Done
}

/// The pending command to cancel the started attempt, if there is one.
pub fn cancel_command(state: &Standalone) -> Option<Message> {
    let control_queue = state.queue_to_cancel_on()?.to_owned();
    let commands = CancelCommands { control_queue, tokens: vec![token(state)?] };
    Some(message::worker_commands(
        state.run.run.clone(),
        MessageKey::CancelStandaloneActivity,
        commands,
    ))
}

pub fn cancel_command_sent(tx: &mut Transaction<'_>) -> Reply {
    if tx.state.queue_to_cancel_on().is_some() {
        record(tx, [ActivityRecord::CancelCommandSent]);
    }
    Reply::Done
}

/// The token of the started attempt.
pub fn token(state: &Standalone) -> Option<TaskToken> {
    let activity = &state.activity()?.activity;
    let start = activity.started.as_ref()?;
    let task = TokenTask::StandaloneActivity {
        attempt: activity.attempt,
        started: start.time,
        request_id: start.request_id.clone(),
        generation: activity.generation,
        lease: start.lease,
    };
    Some(TaskToken { run: state.run.run.clone(), task })
}

/// The poll response for the started attempt.
fn task(state: &Standalone) -> Option<PollActivityTaskQueueResponse> {
    let body = state.activity()?;
    let activity = &body.activity;
    let start = activity.started.as_ref()?;
    let scheduled = &activity.scheduled;

    Some(PollActivityTaskQueueResponse {
        task_token: token(state)?.encode(),
        propagated_nexus_serialization_context: state.serialization_context(),
        workflow_execution: Some(WorkflowExecution::default()),
        activity_type: scheduled.activity_type.clone(),
        activity_id: scheduled.activity_id.clone(),
        header: state.args.header.clone().map(|header| header.0),
        input: state.args.input.clone().map(|input| input.0),
        heartbeat_details: activity.heartbeat_details.clone().map(|details| details.0),
        // SDKs add the schedule-to-close timeout to this, which counts from the end of the start
        // delay.
        scheduled_time: Some(activity.first_scheduled_time.proto()),
        current_attempt_scheduled_time: Some(activity.scheduled_time.proto()),
        started_time: Some(start.time.proto()),
        attempt: activity.attempt,
        schedule_to_close_timeout: scheduled.schedule_to_close_timeout,
        start_to_close_timeout: scheduled.start_to_close_timeout,
        heartbeat_timeout: scheduled.heartbeat_timeout,
        retry_policy: scheduled.retry_policy.clone(),
        priority: scheduled.priority.clone(),
        activity_run_id: state.run_id().to_owned(),
        ..Default::default()
    })
}
