//! Views: consistent point-in-time reads for snapshots and backups, without stopping applies.
//!
//! A view freezes the active memtable and holds references to all memtables, SSTables and
//! generations, which are immutable. Their files stay on disk until the view is dropped.

use std::{collections::VecDeque, sync::Arc};

use crc32c::crc32c;
use openraft::type_config::alias::LogIdOf;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::{
    FrozenMemtable, KeyRange, Stored, Tables, Version, Watermark, Watermarks, Write,
    pointer::Addresses,
    scan::{Cursor, DiskRows, Row},
    sstable::SsTable,
    value_log::{
        ReadAhead, Reader, ValueLog,
        repair::{Gaps, RepairedReader},
    },
};
use crate::{Error, types::Types};

impl Tables {
    /// Pins a point-in-time view of all rows.
    pub fn pin(&self) -> View {
        let mut layers = self.shared.layers.write();
        layers.pinned_bytes += layers.active_bytes;
        layers.freeze();

        View {
            tables: self.clone(),
            frozen: layers.frozen.clone(),
            version: layers.version.clone(),
            watermarks: layers.watermarks.clone(),
        }
    }

    /// Estimates the size of some ranges on disk, without I/O.
    pub fn estimated_bytes(&self, ranges: &[KeyRange]) -> u64 {
        let version = self.version();
        ranges.iter().map(|range| disk_bytes(&version, range)).sum()
    }
}

/// Assumes that the value log is divided like the SSTables.
fn disk_bytes(version: &Version, range: &KeyRange) -> u64 {
    let Version { sstables, generations, .. } = version;
    let bytes: u64 = sstables.iter().map(|table| table.bytes_of(range)).sum();
    let values: u64 = generations.iter().map(|it| it.disk_bytes().min(it.value_bytes())).sum();
    bytes + (values as f64 * bytes as f64 / version.sstable_bytes().max(1) as f64) as u64
}

/// A point-in-time view of all rows.
#[derive(Clone)]
pub struct View {
    watermarks: Watermarks,
    tables: Tables,
    frozen: Vec<Arc<FrozenMemtable>>,
    version: Arc<Version>,
}

impl View {
    /// The applied index of a group in this view, or `None` if the view has no rows of the group.
    pub fn applied(&self, group: u64) -> Option<u64> {
        if self.version.suspended.contains_key(&group) {
            return None;
        }
        self.watermarks
            .get(&group)
            .filter(|watermark| !watermark.is_metadata_only)
            .and_then(Watermark::index)
    }

    pub(crate) fn forks(&self, group: u64) -> &[LogIdOf<Types>] {
        self.watermarks.get(&group).map_or(&[], |watermark| &watermark.forks)
    }

    /// See [`Store::migrated_at`](crate::Store::migrated_at).
    pub(crate) fn migrated_at(&self, group: u64) -> u64 {
        self.watermarks.get(&group).map_or(0, |watermark| watermark.migrated_at)
    }

    /// The size of a range on disk, roughly.
    pub(crate) fn disk_bytes(&self, range: &KeyRange) -> u64 {
        disk_bytes(&self.version, range)
    }

    /// The sequence number of a group's last put. Every row that is written later has a higher one.
    pub fn sequence(&self, group: u64) -> u64 {
        self.watermarks.get(&group).map_or(0, |watermark| watermark.sequence)
    }

