//! The keys that bad blocks of SSTables affect, and the suspension of the groups that own them.
//!
//! A block lies within one [partition](crate::Options::partition), and so it affects one group. A
//! snapshot of that group covers the block with a range tombstone. Readers then skip it, and
//! compaction removes it.

use std::sync::Arc;

use rangemap::RangeSet;

use super::{KeyRange, Tables, Version};

/// The parts of a range that none of `covers` contains.
pub(super) fn uncovered<'a>(
    range: KeyRange,
    covers: impl IntoIterator<Item = &'a KeyRange>,
) -> Vec<KeyRange> {
    let covers = covers.into_iter().filter(|cover| cover.from < cover.to);
    let covered: RangeSet<Vec<u8>> =
        covers.map(|cover| cover.from.clone()..cover.to.clone()).collect();
    covered
        .gaps(&(range.from..range.to))
        .map(|gap| KeyRange { from: gap.start, to: gap.end })
        .collect()
}

impl Version {
    /// The range tombstones of the tables from position `first` on.
    pub(super) fn cleared_from(&self, first: usize) -> impl Iterator<Item = &KeyRange> {
        self.sstables[first..].iter().flat_map(|table| &table.properties().cleared)
    }

    /// The keys of the bad blocks of the table at a position, except those that a snapshot has
    /// replaced.
    pub(crate) fn damaged_ranges(&self, position: usize) -> Vec<KeyRange> {
        let table = &self.sstables[position];
        let blocks = table.bad_blocks().into_iter().map(|block| table.block_keys(block));
        blocks.flat_map(|keys| uncovered(keys, self.cleared_from(position + 1))).collect()
    }

    /// The position of the newest table with a bad block whose rows are still needed.
    pub(crate) fn last_damaged(&self) -> Option<usize> {
        (0..self.sstables.len()).rfind(|position| !self.damaged_ranges(*position).is_empty())
    }

    /// The ranges in which reads find no rows.
    pub(super) fn hidden(&self) -> impl Iterator<Item = &KeyRange> {
        self.suspended.values().flatten()
    }
}

impl Tables {
    /// Whether a group is [suspended](crate::StateMachine::suspend), so that its rows must not be
    /// used.
    pub fn is_suspended(&self, group: u64) -> bool {
        self.shared.layers.read().version.suspended.contains_key(&group)
    }

    /// Suspends a group. Reads find no rows in the `hidden` ranges, of which the memtables must
    /// have none.
    pub(crate) fn suspend(&self, group: u64, hidden: Vec<KeyRange>) {
        Arc::make_mut(&mut self.shared.layers.write().version).suspended.insert(group, hidden);
    }

    pub(crate) fn is_hidden(&self, group: u64) -> bool {
        self.shared
            .layers
            .read()
            .version
            .suspended
            .get(&group)
            .is_some_and(|hidden| !hidden.is_empty())
    }

    /// Ends a suspension, if there is one. Readers then trust the rows, and all that the machine
    /// derives from them.
    pub(crate) fn resume(&self, group: u64) {
        Arc::make_mut(&mut self.shared.layers.write().version).suspended.remove(&group);
    }
}
