//! The file system interface, kept small enough to simulate.
//!
//! Everything that this crate writes itself goes through a [`Disk`]: the log, SSTables and
//! snapshots. A test can therefore cut the power between any two operations, drop the unsynced
//! writes and inspect the result (`sim`). The trait promises only what POSIX does: a write is
//! durable after `sync_data` on its file, and a name after `sync_dir` on its directory.
//!
//! Names are relative to the root of the disk and at most one directory deep, written `dir/file`.

use std::{
    any::Any,
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
};

mod data;
pub(crate) mod encrypted;
pub mod private;
#[cfg(any(test, feature = "testing"))]
pub mod sim;
pub(crate) mod watched;

pub use data::{DataDisk, Space, at};

/// The directory of the SSTables and of the damage record.
pub(crate) const SSTABLE_DIR: &str = "sstables";

/// Background writers sync after this many bytes, so that a log sync on the same disk never queues
/// after more.
pub(crate) const SYNC_EVERY_BYTES: u64 = 1 << 20;

/// An exclusive lock on the data directory, released on drop.
pub type Lock = Box<dyn Any + Send + Sync>;

/// A directory tree.
pub trait Disk: Send + Sync + 'static {
    /// The location of the disk, for messages.
    fn describe(&self) -> String;
    /// Creates a directory durably, unless it exists.
    fn create_dir(&self, dir: &str) -> io::Result<()>;
    /// Opens a file for reading and writing, creating it if necessary.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// The names of the files in a directory, sorted.
    fn list(&self, dir: &str) -> io::Result<Vec<String>>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Renames a file within its directory, replacing any file of that name.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Makes creations, renames and removals in a directory durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Free space in bytes, or `u64::MAX` if it is unknown.
    fn free_bytes(&self) -> u64 {
        u64::MAX
    }

    /// Locks the whole disk against other processes. Fails with `WouldBlock` if another process
    /// holds the lock.
    fn lock(&self, name: &str) -> io::Result<Lock>;
}

/// An open file.
pub trait DiskFile: Send + Sync + 'static {
    /// Writes all of `bytes`, extending the file if necessary.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reads until the buffer is full or the file ends, and returns the number of bytes read.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize>;
    /// Fills the whole buffer from the page cache without blocking. Returns whether that was
    /// possible.
    fn read_cached(&self, _offset: u64, _buffer: &mut [u8]) -> bool {
        false
    }

    /// The length of the file.
    fn bytes(&self) -> io::Result<u64>;
    /// Truncates or extends the file.
    fn set_bytes(&self, bytes: u64) -> io::Result<()>;
    /// Makes all earlier writes and the file's length durable.
    fn sync_data(&self) -> io::Result<()>;
    /// Asks the system to drop a range from its page cache, so that the next read comes from the
    /// device.
    fn evict(&self, _offset: u64, _bytes: u64) {}

    /// Extends the file to `to` bytes by writing zeros. Its blocks are then allocated, so
    /// overwriting them cannot run out of space, and syncing them writes no metadata.
    fn preallocate(&self, from: u64, to: u64) -> io::Result<()> {
        const PIECE_BYTES: usize = 1 << 20;
        let zeros = vec![0; PIECE_BYTES.min((to.saturating_sub(from)) as usize)];

        let mut at = from;
        while at < to {
            let piece = zeros.len().min((to - at) as usize);
            self.write_at(at, &zeros[..piece])?;
            at += piece as u64;
        }
        Ok(())
    }

    /// Allocates the blocks of the file's first `bytes`, extending it if necessary. Faster than
    /// [`preallocate`](Self::preallocate), for a file whose content does not matter.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.preallocate(self.bytes()?, bytes)
    }
}

/// Whether the disk or the quota is full, so that the write can succeed once space is freed.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// A directory of the operating system's file system. All that is created in it is [private].
#[derive(Debug)]
pub struct OsDisk {
    root: PathBuf,
}

impl OsDisk {
    /// Opens the directory `root`, creating it durably if necessary.
    pub fn open(root: &Path) -> io::Result<OsDisk> {
        private::create_dir_all(root)?;
        if let Some(parent) = root.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem};
            match File::open(parent).and_then(|parent| parent.sync_all()) {
                // The parent of a mount point may be unreadable, or in an image that has no sync.
                Err(error)
                    if matches!(
                        error.kind(),
                        InvalidInput | PermissionDenied | ReadOnlyFilesystem
                    ) => {}
                synced => synced?,
            }
        }
        Ok(OsDisk { root: root.to_owned() })
    }
}

impl Disk for OsDisk {
    fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(&self.root).map_or(0, |it| it.f_bavail.saturating_mul(it.f_frsize))
    }

    fn describe(&self) -> String {
        self.root.display().to_string()
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        let path = self.root.join(dir);
        private::create_dir_all(&path)?;
        // Neither sled's files nor those of earlier builds are private themselves.
        private::restrict_dir(&path)?;
        File::open(&self.root)?.sync_all()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.root.join(name);
        let file =
            private::options().read(true).write(true).create(true).truncate(false).open(path)?;
        Ok(Arc::new(OsFile(file)))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.root.join(dir))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.extend(entry.file_name().into_string().ok());
            }
        }
        names.sort();
        Ok(names)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.root.join(from), self.root.join(to))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        File::open(self.root.join(dir))?.sync_all()
    }

    fn lock(&self, name: &str) -> io::Result<Lock> {
        let path = self.root.join(name);
        let file = private::options().write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(OsLock(file))),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

struct OsLock(File);

impl Drop for OsLock {
    /// Closing the file is not enough: a child process that is being spawned shares it until it
    /// calls `exec`.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

struct OsFile(File);

impl DiskFile for OsFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.0.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn read_cached(&self, offset: u64, buffer: &mut [u8]) -> bool {
        crate::platform::read_cached(&self.0, offset, buffer)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        match crate::platform::allocate(&self.0, bytes) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.preallocate(self.bytes()?, bytes)
            }
            allocated => allocated,
        }
    }

    fn evict(&self, offset: u64, bytes: u64) {
        if let Some(bytes) = std::num::NonZeroU64::new(bytes) {
            crate::platform::evict(&self.0, offset, Some(bytes));
        }
    }
}
