//! The tables: an LSM tree that holds the rows of all groups.
//!
//! From newest to oldest, its layers are:
//!
//! 1. The *active memtable*, a sorted map in memory. An apply changes nothing else. A row that is created and deleted
//!    between two checkpoints never reaches the disk, and a [`Deferred`] row is not even encoded.
//! 2. *Frozen* (immutable) memtables, which a [`checkpoint`] flushes to an SSTable.
//! 3. [SSTables](sstable), which size-tiered [`compaction`] merges, dropping overwritten and deleted rows.
//! 4. The *base table*, [sled](sled_table). When the SSTables exceed a size limit, the oldest one is
//!    [migrated](migrate) into it.
//!
//! A read merges all layers, and the newest version of a key wins.
//!
//! # Invariants
//!
//! - The writes of an entry and the group's watermark become visible together, and durable together.
//! - No lock is held during disk I/O, so neither applies nor readers wait for another thread's I/O.
//! - SSTables are immutable, and the base table only changes to a value that an SSTable above it already has. Freezing
//!   or flushing a memtable increments a generation, and a scan that observes a change retries. Together these make a
//!   read across all layers consistent.

mod batch;
pub mod checkpoint;
pub(crate) mod compaction;
#[cfg(any(test, feature = "testing"))]
pub mod memory_table;
mod merge;
pub(crate) mod migrate;
mod pin;
mod scan;
pub(crate) mod scrub;
pub mod sled_table;
pub(crate) mod sstable;
pub(crate) mod table_set;

use std::{
    any::Any,
    collections::{BTreeMap, btree_map::Entry},
    ops::Range,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use openraft::type_config::alias::{LogIdOf, StoredMembershipOf};

pub use batch::Batch;
pub use pin::View;
pub use scan::Scan;

use scan::Selection;
use sstable::{KeyHash, SsTable};
use xxhash_rust::xxh3::xxh3_64;

use crate::{Error, codec, damage::DamageRecord, keys, types::Types};

/// A row's value.
#[derive(Clone)]
pub enum Value {
    Bytes(Bytes),
    /// Kept decoded in memory, and encoded when a checkpoint flushes it.
    Deferred(Arc<dyn Deferred>),
}

/// A value that is encoded as late as possible.
pub trait Deferred: Any + Send + Sync {
    fn to_bytes(&self) -> Vec<u8>;
    fn as_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
    /// The approximate size in memory. Must not change while the value is in a memtable.
    fn approximate_bytes(&self) -> usize;
}

impl Value {
    pub fn to_bytes(&self) -> Bytes {
        match self {
            Value::Bytes(bytes) => bytes.clone(),
            Value::Deferred(deferred) => deferred.to_bytes().into(),
        }
    }

    fn approximate_bytes(&self) -> usize {
        match self {
            Value::Bytes(bytes) => bytes.len(),
            Value::Deferred(deferred) => deferred.approximate_bytes(),
        }
    }
}

impl std::fmt::Debug for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Value({} bytes)", self.approximate_bytes())
    }
}

/// Keys from `from` up to but not including `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
}

/// A key and its new value, or `None` to delete the row.
pub type Row = (Vec<u8>, Option<Bytes>);

/// A durable ordered map: the interface of the base table. Writes become durable at the next
/// [`flush`](OrderedTable::flush); until then a power cut may keep any subset of them.
pub trait OrderedTable: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;
    /// Up to `limit` rows of `from..to`, ascending from the start or, if `backward`, descending from the end.
    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error>;
    /// Puts and deletes rows, in order. Not atomic: readers may see only some of the changes.
    fn write(&self, rows: &[Row]) -> Result<(), Error>;
    fn flush(&self) -> Result<(), Error>;
    /// The `xxh3_64` hash of the value of each key. The keys must be sorted.
    fn value_hashes(&self, keys: &[&[u8]]) -> Result<Vec<Option<u64>>, Error> {
        keys.iter().map(|key| Ok(self.get(key)?.map(|value| xxh3_64(&value)))).collect()
    }
}

/// The latest write of each key, in key order.
pub(crate) type Memtable = BTreeMap<Vec<u8>, Write>;

/// A put or a tombstone.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// `None` for a tombstone.
    value: Option<Value>,
    /// No older layer has this key, so deleting the row needs no tombstone.
    is_new: bool,
}

/// Inserts a write into a memtable, and returns the write that it replaces.
fn insert_write(rows: &mut Memtable, key: Vec<u8>, mut write: Write) -> Option<Write> {
    match rows.entry(key) {
        Entry::Vacant(vacant) => {
            vacant.insert(write);
            None
        }
        Entry::Occupied(found) if found.get().is_new && write.value.is_none() => Some(found.remove()),
        Entry::Occupied(mut found) => {
            write.is_new = found.get().is_new;
            Some(found.insert(write))
        }
    }
}

