//! The offered tasks of a queue in dispatch order, and the set of recently matched tasks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use everlog_state::base::fairness::PRIORITY_MAX;
use everlog_types::time::Time;

use super::{
    MATCH_REMEMBERED, MATCHES_REMEMBERED_MAX, TASK_LEASE,
    config::Config,
    fairness::StrideScheduler,
    task::{Task, TaskKey},
};

/// Queries rank before every priority.
const RANK_QUERY: i32 = 0;

/// Rank, fairness key, age, and order of arrival.
type Position = (i32, String, Time, u64);
/// Rank, age, and order of arrival.
type Age = (i32, Time, u64);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    tasks: BTreeMap<Position, Waiting>,
    positions: BTreeMap<TaskKey, Position>,
    ages: BTreeSet<Age>,
    scheduler: StrideScheduler,
    deadlines: BTreeSet<(Time, Position)>,
    counts: [usize; PRIORITY_MAX as usize + 1],
    unstored_bytes: usize,
    arrivals: u64,
    swept_at: Time,
}

#[derive(Debug)]
struct Waiting {
    task: Task,
    offered_at: Time,
}

impl Backlog {
    /// Adds a task, or replaces an earlier offer of it. Returns false if that only renews its
    /// lease.
    pub(super) fn insert(&mut self, now: Time, task: Task, config: &Config) -> bool {
        self.remove_if(&task.key, |queued| !queued.is_ranked_like(&task));
        if let Some(position) = self.positions.get(&task.key) {
            let waiting = self.tasks.get_mut(position).expect("an indexed task is in the backlog");
            waiting.offered_at = now;

            // Update the deadline: query ids are reused after their run has been evicted from
            // memory.
            let before = std::mem::replace(&mut waiting.task.deadline, task.deadline);
            if let Some(deadline) = before {
                self.deadlines.remove(&(deadline, position.clone()));
            }
            self.deadlines.extend(task.deadline.map(|deadline| (deadline, position.clone())));
            return false;
        }

        let rank = if task.is_query() { RANK_QUERY } else { task.priority() };
        let position = (rank, task.fairness.key.clone(), task.queued_at, self.arrivals);
        if self.tasks.is_empty() {
            self.swept_at = now;
        }

        self.arrivals += 1;
        self.unstored_bytes += task.unstored_bytes();
        self.counts[rank as usize] += 1;

        self.ages.insert(age(&position));
        self.scheduler.add(rank, &task.fairness, config);
        self.positions.insert(task.key.clone(), position.clone());
        if let Some(deadline) = task.deadline {
            self.deadlines.insert((deadline, position.clone()));
        }
        self.tasks.insert(position, Waiting { task, offered_at: now });
        true
    }

    /// Throttles and releases keys by their rate limits. Returns whether any task may be dispatched
    /// now.
    pub(super) fn poll_ready(&mut self, now: Time, config: &Config) -> bool {
        self.scheduler.next(now, RANK_QUERY, config).is_some()
    }

    /// Removes the next task: the oldest one of the next fairness key in the first rank.
    pub(super) fn pop(&mut self, now: Time, config: &Config) -> Option<Task> {
        let (rank, key) = self.scheduler.next(now, RANK_QUERY, config)?;
        let first = (rank, key, Time(i64::MIN), 0);
        let position = self.tasks.range(first..).next()?.0.clone();

        let fairness = &self.tasks[&position].task.fairness;
        self.scheduler.serve(now, rank, fairness, RANK_QUERY, config);
        self.take(&position)
    }

    /// Removes a task regardless of fairness and rate limits.
    pub(super) fn pop_any(&mut self) -> Option<Task> {
        let position = self.tasks.first_key_value()?.0.clone();
        self.take(&position)
    }

    /// Returns the token that a task has taken from its fairness key.
    pub(super) fn refund(&mut self, task: &Task) {
        if !task.is_query() {
            self.scheduler.refund(task.priority(), &task.fairness.key);
        }
    }

    /// Re-evaluates throttled keys after a change of the rate limits.
    pub(super) fn reset_rate_limits(&mut self) {
        self.scheduler.reset_rate_limits();
    }

    /// The earliest time at which a throttled key may be dispatched.
    pub(super) fn first_release(&self) -> Time {
        self.scheduler.first_release()
    }

    pub(super) fn pop_expired(&mut self, now: Time) -> Option<Task> {
        let (deadline, position) = self.deadlines.first()?.clone();
        if deadline > now { None } else { self.take(&position) }
    }

    pub(super) fn remove_if(&mut self, key: &TaskKey, condition: impl FnOnce(&Task) -> bool) {
        if let Some(position) = self.positions.get(key)
            && self.tasks.get(position).is_some_and(|waiting| condition(&waiting.task))
        {
            self.take(&position.clone());
        }
    }

    pub(super) fn remove_where(&mut self, mut condition: impl FnMut(&Task) -> bool) -> Vec<Task> {
        let chosen = self.tasks.iter().filter(|(_, waiting)| condition(&waiting.task));
        let positions: Vec<Position> = chosen.map(|(position, _)| position.clone()).collect();
        positions.iter().filter_map(|position| self.take(position)).collect()
    }

    /// Drops tasks whose lease has expired. This need not be prompt, so it is a periodic scan
    /// rather than an index that every repeated offer would have to update.
    pub(super) fn sweep(&mut self, now: Time) {
        if self.is_empty() || now < self.sweep_at() {
            return;
        }

        self.swept_at = now;
        let stale: Vec<Position> = self
            .tasks
            .iter()
            .filter(|(_, waiting)| now >= waiting.offered_at + TASK_LEASE)
            .map(|(position, _)| position.clone())
            .collect();
        for position in stale {
            self.take(&position);
        }
    }

