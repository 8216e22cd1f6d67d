//! The store of a node: opens and recovers the log, the LSM tree and the value log, runs their
//! background threads, and hands out the storage of each Raft group.
//!
//! Five threads work in the background: the log writer, the segment preallocator, the checkpointer,
//! the compactor and the scrub. A file lock keeps other processes out of the directory.

mod damage;
mod erasure;
mod gc;
mod salvage;

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64},
    },
    time::{Duration, Instant},
};

use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, VoteOf};
use parking_lot::Mutex;

pub use erasure::ErasedTables;
pub use salvage::Salvaged;

use crate::{
    Error, Key, KeyRange, Lineage, Mismatch, StoreFault,
    damage::DamageRecord,
    disk::{
        Disk, Lock, OsDisk,
        watched::{Waits, WatchedDisk},
    },
    group::LogStore,
    lsm::{
        Tables, Version,
        checkpoint::{CheckpointOptions, Checkpointer, Flusher},
        compaction::{Compactor, Erasures},
        table_set::TableSet,
        value_log::{Databases, ValueLog, ValueLogOptions, sled::SledDatabases},
    },
    machine::Machine,
    running_hash::{RunningHash, SpanHashes},
    scrub::{Scrub, ScrubMetrics},
    snapshot::{SnapshotMetrics, SnapshotWriter},
    state::StateMachine,
    threads::JoinHandle,
    types::Types,
    unapplied::{SeparatedRows, UnappliedRows},
    wal::{self, Recovered, Wal, WalMetrics, WalOptions},
};

const LOCK_FILE: &str = "lock";
/// Exists only during a [`Store::sync_probe`].
const PROBE_FILE: &str = "probe";

/// The configuration of a [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub wal: WalOptions,
    pub checkpoint: CheckpointOptions,
    /// Selects, by key, the rows whose values are stored in sled instead of SSTables. They should
    /// never change and be read rarely: after the next checkpoint, a read can block for
    /// milliseconds. By default there are none.
    pub is_separated: fn(&[u8]) -> bool,
    /// Selects, by key and value, the separated rows that begin or end a *series*: rows that are
    /// read together, and whose keys differ only in their last eight bytes. The store gathers the
    /// rows between them, so that a series which grew slowly lies in few databases. By default
    /// every row is a series of its own.
    pub is_boundary: fn(&[u8], &[u8]) -> bool,
    /// Selects the keys that get into the Bloom filters, which are in memory. Looking up any other
    /// key reads a block of each SSTable, so leave out only ranges that are scanned. By default
    /// none is left out.
    pub is_filtered: fn(&[u8]) -> bool,
    /// The memory for the block indexes and Bloom filters of all SSTables. A new table that would
    /// exceed it gets larger blocks, and filters for only some of its keys. Even the largest blocks
    /// need about a thousandth of their size.
    pub meta_bytes_max: usize,
    /// Derives from the payload of an entry, without any state, the keys and values of the
    /// separated rows that it writes when it is applied. Repairs use it to find [`UnappliedRows`].
    pub separated_rows: SeparatedRows,
    /// Returns the *partition* of a key: a range that contains it, and that lies within the ranges
    /// of one group. A block of an SSTable never spans two partitions, so its damage affects one
    /// group. By default there is one partition.
    pub partition: fn(&[u8]) -> KeyRange,
    /// Whether other members can [refill](StateMachine::refill) a group. If so, a store with fatal
    /// damage to some groups opens, and suspends them.
    pub has_replicas: bool,
    /// The address at which an empty value log begins, below 2^62. If the stores of a cluster have
    /// random ones, the files of one never pass for those of another.
    pub first_address: u64,
    /// The approximate memory for open sled databases, in bytes.
    pub cache_bytes: u64,
    /// Tolerates the loss of the log's tail, for example because other members have it: a damaged
    /// last write is truncated, and the tables may be ahead of the log.
    pub allow_tail_loss: bool,
    /// Encrypts entries and rows. The key of a store can never be added, removed or changed; a
    /// wrong key is reported as damage.
    pub key: Option<Key>,
    /// The scrub reads every stored byte at least once in this time, if its rate allows that.
    pub scrub_period: Duration,
    /// The rate at which the scrub reads. It must not be 0.
    pub scrub_bytes_per_second: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            wal: WalOptions::default(),
            checkpoint: CheckpointOptions::default(),
            is_separated: |_| false,
            is_boundary: |_, _| true,
            is_filtered: |_| true,
            meta_bytes_max: usize::MAX,
            separated_rows: |_| Vec::new(),
            partition: |_| KeyRange::all(),
            has_replicas: false,
            first_address: 0,
            cache_bytes: 64 << 20,
            allow_tail_loss: false,
            key: None,
            scrub_period: Duration::from_secs(24 * 3600),
            scrub_bytes_per_second: 4 << 20,
        }
    }
}

