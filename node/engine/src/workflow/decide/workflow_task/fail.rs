//! Workflow tasks that fail: reported by the worker, timed out, or failed by the server.
//!
//! Only the first attempt writes events. Later attempts are transient and only increment the
//! attempt number, so that a broken worker cannot fill the history
//! ([workflow_task_state_machine.go]).
//!
//! [workflow_task_state_machine.go]: https://github.com/temporalio/temporal/blob/v1.32.0/service/history/workflow/workflow_task_state_machine.go

use everlog_proto::api::{
    enums::v1::{TimeoutType, WorkflowTaskFailedCause},
    failure::v1::Failure,
    history::v1::{
        WorkflowTaskFailedEventAttributes, WorkflowTaskTimedOutEventAttributes,
        history_event::Attributes,
    },
};
use everlog_state::{
    base::token::TaskToken,
    workflow::{execution::Problems, record::InternalRecord},
};

use crate::workflow::{
    SERVER_IDENTITY,
    decide::{Decided, cause_name, query, update_delivery},
    failures::{TIMEOUT, error_text, error_type},
    pending::{speculative_deadline, started_deadline},
    reply::Reply,
    request::TaskEnd,
    transaction::Transaction,
};

/// Undoes the start of a task that never reached a worker. It is pending again.
pub fn undo_start(tx: &mut Transaction<'_>, token: &TaskToken) {
    let started = tx.leader_state.started.as_ref();
    if started.is_some_and(|task| task.has_token(token) && !task.is_sent_again) {
        tx.leader_state.started = None;
        query::release(tx);
        update_delivery::release(tx);
        if !tx.execution.tasks.buffered.is_empty() {
            tx.flush_buffer();
            super::schedule_if_needed(tx);
        }
    }
}

/// Fails the started task, if there is one.
pub fn fail_started(
    tx: &mut Transaction<'_>,
    cause: WorkflowTaskFailedCause,
    failure: Option<Failure>,
    identity: &str,
) {
    if tx.leader_state.started.is_none() {
        return;
    }

    let failed = WorkflowTaskFailedEventAttributes {
        cause: cause as i32,
        failure,
        identity: identity.to_owned(),
        ..Default::default()
    };
    end_attempt(tx, TaskEnd::Failed { cause }, Some(failed));
}

/// Ends the current attempt without a completion. The next one is not scheduled here.
pub fn end_attempt(
    tx: &mut Transaction<'_>,
    end: TaskEnd,
    failed: Option<WorkflowTaskFailedEventAttributes>,
) {
    tx.write_speculative(failed.as_ref().map_or("", |failed| &failed.identity));
    let Some(task) = tx.execution.tasks.pending.clone() else { return };
    query::release(tx);

    let started = tx.leader_state.started.clone();
    let failure = failed.as_ref().and_then(|failed| failed.failure.as_ref());
    let error = (error_text(failure), error_type(failure));
    if task.written {
        let started_event_id = started.as_ref().map_or(0, |started| started.started_event_id);
        if started.is_some() {
            super::write_started(tx);
        }
        let attributes = match &end {
            TaskEnd::Failed { .. } => {
                Attributes::WorkflowTaskFailedEventAttributes(WorkflowTaskFailedEventAttributes {
                    scheduled_event_id: task.scheduled_event_id,
                    started_event_id,
                    ..failed.expect("a failure comes with its attributes")
                })
            }
            TaskEnd::TimedOut(kind) => Attributes::WorkflowTaskTimedOutEventAttributes(
                WorkflowTaskTimedOutEventAttributes {
                    scheduled_event_id: task.scheduled_event_id,
                    started_event_id,
                    timeout_type: *kind as i32,
                },
            ),
        };
        tx.event(attributes);
    } else {
        tx.leader_state.started = None;
        tx.record(InternalRecord::TaskEnded);
    }

    let on_normal_queue = started.is_some_and(|started| !started.sticky);
    if on_normal_queue || tx.execution.tasks.sticky.is_none() {
        count_problem(tx, &end, error, task.written);
    }
    match end {
        // The task was never started, so it does not count as an attempt.
        TaskEnd::TimedOut(TimeoutType::ScheduleToStart) => count_attempt(tx, 0, on_normal_queue),
        _ => count_attempt(tx, task.attempt, on_normal_queue),
    }
    update_delivery::release(tx);
}

