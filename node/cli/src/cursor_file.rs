//! The file in which a log consumer saves its position.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
};

use anyhow::{Context, Result};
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

/// Replaces a file atomically: after a crash it has either the old or the new content.
pub(super) fn replace(path: &Path, bytes: &[u8]) -> Result<()> {
    let new = path.with_added_extension("new");
    let written = File::create(&new)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_data()));
    written
        .and_then(|()| fs::rename(&new, path))
        .with_context(|| format!("cannot write {}", path.display()))
}