impl Options {
    fn value_log(&self) -> ValueLogOptions {
        ValueLogOptions {
            key: self.key,
            is_separated: self.is_separated,
            is_boundary: self.is_boundary,
            first_address: self.first_address,
        }
    }
}

/// Everything that one node keeps on disk.
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    disk: Arc<dyn Disk>,
    wal: Wal,
    tables: Tables,
    flusher: Arc<Flusher>,
    damage: Arc<DamageRecord>,
    scrubbed: Arc<ScrubMetrics>,
    snapshots: Arc<SnapshotMetrics>,
    running_hashes: Mutex<BTreeMap<u64, RunningHash>>,
    /// Groups that were recovered from the log and are not yet open.
    recovered: Mutex<BTreeMap<u64, Recovered>>,
    groups: Mutex<BTreeMap<u64, LogStore>>,
    /// The key ranges of the open groups.
    ranges: Mutex<BTreeMap<u64, Vec<KeyRange>>>,
    /// The free space of the disk at the last checkpoint. Asking for it may block.
    free_bytes: AtomicU64,
    /// Set when entries were purged.
    purged: Arc<AtomicBool>,
    erasures: Arc<Erasures>,
    /// For each group, the last entry that an erasure needs to be purged.
    erased_entries: Mutex<BTreeMap<u64, u64>>,
    /// The [`Tables::marks`] whose data has left the log. `None` until the first erasure, since the
    /// log may have marked data from before the store opened.
    erased_marks: Mutex<Option<u64>>,
    /// Set by an erasure, and cleared when the checkpointer has retired the log's segments.
    should_retire_log: AtomicBool,
    allow_tail_loss: bool,
    separated_rows: SeparatedRows,
    key: Option<Key>,
    /// The checkpointer, the compactor and the scrub.
    threads: Mutex<Vec<JoinHandle<()>>>,
    waits: Waits,
    /// Held for as long as the store is open.
    _lock: Lock,
}

/// A point-in-time copy of the store's counters and gauges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreMetrics {
    pub log_records: u64,
    /// Group commits: writes that are each followed by one sync.
    pub log_batches: u64,
    /// The number of finished syncs of the log, and their total duration.
    pub log_syncs: u64,
    pub log_sync_micros: u64,
    pub log_bytes: u64,
    /// Records that were copied forward so that an old segment could be deleted.
    pub log_moved: u64,
    pub log_segments: u64,
    pub memtable_bytes: u64,
    /// The memory of the block indexes and Bloom filters.
    pub sstable_meta_bytes: u64,
    pub checkpoints: u64,
    pub checkpoints_failed: u64,
    pub checkpoint_rows: u64,
    pub checkpoint_bytes: u64,
    /// The number of SSTables, and their total size in bytes.
    pub sstables: u64,
    pub sstable_bytes: u64,
    /// Bytes that compaction has written.
    pub compacted_bytes: u64,
    /// The number of generations of the value log, and their total size in bytes.
    pub history_generations: u64,
    pub history_bytes: u64,
    /// Uncompressed bytes that garbage collection has copied from one generation to another.
    pub history_copied_bytes: u64,
    /// Uncompressed bytes of the generations that repairs have written.
    pub history_repaired_bytes: u64,
    /// How often a read had to open a generation.
    pub history_opens: u64,
    /// Bytes that the scrub has verified, its complete passes, and the Unix time in seconds at
    /// which the last one ended.
    pub scrubbed_bytes: u64,
    pub scrub_passes: u64,
    pub scrub_ended: u64,
    /// 1 while [`Store::damage`] reports something.
    pub damaged: u64,
    pub snapshots_written: u64,
    pub snapshots_installed: u64,
}

