//! The actors of one entity kind. An actor is a struct with a mailbox, not an async task (virtual
//! actors).
//!
//! An actor is activated by its first request or by a due wake-up row. It has at most one batch in
//! flight; requests that arrive meanwhile are decided together after the commit. An idle actor is
//! evicted, and its rows wake it again. If it has outstanding offers or messages it is *parked*
//! instead: only their retry state is kept. Stored tasks need no actor: see [`super::backlogs`].
//!
//! The actors of a *suspended* namespace finish the requests that they have, and then accept only
//! reads, imports and purges, are not woken and send nothing. They keep their state, so a worker
//! can still complete its task when the namespace resumes.

mod batch;
mod due;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod wake;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Debug,
    sync::Arc,
    time::Duration,
};

use everlog_proto::api::enums::v1::TaskQueueType;
use everlog_state::{
    base::{entity::EntityKey, reject::Reject, rows},
    deployment::{WorkerVersion, state::PolledQueue},
    entity::entry::Part,
};
use everlog_types::{
    id::{NamespaceId, SlotId},
    time::Time,
};

use super::{
    Call, CallReply, StateReader,
    outgoing::{Outgoing, Parked},
    pins::{Pin, Wait},
    proposer::{Proposer, not_leader},
};
use crate::base::context::DecisionContext;

pub(super) use self::batch::Batch;
use self::due::Due;

/// Maximum waiting requests and long polls per actor. A further one gets `RESOURCE_EXHAUSTED`, with
/// the cause "busy workflow".
pub const ACTOR_WAITING_MAX: usize = 20_000;
/// Maximum due entities of a kind that are woken per tick. The others wait for the next tick.
pub const WAKES_PER_TICK_MAX: usize = 512;
/// An actor sends its offers and checks its timers when its mailbox is empty, and at least this
/// often under steady load.
const BUSY_MAX: Duration = Duration::from_millis(20);
/// The budget of search steps per kind and tick, for decisions that search, such as those of
/// schedules.
const STEPS_PER_TICK_MAX: usize = crate::schedule::transaction::STEPS_PER_TX_MAX;

/// The condition of its namespace in which a request is accepted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Accepted {
    WhileActive,
    /// The request replaces or removes an entity without telling any other, so none may be running.
    WhileSuspended,
    Always,
}

/// The in-memory state and behaviour of one entity. Each kind implements this in a sibling module.
pub(super) trait Actor: Debug + Sized {
    type Key: EntityKey;
    type Request: Debug;
    /// The records of one batch.
    type Changes: Debug + Default;

    /// The kind of wake-up rows, if the entity has timers.
    const WAKE_ROWS: Option<rows::Kind>;
    /// Set if the wake-up rows carry no time. A slow sweep then wakes all entities that have one,
    /// and restarts after this pause.
    const SWEEP_PAUSE: Option<Duration> = None;
    /// How much memory idle actors may take by default, and for how long.
    const IDLE_BYTES_MAX: usize = 0;
    const IDLE_KEPT: Duration = Duration::ZERO;

    /// Loads the actor from the tables.
    fn load(key: &Self::Key, reader: &dyn StateReader) -> Self;

    /// Decides one request. The reply is added to this batch or a later one.
    fn decide(
        &mut self,
        call: Option<Call>,
        request: Self::Request,
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<Self::Changes>,
        reader: &dyn StateReader,
    );

    /// Processes the timers that are due.
    fn wake(
        &mut self,
        _ctx: &DecisionContext<'_>,
        _batch: &mut Batch<Self::Changes>,
        _reader: &dyn StateReader,
    ) {
    }

    /// Adds its soft state to the batch, so that the next leader repeats no task.
    fn flush(
        &mut self,
        _ctx: &DecisionContext<'_>,
        _batch: &mut Batch<Self::Changes>,
        _reader: &dyn StateReader,
    ) {
    }

    fn accepts(_request: &Self::Request) -> Accepted {
        Accepted::WhileActive
    }

    /// The event that a request may pin the actor for.
    fn wait_of(_request: &Self::Request) -> Option<Wait> {
        None
    }

    /// Whether it awaits a response that the tables do not show.
    fn awaits_response(&self) -> bool {
        false
    }

