//! Dispatch of activity attempts to workers.

use everlog_proto::api::{
    common::v1::WorkflowExecution, enums::v1::TimeoutType, history::v1::history_event::Attributes,
    workflowservice::v1::PollActivityTaskQueueResponse,
};
use everlog_state::{
    activity::ActivityRecord,
    base::token::{DeliveryId, TaskToken, TokenTask},
    semaphore::Holder,
    workflow::{
        execution::{Activity, ActivityStart, Execution},
        record::{Event, InternalRecord, Record},
    },
};

use crate::workflow::{
    decide::{CompletedTask, Decided, claim::lacking_claim, workflow_task},
    reply::Reply,
    request::{StartActivityTask, TaskRouting},
    transaction::Transaction,
};

pub use everlog_state::workflow::pending::priority;

/// Records an offered attempt as started by a poller. Idempotent by the poll's request id.
pub fn start_task(tx: &mut Transaction<'_>, request: &StartActivityTask) -> Decided {
    let now = tx.now();
    let gone = Ok(Some(Reply::TaskGone));
    let Some(activity) = tx.execution.activities.get(&request.scheduled_event_id) else {
        return gone;
    };
    if !tx.execution.is_running() || activity.attempt != request.attempt {
        return gone;
    }

    let priority = priority(&tx.execution, activity);
    let input_event_id = activity.is_input_in_history.then_some(request.scheduled_event_id);
    match &activity.started {
        Some(start) if start.request_id != request.request_id => return gone,
        Some(_) => {}
        // A pause or an option change invalidates earlier offers.
        None if !tx.execution.can_dispatch() => return gone,
        None if activity.is_paused() || activity.stamp != request.stamp => return gone,
        None if activity.scheduled_time > now || activity.waits_for_slot() => return gone,
        None if must_transition(tx, &request.routing) => {
            // A workflow task must first move the run to the worker's deployment version.
            workflow_task::schedule_if_needed(tx);
            // That task may keep failing. Meanwhile the activities would block the backlog.
            if tx.execution.tasks.pending.is_some() && !tx.execution.tasks.awaits_transition {
                tx.record(InternalRecord::AwaitsTransition);
            }
            return gone;
        }
        None => {
            let holder = Holder::Activity(request.scheduled_event_id);
            let priority_key = priority.as_ref().map_or(0, |priority| priority.priority_key);
            if let Some(claim) =
                lacking_claim(activity, tx.execution.key(), holder, priority_key, tx.ctx.limits)
            {
                tx.record(InternalRecord::Claim { holder, claim: Some(Box::new(claim)) });
                return gone;
            }

            let start = ActivityStart {
                time: now,
                identity: request.identity.clone(),
                request_id: request.request_id.clone(),
                build_id: request.build_id.clone(),
                version: request.routing.version.clone(),
                control_queue: request.control_queue.clone(),
                lease: request.lease,
                is_lease_released: false,
            };
            begin(tx, request.scheduled_event_id, start);
        }
    }

    let task = task(&tx.execution, request.scheduled_event_id).expect("the attempt is started");
    let task = PollActivityTaskQueueResponse { priority, ..task };
    Ok(Some(Reply::ActivityTask(Box::new(task), input_event_id)))
}

/// Undoes the start of an attempt that never reached a worker, so that it is dispatched again.
pub fn undo_start(tx: &mut Transaction<'_>, token: &TaskToken) {
    let TokenTask::Activity { scheduled_event_id, started, request_id, .. } = &token.task else {
        return;
    };
    let activity = tx.execution.activities.get(scheduled_event_id);
    if tx.execution.is_running()
        && activity.is_some_and(|activity| activity.is_started_by(request_id, *started))
    {
        tx.record_activity(*scheduled_event_id, ActivityRecord::Returned);
    }
}

/// Whether the activity follows the run's deployment version, but the poller has another one. The
/// deployment's routing has then changed, and the run must transition first.
fn must_transition(tx: &Transaction<'_>, routing: &TaskRouting) -> bool {
    let versioning = &tx.execution.versioning;
    !routing.independent
        && !versioning.is_pinned()
        && versioning.version() != routing.version.as_ref()
}

/// Starts an activity eagerly, for the worker whose workflow task scheduled it. The caller checks
/// that the command requested this and that it is enabled. Returns `None` if a later command of the
/// same task canceled the activity or closed the run, or if the task queue has a concurrency limit.
pub fn start_eagerly(
    tx: &mut Transaction<'_>,
    scheduled_event_id: i64,
    request_id: &str,
    completed: &CompletedTask<'_>,
) -> Option<PollActivityTaskQueueResponse> {
    let activity = tx.execution.activities.get(&scheduled_event_id)?;
    if activity.started.is_some() || tx.ctx.limits.queue_concurrency.contains_key(activity.queue())
    {
        return None;
    }

    let start = ActivityStart {
        time: tx.now(),
        identity: completed.identity.to_owned(),
        request_id: request_id.to_owned(),
        build_id: completed.build_id.to_owned(),
        version: completed.version.cloned(),
        control_queue: completed.control_queue.to_owned(),
        lease: completed.namespaces.activity_lease,
        is_lease_released: false,
    };
    let lacks_input = activity.is_input_in_history;
    begin(tx, scheduled_event_id, start);

    let mut task = task(&tx.execution, scheduled_event_id).expect("the attempt is started");
    if lacks_input {
        // Event ids ascend, and each record before this one has at most one event.
        let first_id = tx.records.iter().flat_map(Record::events).next()?.id;
        let later = tx.records.get(usize::try_from(scheduled_event_id - first_id).ok()?..)?;
        let event =
            later.iter().flat_map(Record::events).find(|event| event.id == scheduled_event_id)?;
        attach_input(&mut task, event.into_owned().decode());
    }
    Some(task)
}