impl Store {
    /// Opens and recovers the store in a directory, creating it if necessary.
    ///
    /// # Errors
    ///
    /// [`Error::Locked`] if another process uses the directory, an error for which
    /// [`Error::is_damage`] holds if data is corrupt, or an I/O error.
    pub fn open(dir: &Path, options: Options) -> Result<Store, Error> {
        Store::assemble(Files::open(dir, &options)?, options)
    }

    /// Like [`open`](Self::open), on a simulated disk. Plain files stand in for sled.
    #[cfg(any(test, feature = "testing"))]
    pub fn over(disk: Arc<dyn Disk>, options: Options) -> Result<Store, Error> {
        Store::assemble(Files::over(disk)?, options)
    }

    /// Makes a damaged store usable by dropping what is unreadable and accepting the rest.
    /// Afterwards the store must be opened with [`Options::allow_tail_loss`], and must not rejoin
    /// its cluster: its rows may differ from those of other replicas.
    ///
    /// # Errors
    ///
    /// Fails if a whole SSTable or its meta block is unreadable, since the extent of the loss is
    /// then unknown.
    pub fn salvage(dir: &Path, options: Options) -> Result<Salvaged, Error> {
        salvage::salvage(&Files::open(dir, &options)?, &options)
    }

    /// Like [`salvage`](Self::salvage), on a simulated disk.
    #[cfg(test)]
    pub(crate) fn salvage_over(disk: Arc<dyn Disk>, options: Options) -> Result<Salvaged, Error> {
        salvage::salvage(&Files::over(disk)?, &options)
    }

