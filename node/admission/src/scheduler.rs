//! The order in which waiting work gets seats: fair between namespaces, and by priority within
//! each. Sans-IO.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::Duration,
};

use everlog_types::id::NamespaceId;
use tokio::time::Instant;

use crate::{
    controller::Controller,
    work::{Priority, Work},
};

/// A priority that has not had a turn for this long goes before higher ones.
const STARVED_AFTER: Duration = Duration::from_millis(100);
/// A namespace is light if it wants at most this many seats, or holds none. It may then exceed the
/// limit. All light ones together may exceed it by [`LIGHT_EXCESS_MAX`].
const LIGHT_SEATS: usize = 3;
/// Maximum seats beyond the limit, for all light namespaces together. Further work waits.
const LIGHT_EXCESS_MAX: usize = 16;

/// The means to tell waiting work of its turn.
pub(crate) trait Waiter {
    fn has_gone(&self) -> bool;
}

/// The place of a namespace among those that wait: the seats that it holds, and a number that
/// breaks ties in FIFO order.
type Rank = (usize, u64);

/// Invariant: once [`Scheduler::next`] has returned `None`, the first `ready` namespace may take no
/// seat.
pub(crate) struct Scheduler<W> {
    pub(crate) controller: Controller,
    held: Held,
    /// The namespaces that hold seats or wait for them.
    namespaces: HashMap<NamespaceId, Namespace<W>>,
    /// The namespaces whose next waiter needs only a free seat.
    ready: BTreeMap<Rank, NamespaceId>,
    ranks_issued: u64,
}

/// The seats that are held, by priority.
#[derive(Clone, Copy, Default)]
struct Held([usize; Priority::ALL.len()]);

struct Namespace<W> {
    held: Held,
    /// The waiters of each priority.
    queues: [Option<Box<Queue<W>>>; Priority::ALL.len()],
    /// Its key in `ready`.
    rank: Option<Rank>,
}

/// The waiters of one namespace and priority, in FIFO order. It exists only while there are any.
struct Queue<W> {
    waiters: VecDeque<Queued<W>>,
    /// The last turn, or else the creation of the queue.
    served_at: Instant,
}

struct Queued<W> {
    work: Work,
    waiter: W,
    since: Instant,
    /// Its place in the queue when it arrived, from 1.
    place: usize,
}

impl<W: Waiter> Scheduler<W> {
    pub(crate) fn new(threads: usize, now: Instant) -> Scheduler<W> {
        Scheduler {
            controller: Controller::new(threads, now),
            held: Held::default(),
            namespaces: HashMap::new(),
            ready: BTreeMap::new(),
            ranks_issued: 0,
        }
    }

    /// The number of waiters with a priority.
    pub(crate) fn waiting(&self, priority: Priority) -> usize {
        let queues =
            self.namespaces.values().filter_map(|it| it.queues[priority as usize].as_ref());
        queues.map(|queue| queue.waiters.len()).sum()
    }

    /// Admits work that need not wait, and returns it with the seats that it has got.
    pub(crate) fn try_admit(&mut self, work: &Work, now: Instant) -> Option<Work> {
        let idle = Namespace::default();
        let namespace = self.namespaces.get(&work.namespace_id).unwrap_or(&idle);
        if namespace.waiting() == 0 {
            self.controller.monitor.observe_unqueued_namespace(now);
        }
        self.controller.observe_arrival(work, now);

        let overtakes = namespace.queues[..=work.priority as usize].iter().any(Option::is_some);
        if overtakes || !namespace.is_within_limits(work.priority, self.held, &self.controller) {
            return None;
        }
        self.has_seat_for(&work.namespace_id, 1).then(|| self.grant(work.clone()))
    }

