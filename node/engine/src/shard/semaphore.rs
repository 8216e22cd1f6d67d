//! A semaphore in memory: all its holders, and the head of its line. The rest of the line is in the tables alone.
//!
//! One that only waits for a `Release` may be dropped. That brings it back, or, if it is lost, the sweep of the rows.

#[cfg(test)]
mod scenarios;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Call, Output, World,
    actors::{Actor, Batch},
    proposer::Proposer,
};
use crate::{
    base::{
        mutant::{self, Bug},
        rows::{Kind, end_of},
        stamp::Stamp,
        time::Time,
    },
    entity::entry::Part,
    semaphore::{
        SemaphoreChange, SemaphoreKey, SemaphoreRecord as Record, Slot, Ticket, Verb,
        rows::{self, List},
    },
    workflow::{
        message::{self, Outcome},
        reply::Reply,
    },
};

/// Tickets of the line that are read at once. At most twice as many are in memory.
const PAGE_TICKETS: usize = if cfg!(test) { 8 } else { 128 };
/// Semaphores that are kept idle, with a line or without. One that comes back with a line asks all its holders.
const SEMAPHORES_IDLE_MAX: usize = if cfg!(test) { 4 } else { 1024 };
/// A holder hears `Grant` again after this time, which doubles up to the next.
const GRANT_INTERVAL_MIN: Duration = Duration::from_millis(250);
const GRANT_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// See [`rows::place`].
type Place = Vec<u8>;

#[derive(Debug)]
pub(super) struct Semaphore {
    key: SemaphoreKey,
    holders: BTreeMap<Place, Holding>,
    /// The holders, by the time of their next `Grant`.
    grants: BTreeSet<(Time, Place)>,
    unconfirmed: usize,
    /// All tickets that wait up to `unread`.
    line: BTreeMap<Place, Ticket>,
    /// Behind this place the tables may have more.
    unread: Option<Place>,
    /// Whether the tables have its wake-up row.
    has_wake_row: bool,
    /// When it looks again whether the node knows its limit.
    retry_at: Option<Time>,
}

#[derive(Debug)]
struct Holding {
    slot: Slot,
    /// When the holder said `Held`. The tables do not have it, so that is long ago for one that was read from them:
    /// a semaphore that leaves memory again and again must still get its slots back.
    confirmed_at: Time,
    grant_at: Time,
    interval: Duration,
}

impl Semaphore {
    fn hold(&mut self, place: Place, slot: Slot) {
        self.unconfirmed += usize::from(!slot.is_confirmed);
        self.grants.insert((Time(0), place.clone()));
        // One that was read from the tables and has its slot is asked once, and then seldom.
        let interval = if slot.is_confirmed { GRANT_INTERVAL_MAX } else { GRANT_INTERVAL_MIN };
        self.holders.insert(place, Holding { slot, confirmed_at: Time(0), grant_at: Time(0), interval });
    }

    /// The tickets of a list behind a place.
    fn read(&self, list: List, after: &[u8], most: usize, world: &dyn World) -> Vec<(Place, Option<Slot>)> {
        let start = rows::key(&self.key, list, &[]);
        let found = world.first_rows([&start[..], after, &[0][..]].concat(), end_of(&start), most);
        let slot =
            |row: &[u8]| Slot::decode(row).inspect_err(|error| world.unreadable(&self.key, error)).ok();
        found.into_iter().map(|(key, row)| (key[start.len()..].to_vec(), slot(&row))).collect()
    }

    /// Reads on in the line. The tables must have everything that was decided.
    fn read_on(&mut self, world: &dyn World) {
        let is_short = self.line.len() < PAGE_TICKETS;
        let Some(after) = self.unread.take_if(|_| is_short) else { return };
        let page = self.read(List::Waiting, &after, PAGE_TICKETS, world);
        self.unread = page.get(PAGE_TICKETS - 1).map(|(place, _)| place.clone());
        self.line.extend(page.into_iter().filter_map(|(place, slot)| Some((place, slot?.ticket))));
    }

