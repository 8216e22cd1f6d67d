//! Crash recovery of the log: replays all segments, and distinguishes a torn write from corruption.
//!
//! The last segment may end with a write that a power cut interrupted. It was never acknowledged,
//! so it is truncated. A torn write is recognized by its unwritten sectors, which lack the
//! [stamp](super::sector) of the segment.
//!
//! Any other bad record was once valid and may have been acknowledged, so it is damage. If a
//! *later* write follows it, the log is never truncated. If it is part of the last write, it is
//! truncated only when the caller allows that, because it can get the entries from other members.
//!
//! [Protocol-Aware Recovery] (Alagappan et al., 2018) explains why the two must be distinguished.
//!
//! [Protocol-Aware Recovery]: https://www.usenix.org/conference/fast18/presentation/alagappan

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use super::{
    Recovered, Shared, Wal, WalOptions,
    prealloc::{self, Preallocator},
    record::{self, Kind, NO_GROUP},
    sector::{Content, State},
    segment::{self, DIR, Location, Segment},
    writer::Writer,
};
use crate::{Error, LogCorruption, disk::Disk};

/// Opens the log and recovers the state of every group. With `allow_tail_loss`, a damaged last
/// write is truncated.
pub(crate) fn open(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    allow_tail_loss: bool,
) -> Result<(Wal, BTreeMap<u64, Recovered>), Error> {
    disk.create_dir(DIR).map_err(Error::io(DIR))?;
    let names = disk.list(DIR).map_err(Error::io(DIR))?;
    for unfinished in names.iter().filter(|name| segment::is_unfinished(name)) {
        let path = format!("{DIR}/{unfinished}");
        disk.remove(&path).map_err(Error::io(path))?;
    }
    // A process that crashed may have renamed a segment without syncing the directory.
    disk.sync_dir(DIR).map_err(Error::io(DIR))?;

    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment::number(name)).collect();
    numbers.sort_unstable();
    check_sequence(&numbers)?;

    let mut reading =
        Reading { disk: &*disk, allow_tail_loss, groups: BTreeMap::new(), last_write: None };
    let mut segments = BTreeMap::new();
    let mut unused = None;
    for &number in &numbers {
        match reading.segment(number, Some(&number) == numbers.last())? {
            Found::Begun(segment) => {
                segments.insert(number, Arc::new(segment));
            }
            Found::Unused(segment) => unused = Some(segment),
        }
    }

    let Reading { groups, last_write, .. } = reading;
    for (group, found) in &groups {
        found.check(*group)?;
    }

    let mut current = None;
    if let Some(write) = last_write
        && let Some(segment) = segments.get(&write.segment)
    {
        write.rewrite(segment)?;
        current = Some((segment.clone(), write.offset + write.bytes.len() as u64));
    }

    let preallocator =
        Arc::new(Preallocator::new(unused, numbers.last().map_or(1, |last| last + 1)));
    let shared = Arc::new(Shared::new(disk.clone(), segments, preallocator.clone(), options));
    if let Some((segment, end)) = &current {
        *shared.durable_end.lock() = (segment.number, *end);
    }

    let meta = groups.iter().map(|(group, found)| (*group, found.meta.clone())).collect();
    let threads = [
        prealloc::start(preallocator, disk, options.segment_bytes),
        Writer { shared: shared.clone(), current, meta }.start(),
    ];
    for thread in threads {
        shared.threads.lock().push(thread.map_err(Error::io("a thread of the log"))?);
    }
    Ok((Wal { shared }, groups))
}

/// Checks that no segment is missing. Segments are only ever deleted from the front.
fn check_sequence(numbers: &[u64]) -> Result<(), Error> {
    match numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        None => Ok(()),
        Some(pair) => {
            let what = LogCorruption::SegmentsMissing { first: pair[0] + 1, last: pair[1] - 1 };
            Err(Error::Corrupt { segment: segment::path(pair[1]), offset: 0, what })
        }
    }
}

fn read_segment(disk: &dyn Disk, number: u64) -> Result<(Segment, Content), Error> {
    let segment = Segment::open(disk, number).map_err(Error::io(segment::path(number)))?;
    let content = segment.read_all().map_err(Error::io(segment::path(number)))?;
    Ok((segment, content))
}

