//! sled 0.34.7 as the durable map behind the tables.
//!
//! Rows are kept by the [page], since each value costs sled far more than its bytes. Five of its habits are worked
//! around here. It overwrites rows whose later copies are not on the disk yet, so its file is [written
//! through](written_through). Its `flush` does not sync the file, so we sync it through a handle of our own. Values
//! that outgrow a page of its own go to files that it never syncs, so large values are cut into pieces. It panics on
//! some damaged files, so it is opened under `catch_unwind`. Its threads may hold the lock of its file for a moment
//! after it was dropped, so that moment is waited for; other processes are kept out by the store's own lock. And it
//! moves rows out of the parts of its file that are mostly stale in one place only: the thread that flushes by the
//! clock, which takes on one part each time. So that thread runs, though we flush ourselves.
//!
//! A row in a page is the value behind a 0, or a note of where its pieces are. They carry the hash of the whole value
//! as their version, so that a reader who comes while a value is replaced never mixes two of them.
//!
//! ```text
//! in the tree `pieces`:  key bytes u16 | key | version u64 | piece u32    bytes
//! in the tree `redrawn`: 0                                                first key u16 bytes | first key | end
//! note of a row:         1 | version u64 | pieces u32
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

/// Values up to this size are in their page.
const INLINE_BYTES_MAX: usize = 8 << 10;
const PIECE_BYTES: usize = 24 << 10;
/// Its file grows by so much.
const SEGMENT_BYTES: usize = 2 << 20;
/// Its file, in its directory.
const DB_FILE: &str = "db";
/// Its settings, which it never syncs.
const CONFIG_FILE: &str = "conf";
/// `db`, for messages.
const FILE: &str = "tables/db";
/// How long an earlier sled of this process may take to let go of its file.
const LET_GO_LIMIT: Duration = Duration::from_secs(10);
/// A part of the file is cleared so often, if any needs it: 8 MB a second, more than checkpoints leave stale for long.
const CLEAR_EVERY: Duration = Duration::from_millis(250);
const PIECES_TREE: &str = "pieces";
const REDRAWN_TREE: &str = "redrawn";
const REDRAWN_KEY: &[u8] = &[0];
/// A page that is divided while it is looked for may be missed. So many misses in a row are damage.
const LOOKS_MAX: usize = 100;
const INLINE: u8 = 0;
const IN_PIECES: u8 = 1;

pub struct SledTable {
    db: sled::Db,
    pieces: sled::Tree,
    /// The keys whose pages were last divided or joined.
    redrawn: sled::Tree,
    /// sled's own file, opened once more to sync it.
    file: File,
}

impl SledTable {
    /// With `may_be_unsafe` also where a power cut may damage the file.
    pub fn open(dir: &Path, cache_bytes: u64, may_be_unsafe: bool) -> Result<SledTable, Error> {
        Self::open_and_clear(dir, cache_bytes, may_be_unsafe, CLEAR_EVERY)
    }

    fn open_and_clear(
        dir: &Path,
        cache_bytes: u64,
        may_be_unsafe: bool,
        clear_every: Duration,
    ) -> Result<SledTable, Error> {
        wait_until_let_go(&dir.join(DB_FILE))?;
        let file = written_through::prepare(dir, DB_FILE, may_be_unsafe)?;
        let config = sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(cache_bytes)
            .flush_every_ms(Some(clear_every.as_millis() as u64))
            .mode(sled::Mode::HighThroughput);
        let open =
            || config.open().and_then(|db| Ok((db.open_tree(PIECES_TREE)?, db.open_tree(REDRAWN_TREE)?, db)));
        let (pieces, redrawn, db) = match catch_unwind(AssertUnwindSafe(open)) {
            Ok(Ok(opened)) => opened,
            Ok(Err(error)) => return Err(failed(error)),
            Err(_) => return Err(Error::Tables("sled can't make sense of its file".to_owned())),
        };
        file.sync_all().map_err(Error::io(FILE))?;
        for synced in [Some(&*dir.join(CONFIG_FILE)), Some(dir), dir.parent()].into_iter().flatten() {
            let done = File::open(synced).and_then(|synced| synced.sync_all());
            done.map_err(Error::io(synced.display().to_string()))?;
        }
        let table = SledTable { db, pieces, redrawn, file };
        catch_unwind(AssertUnwindSafe(|| table.remove_strays()))
            .unwrap_or_else(|_| Err(damaged(REDRAWN_KEY)))?;
        Ok(table)
    }

