//! Makes sled's file write-through, so that what sled considers durable really is.
//!
//! sled treats a part of its file as durable after `sync_file_range`, which flushes neither the disk's cache nor the
//! file's length. It then overwrites the older copies of those rows, so a power cut could lose rows that have not
//! changed for a long time. The inode flag `FS_SYNC_FL` (`chattr +S`) makes every write synchronous. Copying the file
//! loses the flag, so it is set on every open.
//!
//! On systems without `sync_file_range`, sled syncs the file itself.

use std::{
    fs::{self, File, OpenOptions},
    io,
    path::Path,
};

use crate::Error;

/// The name pattern of sled's incomplete page table snapshots. sled would mistake a leftover one for the latest
/// snapshot and fail to open.
const INCOMPLETE_SUFFIX: &str = ".generating";
const INCOMPLETE_PREFIX: &str = "snap.";

/// Prepares a directory for sled: its file exists, is synced and is write-through.
pub(super) fn prepare(dir: &Path, db_file: &str, may_be_unsafe: bool) -> Result<File, Error> {
    let failed = |path: &Path| Error::io(path.display().to_string());
    fs::create_dir_all(dir).map_err(failed(dir))?;
    remove_incomplete(dir).map_err(failed(dir))?;
    let path = dir.join(db_file);
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
    let file = file.map_err(failed(&path))?;
    match write_through(&file).map_err(failed(&path))? {
        Durability::WrittenThrough => {}
        Durability::Memory => tracing::info!(?path, "the tables are on an in-memory file system"),
        Durability::Unknown if may_be_unsafe => {
            tracing::warn!(
                ?path,
                "a power cut may damage the tables: their file system has no synchronous files"
            );
        }
        Durability::Unknown => return Err(Error::NotWrittenThrough(path.display().to_string())),
    }
    // After a crash of the process, the page cache may hold writes that are not yet on disk.
    file.sync_all().map_err(failed(&path))?;
    Ok(file)
}

fn remove_incomplete(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with(INCOMPLETE_PREFIX) && name.ends_with(INCOMPLETE_SUFFIX) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "files are written through everywhere else"))]
#[derive(Debug, PartialEq, Eq)]
enum Durability {
    WrittenThrough,
    /// The file system is in memory, so nothing survives a power cut anyway.
    Memory,
    Unknown,
}

#[cfg(target_os = "linux")]
fn write_through(file: &File) -> io::Result<Durability> {
    use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

    /// The `statfs` magic numbers of tmpfs and ramfs.
    const IN_MEMORY: [u64; 2] = [0x0102_1994, 0x8584_58f6];

    if IN_MEMORY.contains(&(fstatfs(file)?.f_type as u64)) {
        return Ok(Durability::Memory);
    }
    let set = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::SYNC));
    let is_set = set.and_then(|()| ioctl_getflags(file)).is_ok_and(|flags| flags.contains(IFlags::SYNC));
    Ok(if is_set { Durability::WrittenThrough } else { Durability::Unknown })
}

#[cfg(not(target_os = "linux"))]
fn write_through(_: &File) -> io::Result<Durability> {
    Ok(Durability::WrittenThrough)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_file_is_written_through_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let prepared = prepare(dir.path(), "db", true).expect("it is ready");
        let expected = write_through(&prepared).expect("it is known");
        let path = dir.path().join("db");
        fs::copy(&path, dir.path().join("copy")).expect("it copies");
        fs::rename(dir.path().join("copy"), &path).expect("it replaces");
        let prepared = prepare(dir.path(), "db", true).expect("it is ready");
        assert_eq!(write_through(&prepared).expect("it is known"), expected);
        if expected == Durability::WrittenThrough {
            assert!(has_flag(&File::open(path).expect("it opens")), "the flag reads back");
        }
    }

    #[cfg(target_os = "linux")]
    fn has_flag(file: &File) -> bool {
        use rustix::fs::{IFlags, ioctl_getflags};
        ioctl_getflags(file).expect("it has flags").contains(IFlags::SYNC)
    }

    #[cfg(not(target_os = "linux"))]
    fn has_flag(_: &File) -> bool {
        true
    }
}
