//! Pending tasks, messages and timers of a run.
//!
//! They are computed from the mutable state instead of being stored in task queues or an outbox, so a new leader needs
//! no recovery step. [`PendingRow`] and the wake-up row only index the runs that have some.

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::enums::v1::ParentClosePolicy;
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::{self, CodecError},
        fairness::{self, Fairness},
        mutant::{self, Mutant},
        time::{Time, set_duration},
    },
    deployment::Placement,
    semaphore::Stage,
    workflow::{
        decide::{update, workflow_task},
        execution::{Activity, Execution, Externals},
        leader_state::{LeaderState, QUERY_TIMEOUT, QueryState},
        message::MessageKey,
        nexus::{Attempts, PendingCall, callback},
    },
};

/// A pending task of a run. Executing it twice is harmless, because every effect is keyed by run, event id and attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum PendingTask<'a> {
    /// A workflow task waits for a worker of this queue.
    WorkflowTask {
        queue: &'a str,
        sticky: bool,
        scheduled_event_id: i64,
        attempt: i32,
        /// 0 except for speculative tasks.
        stamp: u32,
        scheduled_time: Time,
    },
    /// An attempt of an activity waits for a worker of this queue.
    ActivityTask {
        queue: &'a str,
        scheduled_event_id: i64,
        attempt: i32,
        stamp: u32,
        scheduled_time: Time,
        priority: i32,
        fairness: Fairness,
    },
    /// A timer: the run must be processed again at this time.
    Wake(Time),
}

