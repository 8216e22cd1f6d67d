//! The merging iterator over SSTables and the base table. For each key the newest layer wins.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use super::{
    KeyRange, OrderedTable, Value, Write,
    scan::Selection,
    sstable::{self, Entry, SsTable},
};
use crate::{Error, keys};

const BASE_ROWS_MIN: usize = 8;
const BASE_ROWS_MAX: usize = 128;
const BASE_GROWTH: usize = 4;

/// Combines two writes of the same key. A put that created the key and a later tombstone cancel out.
pub(super) fn merge_writes(earlier: Option<Write>, mut later: Write) -> Option<Write> {
    match earlier {
        Some(earlier) if earlier.is_new && later.value.is_none() => None,
        Some(earlier) => {
            later.is_new = earlier.is_new;
            Some(later)
        }
        None => Some(later),
    }
}

/// Iterates over several layers in ascending or descending key order, yielding each key once.
pub(super) struct Merge {
    /// Oldest first.
    layers: Vec<Layer>,
    backward: bool,
}

struct Layer {
    rows: Source,
    next: Option<Entry>,
    /// The layer's table, if it has range tombstones.
    clearing: Option<Arc<SsTable>>,
}

enum Source {
    Base(BaseRows),
    SsTable(sstable::Rows),
}

impl Source {
    fn next(&mut self) -> Result<Option<Entry>, Error> {
        match self {
            Source::Base(rows) => rows.next(),
            Source::SsTable(rows) => rows.next(),
        }
    }
}

impl Merge {
    /// Creates the iterator. `tables` must be ordered oldest first.
    pub(super) fn new(
        base: Option<Arc<dyn OrderedTable>>,
        tables: &[Arc<SsTable>],
        selection: &Selection,
        backward: bool,
    ) -> Result<Merge, Error> {
        let range = &selection.range;
        let mut merge = Merge { layers: Vec::new(), backward };
        if let Some(base) = base {
            merge.add(Source::Base(BaseRows::new(base, range, backward)), None)?;
        }
        for table in tables {
            let clears = !table.properties().cleared.is_empty();
            if clears || table.may_have_any(selection) {
                let rows = sstable::Rows::new(table.clone(), range.clone(), backward);
                merge.add(Source::SsTable(rows), clears.then(|| table.clone()))?;
            }
        }
        Ok(merge)
    }

    fn add(&mut self, mut rows: Source, clearing: Option<Arc<SsTable>>) -> Result<(), Error> {
        let next = rows.next()?;
        if next.is_some() || clearing.is_some() {
            self.layers.push(Layer { rows, next, clearing });
        }
        Ok(())
    }

    /// The newest write of the next key, which may be a tombstone.
    pub(super) fn next(&mut self) -> Result<Option<Entry>, Error> {
        loop {
            let keys = self.layers.iter().filter_map(|layer| layer.next.as_ref()).map(|row| &row.key);
            let key = if self.backward { keys.max() } else { keys.min() };
            let Some(key) = key.cloned() else { return Ok(None) };
            let mut found = None;
            for layer in &mut self.layers {
                if layer.clearing.as_ref().is_some_and(|table| table.properties().clears(&key)) {
                    found = None;
                }
                if let Some(row) = layer.next.take_if(|row| row.key == key) {
                    layer.next = layer.rows.next()?;
                    found = merge_writes(found, row.write);
                }
            }
            if let Some(write) = found {
                return Ok(Some(Entry { key, write }));
            }
        }
    }
}

/// Reads the base table in batches of growing size.
struct BaseRows {
    base: Arc<dyn OrderedTable>,
    /// The remaining range, with the base table's key prefix.
    from: Vec<u8>,
    to: Vec<u8>,
    backward: bool,
    batch_rows: usize,
    rows: VecDeque<(Vec<u8>, Bytes)>,
    is_end: bool,
}

impl BaseRows {
    fn new(base: Arc<dyn OrderedTable>, range: &KeyRange, backward: bool) -> BaseRows {
        let (from, to) = (keys::user(&range.from), keys::user(&range.to));
        BaseRows { base, from, to, backward, batch_rows: BASE_ROWS_MIN, rows: VecDeque::new(), is_end: false }
    }

    fn next(&mut self) -> Result<Option<Entry>, Error> {
        if self.rows.is_empty() && !self.is_end {
            self.rows = self.base.range(&self.from, &self.to, self.batch_rows, self.backward)?.into();
            self.is_end = self.rows.len() < self.batch_rows;
            self.batch_rows = (self.batch_rows * BASE_GROWTH).min(BASE_ROWS_MAX);
            match self.rows.back() {
                Some((last, _)) if self.backward => self.to.clone_from(last),
                Some((last, _)) => self.from = [last, &[0][..]].concat(),
                None => {}
            }
        }
        Ok(self.rows.pop_front().map(|(key, value)| {
            let write = Write { value: Some(Value::Bytes(value)), is_new: true };
            Entry { key: Bytes::from(key).slice(1..), write }
        }))
    }
}
