//! Generations as sled 0.34.7 databases with default settings, one directory each. `sled::open`
//! reads them.
//!
//! A database is written once, synced, and then only read. That avoids most weaknesses of sled: its
//! file never shrinks, it overwrites old pages before the new ones are durable, and it rescans
//! everything that was written since it was last opened. This module works around the rest:
//!
//! - It rewrites a leaf of its tree, with all values, when the leaf splits. That triples the bytes
//!   written. So each key is inserted with an empty value first, and gets its block once its leaf
//!   has split. Some more keys, whose values stay empty, make the last leaf split too.
//! - Each open rewrites the unused end of the last segment of its file, and erases that segment if
//!   it cannot read it. So the last segment is filled with padding.
//! - Its `flush` does not sync, so we sync its files ourselves.
//! - Its cache keeps 256 leaves whatever its capacity, and evicts only after 64 accesses to each of
//!   them. So we estimate the memory of the open databases, and close the least recently used.
//!   Reopening one takes about 5 ms.
//! - It panics on some damaged files, and creates a database where one is missing.
//! - Its threads may hold the file lock briefly after it is dropped.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fs::{self, File, TryLockError},
    io,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::{DIR, Databases, NewDatabase};
use crate::{
    Corruption, DamagedFile, Error,
    disk::{
        self, Disk as _, OsDisk, private,
        watched::{Waits, blocking},
    },
};

/// The name of sled's data file.
const DB_FILE: &str = "db";
/// The name prefixes of its settings and of its page table.
const DERIVED_FILES: [&str; 2] = ["conf", "snap."];
/// A leaf splits when it has 17 keys, so a key is in its final leaf once this many follow it.
const KEYS_AHEAD: usize = 17;
/// sled's default segment size.
const SEGMENT_BYTES: u64 = 512 << 10;
/// The trees for padding: one fills up the last segment that holds blocks, the other fills the next
/// segment.
const PADDING_TREES: [&str; 2] = ["padding-1", "padding-2"];
/// sled stores a value above a quarter of a segment in a file of its own.
const PADDING_BYTES_MAX: u64 = 120 << 10;
/// A segment with less than twice this space left counts as full.
const SLACK_BYTES: u64 = 2 << 10;
/// The estimated memory of an open database, and of each leaf that was read.
const DATABASE_BYTES: u64 = 1 << 20;
const LEAF_BYTES: u64 = 128 << 10;
/// Each open database takes a file descriptor. A node with the usual limit of 1,024 reserves 256
/// for its store. Each read in flight may hold one more database.
const OPEN_DATABASES_MAX: usize = 128;
/// A call of sled also computes, and waits for sled's own threads. On a busy cpu that can take
/// seconds.
const CALL_GRACE: Duration = Duration::from_secs(25);
/// Writing fails with less free space, because sled's errors on a full disk come from its
/// background threads.
const FREE_BYTES_MIN: u64 = 4 << 20;
/// Maximum wait for a dropped database of this process to release its file lock.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The directory of all generations.
#[derive(Clone)]
pub(crate) struct SledDatabases {
    shared: Arc<Shared>,
}

struct Shared {
    dir: PathBuf,
    label: Arc<str>,
    waits: Waits,
    open: Mutex<OpenDatabases>,
}

/// A database that is opened on demand. It is opened and closed under the write lock, so only once
/// and while no reader uses it.
type DatabaseCell = Arc<RwLock<Option<sled::Db>>>;

#[derive(Default)]
struct OpenDatabases {
    cells: BTreeMap<String, DatabaseCell>,
    usage: BTreeMap<String, Usage>,
    /// The estimated memory of all of them, and its limit.
    bytes: u64,
    bytes_max: u64,
    reads: u64,
    opens: u64,
    is_closed: bool,
}

/// The reads of a database since it was opened.
#[derive(Default)]
struct Usage {
    last_read: u64,
    /// The keys that were read, divided by [`LEAF_BYTES`].
    leaves: BTreeSet<u64>,
}

impl OpenDatabases {
    fn cell(&mut self, name: &str) -> DatabaseCell {
        self.cells.entry(name.to_owned()).or_default().clone()
    }

