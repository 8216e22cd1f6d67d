//! How long the disk keeps somebody waiting.
//!
//! A network volume that stalls fails nothing: a write or a sync simply does not return, for seconds or for ever,
//! and whoever waits for it can't say so. So each operation on the files and on the durable table is noted while it
//! is under way, and anybody may ask since when the oldest of them has been.
//!
//! Async tasks read rows and entries where they need them. Every such read passes through here. One that may wait for
//! the disk first hands the other tasks of its worker thread to another thread. So no heartbeat or vote waits
//! for it.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::{Disk, DiskFile, Lock};
use crate::{
    Error,
    table::{OrderedTable, Row},
};

/// An operation that has not returned yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Such as `a sync in the dir log`.
    pub what: String,
    pub duration: Duration,
}

/// The operations of a store that are under way. A cheap handle, which keeps nothing open.
#[derive(Clone, Debug, Default)]
pub struct Waits {
    operations: Arc<Mutex<Operations>>,
}

#[derive(Debug, Default)]
struct Operations {
    begun: u64,
    /// In the order in which they began: which, in which directory, since when.
    under_way: BTreeMap<u64, (Kind, Arc<str>, Instant)>,
}

type Kind = &'static str;

/// Notes an operation until it is dropped.
struct Noted<'a> {
    waits: &'a Waits,
    number: u64,
}

impl Drop for Noted<'_> {
    fn drop(&mut self) {
        self.waits.lock().under_way.remove(&self.number);
    }
}

impl Waits {
    /// The operation that has been under way for longest.
    pub fn longest(&self) -> Option<Wait> {
        let operations = self.lock();
        let (kind, dir, since) = operations.under_way.first_key_value()?.1;
        Some(Wait { what: format!("{kind} in the directory {dir}"), duration: since.elapsed() })
    }

    fn lock(&self) -> MutexGuard<'_, Operations> {
        self.operations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, kind: Kind, dir: &Arc<str>) -> Noted<'_> {
        let since = Instant::now();
        let mut operations = self.lock();
        operations.begun += 1;
        let number = operations.begun;
        operations.under_way.insert(number, (kind, dir.clone(), since));
        Noted { waits: self, number }
    }
}

/// Runs work that may block or take long, without holding up the other tasks of a multi-threaded runtime.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Files get other names while they are open, and stay where they are.
fn dir(name: &str) -> Arc<str> {
    name.split('/').next().unwrap_or_default().into()
}

/// A disk whose operations are noted.
pub(crate) struct WatchedDisk {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) waits: Waits,
}

impl WatchedDisk {
    fn note(&self, kind: Kind, name: &str) -> Noted<'_> {
        self.waits.note(kind, &dir(name))
    }
}

impl Disk for WatchedDisk {
    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        let _noted = self.note("a creation", dir);
        self.disk.create_dir(dir)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let _noted = self.note("an opening", name);
        let file = self.disk.open(name)?;
        Ok(Arc::new(WatchedFile { file, dir: dir(name), waits: self.waits.clone() }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let _noted = self.note("a listing", dir);
        self.disk.list(dir)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let _noted = self.note("a removal", name);
        self.disk.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let _noted = self.note("a renaming", from);
        self.disk.rename(from, to)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let _noted = self.note("a sync", dir);
        self.disk.sync_dir(dir)
    }

    fn lock(&self, name: &str) -> io::Result<Lock> {
        self.disk.lock(name)
    }
}

struct WatchedFile {
    file: Arc<dyn DiskFile>,
    dir: Arc<str>,
    waits: Waits,
}

/// A preallocation is left to the trait, as the writes that it consists of: it may take long and go on all the time.
impl DiskFile for WatchedFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let _noted = self.waits.note("a write", &self.dir);
        self.file.write_at(offset, bytes)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let _noted = self.waits.note("a read", &self.dir);
        // A hand-over costs more than a read from the page cache.
        if self.file.read_cached(offset, buffer) {
            return Ok(buffer.len());
        }
        blocking(|| self.file.read_at(offset, buffer))
    }

    fn evict(&self, offset: u64, bytes: u64) {
        self.file.evict(offset, bytes);
    }

    fn bytes(&self) -> io::Result<u64> {
        self.file.bytes()
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        let _noted = self.waits.note("a write", &self.dir);
        self.file.set_bytes(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _noted = self.waits.note("a sync", &self.dir);
        self.file.sync_data()
    }
}

/// A durable table whose operations are noted.
pub(crate) struct WatchedTable {
    table: Arc<dyn OrderedTable>,
    dir: Arc<str>,
    waits: Waits,
}

impl WatchedTable {
    pub(crate) fn new(table: Arc<dyn OrderedTable>, waits: Waits) -> WatchedTable {
        WatchedTable { table, dir: "tables".into(), waits }
    }
}

impl OrderedTable for WatchedTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let _noted = self.waits.note("a read", &self.dir);
        blocking(|| self.table.get(key))
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        most: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error> {
        let _noted = self.waits.note("a read", &self.dir);
        blocking(|| self.table.range(from, to, most, backward))
    }

    fn write(&self, rows: &[Row]) -> Result<(), Error> {
        let _noted = self.waits.note("a write", &self.dir);
        self.table.write(rows)
    }

    fn flush(&self) -> Result<(), Error> {
        let _noted = self.waits.note("a sync", &self.dir);
        self.table.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A file whose reads return when they are told to.
    struct Slow(Mutex<mpsc::Receiver<()>>);

    impl DiskFile for Slow {
        fn read_at(&self, _: u64, _: &mut [u8]) -> io::Result<usize> {
            let told = self.0.lock().expect("a lock").recv_timeout(Duration::from_secs(30));
            told.map(|()| 0).map_err(io::Error::other)
        }

        fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
            Ok(())
        }

        fn bytes(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn set_bytes(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_read_blocks() {
        let (tell, told) = mpsc::channel();
        let file = WatchedFile { file: Arc::new(Slow(told.into())), dir: "".into(), waits: Waits::default() };
        let reading = tokio::spawn(async move {
            tokio::spawn(async move { tell.send(()) });
            file.read_at(0, &mut [])
        });
        reading.await.expect("no panic").expect("the other task has run");
    }
}
