//! Backpressure from full queues: tasks whose offer is deferred.
//!
//! A queue's backlog is bounded, while the source of truth for pending tasks is the state of the runs. A rejected task
//! does not get its own retry timer, which would load its run every time. Instead the shard keeps an ordered index of
//! the affected runs, at a few hundred bytes each. After a pause it offers a few again, the most urgent first. If none
//! is rejected, the queue has capacity and the next batch is twice as large, as in TCP slow start.
//!
//! The index is not notified when a task stops being pending, for example on termination or timeout. So each insertion
//! checks two existing entries, which amortizes garbage collection.
//!
//! The index has a limit. Beyond it the least urgent entries of the longest backlogs are *spilled*: they are dropped,
//! and the backlog keeps only the most urgent of them, as a watermark. When it has drained up to the watermark, a scan
//! of the shard's [`PendingRow`]s *refills* it with the most urgent tasks from there on. So tasks stay roughly in
//! order, and a queue that does not drain causes no scans.
//!
//! A task is spilled only if its row lists it and its workflow is not in memory. Activating the workflow offers all its
//! tasks again, so a scan can skip the workflows that are in memory and the rows that have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use super::{OfferedTask, QueueFull, StateReader, pending_scan::PendingScan};
use crate::{
    base::{fairness, key::RunKey, rows, share::Share, time::Time},
    deployment::Placement,
    workflow::pending::{PendingRow, PendingRowTask},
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
/// With many full queues, their batches after a rejection shrink to this total, but not below one task each.
const PROBED_TASKS_MAX: usize = 256;
/// With more full queues than this, the longest pause grows in proportion.
const PROBED_QUEUES_MAX: usize = 1024;
/// Maximum entries that are spilled at once when the index is at its limit. Each costs a read.
const SPILLED_TASKS_MAX: usize = 512;
/// The size of a page of a refill, and the pause after it.
const REFILL_PAGE_RUNS: usize = 256;
const REFILL_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub(super) struct DeferredTasks {
    queues: BTreeMap<QueueId, Backlog>,
    /// The limit of the entries of all queues.
    tasks_max: Option<usize>,
    /// The size up to which nothing is spilled. It exceeds the limit if many entries cannot be spilled.
    spill_above: usize,
    /// The refill in progress, and the time of its next page.
    scan: PendingScan,
    scan_at: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueueId {
    namespace_id: Arc<str>,
    name: String,
    is_activity: bool,
    route: Route,
}

/// Separates the backlogs of one queue name, so that a version without workers does not delay the others.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Route {
    /// Tasks that were never offered. Only the queue's owner can resolve a placement to a version.
    Unoffered(Placement),
    /// Tasks that this [`QueueFull::versioned_queue`] has rejected.
    Rejected(String),
}

impl QueueId {
    /// The backlog of a task that was never offered.
    fn unoffered(run: &RunKey, task: &PendingRowTask) -> QueueId {
        QueueId {
            namespace_id: run.workflow.namespace_id.clone(),
            name: task.queue.clone(),
            is_activity: task.activity_stamp.is_some(),
            route: Route::Unoffered(task.placement.clone()),
        }
    }

    fn without_route(&self) -> (&str, &str, bool) {
        (&self.namespace_id, &self.name, self.is_activity)
    }

    /// Whether a task of this run may belong to this backlog. A row does not show the version of its queue.
    fn may_hold(&self, run: &RunKey, task: &PendingRowTask) -> bool {
        self.without_route() == (&run.workflow.namespace_id, &task.queue, task.activity_stamp.is_some())
            && !matches!(&self.route, Route::Unoffered(placement) if *placement != task.placement)
    }
}

#[derive(Debug)]
struct Backlog {
    entries: BTreeSet<Entry>,
    again_at: Time,
    next: usize,
    pause: Duration,
    /// Whether a task of the last batch was rejected. One rejection counts for the whole batch.
    was_rejected: bool,
    /// The last batch of an unoffered backlog, by which it recognizes its rejections.
    probed: BTreeSet<TaskSource>,
    /// The number of staleness checks that are due, and the entry after which they resume.
    unchecked: usize,
    checked: Option<Entry>,
    /// The most urgent entry that was spilled.
    spilled: Option<Entry>,
    /// Whether the backlog has drained up to `spilled`, and waits for the next scan.
    needs_refill: bool,
    /// The entry from which the current scan refills the backlog.
    refill_from: Option<Entry>,
}

/// Priority, the time at which the task was queued, and its run.
type Entry = (i32, Time, TaskSource);

fn entry_of(run: &RunKey, task: &PendingRowTask) -> Entry {
    (fairness::priority(task.priority_key), task.since, TaskSource::Workflow(run.clone()))
}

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
        Backlog {
            entries: BTreeSet::new(),
            again_at,
            next: TASKS_MIN,
            pause: PAUSE_MIN,
            was_rejected: false,
            probed: BTreeSet::new(),
            unchecked: 0,
            checked: None,
            spilled: None,
            needs_refill: false,
            refill_from: None,
        }
    }

    /// Adds an entry that was read from a row, unless the next refill will find it.
    fn insert_from_row(&mut self, entry: Entry) {
        if self.spilled.as_ref().is_none_or(|spilled| entry < *spilled) {
            self.entries.insert(entry);
        }
    }

    /// Spills the entries beyond `capacity` that a refill can find.
    fn spill(&mut self, capacity: usize, is_listed: impl Fn(&Entry) -> bool) {
        let excess = self.entries.iter().rev().take(self.entries.len().saturating_sub(capacity));
        let spilled: Vec<Entry> = excess.filter(|entry| is_listed(entry)).cloned().collect();
        for entry in &spilled {
            self.entries.remove(entry);
        }
        self.spilled = spilled.into_iter().chain(self.spilled.take()).min();
    }

    /// Whether the most urgent task is a spilled one.
    fn is_exhausted(&self) -> bool {
        self.spilled.as_ref().is_some_and(|spilled| self.entries.first().is_none_or(|first| first > spilled))
    }

    fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.spilled.is_none() && self.refill_from.is_none()
    }

    fn is_draining(&self) -> bool {
        self.pause < PAUSE_MAX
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

    /// Backs off. `queues` is the number of backlogs, which limits how often and with how many tasks each is probed.
    fn rejected(&mut self, now: Time, queues: usize) {
        if !std::mem::replace(&mut self.was_rejected, true) {
            self.again_at = now + self.pause;
            self.pause = (2 * self.pause).min(PAUSE_MAX * (1 + queues / PROBED_QUEUES_MAX) as u32);
            self.next = (PROBED_TASKS_MAX / queues.max(1)).clamp(1, TASKS_MIN);
        }
    }
}

