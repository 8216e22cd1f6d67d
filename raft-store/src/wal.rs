//! The write-ahead log that all groups share: a sequence of preallocated segments, written with
//! group commit.
//!
//! An append queues its records and returns. A single writer thread takes everything in the queue,
//! writes it at once, syncs once, and then runs the callbacks in order. The next batch accumulates
//! during the sync, so a slower disk gets larger batches.
//!
//! # Invariants
//!
//! - A callback reports success only after the sync.
//! - Votes, truncations and purges go through the same queue as entries, so the log on disk is
//!   always a prefix of the submitted records.
//! - Every segment starts with the metadata of all groups, so older segments can be deleted.
//! - The records of a recycled file's previous use are never parsed: their sectors have another
//!   segment's stamp.
//! - After a failed write or sync the content of the disk is unknown. The log then rejects all
//!   further appends, and the process has to restart and recover.

#[cfg(test)]
mod invariants;
mod open;
mod prealloc;
mod queue;
pub(crate) mod record;
mod sector;
pub(crate) mod segment;
mod writer;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

pub(crate) use open::open;
pub(crate) use queue::Batch;
pub(crate) use segment::Location;
use segment::Segment;
use writer::GroupMeta;

use crate::{
    Error, LogCorruption, StoreFault,
    disk::Disk,
    threads::{self, JoinHandle},
};

/// The size of the first segment, which keeps a first start fast, and of the segment in which an
/// idle log continues.
pub(crate) const SMALL_SEGMENT_BYTES: u64 = 4 << 20;

/// Bytes of a segment that are verified at once, unless a record is larger.
const VERIFY_BYTES: u64 = 1 << 20;

/// The size limits of the log.
#[derive(Clone, Copy, Debug)]
pub struct WalOptions {
    /// The preallocated size of a segment, in bytes. A segment is extended if a single batch needs
    /// more.
    pub segment_bytes: u64,
    /// Appends wait while this many bytes are queued.
    pub batch_bytes_max: usize,
    /// Bytes of recent entries that each group caches. Entries that are not yet durable are always
    /// kept.
    pub cached_bytes_max: usize,
    /// The target size of the log in bytes, including the preallocated segment and the spare.
    /// Entries in older segments should be purged.
    pub log_bytes_max: u64,
    /// Live entries are copied forward only if there are more segments than this, and the log is
    /// over four times their size.
    pub segments_min: usize,
}

impl Default for WalOptions {
    fn default() -> WalOptions {
        WalOptions {
            segment_bytes: 64 << 20,
            batch_bytes_max: 16 << 20,
            cached_bytes_max: 256 << 10,
            log_bytes_max: 320 << 20,
            segments_min: 4,
        }
    }
}

/// Counters since the log was opened.
#[derive(Debug, Default)]
pub(crate) struct WalMetrics {
    pub(crate) records: AtomicU64,
    pub(crate) batches: AtomicU64,
    pub(crate) syncs: AtomicU64,
    pub(crate) sync_micros: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) moved: AtomicU64,
}

/// The segments that are in use.
pub(crate) struct Extent {
    pub(crate) oldest: u64,
    pub(crate) newest: u64,
    pub(crate) count: usize,
    pub(crate) bytes: u64,
}

/// The recovered state of a group.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) meta: GroupMeta,
    /// The location of each entry, by log index.
    pub(crate) entries: BTreeMap<u64, Location>,
}

impl Recovered {
    /// The index at which the entries begin.
    pub(crate) fn first(&self) -> u64 {
        self.meta.purged.as_ref().map_or(0, |(index, _)| index + 1)
    }
}

/// A handle to the log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Wal {
    shared: Arc<Shared>,
}

