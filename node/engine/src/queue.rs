//! [Task matching]: the in-memory queues that pair tasks with pollers, like Temporal's matching
//! service.
//!
//! A queue is soft state. Shards store the waiting tasks, and offer the first of each priority and
//! fairness key repeatedly until a worker has them. So a queue may be lost, moved or started empty
//! at any time, and the next round of offers refills it. There is no persistence, acknowledgement
//! or recovery here.
//!
//! The module is sans-IO: the driver calls in, drains [`Queues::poll_output`], and calls
//! [`Queues::expire`] at [`Queues::wake_at`]. A match is tentative: the driver requests the task's
//! shard to start it for the poller. If the task is no longer pending, the driver calls
//! [`Queues::match_failed`] and resubmits the poll, which keeps its position.
//!
//! [Task matching]: https://github.com/temporalio/temporal/blob/v1.32.0/docs/architecture/matching-service.md

mod backlog;
mod config;
mod fairness;
mod map;
mod poller;
mod protocol;
mod rate;
mod scaling;
mod status;
mod summary;
mod task;
mod unoffered;
mod versioned;

#[cfg(test)]
mod property;
#[cfg(test)]
mod scenarios;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use everlog_proto::api::{enums::v1::TaskQueueType, taskqueue::v1::TaskQueueStats};
use everlog_state::{
    base::fairness::{PRIORITY_DEFAULT, PRIORITY_MAX, PRIORITY_MIN},
    task::Notice,
};
use everlog_types::{
    id::NamespaceId,
    time::{Time, proto_duration},
};

use self::{
    backlog::{Backlog, Matched},
    poller::{PollerHistory, Waiting},
    rate::{Meters, RateLimit},
    scaling::Scaling,
    unoffered::Unoffered,
};
use crate::deployment::WorkerVersion;

pub use self::{
    config::Config,
    map::{BacklogStats, Description, Queues},
    poller::{LastPoll, PollId, Poller, RATE_PER_SECOND_DEFAULT},
    protocol::returned,
    status::Status,
    summary::Summary,
    task::{Task, TaskKey},
    versioned::{place, polled_queue, ramp, routed},
};

/// Maximum waiting polls per queue. A further one gets `RESOURCE_EXHAUSTED`.
pub const POLLS_WAITING_MAX: usize = 20_000;
/// The typical memory of a queue without its names, pollers and tasks. Most of it is the root nodes
/// of its B-trees.
const QUEUE_BYTES: usize = 12 << 10;
/// `matching.longPollExpirationInterval`: how long a poll waits, unless its deadline is earlier.
pub const LONG_POLL: Duration = Duration::from_secs(60);
/// How long before its deadline a poll returns empty, so that the response arrives in time.
pub const LONG_POLL_MARGIN: Duration = Duration::from_secs(1);
/// The worker of a sticky queue is considered gone after this long without a poll.
pub const STICKY_POLLER_AWAY_MAX: Duration = Duration::from_secs(10);
/// `matching.queryPollerUnavailableWindow`: if the queue has had no poller for this long, a query
/// is rejected one second before its deadline.
pub const QUERY_POLLER_AWAY_MAX: Duration = Duration::from_secs(20);
/// How long after its last poll a worker's rate limit still applies to other workers.
const WORKER_RATE_KEPT: Duration = Duration::from_secs(10);
/// After a match, repeated offers of the same task are ignored for this long.
pub const MATCH_REMEMBERED: Duration = Duration::from_secs(5);
/// Maximum recent matches tracked per queue. The oldest are evicted first. They do not count
/// towards the queue's memory.
pub const MATCHES_REMEMBERED_MAX: usize = 20_000;
/// A task that is not offered again within this time is dropped. Shards repeat their offers at
/// least every five minutes.
pub const TASK_LEASE: Duration = Duration::from_secs(12 * 60);
/// A queue without tasks and polls is dropped after this long, and with it the list of its pollers.
pub const QUEUE_IDLE: Duration = Duration::from_secs(5 * 60);
/// How long after a worker's shutdown its polls return empty immediately.
pub const SHUTDOWN_REMEMBERED: Duration = Duration::from_secs(30);
/// Maximum worker shutdowns tracked per node. A further one ends only the polls that already wait.
pub const SHUTDOWNS_REMEMBERED_MAX: usize = 16 * 1024;

/// Identifies a versioned queue. A user-visible task queue has a separate one for each task kind
/// and worker version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueueKey {
    pub namespace_id: NamespaceId,
    pub name: Arc<str>,
    pub kind: QueueKind,
    /// `None` for unversioned workers.
    pub version: Option<Arc<WorkerVersion>>,
}

