//! Checkpoints: memtable flushes, and the write stall that bounds memory.
//!
//! A background thread freezes the active memtable, waits until the log is durable up to the
//! applied entries, and writes the separated values to the value log, and the rows to a new SSTable
//! together with the watermarks of all groups. Once that file is durable, the log can be purged up
//! to those watermarks. Applies and reads continue during a flush; applies stall only when the new
//! active memtable reaches twice its size limit.
//!
//! Invariant: the durable tables are never ahead of the durable log, except through an installed
//! snapshot.

use std::{
    collections::BTreeMap,
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::{
    FrozenMemtable, KeyRange, Memtable, Tables, Unflushed, Watermark, Watermarks,
    builder::TableBuilder,
    indexes,
    merge::merge_writes,
    sstable::{Erased, Properties, SsTable},
    table_set::{NewFile, TableSet},
    value_log::{Appended, is_unreadable},
};
use crate::{
    Error, Mismatch, Place, StoreFault,
    threads::{self, Condvar, JoinHandle},
};

/// Interval at which the checkpointer checks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a checkpoint is retried on a full disk.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A memtable is small if it is below its size limit divided by this.
const SMALL_DIVISOR: usize = 16;
/// With this many SSTables compaction is lagging, and each flush is delayed to let it catch up. The
/// delay is bounded, because compaction may itself be waiting for disk space.
const SLOWDOWN_SSTABLES: usize = 48;
const SLOWDOWN_MAX: Duration = Duration::from_secs(5);
/// Applies stall when the active memtable reaches this multiple of its size limit.
const STALL_FACTOR: usize = 2;

/// The triggers for memtable flushes and compaction.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointOptions {
    /// A checkpoint starts when the active memtable reaches this many bytes.
    pub memtable_bytes_max: usize,
    /// Maximum time between checkpoints while there are changes.
    pub every: Duration,
    /// The number of similarly sized SSTables, or of small generations of the value log, that are
    /// merged into one.
    pub compaction_fan_in: usize,
}