    /// Whether the entity was just deleted. Further requests wait for the commit, and then find no
    /// entity.
    fn is_deleted(&self) -> bool {
        false
    }

    /// Finishes the batch into a part of a log entry, with the resulting states. Returns `None` if
    /// nothing changed.
    fn seal(&mut self, ctx: &DecisionContext<'_>, batch: &mut Batch<Self::Changes>)
    -> Option<Part>;

    /// Replies to the long polls that are satisfied or have timed out.
    fn watched(&mut self, _now: Time) -> Vec<CallReply> {
        Vec::new()
    }

    /// Reports the stored tasks and the leases that have changed since the last call. Called when
    /// all decisions are committed.
    fn report_changes(&mut self, _proposer: &mut Proposer) {}

    /// Reports all leases of a run, as they were at the last [`Actor::report_changes`].
    fn report_leases(&self, _run_id: &str, _proposer: &mut Proposer) {}

    /// The memory of its states, if it is cached while idle or can be pinned.
    fn heap_bytes(&self) -> usize {
        0
    }

    /// Evicts state that is no longer needed. Called when all decisions are committed. Returns the
    /// earliest wake-up time of the evicted state.
    fn trim(&mut self) -> Option<Time> {
        None
    }

    /// The number of waiting long polls.
    fn watchers(&self) -> usize {
        0
    }

    /// Drops a call whose caller has disconnected.
    fn cancel_call(&mut self, _call: Call) {}

    /// All calls that are waiting in this actor.
    fn into_calls(self) -> Vec<Call>;

    /// Sends the offers, messages and calls that are due.
    fn send_pending(&mut self, _key: &Self::Key, _now: Time, _proposer: &mut Proposer) {}

    /// The retry state of each run.
    fn outgoing(&mut self) -> impl Iterator<Item = (&Arc<str>, &mut Outgoing)> {
        std::iter::empty()
    }

    /// Makes all offers and messages due again, since a leader change may have lost them.
    fn leaders_changed(&mut self) {
        for (_, outgoing) in self.outgoing() {
            outgoing.reset();
        }
    }

    /// The time of the next timer.
    fn wake_at(&self, _now: Time) -> Option<Time> {
        None
    }

    /// Whether there is something to decide now, as opposed to only retries to send.
    fn is_due(&self, _now: Time) -> bool {
        true
    }

    /// Whether the actor holds nothing beyond the tables and its retry state, and so can be
    /// evicted.
    fn is_idle(&self, now: Time) -> bool;

    /// The time of each run's wake-up row.
    fn row_wakes(&self) -> Vec<(&str, Time)> {
        Vec::new()
    }

    /// The entity in the key of a wake-up row, and the run id if it has runs.
    fn of_wake_row(_row: &[u8]) -> Option<(Self::Key, String)> {
        None
    }

    /// Whether a run is in memory.
    fn has_run(&self, _run_id: &str) -> bool {
        true
    }

    /// Loads a run, if it exists.
    fn load_run(&mut self, _run_id: &str, _reader: &dyn StateReader) {}

    /// Panics if the actor contradicts itself.
    #[cfg(any(test, feature = "testing"))]
    fn check_invariants(&self) {}
}

#[derive(Debug)]
struct Active<A: Actor> {
    actor: A,
    /// In order of arrival.
    waiting: VecDeque<Waiting<A::Request>>,
    /// Whether a batch is proposed and not yet committed.
    in_flight: bool,
    /// Replies that are sent when the batch is committed.
    replies: Vec<CallReply>,
    wake: Option<Time>,
    idle_since: Option<Time>,
    /// Since when waiting requests have delayed [`Actor::send_pending`].
    busy_since: Option<Time>,
    pin: Pin,
}

#[derive(Debug)]
enum Waiting<R> {
    /// A request, without a call if it is internal to the shard.
    Request(Option<Call>, R),
    Wake,
    Flush,
}

/// An evicted actor that has outstanding offers or messages.
#[derive(Debug)]
struct Asleep {
    runs: Vec<(Arc<str>, Parked)>,
    /// The time of its next timer.
    due: Option<Time>,
    /// Its entry in [`Actors::wakes`].
    wake: Option<Time>,
}

/// The scan position in the wake-up rows of one slot.
#[derive(Debug, Default)]
struct Sleeping {
    /// When the first unread row is due.
    at: Option<Time>,
    /// The key of the last row that was read.
    read: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Actors<A: Actor> {
    active: BTreeMap<A::Key, Active<A>>,
    parked: BTreeMap<A::Key, Asleep>,
    /// Actors with waiting requests and no batch in flight.
    ready: BTreeSet<A::Key>,
    /// The ready actors of the current round. The others wait for the next round, so that none
    /// starves.
    round: BTreeSet<A::Key>,
    /// Set during a decision, so it stays set if that panics.
    pub(super) deciding: Option<A::Key>,
    /// Active and parked actors by their next wake-up time.
    wakes: BTreeSet<(Time, A::Key)>,
    /// Actors that may be evicted, least recently used first, each with its memory.
    idle: BTreeMap<(Time, A::Key), usize>,
    idle_bytes: usize,
    pub(super) idle_bytes_max: usize,
    sleeping: BTreeMap<SlotId, Sleeping>,
    /// The slots by [`Sleeping::at`], so that a tick need not visit them all.
    slot_wakes: BTreeSet<(Time, SlotId)>,
    /// The entities whose timers are due, and that wait for their admission.
    due: Due<A::Key>,
    /// Whether the last tick left admitted entities asleep, because it had woken enough.
    has_more_to_wake: bool,
    /// When the sweep continues. It commits nothing, so it is paced by time instead of by the log.
    sweep_at: Time,
    /// The ids of the suspended namespaces.
    suspended: Arc<BTreeSet<NamespaceId>>,
}

impl<A: Actor> Default for Actors<A> {
    fn default() -> Actors<A> {
        Actors {
            active: BTreeMap::new(),
            parked: BTreeMap::new(),
            ready: BTreeSet::new(),
            round: BTreeSet::new(),
            deciding: None,
            wakes: BTreeSet::new(),
            idle: BTreeMap::new(),
            idle_bytes: 0,
            idle_bytes_max: A::IDLE_BYTES_MAX,
            sleeping: BTreeMap::new(),
            slot_wakes: BTreeSet::new(),
            due: Due::default(),
            has_more_to_wake: false,
            sweep_at: Time(0),
            suspended: Arc::default(),
        }
    }
}

impl<A: Actor> Actors<A> {
    /// The number of actors in memory.
    pub(super) fn len(&self) -> usize {
        self.active.len()
    }

