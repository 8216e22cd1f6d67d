//! What a state still owes: computed, never stored, so a new leader needs no recovery of its own.

use std::{collections::BTreeMap, time::Duration};

use everlog_proto::api::enums::v1::ParentClosePolicy;
use serde::{Deserialize, Serialize};

use crate::{
    base::{
        codec::{self, CodecError},
        fairness::Fairness,
        mutant::{self, Bug},
        time::{Time, set_duration},
    },
    deployment::Placement,
    semaphore::Stage,
    workflow::{
        decide::{update, workflow_task},
        execution::{Activity, Execution, Externals},
        message::Entity,
        nexus::{Attempts, Owed, callback},
        volatile::{QUERY_TIMEOUT, QueryState, Volatile},
    },
};

/// Something to be done for a run. Doing it twice is harmless: every effect is keyed by the run, the
/// event id and the attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum PendingTask<'a> {
    /// A workflow task waits for a worker of this queue.
    WorkflowTask {
        queue: &'a str,
        sticky: bool,
        scheduled_event_id: i64,
        attempt: i32,
        /// 0 but for speculative tasks.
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
    /// Look at this run again at this moment.
    Wake(Time),
}

/// The tasks that wait for a worker at `now`.
pub fn tasks<'a>(execution: &'a Execution, volatile: &'a Volatile, now: Time) -> Vec<PendingTask<'a>> {
    let mut tasks = Vec::new();
    if !execution.hands_out() {
        return tasks;
    }
    let now = execution.own_time(now);
    if let Some(task) = execution.tasks.owed.as_ref().or(volatile.speculative.as_ref())
        && volatile.started.is_none()
    {
        let sticky = task.sticky_timeout.is_some() && !volatile.moved_to_normal;
        let queue = if sticky { &task.queue } else { execution.task_queue() };
        // Each leader makes a new task for the updates that wait, and that must not send them to the back of a
        // long queue each time.
        let waits_since = volatile.updates.iter().map(|update| update.admitted).min();
        let waits_since = waits_since.unwrap_or(task.scheduled_time);
        tasks.push(PendingTask::WorkflowTask {
            queue,
            sticky,
            scheduled_event_id: task.scheduled_event_id,
            attempt: task.attempt,
            stamp: if execution.tasks.owed.is_some() { 0 } else { workflow_task::stamp(task) },
            scheduled_time: execution.world_time(task.scheduled_time.min(waits_since)),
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
                scheduled_time: execution.world_time(activity.scheduled_time),
                priority: priority.as_ref().map_or(0, |p| p.priority_key),
                fairness: Fairness::of(priority.as_ref()),
            });
        }
    }
    tasks
}

/// What the run has to say to other workflows.
pub fn messages(execution: &Execution) -> Vec<Entity> {
    let mut entities = Vec::new();
    if execution.deleted {
        return entities;
    }
    let callbacks = callback::owed(execution).map(|(delivery, _)| Entity::Callback(delivery));
    entities.extend(execution.externals.signals.keys().map(|id| Entity::Signal(*id)));
    entities.extend(execution.externals.cancels.keys().map(|id| Entity::Cancel(*id)));
    if execution.is_running() {
        entities.extend(callbacks);
        let unstarted = execution.children.iter().filter(|(_, child)| !child.is_started());
        entities.splice(..0, unstarted.map(|(id, _)| Entity::Child(*id)));
        let unasked =
            execution.children.iter().filter(|(_, child)| child.may_have_closed && child.is_started());
        entities.extend(unasked.map(|(id, _)| Entity::ChildOfReset(*id)));
        entities.extend(execution.parent.holds.then_some(Entity::Release));
        // A run needs no slot before it has work for a worker.
        let has_work = execution.tasks.has_first || !execution.updates.admitted.is_empty();
        let asking = execution.claims().filter(|claim| has_work && claim.stage == Stage::Asking);
        entities.extend(asking.map(|claim| Entity::Ticket(claim.ticket.holder)));
        for (id, operation) in &execution.nexus.operations {
            entities.extend(operation.owed().map(|(owed, _)| match owed {
                Owed::Start(made) => Entity::NexusStart(*id, made),
                Owed::Cancel(made) => Entity::NexusCancel(*id, made),
            }));
        }
        return entities;
    }
    if mutant::is(Bug::MessagesOfClosedRunForgotten) {
        return entities;
    }
    // Where a reset has ended the run, its children belong to the run that the reset made, or to nobody.
    let left =
        execution.children.iter().filter(|(_, child)| !child.told_of_close && !execution.is_ended_by_reset());
    entities.extend(left.filter_map(|(id, child)| match child.policy() {
        ParentClosePolicy::Abandon if !child.is_started() => Some(Entity::Child(*id)),
        // One that was started after the close is released before its parent can be deleted.
        ParentClosePolicy::Abandon => (child.started_event_id == 0).then_some(Entity::ChildOfClosed(*id)),
        _ => Some(Entity::ChildOfClosed(*id)),
    }));
    entities.extend(execution.parent.report.as_ref().map(|_| Entity::Parent));
    entities.extend(callbacks);
    entities
}

