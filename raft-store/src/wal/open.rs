//! Opening the log: what is there, what was torn, what is damaged.
//!
//! The end of the last segment may hold a write that the power cut short. Nobody was told that it
//! succeeded, so it is cut off. It is known by what the disk did not write: segments are made of zeros, and a
//! sector that was not written still has them. Any other bad record was once good, perhaps acknowledged, and is
//! now unreadable. That is damage. Before a *later* write it is never cut; in the last write it is cut if the
//! caller says so, who has other members to ask for what was there.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Recovered, Shared, Wal, WalOptions,
    record::{self, Kind, NO_GROUP, SECTOR_BYTES},
    segment::{self, DIR, Place, Segment},
    spare::{self, Spares},
    writer::Writer,
};
use crate::{Error, disk::Disk};

/// Opens the log and finds out where every group stands. If it `may_lack_end`, a damaged last write is cut off.
pub(crate) fn open(
    disk: Arc<dyn Disk>,
    options: WalOptions,
    may_lack_end: bool,
) -> Result<(Wal, BTreeMap<u64, Recovered>), Error> {
    disk.create_dir(DIR).map_err(Error::io(DIR))?;
    let names = disk.list(DIR).map_err(Error::io(DIR))?;
    for unfinished in names.iter().filter(|name| segment::is_unfinished(name)) {
        let path = format!("{DIR}/{unfinished}");
        disk.remove(&path).map_err(Error::io(path))?;
    }
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment::number(name)).collect();
    numbers.sort_unstable();
    check_sequence(&numbers)?;

    let mut reading = Reading { disk: &*disk, may_lack_end, groups: BTreeMap::new(), last_write: None };
    let mut spare = None;
    for &number in &numbers {
        match reading.segment(number, Some(&number) == numbers.last())? {
            Found::Begun => {}
            Found::Spare(segment) => spare = Some(segment),
        }
    }
    let Reading { groups, last_write, .. } = reading;
    for (group, found) in &groups {
        found.check(*group)?;
    }

    let mut segments = BTreeMap::new();
    for &number in numbers.iter().filter(|number| Some(**number) != spare.as_ref().map(|s| s.number)) {
        segments.insert(number, Arc::new(open_segment(&*disk, number)?));
    }
    let mut current = None;
    if let Some(write) = last_write
        && let Some(segment) = segments.get(&write.segment)
    {
        write.repeat(segment)?;
        current = Some((segment.clone(), write.offset + write.bytes.len() as u64));
    }
    let spares = Arc::new(Spares::new(spare, numbers.last().map_or(1, |last| last + 1)));
    let shared = Arc::new(Shared::new(disk.clone(), segments, spares.clone(), options));
    if let Some((segment, end)) = &current {
        *shared.durable_end() = (segment.number, *end);
    }
    let standing = groups.iter().map(|(group, found)| (*group, found.standing.clone())).collect();
    let threads = [
        spare::start(spares, disk, options.segment_bytes),
        Writer { shared: shared.clone(), current, standing }.start(),
    ];
    for thread in threads {
        shared.threads().push(thread.map_err(Error::io("a thread of the log"))?);
    }
    Ok((Wal { shared }, groups))
}

/// Segments are removed from the front only.
fn check_sequence(numbers: &[u64]) -> Result<(), Error> {
    match numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        None => Ok(()),
        Some(pair) => {
            let what = format!("segments {} to {} are missing", pair[0] + 1, pair[1] - 1);
            Err(Error::Corrupt { segment: segment::path(pair[1]), offset: 0, what })
        }
    }
}

fn open_segment(disk: &dyn Disk, number: u64) -> Result<Segment, Error> {
    let path = segment::path(number);
    let file = disk.open(&path).map_err(Error::io(path.clone()))?;
    let bytes = file.bytes().map_err(Error::io(path))?;
    Ok(Segment { number, file, bytes })
}

