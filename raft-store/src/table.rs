//! The tables: ordered rows, in memory first, then in sorted files, in sled when they have come to rest.
//!
//! An apply changes the *active* memtable, a sorted map in memory, and nothing else. From time to time that
//! memtable is frozen and written out as a sorted table ([`checkpoint`]), while a new one takes the writes. A row that
//! comes and goes between two checkpoints never touches the disk, and a [`Deferred`] row is not even encoded.
//! Sorted tables of about the same size are [made one](compaction), which rids them of rows that have changed or gone
//! since. When they have become large, the rows of the oldest [come to rest](settle) in sled. Readers see all of
//! these layers merged.
//!
//! No lock is held while the disk is read or written, so neither applies nor readers wait for it. What keeps a look at
//! all layers consistent is that sorted tables never change, and that the durable table only ever changes to what one
//! of them already says; when a newer memtable is frozen or written, the generation changes, and readers look again.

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

use scan::Sought;
use sstable::{KeyHash, SsTable};
use xxhash_rust::xxh3::xxh3_64;

use crate::{Error, codec, damage::DamageRecord, keys, types::Types};

/// A row's value.
#[derive(Clone)]
pub enum Value {
    Bytes(Bytes),
    /// Lives decoded in memory, is encoded when a checkpoint writes it.
    Deferred(Arc<dyn Deferred>),
}

/// A value that is encoded as late as possible.
pub trait Deferred: Any + Send + Sync {
    fn to_bytes(&self) -> Vec<u8>;
    fn as_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
    /// How much memory it takes, roughly. It must not change while the value is in a table.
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

/// A row that is put, or removed if it has no value.
pub type Row = (Vec<u8>, Option<Bytes>);

/// A durable ordered map. Writes become durable at the next [`flush`](OrderedTable::flush), not before;
/// until then a power cut may keep any of them and lose any other.
pub trait OrderedTable: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;
    /// The first `most` rows of a range, or the last, in the direction of reading.
    fn range(
        &self,
        from: &[u8],
        to: &[u8],
        most: usize,
        backward: bool,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, Error>;
    /// Puts and removes rows, in order. Readers may see some of them before others.
    fn write(&self, rows: &[Row]) -> Result<(), Error>;
    fn flush(&self) -> Result<(), Error>;
    /// The hashes (`xxh3_64`) of the values of some rows, whose keys are in order.
    fn value_hashes(&self, keys: &[&[u8]]) -> Result<Vec<Option<u64>>, Error> {
        keys.iter().map(|key| Ok(self.get(key)?.map(|value| xxh3_64(&value)))).collect()
    }
}

/// Rows in memory.
pub(crate) type Memtable = BTreeMap<Vec<u8>, Write>;

/// What became of a row.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// None: there is no such row any more.
    value: Option<Value>,
    /// No layer below has this row. If it goes, nothing need be said about it.
    is_new: bool,
}

/// Puts a later write over earlier ones of the same layer, and returns what it has replaced.
fn put_over(rows: &mut Memtable, key: Vec<u8>, mut write: Write) -> Option<Write> {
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

/// How far a group's rows reflect its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) applied: Option<LogIdOf<Types>>,
    pub(crate) membership: Arc<StoredMembershipOf<Types>>,
    /// The index of the last snapshot that was installed: the log need not hold entries up to here.
    pub(crate) installed: Option<u64>,
    /// The node has the group's position and members, and none of its rows.
    pub(crate) is_hollow: bool,
}

impl Mark {
    pub(crate) fn index(&self) -> Option<u64> {
        self.applied.map(|applied| applied.index)
    }