/// What of it may be said now: what has failed before is put off for a while.
pub fn due_messages(execution: &Execution, now: Time) -> Vec<Entity> {
    let mut entities = messages(execution);
    let now = execution.own_time(now);
    let callbacks = callback::due(callback::owed(execution), now);
    entities.retain(|entity| {
        let attempts = match entity {
            Entity::NexusStart(id, _) => execution.nexus.operations.get(id).map(|o| &o.start),
            Entity::NexusCancel(id, _) => {
                let operation = execution.nexus.operations.get(id);
                operation.and_then(|operation| operation.cancel.as_ref()).map(|cancel| &cancel.attempts)
            }
            Entity::Callback(delivery) => return callbacks.contains(delivery),
            _ => None,
        };
        attempts.is_none_or(|attempts| attempts.next_time <= now)
    });
    if !execution.children.is_empty() && *execution.externals != Externals::default() {
        keep_order(execution, &mut entities);
    }
    entities
}

/// Messages overtake each other. So a child hears of its start, then of signals and cancel requests, then of its
/// parent's close: each waits for those before it.
fn keep_order(execution: &Execution, entities: &mut Vec<Entity>) {
    let Externals { signals, cancels } = &*execution.externals;
    let rank = |entity: &Entity| match entity {
        Entity::Child(id) => Some((&execution.children.get(id)?.initiated.workflow_id, 0_u8)),
        Entity::Signal(id) => Some((&signals.get(id)?.initiated.workflow_execution.as_ref()?.workflow_id, 1)),
        Entity::Cancel(id) => Some((&cancels.get(id)?.initiated.workflow_execution.as_ref()?.workflow_id, 1)),
        Entity::ChildOfClosed(id) => Some((&execution.children.get(id)?.initiated.workflow_id, 2)),
        _ => None,
    };
    let mut first = BTreeMap::new();
    for (to, rank) in entities.iter().filter_map(rank) {
        let first = first.entry(to).or_insert(rank);
        *first = rank.min(*first);
    }
    entities.retain(|entity| rank(entity).is_none_or(|(to, rank)| first.get(to) == Some(&rank)));
}

/// Whether the run owes something to the world: a task, now or as soon as a back-off passes, or a message.
pub fn owes(execution: &Execution) -> bool {
    owes_tasks(execution) || !messages(execution).is_empty()
}

/// Whether nothing will happen to the run any more, but for its deletion.
pub fn is_settled(execution: &Execution) -> bool {
    !execution.is_running() && messages(execution).is_empty()
}