    /// An interrupted [`replace`](Self::replace) leaves pages that no page names as its next. A look for a key would
    /// find them, and a scan would not.
    fn remove_strays(&self) -> Result<(), Error> {
        let Some(note) = self.redrawn.get(REDRAWN_KEY).map_err(failed)? else { return Ok(()) };
        let span = note
            .split_first_chunk()
            .and_then(|(bytes, keys)| keys.split_at_checked(u16::from_be_bytes(*bytes).into()));
        let (first, end) = span.ok_or_else(|| damaged(REDRAWN_KEY))?;
        let mut named = Some(Bytes::copy_from_slice(first));
        for found in self.db.range(first..) {
            let (begin, page) = parse(found)?;
            if !end.is_empty() && *begin >= *end {
                break;
            }
            if named.as_ref() == Some(&begin) {
                named = page.next;
            } else {
                self.db.remove(begin).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// The page in which a key would be, and where that begins.
    fn page_of(&self, key: &[u8]) -> Result<(Bytes, Page), Error> {
        Ok(self.last_page(key, Bound::Included(key), |next| next > key)?.unwrap_or_default())
    }

    /// The page before a key.
    fn page_before(&self, key: &[u8]) -> Result<Option<(Bytes, Page)>, Error> {
        self.last_page(key, Bound::Excluded(key), |next| next >= key)
    }

    /// The last page that begins within a bound. The next one must begin beyond it.
    fn last_page(
        &self,
        key: &[u8],
        bound: Bound<&[u8]>,
        is_beyond: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<(Bytes, Page)>, Error> {
        for _ in 0..LOOKS_MAX {
            let found =
                self.db.range::<&[u8], _>((Bound::Unbounded, bound)).next_back().map(parse).transpose()?;
            if found.as_ref().and_then(|(_, page)| page.next.as_deref()).is_none_or(&is_beyond) {
                return Ok(found);
            }
        }
        Err(damaged(key))
    }

    /// The value of a row. It may be replaced at any time; its pieces then go.
    fn assemble(&self, key: &[u8], mut row: Bytes) -> Result<Option<Bytes>, Error> {
        loop {
            if let Some((&INLINE, _)) = row.split_first() {
                return Ok(Some(row.slice(1..)));
            }
            let pieces = Pieces::of(&row).ok_or_else(|| damaged(key))?;
            if let Some(value) = self.join(key, &pieces)? {
                return Ok(Some(value));
            }
            match self.page_of(key)?.1.get(key) {
                None => return Ok(None),
                Some(again) if *again == row => return Err(damaged(key)),
                Some(again) => row = again.clone(),
            }
        }
    }

    fn join(&self, key: &[u8], pieces: &Pieces) -> Result<Option<Bytes>, Error> {
        let mut value = Vec::with_capacity(pieces.count as usize * PIECE_BYTES);
        for number in 0..pieces.count {
            match self.pieces.get(pieces.key(key, number)).map_err(failed)? {
                Some(piece) => value.extend_from_slice(&piece),
                None => return Ok(None),
            }
        }
        if xxh3_64(&value) != pieces.version {
            return Err(damaged(key));
        }
        Ok(Some(value.into()))
    }

    /// What is put into the page for a value. Its pieces are there before.
    fn row(&self, key: &[u8], value: &[u8]) -> Result<Bytes, Error> {
        if value.len() <= INLINE_BYTES_MAX {
            return Ok([&[INLINE], value].concat().into());
        }
        let pieces = Pieces { version: xxh3_64(value), count: value.len().div_ceil(PIECE_BYTES) as u32 };
        for (number, piece) in (0..).zip(value.chunks(PIECE_BYTES)) {
            self.pieces.insert(pieces.key(key, number), piece).map_err(failed)?;
        }
        Ok(pieces.stored().into())
    }

    /// Removes the pieces of a value that was replaced.
    fn forget(&self, key: &[u8], old: &[u8], new: Option<&Bytes>) -> Result<(), Error> {
        let Some(old) = Pieces::of(old) else { return Ok(()) };
        if new.and_then(|new| Pieces::of(new)).is_some_and(|new| new.version == old.version) {
            return Ok(());
        }
        for number in 0..old.count {
            self.pieces.remove(old.key(key, number)).map_err(failed)?;
        }
        Ok(())
    }

    /// Replaces pages that follow each other by one, which is divided if it is large. At each moment, and after a power
    /// cut at any, every row that stays is found: new pages come first, from the last to the first, and what they
    /// replace goes last. A note before all that tells the next start where to look for strays.
    fn replace(&self, begin: &[u8], joined: &[Bytes], page: Page) -> Result<(), Error> {
        let end = page.next.clone().unwrap_or_default();
        let pages = page.divided();
        if pages.len() > 1 || !joined.is_empty() {
            let note = [&(begin.len() as u16).to_be_bytes(), begin, &end].concat();
            self.redrawn.insert(REDRAWN_KEY, note).map_err(failed)?;
        }
        for (own_begin, page) in pages.iter().rev() {
            let begin = own_begin.as_deref().unwrap_or(begin);
            self.db.insert(begin, page.encode()).map_err(failed)?;
        }
        for old in joined.iter().filter(|old| pages.iter().all(|(begin, _)| begin.as_ref() != Some(old))) {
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
        most: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error> {
        let mut found = Vec::new();
        let (mut from, mut to) = (Bytes::copy_from_slice(from), Bytes::copy_from_slice(to));
        while found.len() < most && from < to {
            // A page says where it ends, since the next one may be another by now.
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
                if found.len() < most
                    && let Some(value) = self.assemble(&key, row)?
                {
                    found.push((key.to_vec(), value));
                }
            }
        }
        Ok(found)
    }

    /// Page by page rather than as a batch, which would stop all readers until it is through.
    fn write(&self, rows: &[Row]) -> Result<(), Error> {
        let rows: BTreeMap<&[u8], Option<&Bytes>> =
            rows.iter().map(|(key, value)| (&key[..], value.as_ref())).collect();
        let mut rows = rows.into_iter().peekable();
        while let Some((key, _)) = rows.peek() {
            let (begin, mut page) = self.page_of(key)?;
            let (mut joined, mut replaced) = (Vec::new(), Vec::new());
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
                        joined.push(next);
                    }
                    None => break,
                }
            }
            self.replace(&begin, &joined, page)?;
            for (key, old, new) in replaced {
                self.forget(key, &old, new.as_ref())?;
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
                    let pieces = page.get(key).and_then(|row| Pieces::of(row));
                    Some(pieces.ok_or_else(|| damaged(key))?.version)
                }
            });
        }
        Ok(hashes)
    }
}

