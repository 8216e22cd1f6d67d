//! Several tables read as one: sorted ones, laid over each other and over the durable table.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;

use super::{
    KeyRange, OrderedTable, Value, Write,
    scan::Sought,
    sstable::{self, Entry, SsTable},
};
use crate::{Error, keys};

const BASE_ROWS_MIN: usize = 8;
const BASE_ROWS_MAX: usize = 128;
const BASE_GROWTH: usize = 4;

/// A later write laid over an earlier one of the same row. Nothing is left if no layer below knows of the row.
pub(super) fn lay_over(earlier: Option<Write>, mut later: Write) -> Option<Write> {
    match earlier {
        Some(earlier) if earlier.is_new && later.value.is_none() => None,
        Some(earlier) => {
            later.is_new = earlier.is_new;
            Some(later)
        }
        None => Some(later),
    }
}

/// The rows of several layers in order, or last first, each once.
pub(super) struct Merge {
    /// Oldest first.
    layers: Vec<Layer>,
    backward: bool,
}

struct Layer {
    rows: Source,
    next: Option<Entry>,
    /// Who clears ranges of older layers.
    clearing: Option<Arc<SsTable>>,
}

enum Source {
    Base(BaseRows),
    Sorted(sstable::Rows),
}

impl Source {
    fn next(&mut self) -> Result<Option<Entry>, Error> {
        match self {
            Source::Base(rows) => rows.next(),
            Source::Sorted(rows) => rows.next(),
        }
    }
}

impl Merge {
    /// `tables` are in the order of their age, oldest first.
    pub(super) fn new(
        base: Option<Arc<dyn OrderedTable>>,
        tables: &[Arc<SsTable>],
        sought: &Sought,
        backward: bool,
    ) -> Result<Merge, Error> {
        let range = &sought.range;
        let mut merge = Merge { layers: Vec::new(), backward };
        if let Some(base) = base {
            merge.add(Source::Base(BaseRows::new(base, range, backward)), None)?;
        }
        for table in tables {
            let clears = !table.about().cleared.is_empty();
            if clears || table.may_have_any(sought) {
                let rows = sstable::Rows::new(table.clone(), range.clone(), backward);
                merge.add(Source::Sorted(rows), clears.then(|| table.clone()))?;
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

    /// What all layers together say of the next key; a row that was removed is one, too.
    pub(super) fn next(&mut self) -> Result<Option<Entry>, Error> {
        loop {
            let keys = self.layers.iter().filter_map(|layer| layer.next.as_ref()).map(|row| &row.key);
            let key = if self.backward { keys.max() } else { keys.min() };
            let Some(key) = key.cloned() else { return Ok(None) };
            let mut found = None;
            for layer in &mut self.layers {
                if layer.clearing.as_ref().is_some_and(|table| table.about().clears(&key)) {
                    found = None;
                }
                if let Some(row) = layer.next.take_if(|row| row.key == key) {
                    layer.next = layer.rows.next()?;
                    found = lay_over(found, row.write);
                }
            }
            if let Some(write) = found {
                return Ok(Some(Entry { key, write }));
            }
        }
    }
}

/// Rows of the durable table, some at a time.
struct BaseRows {
    base: Arc<dyn OrderedTable>,
    /// As the durable table has the keys.
    from: Vec<u8>,
    to: Vec<u8>,
    backward: bool,
    piece: usize,
    rows: VecDeque<(Vec<u8>, Bytes)>,
    is_end: bool,
}

impl BaseRows {
    fn new(base: Arc<dyn OrderedTable>, range: &KeyRange, backward: bool) -> BaseRows {
        let (from, to) = (keys::user(&range.from), keys::user(&range.to));
        BaseRows { base, from, to, backward, piece: BASE_ROWS_MIN, rows: VecDeque::new(), is_end: false }
    }

    fn next(&mut self) -> Result<Option<Entry>, Error> {
        if self.rows.is_empty() && !self.is_end {
            self.rows = self.base.range(&self.from, &self.to, self.piece, self.backward)?.into();
            self.is_end = self.rows.len() < self.piece;
            self.piece = (self.piece * BASE_GROWTH).min(BASE_ROWS_MAX);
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