impl DeferredTasks {
    pub(super) fn new(tasks_max: Option<usize>) -> DeferredTasks {
        DeferredTasks { tasks_max, ..DeferredTasks::default() }
    }

    pub(super) fn tasks_max(&self) -> Option<usize> {
        self.tasks_max
    }

    /// The number of entries in memory.
    pub(super) fn len(&self) -> usize {
        self.queues.values().map(|backlog| backlog.entries.len()).sum()
    }

    /// The backlogs of all routes of a queue.
    fn routes(&mut self, queue: QueueId) -> impl Iterator<Item = (&QueueId, &mut Backlog)> {
        let first = QueueId { route: Route::Unoffered(Placement::default()), ..queue };
        self.queues.range_mut(&first..).take_while(move |(id, _)| id.without_route() == first.without_route())
    }

    /// Defers a task that its queue rejected.
    pub(super) fn add(&mut self, now: Time, rejection: QueueFull) {
        let QueueFull { queue, versioned_queue, run, task, priority, queued_at } = rejection;
        let is_activity =
            matches!(task, OfferedTask::Activity { .. } | OfferedTask::StandaloneActivity { .. });
        let namespace_id = run.workflow.namespace_id.clone();
        let id = QueueId { namespace_id, name: queue, is_activity, route: Route::Rejected(versioned_queue) };
        let (queues, source) = (self.queues.len(), TaskSource::of(run, &task));
        for (_, unoffered) in self.routes(id.clone()).filter(|(_, backlog)| backlog.probed.contains(&source))
        {
            unoffered.rejected(now, queues);
        }
        let backlog = self.queues.entry(id).or_insert_with(|| Backlog::new(now));
        backlog.insert((priority, queued_at, source));
        backlog.rejected(now, queues);
    }

