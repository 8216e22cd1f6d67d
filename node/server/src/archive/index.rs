//! The index of a dataset: a log-structured merge tree of three levels, in the store itself.
//!
//! A level is one immutable file of sorted entries. After them it repeats the first entry of each
//! page, so a lookup reads those and then one page.
//!
//! There is no manifest: the index is the union of the files in its directory. A writer creates a
//! merged file before it deletes its inputs, so neither a crash nor a second writer loses an entry.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Write},
    ops::{Range, RangeInclusive},
};

use everlog_common::random;
use everlog_types::time::Time;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    object::{Frames, ObjectId},
    store::Files,
};

const SUFFIX: &str = ".index";
const ENTRY_BYTES: u64 = 64;
const LEVELS: i32 = 3;
/// An index of up to this many entries is one file, which one request reads.
const SMALL_ENTRIES: u64 = 4_096;
/// The entries of a file that a merge reads at once.
const MERGE_ENTRIES: u64 = 32_768;
/// A lookup gives up if a merge replaces its files this many times.
const ATTEMPTS_MAX: usize = 5;

/// The hash of a workflow id, and a number that tells its runs apart.
pub(super) type Key = (u64, u64);

/// The place of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub key: Key,
    /// For a line of a history.
    pub first_event_id: u32,
    pub frame: Frames,
}

impl Entry {
    fn encode(&self) -> [u8; ENTRY_BYTES as usize] {
        let Frames { object, offset, bytes } = self.frame;
        let pair = |high: u32, low: u32| u64::from(high) << 32 | u64::from(low);
        let words = [
            self.key.0,
            self.key.1,
            object.batch.0 as u64,
            object.first_second as u64,
            object.last_second as u64,
            pair(object.nonce, self.first_event_id),
            pair(offset, bytes),
        ];

        let mut encoded = [0; ENTRY_BYTES as usize];
        let (body, checksum) = encoded.split_at_mut(size_of_val(&words));
        body.copy_from_slice(words.map(u64::to_be_bytes).as_flattened());
        checksum.copy_from_slice(&xxh3_64(body).to_be_bytes());
        encoded
    }

