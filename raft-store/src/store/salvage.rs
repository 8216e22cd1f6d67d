//! Salvage: makes a damaged store usable again by discarding its unreadable data.
//!
//! This is an operator's last resort when no member has a good copy. SSTables are rewritten without their bad blocks
//! and without the rows whose values are unreadable in sled, and the log is truncated before its first bad record. Such
//! a row is afterwards missing or has an older value, so a salvaged store must never rejoin other replicas.

use std::sync::Arc;

use super::Files;
use crate::{
    Error, Options,
    damage::DamageRecord,
    disk::Disk,
    lsm::{
        KeyRange, Stored, Value, Version, Write,
        pointer::{Addresses, Pointer},
        sstable::SsTable,
        table_set::TableSet,
        value_log::{self, Reader, ValueLog, gc},
    },
    wal::{self, segment},
};

/// The damage that a salvage has accepted.
#[derive(Debug, Default)]
pub struct Salvaged {
    /// A description of each loss.
    pub accepted: Vec<String>,
    /// The keys of the rows that were dropped.
    dropped: Vec<KeyRange>,
    /// An unknown set of rows is missing or wrong.
    is_all_suspect: bool,
}

impl Salvaged {
    /// Whether rows of a range may be missing or wrong. Ignores truncation of the log, which shows in its last index.
    pub fn affects(&self, range: &KeyRange) -> bool {
        self.is_all_suspect
            || self.dropped.iter().any(|dropped| dropped.from < range.to && range.from < dropped.to)
    }
}

pub(super) fn salvage(Files { disk, databases, .. }: &Files, options: &Options) -> Result<Salvaged, Error> {
    let damage = Arc::new(DamageRecord::open(disk.clone())?);
    let diverged = damage.known().filter(|known| known.file.is_empty()).map(|known| known.why);
    let mut salvaged = Salvaged { is_all_suspect: diverged.is_some(), ..Salvaged::default() };
    salvaged.accepted.extend(diverged);

    let table_set = TableSet::new(disk.clone(), options.key, damage.clone())?;
    let sstables = table_set.open_all()?;
    let (log, generations) =
        ValueLog::open(databases.clone(), options.value_log(), damage.clone(), &sstables)?;
    let version = Arc::new(Version { sstables, generations });

    let mut bad = Vec::new();
    for generation in &version.generations {
        log.repair(generation);
        if is_lost(log.verify_all(generation))? {
            bad.push(generation.clone());
        }
    }
    let mut suspect = version.missing_addresses();
    suspect.extend(bad.iter().map(|generation| generation.addresses()));

    let mut values = Reader::new(log.clone(), version.clone());
    let mut intact = Version::clone(&version);
    for table in &mut intact.sstables {
        let is_suspect = suspect.iter().any(|range| table.references().overlaps(range));
        if is_suspect || (0..table.blocks()).any(|block| table.block(block).is_err()) {
            *table = salvaged.rewrite(&table_set, table, &suspect, &mut values)?;
        }
    }

    // Recovery prefers the rewritten generation, and deletes one that no row points into.
    let intact = Arc::new(intact);
    for generation in bad {
        if intact.sstables.iter().any(|table| table.references().overlaps(&generation.addresses())) {
            gc::rewrite(&log, &intact, &[generation])?;
        }
    }

    salvaged.accepted.extend(truncate_log(disk, options)?);
    damage.clear()?;
    Ok(salvaged)
}

/// Whether a read of the value log has found damage. Any other error ends the salvage.
fn is_lost<T>(read: Result<T, Error>) -> Result<bool, Error> {
    match read {
        Ok(_) => Ok(false),
        Err(error) if value_log::is_unreadable(&error) => Ok(true),
        Err(error) => Err(error),
    }
}

impl Salvaged {
    /// Rewrites a table without its bad blocks, and without the rows whose `suspect` values are unreadable.
    fn rewrite(
        &mut self,
        table_set: &TableSet,
        table: &SsTable,
        suspect: &Addresses,
        values: &mut Reader,
    ) -> Result<Arc<SsTable>, Error> {
        let file = table_set.new_file().map_err(Error::io("a new table"))?;
        let mut writer = file.writer();

        let mut blocks = 0;
        let mut rows = 0;
        for block in 0..table.blocks() {
            let Ok(found) = table.block(block) else {
                self.dropped.push(table.block_keys(block));
                blocks += 1;
                continue;
            };

            for row in found {
                let mut is_unreadable = |pointer: Pointer| -> Result<bool, Error> {
                    Ok(suspect.overlaps(&pointer.addresses()) && is_lost(values.value(pointer))?)
                };
                let value = match row.write.value {
                    Some(Stored::Separated(pointer)) if is_unreadable(pointer)? => {
                        self.dropped
                            .push(KeyRange { from: row.key.to_vec(), to: [&row.key[..], &[0]].concat() });
                        rows += 1;
                        None
                    }
                    // The next compaction appends it to the value log again.
                    Some(Stored::Copied(pointer, copy)) if is_unreadable(pointer)? => {
                        Some(Stored::Inline(Value::Bytes(copy)))
                    }
                    intact => intact,
                };
                writer.put(&row.key, &Write { value, sequence: row.write.sequence, is_new: false })?;
            }
        }

        if blocks > 0 {
            self.accepted.push(format!("{}: dropped {blocks} of {} blocks", table.name(), table.blocks()));
        }
        if rows > 0 {
            let dir = value_log::DIR;
            self.accepted
                .push(format!("{}: dropped {rows} rows that are unreadable in {dir}/", table.name()));
        }

        table_set.put(&file, writer.finish(table.properties().clone())?)
    }
}

/// Truncates the log until it opens. Returns a description of the loss, if any.
fn truncate_log(disk: &Arc<dyn Disk>, options: &Options) -> Result<Option<String>, Error> {
    let mut first = None;
    let mut wiped = None;
    loop {
        let error = match wal::open(disk.clone(), options.wal, true) {
            Ok((wal, _)) => return wal.close().map(|()| first),
            Err(error) if error.is_damage() => error,
            Err(error) => return Err(error),
        };
        first.get_or_insert_with(|| format!("{error}; dropped the log from there on"));

        let names = disk.list(segment::DIR).map_err(Error::io(segment::DIR))?;
        let Some(last) = names.iter().filter_map(|name| segment::number(name)).max() else {
            return Err(error);
        };
        let last = segment::path(last);

        // Zero the last segment from the damage on. If that cannot help, or did not, remove the segment.
        let cut = match error {
            Error::Corrupt { segment, offset, .. }
                if segment == last
                    && offset > segment::HEADER_BYTES
                    && wiped != Some((last.clone(), offset)) =>
            {
                wiped = Some((segment, offset));
                disk.open(&last).and_then(|file| {
                    file.preallocate(offset, file.bytes()?)?;
                    file.sync_data()
                })
            }
            _ => disk.remove(&last).and_then(|()| disk.sync_dir(segment::DIR)),
        };
        cut.map_err(Error::io(last))?;
    }
}