    /// The memory of the idle actors.
    pub(super) fn idle_bytes(&self) -> usize {
        self.idle_bytes
    }

    pub(super) fn get(&self, key: &A::Key) -> Option<&A> {
        self.active.get(key).map(|active| &active.actor)
    }

    /// Notes when the first wake-up row of a slot is due. Returns whether there is one.
    pub(super) fn find_first_wake(&mut self, slot: SlotId, reader: &dyn StateReader) -> bool {
        let Some(kind) = A::WAKE_ROWS else { return false };
        let found = reader.first_rows(rows::kind_start(slot, kind), rows::kind_end(slot, kind), 1);
        let Some((at, _)) = found.first().and_then(|(row, _)| rows::split_time(row)) else {
            return false;
        };
        self.sleep(slot, at);

        // The next read need not skip the tombstones before that row again.
        if A::SWEEP_PAUSE.is_none() {
            self.sleeping.entry(slot).or_default().read = rows::time_key(slot, kind, at);
        }
        true
    }

    /// Replaces the suspended namespaces. Returns whether any has resumed; its rows must then be
    /// scanned again.
    pub(super) fn suspend(
        &mut self,
        now: Time,
        namespaces: Arc<BTreeSet<NamespaceId>>,
        proposer: &mut Proposer,
    ) -> bool {
        let before = std::mem::replace(&mut self.suspended, namespaces);
        if Arc::ptr_eq(&before, &self.suspended) || before.is_subset(&self.suspended) {
            return false;
        }

        let keys = self.active.keys().chain(self.parked.keys());
        let keys: Vec<_> = keys.filter(|key| before.contains(key.named().1)).cloned().collect();
        for key in keys {
            self.touch(now, &key, proposer);
            self.reschedule(key, now);
        }
        true
    }

    fn is_suspended(&self, key: &A::Key) -> bool {
        self.suspended.contains(key.named().1)
    }

