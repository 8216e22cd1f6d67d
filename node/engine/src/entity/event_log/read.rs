//! Reading event logs: each shard's part of a page, the merge of those parts, and expiry.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use everlog_state::base::{
    codec::{self, CodecError},
    reject::Reject,
    rows::{self, Kind},
};
use everlog_types::{
    id::{BlockId, NamespaceId},
    time::Time,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{EventLogCommand, Head, Logged, Record, body_key, head_key, record_key};
use crate::visibility::{Filter, Row, Stored};

pub const PAGE_EVENTS_MAX: usize = 2_048;
/// Maximum page size, exceeded only by a single larger event. gRPC clients accept 4 MiB.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum bytes that a shard scans per call, whether or not they match the filter.
const READ_BYTES_MAX: usize = 4 << 20;
/// Maximum rows deleted by one command.
const EXPIRED_ROWS_MAX: usize = 4_096;

/// A position between two events of a block.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Position {
    /// The number of the event after it.
    pub next: u64,
    /// The epoch of the event before it.
    pub epoch: u64,
}

/// By block.
pub type Positions = BTreeMap<BlockId, Position>;

/// A consumer's positions. The epochs of all blocks are hashed into one number to keep the cursor
/// short.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Cursor {
    /// By block: the number of the next event.
    pub numbers: BTreeMap<BlockId, u64>,
    pub epochs: u64,
}

