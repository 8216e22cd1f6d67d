//! The file in which a log consumer saves its position.

use std::{
    fs,
    io::{self, Write as _},
    path::Path,
};

use anyhow::{Context, Result};
use everlog_raft_store::disk::private;
use everlog_util::text;
use serde::{Serialize, de::DeserializeOwned};

/// Returns `None` if the file does not exist yet.
pub(super) fn load<T: DeserializeOwned>(path: Option<&Path>) -> Result<Option<T>> {
    let Some(path) = path else { return Ok(None) };
    let load = || {
        anyhow::Ok(if path.try_exists()? {
            Some(serde_json::from_str(&text::read(path).map_err(|error| error.source)?)?)
        } else {
            None
        })
    };
    load().with_context(|| format!("cannot read the cursor file {}", path.display()))
}

pub(super) fn save(path: Option<&Path>, cursor: &impl Serialize) -> Result<()> {
    path.map_or(Ok(()), |path| replace(path, &serde_json::to_vec(cursor)?))
}

/// Replaces a file atomically with a private one: after a crash it has either the old or the new
/// content.
pub(super) fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let new = path.with_added_extension("new");
    let write = || -> io::Result<()> {
        // A file that a crash has left would keep its mode.
        if new.try_exists()? {
            fs::remove_file(&new)?;
        }
        let mut file = private::options().write(true).create_new(true).open(&new)?;
        file.write_all(bytes)?;
        file.sync_data()?;
        fs::rename(&new, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
