//! The store of a node: opens and recovers the log and the LSM tree, runs their background threads, and hands out the
//! storage of each Raft group.
//!
//! Five threads work in the background: the log writer, the segment preallocator, the checkpointer, the compactor and
//! the scrub. A file lock keeps other processes out of the directory.

mod gc;
mod salvage;

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use openraft::{
    EntryPayload, RaftLogReader as _,
    type_config::alias::{LogIdOf, SnapshotMetaOf, VoteOf},
};

pub use salvage::Salvaged;

use crate::{
    Error, Key, StoreFault,
    damage::{self, Damage, DamageRecord, RecordingTable},
    disk::{
        Disk, Lock, OsDisk,
        watched::{Waits, WatchedDisk, WatchedTable},
    },
    group::LogStore,
    lsm::{
        OrderedTable, Tables,
        checkpoint::{self, CheckpointOptions, Checkpointer, Flusher},
        compaction::Compactor,
        migrate::Migrator,
        sled_table::SledTable,
        sstable::SsTable,
        table_set::TableSet,
    },
    running_hash::{RunningHash, SpanHash},
    scrub::{Scrub, ScrubMetrics},
    snapshot::{SnapshotMetrics, SnapshotWriter},
    state::{self, StateMachine},
    types::{Machine, Types},
    wal::{self, Recovered, Wal, WalMetrics, WalOptions},
};

const TABLES_DIR: &str = damage::SLED;
const LOCK_FILE: &str = "lock";

/// The configuration of a [`Store`].
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub wal: WalOptions,
    pub checkpoint: CheckpointOptions,
    /// Size of sled's page cache, in bytes.
    pub cache_bytes: u64,
    /// Opens the tables even if the file system lacks synchronous files, so that a power cut may damage them.
    pub unsafe_tables: bool,
    /// Tolerates the loss of the log's tail, for example because other members have it: a damaged last write is
    /// truncated, and the tables may be ahead of the log.
    pub allow_tail_loss: bool,
    /// Encrypts entries and rows. The key of a store can never be added, removed or changed; a wrong key is reported as
    /// damage.
    pub key: Option<Key>,
    /// The scrub reads every stored byte at least once in this time.
    pub scrub_period: Duration,
}

impl Default for Options {
    fn default() -> Options {
        let (wal, checkpoint) = (WalOptions::default(), CheckpointOptions::default());
        Options {
            wal,
            checkpoint,
            cache_bytes: 16 << 20,
            unsafe_tables: false,
            allow_tail_loss: false,
            key: None,
            scrub_period: Duration::from_secs(24 * 3600),
        }
    }
}

/// Everything that one node keeps on disk.
pub struct Store {
    inner: Arc<Inner>,
}

struct Inner {
    wal: Wal,
    tables: Tables,
    flusher: Arc<Flusher>,
    migrator: Arc<Migrator>,
    damage: Arc<DamageRecord>,
    scrubbed: Arc<ScrubMetrics>,
    snapshots: Arc<SnapshotMetrics>,
    running_hashes: Mutex<BTreeMap<u64, RunningHash>>,
    /// Groups that were recovered from the log and are not yet open.
    recovered: Mutex<BTreeMap<u64, Recovered>>,
    groups: Mutex<BTreeMap<u64, LogStore>>,
    /// Set when entries were purged.
    purged: Arc<AtomicBool>,
    allow_tail_loss: bool,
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
    pub log_syncs: u64,
    pub log_bytes: u64,
    /// Records that were copied forward so that an old segment could be deleted.
    pub log_moved: u64,
    pub log_segments: u64,
    pub memtable_bytes: u64,
    pub checkpoints: u64,
    pub checkpoints_failed: u64,
    pub checkpoint_rows: u64,
    pub checkpoint_bytes: u64,
    /// The number of SSTables, and their total size in bytes.
    pub sstables: u64,
    pub sstable_bytes: u64,
    /// Bytes that compaction has written.
    pub compacted_bytes: u64,
    /// Rows that were migrated into sled.
    pub migrated_rows: u64,
    /// Bytes that the scrub has verified, its complete passes, and the Unix time in seconds at which the last one
    /// ended.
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
    /// [`Error::Locked`] if another process uses the directory, an error for which [`Error::is_damage`] holds if data
    /// is corrupt, or an I/O error.
    pub fn open(dir: &Path, options: Options) -> Result<Store, Error> {
        let (disk, lock, base) = open_files(dir, &options)?;
        let sled_bytes = std::fs::metadata(dir.join(TABLES_DIR).join("db")).map_or(0, |file| file.len());
        Store::assemble(disk, lock, base, sled_bytes, options)
    }