/// The applied state of a group: the position in its log that its rows reflect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub(crate) applied: Option<LogIdOf<Types>>,
    pub(crate) membership: Arc<StoredMembershipOf<Types>>,
    /// The index of the last installed snapshot. The log need not hold entries up to it.
    pub(crate) installed: Option<u64>,
    /// The node has the group's applied index and membership, but none of its rows.
    pub(crate) is_metadata_only: bool,
}

impl Watermark {
    pub(crate) fn index(&self) -> Option<u64> {
        self.applied.map(|applied| applied.index)
    }

    pub(crate) fn encode(&self) -> Result<Bytes, Error> {
        let encoded =
            codec::encode(&(self.applied, &*self.membership, self.installed, self.is_metadata_only));
        encoded.map(Bytes::from).map_err(|error| Error::Tables(error.to_string()))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Watermark, Error> {
        let unreadable = |error| Error::Tables(format!("cannot decode a group's applied index: {error}"));
        let (applied, membership, installed, is_metadata_only) = codec::decode(bytes).map_err(unreadable)?;
        Ok(Watermark { applied, membership: Arc::new(membership), installed, is_metadata_only })
    }
}

pub(crate) type Watermarks = BTreeMap<u64, Watermark>;

/// All layers above the base table, and the watermarks that they reflect.
#[derive(Default)]
pub(crate) struct Layers {
    active: Memtable,
    active_bytes: usize,
    /// Oldest first, like `sstables`.
    frozen: Vec<Arc<FrozenMemtable>>,
    sstables: Arc<Vec<Arc<SsTable>>>,
    watermarks: Watermarks,
    /// Incremented whenever newer data may reach the on-disk layers.
    generation: u64,
}

pub(crate) struct FrozenMemtable {
    rows: Memtable,
    bytes: usize,
}

impl Layers {
    /// Freezes the active memtable and starts an empty one.
    fn freeze(&mut self) {
        self.generation += 1;
        if !self.active.is_empty() {
            let rows = std::mem::take(&mut self.active);
            self.frozen.push(Arc::new(FrozenMemtable { rows, bytes: self.active_bytes }));
            self.active_bytes = 0;
        }
    }

    fn bytes(&self) -> usize {
        self.active_bytes + self.frozen.iter().map(|frozen| frozen.bytes).sum::<usize>()
    }
}

/// A read handle to the LSM tree. Cheap to clone.
///
/// Reads return no errors. If stored data is unreadable, the store is marked as failed and the read panics, because any
/// answer could be wrong.
#[derive(Clone)]
pub struct Tables {
    shared: Arc<Shared>,
}

struct Shared {
    layers: RwLock<Layers>,
    base: Arc<dyn OrderedTable>,
    /// Whether the base table has rows, or a migration into it has started.
    is_base_used: AtomicBool,
    checkpoints: checkpoint::Checkpoints,
    damage: Arc<DamageRecord>,
}

impl Tables {
    pub(crate) fn new(
        base: Arc<dyn OrderedTable>,
        is_base_used: bool,
        sstables: Vec<Arc<SsTable>>,
        watermarks: Watermarks,
        memtable_bytes_max: usize,
        damage: Arc<DamageRecord>,
    ) -> Tables {
        let checkpoints = checkpoint::Checkpoints::new(&watermarks, memtable_bytes_max);
        let layers = RwLock::new(Layers { sstables: Arc::new(sstables), watermarks, ..Layers::default() });
        let is_base_used = AtomicBool::new(is_base_used);
        Tables { shared: Arc::new(Shared { layers, base, is_base_used, checkpoints, damage }) }
    }

    fn layers(&self) -> RwLockReadGuard<'_, Layers> {
        self.shared.layers.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn layers_mut(&self) -> RwLockWriteGuard<'_, Layers> {
        self.shared.layers.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current value of a key.
    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let sstables = {
            let layers = self.layers();
            if let Some(found) = layers.active.get(key) {
                return found.value.clone();
            }
            if let Some(found) = layers.frozen.iter().rev().find_map(|frozen| frozen.rows.get(key)) {
                return found.value.clone();
            }
            layers.sstables.clone()
        };
        self.get_from_disk(key, &sstables).unwrap_or_else(|error| self.abort_read(error))
    }

    fn get_from_disk(&self, key: &[u8], sstables: &[Arc<SsTable>]) -> Result<Option<Value>, Error> {
        let hash = KeyHash::of(key);
        for table in sstables.iter().rev() {
            if let Some(found) = table.get(key, hash)? {
                return Ok(found.value);
            }
            if table.properties().clears(key) {
                return Ok(None);
            }
        }
        let Some(base) = self.base_if_used() else { return Ok(None) };
        Ok(base.get(&keys::user(key))?.map(Value::Bytes))
    }

    /// Iterates over the rows of `from..to` in ascending key order.
    pub fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Scan {
        Scan::new(self.clone(), KeyRange { from, to }.into(), false)
    }