enum Found {
    Begun(Segment),
    /// A preallocated segment without any acknowledged write.
    Unused(Segment),
}

struct Reading<'a> {
    disk: &'a dyn Disk,
    allow_tail_loss: bool,
    groups: BTreeMap<u64, Recovered>,
    last_write: Option<LastWrite>,
}

/// The valid records of the last write.
struct LastWrite {
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl LastWrite {
    /// Makes the write durable. A process that crashed before its sync left it in the page cache,
    /// and this process will acknowledge it. It has to be rewritten, because Linux marks pages as
    /// clean after a failed sync.
    fn rewrite(&self, segment: &Segment) -> Result<(), Error> {
        let written = segment.append(self.offset, &self.bytes);
        written
            .and_then(|()| segment.file.sync_data())
            .map_err(Error::io(segment::path(self.segment)))
    }
}

impl Reading<'_> {
    fn segment(&mut self, number: u64, is_last: bool) -> Result<Found, Error> {
        let path = segment::path(number);
        let (mut segment, content) = read_segment(self.disk, number)?;
        if !segment.has_header().map_err(Error::io(path.clone()))? {
            let what = LogCorruption::Header;
            return Err(Error::Corrupt { segment: path, offset: 0, what });
        }

        let position = |offset: usize| segment::position(offset as u64);
        let corrupt = |offset: usize, what| Error::Corrupt {
            segment: path.clone(),
            offset: position(offset),
            what,
        };

        let (is_begun, readable) = preamble(&content.bytes);
        let good = if is_begun { self.records(number, &content.bytes)? } else { 0 };
        *segment.end.get_mut() = good as u64;
        let used = content.used_from(good);

        // A write begins only after the previous one is synced, so nothing can follow a torn write.
        if !is_begun && !is_last {
            return Err(corrupt(good, LogCorruption::Preamble));
        }
        if used > 0 && is_begun && !is_last && !self.is_untouched(number + 1)? {
            return Err(corrupt(good, LogCorruption::RecordBeforeSegment));
        }
        if let Some(later) = later_write(&content.bytes[good..], used, good as u64) {
            let later = segment::position(later);
            return Err(corrupt(good, LogCorruption::RecordBeforeWrite { later }));
        }

        if used > 0 {
            let bad = good.max(readable);
            if content.has(claimed_range(&content, bad), State::Corrupt) {
                return Err(corrupt(good, LogCorruption::Sector));
            }

            if is_torn(&content, bad) {
                tracing::warn!(
                    segment = path,
                    offset = position(good),
                    bytes = used,
                    "truncated a torn write at the end of the log"
                );
            } else if self.allow_tail_loss {
                tracing::warn!(
                    segment = path,
                    offset = position(bad),
                    bytes = used,
                    "truncated a damaged write at the end of the log"
                );
            } else {
                return Err(Error::DamagedEnd { segment: path, offset: position(bad) });
            }

            // Zero the remains, or the next recovery would find them after newer records.
            let wiped =
                segment.file.preallocate(position(good), segment::size_for((used + good) as u64));
            wiped.and_then(|()| segment.file.sync_data()).map_err(Error::io(path))?;
        }

        if !is_begun {
            return Ok(Found::Unused(segment));
        }
        Ok(Found::Begun(segment))
    }

    /// Whether this is the last segment and has never been written. Only then may the previous
    /// segment have a torn end.
    fn is_untouched(&self, number: u64) -> Result<bool, Error> {
        let later = self.disk.list(DIR).map_err(Error::io(DIR))?;
        if later.iter().filter_map(|name| segment::number(name)).any(|other| other > number) {
            return Ok(false);
        }
        Ok(read_segment(self.disk, number)?.1.used_from(0) == 0)
    }

