//! Workflow tasks: scheduled, started, failed, timed out. [`super::task_response`] handles the
//! worker's response.
//!
//! At first only the leader knows that a task is started ([`crate::workflow::leader_state`]). The
//! Started event gets its id at once, but is written together with the event that ends the task.
//! The next leader learns of the start from a record or from the task token (`failover`).

mod fail;
mod failover;
mod lease;
mod speculative;
mod start;

pub use fail::{end_attempt, fail_started, fail_waiting, no_poller, undo_start, wake};
pub use failover::{check_token, lost_start, record_start, record_start_if_needed, resend_inline};
pub use lease::end_lease;
pub use speculative::schedule_for_updates;
pub use start::{start_eagerly, start_inline, start_task, started_reply, unwritten_events};

use std::time::Duration;

use everlog_proto::api::{
    common::v1::WorkerVersionStamp,
    enums::v1::TaskQueueKind,
    history::v1::{
        WorkflowTaskScheduledEventAttributes, WorkflowTaskStartedEventAttributes,
        history_event::Attributes,
    },
    taskqueue::v1::TaskQueue,
};
use everlog_state::{
    base::reject::Reject,
    workflow::{
        execution::{Execution, WorkflowTask},
        record::InternalRecord,
    },
};
use everlog_types::time::proto_duration;
use everlog_util::backoff::Backoff;

use crate::workflow::{
    SERVER_IDENTITY, decide::Decided, leader_state::StartedTask, reply::Reply,
    transaction::Transaction,
};

/// The request id in the Started event of a task that no poller started.
const NO_POLLER: &str = "emptyUuid";

/// Schedules a workflow task, unless one is pending or the first one is backing off.
pub fn schedule_if_needed(tx: &mut Transaction<'_>) {
    if !tx.execution.is_backing_off() {
        schedule_even_backing_off(tx);
    }
}

/// Like [`schedule_if_needed`], but ignores the backoff; for example for a cancel request.
pub fn schedule_even_backing_off(tx: &mut Transaction<'_>) {
    let execution = &tx.execution;
    if execution.is_running()
        && execution.tasks.pending.is_none()
        && !execution.parent.awaits_release
    {
        schedule(tx);
    }
}

/// Schedules a workflow task. A first attempt is written to the history; a retry is transient,
/// unless events were buffered. A paused run only flushes its buffered events.
pub(super) fn schedule(tx: &mut Transaction<'_>) {
    if tx.execution.is_paused() {
        return tx.flush_buffer();
    }
    if tx.leader_state.speculative.is_some() {
        return tx.write_speculative("");
    }

    if !tx.execution.tasks.buffered.is_empty() {
        tx.flush_buffer();
        tx.record(InternalRecord::NextAttempt(1));
    }

    if tx.execution.tasks.next_attempt > 1 {
        let attempt = tx.execution.tasks.next_attempt;
        tx.record(InternalRecord::TransientTask { attempt, scheduled_time: tx.now() });
    } else {
        write_scheduled(tx, 1);
    }
    tx.leader_state.moved_to_normal = false;
}

fn write_scheduled(tx: &mut Transaction<'_>, attempt: i32) {
    let task_queue = scheduled_queue(tx);
    let attributes =
        Attributes::WorkflowTaskScheduledEventAttributes(WorkflowTaskScheduledEventAttributes {
            task_queue: Some(task_queue),
            start_to_close_timeout: tx.execution.start.workflow_task_timeout,
            attempt,
        });
    tx.event(attributes);
}

fn scheduled_queue(tx: &Transaction<'_>) -> TaskQueue {
    let normal_name = tx.execution.task_queue().to_owned();
    match &tx.execution.tasks.sticky {
        Some(sticky) => TaskQueue {
            name: sticky.queue.clone(),
            kind: TaskQueueKind::Sticky as i32,
            normal_name,
        },
        None => TaskQueue {
            name: normal_name,
            kind: TaskQueueKind::Normal as i32,
            normal_name: String::new(),
        },
    }
}