    /// Defers a task without offering it first, because enough tasks have been offered to its queue for now.
    pub(super) fn add_unoffered(&mut self, now: Time, run: RunKey, task: &PendingRowTask) {
        let backlog = self.queues.entry(QueueId::unoffered(&run, task));
        backlog.or_insert_with(|| Backlog::new(now + NEXT_AFTER)).insert_from_row(entry_of(&run, task));
    }

    /// Spills entries if the index exceeds its limit.
    pub(super) fn spill(&mut self, reader: &dyn StateReader, is_in_memory: impl Fn(&RunKey) -> bool) {
        let Some(tasks_max) = self.tasks_max else { return };
        let slack = (tasks_max / 8).min(SPILLED_TASKS_MAX);
        // Entries that cannot be spilled are examined each time, so the interval grows with their number.
        let next_above = |len: usize| tasks_max.max(len + slack.max(len.saturating_sub(tasks_max) / 8));
        let len = self.len();
        if len <= self.spill_above.max(tasks_max) {
            self.spill_above = self.spill_above.min(next_above(len));
            return;
        }
        let lengths = self.queues.values().map(|backlog| (backlog.entries.len(), backlog.is_draining()));
        let share = Share::fit(&lengths.collect::<Vec<_>>(), tasks_max - slack);
        for (id, backlog) in &mut self.queues {
            backlog.spill(share.of(backlog.is_draining()), |entry| match &entry.2 {
                TaskSource::Workflow(run) if !is_in_memory(run) => {
                    let row = reader.row(&rows::run_row(rows::Kind::PendingTasks, run));
                    let tasks = row.and_then(|row| PendingRow::decode(&row).ok()).unwrap_or_default().tasks;
                    tasks.iter().any(|task| id.may_hold(run, task) && entry_of(run, task) == *entry)
                }
                _ => false,
            });
        }
        self.spill_above = next_above(self.len());
    }

    /// Reads the next page of the refill, if one is due. One scan serves all backlogs that were waiting when it began.
    pub(super) fn refill(
        &mut self,
        now: Time,
        slots: &[u16],
        reader: &dyn StateReader,
        is_in_memory: impl Fn(&RunKey) -> bool,
    ) {
        if self.scan.is_done() && self.queues.values().any(|backlog| backlog.needs_refill) {
            for backlog in self.queues.values_mut().filter(|backlog| backlog.needs_refill) {
                (backlog.needs_refill, backlog.refill_from) = (false, backlog.spilled.take());
            }
            (self.scan, self.scan_at) = (PendingScan::of(slots), now);
        }
        if self.scan.is_done() || now < self.scan_at {
            return;
        }
        self.scan_at = now + REFILL_PAUSE;
        for (run, row) in self.scan.next_page(REFILL_PAGE_RUNS, reader) {
            for task in row.tasks.iter().filter(|_| !is_in_memory(&run)) {
                let (entry, queue) = (entry_of(&run, task), QueueId::unoffered(&run, task));
                for (_, backlog) in self.routes(queue).filter(|(id, _)| id.may_hold(&run, task)) {
                    if backlog.refill_from.as_ref().is_some_and(|from| entry >= *from) {
                        backlog.insert_from_row(entry.clone());
                    }
                }
            }
        }
        if self.scan.is_done() {
            self.queues.values_mut().for_each(|backlog| backlog.refill_from = None);
        }
    }

