//! The mount table, through which code that opens a path gets a simulated disk.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use super::SimDisk;
use crate::{
    disk::{Disk, DiskFile, Lock},
    threads::lock,
};

static MOUNTS: Mutex<BTreeMap<PathBuf, SimDisk>> = Mutex::new(BTreeMap::new());

impl SimDisk {
    /// Makes this the disk at `path`, for the whole process. It replaces any other that was mounted
    /// there.
    pub fn mount(&self, path: &Path) {
        lock(&MOUNTS).insert(path.to_owned(), self.clone());
    }
}

/// The disk that is mounted at exactly this path.
pub(crate) fn mounted_root(path: &Path) -> Option<SimDisk> {
    lock(&MOUNTS).get(path).cloned()
}

/// The disk that is mounted at a path, or a directory in its root.
pub(crate) fn mounted(path: &Path) -> Option<Arc<dyn Disk>> {
    if let Some(disk) = mounted_root(path) {
        return Some(Arc::new(disk));
    }

    let disk = mounted_root(path.parent()?)?;
    let name = path.file_name()?.to_str()?.to_owned();
    Some(Arc::new(Subdirectory { disk, name }))
}

struct Subdirectory {
    disk: SimDisk,
    name: String,
}

impl Subdirectory {
    fn path(&self, name: &str) -> String {
        if name.is_empty() { self.name.clone() } else { format!("{}/{name}", self.name) }
    }
}

impl Disk for Subdirectory {
    fn describe(&self) -> String {
        format!("{} on {}", self.name, self.disk.describe())
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.create_dir(&self.path(dir))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(&self.path(name))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.disk.list(&self.path(dir))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(&self.path(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(&self.path(from), &self.path(to))
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.disk.sync_dir(&self.path(dir))
    }

    fn lock(&self, name: &str) -> io::Result<Lock> {
        self.disk.lock(&self.path(name))
    }
}