    /// Replays all valid records of a segment, and returns their end offset.
    fn records(&mut self, number: u64, content: &[u8]) -> Result<usize, Error> {
        let mut at = 0;
        let mut batch = 0;
        while let Some(record) = record::read(&content[at..]) {
            batch = at.min(record.batch as usize);
            let location =
                Location { segment: number, offset: at as u64, bytes: record.bytes as u32 };
            if record.head.group != NO_GROUP {
                let is_known = self.groups.contains_key(&record.head.group);
                let found = self.groups.entry(record.head.group).or_default();
                // The chain of a group starts anywhere in the oldest segment, since earlier ones
                // are deleted.
                let begins = record.head.kind == Kind::Begin && !is_known;
                if !begins && record.chain != found.meta.chain {
                    return Err(Error::Corrupt {
                        segment: segment::path(number),
                        offset: segment::position(at as u64),
                        what: LogCorruption::RecordMissing { group: record.head.group },
                    });
                }
                found.replay(&record, location);
            }
            at += record.bytes;
        }

        self.last_write = Some(LastWrite {
            segment: number,
            offset: batch as u64,
            bytes: content[batch..at].to_vec(),
        });
        Ok(at)
    }
}

/// Whether the preamble of a segment, which holds the metadata of all groups, is complete; and how
/// far it is readable.
fn preamble(content: &[u8]) -> (bool, usize) {
    let mut at = 0;
    while let Some(record) = record::read(&content[at..]) {
        if record.head.group == NO_GROUP {
            return (true, at);
        }
        at += record.bytes;
    }
    (false, at)
}

/// The range that the bad record at `at` claims, and at least that of its header.
fn claimed_range(content: &Content, at: usize) -> Range<usize> {
    at..at
        + record::claimed_size(&content.bytes[at..]).unwrap_or_default().max(record::HEADER_BYTES)
}

/// Whether the bad record at `at` is torn, meaning that one of its sectors was never written.
fn is_torn(content: &Content, at: usize) -> bool {
    let rest = &content.bytes[at..];
    let range = claimed_range(content, at);

    // The first sector may have its stamp from the previous write, and may hold only a part of the
    // length field.
    if content.is_blank_from(at) {
        return true;
    }
    if range.len() > record::RECORD_BYTES_MAX || record::has_wrong_length(rest) {
        return false;
    }
    // Either no record starts here, or the file was not extended for it.
    rest.starts_with(&[0; 4]) || range.len() > rest.len() || content.has(range, State::Unwritten)
}

/// The offset of a valid record in `rest` whose write started after `bad`. Only zeros follow the
/// first `used` bytes, but a record may extend into them.
fn later_write(rest: &[u8], used: usize, bad: u64) -> Option<u64> {
    let is_later = |at: &usize| record::is_of_write(&rest[*at..], bad + 1..=bad + *at as u64);
    (1..used).find(is_later).map(|at| bad + at as u64)
}

impl Recovered {
    /// Has the effect of a [`Kind::Reset`].
    pub(crate) fn reset(&mut self) {
        self.entries.clear();
        self.meta.purged = None;
        self.meta.committed = None;
    }

    fn replay(&mut self, record: &record::Read<'_>, location: Location) {
        let head = record.head;
        match head.kind {
            Kind::Begin => {
                self.meta.chain = record.chain;
                return;
            }
            Kind::Entry => {
                self.entries.split_off(&head.index);
                self.entries.insert(head.index, location);
            }
            Kind::Moved => {
                self.entries.insert(head.index, location);
            }
            Kind::Truncate => {
                self.entries.split_off(&head.index);
            }
            Kind::Purge => {
                self.entries = self.entries.split_off(&(head.index + 1));
            }
            Kind::Reset => self.reset(),
            Kind::Vote | Kind::Committed => {}
        }

        self.meta.update(&head, record.body);
        self.meta.chain = record.next_chain;
    }

    /// Checks that the entries are consecutive and reach the logged commit index.
    fn check(&self, group: u64) -> Result<(), Error> {
        let missing = |index: u64| Error::Missing { group, index };
        let mut expected = self.first();
        for &index in self.entries.keys() {
            if index != expected {
                return Err(missing(expected));
            }
            expected += 1;
        }

        match &self.meta.committed {
            Some((committed, _)) if *committed >= expected => Err(missing(expected)),
            _ => Ok(()),
        }
    }
}
