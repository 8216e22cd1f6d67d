//! Range scans across all layers, in batches.
//!
//! Each batch is a consistent read, but entries may be applied between two batches, unless the
//! handle is [isolated](Tables::isolated). No lock is held during I/O or while the caller processes
//! rows.

use std::{cmp::Ordering, collections::VecDeque, ops::Bound, sync::Arc};

use super::{
    FrozenMemtable, KeyRange, Memtable, Stored, Tables, Value, Write,
    merge::Merge,
    pointer::Pointer,
    sstable::{Entry, Selection},
    value_log::Reader,
};
use crate::Error;

const BATCH_ROWS_MIN: usize = 8;
const BATCH_ROWS_MAX: usize = 128;
const BATCH_GROWTH: usize = 4;
/// A batch ends with the row from disk that crosses this size.
const BATCH_BYTES: usize = 256 << 10;

/// An iterator over the rows of a range, in ascending or descending key order. It reads a separated
/// value only when it yields its row.
pub struct Scan {
    tables: Tables,
    cursor: Cursor,
    /// The iterator over the SSTables of the version from which `rows` were read, and a reader of
    /// its values.
    disk: Option<(DiskRows, Reader)>,
    rows: VecDeque<Row>,
    rows_read: u64,
}

/// A row as it is stored.
pub(crate) struct Row {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Stored,
    pub(crate) sequence: u64,
}

impl Row {
    /// Returns `None` for a tombstone.
    pub(super) fn of((key, write): (Vec<u8>, Write<Stored>)) -> Option<Row> {
        Some(Row { key, value: write.value?, sequence: write.sequence })
    }
}

/// The unread part of a scan.
pub(super) struct Cursor {
    pub(super) selection: Selection,
    pub(super) backward: bool,
    /// The number of rows to read from each layer for the next batch.
    pub(super) batch_rows: usize,
}

/// A peekable iterator over the SSTables.
pub(super) struct DiskRows {
    rows: Merge,
    peeked: Option<Entry>,
}

impl DiskRows {
    pub(super) fn new(rows: Merge) -> DiskRows {
        DiskRows { rows, peeked: None }
    }

    fn next_if(&mut self, is_wanted: impl FnOnce(&[u8]) -> bool) -> Result<Option<Entry>, Error> {
        if self.peeked.is_none() {
            self.peeked = self.rows.next()?;
        }
        Ok(self.peeked.take_if(|row| is_wanted(&row.key)))
    }
}

impl Scan {
    pub(super) fn new(tables: Tables, selection: Selection, backward: bool) -> Scan {
        let cursor = Cursor { selection, backward, batch_rows: BATCH_ROWS_MIN };
        Scan { tables, cursor, disk: None, rows: VecDeque::new(), rows_read: 0 }
    }

    /// The number of rows read so far, including buffered rows that were not yet returned.
    pub fn rows_read(&self) -> u64 {
        self.rows_read
    }

    /// Yields only the keys, and so never reads the value log.
    pub fn keys(mut self) -> impl Iterator<Item = Vec<u8>> {
        std::iter::from_fn(move || self.next_stored().map(|row| row.key))
    }

    /// Yields the pointer of each separated value that is unreadable, where the scan itself would
    /// fail.
    pub fn checked(mut self) -> impl Iterator<Item = (Vec<u8>, Result<Value, Pointer>)> {
        std::iter::from_fn(move || {
            let Row { key, value, .. } = self.next_stored()?;
            let checked = match (value.pointer(), self.read(value)) {
                (_, Ok(value)) => Ok(value),
                (Some(pointer), Err(Error::Unreadable(_) | Error::Lost(_))) => Err(pointer),
                (_, Err(error)) => self.tables.abort_read(error),
            };
            Some((key, checked))
        })
    }

    fn read(&mut self, stored: Stored) -> Result<Value, Error> {
        let value = match stored {
            Stored::Inline(value) => value,
            Stored::Copied(_, copy) => Value::Bytes(copy),
            Stored::Separated { pointer, .. } => {
                let (_, values) = self.disk.as_mut().expect("the pointer was read from an SSTable");
                Value::Bytes(values.cached(pointer)?)
            }
        };
        self.tables.count_reads(0, value.encoded_bytes());
        Ok(value)
    }

    fn next_stored(&mut self) -> Option<Row> {
        while self.rows.is_empty() && !self.cursor.is_empty() {
            self.fetch().unwrap_or_else(|error| self.tables.abort_read(error));
        }
        self.rows.pop_front()
    }