/// The Scheduled event of a transient task, which is written only if the task completes.
pub(super) fn transient_scheduled(
    execution: &Execution,
    attempt: i32,
    timeout: Duration,
) -> Attributes {
    let name = execution.task_queue().to_owned();
    Attributes::WorkflowTaskScheduledEventAttributes(WorkflowTaskScheduledEventAttributes {
        task_queue: Some(TaskQueue {
            name,
            kind: TaskQueueKind::Normal as i32,
            normal_name: String::new(),
        }),
        start_to_close_timeout: Some(proto_duration(timeout)),
        attempt,
    })
}

pub(super) fn started_attributes(started: &StartedTask) -> Attributes {
    Attributes::WorkflowTaskStartedEventAttributes(WorkflowTaskStartedEventAttributes {
        scheduled_event_id: started.scheduled_event_id,
        identity: started.identity.clone(),
        request_id: started.request_id.clone(),
        suggest_continue_as_new: started.suggest_continue_as_new,
        suggest_continue_as_new_reasons: started.suggest_reasons.clone(),
        history_size_bytes: started.history_bytes,
        #[allow(deprecated, reason = "workers without deployments send only this")]
        worker_version: stamp_of(&started.build_id),
        target_worker_deployment_version_changed: started.target_changed,
        ..Default::default()
    })
}

/// A worker's build id as history events have it.
pub(in crate::workflow::decide) fn stamp_of(build_id: &str) -> Option<WorkerVersionStamp> {
    (!build_id.is_empty())
        .then(|| WorkerVersionStamp { build_id: build_id.to_owned(), use_versioning: false })
}

/// Writes the Started event of the task that is ending, preceded by its Scheduled event if it was
/// transient. Removes the task from the leader's state and returns it.
pub(super) fn write_started(tx: &mut Transaction<'_>) -> Option<StartedTask> {
    let started = tx.leader_state.started.take()?;
    debug_assert!(tx.execution.tasks.pending.is_some(), "a started task is pending");
    let &WorkflowTask { written, scheduled_time, .. } = tx.execution.tasks.pending.as_ref()?;
    if !written {
        let attributes = transient_scheduled(&tx.execution, started.attempt, started.timeout);
        tx.event_at(scheduled_time, attributes);
    }
    tx.event_at(started.time, started_attributes(&started));
    Some(started)
}

/// Writes a Started event for a task that is failed without having reached a worker.
pub(in crate::workflow::decide) fn write_synthetic_started(
    tx: &mut Transaction<'_>,
    scheduled_event_id: i64,
    history_size_bytes: i64,
) -> i64 {
    tx.event(Attributes::WorkflowTaskStartedEventAttributes(WorkflowTaskStartedEventAttributes {
        scheduled_event_id,
        identity: SERVER_IDENTITY.into(),
        request_id: NO_POLLER.into(),
        history_size_bytes,
        ..Default::default()
    }))
}

pub fn reset_sticky(tx: &mut Transaction<'_>) -> Decided {
    if !tx.execution.is_running() {
        return Err(Reject::already_completed());
    }
    if tx.execution.tasks.sticky.is_some() {
        tx.record(InternalRecord::Sticky(None));
    }
    Ok(Some(Reply::Done))
}

/// The start-to-close timeout of an attempt. After repeated failures (by default from the fourth
/// attempt on) it grows exponentially, to limit the load from broken workflow code.
pub(super) fn start_to_close_timeout(tx: &Transaction<'_>, attempt: i32) -> Duration {
    const FIRST_BACKOFF: Duration = Duration::from_secs(5);
    const RANDOM_PART: u32 = 5;
    let limits = tx.ctx.limits;
    let base = tx.workflow_task().expect("only a pending task starts").start_to_close_timeout;
    let beyond = attempt - limits.workflow_task_attempts_before_backoff;
    if beyond <= 0 {
        return base;
    }

    let backoff = Backoff::new(FIRST_BACKOFF, limits.workflow_task_retry_interval_max)
        .delay(beyond.unsigned_abs() - 1);
    // Jitter of up to a fifth keeps tasks that failed together from being retried together.
    let random = (backoff / RANDOM_PART).as_nanos() as u64;
    base + backoff - Duration::from_nanos(tx.ctx.rng() % random.max(1))
}