    /// Accounts for a finished read. Returns the databases to close.
    fn record_read(&mut self, name: &str, key: u64) -> Vec<DatabaseCell> {
        let usage = self.usage.entry(name.to_owned()).or_insert_with(|| {
            self.bytes += DATABASE_BYTES;
            self.opens += 1;
            Usage::default()
        });

        self.reads += 1;
        usage.last_read = self.reads;
        self.bytes += LEAF_BYTES * u64::from(usage.leaves.insert(key / LEAF_BYTES));
        self.excess()
    }

    fn excess(&mut self) -> Vec<DatabaseCell> {
        let mut evicted = Vec::new();
        while (self.bytes > self.bytes_max || self.usage.len() > OPEN_DATABASES_MAX)
            && let Some((oldest, _)) = self.usage.iter().min_by_key(|(_, usage)| usage.last_read)
        {
            evicted.extend(self.evict(&oldest.clone()));
        }
        evicted
    }

    fn evict(&mut self, name: &str) -> Option<DatabaseCell> {
        let usage = self.usage.remove(name)?;
        self.bytes -= DATABASE_BYTES + LEAF_BYTES * usage.leaves.len() as u64;
        self.cells.get(name).cloned()
    }
}

impl SledDatabases {
    /// Creates the directory in the data directory `root` if necessary. The open databases take
    /// about `cache_bytes` of memory.
    pub(crate) fn open(
        root: &Path,
        cache_bytes: u64,
        waits: Waits,
    ) -> Result<SledDatabases, Error> {
        OsDisk::at(root).create_dir(DIR).map_err(Error::io(DIR))?;
        let open = OpenDatabases { bytes_max: cache_bytes, ..OpenDatabases::default() };
        let shared =
            Shared { dir: root.join(DIR), label: DIR.into(), waits, open: Mutex::new(open) };
        Ok(SledDatabases { shared: Arc::new(shared) })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.shared.dir.join(name)
    }

    /// Runs an operation on a database. It may block, is watched for a hung disk, and may panic.
    fn run<T>(&self, name: &str, work: impl FnOnce() -> sled::Result<T>) -> Result<T, Error> {
        let _guard =
            self.shared.waits.track_after(CALL_GRACE, "a call of sled", &self.shared.label);
        let damaged = |what| Error::Tables(DamagedFile { path: format!("{DIR}/{name}"), what });
        match blocking(|| catch_unwind(AssertUnwindSafe(work))) {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(sled::Error::Io(error))) if !is_damage(&error) => {
                Err(Error::io(format!("{DIR}/{name}"))(error))
            }
            Ok(Err(error)) => Err(damaged(Corruption::Sled(Box::new(error)))),
            Err(_) => Err(damaged(Corruption::SledPanicked)),
        }
    }

    fn sync(&self, path: &Path) -> io::Result<()> {
        let _guard = self.shared.waits.track("a sync", &self.shared.label);
        File::open(path)?.sync_all()
    }

    /// Syncs a directory and everything in it.
    fn sync_all(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            for entry in fs::read_dir(path)? {
                self.sync_all(&entry?.path())?;
            }
        }
        self.sync(path)
    }

    /// Creates the directory of all generations again if someone has deleted it.
    fn ensure_dir(&self) -> io::Result<()> {
        let dir = &self.shared.dir;
        if !dir.exists() {
            private::create_dir(dir)
                .or_else(|error| if dir.exists() { Ok(()) } else { Err(error) })?;
            self.sync(dir.parent().expect("it lies in the data directory"))?;
        }
        Ok(())
    }

    fn close_database(&self, name: &str) {
        let cell = self.shared.open.lock().evict(name);
        if let Some(cell) = cell {
            close(cell);
        }
    }
}

/// Whether an I/O error means that a file is missing or truncated.
fn is_damage(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData
    )
}

fn open(dir: &Path) -> sled::Result<sled::Db> {
    // No background thread is needed: nothing is overwritten, so there are no stale segments to
    // reclaim.
    sled::Config::new().path(dir).flush_every_ms(None).open()
}

fn reopen(dir: &Path) -> sled::Result<sled::Db> {
    let file = File::open(dir.join(DB_FILE))?;
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
    file.unlock()?;

    open(dir)
}

fn close(cell: DatabaseCell) {
    // sled panics if its last sync fails. Nothing was written, so nothing is lost.
    let close = || *cell.write() = None;
    let _ = blocking(|| catch_unwind(AssertUnwindSafe(close)));
}

