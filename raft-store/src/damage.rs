//! The durable record of corruption that was detected while the store was open.
//!
//! Every reader that finds bad bytes reports them here: foreground reads, compaction, snapshots, backups and the
//! [scrub](crate::scrub). The record is a small file next to the SSTables, so the next start knows about the damage
//! without reading the same bytes again.
//!
//! Damage is *latent* if only background work has found it. Checksums keep bad bytes from being served, so the store
//! keeps running until it can be replaced. Damage is *fatal* if a foreground read needed those bytes, or if the rows
//! are readable but wrong: the store stops and does not open again.
//!
//! At startup the store verifies the file that the record names, and clears the record if the file is intact: the read
//! error may have been transient, or an operator may have restored the file.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::{
    Error,
    disk::{Disk, SSTABLE_DIR as DIR},
};

const NAME: &str = "damage";
const PATH: &str = "sstables/damage";
const NEW_PATH: &str = "sstables/new-damage";

/// One instance of damage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    /// The damaged file. Empty if no checksum shows the damage, and only a comparison with other members revealed it.
    pub(crate) file: String,
    pub(crate) is_fatal: bool,
    pub(crate) why: String,
}

impl Damage {
    /// Three lines of text, for operators to read.
    fn encode(&self) -> String {
        let severity = if self.is_fatal { "fatal" } else { "latent" };
        format!("{severity}\n{}\n{}\n", self.file, self.why)
    }

    /// Parses a record. An unreadable record counts as fatal damage to an unknown file.
    fn decode(text: &str) -> Damage {
        let mut lines = text.splitn(3, '\n');
        let mut line = || lines.next().unwrap_or_default().trim_end().to_owned();
        Damage { is_fatal: line() != "latent", file: line(), why: line() }
    }
}

/// The worst damage that is known, in memory and on disk.
pub(crate) struct DamageRecord {
    disk: Arc<dyn Disk>,
    known: Mutex<Option<Damage>>,
    /// The file of the latest report.
    latest: Mutex<Option<String>>,
}

impl DamageRecord {
    pub(crate) fn open(disk: Arc<dyn Disk>) -> Result<DamageRecord, Error> {
        disk.create_dir(DIR).map_err(Error::io(DIR))?;

        let read = || {
            if !disk.list(DIR)?.iter().any(|name| name == NAME) {
                return Ok(None);
            }
            let file = disk.open(PATH)?;
            let mut text = vec![0; file.bytes()? as usize];
            file.read_at(0, &mut text)?;
            Ok(Some(Damage::decode(&String::from_utf8_lossy(&text))))
        };
        let known = Mutex::new(read().map_err(Error::io(PATH))?);
        Ok(DamageRecord { disk, known, latest: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Damage>> {
        crate::threads::lock(&self.known)
    }

    pub(crate) fn known(&self) -> Option<Damage> {
        self.lock().clone()
    }

    /// Records latent damage, unless other damage is known already.
    pub(crate) fn found(&self, file: &str, error: &Error) {
        *self.latest.lock().unwrap_or_else(PoisonError::into_inner) = Some(file.to_owned());
        self.record(Damage { file: file.to_owned(), is_fatal: false, why: error.to_string() });
    }

    /// Makes the most recently reported damage fatal, because the store cannot continue without those bytes.
    pub(crate) fn escalate(&self, error: &Error) {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(file) = latest {
            self.found_fatal(&file, error);
        }
    }

    /// Records fatal damage.
    pub(crate) fn found_fatal(&self, file: &str, error: &Error) {
        self.record(Damage { file: file.to_owned(), is_fatal: true, why: error.to_string() });
    }

    fn record(&self, damage: Damage) {
        let mut known = self.lock();
        if known.as_ref().is_some_and(|known| known.is_fatal >= damage.is_fatal) {
            return;
        }
        if known.is_none() {
            tracing::error!(why = damage.why, "stored data is damaged");
        }

        let write = || {
            let file = self.disk.open(NEW_PATH)?;
            file.set_bytes(0)?;
            file.write_at(0, damage.encode().as_bytes())?;
            file.sync_data()?;
            self.disk.rename(NEW_PATH, PATH)?;
            self.disk.sync_dir(DIR)
        };
        if let Err(error) = write() {
            tracing::warn!(%error, "cannot record the damage; the next start has to find it again");
        }

        *known = Some(damage);
    }

    /// Clears the record, after the damage has disappeared or was accepted by a salvage.
    pub(crate) fn clear(&self) -> Result<(), Error> {
        let mut known = self.lock();
        if known.is_some() {
            let removed = match self.disk.remove(PATH) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                removed => removed.and_then(|()| self.disk.sync_dir(DIR)),
            };
            removed.map_err(Error::io(PATH))?;
            *known = None;
        }
        Ok(())
    }
}