impl Default for CheckpointOptions {
    fn default() -> CheckpointOptions {
        CheckpointOptions {
            memtable_bytes_max: 32 << 20,
            every: Duration::from_secs(60),
            compaction_fan_in: 8,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct CheckpointMetrics {
    pub(crate) made: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) rows: AtomicU64,
    pub(crate) bytes: AtomicU64,
    /// Bytes written by compaction.
    pub(crate) compacted_bytes: AtomicU64,
    /// Uncompressed bytes that garbage collection has copied within the value log.
    pub(crate) history_copied_bytes: AtomicU64,
    /// Uncompressed bytes of the generations that repairs have written.
    pub(crate) history_repaired_bytes: AtomicU64,
}

pub(super) struct Checkpoints {
    progress: Mutex<Progress>,
    wanted: Condvar,
    done: Condvar,
    /// The size of the active memtable, and of those that views have frozen since the last flush
    /// began.
    active_bytes: AtomicUsize,
    active_bytes_max: usize,
    shrunk: Notify,
    metrics: CheckpointMetrics,
}

#[derive(Default)]
struct Progress {
    /// Counters of requested and completed checkpoints, so that a caller waits for one that started
    /// after its request.
    wanted: u64,
    done: u64,
    /// The watermarks of the last durable checkpoint.
    durable: Watermarks,
    /// The transient error that currently blocks checkpoints.
    fault: Option<Arc<Error>>,
    /// The error that has stopped the store permanently.
    failed: Option<Arc<Error>>,
    /// The store is closing, so a failed checkpoint is not retried.
    is_last: bool,
    is_closing: bool,
    has_ended: bool,
}

impl Checkpoints {
    pub(super) fn new(durable: &Watermarks, memtable_bytes_max: usize) -> Checkpoints {
        Checkpoints {
            progress: Mutex::new(Progress { durable: durable.clone(), ..Progress::default() }),
            wanted: Condvar::default(),
            done: Condvar::default(),
            active_bytes: AtomicUsize::new(0),
            active_bytes_max: memtable_bytes_max,
            shrunk: Notify::new(),
            metrics: CheckpointMetrics::default(),
        }
    }

    /// Updates the size of the active memtable, and wakes the checkpointer when it reaches the
    /// limit.
    pub(super) fn grown(&self, active_bytes: usize) {
        let before = self.active_bytes.swap(active_bytes, Ordering::Relaxed);
        if before < self.active_bytes_max && active_bytes >= self.active_bytes_max {
            self.wanted.notify_all();
        }
    }

    /// Sleeps for `duration`, or until a checkpoint completes.
    pub(super) fn pause(&self, duration: Duration) {
        let progress = self.progress.lock();
        if !progress.is_closing {
            drop(self.done.wait(progress, Some(duration)));
        }
    }

    pub(super) fn is_closing(&self) -> bool {
        self.progress.lock().is_closing
    }

    /// Ends a write stall, because a flush has begun.
    pub(super) fn frozen(&self) {
        self.active_bytes.store(0, Ordering::Relaxed);
        self.shrunk.notify_waiters();
    }

    pub(super) fn set_durable(&self, durable: Watermarks) {
        self.progress.lock().durable.extend(durable);
    }

    fn is_small(&self) -> bool {
        self.active_bytes.load(Ordering::Relaxed) <= self.active_bytes_max / SMALL_DIVISOR
    }

    fn is_large(&self) -> bool {
        self.active_bytes.load(Ordering::Relaxed) >= self.active_bytes_max
    }

    fn is_too_large(&self) -> bool {
        self.active_bytes.load(Ordering::Relaxed) >= STALL_FACTOR * self.active_bytes_max
    }
}

impl Tables {
    /// Blocks until everything applied so far is durable in the tables. On a full disk it waits for
    /// free space.
    pub fn checkpoint(&self) -> Result<(), Error> {
        self.checkpointed(false)
    }

    /// Like [`checkpoint`](Self::checkpoint), but fails on a full disk.
    pub(crate) fn last_checkpoint(&self) -> Result<(), Error> {
        self.checkpointed(true)
    }

    fn checkpointed(&self, is_last: bool) -> Result<(), Error> {
        let checkpoints = &self.shared.checkpoints;
        let mut progress = checkpoints.progress.lock();
        progress.is_last |= is_last;
        progress.wanted += 1;
        let ticket = progress.wanted;
        checkpoints.wanted.notify_all();

        while progress.done < ticket {
            if let Some(why) = &progress.failed {
                return Err(Error::Checkpoint(why.clone()));
            }
            if progress.has_ended {
                return Err(Error::Closed);
            }
            progress = checkpoints.done.wait(progress, None);
        }
        Ok(())
    }

    /// Requests a checkpoint without waiting for it. Does nothing if the memtable is small.
    pub(crate) fn checkpoint_soon(&self) {
        if !self.shared.checkpoints.is_small() {
            self.request_checkpoint();
        }
    }

    /// Requests a checkpoint, and returns its ticket for [`has_checkpoint`](Self::has_checkpoint).
    pub(crate) fn request_checkpoint(&self) -> u64 {
        let mut progress = self.shared.checkpoints.progress.lock();
        progress.wanted += 1;
        self.shared.checkpoints.wanted.notify_all();
        progress.wanted
    }

    pub(crate) fn has_checkpoint(&self, ticket: u64) -> bool {
        self.shared.checkpoints.progress.lock().done >= ticket
    }

    /// Delays a new SSTable while compaction is lagging.
    pub(crate) fn wait_for_compaction(&self) {
        let deadline = Instant::now() + SLOWDOWN_MAX;
        while self.version().sstables.len() >= SLOWDOWN_SSTABLES
            && Instant::now() < deadline
            && !self.is_closing()
        {
            self.shared.checkpoints.pause(POLL_INTERVAL);
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.shared.checkpoints.is_closing()
    }

    /// The write stall: waits while the memtable is far over its limit. Fails if it can never be
    /// flushed.
    pub(crate) async fn wait_for_capacity(&self) -> Result<(), Error> {
        let checkpoints = &self.shared.checkpoints;
        while checkpoints.is_too_large() {
            // Register before checking again, so that no wake-up is missed.
            let shrunk = checkpoints.shrunk.notified();
            tokio::pin!(shrunk);
            shrunk.as_mut().enable();

            if let Some(why) = &checkpoints.progress.lock().failed {
                return Err(Error::Checkpoint(why.clone()));
            }
            if checkpoints.is_too_large() {
                shrunk.await;
            }
        }
        Ok(())
    }

    /// The durable applied index of each group.
    pub(crate) fn durable(&self) -> BTreeMap<u64, u64> {
        indexes(&self.shared.checkpoints.progress.lock().durable)
    }

    /// The watermark of a group at the last checkpoint.
    pub(crate) fn durable_watermark(&self, group: u64) -> Option<Watermark> {
        self.shared.checkpoints.progress.lock().durable.get(&group).cloned()
    }

    /// The fault that blocks checkpoints or reads, if any.
    pub(crate) fn fault(&self) -> Option<StoreFault> {
        let progress = self.shared.checkpoints.progress.lock();
        let fault =
            |error: &Arc<Error>, is_transient| StoreFault { error: error.clone(), is_transient };
        let failed = progress.failed.as_ref().map(|error| fault(error, false));
        failed.or_else(|| progress.fault.as_ref().map(|error| fault(error, true)))
    }

    /// Handles a failed foreground read. The node must not answer without rows that it had, so this
    /// stops the store and unwinds the caller. The rest of the node sees a [`StoreFault`].
    pub(super) fn abort_read(&self, error: Error) -> ! {
        // None of this is a bug, so it bypasses the panic hook. The caller or the exiting node
        // reports the reason.
        if self.is_fallible {
            resume_unwind(Box::new(Arc::new(error)));
        }

        // The value log keeps no record of its damage.
        if is_unreadable(&error) && !matches!(error, Error::Unreadable(_) | Error::Lost(_)) {
            self.shared.damage.escalate(&error);
        }
        let error = self.stop(error);
        resume_unwind(Box::new(format!("the tables cannot be read: {error}")));
    }

    /// Stops the store permanently. The node reports the reason when it exits.
    pub(crate) fn stop(&self, error: Error) -> Arc<Error> {
        let error = Arc::new(error);
        self.shared.checkpoints.progress.lock().failed.get_or_insert_with(|| error.clone());
        self.shared.checkpoints.done.notify_all();
        self.shared.checkpoints.shrunk.notify_waiters();
        error
    }

    /// Records that some data differs from that of the other members, and stops the store. The next
    /// start replaces it.
    pub fn fail_as_diverged(
        &self,
        place: Place,
        why: impl std::error::Error + Send + Sync + 'static,
    ) {
        let error = Error::RowsLost(Mismatch::Diverged(Box::new(why)));
        self.shared.damage.found_fatal(place, &error);
        self.stop(error);
    }

    /// Returns a guard that stops the store if the calling background thread panics.
    pub(crate) fn panic_guard(&self, thread: &'static str) -> PanicGuard<'_> {
        PanicGuard(&self.shared.checkpoints, thread)
    }

    /// Blocks a background thread until `deadline`. Returns false as soon as the store is closing.
    pub(crate) fn sleep_until(&self, deadline: Instant) -> bool {
        let checkpoints = &self.shared.checkpoints;
        while !checkpoints.is_closing() {
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { return true };
            checkpoints.pause(left);
        }
        false
    }

    /// Whether the tables have failed permanently.
    pub fn has_failed(&self) -> bool {
        self.shared.checkpoints.progress.lock().failed.is_some()
    }

    pub(crate) fn checkpoint_metrics(&self) -> &CheckpointMetrics {
        &self.shared.checkpoints.metrics
    }

    /// Signals the background threads to exit.
    pub(crate) fn close(&self) {
        let checkpoints = &self.shared.checkpoints;
        checkpoints.progress.lock().is_closing = true;
        checkpoints.wanted.notify_all();
        checkpoints.done.notify_all();
    }
}

/// The background thread that takes checkpoints.
pub(crate) struct Checkpointer {
    pub(crate) tables: Tables,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) options: CheckpointOptions,
    /// Garbage collection of the log. Called with `true` after a flush, and periodically with
    /// `false`.
    pub(crate) gc: Box<dyn FnMut(bool) + Send>,
}

/// Stops the store and wakes all waiters if its thread panics.
pub(crate) struct PanicGuard<'a>(&'a Checkpoints, &'static str);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut progress = self.0.progress.lock();
            progress.failed.get_or_insert_with(|| Arc::new(Error::ThreadPanicked(self.1)));
            progress.has_ended = true;
            drop(progress);
            self.0.done.notify_all();
            self.0.shrunk.notify_waiters();
        }
    }
}

