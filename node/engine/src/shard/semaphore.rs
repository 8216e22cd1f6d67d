//! The actor of a semaphore. It holds all holders and the first waiters in memory; later waiters
//! are only in the tables.
//!
//! A semaphore that only waits for a `Release` may be evicted. The `Release` reactivates it or, if
//! that is lost, the periodic sweep of the wake-up rows does.

#[cfg(test)]
mod scenarios;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_state::{
    base::rows::{Kind, end_of},
    entity::entry::Part,
    semaphore::{
        SemaphoreChange, SemaphoreKey, SemaphoreRecord as Record, SemaphoreSlot, Ticket,
        TicketMessage, queue_of_limit,
        rows::{self, List},
    },
};
use everlog_types::{
    mutant::{self, Mutant},
    time::Time,
};
use everlog_util::backoff::Backoff;

use super::{
    Call, Output, StateReader,
    actors::{Accepted, Actor, Batch},
    proposer::Proposer,
};
use crate::{
    base::{context::DecisionContext, limits::Limits},
    workflow::{
        message::{self, Outcome},
        reply::Reply,
    },
};

/// The page size for reading waiters. At most two pages are in memory.
const PAGE_TICKETS: usize = if cfg!(test) { 8 } else { 128 };
/// Maximum memory of the idle semaphores, with or without waiters. One that is reloaded with
/// waiters contacts all its holders. Beyond it, the least recently used is evicted.
const SEMAPHORES_IDLE_BYTES_MAX: usize = if cfg!(test) { 8 << 10 } else { 4 << 20 };
/// The range of the exponential backoff between `Grant` retries.
const GRANT_INTERVAL_MIN: Duration = Duration::from_millis(250);
const GRANT_INTERVAL_MAX: Duration = Duration::from_secs(10);
const GRANT_INTERVAL: Backoff = Backoff::new(GRANT_INTERVAL_MIN, GRANT_INTERVAL_MAX);

/// See [`rows::position`].
type Position = Vec<u8>;

#[derive(Debug)]
pub(super) struct Semaphore {
    key: SemaphoreKey,
    holders: BTreeMap<Position, Holding>,
    /// The holders, by the time of their next `Grant`.
    grants: BTreeSet<(Time, Position)>,
    unconfirmed: usize,
    /// All waiters up to `unread`.
    waiters: BTreeMap<Position, Ticket>,
    /// The position after which the tables may have more waiters.
    unread: Option<Position>,
    /// Whether the tables have its wake-up row.
    has_wake_row: bool,
    /// When to check again whether the node knows the limit.
    retry_at: Option<Time>,
}

#[derive(Debug)]
struct Holding {
    slot: SemaphoreSlot,
    /// When the holder sent `Held`. This is not stored, so a loaded holder counts as confirmed long
    /// ago: a semaphore that is evicted repeatedly must still be able to recall its slots.
    confirmed_at: Time,
    grant_at: Time,
    /// The doublings of the interval between grants.
    doublings: u32,
}

impl Semaphore {
    fn hold(&mut self, position: Position, slot: SemaphoreSlot) {
        self.unconfirmed += usize::from(!slot.is_confirmed);
        self.grants.insert((Time(0), position.clone()));

        // A confirmed holder that was just loaded is contacted once, and then rarely.
        let doublings = if slot.is_confirmed { u32::MAX } else { 0 };
        self.holders.insert(
            position,
            Holding { slot, confirmed_at: Time(0), grant_at: Time(0), doublings },
        );
    }

    /// Reads up to `limit` tickets of a list after a position.
    fn read(
        &self,
        list: List,
        after: &[u8],
        limit: usize,
        reader: &dyn StateReader,
    ) -> Vec<(Position, Option<SemaphoreSlot>)> {
        let start = rows::key(&self.key, list, &[]);
        let found =
            reader.first_rows([&start[..], after, &[0][..]].concat(), end_of(&start), limit);
        let slot = |row: &[u8]| {
            SemaphoreSlot::decode(row).inspect_err(|error| reader.unreadable(&self.key, error)).ok()
        };
        found.into_iter().map(|(key, row)| (key[start.len()..].to_vec(), slot(&row))).collect()
    }

    /// Loads the next page of waiters if needed. All earlier decisions must have been applied to
    /// the tables.
    fn load_waiters(&mut self, reader: &dyn StateReader) {
        if self.waiters.len() >= PAGE_TICKETS {
            return;
        }
        let Some(after) = self.unread.take() else { return };

        let page = self.read(List::Waiting, &after, PAGE_TICKETS, reader);
        self.unread = page.get(PAGE_TICKETS - 1).map(|(position, _)| position.clone());
        self.waiters
            .extend(page.into_iter().filter_map(|(position, slot)| Some((position, slot?.ticket))));
    }

