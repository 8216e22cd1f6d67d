//! Backpressure from full queues: tasks whose offer is deferred.
//!
//! A queue's backlog is bounded, while the source of truth for pending tasks is the state of the runs. A rejected task
//! does not get its own retry timer, which would load its run every time. Instead the shard keeps an ordered index of
//! the affected runs, at a few hundred bytes each. After a pause it offers a few again, the most urgent first. If none
//! is rejected, the queue has capacity and the next batch is twice as large, as in TCP slow start.
//!
//! The index is not notified when a task stops being pending, for example on termination or timeout. So each insertion
//! checks two existing entries, which amortizes garbage collection.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use super::{OfferedTask, QueueFull};
use crate::{
    base::{fairness, key::RunKey, time::Time},
    workflow::pending::PendingRowTask,
};

/// The range of the batch size.
const TASKS_MIN: usize = 16;
const TASKS_MAX: usize = 256;
/// The delay after a batch without rejections. A busy queue on another node may be slow to reject.
const NEXT_AFTER: Duration = Duration::from_secs(1);
/// The exponential backoff after a rejection. The queue has enough backlog for its workers meanwhile.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// With two checks per insertion, at most half of the entries are stale.
const CHECKS_PER_TASK: usize = 2;

#[derive(Debug, Default)]
pub(super) struct DeferredTasks {
    queues: BTreeMap<QueueId, Backlog>,
}

/// Namespace id, queue name and [`QueueFull::versioned_queue`]. The last is `None` for tasks that were never offered.
type QueueId = (Arc<str>, String, Option<String>);

#[derive(Debug)]
struct Backlog {
    entries: BTreeSet<Entry>,
    again_at: Time,
    next: usize,
    pause: Duration,
    /// Whether a task of the last batch was rejected. One rejection counts for the whole batch.
    was_rejected: bool,
    /// The number of staleness checks that are due, and the entry after which they resume.
    unchecked: usize,
    checked: Option<Entry>,
}

/// Priority, the time at which the task was queued, and its run.
type Entry = (i32, Time, TaskSource);

/// The run that has a pending task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TaskSource {
    Workflow(RunKey),
    Activity(RunKey),
}

impl TaskSource {
    fn of(run: RunKey, task: &OfferedTask) -> TaskSource {
        match task {
            OfferedTask::StandaloneActivity { .. } => TaskSource::Activity(run),
            _ => TaskSource::Workflow(run),
        }
    }
}

impl Backlog {
    fn new(again_at: Time) -> Backlog {
        let (entries, next, pause) = (BTreeSet::new(), TASKS_MIN, PAUSE_MIN);
        Backlog { entries, again_at, next, pause, was_rejected: false, unchecked: 0, checked: None }
    }

    fn insert(&mut self, entry: Entry) {
        self.entries.insert(entry);
        self.unchecked += CHECKS_PER_TASK;
    }

    fn check(&mut self, is_pending: &impl Fn(&TaskSource) -> bool) {
        for _ in 0..std::mem::take(&mut self.unchecked) {
            let from = self.checked.take().map_or(Bound::Unbounded, Bound::Excluded);
            // Wrap around on the next call.
            let Some(next) = self.entries.range((from, Bound::Unbounded)).next().cloned() else { return };
            if !is_pending(&next.2) {
                self.entries.remove(&next);
            }
            self.checked = Some(next);
        }
    }

    fn rejected(&mut self, now: Time) {
        if !std::mem::replace(&mut self.was_rejected, true) {
            self.again_at = now + self.pause;
            self.pause = (2 * self.pause).min(PAUSE_MAX);
            self.next = TASKS_MIN;
        }
    }
}

impl DeferredTasks {
    pub(super) fn len(&self) -> usize {
        self.queues.values().map(|backlog| backlog.entries.len()).sum()
    }

    /// Defers a task that its queue rejected.
    pub(super) fn add(&mut self, now: Time, rejection: QueueFull) {
        let QueueFull { queue, versioned_queue, run, task, priority, queued_at } = rejection;
        let id = (run.workflow.namespace_id.clone(), queue, Some(versioned_queue));
        let unoffered = (id.0.clone(), id.1.clone(), None);
        if let Some(unoffered) = self.queues.get_mut(&unoffered) {
            unoffered.rejected(now);
        }
        let backlog = self.queues.entry(id).or_insert_with(|| Backlog::new(now));
        backlog.insert((priority, queued_at, TaskSource::of(run, &task)));
        backlog.rejected(now);
    }

    /// Defers a task without offering it first, because enough tasks have been offered to its queue for now.
    pub(super) fn add_unoffered(&mut self, now: Time, run: RunKey, task: &PendingRowTask) {
        let id = (run.workflow.namespace_id.clone(), task.queue.clone(), None);
        let backlog = self.queues.entry(id).or_insert_with(|| Backlog::new(now + NEXT_AFTER));
        backlog.entries.insert((
            fairness::priority(task.priority_key),
            task.since,
            TaskSource::Workflow(run),
        ));
    }

