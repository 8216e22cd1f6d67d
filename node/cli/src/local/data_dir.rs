//! The data directory of `everlog dev`, `everlog chaos` and `everlog demo`.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use everlog_raft::data_dir::IDENTITY_FILE;
use everlog_raft_store::disk::private;

use crate::cursor_file;

pub(crate) const NODES_MAX: u16 = 7;
const PREFIX: &str = "everlog-";
const NODE_PREFIX: &str = "node-";
/// Holds the number of nodes, if there are several.
const NODES_FILE: &str = "nodes";
/// Locked while the command runs.
const LOCK_FILE: &str = "command.lock";

/// A persistent directory, or a temporary one that is deleted on drop.
pub(crate) struct DataDir {
    path: PathBuf,
    kept: bool,
    /// Released when this is dropped.
    lock: Option<File>,
}

impl DataDir {
    /// Uses the given directory, which is kept, or creates a temporary one that is named after
    /// `owner`.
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

        private::create_dir(&path).map_err(|error| {
            let why = format!(
                "cannot create {}: {error}; set TMPDIR, or pass --data-dir",
                path.display()
            );
            std::io::Error::new(error.kind(), why)
        })?;

        let lock = File::create(path.join(LOCK_FILE))?;
        lock.lock()?;
        Ok(Self { path, kept: false, lock: Some(lock) })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of a node, from 1. A single node has the whole directory.
    pub(crate) fn of_node(&self, node: u16, nodes: u16) -> PathBuf {
        if nodes == 1 { self.path.clone() } else { self.path.join(format!("{NODE_PREFIX}{node}")) }
    }

    /// Returns the number of nodes that the directory has, or else `requested`, or else `default`.
    ///
    /// Fails if it has another number than `requested`: those nodes would start an empty cluster
    /// beside its data.
    pub(crate) fn nodes(&self, requested: Option<u16>, default: u16) -> anyhow::Result<u16> {
        let existing = self
            .existing_nodes()
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        if let Some((existing, requested)) = existing.zip(requested) {
            ensure!(
                existing == requested,
                "cannot use --nodes {requested}: {} has the data of {}; omit --nodes, or choose another --data-dir",
                self.path.display(),
                if existing == 1 {
                    "a single node".to_owned()
                } else {
                    format!("{existing} nodes")
                },
            );
        }
        Ok(existing.or(requested).unwrap_or(default))
    }

    /// Records the number of nodes, so that it is known even after the directory of a node has been
    /// deleted.
    pub(crate) fn remember(&self, nodes: u16) -> anyhow::Result<()> {
        let file = self.path.join(NODES_FILE);
        if nodes > 1 && !file.exists() {
            private::create_dir_all(&self.path)?;
            cursor_file::replace(&file, format!("{nodes}\n").as_bytes())?;
        }
        Ok(())
    }

    fn existing_nodes(&self) -> anyhow::Result<Option<u16>> {
        match fs::read_to_string(self.path.join(NODES_FILE)) {
            Ok(text) => {
                let nodes =
                    text.trim().parse().ok().filter(|nodes| (2..=NODES_MAX).contains(nodes));
                return nodes
                    .map(Some)
                    .with_context(|| format!("its file `{NODES_FILE}` has no number of nodes"));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error.into()),
        }

        Ok(self.path.join(IDENTITY_FILE).exists().then_some(1))
    }

    /// Keeps the directory, even if it is temporary.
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
        let [orphan, used, other] =
            ["everlog-dev-1", "everlog-dev-2", "everlog-notes"].map(|name| {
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

    #[test]
    fn a_directory_keeps_its_number_of_nodes() -> anyhow::Result<()> {
        let [cluster, single] = [tempfile::tempdir()?, tempfile::tempdir()?];
        let dir = DataDir::choose(Some(cluster.path()), "")?;
        assert_eq!((dir.nodes(None, 1)?, dir.nodes(Some(3), 1)?), (1, 3));
        dir.remember(3)?;
        assert_eq!((dir.nodes(None, 1)?, dir.nodes(Some(3), 1)?), (3, 3));
        assert!(dir.nodes(Some(1), 1).is_err() && dir.nodes(Some(5), 1).is_err());

        File::create(single.path().join(IDENTITY_FILE))?;
        let dir = DataDir::choose(Some(single.path()), "")?;
        assert_eq!(dir.nodes(None, 3)?, 1);
        assert!(dir.nodes(Some(3), 1).is_err());
        Ok(())
    }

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
