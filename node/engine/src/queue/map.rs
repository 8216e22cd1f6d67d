//! All queues that this node owns, with an index of their timers.
//!
//! Each namespace has a share of their memory. As it fills that, it first gets no more pollers
//! listed, then no more queues, and last no more tasks that are only in memory.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use everlog_proto::api::taskqueue::v1::{PollerInfo, TaskQueueStats};
use everlog_state::task::Notice;
use everlog_types::{budget::Budget, id::NamespaceId, time::Time};

use super::{
    Config, LastPoll, Output, PRIORITY_DEFAULT, PRIORITY_MAX, PollId, Poller, Queue, QueueKey,
    QueueKind, Rejection, SHUTDOWN_REMEMBERED, SHUTDOWNS_REMEMBERED_MAX, Status, Summary, Task,
    place,
};
use crate::{
    base::outputs::take_next,
    deployment::{Directory, WorkerVersion},
};

/// A poller is listed only if the namespace could still grow by its memory divided by this.
const POLLER_HEADROOM_DIVISOR: usize = 8;
/// The same for a new queue.
const QUEUE_HEADROOM_DIVISOR: usize = 16;

/// The queues of a node, or of one of its partitions. A single driver calls in, drains
/// [`Queues::poll_output`], and wakes up at [`Queues::wake_at`].
#[derive(Debug)]
pub struct Queues {
    queues: BTreeMap<QueueKey, Entry>,
    wakes: BTreeSet<(Time, QueueKey)>,
    /// The queue at which each poll is waiting.
    polls: BTreeMap<PollId, QueueKey>,
    outputs: VecDeque<Output>,
    /// Operator settings, including those of queues that are not in memory.
    configs: BTreeMap<QueueKey, Arc<Config>>,
    /// Workers that shut down recently, by [`worker_hash`], and when each entry expires.
    shut_down: BTreeSet<u128>,
    shutdowns: VecDeque<(Time, u128, NamespaceId)>,
    shutdown_counts: Budget,
    /// The sum of [`Entry::bytes`].
    memory: Budget,
}

impl Default for Queues {
    fn default() -> Queues {
        Queues::with_memory(usize::MAX)
    }
}

#[derive(Debug)]
struct Entry {
    queue: Queue,
    wake: Time,
    bytes: usize,
}

/// Backlog statistics of one queue.
#[derive(Clone, Debug)]
pub struct BacklogStats {
    pub queue: QueueKey,
    pub tasks: usize,
    /// The number of tasks for each priority, the highest first.
    pub by_priority: [usize; PRIORITY_MAX as usize],
    /// The age of the oldest task.
    pub age: std::time::Duration,
    pub is_polled: bool,
}

/// The data for DescribeTaskQueue.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Description {
    pub pollers: Vec<PollerInfo>,
    pub stats: TaskQueueStats,
    pub stats_by_priority: BTreeMap<i32, TaskQueueStats>,
    /// The rate limit set by workers, in tasks per second.
    pub worker_rate: Option<f64>,
}

impl Description {
    /// The description of an unused queue.
    pub fn empty() -> Description {
        let stats = TaskQueueStats {
            approximate_backlog_age: Some(Default::default()),
            ..Default::default()
        };
        let stats_by_priority = BTreeMap::from([(PRIORITY_DEFAULT, stats)]);
        Description { stats, stats_by_priority, ..Description::default() }
    }

    /// Combines the descriptions of two versions of a task queue.
    fn merge(mut self, other: Description) -> Description {
        self.pollers.extend(other.pollers);
        self.pollers.sort_by_key(|poller| {
            let seen = poller.last_access_time.as_ref();
            std::cmp::Reverse(seen.map(Time::from_proto))
        });

        add_stats(&mut self.stats, &other.stats);
        for (priority, stats) in &other.stats_by_priority {
            add_stats(self.stats_by_priority.entry(*priority).or_default(), stats);
        }
        self.worker_rate = self.worker_rate.or(other.worker_rate);
        self
    }
}

/// A fixed-size id for a worker, whose key may be arbitrarily long.
fn worker_hash(namespace_id: &NamespaceId, worker_instance_key: &str) -> u128 {
    xxhash_rust::xxh3::xxh3_128(format!("{namespace_id}\0{worker_instance_key}").as_bytes())
}

