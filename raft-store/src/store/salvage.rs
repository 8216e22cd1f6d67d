//! Salvage: makes a damaged store usable again by discarding its unreadable data.
//!
//! This is an operator's last resort when no member has a good copy. SSTables are rewritten without
//! their bad blocks, and the log is truncated before its first bad record. A row is afterwards
//! missing or has an older value, so a salvaged store must never rejoin other replicas. The value
//! log needs no salvage: it has its own [repair](crate::lsm::value_log::repair), which loses no
//! key.

use std::sync::Arc;

use super::Files;
use crate::{
    Error, Options, Place,
    damage::DamageRecord,
    disk::Disk,
    lsm::{KeyRange, Write, sstable::SsTable, table_set::TableSet},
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
    /// Whether rows of a range may be missing or wrong. Ignores truncation of the log, which shows
    /// in its last index.
    pub fn affects(&self, range: &KeyRange) -> bool {
        self.is_all_suspect || self.dropped.iter().any(|dropped| dropped.overlaps(range))
    }

    /// The keys of the blocks that were dropped.
    pub fn dropped(&self) -> &[KeyRange] {
        &self.dropped
    }

    /// Rewrites a table without its bad blocks.
    fn rewrite(&mut self, table_set: &TableSet, table: &SsTable) -> Result<(), Error> {
        let file = table_set.new_file().map_err(Error::io("a new table"))?;
        let mut writer = file.writer(0);

        let mut blocks = 0;
        for block in 0..table.blocks() {
            let Ok(rows) = table.block(block) else {
                self.dropped.push(table.block_keys(block));
                blocks += 1;
                continue;
            };
            for row in rows {
                writer.put(&row.key, &Write { is_new: false, ..row.write })?;
            }
        }

        if blocks > 0 {
            self.accepted.push(format!(
                "{}: dropped {blocks} of {} blocks",
                table.name(),
                table.blocks()
            ));
        }
        table_set.put(&file, writer.finish(table.properties().clone())?).map(drop)
    }
}

pub(super) fn salvage(Files { disk, .. }: &Files, options: &Options) -> Result<Salvaged, Error> {
    let damage = Arc::new(DamageRecord::open(disk.clone())?);
    let diverged =
        damage.known().into_iter().filter(|known| !matches!(known.place, Place::File(_)));
    let accepted: Vec<String> = diverged.map(|known| known.why).collect();
    let mut salvaged =
        Salvaged { is_all_suspect: !accepted.is_empty(), accepted, dropped: Vec::new() };

    let table_set = TableSet::new(disk.clone(), options.key, options.partition, damage.clone())?;
    for table in table_set.open_all()? {
        table.verify_all();
        if table.is_damaged() {
            salvaged.rewrite(&table_set, &table)?;
        }
    }

    salvaged.accepted.extend(truncate_log(disk, options)?);
    damage.forget(|_| true)?;
    Ok(salvaged)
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

        // Zero the last segment from the damage on. If that cannot help, or did not, remove the
        // segment.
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