    fn assemble(
        Files { disk, databases, waits, lock }: Files,
        options: Options,
    ) -> Result<Store, Error> {
        let damage = Arc::new(DamageRecord::open(disk.clone())?);
        let mut table_set =
            TableSet::new(disk.clone(), options.key, options.partition, damage.clone())?;
        table_set.is_filtered = options.is_filtered;
        table_set.meta_bytes_max = options.meta_bytes_max;
        let table_set = Arc::new(table_set);
        let sstables = table_set.open_all()?;
        let (value_log, generations) = ValueLog::open(databases, options.value_log(), &sstables)?;
        let version = Version { sstables, generations, ..Version::default() };
        damage::check_recorded(&damage, &version, options.has_replicas)?;

        // A store without an SSTable has applied nothing.
        let newest =
            version.sstables.last().map(|newest| newest.properties().clone()).unwrap_or_default();
        let memtable_bytes_max = options.checkpoint.memtable_bytes_max;
        let (wal, recovered) = wal::open(disk.clone(), options.wal, options.allow_tail_loss)?;
        let tables =
            Tables::new(value_log, version, newest.watermarks, memtable_bytes_max, damage.clone());
        let barrier = wal.clone();
        let flusher = Arc::new(Flusher::new(
            table_set.clone(),
            newest.last,
            Box::new(move || barrier.barrier()),
        ));

        let inner = Arc::new(Inner {
            free_bytes: AtomicU64::new(disk.free_bytes()),
            disk,
            wal,
            tables: tables.clone(),
            flusher: flusher.clone(),
            damage: damage.clone(),
            scrubbed: Arc::default(),
            snapshots: Arc::default(),
            running_hashes: Mutex::default(),
            recovered: Mutex::new(recovered),
            groups: Mutex::default(),
            ranges: Mutex::default(),
            purged: Arc::default(),
            erasures: Arc::default(),
            erased_entries: Mutex::default(),
            erased_marks: Mutex::default(),
            should_retire_log: AtomicBool::new(false),
            allow_tail_loss: options.allow_tail_loss,
            separated_rows: options.separated_rows,
            key: options.key,
            threads: Mutex::default(),
            waits,
            _lock: lock,
        });

        let weak = Arc::downgrade(&inner);
        let mut idle = gc::IdleDetector::new(options.checkpoint.every);
        let gc = Box::new(move |is_wanted| {
            if let Some(inner) = weak.upgrade() {
                inner.shrink_if_idle(&mut idle);
                inner.retire_log();
                inner.gc(is_wanted);
                inner.forget_deleted_files();
            }
        });
        let checkpointer =
            Checkpointer { tables: tables.clone(), flusher, options: options.checkpoint, gc };
        let scrub = Scrub {
            wal: inner.wal.clone(),
            tables: tables.clone(),
            damage,
            metrics: inner.scrubbed.clone(),
            period: options.scrub_period,
            bytes_per_second: options.scrub_bytes_per_second,
        };
        let compactor =
            Compactor::new(tables, table_set, options.checkpoint, inner.erasures.clone());

        let checkpointer = checkpointer.start().map_err(Error::io("the checkpointing thread"))?;
        inner.threads.lock().push(checkpointer);
        inner.threads.lock().push(compactor.start().map_err(Error::io("the compaction thread"))?);
        inner.threads.lock().push(scrub.start().map_err(Error::io("the scrub thread"))?);
        Ok(Store { inner })
    }

    /// The encryption key, for [`inspect_values`](crate::inspect_values).
    #[cfg(feature = "testing")]
    pub fn key(&self) -> Option<Key> {
        self.inner.key
    }

    /// Opens the log and the state machine of a group.
    ///
    /// # Errors
    ///
    /// [`Error::GroupOpen`] on a second call for the same group, or a damage error if the log and
    /// the tables disagree.
    pub fn group(
        &self,
        group: u64,
        machine: Arc<dyn Machine>,
    ) -> Result<(LogStore, StateMachine), Error> {
        let inner = &self.inner;
        let mut groups = inner.groups.lock();
        if groups.contains_key(&group) {
            return Err(Error::GroupOpen(group));
        }

        // A new group has neither records nor a watermark.
        let mut recovered_groups = inner.recovered.lock();
        let recovered = recovered_groups.remove(&group).unwrap_or_default();
        let log =
            LogStore::new(group, inner.wal.clone(), recovered, inner.purged.clone(), inner.key)?;
        let watermark = inner.tables.watermark(group).unwrap_or_default();

        // Applied entries were committed, so the rows may be ahead of a log that lost its tail.
        // openraft then restarts the log after them.
        let may_be_ahead =
            if inner.allow_tail_loss { watermark.index() } else { watermark.installed };
        check(group, &log, watermark.index(), may_be_ahead)?;
        groups.insert(group, log.clone());

        let ranges = machine.ranges(group);
        inner.ranges.lock().insert(group, ranges.clone());
        let is_unusable = inner.damage_of(group).iter().any(|damage| damage.is_fatal);
        if is_unusable {
            inner.tables.suspend(group, ranges);
        }

        let running_hash = inner.running_hashes.lock().entry(group).or_default().clone();
        running_hash.restart(watermark.migrated_at);
        let state = StateMachine {
            skipped: is_unusable.then(|| watermark.meta()),
            group,
            machine,
            log: log.clone(),
            tables: inner.tables.clone(),
            flusher: inner.flusher.clone(),
            metrics: inner.snapshots.clone(),
            snapshot: Arc::new(AtomicU64::new(watermark.index().unwrap_or_default())),
            watermark,
            running_hash,
        };
        Ok((log, state))
    }

