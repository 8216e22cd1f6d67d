//! Applies the events and records of workflow tasks, and the removal of buffered events.

use everlog_proto::api::{
    enums::v1::TaskQueueKind,
    history::v1::{WorkflowTaskCompletedEventAttributes, WorkflowTaskScheduledEventAttributes},
};
use everlog_types::time::{Time, duration};

use super::build;
use crate::workflow::{
    execution::{Execution, Problems, WorkflowTask},
    versioning,
};

pub(super) fn scheduled(
    execution: &mut Execution,
    attributes: &WorkflowTaskScheduledEventAttributes,
    event_id: i64,
    at: Time,
) {
    let queue = attributes.task_queue.as_ref();
    let is_sticky = queue.is_some_and(|queue| queue.kind == TaskQueueKind::Sticky as i32);
    let tasks = &mut execution.tasks;
    let sticky = if is_sticky { tasks.sticky.as_ref() } else { None };
    let sticky_timeout = sticky.map(|sticky| sticky.schedule_to_start_timeout);

    tasks.has_first = true;
    tasks.pending = Some(WorkflowTask {
        scheduled_event_id: event_id,
        attempt: attributes.attempt,
        scheduled_time: at,
        original_scheduled_time: at,
        sticky_timeout,
        queue: queue.map(|queue| queue.name.clone()).unwrap_or_default(),
        start_to_close_timeout: duration(attributes.start_to_close_timeout.as_ref()),
        written: true,
    });
}

/// Schedules a transient task: a retry whose events are not yet written.
pub(super) fn transient(execution: &mut Execution, attempt: i32, scheduled_time: Time) {
    execution.tasks.pending = Some(WorkflowTask {
        scheduled_event_id: execution.next_event_id,
        attempt,
        scheduled_time,
        original_scheduled_time: scheduled_time,
        queue: execution.task_queue().to_owned(),
        sticky_timeout: None,
        start_to_close_timeout: duration(execution.start.workflow_task_timeout.as_ref()),
        written: false,
    });
}

/// Keeps the original scheduled time across a workflow task heartbeat.
pub(super) fn keep_original_schedule(execution: &mut Execution, since: Time) {
    // A paused run has got no next task.
    if let Some(task) = &mut execution.tasks.pending {
        task.original_scheduled_time = since;
    }
}

/// Moves the task from the sticky queue to the normal one.
pub(super) fn moved(execution: &mut Execution, queue: &str) {
    let task = execution.tasks.pending.as_mut().expect("only a pending task is moved");
    task.queue = queue.to_owned();
    task.sticky_timeout = None;
}

pub(super) fn unbuffered(execution: &mut Execution, index: usize) {
    assert!(index < execution.tasks.buffered.len(), "only a buffered event is removed");
    execution.tasks.buffered.remove(index);
}

pub(super) fn completed(
    execution: &mut Execution,
    attributes: &WorkflowTaskCompletedEventAttributes,
    event_id: i64,
    at: Time,
) {
    let tasks = &mut execution.tasks;
    tasks.pending = None;
    tasks.next_attempt = 1;
    tasks.last_completed_started_event_id = attributes.started_event_id;
    tasks.last_completed_event_id = event_id;
    tasks.close_attempted = false;
    tasks.awaits_transition = false;
    tasks.problems = Problems::default();

    build::completed_task(execution, attributes, event_id, at);
    versioning::task_completed(&mut execution.versioning, attributes);
}