/// The request id of an eager start. It names the delivery, and the workflow task that made it.
pub(in crate::workflow::decide) fn eager_request_id(
    tx: &Transaction<'_>,
    task: &CompletedTask<'_>,
    scheduled_event_id: i64,
) -> String {
    let id = task.namespaces.delivery.map_or_else(|| tx.ctx.uuid(), DeliveryId::request_id);
    let suffix = eager_suffix(task.nonce, scheduled_event_id);
    format!("{}{suffix}", &id[..id.len() - suffix.len()])
}

fn eager_suffix(nonce: u64, scheduled_event_id: i64) -> String {
    format!("{:08x}", (nonce ^ scheduled_event_id.cast_unsigned()) as u32)
}

/// Undoes the eager starts of a completed workflow task, whose worker has repeated the completion
/// and so has not received them. Returns whether any was undone.
///
/// A proxy may have repeated the request, and have delivered the first response. So an attempt that
/// must not run twice is used up: it times out now if another can follow, and otherwise stays
/// started.
pub fn undo_eager_starts(tx: &mut Transaction<'_>, completed: &TaskToken) -> bool {
    let TokenTask::Workflow { nonce, .. } = completed.task else { return false };
    let is_stranded = |(id, activity): &(&i64, &Activity)| {
        let Some(start) = &activity.started else { return false };
        start.request_id.ends_with(&eager_suffix(nonce, **id))
    };

    let activities = tx.execution.activities.iter().map(|(id, activity)| (id, &**activity));
    let stranded: Vec<i64> = activities.filter(is_stranded).map(|(id, _)| *id).collect();

    let mut is_undone = false;
    for id in stranded {
        if super::must_be_durable_before_dispatch(super::records::pending(tx, id)) {
            let timeout = super::failure::timeout(TimeoutType::StartToClose);
            is_undone |= super::retry(tx, id, Some(&timeout)).is_ok();
        } else {
            tx.record_activity(id, ActivityRecord::Returned);
            is_undone = true;
        }
    }
    is_undone
}

/// Completes a task with the input and header of its Scheduled event, because the state has no copy
/// of large ones.
pub fn attach_input(task: &mut PollActivityTaskQueueResponse, scheduled: Event) {
    if let Some(Attributes::ActivityTaskScheduledEventAttributes(attributes)) =
        scheduled.event.attributes
    {
        task.input = attributes.input;
        task.header = attributes.header;
    }
}

fn begin(tx: &mut Transaction<'_>, scheduled_event_id: i64, start: ActivityStart) {
    let attempt = super::records::pending(tx, scheduled_event_id).attempt;
    tx.record_activity(scheduled_event_id, ActivityRecord::Started { attempt, start });
}

/// The poll response for the started attempt. The frontend fills in the namespace name.
fn task(execution: &Execution, scheduled_event_id: i64) -> Option<PollActivityTaskQueueResponse> {
    let activity = execution.activities.get(&scheduled_event_id)?;
    let start = activity.started.as_ref()?;
    let token = activity.token(execution.key(), scheduled_event_id)?;
    let scheduled = &activity.scheduled;
    // Temporal sends workers the original timeouts, even if updated ones apply.
    let original = activity.original_options();

    Some(PollActivityTaskQueueResponse {
        task_token: token.encode(),
        workflow_type: execution.start.workflow_type.clone(),
        workflow_execution: Some(WorkflowExecution {
            workflow_id: execution.workflow_id().to_owned(),
            run_id: execution.run_id().to_owned(),
        }),
        activity_type: scheduled.activity_type.clone(),
        activity_id: scheduled.activity_id.clone(),
        header: scheduled.header.clone(),
        input: scheduled.input.clone(),
        heartbeat_details: activity.heartbeat_details.clone().map(|details| details.0),
        scheduled_time: Some(activity.first_scheduled_time.proto()),
        current_attempt_scheduled_time: Some(activity.scheduled_time.proto()),
        started_time: Some(start.time.proto()),
        attempt: activity.attempt,
        schedule_to_close_timeout: original.schedule_to_close_timeout,
        start_to_close_timeout: original.start_to_close_timeout,
        heartbeat_timeout: original.heartbeat_timeout,
        retry_policy: scheduled.retry_policy.clone(),
        priority: scheduled.priority.clone(),
        ..Default::default()
    })
}
