//! The tasks, messages and timers that follow from the state of a run. Their rows are written with
//! it.

use everlog_proto::api::{common::v1::Priority, enums::v1::ParentClosePolicy};
use everlog_types::{
    mutant::{self, Mutant},
    time::Time,
};

use crate::{
    base::fairness::Fairness,
    nexus::{Attempts, PendingCall},
    task::{Offer, OfferedTask},
    workflow::{
        callbacks,
        execution::{AcceptedUpdate, Activity, Child, Execution, WorkflowTask},
        message_key::MessageKey,
        worker_command,
    },
};

/// The offer of a task that has waited `since` a time on the run's clock.
pub fn offer(
    execution: &Execution,
    queue: &str,
    task: OfferedTask,
    since: Time,
    priority: Option<&Priority>,
) -> Offer {
    let normal_queue = if queue == execution.task_queue() { "" } else { execution.task_queue() };
    Offer {
        run: execution.key().clone(),
        queue: queue.to_owned(),
        task,
        scheduled_time: execution.wall_time(since),
        priority: priority.map_or(0, |priority| priority.priority_key),
        placement: execution.versioning.placement(normal_queue, !execution.has_completed_task()),
        fairness: Fairness::of(priority),
        deadline: None,
    }
}

/// The offer of a pending or speculative workflow task.
pub fn workflow_offer(execution: &Execution, task: &WorkflowTask, sticky: bool) -> Offer {
    let queue = if sticky { &task.queue } else { execution.task_queue() };
    // Each new leader creates a new speculative task. Using the admission time keeps the updates
    // from moving to the back of a long task queue each time.
    let since = execution
        .updates
        .admitted
        .values()
        .map(|update| update.time)
        .fold(task.scheduled_time, Time::min);

    let stamp = if execution.tasks.pending.is_some() { 0 } else { stamp(task) };
    let WorkflowTask { scheduled_event_id, attempt, .. } = *task;
    let task = OfferedTask::Workflow { scheduled_event_id, attempt, sticky, stamp };
    offer(execution, queue, task, since, execution.start.priority.as_ref())
}

fn has_stored_tasks(execution: &Execution) -> bool {
    execution.can_dispatch() && !execution.deleted
}

fn has_stored_activities(execution: &Execution) -> bool {
    has_stored_tasks(execution)
        && !(execution.tasks.awaits_transition && execution.tasks.pending.is_some())
}

/// The pending workflow task if it has a row. It keeps that row while a worker has it.
pub fn stored_workflow_task(execution: &Execution) -> Option<Offer> {
    let task = execution.tasks.pending.as_ref().filter(|task| task.sticky_timeout.is_none())?;
    has_stored_tasks(execution).then(|| workflow_offer(execution, task, false))
}

/// The task of an activity, if it waits for a worker.
pub fn stored_activity_task(execution: &Execution, scheduled_event_id: i64) -> Option<Offer> {
    let activity = execution.activities.get(&scheduled_event_id)?;
    if !has_stored_activities(execution) || !activity.is_in_backlog() {
        return None;
    }

    let task = OfferedTask::Activity {
        scheduled_event_id,
        attempt: activity.attempt,
        stamp: activity.stamp,
    };
    let priority = priority(execution, activity);
    Some(offer(execution, activity.queue(), task, activity.scheduled_time, priority.as_ref()))
}

/// All tasks of the run that have a row.
pub fn stored_tasks(execution: &Execution) -> impl Iterator<Item = Offer> {
    let activities =
        execution.activities.keys().filter_map(|id| stored_activity_task(execution, *id));
    stored_workflow_task(execution).into_iter().chain(activities)
}

/// Visits the scheduled event id of each activity whose task or claim may differ between two states
/// of a run.
pub fn changed_activities(
    before: Option<&Execution>,
    after: &Execution,
    mut visit: impl FnMut(i64),
) {
    let Some(before) = before else {
        for id in after.activities.keys() {
            visit(*id);
        }
        return;
    };

    // Every task also depends on these properties of the run, and on its priority and versioning.
    let mode = |run: &Execution| {
        (
            run.is_running(),
            has_stored_activities(run),
            run.has_completed_task(),
            run.skipping.skipped,
        )
    };
    if mode(before) == mode(after)
        && before.start.priority == after.start.priority
        && before.versioning == after.versioning
    {
        before.activities.diff(&after.activities, |id, _, _| visit(*id));
    } else {
        let finished = before.activities.keys().filter(|id| !after.activities.contains_key(id));
        for id in finished.chain(after.activities.keys()) {
            visit(*id);
        }
    }
}