/// The tasks that wait for a worker at `now`.
pub fn tasks<'a>(execution: &'a Execution, leader_state: &'a LeaderState, now: Time) -> Vec<PendingTask<'a>> {
    let mut tasks = Vec::new();
    if !execution.can_dispatch() {
        return tasks;
    }
    let now = execution.run_time(now);
    if let Some(task) = execution.tasks.pending.as_ref().or(leader_state.speculative.as_ref())
        && leader_state.started.is_none()
    {
        let sticky = task.sticky_timeout.is_some() && !leader_state.moved_to_normal;
        let queue = if sticky { &task.queue } else { execution.task_queue() };
        // Each new leader creates a new speculative task. Using the admission time keeps the updates from moving to the
        // back of a long task queue each time.
        let waits_since = leader_state.updates.iter().map(|update| update.admitted).min();
        let waits_since = waits_since.unwrap_or(task.scheduled_time);
        tasks.push(PendingTask::WorkflowTask {
            queue,
            sticky,
            scheduled_event_id: task.scheduled_event_id,
            attempt: task.attempt,
            stamp: if execution.tasks.pending.is_some() { 0 } else { workflow_task::stamp(task) },
            scheduled_time: execution.wall_time(task.scheduled_time.min(waits_since)),
        });
    }
    for (id, activity) in execution.activities.iter() {
        if activity.wants_worker() && activity.scheduled_time <= now {
            let priority = crate::workflow::decide::activity::priority(execution, activity);
            tasks.push(PendingTask::ActivityTask {
                queue: activity.queue(),
                scheduled_event_id: *id,
                attempt: activity.attempt,
                stamp: activity.stamp,
                scheduled_time: execution.wall_time(activity.scheduled_time),
                priority: priority.as_ref().map_or(0, |p| p.priority_key),
                fairness: Fairness::of(priority.as_ref()),
            });
        }
    }
    tasks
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
    if execution.is_running() {
        keys.extend(callbacks);
        let unstarted = execution.children.iter().filter(|(_, child)| !child.is_started());
        keys.splice(..0, unstarted.map(|(id, _)| MessageKey::Child(*id)));
        let unchecked =
            execution.children.iter().filter(|(_, child)| child.may_have_closed && child.is_started());
        keys.extend(unchecked.map(|(id, _)| MessageKey::ChildOfReset(*id)));
        keys.extend(execution.parent.awaits_release.then_some(MessageKey::Release));
        // A run needs no slot before it has work for a worker.
        let needs_worker = execution.tasks.has_first || !execution.updates.admitted.is_empty();
        let acquiring = execution.claims().filter(|claim| needs_worker && claim.stage == Stage::Requested);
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
        .iter()
        .filter(|(_, child)| !child.close_policy_applied && !execution.is_ended_by_reset());
    keys.extend(left.filter_map(|(id, child)| match child.policy() {
        ParentClosePolicy::Abandon if !child.is_started() => Some(MessageKey::Child(*id)),
        // A child that started after the close must be released before its parent can be deleted.
        ParentClosePolicy::Abandon => (child.started_event_id == 0).then_some(MessageKey::ChildOfClosed(*id)),
        _ => Some(MessageKey::ChildOfClosed(*id)),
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
    if !execution.children.is_empty() && *execution.externals != Externals::default() {
        keep_order(execution, &mut keys);
    }
    keys
}

/// Holds back messages so that a child receives its start, then signals and cancel requests, then its parent's close.
/// The transport itself may reorder them.
fn keep_order(execution: &Execution, keys: &mut Vec<MessageKey>) {
    let Externals { signals, cancels } = &*execution.externals;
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

/// Whether the run has a pending message, or a task that is pending now or after a backoff.
pub fn has_work(execution: &Execution) -> bool {
    has_tasks(execution) || !messages(execution).is_empty()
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

/// The index row of a run with pending work. From it, a new leader can offer the run's tasks without reading the
/// mutable state, which contains payloads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PendingRow {
    /// All pending work, if it consists of a few tasks. Empty if the state must be read.
    pub tasks: Vec<PendingRowTask>,
    /// If `tasks` is not empty, the time by which the state must be read anyway.
    pub wake_at: Option<Time>,
}

/// The fields of a task that a task queue needs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PendingRowTask {
    pub queue: String,
    pub priority_key: i32,
    pub since: Time,
    pub scheduled_event_id: i64,
    pub attempt: i32,
    /// None for a workflow task.
    pub activity_stamp: Option<u32>,
    pub fairness: Fairness,
    pub placement: Placement,
}

const PENDING_ROW_KIND: u8 = b'o';
const PENDING_ROW_VERSION: u8 = 1;
/// Maximum number of activities for which the row lists tasks, because it is rebuilt on each change of the run.
const PENDING_ROW_ACTIVITIES_MAX: usize = 8;

/// The deployment versions to which a task of the run on this task queue may be dispatched.
pub fn placement(execution: &Execution, queue: &str) -> Placement {
    let normal_queue = if queue == execution.task_queue() { "" } else { execution.task_queue() };
    execution.versioning.placement(normal_queue, !execution.has_completed_task())
}

impl PendingRowTask {
    fn of(execution: &Execution, pending: PendingTask<'_>) -> Option<PendingRowTask> {
        let task = |queue: &str, since, scheduled_event_id, attempt, priority_key, fairness| PendingRowTask {
            queue: queue.to_owned(),
            priority_key,
            since,
            scheduled_event_id,
            attempt,
            activity_stamp: None,
            fairness,
            placement: placement(execution, queue),
        };
        match pending {
            PendingTask::WorkflowTask { queue, scheduled_event_id: id, attempt, scheduled_time, .. } => {
                let priority = execution.start.priority.as_ref();
                let key = priority.map_or(0, |priority| priority.priority_key);
                Some(task(queue, scheduled_time, id, attempt, key, Fairness::of(priority)))
            }
            PendingTask::ActivityTask {
                queue,
                scheduled_event_id: id,
                attempt,
                stamp,
                scheduled_time,
                priority,
                fairness,
            } => {
                let task = task(queue, scheduled_time, id, attempt, priority, fairness);
                Some(PendingRowTask { activity_stamp: Some(stamp), ..task })
            }
            PendingTask::Wake(_) => None,
        }
    }
}

impl PendingRow {
    /// Builds the row, or returns `None` if the run has no pending work.
    pub fn of(execution: &Execution) -> Option<PendingRow> {
        if !has_work(execution) {
            return None;
        }
        // A sticky task is about to time out, which needs the state anyway.
        let is_listed = execution.tasks.pending.as_ref().is_none_or(|task| task.sticky_timeout.is_none())
            && execution.activities.len() <= PENDING_ROW_ACTIVITIES_MAX
            && execution.updates.admitted.is_empty()
            && messages(execution).is_empty();
        if !is_listed {
            return Some(PendingRow::default());
        }
        let leader_state = LeaderState::default();
        let tasks = tasks(execution, &leader_state, Time::NEVER).into_iter();
        let tasks = tasks.filter_map(|pending| PendingRowTask::of(execution, pending)).collect();
        Some(PendingRow { tasks, wake_at: wake_at(execution) })
    }

    /// The run's only pending task, if that is a workflow task.
    pub fn only_workflow_task(&self) -> Option<&PendingRowTask> {
        self.tasks.first().filter(|task| self.tasks.len() == 1 && task.activity_stamp.is_none())
    }

    /// The most urgent of the run's pending tasks, if all are activities on the same queue.
    pub fn only_activities_of_one_queue(&self) -> Option<&PendingRowTask> {
        let first =
            self.tasks.iter().min_by_key(|task| (fairness::priority(task.priority_key), task.since))?;
        self.tasks
            .iter()
            .all(|task| task.activity_stamp.is_some() && task.queue == first.queue)
            .then_some(first)
    }

    /// Whether offering these tasks is all the work that the run has at `now`.
    pub fn suffices(&self, now: Time) -> bool {
        !self.tasks.is_empty()
            && self.tasks.iter().all(|task| task.since <= now)
            && self.wake_at.is_none_or(|at| at > now)
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(PENDING_ROW_KIND, PENDING_ROW_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<PendingRow, CodecError> {
        codec::decode(PENDING_ROW_KIND, PENDING_ROW_VERSION, bytes)
    }
}

/// Whether the run has a task that is pending now or after a backoff. A new leader does not load runs that only wait
/// for timers or external requests.
fn has_tasks(execution: &Execution) -> bool {
    execution.can_dispatch()
        && (execution.tasks.pending.is_some()
            || !execution.updates.admitted.is_empty()
            || execution.activities.values().any(|activity| activity.wants_worker()))
}

/// The run's earliest deadline according to its persisted state. A wake-up row is stored for it, so that an idle run
/// needs no memory.
pub fn wake_at(execution: &Execution) -> Option<Time> {
    earliest(execution, None).map(|own| execution.wall_time(own))
}

/// Like [`wake_at`], but including the leader's state. A started task has no schedule-to-start timeout, and a retry
/// whose backoff has expired is a pending task, not a timer.
pub fn wake_at_of_leader(execution: &Execution, leader_state: &LeaderState, now: Time) -> Option<Time> {
    let now = execution.run_time(now);
    let started = leader_state.started.as_ref().map(|task| task.deadline);
    let started = started.filter(|_| !mutant::is(Mutant::StartedTaskNeverTimesOut));
    // After `QUERY_TIMEOUT`, a buffered query checks whether the task queue has pollers.
    let buffered = leader_state.queries.values().filter(|query| query.state == QueryState::Buffered);
    let poller_checks = buffered.map(|query| query.offered + QUERY_TIMEOUT).filter(|at| *at > now);
    let queries = leader_state.queries.values().map(|query| query.deadline);
    let queries = queries.chain(poller_checks).chain(leader_state.task_stuck_at()).min();
    let updates = updates_wake_at(execution, leader_state, now);
    let own = [started, queries, updates, earliest(execution, Some((leader_state, now)))]
        .into_iter()
        .flatten()
        .min();
    own.map(|own| execution.wall_time(own))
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
    consider(execution.timers.values().map(|timer| timer.fire_at).min());
    for activity in execution.activities.values().filter(|activity| !activity.is_paused()) {
        consider(activity_deadline(activity));
        // A first attempt is delayed only by a reset or an unpause.
        let backs_off = execution.can_dispatch()
            && activity.wants_worker()
            && (activity.attempt > 1 || activity.scheduled_time > activity.first_scheduled_time);
        if backs_off && leader.is_none_or(|(_, now)| activity.scheduled_time > now) {
            consider(Some(activity.scheduled_time));
        }
    }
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

/// The activity's earliest timeout in its current state.
pub fn activity_deadline(activity: &Activity) -> Option<Time> {
    let a = &activity.scheduled;
    let after = |start: Time, timeout: Option<Duration>| timeout.map(|timeout| start + timeout);
    let mut deadline = activity.expiration();
    let mut consider = |time: Option<Time>| deadline = deadline.into_iter().chain(time).min();
    match &activity.started {
        None => consider(after(activity.scheduled_time, set_duration(a.schedule_to_start_timeout.as_ref()))),
        Some(start) => {
            consider(after(start.time, set_duration(a.start_to_close_timeout.as_ref())));
            let beat = activity.heartbeat_time.map_or(start.time, |beat| beat.max(start.time));
            consider(after(beat, set_duration(a.heartbeat_timeout.as_ref())));
        }
    }
    deadline
}
