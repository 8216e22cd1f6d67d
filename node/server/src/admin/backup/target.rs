//! The location of backups: a local directory, or a prefix in an object store.
//!
//! A backup gets its final name only after it has been written completely and verified. All
//! functions block, and must be called from a blocking thread of a Tokio runtime.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read, Seek as _, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};

use super::{
    file::{self, Base, Header, PREFIX, Reader, SUFFIX, Summary},
    sealed,
};
use everlog_common::{config::Backup, encryption::Encryption};
use everlog_raft_store::{Inventory, Verifier, disk::private};

#[cfg(feature = "object-store")]
use crate::bucket::{Bucket, Upload};

/// A chain ends once it is this many times larger than the stored data, unless it is small. That
/// limits the time of a restore and the size of the target, and adds at most half to the bytes that
/// are uploaded.
const CHAIN_FACTOR_MAX: u64 = 3;
const SMALL_CHAIN_BYTES: u64 = 256 << 20;
/// A whole chain is verified whenever it has grown by this many files, so that no long chain rests
/// on a damaged one.
const VERIFY_EVERY_FILES: usize = 12;
const PARTIAL: &str = ".partial";
/// The suffix of a file beside a backup that lacks lost history, with the number of lost bytes. The
/// backup's header is written before that is known.
const LACKS_HISTORY: &str = ".lacks-history";
/// A partial file that has not been modified for this long was left by a crashed process.
const ABANDONED_AFTER: Duration = Duration::from_secs(6 * 3_600);

/// Begins a phase of work, given its description and its size in bytes (0 if unknown). The result
/// is called with the size of each piece that is done, and dropped at the end.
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
    #[cfg(feature = "object-store")]
    Bucket(Bucket),
}

impl Medium {
    #[cfg(feature = "object-store")]
    fn of_url(location: &str) -> Result<Medium> {
        Bucket::open(location).map(Medium::Bucket)
    }

    #[cfg(not(feature = "object-store"))]
    fn of_url(location: &str) -> Result<Medium> {
        anyhow::bail!(
            "cannot use {location}: this binary was built without the Cargo feature `object-store`; \
             build it with `--features full`, or use a local directory"
        )
    }
}

