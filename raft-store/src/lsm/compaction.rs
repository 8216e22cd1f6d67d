//! Size-tiered compaction of SSTables.
//!
//! Compaction merges adjacent SSTables into one and keeps only the newest version of each key. The
//! *tier* of a table is the logarithm of its size to the base of the fan-in, so write amplification
//! and the number of tables that a read consults are both logarithmic in the size of the data.
//! Separated values are not rewritten, only their pointers, unless they are
//! [gathered](super::builder).
//!
//! A low-priority thread repeatedly performs the first step that applies:
//!
//! 1. Merge the newest tables, once a tier among them has as many tables as the fan-in ([`due`]).
//! 2. Merge all tables (a major compaction), if tombstones are numerous, or have waited long in a
//!    small store or on a disk that is filling up.
//!    Deletions thus free their space without further writes. An erasure also begins with one,
//!    or with a merge of those tables that have [its data](super::erased).
//! 3. [Collect the garbage](gc) of the value log that the merges have left.
//!
//! # Invariants
//!
//! - Only adjacent tables are merged, so the tables stay ordered by age. The inputs are deleted
//!   only after the output is durable.
//! - A tombstone is dropped only if no older layer can have its key: at the bottom of the tree
//!   or after a lookup ([`Compactor::merge`]), or together with the put that created the key
//!   ([`merge_writes`](super::merge::merge_writes)).
//! - Work starts only if its output is expected to fit on the disk, and a merge is aborted once it
//!   has used half of the free space. The rest is reserved for the log and for checkpoints, without
//!   which nothing can be deleted.
//! - A table with a bad block is left untouched, and only newer tables are merged, until a snapshot
//!   has [replaced](super::damage) its rows.

