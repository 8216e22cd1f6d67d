//! A folder for the data of a command that runs for a while.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

const PREFIX: &str = "everlog-";
/// Held for as long as the command runs.
const LOCK_FILE: &str = "command.lock";

/// A folder that stays, or one that goes with the command.
pub(crate) struct DataDir {
    path: PathBuf,
    kept: bool,
    /// Released when this is dropped.
    #[cfg_attr(not(feature = "demo"), expect(dead_code, reason = "holding it is its use"))]
    lock: Option<File>,
}

impl DataDir {
    /// The given folder, which stays, or a temporary one with a name that says whose it is.
    pub(crate) fn choose(given: Option<&Path>, owner: &str) -> anyhow::Result<Self> {
        if let Some(path) = given {
            return Ok(Self { path: std::path::absolute(path)?, kept: true, lock: None });
        }
        let folders = std::env::temp_dir();
        remove_orphans(&folders);
        let path = folders.join(format!("{PREFIX}{owner}-{}", std::process::id()));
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

    /// Lets the folder stay, even if it was to be temporary.
    #[cfg(feature = "demo")]
    pub(crate) fn keep(&mut self) {
        self.kept = true;
        // By it the next command would know the folder as one to be removed.
        if self.lock.take().is_some()
            && let Err(error) = fs::remove_file(self.path.join(LOCK_FILE))
        {
            crate::cli::complain(&format!("{} may not stay for long: {error}", self.path.display()));
        }
    }
}

/// Removes what killed commands have left. Whoever starts a server for a test kills it at the end.
fn remove_orphans(folders: &Path) {
    for folder in fs::read_dir(folders).into_iter().flatten().flatten() {
        if folder.file_name().to_string_lossy().starts_with(PREFIX)
            && let Err(error) = remove_orphan(&folder.path())
        {
            tracing::debug!(%error, folder = %folder.path().display(), "left where it is");
        }
    }
}

fn remove_orphan(folder: &Path) -> io::Result<()> {
    let lock = File::open(folder.join(LOCK_FILE))?;
    lock.try_lock()?;
    fs::remove_dir_all(folder)
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if !self.kept
            && self.path.exists()
            && let Err(error) = fs::remove_dir_all(&self.path)
        {
            crate::cli::complain(&format!("the temporary folder {} stays: {error}", self.path.display()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_killed_command_has_left_is_removed() {
        let folders = tempfile::tempdir().expect("a folder");
        let [orphan, used, other] = ["everlog-dev-1", "everlog-dev-2", "everlog-notes"].map(|name| {
            let folder = folders.path().join(name);
            fs::create_dir(&folder).expect("a folder");
            folder
        });
        File::create(orphan.join(LOCK_FILE)).expect("a file");
        let lock = File::create(used.join(LOCK_FILE)).expect("a file");
        lock.lock().expect("nobody else has it");
        remove_orphans(folders.path());
        assert_eq!([&orphan, &used, &other].map(|folder| folder.exists()), [false, true, true]);
    }

    #[cfg(feature = "demo")]
    #[test]
    fn what_is_to_stay_is_no_orphan() {
        let mut folder = DataDir::choose(None, "test").expect("a folder");
        folder.keep();
        let path = folder.path().to_owned();
        drop(folder);
        assert!(remove_orphan(&path).is_err() && path.exists());
        fs::remove_dir_all(path).expect("nobody needs it");
    }
}