    fn hear(&mut self, verb: Verb, ticket: Ticket, now: Time) -> Option<Record> {
        let place = rows::place(&ticket);
        let is_unread = self.unread.as_ref().is_some_and(|unread| place > *unread);
        match (verb, self.holders.get_mut(&place)) {
            (Verb::Acquire, None) if is_unread => Some(Record::Waits(ticket)),
            (Verb::Acquire, None) => {
                let is_new = self.line.insert(place, ticket.clone()).is_none();
                if self.line.len() > 2 * PAGE_TICKETS {
                    self.line.pop_last();
                    self.unread = self.line.keys().next_back().cloned();
                }
                is_new.then_some(Record::Waits(ticket))
            }
            (Verb::Held, Some(holding)) if !holding.slot.is_confirmed => {
                holding.slot.is_confirmed = true;
                holding.confirmed_at = now;
                self.unconfirmed -= 1;
                Some(Record::Holds(holding.slot.clone()))
            }
            (Verb::Release, Some(_)) => {
                let holding = self.holders.remove(&place)?;
                self.unconfirmed -= usize::from(!holding.slot.is_confirmed);
                self.grants.remove(&(holding.grant_at, place));
                Some(Record::Released(ticket))
            }
            (Verb::Release, None) => {
                (self.line.remove(&place).is_some() || is_unread).then_some(Record::StopsWaiting(ticket))
            }
            _ => None,
        }
    }

    /// The answer to a `Grant` may have brought this back into memory. To ask again at once would never end.
    fn put_off_grants(&mut self, now: Time) {
        let at_once: Vec<_> = self.grants.iter().take_while(|(at, _)| *at == Time(0)).cloned().collect();
        for grant in at_once {
            if let Some(holding) = self.holders.get_mut(&grant.1).filter(|holding| holding.slot.is_confirmed)
            {
                holding.grant_at = now + holding.interval;
                self.grants.remove(&grant);
                self.grants.insert((holding.grant_at, grant.1));
            }
        }
    }

    fn must_read_on(&self) -> bool {
        self.line.is_empty() && self.unread.is_some()
    }

    fn has_line(&self) -> bool {
        !self.line.is_empty() || self.unread.is_some()
    }

    fn is_busy(&self) -> bool {
        self.unconfirmed > 0 || self.has_line()
    }
}

impl Actor for Semaphore {
    type Key = SemaphoreKey;
    type Request = (Verb, Ticket);
    type Changes = Vec<Record>;

    const WAKE_ROWS: Option<Kind> = Some(Kind::SemaphoreWake);
    const SWEEP_PAUSE: Option<Duration> = Some(GRANT_INTERVAL_MAX);
    const IDLE_MAX: usize = SEMAPHORES_IDLE_MAX;
    /// Longer than the pause between two grants, so that one with a line stays while there is room.
    const IDLE_KEPT: Duration = GRANT_INTERVAL_MAX.saturating_mul(2);

    fn load(key: &SemaphoreKey, world: &dyn World) -> Semaphore {
        let mut semaphore = Semaphore {
            key: key.clone(),
            holders: BTreeMap::new(),
            grants: BTreeSet::new(),
            unconfirmed: 0,
            line: BTreeMap::new(),
            unread: Some(Place::new()),
            has_wake_row: world.row(&rows::wake_key(key)).is_some(),
            retry_at: None,
        };
        for (place, slot) in semaphore.read(List::Holding, &[], usize::MAX, world) {
            if let Some(slot) = slot.filter(|_| !mutant::is(Bug::SlotsForgotten)) {
                semaphore.hold(place, slot);
            }
        }
        semaphore.read_on(world);
        semaphore
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        (verb, ticket): (Verb, Ticket),
        stamp: &Stamp<'_>,
        batch: &mut Batch<Vec<Record>>,
        world: &dyn World,
    ) {
        self.wake(stamp, batch, world);
        if verb == Verb::Held {
            self.put_off_grants(stamp.now);
        }
        let record = self.hear(verb, ticket, stamp.now);
        batch.weight.add(record.as_slice());
        batch.changes.extend(record);
        batch.replies.extend(call.map(|call| (call, Ok(Reply::Message(Outcome::Done)))));
    }

