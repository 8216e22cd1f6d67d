//! A node's store: the log, the tables, and the groups that live on both.

mod salvage;
mod tidy;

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
    Error, Key, Trouble,
    damage::{self, Damage, DamageRecord, RecordingTable},
    disk::{
        Disk, Lock, OsDisk,
        watched::{Waits, WatchedDisk, WatchedTable},
    },
    group::LogStore,
    running_hash::{RunningHash, SpanHash},
    scrub::{Scrub, ScrubMetrics},
    snapshot::{SnapshotMetrics, SnapshotWriter},
    state::{self, StateMachine},
    table::{
        OrderedTable, Tables,
        checkpoint::{self, CheckpointOptions, Checkpointer, Flusher},
        compaction::Compactor,
        migrate::Settler,
        sled_table::SledTable,
        sstable::SsTable,
        table_set::TableSet,
    },
    types::{Machine, Types},
    wal::{self, Recovered, Wal, WalMetrics, WalOptions},
};

const TABLES_DIR: &str = damage::SLED;
const LOCK_FILE: &str = "lock";

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub wal: WalOptions,
    pub checkpoint: CheckpointOptions,
    /// Memory that sled uses for pages.
    pub cache_bytes: u64,
    /// Open the tables also where a power cut may damage them, since the file system has no synchronous files.
    pub unsafe_tables: bool,
    /// Somebody can do without the end of the log: if it is damaged it is cut off, and what was applied need not
    /// be in the log.
    pub may_lack_end: bool,
    /// Encrypts entries and rows. A store has the same key, or none, for all its life; another one looks like damage.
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
            may_lack_end: false,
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
    settler: Arc<Settler>,
    damage: Arc<DamageRecord>,
    scrubbed: Arc<ScrubMetrics>,
    snapshots: Arc<SnapshotMetrics>,
    running_hashes: Mutex<BTreeMap<u64, RunningHash>>,
    /// Groups that are in the log and not opened yet.
    recovered: Mutex<BTreeMap<u64, Recovered>>,
    groups: Mutex<BTreeMap<u64, LogStore>>,
    /// Set when entries were purged.
    purged: Arc<AtomicBool>,
    may_lack_end: bool,
    key: Option<Key>,
    /// The checkpointer, the compactor and the scrub.
    threads: Mutex<Vec<JoinHandle<()>>>,
    waits: Waits,
    /// Held for as long as the store is open.
    _lock: Lock,
}

