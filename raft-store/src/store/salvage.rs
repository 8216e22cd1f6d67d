//! Salvage: makes a damaged store usable again by discarding its unreadable data.
//!
//! This is an operator's last resort when no member has a good copy. SSTables are rewritten without their bad blocks,
//! the rows in sled are accepted as they are, and the log is truncated before its first bad record. A row in a bad
//! block is afterwards missing or has an older value, so a salvaged store must never rejoin other replicas.

use std::sync::Arc;

use crate::{
    Error, Options,
    damage::DamageRecord,
    disk::Disk,
    lsm::{KeyRange, OrderedTable, migrate::Migrator, sstable::SsTable, table_set::TableSet},
    wal::{self, segment},
};

/// The damage that a salvage has accepted.
#[derive(Debug, Default)]
pub struct Salvaged {
    /// A description of each loss.
    pub accepted: Vec<String>,
    /// The keys of the blocks that were dropped.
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

pub(super) fn salvage(
    disk: &Arc<dyn Disk>,
    base: Arc<dyn OrderedTable>,
    options: &Options,
) -> Result<Salvaged, Error> {
    let damage = Arc::new(DamageRecord::open(disk.clone())?);
    let diverged = damage.known().filter(|known| known.file.is_empty()).map(|known| known.why);
    let (mut accepted, mut dropped) = (Vec::from_iter(diverged), Vec::new());
    let mut is_all_suspect = !accepted.is_empty();
    let table_set = TableSet::new(disk.clone(), options.key, damage.clone())?;
    let migrator = Migrator::open(&**disk, base)?;
    let mut oldest = None;
    for table in table_set.open_all(migrator.scrubber.last().0)? {
        let bad = (0..table.blocks()).filter(|block| table.block(*block).is_err());
        let before = dropped.len();
        dropped.extend(bad.map(|block| table.block_keys(block)));
        let bad = dropped.len() - before;
        let table = if bad == 0 {
            table
        } else {
            accepted.push(format!("{}: dropped {bad} of {} blocks", table.name(), table.blocks()));
            without_bad_blocks(&table_set, &table)?
        };
        oldest.get_or_insert(table);
    }
    if migrator.accept(oldest.as_deref())? {
        accepted.push("the rows in sled differ from their checksum".to_owned());
        is_all_suspect = true;
    }
    accepted.extend(truncate_log(disk, options)?);
    damage.clear()?;
    Ok(Salvaged { accepted, dropped, is_all_suspect })
}

fn without_bad_blocks(table_set: &TableSet, table: &SsTable) -> Result<Arc<SsTable>, Error> {
    let file = table_set.new_file().map_err(Error::io("a new table"))?;
    let mut writer = file.writer();
    for row in (0..table.blocks()).filter_map(|block| table.block(block).ok()).flatten() {
        writer.put(&row.key, row.value().as_deref(), false)?;
    }
    table_set.put(&file, writer.finish(table.properties().clone())?)
}

/// Truncates the log until it opens. Returns a description of the loss, if any.
fn truncate_log(disk: &Arc<dyn Disk>, options: &Options) -> Result<Option<String>, Error> {
    let (mut first, mut wiped) = (None, None);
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
