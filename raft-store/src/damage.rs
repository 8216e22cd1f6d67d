//! The durable record of the damage to SSTables and to the log that was detected while the store
//! was open.
//!
//! Every reader that finds bad bytes reports them here: foreground reads, compaction, snapshots,
//! backups and the [scrub](crate::scrub). The record is a small file next to the SSTables, so the
//! next start knows about the damage without reading the same bytes again.
//!
//! Damage is *latent* while every reader that has met it could fail alone. Checksums keep bad bytes
//! from being served, so the store keeps running. Damage is *fatal* if an apply or a decision
//! needed those bytes, or if the rows are readable but wrong: the store stops, and opens again with
//! the affected groups [suspended](crate::StateMachine::suspend).
//!
//! At startup the store verifies the files that the record names, and forgets those that are
//! intact: the read error may have been transient, or an operator may have restored the file.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{
    Error,
    disk::{Disk, SSTABLE_DIR as DIR},
};

const NAME: &str = "damage";
const PATH: &str = "sstables/damage";
const NEW_PATH: &str = "sstables/new-damage";

/// The extent of some damage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A file in which a checksum does not match.
    File(String),
    /// The rows of a group.
    Rows(u64),
    /// The rows and the log of a group. Its vote is intact.
    Replica(u64),
    /// Everything.
    Store,
}

/// One instance of damage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    pub(crate) place: Place,
    pub(crate) is_fatal: bool,
    pub(crate) why: String,
}

impl Damage {
    /// One line of text, for operators to read: severity, place and reason, separated by tabs.
    fn encode(&self) -> String {
        let severity = if self.is_fatal { "fatal" } else { "latent" };
        let place = match &self.place {
            Place::File(path) => format!("file {path}"),
            Place::Rows(group) => format!("rows {group}"),
            Place::Replica(group) => format!("replica {group}"),
            Place::Store => "store".to_owned(),
        };
        format!("{severity}\t{place}\t{}\n", self.why.replace('\n', " "))
    }

    /// Parses a line. An unreadable one counts as fatal damage to everything.
    fn decode(line: &str) -> Damage {
        let mut fields = line.splitn(3, '\t');
        let mut field = || fields.next().unwrap_or_default();
        let is_latent = field() == "latent";
        let place = match field().split_once(' ') {
            Some(("file", path)) => Place::File(path.to_owned()),
            Some(("rows", group)) => group.parse().map_or(Place::Store, Place::Rows),
            Some(("replica", group)) => group.parse().map_or(Place::Store, Place::Replica),
            _ => Place::Store,
        };

        let is_fatal = !is_latent || !matches!(place, Place::File(_));
        Damage { place, is_fatal, why: field().to_owned() }
    }
}

/// The damage that is known, in memory and on disk.
pub(crate) struct DamageRecord {
    disk: Arc<dyn Disk>,
    /// At most one for each place.
    known: Mutex<Vec<Damage>>,
    /// Held while the file is written, so that readers of `known` never wait for the disk.
    writing: Mutex<()>,
    /// The file of the latest report.
    latest: Mutex<Option<String>>,
}

impl DamageRecord {
    pub(crate) fn open(disk: Arc<dyn Disk>) -> Result<DamageRecord, Error> {
        disk.create_dir(DIR).map_err(Error::io(DIR))?;

        let read = || {
            if !disk.list(DIR)?.iter().any(|name| name == NAME) {
                return Ok(Vec::new());
            }
            let file = disk.open(PATH)?;
            let mut text = vec![0; file.bytes()? as usize];
            file.read_at(0, &mut text)?;
            Ok(String::from_utf8_lossy(&text).lines().map(Damage::decode).collect())
        };
        let known = Mutex::new(read().map_err(Error::io(PATH))?);
        Ok(DamageRecord { disk, known, writing: Mutex::default(), latest: Mutex::default() })
    }

    pub(crate) fn known(&self) -> Vec<Damage> {
        self.known.lock().clone()
    }

    /// Records latent damage to a file.
    pub(crate) fn found(&self, file: &str, error: &Error) {
        *self.latest.lock() = Some(file.to_owned());
        self.record(Damage {
            place: Place::File(file.to_owned()),
            is_fatal: false,
            why: error.to_string(),
        });
    }

    /// Makes the most recently reported damage fatal, because the store cannot continue without
    /// those bytes.
    pub(crate) fn escalate(&self, error: &Error) {
        let latest = self.latest.lock().clone();
        if let Some(file) = latest {
            self.found_fatal(Place::File(file), error);
        }
    }

    /// Records fatal damage.
    pub(crate) fn found_fatal(&self, place: Place, error: &Error) {
        self.record(Damage { place, is_fatal: true, why: error.to_string() });
    }

    fn record(&self, damage: Damage) {
        let _writing = crate::threads::lock(&self.writing);
        let mut known = self.known();
        match known.iter_mut().find(|known| known.place == damage.place) {
            Some(known) if known.is_fatal >= damage.is_fatal => return,
            Some(known) => *known = damage,
            None => {
                tracing::error!(why = damage.why, "stored data is damaged");
                known.push(damage);
            }
        }

        if let Err(error) = self.write(&known) {
            tracing::warn!(%error, "cannot record the damage; the next start has to find it again");
        }
        *self.known.lock() = known;
    }

    /// Forgets the damage that has disappeared, was repaired, or was accepted by a salvage.
    pub(crate) fn forget(&self, is_gone: impl Fn(&Damage) -> bool) -> Result<(), Error> {
        if !self.known().iter().any(&is_gone) {
            return Ok(());
        }

        let _writing = crate::threads::lock(&self.writing);
        let mut known = self.known();
        known.retain(|damage| !is_gone(damage));
        self.write(&known).map_err(Error::io(PATH))?;
        *self.known.lock() = known;
        Ok(())
    }

    fn write(&self, known: &[Damage]) -> std::io::Result<()> {
        if known.is_empty() {
            return match self.disk.remove(PATH) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                removed => removed.and_then(|()| self.disk.sync_dir(DIR)),
            };
        }

        let file = self.disk.open(NEW_PATH)?;
        file.set_bytes(0)?;
        file.write_at(0, known.iter().map(Damage::encode).collect::<String>().as_bytes())?;
        file.sync_data()?;
        self.disk.rename(NEW_PATH, PATH)?;
        self.disk.sync_dir(DIR)
    }
}
