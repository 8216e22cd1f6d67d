//! Range scans across all layers, in batches.
//!
//! Each batch is a consistent read, but entries may be applied between two batches; use a [`View`](super::View) for a
//! point-in-time read. No lock is held during I/O or while the caller processes rows.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use super::{
    FrozenMemtable, KeyRange, Memtable, Stored, Tables, Value, Write,
    merge::Merge,
    sstable::{Entry, KeyHash},
    value_log::Reader,
};
use crate::Error;

const BATCH_ROWS_MIN: usize = 8;
const BATCH_ROWS_MAX: usize = 128;
const BATCH_GROWTH: usize = 4;
/// A batch ends with the row from disk that crosses this size.
const BATCH_BYTES: usize = 256 << 10;

/// An iterator over the rows of a range, in ascending or descending key order. It reads a separated value only
/// when it yields its row.
pub struct Scan {
    tables: Tables,
    cursor: Cursor,
    /// The iterator over the SSTables of the version from which `rows` were read, and a reader of its values.
    disk: Option<(DiskRows, Reader)>,
    rows: VecDeque<(Vec<u8>, Stored)>,
    rows_read: u64,
}

/// The keys that a scan selects.
#[derive(Clone)]
pub(super) struct Selection {
    pub(super) range: KeyRange,
    /// If set, every selected key is this prefix followed by a `u64`, so prefix Bloom filters apply.
    pub(super) prefix: Option<KeyHash>,
}

impl From<KeyRange> for Selection {
    fn from(range: KeyRange) -> Selection {
        Selection { range, prefix: None }
    }
}

impl Selection {
    pub(super) fn numbered(prefix: &[u8], numbers: Range<u64>) -> Selection {
        let key = |number: u64| [prefix, &number.to_be_bytes()].concat();
        let range = KeyRange { from: key(numbers.start), to: key(numbers.end) };
        Selection { range, prefix: Some(KeyHash::of_prefix(prefix)) }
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
        std::iter::from_fn(move || self.next_stored().map(|(key, _)| key))
    }

    fn next_stored(&mut self) -> Option<(Vec<u8>, Stored)> {
        while self.rows.is_empty() && !self.cursor.is_empty() {
            self.fetch().unwrap_or_else(|error| self.tables.abort_read(error));
        }
        self.rows.pop_front()
    }

    fn fetch(&mut self) -> Result<(), Error> {
        let (active, frozen, version) = {
            let layers = self.tables.layers();
            (self.cursor.of(&layers.active), layers.frozen.clone(), layers.version.clone())
        };
        let disk = match self.disk.take() {
            Some(disk) if Arc::ptr_eq(disk.1.version(), &version) => disk,
            _ => {
                let merge = Merge::new(&version.sstables, &self.cursor.selection, self.cursor.backward)?;
                (DiskRows::new(merge), Reader::new(self.tables.value_log().clone(), version))
            }
        };
        self.rows = self.cursor.read_batch(&mut self.disk.insert(disk).0, &frozen, active)?;
        self.tables.count_reads(self.rows.len(), 0);
        self.rows_read += self.rows.len() as u64;
        Ok(())
    }
}

impl Iterator for Scan {
    type Item = (Vec<u8>, Value);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = match self.next_stored()? {
            (key, Stored::Inline(value)) => (key, value),
            (key, Stored::Separated(pointer)) => {
                let (_, values) = self.disk.as_mut().expect("the pointer was read from an SSTable");
                (
                    key,
                    Value::Bytes(
                        values.cached(pointer).unwrap_or_else(|error| self.tables.abort_read(error)),
                    ),
                )
            }
        };
        self.tables.count_reads(0, value.encoded_bytes());
        Some((key, value))
    }
}

pub(super) type MemtableRows = Vec<(Vec<u8>, Option<Stored>)>;

impl Cursor {
    pub(super) fn all(selection: Selection) -> Cursor {
        Cursor { selection, backward: false, batch_rows: BATCH_ROWS_MAX }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.selection.range.from >= self.selection.range.to
    }

    pub(super) fn of(&self, memtable: &Memtable) -> MemtableRows {
        if self.is_empty() {
            return Vec::new();
        }
        let range = memtable.range::<[u8], _>((
            std::ops::Bound::Included(&self.selection.range.from[..]),
            std::ops::Bound::Excluded(&self.selection.range.to[..]),
        ));
        let copy =
            |(key, write): (&Vec<u8>, &Write<Value>)| (key.clone(), write.value.clone().map(Stored::Inline));
        if self.backward {
            range.rev().take(self.batch_rows).map(copy).collect()
        } else {
            range.take(self.batch_rows).map(copy).collect()
        }
    }

    /// Reads a batch from each layer and merges them up to the *horizon*: the last key that all batches cover. Returns
    /// the rows, and advances past the horizon.
    pub(super) fn read_batch(
        &mut self,
        disk_rows: &mut DiskRows,
        frozen: &[Arc<FrozenMemtable>],
        active: MemtableRows,
    ) -> Result<VecDeque<(Vec<u8>, Stored)>, Error> {
        let frozen = frozen.iter().map(|frozen| self.of(&frozen.rows));
        let memtables: Vec<MemtableRows> = frozen.chain([active]).collect();

        // A memtable that returned a full batch may have more rows after its last key.
        let full = memtables.iter().filter(|rows| rows.len() == self.batch_rows);
        let ends = full.filter_map(|rows| rows.last()).map(|(key, _)| key.clone());
        let mut horizon = if self.backward { ends.max() } else { ends.min() };

        let mut merged: BTreeMap<Vec<u8>, Option<Stored>> = BTreeMap::new();
        for memtable in memtables {
            merged.extend(memtable);
        }
        let (mut read, mut bytes) = (0, 0);
        let is_within = |key: &[u8]| match &horizon {
            Some(horizon) if self.backward => key >= &horizon[..],
            Some(horizon) => key <= &horizon[..],
            None => true,
        };
        let mut last = None;
        while last.is_none()
            && let Some(row) = disk_rows.next_if(is_within)?
        {
            (read, bytes) = (read + 1, bytes + row.bytes());
            last = (read == self.batch_rows || bytes >= BATCH_BYTES).then(|| row.key.to_vec());
            merged.entry(row.key.to_vec()).or_insert(row.write.value);
        }
        horizon = last.or(horizon);
        if let Some(horizon) = &horizon {
            if self.backward {
                merged = merged.split_off(horizon);
            } else {
                let mut beyond = merged.split_off(horizon);
                merged.extend(beyond.remove_entry(horizon));
            }
        }
        let live = merged.into_iter().filter_map(|(key, value)| Some((key, value?)));
        self.advance(horizon);
        Ok(if self.backward { live.rev().collect() } else { live.collect() })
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
