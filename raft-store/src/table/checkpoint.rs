//! Checkpoints: the memtable becomes a sorted table on the disk.
//!
//! A thread of its own freezes the active memtable, waits until the log is durable as far as the rows reflect
//! it, and writes them in order into a new file. When that is there, the log up to here may be purged. Applies and
//! readers go on meanwhile; only when the next memtable has become twice as large as it should be do applies wait.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use tokio::sync::Notify;

use super::{
    Frozen, KeyRange, Mark, Marks, Memtable, OrderedTable, Tables, Value,
    merge::lay_over,
    pin::Pins,
    sstable::{About, SsTable},
    table_set::{NewFile, TableSet},
};
use crate::{Error, Trouble, keys};

/// How often the thread looks whether there is something to do.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long it waits after a failure that may pass.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Little is so small a part of what an memtable may have.
const LITTLE_PART: usize = 16;
/// With so many sorted tables compaction is far behind, and gets some time before there is another one. Not for ever:
/// it may itself wait for room on the disk.
const SORTED_TABLES_MANY: usize = 48;
const BEHIND_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Applies wait when the active memtable is so many times as large as it should be.
const STALL_FACTOR: usize = 2;

/// When a checkpoint is made without being asked for, and what becomes of it later.
#[derive(Clone, Copy, Debug)]
pub struct CheckpointOptions {
    pub memtable_bytes_max: usize,
    pub every: Duration,
    /// So many sorted tables of about the same size are made one.
    pub tables_merged: usize,
    /// When all sorted tables together have more, the rows of the oldest move into sled.
    pub sorted_bytes_max: u64,
}