impl Checkpointer {
    pub(crate) fn start(self) -> std::io::Result<JoinHandle<()>> {
        threads::spawn("checkpoint", move || self.run())
    }

    fn run(mut self) {
        let checkpoints = &self.tables.shared.checkpoints;
        let _guard = PanicGuard(checkpoints, "checkpointing");
        let mut last = Instant::now();

        loop {
            let mut progress = checkpoints.progress.lock();
            let is_idle =
                progress.wanted == progress.done && !progress.is_closing && !checkpoints.is_large();
            if is_idle {
                progress = checkpoints.wanted.wait(progress, Some(POLL_INTERVAL));
            }
            if progress.is_closing {
                progress.has_ended = true;
                checkpoints.done.notify_all();
                return;
            }

            let wanted = progress.wanted;
            let is_due = wanted > progress.done
                || progress.fault.is_some()
                || checkpoints.is_large()
                || last.elapsed() >= self.options.every;
            let is_changed = self.tables.shared.layers.read().watermarks != progress.durable;
            drop(progress);
            if !is_due {
                (self.gc)(false);
                continue;
            }

            last = Instant::now();
            self.tables.wait_for_compaction();
            let made =
                if is_changed { self.flusher.run(&self.tables) } else { Ok(Watermarks::new()) };

            let mut progress = checkpoints.progress.lock();
            match made {
                Ok(durable) => {
                    assert!(
                        progress.done <= wanted,
                        "checkpoints complete in the order of their requests"
                    );
                    progress.done = wanted;
                    progress.durable.extend(durable);
                    progress.fault = None;
                    drop(progress);
                    checkpoints.done.notify_all();
                    (self.gc)(is_changed);
                }
                Err(error) => {
                    checkpoints.metrics.failed.fetch_add(1, Ordering::Relaxed);
                    let why = Arc::new(error.error);
                    if error.is_final || progress.is_last {
                        progress.failed = Some(why);
                        progress.has_ended = true;
                        drop(progress);
                        checkpoints.done.notify_all();
                        checkpoints.shrunk.notify_waiters();
                        return;
                    }

                    if progress.fault.replace(why.clone()).is_none() {
                        tracing::warn!(error = %why, "cannot write a checkpoint; retrying every second");
                    }
                    drop(checkpoints.wanted.wait(progress, Some(RETRY_AFTER)));
                }
            }
        }
    }
}

