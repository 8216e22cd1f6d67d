//! Actors of one kind: for each entity that something happens to, a struct with a queue, not a task.
//!
//! An actor is activated by its first request, or by a row whose time has come. While a batch of its is on its way
//! through the log, requests wait; when it is committed, all that wait are decided together into the next batch. An
//! actor that has nothing to do is dropped: its rows wake it. If others have been told of something that it owes, only
//! that is kept, so that a hundred thousand tasks that wait for a worker cost little.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Debug,
    sync::Arc,
    time::Duration,
};

use super::{
    Answer, Call, OfferedTask, Output, World,
    outgoing::{Outgoing, Parked},
    proposer::{Proposer, Weight, not_led},
};
use crate::{
    base::{
        audit::{Act, Attempt},
        entity::EntityKey,
        reject::Reject,
        rows,
        stamp::Stamp,
        time::Time,
    },
    entity::entry::Part,
    workflow::reply::Reply,
};

/// Requests that may wait for one actor.
pub const ACTOR_WAITING_MAX: usize = 20_000;
/// Due entities of a kind that are woken in one turn.
pub const WAKES_PER_TURN_MAX: usize = 512;
/// Due entities of a kind whose decisions are on their way through the log. Who calls meanwhile waits for no more than
/// these, however many fall due in the same second.
pub(super) const WOKEN_MAX: usize = 12;
/// As many more are woken after this time, however long the log takes.
pub(super) const WOKEN_TIMEOUT: Duration = Duration::from_millis(50);
/// An actor tells others what it owes, and looks at the time, when no request waits for it; or after this time.
const BUSY_MAX: Duration = Duration::from_millis(20);
/// Rows that fall due within one such span are read slot by slot, since those of a slot share their blocks.
const SLOT_TURN: Duration = Duration::from_secs(10);
/// Steps that the actors of a kind may take in one turn, where a decision is a search.
const STEPS_PER_TURN_MAX: usize = crate::schedule::turn::STEPS_PER_TURN_MAX;

/// A kind of thing that a shard keeps. Each has a file beside this one.
pub(super) trait Actor: Debug + Sized {
    type Key: EntityKey;
    type Request: Debug;
    /// The records of one turn.
    type Changes: Debug + Default;

    /// Rows that wake entities, if time does.
    const WAKE_ROWS: Option<rows::Kind>;
    /// Set if those rows name no time. A sweep then wakes all that have one, slowly, and begins again after this pause.
    const SWEEP_PAUSE: Option<Duration> = None;
    /// Actors kept in memory after they have nothing more to do, and for how long.
    const IDLE_MAX: usize = 0;
    const IDLE_KEPT: Duration = Duration::ZERO;

    /// As the tables have it.
    fn load(key: &Self::Key, world: &dyn World) -> Self;

    /// Decides one request. Whoever asked is answered through the batch, or later.
    fn decide(
        &mut self,
        call: Option<Call>,
        request: Self::Request,
        stamp: &Stamp<'_>,
        batch: &mut Batch<Self::Changes>,
        world: &dyn World,
    );

