//! How a semaphore lies in the tables: a row for each ticket, in the order of the line.

use super::{Holder, SemaphoreChange, SemaphoreKey, SemaphoreRecord, Slot, Ticket};
use crate::base::{
    codec::{self, CodecError},
    entity::EntityKey,
    rows::{self, ApplyError, Kind, Rows},
    time::Time,
};

const SLOT_KIND: u8 = b's';
const SLOT_VERSION: u8 = 1;

/// The two lists of a semaphore.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum List {
    Holding = b'h',
    Waiting = b'w',
}

impl Slot {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(SLOT_KIND, SLOT_VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Slot, CodecError> {
        codec::decode(SLOT_KIND, SLOT_VERSION, bytes)
    }
}

/// All tickets of a semaphore lie behind this.
pub fn start(key: &SemaphoreKey) -> Vec<u8> {
    let mut row = rows::namespace_start(key.0.slot(), Kind::Semaphore, &key.0.namespace_id);
    rows::push_text(&mut row, key.name());
    row
}

/// The row of a place in a list.
pub fn key(semaphore: &SemaphoreKey, list: List, place: &[u8]) -> Vec<u8> {
    [&start(semaphore)[..], &[list as u8][..], place].concat()
}

/// Names a ticket, and sorts as the line does.
pub fn place(ticket: &Ticket) -> Vec<u8> {
    let mut place = vec![ticket.priority as u8];
    place.extend((ticket.since.0 as u64 ^ (1 << 63)).to_be_bytes());
    rows::push_text(&mut place, &ticket.run.workflow.workflow_id);
    rows::push_text(&mut place, &ticket.run.run_id);
    let holder = match ticket.holder {
        Holder::StandaloneActivity => -1,
        Holder::Workflow => 0,
        Holder::Activity(scheduled_event_id) => scheduled_event_id,
    };
    place.extend(holder.to_be_bytes());
    place.extend(ticket.number.to_be_bytes());
    place
}

/// The row by which a sweep finds a busy semaphore. Its time is always past.
pub fn wake_key(key: &SemaphoreKey) -> Vec<u8> {
    let mut row = rows::time_key(key.0.slot(), Kind::SemaphoreWake, Time(0));
    rows::push_text(&mut row, &key.0.namespace_id);
    rows::push_text(&mut row, key.name());
    row
}

pub fn parse_wake(row: &[u8]) -> Option<SemaphoreKey> {
    let (namespace_id, rest) = rows::take_text(rows::split_time(row)?.1)?;
    Some(SemaphoreKey::new(namespace_id, rows::take_text(rest)?.0))
}

impl EntityKey for SemaphoreKey {
    type Change = SemaphoreChange;

    fn of_change(change: &Self::Change) -> Self {
        change.key.clone()
    }

    fn named(&self) -> (&'static str, &str, &str) {
        ("limit", &self.0.namespace_id, self.name())
    }

    fn apply(rows: &mut impl Rows, change: &Self::Change) -> Result<(), ApplyError> {
        let row = |list, ticket| key(&change.key, list, &place(ticket));
        for record in &change.records {
            match record {
                SemaphoreRecord::Waits(ticket) => {
                    let wanted = Slot { ticket: ticket.clone(), is_confirmed: false };
                    rows.upsert(row(List::Waiting, ticket), wanted.encode());
                }
                SemaphoreRecord::StopsWaiting(ticket) => rows.delete(row(List::Waiting, ticket)),
                SemaphoreRecord::Holds(slot) => rows.upsert(row(List::Holding, &slot.ticket), slot.encode()),
                SemaphoreRecord::Released(ticket) => rows.delete(row(List::Holding, ticket)),
                SemaphoreRecord::Busy(true) => rows.upsert(wake_key(&change.key), Vec::new()),
                SemaphoreRecord::Busy(false) => rows.delete(wake_key(&change.key)),
            }
        }
        Ok(())
    }

    fn waking(&self, _: &impl Rows) -> Vec<Vec<u8>> {
        vec![wake_key(self)]
    }

    fn remove(&self, rows: &mut impl Rows) {
        rows.delete_range(start(self), rows::end_of(&start(self)));
    }
}