/// Counts consecutive task failures, for the `TemporalReportedProblems` search attribute and
/// `everlog problems`.
fn count_problem(
    tx: &mut Transaction<'_>,
    end: &TaskEnd,
    (error, error_type): (String, String),
    is_written: bool,
) {
    let before = &tx.execution.tasks.problems;
    let of = |category: &str, cause: &str| {
        vec![format!("category={category}"), format!("cause={category}Cause{cause}")]
    };
    let keywords = match end {
        // No worker is to blame.
        TaskEnd::TimedOut(TimeoutType::ScheduleToStart)
        | TaskEnd::Failed { cause: WorkflowTaskFailedCause::ForceCloseCommand } => return,
        // The cause is that of the last failure in the history.
        _ if !is_written && before.count > 0 => before.keywords.clone(),
        TaskEnd::Failed { cause } => of("WorkflowTaskFailed", &cause_name(*cause)),
        TaskEnd::TimedOut(_) => of("WorkflowTaskTimedOut", "StartToClose"),
    };

    let count = before.count + 1;
    let are_reported = (1..=count).contains(&tx.ctx.limits.task_problems_before_report);
    let is_error = matches!(end, TaskEnd::Failed { cause } if *cause != WorkflowTaskFailedCause::UnhandledCommand);
    let error = match end {
        TaskEnd::Failed { cause } if error.is_empty() => cause_name(*cause),
        TaskEnd::Failed { .. } => error,
        // Most SDKs report only the first failure, and let the later attempts time out.
        TaskEnd::TimedOut(_) if before.is_persistent => before.error.clone(),
        TaskEnd::TimedOut(_) => {
            "the worker did not respond within the workflow task timeout".to_owned()
        }
    };

    let error_type = match end {
        TaskEnd::Failed { cause }
            if error_type.is_empty()
                || *cause != WorkflowTaskFailedCause::WorkflowWorkerUnhandledFailure =>
        {
            cause_name(*cause)
        }
        TaskEnd::Failed { .. } => error_type,
        TaskEnd::TimedOut(_) if before.is_persistent => before.error_type.clone(),
        TaskEnd::TimedOut(_) => TIMEOUT.to_owned(),
    };

    let since = if count == 1 { tx.now() } else { before.since };
    let is_persistent = count > 1 || is_error;
    tx.record(InternalRecord::TaskProblems(Problems {
        count,
        keywords,
        are_reported,
        since,
        error,
        error_type,
        is_persistent,
    }));
}

/// Fails a scheduled task that is not yet started, before the run is paused. A speculative task
/// also gets a Started event.
pub fn fail_waiting(tx: &mut Transaction<'_>) {
    if tx.leader_state.started.is_some() {
        return;
    }

    let was_speculative = tx.leader_state.speculative.is_some();
    tx.write_speculative("");
    let Some(task) = tx.execution.tasks.pending.clone() else { return };
    if task.written {
        let scheduled_event_id = task.scheduled_event_id;
        let started_event_id = if was_speculative {
            super::write_synthetic_started(tx, scheduled_event_id, 0)
        } else {
            0
        };
        let failed = WorkflowTaskFailedEventAttributes {
            scheduled_event_id,
            started_event_id,
            cause: WorkflowTaskFailedCause::WorkflowPauseRequestedBeforeTaskStarted as i32,
            identity: SERVER_IDENTITY.into(),
            ..Default::default()
        };
        tx.event(Attributes::WorkflowTaskFailedEventAttributes(failed));
    } else {
        tx.record(InternalRecord::TaskEnded);
    }

    if tx.execution.tasks.sticky.is_some() {
        tx.record(InternalRecord::Sticky(None));
    }
}

/// Sets the next attempt number and clears stickiness. A failure on the sticky queue may be due to
/// a stale cache, so it does not count as an attempt. A failure on the normal queue does, even if
/// the run is sticky to a lost worker.
fn count_attempt(tx: &mut Transaction<'_>, attempt: i32, on_normal_queue: bool) {
    let was_sticky = tx.execution.tasks.sticky.is_some();
    if was_sticky {
        tx.record(InternalRecord::Sticky(None));
    }
    let next = if was_sticky && !on_normal_queue { 1 } else { attempt + 1 };
    tx.record(InternalRecord::NextAttempt(next));
}

/// Moves the task from a sticky queue without pollers to the normal queue. Nothing is written, and
/// the sticky timeout still applies.
pub fn no_poller(tx: &mut Transaction<'_>, scheduled_event_id: i64) -> Decided {
    let task = tx.workflow_task();
    if tx.leader_state.started.is_none()
        && task.is_some_and(|task| task.scheduled_event_id == scheduled_event_id)
    {
        tx.leader_state.moved_to_normal = true;
    }
    Ok(Some(Reply::Done))
}

/// Fires the task's schedule-to-start or start-to-close timeout. Returns whether one fired.
pub fn wake(tx: &mut Transaction<'_>) -> bool {
    let now = tx.now();
    if let Some(started) = &tx.leader_state.started {
        if started_deadline(started, now) > now {
            return false;
        }
        end_attempt(tx, TaskEnd::TimedOut(TimeoutType::StartToClose), None);
        return true;
    }

    let waited_too_long = match (&tx.execution.tasks.pending, &tx.leader_state.speculative) {
        (Some(task), _) => {
            task.sticky_timeout.is_some_and(|timeout| task.scheduled_time + timeout <= now)
        }
        (None, Some(task)) => speculative_deadline(task) <= now,
        (None, None) => false,
    };
    if !waited_too_long {
        return false;
    }

    end_attempt(tx, TaskEnd::TimedOut(TimeoutType::ScheduleToStart), None);
    true
}