    /// Deletes leftovers and requests a checkpoint. Call it once all groups have replayed their
    /// logs: otherwise a node in a crash loop would have more to replay at each start, and would
    /// eventually do nothing else.
    pub fn opened(&self) {
        self.inner.tables.value_log().remove_orphans();
        self.inner.tables.checkpoint_soon();
    }

    /// The groups that have data in the log or in the tables.
    #[cfg(test)]
    pub(crate) fn groups_on_disk(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.inner.recovered.lock().keys().copied().collect();
        groups.extend(self.inner.groups.lock().keys());
        groups.extend(self.inner.tables.durable().keys());
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Panics if an invariant of the log, of an open group, of the tables or of the value log does
    /// not hold. Reads only memory, so it can be called at any time, also while the disk fails.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        self.inner.wal.check_invariants();
        self.inner.tables.check_invariants();
        for log in self.inner.groups.lock().values() {
            log.check_invariants();
        }
    }

    pub fn tables(&self) -> Tables {
        self.inner.tables.clone()
    }

    /// The last entry that a group has applied, and its members at that entry.
    pub fn position(&self, group: u64) -> SnapshotMetaOf<Types> {
        self.inner.tables.watermark(group).unwrap_or_default().meta()
    }

    /// The last entry that a group has applied, and the forks before it.
    pub fn lineage(&self, group: u64) -> Lineage {
        let watermark = self.inner.tables.watermark(group).unwrap_or_default();
        Lineage { applied: watermark.applied, forks: watermark.forks.to_vec() }
    }

    /// The last entry whose rows an earlier build has written, which may have written others than
    /// this one does. 0 if there is none.
    ///
    /// Each replica applies the rest of the log with the new build, from its own last checkpoint. So
    /// two replicas have the same rows and sequence numbers only if this index is the same. Either
    /// is valid, and a snapshot makes its receiver a copy of its sender, also in this index.
    pub fn migrated_at(&self, group: u64) -> u64 {
        self.inner.tables.watermark(group).map_or(0, |watermark| watermark.migrated_at)
    }

    /// The hashes of a group's writes from span `since` on, for comparison with other members.
    pub fn span_hashes(&self, group: u64, since: u64) -> SpanHashes {
        self.inner
            .running_hashes
            .lock()
            .get(&group)
            .map(|running| running.since(since))
            .unwrap_or_default()
    }

    /// The last saved vote of a group, and its last entry in the log or the tables. Does not go
    /// through the group's Raft task, which may be blocked on the disk.
    pub fn hard_state(&self, group: u64) -> (Option<VoteOf<Types>>, Option<LogIdOf<Types>>) {
        let log = self.inner.groups.lock().get(&group).cloned();
        let (vote, last) = log.map(|log| (log.vote(), log.last())).unwrap_or_default();
        (vote, last.max(self.inner.tables.watermark(group).and_then(|watermark| watermark.applied)))
    }

    /// The last index of a group that may be purged, because a checkpoint covers it. Requests
    /// another checkpoint if that is below `wanted`.
    ///
    /// openraft's snapshot index is no such limit: at a start, it includes the replayed entries.
    pub fn purgeable(&self, group: u64, wanted: u64) -> u64 {
        let tables = &self.inner.tables;
        let durable = tables.durable_watermark(group).and_then(|it| it.index()).unwrap_or(0);
        if durable < wanted {
            tables.request_checkpoint();
        }
        durable.min(wanted)
    }

    /// For each group, the last index that should be snapshotted and purged, because the log
    /// exceeds its size limit or is being [erased](Self::erase_log).
    pub fn log_excess(&self) -> BTreeMap<u64, u64> {
        let erased = self.inner.erased_entries.lock().clone();
        let Some(kept) = self.inner.wal.oldest_within_bounds() else { return erased };
        let last = |(group, log): (&u64, &LogStore)| {
            Some((*group, log.last_before(kept).max(erased.get(group).copied())?))
        };
        self.inner.groups.lock().iter().filter_map(last).collect()
    }

