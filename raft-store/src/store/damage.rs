//! The damage of a store, by group: what a start does about recorded damage, and what the store
//! reports.

use std::sync::Arc;

use super::{Inner, Store};
use crate::{
    Corruption, DamagedFile, Error, KeyRange, Machine, Place, SnapshotData,
    damage::{Damage, DamageRecord},
    lsm::{Version, Watermark},
    snapshot::Installation,
    wal::{
        record::{Head, Kind},
        segment,
    },
};

/// Verifies the recorded damage at a start, and fails if the store must not open. Segments need no
/// check here, because opening the log verifies all of them.
pub(super) fn check_recorded(
    record: &DamageRecord,
    version: &Version,
    has_replicas: bool,
) -> Result<(), Error> {
    let table = |name: &str| version.sstables.iter().find(|table| table.name() == name);
    for damage in record.known() {
        if let Place::File(name) = &damage.place
            && let Some(table) = table(name)
        {
            table.verify_all();
        }
    }
    record.forget(|damage| {
        matches!(&damage.place, Place::File(name) if !table(name).is_some_and(|table| table.is_damaged()))
    })?;

    for damage in record.known() {
        let is_tolerable = has_replicas && damage.place != Place::Store;
        if damage.is_fatal && !is_tolerable && affects(&damage, version, None, &[KeyRange::all()]) {
            return Err(Error::Recorded(damage.why));
        }
    }
    Ok(())
}

/// Whether some damage affects the rows of a group, or of any group, which lie in `ranges`.
fn affects(damage: &Damage, version: &Version, group: Option<u64>, ranges: &[KeyRange]) -> bool {
    match &damage.place {
        Place::Store => true,
        Place::Rows(damaged) | Place::Replica(damaged) => {
            group.is_none_or(|group| group == *damaged)
        }
        Place::File(name) => {
            let position = version.sstables.iter().position(|table| table.name() == name);
            let damaged =
                position.map(|position| version.damaged_ranges(position)).unwrap_or_default();
            damaged.iter().any(|damaged| ranges.iter().any(|range| range.overlaps(damaged)))
        }
    }
}

fn segment_of(damage: &Damage) -> Option<u64> {
    let Place::File(path) = &damage.place else { return None };
    segment::number(path.rsplit('/').next()?)
}

impl Store {
    /// A description of known damage that is not repaired yet. Unless there is also a
    /// [`fault`](Self::fault), the store keeps running and serves no damaged data.
    pub fn damage(&self) -> Option<String> {
        let recorded = self.inner.damage.known().into_iter().max_by_key(|damage| damage.is_fatal);
        recorded.map(|damage| damage.why).or_else(|| {
            let version = self.inner.tables.version();
            let generation =
                version.generations.iter().find(|generation| generation.is_damaged())?;
            Some(format!("{} is damaged", generation.path()))
        })
    }

    /// Whether the rows of an open group have damage that only a
    /// [refill](crate::StateMachine::refill) repairs.
    pub fn is_damaged(&self, group: u64) -> bool {
        !self.inner.damage_of(group).is_empty()
    }

    /// Whether the scrub has found a bad record in a segment. See
    /// [`replace_log`](Self::replace_log).
    pub fn is_log_damaged(&self) -> bool {
        self.inner.damage.known().iter().any(|damage| segment_of(damage).is_some())
    }

    /// Verifies all rows without rate limit. Fails with [`Error::Unreadable`] if only the value log
    /// is damaged, which then lists all its [repairs](crate::Tables::repairs). No entry may be
    /// applied concurrently.
    pub fn verify(&self) -> Result<(), Error> {
        let tables = &self.inner.tables;
        let version = tables.version();
        for table in &version.sstables {
            table.verify_all();
        }
        for damage in self.inner.damage.known() {
            if affects(&damage, &version, None, &[KeyRange::all()]) {
                return Err(Error::Recorded(damage.why));
            }
        }

        tables.verify_values()?;
        match tables.version().generations.iter().find(|generation| generation.is_damaged()) {
            Some(generation) => Err(Error::Unreadable(DamagedFile {
                path: generation.path(),
                what: Corruption::Unrepaired,
            })),
            None => Ok(()),
        }
    }

    /// Deletes the rows and the log of each group whose [replica](Place::Replica) has diverged. Its
    /// vote stays. Call it before any group is opened. Blocks.
    pub fn discard_diverged(&self, machine: &Arc<dyn Machine>) -> Result<(), Error> {
        let inner = &self.inner;
        for damage in inner.damage.known() {
            let Place::Replica(group) = damage.place else { continue };

            let installation = Installation {
                tables: &inner.tables,
                flusher: &inner.flusher,
                metrics: &inner.snapshots,
                group,
                ranges: machine.ranges(group),
                watermark: Watermark::default(),
            };
            installation.run(&SnapshotData::metadata_only())?;

            let head = Head { group, kind: Kind::Reset, term: 0, index: 0 };
            let mut batch = inner.wal.batch();
            batch.put(&head, |_| {});
            batch.submit(None);
            inner.wal.barrier()?;
            inner.recovered.lock().entry(group).or_default().reset();

            // After a crash before this, the next start repeats both steps.
            inner.damage.forget(|known| known.place == damage.place)?;
            tracing::warn!(
                group,
                why = damage.why,
                "discarded a replica, which the other nodes resync"
            );
        }
        Ok(())
    }
}

impl Inner {
    /// The known damage to the rows of a group.
    pub(super) fn damage_of(&self, group: u64) -> Vec<Damage> {
        let mut known = self.damage.known();
        known.retain(|damage| {
            let ranges = self.ranges.lock().get(&group).cloned().unwrap_or_default();
            affects(damage, &self.tables.version(), Some(group), &ranges)
        });
        known
    }

    /// Forgets the damage of files that were deleted.
    pub(super) fn forget_deleted_files(&self) {
        let is_deleted = |damage: &Damage| match (&damage.place, segment_of(damage)) {
            (_, Some(number)) => !self.wal.segment_numbers().contains(&number),
            (Place::File(name), None) => {
                self.tables.version().sstables.iter().all(|table| table.name() != name)
            }
            _ => false,
        };
        if let Err(error) = self.damage.forget(is_deleted) {
            tracing::debug!(%error, "cannot remove the record of damage to a deleted file");
        }
    }
}