    /// Drops all leader-only state. Returns the waiting calls.
    pub(super) fn step_down(&mut self) -> Vec<Call> {
        let empty = Actors {
            idle_bytes_max: self.idle_bytes_max,
            suspended: self.suspended.clone(),
            ..Actors::default()
        };
        let before = std::mem::replace(self, empty);

        let mut calls = Vec::new();
        for active in before.active.into_values() {
            for waiting in active.waiting {
                if let Waiting::Request(Some(call), _) = waiting {
                    calls.push(call);
                }
            }
            calls.extend(active.replies.into_iter().map(|(call, _)| call));
            calls.extend(active.actor.into_calls());
        }
        calls
    }

    pub(super) fn request(
        &mut self,
        now: Time,
        call: Call,
        key: &A::Key,
        request: impl Into<A::Request>,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        if !proposer.is_leader() || proposer.is_handing_over {
            return proposer.reply(call, Err(not_leader()));
        }

        let request = request.into();
        let obstacle = match (A::accepts(&request), self.is_suspended(key)) {
            (Accepted::WhileActive, true) => Some("the namespace is soft-deleted or in standby"),
            (Accepted::WhileSuspended, false) => Some("the namespace is not in standby"),
            _ => None,
        };
        if let Some(why) = obstacle {
            // Retryable, so that a message from another namespace waits for this one to resume.
            return proposer.reply(call, Err(Reject::Unavailable(why.into())));
        }

        let namespace_id = key.named().1;
        let wait = A::wait_of(&request);
        if let Some(wait) = wait {
            let own = self.active.get(key).map_or_else(Pin::default, |active| active.pin);
            if let Err(reject) = proposer.pins.check(namespace_id, wait, own, reader) {
                return proposer.reply(call, Err(reject));
            }
        }

        let active = self.activate(key, reader);
        if active.waiting.len() + active.actor.watchers() >= ACTOR_WAITING_MAX {
            let message = format!("too many requests wait for this {}", key.named().0);
            return proposer.reply(call, Err(Reject::BusyWorkflow(message)));
        }

        if let Some(wait) = wait
            && active.pin.bytes == 0
        {
            let pin = Pin { is_for_worker: wait != Wait::Poll, bytes: active.bytes() };
            proposer.pins.set(namespace_id, &mut active.pin, pin);
        }

        active.waiting.push_back(Waiting::Request(Some(call), request));
        self.touch(now, key, proposer);
    }

    /// Delivers a response to an actor. An actor stays in memory while it awaits one.
    pub(super) fn deliver(
        &mut self,
        now: Time,
        key: &A::Key,
        answer: A::Request,
        proposer: &mut Proposer,
    ) {
        if let Some(active) = self.active.get_mut(key) {
            active.waiting.push_back(Waiting::Request(None, answer));
            self.touch(now, key, proposer);
        }
    }

    pub(super) fn cancel_call(
        &mut self,
        now: Time,
        call: Call,
        key: &A::Key,
        proposer: &mut Proposer,
    ) {
        if let Some(active) = self.active.get_mut(key) {
            active.actor.cancel_call(call);
            self.touch(now, key, proposer);
        }
    }

    /// Loads a run and processes its timers, because its wake-up row is due.
    pub(super) fn wake(
        &mut self,
        now: Time,
        key: &A::Key,
        run_id: &str,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        if self.is_suspended(key) {
            return;
        }

        let active = self.activate(key, reader);
        active.actor.load_run(run_id, reader);
        active.waiting.push_back(Waiting::Wake);
        self.touch(now, key, proposer);
    }

    /// Loads a run with pending work, reports its leases, and sends its offers and messages.
    pub(super) fn take_over(
        &mut self,
        now: Time,
        key: &A::Key,
        run_id: &str,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        if self.is_suspended(key) {
            return;
        }

        let actor = &mut self.activate(key, reader).actor;
        actor.load_run(run_id, reader);
        actor.report_leases(run_id, proposer);
        self.touch(now, key, proposer);
    }

