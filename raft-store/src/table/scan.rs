//! Reading a range through all layers, a piece at a time.
//!
//! A piece is one consistent look at the tables; between two pieces applies may happen. No lock is held
//! while tables are read or the caller works.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::Arc,
};

use super::{
    Frozen, KeyRange, Memtable, Tables, Value, Write,
    merge::Merge,
    sstable::{Entry, KeyHash},
};
use crate::Error;

const PIECE_ROWS_MIN: usize = 8;
const PIECE_ROWS_MAX: usize = 128;
const PIECE_GROWTH: usize = 4;

/// Rows of a range, in order or last first.
pub struct Scan {
    tables: Tables,
    left: Left,
    /// What is on the disk, as it was at a generation.
    stored: Option<(u64, Stored)>,
    rows: VecDeque<(Vec<u8>, Value)>,
    rows_read: u64,
}

/// The rows that somebody wants.
#[derive(Clone)]
pub(super) struct Sought {
    pub(super) range: KeyRange,
    /// All their keys are this and a number.
    pub(super) beginning: Option<KeyHash>,
}

impl From<KeyRange> for Sought {
    fn from(range: KeyRange) -> Sought {
        Sought { range, beginning: None }
    }
}

impl Sought {
    pub(super) fn numbered(beginning: &[u8], numbers: Range<u64>) -> Sought {
        let key = |number: u64| [beginning, &number.to_be_bytes()].concat();
        let range = KeyRange { from: key(numbers.start), to: key(numbers.end) };
        Sought { range, beginning: Some(KeyHash::of_beginning(beginning)) }
    }
}

/// What of a range is still to be read.
pub(super) struct Left {
    pub(super) sought: Sought,
    pub(super) backward: bool,
    /// How many rows of each layer are looked at next.
    pub(super) piece: usize,
}

/// The rows of all layers that are on the disk, with one that was read and not wanted yet.
pub(super) struct Stored {
    rows: Merge,
    peeked: Option<Entry>,
}

impl Stored {
    pub(super) fn new(rows: Merge) -> Stored {
        Stored { rows, peeked: None }
    }

    fn next_if(&mut self, is_wanted: impl FnOnce(&[u8]) -> bool) -> Result<Option<Entry>, Error> {
        if self.peeked.is_none() {
            self.peeked = self.rows.next()?;
        }
        Ok(self.peeked.take_if(|row| is_wanted(&row.key)))
    }
}

impl Scan {
    pub(super) fn new(tables: Tables, sought: Sought, backward: bool) -> Scan {
        let left = Left { sought, backward, piece: PIECE_ROWS_MIN };
        Scan { tables, left, stored: None, rows: VecDeque::new(), rows_read: 0 }
    }

    /// Rows that were read so far, those included that nobody has taken yet.
    pub fn rows_read(&self) -> u64 {
        self.rows_read
    }

    fn fetch(&mut self) -> Result<(), Error> {
        loop {
            let (generation, active, frozen, sorted) = {
                let layers = self.tables.layers();
                let active = self.left.of(&layers.active);
                (layers.generation, active, layers.frozen.clone(), layers.sorted.clone())
            };
            let stored = match self.stored.take() {
                Some((of, stored)) if of == generation => stored,
                _ => {
                    let Left { sought, backward, .. } = &self.left;
                    Stored::new(Merge::new(self.tables.base_if_used(), &sorted, sought, *backward)?)
                }
            };
            let (_, stored) = self.stored.insert((generation, stored));
            let (rows, next) = self.left.look(stored, &frozen, active)?;
            // Something newer than what we saw may have come into the durable table while we read it.
            if self.tables.layers().generation == generation {
                self.rows_read += rows.len() as u64;
                self.rows = rows;
                self.left.advance(next);
                return Ok(());
            }
            self.stored = None;
        }
    }
}

impl Iterator for Scan {
    type Item = (Vec<u8>, Value);

    fn next(&mut self) -> Option<Self::Item> {
        while self.rows.is_empty() && !self.left.is_empty() {
            self.fetch().unwrap_or_else(|error| self.tables.lost(error));
        }
        self.rows.pop_front()
    }
}

pub(super) type MemtableRows = Vec<(Vec<u8>, Option<Value>)>;
type Looked = (VecDeque<(Vec<u8>, Value)>, Option<Vec<u8>>);

impl Left {
    pub(super) fn all(sought: Sought) -> Left {
        Left { sought, backward: false, piece: PIECE_ROWS_MAX }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sought.range.from >= self.sought.range.to
    }

    pub(super) fn of(&self, memtable: &Memtable) -> MemtableRows {
        if self.is_empty() {
            return Vec::new();
        }
        let range = memtable.range::<[u8], _>((
            std::ops::Bound::Included(&self.sought.range.from[..]),
            std::ops::Bound::Excluded(&self.sought.range.to[..]),
        ));
        let copy = |(key, write): (&Vec<u8>, &Write)| (key.clone(), write.value.clone());
        if self.backward {
            range.rev().take(self.piece).map(copy).collect()
        } else {
            range.take(self.piece).map(copy).collect()
        }
    }

    /// Looks at all layers, and merges what they say as far as all of them were heard. Returns the key up
    /// to which that is, or none if it is everything.
    pub(super) fn look(
        &self,
        stored: &mut Stored,
        frozen: &[Arc<Frozen>],
        active: MemtableRows,
    ) -> Result<Looked, Error> {
        let frozen = frozen.iter().map(|frozen| self.of(&frozen.rows));
        let memtables: Vec<MemtableRows> = frozen.chain([active]).collect();

        // An memtable that gave a full piece may have more rows beyond its last.
        let full = memtables.iter().filter(|rows| rows.len() == self.piece);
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
        while read < self.piece
            && let Some(row) = stored.next_if(is_within)?
        {
            read += 1;
            last = Some(row.key.to_vec());
            merged.entry(row.key.into()).or_insert(row.write.value);
        }
        if read == self.piece {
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

    /// Goes on behind a key, or ends.
    pub(super) fn advance(&mut self, horizon: Option<Vec<u8>>) {
        self.piece = (self.piece * PIECE_GROWTH).min(PIECE_ROWS_MAX);
        match horizon {
            None => self.sought.range.from = self.sought.range.to.clone(),
            Some(key) if self.backward => self.sought.range.to = key,
            Some(mut key) => {
                key.push(0);
                self.sought.range.from = key;
            }
        }
    }
}
