//! Compaction: sorted tables of about the same size become one, and the oldest come to rest in the durable table.
//!
//! A row that was changed or removed since is left out on the way, so one that lives shortly is written once or twice
//! and never reaches the durable table. How often a row is written grows with the logarithm of the size; how many
//! tables a reader must ask, too. This has a thread of its own, which gives way to the others.
//!
//! Removed rows give their room back only when their tombstones meet them. That does not wait for further writes.
//!
//! Work begins only if its output should fit on the disk, and a merge is abandoned when it has used half of the free
//! space: what is left belongs to the log and to checkpoints, without which nothing can be deleted. A table with a bad
//! block stays as it is, and only newer ones are merged, until the store is [replaced](crate::damage).

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::{Duration, Instant},
};

use super::{
    KeyRange, Tables,
    checkpoint::CheckpointOptions,
    merge::Merge,
    migrate::Settler,
    sstable::{About, END_KEY_BYTES, SsTable},
    table_set::TableSet,
};
use crate::Error;

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Pause after work that did not fit on the disk. It doubles with each further failure.
const RETRY_AFTER_MIN: Duration = Duration::from_secs(1);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// After so many bytes of rows a merge checks the free space, and whether the store is closing.
const CHECK_EVERY_BYTES: usize = 1 << 20;
/// Tables below this size count as equally large.
const TIER_BYTES: u64 = 1 << 20;
/// How much the other threads come first.
const NICENESS: i32 = 5;

/// Tables are wasteful if this part of their rows are tombstones: with the rows below these, half is garbage.
const TOMBSTONES_PART: u64 = 4;
/// A few tombstones may hide large rows. For their sake so much is rewritten for each interval between checkpoints.
const RECLAIM_ANYWAY_BYTES: u64 = 8 << 20;

pub(crate) struct Compactor {
    pub(crate) tables: Tables,
    pub(crate) table_set: Arc<TableSet>,
    pub(crate) settler: Arc<Settler>,
    pub(crate) options: CheckpointOptions,
    /// The oldest table is being moved, since before a start perhaps.
    pub(crate) is_settling: bool,
    /// When all tables were last merged for the sake of room.
    pub(crate) reclaimed: Instant,
}

/// What a step came to.
#[derive(PartialEq, Eq)]
enum Step {
    Done,
    /// There is nothing to do for a while.
    Idle,
}

impl Compactor {
    pub(crate) fn start(self) -> std::io::Result<JoinHandle<()>> {
        std::thread::Builder::new().name("compaction".to_owned()).spawn(move || self.run())
    }

