//! The location of backups: a local directory, or a prefix in an object store.
//!
//! A backup gets its final name only after it has been written completely and verified. All functions block, and must
//! be called from a blocking thread of a Tokio runtime.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use super::{
    file::{self, Header, PREFIX, Reader, SUFFIX, Summary},
    sealed,
};
use everlog_common::encryption::Encryption;

#[cfg(feature = "object-store")]
use super::bucket::Bucket;
#[cfg(not(feature = "object-store"))]
use super::no_bucket::Bucket;

const PARTIAL: &str = ".partial";
/// A partial file that has not been modified for this long was left by a crashed process.
const ABANDONED_AFTER: Duration = Duration::from_secs(6 * 3_600);

/// Begins a phase of work, given its description and its size in bytes (0 if unknown). The result is called with the
/// size of each piece that is done, and dropped at the end.
pub type Progress = fn(String, u64) -> Box<dyn FnMut(u64)>;

/// A reader that reports its progress.
struct Counted<R>(R, Box<dyn FnMut(u64)>);

impl<R: Read> Read for Counted<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into).inspect(|bytes| (self.1)(*bytes as u64))
    }
}

pub struct Target {
    medium: Medium,
    pub(super) encryption: Encryption,
    /// A cache by file name. Backups are immutable.
    headers: BTreeMap<String, Header>,
    progress: Progress,
}

enum Medium {
    Directory(PathBuf),
    Bucket(Bucket),
}

impl Target {
    /// `location` is a path, or a URL such as `s3://bucket/dir`.
    pub fn new(location: &str, encryption: &Encryption) -> Result<Target> {
        let medium = if location.contains("://") {
            Medium::Bucket(Bucket::open(location)?)
        } else {
            Medium::Directory(location.into())
        };
        Ok(Target {
            medium,
            encryption: encryption.clone(),
            headers: BTreeMap::new(),
            progress: |_, _| Box::new(|_| {}),
        })
    }

    /// Reports the progress of every pass over a whole backup.
    pub fn with_progress(self, progress: Progress) -> Target {
        Target { progress, ..self }
    }

    /// Like [`Target::new`], but `location` may also name one backup, whose file name is then returned.
    pub fn of_source(location: &str, encryption: &Encryption) -> Result<(Target, Option<String>)> {
        if !location.ends_with(SUFFIX) && !Path::new(location).is_file() {
            return Ok((Target::new(location, encryption)?, None));
        }
        let (dir, name) = location.rsplit_once('/').unwrap_or((".", location));
        Ok((Target::new(&format!("{dir}/"), encryption)?, Some(name.to_owned())))
    }

    /// Stores the backup that `write` produces, after verifying it. Only the owner can read the file.
    pub fn save(&self, write: impl FnOnce(&mut File) -> Result<()>) -> Result<Summary> {
        let fill = |file: &mut File| {
            write(file)?;
            io::Seek::rewind(file)?;
            let has_expected_key = sealed::is_wrapped_by(&mut *file, &self.encryption.keys()?)?;
            ensure!(
                has_expected_key,
                "the node's master keys do not match those of --key-file or --key-command"
            );
            let file = self.reread("verifying", file)?;
            file::verify(sealed::reader(file, &self.encryption).context("cannot verify the backup")?)
        };
        match &self.medium {
            Medium::Directory(dir) => {
                fs::create_dir_all(dir)
                    .with_context(|| format!("cannot create the directory {}", dir.display()))?;
                for (name, metadata) in files(dir, PARTIAL)? {
                    if metadata.modified()?.elapsed().is_ok_and(|age| age > ABANDONED_AFTER) {
                        self.remove(&name)?;
                    }
                }
                let mut partial = tempfile::Builder::new().prefix(PREFIX).suffix(PARTIAL).tempfile_in(dir)?;
                let summary = fill(partial.as_file_mut())?;
                partial.as_file().sync_all()?;
                partial.persist(dir.join(summary.header.name()))?;
                File::open(dir)?.sync_all()?;
                Ok(summary)
            }
            Medium::Bucket(bucket) => {
                let mut spool = tempfile::tempfile().with_context(|| {
                    let dir = std::env::temp_dir();
                    format!(
                        "cannot create a file in {}; set TMPDIR to a directory with space for a backup",
                        dir.display()
                    )
                })?;
                let summary = fill(&mut spool)?;
                bucket.put(
                    &summary.header.name(),
                    spool.metadata()?.len(),
                    self.reread("uploading", &spool)?,
                )?;
                Ok(summary)
            }
        }
    }