fn add_stats(sum: &mut TaskQueueStats, more: &TaskQueueStats) {
    let age =
        |stats: &TaskQueueStats| stats.approximate_backlog_age.map(|age| (age.seconds, age.nanos));
    if age(more) > age(sum) {
        sum.approximate_backlog_age = more.approximate_backlog_age;
    }
    sum.approximate_backlog_count += more.approximate_backlog_count;
    sum.tasks_add_rate += more.tasks_add_rate;
    sum.tasks_dispatch_rate += more.tasks_dispatch_rate;
    sum.rate_limiting_active |= more.rate_limiting_active;
}

impl Queues {
    pub fn new() -> Queues {
        Queues::default()
    }

    /// Queues that may take `bytes_max` of memory, besides their stored tasks and waiting polls.
    pub fn with_memory(bytes_max: usize) -> Queues {
        Queues {
            queues: BTreeMap::new(),
            wakes: BTreeSet::new(),
            polls: BTreeMap::new(),
            outputs: VecDeque::new(),
            configs: BTreeMap::new(),
            shut_down: BTreeSet::new(),
            shutdowns: VecDeque::new(),
            shutdown_counts: Budget::new(SHUTDOWNS_REMEMBERED_MAX),
            memory: Budget::new(bytes_max),
        }
    }

    /// The memory that counts towards that limit.
    pub fn bytes(&self) -> usize {
        self.memory.total()
    }

    /// Offers a pending task. Offers are idempotent and must be repeated: see
    /// [`super::TASK_LEASE`].
    pub fn offer(&mut self, now: Time, key: &QueueKey, task: Task) {
        let bytes = task.unstored_bytes();
        if !self.has_capacity_for(key) || bytes > 0 && !self.memory.allows(&key.namespace_id, bytes)
        {
            self.outputs.push_back(Output::TaskRejected {
                queue: key.clone(),
                task,
                reason: Rejection::Full,
            });
            return;
        }

        self.with(now, key, |queue, out| queue.offer(now, task, out));
    }

    /// Adds a long poll. It results in [`Output::Match`], [`Output::PollerTimedOut`] or
    /// [`Output::PollerRejected`].
    pub fn poll(&mut self, now: Time, key: &QueueKey, poller: Poller) {
        self.expire_shutdowns(now);
        if self.has_shut_down(key, &poller) {
            self.outputs.push_back(Output::PollerTimedOut { queue: key.clone(), poller });
            return;
        }
        if !self.has_capacity_for(key) {
            self.outputs.push_back(Output::PollerRejected { queue: key.clone(), poller });
            return;
        }

        self.polls.insert(poller.id, key.clone());
        self.with(now, key, |queue, out| queue.poll(now, poller, out));
    }

    /// Removes a poll whose caller has disconnected. Produces no output.
    pub fn cancel_poll(&mut self, now: Time, id: PollId) {
        if let Some(key) = self.polls.remove(&id) {
            self.with(now, &key, |queue, _| queue.cancel_poll(now, id));
        }
    }

    /// Handles a shard's notice about a task that it has offered.
    pub fn notify(&mut self, now: Time, key: &QueueKey, task: &Task, notice: Notice) {
        if self.queues.contains_key(key) {
            self.with(now, key, |queue, _| queue.notify(now, task, notice));
        }
    }

    /// Reports that a match was not confirmed, so that a new offer of the task is accepted
    /// immediately.
    pub fn match_failed(&mut self, now: Time, key: &QueueKey, task: &Task) {
        if self.queues.contains_key(key) {
            self.with(now, key, |queue, out| queue.match_failed(now, task, out));
        }
    }

