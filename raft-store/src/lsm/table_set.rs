//! The set of SSTable files in the directory `sstables`.
//!
//! There is no manifest. The name of a table is the range of checkpoint numbers that it covers, and
//! a table is committed by an atomic rename. Invariant: the live tables cover consecutive ranges,
//! starting at 1. Recovery deletes a table that is covered by a compacted table, and reports a gap
//! as damage.

use std::{
    cmp::Reverse,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use super::{
    KeyRange,
    sstable::{Properties, SsTable, Writer},
    value_log::Appended,
};
use crate::{
    Corruption, DamagedFile, Error, Key, Mismatch,
    damage::DamageRecord,
    disk::{Disk, DiskFile, SSTABLE_DIR as DIR, encrypted::EncryptedFile},
    mutant::{self, Bug},
};

const NEW: &str = "new-";

pub(crate) struct TableSet {
    disk: Arc<dyn Disk>,
    key: Option<Key>,
    partition: fn(&[u8]) -> KeyRange,
    pub(crate) is_filtered: fn(&[u8]) -> bool,
    pub(crate) meta_bytes_max: usize,
    damage: Arc<DamageRecord>,
    next_new: AtomicU64,
}

/// A temporary file, which is deleted on drop unless it was [added](TableSet::put) to the table
/// set.
pub(crate) struct NewFile {
    disk: Arc<dyn Disk>,
    name: String,
    file: Arc<dyn DiskFile>,
    partition: fn(&[u8]) -> KeyRange,
    is_filtered: fn(&[u8]) -> bool,
    meta_bytes_max: usize,
    is_kept: AtomicBool,
}

impl NewFile {
    /// `meta_bytes` is the memory that the existing tables take. The new one may take half of the
    /// rest, which leaves some for those that follow it.
    pub(crate) fn writer(&self, meta_bytes: usize) -> Writer {
        let mut writer = Writer::new(self.name.clone(), self.file.clone());
        writer.meta_bytes_max = self.meta_bytes_max.saturating_sub(meta_bytes) / 2;
        writer.is_filtered = self.is_filtered;
        writer.partitioned(self.partition)
    }

    /// Whether the file has its final name, which may be durable.
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

    /// Opens the table that was written to this file.
    pub(crate) fn open(&self) -> Result<SsTable, Error> {
        SsTable::open(self.name.clone(), self.file.clone())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.is_kept() {
            // If this fails, the next start deletes the file.
            let _ = self.disk.remove(&self.name);
        }
    }
}

impl TableSet {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        key: Option<Key>,
        partition: fn(&[u8]) -> KeyRange,
        damage: Arc<DamageRecord>,
    ) -> Result<TableSet, Error> {
        disk.create_dir(DIR).map_err(Error::io(DIR))?;
        Ok(TableSet {
            disk,
            key,
            partition,
            is_filtered: |_| true,
            meta_bytes_max: usize::MAX,
            damage,
            next_new: AtomicU64::new(1),
        })
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.open(name)?;
        Ok(match self.key {
            Some(key) => Arc::new(EncryptedFile { file, key }),
            None => file,
        })
    }

    pub(crate) fn new_file(&self) -> io::Result<NewFile> {
        let name = format!("{DIR}/{NEW}{}", self.next_new.fetch_add(1, Ordering::Relaxed));
        let file = self.open(&name)?;
        Ok(NewFile {
            disk: self.disk.clone(),
            name,
            file,
            partition: self.partition,
            is_filtered: self.is_filtered,
            meta_bytes_max: self.meta_bytes_max,
            is_kept: AtomicBool::new(false),
        })
    }

    /// Whether the estimated live rows of these tables would take less than half of the free space.
    pub(crate) fn has_space_for(&self, tables: &[Arc<SsTable>]) -> bool {
        let sum = |of: fn(&SsTable) -> u64| tables.iter().map(|table| of(table)).sum::<u64>();
        // Each tombstone is assumed to hide one row, although that row may be in another table.
        let left = sum(SsTable::rows).saturating_sub(2 * sum(SsTable::tombstones));
        self.disk.free_bytes() / 2 > left * (sum(SsTable::bytes) / sum(SsTable::rows).max(1))
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    /// Whether a file is on this table set's disk.
    pub(crate) fn has(&self, file: &NewFile) -> bool {
        Arc::ptr_eq(&self.disk, &file.disk)
    }

    /// Makes a table durable under its final name.
    pub(crate) fn put(&self, file: &NewFile, table: SsTable) -> Result<Arc<SsTable>, Error> {
        let Properties { first, last, .. } = table.properties();
        let name = format!("{DIR}/{first:016x}-{last:016x}");
        if !mutant::is(Bug::NoTableFlush) {
            table.sync()?;
        }

        self.disk.rename(&file.name, &name).map_err(Error::io(name.clone()))?;
        file.is_kept.store(true, Ordering::Relaxed);
        self.disk.sync_dir(DIR).map_err(Error::io(DIR))?;
        Ok(Arc::new(table.stored(name, self.damage.clone())))
    }

    /// Makes a table durable, and keeps the new generations that it points into.
    pub(crate) fn commit(
        &self,
        file: &NewFile,
        table: SsTable,
        values: &Appended,
    ) -> Result<Arc<SsTable>, Error> {
        let committed = match self.put(file, table) {
            Err(error) if error.is_full() && !file.is_kept() => return Err(error),
            // Only recovery can tell whether the table exists, so this must not be retried.
            Err(error) => Err(Error::io("a new table")(io::Error::other(error))),
            committed => committed,
        };

        for generation in &values.generations {
            generation.set_kept(true);
        }
        committed
    }

    /// Deletes the file of an obsolete table. Open handles stay readable.
    pub(crate) fn remove(&self, table: &SsTable) {
        if let Err(error) = self.disk.remove(table.name()) {
            tracing::warn!(%error, table = table.name(), "cannot delete an obsolete SSTable");
        }
    }

    /// Recovery: deletes leftover files, and opens the tables, oldest first.
    pub(crate) fn open_all(&self) -> Result<Vec<Arc<SsTable>>, Error> {
        let mut names = Vec::new();
        for name in self.disk.list(DIR).map_err(Error::io(DIR))? {
            if let Some((first, last)) = checkpoints(&name) {
                names.push((first, Reverse(last), format!("{DIR}/{name}")));
            } else if name.starts_with(NEW) {
                let name = format!("{DIR}/{name}");
                self.disk.remove(&name).map_err(Error::io(name))?;
            }
        }

        // The output of a compaction sorts before its inputs.
        names.sort();
        let mut tables = Vec::new();
        let mut reached = 0;
        for (first, Reverse(last), name) in names {
            if last <= reached {
                self.disk.remove(&name).map_err(Error::io(name))?;
                continue;
            }
            if first != reached + 1 {
                let what = Mismatch::TablesMissing { after: reached, before: first };
                return Err(Error::RowsLost(what));
            }

            let file = self.open(&name).map_err(Error::io(name.clone()))?;
            let table = SsTable::open(name.clone(), file)?;
            if (table.properties().first, table.properties().last) != (first, last) {
                return Err(Error::Tables(DamagedFile { path: name, what: Corruption::Misnamed }));
            }
            tables.push(Arc::new(table.stored(name, self.damage.clone())));
            reached = last;
        }
        Ok(tables)
    }
}

/// Parses a file name into its first and last checkpoint number.
fn checkpoints(name: &str) -> Option<(u64, u64)> {
    let (first, last) = name.split_once('-')?;
    Some((u64::from_str_radix(first, 16).ok()?, u64::from_str_radix(last, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::SimDisk;

    fn put(table_set: &TableSet, first: u64, last: u64) -> Arc<SsTable> {
        let file = table_set.new_file().expect("a file");
        let table = file
            .writer(0)
            .finish(Properties { first, last, ..Properties::default() })
            .expect("it is intact");
        table_set.put(&file, table).expect("it is durable")
    }

    fn found(table_set: &TableSet) -> Result<Vec<(u64, u64)>, Error> {
        let tables = table_set.open_all()?;
        Ok(tables.iter().map(|table| (table.properties().first, table.properties().last)).collect())
    }

    #[test]
    fn recovery_deletes_leftovers_and_detects_gaps() {
        let disk = SimDisk::new(1);
        let damage = Arc::new(DamageRecord::open(Arc::new(disk.clone())).expect("a directory"));
        let table_set = TableSet::new(Arc::new(disk.clone()), None, |_| KeyRange::all(), damage)
            .expect("a directory");
        std::mem::forget(table_set.new_file().expect("a file"));
        for (first, last) in [(1, 4), (5, 5), (6, 6), (5, 6), (7, 7)] {
            put(&table_set, first, last);
        }
        assert_eq!(found(&table_set).expect("they open"), [(1, 4), (5, 6), (7, 7)]);
        assert_eq!(disk.list(DIR).expect("names").len(), 3);
        table_set.remove(&put(&table_set, 8, 8));
        put(&table_set, 9, 9);
        assert!(matches!(found(&table_set), Err(Error::RowsLost(_))));
    }
}