    fn wake(&mut self, _: &Stamp<'_>, batch: &mut Batch<Vec<Record>>, world: &dyn World) {
        if batch.changes.is_empty() {
            self.read_on(world);
        }
    }

    /// The free slots go to the head of the line, when all who came in this turn stand in it.
    fn seal(&mut self, stamp: &Stamp<'_>, batch: &mut Batch<Vec<Record>>) -> Option<Part> {
        let mut records = std::mem::take(&mut batch.changes);
        let weighed = records.len();
        while let Some(first) = self.line.first_entry()
            && self.holders.len() < first.get().limit(stamp.limits)
        {
            let (place, ticket) = first.remove_entry();
            let slot = Slot { ticket: ticket.clone(), is_confirmed: false };
            records.extend([Record::StopsWaiting(ticket), Record::Holds(slot.clone())]);
            self.hold(place, slot);
        }
        let lacks_limit = self.line.values().next().is_some_and(|first| first.limit(stamp.limits) == 0);
        self.retry_at = lacks_limit.then(|| stamp.now + GRANT_INTERVAL_MIN);
        if self.has_wake_row != self.is_busy() {
            self.has_wake_row = self.is_busy();
            records.push(Record::Busy(self.has_wake_row));
        }
        batch.weight.add(&records[weighed..]);
        (!records.is_empty()).then(|| Part::Semaphore(SemaphoreChange { key: self.key.clone(), records }))
    }

    fn is_asking(&self) -> bool {
        self.unconfirmed > 0
    }

    fn into_calls(self) -> Vec<Call> {
        Vec::new()
    }

    fn reach_out(&mut self, _: &SemaphoreKey, now: Time, proposer: &mut Proposer) {
        let has_line = self.has_line();
        while self.is_busy()
            && self.grants.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, place)) = self.grants.pop_first()
            && let Some(holding) = self.holders.get_mut(&place)
        {
            holding.grant_at = now + holding.interval;
            holding.interval = (holding.interval * 2).min(GRANT_INTERVAL_MAX);
            self.grants.insert((holding.grant_at, place));
            let verb = match has_line && holding.slot.is_confirmed {
                true => Verb::Recall(now.since(holding.confirmed_at)),
                false => Verb::Grant,
            };
            proposer.say(Output::Send(Box::new(message::of_ticket(verb, holding.slot.ticket.clone()))));
        }
    }

    /// A `Release` may have been lost with a leader.
    fn leaders_changed(&mut self) {
        self.grants.clear();
        for (place, holding) in &mut self.holders {
            (holding.grant_at, holding.interval) = (Time(0), GRANT_INTERVAL_MIN);
            self.grants.insert((Time(0), place.clone()));
        }
    }

    fn wake_at(&self, now: Time) -> Option<Time> {
        if self.must_read_on() {
            return Some(now);
        }
        let grant_at = self.grants.first().map(|(at, _)| *at).filter(|_| self.is_busy());
        grant_at.into_iter().chain(self.retry_at).min()
    }

    fn is_idle(&self, _: Time) -> bool {
        self.unconfirmed == 0 && !self.must_read_on()
    }

    fn row_wakes(&self) -> Vec<(&str, Time)> {
        self.has_wake_row.then_some(("", Time(0))).into_iter().collect()
    }

    fn of_wake_row(row: &[u8]) -> Option<(SemaphoreKey, String)> {
        Some((rows::parse_wake(row)?, String::new()))
    }
}

/// The tickets that an actor had when it was last committed: those that have ended since are released.
#[derive(Debug, Default)]
pub(super) struct Tickets(BTreeSet<Ticket>);

impl Tickets {
    pub(super) fn new<'a>(tickets: impl Iterator<Item = &'a Ticket>) -> Tickets {
        Tickets(tickets.cloned().collect())
    }

    pub(super) fn release_all_but<'a>(
        &mut self,
        tickets: impl Iterator<Item = &'a Ticket>,
        proposer: &mut Proposer,
    ) {
        let before = std::mem::replace(self, Tickets::new(tickets));
        for ended in before.0.into_iter().filter(|ticket| !self.0.contains(ticket)) {
            proposer.say(Output::Send(Box::new(message::of_ticket(Verb::Release, ended))));
        }
    }
}
