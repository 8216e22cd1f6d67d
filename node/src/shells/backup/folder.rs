//! A folder of backups. A file gets its name only when it is on the disk and has been read back.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};

use super::file::{self, Header, Reader, Summary};

const PREFIX: &str = "everlog-";
const WHOLE: &str = ".backup";
const PARTIAL: &str = ".partial";
/// A partial file that has not grown for so long was left by a process that died.
const ABANDONED_AFTER: Duration = Duration::from_secs(6 * 3_600);

/// Keeps a backup, which `write` provides. Only the owner may read it.
pub fn save(folder: &Path, write: impl FnOnce(&mut File) -> Result<()>) -> Result<(PathBuf, Summary)> {
    fs::create_dir_all(folder).with_context(|| format!("the folder {} cannot be made", folder.display()))?;
    for partial in files(folder, PARTIAL)? {
        let age =
            fs::metadata(&partial).and_then(|about| about.modified()).ok().and_then(|at| at.elapsed().ok());
        if age > Some(ABANDONED_AFTER) {
            fs::remove_file(partial)?;
        }
    }
    let mut partial = tempfile::Builder::new().prefix(PREFIX).suffix(PARTIAL).tempfile_in(folder)?;
    write(partial.as_file_mut())?;
    partial.as_file().sync_all()?;
    let summary = file::verify(partial.reopen()?)?;
    let time = summary.header.time.proto().to_string().replace([':', '-'], "");
    let path = folder.join(format!("{PREFIX}{time}{WHOLE}"));
    partial.persist(&path)?;
    File::open(folder)?.sync_all()?;
    Ok((path, summary))
}

/// All backups: the unreadable ones, then the others from the oldest on.
pub fn list(folder: &Path) -> Result<Vec<(PathBuf, Result<Header>)>> {
    let header = |path: &Path| Ok(Reader::new(File::open(path)?)?.0);
    let mut found: Vec<(PathBuf, Result<Header>)> =
        files(folder, WHOLE)?.map(|path| (path.clone(), header(&path))).collect();
    found.sort_by_key(|(_, header)| header.as_ref().ok().map(|header| header.time));
    Ok(found)
}

/// The backups of one cluster, the oldest first. A new cluster must not push out those of the one it was restored from.
pub(super) fn of_cluster(folder: &Path, cluster_id: &str) -> Result<Vec<(PathBuf, Header)>> {
    fs::create_dir_all(folder)?;
    let readable = list(folder)?.into_iter().filter_map(|(path, header)| Some((path, header.ok()?)));
    Ok(readable.filter(|(_, header)| header.cluster_id == cluster_id).collect())
}

fn files(folder: &Path, ending: &str) -> Result<impl Iterator<Item = PathBuf>> {
    let entries =
        fs::read_dir(folder).with_context(|| format!("the folder {} cannot be read", folder.display()))?;
    let is_ours = move |name: &str| name.starts_with(PREFIX) && name.ends_with(ending);
    Ok(entries
        .flatten()
        .filter(move |entry| is_ours(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path()))
}