    pub(crate) fn encode(&self) -> Result<Bytes, Error> {
        let encoded = codec::encode(&(self.applied, &*self.membership, self.installed, self.is_hollow));
        encoded.map(Bytes::from).map_err(|error| Error::Tables(error.to_string()))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Mark, Error> {
        let unreadable = |error| Error::Tables(format!("how far a group's rows are: {error}"));
        let (applied, membership, installed, is_hollow) = codec::decode(bytes).map_err(unreadable)?;
        Ok(Mark { applied, membership: Arc::new(membership), installed, is_hollow })
    }
}

pub(crate) type Marks = BTreeMap<u64, Mark>;

/// All layers above the durable table, and how far they reflect the log.
#[derive(Default)]
pub(crate) struct Layers {
    active: Memtable,
    active_bytes: usize,
    /// Oldest first, as the next ones.
    frozen: Vec<Arc<Frozen>>,
    sorted: Arc<Vec<Arc<SsTable>>>,
    marks: Marks,
    /// Changes whenever what is on the disk may come to say something new.
    generation: u64,
}

pub(crate) struct Frozen {
    rows: Memtable,
    bytes: usize,
}

impl Layers {
    /// Makes the active memtable a frozen one.
    fn freeze(&mut self) {
        self.generation += 1;
        if !self.active.is_empty() {
            let rows = std::mem::take(&mut self.active);
            self.frozen.push(Arc::new(Frozen { rows, bytes: self.active_bytes }));
            self.active_bytes = 0;
        }
    }

    fn bytes(&self) -> usize {
        self.active_bytes + self.frozen.iter().map(|frozen| frozen.bytes).sum::<usize>()
    }
}

/// A cheap handle to the tables, for reading.
#[derive(Clone)]
pub struct Tables {
    shared: Arc<Shared>,
}

struct Shared {
    layers: RwLock<Layers>,
    base: Arc<dyn OrderedTable>,
    /// Whether the durable table has rows, or is about to.
    is_base_used: AtomicBool,
    checkpoints: checkpoint::Checkpoints,
    damage: Arc<DamageRecord>,
}

impl Tables {
    pub(crate) fn new(
        base: Arc<dyn OrderedTable>,
        is_base_used: bool,
        sorted: Vec<Arc<SsTable>>,
        marks: Marks,
        memtable_bytes_max: usize,
        damage: Arc<DamageRecord>,
    ) -> Tables {
        let checkpoints = checkpoint::Checkpoints::new(&marks, memtable_bytes_max);
        let layers = RwLock::new(Layers { sorted: Arc::new(sorted), marks, ..Layers::default() });
        let is_base_used = AtomicBool::new(is_base_used);
        Tables { shared: Arc::new(Shared { layers, base, is_base_used, checkpoints, damage }) }
    }

    fn layers(&self) -> RwLockReadGuard<'_, Layers> {
        self.shared.layers.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn layers_mut(&self) -> RwLockWriteGuard<'_, Layers> {
        self.shared.layers.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let sorted = {
            let layers = self.layers();
            if let Some(found) = layers.active.get(key) {
                return found.value.clone();
            }
            if let Some(found) = layers.frozen.iter().rev().find_map(|frozen| frozen.rows.get(key)) {
                return found.value.clone();
            }
            layers.sorted.clone()
        };
        self.stored(key, &sorted).unwrap_or_else(|error| self.lost(error))
    }

    fn stored(&self, key: &[u8], sorted: &[Arc<SsTable>]) -> Result<Option<Value>, Error> {
        let hash = KeyHash::of(key);
        for table in sorted.iter().rev() {
            if let Some(found) = table.get(key, hash)? {
                return Ok(found.value);
            }
            if table.about().clears(key) {
                return Ok(None);
            }
        }
        let Some(base) = self.base_if_used() else { return Ok(None) };
        Ok(base.get(&keys::user(key))?.map(Value::Bytes))
    }

    /// Rows of a range in order.
    pub fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Scan {
        Scan::new(self.clone(), KeyRange { from, to }.into(), false)
    }

    /// Rows of a range, last first.
    pub fn scan_back(&self, from: Vec<u8>, to: Vec<u8>) -> Scan {
        Scan::new(self.clone(), KeyRange { from, to }.into(), true)
    }

    /// Rows whose keys are `beginning` and one of these numbers in eight bytes (big-endian), in order. Tables without
    /// any need not be read, so it costs far less than a scan; rows whose keys have another length may be left out.
    pub fn scan_numbered(&self, beginning: &[u8], numbers: Range<u64>) -> Scan {
        Scan::new(self.clone(), Sought::numbered(beginning, numbers), false)
    }