    /// Iterates over the rows of `from..to` in descending key order.
    pub fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Scan {
        Scan::new(self.clone(), KeyRange { from, to }.into(), true)
    }

    /// Iterates over the rows whose key is `prefix` followed by one of `numbers` as a big-endian `u64`. Much cheaper
    /// than [`scan`](Self::scan), because prefix Bloom filters skip SSTables without such rows. Keys of any other
    /// length may be omitted.
    pub fn scan_numbered(&self, prefix: &[u8], numbers: Range<u64>) -> Scan {
        Scan::new(self.clone(), Selection::numbered(prefix, numbers), false)
    }

    /// Like [`scan_numbered`](Self::scan_numbered), in descending order.
    pub fn scan_numbered_back(&self, prefix: &[u8], numbers: Range<u64>) -> Scan {
        Scan::new(self.clone(), Selection::numbered(prefix, numbers), true)
    }

    /// The last applied index of a group, or `None` if nothing has been applied.
    pub fn applied(&self, group: u64) -> Option<u64> {
        self.layers().watermarks.get(&group).and_then(Watermark::index)
    }

    /// Whether the last snapshot of a group was [metadata only](crate::SnapshotData::metadata_only).
    pub fn is_metadata_only(&self, group: u64) -> bool {
        self.layers().watermarks.get(&group).is_some_and(|watermark| watermark.is_metadata_only)
    }

    /// The approximate size of all memtables, in bytes.
    pub fn memtable_bytes(&self) -> usize {
        self.layers().bytes()
    }

    pub(crate) fn watermark(&self, group: u64) -> Option<Watermark> {
        self.layers().watermarks.get(&group).cloned()
    }

    /// The base table, unless it is empty. Call this after reading the other layers.
    fn base_if_used(&self) -> Option<Arc<dyn OrderedTable>> {
        self.shared.is_base_used.load(Ordering::Acquire).then(|| self.shared.base.clone())
    }

    pub(crate) fn sstables(&self) -> Arc<Vec<Arc<SsTable>>> {
        self.layers().sstables.clone()
    }

    /// Freezes the active memtable. Returns all frozen memtables and the watermarks that they reflect.
    fn freeze(&self) -> (Vec<Arc<FrozenMemtable>>, Watermarks) {
        let mut layers = self.layers_mut();
        layers.freeze();
        self.shared.checkpoints.frozen();
        (layers.frozen.clone(), layers.watermarks.clone())
    }

    /// Replaces frozen memtables with the SSTable that they were flushed to.
    fn flushed(&self, frozen: &[Arc<FrozenMemtable>], table: Arc<SsTable>) {
        let mut layers = self.layers_mut();
        layers.generation += 1;
        layers.frozen.retain(|layer| !frozen.iter().any(|flushed| Arc::ptr_eq(layer, flushed)));
        Arc::make_mut(&mut layers.sstables).push(table);
    }

    /// Adds the SSTable of an installed snapshot, and sets the group's watermark.
    fn installed(&self, table: Arc<SsTable>, group: u64, watermark: &Watermark) {
        self.flushed(&[], table);
        self.layers_mut().watermarks.insert(group, watermark.clone());
    }

    /// Replaces adjacent SSTables with their compacted output, or with nothing after a migration.
    fn replaced(&self, old: &[Arc<SsTable>], new: Option<Arc<SsTable>>) {
        let mut layers = self.layers_mut();
        let sstables = Arc::make_mut(&mut layers.sstables);
        let from = sstables.iter().position(|table| Arc::ptr_eq(table, &old[0]));
        let from = from.expect("only compaction removes tables");
        sstables.splice(from..from + old.len(), new);
    }

    /// Atomically publishes the writes of a batch and the group's new watermark.
    pub(crate) fn commit(&self, group: u64, batch: Batch, watermark: Watermark) {
        let writes = batch.into_writes();
        let mut replaced = Vec::new();
        {
            let mut layers = self.layers_mut();
            for (key, write) in writes {
                let key_bytes = key.len();
                let bytes = row_bytes(key_bytes, &write);
                let before = layers.active.len();
                let old = insert_write(&mut layers.active, key, write);
                if layers.active.len() >= before {
                    layers.active_bytes += bytes;
                }
                if let Some(old) = old {
                    layers.active_bytes -= row_bytes(key_bytes, &old);
                    replaced.push(old);
                }
            }
            layers.watermarks.insert(group, watermark);
            // Must happen under the lock: a stale size from before a freeze would stall all writers with nothing to
            // flush.
            self.shared.checkpoints.grown(layers.active_bytes);
        }
        // Values may be large, so free them outside the lock.
        drop(replaced);
    }
}

/// The approximate overhead of a row in a memtable, in bytes.
const ROW_BYTES: usize = 96;

fn row_bytes(key_bytes: usize, write: &Write) -> usize {
    ROW_BYTES + key_bytes + write.value.as_ref().map_or(0, Value::approximate_bytes)
}
