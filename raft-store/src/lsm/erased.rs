//! The record of where explicitly deleted data still lies, so that an erasure rewrites only that.
//!
//! A [batch](super::Batch::erase) names the deleted keys, and its checkpoint stores them in the new
//! SSTable. Before a merge can drop their rows, compaction *locates* them: it finds the oldest
//! table that has one, and their addresses in the value log. The merged table inherits the result.

use std::sync::Arc;

use super::{
    KeyRange, Stored,
    pointer::{Addresses, Pointer},
    sstable::{self, Erased, SsTable},
};
use crate::Error;

/// The data that an erasure has to remove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// That which was deleted with [`Batch::erase`](super::Batch::erase), or replaced by a
    /// snapshot.
    Marked,
    /// Every deleted or overwritten row.
    All,
}

impl Erased {
    pub(super) fn of_keys(ranges: impl Iterator<Item = KeyRange>) -> Erased {
        Erased { keys: ranges.map(|range| (range.from, range.to)).collect(), ..Erased::default() }
    }

    pub(crate) fn everything() -> Erased {
        Erased { keys: Vec::new(), since: Some(1), addresses: vec![(0, u64::MAX)] }
    }

    /// Locates what the tables from `first` on know of. `tables` must begin with the oldest of all.
    pub(super) fn locate(tables: &[Arc<SsTable>], first: usize) -> Erased {
        // The bad block was reported, and must not keep newer tables from being merged.
        Erased::try_locate(tables, first).unwrap_or_else(|_| Erased::everything())
    }

    fn try_locate(tables: &[Arc<SsTable>], first: usize) -> Result<Erased, Error> {
        let mut since = None;
        let mut addresses = Addresses::new();
        for (position, table) in tables.iter().enumerate().skip(first) {
            if table.is_erased() {
                continue;
            }
            // Nothing tells which of the rows that a snapshot replaces were deleted explicitly.
            if position > 0 && !table.properties().cleared.is_empty() {
                return Ok(Erased::everything());
            }

            let erased = &table.properties().erased;
            since = since.into_iter().chain(erased.since).min();
            addresses.extend(erased.addresses.iter().map(|(start, end)| *start..*end));
            for (from, to) in &erased.keys {
                let range = KeyRange { from: from.clone(), to: to.clone() };
                let oldest = find(&tables[..=position], &range, &mut addresses)?;
                since = since.into_iter().chain(oldest).min();
            }
        }

        let addresses = addresses.iter().map(|range| (range.start, range.end)).collect();
        Ok(Erased { keys: Vec::new(), since, addresses })
    }

    pub(super) fn addresses(&self) -> Addresses {
        self.addresses.iter().map(|(start, end)| *start..*end).collect()
    }
}

/// Adds every address at which a value of a range was written. Returns the first checkpoint of the
/// oldest table with a row in that range.
fn find(
    tables: &[Arc<SsTable>],
    range: &KeyRange,
    addresses: &mut Addresses,
) -> Result<Option<u64>, Error> {
    let mut oldest = None;
    for table in tables {
        let mut rows = sstable::Rows::new(table.clone(), range.clone(), false);
        while let Some(row) = rows.next()? {
            oldest.get_or_insert(table.properties().first);
            let Some(pointer) = row.value().and_then(Stored::pointer) else { continue };

            addresses.insert(pointer.addresses());
            if let Some(&Stored::Separated { origin: Some(address), .. }) = row.value() {
                addresses.insert(Pointer { address, ..pointer }.addresses());
            }
        }
    }
    Ok(oldest)
}
