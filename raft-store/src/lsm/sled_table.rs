//! The base table on sled 0.34.7: the last level of the LSM tree.
//!
//! Rows are packed into [pages](page), because sled's overhead per value far exceeds the size of a row. This module
//! also works around these properties of sled:
//!
//! - It overwrites old copies of rows before the new ones are durable, so its file is made
//!   [write-through](written_through).
//! - Its `flush` does not sync the file, so we sync it through our own handle.
//! - It stores large values in blob files that it never syncs, so large values are split into chunks.
//! - It panics on some damaged files, so it is opened under `catch_unwind`.
//! - Its threads may hold the file lock briefly after it is dropped, so opening waits for the lock. The store's own
//!   lock excludes other processes.
//! - It reclaims mostly stale segments only in its periodic flush thread, one segment per run. That thread is therefore
//!   enabled, although we flush explicitly.
//!
//! A row in a page is either a 0 byte followed by the value, or a reference to its chunks. Chunk keys contain the hash
//! of the whole value as a version, so a reader never mixes the chunks of two values.
//!
//! ```text
//! tree `pieces`:    key bytes u16 | key | version u64 | chunk u32  ->  bytes
//! tree `redrawn`:   0                                              ->  first key bytes u16 | first key | end key
//! chunk reference:  1 | version u64 | chunks u32
//! ```

mod page;
mod written_through;

