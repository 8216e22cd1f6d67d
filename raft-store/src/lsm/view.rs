//! Views: consistent point-in-time reads for snapshots and backups, without stopping applies.
//!
//! A view freezes the active memtable and holds references to all memtables, SSTables and generations, which are
//! immutable. Their files stay on disk until the view is dropped.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use super::{
    FrozenMemtable, KeyRange, Stored, Tables, Version, Watermark, Watermarks,
    merge::Merge,
    scan::{Cursor, DiskRows},
    value_log::{Addresses, Pointer, ReadAhead, Reader, ValueLog},
};
use crate::Error;

impl Tables {
    /// Pins a point-in-time view of all rows.
    pub fn pin(&self) -> View {
        let mut layers = self.layers_mut();
        layers.pinned_bytes += layers.active_bytes;
        layers.freeze();
        let (frozen, version, watermarks) =
            (layers.frozen.clone(), layers.version.clone(), layers.watermarks.clone());
        View { tables: self.clone(), frozen, version, watermarks }
    }

    /// Estimates the size of some ranges on disk, without I/O.
    pub fn estimated_bytes(&self, ranges: &[KeyRange]) -> u64 {
        let version = self.version();
        ranges.iter().map(|range| disk_bytes(&version, range)).sum()
    }
}

/// Assumes that the value log is divided like the SSTables.
fn disk_bytes(version: &Version, range: &KeyRange) -> u64 {
    let Version { sstables, generations } = version;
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
        self.watermarks.get(&group).filter(|watermark| !watermark.is_metadata_only).and_then(Watermark::index)
    }

    /// The size of a range on disk, roughly.
    pub(crate) fn disk_bytes(&self, range: &KeyRange) -> u64 {
        disk_bytes(&self.version, range)
    }

    /// Iterates over the rows of some ranges, **in no particular order**: in key order, consecutive values would lie in
    /// different generations. Blocks on the disk. After an error, the iterator must not be used again.
    ///
    /// It sorts the keys of separated rows by address in windows of `window_bytes`, and opens each generation once for
    /// each window.
    pub fn rows(&self, ranges: Vec<KeyRange>, window_bytes: usize) -> ViewRows {
        ViewRows { stored: self.stored(ranges), window: Vec::new(), window_bytes, values: None }
    }

    /// Iterates over the rows of some ranges in key order, without reading the value log.
    pub(crate) fn stored(&self, ranges: Vec<KeyRange>) -> StoredRows {
        StoredRows { view: self.clone(), ranges: ranges.into(), range: None, batch: VecDeque::new() }
    }

    pub(crate) fn value_log(&self) -> &Arc<ValueLog> {
        self.tables.value_log()
    }

    /// Reads the value log at these addresses.
    pub(crate) fn values(&self, addresses: Addresses) -> ReadAhead {
        ReadAhead::new(Reader::new(self.value_log().clone(), self.version.clone()), addresses)
    }

    /// Fails if the store is closing, so that a long read ends.
    pub(crate) fn check_open(&self) -> Result<(), Error> {
        if self.tables.shared.checkpoints.is_closing() { Err(Error::Closed) } else { Ok(()) }
    }
}

/// The iterator of [`View::stored`].
pub(crate) struct StoredRows {
    view: View,
    ranges: VecDeque<KeyRange>,
    range: Option<(Cursor, DiskRows)>,
    batch: VecDeque<(Vec<u8>, Stored)>,
}

impl StoredRows {
    pub(crate) fn next(&mut self) -> Result<Option<(Vec<u8>, Stored)>, Error> {
        while self.batch.is_empty() {
            self.view.check_open()?;
            if let Some((cursor, disk_rows)) = self.range.as_mut().filter(|(cursor, _)| !cursor.is_empty()) {
                self.batch = cursor.read_batch(disk_rows, &self.view.frozen, Vec::new())?;
            } else if let Some(range) = self.ranges.pop_front() {
                let cursor = Cursor::all(range.into());
                let merge = Merge::new(&self.view.version.sstables, &cursor.selection, false)?;
                self.range = Some((cursor, DiskRows::new(merge)));
            } else {
                break;
            }
        }
        Ok(self.batch.pop_front())
    }
}

/// The iterator of [`View::rows`]. It yields inline rows at once, and collects a window of separated ones.
pub struct ViewRows {
    stored: StoredRows,
    window: Vec<(Vec<u8>, Pointer)>,
    window_bytes: usize,
    /// The values of a complete window, which is then sorted by descending address, and is read before further rows.
    values: Option<ReadAhead>,
}

impl ViewRows {
    fn try_next(&mut self) -> Result<Option<(Vec<u8>, Bytes)>, Error> {
        let values = loop {
            if let Some(values) = &mut self.values {
                break values;
            }
            let is_complete = match self.stored.next()? {
                Some((key, Stored::Inline(value))) => return Ok(Some((key, value.to_bytes()))),
                Some((key, Stored::Separated(pointer))) => {
                    // Keys of separated rows have about the same length.
                    let row_bytes = size_of::<(Vec<u8>, Pointer)>() + key.len();
                    self.window.push((key, pointer));
                    self.window.len() * row_bytes >= self.window_bytes
                }
                None => true,
            };
            if is_complete {
                self.window.sort_unstable_by_key(|(_, pointer)| std::cmp::Reverse(pointer.address));
                let addresses = self.window.iter().map(|(_, pointer)| pointer.addresses()).collect();
                self.values = Some(self.stored.view.values(addresses));
            }
        };
        let Some((key, pointer)) = self.window.pop() else { return Ok(None) };
        self.stored.view.check_open()?;
        let value = values.value(pointer)?;
        self.values.take_if(|_| self.window.is_empty());
        Ok(Some((key, value)))
    }
}

impl Iterator for ViewRows {
    type Item = Result<(Vec<u8>, Bytes), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.try_next().transpose()
    }
}