/// Figures of the store, as they stand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreMetrics {
    pub log_records: u64,
    /// Writes, each of which is synced once.
    pub log_batches: u64,
    pub log_syncs: u64,
    pub log_bytes: u64,
    /// Records that were copied forward so that an old segment could go.
    pub log_moved: u64,
    pub log_segments: u64,
    pub memtable_bytes: u64,
    pub checkpoints: u64,
    pub checkpoints_failed: u64,
    pub checkpoint_rows: u64,
    pub checkpoint_bytes: u64,
    /// Sorted tables, and the bytes of their files.
    pub sorted_tables: u64,
    pub sorted_bytes: u64,
    /// Bytes that compaction has written.
    pub merged_bytes: u64,
    /// Rows that have come to rest in sled.
    pub settled_rows: u64,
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
    /// Opens the store of a directory, alone.
    pub fn open(dir: &Path, options: Options) -> Result<Store, Error> {
        let (disk, lock, base) = open_files(dir, &options)?;
        let sled_bytes = std::fs::metadata(dir.join(TABLES_DIR).join("db")).map_or(0, |file| file.len());
        Store::assemble(disk, lock, base, sled_bytes, options)
    }

    /// The same over any disk and any durable map.
    pub fn over(disk: Arc<dyn Disk>, base: Arc<dyn OrderedTable>, options: Options) -> Result<Store, Error> {
        let lock = lock(&*disk)?;
        Store::assemble(disk, lock, base, 0, options)
    }

    /// Makes a damaged store open again by dropping what is unreadable and accepting the rest as it is.
    /// Afterwards the store must be opened with [`Options::may_lack_end`], and must
    /// not go on as a replica beside others: its rows may differ from theirs.
    ///
    /// # Errors
    ///
    /// If a whole SSTable, its directory block, or sled's file is unreadable. Nothing can be said of the rows then.
    pub fn salvage(dir: &Path, options: Options) -> Result<Salvaged, Error> {
        let (disk, _lock, base) = open_files(dir, &options)?;
        salvage::salvage(&disk, base, &options)
    }

    /// The same over any disk and any durable map.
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
            // sled must compare the keys of rows, which hold ids and search attributes. So it gets none.
            options.checkpoint.sorted_bytes_max = u64::MAX;
        }
        let waits = Waits::default();
        let disk: Arc<dyn Disk> = Arc::new(WatchedDisk { disk, waits: waits.clone() });
        let base: Arc<dyn OrderedTable> = Arc::new(WatchedTable::new(base, waits.clone()));
        let damage = Arc::new(DamageRecord::open(disk.clone())?);
        let base: Arc<dyn OrderedTable> = Arc::new(RecordingTable { table: base, damage: damage.clone() });
        let table_set = Arc::new(TableSet::new(disk.clone(), options.key, damage.clone())?);
        let settler = Arc::new(Settler::open(&*disk, base.clone())?);
        let sorted = table_set.open_all(settler.scrubber.last().0)?;
        let is_settling = settler.resume(sorted.first())?;
        settler.scrubber.opened(&*base, is_settling)?;
        if let Some(known) = damage.known() {
            if !persists(&known, &sorted, &settler, &*base) {
                damage.clear()?;
            } else if known.is_fatal {
                return Err(Error::Recorded(known.why));
            }
        }
        let marks = match sorted.last() {
            Some(newest) => newest.about().marks.clone(),
            None => checkpoint::read_marks(&*base)?,
        };
        let last = sorted.last().map_or(settler.scrubber.last().0, |newest| newest.about().last);
        let (wal, recovered) = wal::open(disk, options.wal, options.may_lack_end)?;
        let is_base_used = settler.scrubber.last().0 > 0 || is_settling;
        let memtable_bytes_max = options.checkpoint.memtable_bytes_max;
        let tables = Tables::new(base, is_base_used, sorted, marks, memtable_bytes_max, damage.clone());
        let barrier = wal.clone();
        let flusher = Arc::new(Flusher::new(table_set.clone(), last, Box::new(move || barrier.barrier())));
        let inner = Arc::new(Inner {
            wal,
            tables: tables.clone(),
            flusher: flusher.clone(),
            settler: settler.clone(),
            damage: damage.clone(),
            scrubbed: Arc::default(),
            snapshots: Arc::default(),
            running_hashes: Mutex::default(),
            recovered: Mutex::new(recovered),
            groups: Mutex::default(),
            purged: Arc::default(),
            may_lack_end: options.may_lack_end,
            key: options.key,
            threads: Mutex::default(),
            waits,
            _lock: lock,
        });
        let weak = Arc::downgrade(&inner);
        let mut quiet = tidy::Quiet::new(options.checkpoint.every);
        let tidy = Box::new(move |is_wanted| {
            if let Some(inner) = weak.upgrade() {
                inner.shrink_if_quiet(&mut quiet);
                inner.tidy(is_wanted);
            }
        });
        let checkpointer =
            Checkpointer { tables: tables.clone(), flusher, options: options.checkpoint, tidy };
        let scrub = Scrub {
            wal: inner.wal.clone(),
            tables: tables.clone(),
            settler: settler.clone(),
            damage,
            metrics: inner.scrubbed.clone(),
            period: options.scrub_period,
            sled_bytes,
        };
        let compactor = Compactor {
            tables,
            table_set,
            settler,
            options: options.checkpoint,
            is_settling,
            reclaimed: Instant::now(),
        };
        let checkpointer = checkpointer.start().map_err(Error::io("the checkpointing thread"))?;
        inner.threads().push(checkpointer);
        inner.threads().push(compactor.start().map_err(Error::io("the compaction thread"))?);
        inner.threads().push(scrub.start().map_err(Error::io("the scrub thread"))?);
        Ok(Store { inner })
    }

    /// The log and the state machine of one group. Each group is opened once.
    pub fn group(&self, group: u64, machine: Arc<dyn Machine>) -> Result<(LogStore, StateMachine), Error> {
        let inner = &self.inner;
        let mut groups = inner.groups();
        if groups.contains_key(&group) {
            return Err(Error::GroupOpen(group));
        }
        let mut recovered_groups = inner.recovered();
        let recovered = recovered_groups.remove(&group).unwrap_or_default();
        let log = LogStore::new(group, inner.wal.clone(), recovered, inner.purged.clone(), inner.key)?;
        let mark = inner.tables.mark(group).unwrap_or_default();
        // What was applied was committed, so rows may be ahead of a log that lost its end: the library lets the log
        // begin behind them.
        let may_be_ahead = if inner.may_lack_end { mark.index() } else { mark.installed };
        check(group, &log, mark.index(), may_be_ahead)?;
        groups.insert(group, log.clone());
        let state = StateMachine {
            group,
            machine,
            log: log.clone(),
            tables: inner.tables.clone(),
            flusher: inner.flusher.clone(),
            metrics: inner.snapshots.clone(),
            snapshot: Arc::new(AtomicU64::new(mark.index().unwrap_or_default())),
            mark,
            running_hash: inner.running_hashes().entry(group).or_default().clone(),
        };
        Ok((log, state))
    }

    /// To be called when all groups have been opened and have applied what the tables lacked: a node that is killed
    /// again soon, and again, would otherwise have more to apply at each start, and in the end do nothing else.
    pub fn opened(&self) {
        self.inner.tables.checkpoint_soon();
    }

    /// The groups of which there is anything in the log or in the tables.
    pub fn groups_on_disk(&self) -> Vec<u64> {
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
        state::meta(&self.inner.tables.mark(group).unwrap_or_default())
    }

    /// The term of an entry, and its bytes if a shard proposed it.
    ///
    /// # Errors
    ///
    /// `NotFound` if the log does not have it.
    pub async fn entry(&self, group: u64, index: u64) -> io::Result<(u64, Option<Bytes>)> {
        let mut log = self.inner.groups().get(&group).cloned().ok_or(io::ErrorKind::NotFound)?;
        let entry = log.try_get_log_entries(index..=index).await?.pop().ok_or(io::ErrorKind::NotFound)?;
        let bytes = match entry.payload {
            EntryPayload::Normal(payload) => Some(payload.bytes),
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        Ok((entry.log_id.leader_id.term, bytes))
    }

    /// What the entries of a group have written, from a span on, for comparison with other members.
    pub fn span_hashes(&self, group: u64, since: u64) -> Vec<SpanHash> {
        self.inner.running_hashes().get(&group).map(|running| running.since(since)).unwrap_or_default()
    }

    /// The greatest vote that a group has saved, and the last entry that it has in its log or in its rows. Neither
    /// waits for the group, which may hang with the disk.
    pub fn hard_state(&self, group: u64) -> (Option<VoteOf<Types>>, Option<LogIdOf<Types>>) {
        let log = self.inner.groups().get(&group).cloned();
        let (vote, last) = log.map(|log| (log.vote(), log.last())).unwrap_or_default();
        (vote, last.max(self.inner.tables.mark(group).and_then(|mark| mark.applied)))
    }

    /// Known damage, if there is any. Unless [`trouble`](Self::trouble) says otherwise the store goes on, and serves no
    /// damaged byte; it should be replaced from a good copy.
    pub fn damage(&self) -> Option<String> {
        self.inner.damage.known().map(|known| known.why)
    }

    /// Reads all rows now, at full speed, and fails at the first damage. Nothing may be applied meanwhile.
    pub fn verify(&self) -> Result<(), Error> {
        for table in self.inner.tables.sorted().iter() {
            (0..table.blocks()).try_for_each(|block| table.block(block).map(drop))?;
        }
        self.inner.settler.scrubber.begin_again();
        while self.inner.settler.verify()?.is_some() {}
        self.damage().map_or(Ok(()), |why| Err(Error::Recorded(why)))
    }

    /// By group, if the log takes more than it should: its last entry that should go, once it is in a snapshot.
    pub fn log_excess(&self) -> BTreeMap<u64, u64> {
        let Some(kept) = self.inner.wal.oldest_within_bounds() else { return BTreeMap::new() };
        let groups = self.inner.groups();
        groups.iter().filter_map(|(group, log)| Some((*group, log.last_before(kept)?))).collect()
    }

    /// Whether the log has written all that was left with it: a simulated clock may move on.
    #[cfg(test)]
    pub(crate) fn rests(&self) -> bool {
        self.inner.wal.rests()
    }

    /// A file to receive a snapshot into, if the disk has space for one of this size.
    pub fn receive_snapshot(&self, expected_bytes: u64) -> io::Result<SnapshotWriter> {
        SnapshotWriter::new(self.inner.flusher.table_set.clone(), expected_bytes)
    }

    pub fn metrics(&self) -> StoreMetrics {
        let (wal, made) = (self.inner.wal.metrics(), self.inner.tables.checkpoint_metrics());
        let (read, sorted) = (WalMetrics::read, self.inner.tables.sorted());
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
            sorted_tables: sorted.len() as u64,
            sorted_bytes: sorted.iter().map(|table| table.bytes()).sum(),
            merged_bytes: read(&made.merged_bytes),
            settled_rows: read(&made.settled_rows),
            scrubbed_bytes: read(&self.inner.scrubbed.bytes),
            scrub_passes: read(&self.inner.scrubbed.passes),
            scrub_ended: read(&self.inner.scrubbed.ended),
            damaged: u64::from(self.damage().is_some()),
            snapshots_written: read(&self.inner.snapshots.written),
            snapshots_installed: read(&self.inner.snapshots.installed),
        }
    }

    /// Waits until everything is durable that was appended to the log before.
    pub fn sync_log(&self) -> Result<(), Error> {
        self.inner.wal.barrier()
    }

    /// Why the store can't go on as it should, if it can't.
    pub fn trouble(&self) -> Option<Trouble> {
        self.inner.wal.trouble().or_else(|| self.inner.tables.trouble())
    }

    /// What the store waits for the disk to do.
    pub fn waits(&self) -> Waits {
        self.inner.waits.clone()
    }

    /// From now on a full disk is not waited for: what needs room on it fails, so that everybody who waits
    /// for the log can end.
    pub fn lose_timeout(&self) {
        self.inner.wal.lose_timeout();
    }

    /// Makes everything durable and stops the threads. Groups must have been shut down before. A store that
    /// is only dropped loses nothing either, but has to apply more of its log when it is opened again.
    pub fn close(&self) -> Result<(), Error> {
        self.inner.wal.lose_timeout();
        let checkpointed = self.inner.tables.last_checkpoint();
        let stopped = self.inner.stop();
        checkpointed.and(stopped)
    }
}

