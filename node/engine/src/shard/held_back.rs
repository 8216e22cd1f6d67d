//! Tasks that their queues had no room for.
//!
//! A queue keeps some ten thousand tasks; what is owed is in the state of the runs. So a task that was rejected is not
//! offered again by a clock of its own, which would load its run each time: the shard keeps who owes one, in order, in
//! some hundred bytes. After a while a few are offered again, the most urgent first. If none of them is rejected
//! there is room, and soon the next follow, twice as many.
//!
//! Nobody tells the shard when a run owes nothing any more, because it was terminated or took too long. So for each
//! task that comes it looks at two that are here.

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

/// Tasks that are offered together.
const TASKS_MIN: usize = 16;
const TASKS_MAX: usize = 256;
/// Behind those, if none was rejected: a busy queue on another node may take its time to say so.
const NEXT_AFTER: Duration = Duration::from_secs(1);
/// Behind a rejection, twice as long each time: the queue has work for its workers until we come back.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// With two, at most half of what is here is out of date.
const CHECKS_PER_TASK: usize = 2;

#[derive(Debug, Default)]
pub(super) struct HeldBack {
    queues: BTreeMap<Lane, Held>,
}

/// Namespace, queue, and what tells its lanes apart: nothing for tasks that it was not told of yet.
type Lane = (Arc<str>, String, Option<String>);

#[derive(Debug)]
struct Held {
    owing: BTreeSet<Owing>,
    again_at: Time,
    next: usize,
    pause: Duration,
    /// Whether one was rejected of those that were offered last: it speaks for all.
    was_rejected: bool,
    /// How many are to be looked at, whether they still owe anything, and behind which to go on.
    unchecked: usize,
    checked: Option<Owing>,
}

/// Priority, since when the task waits, and whose it is.
type Owing = (i32, Time, Owner);

/// Who owes a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Workflow(RunKey),
    Activity(RunKey),
}

impl Owner {
    fn of(run: RunKey, task: &OfferedTask) -> Owner {
        match task {
            OfferedTask::StandaloneActivity { .. } => Owner::Activity(run),
            _ => Owner::Workflow(run),
        }
    }
}

impl Held {
    fn new(again_at: Time) -> Held {
        let (owing, next, pause) = (BTreeSet::new(), TASKS_MIN, PAUSE_MIN);
        Held { owing, again_at, next, pause, was_rejected: false, unchecked: 0, checked: None }
    }

    fn insert(&mut self, owing: Owing) {
        self.owing.insert(owing);
        self.unchecked += CHECKS_PER_TASK;
    }

