//! The merging iterator over SSTables. For each key the newest table wins.

use std::sync::Arc;

use super::{
    Write,
    sstable::{self, Entry, Selection, SsTable},
};
use crate::Error;

/// Combines two writes of the same key. A put that created the key and a later tombstone cancel out.
pub(super) fn merge_writes<V>(earlier: Option<Write<V>>, mut later: Write<V>) -> Option<Write<V>> {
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
    rows: sstable::Rows,
    next: Option<Entry>,
    /// The layer's table, if it has range tombstones.
    clearing: Option<Arc<SsTable>>,
}

impl Merge {
    /// Creates the iterator. `tables` must be ordered oldest first.
    pub(super) fn new(
        tables: &[Arc<SsTable>],
        selection: &Selection,
        backward: bool,
    ) -> Result<Merge, Error> {
        let mut layers = Vec::new();
        for table in tables {
            let clears = !table.properties().cleared.is_empty();
            if clears || table.may_have_any(selection) {
                let mut rows = sstable::Rows::new(table.clone(), selection.range.clone(), backward);
                let next = rows.next()?;
                if next.is_some() || clears {
                    layers.push(Layer { rows, next, clearing: clears.then(|| table.clone()) });
                }
            }
        }
        Ok(Merge { layers, backward })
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