    /// Handles a worker's shutdown: its waiting polls at all queues return empty now, and so do
    /// late ones. `worker_instance_key` and `sticky_queue` may be empty.
    pub fn shut_down_worker(
        &mut self,
        now: Time,
        namespace_id: &NamespaceId,
        worker_instance_key: &str,
        sticky_queue: &str,
    ) {
        let hash = worker_hash(namespace_id, worker_instance_key);
        self.expire_shutdowns(now);
        let is_new = !worker_instance_key.is_empty() && !self.shut_down.contains(&hash);
        if is_new && self.shutdown_counts.try_acquire(namespace_id, 1) {
            self.shut_down.insert(hash);
            self.shutdowns.push_back((now + SHUTDOWN_REMEMBERED, hash, namespace_id.clone()));
        }

        let is_own = |key: &QueueKey| key.kind == QueueKind::Sticky && *key.name == *sticky_queue;
        let queues =
            self.queues.range(QueueKey::unversioned(namespace_id, "", QueueKind::Workflow)..);
        let keys: Vec<QueueKey> = queues
            .take_while(|(key, _)| key.namespace_id == *namespace_id)
            .filter(|(key, entry)| is_own(key) || entry.queue.knows(worker_instance_key))
            .map(|(key, _)| key.clone())
            .collect();

        for key in keys {
            self.with(now, &key, |queue, out| {
                queue.shut_down_worker(now, worker_instance_key, is_own(&key), out)
            });
        }
    }

    /// Whether the poller's worker has recently reported its shutdown.
    pub fn has_shut_down(&self, key: &QueueKey, poller: &Poller) -> bool {
        !self.shut_down.is_empty()
            && self.shut_down.contains(&worker_hash(&key.namespace_id, &poller.worker_instance_key))
    }

    fn expire_shutdowns(&mut self, now: Time) {
        while let Some((until, hash, namespace_id)) = self.shutdowns.front()
            && *until <= now
        {
            self.shut_down.remove(hash);
            self.shutdown_counts.release(namespace_id, 1);
            self.shutdowns.pop_front();
        }
    }

    /// Replaces the operator settings of these queues. The default removes them.
    pub fn configure(&mut self, now: Time, configs: BTreeMap<QueueKey, Config>) {
        for (key, config) in configs {
            let config = Arc::new(config);
            let before = if *config == Config::default() {
                self.configs.remove(&key)
            } else {
                self.configs.insert(key.clone(), config.clone())
            };
            if before.unwrap_or_default() == config {
                continue;
            }

            let versions = self.queues.range(key.clone()..).map(|(other, _)| other.clone());
            let versions: Vec<QueueKey> =
                versions.take_while(|other| other.is_same_task_queue(&key)).collect();
            for version in versions {
                self.with(now, &version, |queue, out| queue.configure(now, config.clone(), out));
            }
        }
    }

    /// Processes the timeouts that are due at `now`.
    pub fn expire(&mut self, now: Time) {
        while let Some((wake, key)) = self.wakes.first()
            && *wake <= now
        {
            let key = key.clone();
            self.with(now, &key, |queue, out| queue.expire(now, out));
        }
    }

    /// When [`Queues::expire`] has something to do; [`Time::NEVER`] if there are no queues.
    pub fn wake_at(&self) -> Time {
        self.wakes.first().map_or(Time::NEVER, |(wake, _)| *wake)
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        take_next(&mut self.outputs)
    }

    /// Describes the key's version, or all versions combined. Returns `None` if the queue has not
    /// been used recently.
    pub fn describe(&self, now: Time, key: &QueueKey, all_versions: bool) -> Option<Description> {
        if !all_versions {
            return self.queues.get(key).map(|entry| entry.queue.describe(now));
        }
        self.describe_versions(now, key).into_values().reduce(Description::merge)
    }

    /// Describes each version of the key's task queue that has been used recently.
    pub fn describe_versions(
        &self,
        now: Time,
        key: &QueueKey,
    ) -> BTreeMap<Option<WorkerVersion>, Description> {
        let first = key.of_version(None);
        let versions =
            self.queues.range(first..).take_while(|(other, _)| other.is_same_task_queue(key));
        versions
            .map(|(key, entry)| (key.version.as_deref().cloned(), entry.queue.describe(now)))
            .collect()
    }

