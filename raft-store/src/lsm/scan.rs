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
    FrozenMemtable, KeyRange, Memtable, Tables, Value, Write,
    merge::Merge,
    sstable::{Entry, KeyHash},
};
use crate::Error;

const BATCH_ROWS_MIN: usize = 8;
const BATCH_ROWS_MAX: usize = 128;
const BATCH_GROWTH: usize = 4;

/// An iterator over the rows of a range, in ascending or descending key order.
pub struct Scan {
    tables: Tables,
    cursor: Cursor,
    /// The iterator over the on-disk layers, and the generation at which it was created.
    disk_rows: Option<(u64, DiskRows)>,
    rows: VecDeque<(Vec<u8>, Value)>,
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

/// A peekable iterator over the on-disk layers.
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
        Scan { tables, cursor, disk_rows: None, rows: VecDeque::new(), rows_read: 0 }
    }

    /// The number of rows read so far, including buffered rows that were not yet returned.
    pub fn rows_read(&self) -> u64 {
        self.rows_read
    }

    fn fetch(&mut self) -> Result<(), Error> {
        loop {
            let (generation, active, frozen, sstables) = {
                let layers = self.tables.layers();
                let active = self.cursor.of(&layers.active);
                (layers.generation, active, layers.frozen.clone(), layers.sstables.clone())
            };
            let disk_rows = match self.disk_rows.take() {
                Some((of, disk_rows)) if of == generation => disk_rows,
                _ => {
                    let Cursor { selection, backward, .. } = &self.cursor;
                    DiskRows::new(Merge::new(self.tables.base_if_used(), &sstables, selection, *backward)?)
                }
            };
            let (_, disk_rows) = self.disk_rows.insert((generation, disk_rows));
            let (rows, next) = self.cursor.read_batch(disk_rows, &frozen, active)?;
            // If the generation has changed, rows newer than our layers may have reached the base table: retry.
            if self.tables.layers().generation == generation {
                self.rows_read += rows.len() as u64;
                self.rows = rows;
                self.cursor.advance(next);
                return Ok(());
            }
            self.disk_rows = None;
        }
    }
}

impl Iterator for Scan {
    type Item = (Vec<u8>, Value);

    fn next(&mut self) -> Option<Self::Item> {
        while self.rows.is_empty() && !self.cursor.is_empty() {
            self.fetch().unwrap_or_else(|error| self.tables.abort_read(error));
        }
        self.rows.pop_front()
    }
}

pub(super) type MemtableRows = Vec<(Vec<u8>, Option<Value>)>;
type MergedBatch = (VecDeque<(Vec<u8>, Value)>, Option<Vec<u8>>);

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
        let copy = |(key, write): (&Vec<u8>, &Write)| (key.clone(), write.value.clone());
        if self.backward {
            range.rev().take(self.batch_rows).map(copy).collect()
        } else {
            range.take(self.batch_rows).map(copy).collect()
        }
    }

    /// Reads a batch from each layer and merges them up to the *horizon*: the last key that all batches cover. Returns
    /// the rows and the horizon, which is `None` at the end of the range.
    pub(super) fn read_batch(
        &self,
        disk_rows: &mut DiskRows,
        frozen: &[Arc<FrozenMemtable>],
        active: MemtableRows,
    ) -> Result<MergedBatch, Error> {
        let frozen = frozen.iter().map(|frozen| self.of(&frozen.rows));
        let memtables: Vec<MemtableRows> = frozen.chain([active]).collect();

        // A memtable that returned a full batch may have more rows after its last key.
        let full = memtables.iter().filter(|rows| rows.len() == self.batch_rows);
        let ends = full.filter_map(|rows| rows.last()).map(|(key, _)| key.clone());
        let mut horizon = if self.backward { ends.max() } else { ends.min() };

        let mut merged: BTreeMap<Vec<u8>, Option<Value>> = BTreeMap::new();
        for memtable in memtables {
            merged.extend(memtable);
        }
        let mut read = 0;
        let is_within = |key: &[u8]| match &horizon {
            Some(horizon) if self.backward => key >= &horizon[..],
            Some(horizon) => key <= &horizon[..],
            None => true,
        };
        let mut last = None;
        while read < self.batch_rows
            && let Some(row) = disk_rows.next_if(is_within)?
        {
            read += 1;
            last = Some(row.key.to_vec());
            merged.entry(row.key.into()).or_insert(row.write.value);
        }
        if read == self.batch_rows {
            horizon = last;
        }
        if let Some(horizon) = &horizon {
            if self.backward {
                merged = merged.split_off(horizon);
            } else {
                let mut beyond = merged.split_off(horizon);
                merged.extend(beyond.remove_entry(horizon));
            }
        }
        let live = merged.into_iter().filter_map(|(key, value)| Some((key, value?)));
        let rows = if self.backward { live.rev().collect() } else { live.collect() };
        Ok((rows, horizon))
    }

    /// Advances past the horizon, or to the end of the range if there is none.
    pub(super) fn advance(&mut self, horizon: Option<Vec<u8>>) {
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