    /// Has each actor that may have soft state flush it, after the requests that wait for it.
    pub(super) fn flush(&mut self, now: Time, proposer: &mut Proposer) {
        let mut keys = Vec::new();
        for (key, active) in self.active.iter_mut().filter(|(_, it)| it.idle_since.is_none()) {
            active.waiting.push_back(Waiting::Flush);
            keys.push(key.clone());
        }
        for key in keys {
            self.touch(now, &key, proposer);
        }
    }

    /// Decides the waiting requests and due timers.
    pub(super) fn end_tick(
        &mut self,
        now: Time,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) {
        self.wake_due(now, reader, proposer);
        self.decide(now, reader, proposer);
        self.drop_idle(now);
    }

    /// Decides the waiting requests, round-robin over the ready actors.
    pub(super) fn decide(&mut self, now: Time, reader: &dyn StateReader, proposer: &mut Proposer) {
        let mut steps = 0;
        while steps < STEPS_PER_TICK_MAX
            && let Some(key) = self.next_ready()
        {
            let active = self.active.get_mut(&key).expect("a ready actor is active");
            steps += active.decide(now, self.deciding.insert(key), reader, proposer);
            let key = self.deciding.take().expect("it was just set");

            if !active.in_flight
                && let Some(at) = active.finish_batch(proposer)
            {
                self.sleep(key.slot(), at);
            }
            self.touch(now, &key, proposer);
        }
    }

    fn next_ready(&mut self) -> Option<A::Key> {
        loop {
            if self.round.is_empty() {
                self.round = std::mem::take(&mut self.ready);
            }
            let key = self.round.pop_first()?;
            if self.active.get(&key).is_some_and(|active| !active.in_flight) {
                return Some(key);
            }
        }
    }

    pub(super) fn committed(&mut self, now: Time, key: &A::Key, proposer: &mut Proposer) {
        debug_assert!(
            self.active.get(key).is_some_and(|active| active.in_flight),
            "only a batch in flight is committed"
        );
        let Some(active) = self.active.get_mut(key) else { return };
        active.in_flight = false;

        proposer.reply_all(std::mem::take(&mut active.replies));
        proposer.reply_all(active.actor.watched(now));

        if let Some(at) = active.finish_batch(proposer) {
            self.sleep(key.slot(), at);
        }
        self.touch(now, key, proposer);
    }

    /// Schedules early retries after a queue rejected a task of this run or a message could not be
    /// delivered.
    pub(super) fn rejected(
        &mut self,
        now: Time,
        key: &A::Key,
        run_id: &str,
        proposer: &mut Proposer,
    ) {
        if let Some(active) = self.active.get_mut(key) {
            let of_run = active.actor.outgoing().filter(|(id, _)| ***id == *run_id);
            for (_, outgoing) in of_run {
                outgoing.rejected(now);
            }
            self.touch(now, key, proposer);
        } else if let Some(parked) = self.parked.get_mut(key) {
            let of_run = parked.runs.iter_mut().filter(|(id, _)| **id == *run_id);
            if let Some(at) = of_run.filter_map(|(_, parked)| parked.rejected(now)).min() {
                let at = parked.wake.map_or(at, |wake| wake.min(at));
                self.reschedule(key.clone(), at);
            }
        }
    }

    /// Repeats the offers to queues in `slots`, which have moved. Other parked offers are not
    /// repeated.
    pub(super) fn repeat_offers(
        &mut self,
        now: Time,
        slots: &BTreeSet<SlotId>,
        proposer: &mut Proposer,
    ) {
        let mut moved = Vec::new();
        for (key, asleep) in &mut self.parked {
            let mut is_due = false;
            for (_, parked) in &mut asleep.runs {
                is_due |= parked.repeat_offers(now, slots);
            }
            if is_due {
                moved.push(key.clone());
            }
        }
        for key in moved {
            self.reschedule(key, now);
        }

        for key in self.active.keys().cloned().collect::<Vec<_>>() {
            let active = self.active.get_mut(&key).expect("touching an actor evicts none");
            active.actor.leaders_changed();
            self.touch(now, &key, proposer);
        }
    }

    /// Sets an earlier wake-up time for a parked actor.
    fn reschedule(&mut self, key: A::Key, at: Time) {
        let Some(parked) = self.parked.get_mut(&key) else { return };
        if let Some(old) = parked.wake.replace(at) {
            self.wakes.remove(&(old, key.clone()));
        }
        self.wakes.insert((at, key));
    }