fn first_after(db: &sled::Db, key: u64) -> sled::Result<Option<(u64, Bytes)>> {
    let mut later = db.range((Bound::Excluded(key.to_be_bytes()), Bound::Unbounded));
    let Some((key, block)) = later.next().transpose()?.filter(|(_, block)| !block.is_empty())
    else {
        return Ok(None);
    };
    let key = key.as_ref().try_into().map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
    Ok(Some((u64::from_be_bytes(key), Bytes::from_owner(block))))
}

/// Fills the segment in which the next write of a database lands.
fn pad(tree: &sled::Tree, dir: &Path) -> sled::Result<()> {
    for key in 0..=u8::MAX {
        tree.flush()?;
        let left = SEGMENT_BYTES - fs::metadata(dir.join(DB_FILE))?.len() % SEGMENT_BYTES;
        let is_full = left < 2 * SLACK_BYTES;
        if is_full && key > 0 {
            break;
        }

        let bytes =
            if is_full { PADDING_BYTES_MAX } else { (left - SLACK_BYTES).min(PADDING_BYTES_MAX) };
        tree.insert([key], vec![0; bytes as usize])?;
    }
    Ok(())
}

impl Databases for SledDatabases {
    fn list(&self) -> Result<Vec<String>, Error> {
        let name =
            |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        self.run("", || {
            self.ensure_dir()?;
            fs::read_dir(&self.shared.dir)?.map(name).collect()
        })
    }

    fn create(&self, name: &str) -> Result<Box<dyn NewDatabase>, Error> {
        let (db, padding) = self.run(name, || {
            self.ensure_dir()?;
            check_space(&self.shared.dir)?;
            let db = open(&self.path(name))?;
            let padding =
                PADDING_TREES.iter().map(|name| db.open_tree(name)).collect::<sled::Result<_>>()?;
            Ok((db, padding))
        })?;

        Ok(Box::new(NewSled {
            databases: self.clone(),
            name: name.to_owned(),
            db,
            padding,
            waiting: VecDeque::new(),
        }))
    }

    fn block_after(&self, name: &str, key: u64) -> Result<Option<(u64, Bytes)>, Error> {
        let cell = self.shared.open.lock().cell(name);
        let found = self.run(name, || {
            if let Some(db) = &*cell.read() {
                return first_after(db, key);
            }
            match &mut *cell.write() {
                Some(db) => first_after(db, key),
                closed => first_after(closed.insert(reopen(&self.path(name))?), key),
            }
        });

        let evicted = self.shared.open.lock().record_read(name, key);
        for cell in evicted {
            close(cell);
        }
        if found.is_err() {
            // sled may remember an error, and repeat it for every later read.
            self.close_database(name);
        }
        found
    }

    fn opens(&self) -> u64 {
        self.shared.open.lock().opens
    }