    fn decode(encoded: &[u8; ENTRY_BYTES as usize]) -> Option<Entry> {
        let words: [u64; 8] =
            std::array::from_fn(|at| u64::from_be_bytes(encoded.as_chunks().0[at]));
        let [workflow, run, batch, first_second, last_second, ids, range, checksum] = words;
        let object = ObjectId {
            batch: Time(batch as i64),
            nonce: (ids >> 32) as u32,
            first_second: first_second as i64,
            last_second: last_second as i64,
        };

        let frame = Frames { object, offset: (range >> 32) as u32, bytes: range as u32 };
        let entry = Entry { key: (workflow, run), first_event_id: ids as u32, frame };
        (checksum == xxh3_64(&encoded[..encoded.len() - size_of::<u64>()])).then_some(entry)
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IndexFile {
    entries: u64,
    page_entries: u64,
    path: String,
}

impl IndexFile {
    /// `None` for a file that is not part of an index.
    fn of(dir: &str, name: &str, bytes: u64) -> Option<IndexFile> {
        let (page_entries, _nonce) = name.strip_suffix(SUFFIX)?.split_once('_')?;
        let page_entries = u64::from(page_entries.parse::<u32>().ok().filter(|it| *it > 0)?);
        let slots = bytes / ENTRY_BYTES;
        let entries = slots - slots.div_ceil(page_entries + 1);
        Some(IndexFile { entries, page_entries, path: format!("{dir}/{name}") })
    }

    fn pages(&self) -> u64 {
        self.entries.div_ceil(self.page_entries)
    }

    fn read(&self, files: &Files, slots: Range<u64>) -> io::Result<Vec<Entry>> {
        let bytes =
            files.store.read(&self.path, slots.start * ENTRY_BYTES..slots.end * ENTRY_BYTES)?;
        let entries: Option<Vec<_>> = bytes.as_chunks().0.iter().map(Entry::decode).collect();
        entries.filter(|entries| entries.len() as u64 == slots.end - slots.start).ok_or_else(|| {
            io::Error::new(ErrorKind::InvalidData, format!("{} is damaged", self.path))
        })
    }

    /// See [`Index::find`].
    fn find(
        &self,
        files: &Files,
        keys: &RangeInclusive<Key>,
        limit: usize,
    ) -> io::Result<Vec<Entry>> {
        let mut pages = 0..self.pages();
        if pages.end > 1 {
            let firsts = self.read(files, self.entries..self.entries + self.pages())?;
            let begin_before = firsts.partition_point(|first| first.key < *keys.start());
            let begin_within = firsts.partition_point(|first| first.key <= *keys.end());
            pages = begin_before.saturating_sub(1) as u64..begin_within as u64;
        }

        let mut found = Vec::new();
        for page in pages {
            let first = page * self.page_entries;
            let entries = self.read(files, first..self.entries.min(first + self.page_entries))?;
            found.extend(entries.into_iter().filter(|entry| keys.contains(&entry.key)));
            if cut(&mut found, limit) {
                break;
            }
        }
        Ok(found)
    }
}

/// Keeps the first `limit` entries, and all others with the key of the last. Returns whether any
/// was removed.
fn cut(entries: &mut Vec<Entry>, limit: usize) -> bool {
    let Some(last) = entries.get(limit - 1) else { return false };
    let kept = entries.partition_point(|entry| entry.key <= last.key);
    entries.drain(kept..).len() > 0
}

/// The files of an index at one time, the smallest first.
pub(super) struct Index<'a> {
    files: &'a Files,
    levels: Vec<IndexFile>,
}

impl<'a> Index<'a> {
    pub(super) fn open(files: &'a Files) -> io::Result<Index<'a>> {
        let dir = Index::dir(files);
        let listed = files.store.list(&dir)?;
        let of_listed = |(name, bytes): (String, Option<u64>)| IndexFile::of(&dir, &name, bytes?);
        let mut levels: Vec<_> = listed.into_iter().filter_map(of_listed).collect();
        levels.sort();
        Ok(Index { files, levels })
    }

    fn dir(files: &Files) -> String {
        format!("{}-index", files.dir)
    }

    /// The first `limit` entries with these keys, in order, and all others with the key of the
    /// last. `limit` must be positive.
    pub(super) fn find(
        files: &Files,
        keys: RangeInclusive<Key>,
        limit: usize,
    ) -> io::Result<Vec<Entry>> {
        let mut index = Index::open(files)?;
        for _ in 0..ATTEMPTS_MAX {
            let found: io::Result<Vec<_>> =
                index.levels.iter().map(|level| level.find(files, &keys, limit)).collect();

            // A listing is no snapshot: during a merge, it can miss both the old and the new file.
            let again = Index::open(files)?;
            match found {
                Ok(found) if again.levels == index.levels => {
                    let mut found = found.concat();
                    found.sort();
                    found.dedup();
                    cut(&mut found, limit);
                    return Ok(found);
                }
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => index = again,
            }
        }
        Err(io::Error::other("the index is changing too quickly"))
    }

    /// Adds entries durably.
    pub(super) fn add(mut self, mut new: Vec<Entry>) -> io::Result<()> {
        if new.is_empty() {
            return Ok(());
        }
        // A lookup counts entries against its limit, so those of a file must be distinct.
        new.sort();
        new.dedup();

        // A damaged file stays, so that its lookups keep failing. It must not stop the archival.
        while let Some(damaged) = self.merge_with(&new)? {
            tracing::error!(
                "the index {damaged} of the archive is damaged; restore it from a copy"
            );
            self.levels.retain(|file| file.path != damaged);
        }
        Ok(())
    }

    /// Replaces some files by one that also has new entries. If one of them is damaged, changes
    /// nothing and returns its path.
    fn merge_with(&self, new: &[Entry]) -> io::Result<Option<String>> {
        let (merged, entries) = self.choose_merged(new.len() as u64);
        let page_entries = entries.isqrt().max(SMALL_ENTRIES);
        let path =
            format!("{}/{page_entries}_{:016x}{SUFFIX}", Index::dir(self.files), random::seed());
        let mut inputs = vec![Input { buffer: new.to_vec().into(), ..Input::default() }];
        inputs
            .extend(merged.iter().map(|file| Input { rest: Some((file, 0)), ..Input::default() }));

        let write = &mut |file: &mut dyn Write| merge(self.files, &mut inputs, page_entries, file);
        if let Err(error) = self.files.store.create(&path, entries * ENTRY_BYTES, write) {
            let damaged = inputs.iter().find(|input| input.is_damaged).and_then(|input| input.rest);
            return damaged.map(|(file, _)| Some(file.path.clone())).ok_or(error);
        }

        for file in merged {
            match self.files.store.delete(&file.path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(None)
    }

    /// The files with which new entries are merged so that each level has one file, and the number
    /// of all their entries.
    ///
    /// The ratio between two levels grows with the index, so their number does not. An entry is
    /// rewritten about 20 times in an index of ten million, and 100 times in one of a billion.
    fn choose_merged(&self, new: u64) -> (&[IndexFile], u64) {
        let all = new + self.levels.iter().map(|file| file.entries).sum::<u64>();
        let ratio = (all as f64 / SMALL_ENTRIES as f64).max(1.0).powf(1.0 / f64::from(LEVELS));
        let level = |entries: u64| {
            (1..LEVELS).filter(|it| entries as f64 > SMALL_ENTRIES as f64 * ratio.powi(*it)).count()
        };

        // The larger files that stay must each have a level to themselves.
        for count in 0..self.levels.len() {
            let (merged, kept) = self.levels.split_at(count);
            let entries = new + merged.iter().map(|file| file.entries).sum::<u64>();
            let sizes = std::iter::once(entries).chain(kept.iter().map(|file| file.entries));
            if sizes.map(level).is_sorted_by(|smaller, larger| smaller < larger) {
                return (merged, entries);
            }
        }
        (&self.levels, all)
    }
}

/// A sorted input of a merge.
#[derive(Default)]
struct Input<'a> {
    buffer: VecDeque<Entry>,
    /// A file, and the number of its entries that have been read.
    rest: Option<(&'a IndexFile, u64)>,
    is_damaged: bool,
}

impl Input<'_> {
    fn refill(&mut self, files: &Files) -> io::Result<()> {
        if self.buffer.is_empty()
            && let Some((file, read)) = &mut self.rest
            && *read < file.entries
        {
            let end = file.entries.min(*read + MERGE_ENTRIES);
            let entries = file.read(files, *read..end);
            self.is_damaged = entries.as_ref().is_err_and(|it| it.kind() == ErrorKind::InvalidData);
            self.buffer = entries?.into();
            *read = end;
        }
        Ok(())
    }
}

/// Writes an index file with the distinct entries of all inputs.
fn merge(
    files: &Files,
    inputs: &mut [Input<'_>],
    page_entries: u64,
    file: &mut dyn Write,
) -> io::Result<()> {
    let mut file = io::BufWriter::with_capacity((SMALL_ENTRIES * ENTRY_BYTES) as usize, file);
    let mut firsts = Vec::new();
    for written in 0.. {
        for input in inputs.iter_mut() {
            input.refill(files)?;
        }
        let least = inputs.iter().filter_map(|input| input.buffer.front()).min();
        let Some(&least) = least else { break };
        for input in inputs.iter_mut().filter(|input| input.buffer.front() == Some(&least)) {
            input.buffer.pop_front();
        }

        if written % page_entries == 0 {
            firsts.push(least);
        }
        file.write_all(&least.encode())?;
    }

    for first in firsts {
        file.write_all(&first.encode())?;
    }
    file.flush()
}