    pub(super) fn sweep_at(&self) -> Time {
        self.swept_at + TASK_LEASE
    }

    pub(super) fn first_deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The sum of [`Task::unstored_bytes`].
    pub(super) fn unstored_bytes(&self) -> usize {
        self.unstored_bytes
    }

    /// The number of waiting tasks, excluding queries.
    pub(super) fn count(&self) -> usize {
        self.tasks.len() - self.counts[RANK_QUERY as usize]
    }

    /// The number of tasks with this priority, or of all tasks, and when the oldest was queued.
    /// Excludes queries.
    pub(super) fn stats(&self, priority: Option<i32>) -> (usize, Option<Time>) {
        let oldest = |rank: i32| {
            let range = (rank, Time(i64::MIN), 0)..(rank + 1, Time(i64::MIN), 0);
            self.ages.range(range).next().map(|(_, queued_at, _)| *queued_at)
        };
        match priority {
            Some(priority) => (self.counts[priority as usize], oldest(priority)),
            None => (self.count(), (RANK_QUERY + 1..=PRIORITY_MAX).filter_map(oldest).min()),
        }
    }

    /// The task that was queued first, excluding queries. Reads the first task of each priority and
    /// fairness key.
    pub(super) fn oldest(&self) -> Option<&Task> {
        let first_from = |position: Position| self.tasks.range(position..).next();
        let first = first_from((RANK_QUERY + 1, String::new(), Time(i64::MIN), 0));
        let heads = std::iter::successors(first, |((rank, key, ..), _)| {
            first_from((*rank, key.clone(), Time::NEVER, u64::MAX))
        });
        heads.map(|(_, waiting)| &waiting.task).min_by_key(|task| task.queued_at)
    }

    fn take(&mut self, position: &Position) -> Option<Task> {
        let Waiting { task, .. } = self.tasks.remove(position)?;
        self.unstored_bytes -= task.unstored_bytes();
        self.positions.remove(&task.key);
        self.ages.remove(&age(position));
        self.scheduler.remove(position.0, &position.1);
        self.counts[position.0 as usize] -= 1;
        if let Some(deadline) = task.deadline {
            self.deadlines.remove(&(deadline, position.clone()));
        }
        Some(task)
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let mut counts = [0_usize; PRIORITY_MAX as usize + 1];
        let mut groups = BTreeMap::<(i32, String), usize>::new();
        let mut deadlines = BTreeSet::new();
        let mut unstored_bytes = 0;
        for (position, Waiting { task, .. }) in &self.tasks {
            assert_eq!(
                self.positions.get(&task.key),
                Some(position),
                "a task is indexed by its key"
            );
            assert!(self.ages.contains(&age(position)), "a task is indexed by its age");

            counts[position.0 as usize] += 1;
            *groups.entry((position.0, position.1.clone())).or_default() += 1;
            deadlines.extend(task.deadline.map(|deadline| (deadline, position.clone())));
            unstored_bytes += task.unstored_bytes();
        }

        assert_eq!(self.positions.len(), self.tasks.len(), "only waiting tasks have a position");
        assert_eq!(self.ages.len(), self.tasks.len(), "only waiting tasks have an age");
        assert_eq!(self.deadlines, deadlines, "the deadlines are those of the tasks");
        assert_eq!(self.counts, counts, "a backlog counts the tasks of each rank");
        assert_eq!(self.unstored_bytes, unstored_bytes, "a backlog counts the bytes of its tasks");
        self.scheduler.check_invariants(&groups);
    }
}

fn age((rank, _, queued_at, arrival): &Position) -> Age {
    (*rank, *queued_at, *arrival)
}

/// Recently matched tasks, used to ignore offers that a shard repeats before it learns of the
/// match.
#[derive(Debug, Default)]
pub(super) struct Matched {
    until: BTreeMap<TaskKey, Time>,
    order: VecDeque<(Time, TaskKey)>,
}

impl Matched {
    pub(super) fn insert(&mut self, now: Time, key: TaskKey) {
        self.expire(now);
        if self.order.len() >= MATCHES_REMEMBERED_MAX {
            self.evict_first();
        }

        let until = now + MATCH_REMEMBERED;
        self.until.insert(key.clone(), until);
        self.order.push_back((until, key));
    }

    pub(super) fn contains(&self, key: &TaskKey, now: Time) -> bool {
        self.until.get(key).is_some_and(|until| *until > now)
    }

    /// Forgets a match. Returns whether it was known.
    pub(super) fn remove(&mut self, key: &TaskKey) -> bool {
        self.until.remove(key).is_some()
    }

    pub(super) fn forget_all(&mut self) {
        self.until.clear();
    }

    pub(super) fn expire(&mut self, now: Time) {
        while self.order.front().is_some_and(|(until, _)| *until <= now) {
            self.evict_first();
        }
        if self.order.is_empty() {
            self.order.shrink_to_fit();
        }
    }

    /// The time at which the last entry expires.
    pub(super) fn last_until(&self) -> Option<Time> {
        self.order.back().map(|(until, _)| *until)
    }

    fn evict_first(&mut self) {
        if let Some((until, key)) = self.order.pop_front()
            && self.until.get(&key) == Some(&until)
        {
            self.until.remove(&key);
        }
    }
}