/// The threads end first, and with them the last who might write; then the lock goes.
impl Drop for Store {
    fn drop(&mut self) {
        if let Err(error) = self.inner.stop() {
            tracing::warn!(%error, "the store was left in trouble");
        }
    }
}

/// Log and tables of a group must fit together. The log may hold less than the tables only where a snapshot
/// was installed; the tables may hold less than the log, but nothing that was purged.
fn check(group: u64, log: &LogStore, applied: Option<u64>, installed: Option<u64>) -> Result<(), Error> {
    let (purged, last) = log.extent();
    if purged > applied {
        let what = format!("those of group {group} end at {applied:?}, its log begins at {purged:?}");
        return Err(Error::RowsLost(what));
    }
    let reached = last.max(installed);
    if applied > reached {
        return Err(Error::Missing { group, index: reached.map_or(0, |reached| reached + 1) });
    }
    Ok(())
}

/// Whether recorded damage is still there. Opening the log verifies all of it, so a segment needs no check here.
fn persists(known: &Damage, sorted: &[Arc<SsTable>], settler: &Settler, base: &dyn OrderedTable) -> bool {
    match known.file.as_str() {
        "" => true,
        damage::SLED => settler.scrubber.verify_all(base).is_err(),
        file => {
            let table = sorted.iter().find(|table| table.name() == file);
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
        self.wal.lose_timeout();
        self.tables.close();
        let threads = std::mem::take(&mut *self.threads());
        let ended: Vec<_> = threads.into_iter().map(JoinHandle::join).collect();
        if ended.iter().any(Result::is_err) {
            return Err(Error::ThreadDied("checkpointing, compaction or scrub"));
        }
        self.wal.close()
    }
}