struct Shared {
    disk: Arc<dyn Disk>,
    segments: Mutex<BTreeMap<u64, Arc<Segment>>>,
    metrics: WalMetrics,
    queue: queue::Queue,
    preallocator: Arc<prealloc::Preallocator>,
    options: WalOptions,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// The small segment in which an idle log continues. All earlier segments count as excess.
    shrunk_to: AtomicU64,
    /// The writer leaves any earlier segment, even if it is not full.
    roll_to: AtomicU64,
    /// The files of all earlier segments may have erased payloads, and must be deleted.
    retired_before: AtomicU64,
    /// All earlier segments have left the log, and their files were deleted or recycled.
    discarded_before: AtomicU64,
    /// The active segment, and the end offset of its durable records.
    durable_end: Mutex<(u64, u64)>,
}

impl Shared {
    fn new(
        disk: Arc<dyn Disk>,
        segments: BTreeMap<u64, Arc<Segment>>,
        preallocator: Arc<prealloc::Preallocator>,
        options: WalOptions,
    ) -> Shared {
        Shared {
            disk,
            segments: Mutex::new(segments),
            metrics: WalMetrics::default(),
            queue: queue::Queue::new(options.batch_bytes_max),
            preallocator,
            options,
            threads: Mutex::default(),
            shrunk_to: AtomicU64::new(0),
            roll_to: AtomicU64::new(0),
            retired_before: AtomicU64::new(0),
            discarded_before: AtomicU64::new(0),
            durable_end: Mutex::default(),
        }
    }
}

impl Wal {
    pub(crate) fn metrics(&self) -> &WalMetrics {
        &self.shared.metrics
    }

    pub(crate) fn options(&self) -> &WalOptions {
        &self.shared.options
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn is_idle(&self) -> bool {
        self.shared.queue.is_idle()
    }

    /// Backpressure: waits while the queue is full.
    pub(crate) async fn wait_for_capacity(&self) {
        self.shared.queue.wait_for_capacity().await;
    }

    /// Starts a batch of records that are queued contiguously.
    pub(crate) fn batch(&self) -> Batch<'_> {
        self.shared.queue.open()
    }

    /// Blocks until all previously queued records are durable.
    pub(crate) fn barrier(&self) -> Result<(), Error> {
        let (sender, durable) = threads::oneshot();
        let callback = move |outcome: std::io::Result<Location>| sender.send(outcome.map(drop));
        self.shared.queue.open().submit(Some(Box::new(callback)));
        let closed = || Err(Error::Closed.into());
        durable.recv().unwrap_or_else(closed).map_err(Error::io(segment::DIR))
    }

    /// The fault that has closed the log, or that currently keeps it from growing.
    pub(crate) fn fault(&self) -> Option<StoreFault> {
        let fault = |failure, is_transient| StoreFault {
            error: Arc::new(Error::Log(failure)),
            is_transient,
        };
        let preallocator = &self.shared.preallocator;
        match self.shared.queue.rejects().or_else(|| preallocator.panicked()) {
            Some(failure) => Some(fault(failure, false)),
            None => preallocator.out_of_space().map(|failure| fault(failure, true)),
        }
    }

    /// Makes writes fail instead of waiting when the disk is full.
    pub(crate) fn stop_waiting_for_space(&self) {
        self.shared.preallocator.stop_waiting_for_space();
    }

    /// Reads up to `bytes` bytes of one segment, starting at a location.
    pub(crate) fn read(&self, from: &Location, bytes: usize) -> Result<Vec<u8>, Error> {
        let path = || segment::path(from.segment);
        let segment = self.shared.segments.lock().get(&from.segment).cloned();
        let gone = || self.damaged(from, LogCorruption::EntrySegmentMissing);
        segment.ok_or_else(gone)?.read(from.offset, bytes as u64).map_err(Error::io(path()))
    }

    pub(crate) fn segment_numbers(&self) -> Vec<u64> {
        self.shared.segments.lock().keys().copied().collect()
    }