    /// The newest layers, which have all writes of a group after the entry `index`, and the last
    /// sequence number of the older ones. It keeps all layers if that is not known.
    pub(crate) fn since(&self, group: u64, ranges: &[KeyRange], index: u64) -> (View, u64) {
        let tables = &self.version.sstables;
        let watermark = |table: &SsTable| table.properties().watermarks.get(&group).cloned();
        let applied = |table: &SsTable| watermark(table)?.index();
        let older = tables.iter().take_while(|table| applied(table) <= Some(index)).count();

        // A watermark counts neither the rows of a restore, which precede the first entry, nor
        // those that are on other nodes.
        let last_older = tables[..older].last().and_then(|table| watermark(table));
        let last_older = last_older.filter(|it| it.applied.is_some() && !it.is_metadata_only);
        // A snapshot deletes rows without a tombstone.
        let mut cleared = self.version.cleared_from(older);
        let has_snapshot = cleared.any(|it| ranges.iter().any(|range| range.overlaps(it)));
        let Some(last_older) = last_older.filter(|_| !has_snapshot) else {
            return (self.clone(), 0);
        };

        let version = Version { sstables: tables[older..].to_vec(), ..(*self.version).clone() };
        (View { version: Arc::new(version), ..self.clone() }, last_older.sequence)
    }

    /// A hash of the rows of some ranges and their sequence numbers. A separated value counts by
    /// its checksum, so sled is not read. Blocks.
    pub fn hash(&self, ranges: Vec<KeyRange>) -> Result<u128, Error> {
        let mut rows = self.rows(ranges);
        let mut sum = 0_u128;
        while let Some(Row { key, value, sequence }) = rows.next()? {
            let digest = match value {
                Stored::Separated { pointer, .. } | Stored::Copied(pointer, _) => {
                    pointer.crc.into()
                }
                Stored::Inline(value) if self.value_log().is_separated(&key) => {
                    crc32c(&value.to_bytes()).into()
                }
                Stored::Inline(value) => xxh3_64(&value.to_bytes()),
            };
            sum = sum
                .wrapping_add(xxh3_128_with_seed(&key, digest ^ sequence.rotate_left(u32::BITS)));
        }
        Ok(sum)
    }

    /// Iterates over the rows of some ranges in key order, without reading the value log.
    pub(crate) fn rows(&self, ranges: Vec<KeyRange>) -> ViewRows {
        ViewRows { view: self.clone(), ranges: ranges.into(), range: None, batch: VecDeque::new() }
    }

    fn value_log(&self) -> &Arc<ValueLog> {
        self.tables.value_log()
    }

    /// Reads the value log at these addresses.
    pub(crate) fn values(&self, addresses: Addresses) -> ReadAhead {
        ReadAhead::new(Reader::new(self.value_log().clone(), self.version.clone()), addresses)
    }

    pub(crate) fn repaired_values(&self, gaps: Gaps) -> RepairedReader {
        RepairedReader::new(self.tables.clone(), self.version.clone(), gaps)
    }

    /// Fails if the store is closing, so that a long read ends.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        if self.tables.is_closing() { Err(Error::Closed) } else { Ok(()) }
    }
}

/// The iterator of [`View::rows`].
pub(crate) struct ViewRows {
    view: View,
    ranges: VecDeque<KeyRange>,
    range: Option<(Cursor, DiskRows)>,
    batch: VecDeque<(Vec<u8>, Write<Stored>)>,
}

impl ViewRows {
    pub(crate) fn next(&mut self) -> Result<Option<Row>, Error> {
        while let Some(write) = self.next_write()? {
            if let Some(row) = Row::of(write) {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    /// The next key with its newest write, which may be a tombstone.
    pub(crate) fn next_write(&mut self) -> Result<Option<(Vec<u8>, Write<Stored>)>, Error> {
        while self.batch.is_empty() {
            self.view.check_open()?;
            if let Some((cursor, disk_rows)) =
                self.range.as_mut().filter(|(cursor, _)| !cursor.is_empty())
            {
                self.batch = cursor.read_batch(disk_rows, &self.view.frozen, Vec::new())?.into();
            } else if let Some(range) = self.ranges.pop_front() {
                let cursor = Cursor::all(range.into());
                let merge = self.view.version.merge(&cursor.selection, false)?;
                self.range = Some((cursor, DiskRows::new(merge)));
            } else {
                break;
            }
        }
        Ok(self.batch.pop_front())
    }
}
