//! Files and directories that only their owner can access, whatever the umask.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;
const OTHERS_BITS: u32 = 0o077;

/// Options with which a file is private if it is created.
pub fn options() -> OpenOptions {
    let mut options = File::options();
    options.mode(FILE_MODE);
    options
}

/// Like [`fs::write`], but a new file is private.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    options().write(true).create(true).truncate(true).open(path)?.write_all(bytes)
}

/// Like [`fs::create_dir`], but the directory is private.
pub fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(DIR_MODE).create(path)
}

/// Like [`fs::create_dir_all`], but new directories are private.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(path)
}

/// Makes an existing directory private, and so everything in it. Only its owner can do that, and
/// only on a file system that has modes. Otherwise the directory stays as it was provided.
pub(crate) fn restrict_dir(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.permissions().mode() & OTHERS_BITS != 0 {
        let _ = fs::set_permissions(path, Permissions::from_mode(DIR_MODE));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_private_in_a_directory_that_is_not() {
        let root = tempfile::tempdir().unwrap();
        // As an earlier build has left it.
        fs::create_dir(root.path().join("old")).unwrap();
        for dir in ["", "old"] {
            fs::set_permissions(root.path().join(dir), Permissions::from_mode(0o755)).unwrap();
        }

        let disk = crate::disk::at(root.path());
        disk.create_private().unwrap();
        disk.create_dir("old").unwrap();
        disk.create_dir("new").unwrap();
        disk.open("file").unwrap();
        disk.lock("lock").unwrap();

        let mode =
            |name| fs::metadata(root.path().join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!(
            ["", "old", "new", "file", "lock"].map(mode),
            [0o755, 0o700, 0o700, 0o600, 0o600]
        );
    }
}
