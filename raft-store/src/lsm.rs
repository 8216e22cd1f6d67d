//! The tables: an [LSM tree] that holds the rows of all groups.
//!
//! From newest to oldest, its layers are:
//!
//! 1. The *active memtable*, a sorted map in memory. An apply changes nothing else. A row that is
//!    created and deleted between two checkpoints never reaches the disk, and a [`Deferred`] row is
//!    not even encoded.
//! 2. *Frozen* (immutable) memtables, which a [`checkpoint`] flushes to an SSTable.
//! 3. [SSTables](sstable), which size-tiered [`compaction`] merges, dropping overwritten and
//!    deleted rows.
//!
//! A read merges all layers, and the newest version of a key wins. For rows that never change, an
//! SSTable holds only a pointer into the [value log](value_log).
//!
//! # Invariants
//!
//! - The writes of an entry and the group's watermark become visible together, and durable
//!   together.
//! - Each put gets the next *sequence number* of its group. A row has the same number on every
//!   member that was [migrated at](crate::Store::migrated_at) the same index.
//! - No lock is held during disk I/O, so neither applies nor readers wait for another thread's I/O.
//! - Everything on disk is immutable. A reader takes the memtables and the current [`Version`]
//!   under one lock, which makes a read across all layers consistent.
//!
//! [LSM tree]: https://doi.org/10.1007/s002360050048

mod batch;
mod block;
pub(crate) mod builder;
mod cache;
pub(crate) mod checkpoint;
pub(crate) mod compaction;
mod damage;
mod erased;
#[cfg(feature = "testing")]
pub(crate) mod inspect;
#[cfg(test)]
mod invariants;
mod isolation;
mod merge;
pub(crate) mod pointer;
mod scan;
pub(crate) mod sstable;
pub(crate) mod table_set;
pub(crate) mod value_log;
mod view;

use std::{
    any::Any,
    collections::{BTreeMap, btree_map::Entry},
    ops::{
        Bound::{Excluded, Included},
        Range,
    },
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, StoredMembershipOf};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

pub use batch::Batch;
pub use erased::Scope;
pub use pointer::Pointer;
pub use scan::Scan;
pub use value_log::repair::{Gaps, Repair, Repairs};
pub use view::View;

use isolation::{Isolation, UndoLog};
use sstable::{KeyHash, Selection, SsTable};
use value_log::{Generation, Reader, ValueLog};

use crate::{
    CodecError, Error, Lineage, codec,
    damage::DamageRecord,
    metadata::{LogId, Position},
    types::Types,
};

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
    /// The size in memory. Must not change while the value is in a memtable.
    fn heap_bytes(&self) -> usize;
    /// A hash by which members compare the value. An implementation may avoid encoding it.
    fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.to_bytes())
    }
}

impl Value {
    pub fn to_bytes(&self) -> Bytes {
        match self {
            Value::Bytes(bytes) => bytes.clone(),
            Value::Deferred(deferred) => deferred.to_bytes().into(),
        }
    }

    /// The size of a value that is encoded already. A deferred one is shared with its reader.
    fn encoded_bytes(&self) -> usize {
        if let Value::Bytes(bytes) = self { bytes.len() } else { 0 }
    }

    fn digest(&self) -> u64 {
        match self {
            Value::Bytes(bytes) => xxhash_rust::xxh3::xxh3_64(bytes),
            Value::Deferred(deferred) => deferred.digest(),
        }
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Value::Bytes(bytes) => bytes.len(),
            Value::Deferred(deferred) => deferred.heap_bytes(),
        }
    }
}

impl std::fmt::Debug for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Value({} bytes)", self.heap_bytes())
    }
}

/// Keys from `from` up to but not including `to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
}

impl KeyRange {
    /// The range of all keys.
    pub fn all() -> KeyRange {
        KeyRange { from: Vec::new(), to: vec![u8::MAX; sstable::END_KEY_BYTES] }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.from <= *key && *key < *self.to
    }

    pub fn overlaps(&self, other: &KeyRange) -> bool {
        self.from < other.to && other.from < self.to
    }
}

/// A row's value, or where to find it.
#[derive(Clone, Debug)]
pub(crate) enum Stored {
    Inline(Value),
    Separated {
        pointer: Pointer,
        /// The address that the value had before it was [gathered](builder). Its bytes may still be
        /// there, and an [erasure](erased) has to find them.
        origin: Option<u64>,
    },
    /// A separated value, with a copy that serves reads until its piece is [gathered](builder).
    Copied(Pointer, Bytes),
}