enum Found {
    Begun,
    /// Nothing was written to it, or nothing that anybody was told of.
    Spare(Segment),
}

struct Reading<'a> {
    disk: &'a dyn Disk,
    may_lack_end: bool,
    groups: BTreeMap<u64, Recovered>,
    last_write: Option<LastWrite>,
}

/// The good records of the last write. The log ends with them.
struct LastWrite {
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl LastWrite {
    /// Makes the write durable: a process that died before its sync left it in the page cache, and this one will
    /// acknowledge it. A sync alone is not enough, since Linux takes pages for clean after a sync that failed.
    fn repeat(&self, segment: &Segment) -> Result<(), Error> {
        let written = segment.file.write_at(self.offset, &self.bytes);
        written.and_then(|()| segment.file.sync_data()).map_err(Error::io(segment::path(self.segment)))
    }
}

impl Reading<'_> {
    fn segment(&mut self, number: u64, is_last: bool) -> Result<Found, Error> {
        let path = segment::path(number);
        let segment = open_segment(self.disk, number)?;
        let mut content = vec![0; segment.bytes as usize];
        let read = segment.file.read_at(0, &mut content).map_err(Error::io(path.clone()))?;
        content.truncate(read);
        let corrupt = |offset: usize, what: String| Error::Corrupt {
            segment: path.clone(),
            offset: offset as u64,
            what,
        };
        if !segment::is_header(&content, number) {
            return Err(corrupt(0, "the header is not that of this segment".to_owned()));
        }

        let (is_begun, readable) = beginning(&content);
        let good = if is_begun { self.records(number, &content)? } else { segment::HEADER_BYTES as usize };
        let rest = &content[good..];
        let used = rest.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if !is_begun && !is_last {
            return Err(corrupt(good, "it does not say how it begins, and later segments follow".to_owned()));
        }
        if used > 0 && is_begun && !is_last && !self.is_untouched(number + 1)? {
            return Err(corrupt(good, "an unreadable record, and later segments follow".to_owned()));
        }
        if let Some(later) = later_write(rest, used, good as u64) {
            return Err(corrupt(good, format!("an unreadable record, and a later write at byte {later}")));
        }
        if used > 0 {
            let bad = good.max(readable);
            if is_torn(&content, bad) {
                tracing::warn!(
                    segment = path,
                    offset = good,
                    bytes = used,
                    "cut off a write that never ended"
                );
            } else if self.may_lack_end {
                tracing::warn!(segment = path, offset = bad, bytes = used, "cut off a damaged write");
            } else {
                return Err(Error::DamagedEnd { segment: path, offset: bad as u64 });
            }
            let wiped = segment.file.write_at(good as u64, &vec![0; used]);
            wiped.and_then(|()| segment.file.sync_data()).map_err(Error::io(path))?;
        }
        if !is_begun {
            return Ok(Found::Spare(segment));
        }
        Ok(Found::Begun)
    }

    /// Whether this is the last segment, and nothing was ever written to it. Then the one before it may
    /// have a torn end: the next is only begun when it has none.
    fn is_untouched(&self, number: u64) -> Result<bool, Error> {
        let later = self.disk.list(DIR).map_err(Error::io(DIR))?;
        if later.iter().filter_map(|name| segment::number(name)).any(|other| other > number) {
            return Ok(false);
        }
        let segment = open_segment(self.disk, number)?;
        let mut content = vec![0; (segment.bytes - segment::HEADER_BYTES.min(segment.bytes)) as usize];
        let read = segment.file.read_at(segment::HEADER_BYTES, &mut content);
        read.map_err(Error::io(segment::path(number)))?;
        Ok(content.iter().all(|byte| *byte == 0))
    }

