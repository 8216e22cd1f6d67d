//! The data directory of `everlog dev` and `everlog demo`.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

const PREFIX: &str = "everlog-";
/// Locked while the command runs.
const LOCK_FILE: &str = "command.lock";

/// A persistent directory, or a temporary one that is deleted on drop.
pub(crate) struct DataDir {
    path: PathBuf,
    kept: bool,
    /// Released when this is dropped.
    #[cfg_attr(not(feature = "demo"), expect(dead_code, reason = "holding it is its use"))]
    lock: Option<File>,
}

impl DataDir {
    /// Uses the given directory, which is kept, or creates a temporary one that is named after `owner`.
    pub(crate) fn choose(given: Option<&Path>, owner: &str) -> anyhow::Result<Self> {
        if let Some(path) = given {
            return Ok(Self { path: std::path::absolute(path)?, kept: true, lock: None });
        }

        let dirs = std::env::temp_dir();
        remove_orphans(&dirs);
        let path = dirs.join(format!("{PREFIX}{owner}-{}", std::process::id()));
        if path.exists() {
            // Left by a process with the same pid that was killed before it took the lock.
            fs::remove_dir_all(&path)?;
        }

        fs::DirBuilder::new().mode(0o700).create(&path).map_err(|error| {
            let why = format!("cannot create {}: {error}; set TMPDIR, or pass --data-dir", path.display());
            std::io::Error::new(error.kind(), why)
        })?;

        let lock = File::create(path.join(LOCK_FILE))?;
        lock.lock()?;
        Ok(Self { path, kept: false, lock: Some(lock) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory, even if it is temporary.
    #[cfg(feature = "demo")]
    pub(crate) fn keep(&mut self) {
        self.kept = true;
        // An unlocked lock file would mark the directory as an orphan for the next command.
        if self.lock.take().is_some()
            && let Err(error) = fs::remove_file(self.path.join(LOCK_FILE))
        {
            crate::print_error(&format!(
                "{} may be deleted by a later command: {error}",
                self.path.display()
            ));
        }
    }
}

/// Removes the directories of killed commands. Test harnesses usually kill their server.
fn remove_orphans(dirs: &Path) {
    for dir in fs::read_dir(dirs).into_iter().flatten().flatten() {
        if dir.file_name().to_string_lossy().starts_with(PREFIX)
            && let Err(error) = remove_orphan(&dir.path())
        {
            tracing::debug!(%error, dir = %dir.path().display(), "directory not removed");
        }
    }
}

fn remove_orphan(dir: &Path) -> io::Result<()> {
    let lock = File::open(dir.join(LOCK_FILE))?;
    lock.try_lock()?;
    fs::remove_dir_all(dir)
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if !self.kept
            && self.path.exists()
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            crate::print_error(&format!(
                "cannot remove the temporary directory {}: {error}",
                self.path.display()
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphaned_directories_are_removed() {
        let dirs = tempfile::tempdir().expect("a directory");
        let [orphan, used, other] = ["everlog-dev-1", "everlog-dev-2", "everlog-notes"].map(|name| {
            let dir = dirs.path().join(name);
            fs::create_dir(&dir).expect("a directory");
            dir
        });
        File::create(orphan.join(LOCK_FILE)).expect("a file");
        let lock = File::create(used.join(LOCK_FILE)).expect("a file");
        lock.lock().expect("it is not locked");
        remove_orphans(dirs.path());
        assert_eq!([&orphan, &used, &other].map(|dir| dir.exists()), [false, true, true]);
    }

    #[cfg(feature = "demo")]
    #[test]
    fn a_kept_directory_is_not_an_orphan() {
        let mut dir = DataDir::choose(None, "test").expect("a directory");
        dir.keep();
        let path = dir.path().to_owned();
        drop(dir);
        assert!(remove_orphan(&path).is_err() && path.exists());
        fs::remove_dir_all(path).expect("it can be removed");
    }
}