    fn check(&mut self, owes: &impl Fn(&Owner) -> bool) {
        for _ in 0..std::mem::take(&mut self.unchecked) {
            let from = self.checked.take().map_or(Bound::Unbounded, Bound::Excluded);
            // Behind the last follows the first, the next time.
            let Some(next) = self.owing.range((from, Bound::Unbounded)).next().cloned() else { return };
            if !owes(&next.2) {
                self.owing.remove(&next);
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

impl HeldBack {
    pub(super) fn len(&self) -> usize {
        self.queues.values().map(|held| held.owing.len()).sum()
    }

    /// A queue has no room for a task.
    pub(super) fn add(&mut self, now: Time, rejection: QueueFull) {
        let QueueFull { queue, lane, run, task, priority, queued_at } = rejection;
        let lane = (run.workflow.namespace_id.clone(), queue, Some(lane));
        let untold = (lane.0.clone(), lane.1.clone(), None);
        if let Some(untold) = self.queues.get_mut(&untold) {
            untold.rejected(now);
        }
        let held = self.queues.entry(lane).or_insert_with(|| Held::new(now));
        held.insert((priority, queued_at, Owner::of(run, &task)));
        held.rejected(now);
    }

    /// Many wait for the same workers, and their queue has been told of enough for now.
    pub(super) fn add_untold(&mut self, now: Time, run: RunKey, task: &PendingRowTask) {
        let lane = (run.workflow.namespace_id.clone(), task.queue.clone(), None);
        let held = self.queues.entry(lane).or_insert_with(|| Held::new(now + NEXT_AFTER));
        held.owing.insert((fairness::priority(task.priority_key), task.since, Owner::Workflow(run)));
    }

    /// Forgets some of those that owe nothing any more.
    pub(super) fn forget_settled(&mut self, owes: impl Fn(&Owner) -> bool) {
        self.queues.values_mut().for_each(|held| held.check(&owes));
    }

    /// Those that are to be offered again now.
    pub(super) fn due(&mut self, now: Time) -> Vec<Owner> {
        let mut due = Vec::new();
        self.queues.retain(|_, held| {
            if held.again_at > now {
                return true;
            }
            if !std::mem::take(&mut held.was_rejected) {
                held.pause = PAUSE_MIN;
            }
            for _ in 0..held.next {
                due.extend(held.owing.pop_first().map(|(_, _, owner)| owner));
            }
            held.again_at = now + NEXT_AFTER;
            held.next = (2 * held.next).min(TASKS_MAX);
            !held.owing.is_empty()
        });
        due
    }

    /// Queues are elsewhere, or have been emptied.
    pub(super) fn moved(&mut self, now: Time) {
        for held in self.queues.values_mut() {
            (held.again_at, held.pause) = (now, PAUSE_MIN);
        }
    }

    pub(super) fn wake_at(&self) -> Option<Time> {
        self.queues.values().map(|held| held.again_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::WorkflowKey;

    fn rejection(queue: &str, number: usize, priority: i32) -> QueueFull {
        QueueFull {
            queue: queue.to_owned(),
            lane: "lane".to_owned(),
            run: WorkflowKey::new("namespace", &number.to_string()).run("run"),
            task: OfferedTask::Workflow { scheduled_event_id: 2, attempt: 1, sticky: false, stamp: 0 },
            priority,
            queued_at: Time(number as i64),
        }
    }

    /// Offers what is due until a time, to a queue that has room or not, and says how many were offered.
    fn offer(held: &mut HeldBack, from: Time, to: Time, has_room: bool) -> (usize, Time) {
        let (mut count, mut now) = (0, from);
        while let Some(at) = held.wake_at().filter(|at| *at <= to) {
            now = now.max(at);
            for owner in held.due(now) {
                count += 1;
                let Owner::Workflow(run) = owner else { panic!("{owner:?}") };
                if !has_room {
                    let number = run.workflow.workflow_id.parse().expect("a number");
                    held.add(now, rejection("full", number, 3));
                }
            }
        }
        (count, now.max(to))
    }

    #[test]
    fn a_full_queue_is_asked_seldom_and_then_filled_quickly() {
        let (mut held, start) = (HeldBack::default(), Time(0));
        for number in 0..10_000 {
            held.add(start, rejection("full", number, 3));
        }
        let (asked, now) = offer(&mut held, start, start + Duration::from_secs(600), false);
        assert!((60 * TASKS_MIN..80 * TASKS_MIN).contains(&asked), "{asked} offers in ten minutes");
        let (offered, _) = offer(&mut held, now, now + Duration::from_secs(60), true);
        assert_eq!((offered, held.wake_at()), (10_000, None));
    }

    #[test]
    fn the_most_urgent_and_then_the_oldest_goes_first() {
        let mut held = HeldBack::default();
        for (number, priority) in [(7, 3), (5, 3), (9, 1), (3, 5)] {
            held.add(Time(0), rejection("full", number, priority));
        }
        let ids = held.due(Time(0) + PAUSE_MIN).into_iter().map(|owner| match owner {
            Owner::Workflow(run) | Owner::Activity(run) => run.workflow.workflow_id.to_string(),
        });
        assert_eq!(ids.collect::<Vec<_>>(), ["9", "5", "7", "3"]);
    }

    /// A new leader knows of many that wait for the same workers, and their queue is full.
    #[test]
    fn what_a_full_queue_was_not_told_of_waits_like_the_others() {
        let (mut held, mut now, mut offered) = (HeldBack::default(), Time(0), 0);
        let task = PendingRowTask { queue: "full".to_owned(), since: now, ..PendingRowTask::default() };
        for number in 0..5_000 {
            held.add_untold(now, WorkflowKey::new("namespace", &number.to_string()).run("run"), &task);
        }
        while now < Time(0) + Duration::from_secs(600) {
            for _ in held.due(now) {
                held.add(now, rejection("full", offered, 3));
                offered += 1;
            }
            now = held.wake_at().expect("they wait").max(now);
        }
        assert!(offered < 200 * TASKS_MIN, "{offered} offers in ten minutes");
    }

    #[test]
    fn a_queue_that_moves_is_tried_at_once() {
        let mut held = HeldBack::default();
        held.add(Time(0), rejection("full", 1, 3));
        held.add(Time(0), rejection("other", 2, 3));
        assert!(held.due(Time(1)).is_empty());
        held.moved(Time(1));
        assert_eq!(held.due(Time(1)).len(), 2);
    }
}