impl Default for CheckpointOptions {
    fn default() -> CheckpointOptions {
        CheckpointOptions {
            memtable_bytes_max: 32 << 20,
            every: Duration::from_secs(60),
            tables_merged: 8,
            sorted_bytes_max: 1 << 30,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct CheckpointMetrics {
    pub(crate) made: AtomicU64,
    pub(crate) failed: AtomicU64,
    pub(crate) rows: AtomicU64,
    pub(crate) bytes: AtomicU64,
    /// Written by compaction.
    pub(crate) merged_bytes: AtomicU64,
    /// Moved into the durable table.
    pub(crate) settled_rows: AtomicU64,
}

pub(super) struct Checkpoints {
    progress: Mutex<Progress>,
    wanted: Condvar,
    done: Condvar,
    pub(super) pins: Pins,
    active_bytes: AtomicUsize,
    active_bytes_max: usize,
    shrunk: Notify,
    metrics: CheckpointMetrics,
}

#[derive(Default)]
struct Progress {
    /// Counts requests and those that are fulfilled, so that a caller waits for a checkpoint that began
    /// after it asked.
    wanted: u64,
    done: u64,
    /// What the durable table says of the groups.
    durable: Marks,
    /// Why no checkpoint can be made for the time being.
    trouble: Option<Arc<Error>>,
    /// Why none will be made any more.
    failed: Option<Arc<Error>>,
    /// A checkpoint that fails is not tried again.
    is_last: bool,
    is_closing: bool,
    has_ended: bool,
}

impl Checkpoints {
    pub(super) fn new(durable: &Marks, memtable_bytes_max: usize) -> Checkpoints {
        Checkpoints {
            progress: Mutex::new(Progress { durable: durable.clone(), ..Progress::default() }),
            wanted: Condvar::new(),
            done: Condvar::new(),
            pins: Pins::default(),
            active_bytes: AtomicUsize::new(0),
            active_bytes_max: memtable_bytes_max,
            shrunk: Notify::new(),
            metrics: CheckpointMetrics::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The active memtable has so many bytes now.
    pub(super) fn grown(&self, active_bytes: usize) {
        let before = self.active_bytes.swap(active_bytes, Ordering::Relaxed);
        if before < self.active_bytes_max && active_bytes >= self.active_bytes_max {
            self.wanted.notify_all();
        }
    }

    /// Waits for a while, or until a checkpoint is made.
    pub(super) fn pause(&self, duration: Duration) {
        let progress = self.lock();
        if !progress.is_closing {
            drop(self.done.wait_timeout(progress, duration).unwrap_or_else(PoisonError::into_inner));
        }
    }

    pub(super) fn is_closing(&self) -> bool {
        self.lock().is_closing
    }

    /// The active memtable is a new one.
    pub(super) fn frozen(&self) {
        self.active_bytes.store(0, Ordering::Relaxed);
        self.shrunk.notify_waiters();
    }

    pub(super) fn set_durable(&self, durable: Marks) {
        self.lock().durable.extend(durable);
    }

    fn is_little(&self) -> bool {
        self.active_bytes.load(Ordering::Relaxed) <= self.active_bytes_max / LITTLE_PART
    }

    fn is_large(&self) -> bool {
        self.active_bytes.load(Ordering::Relaxed) >= self.active_bytes_max
    }

    fn is_too_large(&self) -> bool {
        self.active_bytes.load(Ordering::Relaxed) >= STALL_FACTOR * self.active_bytes_max
    }
}

impl Tables {
    /// Waits until everything that is applied now is durable in the tables: for as long as the disk is
    /// full, if it must be.
    pub fn checkpoint(&self) -> Result<(), Error> {
        self.checkpointed(false)
    }

    /// The same, but does not wait for room on the disk.
    pub(crate) fn last_checkpoint(&self) -> Result<(), Error> {
        self.checkpointed(true)
    }

    fn checkpointed(&self, is_last: bool) -> Result<(), Error> {
        let checkpoints = &self.shared.checkpoints;
        let mut progress = checkpoints.lock();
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
            progress = checkpoints.done.wait(progress).unwrap_or_else(PoisonError::into_inner);
        }
        Ok(())
    }

    /// Asks for a checkpoint and waits for none, unless there is little to move.
    pub(crate) fn checkpoint_soon(&self) {
        let checkpoints = &self.shared.checkpoints;
        if !checkpoints.is_little() {
            checkpoints.lock().wanted += 1;
            checkpoints.wanted.notify_all();
        }
    }

    /// Waits while the memtable is much larger than it should be; an error when it will stay so.
    pub(crate) async fn room(&self) -> Result<(), Error> {
        let checkpoints = &self.shared.checkpoints;
        while checkpoints.is_too_large() {
            let shrunk = checkpoints.shrunk.notified();
            tokio::pin!(shrunk);
            shrunk.as_mut().enable();
            if let Some(why) = &checkpoints.lock().failed {
                return Err(Error::Checkpoint(why.clone()));
            }
            if checkpoints.is_too_large() {
                shrunk.await;
            }
        }
        Ok(())
    }

    /// By group: the index up to which the tables are durable.
    pub(crate) fn durable(&self) -> BTreeMap<u64, u64> {
        let progress = self.shared.checkpoints.lock();
        progress.durable.iter().filter_map(|(group, mark)| Some((*group, mark.index()?))).collect()
    }

    /// How far a group had come at the last checkpoint.
    pub(crate) fn durable_mark(&self, group: u64) -> Option<Mark> {
        self.shared.checkpoints.lock().durable.get(&group).cloned()
    }

    /// Why no checkpoint can be made, if none can, or that rows can't be read.
    pub(crate) fn trouble(&self) -> Option<Trouble> {
        let progress = self.shared.checkpoints.lock();
        let trouble = |error: &Arc<Error>, may_pass| Trouble {
            why: error.to_string(),
            is_full: error.is_full(),
            may_pass,
        };
        let failed = progress.failed.as_ref().map(|error| trouble(error, false));
        failed.or_else(|| progress.trouble.as_ref().map(|error| trouble(error, true)))
    }

    /// The node can't go on without rows that it had; it must not answer from a guess. Whoever asked is
    /// stopped here, and the rest of the node hears of it as trouble.
    pub(super) fn lost(&self, error: Error) -> ! {
        self.shared.damage.escalate(&error);
        // Not a bug, so past the panic hook: the node reports the reason once, as it stops.
        std::panic::resume_unwind(Box::new(format!("the tables can't be read: {}", self.stop(error))));
    }

    /// Stops the store for good. The node reports the reason as it exits.
    pub(crate) fn stop(&self, error: Error) -> Arc<Error> {
        let error = Arc::new(error);
        self.shared.checkpoints.lock().failed.get_or_insert_with(|| error.clone());
        self.shared.checkpoints.done.notify_all();
        self.shared.checkpoints.shrunk.notify_waiters();
        error
    }

    /// Records that the rows are wrong, as only other members can tell. The store stops, and does not open again.
    pub fn condemn(&self, why: &str) {
        let error = Error::RowsLost(why.to_owned());
        self.shared.damage.found_fatal("", &error);
        self.stop(error);
    }

    /// Guards a background thread: its panic stops the store.
    pub(crate) fn working(&self, thread: &'static str) -> Working<'_> {
        Working(&self.shared.checkpoints, thread)
    }

    /// Blocks a background thread. False as soon as the store is closing.
    pub(crate) fn sleep_until(&self, deadline: Instant) -> bool {
        let checkpoints = &self.shared.checkpoints;
        while !checkpoints.is_closing() {
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { return true };
            checkpoints.pause(left);
        }
        false
    }

    /// Whether the node can't go on with its tables.
    pub fn is_lost(&self) -> bool {
        self.shared.checkpoints.lock().failed.is_some()
    }

    pub(crate) fn checkpoint_metrics(&self) -> &CheckpointMetrics {
        &self.shared.checkpoints.metrics
    }

    /// Lets the threads end.
    pub(crate) fn close(&self) {
        let checkpoints = &self.shared.checkpoints;
        checkpoints.lock().is_closing = true;
        checkpoints.wanted.notify_all();
        checkpoints.done.notify_all();
        checkpoints.pins.revoke_all();
    }
}

/// What the thread that makes checkpoints needs of the rest of the store.
pub(crate) struct Checkpointer {
    pub(crate) tables: Tables,
    pub(crate) flusher: Arc<Flusher>,
    pub(crate) options: CheckpointOptions,
    /// Called behind each checkpoint, and from time to time: removes what is not needed any more.
    pub(crate) tidy: Box<dyn FnMut(bool) + Send>,
}

/// Whoever waits for a checkpoint hears of it when a thread dies of a panic.
pub(crate) struct Working<'a>(&'a Checkpoints, &'static str);

impl Drop for Working<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut progress = self.0.lock();
            progress.failed.get_or_insert_with(|| Arc::new(Error::ThreadDied(self.1)));
            progress.has_ended = true;
            drop(progress);
            self.0.done.notify_all();
            self.0.shrunk.notify_waiters();
        }
    }
}

impl Checkpointer {
    pub(crate) fn start(self) -> std::io::Result<JoinHandle<()>> {
        std::thread::Builder::new().name("checkpoint".to_owned()).spawn(move || self.run())
    }

    fn run(mut self) {
        let checkpoints = &self.tables.shared.checkpoints;
        let _working = Working(checkpoints, "checkpointing");
        let mut last = Instant::now();
        loop {
            let mut progress = checkpoints.lock();
            let is_idle = progress.wanted == progress.done && !progress.is_closing && !checkpoints.is_large();
            if is_idle {
                progress = checkpoints
                    .wanted
                    .wait_timeout(progress, LOOK_EVERY)
                    .unwrap_or_else(PoisonError::into_inner)
                    .0;
            }
            if progress.is_closing {
                progress.has_ended = true;
                checkpoints.done.notify_all();
                return;
            }
            let wanted = progress.wanted;
            let is_due = wanted > progress.done
                || progress.trouble.is_some()
                || checkpoints.is_large()
                || last.elapsed() >= self.options.every;
            // Rows that are imported move no mark.
            let has_rows = self.tables.memtable_bytes() > 0;
            let is_changed = has_rows || self.tables.layers().marks != progress.durable;
            drop(progress);
            if !is_due {
                (self.tidy)(false);
                continue;
            }
            last = Instant::now();
            let behind = Instant::now();
            while self.tables.sorted().len() >= SORTED_TABLES_MANY
                && behind.elapsed() < BEHIND_PAUSE_MAX
                && !checkpoints.is_closing()
            {
                checkpoints.pause(LOOK_EVERY);
            }
            let made = if is_changed { self.flusher.run(&self.tables).map(Some) } else { Ok(None) };
            let mut progress = checkpoints.lock();
            match made {
                Ok(durable) => {
                    progress.done = wanted;
                    progress.durable.extend(durable.unwrap_or_default());
                    progress.trouble = None;
                    drop(progress);
                    checkpoints.done.notify_all();
                    (self.tidy)(is_changed);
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
                    if progress.trouble.replace(why.clone()).is_none() {
                        tracing::warn!(error = %why, "cannot write a checkpoint; retrying every second");
                    }
                    let retry = checkpoints.wanted.wait_timeout(progress, RETRY_AFTER);
                    drop(retry.unwrap_or_else(PoisonError::into_inner));
                }
            }
        }
    }
}

/// A checkpoint that failed. Before the durable table was touched, it can be tried again.
pub(crate) struct Failure {
    error: Error,
    is_final: bool,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        failure.error
    }
}

/// Writes memtables out, and whatever else becomes a table on top of the others.
pub(crate) struct Flusher {
    pub(crate) table_set: Arc<TableSet>,
    /// The number of the last checkpoint. One is made at a time.
    last: Mutex<u64>,
    /// Waits until the log is durable as far as anything can have been applied.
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
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn run(&self, tables: &Tables) -> Result<Marks, Failure> {
        self.flush(tables, &mut self.lock())
    }