impl QueueKey {
    /// The queue of the unversioned workers.
    pub fn unversioned(namespace_id: &NamespaceId, name: &str, kind: QueueKind) -> QueueKey {
        QueueKey { namespace_id: namespace_id.clone(), name: name.into(), kind, version: None }
    }

    pub fn of_version(&self, version: Option<WorkerVersion>) -> QueueKey {
        QueueKey { version: version.map(Arc::new), ..self.clone() }
    }

    /// The memory of an empty queue with this key. The index of wake-ups may have a second copy of
    /// the names.
    fn queue_bytes(&self) -> usize {
        let version = self.version.as_ref().map_or(0, |it| it.deployment.len() + it.build_id.len());
        QUEUE_BYTES + 2 * (self.name.len() + version)
    }

    /// Whether both keys are versions of the same task queue.
    pub fn is_same_task_queue(&self, other: &QueueKey) -> bool {
        (&self.namespace_id, &self.name, self.kind)
            == (&other.namespace_id, &other.name, other.kind)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QueueKind {
    Workflow,
    /// The private queue of one worker, for workflow tasks whose state that worker has in its
    /// cache.
    Sticky,
    Activity,
    /// Nexus requests. They are dispatched while their callers wait, and never stored.
    Nexus,
}

impl From<TaskQueueType> for QueueKind {
    fn from(kind: TaskQueueType) -> QueueKind {
        match kind {
            TaskQueueType::Activity => QueueKind::Activity,
            TaskQueueType::Nexus => QueueKind::Nexus,
            _ => QueueKind::Workflow,
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    Match(Match),
    /// The poll returns without a task.
    PollerTimedOut {
        queue: QueueKey,
        poller: Poller,
    },
    /// There are too many polls or queues already.
    PollerRejected {
        queue: QueueKey,
        poller: Poller,
    },
    TaskRejected {
        queue: QueueKey,
        task: Task,
        reason: Rejection,
    },
}

/// A task paired with a poller. The task's shard must still confirm it.
#[derive(Clone, Debug, PartialEq)]
pub struct Match {
    pub queue: QueueKey,
    pub task: Task,
    pub poller: Poller,
    /// The remaining backlog, a hint for workers to poll more.
    pub backlog_count_hint: i64,
    /// The suggested change in the worker's number of concurrent polls.
    pub poll_delta: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The namespace's queues have used up their share of the node's memory.
    Full,
    /// The worker of a sticky queue is gone, so the task belongs in the normal queue; or a query
    /// near its deadline has no poller.
    NoPoller,
    /// A Nexus request reached its deadline without a poller.
    Expired,
    /// A sticky queue has left this node. Its shard must offer the task again.
    Moved,
}

/// One versioned queue. Invariant after every call: no task waits, no poll waits, or a rate limit
/// prevents a match.
#[derive(Debug)]
pub(crate) struct Queue {
    key: QueueKey,
    backlog: Backlog,
    unoffered: Unoffered,
    matched: Matched,
    waiting: Waiting,
    history: PollerHistory,
    /// The effective rate limit: the operator's if set, otherwise the worker's.
    limit: Option<RateLimit>,
    /// The rate limit most recently requested by a worker.
    worker_rate: Option<WorkerRate>,
    config: Arc<Config>,
    /// Whether the queue's rate limit is preventing a match.
    is_throttled: bool,
    meters: Meters,
    scaling: Scaling,
    /// The last time a poll was waiting here.
    polled_at: Option<Time>,
    last_poll_got_task: bool,
    used_at: Time,
}

#[derive(Debug)]
struct WorkerRate {
    per_second: f64,
    worker: String,
    /// After this time the limit is lifted as soon as polls are waiting and none of them requests a
    /// rate.
    until: Time,
}

impl Queue {
    pub(crate) fn new(key: QueueKey, now: Time, config: Arc<Config>) -> Queue {
        let mut queue = Queue {
            key,
            backlog: Backlog::default(),
            unoffered: Unoffered::default(),
            matched: Matched::default(),
            waiting: Waiting::default(),
            history: PollerHistory::default(),
            limit: None,
            worker_rate: None,
            config,
            is_throttled: false,
            meters: Meters::default(),
            scaling: Scaling::default(),
            polled_at: None,
            last_poll_got_task: false,
            used_at: now,
        };
        queue.limit(now);
        queue
    }

    /// The memory that is charged to the queue's namespace.
    fn bytes(&self) -> usize {
        self.key.queue_bytes() + self.history.bytes() + self.backlog.unstored_bytes()
    }

    /// Applies new rate limits and weights set by an operator.
    pub(crate) fn configure(&mut self, now: Time, config: Arc<Config>, out: &mut VecDeque<Output>) {
        self.config = config;
        self.backlog.reset_rate_limits();
        self.limit(now);
        self.dispatch(now, out);
    }

    pub(crate) fn offer(&mut self, now: Time, task: Task, out: &mut VecDeque<Output>) {
        self.used_at = now;
        if self.worker_is_away(now) {
            out.push_back(self.reject(task, Rejection::NoPoller));
            return;
        }
        if self.matched.contains(&task.key, now) {
            return;
        }

        let priority = task.priority();
        if self.backlog.insert(now, task, &self.config) {
            self.meters.added(now, priority, 1);
            self.dispatch(now, out);
        }
    }

    pub(crate) fn poll(&mut self, now: Time, mut poller: Poller, out: &mut VecDeque<Output>) {
        self.used_at = now;
        if self.waiting.len() >= POLLS_WAITING_MAX {
            out.push_back(Output::PollerRejected { queue: self.key.clone(), poller });
            return;
        }

        // The Go SDK sends the default if its worker has no limit.
        let is_limit =
            |rate: &f64| rate.is_finite() && *rate >= 0.0 && *rate != RATE_PER_SECOND_DEFAULT;
        poller.max_tasks_per_second = poller
            .max_tasks_per_second
            .filter(|rate| self.key.kind == QueueKind::Activity && is_limit(rate));
        match poller.max_tasks_per_second {
            Some(per_second) => {
                self.worker_rate =
                    Some(WorkerRate { per_second, worker: poller.worker().to_owned(), until: now });
                self.limit(now);
            }
            None => self.end_rate_of(now, poller.worker()),
        }

        self.seen(now, &poller, false);
        self.waiting.insert(now, poller);
        self.dispatch(now, out);
    }

    pub(crate) fn cancel_poll(&mut self, now: Time, id: PollId) {
        if let Some(poller) = self.waiting.remove(id) {
            self.seen(now, &poller, false);
        }
    }

    pub(crate) fn notify(&mut self, now: Time, task: &Task, notice: Notice) {
        match notice {
            // The offer that replaces a task may overtake its withdrawal.
            Notice::Withdrawn => {
                self.backlog.remove_if(&task.key, |queued| queued.is_ranked_like(task))
            }
            Notice::Unoffered { window, tasks } => {
                let before = self.unoffered.set(now, task.priority(), window, tasks);
                // A task that moves from the store to the queue was not added twice.
                self.meters.added(now, task.priority(), tasks.wrapping_sub(before) as i32);
            }
        }
    }

    /// The number of waiting tasks with this priority, or of all, and when the oldest was queued.
    fn waiting_tasks(&self, priority: Option<i32>) -> (usize, Option<Time>) {
        let (offered, oldest) = self.backlog.stats(priority);
        (offered + self.unoffered.count(priority), oldest)
    }

    /// Only a task that reaches a worker counts against a rate limit, so the match's tokens are
    /// returned.
    pub(crate) fn match_failed(&mut self, now: Time, task: &Task, out: &mut VecDeque<Output>) {
        if self.matched.remove(&task.key) {
            if let Some(limit) = &mut self.limit {
                limit.refund();
            }
            self.backlog.refund(task);
            self.dispatch(now, out);
        }
    }

    pub(crate) fn forget_matches(&mut self) {
        self.matched.forget_all();
    }

    /// Returns the polls of a worker that is shutting down. If this is its sticky queue, also
    /// rejects all tasks.
    pub(crate) fn shut_down_worker(
        &mut self,
        now: Time,
        worker_instance_key: &str,
        sticky: bool,
        out: &mut VecDeque<Output>,
    ) {
        for poller in self.waiting.remove_where(|p| sticky || p.is_of(worker_instance_key)) {
            self.history.remove(&poller.identity);
            out.push_back(Output::PollerTimedOut { queue: self.key.clone(), poller });
        }
        if sticky {
            self.polled_at = None;
            self.reject_all(Rejection::NoPoller, out);
        }

        self.last_poll_got_task = false;
        self.end_rate_of(now, worker_instance_key);
        self.dispatch(now, out);
    }

    /// Removes and returns the tasks that belong in another queue.
    pub(crate) fn remove_where(
        &mut self,
        belongs_elsewhere: impl FnMut(&Task) -> bool,
    ) -> Vec<Task> {
        let moved = self.backlog.remove_where(belongs_elsewhere);
        if !moved.is_empty() {
            // The stored tasks move too. Shards repeat their counts.
            self.unoffered = Unoffered::default();
        }
        moved
    }

    /// Returns all polls empty and drops all tasks. Those of a sticky queue are rejected, because
    /// their shards do not notice every move of such a queue.
    pub(crate) fn close(&mut self, out: &mut VecDeque<Output>) {
        while let Some((_, poller)) = self.waiting.pop() {
            out.push_back(Output::PollerTimedOut { queue: self.key.clone(), poller });
        }
        if self.key.kind == QueueKind::Sticky {
            self.reject_all(Rejection::Moved, out);
        }
        self.backlog = Backlog::default();
    }

    /// Processes the timeouts that are due at `now`.
    pub(crate) fn expire(&mut self, now: Time, out: &mut VecDeque<Output>) {
        self.dispatch(now, out);
        self.backlog.sweep(now);
        self.unoffered.sweep(now);
        if self.worker_is_away(now) {
            self.reject_all(Rejection::NoPoller, out);
        }
    }

    /// The next moment at which [`Queue::expire`] has something to do.
    pub(crate) fn wake_at(&self) -> Time {
        let mut wake =
            self.waiting.first_end().unwrap_or(Time::NEVER).min(self.unoffered.sweep_at());
        if let Some(deadline) = self.backlog.first_deadline() {
            wake = wake.min(deadline);
        }
        if let Some(expiry) = self.matched.last_until() {
            wake = wake.min(expiry);
        }

        if self.backlog.is_empty() {
            if self.waiting.is_empty() {
                wake = wake.min(self.used_at + QUEUE_IDLE);
            }
            return wake;
        }

        wake = wake.min(self.backlog.sweep_at());
        if !self.waiting.is_empty() {
            // Both polls and tasks are waiting, so a rate limit is preventing a match.
            let by_rate =
                if self.is_throttled { self.limit.as_ref().map(RateLimit::next) } else { None };
            wake = wake.min(by_rate.unwrap_or_else(|| self.backlog.first_release()));
            wake = wake.min(self.worker_rate_ends_at());
        } else if self.key.kind == QueueKind::Sticky {
            wake = wake.min(self.polled_at.unwrap_or(Time(0)) + STICKY_POLLER_AWAY_MAX);
        }
        wake
    }

    pub(crate) fn is_idle(&self, now: Time) -> bool {
        self.waiting.is_empty() && self.backlog.is_empty() && now >= self.used_at + QUEUE_IDLE
    }

    pub(crate) fn describe(&self, now: Time) -> Description {
        let by_priority = (PRIORITY_MIN..=PRIORITY_MAX)
            .filter_map(|priority| {
                let stats = self.stats(now, Some(priority));
                let is_used = priority == PRIORITY_DEFAULT
                    || stats.approximate_backlog_count > 0
                    || stats.tasks_add_rate > 0.0
                    || stats.tasks_dispatch_rate > 0.0;
                is_used.then_some((priority, stats))
            })
            .collect();

        let worker_rate = self.worker_rate.as_ref().map(|rate| rate.per_second);
        Description {
            pollers: self.history.list(now, worker_rate),
            stats: self.stats(now, None),
            stats_by_priority: by_priority,
            worker_rate,
        }
    }

    /// Expires polls and tasks, then matches the rest as far as the rate limits allow.
    fn dispatch(&mut self, now: Time, out: &mut VecDeque<Output>) {
        self.matched.expire(now);
        while let Some(poller) = self.waiting.pop_ended(now) {
            self.seen(now, &poller, false);
            out.push_back(Output::PollerTimedOut { queue: self.key.clone(), poller });
        }
        while let Some(task) = self.backlog.pop_expired(now) {
            self.handle_deadline(now, task, out);
        }
        if self.worker_rate_ends_at() <= now {
            self.worker_rate = None;
            self.limit(now);
        }

        self.is_throttled = false;
        while !self.waiting.is_empty() && !self.backlog.is_empty() {
            if !self.backlog.poll_ready(now, &self.config) {
                self.meters.throttled(now);
                return;
            }
            if self.limit.as_mut().is_some_and(|limit| !limit.take(now)) {
                self.is_throttled = true;
                self.meters.throttled(now);
                return;
            }

            let (Some(task), Some((since, poller))) =
                (self.backlog.pop(now, &self.config), self.waiting.pop())
            else {
                debug_assert!(false, "a ready backlog has a next task");
                return;
            };

            self.seen(now, &poller, true);
            self.matched.insert(now, task.key.clone());
            self.meters.dispatched(now, task.priority());

            let backlog_count_hint = (self.backlog.count() + self.unoffered.count(None)) as i64;
            let poll_delta = self.poll_delta(now, since);
            out.push_back(Output::Match(Match {
                queue: self.key.clone(),
                task,
                poller,
                backlog_count_hint,
                poll_delta,
            }));
        }
    }

    /// Handles a task whose deadline has passed. A query keeps waiting if there was a recent
    /// poller.
    fn handle_deadline(&mut self, now: Time, task: Task, out: &mut VecDeque<Output>) {
        if !task.is_query() {
            out.push_back(self.reject(task, Rejection::Expired));
        } else if self.was_polled(now) {
            self.backlog.insert(now, Task { deadline: None, ..task }, &self.config);
        } else {
            out.push_back(self.reject(task, Rejection::NoPoller));
        }
    }

    /// The poller scaling decision for a poll that has waited since `since`.
    fn poll_delta(&mut self, now: Time, since: Time) -> i32 {
        let oldest = self.backlog.stats(None).1;
        let backlog_age = oldest.map(|oldest| now.since(oldest));
        let rates = (self.meters.add_rate(now, None), self.meters.dispatch_rate(now, None));
        self.scaling.decide(now, now.since(since), self.history.len(), backlog_age, rates)
    }

    fn stats(&self, now: Time, priority: Option<i32>) -> TaskQueueStats {
        let (count, oldest) = self.waiting_tasks(priority);
        TaskQueueStats {
            approximate_backlog_count: count as i64,
            approximate_backlog_age: Some(proto_duration(now.since(oldest.unwrap_or(now)))),
            tasks_add_rate: self.meters.add_rate(now, priority),
            tasks_dispatch_rate: self.meters.dispatch_rate(now, priority),
            rate_limiting_active: priority.is_none() && self.meters.was_throttled(now),
        }
    }

    /// Whether this is a sticky queue whose worker has not polled for too long.
    fn worker_is_away(&self, now: Time) -> bool {
        self.key.kind == QueueKind::Sticky
            && self.waiting.is_empty()
            && self.polled_at.is_none_or(|polled| now >= polled + STICKY_POLLER_AWAY_MAX)
    }

    fn was_polled(&self, now: Time) -> bool {
        let is_recent = |polled: Time| now <= polled + QUERY_POLLER_AWAY_MAX;
        !self.waiting.is_empty() || self.polled_at.is_some_and(is_recent)
    }

    /// When the worker's rate limit is lifted. Only a poll without a rate lifts it, so it survives
    /// while workers are busy.
    fn worker_rate_ends_at(&self) -> Time {
        let is_unwanted = !self.waiting.is_empty() && !self.waiting.requests_rate();
        match &self.worker_rate {
            Some(rate) if is_unwanted => rate.until,
            _ => Time::NEVER,
        }
    }

    fn end_rate_of(&mut self, now: Time, worker: &str) {
        if let Some(rate) = self.worker_rate.as_mut().filter(|rate| rate.worker == worker) {
            rate.until = now;
        }
    }

    fn limit(&mut self, now: Time) {
        match self.config.per_second.or(self.worker_rate.as_ref().map(|rate| rate.per_second)) {
            Some(rate) => RateLimit::update(&mut self.limit, now, rate),
            None => self.limit = None,
        }
    }

    fn seen(&mut self, now: Time, poller: &Poller, got_task: bool) {
        self.used_at = now;
        self.polled_at = Some(now);
        self.last_poll_got_task = got_task;
        self.history.seen(now, poller, got_task);

        if poller.max_tasks_per_second.is_some()
            && let Some(rate) = &mut self.worker_rate
        {
            rate.until = now + WORKER_RATE_KEPT;
        }
    }

    /// Whether the worker has a poll or a rate limit at this queue.
    fn knows(&self, worker_instance_key: &str) -> bool {
        self.waiting.has_poll_of(worker_instance_key)
            || self.worker_rate.as_ref().is_some_and(|rate| rate.worker == worker_instance_key)
    }

    fn reject_all(&mut self, reason: Rejection, out: &mut VecDeque<Output>) {
        while let Some(task) = self.backlog.pop_any() {
            out.push_back(self.reject(task, reason));
        }
    }

    fn reject(&self, task: Task, reason: Rejection) -> Output {
        Output::TaskRejected { queue: self.key.clone(), task, reason }
    }

    #[cfg(any(test, feature = "testing"))]
    fn check_invariants(&self) {
        self.backlog.check_invariants();
        self.unoffered.check_invariants();
        self.waiting.check_invariants();
        self.history.check_invariants();

        if !self.waiting.is_empty() && !self.backlog.is_empty() {
            let is_limited = self.is_throttled || self.config.key_per_second.is_some();
            assert!(is_limited, "only a rate limit keeps a task from a waiting poll");
        }
    }
}