/// The run's pending outgoing messages.
pub fn messages(execution: &Execution) -> Vec<MessageKey> {
    let mut keys = Vec::new();
    if execution.deleted {
        return keys;
    }

    let callbacks =
        callbacks::pending(execution).map(|(delivery, _)| MessageKey::Callback(delivery));
    keys.extend(execution.externals.signals.keys().map(|id| MessageKey::Signal(*id)));
    keys.extend(execution.externals.cancels.keys().map(|id| MessageKey::Cancel(*id)));
    keys.extend(worker_command::pending(execution).map(MessageKey::CancelActivities));

    if execution.is_running() {
        keys.extend(callbacks);

        let children = || execution.children.flagged(Child::AWAITS_OPEN_PARENT);
        let unstarted = children().filter(|(_, child)| !child.is_started());
        keys.splice(..0, unstarted.map(|(id, _)| MessageKey::Child(*id)));
        let unchecked = children().filter(|(_, child)| child.is_started());
        keys.extend(unchecked.map(|(id, _)| MessageKey::ChildOfReset(*id)));
        if execution.parent.awaits_release {
            keys.push(MessageKey::Release);
        }

        // A run needs no slot before it has work for a worker.
        if execution.tasks.has_first || !execution.updates.admitted.is_empty() {
            keys.extend(
                execution.requested_claims().map(|claim| MessageKey::Ticket(claim.ticket.holder)),
            );
        }

        for (id, operation) in &execution.nexus.operations {
            keys.extend(operation.pending_call().map(|(pending, _)| match pending {
                PendingCall::Start(made) => MessageKey::NexusStart(*id, made),
                PendingCall::Cancel(made) => MessageKey::NexusCancel(*id, made),
            }));
        }
        return keys;
    }

    if mutant::is(Mutant::MessagesOfClosedRunDropped) {
        return keys;
    }

    // After a reset, the children belong to the new run or are orphaned.
    if !execution.is_ended_by_reset() {
        let left = execution.children.flagged(Child::AWAITS_CLOSED_PARENT);
        keys.extend(left.map(|(id, child)| match child.policy() {
            ParentClosePolicy::Abandon if !child.is_started() => MessageKey::Child(*id),
            _ => MessageKey::ChildOfClosed(*id),
        }));
    }
    if execution.parent.report.is_some() {
        keys.push(MessageKey::Parent);
    }
    keys.extend(callbacks);
    keys
}

/// Whether a new leader must load the run, because it has pending work other than stored tasks and
/// timers. That includes the timeout of a started workflow task, which has no wake-up row.
pub fn has_work(execution: &Execution) -> bool {
    let has_unstored_task = match &execution.tasks.pending {
        Some(task) => task.sticky_timeout.is_some(),
        None => !execution.updates.admitted.is_empty(),
    };
    has_unstored_task && execution.can_dispatch()
        || execution.tasks.started.is_some()
        || !messages(execution).is_empty()
        || leased_activities(execution).next().is_some()
}

/// The scheduled event ids of the activities whose started attempts have a lease.
pub fn leased_activities(execution: &Execution) -> impl Iterator<Item = i64> {
    let leased = execution.is_running().then(|| execution.activities.flagged(Activity::LEASED));
    leased.into_iter().flatten().map(|(id, _)| *id)
}

/// Whether the run is closed and has no pending messages, so that only its deletion remains.
pub fn is_finished(execution: &Execution) -> bool {
    !execution.is_running() && messages(execution).is_empty()
}

/// The run's earliest deadline according to its persisted state. A wake-up row is stored for it, so
/// that an idle run needs no memory.
pub fn wake_at(execution: &Execution) -> Option<Time> {
    earliest(execution, None).map(|own| execution.wall_time(own))
}

/// The facts that only a leader knows, and that make some deadlines needless.
#[derive(Clone, Copy)]
pub struct LeaderView {
    /// Calls that were due by this time on the run's clock are in flight.
    pub now: Time,
    pub has_started_task: bool,
}

/// The earliest deadline on the run's clock.
pub fn earliest(execution: &Execution, leader: Option<LeaderView>) -> Option<Time> {
    if execution.deleted {
        return None;
    }

    let callbacks =
        callbacks::pending(execution).filter_map(|(_, it)| retry_time(&it.attempts, leader)).min();
    if !execution.is_running() {
        // Pending messages delay the deletion. They need no timer, unless they are backing off.
        let expiry = execution.retain_until.filter(|_| !execution.awaits_archival());
        let due = if messages(execution).is_empty() { expiry } else { callbacks };
        return due.into_iter().chain(execution.failure_reported_until()).min();
    }

    let mut first = callbacks;
    let mut consider = |time: Option<Time>| first = first.into_iter().chain(time).min();
    consider(execution.run_expiration);
    consider(execution.expiration());
    consider(execution.recovers_at());
    consider(execution.skipping.pending_target());
    if execution.is_backing_off() {
        consider(Some(execution.execution_time));
    }

    if let Some(task) = &execution.tasks.pending
        && leader.is_none_or(|leader| !leader.has_started_task)
    {
        consider(task.sticky_timeout.map(|timeout| task.scheduled_time + timeout));
    }
    consider(execution.timers.summary().due);
    consider(execution.activities.summary().due);
    consider(execution.updates.accepted.values().filter_map(AcceptedUpdate::long_running_at).min());

    for operation in execution.nexus.operations.values() {
        consider(operation.deadline().map(|(time, _)| time));
        consider(match operation.pending_call() {
            Some((PendingCall::Start(_), _)) => retry_time(&operation.start, leader),
            Some((PendingCall::Cancel(_), _)) => {
                operation.cancel.as_ref().and_then(|cancel| retry_time(&cancel.attempts, leader))
            }
            None => None,
        });
    }
    first
}

/// The retry time of a failed call, unless the leader is already retrying it.
fn retry_time(attempts: &Attempts, leader: Option<LeaderView>) -> Option<Time> {
    let pending = attempts.made > 0 && leader.is_none_or(|leader| attempts.next_time > leader.now);
    pending.then_some(attempts.next_time)
}

/// Distinguishes a speculative task from others, which may have the same event ids.
pub fn stamp(task: &WorkflowTask) -> u32 {
    const NANOS_PER_MICRO: i64 = 1000;
    (task.scheduled_time.0 / NANOS_PER_MICRO) as u32
}

/// The activity's effective priority: unset fields are inherited from the workflow.
pub fn priority(execution: &Execution, activity: &Activity) -> Option<Priority> {
    crate::base::fairness::inherit(
        execution.start.priority.as_ref(),
        activity.scheduled.priority.as_ref(),
    )
}
