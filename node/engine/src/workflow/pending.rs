//! Pending tasks, messages and timers of a run.
//!
//! They are computed from the mutable state instead of being kept in an outbox, so a new leader needs no recovery step.
//! The rows of tasks, pending work and wake-ups are only indexes. Executing a task twice is harmless, because every
//! effect is keyed by run, event id and attempt.

use std::collections::BTreeMap;

use everlog_proto::api::{common::v1::Priority, enums::v1::ParentClosePolicy};

use crate::{
    base::{
        fairness::Fairness,
        mutant::{self, Mutant},
        time::Time,
    },
    task::{Offer, OfferedTask},
    workflow::{
        decide::{activity, update, workflow_task},
        execution::{Activity, Child, Execution, Externals, WorkflowTask},
        leader_state::{LeaderState, QueryState},
        message::MessageKey,
        nexus::{Attempts, PendingCall, callback},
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
pub(crate) fn workflow_offer(execution: &Execution, task: &WorkflowTask, sticky: bool) -> Offer {
    let queue = if sticky { &task.queue } else { execution.task_queue() };
    // Each new leader creates a new speculative task. Using the admission time keeps the updates from moving to the
    // back of a long task queue each time.
    let since =
        execution.updates.admitted.values().map(|update| update.time).fold(task.scheduled_time, Time::min);
    let stamp = if execution.tasks.pending.is_some() { 0 } else { workflow_task::stamp(task) };
    let WorkflowTask { scheduled_event_id, attempt, .. } = *task;
    let task = OfferedTask::Workflow { scheduled_event_id, attempt, sticky, stamp };
    offer(execution, queue, task, since, execution.start.priority.as_ref())
}

/// The waiting workflow task if it has no row, because it is sticky or speculative. Both time out within seconds.
pub fn unstored_workflow_task(execution: &Execution, leader_state: &LeaderState) -> Option<Offer> {
    let task = match &execution.tasks.pending {
        Some(task) => task.sticky_timeout.map(|_| task),
        None => leader_state.speculative.as_ref(),
    };
    let task = task.filter(|_| execution.can_dispatch() && leader_state.started.is_none())?;
    Some(workflow_offer(execution, task, task.sticky_timeout.is_some() && !leader_state.moved_to_normal))
}

fn has_stored_tasks(execution: &Execution) -> bool {
    execution.can_dispatch() && !execution.deleted
}

fn has_stored_activities(execution: &Execution) -> bool {
    has_stored_tasks(execution) && !(execution.tasks.awaits_transition && execution.tasks.pending.is_some())
}

/// The pending workflow task if it has a row. It keeps that row while a worker has it.
pub fn stored_workflow_task(execution: &Execution) -> Option<Offer> {
    let task = execution.tasks.pending.as_ref().filter(|task| task.sticky_timeout.is_none())?;
    has_stored_tasks(execution).then(|| workflow_offer(execution, task, false))
}

/// The task of an activity, if it waits for a worker.
pub fn stored_activity_task(execution: &Execution, scheduled_event_id: i64) -> Option<Offer> {
    let activity = execution.activities.get(&scheduled_event_id)?;
    (has_stored_activities(execution) && activity.is_in_backlog()).then(|| {
        let task =
            OfferedTask::Activity { scheduled_event_id, attempt: activity.attempt, stamp: activity.stamp };
        let priority = activity::priority(execution, activity);
        offer(execution, activity.queue(), task, activity.scheduled_time, priority.as_ref())
    })
}

/// All tasks of the run that have a row.
pub fn stored_tasks(execution: &Execution) -> impl Iterator<Item = Offer> {
    let activities = execution.activities.keys().filter_map(|id| stored_activity_task(execution, *id));
    stored_workflow_task(execution).into_iter().chain(activities)
}

/// Visits the scheduled event id of each activity whose task or claim may differ between two states of a run.
pub fn changed_activities(before: Option<&Execution>, after: &Execution, mut visit: impl FnMut(i64)) {
    let Some(before) = before else { return after.activities.keys().copied().for_each(visit) };
    let mode = |run: &Execution| {
        (run.is_running(), has_stored_activities(run), run.has_completed_task(), run.skipping.skipped)
    };
    if mode(before) == mode(after)
        && before.start.priority == after.start.priority
        && before.versioning == after.versioning
    {
        before.activities.diff(&after.activities, |id, _, _| visit(*id));
    } else {
        let finished = before.activities.keys().filter(|id| !after.activities.contains_key(id));
        finished.chain(after.activities.keys()).copied().for_each(visit);
    }
}

/// The run's pending outgoing messages.
pub fn messages(execution: &Execution) -> Vec<MessageKey> {
    let mut keys = Vec::new();
    if execution.deleted {
        return keys;
    }
    let callbacks = callback::pending(execution).map(|(delivery, _)| MessageKey::Callback(delivery));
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
        keys.extend(execution.parent.awaits_release.then_some(MessageKey::Release));
        // A run needs no slot before it has work for a worker.
        let needs_worker = execution.tasks.has_first || !execution.updates.admitted.is_empty();
        let acquiring = execution.requested_claims().filter(|_| needs_worker);
        keys.extend(acquiring.map(|claim| MessageKey::Ticket(claim.ticket.holder)));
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
    let left = execution
        .children
        .flagged(Child::AWAITS_CLOSED_PARENT)
        .take_while(|_| !execution.is_ended_by_reset());
    keys.extend(left.map(|(id, child)| match child.policy() {
        ParentClosePolicy::Abandon if !child.is_started() => MessageKey::Child(*id),
        _ => MessageKey::ChildOfClosed(*id),
    }));
    keys.extend(execution.parent.report.as_ref().map(|_| MessageKey::Parent));
    keys.extend(callbacks);
    keys
}

/// The pending messages that may be sent at `now`. Failed calls wait for their backoff.
pub fn due_messages(execution: &Execution, now: Time) -> Vec<MessageKey> {
    let mut keys = messages(execution);
    let now = execution.run_time(now);
    let callbacks = callback::due(callback::pending(execution), now);
    keys.retain(|key| {
        let attempts = match key {
            MessageKey::NexusStart(id, _) => execution.nexus.operations.get(id).map(|o| &o.start),
            MessageKey::NexusCancel(id, _) => {
                let operation = execution.nexus.operations.get(id);
                operation.and_then(|operation| operation.cancel.as_ref()).map(|cancel| &cancel.attempts)
            }
            MessageKey::Callback(delivery) => return callbacks.contains(delivery),
            _ => None,
        };
        attempts.is_none_or(|attempts| attempts.next_time <= now)
    });
    if !execution.children.is_empty() && !execution.externals.is_empty() {
        keep_order(execution, &mut keys);
    }
    keys
}

/// Holds back messages so that a child receives its start, then signals and cancel requests, then its parent's close.
/// The transport itself may reorder them.
fn keep_order(execution: &Execution, keys: &mut Vec<MessageKey>) {
    let Externals { signals, cancels } = &execution.externals;
    let rank = |key: &MessageKey| match key {
        MessageKey::Child(id) => Some((&execution.children.get(id)?.initiated.workflow_id, 0_u8)),
        MessageKey::Signal(id) => {
            Some((&signals.get(id)?.initiated.workflow_execution.as_ref()?.workflow_id, 1))
        }
        MessageKey::Cancel(id) => {
            Some((&cancels.get(id)?.initiated.workflow_execution.as_ref()?.workflow_id, 1))
        }
        MessageKey::ChildOfClosed(id) => Some((&execution.children.get(id)?.initiated.workflow_id, 2)),
        _ => None,
    };
    let mut first = BTreeMap::new();
    for (to, rank) in keys.iter().filter_map(rank) {
        let first = first.entry(to).or_insert(rank);
        *first = rank.min(*first);
    }
    keys.retain(|key| rank(key).is_none_or(|(to, rank)| first.get(to) == Some(&rank)));
}

/// Whether a new leader must load the run, because it has pending work other than stored tasks and timers.
pub fn has_work(execution: &Execution) -> bool {
    let has_unstored_task = match &execution.tasks.pending {
        Some(task) => task.sticky_timeout.is_some(),
        None => !execution.updates.admitted.is_empty(),
    };
    has_unstored_task && execution.can_dispatch() || !messages(execution).is_empty()
}

/// Whether the run is closed and has no pending messages, so that only its deletion remains.
pub fn is_finished(execution: &Execution) -> bool {
    !execution.is_running() && messages(execution).is_empty()
}

/// Whether the run has a task or message that is in flight or due at `now`. `completes_async` selects the started
/// attempts that do not count, because their workers left them to be completed asynchronously.
pub fn has_active_work(
    execution: &Execution,
    now: Time,
    completes_async: impl Fn(&Activity) -> bool,
) -> bool {
    let own = execution.run_time(now);
    let needs_worker = |activity: &Activity| match activity.started {
        Some(_) => !completes_async(activity),
        None => execution.can_dispatch() && activity.wants_worker() && activity.scheduled_time <= own,
    };
    !due_messages(execution, now).is_empty()
        || execution.is_running() && execution.activities.values().any(|activity| needs_worker(activity))
        || execution.can_dispatch()
            && (execution.tasks.pending.is_some() || !execution.updates.admitted.is_empty())
}

/// The run's earliest deadline according to its persisted state. A wake-up row is stored for it, so that an idle run
/// needs no memory.
pub fn wake_at(execution: &Execution) -> Option<Time> {
    earliest(execution, None).map(|own| execution.wall_time(own))
}

/// Like [`wake_at`], but including the leader's state. A started task has no schedule-to-start timeout, and a call
/// whose backoff has expired is a pending message, not a timer.
pub fn wake_at_of_leader(execution: &Execution, leader_state: &LeaderState, now: Time) -> Option<Time> {
    let now = execution.run_time(now);
    let started = leader_state.started.as_ref().map(|task| task.deadline);
    let started = started.filter(|_| !mutant::is(Mutant::StartedTaskNeverTimesOut));
    let queries = leader_state.queries.values().map(|query| query.deadline);
    let queries = queries.chain(sticky_query_deadline(execution, leader_state)).min();
    let updates = updates_wake_at(execution, leader_state, now);
    let own = [started, queries, updates, earliest(execution, Some((leader_state, now)))]
        .into_iter()
        .flatten()
        .min();
    own.map(|own| execution.wall_time(own))
}

/// The time by which the sticky worker must have answered its oldest query.
pub fn sticky_query_deadline(execution: &Execution, leader_state: &LeaderState) -> Option<Time> {
    let timeout = execution.tasks.sticky.as_ref()?.schedule_to_start_timeout;
    let sticky = leader_state.queries.values().filter(|it| it.state == QueryState::Direct { sticky: true });
    sticky.map(|query| query.offered + timeout).min()
}

/// The earliest deadline of the admitted updates: a waiter's timeout, persisting an update, or the speculative task's
/// schedule-to-start timeout. It is `now` if they have no task, for example after a leader change.
fn updates_wake_at(execution: &Execution, leader_state: &LeaderState, now: Time) -> Option<Time> {
    let unstarted = leader_state.speculative.as_ref().filter(|_| leader_state.started.is_none());
    let unpersisted = leader_state.updates.iter().filter(|update| !update.persisted);
    let due = [
        lacks_task_for_updates(execution, leader_state).then_some(now),
        leader_state.update_waiters.iter().map(|waiter| waiter.deadline).min(),
        unpersisted.map(update::persist_at).min(),
        unstarted.map(workflow_task::start_deadline),
    ];
    due.into_iter().flatten().min()
}

/// Whether admitted updates are waiting and no workflow task is pending to deliver them.
pub fn lacks_task_for_updates(execution: &Execution, leader_state: &LeaderState) -> bool {
    execution.is_running()
        && !execution.is_paused()
        && execution.tasks.pending.is_none()
        && leader_state.speculative.is_none()
        && !execution.parent.awaits_release
        && (leader_state.updates.iter().any(|update| !update.sent)
            || leader_state.lacks_persisted(&execution.updates))
}

fn earliest(execution: &Execution, leader: Option<(&LeaderState, Time)>) -> Option<Time> {
    if execution.deleted {
        return None;
    }
    let callbacks = callback::pending(execution).filter_map(|(_, it)| retry_time(&it.attempts, leader)).min();
    if !execution.is_running() {
        // Pending messages delay the deletion. They need no timer, unless they are backing off.
        let kept = execution.retain_until.filter(|_| messages(execution).is_empty());
        return kept.or(callbacks);
    }
    let mut first = callbacks;
    let mut consider = |time: Option<Time>| first = first.into_iter().chain(time).min();
    consider(execution.run_expiration);
    consider(execution.expiration());
    consider(execution.skipping.pending_target());
    if execution.is_backing_off() {
        consider(Some(execution.execution_time));
    }
    if let Some(task) = &execution.tasks.pending
        && leader.is_none_or(|(leader_state, _)| leader_state.started.is_none())
    {
        consider(task.sticky_timeout.map(|timeout| task.scheduled_time + timeout));
    }
    consider(execution.timers.summary().due);
    consider(execution.activities.summary().due);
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
fn retry_time(attempts: &Attempts, leader: Option<(&LeaderState, Time)>) -> Option<Time> {
    let pending = attempts.made > 0 && leader.is_none_or(|(_, now)| attempts.next_time > now);
    pending.then_some(attempts.next_time)
}