    fn flush(&self, tables: &Tables, last: &mut u64) -> Result<Marks, Failure> {
        let (frozen, marks) = tables.freeze();
        (self.log_barrier)().map_err(|error| Failure { is_final: true, error })?;
        let about = About { first: *last + 1, last: *last + 1, cleared: Vec::new(), marks: marks.clone() };
        let written = self.write(&frozen, about);
        let table = written.map_err(|error| Failure { is_final: !error.is_full(), error })?;
        *last += 1;
        let metrics = tables.checkpoint_metrics();
        metrics.made.fetch_add(1, Ordering::Relaxed);
        metrics.rows.fetch_add(table.rows(), Ordering::Relaxed);
        metrics.bytes.fetch_add(table.bytes(), Ordering::Relaxed);
        tables.flushed(&frozen, table);
        Ok(marks)
    }

    fn write(&self, frozen: &[Arc<Frozen>], about: About) -> Result<Arc<SsTable>, Error> {
        let file = self.table_set.new_file().map_err(Error::io("a new table"))?;
        let mut writer = file.writer();
        let mut put = |rows: &Memtable| {
            rows.iter().try_for_each(|(key, write)| {
                // One row at a time: all of them encoded at once would be a second memtable.
                let value = write.value.as_ref().map(Value::to_bytes);
                writer.put(key, value.as_deref(), write.is_new)
            })
        };
        match frozen {
            [one] => put(&one.rows)?,
            several => put(&laid_over_each_other(several))?,
        }
        self.table_set.put(&file, writer.finish(about)?)
    }