    /// Takes in all good records, and says where they end.
    fn records(&mut self, number: u64, content: &[u8]) -> Result<usize, Error> {
        let mut at = segment::HEADER_BYTES as usize;
        let mut batch = at;
        while let Some(record) = record::read(&content[at..]) {
            batch = at.min(record.batch as usize);
            let place = Place { segment: number, offset: at as u64, bytes: record.bytes as u32 };
            if record.head.group != NO_GROUP {
                let is_known = self.groups.contains_key(&record.head.group);
                let found = self.groups.entry(record.head.group).or_default();
                let begins = record.head.kind == Kind::Begin && !is_known;
                if !begins && record.chain != found.standing.chain {
                    return Err(Error::Corrupt {
                        segment: segment::path(number),
                        offset: at as u64,
                        what: format!("a record of group {} before this one is missing", record.head.group),
                    });
                }
                found.take(&record, place);
            }
            at += record.bytes;
        }
        self.last_write =
            Some(LastWrite { segment: number, offset: batch as u64, bytes: content[batch..at].to_vec() });
        Ok(at)
    }
}

/// Whether the beginning of a segment, with where every group stands, is whole, and up to where it is readable.
fn beginning(content: &[u8]) -> (bool, usize) {
    let mut at = segment::HEADER_BYTES as usize;
    while let Some(record) = record::read(&content[at..]) {
        if record.head.group == NO_GROUP {
            return (true, at);
        }
        at += record.bytes;
    }
    (false, at)
}

/// Whether the bad record at `at` is one that the disk never wrote as a whole: one of its sectors is missing.
fn is_torn(content: &[u8], at: usize) -> bool {
    let sector_end = |from: usize| ((from / SECTOR_BYTES + 1) * SECTOR_BYTES).min(content.len());
    let is_missing = |from: usize| content[from..sector_end(from)].iter().all(|byte| *byte == 0);
    let Some(claimed) = record::claimed_size(&content[at..]) else { return true };
    // The first sector may hold no more than a part of the length.
    if is_missing(at) {
        return true;
    }
    if claimed > record::RECORD_BYTES_MAX || record::has_wrong_length(&content[at..]) {
        return false;
    }
    // Nothing begins here; or the file was to grow for this record, and did not.
    if content[at..].starts_with(&[0; 4]) || at + claimed > content.len() {
        return true;
    }
    let lacks_header = sector_end(at) < at + record::HEADER_BYTES && is_missing(sector_end(at));
    lacks_header || record::lacks_sector(&content[at..at + claimed], at)
}

/// The offset of a good record in `rest` that was part of a write that began after `bad`. Only zeros follow
/// the `used` bytes, and a record may end with some of them.
fn later_write(rest: &[u8], used: usize, bad: u64) -> Option<u64> {
    let is_later = |at: &usize| record::is_of_write(&rest[*at..], bad + 1..=bad + *at as u64);
    (1..used).find(is_later).map(|at| bad + at as u64)
}

impl Recovered {
    fn take(&mut self, record: &record::Read<'_>, place: Place) {
        let head = record.head;
        match head.kind {
            Kind::Begin => {
                self.standing.chain = record.chain;
                return;
            }
            Kind::Entry => {
                self.entries.split_off(&head.index);
                self.entries.insert(head.index, place);
            }
            Kind::Moved => {
                self.entries.insert(head.index, place);
            }
            Kind::Truncate => {
                self.entries.split_off(&head.index);
            }
            Kind::Purge => {
                self.entries = self.entries.split_off(&(head.index + 1));
            }
            Kind::Vote | Kind::Committed => {}
        }
        self.standing.note(&head, record.body);
        self.standing.chain = record.next_chain;
    }

    /// Entries follow each other, and nothing that was committed is missing at the end.
    fn check(&self, group: u64) -> Result<(), Error> {
        let missing = |index: u64| Error::Missing { group, index };
        let mut expected = self.first();
        for &index in self.entries.keys() {
            if index != expected {
                return Err(missing(expected));
            }
            expected += 1;
        }
        match &self.standing.committed {
            Some((committed, _)) if *committed >= expected => Err(missing(expected)),
            _ => Ok(()),
        }
    }
}
