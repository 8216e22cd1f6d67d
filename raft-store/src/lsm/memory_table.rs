//! An in-memory base table for tests, which loses unflushed writes at a power cut.
//!
//! It gives the weakest guarantee that [`OrderedTable`] allows: each write since the last flush survives or is lost
//! independently.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;

use super::{OrderedTable, Row};
use crate::{Error, disk::sim::SimDisk};

/// A base table that shares the power supply of a simulated disk.
#[derive(Clone)]
pub struct MemoryTable {
    disk: SimDisk,
    state: Arc<Mutex<StoredRows>>,
}

#[derive(Default)]
struct StoredRows {
    rows: BTreeMap<Vec<u8>, Bytes>,
    durable: BTreeMap<Vec<u8>, Bytes>,
    unflushed: Vec<Row>,
}

impl MemoryTable {
    pub fn new(disk: &SimDisk) -> MemoryTable {
        MemoryTable { disk: disk.clone(), state: Arc::default() }
    }

    /// Returns the table as it is after power returns. `disk` is the surviving disk.
    pub fn survivor(&self, disk: &SimDisk) -> MemoryTable {
        let mut state = self.lock();
        let mut rows = std::mem::take(&mut state.durable);
        for (key, value) in std::mem::take(&mut state.unflushed) {
            if !disk.random_ratio(1, 2) {
                continue;
            }
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        let state = StoredRows { durable: rows.clone(), rows, unflushed: Vec::new() };
        MemoryTable { disk: disk.clone(), state: Arc::new(Mutex::new(state)) }
    }

    fn lock(&self) -> MutexGuard<'_, StoredRows> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl OrderedTable for MemoryTable {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.lock().rows.get(key).cloned())
    }

    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error> {
        if from >= to {
            return Ok(Vec::new());
        }
        let state = self.lock();
        let range = state.rows.range(from.to_vec()..to.to_vec());
        let copy = |(key, value): (&Vec<u8>, &Bytes)| (key.clone(), value.clone());
        Ok(if backward {
            range.rev().take(limit).map(copy).collect()
        } else {
            range.take(limit).map(copy).collect()
        })
    }

    fn write(&self, rows: &[Row]) -> Result<(), Error> {
        for row in rows {
            self.disk.tick().map_err(Error::io("memory table"))?;
            let mut state = self.lock();
            match row.clone() {
                (key, Some(value)) => state.rows.insert(key, value),
                (key, None) => state.rows.remove(&key),
            };
            state.unflushed.push(row.clone());
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), Error> {
        self.disk.tick().map_err(Error::io("memory table"))?;
        let mut state = self.lock();
        state.durable = state.rows.clone();
        state.unflushed.clear();
        Ok(())
    }
}
