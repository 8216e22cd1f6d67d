//! Pending tasks, messages and timers of a run, as its leader sees them.
//!
//! They are computed from the mutable state instead of being kept in an outbox, so a new leader
//! needs no recovery step. The rows of tasks, pending work and wake-ups are only indexes. Executing
//! a task twice is harmless, because every effect is keyed by run, event id and attempt.

use std::{collections::BTreeMap, time::Duration};

use everlog_state::{
    task::Offer,
    workflow::{
        execution::{Activity, Execution, Externals, WorkflowTask},
        pending::earliest,
    },
};
use everlog_types::{
    mutant::{self, Mutant},
    time::Time,
};

use crate::workflow::{
    clock_rollback,
    leader_state::{LeaderState, QueryState, StartedTask, WaitingUpdate},
    message::MessageKey,
    nexus::callback,
};

pub use everlog_state::workflow::pending::{
    LeaderView, changed_activities, has_work, is_finished, leased_activities, messages, offer,
    stored_activity_task, stored_tasks, stored_workflow_task, wake_at, workflow_offer,
};

/// The time for which a speculative task waits on a normal queue. It is then written, so that users
/// can see it.
const SCHEDULE_TO_START_TIMEOUT: Duration = Duration::from_secs(5);

/// The waiting workflow task if it has no row, because it is sticky or speculative. Both time out
/// within seconds.
pub fn unstored_workflow_task(execution: &Execution, leader_state: &LeaderState) -> Option<Offer> {
    let task = match &execution.tasks.pending {
        Some(task) if task.sticky_timeout.is_some() => task,
        Some(_) => return None,
        None => leader_state.speculative.as_ref()?,
    };
    if !execution.can_dispatch() || leader_state.started.is_some() {
        return None;
    }

    Some(workflow_offer(
        execution,
        task,
        task.sticky_timeout.is_some() && !leader_state.moved_to_normal,
    ))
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
                operation
                    .and_then(|operation| operation.cancel.as_ref())
                    .map(|cancel| &cancel.attempts)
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

/// Holds back messages so that a child receives its start, then signals and cancel requests, then
/// its parent's close. The transport itself may reorder them.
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
        MessageKey::ChildOfClosed(id) => {
            Some((&execution.children.get(id)?.initiated.workflow_id, 2))
        }
        _ => None,
    };

    let mut first = BTreeMap::new();
    for (to, rank) in keys.iter().filter_map(rank) {
        let first = first.entry(to).or_insert(rank);
        *first = rank.min(*first);
    }
    keys.retain(|key| rank(key).is_none_or(|(to, rank)| first.get(to) == Some(&rank)));
}

/// Whether the run has a task or message that is in flight or due at `now`. `completes_async`
/// selects the started attempts that do not count, because their workers left them to be completed
/// asynchronously.
pub fn has_active_work(
    execution: &Execution,
    now: Time,
    completes_async: impl Fn(&Activity) -> bool,
) -> bool {
    let own = execution.run_time(now);
    let needs_worker = |activity: &Activity| match activity.started {
        Some(_) => !completes_async(activity),
        None => {
            execution.can_dispatch() && activity.wants_worker() && activity.scheduled_time <= own
        }
    };

    !due_messages(execution, now).is_empty()
        || execution.is_running()
            && execution.activities.values().any(|activity| needs_worker(activity))
        || execution.can_dispatch()
            && (execution.tasks.pending.is_some() || !execution.updates.admitted.is_empty())
}

/// Like [`wake_at`], but including the leader's state. A started task has no schedule-to-start
/// timeout, and a call whose backoff has expired is a pending message, not a timer.
pub fn wake_at_of_leader(
    execution: &Execution,
    leader_state: &LeaderState,
    now: Time,
) -> Option<Time> {
    let now = execution.run_time(now);
    let started = match &leader_state.started {
        Some(task) if !mutant::is(Mutant::StartedTaskNeverTimesOut) => {
            Some(started_deadline(task, now))
        }
        _ => None,
    };
    let record = leader_state.record_start_at(execution);
    let queries = leader_state.queries.values().map(|query| match query.state {
        QueryState::Held { until } => until.min(query.deadline),
        _ => query.deadline,
    });
    let queries = queries.chain(sticky_query_deadline(execution, leader_state)).min();
    let leader = LeaderView { now, has_started_task: leader_state.started.is_some() };
    let updates = updates_wake_at(execution, leader_state, now);

    let own = [started, record, queries, updates, earliest(execution, Some(leader))]
        .into_iter()
        .flatten()
        .min();
    own.map(|own| execution.wall_time(own))
}

/// The start-to-close deadline of a started task. If the clock has been rolled back since its
/// start, it times out at once instead of far too late.
pub fn started_deadline(task: &StartedTask, now: Time) -> Time {
    if clock_rollback::is_ahead(task.time, now) { now } else { task.deadline }
}

/// The time by which the sticky worker must have answered its oldest query.
pub fn sticky_query_deadline(execution: &Execution, leader_state: &LeaderState) -> Option<Time> {
    let timeout = execution.tasks.sticky.as_ref()?.schedule_to_start_timeout;
    let sticky =
        leader_state.queries.values().filter(|it| it.state == QueryState::Direct { sticky: true });
    sticky.map(|query| query.offered + timeout).min()
}

/// The earliest deadline of the admitted updates: a waiter's timeout, persisting an update, or the
/// speculative task's schedule-to-start timeout. It is `now` if they have no task, for example
/// after a leader change.
fn updates_wake_at(execution: &Execution, leader_state: &LeaderState, now: Time) -> Option<Time> {
    let unstarted =
        if leader_state.started.is_none() { leader_state.speculative.as_ref() } else { None };
    let unpersisted = leader_state.updates.iter().filter(|update| !update.persisted);
    let due = [
        lacks_task_for_updates(execution, leader_state).then_some(now),
        leader_state.update_waiters.iter().map(|waiter| waiter.deadline).min(),
        unpersisted.map(WaitingUpdate::persist_at).min(),
        unstarted.map(speculative_deadline),
    ];
    due.into_iter().flatten().min()
}

/// The schedule-to-start deadline of a speculative task.
pub fn speculative_deadline(task: &WorkflowTask) -> Time {
    task.scheduled_time + task.sticky_timeout.unwrap_or(SCHEDULE_TO_START_TIMEOUT)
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