    /// Verifies a chunk of a segment, starting with offset 0. Returns the offset of the next chunk,
    /// or `None` at the end or if the segment was deleted.
    pub(crate) fn verify(&self, number: u64, offset: u64) -> Result<Option<u64>, Error> {
        let (current, durable) = *self.shared.durable_end.lock();
        let segment = self.shared.segments.lock().get(&number).cloned();
        let Some(segment) = segment else { return Ok(None) };
        if number > current {
            // Its first write has not completed.
            return Ok(None);
        }

        let end = if number == current { durable } else { segment.capacity() };
        let read = |from: u64, bytes: u64| {
            let bytes = bytes.min(end - from);
            let position = segment::position(from);
            segment.file.evict(position, segment::position(from + bytes) - position);
            segment.read(from, bytes).map_err(Error::io(segment::path(number)))
        };
        let bad = |what| self.damaged(&Location { segment: number, offset, bytes: 0 }, what);

        if offset >= end {
            return Ok(None);
        }
        if offset == 0 {
            segment.file.evict(0, segment::HEADER_BYTES);
            if !segment.has_header().map_err(Error::io(segment::path(number)))? {
                let what = LogCorruption::Header;
                return Err(Error::Corrupt { segment: segment::path(number), offset: 0, what });
            }
        }

        // The chunk includes its first record, however large that is.
        let first =
            record::claimed_size(&read(offset, record::HEADER_BYTES as u64)?).unwrap_or_default();
        let content = read(offset, VERIFY_BYTES.max(first.min(record::RECORD_BYTES_MAX) as u64))?;
        let mut good = 0;
        while let Some(record) = record::read(&content[good..]) {
            good += record.bytes;
        }
        if good > 0 {
            return Ok(Some(offset + good as u64));
        }

        // Only zeros may follow the last record of a finished segment.
        for from in (offset..end).step_by(VERIFY_BYTES as usize) {
            if number == current || read(from, VERIFY_BYTES)?.iter().any(|byte| *byte != 0) {
                return Err(bad(LogCorruption::Record));
            }
        }
        Ok(None)
    }

    pub(crate) fn damaged(&self, location: &Location, what: LogCorruption) -> Error {
        let segment = segment::path(location.segment);
        Error::Corrupt { segment, offset: segment::position(location.offset), what }
    }

    /// The current segments.
    pub(crate) fn extent(&self) -> Extent {
        let segments = self.shared.segments.lock();
        Extent {
            oldest: segments.first_key_value().map_or(0, |(number, _)| *number),
            newest: segments.last_key_value().map_or(0, |(number, _)| *number),
            count: segments.len(),
            bytes: segments.values().map(|segment| segment.bytes).sum(),
        }
    }

    /// If the log exceeds its target size: the oldest segment that it may keep.
    pub(crate) fn oldest_within_bounds(&self) -> Option<u64> {
        let options = self.options();
        let segments = self.shared.segments.lock();
        // The preallocated segment and the spare count too.
        let mut left = options.log_bytes_max.saturating_sub(2 * options.segment_bytes);
        let kept = segments.values().rev().take_while(|segment| {
            let fits = segment.bytes <= left;
            left = left.saturating_sub(segment.bytes);
            fits
        });

        // The active segment is always kept.
        let shrunk_to = self.shared.shrunk_to.load(Ordering::Acquire);
        let kept = kept.filter(|segment| segment.number >= shrunk_to).count().max(1);
        if kept >= segments.len() {
            return None;
        }
        segments.keys().nth(segments.len() - kept).copied()
    }

    /// Switches to a small segment so that all others can be deleted. Returns false until that
    /// segment is preallocated, because the writer must not wait for it.
    pub(crate) fn shrink(&self) -> bool {
        let Some(next) = self.shared.preallocator.request_small() else { return false };
        self.shared.shrunk_to.store(next, Ordering::Release);
        self.delete_spare();
        self.roll_to(next)
    }

    fn roll_to(&self, next: u64) -> bool {
        self.shared.roll_to.store(next, Ordering::Release);
        self.barrier().is_ok()
    }