    fn fetch(&mut self) -> Result<(), Error> {
        let (active, frozen, version) = {
            let layers = self.tables.shared.layers.read();
            let visible = self.tables.visible(&layers);
            (visible.active_batch(&self.cursor), visible.frozen.to_vec(), visible.version.clone())
        };

        // The iterator of the previous batch continues, unless the files have changed.
        let disk = match self.disk.take() {
            Some(disk) if Arc::ptr_eq(disk.1.version(), &version) => disk,
            _ => {
                let merge = version.merge(&self.cursor.selection, self.cursor.backward)?;
                (DiskRows::new(merge), Reader::new(self.tables.value_log().clone(), version))
            }
        };

        let writes = self.cursor.read_batch(&mut self.disk.insert(disk).0, &frozen, active)?;
        self.rows = writes.into_iter().filter_map(Row::of).collect();
        self.tables.count_reads(self.rows.len(), 0);
        self.rows_read += self.rows.len() as u64;
        Ok(())
    }
}

impl Iterator for Scan {
    type Item = (Vec<u8>, Value);

    fn next(&mut self) -> Option<Self::Item> {
        let Row { key, value, .. } = self.next_stored()?;
        let value = self.read(value).unwrap_or_else(|error| self.tables.abort_read(error));
        Some((key, value))
    }
}

pub(super) type MemtableRow<'a> = (&'a Vec<u8>, &'a Write<Value>);
pub(super) type MemtableRows = Vec<(Vec<u8>, Write<Stored>)>;

pub(super) fn copy((key, write): MemtableRow<'_>) -> (Vec<u8>, Write<Stored>) {
    (key.clone(), write.to_stored())
}

impl Cursor {
    pub(super) fn all(selection: Selection) -> Cursor {
        Cursor { selection, backward: false, batch_rows: BATCH_ROWS_MAX }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.selection.range.from >= self.selection.range.to
    }

    /// Compares two keys in the direction of the scan.
    pub(super) fn order(&self, one: &[u8], other: &[u8]) -> Ordering {
        if self.backward { other.cmp(one) } else { one.cmp(other) }
    }

    /// The next batch of a memtable. The cursor must not be empty.
    pub(super) fn batch_of<'a>(
        &self,
        memtable: &'a Memtable,
    ) -> impl Iterator<Item = MemtableRow<'a>> + use<'a> {
        let KeyRange { from, to } = &self.selection.range;
        self.batch(
            memtable.range::<[u8], _>((Bound::Included(&from[..]), Bound::Excluded(&to[..]))),
        )
    }

    /// The first rows in the direction of the scan.
    pub(super) fn batch<I: DoubleEndedIterator>(
        &self,
        mut rows: I,
    ) -> impl Iterator<Item = I::Item> + use<I> {
        let backward = self.backward;
        std::iter::from_fn(move || if backward { rows.next_back() } else { rows.next() })
            .take(self.batch_rows)
    }

    /// Reads a batch from each layer and merges them up to the *horizon*: the last key that all
    /// batches cover. Returns the newest write of each key, and advances past the horizon.
    pub(super) fn read_batch(
        &mut self,
        disk_rows: &mut DiskRows,
        frozen: &[Arc<FrozenMemtable>],
        active: MemtableRows,
    ) -> Result<MemtableRows, Error> {
        // A memtable that has a full batch may have more rows after its last key.
        let last_row = self.batch_rows - 1;
        let ends =
            frozen.iter().filter_map(|frozen| Some(self.batch_of(&frozen.rows).nth(last_row)?.0));
        let ends = ends.chain(active.get(last_row).map(|(key, _)| key));
        let mut horizon = ends.min_by(|one, other| self.order(one, other)).cloned();
        let is_within = |key: &[u8], horizon: &Option<Vec<u8>>| {
            horizon.as_ref().is_none_or(|horizon| self.order(key, horizon).is_le())
        };

        let mut on_disk = Vec::new();
        let mut bytes = 0;
        while let Some(row) = disk_rows.next_if(|key| is_within(key, &horizon))? {
            bytes += row.bytes();
            on_disk.push((row.key.to_vec(), row.write));
            if on_disk.len() == self.batch_rows || bytes >= BATCH_BYTES {
                horizon = Some(row.key.to_vec());
                break;
            }
        }

        // The newest layer comes first, and the stable sort keeps its row first among those with
        // the same key.
        let mut rows = active;
        rows.retain(|(key, _)| is_within(key, &horizon));
        for frozen in frozen.iter().rev() {
            rows.extend(
                self.batch_of(&frozen.rows)
                    .take_while(|(key, _)| is_within(key, &horizon))
                    .map(copy),
            );
        }
        rows.extend(on_disk);
        rows.sort_by(|(one, _), (other, _)| self.order(one, other));
        rows.dedup_by(|(later, _), (earlier, _)| later == earlier);

        self.advance(horizon);
        Ok(rows)
    }

    /// Advances past the horizon, or to the end of the range if there is none.
    fn advance(&mut self, horizon: Option<Vec<u8>>) {
        self.batch_rows = (self.batch_rows * BATCH_GROWTH).min(BATCH_ROWS_MAX);
        match horizon {
            None => self.selection.range.from = self.selection.range.to.clone(),
            Some(key) if self.backward => self.selection.range.to = key,
            Some(mut key) => {
                key.push(0);
                self.selection.range.from = key;
            }
        }
    }
}