    fn activate(&mut self, key: &A::Key, reader: &dyn StateReader) -> &mut Active<A> {
        let parked = &mut self.parked;
        self.active.entry(key.clone()).or_insert_with(|| {
            let mut actor = A::load(key, reader);
            let parked = parked.remove(key);
            let wake = parked.as_ref().and_then(|parked| parked.wake);
            for (run_id, parked) in parked.into_iter().flat_map(|parked| parked.runs) {
                actor.load_run(&run_id, reader);
                if let Some((_, outgoing)) = actor.outgoing().find(|(id, _)| **id == run_id) {
                    *outgoing = parked.unpark();
                }
            }

            Active {
                actor,
                waiting: VecDeque::new(),
                in_flight: false,
                replies: Vec::new(),
                wake,
                idle_since: None,
                busy_since: None,
                pin: Pin::default(),
            }
        })
    }

    /// Updates the actor's entries in the ready, wake-up and idle sets, and sends its due offers
    /// and messages.
    fn touch(&mut self, now: Time, key: &A::Key, proposer: &mut Proposer) {
        let is_suspended = self.is_suspended(key);
        let Some(active) = self.active.get_mut(key) else { return };

        if let Some(old) = active.wake.take() {
            self.wakes.remove(&(old, key.clone()));
        }
        if let Some(since) = active.idle_since.take() {
            self.idle_bytes -=
                self.idle.remove(&(since, key.clone())).expect("an idle actor is indexed");
        }

        // The commit touches it again.
        if active.in_flight {
            return;
        }
        if !active.waiting.is_empty() {
            self.ready.insert(key.clone());
            // Under steady load the mailbox is never empty at a commit.
            if !is_suspended && *active.busy_since.get_or_insert(now) + BUSY_MAX <= now {
                active.busy_since = Some(now);
                active.actor.send_pending(key, now, proposer);
                if active.actor.wake_at(now).is_some_and(|at| at <= now) {
                    active.waiting.push_back(Waiting::Wake);
                }
            }
            return;
        }

        active.busy_since = None;
        if !is_suspended {
            active.actor.send_pending(key, now, proposer);
        }

        let repeated =
            active.actor.outgoing().filter_map(|(_, outgoing)| outgoing.again_at()).min();
        active.wake = active.actor.wake_at(now).into_iter().chain(repeated).min();
        if let Some(wake) = active.wake {
            self.wakes.insert((wake, key.clone()));
        }

        let is_idle = active.actor.is_idle(now);
        let bytes = active.bytes();
        let pin = Pin {
            is_for_worker: active.actor.awaits_response(),
            bytes: if is_idle { 0 } else { bytes },
        };
        proposer.pins.set(key.named().1, &mut active.pin, pin);

        if is_idle {
            active.idle_since = Some(now);
            self.idle.insert((now, key.clone()), bytes);
            self.idle_bytes += bytes;
        }
    }

    /// Evicts idle actors, whose rows wake them again. Those with outstanding offers or messages
    /// are parked.
    pub(super) fn drop_idle(&mut self, now: Time) {
        // The last one stays whatever its size: a wide workflow would otherwise be decoded for each
        // read.
        while let Some((since, _)) = self.idle.keys().next()
            && (self.idle_bytes > self.idle_bytes_max && self.idle.len() > 1
                || *since + A::IDLE_KEPT <= now)
            && let Some(((since, key), bytes)) = self.idle.pop_first()
        {
            self.idle_bytes -= bytes;
            let Active { mut actor, wake, in_flight, waiting, .. } =
                self.active.remove(&key).expect("an idle actor is active");
            debug_assert!(!in_flight && waiting.is_empty(), "an idle actor has no request");

            let park = |(id, outgoing): (&Arc<str>, &mut Outgoing)| {
                Some((id.clone(), std::mem::take(outgoing).park()?))
            };
            let runs: Vec<_> = actor.outgoing().filter_map(park).collect();

            let unparked = actor
                .row_wakes()
                .into_iter()
                .filter(|(run_id, _)| runs.iter().all(|(id, _)| **id != **run_id));
            if let Some(at) = unparked.map(|(_, at)| at).min() {
                self.sleep(key.slot(), A::SWEEP_PAUSE.map_or(at, |pause| now + pause));
            }

            if !runs.is_empty() {
                // Use the time at which it became idle: a call that became due since has not been
                // made yet.
                self.parked.insert(key, Asleep { runs, due: actor.wake_at(since), wake });
            } else if let Some(wake) = wake {
                self.wakes.remove(&(wake, key));
            }
        }
    }