    fn reread<'a>(&self, verb: &str, mut file: &'a File) -> Result<Counted<&'a File>> {
        io::Seek::rewind(&mut file)?;
        Ok(Counted(file, (self.progress)(format!("{verb} the backup"), file.metadata()?.len())))
    }

    /// Lists the file names of all backups, with their sizes in bytes.
    pub fn names(&self) -> Result<BTreeMap<String, u64>> {
        Ok(match &self.medium {
            Medium::Directory(dir) if !dir.try_exists()? => BTreeMap::new(),
            Medium::Directory(dir) => {
                files(dir, SUFFIX)?.map(|(name, metadata)| (name, metadata.len())).collect()
            }
            Medium::Bucket(bucket) => {
                let named = bucket.list()?.into_iter();
                named.filter(|(name, _)| name.starts_with(PREFIX) && name.ends_with(SUFFIX)).collect()
            }
        })
    }

    pub fn open(&self, name: &str) -> Result<Box<dyn Read>> {
        let opened = self.stored(name).and_then(|(file, _)| sealed::reader(file, &self.encryption));
        opened.with_context(|| format!("cannot read {name}"))
    }

    /// Like [`Target::open`], and reports the progress of the reader.
    pub(super) fn open_for(&self, verb: &str, name: &str) -> Result<Box<dyn Read>> {
        let opened = self.stored(name).and_then(|(file, bytes)| {
            sealed::reader(Counted(file, (self.progress)(format!("{verb} {name}"), bytes)), &self.encryption)
        });
        opened.with_context(|| format!("cannot read {name}"))
    }

    /// Opens a file as it is stored, and returns it with its size in bytes.
    fn stored(&self, name: &str) -> Result<(Box<dyn Read>, u64)> {
        match &self.medium {
            Medium::Directory(dir) => {
                let file = File::open(dir.join(name))?;
                let bytes = file.metadata()?.len();
                Ok((Box::new(file), bytes))
            }
            Medium::Bucket(bucket) => bucket.get(name),
        }
    }

    /// Whether an incremental backup can be based on this one: its chain must be complete, and use the current master
    /// key.
    pub fn can_build_on(&mut self, base: &Header) -> bool {
        let checked = self.check_base(base);
        checked
            .inspect_err(|why| {
                tracing::warn!(
                    base = base.name(),
                    "taking a full backup instead of an incremental one: {why:#}"
                )
            })
            .is_ok()
    }

    fn check_base(&mut self, base: &Header) -> Result<()> {
        let mut keys = self.encryption.keys()?;
        keys.truncate(1);
        for name in self.chain(&base.name())? {
            ensure!(
                sealed::is_wrapped_by(self.stored(&name)?.0, &keys)?,
                "{name} has a different master key"
            );
        }
        Ok(())
    }

    pub fn header(&mut self, name: &str) -> Result<Header> {
        if !self.headers.contains_key(name) {
            self.headers.insert(name.to_owned(), Reader::new(self.open(name)?)?.0);
        }
        Ok(self.headers[name].clone())
    }

    /// Lists the readable backups of one cluster, oldest first. Renamed files are ignored.
    pub fn of_cluster(&mut self, cluster_id: &str) -> Result<Vec<Header>> {
        let names = self.names()?;
        self.headers.retain(|name, _| names.contains_key(name));
        let readable =
            names.keys().filter_map(|name| self.header(name).ok().filter(|header| header.name() == *name));
        let mut ours: Vec<Header> = readable.filter(|header| header.cluster_id == cluster_id).collect();
        ours.sort_by_key(|header| header.time);
        Ok(ours)
    }

    /// Returns the files that a restore of this backup needs, from the full backup to this one.
    pub fn chain(&mut self, name: &str) -> Result<Vec<String>> {
        let (mut chain, mut header) = (vec![name.to_owned()], self.header(name)?);
        while let Some(name) = header.base {
            let base = self.header(&name).with_context(|| format!("{} builds on {name}", chain[0]))?;
            let fits = base.name() == name && base.cluster_id == header.cluster_id && base.time < header.time;
            ensure!(fits, "{name} is not the backup that {} builds on", chain[0]);
            chain.insert(0, name);
            header = base;
        }
        Ok(chain)
    }

    /// Verifies a backup and its whole chain.
    pub fn verify(&mut self, name: &str) -> Result<Vec<Summary>> {
        let mut summaries = Vec::new();
        for name in self.chain(name)? {
            self.header(&name)?.check_readable().with_context(|| name.clone())?;
            summaries.push(file::verify(self.open_for("verifying", &name)?).context(name)?);
        }
        Ok(summaries)
    }

    pub(super) fn remove(&self, name: &str) -> Result<()> {
        match &self.medium {
            Medium::Directory(dir) => Ok(fs::remove_file(dir.join(name))?),
            Medium::Bucket(bucket) => bucket.delete(name),
        }
    }
}

fn files(dir: &Path, suffix: &str) -> Result<impl Iterator<Item = (String, fs::Metadata)>> {
    let entries =
        fs::read_dir(dir).with_context(|| format!("cannot read the directory {}", dir.display()))?;
    let named =
        entries.flatten().filter_map(|it| Some((it.file_name().into_string().ok()?, it.metadata().ok()?)));
    Ok(named.filter(move |(name, _)| name.starts_with(PREFIX) && name.ends_with(suffix)))
}
