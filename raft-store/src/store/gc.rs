//! Garbage collection of log segments.
//!
//! A segment can be deleted when every entry in it is purged, and segments are deleted oldest
//! first. A rarely written group would therefore retain the oldest segment and all later ones
//! forever. So when the log is several times larger than its live entries, the live entries of the
//! oldest segment are copied to the end.
//!
//! An idle log that is larger than the tables is dropped entirely, because a snapshot is then the
//! cheaper way to catch up a lagging member.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use super::{Inner, Store};
use crate::{
    Error,
    group::LogStore,
    mutant::{self, Bug},
    wal::{SMALL_SEGMENT_BYTES, WalMetrics},
};

/// Live entries are copied forward when the log is this many times larger than they are.
const WASTE_FACTOR: u64 = 4;

/// A log is idle if it grows by less than this in one checkpoint interval.
const IDLE_BYTES_MAX: u64 = 1 << 20;

/// The limits of a log that is kept for an absent member. Each segment is an open file that a
/// restart reads, and each entry takes 24 bytes of memory. Beyond them, the member gets a snapshot.
const KEPT_SEGMENTS_MAX: usize = 128;
const KEPT_ENTRIES_MAX: u64 = 4_000_000;
/// Such a log must leave this many times its own size free.
const KEPT_FREE_FACTOR: u64 = 4;

impl Store {
    /// Whether the log may grow beyond its size limit for a member that lacks its entries. It may
    /// while it is smaller than a snapshot of the tables, and there is room for it.
    pub fn can_keep_log(&self) -> bool {
        let inner = &self.inner;
        let entries = |log: &LogStore| {
            let (purged, last) = log.extent();
            last.unwrap_or(0).saturating_sub(purged.unwrap_or(0))
        };
        let log = inner.wal.extent();
        let version = inner.tables.version();

        log.bytes <= version.sstable_bytes() + version.value_log_bytes()
            && log.count <= KEPT_SEGMENTS_MAX
            && inner.groups.lock().values().map(entries).sum::<u64>() <= KEPT_ENTRIES_MAX
            && log.bytes * KEPT_FREE_FACTOR <= inner.free_bytes.load(Ordering::Relaxed)
    }
}

/// Measures the growth of the log to detect when it is idle.
pub(super) struct IdleDetector {
    every: Duration,
    checked: Instant,
    written: u64,
    should_shrink: bool,
}

impl IdleDetector {
    pub(super) fn new(every: Duration) -> IdleDetector {
        IdleDetector { every, checked: Instant::now(), written: 0, should_shrink: false }
    }
}

impl Inner {
    pub(super) fn shrink_if_idle(&self, idle: &mut IdleDetector) {
        if idle.checked.elapsed() >= idle.every {
            let written = WalMetrics::read(&self.wal.metrics().bytes);
            let version = self.tables.version();
            let tables = version.sstable_bytes()
                + version.value_log_bytes()
                + self.tables.memtable_bytes() as u64;
            let is_large = self.wal.extent().bytes > tables.max(WASTE_FACTOR * SMALL_SEGMENT_BYTES);
            let is_shrinking = self.wal.oldest_within_bounds().is_some();
            idle.should_shrink =
                written - idle.written < IDLE_BYTES_MAX && is_large && !is_shrinking;

            idle.checked = Instant::now();
            idle.written = written;
        }

        if idle.should_shrink && self.wal.shrink() {
            idle.should_shrink = false;
            self.purged.store(true, Ordering::Release);
        }
    }

    /// Takes the next step of replacing all segments for an erasure.
    pub(super) fn retire_log(&self) {
        if self.should_retire_log.load(Ordering::Acquire) {
            self.wal.retire();
            self.should_retire_log.store(false, Ordering::Release);
        }
        if self.wal.has_retired() {
            self.wal.leave_retired();
            self.purged.store(true, Ordering::Release);
        }
    }

    /// Deletes obsolete segments if entries were purged since the last call, or if a checkpoint was
    /// just written.
    pub(super) fn gc(&self, after_checkpoint: bool) {
        if after_checkpoint {
            for log in self.groups.lock().values() {
                log.clear_cache();
            }
            self.free_bytes.store(self.disk.free_bytes(), Ordering::Relaxed);
        }

        if !self.purged.swap(false, Ordering::AcqRel) && !after_checkpoint {
            return;
        }
        if let Err(error) = self.drop_segments().and_then(|()| self.empty_segments()) {
            tracing::warn!(%error, "cannot delete obsolete log segments");
        }
    }

    fn drop_segments(&self) -> Result<(), Error> {
        // Entries in flight have no segment yet, so `live` misses them. They land in this one or a
        // later one.
        let active = self.wal.extent().newest;
        let live = self.live();

        // The purge records must be durable first, or recovery would report the entries as missing.
        if !mutant::is(Bug::EarlyPurge) {
            self.wal.barrier()?;
        }
        self.wal.drop_before(live.oldest.min(active))?;
        Ok(())
    }

    fn empty_segments(&self) -> Result<(), Error> {
        loop {
            let extent = self.wal.extent();
            let live = self.live();
            let is_wasteful = extent.count > self.wal.options().segments_min
                && extent.bytes > WASTE_FACTOR * live.bytes;
            let is_retired =
                self.wal.is_retired(extent.oldest) && !self.wal.is_retired(extent.newest);
            if !(is_wasteful || is_retired) || live.oldest < extent.oldest {
                return Ok(());
            }

            let logs: Vec<LogStore> = self.groups.lock().values().cloned().collect();
            for log in logs {
                while log.move_from(extent.oldest)? {
                    self.wal.barrier()?;
                }
            }

            if self.live().oldest <= extent.oldest {
                // The segment has entries of a group that is not open.
                return Ok(());
            }
            self.drop_segments()?;
        }
    }

    fn live(&self) -> LiveEntries {
        let durable = self.tables.durable();
        let mut live = LiveEntries { oldest: u64::MAX, bytes: 0 };
        for (group, log) in &*self.groups.lock() {
            let (oldest, bytes) = log.live();
            live.add(oldest, bytes);
            if log.extent().0 > durable.get(group).copied() {
                // The purged entries are not yet durable in the tables, so a restart may need them
                // again.
                live.oldest = 0;
            }
        }

        for recovered in self.recovered.lock().values() {
            let oldest = recovered.entries.values().map(|location| location.segment).min();
            live.add(
                oldest,
                recovered.entries.values().map(|location| u64::from(location.bytes)).sum(),
            );
        }
        live
    }
}

/// The live part of the log: its oldest segment and the size of its entries.
struct LiveEntries {
    oldest: u64,
    bytes: u64,
}

impl LiveEntries {
    fn add(&mut self, oldest: Option<u64>, bytes: u64) {
        self.oldest = self.oldest.min(oldest.unwrap_or(u64::MAX));
        self.bytes += bytes;
    }
}