    /// Marks all segments for deletion, and also a preallocated one, whose file may be recycled.
    /// Must be called on the thread that drops segments, or another file could become the spare
    /// meanwhile.
    pub(crate) fn retire(&self) {
        self.delete_spare();
        self.shared
            .retired_before
            .store(self.shared.preallocator.first_unbegun(), Ordering::Release);
    }

    pub(crate) fn is_retired(&self, segment: u64) -> bool {
        segment < self.shared.retired_before.load(Ordering::Acquire)
    }

    /// Whether the file of a retired segment still exists.
    pub(crate) fn has_retired(&self) -> bool {
        self.is_retired(self.shared.discarded_before.load(Ordering::Acquire))
    }

    /// If the active segment is retired, switches to the next one as soon as that is preallocated.
    pub(crate) fn leave_retired(&self) {
        if self.is_retired(self.extent().newest)
            && let Some(next) = self.shared.preallocator.request_small()
        {
            self.roll_to(next);
        }
    }

    fn delete_spare(&self) {
        if let Some(spare) = self.shared.preallocator.take_spare()
            && let Err(error) = self.shared.disk.remove(&segment::unfinished_path(spare.number))
        {
            tracing::warn!(%error, "cannot delete the spare log segment");
        }
    }

    /// Deletes or recycles the segments before `needed`, except the active one.
    pub(crate) fn drop_before(&self, needed: u64) -> Result<usize, Error> {
        let mut dropped = 0;
        loop {
            let oldest = {
                let mut segments = self.shared.segments.lock();
                if segments.len() < 2 {
                    return Ok(dropped);
                }
                match segments.first_entry() {
                    Some(oldest) if *oldest.key() < needed => oldest.remove(),
                    _ => return Ok(dropped),
                }
            };

            let number = oldest.number;
            self.discard(oldest).map_err(Error::io(segment::path(number)))?;
            self.shared.discarded_before.store(number + 1, Ordering::Release);
            dropped += 1;
        }
    }

    /// Makes the file of an obsolete segment the spare, or deletes it. Each removal from the log is
    /// synced, because a gap between segments would look like damage.
    fn discard(&self, obsolete: Arc<Segment>) -> std::io::Result<()> {
        let disk = &self.shared.disk;
        let path = segment::path(obsolete.number);
        let unfinished = segment::unfinished_path(obsolete.number);

        let active_bytes = self
            .shared
            .segments
            .lock()
            .last_key_value()
            .expect("the active segment is kept")
            .1
            .bytes;
        let has_shrunk = obsolete.number < self.shared.shrunk_to.load(Ordering::Acquire)
            || obsolete.bytes > active_bytes;
        let is_reusable = !has_shrunk && !self.is_retired(obsolete.number);
        // A file that is still being read must not be overwritten.
        let spare = Arc::into_inner(obsolete);

        // A rename can fail on a full disk.
        if is_reusable
            && let Some(spare) = spare
            && disk.rename(&path, &unfinished).is_ok()
        {
            disk.sync_dir(segment::DIR)?;
            return if self.shared.preallocator.offer(spare) {
                Ok(())
            } else {
                disk.remove(&unfinished)
            };
        }
        disk.remove(&path)?;
        disk.sync_dir(segment::DIR)
    }

    /// Writes all queued records and joins the threads.
    pub(crate) fn close(&self) -> Result<(), Error> {
        if self.shared.queue.is_closing() {
            return Ok(());
        }

        // A full disk must not block the shutdown.
        self.stop_waiting_for_space();
        let written = self.barrier();
        self.shared.queue.close();
        self.shared.preallocator.close();

        let threads = std::mem::take(&mut *self.shared.threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                return Err(Error::ThreadPanicked("log"));
            }
        }
        written
    }
}

impl WalMetrics {
    pub(crate) fn read(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }
}