/// If it is never free, sled says so itself.
fn wait_until_let_go(path: &Path) -> Result<(), Error> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file.map_err(Error::io(path.display().to_string()))?,
    };
    let deadline = Instant::now() + LET_GO_LIMIT;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Where the pieces of a large value are.
struct Pieces {
    version: u64,
    count: u32,
}

impl Pieces {
    fn of(stored: &[u8]) -> Option<Pieces> {
        let (&IN_PIECES, rest) = stored.split_first()? else { return None };
        let (version, rest) = rest.split_first_chunk()?;
        Some(Pieces {
            version: u64::from_le_bytes(*version),
            count: u32::from_le_bytes(rest.try_into().ok()?),
        })
    }

    fn stored(&self) -> Vec<u8> {
        [&[IN_PIECES], &self.version.to_le_bytes()[..], &self.count.to_le_bytes()].concat()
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
    Error::Tables(format!("the value of key {} is not whole", key.escape_ascii()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> SledTable {
        SledTable::open(dir, 1 << 20, true).expect("it opens")
    }

    #[test]
    fn large_values_come_back_whole_and_leave_nothing_behind() {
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
        assert_eq!((table.db.len(), table.pieces.len()), (1, 0), "pieces of replaced values are gone");
        table.write(&[(key.clone(), Some(vec![1; 1 << 20].into())), (key.clone(), None)]).expect("it writes");
        assert_eq!((table.get(&key).expect("it reads"), table.pieces.len()), (None, 0));
        assert!(!dir.path().join("blobs").read_dir().is_ok_and(|mut blobs| blobs.next().is_some()));
    }

    /// Whatever is written, in whatever order: the pages hold what a plain sorted map would, and are neither too small
    /// nor too many.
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

    /// A kill may come between any two writes of a division or a join. The rows are written again then.
    #[test]
    fn pages_that_an_interrupted_write_leaves_hide_no_rows() {
        let rows = |keys: std::ops::Range<u8>, value: Option<u8>| -> Vec<Row> {
            keys.map(|key| (vec![key], value.map(|byte| vec![byte; 1_000].into()))).collect()
        };
        // The last page is divided; the first shrinks and takes the second in.
        for change in [rows(24..34, Some(2)), [rows(0..11, None), rows(13..15, Some(2))].concat()] {
            let dir = tempfile::tempdir().expect("a directory");
            let table = open(dir.path());
            let mut model = BTreeMap::from_iter(rows(0..24, Some(1)));
            table.write(&rows(0..24, Some(1))).expect("it writes");
            let (begin, last_page) = table.db.last().expect("it reads").expect("a page");
            table.write(&change).expect("it writes");
            assert_ne!(table.db.len(), 2, "pages were divided or joined");
            // Takes the last write back.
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

    /// Rows that stay are scattered over what was written with them: without clearing, the file grows with each write.
    #[test]
    fn the_file_stays_in_proportion_to_what_it_holds() {
        const CHANGING: u32 = 2_000;
        const STAYING_A_ROUND: u32 = 100;
        const ROUNDS: u32 = 150;
        const ROW_BYTES: usize = 1_000;
        let dir = tempfile::tempdir().expect("a directory");
        let table = SledTable::open_and_clear(dir.path(), 16 << 20, true, Duration::from_millis(10))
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
            thread::sleep(Duration::from_millis(30));
        }
        let held = u64::from(CHANGING + ROUNDS * STAYING_A_ROUND) * ROW_BYTES as u64;
        let bytes = table.file.metadata().expect("it is there").len();
        assert!(bytes < 4 * held, "{bytes} bytes for {held}");
    }

    #[test]
    fn a_file_that_is_let_go_of_late_is_waited_for() {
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

    /// sled writes down what it knows of its pages whenever it opens, and a kill may come in between.
    #[test]
    fn what_an_interrupted_opening_leaves_does_not_close_the_table() {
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

    /// What is damaged is found out when it is opened or when it is read, and never by a panic.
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

    /// Two pages, the note of their division, and a value in pieces.
    #[test]
    fn pages_and_pieces_of_old_are_read() {
        /// The name of each tree, with its keys and values.
        type Trees = Vec<(Vec<u8>, Vec<(Vec<u8>, Vec<u8>)>)>;
        fn trees(table: &SledTable) -> [&sled::Tree; 3] {
            [&*table.db, &table.pieces, &table.redrawn]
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
        // Pages are only read: another release of LZ4 may compress them otherwise.
        assert!(golden[1..] == written[1..], "pieces or the note are not written as they were");
        for (tree, (_, pairs)) in trees(&old).into_iter().zip(golden) {
            for (key, value) in pairs {
                tree.insert(key, value).expect("it writes");
            }
        }
        old.remove_strays().expect("the note is read");
        let expected: Vec<(Vec<u8>, Bytes)> = (0..20).map(|key| (vec![key], value(key))).collect();
        assert!(old.range(&[], &[255], usize::MAX, false).expect("it reads") == expected);
    }
}