    /// Whether any entity has a due timer, a batch in flight, a waiting request or an outstanding
    /// response.
    pub(super) fn is_busy(&self) -> bool {
        let is_busy = |active: &Active<A>| {
            active.in_flight || !active.waiting.is_empty() || active.actor.awaits_response()
        };
        !self.due.is_empty() || self.active.values().any(is_busy)
    }

    /// Whether a request can be decided now.
    pub(super) fn is_ready(&self) -> bool {
        !self.round.is_empty() || !self.ready.is_empty()
    }

    /// The next time at which there is work to do, if no input arrives before.
    pub(super) fn wake_at(&self) -> Option<Time> {
        if self.is_ready() || self.has_more_to_wake {
            return Some(Time(0));
        }

        let active = self.wakes.first().map(|(at, _)| *at);
        let sleeping = self.slot_wakes.first().filter(|_| self.due.free_rows() > 0);
        let sleeping = sleeping.map(|(at, _)| self.sweep_at.max(*at));
        let idle = self.idle.keys().next().map(|(since, _)| *since + A::IDLE_KEPT);
        [active, sleeping, idle].into_iter().flatten().min()
    }
}

impl<A: Actor> Active<A> {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.actor.heap_bytes()
    }

    /// Follows up on decisions that are committed, or needed no entry. Returns the result of
    /// [`Actor::trim`].
    fn finish_batch(&mut self, proposer: &mut Proposer) -> Option<Time> {
        self.actor.report_changes(proposer);
        self.actor.trim()
    }

    /// Decides the waiting requests and passes the result to the proposer. Returns the search steps
    /// used.
    fn decide(
        &mut self,
        now: Time,
        key: &A::Key,
        reader: &dyn StateReader,
        proposer: &mut Proposer,
    ) -> usize {
        assert!(!self.in_flight, "an actor has at most one batch in flight");

        let limits = reader.limits(key.named().1);
        let polls_queue = |version: &WorkerVersion, name: &str| {
            let queue = PolledQueue { name: name.to_owned(), kind: TaskQueueType::Workflow as i32 };
            reader.has_queue(key.named().1, version, &queue)
        };
        let mut batch = Batch::default();
        let mut audit_events = Vec::new();

        while !batch.is_full()
            && !self.actor.is_deleted()
            && let Some(waiting) = self.waiting.pop_front()
        {
            let mut ctx = DecisionContext::new(now, proposer.next_seed(), &limits);
            ctx.polls_queue = &polls_queue;
            match waiting {
                Waiting::Request(call, request) => {
                    let audited = call.and_then(|call| proposer.take_audited(call));
                    let had = batch.weight.records();
                    ctx.principal = audited.as_ref().map(|audited| &audited.event.principal);
                    self.actor.decide(call, request, &ctx, &mut batch, reader);
                    let event = audited.and_then(|audited| batch.record(call, audited, had));
                    audit_events.extend(call.zip(event));
                }
                Waiting::Wake => self.actor.wake(&ctx, &mut batch, reader),
                Waiting::Flush => self.actor.flush(&ctx, &mut batch, reader),
            }
        }

        // Sealing uses no randomness.
        let part = self.actor.seal(&DecisionContext::new(now, 0, &limits), &mut batch);
        let watched = if part.is_none() { self.actor.watched(now) } else { Vec::new() };

        // Nothing leaves the batch before this point, because the actor may panic.
        proposer.reply_all(batch.immediate);

        let has_audit_events = !audit_events.is_empty();
        proposer.record(audit_events);

        match part {
            None => {
                if has_audit_events {
                    proposer.weigh(batch.weight);
                }
                proposer.reply_after_read(batch.replies);
                proposer.reply_after_read(watched);
            }
            Some(part) => {
                self.in_flight = true;
                self.replies = batch.replies;
                proposer.add(part, batch.kinds, batch.weight);
            }
        }
        batch.steps
    }
}