    /// Performs the due staleness checks, removing entries without a pending task.
    pub(super) fn remove_stale(&mut self, is_pending: impl Fn(&TaskSource) -> bool) {
        self.queues.values_mut().for_each(|backlog| backlog.check(&is_pending));
    }

    /// Removes and returns the runs whose tasks are due to be offered again.
    pub(super) fn due(&mut self, now: Time) -> Vec<TaskSource> {
        let mut due = Vec::new();
        self.queues.retain(|_, backlog| {
            if backlog.again_at > now {
                return true;
            }
            if !std::mem::take(&mut backlog.was_rejected) {
                backlog.pause = PAUSE_MIN;
            }
            for _ in 0..backlog.next {
                due.extend(backlog.entries.pop_first().map(|(_, _, source)| source));
            }
            backlog.again_at = now + NEXT_AFTER;
            backlog.next = (2 * backlog.next).min(TASKS_MAX);
            !backlog.entries.is_empty()
        });
        due
    }

    /// Makes all tasks due immediately, because queues have moved or been emptied.
    pub(super) fn moved(&mut self, now: Time) {
        for backlog in self.queues.values_mut() {
            (backlog.again_at, backlog.pause) = (now, PAUSE_MIN);
        }
    }

    pub(super) fn wake_at(&self) -> Option<Time> {
        self.queues.values().map(|backlog| backlog.again_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::WorkflowKey;

    fn rejection(queue: &str, number: usize, priority: i32) -> QueueFull {
        QueueFull {
            queue: queue.to_owned(),
            versioned_queue: "unversioned".to_owned(),
            run: WorkflowKey::new("namespace", &number.to_string()).run("run"),
            task: OfferedTask::Workflow { scheduled_event_id: 2, attempt: 1, sticky: false, stamp: 0 },
            priority,
            queued_at: Time(number as i64),
        }
    }

    /// Offers all tasks due until `to` to a queue that is full or not. Returns the number of offers and the time.
    fn offer(backlog: &mut DeferredTasks, from: Time, to: Time, has_capacity: bool) -> (usize, Time) {
        let (mut count, mut now) = (0, from);
        while let Some(at) = backlog.wake_at().filter(|at| *at <= to) {
            now = now.max(at);
            for source in backlog.due(now) {
                count += 1;
                let TaskSource::Workflow(run) = source else { panic!("{source:?}") };
                if !has_capacity {
                    let number = run.workflow.workflow_id.parse().expect("a number");
                    backlog.add(now, rejection("full", number, 3));
                }
            }
        }
        (count, now.max(to))
    }

    #[test]
    fn a_full_queue_is_retried_rarely_and_then_filled_quickly() {
        let (mut backlog, start) = (DeferredTasks::default(), Time(0));
        for number in 0..10_000 {
            backlog.add(start, rejection("full", number, 3));
        }
        let (rejected, now) = offer(&mut backlog, start, start + Duration::from_secs(600), false);
        assert!((60 * TASKS_MIN..80 * TASKS_MIN).contains(&rejected), "{rejected} offers in ten minutes");
        let (offered, _) = offer(&mut backlog, now, now + Duration::from_secs(60), true);
        assert_eq!((offered, backlog.wake_at()), (10_000, None));
    }

    #[test]
    fn the_most_urgent_and_then_the_oldest_goes_first() {
        let mut backlog = DeferredTasks::default();
        for (number, priority) in [(7, 3), (5, 3), (9, 1), (3, 5)] {
            backlog.add(Time(0), rejection("full", number, priority));
        }
        let ids = backlog.due(Time(0) + PAUSE_MIN).into_iter().map(|source| match source {
            TaskSource::Workflow(run) | TaskSource::Activity(run) => run.workflow.workflow_id.to_string(),
        });
        assert_eq!(ids.collect::<Vec<_>>(), ["9", "5", "7", "3"]);
    }

    /// A new leader finds many tasks for the same queue, and that queue is full.
    #[test]
    fn unoffered_tasks_back_off_with_the_rejected_ones() {
        let (mut backlog, mut now, mut offered) = (DeferredTasks::default(), Time(0), 0);
        let task = PendingRowTask { queue: "full".to_owned(), since: now, ..PendingRowTask::default() };
        for number in 0..5_000 {
            backlog.add_unoffered(now, WorkflowKey::new("namespace", &number.to_string()).run("run"), &task);
        }
        while now < Time(0) + Duration::from_secs(600) {
            for _ in backlog.due(now) {
                backlog.add(now, rejection("full", offered, 3));
                offered += 1;
            }
            now = backlog.wake_at().expect("they wait").max(now);
        }
        assert!(offered < 200 * TASKS_MIN, "{offered} offers in ten minutes");
    }

    #[test]
    fn a_queue_that_moves_is_tried_at_once() {
        let mut backlog = DeferredTasks::default();
        backlog.add(Time(0), rejection("full", 1, 3));
        backlog.add(Time(0), rejection("other", 2, 3));
        assert!(backlog.due(Time(1)).is_empty());
        backlog.moved(Time(1));
        assert_eq!(backlog.due(Time(1)).len(), 2);
    }
}