/// Whether a worker or the messenger is busy with the run, or has something to do for it at this moment. Workers may
/// have left attempts to somebody else.
pub fn is_worked_on(execution: &Execution, now: Time, is_left: impl Fn(&Activity) -> bool) -> bool {
    let own = execution.own_time(now);
    let has_work = |activity: &Activity| match activity.started {
        Some(_) => !is_left(activity),
        None => execution.hands_out() && activity.wants_worker() && activity.scheduled_time <= own,
    };
    !due_messages(execution, now).is_empty()
        || execution.is_running() && execution.activities.values().any(|activity| has_work(activity))
        || execution.hands_out() && (execution.tasks.owed.is_some() || !execution.updates.admitted.is_empty())
}

/// The row of a run that has something pending. With it a new leader offers the run's tasks without reading its state,
/// which holds payloads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PendingRow {
    /// All that is pending, if that is a few tasks. Empty if the state has to be read.
    pub tasks: Vec<PendingRowTask>,
    /// When the state has to be read at the latest, if there are tasks.
    pub wake_at: Option<Time>,
}

/// All that a queue needs to know of a task.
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
/// The row is made anew with each change of its run, so it lists the tasks only of runs with few activities.
const PENDING_ROW_ACTIVITIES_MAX: usize = 8;

/// Where a task of a run may go, if it waits at this queue.
pub fn placement(execution: &Execution, queue: &str) -> Placement {
    let normal_queue = if queue == execution.task_queue() { "" } else { execution.task_queue() };
    execution.versioning.placement(normal_queue, !execution.has_completed_task())
}