    /// A file that holds a group's rows, and no others, becomes what there is of it.
    pub(crate) fn install(
        &self,
        tables: &Tables,
        file: &NewFile,
        ranges: Vec<KeyRange>,
        group: u64,
        mark: &Mark,
    ) -> Result<(), Error> {
        let mut last = self.lock();
        // Rows in memory would hide the new ones.
        let mut marks = self.flush(tables, &mut last)?;
        marks.insert(group, mark.clone());
        let about = About { first: *last + 1, last: *last + 1, cleared: ranges, marks: marks.clone() };
        let table = self.table_set.put(file, file.open()?.with(about)?)?;
        *last += 1;
        tables.installed(table, group, mark);
        tables.shared.checkpoints.set_durable(marks);
        Ok(())
    }
}

/// What several frozen memtables say together.
fn laid_over_each_other(frozen: &[Arc<Frozen>]) -> Memtable {
    let mut all = Memtable::new();
    for (key, write) in frozen.iter().flat_map(|frozen| &frozen.rows) {
        if let Some(write) = lay_over(all.remove(key), write.clone()) {
            all.insert(key.clone(), write);
        }
    }
    all
}

/// How far each group had come at the last checkpoint.
pub(crate) fn read_marks(base: &dyn OrderedTable) -> Result<Marks, Error> {
    let range = keys::all_applied();
    let rows = base.range(&range.from, &range.to, usize::MAX, false)?;
    let parse = |(key, value): (Vec<u8>, bytes::Bytes)| {
        let group = keys::group(&key).ok_or_else(|| Error::Tables("a mark of no group".to_owned()))?;
        Ok((group, Mark::decode(&value)?))
    };
    rows.into_iter().map(parse).collect()
}