impl Cursor {
    pub fn of(positions: &Positions) -> Cursor {
        let chain =
            |hash, position: &Position| xxh3_64_with_seed(&position.epoch.to_be_bytes(), hash);
        Cursor {
            numbers: positions.iter().map(|(block, position)| (*block, position.next)).collect(),
            epochs: positions.values().fold(0, chain),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Start {
    Earliest,
    Latest,
    At(Cursor),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Query {
    pub namespace_id: NamespaceId,
    pub start: Start,
    pub filter: String,
    /// Empty: all events.
    pub event_types: Vec<i32>,
    pub events_max: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Found {
    pub block: BlockId,
    pub number: u64,
    pub epoch: u64,
    /// The epoch of the event before it.
    pub previous_epoch: u64,
    pub at: Time,
    pub run: Row,
    pub event: Logged,
}

impl Found {
    fn bytes(&self) -> usize {
        codec::size(self) + self.event.body_bytes()
    }

    fn before(&self) -> Position {
        Position { next: self.number, epoch: self.previous_epoch }
    }

    pub fn after(&self) -> Position {
        Position { next: self.number + 1, epoch: self.epoch }
    }
}

/// The events between two positions that pass the filter, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Page {
    pub from: Positions,
    pub to: Positions,
    pub events: Vec<Found>,
    /// Whether `to` was the end of the log.
    pub is_caught_up: bool,
    /// The longest retention of any block. They differ only after a change that has failed.
    pub retention: Duration,
}

impl Query {
    /// Reads the part of a page from one of `shards` shards, by a k-way merge of its `blocks`.
    /// Entries may be applied concurrently.
    pub fn read(
        &self,
        tables: &impl Stored,
        blocks: &[BlockId],
        shards: usize,
        filter: &Filter,
    ) -> Result<Page, Reject> {
        let mut page = Page::default();
        let mut ends = Positions::new();
        let mut sources = Vec::new();
        for &block in blocks {
            let head = tables.get(&head_key(block, &self.namespace_id));
            let head = head.map(|bytes| Head::decode(&bytes)).transpose().map_err(unreadable)?;
            let head = head.filter(Head::is_on).ok_or_else(is_off)?;
            page.retention = page.retention.max(head.retention);

            let position = match &self.start {
                Start::Earliest => head.first,
                Start::Latest => head.next,
                Start::At(cursor) => cursor.numbers.get(&block).copied().unwrap_or(u64::MAX),
            };
            if position > head.next {
                return Err(rolled_back());
            }
            if position < head.first {
                return Err(self.missed());
            }

            let mut waiting = records(tables, block, &self.namespace_id, position..head.next);
            let first = waiting.next().transpose().map_err(unreadable)?;
            let epoch = match &first {
                Some((last, record)) => record.epoch_before(*last, position),
                None => (position == head.next).then_some(head.epoch),
            };
            page.from.insert(
                block,
                Position { next: position, epoch: epoch.ok_or_else(|| self.missed())? },
            );
            ends.insert(block, Position { next: head.next, epoch: head.epoch });
            sources.push((block, first.map(Ok).into_iter().chain(waiting).peekable()));
        }

        page.to = page.from.clone();
        let mut read_bytes = 0;
        let mut found_bytes = 0;
        let is_full = |page: &Page, bytes| {
            page.events.len() >= self.events_max.div_ceil(shards)
                || bytes >= PAGE_BYTES_MAX / shards
        };
        let read_bytes_max = filter.scale_reads(READ_BYTES_MAX);
        while read_bytes < read_bytes_max && !is_full(&page, found_bytes) {
            // An unreadable row sorts first, so that its error is returned.
            let times = sources.iter_mut().enumerate().filter_map(|(index, (_, records))| {
                Some((
                    records.peek()?.as_ref().map_or(Time(i64::MIN), |(_, record)| record.at),
                    index,
                ))
            });
            let Some((_, oldest)) = times.min() else {
                // If the heads promised more rows, those have expired since.
                return if page.to == ends {
                    Ok(Page { is_caught_up: true, ..page })
                } else {
                    Err(self.missed())
                };
            };

            let (block, records) = &mut sources[oldest];
            let (last, record) = records.next().expect("it was peeked").map_err(unreadable)?;
            read_bytes += codec::size(&record);
            let first = last + 1 - record.events.len() as u64;
            let position = page.to[&*block].next;
            if first > position {
                return Err(self.missed());
            }

            // An empty list filter would exclude runs with a namespace division.
            let passes = self.filter.is_empty() || filter.matches(&record.run);
            for (number, event) in (first..).zip(record.events).skip((position - first) as usize) {
                if is_full(&page, found_bytes) {
                    break;
                }

                let block = *block;
                let epoch = record.epoch;
                let previous_epoch = page.to[&block].epoch;
                page.to.insert(block, Position { next: number + 1, epoch });
                if passes && self.wants(&event) {
                    let run = record.run.clone();
                    let found =
                        Found { block, number, epoch, previous_epoch, at: record.at, run, event };
                    found_bytes += found.bytes();
                    page.events.push(found);
                }
            }
        }
        Ok(Page { is_caught_up: page.to == ends, ..page })
    }

    fn wants(&self, event: &Logged) -> bool {
        match event {
            _ if self.event_types.is_empty() => true,
            Logged::History { event_type, .. } | Logged::Large { event_type, .. } => {
                self.event_types.contains(event_type)
            }
            _ => false,
        }
    }

    fn missed(&self) -> Reject {
        match self.start {
            Start::At(_) => Reject::OutOfRange(
                "the cursor is too old: events after it have expired, or the log was disabled"
                    .into(),
            ),
            Start::Earliest | Start::Latest => {
                Reject::Unavailable("events are expiring, please retry".into())
            }
        }
    }

    /// Merges the parts of all shards into a page. The cursor's epoch hash can be verified only
    /// here, with all blocks.
    pub fn merge(&self, parts: Vec<Page>) -> Result<Page, Reject> {
        let mut page = Page { is_caught_up: true, ..Page::default() };
        for part in parts {
            page.from.extend(part.from);
            page.to.extend(part.to);
            page.events.extend(part.events);
            page.is_caught_up &= part.is_caught_up;
            page.retention = page.retention.max(part.retention);
        }

        if matches!(&self.start, Start::At(cursor) if *cursor != Cursor::of(&page.from)) {
            return Err(rolled_back());
        }

        page.events.sort_by_key(|found| (found.at, found.block, found.number));
        let mut bytes = 0;
        let fitting = page.events.iter().take(self.events_max).take_while(|found| {
            bytes += found.bytes();
            bytes <= PAGE_BYTES_MAX
        });
        let kept = fitting.count().max(1).min(page.events.len());
        // In reverse, so that each block ends before its first event that is left out.
        for left in page.events.drain(kept..).rev() {
            page.to.insert(left.block, left.before());
            page.is_caught_up = false;
        }
        Ok(page)
    }

    /// The block and the key of the row of each [large](Logged::Large) event of a merged page.
    pub fn body_rows(&self, page: &Page) -> Vec<(BlockId, Vec<u8>)> {
        let large = page.events.iter().filter(|found| found.event.body_bytes() > 0);
        large
            .map(|found| (found.block, body_key(found.block, &self.namespace_id, found.number)))
            .collect()
    }

    /// Replaces the large events of a page with the values of its [`body_rows`](Self::body_rows).
    pub fn add_bodies(&self, page: &mut Page, bodies: Vec<Option<Bytes>>) -> Result<(), Reject> {
        let mut bodies = bodies.into_iter();
        for found in &mut page.events {
            if let Logged::Large { event_type, .. } = found.event {
                let body = bodies.next().flatten().ok_or_else(|| self.missed())?;
                found.event = Logged::History { event_type, bytes: Vec::from(body).into() };
            }
        }
        Ok(())
    }
}

impl Record {
    /// The epoch of the event before `number`, or `None` if this record, which ends with `last`,
    /// starts after it.
    fn epoch_before(&self, last: u64, number: u64) -> Option<u64> {
        let skipped = number.checked_sub(last + 1 - self.events.len() as u64)?;
        Some(if skipped == 0 { self.previous_epoch } else { self.epoch })
    }
}

/// The logs of all namespaces in a block.
pub fn heads(tables: &impl Stored, block: BlockId) -> Result<Vec<Head>, CodecError> {
    let from = rows::kind_start(block, Kind::EventLogHead);
    let to = rows::kind_end(block, Kind::EventLogHead);
    tables.scan(from, to).map(|(_, bytes)| Head::decode(&bytes)).collect()
}

impl Head {
    /// Whether rows are left of the events that disabling the log has discarded.
    pub fn has_discarded_rows(&self, tables: &impl Stored, block: BlockId) -> bool {
        records(tables, block, &self.namespace_id, self.removed..self.first).next().is_some()
    }

    /// The command that deletes the next expired or discarded rows, if there are any.
    pub fn expired(
        &self,
        tables: &impl Stored,
        block: BlockId,
        now: Time,
    ) -> Result<Option<EventLogCommand>, CodecError> {
        let mut numbers = Vec::new();
        for row in records(tables, block, &self.namespace_id, self.removed..self.next)
            .take(EXPIRED_ROWS_MAX)
        {
            let (number, record) = row?;
            if number >= self.first && record.at + self.retention > now {
                break;
            }
            numbers.push(number);
        }

        let namespace_id = self.namespace_id.clone();
        Ok((!numbers.is_empty()).then_some(EventLogCommand::Expire {
            namespace_id,
            block,
            numbers,
        }))
    }
}

impl EventLogCommand {
    /// Whether the command reached its size limit, so that more rows may have expired.
    pub fn is_full(&self) -> bool {
        matches!(self, EventLogCommand::Expire { numbers, .. } if numbers.len() >= EXPIRED_ROWS_MAX)
    }
}

/// The rows that contain these events, each with the number of its last event.
fn records<'a, S: Stored>(
    tables: &'a S,
    block: BlockId,
    namespace_id: &NamespaceId,
    numbers: std::ops::Range<u64>,
) -> impl Iterator<Item = Result<(u64, Record), CodecError>> + use<'a, S> {
    let key = |number| record_key(block, namespace_id, number);
    let rows = (!numbers.is_empty()).then(|| tables.scan(key(numbers.start), key(numbers.end)));
    rows.into_iter().flatten().map(|(key, bytes)| {
        Ok((
            u64::from_be_bytes(*key.last_chunk().ok_or(CodecError::Short)?),
            Record::decode(&bytes)?,
        ))
    })
}

fn rolled_back() -> Reject {
    Reject::FailedPrecondition(
        "the event log was rolled back, for example by restoring an older data directory, and has lost events \
         that this cursor has passed: read again from `earliest`, without the old cursor file, and skip the event ids \
         that you have"
            .into(),
    )
}

fn is_off() -> Reject {
    Reject::FailedPrecondition(
        "the event log of this namespace is disabled: see `everlog events enable`".into(),
    )
}

fn unreadable(error: CodecError) -> Reject {
    Reject::Internal(format!("a row of the event log is unreadable: {error}"))
}