    /// Whether the log writer has nothing left to write, so that a simulated clock may advance.
    #[cfg(any(test, feature = "testing"))]
    pub fn is_idle(&self) -> bool {
        self.inner.wal.is_idle()
    }

    /// The separated rows in the entries that a group has not applied. `None` if the group is not
    /// open.
    pub fn unapplied_rows(&self, group: u64) -> Option<UnappliedRows> {
        let log = self.inner.groups.lock().get(&group).cloned()?;
        Some(UnappliedRows::new(log, self.inner.tables.applied(group), self.inner.separated_rows))
    }

    /// Starts receiving a snapshot of a group. Fails with `StorageFull` if the disk lacks the space
    /// for `expected_bytes`.
    pub fn receive_snapshot(&self, group: u64, expected_bytes: u64) -> io::Result<SnapshotWriter> {
        let table_set = self.inner.flusher.table_set.clone();
        SnapshotWriter::new(
            &self.inner.tables,
            table_set,
            self.unapplied_rows(group),
            expected_bytes,
        )
    }

    pub fn metrics(&self) -> StoreMetrics {
        let wal = self.inner.wal.metrics();
        let made = self.inner.tables.checkpoint_metrics();
        let version = self.inner.tables.version();
        let read = WalMetrics::read;

        StoreMetrics {
            log_records: read(&wal.records),
            log_batches: read(&wal.batches),
            log_syncs: read(&wal.syncs),
            log_sync_micros: read(&wal.sync_micros),
            log_bytes: read(&wal.bytes),
            log_moved: read(&wal.moved),
            log_segments: self.inner.wal.extent().count as u64,
            memtable_bytes: self.inner.tables.memtable_bytes() as u64,
            sstable_meta_bytes: self.inner.tables.meta_bytes() as u64,
            checkpoints: read(&made.made),
            checkpoints_failed: read(&made.failed),
            checkpoint_rows: read(&made.rows),
            checkpoint_bytes: read(&made.bytes),
            sstables: version.sstables.len() as u64,
            sstable_bytes: version.sstable_bytes(),
            compacted_bytes: read(&made.compacted_bytes),
            history_generations: version.generations.len() as u64,
            history_bytes: version.value_log_bytes(),
            history_copied_bytes: read(&made.history_copied_bytes),
            history_repaired_bytes: read(&made.history_repaired_bytes),
            history_opens: self.inner.tables.value_log().opens(),
            scrubbed_bytes: read(&self.inner.scrubbed.bytes),
            scrub_passes: read(&self.inner.scrubbed.passes),
            scrub_ended: read(&self.inner.scrubbed.ended),
            damaged: u64::from(self.damage().is_some()),
            snapshots_written: read(&self.inner.snapshots.written),
            snapshots_installed: read(&self.inner.snapshots.installed),
        }
    }

    /// Blocks until all earlier appends are durable.
    pub fn sync_log(&self) -> Result<(), Error> {
        self.inner.wal.barrier()
    }

    /// Returns a blocking function that times the sync of a small write, for a disk whose log is
    /// idle.
    pub fn sync_probe(&self) -> impl FnOnce() -> io::Result<Duration> + Send + use<> {
        let disk = self.inner.disk.clone();
        move || {
            let file = disk.open(PROBE_FILE)?;
            let began = Instant::now();
            let synced = file.write_at(0, &[0]).and_then(|()| file.sync_data());
            let took = began.elapsed();

            disk.remove(PROBE_FILE)?;
            synced.map(|()| took)
        }
    }

    /// The fault that currently keeps the store from accepting writes, if any.
    pub fn fault(&self) -> Option<StoreFault> {
        self.inner.wal.fault().or_else(|| self.inner.tables.fault())
    }

    /// The in-flight disk operations.
    pub fn waits(&self) -> Waits {
        self.inner.waits.clone()
    }

