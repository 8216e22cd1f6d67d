//! Detection of a hung disk.
//!
//! A stalled network volume returns no errors: a write or sync simply blocks, for seconds or
//! forever, and the blocked thread cannot report it. These wrappers therefore track every in-flight
//! operation on the files, the value log tracks those on sled, and [`Waits`] reports the oldest
//! one.
//!
//! Async tasks read rows and log entries inline, and all those reads pass through here. A read that
//! may block runs under `block_in_place`, which moves the worker's other tasks to another thread,
//! so that it delays no heartbeat or vote.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use super::{Disk, DiskFile, Lock};

/// An in-flight disk operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// A description, such as `a sync in the directory log`.
    pub what: String,
    pub duration: Duration,
}

/// The in-flight disk operations of a store. Cheap to clone, and keeps no file open.
#[derive(Clone, Debug, Default)]
pub struct Waits {
    operations: Arc<Mutex<Operations>>,
}

#[derive(Debug, Default)]
struct Operations {
    begun: u64,
    /// The kind and directory of each operation, and the time from which it counts as waiting.
    in_flight: BTreeMap<u64, (Kind, Arc<str>, Instant)>,
}

type Kind = &'static str;

/// Tracks an operation until it is dropped.
pub(crate) struct InFlightGuard<'a> {
    waits: &'a Waits,
    number: u64,
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.waits.operations.lock().in_flight.remove(&self.number);
    }
}

impl Waits {
    /// The oldest in-flight operation.
    pub fn longest(&self) -> Option<Wait> {
        let operations = self.operations.lock();
        let (kind, dir, since) = operations.in_flight.values().min_by_key(|(_, _, since)| since)?;
        Some(Wait { what: format!("{kind} in the directory {dir}"), duration: since.elapsed() })
    }

    pub(crate) fn track(&self, kind: Kind, dir: &Arc<str>) -> InFlightGuard<'_> {
        self.track_after(Duration::ZERO, kind, dir)
    }

    /// Tracks an operation that also computes, and so counts as waiting only after a grace period.
    pub(crate) fn track_after(
        &self,
        grace: Duration,
        kind: Kind,
        dir: &Arc<str>,
    ) -> InFlightGuard<'_> {
        let since = Instant::now() + grace;
        let mut operations = self.operations.lock();
        operations.begun += 1;
        let number = operations.begun;
        operations.in_flight.insert(number, (kind, dir.clone(), since));
        InFlightGuard { waits: self, number }
    }
}

/// Runs work that may block or take long, without holding up the other tasks of a multi-threaded
/// runtime.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// The directory of a file. Unlike the name, it does not change while the file is open.
fn dir(name: &str) -> Arc<str> {
    name.split('/').next().unwrap_or_default().into()
}

/// A disk whose operations are tracked.
pub(crate) struct WatchedDisk {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) waits: Waits,
}

impl WatchedDisk {
    fn track(&self, kind: Kind, name: &str) -> InFlightGuard<'_> {
        self.waits.track(kind, &dir(name))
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
        let _guard = self.track("a creation", dir);
        self.disk.create_dir(dir)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let _guard = self.track("an open", name);
        let file = self.disk.open(name)?;
        Ok(Arc::new(WatchedFile { file, dir: dir(name), waits: self.waits.clone() }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let _guard = self.track("a listing", dir);
        self.disk.list(dir)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let _guard = self.track("a removal", name);
        self.disk.remove(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let _guard = self.track("a rename", from);
        self.disk.rename(from, to)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let _guard = self.track("a sync", dir);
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

/// `preallocate` keeps its default implementation, so each of its writes is tracked separately: as
/// a whole it may take long while making progress.
impl DiskFile for WatchedFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let _guard = self.waits.track("a write", &self.dir);
        self.file.write_at(offset, bytes)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let _guard = self.waits.track("a read", &self.dir);
        // `block_in_place` costs more than a read from the page cache.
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
        let _guard = self.waits.track("a write", &self.dir);
        self.file.set_bytes(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        let _guard = self.waits.track("a sync", &self.dir);
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// A file whose reads block until they receive a message.
    struct Slow(Mutex<mpsc::Receiver<()>>);

    impl DiskFile for Slow {
        fn read_at(&self, _: u64, _: &mut [u8]) -> io::Result<usize> {
            let released = self.0.lock().recv_timeout(Duration::from_secs(30));
            released.map(|()| 0).map_err(io::Error::other)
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
        let (sender, receiver) = mpsc::channel();
        let file = WatchedFile {
            file: Arc::new(Slow(receiver.into())),
            dir: "".into(),
            waits: Waits::default(),
        };
        let reading = tokio::spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            file.read_at(0, &mut [])
        });
        reading.await.expect("no panic").expect("the other task has run");
    }
}
