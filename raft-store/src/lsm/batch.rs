//! The write batch of one apply, with read-your-writes and a single savepoint.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{KeyRange, Memtable, Scan, Tables, Value, Write, insert_write, sstable::Selection};

/// The writes of one log entry. They are visible through the batch at once, and to other readers
/// atomically after the apply.
pub struct Batch {
    tables: Tables,
    /// Writes before the savepoint.
    writes: Memtable,
    /// Writes since the savepoint, which can be undone.
    latest: Memtable,
    erased: Vec<KeyRange>,
}

impl Batch {
    pub(crate) fn new(tables: Tables) -> Batch {
        Batch { tables, writes: Memtable::new(), latest: Memtable::new(), erased: Vec::new() }
    }

    /// Returns the writes, and the erased ranges.
    pub(super) fn into_writes(mut self) -> (Memtable, Vec<KeyRange>) {
        self.keep();
        (self.writes, self.erased)
    }

    /// A hash of all writes, equal on all members.
    pub(crate) fn hash(&mut self) -> u64 {
        self.keep();
        let row = |(key, write): (&Vec<u8>, &Write<Value>)| {
            let value = write.value.as_ref().map_or(0, Value::digest);
            xxh3_64_with_seed(key, value)
        };
        self.writes.iter().map(row).fold(0, u64::wrapping_add)
    }

    /// The tables as they were before this apply.
    pub fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Sets the savepoint: the writes so far can no longer be undone.
    pub fn keep(&mut self) {
        if self.writes.is_empty() {
            std::mem::swap(&mut self.writes, &mut self.latest);
        }
        for (key, write) in std::mem::take(&mut self.latest) {
            insert_write(&mut self.writes, key, write);
        }
    }

    /// Discards the writes since the last [`keep`](Batch::keep).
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
        insert_write(
            &mut self.latest,
            key,
            Write { value: Some(value), sequence: 0, is_new: false },
        );
    }

    /// Puts a row whose key must not exist. If it is deleted before the next checkpoint, it leaves
    /// no tombstone.
    pub fn put_new(&mut self, key: Vec<u8>, value: Value) {
        // The check must not read blocks that the write itself would not.
        debug_assert!(
            !self.tables.version().sstables.iter().all(|table| table.has_filter(&key))
                || self.get(&key).is_none(),
            "a new row is there already"
        );
        insert_write(
            &mut self.latest,
            key,
            Write { value: Some(value), sequence: 0, is_new: true },
        );
    }

    pub fn delete(&mut self, key: Vec<u8>) {
        insert_write(&mut self.latest, key, Write { value: None, sequence: 0, is_new: false });
    }

    /// Marks rows that this batch deletes for the next [erasure](crate::Store::erase_tables) of any
    /// scope. That also removes the other rows which were written since the first of them, and are
    /// deleted too, except for separated ones.
    pub fn erase(&mut self, range: KeyRange) {
        self.erased.push(range);
    }

    /// Deletes all rows of `from..to`.
    pub fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>) {
        if from >= to {
            return;
        }
        self.delete_selected(KeyRange { from, to }.into());
    }

    /// Deletes exactly the rows whose key is `prefix` followed by a big-endian `u64`.
    pub fn delete_numbered(&mut self, prefix: &[u8]) {
        self.delete_selected(Selection::numbered(prefix, 0..u64::MAX));
    }

    fn delete_selected(&mut self, selection: Selection) {
        let KeyRange { from, to } = selection.range.clone();
        for key in Scan::new(self.tables.clone(), selection, false).keys() {
            self.delete(key);
        }

        // The scan does not see the writes of this batch.
        let written = [&self.writes, &self.latest]
            .into_iter()
            .flat_map(|rows| rows.range(from.clone()..to.clone()));
        let written: Vec<Vec<u8>> = written.map(|(key, _)| key.clone()).collect();
        for key in written {
            self.delete(key);
        }
    }
}