    fn run(mut self) {
        // Without the right to do so it works as well.
        let _ = rustix::process::nice(NICENESS);
        let tables = self.tables.clone();
        let checkpoints = &tables.shared.checkpoints;
        let _working = tables.working("compaction");
        let mut retry_after = RETRY_AFTER_MIN;
        while !checkpoints.is_closing() {
            let damaged = self.damaged_tables();
            match self.step() {
                Ok(Step::Done) => retry_after = RETRY_AFTER_MIN,
                Ok(Step::Idle) => checkpoints.pause(LOOK_EVERY),
                // The next step leaves that table alone.
                Err(_) if self.damaged_tables() > damaged => {}
                // Of rows that could not be moved, nobody knows which are there: only a start can tell.
                Err(error) if error.is_full() && !self.is_settling => {
                    if retry_after == RETRY_AFTER_MIN {
                        tracing::warn!(%error, "compaction waits for free disk space");
                    }
                    tables.sleep_until(Instant::now() + retry_after);
                    retry_after = (2 * retry_after).min(RETRY_AFTER_MAX);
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

    fn damaged_tables(&self) -> usize {
        self.tables.sorted().iter().filter(|table| table.is_damaged()).count()
    }

    /// Runs the size-tiered merge that is due among the tables from `first` on, if it fits on the disk.
    fn merge_due(&self, sorted: &[Arc<SsTable>], first: usize) -> Result<Step, Error> {
        let bytes: Vec<u64> = sorted[first..].iter().map(|table| table.bytes()).collect();
        let due = due(&bytes, self.options.tables_merged).map(|due| first + due.start..first + due.end);
        let Some(due) = due.filter(|due| self.table_set.has_room_for(&sorted[due.clone()])) else {
            return Ok(Step::Idle);
        };
        self.merge(&sorted[due.clone()], due.start == 0)?;
        Ok(Step::Done)
    }

    fn step(&mut self) -> Result<Step, Error> {
        let sorted = self.tables.sorted();
        if let Some(damaged) = sorted.iter().rposition(|table| table.is_damaged()) {
            return self.merge_due(&sorted, damaged + 1);
        }
        let bytes: Vec<u64> = sorted.iter().map(|table| table.bytes()).collect();
        // Asking revokes idle pins, so it is asked only when they are in the way.
        let is_pinned = || self.tables.shared.checkpoints.pins.are_held();
        let rested = self.reclaimed.elapsed();
        let may_reclaim = rested >= self.options.every && self.table_set.has_room_for(&sorted);
        let has_base = self.tables.shared.is_base_used.load(Ordering::Acquire);
        let frees_base = may_reclaim && has_base && sorted.get(..1).is_some_and(is_wasteful);
        let is_too_much = frees_base || bytes.iter().sum::<u64>() > self.options.sorted_bytes_max;
        let fits = || sorted.get(..1).is_some_and(|oldest| self.table_set.has_room_for(oldest));
        let should_settle = self.is_settling || (is_too_much && fits());
        if let Some(oldest) = sorted.first().filter(|_| should_settle && !is_pinned()) {
            self.settle(oldest)?;
            return Ok(Step::Done);
        }
        if self.merge_due(&sorted, usize::from(self.is_settling))? == Step::Done {
            return Ok(Step::Done);
        }
        let intervals =
            u32::try_from(bytes.iter().sum::<u64>() / RECLAIM_ANYWAY_BYTES + 1).unwrap_or(u32::MAX);
        let is_overdue = rested / intervals >= self.options.every
            && sorted.iter().skip(1).any(|table| table.tombstones() > 0);
        if may_reclaim
            && !frees_base
            && !self.is_settling
            && sorted.len() > 1
            && (is_overdue || is_wasteful(&sorted))
        {
            self.reclaimed = Instant::now();
            self.merge(&sorted, true)?;
            return Ok(Step::Done);
        }
        Ok(Step::Idle)
    }

    fn settle(&mut self, table: &Arc<SsTable>) -> Result<(), Error> {
        let checkpoints = &self.tables.shared.checkpoints;
        self.tables.shared.is_base_used.store(true, Ordering::Release);
        self.is_settling = true;
        self.is_settling = !self.settler.settle(table, || checkpoints.is_closing())?;
        if !self.is_settling {
            self.tables.replaced(std::slice::from_ref(table), None);
            self.table_set.remove(table);
            self.tables.checkpoint_metrics().settled_rows.fetch_add(table.rows(), Ordering::Relaxed);
        }
        Ok(())
    }

    /// Makes one table of several that follow each other.
    fn merge(&self, old: &[Arc<SsTable>], are_oldest: bool) -> Result<(), Error> {
        let checkpoints = &self.tables.shared.checkpoints;
        let (Some(oldest), Some(newest)) = (old.first(), old.last()) else { return Ok(()) };
        // Where nothing is below, nothing must be said of rows that are gone.
        let is_bottom = are_oldest && !self.tables.shared.is_base_used.load(Ordering::Acquire);
        let everything = KeyRange { from: Vec::new(), to: vec![u8::MAX; END_KEY_BYTES] };
        let mut rows = Merge::new(None, old, &everything.into(), false)?;
        let file = self.table_set.new_file().map_err(Error::io("a new table"))?;
        let mut writer = file.writer();
        let (reserve, mut unchecked) = (self.table_set.free_bytes() / 2, 0);
        while let Some(row) = rows.next()? {
            let value = row.value();
            if value.is_some() || !is_bottom {
                writer.put(&row.key, value.as_deref(), row.write.is_new || is_bottom)?;
            }
            unchecked += row.key.len() + value.map_or(0, |value| value.len());
            if unchecked >= CHECK_EVERY_BYTES {
                unchecked = 0;
                if checkpoints.is_closing() {
                    return Ok(());
                }
                if self.table_set.free_bytes() < reserve {
                    return Err(Error::io("a merged table")(std::io::ErrorKind::StorageFull.into()));
                }
            }
        }
        let cleared = old.iter().filter(|_| !is_bottom).flat_map(|table| table.about().cleared.clone());
        let about = About {
            first: oldest.about().first,
            last: newest.about().last,
            cleared: union(cleared.collect()),
            marks: newest.about().marks.clone(),
        };
        let new = self.table_set.put(&file, writer.finish(about)?)?;
        self.tables.checkpoint_metrics().merged_bytes.fetch_add(new.bytes(), Ordering::Relaxed);
        self.tables.replaced(old, Some(new));
        old.iter().for_each(|table| self.table_set.remove(table));
        Ok(())
    }
}

fn is_wasteful(tables: &[Arc<SsTable>]) -> bool {
    let sum = |of: fn(&SsTable) -> u64| tables.iter().map(|table| of(table)).sum::<u64>();
    TOMBSTONES_PART * sum(SsTable::tombstones) > sum(SsTable::rows)
        || tables.iter().any(|table| !table.about().cleared.is_empty())
}

/// The same keys, each in one range only: two snapshots of a group clear its rows twice, and they count once.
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

/// The tables to merge next, if any: the newest ones up to a size, as soon as there are enough that have about that
/// size. `bytes` are those of each, oldest first.
fn due(bytes: &[u64], tables_merged: usize) -> Option<Range<usize>> {
    let fan_in = tables_merged.max(2);
    let tier = |bytes: &u64| (bytes / TIER_BYTES).max(1).ilog(fan_in as u64);
    let highest = bytes.iter().map(tier).max()?;
    (0..=highest).find_map(|most| {
        let newest = bytes.iter().rev().take_while(|bytes| tier(bytes) <= most).count();
        let newest = &bytes[bytes.len() - newest..];
        let large = newest.iter().filter(|bytes| tier(bytes) == most).count();
        (large >= fan_in).then(|| bytes.len() - newest.len()..bytes.len())
    })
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

    /// A row is written about once for each factor of growth, and few tables are left.
    #[test]
    fn much_is_written_with_few_merges_into_few_tables() {
        const FLUSH: u64 = 5 << 20;
        let (mut tables, mut written, mut most) = (Vec::new(), 0, 0);
        for _ in 0..512 {
            tables.push(FLUSH);
            written += FLUSH;
            while let Some(due) = due(&tables, 8) {
                let merged = tables.drain(due).sum();
                written += merged;
                tables.push(merged);
            }
            most = most.max(tables.len());
        }
        assert!(written <= 4 * 512 * FLUSH, "{} times", written / (512 * FLUSH));
        assert!(most <= 3 * 7 + 1, "{most} tables");
    }
}