impl PendingRowTask {
    fn of(execution: &Execution, todo: PendingTask<'_>) -> Option<PendingRowTask> {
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
        match todo {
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
    /// None if the run owes nothing.
    pub fn of(execution: &Execution) -> Option<PendingRow> {
        if !owes(execution) {
            return None;
        }
        // A sticky task is about to time out, which needs the state anyway.
        let is_listed = execution.tasks.owed.as_ref().is_none_or(|task| task.sticky_timeout.is_none())
            && execution.activities.len() <= PENDING_ROW_ACTIVITIES_MAX
            && execution.updates.admitted.is_empty()
            && messages(execution).is_empty();
        if !is_listed {
            return Some(PendingRow::default());
        }
        let volatile = Volatile::default();
        let tasks = tasks(execution, &volatile, Time::NEVER).into_iter();
        let tasks = tasks.filter_map(|todo| PendingRowTask::of(execution, todo)).collect();
        Some(PendingRow { tasks, wake_at: wake_at(execution) })
    }

    /// The run's only pending task, if that is a workflow task.
    pub fn only_workflow_task(&self) -> Option<&PendingRowTask> {
        self.tasks.first().filter(|task| self.tasks.len() == 1 && task.activity_stamp.is_none())
    }

    /// Whether offering these tasks is all that has to be done for the run now.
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

/// Whether the run owes a task now or will as soon as a back-off passes. Runs that only wait for time or
/// for the world are not looked at by a new leader.
fn owes_tasks(execution: &Execution) -> bool {
    execution.hands_out()
        && (execution.tasks.owed.is_some()
            || !execution.updates.admitted.is_empty()
            || execution.activities.values().any(|activity| activity.wants_worker()))
}

/// The earliest moment at which something of this run falls due, by what is persisted alone. A wake-up
/// row is kept for it, so that a sleeping run costs no memory.
pub fn wake_at(execution: &Execution) -> Option<Time> {
    earliest(execution, None).map(|own| execution.world_time(own))
}

/// The same with what the leader alone knows: a task in a worker's hands cannot time out on its way to
/// one, a retry whose back-off has passed is a task and no wake-up.
pub fn wake_at_of_leader(execution: &Execution, volatile: &Volatile, now: Time) -> Option<Time> {
    let now = execution.own_time(now);
    let started = volatile.started.as_ref().map(|task| task.deadline);
    let started = started.filter(|_| !mutant::is(Bug::HeldTaskForgotten));
    // A query that waits for a task asks the queue for workers when its patience ends.
    let buffered = volatile.queries.values().filter(|query| query.state == QueryState::Buffered);
    let impatient = buffered.map(|query| query.offered + QUERY_TIMEOUT).filter(|at| *at > now);
    let queries = volatile.queries.values().map(|query| query.deadline);
    let queries = queries.chain(impatient).chain(volatile.task_stuck_at()).min();
    let updates = updates_wake_at(execution, volatile, now);
    let own =
        [started, queries, updates, earliest(execution, Some((volatile, now)))].into_iter().flatten().min();
    own.map(|own| execution.world_time(own))
}

/// When something falls due for updates that wait: the answer to a caller, a note in the state, the end of a
/// task that nobody takes. At once, if the leader is new and has to bring back what was noted.
fn updates_wake_at(execution: &Execution, volatile: &Volatile, now: Time) -> Option<Time> {
    let untaken = volatile.speculative.as_ref().filter(|_| volatile.started.is_none());
    let unnoted = volatile.updates.iter().filter(|update| !update.noted);
    let due = [
        lacks_task_for_updates(execution, volatile).then_some(now),
        volatile.update_waiters.iter().map(|waiter| waiter.deadline).min(),
        unnoted.map(update::noted_at).min(),
        untaken.map(workflow_task::taken_until),
    ];
    due.into_iter().flatten().min()
}

/// Whether updates wait for a worker, and no task is owed or held that could bring them to one.
pub fn lacks_task_for_updates(execution: &Execution, volatile: &Volatile) -> bool {
    execution.is_running()
        && !execution.is_paused()
        && execution.tasks.owed.is_none()
        && volatile.speculative.is_none()
        && !execution.parent.holds
        && (volatile.updates.iter().any(|update| !update.sent) || volatile.has_forgotten(&execution.updates))
}

fn earliest(execution: &Execution, leader: Option<(&Volatile, Time)>) -> Option<Time> {
    if execution.deleted {
        return None;
    }
    let callbacks = callback::owed(execution).filter_map(|(_, it)| put_off(&it.attempts, leader)).min();
    if !execution.is_running() {
        // What it still has to say keeps it, and wakes it by itself, unless it is put off.
        let kept = execution.retain_until.filter(|_| messages(execution).is_empty());
        return kept.or(callbacks);
    }
    let mut due: Vec<Option<Time>> = vec![
        execution.run_expiration,
        execution.expiration(),
        execution.skipping.pending_target(),
        callbacks,
    ];
    if execution.is_backing_off() {
        due.push(Some(execution.execution_time));
    }
    if let Some(task) = &execution.tasks.owed
        && leader.is_none_or(|(volatile, _)| volatile.started.is_none() && !volatile.moved_to_normal)
    {
        due.push(task.sticky_timeout.map(|timeout| task.scheduled_time + timeout));
    }
    due.extend(execution.timers.values().map(|timer| Some(timer.fire_at)));
    for activity in execution.activities.values().filter(|activity| !activity.is_paused()) {
        due.push(activity_deadline(activity));
        // A first attempt is put off only by a reset or an unpause.
        let backs_off = execution.hands_out()
            && activity.wants_worker()
            && (activity.attempt > 1 || activity.scheduled_time > activity.first_scheduled_time);
        if backs_off && leader.is_none_or(|(_, now)| activity.scheduled_time > now) {
            due.push(Some(activity.scheduled_time));
        }
    }
    for operation in execution.nexus.operations.values() {
        due.push(operation.deadline().map(|(time, _)| time));
        due.push(match operation.owed() {
            Some((Owed::Start(_), _)) => put_off(&operation.start, leader),
            Some((Owed::Cancel(_), _)) => {
                operation.cancel.as_ref().and_then(|cancel| put_off(&cancel.attempts, leader))
            }
            None => None,
        });
    }
    due.into_iter().flatten().min()
}

/// When a call that has failed may be made again, unless its leader is making it.
fn put_off(attempts: &Attempts, leader: Option<(&Volatile, Time)>) -> Option<Time> {
    let pending = attempts.made > 0 && leader.is_none_or(|(_, now)| attempts.next_time > now);
    pending.then_some(attempts.next_time)
}

/// The earliest timeout of an activity as it stands.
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