    fn bytes(&self, name: &str) -> Result<u64, Error> {
        Ok(disk::DataDisk::dir_bytes(&OsDisk::at(&self.shared.dir), name))
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        if self.shared.open.lock().is_closed {
            return Ok(());
        }

        self.run(name, || {
            self.close_database(name);
            self.shared.open.lock().cells.remove(name);
            match fs::remove_dir_all(self.path(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => Ok(removed?),
            }
        })
    }

    fn evict(&self, name: &str) {
        self.close_database(name);
        if let Ok(file) = File::open(self.path(name).join(DB_FILE)) {
            crate::platform::evict(&file, 0, None);
        }
    }

    /// Without its page table, sled rescans its file and truncates it at the first bad byte. That
    /// loses less than a database that does not open, and more than one that does.
    fn make_openable(&self, name: &str) -> bool {
        self.close_database(name);
        let dir = self.path(name);
        // No reader may open the database meanwhile.
        let cell = self.shared.open.lock().cell(name);
        let is_damaged = || {
            let reopened = self.run(name, || match &*cell.write() {
                Some(_) => Ok(()),
                None => reopen(&dir).map(drop),
            });
            reopened.is_err_and(|error| error.is_damage())
        };

        for prefix in DERIVED_FILES {
            if !is_damaged() {
                return true;
            }
            for file in fs::read_dir(&dir).into_iter().flatten().flatten() {
                if file.file_name().to_string_lossy().starts_with(prefix) {
                    // If this fails, the database stays unreadable.
                    let _ = fs::remove_file(file.path());
                }
            }
        }
        !is_damaged()
    }

    fn close(&self) {
        let mut open = self.shared.open.lock();
        open.bytes_max = 0;
        open.is_closed = true;
        let all = open.excess();
        drop(open);

        for cell in all {
            close(cell);
        }
    }
}

fn check_space(dir: &Path) -> io::Result<()> {
    if OsDisk::at(dir).free_bytes() < FREE_BYTES_MIN {
        Err(io::ErrorKind::StorageFull.into())
    } else {
        Ok(())
    }
}

struct NewSled {
    databases: SledDatabases,
    name: String,
    db: sled::Db,
    padding: Vec<sled::Tree>,
    /// The blocks whose keys still have empty values.
    waiting: VecDeque<(u64, Vec<u8>)>,
}

impl NewDatabase for NewSled {
    fn put(&mut self, key: u64, block: Vec<u8>) -> Result<(), Error> {
        assert!(
            self.waiting.back().is_none_or(|(last, _)| *last < key),
            "the keys of a database ascend"
        );

        self.databases.run(&self.name, || {
            check_space(&self.databases.shared.dir)?;
            self.db.insert(key.to_be_bytes(), &[])?;
            self.waiting.push_back((key, block));
            if self.waiting.len() > KEYS_AHEAD
                && let Some((key, block)) = self.waiting.pop_front()
            {
                self.db.insert(key.to_be_bytes(), block)?;
            }
            Ok(())
        })
    }