    /// Performs the due staleness checks, removing entries without a pending task.
    pub(super) fn remove_stale(&mut self, is_pending: impl Fn(&TaskSource) -> bool) {
        self.queues.values_mut().for_each(|backlog| backlog.check(&is_pending));
    }

    /// Removes and returns the runs whose tasks are due to be offered again.
    pub(super) fn due(&mut self, now: Time) -> Vec<TaskSource> {
        let mut due = Vec::new();
        self.queues.retain(|id, backlog| {
            if backlog.again_at > now {
                return true;
            }
            // An emptied backlog stays until now, so that its last batch backs off if it is rejected.
            if backlog.is_empty() {
                return false;
            }
            backlog.needs_refill = backlog.refill_from.is_none() && backlog.is_exhausted();
            if !std::mem::take(&mut backlog.was_rejected) {
                backlog.pause = PAUSE_MIN;
            }
            let first = due.len();
            for _ in 0..backlog.next {
                due.extend(backlog.entries.pop_first().map(|(_, _, source)| source));
            }
            if matches!(id.route, Route::Unoffered(_)) {
                backlog.probed = due[first..].iter().cloned().collect();
            }
            backlog.again_at = now + NEXT_AFTER;
            backlog.next = (2 * backlog.next).min(TASKS_MAX);
            true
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
        let scan_at = (!self.scan.is_done()).then_some(self.scan_at);
        self.queues.values().map(|backlog| backlog.again_at).chain(scan_at).min()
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
            for TaskSource::Workflow(run) | TaskSource::Activity(run) in backlog.due(now) {
                backlog.add(now, QueueFull { run, ..rejection("full", offered, 3) });
                offered += 1;
            }
            now = backlog.wake_at().expect("they wait").max(now);
        }
        assert!(offered < 200 * TASKS_MIN, "{offered} offers in ten minutes");
    }

    #[test]
    fn unoffered_tasks_of_a_full_version_do_not_delay_other_versions() {
        let (mut backlog, mut now, mut accepted) = (DeferredTasks::default(), Time(0), 0);
        for number in 0..6_000 {
            let pinned = number < 5_000;
            let (since, placement) = (Time(number), Placement { pinned, ..Placement::default() });
            let task =
                PendingRowTask { queue: "q".to_owned(), since, placement, ..PendingRowTask::default() };
            backlog.add_unoffered(now, WorkflowKey::new("namespace", &number.to_string()).run("run"), &task);
        }
        while now < Time(0) + Duration::from_secs(10) {
            for TaskSource::Workflow(run) | TaskSource::Activity(run) in backlog.due(now) {
                match run.workflow.workflow_id.parse().expect("a number") {
                    pinned @ ..5_000 => backlog.add(now, rejection("q", pinned, 3)),
                    _ => accepted += 1,
                }
            }
            now = backlog.wake_at().expect("the pinned tasks wait");
        }
        assert_eq!(accepted, 1_000);
    }

    #[test]
    fn many_full_queues_with_few_tasks_each_are_probed_rarely() {
        const QUEUES: usize = 300;
        let (mut backlog, mut now, mut offered) = (DeferredTasks::default(), Time(0), 0);
        let add = |backlog: &mut DeferredTasks, now, number: usize| {
            backlog.add(now, rejection(&(number % QUEUES).to_string(), number, 3));
        };
        (0..4 * QUEUES).for_each(|number| add(&mut backlog, now, number));
        while now < Time(0) + Duration::from_secs(300) {
            for TaskSource::Workflow(run) | TaskSource::Activity(run) in backlog.due(now) {
                add(&mut backlog, now, run.workflow.workflow_id.parse().expect("a number"));
                offered += 1;
            }
            now = backlog.wake_at().expect("they wait");
        }
        assert!(offered < 40 * QUEUES, "{offered} offers in five minutes");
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