    fn handle(&mut self, kind: TicketMessage, ticket: Ticket, now: Time) -> Option<Record> {
        let position = rows::position(&ticket);
        let is_unread = self.unread.as_ref().is_some_and(|unread| position > *unread);

        match (kind, self.holders.get_mut(&position)) {
            (TicketMessage::Acquire, None) if is_unread => Some(Record::Waits(ticket)),
            (TicketMessage::Acquire, None) => {
                let is_new = self.waiters.insert(position, ticket.clone()).is_none();
                if self.waiters.len() > 2 * PAGE_TICKETS {
                    self.waiters.pop_last();
                    self.unread = self.waiters.keys().next_back().cloned();
                }
                is_new.then_some(Record::Waits(ticket))
            }
            (TicketMessage::Held, Some(holding)) if !holding.slot.is_confirmed => {
                holding.slot.is_confirmed = true;
                holding.confirmed_at = now;
                self.unconfirmed -= 1;
                Some(Record::Holds(holding.slot.clone()))
            }
            (TicketMessage::Release, Some(_)) => {
                let holding = self.holders.remove(&position)?;
                self.unconfirmed -= usize::from(!holding.slot.is_confirmed);
                self.grants.remove(&(holding.grant_at, position));
                Some(Record::Released(ticket))
            }
            (TicketMessage::Release, None) => {
                let may_have_waited = self.waiters.remove(&position).is_some() || is_unread;
                may_have_waited.then_some(Record::StopsWaiting(ticket))
            }
            // Messages are delivered at least once, and in any order.
            _ => None,
        }
    }

    /// Delays the initial grants to confirmed holders. A reply to a `Grant` may have reloaded this
    /// semaphore, and granting again immediately would loop forever.
    fn delay_grants(&mut self, now: Time) {
        let immediate: Vec<_> =
            self.grants.iter().take_while(|(at, _)| *at == Time(0)).cloned().collect();
        for grant in immediate {
            if let Some(holding) =
                self.holders.get_mut(&grant.1).filter(|holding| holding.slot.is_confirmed)
            {
                holding.grant_at = now + GRANT_INTERVAL.delay(holding.doublings);
                self.grants.remove(&grant);
                self.grants.insert((holding.grant_at, grant.1));
            }
        }
    }

    fn must_load_waiters(&self) -> bool {
        self.waiters.is_empty() && self.unread.is_some()
    }

    fn has_waiters(&self) -> bool {
        !self.waiters.is_empty() || self.unread.is_some()
    }

    fn is_busy(&self) -> bool {
        self.unconfirmed > 0 || self.has_waiters()
    }
}

impl Actor for Semaphore {
    type Key = SemaphoreKey;
    type Request = (TicketMessage, Ticket);
    type Changes = Vec<Record>;

    const WAKE_ROWS: Option<Kind> = Some(Kind::SemaphoreWake);
    const SWEEP_PAUSE: Option<Duration> = Some(GRANT_INTERVAL_MAX);
    const IDLE_BYTES_MAX: usize = SEMAPHORES_IDLE_BYTES_MAX;
    /// Longer than the interval between grants, so that a semaphore with waiters stays in memory
    /// while there is capacity.
    const IDLE_KEPT: Duration = GRANT_INTERVAL_MAX.saturating_mul(2);

    fn load(key: &SemaphoreKey, reader: &dyn StateReader) -> Semaphore {
        let mut semaphore = Semaphore {
            key: key.clone(),
            holders: BTreeMap::new(),
            grants: BTreeSet::new(),
            unconfirmed: 0,
            waiters: BTreeMap::new(),
            unread: Some(Position::new()),
            has_wake_row: reader.row(&rows::wake_key(key)).is_some(),
            retry_at: None,
        };

        for (position, slot) in semaphore.read(List::Holding, &[], usize::MAX, reader) {
            if let Some(slot) = slot
                && !mutant::is(Mutant::SemaphoreHoldersLost)
            {
                semaphore.hold(position, slot);
            }
        }
        semaphore.load_waiters(reader);
        semaphore
    }

    fn decide(
        &mut self,
        call: Option<Call>,
        (kind, ticket): (TicketMessage, Ticket),
        ctx: &DecisionContext<'_>,
        batch: &mut Batch<Vec<Record>>,
        reader: &dyn StateReader,
    ) {
        self.wake(ctx, batch, reader);
        if kind == TicketMessage::Held {
            self.delay_grants(ctx.now);
        }

        let record = self.handle(kind, ticket, ctx.now);
        batch.weight.add(record.as_slice());
        batch.changes.extend(record);
        batch.replies.extend(call.map(|call| (call, Ok(Reply::Message(Outcome::Done)))));
    }

    fn wake(
        &mut self,
        _: &DecisionContext<'_>,
        batch: &mut Batch<Vec<Record>>,
        reader: &dyn StateReader,
    ) {
        if batch.changes.is_empty() {
            self.load_waiters(reader);
        }
    }