    /// Statistics of the non-sticky queues that have a backlog.
    pub fn backlogs(&self, now: Time) -> impl Iterator<Item = BacklogStats> {
        let shared = self.queues.iter().filter(|(key, _)| key.kind != QueueKind::Sticky);
        shared.filter_map(move |(key, Entry { queue, .. })| {
            let (tasks, oldest) = queue.waiting_tasks(None);
            Some(BacklogStats {
                age: now.since(oldest?),
                queue: key.clone(),
                tasks,
                by_priority: std::array::from_fn(|at| queue.waiting_tasks(Some(at as i32 + 1)).0),
                is_polled: queue.was_polled(now),
            })
        })
    }

    /// Summarizes the non-sticky queues of a namespace, or only those with `name`. The keys have no
    /// version.
    pub fn summaries(
        &self,
        now: Time,
        namespace_id: &NamespaceId,
        name: Option<&str>,
    ) -> BTreeMap<QueueKey, Summary> {
        let first =
            QueueKey::unversioned(namespace_id, name.unwrap_or_default(), QueueKind::Workflow);
        let queues = self.queues.range(first..).take_while(|(key, _)| {
            key.namespace_id == *namespace_id && name.is_none_or(|name| *key.name == *name)
        });

        let mut summaries = BTreeMap::<QueueKey, Summary>::new();
        for (key, entry) in queues.filter(|(key, _)| key.kind != QueueKind::Sticky) {
            summaries.entry(key.of_version(None)).or_default().include(now, &entry.queue);
        }
        summaries
    }

    /// Whether a worker has polled the queue recently.
    pub fn is_polled(&self, now: Time, key: &QueueKey) -> bool {
        self.queues.get(key).is_some_and(|entry| entry.queue.was_polled(now))
    }

    pub fn status(&self, now: Time, key: &QueueKey) -> Status {
        Status::of(now, key, self.versions_of(key))
    }

    /// The last polls of some workers at a task queue. Those of which none is known are left out.
    pub fn last_polls(
        &self,
        now: Time,
        key: &QueueKey,
        identities: &BTreeSet<String>,
    ) -> BTreeMap<String, LastPoll> {
        super::status::last_polls(now, self.versions_of(key), identities)
    }

    fn versions_of(&self, key: &QueueKey) -> impl Iterator<Item = &Queue> {
        let following = self.queues.range(key.of_version(None)..).map(|(_, entry)| &entry.queue);
        following.take_while(|queue| queue.key.is_same_task_queue(key))
    }

    /// The status of each wanted queue in which tasks wait, except sticky ones.
    pub fn statuses(
        &self,
        now: Time,
        is_wanted: impl Fn(&QueueKey) -> bool,
    ) -> Vec<(QueueKey, Status)> {
        let waiting = self
            .queues
            .iter()
            .filter(|(_, entry)| entry.queue.backlog.count() > 0)
            .map(|(key, _)| key);
        let wanted = waiting.filter(|key| key.kind != QueueKind::Sticky && is_wanted(key));
        wanted.map(|key| (key.clone(), self.status(now, key))).collect()
    }

    /// Reassigns tasks after a routing change. A task that must leave its sticky queue is rejected.
    pub fn reassign_versions(&mut self, now: Time, directory: &Directory) {
        let routed: BTreeSet<_> = directory.queue_names().collect();
        let may_move = |key: &QueueKey| {
            key.version.is_some()
                || key.kind == QueueKind::Sticky
                || routed.contains(&(&*key.namespace_id, &*key.name))
        };
        let affected = self
            .queues
            .iter()
            .filter(|(key, entry)| !entry.queue.backlog.is_empty() && may_move(key));
        let keys: Vec<QueueKey> = affected.map(|(key, _)| key.clone()).collect();

        for key in keys {
            let mut moved = Vec::new();
            self.with(now, &key, |queue, out| {
                let mut to = Vec::new();
                let tasks = queue.remove_where(|task| match place(directory, &key, task) {
                    Some(version) if version == key.version => false,
                    elsewhere => {
                        to.push(elsewhere);
                        true
                    }
                });

                for (task, version) in tasks.into_iter().zip(to) {
                    match version {
                        Some(version) => moved.push((version, task)),
                        None => out.push_back(Output::TaskRejected {
                            queue: key.clone(),
                            task,
                            reason: Rejection::NoPoller,
                        }),
                    }
                }
            });

            for (version, task) in moved {
                self.offer(now, &QueueKey { version, ..key.clone() }, task);
            }
        }
    }

