//! The writes of one apply: visible to itself at once, to others together.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{KeyRange, Memtable, Scan, Tables, Value, Write, put_over, scan::Sought};

pub struct Batch {
    tables: Tables,
    /// What was kept.
    writes: Memtable,
    /// What was written since, and may be taken back.
    latest: Memtable,
}

impl Batch {
    pub(crate) fn new(tables: Tables) -> Batch {
        Batch { tables, writes: Memtable::new(), latest: Memtable::new() }
    }

    pub(super) fn into_writes(mut self) -> Memtable {
        self.keep();
        self.writes
    }

    /// The hash of what was written, the same on all members.
    pub(crate) fn hash(&mut self) -> u64 {
        self.keep();
        let row = |(key, write): (&Vec<u8>, &Write)| {
            let value = write.value.as_ref().map_or(0, |value| xxh3_64(&value.to_bytes()));
            xxh3_64_with_seed(key, value)
        };
        self.writes.iter().map(row).fold(0, u64::wrapping_add)
    }

    /// The tables as they were before this apply.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// What was written so far stays.
    pub fn keep(&mut self) {
        if self.writes.is_empty() {
            std::mem::swap(&mut self.writes, &mut self.latest);
        }
        for (key, write) in std::mem::take(&mut self.latest) {
            put_over(&mut self.writes, key, write);
        }
    }

    /// What was written since the last [`keep`](Batch::keep) was never written.
    pub fn undo(&mut self) {
        self.latest.clear();
    }

    pub fn get(&self, key: &[u8]) -> Option<Value> {
        match self.latest.get(key).or_else(|| self.writes.get(key)) {
            Some(written) => written.value.clone(),
            None => self.tables.get(key),
        }
    }

    pub fn put(&mut self, key: Vec<u8>, value: Value) {
        put_over(&mut self.latest, key, Write { value: Some(value), is_new: false });
    }

    /// Puts a row that is not there. If it goes before the next checkpoint, no trace of it is left.
    pub fn put_new(&mut self, key: Vec<u8>, value: Value) {
        debug_assert!(self.get(&key).is_none(), "a new row is there already");
        put_over(&mut self.latest, key, Write { value: Some(value), is_new: true });
    }

    pub fn delete(&mut self, key: Vec<u8>) {
        put_over(&mut self.latest, key, Write { value: None, is_new: false });
    }

    /// Removes all rows of a range.
    pub fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>) {
        if from >= to {
            return;
        }
        self.delete_sought(KeyRange { from, to }.into());
    }

    /// Removes all rows whose keys are `beginning` and a number in eight bytes, and no others.
    pub fn delete_numbered(&mut self, beginning: &[u8]) {
        self.delete_sought(Sought::numbered(beginning, 0..u64::MAX));
    }

    fn delete_sought(&mut self, sought: Sought) {
        let KeyRange { from, to } = sought.range.clone();
        for (key, _) in Scan::new(self.tables.clone(), sought, false) {
            self.delete(key);
        }
        let written =
            [&self.writes, &self.latest].into_iter().flat_map(|rows| rows.range(from.clone()..to.clone()));
        let written: Vec<Vec<u8>> = written.map(|(key, _)| key.clone()).collect();
        for key in written {
            self.delete(key);
        }
    }
}
