//! Speculative workflow tasks (Temporal's docs/architecture/speculative-workflow-task.md).
//!
//! A rejected update must leave no trace, so the task that delivers updates to an idle workflow is only in the leader's
//! memory. It has the event ids of a normal task, and becomes one as soon as any event is written, including its own
//! results. If the worker only rejects updates, the task is discarded, and the response has the event id to which the
//! worker must roll back.

use std::time::Duration;

use everlog_proto::api::{
    enums::v1::{EventType, TaskQueueKind},
    history::v1::{WorkflowTaskScheduledEventAttributes, history_event::Attributes},
    protocol::v1::Message,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::RespondWorkflowTaskCompletedRequest,
};

use crate::{
    base::{
        event::is_close,
        time::{Time, duration, proto_duration},
    },
    workflow::{
        decide::update::MessageKind,
        execution::{Execution, WorkflowTask},
        pending,
        transaction::Transaction,
    },
};
pub use everlog_state::workflow::pending::stamp;

/// The time for which a speculative task waits on a normal queue. It is then written, so that users can see it.
const SCHEDULE_TO_START_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of events since the last task that a worker with this capability can roll back.
const ROLLBACK_EVENTS_MAX: i64 = 10;

/// The scheduled or started workflow task, which may be transient or speculative.
pub fn pending<'a>(tx: &'a Transaction<'_>) -> Option<&'a WorkflowTask> {
    tx.execution.tasks.pending.as_ref().or(tx.leader_state.speculative.as_ref())
}

/// Schedules a task for the admitted updates, unless a pending task will deliver them.
pub fn schedule_for_updates(tx: &mut Transaction<'_>) {
    if !pending::lacks_task_for_updates(&tx.execution, &tx.leader_state) {
        return;
    }
    if tx.execution.tasks.next_attempt > 1 {
        return super::schedule(tx);
    }

    let execution = &tx.execution;
    let sticky = execution.tasks.sticky.as_ref();
    tx.leader_state.speculative = Some(WorkflowTask {
        scheduled_event_id: execution.next_event_id,
        attempt: 1,
        scheduled_time: tx.now(),
        original_scheduled_time: tx.now(),
        queue: sticky.map_or_else(|| execution.task_queue().to_owned(), |sticky| sticky.queue.clone()),
        sticky_timeout: sticky.map(|sticky| sticky.schedule_to_start_timeout),
        start_to_close_timeout: duration(execution.start.workflow_task_timeout.as_ref()),
        written: false,
    });
    tx.leader_state.moved_to_normal = false;
}

/// The schedule-to-start deadline of a speculative task.
pub fn start_deadline(task: &WorkflowTask) -> Time {
    task.scheduled_time + task.sticky_timeout.unwrap_or(SCHEDULE_TO_START_TIMEOUT)
}

/// Converts the speculative task to a normal one before an event is added. If the event closes the run and the task is
/// not started, it is dropped instead.
pub fn before_event(tx: &mut Transaction<'_>, kind: EventType) {
    if kind == EventType::WorkflowTaskScheduled {
        return;
    }
    if is_close(kind) && tx.leader_state.started.is_none() {
        tx.leader_state.speculative = None;
    }
    write(tx, "");
}

/// Writes the Scheduled event of the speculative task. If the task is started, `identity` replaces the identity in its
/// Started event.
pub(super) fn write(tx: &mut Transaction<'_>, identity: &str) {
    let Some(task) = tx.leader_state.speculative.take() else { return };
    if let Some(started) = &mut tx.leader_state.started {
        started.identity = identity.to_owned();
    }
    let attributes = scheduled(&tx.execution, &task);
    tx.event_at(task.scheduled_time, attributes);
}

/// The Scheduled event of the task, as it is or will be written.
pub(super) fn scheduled(execution: &Execution, task: &WorkflowTask) -> Attributes {
    let normal_name = execution.task_queue().to_owned();
    let task_queue = match task.sticky_timeout {
        Some(_) => TaskQueue { name: task.queue.clone(), kind: TaskQueueKind::Sticky as i32, normal_name },
        None => {
            TaskQueue { name: normal_name, kind: TaskQueueKind::Normal as i32, normal_name: String::new() }
        }
    };
    Attributes::WorkflowTaskScheduledEventAttributes(WorkflowTaskScheduledEventAttributes {
        task_queue: Some(task_queue),
        start_to_close_timeout: Some(proto_duration(task.start_to_close_timeout)),
        attempt: task.attempt,
    })
}

/// Whether the speculative task can be discarded: the worker only rejected updates, and is able to roll back.
pub(super) fn is_discardable(tx: &Transaction<'_>, request: &RespondWorkflowTaskCompletedRequest) -> bool {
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
    let events_since = tx.execution.next_event_id - (tx.execution.tasks.last_completed_started_event_id + 2);
    let is_rejection = |message: &Message| MessageKind::of(message) == Some(MessageKind::Rejection);
    (0..=max).contains(&events_since) && request.messages.iter().all(is_rejection)
}