    /// Queues work that was not admitted. Returns false if the queue is too long for work that can
    /// wait for `wait_max`.
    pub(crate) fn enqueue(
        &mut self,
        work: Work,
        waiter: W,
        wait_max: Duration,
        now: Instant,
    ) -> bool {
        let namespace_id = work.namespace_id.clone();
        let namespace = self.namespaces.entry(namespace_id.clone()).or_default();
        let queue = namespace.queues[work.priority as usize]
            .get_or_insert_with(|| Box::new(Queue::new(now)));

        while queue.waiters.pop_front_if(|queued| queued.waiter.has_gone()).is_some() {}
        // The retry of a heartbeat or a response would only lose its place.
        if work.priority > Priority::Finish && queue.is_too_long(wait_max, now) {
            return false;
        }

        let place = queue.waiters.len() + 1;
        queue.waiters.push_back(Queued { work, waiter, since: now, place });
        self.update(&namespace_id);
        true
    }

    /// Releases the seats of admitted work. Call [`Scheduler::next`] afterwards, until it returns
    /// `None`.
    pub(crate) fn release(&mut self, work: &Work, latency: Option<Duration>, now: Instant) {
        let namespace =
            self.namespaces.get_mut(&work.namespace_id).expect("a holder of seats is known");
        namespace.held.remove(work);
        self.held.remove(work);

        self.controller.observe_end(work, latency, now);
        self.update(&work.namespace_id);
    }

    /// Admits the next waiter of the namespace that holds fewest seats, if it may take one.
    pub(crate) fn next(&mut self, now: Instant) -> Option<(Work, W)> {
        loop {
            let namespace_id = self.ready.values().next()?.clone();
            if !self.has_seat_for(&namespace_id, 0) {
                return None;
            }

            let namespace =
                self.namespaces.get_mut(&namespace_id).expect("a ready namespace is known");
            let Some(Queued { work, waiter, since, .. }) =
                namespace.pop(self.held, &self.controller, now)
            else {
                self.update(&namespace_id);
                continue;
            };
            self.controller.monitor.observe_wait(work.priority, now - since, now);
            return Some((self.grant(work), waiter));
        }
    }

    /// Whether a namespace may take another seat, for a waiter or for the work that is `arriving`.
    /// The rule is the same for both, or arrivals could keep the seats taken forever.
    fn has_seat_for(&self, namespace_id: &NamespaceId, arriving: usize) -> bool {
        let known = self.namespaces.get(namespace_id);
        let held = known.map_or(0, |namespace| namespace.held.all());
        let wanted = held + known.map_or(0, Namespace::waiting) + arriving;

        // A namespace below its fair share does not wait for the others to give up what they hold
        // beyond theirs.
        let limit = self.controller.all.seats();
        let share = limit / (self.namespaces.len() + usize::from(known.is_none()));
        let taken = self.held.all();
        let is_light = (held == 0 || wanted <= LIGHT_SEATS) && taken < limit + LIGHT_EXCESS_MAX;
        taken < limit || held < share || is_light
    }

    fn grant(&mut self, mut work: Work) -> Work {
        work.seats = work.seats.clamp(1, self.controller.all.quarter());
        let namespace = self.namespaces.entry(work.namespace_id.clone()).or_default();
        namespace.held.add(&work);
        self.held.add(&work);

        self.controller.all.observe_held(self.held.all());
        self.controller.new.observe_held(namespace.held.by_new_work());
        if namespace.rank.is_some() {
            self.update(&work.namespace_id);
        }
        work
    }

    /// Ranks a namespace anew after a change of its seats or waiters, or forgets it if it has
    /// neither.
    fn update(&mut self, namespace_id: &NamespaceId) {
        let namespace =
            self.namespaces.get_mut(namespace_id).expect("only a known namespace changes");
        let mut waiting =
            Priority::ALL.into_iter().filter(|it| namespace.queues[*it as usize].is_some());
        let is_ready = waiting
            .any(|priority| namespace.is_within_limits(priority, self.held, &self.controller));

        let held = namespace.held.all();
        if is_ready && namespace.rank.is_some_and(|(ranked, _)| ranked == held) {
            return;
        }
        if let Some(rank) = namespace.rank.take() {
            self.ready.remove(&rank);
        }

        if is_ready {
            self.ranks_issued += 1;
            self.ready
                .insert(*namespace.rank.insert((held, self.ranks_issued)), namespace_id.clone());
        } else if held == 0 {
            debug_assert!(
                namespace.queues.iter().all(Option::is_none),
                "only its own seats hold a waiter back"
            );
            self.namespaces.remove(namespace_id);
        }
    }

    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.held.all()
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.held.all() == 0 && self.namespaces.is_empty() && self.ready.is_empty()
    }
}