use std::{
    ops::Range,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use everlog_util::backoff::Backoff;

use super::{
    KeyRange, Tables, Version, Write,
    builder::TableBuilder,
    checkpoint::CheckpointOptions,
    erased::Scope,
    merge::Merge,
    sstable::{Erased, Properties, SsTable},
    table_set::TableSet,
    value_log::gc::{self, Garbage},
};
use crate::{
    Error,
    threads::{self, JoinHandle},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Backoff after running out of disk space. It doubles with each consecutive failure.
const RETRY_AFTER_MIN: Duration = Duration::from_secs(1);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// A merge checks the free space and for shutdown after this many bytes of rows.
const CHECK_EVERY_BYTES: usize = 1 << 20;
/// The size unit of tiers. All smaller tables are in the lowest tier.
const TIER_BYTES: u64 = 1 << 20;
/// The nice value of the compaction thread.
const NICENESS: i32 = 5;

/// Tables are wasteful if more than one row in this many is a tombstone: with the rows they shadow,
/// half is garbage.
const ROWS_PER_TOMBSTONE: u64 = 4;
/// A few tombstones may shadow large rows. To reclaim those, major compactions rewrite on average
/// this many bytes per checkpoint interval.
const RECLAIM_BYTES_PER_INTERVAL: u64 = 8 << 20;
/// Larger tables are rewritten for a few tombstones only if disk space is short. Otherwise a row
/// would be written more often the longer it is kept.
const RECLAIM_BYTES_MAX: u64 = 32 << 20;

pub(crate) struct Compactor {
    tables: Tables,
    table_set: Arc<TableSet>,
    options: CheckpointOptions,
    /// The time of the last major compaction.
    reclaimed: Instant,
    /// The last version in whose value log there was no garbage to collect, and when that was.
    collected: (Weak<Version>, Instant),
    erasures: Arc<Erasures>,
    erasing: Option<Erasing>,
    /// The time at which an erasure that lacked disk space is tried again.
    retry_erasure_at: Instant,
}

/// An erasure whose tables are merged.
struct Erasing {
    scope: Scope,
    ticket: u64,
    /// The databases that it waits for.
    garbage: Garbage,
    /// The tables whose erased data it removes.
    tables: Vec<Weak<SsTable>>,
}

/// Counters of the requested and the completed erasures of the tables, by scope.
#[derive(Default)]
pub(crate) struct Erasures {
    wanted: [AtomicU64; 2],
    done: [AtomicU64; 2],
}

impl Erasures {
    /// Returns the ticket for [`is_done`](Self::is_done).
    pub(crate) fn request(&self, scope: Scope) -> u64 {
        self.wanted[scope as usize].fetch_add(1, Ordering::AcqRel) + 1
    }

    pub(crate) fn is_done(&self, scope: Scope, ticket: u64) -> bool {
        self.done[scope as usize].load(Ordering::Acquire) >= ticket
    }

    /// An erasure that is wanted, and its ticket.
    fn due(&self) -> Option<(Scope, u64)> {
        let latest = |scope: Scope| (scope, self.wanted[scope as usize].load(Ordering::Acquire));
        let mut latest = [Scope::Marked, Scope::All].map(latest).into_iter();
        latest.find(|(scope, ticket)| !self.is_done(*scope, *ticket))
    }
}

/// The outcome of a step.
#[derive(PartialEq, Eq)]
enum Step {
    Done,
    /// No work is due.
    Idle,
}

impl Compactor {
    pub(crate) fn new(
        tables: Tables,
        table_set: Arc<TableSet>,
        options: CheckpointOptions,
        erasures: Arc<Erasures>,
    ) -> Compactor {
        let now = Instant::now();
        Compactor {
            tables,
            table_set,
            options,
            reclaimed: now,
            collected: (Weak::new(), now),
            erasures,
            erasing: None,
            retry_erasure_at: now,
        }
    }

    pub(crate) fn start(self) -> std::io::Result<JoinHandle<()>> {
        threads::spawn("compaction", move || self.run())
    }

    fn run(mut self) {
        crate::platform::lower_thread_priority(NICENESS);
        let tables = self.tables.clone();
        let checkpoints = &tables.shared.checkpoints;
        let _guard = tables.panic_guard("compaction");

        let mut backoff = Backoff::new(RETRY_AFTER_MIN, RETRY_AFTER_MAX);
        while !checkpoints.is_closing() {
            let damaged = self.bad_blocks();
            match self.step() {
                Ok(Step::Done) => backoff.reset(),
                Ok(Step::Idle) => checkpoints.pause(POLL_INTERVAL),
                // The next step skips the damaged table.
                Err(_) if self.bad_blocks() > damaged => {}
                Err(error) if error.is_transient() => {
                    if backoff.failures() == 0 {
                        tracing::warn!(%error, "compaction waits for disk space or file descriptors");
                    }
                    tables.sleep_until(Instant::now() + backoff.next_delay());
                }
                Err(error) => {
                    if error.is_damage() {
                        tables.shared.damage.escalate(&error);
                    }
                    tables.stop(error);
                    return;
                }
            }
        }
    }

    fn bad_blocks(&self) -> usize {
        self.tables.version().sstables.iter().map(|table| table.bad_blocks().len()).sum()
    }

    /// Runs the size-tiered merge that is due among the tables from `first` on, if it fits on the
    /// disk.
    fn merge_due(&self, sstables: &[Arc<SsTable>], first: usize) -> Result<Step, Error> {
        let bytes: Vec<u64> = sstables[first..].iter().map(|table| table.bytes()).collect();
        let due = due(&bytes, self.options.compaction_fan_in)
            .map(|due| first + due.start..first + due.end);
        let Some(due) = due else { return Ok(Step::Idle) };
        if !self.table_set.has_space_for(&sstables[due.clone()]) {
            return Ok(Step::Idle);
        }

        self.merge(&sstables[..due.end], due.start, false)?;
        Ok(Step::Done)
    }

    fn step(&mut self) -> Result<Step, Error> {
        // Dead generations need no free space to be deleted, so their turn comes even after a merge
        // that has failed.
        let merged = self.compact();
        if matches!(merged, Ok(Step::Done)) {
            return merged;
        }

        let collected = self.collect_garbage()?;
        if collected == Step::Idle
            && let Some(Erasing { scope, ticket, garbage, tables }) = &self.erasing
            && garbage.is_deleted(&self.tables)?
        {
            tables.iter().filter_map(Weak::upgrade).for_each(|table| table.set_erased());
            self.erasures.done[*scope as usize].store(*ticket, Ordering::Release);
            self.erasing = None;
        }
        merged.map(|_| collected)
    }

    /// Merges the tables that have data of the scope, if they fit on the disk.
    fn begin_erasure(
        &mut self,
        (scope, ticket): (Scope, u64),
        sstables: &[Arc<SsTable>],
    ) -> Result<Step, Error> {
        let erased = match scope {
            Scope::Marked => Erased::locate(sstables, 0),
            Scope::All => Erased::everything(),
        };

        let mut covered = sstables.len();
        if let Some(since) = erased.since.filter(|_| sstables.len() > 1) {
            let first = sstables.partition_point(|table| table.properties().last < since);
            let first = first.min(sstables.len() - 2);
            if !self.table_set.has_space_for(&sstables[first..]) {
                return Ok(Step::Idle);
            }
            if first == 0 {
                self.reclaimed = Instant::now();
            }
            self.merge(sstables, first, true)?;
            covered = first + 1;
        }

        let garbage = Garbage::mark(&self.tables, &erased.addresses())?;
        let tables = self.tables.version().sstables[..covered].iter().map(Arc::downgrade).collect();
        self.erasing = Some(Erasing { scope, ticket, garbage, tables });
        self.collected.0 = Weak::new();
        Ok(Step::Done)
    }

    fn compact(&mut self) -> Result<Step, Error> {
        // Read first, so that the tables include the checkpoint that has preceded the request.
        let erasure = self.erasures.due().filter(|_| self.erasing.is_none());
        let version = self.tables.version();
        let (sstables, last_damaged) = (version.sstables.clone(), version.last_damaged());
        let stored_bytes = version.sstable_bytes() + version.value_log_bytes();
        // It would keep obsolete generations on disk during the merge.
        drop(version);

        if let Some(damaged) = last_damaged {
            return self.merge_due(&sstables, damaged + 1);
        }

        // No reader needs the damaged bytes of this table, so a merge removes them.
        if let Some(damaged) = sstables.iter().position(|table| table.is_damaged())
            && sstables.len() > 1
        {
            let first = damaged.min(sstables.len() - 2);
            if self.table_set.has_space_for(&sstables[first..first + 2]) {
                self.merge(&sstables[..first + 2], first, false)?;
                return Ok(Step::Done);
            }
        }

        if self.merge_due(&sstables, 0)? == Step::Done {
            return Ok(Step::Done);
        }

        if let Some(erasure) = erasure.filter(|_| self.retry_erasure_at <= Instant::now()) {
            if self.begin_erasure(erasure, &sstables)? == Step::Done {
                return Ok(Step::Done);
            }
            self.retry_erasure_at = Instant::now() + RETRY_AFTER_MIN;
        }

        let bytes: u64 = sstables.iter().map(|table| table.bytes()).sum();
        let since_reclaim = self.reclaimed.elapsed();
        let intervals = u32::try_from(bytes / RECLAIM_BYTES_PER_INTERVAL + 1).unwrap_or(u32::MAX);
        let is_overdue = since_reclaim / intervals >= self.options.every
            && sstables.iter().skip(1).any(|table| table.tombstones() > 0)
            && (bytes <= RECLAIM_BYTES_MAX || self.table_set.free_bytes() < stored_bytes / 2);
        if since_reclaim >= self.options.every
            && sstables.len() > 1
            && (is_overdue || is_wasteful(&sstables))
            && self.table_set.has_space_for(&sstables)
        {
            self.reclaimed = Instant::now();
            self.merge(&sstables, 0, false)?;
            return Ok(Step::Done);
        }
        Ok(Step::Idle)
    }

    fn collect_garbage(&mut self) -> Result<Step, Error> {
        let version = Arc::downgrade(&self.tables.version());
        let (collected, at) = &self.collected;
        // The free space may have grown since.
        if collected.ptr_eq(&version) && at.elapsed() < self.options.every {
            return Ok(Step::Idle);
        }

        if gc::step(&self.tables, self.options.compaction_fan_in, self.table_set.free_bytes() / 2)?
        {
            return Ok(Step::Done);
        }
        self.collected = (version, Instant::now());
        Ok(Step::Idle)
    }

    /// The range tombstones of the tables that are newer than this one.
    fn cleared_after(&self, table: &Arc<SsTable>) -> Vec<KeyRange> {
        let version = self.tables.version();
        let position = version.sstables.iter().position(|other| Arc::ptr_eq(other, table));
        version
            .cleared_from(position.expect("only compaction removes tables") + 1)
            .cloned()
            .collect()
    }

    /// Merges the tables from `first` on into one. `tables` must begin with the oldest of all.
    ///
    /// Tombstones are dropped at the bottom of the tree. The key of one may itself be erased data,
    /// so an erasure also drops those that hide nothing.
    fn merge(&self, tables: &[Arc<SsTable>], first: usize, is_erasure: bool) -> Result<(), Error> {
        let (below, old) = tables.split_at(first);
        let below = Version { sstables: below.to_vec(), ..Version::default() };
        let is_bottom = first == 0;
        let checkpoints = &self.tables.shared.checkpoints;
        let [oldest, .., newest] = old else { panic!("a merge has at least two inputs") };
        assert_eq!(
            is_bottom,
            oldest.properties().first == 1,
            "only the oldest table has the first checkpoint"
        );

        let mut rows = Merge::new(old, self.cleared_after(newest), &KeyRange::all().into(), false)?;
        let file = self.table_set.new_file().map_err(Error::io("a new table"))?;
        let mut builder = TableBuilder::new(&file, &self.tables);

        let reserve = self.table_set.free_bytes() / 2;
        let mut unchecked = 0;
        while let Some(row) = rows.next()? {
            unchecked += row.bytes();
            let is_needed = row.value().is_some()
                || if is_erasure { below.get(&row.key)?.is_some() } else { !is_bottom };
            if is_needed {
                builder
                    .put(&row.key, Write { is_new: row.write.is_new || is_bottom, ..row.write })?;
            }

            if unchecked >= CHECK_EVERY_BYTES {
                unchecked = 0;
                if checkpoints.is_closing() {
                    return Ok(());
                }
                if self.table_set.free_bytes() < reserve {
                    return Err(Error::io("a merged table")(
                        std::io::ErrorKind::StorageFull.into(),
                    ));
                }
            }
        }

        let mut cleared = Vec::new();
        if !is_bottom {
            cleared.extend(old.iter().flat_map(|table| table.properties().cleared.clone()));
        }
        let mut erased = Erased::locate(tables, first);
        if is_bottom || is_erasure {
            erased.since = None;
        }
        let properties = Properties {
            erased,
            first: oldest.properties().first,
            last: newest.properties().last,
            cleared: union(cleared),
            watermarks: newest.properties().watermarks.clone(),
        };
        let (table, gathered) = builder.finish(properties)?;
        let new = self.table_set.commit(&file, table, &gathered)?;

        self.tables.checkpoint_metrics().compacted_bytes.fetch_add(new.bytes(), Ordering::Relaxed);
        self.tables.replace_sstables(old, new, &gathered.generations);
        for table in old {
            self.table_set.remove(table);
        }
        Ok(())
    }
}

fn is_wasteful(tables: &[Arc<SsTable>]) -> bool {
    let sum = |of: fn(&SsTable) -> u64| tables.iter().map(|table| of(table)).sum::<u64>();
    ROWS_PER_TOMBSTONE * sum(SsTable::tombstones) > sum(SsTable::rows)
        || tables.iter().any(|table| !table.properties().cleared.is_empty())
}

/// Merges overlapping ranges. Two snapshots of a group clear the same range.
fn union(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|a, b| a.from.cmp(&b.from));
    ranges.dedup_by(|next, last| {
        let overlaps = next.from < last.to;
        if overlaps && next.to > last.to {
            std::mem::swap(&mut last.to, &mut next.to);
        }
        overlaps
    });
    ranges
}

/// Selects the tables to merge, given their sizes oldest first: the newest tables up to some tier,
/// as soon as enough of them are in that tier.
fn due(bytes: &[u64], compaction_fan_in: usize) -> Option<Range<usize>> {
    let fan_in = compaction_fan_in.max(2);
    let tier = |bytes: &u64| (bytes / TIER_BYTES).max(1).ilog(fan_in as u64);
    let highest = bytes.iter().map(tier).max()?;

    for max_tier in 0..=highest {
        let newest = bytes.iter().rev().take_while(|bytes| tier(bytes) <= max_tier).count();
        let first = bytes.len() - newest;
        let in_tier = bytes[first..].iter().filter(|bytes| tier(bytes) == max_tier).count();
        if in_tier >= fan_in {
            return Some(first..bytes.len());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_tables_of_a_size_are_merged() {
        const MB: u64 = 1 << 20;
        assert_eq!(due(&[], 4), None);
        assert_eq!(due(&[MB; 3], 4), None);
        assert_eq!(due(&[1; 5], 4), Some(0..5));
        assert_eq!(due(&[90 * MB, MB, 2 * MB, 3 * MB, 10], 4), Some(1..5));
        assert_eq!(due(&[90 * MB, 5 * MB, 5 * MB, 5 * MB, MB], 4), None);
        let with_a_small_one = [90 * MB, 5 * MB, 5 * MB, 5 * MB, MB, 5 * MB];
        assert_eq!(due(&with_a_small_one, 4), Some(1..6));
        assert_eq!(due(&[5 * MB, 5 * MB, 90 * MB, 5 * MB, 5 * MB], 4), None);
    }

    /// Write amplification and the number of tables are logarithmic.
    #[test]
    fn write_amplification_and_table_count_stay_low() {
        const FLUSH: u64 = 5 << 20;
        let (mut tables, mut written, mut max_tables) = (Vec::new(), 0, 0);
        for _ in 0..512 {
            tables.push(FLUSH);
            written += FLUSH;
            while let Some(due) = due(&tables, 8) {
                let merged = tables.drain(due).sum();
                written += merged;
                tables.push(merged);
            }
            max_tables = max_tables.max(tables.len());
        }
        assert!(written <= 4 * 512 * FLUSH, "{} times", written / (512 * FLUSH));
        assert!(max_tables <= 3 * 7 + 1, "{max_tables} tables");
    }
}