    /// Closes the queues that this node no longer owns. Polls return empty and are retried at the
    /// new owner. Tasks are dropped, since their shards will offer them there.
    pub fn close_where(&mut self, now: Time, mut moved: impl FnMut(&QueueKey) -> bool) {
        let keys: Vec<QueueKey> = self.queues.keys().filter(|key| moved(key)).cloned().collect();
        for key in keys {
            self.with(now, &key, |queue, out| queue.close(out));
            self.remove(&key);
        }
    }

    /// Accepts new offers of the tasks that were matched recently. A new leader of their shard may
    /// not know that they have started.
    pub fn forget_matches(&mut self) {
        self.queues.values_mut().for_each(|entry| entry.queue.forget_matches());
    }

    pub fn len(&self) -> usize {
        self.queues.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    fn has_capacity_for(&self, key: &QueueKey) -> bool {
        let headroom = self.memory.held(&key.namespace_id) / QUEUE_HEADROOM_DIVISOR;
        self.memory.allows(&key.namespace_id, key.queue_bytes() + headroom)
            || self.queues.contains_key(key)
    }

    fn remove(&mut self, key: &QueueKey) {
        let Some(entry) = self.queues.remove(key) else { return };
        self.memory.release(&key.namespace_id, entry.bytes);
        self.wakes.remove(&(entry.wake, key.clone()));
    }

    /// Runs `operation` on a queue, creating it if needed, then updates its memory, wake-up and
    /// polls.
    fn with(
        &mut self,
        now: Time,
        key: &QueueKey,
        operation: impl FnOnce(&mut Queue, &mut VecDeque<Output>),
    ) {
        let first_output = self.outputs.len();
        let entry = self.queues.entry(key.clone()).or_insert_with(|| {
            let config = self.configs.get(&key.of_version(None)).cloned().unwrap_or_default();
            Entry { queue: Queue::new(key.clone(), now, config), wake: Time::NEVER, bytes: 0 }
        });

        let headroom = self.memory.held(&key.namespace_id) / POLLER_HEADROOM_DIVISOR;
        entry.queue.history.is_frozen = !self.memory.allows(&key.namespace_id, headroom);
        operation(&mut entry.queue, &mut self.outputs);

        let bytes = entry.queue.bytes();
        if bytes != entry.bytes {
            self.memory.acquire(&key.namespace_id, bytes);
            self.memory.release(&key.namespace_id, std::mem::replace(&mut entry.bytes, bytes));
        }

        for output in self.outputs.range(first_output..) {
            if let Output::Match(super::Match { poller, .. })
            | Output::PollerTimedOut { poller, .. }
            | Output::PollerRejected { poller, .. } = output
            {
                self.polls.remove(&poller.id);
            }
        }

        self.wakes.remove(&(entry.wake, key.clone()));
        if entry.queue.is_idle(now) {
            self.remove(key);
            return;
        }
        entry.wake = entry.queue.wake_at();
        self.wakes.insert((entry.wake, key.clone()));
    }

    /// Panics if a counter or an index disagrees with the queues. Visits all tasks and polls.
    #[cfg(any(test, feature = "testing"))]
    pub fn check_invariants(&self) {
        for (key, entry) in &self.queues {
            entry.queue.check_invariants();
            assert_eq!(entry.bytes, entry.queue.bytes(), "a queue is charged for its memory");
            assert!(self.wakes.contains(&(entry.wake, key.clone())), "a queue has a wake-up");
        }
        assert_eq!(self.wakes.len(), self.queues.len(), "each wake-up has its own queue");

        let bytes: usize = self.queues.values().map(|entry| entry.bytes).sum();
        assert_eq!(self.memory.total(), bytes, "the memory in use is that of the queues");

        let polls: usize = self.queues.values().map(|entry| entry.queue.waiting.len()).sum();
        assert_eq!(self.polls.len(), polls, "the indexed polls are those that wait");

        assert_eq!(self.shut_down.len(), self.shutdowns.len(), "each shutdown expires");
        assert_eq!(self.shutdown_counts.total(), self.shutdowns.len(), "each shutdown is counted");
    }
}