    /// Grants the free slots to the first waiters, after all requests of this tick have been
    /// queued.
    fn seal(&mut self, ctx: &DecisionContext<'_>, batch: &mut Batch<Vec<Record>>) -> Option<Part> {
        let mut records = std::mem::take(&mut batch.changes);
        let weighed = records.len();
        while let Some(first) = self.waiters.first_entry()
            && self.holders.len() < limit_of(first.get(), ctx.limits)
        {
            let (position, ticket) = first.remove_entry();
            let slot = SemaphoreSlot { ticket: ticket.clone(), is_confirmed: false };
            records.extend([Record::StopsWaiting(ticket), Record::Holds(slot.clone())]);
            self.hold(position, slot);
        }

        let lacks_limit =
            self.waiters.values().next().is_some_and(|first| limit_of(first, ctx.limits) == 0);
        self.retry_at = lacks_limit.then(|| ctx.now + GRANT_INTERVAL_MIN);

        if self.has_wake_row != self.is_busy() {
            self.has_wake_row = self.is_busy();
            records.push(Record::Busy(self.has_wake_row));
        }

        batch.weight.add(&records[weighed..]);
        (!records.is_empty())
            .then(|| Part::Semaphore(SemaphoreChange { key: self.key.clone(), records }))
    }

    fn accepts((kind, _): &(TicketMessage, Ticket)) -> Accepted {
        if *kind == TicketMessage::Release { Accepted::Always } else { Accepted::WhileActive }
    }

    fn awaits_response(&self) -> bool {
        self.unconfirmed > 0
    }

    fn into_calls(self) -> Vec<Call> {
        Vec::new()
    }

    fn send_pending(&mut self, _: &SemaphoreKey, now: Time, proposer: &mut Proposer) {
        let has_waiters = self.has_waiters();
        while self.is_busy()
            && self.grants.first().is_some_and(|(at, _)| *at <= now)
            && let Some((_, position)) = self.grants.pop_first()
            && let Some(holding) = self.holders.get_mut(&position)
        {
            holding.grant_at = now + GRANT_INTERVAL.delay(holding.doublings);
            holding.doublings = holding.doublings.saturating_add(1);
            self.grants.insert((holding.grant_at, position));

            let kind = if has_waiters && holding.slot.is_confirmed {
                TicketMessage::Recall(now.since(holding.confirmed_at))
            } else {
                TicketMessage::Grant
            };
            proposer.emit(Output::Send(Box::new(message::of_ticket(
                kind,
                holding.slot.ticket.clone(),
            ))));
        }
    }

    /// A `Release` may have been lost in the leader change.
    fn leaders_changed(&mut self) {
        self.grants.clear();
        for (position, holding) in &mut self.holders {
            holding.grant_at = Time(0);
            holding.doublings = 0;
            self.grants.insert((Time(0), position.clone()));
        }
    }

    fn wake_at(&self, now: Time) -> Option<Time> {
        if self.must_load_waiters() {
            return Some(now);
        }

        let grant_at = if self.is_busy() { self.grants.first().map(|(at, _)| *at) } else { None };
        grant_at.into_iter().chain(self.retry_at).min()
    }

    fn is_idle(&self, _: Time) -> bool {
        self.unconfirmed == 0 && !self.must_load_waiters()
    }

    fn row_wakes(&self) -> Vec<(&str, Time)> {
        if self.has_wake_row { vec![("", Time(0))] } else { Vec::new() }
    }

    /// A position has the ids of its ticket, and the nodes of the maps are half full.
    fn heap_bytes(&self) -> usize {
        let ids = self.holders.keys().chain(self.waiters.keys()).next().map_or(0, Vec::len);
        (self.holders.len() + self.waiters.len()) * (2 * size_of::<(Position, Holding)>() + 3 * ids)
    }

    fn of_wake_row(row: &[u8]) -> Option<(SemaphoreKey, String)> {
        Some((rows::parse_wake(row)?, String::new()))
    }

    #[cfg(any(test, feature = "testing"))]
    fn check_invariants(&self) {
        let unconfirmed =
            self.holders.values().filter(|holding| !holding.slot.is_confirmed).count();
        assert_eq!(self.unconfirmed, unconfirmed, "a semaphore counts its unconfirmed holders");

        assert_eq!(self.grants.len(), self.holders.len(), "each holder has one next grant");
        for (at, position) in &self.grants {
            let grant_at = self.holders.get(position).map(|holding| holding.grant_at);
            assert_eq!(grant_at, Some(*at), "a grant is indexed by its time");
            assert!(!self.waiters.contains_key(position), "a holder does not wait");
        }
    }
}

/// The tickets of an actor as of its last commit. Those that have disappeared since are released.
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
            release(ended, proposer);
        }
    }
}

pub(super) fn release(ticket: Ticket, proposer: &mut Proposer) {
    proposer.emit(Output::Send(Box::new(message::of_ticket(TicketMessage::Release, ticket))));
}

/// The effective limit for this ticket. If its queue has no limit in `limits`, the ticket's own
/// applies, because this node's view may be stale. A starting node grants no queue slots until it
/// knows the limits.
fn limit_of(ticket: &Ticket, limits: &Limits) -> usize {
    match queue_of_limit(ticket.semaphore.name()) {
        Some(_) if !limits.knows_queue_concurrency => 0,
        Some(queue) => {
            limits.queue_concurrency.get(queue).copied().unwrap_or(ticket.limit) as usize
        }
        None => ticket.limit as usize,
    }
}
