//! The index of a dataset: a log-structured merge tree of three levels, in the store itself.
//!
//! A level is one immutable file of sorted entries. After them it repeats the first entry of each
//! page, so a lookup reads those and then one page. The first of them also shows that the file is
//! whole: the file's size gives its place, where a truncated file has another entry.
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

use super::object::{Files, Frames, ObjectId, damaged};

const SUFFIX: &str = ".index";
/// The end of the names that are written into a store with a marker, since format 23.
const MARKED_SUFFIX: &str = "_v2.index";
const ENTRY_BYTES: u64 = 64;
const LEVELS: i32 = 3;
/// An index of up to this many entries is one file with one page.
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
        entries
            .filter(|entries| entries.len() as u64 == slots.end - slots.start)
            .ok_or_else(|| damaged(&self.path, "a checksum is wrong"))
    }

    /// Reads the first entry of each page.
    fn firsts(&self, files: &Files) -> io::Result<Vec<Entry>> {
        if self.entries == 0 {
            return Err(self.truncated());
        }
        self.read(files, self.entries..self.entries + self.pages())
    }

    /// Reads entries, of which the first must be `first`.
    fn read_from(&self, files: &Files, first: Entry, slots: Range<u64>) -> io::Result<Vec<Entry>> {
        let entries = self.read(files, slots)?;
        if entries[0] == first { Ok(entries) } else { Err(self.truncated()) }
    }

    fn truncated(&self) -> io::Error {
        damaged(&self.path, "it is truncated")
    }

    /// See [`Index::find`].
    fn find(
        &self,
        files: &Files,
        keys: &RangeInclusive<Key>,
        limit: usize,
    ) -> io::Result<Vec<Entry>> {
        let firsts = self.firsts(files)?;
        let begin_before = firsts.partition_point(|first| first.key < *keys.start());
        let begin_within = firsts.partition_point(|first| first.key <= *keys.end());

        // One page is read in any case, since only that shows that `firsts` is right.
        let mut found = Vec::new();
        let pages = (0..).zip(firsts).take(begin_within.max(1));
        for (page, first_entry) in pages.skip(begin_before.saturating_sub(1)) {
            let first = page * self.page_entries;
            let slots = first..self.entries.min(first + self.page_entries);
            let entries = self.read_from(files, first_entry, slots)?;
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

/// The result of a lookup.
#[derive(Default)]
pub(super) struct Found {
    pub entries: Vec<Entry>,
    /// The error of a damaged file, which may have further entries.
    pub damage: Option<io::Error>,
}

impl Found {
    pub(super) fn complete(self) -> io::Result<Vec<Entry>> {
        self.damage.map_or(Ok(self.entries), Err)
    }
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

    /// Whether a build that wrote no marker has archived here. Nothing else lets a store be adopted:
    /// any other file may have been written below a mount point just as its volume went away.
    pub(super) fn predates_markers(&self) -> bool {
        self.levels.iter().any(|file| !file.path.ends_with(MARKED_SUFFIX))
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
    ) -> io::Result<Found> {
        let mut index = Index::open(files)?;
        for _ in 0..ATTEMPTS_MAX {
            let found = index.levels.iter().try_fold(Found::default(), |mut found, level| {
                match level.find(files, &keys, limit) {
                    Err(error) if error.kind() == ErrorKind::InvalidData => {
                        found.damage = Some(error);
                    }
                    entries => found.entries.extend(entries?),
                }
                io::Result::Ok(found)
            });

            // A listing is no snapshot: during a merge, it can miss both the old and the new file.
            let again = Index::open(files)?;
            match found {
                Ok(mut found) if again.levels == index.levels => {
                    found.entries.sort();
                    found.entries.dedup();
                    cut(&mut found.entries, limit);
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

        // A damaged file stays, so that no lookup takes its runs for missing. It must not stop the
        // archival.
        while let Some(damaged) = self.merge_with(&new)? {
            self.levels.retain(|file| file.path != damaged);
        }
        Ok(())
    }

    /// Replaces some files by one that also has new entries. If one of them is damaged, changes
    /// nothing and returns its path.
    fn merge_with(&self, new: &[Entry]) -> io::Result<Option<String>> {
        let (merged, entries) = self.choose_merged(new.len() as u64);
        let page_entries = entries.isqrt().max(SMALL_ENTRIES);
        let dir = Index::dir(self.files);
        let path = format!("{dir}/{page_entries}_{:016x}{MARKED_SUFFIX}", random::seed());
        let mut inputs = vec![Input { buffer: new.to_vec().into(), ..Input::default() }];
        inputs.extend(merged.iter().map(Input::of));

        let mut output = IndexFile { entries: 0, page_entries, path };
        let write = &mut |file: &mut dyn Write| {
            output.entries = merge(self.files, &mut inputs, page_entries, file)?;
            Ok(())
        };
        if let Err(error) = self.files.store.create(&output.path, entries * ENTRY_BYTES, write) {
            let damaged = inputs.iter().find(|input| input.is_damaged).and_then(|input| input.rest);
            return damaged.map(|(file, _)| Some(file.path.clone())).ok_or(error);
        }

        // Its inputs are the only other copy of the entries.
        if let Err(error) = Input::of(&output).read_to_end(self.files) {
            self.files.store.delete(&output.path)?;
            return Err(error);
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
    fn of(file: &IndexFile) -> Input<'_> {
        Input { rest: Some((file, 0)), ..Input::default() }
    }

    fn refill(&mut self, files: &Files) -> io::Result<()> {
        if self.buffer.is_empty()
            && let Some((file, read)) = &mut self.rest
            && *read < file.entries.max(1)
        {
            let slots = *read..file.entries.min(*read + MERGE_ENTRIES);
            let entries = if *read == 0 {
                file.firsts(files)
                    .and_then(|firsts| file.read_from(files, firsts[0], slots.clone()))
            } else {
                file.read(files, slots.clone())
            };
            self.is_damaged = entries.as_ref().is_err_and(|it| it.kind() == ErrorKind::InvalidData);
            self.buffer = entries?.into();
            *read = slots.end;
        }
        Ok(())
    }

    fn read_to_end(mut self, files: &Files) -> io::Result<()> {
        loop {
            self.refill(files)?;
            if std::mem::take(&mut self.buffer).is_empty() {
                return Ok(());
            }
        }
    }
}

/// Writes an index file with the distinct entries of all inputs, and returns their number.
fn merge(
    files: &Files,
    inputs: &mut [Input<'_>],
    page_entries: u64,
    file: &mut dyn Write,
) -> io::Result<u64> {
    let mut file = io::BufWriter::with_capacity((SMALL_ENTRIES * ENTRY_BYTES) as usize, file);
    let mut firsts = Vec::new();
    let mut written = 0;
    loop {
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
        written += 1;
    }

    for first in firsts {
        file.write_all(&first.encode())?;
    }
    file.flush()?;
    Ok(written)
}