    /// Makes writes fail instead of waiting when the disk is full, so that tasks blocked on the log
    /// can exit.
    pub fn stop_waiting_for_space(&self) {
        self.inner.wal.stop_waiting_for_space();
    }

    /// Takes a final checkpoint and stops the threads. All groups must be shut down first. Dropping
    /// the store without closing it loses nothing, but the next start replays more of the log.
    pub fn close(&self) -> Result<(), Error> {
        self.inner.wal.stop_waiting_for_space();
        let checkpointed = self.inner.tables.last_checkpoint();
        let stopped = self.inner.stop();
        checkpointed.and(stopped)
    }
}

/// Joins the threads before the lock is released, so that nothing is written without it.
impl Drop for Store {
    fn drop(&mut self) {
        if let Err(error) = self.inner.stop() {
            tracing::warn!(%error, "the store did not shut down cleanly");
        }
    }
}

/// Checks that a group's log and tables are consistent. The log may end before the applied index
/// only after an installed snapshot, and the tables must cover every purged entry.
fn check(
    group: u64,
    log: &LogStore,
    applied: Option<u64>,
    installed: Option<u64>,
) -> Result<(), Error> {
    let (purged, last) = log.extent();
    if purged > applied {
        return Err(Error::RowsLost(Mismatch::PurgedTooFar { group, applied, purged }));
    }

    let reached = last.max(installed);
    if applied > reached {
        return Err(Error::Missing { group, index: reached.map_or(0, |reached| reached + 1) });
    }
    Ok(())
}

/// A locked data directory, all operations on which are watched for a hung disk.
struct Files {
    disk: Arc<dyn Disk>,
    databases: Arc<dyn Databases>,
    waits: Waits,
    lock: Lock,
}

impl Files {
    fn open(dir: &Path, options: &Options) -> Result<Files, Error> {
        #[cfg(any(test, feature = "testing"))]
        if let Some(disk) = crate::disk::sim::mounted(dir) {
            return Files::over(disk);
        }
        // Parallel tests open more files than the 256 that macOS allows by default.
        #[cfg(test)]
        crate::platform::raise_descriptor_limit(4_096).expect("the hard limit is not exceeded");

        let disk = OsDisk::open(dir).map_err(Error::io(dir.display().to_string()))?;
        Files::new(Arc::new(disk), |_, waits| SledDatabases::open(dir, options.cache_bytes, waits))
    }

    #[cfg(any(test, feature = "testing"))]
    fn over(disk: Arc<dyn Disk>) -> Result<Files, Error> {
        Files::new(disk, |disk, _| crate::lsm::value_log::files::FileDatabases::open(disk))
    }

    fn new<D: Databases>(
        disk: Arc<dyn Disk>,
        databases: impl FnOnce(Arc<dyn Disk>, Waits) -> Result<D, Error>,
    ) -> Result<Files, Error> {
        let lock = lock(&*disk)?;
        let waits = Waits::default();
        let disk: Arc<dyn Disk> = Arc::new(WatchedDisk { disk, waits: waits.clone() });
        Ok(Files {
            databases: Arc::new(databases(disk.clone(), waits.clone())?),
            disk,
            waits,
            lock,
        })
    }
}

fn lock(disk: &dyn Disk) -> Result<Lock, Error> {
    disk.lock(LOCK_FILE).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::Locked(disk.describe()),
        _ => Error::io(LOCK_FILE)(error),
    })
}

impl Inner {
    fn stop(&self) -> Result<(), Error> {
        self.wal.stop_waiting_for_space();
        self.tables.close();

        let threads = std::mem::take(&mut *self.threads.lock());
        let ended: Vec<_> = threads.into_iter().map(JoinHandle::join).collect();
        self.tables.value_log().close();

        if ended.iter().any(Result::is_err) {
            return Err(Error::ThreadPanicked("checkpointing, compaction or scrub"));
        }
        self.wal.close()
    }
}