use std::{
    collections::BTreeMap,
    fs::{File, TryLockError},
    io,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use page::Page;
use xxhash_rust::xxh3::xxh3_64;

use super::{OrderedTable, Row};
use crate::Error;

/// Values up to this size are stored inline in their page.
const INLINE_BYTES_MAX: usize = 8 << 10;
const CHUNK_BYTES: usize = 24 << 10;
/// sled's segment size: the unit by which its file grows.
const SEGMENT_BYTES: usize = 2 << 20;
/// The name of sled's data file.
const DB_FILE: &str = "db";
/// The name of sled's settings file, which sled never syncs.
const CONFIG_FILE: &str = "conf";
/// The path of the data file, for messages.
const FILE: &str = "tables/db";
/// Maximum wait for a dropped sled instance of this process to release its file lock.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which sled reclaims one stale segment: 8 MB/s, more than the sustained rate at which garbage is
/// produced.
const RECLAIM_INTERVAL: Duration = Duration::from_millis(250);
const CHUNKS_TREE: &str = "pieces";
const LAST_SPLIT_TREE: &str = "redrawn";
const LAST_SPLIT_KEY: &[u8] = &[0];
/// A lookup may miss a page that is being split, and retries. This many misses in a row are reported as damage.
const LOOKUP_ATTEMPTS_MAX: usize = 100;
const INLINE: u8 = 0;
const CHUNKED: u8 = 1;

/// An [`OrderedTable`] stored in sled.
pub struct SledTable {
    db: sled::Db,
    chunks: sled::Tree,
    /// The key range of the last page split or merge.
    last_split: sled::Tree,
    /// A second handle to sled's file, for syncing it.
    file: File,
}

impl SledTable {
    /// Opens or creates the table. Fails with [`Error::NotWrittenThrough`] if the file system lacks synchronous files,
    /// unless `may_be_unsafe` is set.
    pub fn open(dir: &Path, cache_bytes: u64, may_be_unsafe: bool) -> Result<SledTable, Error> {
        Self::open_with_reclaim_interval(dir, cache_bytes, may_be_unsafe, RECLAIM_INTERVAL)
    }

    fn open_with_reclaim_interval(
        dir: &Path,
        cache_bytes: u64,
        may_be_unsafe: bool,
        reclaim_interval: Duration,
    ) -> Result<SledTable, Error> {
        wait_until_unlocked(&dir.join(DB_FILE))?;
        let file = written_through::prepare(dir, DB_FILE, may_be_unsafe)?;
        let config = sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(cache_bytes)
            .flush_every_ms(Some(reclaim_interval.as_millis() as u64))
            .mode(sled::Mode::HighThroughput);
        let open = || {
            config.open().and_then(|db| Ok((db.open_tree(CHUNKS_TREE)?, db.open_tree(LAST_SPLIT_TREE)?, db)))
        };
        let (chunks, last_split, db) = match catch_unwind(AssertUnwindSafe(open)) {
            Ok(Ok(opened)) => opened,
            Ok(Err(error)) => return Err(failed(error)),
            Err(_) => return Err(Error::Tables("sled cannot parse its file".to_owned())),
        };
        file.sync_all().map_err(Error::io(FILE))?;
        for synced in [Some(&*dir.join(CONFIG_FILE)), Some(dir), dir.parent()].into_iter().flatten() {
            let done = File::open(synced).and_then(|synced| synced.sync_all());
            done.map_err(Error::io(synced.display().to_string()))?;
        }
        let table = SledTable { db, chunks, last_split, file };
        catch_unwind(AssertUnwindSafe(|| table.remove_orphans()))
            .unwrap_or_else(|_| Err(damaged(LAST_SPLIT_KEY)))?;
        Ok(table)
    }

    /// Removes the orphans that an interrupted [`replace`](Self::replace) leaves: pages that no other page links to. A
    /// point lookup would find them, but a scan would not.
    fn remove_orphans(&self) -> Result<(), Error> {
        let Some(record) = self.last_split.get(LAST_SPLIT_KEY).map_err(failed)? else { return Ok(()) };
        let span = record
            .split_first_chunk()
            .and_then(|(bytes, keys)| keys.split_at_checked(u16::from_be_bytes(*bytes).into()));
        let (first, end) = span.ok_or_else(|| damaged(LAST_SPLIT_KEY))?;
        let mut linked = Some(Bytes::copy_from_slice(first));
        for found in self.db.range(first..) {
            let (begin, page) = parse(found)?;
            if !end.is_empty() && *begin >= *end {
                break;
            }
            if linked.as_ref() == Some(&begin) {
                linked = page.next;
            } else {
                self.db.remove(begin).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// The first key and the content of the page that covers `key`.
    fn page_of(&self, key: &[u8]) -> Result<(Bytes, Page), Error> {
        Ok(self.last_page(key, Bound::Included(key), |next| next > key)?.unwrap_or_default())
    }

    /// The page before a key.
    fn page_before(&self, key: &[u8]) -> Result<Option<(Bytes, Page)>, Error> {
        self.last_page(key, Bound::Excluded(key), |next| next >= key)
    }

    /// The last page that starts within `bound`. Retries until its link to the next page satisfies `is_beyond`.
    fn last_page(
        &self,
        key: &[u8],
        bound: Bound<&[u8]>,
        is_beyond: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<(Bytes, Page)>, Error> {
        for _ in 0..LOOKUP_ATTEMPTS_MAX {
            let found =
                self.db.range::<&[u8], _>((Bound::Unbounded, bound)).next_back().map(parse).transpose()?;
            if found.as_ref().and_then(|(_, page)| page.next.as_deref()).is_none_or(&is_beyond) {
                return Ok(found);
            }
        }
        Err(damaged(key))
    }

    /// Resolves a row to its value. Rereads the row if a concurrent write has deleted its chunks.
    fn assemble(&self, key: &[u8], mut row: Bytes) -> Result<Option<Bytes>, Error> {
        loop {
            if let Some((&INLINE, _)) = row.split_first() {
                return Ok(Some(row.slice(1..)));
            }
            let chunks = ChunkRef::of(&row).ok_or_else(|| damaged(key))?;
            if let Some(value) = self.join(key, &chunks)? {
                return Ok(Some(value));
            }
            match self.page_of(key)?.1.get(key) {
                None => return Ok(None),
                Some(again) if *again == row => return Err(damaged(key)),
                Some(again) => row = again.clone(),
            }
        }
    }

    fn join(&self, key: &[u8], chunks: &ChunkRef) -> Result<Option<Bytes>, Error> {
        let mut value = Vec::with_capacity(chunks.count as usize * CHUNK_BYTES);
        for number in 0..chunks.count {
            match self.chunks.get(chunks.key(key, number)).map_err(failed)? {
                Some(chunk) => value.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
        if xxh3_64(&value) != chunks.version {
            return Err(damaged(key));
        }
        Ok(Some(value.into()))
    }

    /// Encodes a value for its page. Writes the chunks of a large value first.
    fn row(&self, key: &[u8], value: &[u8]) -> Result<Bytes, Error> {
        if value.len() <= INLINE_BYTES_MAX {
            return Ok([&[INLINE], value].concat().into());
        }
        let chunks = ChunkRef { version: xxh3_64(value), count: value.len().div_ceil(CHUNK_BYTES) as u32 };
        for (number, chunk) in (0..).zip(value.chunks(CHUNK_BYTES)) {
            self.chunks.insert(chunks.key(key, number), chunk).map_err(failed)?;
        }
        Ok(chunks.stored().into())
    }

    /// Deletes the chunks of a replaced value.
    fn delete_chunks(&self, key: &[u8], old: &[u8], new: Option<&Bytes>) -> Result<(), Error> {
        let Some(old) = ChunkRef::of(old) else { return Ok(()) };
        if new.and_then(|new| ChunkRef::of(new)).is_some_and(|new| new.version == old.version) {
            return Ok(());
        }
        for number in 0..old.count {
            self.chunks.remove(old.key(key, number)).map_err(failed)?;
        }
        Ok(())
    }

    /// Replaces adjacent pages with one page, which is split if it is too large.
    ///
    /// Every surviving row stays reachable at all times, also after a power cut: the new pages are written from last to
    /// first, and the replaced pages are deleted afterwards. The key range is recorded beforehand, so that recovery
    /// knows where to look for orphans.
    fn replace(&self, begin: &[u8], merged: &[Bytes], page: Page) -> Result<(), Error> {
        let end = page.next.clone().unwrap_or_default();
        let pages = page.split();
        if pages.len() > 1 || !merged.is_empty() {
            let record = [&(begin.len() as u16).to_be_bytes(), begin, &end].concat();
            self.last_split.insert(LAST_SPLIT_KEY, record).map_err(failed)?;
        }
        for (own_begin, page) in pages.iter().rev() {
            let begin = own_begin.as_deref().unwrap_or(begin);
            self.db.insert(begin, page.encode()).map_err(failed)?;
        }
        for old in merged.iter().filter(|old| pages.iter().all(|(begin, _)| begin.as_ref() != Some(old))) {
            self.db.remove(old).map_err(failed)?;
        }
        Ok(())
    }
}

fn parse(found: sled::Result<(sled::IVec, sled::IVec)>) -> Result<(Bytes, Page), Error> {
    let (begin, page) = found.map_err(failed)?;
    let page = Page::decode(&page).ok_or_else(|| damaged(&begin))?;
    Ok((Bytes::copy_from_slice(&begin), page))
}

impl OrderedTable for SledTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        match self.page_of(key)?.1.get(key) {
            Some(row) => self.assemble(key, row.clone()),
            None => Ok(None),
        }
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error> {
        let mut found = Vec::new();
        let (mut from, mut to) = (Bytes::copy_from_slice(from), Bytes::copy_from_slice(to));
        while found.len() < limit && from < to {
            // Continue from the page's own boundary, since its neighbour may have changed by now.
            let page = if backward {
                let Some((begin, page)) = self.page_before(&to)? else { break };
                let rows = page.rows.into_iter().rev().skip_while(|(key, _)| *key >= to);
                let rows: Vec<_> = rows.take_while(|(key, _)| *key >= from).collect();
                to = begin;
                rows
            } else {
                let (_, page) = self.page_of(&from)?;
                let rows = page.rows.into_iter().skip_while(|(key, _)| *key < from);
                let rows: Vec<_> = rows.take_while(|(key, _)| *key < to).collect();
                from = page.next.unwrap_or_else(|| to.clone());
                rows
            };
            for (key, row) in page {
                if found.len() < limit
                    && let Some(value) = self.assemble(&key, row)?
                {
                    found.push((key.to_vec(), value));
                }
            }
        }
        Ok(found)
    }

    /// Writes page by page, because a sled batch would block all readers until it completes.
    fn write(&self, rows: &[Row]) -> Result<(), Error> {
        let rows: BTreeMap<&[u8], Option<&Bytes>> =
            rows.iter().map(|(key, value)| (&key[..], value.as_ref())).collect();
        let mut rows = rows.into_iter().peekable();
        while let Some((key, _)) = rows.peek() {
            let (begin, mut page) = self.page_of(key)?;
            let (mut merged, mut replaced) = (Vec::new(), Vec::new());
            loop {
                while let Some((key, value)) = rows.next_if(|(key, _)| page.has(key)) {
                    let row = value.map(|value| self.row(key, value)).transpose()?;
                    if let Some(old) = page.change(key, row.clone()) {
                        replaced.push((key, old, row));
                    }
                }
                let next = if page.is_small() { page.next.take() } else { None };
                match next {
                    Some(next) => {
                        let (_, mut after) = self.page_of(&next)?;
                        page.rows.append(&mut after.rows);
                        page.next = after.next;
                        merged.push(next);
                    }
                    None => break,
                }
            }
            self.replace(&begin, &merged, page)?;
            for (key, old, new) in replaced {
                self.delete_chunks(key, &old, new.as_ref())?;
            }
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        self.db.flush().map_err(failed)?;
        self.file.sync_data().map_err(Error::io(FILE))
    }

    fn value_hashes(&self, keys: &[&[u8]]) -> Result<Vec<Option<u64>>, Error> {
        let mut last: Option<(Bytes, Page)> = None;
        let mut hashes = Vec::with_capacity(keys.len());
        for key in keys {
            let (_, page) = match last.take() {
                Some((begin, page)) if *begin <= **key && page.has(key) => last.insert((begin, page)),
                _ => last.insert(self.page_of(key)?),
            };
            hashes.push(match page.get(key).and_then(|row| row.split_first()) {
                None => None,
                Some((&INLINE, value)) => Some(xxh3_64(value)),
                Some(_) => {
                    let chunks = page.get(key).and_then(|row| ChunkRef::of(row));
                    Some(chunks.ok_or_else(|| damaged(key))?.version)
                }
            });
        }
        Ok(hashes)
    }
}

/// Waits for sled's file lock to be released. On timeout, sled reports the error when it is opened.
fn wait_until_unlocked(path: &Path) -> Result<(), Error> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file.map_err(Error::io(path.display().to_string()))?,
    };
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// A reference to the chunks of a large value.
struct ChunkRef {
    version: u64,
    count: u32,
}

impl ChunkRef {
    fn of(stored: &[u8]) -> Option<ChunkRef> {
        let (&CHUNKED, rest) = stored.split_first()? else { return None };
        let (version, rest) = rest.split_first_chunk()?;
        Some(ChunkRef {
            version: u64::from_le_bytes(*version),
            count: u32::from_le_bytes(rest.try_into().ok()?),
        })
    }

    fn stored(&self) -> Vec<u8> {
        [&[CHUNKED], &self.version.to_le_bytes()[..], &self.count.to_le_bytes()].concat()
    }

    fn key(&self, key: &[u8], number: u32) -> Vec<u8> {
        let key_bytes = (key.len() as u16).to_be_bytes();
        [&key_bytes[..], key, &self.version.to_be_bytes(), &number.to_be_bytes()].concat()
    }
}

fn failed(error: sled::Error) -> Error {
    match error {
        sled::Error::Io(error) => Error::Io { path: FILE.to_owned(), error },
        damaged => Error::Tables(damaged.to_string()),
    }
}

fn damaged(key: &[u8]) -> Error {
    Error::Tables(format!("the value of key {} is incomplete or corrupt", key.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> SledTable {
        SledTable::open(dir, 1 << 20, true).expect("it opens")
    }

    #[test]
    fn large_values_round_trip_and_leak_no_chunks() {
        let dir = tempfile::tempdir().expect("a directory");
        let table = open(dir.path());
        let key = b"uk".to_vec();
        for bytes in [0, 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 1 << 20, 3 * INLINE_BYTES_MAX, 5] {
            let value: Vec<u8> = (0..bytes).map(|at| (at * 7 + bytes) as u8).collect();
            table.write(&[(key.clone(), Some(value.clone().into()))]).expect("it writes");
            assert_eq!(table.get(&key).expect("it reads"), Some(value.clone().into()));
            let rows = table.range(b"u", b"v", 10, bytes % 2 == 0).expect("it reads");
            assert_eq!(rows, [(key.clone(), value.into())]);
        }
        assert_eq!((table.db.len(), table.chunks.len()), (1, 0), "chunks of replaced values are gone");
        table.write(&[(key.clone(), Some(vec![1; 1 << 20].into())), (key.clone(), None)]).expect("it writes");
        assert_eq!((table.get(&key).expect("it reads"), table.chunks.len()), (None, 0));
        assert!(!dir.path().join("blobs").read_dir().is_ok_and(|mut blobs| blobs.next().is_some()));
    }

    /// After writes in any order the pages equal a sorted map, and are neither too small nor too numerous.
    #[test]
    fn pages_grow_and_shrink_with_their_rows() {
        let dir = tempfile::tempdir().expect("a directory");
        let table = open(dir.path());
        let key = |number: u32| number.wrapping_mul(0x9e37_79b1).to_be_bytes().to_vec();
        let mut model = BTreeMap::new();
        let check = |model: &BTreeMap<Vec<u8>, Bytes>| {
            let expected: Vec<_> = model.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
            let mut backward = table.range(&[], &[255; 5], usize::MAX, true).expect("it reads");
            backward.reverse();
            assert!(table.range(&[], &[255; 5], usize::MAX, false).expect("it reads") == expected);
            assert!(backward == expected);
        };
        for round in 0..20 {
            let rows = (0..500).map(|number| {
                (key(round * 300 + number), Some(Bytes::from(vec![round as u8; number as usize])))
            });
            let rows: Vec<Row> = rows.collect();
            model.extend(rows.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))));
            table.write(&rows).expect("it writes");
        }
        check(&model);
        let held: usize = model.iter().map(|(key, value)| key.len() + value.len()).sum();
        let pages = table.db.len();
        assert!(pages > 3 && pages < 4 * held / page::PAGE_BYTES_MAX, "{pages} pages for {held} bytes");
        for number in (0..6_200).filter(|number| number % 50 > 0) {
            model.remove(&key(number));
            table.write(&[(key(number), None)]).expect("it writes");
        }
        check(&model);
        assert!(table.db.len() < pages / 5, "{} of {pages} pages are left", table.db.len());
    }

    /// A crash may occur between any two writes of a split or merge. Recovery then writes the rows again.
    #[test]
    fn pages_that_an_interrupted_write_leaves_hide_no_rows() {
        let rows = |keys: std::ops::Range<u8>, value: Option<u8>| -> Vec<Row> {
            keys.map(|key| (vec![key], value.map(|byte| vec![byte; 1_000].into()))).collect()
        };
        // One change splits the last page; the other shrinks the first page so that it merges with the second.
        for change in [rows(24..34, Some(2)), [rows(0..11, None), rows(13..15, Some(2))].concat()] {
            let dir = tempfile::tempdir().expect("a directory");
            let table = open(dir.path());
            let mut model = BTreeMap::from_iter(rows(0..24, Some(1)));
            table.write(&rows(0..24, Some(1))).expect("it writes");
            let (begin, last_page) = table.db.last().expect("it reads").expect("a page");
            table.write(&change).expect("it writes");
            assert_ne!(table.db.len(), 2, "pages were split or merged");
            // Undo the last write.
            table.db.insert(begin, last_page).expect("it writes");
            table.flush().expect("it flushes");
            drop(table);

            let table = open(dir.path());
            table.write(&change).expect("it writes");
            model.extend(change);
            for (key, value) in &model {
                assert!(table.get(key).expect("it reads") == *value, "row {key:?}");
            }
            for backward in [false, true] {
                let found = table.range(&[], &[255], usize::MAX, backward).expect("it reads");
                assert_eq!(found.len(), model.values().flatten().count());
            }
        }
    }

    /// Live rows are interleaved with stale ones, so without reclamation the file would grow with every write.
    #[test]
    fn the_file_stays_in_proportion_to_what_it_holds() {
        // sled reclaims on a timer and reports no progress, so a slow machine retries with longer pauses.
        let pauses = [30, 120, 480].map(Duration::from_millis);
        assert!(pauses.into_iter().any(|pause| space_amplification(pause) < 4), "the file keeps growing");
    }

    /// The size of the file divided by that of its live rows, after many writes with a pause after each.
    fn space_amplification(pause: Duration) -> u64 {
        const CHANGING: u32 = 2_000;
        const STAYING_A_ROUND: u32 = 100;
        const ROUNDS: u32 = 150;
        const ROW_BYTES: usize = 1_000;
        let dir = tempfile::tempdir().expect("a directory");
        let table =
            SledTable::open_with_reclaim_interval(dir.path(), 16 << 20, true, Duration::from_millis(10))
                .expect("it opens");
        for round in 0..ROUNDS {
            let changing = (0..CHANGING).map(|row| (b'c', row));
            let staying = (0..STAYING_A_ROUND).map(|row| (b's', round * STAYING_A_ROUND + row));
            let rows = changing.chain(staying).map(|(kind, row)| {
                let key = [&[kind][..], &row.wrapping_mul(0x9e37_79b1).to_be_bytes()].concat();
                (key, Some(vec![round as u8; ROW_BYTES].into()))
            });
            table.write(&rows.collect::<Vec<Row>>()).expect("it writes");
            table.flush().expect("it flushes");
            thread::sleep(pause);
        }
        let held = u64::from(CHANGING + ROUNDS * STAYING_A_ROUND) * ROW_BYTES as u64;
        table.file.metadata().expect("it is there").len() / held
    }

    #[test]
    fn open_waits_for_the_file_lock() {
        let dir = tempfile::tempdir().expect("a directory");
        drop(open(dir.path()));
        let file = File::open(dir.path().join(DB_FILE)).expect("it opens");
        file.lock().expect("it locks");
        std::thread::scope(|scope| {
            let opening = scope.spawn(|| open(dir.path()));
            thread::sleep(Duration::from_millis(50));
            drop(file);
            opening.join().expect("it opens");
        });
    }

    #[test]
    fn a_reader_never_mixes_two_values() {
        let dir = tempfile::tempdir().expect("a directory");
        let table = open(dir.path());
        let value = |byte: u8| Bytes::from(vec![byte; 100_000 + usize::from(byte)]);
        table.write(&[(b"uk".to_vec(), Some(value(0)))]).expect("it writes");
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for byte in 1..100 {
                    table.write(&[(b"uk".to_vec(), Some(value(byte)))]).expect("it writes");
                }
            });
            while !writer.is_finished() {
                let found = table.get(b"uk").expect("it reads").expect("it is there");
                assert_eq!(found, value(found[0]));
            }
        });
    }

    /// sled writes a snapshot of its page table whenever it opens, and a crash may interrupt that.
    #[test]
    fn leftovers_of_an_interrupted_open_are_ignored() {
        let dir = tempfile::tempdir().expect("a directory");
        let rows: Vec<Row> =
            (0u32..100).map(|row| (row.to_be_bytes().to_vec(), Some(vec![7; 500].into()))).collect();
        let table = open(dir.path());
        table.write(&rows).expect("it writes");
        table.flush().expect("it flushes");
        drop(table);
        for bytes in [0, 7, 300] {
            std::fs::write(dir.path().join("snap.00000000001F.generating"), vec![7; bytes])
                .expect("it writes");
            let found = open(dir.path()).range(&[], &[255; 5], usize::MAX, false).expect("it reads");
            assert_eq!(found.len(), rows.len());
        }
    }

    /// Damage is reported as an error on open or on read, never as a panic.
    #[test]
    fn a_damaged_file_is_an_error_and_no_panic() {
        let rows: Vec<Row> =
            (0u32..3000).map(|row| (row.to_be_bytes().to_vec(), Some(vec![row as u8; 500].into()))).collect();
        let mut rejected = 0;
        for damage in ["conf", "db", "snap"] {
            let dir = tempfile::tempdir().expect("a directory");
            {
                let table = open(dir.path());
                table.write(&rows).expect("it writes");
                table.flush().expect("it flushes");
            }
            for file in dir.path().read_dir().expect("a directory").flatten() {
                if file.file_name().to_string_lossy().starts_with(damage) {
                    let mut content = std::fs::read(file.path()).expect("it reads");
                    content.iter_mut().step_by(97).for_each(|byte| *byte ^= 0x5a);
                    std::fs::write(file.path(), content).expect("it writes");
                }
            }
            let opened = SledTable::open(dir.path(), 1 << 20, true);
            let read = opened.and_then(|table| table.range(&[], &[255; 5], usize::MAX, false));
            rejected += u32::from(read.is_err());
        }
        assert!(rejected > 0, "damage is noticed");
    }

    /// Covers two pages, the record of their split, and a chunked value.
    #[test]
    fn golden_pages_and_chunks_are_readable() {
        /// The name of each tree, with its keys and values.
        type Trees = Vec<(Vec<u8>, Vec<(Vec<u8>, Vec<u8>)>)>;
        fn trees(table: &SledTable) -> [&sled::Tree; 3] {
            [&*table.db, &table.chunks, &table.last_split]
        }
        let value = |key: u8| Bytes::from(vec![key; if key == 7 { 25_000 } else { 1_000 }]);
        let rows: Vec<Row> = (0..20).map(|key| (vec![key], Some(value(key)))).collect();
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let (new, old) = (open(dirs[0].path()), open(dirs[1].path()));
        new.write(&rows).expect("it writes");
        let mut written = Trees::new();
        for tree in trees(&new) {
            let pairs = tree.iter().map(|pair| pair.expect("it reads"));
            written.push((
                tree.name().to_vec(),
                pairs.map(|(key, value)| (key.to_vec(), value.to_vec())).collect(),
            ));
        }
        let golden =
            crate::tests::golden::read("sled-1.bin", &bincode::serialize(&written).expect("it encodes"));
        let golden: Trees = bincode::deserialize(&golden).expect("trees");
        // Pages are read but not compared, because another release of LZ4 may compress them differently.
        assert!(golden[1..] == written[1..], "the encoding of chunks or of the split record has changed");
        for (tree, (_, pairs)) in trees(&old).into_iter().zip(golden) {
            for (key, value) in pairs {
                tree.insert(key, value).expect("it writes");
            }
        }
        old.remove_orphans().expect("the split record is readable");
        let expected: Vec<(Vec<u8>, Bytes)> = (0..20).map(|key| (vec![key], value(key))).collect();
        assert!(old.range(&[], &[255], usize::MAX, false).expect("it reads") == expected);
    }
}