impl Held {
    fn add(&mut self, work: &Work) {
        self.0[work.priority as usize] += work.seats;
    }

    fn remove(&mut self, work: &Work) {
        self.0[work.priority as usize] -= work.seats;
    }

    fn by(self, priority: Priority) -> usize {
        self.0[priority as usize]
    }

    fn all(self) -> usize {
        self.0.iter().sum()
    }

    /// The seats that count against the limit on new work.
    fn by_new_work(self) -> usize {
        self.by(Priority::New) + self.by(Priority::Background)
    }

    fn by_running_work(self) -> usize {
        self.all() - self.by_new_work()
    }
}

impl<W> Default for Namespace<W> {
    fn default() -> Namespace<W> {
        Namespace { held: Held::default(), queues: Default::default(), rank: None }
    }
}

impl<W: Waiter> Namespace<W> {
    fn waiting(&self) -> usize {
        self.queues.iter().flatten().map(|queue| queue.waiters.len()).sum()
    }

    /// Whether the seats that the namespace holds allow more work of a priority.
    fn is_within_limits(
        &self,
        priority: Priority,
        held_by_all: Held,
        controller: &Controller,
    ) -> bool {
        // Slow background work must not keep new work waiting.
        let held = match priority {
            Priority::Heartbeat | Priority::Finish | Priority::Continue => 0,
            Priority::New => self.held.by(priority),
            Priority::Background => self.held.by_new_work(),
        };
        // The limit also falls if the running work of other namespaces causes the latency. That
        // must not take this one's share. Their new work does not count, or two backfills would
        // lift each other above the limit.
        let held_by_others = held_by_all.by_running_work() - self.held.by_running_work();
        if held >= controller.new.seats() && held > held_by_others {
            return false;
        }

        // Background work may keep its seats for long, and other work would have to wait until it
        // ends.
        priority != Priority::Background
            || !controller.all.is_nearly_reached(self.held.by(priority))
    }

    /// Removes the waiter whose turn it is. Returns `None` if there is none, or if it has gone.
    fn pop(
        &mut self,
        held_by_all: Held,
        controller: &Controller,
        now: Instant,
    ) -> Option<Queued<W>> {
        let order = |priority: Priority| {
            let queue = self.queues[priority as usize].as_ref()?;
            // Starved priorities go first, in the order in which they became so.
            let starved_at = now.min(queue.served_at + STARVED_AFTER);
            self.is_within_limits(priority, held_by_all, controller)
                .then_some((starved_at, priority))
        };
        let (_, priority) = Priority::ALL.into_iter().filter_map(order).min()?;

        let place = &mut self.queues[priority as usize];
        let queue = place.as_mut()?;
        let next = queue.waiters.pop_front().filter(|queued| !queued.waiter.has_gone());
        if next.is_some() {
            queue.served_at = now;
        }
        place.take_if(|queue| queue.waiters.is_empty());
        next
    }
}

impl<W> Queue<W> {
    fn new(now: Instant) -> Queue<W> {
        Queue { waiters: VecDeque::new(), served_at: now }
    }

    /// Whether to reject work that can wait for `wait_max`, instead of queueing it.
    fn is_too_long(&self, wait_max: Duration, now: Instant) -> bool {
        let Some(first) = self.waiters.front() else { return false };

        // Even a starved queue gets this many turns in time. A few dozen callers behind more urgent
        // work are no flood, so they wait.
        let starved_turns = wait_max.div_duration_f64(STARVED_AFTER);
        let length = self.waiters.len() as f64;
        if length < starved_turns {
            return false;
        }

        // The first waiter has measured how fast the queue moves. If it had few ahead of it, its
        // wait is a stall, which later turns need not repeat.
        let turns = starved_turns.max(first.place as f64);
        let expected_wait = (now - first.since).mul_f64(length / turns);

        // The margin lets the queue slow down without timeouts, and drain soon after an overload.
        expected_wait > wait_max / 4
    }
}
