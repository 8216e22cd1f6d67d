//! A directory for the data of a command that runs for a while.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

const PREFIX: &str = "everlog-";
/// Held for as long as the command runs.
const LOCK_FILE: &str = "command.lock";

/// A directory that stays, or one that goes with the command.
pub(crate) struct DataDir {
    path: PathBuf,
    kept: bool,
    /// Released when this is dropped.
    #[cfg_attr(not(feature = "demo"), expect(dead_code, reason = "holding it is its use"))]
    lock: Option<File>,
}

impl DataDir {
    /// The given directory, which stays, or a temporary one with a name that says whose it is.
    pub(crate) fn choose(given: Option<&Path>, owner: &str) -> anyhow::Result<Self> {
        if let Some(path) = given {
            return Ok(Self { path: std::path::absolute(path)?, kept: true, lock: None });
        }
        let dirs = std::env::temp_dir();
        remove_orphans(&dirs);
        let path = dirs.join(format!("{PREFIX}{owner}-{}", std::process::id()));
        if path.exists() {
            // Left by a process of the same number, which was killed before it had the lock.
            fs::remove_dir_all(&path)?;
        }
        fs::create_dir(&path)?;
        let lock = File::create(path.join(LOCK_FILE))?;
        lock.lock()?;
        Ok(Self { path, kept: false, lock: Some(lock) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Lets the directory stay, even if it was to be temporary.
    #[cfg(feature = "demo")]
    pub(crate) fn keep(&mut self) {
        self.kept = true;
        // By it the next command would know the directory as one to be removed.
        if self.lock.take().is_some()
            && let Err(error) = fs::remove_file(self.path.join(LOCK_FILE))
        {
            crate::cli::complain(&format!("{} may not stay for long: {error}", self.path.display()));
        }
    }
}

/// Removes what killed commands have left. Whoever starts a server for a test kills it at the end.
fn remove_orphans(dirs: &Path) {
    for dir in fs::read_dir(dirs).into_iter().flatten().flatten() {
        if dir.file_name().to_string_lossy().starts_with(PREFIX)
            && let Err(error) = remove_orphan(&dir.path())
        {
            tracing::debug!(%error, dir = %dir.path().display(), "left where it is");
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
            crate::cli::complain(&format!("the temporary directory {} stays: {error}", self.path.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_killed_command_has_left_is_removed() {
        let dirs = tempfile::tempdir().expect("a directory");
        let [orphan, used, other] = ["everlog-dev-1", "everlog-dev-2", "everlog-notes"].map(|name| {
            let dir = dirs.path().join(name);
            fs::create_dir(&dir).expect("a directory");
            dir
        });
        File::create(orphan.join(LOCK_FILE)).expect("a file");
        let lock = File::create(used.join(LOCK_FILE)).expect("a file");
        lock.lock().expect("nobody else has it");
        remove_orphans(dirs.path());
        assert_eq!([&orphan, &used, &other].map(|dir| dir.exists()), [false, true, true]);
    }

    #[cfg(feature = "demo")]
    #[test]
    fn what_is_to_stay_is_no_orphan() {
        let mut dir = DataDir::choose(None, "test").expect("a directory");
        dir.keep();
        let path = dir.path().to_owned();
        drop(dir);
        assert!(remove_orphan(&path).is_err() && path.exists());
        fs::remove_dir_all(path).expect("nobody needs it");
    }
}