impl Target {
    /// `location` is a path, or a URL such as `s3://bucket/dir`.
    pub fn new(location: &str, encryption: &Encryption) -> Result<Target> {
        let medium = if location.contains("://") {
            Medium::of_url(location)?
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

    /// Like [`Target::new`], but `location` may also name one backup, whose file name is then
    /// returned.
    pub fn of_source(location: &str, encryption: &Encryption) -> Result<(Target, Option<String>)> {
        if !location.ends_with(SUFFIX) && !Path::new(location).is_file() {
            return Ok((Target::new(location, encryption)?, None));
        }
        let (dir, name) = location.rsplit_once('/').unwrap_or((".", location));
        Ok((Target::new(&format!("{dir}/"), encryption)?, Some(name.to_owned())))
    }

    /// Stores the backup that `write` produces, after verifying it. Only the owner can read the
    /// file. `write` may run on another thread.
    pub fn save(&self, write: impl FnOnce(&mut dyn Write) -> Result<()> + Send) -> Result<Summary> {
        match &self.medium {
            Medium::Directory(dir) => self.save_file(dir, write),
            #[cfg(feature = "object-store")]
            Medium::Bucket(bucket) => self.save_object(bucket, write),
        }
    }

    /// Creates the directory, if the target is one. Saving does not, since a volume may be away.
    pub fn create(&self) -> Result<()> {
        match &self.medium {
            Medium::Directory(dir) => private::create_dir_all(dir)
                .with_context(|| format!("cannot create the directory {}", dir.display())),
            #[cfg(feature = "object-store")]
            Medium::Bucket(_) => Ok(()),
        }
    }

    fn save_file(
        &self,
        dir: &Path,
        write: impl FnOnce(&mut dyn Write) -> Result<()>,
    ) -> Result<Summary> {
        for (name, metadata) in files(dir, PARTIAL)? {
            if metadata.modified()?.elapsed().is_ok_and(|age| age > ABANDONED_AFTER) {
                self.remove_file(&name)?;
            }
        }

        let mut partial =
            tempfile::Builder::new().prefix(PREFIX).suffix(PARTIAL).tempfile_in(dir)?;
        let file = partial.as_file_mut();
        write(file)?;

        file.rewind()?;
        self.check_key(&mut *file)?;
        file.rewind()?;
        let progress = (self.progress)("verifying the backup".into(), file.metadata()?.len());
        let summary = self.verify_new(Counted(&mut *file, progress))?;

        file.sync_all()?;
        if let Some(note) = loss_note(&summary) {
            let mut note = File::create(dir.join(note))?;
            writeln!(note, "{}", summary.lost_bytes)?;
            note.sync_all()?;
        }
        partial.persist(dir.join(summary.header.name()))?;
        File::open(dir)?.sync_all()?;
        Ok(summary)
    }

    /// Verifies and uploads a backup while it is written. The object appears once all is done.
    #[cfg(feature = "object-store")]
    fn save_object(
        &self,
        bucket: &Bucket,
        write: impl FnOnce(&mut dyn Write) -> Result<()> + Send,
    ) -> Result<Summary> {
        let (mut from, mut to) = io::pipe()?;
        let runtime = tokio::runtime::Handle::current();
        let (upload, summary) = std::thread::scope(|scope| {
            let writing = scope.spawn(move || {
                let _entered = runtime.enter();
                write(&mut to)
            });
            let uploaded = self.upload(bucket, &mut from);

            // If the pipe has ended, the writer's error is the cause. Otherwise it is an effect.
            let has_ended = matches!(from.read(&mut [0]), Ok(0));
            drop(from);
            let written = writing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            if has_ended {
                written?;
            }
            uploaded
        })?;

        if let Some(note) = loss_note(&summary) {
            let mut note = bucket.upload(&note, 0);
            writeln!(note, "{}", summary.lost_bytes)?;
            note.finish()?;
        }
        upload.finish()?;
        Ok(summary)
    }

    #[cfg(feature = "object-store")]
    fn upload(&self, bucket: &Bucket, mut from: impl Read) -> Result<(Upload, Summary)> {
        /// More than any header takes.
        const HEAD_BYTES: u64 = 1 << 20;

        let mut head = Vec::new();
        from.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
        self.check_key(&head[..])?;
        let (header, _) = Reader::new(sealed::reader(&head[..], &self.encryption)?)?;

        let mut upload = bucket.upload(&header.name(), header.stored_bytes);
        let verified = self.verify_new(upload.tee(head.chain(from)));
        // The verifier would take a failed upload for damage.
        upload.check().context("cannot upload the backup")?;
        Ok((upload, verified?))
    }

    fn check_key(&self, stored: impl Read) -> Result<()> {
        ensure!(
            sealed::is_wrapped_by(stored, &self.encryption.keys()?)?,
            "the node's master keys do not match this command's; see --key-file and --key-command"
        );
        Ok(())
    }

    /// Verifies a backup without its base.
    fn verify_new(&self, stored: impl Read) -> Result<Summary> {
        let file = sealed::reader(stored, &self.encryption).context("cannot verify the backup")?;
        let mut verifier = Verifier::default();
        let summary = file::verify(file, &mut verifier)?;
        if summary.header.base.is_none() {
            verifier.finish(0..summary.header.ends.len() as u64)?;
        }
        Ok(summary)
    }

    /// Lists the file names of all backups, with their sizes in bytes.
    pub fn names(&self) -> Result<BTreeMap<String, u64>> {
        self.names_with(SUFFIX)
    }

    fn names_with(&self, suffix: &str) -> Result<BTreeMap<String, u64>> {
        Ok(match &self.medium {
            Medium::Directory(dir) if !dir.try_exists()? => BTreeMap::new(),
            Medium::Directory(dir) => {
                files(dir, suffix)?.map(|(name, metadata)| (name, metadata.len())).collect()
            }
            #[cfg(feature = "object-store")]
            Medium::Bucket(bucket) => {
                let named =
                    bucket.list("")?.into_iter().filter_map(|(name, bytes)| Some((name, bytes?)));
                named
                    .filter(|(name, _)| name.starts_with(PREFIX) && name.ends_with(suffix))
                    .collect()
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
            sealed::reader(
                Counted(file, (self.progress)(format!("{verb} {name}"), bytes)),
                &self.encryption,
            )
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
            #[cfg(feature = "object-store")]
            Medium::Bucket(bucket) => bucket.get(name),
        }
    }

    /// Decides whether the next backup can build on the `newest` one. Its chain must be complete,
    /// use the current master key, have fewer than `increments_max` increments, not be mostly
    /// obsolete, and not keep deleted data for much longer than `keep` backups.
    pub fn base(&mut self, newest: Option<&Header>, config: &Backup) -> Base {
        let Some(newest) = newest else {
            return Base::Missing("the target has no readable backup of this cluster".to_owned());
        };
        match self.check_base(newest, config) {
            Ok(()) => Base::Backup(Box::new(newest.clone())),
            Err(why) => Base::Missing(format!("{why:#}")),
        }
    }

    fn check_base(&mut self, base: &Header, config: &Backup) -> Result<()> {
        let Backup { increments_max, keep, .. } = *config;
        let chain = self.chain(&base.name())?;
        ensure!(
            chain.len() <= increments_max,
            "the last full backup has its maximum of {increments_max} increments"
        );

        ensure!(
            chain.len() < keep || base.follows_deletion <= self.header(&chain[0])?.time,
            "the earlier backups may have data that was deleted on request"
        );

        // A repair changes no sequence number, so an increment would lack the repaired rows too.
        let notes = self.names_with(LACKS_HISTORY)?;
        ensure!(
            !notes.contains_key(&format!("{}{LACKS_HISTORY}", base.name())),
            "the last backup lacks history that was lost at its time"
        );

        let sizes = self.names()?;
        let bytes: u64 = chain.iter().filter_map(|name| sizes.get(name)).sum();
        ensure!(
            bytes <= base.stored_bytes.saturating_mul(CHAIN_FACTOR_MAX).max(SMALL_CHAIN_BYTES),
            "most rows of the earlier backups are obsolete: they take {bytes} bytes, and the cluster stores {}",
            base.stored_bytes
        );

        // A change of the key ends a chain, so its two ends stand for all its files.
        let mut keys = self.encryption.keys()?;
        keys.truncate(1);
        for name in [&chain[0], &base.name()] {
            ensure!(
                sealed::is_wrapped_by(self.stored(name)?.0, &keys)?,
                "{name} has a different master key"
            );
        }

        if chain.len().is_multiple_of(VERIFY_EVERY_FILES) {
            self.verify(&base.name()).context("the earlier backups fail verification")?;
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
        let readable = names
            .keys()
            .filter_map(|name| self.header(name).ok().filter(|header| header.name() == *name));
        let mut ours: Vec<Header> =
            readable.filter(|header| header.cluster_id == cluster_id).collect();
        ours.sort_by_key(|header| header.time);
        Ok(ours)
    }

    /// Returns the files that a restore of this backup needs, from the full backup to this one.
    pub fn chain(&mut self, name: &str) -> Result<Vec<String>> {
        let mut chain = vec![name.to_owned()];
        let mut header = self.header(name)?;
        while let Some(name) = header.base {
            let base =
                self.header(&name).with_context(|| format!("{} builds on {name}", chain[0]))?;
            let fits = base.name() == name
                && base.cluster_id == header.cluster_id
                && base.time < header.time;
            ensure!(fits, "{name} is not the backup that {} builds on", chain[0]);
            chain.insert(0, name);
            header = base;
        }
        Ok(chain)
    }

    /// Verifies a backup and its whole chain, which must have each of its rows exactly once.
    /// Returns the files, oldest first, and the rows to restore from them.
    pub fn verify(&mut self, name: &str) -> Result<(Vec<Summary>, Inventory)> {
        let mut verifier = Verifier::default();
        let mut summaries = Vec::new();
        for name in self.chain(name)?.into_iter().rev() {
            self.header(&name)?.check_readable().with_context(|| name.clone())?;
            summaries.push(
                file::verify(self.open_for("verifying", &name)?, &mut verifier).context(name)?,
            );
        }

        let shards = 0..self.header(name)?.ends.len() as u64;
        summaries.reverse();
        Ok((summaries, verifier.finish(shards).with_context(|| format!("cannot restore {name}"))?))
    }

    /// The backups that lack lost history, each with a text that differs if the loss does.
    pub(super) fn losses(&self) -> Result<BTreeMap<String, String>> {
        let loss = |note: String| {
            let text = io::read_to_string(self.stored(&note)?.0)?;
            Ok((note.trim_end_matches(LACKS_HISTORY).to_owned(), text))
        };
        self.names_with(LACKS_HISTORY)?.into_keys().map(loss).collect()
    }

    /// Deletes a backup.
    pub(super) fn remove(&self, name: &str) -> Result<()> {
        self.remove_file(name)?;
        let note = format!("{name}{LACKS_HISTORY}");
        if self.names_with(LACKS_HISTORY)?.contains_key(&note) {
            self.remove_file(&note)
        } else {
            Ok(())
        }
    }

    fn remove_file(&self, name: &str) -> Result<()> {
        match &self.medium {
            Medium::Directory(dir) => Ok(fs::remove_file(dir.join(name))?),
            #[cfg(feature = "object-store")]
            Medium::Bucket(bucket) => Ok(bucket.delete(name)?),
        }
    }
}

/// The name of the file that marks a backup as incomplete, if it is.
fn loss_note(summary: &Summary) -> Option<String> {
    (summary.lost_bytes > 0).then(|| format!("{}{LACKS_HISTORY}", summary.header.name()))
}

fn files(dir: &Path, suffix: &str) -> Result<impl Iterator<Item = (String, fs::Metadata)>> {
    let entries = fs::read_dir(dir)
        .with_context(|| format!("cannot read the directory {}", dir.display()))?;
    let named = entries
        .flatten()
        .filter_map(|it| Some((it.file_name().into_string().ok()?, it.metadata().ok()?)));
    Ok(named.filter(move |(name, _)| name.starts_with(PREFIX) && name.ends_with(suffix)))
}