    fn commit(self: Box<Self>, name: &str) -> Result<(), Error> {
        let NewSled { databases, name: temporary, db, padding, waiting } = *self;
        let dir = databases.path(&temporary);

        databases.run(&temporary, || {
            let last = waiting.back().map(|(key, _)| *key);
            // These keys make the last leaf split before it gets its blocks.
            for key in u64::MAX - KEYS_AHEAD as u64..=u64::MAX {
                db.insert(key.to_be_bytes(), &[])?;
            }
            for (key, block) in waiting {
                db.insert(key.to_be_bytes(), block)?;
            }
            for tree in padding {
                pad(&tree, &dir)?;
            }
            drop(db);

            // The first recovery reads the whole file and stores its page table. Later ones need no
            // free space.
            let found = first_after(&reopen(&dir)?, last.unwrap_or_default().saturating_sub(1))?;
            if found.map(|(key, _)| key) != last {
                return Err(io::Error::other("sled has lost the end of a new database").into());
            }

            databases.sync_all(&dir)?;
            fs::rename(&dir, databases.path(name))?;
            Ok(databases.sync(&databases.shared.dir)?)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_BYTES: u64 = 16 << 10;

    fn block(key: u64) -> Vec<u8> {
        key.to_be_bytes().repeat(BLOCK_BYTES as usize / 8)
    }

    fn keys(blocks: u64) -> impl Iterator<Item = u64> {
        (1..=blocks).map(|number| number * BLOCK_BYTES)
    }

    fn write(databases: &SledDatabases, name: &str, blocks: u64) {
        let mut new = databases.create("new").unwrap();
        keys(blocks).for_each(|key| new.put(key, block(key)).unwrap());
        new.commit(name).unwrap();
    }

    /// sled only appends here, so the size of its files is what it has written.
    #[test]
    fn each_block_is_written_once_and_plain_sled_reads_it() {
        let root = tempfile::tempdir().unwrap();
        let databases = SledDatabases::open(root.path(), 1 << 20, Waits::default()).unwrap();
        write(&databases, "one", 600);
        let bytes = databases.bytes("one").unwrap();
        assert!((600 * BLOCK_BYTES..700 * BLOCK_BYTES).contains(&bytes), "{bytes} bytes");
        drop(reopen(&databases.path("one")).unwrap());
        fs::rename(databases.path("one"), databases.path("other")).unwrap();
        let plain = std::iter::repeat_with(|| sled::open(databases.path("other")))
            .find(|opened| !matches!(opened, Err(sled::Error::Io(_))));
        let found = plain.unwrap().unwrap().iter().values().map(|block| block.unwrap().to_vec());
        assert!(found.filter(|block| !block.is_empty()).eq(keys(600).map(block)));
    }

    /// sled erases its last segment after an error while reading it.
    #[test]
    fn the_last_segment_is_full_and_holds_no_block() {
        let root = tempfile::tempdir().unwrap();
        let databases = SledDatabases::open(root.path(), 64 << 20, Waits::default()).unwrap();
        for blocks in [1, 15, 30, 31, 32, 47] {
            let name = blocks.to_string();
            write(&databases, &name, blocks);
            let path = databases.path(&name).join(DB_FILE);
            let mut content = fs::read(&path).unwrap();
            // The unused end is filled with zeros, and so is the padding.
            let last = (content.len() - 1) / SEGMENT_BYTES as usize * SEGMENT_BYTES as usize;
            let used = content[last..].iter().rposition(|byte| *byte != 0).unwrap() as u64;
            assert!(
                used > SEGMENT_BYTES - PADDING_BYTES_MAX - 2 * SLACK_BYTES,
                "{blocks} blocks: {used} bytes"
            );
            content[last..].fill(0);
            fs::write(&path, content).unwrap();
            for key in keys(blocks) {
                assert_eq!(
                    databases.block_after(&name, key - 1).unwrap(),
                    Some((key, block(key).into()))
                );
            }
        }
    }

    #[test]
    fn concurrent_readers_keep_the_open_databases_within_the_limit() {
        const LIMIT: u64 = 2 * DATABASE_BYTES + 4 * LEAF_BYTES;
        let root = tempfile::tempdir().unwrap();
        let databases = SledDatabases::open(root.path(), LIMIT, Waits::default()).unwrap();
        let names = ["a", "b", "c"];
        names.iter().for_each(|name| write(&databases, name, 48));
        thread::scope(|scope| {
            for name in names.iter().chain(&names) {
                scope.spawn(|| {
                    for key in keys(48).step_by(4) {
                        assert_eq!(
                            databases.block_after(name, key - 1).unwrap(),
                            Some((key, block(key).into()))
                        );
                        assert!(databases.shared.open.lock().bytes <= LIMIT);
                    }
                });
            }
        });
        assert_eq!(databases.block_after("a", 48 * BLOCK_BYTES).unwrap(), None);
        databases.close();
        assert!(databases.shared.open.lock().cells.values().all(|cell| cell.read().is_none()));
    }

    #[test]
    fn a_large_cache_does_not_use_up_the_file_descriptors() {
        let mut open = OpenDatabases { bytes_max: u64::MAX, ..OpenDatabases::default() };
        let closed = (0..1_000).flat_map(|number| {
            open.cell(&number.to_string());
            open.record_read(&number.to_string(), 0)
        });
        assert_eq!(closed.count(), 1_000 - OPEN_DATABASES_MAX);
    }

    /// A read may also find fewer blocks, which the value log notices.
    #[test]
    fn damaged_or_missing_files_yield_no_wrong_block_and_no_panic() {
        let root = tempfile::tempdir().unwrap();
        let databases = SledDatabases::open(root.path(), 1 << 20, Waits::default()).unwrap();
        for damaged in ["conf", "db", "snap", "all"] {
            write(&databases, damaged, 48);
            for file in databases.path(damaged).read_dir().unwrap().flatten() {
                if file.file_name().to_string_lossy().starts_with(damaged) {
                    let mut content = fs::read(file.path()).unwrap();
                    content.iter_mut().step_by(97).for_each(|byte| *byte ^= 0x5a);
                    fs::write(file.path(), content).unwrap();
                }
            }
            if damaged == "all" {
                fs::remove_dir_all(databases.path(damaged)).unwrap();
            }
            let read = databases.block_after(damaged, 0);
            assert!(
                read.as_ref().map_or_else(Error::is_damage, Option::is_none),
                "{damaged}: {read:?}"
            );
            databases.make_openable(damaged);
            let has = |key| {
                databases.block_after(damaged, key - 1).ok() == Some(Some((key, block(key).into())))
            };
            assert_eq!(
                keys(48).all(has),
                ["conf", "snap"].contains(&damaged),
                "{damaged}, after a repair"
            );
        }
        assert!(!databases.path("all").exists());
    }
}