    /// The same, last first.
    pub fn scan_numbered_back(&self, beginning: &[u8], numbers: Range<u64>) -> Scan {
        Scan::new(self.clone(), Sought::numbered(beginning, numbers), true)
    }

    /// The index up to which a group's rows reflect its log, or none if nothing was applied yet.
    pub fn applied(&self, group: u64) -> Option<u64> {
        self.layers().marks.get(&group).and_then(Mark::index)
    }

    /// Whether the last snapshot of a group was [hollow](crate::SnapshotData::hollow).
    pub fn is_hollow(&self, group: u64) -> bool {
        self.layers().marks.get(&group).is_some_and(|mark| mark.is_hollow)
    }

    /// Bytes in memory that no checkpoint has moved yet, roughly.
    pub fn memtable_bytes(&self) -> usize {
        self.layers().bytes()
    }

    pub(crate) fn mark(&self, group: u64) -> Option<Mark> {
        self.layers().marks.get(&group).cloned()
    }

    /// The durable table, unless there is nothing in it. To be asked behind a look at the other layers.
    fn base_if_used(&self) -> Option<Arc<dyn OrderedTable>> {
        self.shared.is_base_used.load(Ordering::Acquire).then(|| self.shared.base.clone())
    }

    pub(crate) fn sorted(&self) -> Arc<Vec<Arc<SsTable>>> {
        self.layers().sorted.clone()
    }

    /// Makes the active memtable a frozen one, and gives all that are frozen, with how far they reflect the log.
    fn freeze(&self) -> (Vec<Arc<Frozen>>, Marks) {
        let mut layers = self.layers_mut();
        layers.freeze();
        self.shared.checkpoints.frozen();
        (layers.frozen.clone(), layers.marks.clone())
    }

    /// Frozen memtables are a table on the disk now.
    fn flushed(&self, frozen: &[Arc<Frozen>], table: Arc<SsTable>) {
        let mut layers = self.layers_mut();
        layers.generation += 1;
        layers.frozen.retain(|layer| !frozen.iter().any(|flushed| Arc::ptr_eq(layer, flushed)));
        Arc::make_mut(&mut layers.sorted).push(table);
    }

    /// A group's rows are those of a table that nobody has seen before.
    fn installed(&self, table: Arc<SsTable>, group: u64, mark: &Mark) {
        self.flushed(&[], table);
        self.layers_mut().marks.insert(group, mark.clone());
    }

    /// Tables that follow each other are one now, or are in the durable table.
    fn replaced(&self, old: &[Arc<SsTable>], new: Option<Arc<SsTable>>) {
        let mut layers = self.layers_mut();
        let sorted = Arc::make_mut(&mut layers.sorted);
        let from = sorted.iter().position(|table| Arc::ptr_eq(table, &old[0]));
        let from = from.expect("only compaction removes tables");
        sorted.splice(from..from + old.len(), new);
    }

    /// Makes the writes of a batch visible, together with how far its group has come.
    pub(crate) fn commit(&self, group: u64, batch: Batch, mark: Mark) {
        let writes = batch.into_writes();
        let mut replaced = Vec::new();
        {
            let mut layers = self.layers_mut();
            for (key, write) in writes {
                let key_bytes = key.len();
                let bytes = row_bytes(key_bytes, &write);
                let before = layers.active.len();
                let old = put_over(&mut layers.active, key, write);
                if layers.active.len() >= before {
                    layers.active_bytes += bytes;
                }
                if let Some(old) = old {
                    layers.active_bytes -= row_bytes(key_bytes, &old);
                    replaced.push(old);
                }
            }
            layers.marks.insert(group, mark);
            // Under the lock: a size from before a freeze would keep all writers waiting, with nothing to write.
            self.shared.checkpoints.grown(layers.active_bytes);
        }
        // Values may be large: they are freed when nobody waits for it.
        drop(replaced);
    }
}

/// What a row takes besides its key and value, roughly.
const ROW_BYTES: usize = 96;

fn row_bytes(key_bytes: usize, write: &Write) -> usize {
    ROW_BYTES + key_bytes + write.value.as_ref().map_or(0, Value::approximate_bytes)
}