/// A failed checkpoint. It is retried unless `is_final`.
pub(crate) struct Failure {
    error: Error,
    is_final: bool,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        failure.error
    }
}

/// Adds new SSTables on top of the tree: flushed memtables and installed snapshots.
pub(crate) struct Flusher {
    pub(crate) table_set: Arc<TableSet>,
    /// The number of the last checkpoint. The lock also serializes checkpoints.
    last: Mutex<u64>,
    /// Blocks until all appended, and thus all applied, entries are durable in the log.
    log_barrier: Box<dyn Fn() -> Result<(), Error> + Send + Sync>,
}

impl Flusher {
    pub(crate) fn new(
        table_set: Arc<TableSet>,
        last: u64,
        log_barrier: Box<dyn Fn() -> Result<(), Error> + Send + Sync>,
    ) -> Flusher {
        Flusher { table_set, last: Mutex::new(last), log_barrier }
    }

    fn lock(&self) -> MutexGuard<'_, u64> {
        threads::lock(&self.last)
    }

    pub(crate) fn run(&self, tables: &Tables) -> Result<Watermarks, Failure> {
        self.flush(tables, &mut self.lock())
    }

    fn flush(&self, tables: &Tables, last: &mut u64) -> Result<Watermarks, Failure> {
        let unflushed = tables.freeze();
        (self.log_barrier)().map_err(|error| Failure { is_final: true, error })?;

        let written = self.write(tables, &unflushed, *last + 1);
        let (table, values) =
            written.map_err(|error| Failure { is_final: !error.is_transient(), error })?;
        *last += 1;

        let metrics = tables.checkpoint_metrics();
        metrics.made.fetch_add(1, Ordering::Relaxed);
        metrics.rows.fetch_add(table.rows(), Ordering::Relaxed);
        let value_bytes: u64 =
            values.generations.iter().map(|generation| generation.disk_bytes()).sum();
        metrics.bytes.fetch_add(table.bytes() + value_bytes, Ordering::Relaxed);

        tables.flushed(&unflushed, table, &values.generations);
        Ok(unflushed.watermarks)
    }

    fn write(
        &self,
        tables: &Tables,
        unflushed: &Unflushed,
        number: u64,
    ) -> Result<(Arc<SsTable>, Appended), Error> {
        let rows = match &unflushed.frozen[..] {
            [one] => &one.rows,
            several => &merge_memtables(several),
        };

        let file = self.table_set.new_file().map_err(Error::io("a new table"))?;
        let mut builder = TableBuilder::new(&file, tables);
        for (key, write) in rows {
            builder.put(key, write.to_stored())?;
        }

        // Rows that were deleted without a tombstone have never reached the disk.
        let has_tombstone = |range: &&KeyRange| {
            rows.range(range.from.clone()..).next().is_some_and(|(key, _)| range.contains(key))
        };
        let properties = Properties {
            first: number,
            last: number,
            cleared: Vec::new(),
            watermarks: unflushed.watermarks.clone(),
            erased: Erased::of_keys(unflushed.erased.iter().filter(has_tombstone).cloned()),
        };
        let (table, values) = builder.finish(properties)?;
        Ok((self.table_set.commit(&file, table, &values)?, values))
    }

    /// Ingests a snapshot file as the newest SSTable, with the range tombstones and the erased
    /// data of `properties`.
    pub(crate) fn install(
        &self,
        tables: &Tables,
        file: &NewFile,
        values: &Appended,
        properties: Properties,
        group: u64,
        watermark: &Watermark,
    ) -> Result<(), Error> {
        let mut last = self.lock();
        // Flush first, because rows in a memtable would shadow the ingested ones.
        let mut watermarks = self.flush(tables, &mut last)?;
        watermarks.insert(group, watermark.clone());

        let properties = Properties {
            first: *last + 1,
            last: *last + 1,
            watermarks: watermarks.clone(),
            ..properties
        };
        let table = self.table_set.commit(file, file.open()?.with(properties)?, values)?;
        *last += 1;

        tables.installed(table, &values.generations, group, watermark);
        tables.shared.checkpoints.set_durable(watermarks);
        Ok(())
    }
}

/// Merges frozen memtables, given oldest first.
fn merge_memtables(frozen: &[Arc<FrozenMemtable>]) -> Memtable {
    let mut all = Memtable::new();
    for (key, write) in frozen.iter().flat_map(|frozen| &frozen.rows) {
        if let Some(write) = merge_writes(all.remove(key), write.clone()) {
            all.insert(key.clone(), write);
        }
    }
    all
}
