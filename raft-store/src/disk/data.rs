//! Operations on a node's data directory as a whole, which the store itself does not need.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::Arc,
};

use super::{Disk, OsDisk, private};

/// The data directory at a path, which need not exist.
pub fn at(path: &Path) -> Arc<dyn DataDisk> {
    #[cfg(any(test, feature = "testing"))]
    if let Some(disk) = super::sim::mounted_root(path) {
        return Arc::new(disk);
    }
    Arc::new(OsDisk::at(path))
}

/// The space of a file system, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    pub free: u64,
    /// Excludes blocks that are reserved for the superuser.
    pub all: u64,
}

/// A [`Disk`] whose root is a data directory.
pub trait DataDisk: Disk {
    /// Creates the root durably, so that only its owner can access it. An existing one is
    /// restricted only if it is empty, since others may need its other files. The node's own
    /// files are private in any case.
    fn create_private(&self) -> io::Result<()>;
    /// The space of the file system. Blocks on a hung disk.
    fn space(&self) -> io::Result<Space>;
    /// Whether a file or directory exists.
    fn exists(&self, name: &str) -> bool;
    /// Reads a whole file. Unlike [`Disk::open`], fails with `NotFound` if it is missing.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Total size in bytes of the readable files in a directory and below it.
    fn dir_bytes(&self, dir: &str) -> u64;
    /// Moves a directory with its contents, atomically and durably.
    fn move_dir(&self, from: &str, to: &str) -> io::Result<()>;
    /// A value that stays the same when the root is renamed, and differs in every copy of it.
    /// `lock` names a file that [`Disk::lock`] has created.
    fn fingerprint(&self, lock: &str) -> io::Result<String>;
}

impl OsDisk {
    /// Like [`OsDisk::open`], but does not create `root`.
    pub fn at(root: &Path) -> OsDisk {
        OsDisk { root: root.to_owned() }
    }
}

fn bytes_below(dir: &Path) -> u64 {
    let bytes = |entry: io::Result<fs::DirEntry>| {
        let entry = entry.ok()?;
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { bytes_below(&entry.path()) } else { metadata.len() })
    };
    fs::read_dir(dir).into_iter().flatten().filter_map(bytes).sum()
}

impl DataDisk for OsDisk {
    fn create_private(&self) -> io::Result<()> {
        OsDisk::open(&self.root)?;
        if fs::read_dir(&self.root)?.flatten().all(|entry| entry.file_name() == "lost+found") {
            private::restrict_dir(&self.root)?;
        }
        Ok(())
    }

    fn space(&self) -> io::Result<Space> {
        let found = rustix::fs::statvfs(&self.root)?;
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
        let all = bytes(found.f_blocks.saturating_sub(found.f_bfree) + found.f_bavail);
        Ok(Space { free: bytes(found.f_bavail), all })
    }

    fn exists(&self, name: &str) -> bool {
        self.root.join(name).exists()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.root.join(name))
    }

    fn dir_bytes(&self, dir: &str) -> u64 {
        bytes_below(&self.root.join(dir))
    }

    fn move_dir(&self, from: &str, to: &str) -> io::Result<()> {
        let from = self.root.join(from);
        let to = self.root.join(to);
        fs::rename(&from, &to)?;

        for parent in to.parent().into_iter().chain(from.parent()) {
            File::open(parent)?.sync_all()?;
        }
        Ok(())
    }

    fn fingerprint(&self, lock: &str) -> io::Result<String> {
        let path = self.root.join(lock);
        // Not every file system records the time of creation.
        let created = crate::platform::creation_time(&path).unwrap_or_default();
        Ok(format!("{}-{}", fs::metadata(path)?.ino(), created.as_nanos()))
    }
}