    /// Like [`open`](Self::open), on any disk and base table.
    pub fn over(disk: Arc<dyn Disk>, base: Arc<dyn OrderedTable>, options: Options) -> Result<Store, Error> {
        let lock = lock(&*disk)?;
        Store::assemble(disk, lock, base, 0, options)
    }

    /// Makes a damaged store usable by dropping what is unreadable and accepting the rest. Afterwards the store must be
    /// opened with [`Options::allow_tail_loss`], and must not rejoin its cluster: its rows may differ from those of
    /// other replicas.
    ///
    /// # Errors
    ///
    /// Fails if a whole SSTable, its meta block or sled's file is unreadable, since the extent of the loss is then
    /// unknown.
    pub fn salvage(dir: &Path, options: Options) -> Result<Salvaged, Error> {
        let (disk, _lock, base) = open_files(dir, &options)?;
        salvage::salvage(&disk, base, &options)
    }

    /// Like [`salvage`](Self::salvage), on any disk and base table.
    #[cfg(test)]
    pub(crate) fn salvage_over(
        disk: Arc<dyn Disk>,
        base: Arc<dyn OrderedTable>,
        options: Options,
    ) -> Result<Salvaged, Error> {
        salvage::salvage(&disk, base, &options)
    }

    fn assemble(
        disk: Arc<dyn Disk>,
        lock: Lock,
        base: Arc<dyn OrderedTable>,
        sled_bytes: u64,
        mut options: Options,
    ) -> Result<Store, Error> {
        if options.key.is_some() {
            // sled has to compare keys, which contain ids and search attributes. Encrypted rows therefore stay in
            // SSTables.
            options.checkpoint.sstable_bytes_max = u64::MAX;
        }
        let waits = Waits::default();
        let disk: Arc<dyn Disk> = Arc::new(WatchedDisk { disk, waits: waits.clone() });
        let base: Arc<dyn OrderedTable> = Arc::new(WatchedTable::new(base, waits.clone()));
        let damage = Arc::new(DamageRecord::open(disk.clone())?);
        let base: Arc<dyn OrderedTable> = Arc::new(RecordingTable { table: base, damage: damage.clone() });
        let table_set = Arc::new(TableSet::new(disk.clone(), options.key, damage.clone())?);
        let migrator = Arc::new(Migrator::open(&*disk, base.clone())?);
        let sstables = table_set.open_all(migrator.scrubber.last().0)?;
        let is_migrating = migrator.resume(sstables.first())?;
        migrator.scrubber.opened(&*base, is_migrating)?;
        if let Some(known) = damage.known() {
            if !persists(&known, &sstables, &migrator, &*base) {
                damage.clear()?;
            } else if known.is_fatal {
                return Err(Error::Recorded(known.why));
            }
        }
        let watermarks = match sstables.last() {
            Some(newest) => newest.properties().watermarks.clone(),
            None => checkpoint::read_watermarks(&*base)?,
        };
        let last = sstables.last().map_or(migrator.scrubber.last().0, |newest| newest.properties().last);
        let (wal, recovered) = wal::open(disk, options.wal, options.allow_tail_loss)?;
        let is_base_used = migrator.scrubber.last().0 > 0 || is_migrating;
        let memtable_bytes_max = options.checkpoint.memtable_bytes_max;
        let tables =
            Tables::new(base, is_base_used, sstables, watermarks, memtable_bytes_max, damage.clone());
        let barrier = wal.clone();
        let flusher = Arc::new(Flusher::new(table_set.clone(), last, Box::new(move || barrier.barrier())));
        let inner = Arc::new(Inner {
            wal,
            tables: tables.clone(),
            flusher: flusher.clone(),
            migrator: migrator.clone(),
            damage: damage.clone(),
            scrubbed: Arc::default(),
            snapshots: Arc::default(),
            running_hashes: Mutex::default(),
            recovered: Mutex::new(recovered),
            groups: Mutex::default(),
            purged: Arc::default(),
            allow_tail_loss: options.allow_tail_loss,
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
                inner.gc(is_wanted);
            }
        });
        let checkpointer = Checkpointer { tables: tables.clone(), flusher, options: options.checkpoint, gc };
        let scrub = Scrub {
            wal: inner.wal.clone(),
            tables: tables.clone(),
            migrator: migrator.clone(),
            damage,
            metrics: inner.scrubbed.clone(),
            period: options.scrub_period,
            sled_bytes,
        };
        let compactor = Compactor {
            tables,
            table_set,
            migrator,
            options: options.checkpoint,
            is_migrating,
            reclaimed: Instant::now(),
        };
        let checkpointer = checkpointer.start().map_err(Error::io("the checkpointing thread"))?;
        inner.threads().push(checkpointer);
        inner.threads().push(compactor.start().map_err(Error::io("the compaction thread"))?);
        inner.threads().push(scrub.start().map_err(Error::io("the scrub thread"))?);
        Ok(Store { inner })
    }

    /// Opens the log and the state machine of a group.
    ///
    /// # Errors
    ///
    /// [`Error::GroupOpen`] on a second call for the same group, or a damage error if the log and the tables disagree.
    pub fn group(&self, group: u64, machine: Arc<dyn Machine>) -> Result<(LogStore, StateMachine), Error> {
        let inner = &self.inner;
        let mut groups = inner.groups();
        if groups.contains_key(&group) {
            return Err(Error::GroupOpen(group));
        }
        let mut recovered_groups = inner.recovered();
        let recovered = recovered_groups.remove(&group).unwrap_or_default();
        let log = LogStore::new(group, inner.wal.clone(), recovered, inner.purged.clone(), inner.key)?;
        let watermark = inner.tables.watermark(group).unwrap_or_default();
        // Applied entries were committed, so the rows may be ahead of a log that lost its tail. openraft then restarts
        // the log after them.
        let may_be_ahead = if inner.allow_tail_loss { watermark.index() } else { watermark.installed };
        check(group, &log, watermark.index(), may_be_ahead)?;
        groups.insert(group, log.clone());
        let state = StateMachine {
            group,
            machine,
            log: log.clone(),
            tables: inner.tables.clone(),
            flusher: inner.flusher.clone(),
            metrics: inner.snapshots.clone(),
            snapshot: Arc::new(AtomicU64::new(watermark.index().unwrap_or_default())),
            watermark,
            running_hash: inner.running_hashes().entry(group).or_default().clone(),
        };
        Ok((log, state))
    }

    /// Requests a checkpoint. Call it once all groups have replayed their logs: otherwise a node in a crash loop would
    /// have more to replay at each start, and would eventually do nothing else.
    pub fn opened(&self) {
        self.inner.tables.checkpoint_soon();
    }

    /// The groups that have data in the log or in the tables.
    #[cfg(test)]
    pub(crate) fn groups_on_disk(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.inner.recovered().keys().copied().collect();
        groups.extend(self.inner.groups().keys());
        groups.extend(self.inner.tables.durable().keys());
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    pub fn tables(&self) -> Tables {
        self.inner.tables.clone()
    }

    /// The last entry that a group has applied, and its members at that entry.
    pub fn position(&self, group: u64) -> SnapshotMetaOf<Types> {
        state::meta(&self.inner.tables.watermark(group).unwrap_or_default())
    }

    /// The term of an entry, and its payload unless it is a blank or membership entry.
    ///
    /// # Errors
    ///
    /// `NotFound` if the log does not have the entry.
    pub async fn entry(&self, group: u64, index: u64) -> io::Result<(u64, Option<Bytes>)> {
        let mut log = self.inner.groups().get(&group).cloned().ok_or(io::ErrorKind::NotFound)?;
        let entry = log.try_get_log_entries(index..=index).await?.pop().ok_or(io::ErrorKind::NotFound)?;
        let bytes = match entry.payload {
            EntryPayload::Normal(payload) => Some(payload.bytes),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        Ok((entry.log_id.leader_id.term, bytes))
    }

    /// The hashes of a group's writes from span `since` on, for comparison with other members.
    pub fn span_hashes(&self, group: u64, since: u64) -> Vec<SpanHash> {
        self.inner.running_hashes().get(&group).map(|running| running.since(since)).unwrap_or_default()
    }

    /// The last saved vote of a group, and its last entry in the log or the tables. Does not go through the group's
    /// Raft task, which may be blocked on the disk.
    pub fn hard_state(&self, group: u64) -> (Option<VoteOf<Types>>, Option<LogIdOf<Types>>) {
        let log = self.inner.groups().get(&group).cloned();
        let (vote, last) = log.map(|log| (log.vote(), log.last())).unwrap_or_default();
        (vote, last.max(self.inner.tables.watermark(group).and_then(|watermark| watermark.applied)))
    }

    /// A description of known damage. Unless there is also a [`fault`](Self::fault), the store keeps running and serves
    /// no damaged data, but it should be replaced from a good copy.
    pub fn damage(&self) -> Option<String> {
        self.inner.damage.known().map(|known| known.why)
    }

    /// Verifies all rows without rate limit, and fails at the first damage. No entry may be applied concurrently.
    pub fn verify(&self) -> Result<(), Error> {
        for table in self.inner.tables.sstables().iter() {
            (0..table.blocks()).try_for_each(|block| table.block(block).map(drop))?;
        }
        self.inner.migrator.scrubber.restart();
        while self.inner.migrator.verify()?.is_some() {}
        self.damage().map_or(Ok(()), |why| Err(Error::Recorded(why)))
    }

    /// If the log exceeds its size limit: for each group, the last index that should be snapshotted and purged.
    pub fn log_excess(&self) -> BTreeMap<u64, u64> {
        let Some(kept) = self.inner.wal.oldest_within_bounds() else { return BTreeMap::new() };
        let groups = self.inner.groups();
        groups.iter().filter_map(|(group, log)| Some((*group, log.last_before(kept)?))).collect()
    }

    /// Whether the log writer has nothing left to write, so that a simulated clock may advance.
    #[cfg(any(test, feature = "testing"))]
    pub fn is_idle(&self) -> bool {
        self.inner.wal.is_idle()
    }

    /// Starts receiving a snapshot. Fails with `StorageFull` if the disk lacks the space for `expected_bytes`.
    pub fn receive_snapshot(&self, expected_bytes: u64) -> io::Result<SnapshotWriter> {
        SnapshotWriter::new(self.inner.flusher.table_set.clone(), expected_bytes)
    }

    pub fn metrics(&self) -> StoreMetrics {
        let (wal, made) = (self.inner.wal.metrics(), self.inner.tables.checkpoint_metrics());
        let (read, sstables) = (WalMetrics::read, self.inner.tables.sstables());
        StoreMetrics {
            log_records: read(&wal.records),
            log_batches: read(&wal.batches),
            log_syncs: read(&wal.syncs),
            log_bytes: read(&wal.bytes),
            log_moved: read(&wal.moved),
            log_segments: self.inner.wal.extent().count as u64,
            memtable_bytes: self.inner.tables.memtable_bytes() as u64,
            checkpoints: read(&made.made),
            checkpoints_failed: read(&made.failed),
            checkpoint_rows: read(&made.rows),
            checkpoint_bytes: read(&made.bytes),
            sstables: sstables.len() as u64,
            sstable_bytes: sstables.iter().map(|table| table.bytes()).sum(),
            compacted_bytes: read(&made.compacted_bytes),
            migrated_rows: read(&made.migrated_rows),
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

    /// The fault that currently keeps the store from accepting writes, if any.
    pub fn fault(&self) -> Option<StoreFault> {
        self.inner.wal.fault().or_else(|| self.inner.tables.fault())
    }

    /// The in-flight disk operations.
    pub fn waits(&self) -> Waits {
        self.inner.waits.clone()
    }

    /// Makes writes fail instead of waiting when the disk is full, so that tasks blocked on the log can exit.
    pub fn stop_waiting_for_space(&self) {
        self.inner.wal.stop_waiting_for_space();
    }

    /// Takes a final checkpoint and stops the threads. All groups must be shut down first. Dropping the store without
    /// closing it loses nothing, but the next start replays more of the log.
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

/// Checks that a group's log and tables are consistent. The log may end before the applied index only after an
/// installed snapshot, and the tables must cover every purged entry.
fn check(group: u64, log: &LogStore, applied: Option<u64>, installed: Option<u64>) -> Result<(), Error> {
    let (purged, last) = log.extent();
    if purged > applied {
        let what =
            format!("group {group} is applied up to {applied:?}, but its log is purged up to {purged:?}");
        return Err(Error::RowsLost(what));
    }
    let reached = last.max(installed);
    if applied > reached {
        return Err(Error::Missing { group, index: reached.map_or(0, |reached| reached + 1) });
    }
    Ok(())
}

/// Whether recorded damage still exists. Segments need no check here, because opening the log verifies all of them.
fn persists(known: &Damage, sstables: &[Arc<SsTable>], migrator: &Migrator, base: &dyn OrderedTable) -> bool {
    match known.file.as_str() {
        "" => true,
        damage::SLED => migrator.scrubber.verify_all(base).is_err(),
        file => {
            let table = sstables.iter().find(|table| table.name() == file);
            table.is_some_and(|table| (0..table.blocks()).any(|block| table.block(block).is_err()))
        }
    }
}

fn open_files(dir: &Path, options: &Options) -> Result<(Arc<dyn Disk>, Lock, Arc<dyn OrderedTable>), Error> {
    let disk = OsDisk::open(dir).map_err(Error::io(dir.display().to_string()))?;
    let lock = lock(&disk)?;
    let base = SledTable::open(&dir.join(TABLES_DIR), options.cache_bytes, options.unsafe_tables)?;
    Ok((Arc::new(disk), lock, Arc::new(base)))
}

fn lock(disk: &dyn Disk) -> Result<Lock, Error> {
    disk.lock(LOCK_FILE).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::Locked(disk.describe()),
        _ => Error::io(LOCK_FILE)(error),
    })
}

impl Inner {
    fn groups(&self) -> MutexGuard<'_, BTreeMap<u64, LogStore>> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn running_hashes(&self) -> MutexGuard<'_, BTreeMap<u64, RunningHash>> {
        self.running_hashes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn recovered(&self) -> MutexGuard<'_, BTreeMap<u64, Recovered>> {
        self.recovered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn threads(&self) -> MutexGuard<'_, Vec<JoinHandle<()>>> {
        self.threads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn stop(&self) -> Result<(), Error> {
        self.wal.stop_waiting_for_space();
        self.tables.close();
        let threads = std::mem::take(&mut *self.threads());
        let ended: Vec<_> = threads.into_iter().map(JoinHandle::join).collect();
        if ended.iter().any(Result::is_err) {
            return Err(Error::ThreadPanicked("checkpointing, compaction or scrub"));
        }
        self.wal.close()
    }
}
