//! Reading event logs: a shard's part of a page, the page, and the rows that have expired.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Head, Logged, Order, Record, head_key, record_key};
use crate::{
    base::{
        codec::{self, CodecError},
        reject::Reject,
        rows::{self, Kind},
        time::Time,
    },
    visibility::{Filter, Row, Stored},
};

pub const PAGE_EVENTS_MAX: usize = 2_048;
/// A page has more only if one event has. Clients of gRPC take 4 MiB.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// What a shard reads at once, whether or not the filter lets it pass.
const READ_BYTES_MAX: usize = 4 << 20;
/// A larger row is not held while it waits for its turn: a shard has one waiting for each block.
const HELD_ROW_BYTES_MAX: usize = 64 << 10;
/// What one order deletes.
const EXPIRED_ROWS_MAX: usize = 4_096;

/// By block: the number of the next event.
pub type Positions = BTreeMap<u16, u64>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Start {
    Earliest,
    Latest,
    At(Positions),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Query {
    pub namespace_id: String,
    pub start: Start,
    pub filter: String,
    /// Empty: all events.
    pub event_types: Vec<i32>,
    pub events_max: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Found {
    pub block: u16,
    pub number: u64,
    pub at: Time,
    pub run: Row,
    pub event: Logged,
}

/// The events between two positions that pass the filter, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Page {
    pub from: Positions,
    pub to: Positions,
    pub events: Vec<Found>,
    /// Nothing lay behind `to`.
    pub is_caught_up: bool,
}

impl Query {
    /// The part of one of so many `shards`, which has these blocks. Entries may be applied meanwhile.
    pub fn read(
        &self,
        tables: &impl Stored,
        blocks: &[u16],
        shards: usize,
        filter: &Filter,
    ) -> Result<Page, Reject> {
        let (mut page, mut ends, mut sources) = (Page::default(), Positions::new(), Vec::new());
        for &block in blocks {
            let head = tables.get(&head_key(block, &self.namespace_id));
            let head = head.map(|bytes| Head::decode(&bytes)).transpose().map_err(unreadable)?;
            let head = head.filter(Head::is_on).ok_or_else(is_off)?;
            let position = match &self.start {
                Start::Earliest => head.first,
                Start::Latest => head.next,
                Start::At(positions) => positions.get(&block).copied().unwrap_or(u64::MAX),
            };
            if position > head.next {
                return Err(Reject::InvalidArgument("the cursor is ahead of the event log".into()));
            }
            if position < head.first {
                return Err(self.missed());
            }
            page.from.insert(block, position);
            ends.insert(block, head.next);
            let waiting = records(tables, block, &self.namespace_id, position..head.next).map(|row| {
                row.map(|(last, record)| {
                    (last, record.at, (codec::size(&record) <= HELD_ROW_BYTES_MAX).then_some(record))
                })
            });
            sources.push((block, waiting.peekable()));
        }
        page.to = page.from.clone();
        let (mut read_bytes, mut found_bytes) = (0, 0);
        let is_full = |page: &Page, bytes| {
            page.events.len() >= self.events_max.div_ceil(shards) || bytes >= PAGE_BYTES_MAX / shards
        };
        while read_bytes < READ_BYTES_MAX && !is_full(&page, found_bytes) {
            let times = sources.iter_mut().enumerate().filter_map(|(index, (_, records))| {
                Some((records.peek()?.as_ref().map_or(Time(i64::MIN), |(_, at, _)| *at), index))
            });
            let Some((_, oldest)) = times.min() else {
                // Rows that the heads counted have expired since.
                return if page.to == ends {
                    Ok(Page { is_caught_up: true, ..page })
                } else {
                    Err(self.missed())
                };
            };
            let (block, records) = &mut sources[oldest];
            let Some((last, _, held)) = records.next().transpose().map_err(unreadable)? else { continue };
            let record = match held {
                Some(record) => record,
                None => {
                    let bytes = tables.get(&record_key(*block, &self.namespace_id, last));
                    Record::decode(&bytes.ok_or_else(|| self.missed())?).map_err(unreadable)?
                }
            };
            read_bytes += codec::size(&record);
            let (first, position) = (last + 1 - record.events.len() as u64, page.to[&*block]);
            if first > position {
                return Err(self.missed());
            }
            // An empty filter of a list would leave out the runs with a namespace division.
            let passes = self.filter.is_empty() || filter.matches(&record.run);
            for (number, event) in (first..).zip(record.events).skip((position - first) as usize) {
                if is_full(&page, found_bytes) {
                    break;
                }
                page.to.insert(*block, number + 1);
                if passes && self.wants(&event) {
                    let found =
                        Found { block: *block, number, at: record.at, run: record.run.clone(), event };
                    found_bytes += codec::size(&found);
                    page.events.push(found);
                }
            }
        }
        Ok(Page { is_caught_up: page.to == ends, ..page })
    }

    fn wants(&self, event: &Logged) -> bool {
        self.event_types.is_empty()
            || matches!(event, Logged::History { event_type, .. } if self.event_types.contains(event_type))
    }

    fn missed(&self) -> Reject {
        match self.start {
            Start::At(_) => Reject::OutOfRange(
                "the cursor is too old: events behind it have expired, or the log was switched off".into(),
            ),
            Start::Earliest | Start::Latest => {
                Reject::Unavailable("events are expiring, please retry".into())
            }
        }
    }

    /// One page of the parts of all shards.
    pub fn merge(&self, parts: Vec<Page>) -> Page {
        let mut page = Page { is_caught_up: true, ..Page::default() };
        for part in parts {
            page.from.extend(part.from);
            page.to.extend(part.to);
            page.events.extend(part.events);
            page.is_caught_up &= part.is_caught_up;
        }
        page.events.sort_by_key(|found| (found.at, found.block, found.number));
        let mut bytes = 0;
        let fitting = page.events.iter().take(self.events_max).take_while(|found| {
            bytes += codec::size(found);
            bytes <= PAGE_BYTES_MAX
        });
        let kept = fitting.count().max(1).min(page.events.len());
        for left in page.events.drain(kept..).rev() {
            page.to.insert(left.block, left.number);
            page.is_caught_up = false;
        }
        page
    }
}

/// The logs of all namespaces in a block.
pub fn heads(tables: &impl Stored, block: u16) -> Result<Vec<Head>, CodecError> {
    let (from, to) = (rows::kind_start(block, Kind::EventLogHead), rows::kind_end(block, Kind::EventLogHead));
    tables.scan(from, to).map(|(_, bytes)| Head::decode(&bytes)).collect()
}

impl Head {
    /// The order that deletes the next rows which are too old or were discarded, if there are any.
    pub fn expired(&self, tables: &impl Stored, block: u16, now: Time) -> Result<Option<Order>, CodecError> {
        let mut numbers = Vec::new();
        for row in records(tables, block, &self.namespace_id, self.removed..self.next).take(EXPIRED_ROWS_MAX)
        {
            let (number, record) = row?;
            if number >= self.first && record.at + self.retention > now {
                break;
            }
            numbers.push(number);
        }
        let namespace_id = self.namespace_id.clone();
        Ok((!numbers.is_empty()).then_some(Order::Expire { namespace_id, block, numbers }))
    }
}

impl Order {
    /// Whether more rows may have expired than it names.
    pub fn is_full(&self) -> bool {
        matches!(self, Order::Expire { numbers, .. } if numbers.len() >= EXPIRED_ROWS_MAX)
    }
}

/// The rows that have these events, each with the number of its last one.
fn records<'a, S: Stored>(
    tables: &'a S,
    block: u16,
    namespace_id: &str,
    numbers: std::ops::Range<u64>,
) -> impl Iterator<Item = Result<(u64, Record), CodecError>> + use<'a, S> {
    let key = |number| record_key(block, namespace_id, number);
    let rows = (!numbers.is_empty()).then(|| tables.scan(key(numbers.start), key(numbers.end)));
    rows.into_iter().flatten().map(|(key, bytes)| {
        Ok((u64::from_be_bytes(*key.last_chunk().ok_or(CodecError::Short)?), Record::decode(&bytes)?))
    })
}

fn is_off() -> Reject {
    Reject::FailedPrecondition("the event log of this namespace is off: see `everlog events enable`".into())
}

fn unreadable(error: CodecError) -> Reject {
    Reject::Internal(format!("a row of the event log is unreadable: {error}"))
}
