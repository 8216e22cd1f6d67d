//! Execution of a query on one shard, with a bounded amount of work per call.
//!
//! A search reads its [candidates](super::candidates) in list order, so it can resume after any
//! sort key. There is no snapshot across calls: a run that closes moves to a later position and may
//! be returned twice.
//!
//! No statistics tell whether it is cheaper to read a range of the index or to scan the list. So a
//! page tries both with a small budget, which grows until one of them suffices. That costs a small
//! multiple of the better choice.

use everlog_types::id::{BlockId, NamespaceId};

use super::{
    QUERY_MEMORY_FACTOR,
    candidates::{Reader, Stream},
    error::SearchError,
    filter::Filter,
    index::listed_prefix,
    order::MISSING_LAST,
    page::{Found, Part},
    plan::{Plan, SCANS_MAX},
    stored::Stored,
    tally,
};

/// The first budget of a page, as a multiple of its rows, and the factor by which it grows.
const FIRST_READS_PER_ROW: usize = 2;
const BUDGET_GROWTH: usize = 4;

/// The estimated memory of an open scan of the index, of the rows that are read ahead in a block,
/// and of the sorted ranges or the groups of a search.
const SCAN_BYTES: usize = 32 << 10;
const READ_AHEAD_BYTES: usize = 256 << 10;
const SORTED_BYTES: usize = 1 << 20;
/// The estimated scans of a block that any query needs, and the text that adds another.
const SCANS_MIN: usize = 4;
const QUERY_BYTES_PER_SCAN: usize = 8;

/// A query on one shard.
#[derive(Clone, Copy, Debug)]
pub struct Search<'a> {
    pub namespace_id: &'a NamespaceId,
    pub filter: &'a Filter,
    /// The shard's blocks of slots, each by its first slot.
    pub blocks: &'a [BlockId],
    /// The position after which to resume, as the previous call returned it. Empty at the start.
    pub after: &'a [u8],
    /// The budget of one attempt, in rows.
    pub reads_max: usize,
    /// A list ends with the row that reaches this size.
    pub bytes_max: usize,
}

/// The rows that a search reads.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Indexed,
    /// Rows in list order under a key prefix for each block.
    Unindexed(&'a [Vec<u8>]),
}

impl<'a> Search<'a> {
    /// Estimates the memory of a search of some blocks, before its query is parsed.
    pub fn memory_bytes(query: &str, blocks: usize, bytes_max: usize) -> usize {
        let scans = (SCANS_MIN + query.len() / QUERY_BYTES_PER_SCAN).min(SCANS_MAX);
        let of_block = READ_AHEAD_BYTES + scans * SCAN_BYTES;
        QUERY_MEMORY_FACTOR * query.len() + blocks * of_block + SORTED_BYTES + bytes_max
    }

    /// Returns the first `limit` matching runs.
    pub fn list(&self, stored: &dyn Stored, limit: usize) -> Result<Part, SearchError> {
        match self.unindexed_prefixes(stored) {
            Some(starts) => self.list_at(stored, starts, limit),
            None => self.page(stored, Source::Indexed, limit),
        }
    }

    /// Like [`list`](Self::list), for rows that are stored in list order under the key prefixes
    /// `starts`, one for each block.
    pub fn list_at(
        &self,
        stored: &dyn Stored,
        starts: Vec<Vec<u8>>,
        limit: usize,
    ) -> Result<Part, SearchError> {
        self.page(stored, Source::Unindexed(&starts), limit)
    }

    fn page(
        &self,
        stored: &dyn Stored,
        source: Source<'_>,
        limit: usize,
    ) -> Result<Part, SearchError> {
        let plan = self.plan();
        let is_sorted = !self.filter.order_by.is_empty();
        let has_choice = matches!(source, Source::Indexed) && (is_sorted || plan.path.ranges() > 0);
        let first_reads = limit.max(1).saturating_mul(FIRST_READS_PER_ROW);
        let mut reads = if has_choice { first_reads.min(self.reads_max) } else { self.reads_max };

        loop {
            let reader = || Reader::new(stored, self.namespace_id, self.filter, &plan, reads);
            let part = if is_sorted {
                self.sorted_page(&reader, source, limit)?
            } else {
                Some(self.listed_page(&reader(), source, limit)?)
            };

            let is_last = reads == self.reads_max;
            match part {
                Some(part) if is_last || is_full(&part, limit, self.bytes_max) => return Ok(part),
                None if is_last => return Err(SearchError::TooManyToSort(self.reads_max)),
                _ => reads = reads.saturating_mul(BUDGET_GROWTH).min(self.reads_max),
            }
        }
    }

    fn listed_page(
        &self,
        reader: &Reader<'_>,
        source: Source<'_>,
        limit: usize,
    ) -> Result<Part, SearchError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut stream = self.stream(reader, source, self.after);
        let read_to = reader.walk(&mut *stream, self.after, |candidate| {
            if let Some((_, row)) = reader.matching(candidate)? {
                bytes += row.len();
                rows.push(Found { sort_key: candidate.sort_key.clone(), row });
            }
            Ok(rows.len() < limit && bytes < self.bytes_max)
        })?;
        Ok(Part { rows, read_to })
    }

    pub(super) fn plan(&self) -> Plan<'a> {
        Plan::new(self.filter.condition.as_ref(), self.filter.all_divisions, self.namespace_id)
    }

    /// The candidates after a sort key.
    pub(super) fn stream<'r>(
        &self,
        reader: &'r Reader<'r>,
        source: Source<'_>,
        after: &[u8],
    ) -> Box<dyn Stream + 'r> {
        match source {
            Source::Indexed => Box::new(reader.candidates(self.blocks, after)),
            Source::Unindexed(starts) => Box::new(reader.scan(self.blocks, starts)),
        }
    }

    /// The key prefixes of the visibility rows, if the index lacks some of the shard's runs.
    pub(super) fn unindexed_prefixes(&self, stored: &dyn Stored) -> Option<Vec<Vec<u8>>> {
        let prefix = |block: &BlockId| listed_prefix(*block, self.namespace_id);
        let is_unindexed = self.blocks.iter().any(|it| tally::has_unindexed_runs(stored, *it));
        is_unindexed.then(|| self.blocks.iter().map(prefix).collect())
    }
}

/// Whether a larger budget would add nothing to a part.
fn is_full(part: &Part, limit: usize, bytes_max: usize) -> bool {
    let bytes: usize = part.rows.iter().map(|found| found.row.len()).sum();
    // A sorted list stops before the runs that lack its field.
    let has_ended = part.read_to.as_ref().is_none_or(|read_to| *read_to == [MISSING_LAST]);
    has_ended || part.rows.len() >= limit || bytes >= bytes_max
}