impl Stored {
    fn pointer(&self) -> Option<Pointer> {
        match self {
            Stored::Inline(_) => None,
            Stored::Separated { pointer, .. } | Stored::Copied(pointer, _) => Some(*pointer),
        }
    }
}

/// The latest write of each key, in key order.
pub(crate) type Memtable = BTreeMap<Vec<u8>, Write<Value>>;

/// A put or a tombstone.
#[derive(Clone, Debug)]
pub(crate) struct Write<V> {
    /// `None` for a tombstone.
    pub(crate) value: Option<V>,
    /// The sequence number of a put, from its commit on. Otherwise 0.
    pub(crate) sequence: u64,
    /// No older layer has this key, so deleting the row needs no tombstone.
    pub(crate) is_new: bool,
}

impl Write<Value> {
    fn to_stored(&self) -> Write<Stored> {
        Write {
            value: self.value.clone().map(Stored::Inline),
            sequence: self.sequence,
            is_new: self.is_new,
        }
    }
}

/// Inserts a write into a memtable, and returns the write that it replaces.
fn insert_write(
    rows: &mut Memtable,
    key: Vec<u8>,
    mut write: Write<Value>,
) -> Option<Write<Value>> {
    match rows.entry(key) {
        Entry::Vacant(vacant) => {
            vacant.insert(write);
            None
        }
        Entry::Occupied(found) if found.get().is_new && write.value.is_none() => {
            Some(found.remove())
        }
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
    /// The sequence number of the group's last put.
    pub(crate) sequence: u64,
    /// See [`Lineage::forks`].
    pub(crate) forks: Arc<Vec<LogIdOf<Types>>>,
    /// See [`Store::migrated_at`](crate::Store::migrated_at).
    pub(crate) migrated_at: u64,
}

/// Raise this when the same entries write other rows than before. Each replica then notes where it
/// has changed over.
const WATERMARK_VERSION: u8 = 2;

impl Watermark {
    /// Moves to the next entry.
    pub(crate) fn advance(&mut self, next: LogIdOf<Types>) {
        if let Some(last) = self.applied.replace(next)
            && Lineage::is_fork(&last, &next)
        {
            Arc::make_mut(&mut self.forks).push(last);
        }
    }

    pub(crate) fn index(&self) -> Option<u64> {
        self.applied.map(|applied| applied.index)
    }

    pub(crate) fn meta(&self) -> SnapshotMetaOf<Types> {
        SnapshotMetaOf::<Types> {
            last_log_id: self.applied,
            last_membership: (*self.membership).clone(),
        }
    }

    pub(crate) fn encode(&self) -> Result<Bytes, CodecError> {
        let stored = StoredWatermark {
            position: Position::from(&self.meta()),
            installed: self.installed,
            is_metadata_only: self.is_metadata_only,
            sequence: self.sequence,
            forks: self.forks.iter().copied().map(LogId::from).collect(),
        };
        codec::encode_as(WATERMARK_VERSION, &(stored, self.migrated_at)).map(Bytes::from)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Watermark, CodecError> {
        let (stored, migrated_at): (StoredWatermark, _) = match bytes.first() {
            Some(1) => (codec::decode_as(1, bytes)?, None),
            _ => codec::decode_as(WATERMARK_VERSION, bytes).map(|(it, at)| (it, Some(at)))?,
        };
        let meta =
            SnapshotMetaOf::<Types>::try_from(stored.position).map_err(CodecError::Membership)?;
        Ok(Watermark {
            applied: meta.last_log_id,
            membership: Arc::new(meta.last_membership),
            installed: stored.installed,
            is_metadata_only: stored.is_metadata_only,
            sequence: stored.sequence,
            forks: Arc::new(stored.forks.into_iter().map(Into::into).collect()),
            migrated_at: migrated_at.or(meta.last_log_id.map(|it| it.index)).unwrap_or(0),
        })
    }
}

/// The format of a [`Watermark`] in an SSTable.
#[derive(Serialize, Deserialize)]
struct StoredWatermark {
    position: Position,
    installed: Option<u64>,
    is_metadata_only: bool,
    sequence: u64,
    forks: Vec<LogId>,
}

pub(crate) type Watermarks = BTreeMap<u64, Watermark>;

/// The applied index of each group that has one.
fn indexes(watermarks: &Watermarks) -> BTreeMap<u64, u64> {
    watermarks.iter().filter_map(|(group, watermark)| Some((*group, watermark.index()?))).collect()
}

/// The files of the tree at one moment.
#[derive(Clone, Default)]
pub(crate) struct Version {
    /// Oldest first.
    pub(crate) sstables: Vec<Arc<SsTable>>,
    /// In address order.
    pub(crate) generations: Vec<Arc<Generation>>,
    /// The suspended groups, each with its key ranges if those are hidden.
    pub(crate) suspended: BTreeMap<u64, Vec<KeyRange>>,
}

impl Version {
    /// The newest value of a key in the SSTables, even if it is hidden.
    fn get(&self, key: &[u8]) -> Result<Option<Stored>, Error> {
        let hash = KeyHash::of(key);
        for table in self.sstables.iter().rev() {
            // A point tombstone or a range tombstone hides all older tables.
            match table.get(key, hash)? {
                Some(found) => return Ok(found.value),
                None if table.properties().clears(key) => break,
                None => {}
            }
        }
        Ok(None)
    }

    pub(crate) fn sstable_bytes(&self) -> u64 {
        self.sstables.iter().map(|table| table.bytes()).sum()
    }

    pub(crate) fn value_log_bytes(&self) -> u64 {
        self.generations.iter().map(|generation| generation.disk_bytes()).sum()
    }

    fn add(&mut self, generations: impl IntoIterator<Item = Arc<Generation>>) {
        self.generations.extend(generations);
        self.generations.sort_by_key(|generation| generation.addresses().start);
    }
}

/// All layers, and the watermarks that they reflect.
#[derive(Default)]
pub(crate) struct Layers {
    active: Memtable,
    active_bytes: usize,
    /// The size of the memtables that views have frozen since the last flush began.
    pinned_bytes: usize,
    /// Oldest first.
    frozen: Vec<Arc<FrozenMemtable>>,
    version: Arc<Version>,
    watermarks: Watermarks,
    /// The ranges that were [erased](Batch::erase) since the last flush, oldest first.
    erased: Vec<KeyRange>,
    /// The number of ranges that were erased, and of installed snapshots, since the store opened.
    marks: u64,
    /// One for each [isolated](Tables::isolated) reader, by its id.
    undo_logs: BTreeMap<u64, UndoLog>,
    rows_written: u64,
    bytes_written: u64,
}

pub(crate) struct FrozenMemtable {
    rows: Memtable,
    bytes: usize,
}

/// The contents of a checkpoint.
struct Unflushed {
    /// Oldest first.
    frozen: Vec<Arc<FrozenMemtable>>,
    watermarks: Watermarks,
    erased: Vec<KeyRange>,
}

impl Layers {
    /// Freezes the active memtable and starts an empty one.
    fn freeze(&mut self) {
        if !self.active.is_empty() {
            let rows = std::mem::take(&mut self.active);
            let frozen = Arc::new(FrozenMemtable { rows, bytes: self.active_bytes });
            self.end_undo_logs(&frozen);
            self.frozen.push(frozen);
            self.active_bytes = 0;
        }
    }

    /// Adds the newest SSTable, and the generations that it points into.
    fn push(&mut self, table: Arc<SsTable>, generations: &[Arc<Generation>]) {
        let version = Arc::make_mut(&mut self.version);
        version.sstables.push(table);
        version.add(generations.iter().cloned());
    }

    fn bytes(&self) -> usize {
        self.active_bytes + self.frozen.iter().map(|frozen| frozen.bytes).sum::<usize>()
    }
}

/// Counts of lookups, scanned rows and applied writes. The bytes are those of values; a
/// [`Deferred`] one has none.
#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    pub rows_read: u64,
    pub bytes_read: u64,
    pub rows_written: u64,
    pub bytes_written: u64,
}

/// A read handle to the LSM tree. Cheap to clone.
///
/// Reads return no errors. If stored data is unreadable, the store is marked as failed and the read
/// panics, because any answer could be wrong. A caller that can fail alone uses
/// [`try_read`](Self::try_read).
#[derive(Clone)]
pub struct Tables {
    shared: Arc<Shared>,
    /// An error unwinds to [`try_read`](Self::try_read), and does not stop the store.
    is_fallible: bool,
    isolation: Option<Arc<Isolation>>,
}

struct Shared {
    layers: RwLock<Layers>,
    value_log: Arc<ValueLog>,
    checkpoints: checkpoint::Checkpoints,
    damage: Arc<DamageRecord>,
    rows_read: AtomicU64,
    bytes_read: AtomicU64,
}

impl Tables {
    pub(crate) fn new(
        value_log: Arc<ValueLog>,
        version: Version,
        watermarks: Watermarks,
        memtable_bytes_max: usize,
        damage: Arc<DamageRecord>,
    ) -> Tables {
        let checkpoints = checkpoint::Checkpoints::new(&watermarks, memtable_bytes_max);
        let layers =
            RwLock::new(Layers { version: Arc::new(version), watermarks, ..Layers::default() });
        let shared = Shared {
            layers,
            value_log,
            checkpoints,
            damage,
            rows_read: AtomicU64::new(0),
            bytes_read: AtomicU64::new(0),
        };
        Tables { shared: Arc::new(shared), is_fallible: false, isolation: None }
    }

    /// Runs reads that change nothing. An I/O error or corrupt data fails only this call.
    pub fn try_read<T>(&self, read: impl FnOnce(&Tables) -> T) -> Result<T, Arc<Error>> {
        let tables = Tables { is_fallible: true, ..self.clone() };
        catch_unwind(AssertUnwindSafe(|| read(&tables))).map_err(|panic| {
            *panic.downcast::<Arc<Error>>().unwrap_or_else(|other| resume_unwind(other))
        })
    }

    /// The current value of a key.
    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let value = self.lookup(key);
        self.count_reads(1, value.as_ref().map_or(0, Value::encoded_bytes));
        value
    }

    /// The reads and writes since the store was opened.
    pub fn traffic(&self) -> Traffic {
        let Layers { rows_written, bytes_written, .. } = *self.shared.layers.read();
        let rows_read = self.shared.rows_read.load(Ordering::Relaxed);
        let bytes_read = self.shared.bytes_read.load(Ordering::Relaxed);
        Traffic { rows_read, bytes_read, rows_written, bytes_written }
    }

    fn count_reads(&self, rows: usize, bytes: usize) {
        for (counter, by) in [(&self.shared.rows_read, rows), (&self.shared.bytes_read, bytes)] {
            if by > 0 {
                counter.fetch_add(by as u64, Ordering::Relaxed);
            }
        }
    }

    fn lookup(&self, key: &[u8]) -> Option<Value> {
        let version = {
            let layers = self.shared.layers.read();
            let visible = self.visible(&layers);
            if let Some(found) = visible.recent(key) {
                return found.value.clone();
            }
            visible.version.clone()
        };

        if version.hidden().any(|range| range.contains(key)) {
            return None;
        }
        self.get_from_disk(key, version).unwrap_or_else(|error| self.abort_read(error))
    }

    /// Reads a row for the [`Repair`] of another replica, which verifies it. Unlike
    /// [`get`](Self::get), it also finds the rows of a suspended group: they may be the last copy,
    /// and a refill is about to replace them.
    pub fn get_for_repair(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        let version = {
            let layers = self.shared.layers.read();
            if let Some(found) = self.visible(&layers).recent(key) {
                return Ok(found.value.clone());
            }
            layers.version.clone()
        };

        self.get_from_disk(key, version)
    }

    fn get_from_disk(&self, key: &[u8], version: Arc<Version>) -> Result<Option<Value>, Error> {
        Ok(match version.get(key)? {
            None => None,
            Some(Stored::Inline(value)) => Some(value),
            Some(Stored::Copied(_, value)) => Some(Value::Bytes(value)),
            Some(Stored::Separated { pointer, .. }) => {
                Some(Value::Bytes(Reader::new(self.value_log().clone(), version).cached(pointer)?))
            }
        })
    }

    /// False if the current row of a key is known not to be the one with this pointer.
    fn may_point_to(&self, key: &[u8], pointer: Pointer) -> bool {
        let version = {
            let layers = self.shared.layers.read();
            if self.visible(&layers).recent(key).is_some() {
                return false;
            }
            layers.version.clone()
        };

        version
            .get(key)
            .map_or(true, |stored| stored.and_then(|stored| stored.pointer()) == Some(pointer))
    }

    /// Iterates over the rows of `from..to` in ascending key order.
    pub fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Scan {
        Scan::new(self.clone(), KeyRange { from, to }.into(), false)
    }

    /// Iterates over the rows of `from..to` in descending key order.
    pub fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Scan {
        Scan::new(self.clone(), KeyRange { from, to }.into(), true)
    }

    /// Iterates over the rows whose key is `prefix` followed by one of `numbers` as a big-endian
    /// `u64`. Much cheaper than [`scan`](Self::scan), because prefix Bloom filters skip SSTables
    /// without such rows. Keys of any other length may be omitted.
    pub fn scan_numbered(&self, prefix: &[u8], numbers: Range<u64>) -> Scan {
        Scan::new(self.clone(), Selection::numbered(prefix, numbers), false)
    }

    /// Like [`scan_numbered`](Self::scan_numbered), in descending order.
    pub fn scan_numbered_back(&self, prefix: &[u8], numbers: Range<u64>) -> Scan {
        Scan::new(self.clone(), Selection::numbered(prefix, numbers), true)
    }

    /// Like [`scan_numbered`](Self::scan_numbered), but sees only the memtables, and so never
    /// blocks. It begins with the last row at or before `numbers.start`. `None` if they have no
    /// such row, or more than `rows_max` in all.
    pub fn recent_numbered(
        &self,
        prefix: &[u8],
        numbers: Range<u64>,
        rows_max: usize,
    ) -> Option<Vec<Bytes>> {
        let key = |number: u64| [prefix, &number.to_be_bytes()].concat();
        let wanted = key(numbers.start);
        let end = key(numbers.end);

        let layers = self.shared.layers.read();
        let frozen = layers.frozen.iter().rev().map(|frozen| &frozen.rows);
        let mut values = Vec::new();
        let mut before = &end[..];
        for memtable in [&layers.active].into_iter().chain(frozen) {
            for (key, write) in
                memtable.range::<[u8], _>((Included(prefix), Excluded(before))).rev()
            {
                if values.len() == rows_max {
                    return None;
                }
                values.push(write.value.as_ref()?.to_bytes());
                if *key <= wanted {
                    values.reverse();
                    self.count_reads(values.len(), values.iter().map(Bytes::len).sum());
                    return Some(values);
                }
                before = key;
            }
        }
        None
    }

    /// A counter that grows whenever data is [marked](Scope::Marked) for erasure.
    pub fn marks(&self) -> u64 {
        self.shared.layers.read().marks
    }

    /// The last applied index of every group.
    pub(crate) fn all_applied(&self) -> BTreeMap<u64, u64> {
        indexes(&self.shared.layers.read().watermarks)
    }

    /// The last applied index of a group, or `None` if nothing has been applied.
    pub fn applied(&self, group: u64) -> Option<u64> {
        self.shared.layers.read().watermarks.get(&group).and_then(Watermark::index)
    }

    /// Whether the last snapshot of a group was [metadata
    /// only](crate::SnapshotData::metadata_only).
    pub fn is_metadata_only(&self, group: u64) -> bool {
        self.shared
            .layers
            .read()
            .watermarks
            .get(&group)
            .is_some_and(|watermark| watermark.is_metadata_only)
    }

    /// The approximate size of all memtables, in bytes.
    pub fn memtable_bytes(&self) -> usize {
        self.shared.layers.read().bytes()
    }

    /// The memory of the block indexes and Bloom filters of all SSTables, in bytes.
    pub fn meta_bytes(&self) -> usize {
        self.version().sstables.iter().map(|table| table.meta_bytes()).sum()
    }

    pub(crate) fn damage(&self) -> &DamageRecord {
        &self.shared.damage
    }

    pub(crate) fn watermark(&self, group: u64) -> Option<Watermark> {
        self.shared.layers.read().watermarks.get(&group).cloned()
    }

    pub(crate) fn value_log(&self) -> &Arc<ValueLog> {
        &self.shared.value_log
    }

    pub(crate) fn version(&self) -> Arc<Version> {
        self.shared.layers.read().version.clone()
    }

    /// Freezes the active memtable. Returns all that a checkpoint has to write.
    fn freeze(&self) -> Unflushed {
        let mut layers = self.shared.layers.write();
        layers.freeze();
        layers.pinned_bytes = 0;
        self.shared.checkpoints.frozen();

        let Layers { frozen, watermarks, erased, .. } = &*layers;
        Unflushed { frozen: frozen.clone(), watermarks: watermarks.clone(), erased: erased.clone() }
    }

    /// Publishes a new SSTable with the generations that it points into. It replaces `unflushed`.
    fn flushed(&self, unflushed: &Unflushed, table: Arc<SsTable>, generations: &[Arc<Generation>]) {
        let is_flushed = |layer: &_| unflushed.frozen.iter().any(|it| Arc::ptr_eq(layer, it));
        let mut layers = self.shared.layers.write();
        layers.frozen.retain(|layer| !is_flushed(layer));
        layers.erased.drain(..unflushed.erased.len());
        layers.push(table, generations);
    }

    /// Publishes the files of a snapshot and its group's new watermark atomically.
    fn installed(
        &self,
        table: Arc<SsTable>,
        generations: &[Arc<Generation>],
        group: u64,
        watermark: &Watermark,
    ) {
        let mut layers = self.shared.layers.write();
        layers.push(table, generations);
        layers.marks += 1;
        layers.watermarks.insert(group, watermark.clone());
        if let Some(hidden) = Arc::make_mut(&mut layers.version).suspended.get_mut(&group) {
            hidden.clear();
        }
        self.announce_gaps(generations);
    }

    /// Replaces adjacent SSTables with their compacted output, and adds the generations with its
    /// gathered pieces.
    fn replace_sstables(
        &self,
        old: &[Arc<SsTable>],
        new: Arc<SsTable>,
        generations: &[Arc<Generation>],
    ) {
        let mut layers = self.shared.layers.write();
        let version = Arc::make_mut(&mut layers.version);
        version.add(generations.iter().cloned());

        let sstables = &mut version.sstables;
        let from = sstables.iter().position(|table| Arc::ptr_eq(table, &old[0]));
        let from = from.expect("only compaction removes tables");
        let replaced = from..from + old.len();
        assert!(
            sstables[replaced.clone()]
                .iter()
                .zip(old)
                .all(|(table, input)| Arc::ptr_eq(table, input)),
            "the inputs of a compaction are adjacent"
        );
        sstables.splice(replaced, [new]);
    }

    /// Removes generations, given in address order, and adds the one with their survivors. The old
    /// ones are deleted after their last reader.
    fn replace_generations(&self, old: &[Arc<Generation>], new: Option<Arc<Generation>>) {
        let start = |generation: &Arc<Generation>| generation.addresses().start;
        assert!(old.is_sorted_by_key(start), "the generations are in address order");
        for generation in old {
            generation.set_kept(false);
        }

        let mut layers = self.shared.layers.write();
        let version = Arc::make_mut(&mut layers.version);
        version
            .generations
            .retain(|generation| old.binary_search_by_key(&start(generation), start).is_err());
        version.add(new);
    }

    /// Numbers the puts of a batch, and publishes its writes and the group's new watermark
    /// atomically.
    pub(crate) fn commit(&self, group: u64, batch: Batch, watermark: &mut Watermark) {
        let (writes, erased) = batch.into_writes();
        let mut replaced = Vec::new();
        {
            let mut layers = self.shared.layers.write();
            for (key, mut write) in writes {
                if write.value.is_some() {
                    watermark.sequence += 1;
                    write.sequence = watermark.sequence;
                }
                layers.rows_written += 1;
                layers.bytes_written += write.value.as_ref().map_or(0, Value::encoded_bytes) as u64;

                layers.save_for_undo(group, &key);
                let key_bytes = key.len();
                let bytes = row_bytes(key_bytes, &write);
                let before = layers.active.len();
                let old = insert_write(&mut layers.active, key, write);
                // The memtable has shrunk if a tombstone and a new row have cancelled out.
                if layers.active.len() >= before {
                    layers.active_bytes += bytes;
                }
                if let Some(old) = old {
                    layers.active_bytes -= row_bytes(key_bytes, &old);
                    replaced.push(old);
                }
            }

            layers.marks += erased.len() as u64;
            layers.erased.extend(erased);
            layers.watermarks.insert(group, watermark.clone());
            // Must happen under the lock: a stale size from before a freeze would stall all writers
            // with nothing to flush.
            self.shared.checkpoints.grown(layers.active_bytes + layers.pinned_bytes);
        }

        // Values may be large, so free them outside the lock.
        drop(replaced);
    }
}

/// The memory of a row in the B-tree of a memtable, whose nodes are half full after ascending
/// inserts.
const ROW_BYTES: usize = 2 * size_of::<(Vec<u8>, Write<Value>)>();

fn row_bytes(key_bytes: usize, write: &Write<Value>) -> usize {
    ROW_BYTES + key_bytes + write.value.as_ref().map_or(0, Value::heap_bytes)
}