    /// Decides what follows from the time that has passed.
    fn wake(&mut self, _stamp: &Stamp<'_>, _batch: &mut Batch<Self::Changes>, _world: &dyn World) {}

    /// Whether it waits for an answer of which the tables know nothing.
    fn is_asking(&self) -> bool {
        false
    }

    /// Whether nothing of it remains: whoever comes next meets one that has never been.
    fn is_gone(&self) -> bool {
        false
    }

    /// What the batch says in the log, with the states that it leads to. None if it changes nothing.
    fn seal(&mut self, stamp: &Stamp<'_>, batch: &mut Batch<Self::Changes>) -> Option<Part>;

    /// Answers for long polls that have what they wait for, or have waited long enough.
    fn watched(&mut self, _now: Time) -> Vec<Answer> {
        Vec::new()
    }

    /// Everything decided is committed: lets go of what is in the tables and not needed in memory. Returns when
    /// the rows of that want to be looked at.
    fn let_go(&mut self) -> Option<Time> {
        None
    }

    /// How many long polls wait.
    fn watchers(&self) -> usize {
        0
    }

    /// The caller is gone: nobody hears its answer.
    fn forget(&mut self, _call: Call) {}

    /// Everybody who waits for something in here.
    fn into_calls(self) -> Vec<Call>;

    /// Tells others what is owed.
    fn reach_out(&mut self, _key: &Self::Key, _now: Time, _proposer: &mut Proposer) {}

    /// What others have been told, by run.
    fn outgoing(&mut self) -> impl Iterator<Item = (&Arc<str>, &mut Outgoing)> {
        std::iter::empty()
    }

    /// What others have been told may be lost: it is to be said anew.
    fn leaders_changed(&mut self) {
        self.outgoing().for_each(|(_, outgoing)| outgoing.forget());
    }

    /// When something falls due.
    fn wake_at(&self, _now: Time) -> Option<Time> {
        None
    }

    /// Whether there is anything to decide at this moment, or only something to be repeated.
    fn is_due(&self, _now: Time) -> bool {
        true
    }

    /// Whether there is nothing in memory that the tables do not have, but what others have been told.
    fn is_idle(&self, now: Time) -> bool;

    /// When its rows wake its runs.
    fn row_wakes(&self) -> Vec<(&str, Time)> {
        Vec::new()
    }

    /// The entity, and its run if it has runs, that a row wakes.
    fn of_wake_row(_row: &[u8]) -> Option<(Self::Key, String)> {
        None
    }

    /// Whether a run is in memory.
    fn has_run(&self, _run_id: &str) -> bool {
        true
    }

    /// Brings a run into memory, if it exists.
    fn load_run(&mut self, _run_id: &str, _world: &dyn World) {}
}

/// What the requests of one turn to one actor led to.
#[derive(Debug, Default)]
pub(super) struct Batch<C> {
    pub(super) changes: C,
    /// Answers that leave when the changes are committed or, if there are none, when the log has confirmed that
    /// this node still leads.
    pub(super) replies: Vec<Answer>,
    /// Answers that need neither.
    pub(super) at_once: Vec<Answer>,
    /// Requests that wait for the changes.
    pub(super) kinds: Vec<&'static str>,
    pub(super) weight: Weight,
    /// The output bytes in the weight, by run id.
    outputs: BTreeMap<Arc<str>, usize>,
    /// Cost of the decisions, where they are searches.
    pub(super) steps: usize,
}

impl<C> Batch<C> {
    /// The record of a call that was just decided. Before it, the batch `had` so many records.
    fn record(&mut self, call: Option<Call>, attempt: Attempt, had: usize) -> Option<Act> {
        let has_changed = self.weight.records() > had;
        let answer = self.replies.iter().chain(&self.at_once).rfind(|(caller, _)| Some(*caller) == call);
        let reject = match answer {
            Some((_, Err(reject) | Ok(Reply::Rejected(reject)))) => Some(reject),
            _ => None,
        };
        let act = (has_changed || !attempt.is_routine).then(|| attempt.act.decided(has_changed, reject));
        self.weight.add(act.as_slice());
        act
    }

    /// Weighs the rows of a run. They are written once, however many requests of the batch change it.
    pub(super) fn weigh_run(&mut self, run_id: &Arc<str>, output_bytes: usize) {
        let weighed = self.outputs.entry(run_id.clone()).or_default();
        self.weight.add_output(output_bytes.saturating_sub(*weighed));
        *weighed = output_bytes.max(*weighed);
    }

    /// What does not fit into this entry waits until it is committed.
    fn is_full(&self) -> bool {
        // To split the requests to one large run would only write it more often.
        let is_heavy =
            if self.outputs.len() > 1 { self.weight.is_full() } else { self.weight.is_full_of_records() };
        is_heavy || self.steps >= STEPS_PER_TURN_MAX
    }
}

#[derive(Debug)]
struct Active<A: Actor> {
    actor: A,
    /// In order of arrival.
    waiting: VecDeque<Waiting<A::Request>>,
    /// A batch is on its way through the log.
    in_flight: bool,
    /// Answers that leave when the batch is committed.
    replies: Vec<Answer>,
    wake: Option<Time>,
    idle_since: Option<Time>,
    /// Since when requests have kept it from reaching out.
    busy_since: Option<Time>,
    /// Its time has come, and what follows from that is not committed yet.
    woken: bool,
}

#[derive(Debug)]
enum Waiting<R> {
    /// Those without a call are the shard's own.
    Request(Option<Call>, R),
    Wake,
}

/// An actor that is not in memory, of which others have been told something.
#[derive(Debug)]
struct Asleep {
    runs: Vec<(Arc<str>, Parked)>,
    /// When there is something to decide.
    due: Option<Time>,
    /// The first row that would wake one of these runs.
    row: Option<Time>,
    /// As the index of wake-ups has it.
    wake: Option<Time>,
}

/// Rows of one slot that wake entities that are not in memory.
#[derive(Debug, Default)]
struct Sleeping {
    /// When the first of them is due.
    at: Option<Time>,
    /// Rows up to this one have been brought into memory.
    read: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Actors<A: Actor> {
    active: BTreeMap<A::Key, Active<A>>,
    parked: BTreeMap<A::Key, Asleep>,
    /// Actors with waiting requests and no batch on its way.
    ready: BTreeSet<A::Key>,
    /// Those of the ready whose turn it is. The others wait, so that nobody is passed over.
    round: BTreeSet<A::Key>,
    /// Active and parked ones, by the time at which they want to be looked at.
    wakes: BTreeSet<(Time, A::Key)>,
    /// Actors that may be dropped, least recently used first.
    idle: BTreeSet<(Time, A::Key)>,
    sleeping: BTreeMap<u16, Sleeping>,
    /// How many are woken.
    woken: usize,
    /// When more may be woken than [`WOKEN_MAX`].
    patient_until: Time,
    /// While more is due than may be woken, rows and actors take turns.
    are_rows_first: bool,
    /// A sweep goes on at this time. It commits nothing, so the log does not set its pace.
    sweep_at: Time,
}

impl<A: Actor> Default for Actors<A> {
    fn default() -> Actors<A> {
        Actors {
            active: BTreeMap::new(),
            parked: BTreeMap::new(),
            ready: BTreeSet::new(),
            round: BTreeSet::new(),
            wakes: BTreeSet::new(),
            idle: BTreeSet::new(),
            sleeping: BTreeMap::new(),
            woken: 0,
            patient_until: Time(0),
            are_rows_first: false,
            sweep_at: Time(0),
        }
    }
}

impl<A: Actor> Actors<A> {
    /// How many are in memory.
    pub(super) fn len(&self) -> usize {
        self.active.len()
    }

    pub(super) fn get(&self, key: &A::Key) -> Option<&A> {
        self.active.get(key).map(|active| &active.actor)
    }

    pub(super) fn lead(&mut self, slots: &[u16], world: &dyn World) {
        for slot in slots {
            if let Some(at) = first_wake::<A>(*slot, Time(i64::MIN), world) {
                self.sleep(*slot, at);
            }
        }
    }

    /// Everything that only the leader knew is gone. Returns the callers that wait.
    pub(super) fn follow(&mut self) -> Vec<Call> {
        let active = std::mem::take(self).active.into_values();
        let calls = active.flat_map(|active| {
            let waiting = active.waiting.into_iter().filter_map(|waiting| match waiting {
                Waiting::Request(call, _) => call,
                Waiting::Wake => None,
            });
            let replies = active.replies.into_iter().map(|(call, _)| call);
            waiting.chain(replies).chain(active.actor.into_calls()).collect::<Vec<_>>()
        });
        calls.collect()
    }

    pub(super) fn request(
        &mut self,
        now: Time,
        call: Call,
        key: &A::Key,
        request: impl Into<A::Request>,
        world: &dyn World,
        proposer: &mut Proposer,
    ) {
        if !proposer.leads() {
            return proposer.answer(call, Err(not_led()));
        }
        let active = self.activate(key, world);
        if active.waiting.len() + active.actor.watchers() >= ACTOR_WAITING_MAX {
            let message = format!("too many requests wait for this {}", key.named().0);
            return proposer.answer(call, Err(Reject::BusyWorkflow(message)));
        }
        active.waiting.push_back(Waiting::Request(Some(call), request.into()));
        self.touch(now, key, proposer);
    }

    /// Tells an actor what it has asked for. It is in memory for as long as it waits for that.
    pub(super) fn tell(&mut self, now: Time, key: &A::Key, answer: A::Request, proposer: &mut Proposer) {
        if let Some(active) = self.active.get_mut(key) {
            active.waiting.push_back(Waiting::Request(None, answer));
            self.touch(now, key, proposer);
        }
    }

    pub(super) fn forget(&mut self, now: Time, call: Call, key: &A::Key, proposer: &mut Proposer) {
        if let Some(active) = self.active.get_mut(key) {
            active.actor.forget(call);
            self.touch(now, key, proposer);
        }
    }

    /// Looks at a run because of a row of its.
    pub(super) fn wake(
        &mut self,
        now: Time,
        key: &A::Key,
        run_id: &str,
        world: &dyn World,
        proposer: &mut Proposer,
    ) {
        self.activate(key, world).actor.load_run(run_id, world);
        self.push_wake(key);
        self.touch(now, key, proposer);
    }

    fn push_wake(&mut self, key: &A::Key) {
        let Some(active) = self.active.get_mut(key) else { return };
        active.waiting.push_back(Waiting::Wake);
        self.woken += usize::from(!std::mem::replace(&mut active.woken, true));
    }

    /// Brings a run into memory that owes something, and tells others of that.
    pub(super) fn take_over(
        &mut self,
        now: Time,
        key: &A::Key,
        run_id: &str,
        world: &dyn World,
        proposer: &mut Proposer,
    ) {
        self.activate(key, world).actor.load_run(run_id, world);
        self.touch(now, key, proposer);
    }

    /// Whether it is active or parked.
    pub(super) fn knows(&self, key: &A::Key) -> bool {
        self.active.contains_key(key) || self.parked.contains_key(key)
    }

    /// Parks one that was never active, with the offers of a run and the time of that run's wake-up row.
    pub(super) fn park(&mut self, key: A::Key, run_id: Arc<str>, outgoing: Outgoing, row: Option<Time>) {
        let wake = outgoing.again_at().into_iter().chain(row).min();
        self.wakes.extend(wake.map(|at| (at, key.clone())));
        let runs = vec![(run_id, outgoing.park().unwrap_or_default())];
        self.parked.insert(key, Asleep { runs, due: row, row, wake });
    }

    /// Slots with rows that wake something.
    pub(super) fn sleeping_slots(&self) -> impl Iterator<Item = u16> {
        self.sleeping.keys().copied()
    }

    /// Decides what waits and what is due.
    pub(super) fn end_turn(&mut self, now: Time, world: &dyn World, proposer: &mut Proposer) {
        self.wake_due(now, world, proposer);
        self.decide(now, world, proposer);
        self.drop_idle(now);
    }

    /// Wakes what is due: actors in memory, and the others by their rows.
    fn wake_due(&mut self, now: Time, world: &dyn World, proposer: &mut Proposer) {
        let room = if now < self.patient_until { WOKEN_MAX.saturating_sub(self.woken) } else { WOKEN_MAX };
        let full = self.woken + room;
        for by_rows in [self.are_rows_first, !self.are_rows_first] {
            match by_rows {
                true => self.wake_slots(now, full, world, proposer),
                false => self.wake_at_hand(now, full, world, proposer),
            }
        }
        if room > 0 && self.woken >= full {
            self.patient_until = now + WOKEN_TIMEOUT;
            self.are_rows_first ^= true;
        }
    }

    /// Wakes active and parked ones, until so many are woken.
    fn wake_at_hand(&mut self, now: Time, full: usize, world: &dyn World, proposer: &mut Proposer) {
        let mut budget = WAKES_PER_TURN_MAX;
        while budget > 0
            && self.woken < full
            && let Some((_, key)) = self.wakes.first().filter(|(at, _)| *at <= now).cloned()
        {
            budget -= 1;
            self.wakes.pop_first();
            if self.repeat(now, &key, proposer) {
                continue;
            }
            let active = self.activate(&key, world);
            active.wake = None;
            if active.actor.is_due(now) {
                self.push_wake(&key);
            }
            self.touch(now, &key, proposer);
        }
    }

    /// Wakes by rows, until so many are woken: the slots that have waited longest first.
    fn wake_slots(&mut self, now: Time, full: usize, world: &dyn World, proposer: &mut Proposer) {
        if now < self.sweep_at {
            return;
        }
        let woken = self.woken;
        let due = |(slot, sleeping): (&u16, &Sleeping)| {
            sleeping.at.filter(|at| *at <= now).map(|at| (at.0 / SLOT_TURN.as_nanos() as i64, *slot))
        };
        let mut slots: Vec<_> = self.sleeping.iter().filter_map(due).collect();
        slots.sort_unstable();
        for (_, slot) in slots {
            if self.woken >= full {
                break;
            }
            self.wake_slot(now, slot, full - self.woken, world, proposer);
        }
        if A::SWEEP_PAUSE.is_some() && self.woken > woken {
            self.sweep_at = now + WOKEN_TIMEOUT;
        }
    }

    /// Repeats the offers of one that is not in memory. False if it is needed there.
    fn repeat(&mut self, now: Time, key: &A::Key, proposer: &mut Proposer) -> bool {
        let Some(asleep) = self.parked.get_mut(key) else { return false };
        if asleep.due.is_some_and(|due| due <= now) {
            return false;
        }
        for (_, parked) in &mut asleep.runs {
            let Some(offers) = parked.repeated(now) else { return false };
            offers.into_iter().for_each(|offer| proposer.say(Output::Offer(offer)));
        }
        let again = asleep.runs.iter().filter_map(|(_, parked)| parked.again_at());
        asleep.wake = again.chain(asleep.due).min();
        self.wakes.extend(asleep.wake.map(|at| (at, key.clone())));
        true
    }

    /// Wakes what the rows of a slot say is due.
    fn wake_slot(&mut self, now: Time, slot: u16, most: usize, world: &dyn World, proposer: &mut Proposer) {
        let Some(kind) = A::WAKE_ROWS else { return };
        let mut from = self.sleeping.get(&slot).map_or_else(Vec::new, |sleeping| sleeping.read.clone());
        match from.is_empty() {
            true => from = rows::kind_start(slot, kind),
            false => from.push(0),
        }
        let mut found = world.first_rows(from, rows::kind_end(slot, kind), most + 1);
        let time_of = |row: &[u8]| rows::split_time(row).map_or(Time(i64::MIN), |(at, _)| at);
        let due = found.partition_point(|(row, _)| time_of(row) <= now).min(most);
        // Rows before that belong to what is in memory from here on.
        let next = found.get(due).map(|(row, _)| time_of(row));
        found.truncate(due);
        for (row, _) in &found {
            if let Some((key, run_id)) = A::of_wake_row(row)
                && !self.is_at_hand(&key, &run_id)
            {
                self.wake(now, &key, &run_id, world, proposer);
            }
        }
        let sleeping = self.sleeping.entry(slot).or_default();
        sleeping.at = next;
        if let Some((last, _)) = found.into_iter().next_back() {
            sleeping.read = last;
        }
        if let Some(pause) = A::SWEEP_PAUSE
            && next.is_none()
            && !sleeping.read.is_empty()
        {
            *sleeping = Sleeping { at: Some(now + pause), read: Vec::new() };
        }
    }

    /// Whether the index of wake-ups has a run.
    fn is_at_hand(&self, key: &A::Key, run_id: &str) -> bool {
        let is_active = self.active.get(key).is_some_and(|active| active.actor.has_run(run_id));
        let is_parked = |parked: &Asleep| parked.runs.iter().any(|(id, _)| **id == *run_id);
        is_active || self.parked.get(key).is_some_and(is_parked)
    }

    /// A row of this slot wakes something at this time.
    fn sleep(&mut self, slot: u16, at: Time) {
        let Some(kind) = A::WAKE_ROWS else { return };
        let sleeping = self.sleeping.entry(slot).or_default();
        sleeping.at = Some(sleeping.at.map_or(at, |known| known.min(at)));
        let rows_of_time = rows::time_key(slot, kind, at);
        if sleeping.read >= rows_of_time {
            sleeping.read = rows_of_time;
        }
    }

    /// Decides what waits.
    fn decide(&mut self, now: Time, world: &dyn World, proposer: &mut Proposer) {
        let mut steps = 0;
        while steps < STEPS_PER_TURN_MAX
            && let Some(key) = self.next_ready()
        {
            let Some(mut active) = self.active.remove(&key) else { continue };
            steps += active.decide(now, &key, world, proposer);
            let rows = if active.in_flight { None } else { active.actor.let_go() };
            self.active.insert(key.clone(), active);
            if let Some(at) = rows {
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
        let Some(active) = self.active.get_mut(key) else { return };
        active.in_flight = false;
        proposer.answer_all(std::mem::take(&mut active.replies));
        proposer.answer_all(active.actor.watched(now));
        if let Some(at) = active.actor.let_go() {
            self.sleep(key.slot(), at);
        }
        self.touch(now, key, proposer);
    }

    /// A queue rejected a task of this run, or nobody could be reached with a message of it.
    pub(super) fn rejected(&mut self, now: Time, key: &A::Key, run_id: &str, proposer: &mut Proposer) {
        if let Some(active) = self.active.get_mut(key) {
            let of_run = active.actor.outgoing().filter(|(id, _)| ***id == *run_id);
            of_run.for_each(|(_, outgoing)| outgoing.rejected(now));
            self.touch(now, key, proposer);
        } else if let Some(parked) = self.parked.get_mut(key) {
            let of_run = parked.runs.iter_mut().filter(|(id, _)| **id == *run_id);
            if let Some(at) = of_run.filter_map(|(_, parked)| parked.rejected(now)).min() {
                let at = parked.wake.map_or(at, |wake| wake.min(at));
                self.look_at(key.clone(), at);
            }
        }
    }

    /// A queue has no room for a task of this run.
    pub(super) fn hold(
        &mut self,
        now: Time,
        key: &A::Key,
        run_id: &str,
        task: &OfferedTask,
        proposer: &mut Proposer,
    ) {
        if let Some(active) = self.active.get_mut(key) {
            let of_run = active.actor.outgoing().filter(|(id, _)| ***id == *run_id);
            of_run.for_each(|(_, outgoing)| outgoing.hold(task));
            self.touch(now, key, proposer);
        } else if let Some(parked) = self.parked.get_mut(key) {
            parked.runs.iter_mut().filter(|(id, _)| **id == *run_id).for_each(|(_, run)| run.hold(task));
            if parked.runs.iter().all(|(_, run)| run.is_empty()) && parked.row.is_none_or(|row| row > now) {
                // Its rows wake it from now on, like one of which nobody was told.
                let Some(Asleep { row, wake, .. }) = self.parked.remove(key) else { return };
                if let Some(wake) = wake {
                    self.wakes.remove(&(wake, key.clone()));
                }
                if let Some(row) = row {
                    self.sleep(key.slot(), row);
                }
            }
        }
    }

    /// A run owes a task that was held back: it is offered again.
    pub(super) fn release(
        &mut self,
        now: Time,
        key: &A::Key,
        run_id: &str,
        world: &dyn World,
        proposer: &mut Proposer,
    ) {
        let active = self.activate(key, world);
        active.actor.load_run(run_id, world);
        let of_run = active.actor.outgoing().filter(|(id, _)| ***id == *run_id);
        of_run.for_each(|(_, outgoing)| outgoing.release());
        self.touch(now, key, proposer);
    }

    /// The queues of some slots have moved: their tasks are to be offered anew, now. Other backlogs are left alone, or
    /// each election would cost as much as all of them, and cause the next.
    pub(super) fn forget_offers(&mut self, now: Time, slots: &BTreeSet<u16>, proposer: &mut Proposer) {
        let moved = self.parked.iter_mut().filter_map(|(key, parked)| {
            let had = parked
                .runs
                .iter_mut()
                .fold(false, |had, (_, parked)| parked.forget_offers(now, slots) || had);
            had.then(|| key.clone())
        });
        for key in moved.collect::<Vec<_>>() {
            self.look_at(key, now);
        }
        for key in self.active.keys().cloned().collect::<Vec<_>>() {
            let active = self.active.get_mut(&key).into_iter();
            active.for_each(|active| active.actor.leaders_changed());
            self.touch(now, &key, proposer);
        }
    }

    /// A parked one wants to be looked at earlier.
    fn look_at(&mut self, key: A::Key, at: Time) {
        let Some(parked) = self.parked.get_mut(&key) else { return };
        if let Some(old) = parked.wake.replace(at) {
            self.wakes.remove(&(old, key.clone()));
        }
        self.wakes.insert((at, key));
    }

    fn activate(&mut self, key: &A::Key, world: &dyn World) -> &mut Active<A> {
        let parked = &mut self.parked;
        self.active.entry(key.clone()).or_insert_with(|| {
            let mut actor = A::load(key, world);
            let parked = parked.remove(key);
            let wake = parked.as_ref().and_then(|parked| parked.wake);
            for (run_id, parked) in parked.into_iter().flat_map(|parked| parked.runs) {
                actor.load_run(&run_id, world);
                if let Some((_, outgoing)) = actor.outgoing().find(|(id, _)| **id == run_id) {
                    *outgoing = parked.unpark();
                }
            }
            let (waiting, replies) = (VecDeque::new(), Vec::new());
            let (idle_since, busy_since) = (None, None);
            Active { actor, waiting, in_flight: false, replies, wake, idle_since, busy_since, woken: false }
        })
    }

    /// Puts an actor where it belongs: among the ready, the waking, the idle.
    fn touch(&mut self, now: Time, key: &A::Key, proposer: &mut Proposer) {
        let Some(active) = self.active.get_mut(key) else { return };
        if let Some(old) = active.wake.take() {
            self.wakes.remove(&(old, key.clone()));
        }
        if let Some(since) = active.idle_since.take() {
            self.idle.remove(&(since, key.clone()));
        }
        if active.in_flight {
            return;
        }
        if !active.waiting.is_empty() {
            self.ready.insert(key.clone());
            // Under steady requests one waits at every commit.
            if *active.busy_since.get_or_insert(now) + BUSY_MAX <= now {
                active.busy_since = Some(now);
                active.actor.reach_out(key, now, proposer);
                if active.actor.wake_at(now).is_some_and(|at| at <= now) {
                    active.waiting.push_back(Waiting::Wake);
                }
            }
            return;
        }
        active.busy_since = None;
        self.woken -= usize::from(std::mem::take(&mut active.woken));
        active.actor.reach_out(key, now, proposer);
        let repeated = active.actor.outgoing().filter_map(|(_, outgoing)| outgoing.again_at()).min();
        active.wake = active.actor.wake_at(now).into_iter().chain(repeated).min();
        if let Some(wake) = active.wake {
            self.wakes.insert((wake, key.clone()));
        }
        if active.actor.is_idle(now) {
            active.idle_since = Some(now);
            self.idle.insert((now, key.clone()));
        }
    }

    /// Sleeping entities cost no memory: their rows wake them. Those that others have been told of cost little.
    pub(super) fn drop_idle(&mut self, now: Time) {
        while let Some((since, key)) = self.idle.pop_first() {
            if self.idle.len() < A::IDLE_MAX && since + A::IDLE_KEPT > now {
                self.idle.insert((since, key));
                break;
            }
            let Some(Active { mut actor, wake, .. }) = self.active.remove(&key) else { continue };
            // The row of a task that waits may lie in the past, and says nothing of its timeouts then.
            let has_past_row = actor.row_wakes().iter().any(|(_, at)| *at <= now);
            let park = |(id, outgoing): (&Arc<str>, &mut Outgoing)| {
                let stays = has_past_row && outgoing.is_held();
                Some((id.clone(), std::mem::take(outgoing).park().or(stays.then(Parked::default))?))
            };
            let runs: Vec<_> = actor.outgoing().filter_map(park).collect();
            let rows = actor.row_wakes();
            let first_row = |of_parked| {
                let is_parked = |run_id: &str| runs.iter().any(|(id, _)| **id == *run_id);
                rows.iter().filter(|(run_id, _)| is_parked(run_id) == of_parked).map(|(_, at)| *at).min()
            };
            if let Some(at) = first_row(false) {
                self.sleep(key.slot(), A::SWEEP_PAUSE.map_or(at, |pause| now + pause));
            }
            if !runs.is_empty() {
                // As of its last turn: a retry that has fallen due since was not offered yet.
                let (due, row) = (actor.wake_at(since), first_row(true));
                self.parked.insert(key, Asleep { runs, due, row, wake });
            } else if let Some(wake) = wake {
                self.wakes.remove(&(wake, key));
            }
        }
    }

    /// Whether anything is decided, written or asked at this moment.
    pub(super) fn is_busy(&self) -> bool {
        let is_busy =
            |active: &Active<A>| active.in_flight || !active.waiting.is_empty() || active.actor.is_asking();
        self.active.values().any(is_busy)
    }

    /// When something wants to be done, if nothing happens before.
    pub(super) fn wake_at(&self) -> Option<Time> {
        if !self.round.is_empty() || !self.ready.is_empty() {
            return Some(Time(0));
        }
        let active = self.wakes.first().map(|(at, _)| *at);
        let sleeping = self.sleeping.values().filter_map(|sleeping| sleeping.at).min();
        let sleeping = sleeping.map(|at| at.max(self.sweep_at));
        let idle = self.idle.first().map(|(since, _)| *since + A::IDLE_KEPT);
        let at = [active, sleeping, idle].into_iter().flatten().min()?;
        // Before that, what is committed makes room.
        Some(if self.woken >= WOKEN_MAX { at.max(self.patient_until) } else { at })
    }
}

impl<A: Actor> Active<A> {
    /// Decides what waits, and hands in what it led to. Returns how many steps that took.
    fn decide(&mut self, now: Time, key: &A::Key, world: &dyn World, proposer: &mut Proposer) -> usize {
        let limits = world.limits(key.named().1);
        let mut batch = Batch::default();
        let mut acts = Vec::new();
        while !batch.is_full()
            && !self.actor.is_gone()
            && let Some(waiting) = self.waiting.pop_front()
        {
            let mut stamp = Stamp::new(now, proposer.next_seed(), &limits);
            match waiting {
                Waiting::Request(call, request) => {
                    let (attempt, had) =
                        (call.and_then(|call| proposer.take_attempt(call)), batch.weight.records());
                    stamp.principal = attempt.as_ref().map(|attempt| &attempt.act.principal);
                    self.actor.decide(call, request, &stamp, &mut batch, world);
                    acts.extend(attempt.and_then(|attempt| batch.record(call, attempt, had)));
                }
                Waiting::Wake => self.actor.wake(&stamp, &mut batch, world),
            }
        }
        // Nothing is left to chance any more.
        let part = self.actor.seal(&Stamp::new(now, 0, &limits), &mut batch);
        proposer.answer_all(batch.at_once);
        let has_acts = !acts.is_empty();
        proposer.record(acts.into_iter());
        match part {
            None => {
                if has_acts {
                    proposer.weigh(batch.weight);
                }
                proposer.answer_after_read(batch.replies);
                proposer.answer_after_read(self.actor.watched(now));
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

/// The first row of a slot that wakes something at a time or later.
fn first_wake<A: Actor>(slot: u16, from: Time, world: &dyn World) -> Option<Time> {
    let kind = A::WAKE_ROWS?;
    let rows = world.first_rows(rows::time_key(slot, kind, from), rows::kind_end(slot, kind), 1);
    rows.first().and_then(|(row, _)| rows::split_time(row)).map(|(at, _)| at)
}
