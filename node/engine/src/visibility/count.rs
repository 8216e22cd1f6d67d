//! Counts on one shard, in the cheapest of three ways:
//!
//! 1. A count by type and status sums the [tallies](super::tally).
//! 2. A count by a range of one field reads that range of the index, in its own order.
//! 3. Any other walks the [candidates](super::candidates), and reads the rows of only those that
//!    the index cannot confirm.

use everlog_state::base::codec::CodecError;
use everlog_types::id::BlockId;

use super::{
    candidates::{Candidate, Reader},
    error::SearchError,
    index::{self, Entry},
    lookup::{Lookup, Verdict},
    page::Counts,
    plan,
    row::Row,
    search::{Search, Source},
    sort_key::successor,
    stored::Stored,
    tally,
};

/// The first byte of a position, which tells whether a sort key or a key of the index follows.
const IN_LIST: u8 = b'V';
const IN_INDEX: u8 = b'I';
/// Before it reads a whole range, a count tries its other paths with this fraction of its budget.
const TRIAL_DIVISOR: usize = 16;

/// The counts so far and, if the budget ran out, the position after which to resume.
type Counted = (Counts, Option<Vec<u8>>);

impl Search<'_> {
    /// Counts the matching runs. If the budget runs out, also returns the position after which to
    /// resume.
    pub fn count(&self, stored: &dyn Stored) -> Result<Counted, SearchError> {
        let is_by_class = self.filter.condition.as_ref().is_none_or(plan::depends_on_class);
        if is_by_class && self.filter.group_by.as_ref().is_none_or(plan::is_of_class) {
            return Ok((self.sum_tallies(stored)?, None));
        }

        let way = self.after.first().copied();
        if way != Some(IN_INDEX)
            && let Some(starts) = self.unindexed_prefixes(stored)
        {
            return self.count_at(stored, starts);
        }

        let plan = self.plan();
        let reader = |reads| Reader::new(stored, self.namespace_id, self.filter, &plan, reads);
        let Some(lookup) = plan.deciding_range().filter(|_| way != Some(IN_LIST)) else {
            return self.count_candidates(&reader(self.reads_max), Source::Indexed);
        };
        if way.is_none() && plan.has_choice() {
            let trial = reader(self.reads_max / TRIAL_DIVISOR);
            if let finished @ (_, None) = self.count_candidates(&trial, Source::Indexed)? {
                return Ok(finished);
            }
        }
        self.count_entries(&reader(self.reads_max), lookup)
    }

    /// Like [`count`](Self::count), for rows that are stored in list order under the key prefixes
    /// `starts`, one for each block.
    pub fn count_at(
        &self,
        stored: &dyn Stored,
        starts: Vec<Vec<u8>>,
    ) -> Result<Counted, SearchError> {
        let plan = self.plan();
        let reader = Reader::new(stored, self.namespace_id, self.filter, &plan, self.reads_max);
        self.count_candidates(&reader, Source::Unindexed(&starts))
    }

    fn sum_tallies(&self, stored: &dyn Stored) -> Result<Counts, SearchError> {
        let mut counts = Counts::default();
        for read in self.blocks.iter().flat_map(|it| tally::read(stored, *it, self.namespace_id)) {
            let (workflow_type, tally) = read?;
            for (has_division, status, runs) in tally.counts() {
                let row = plan::row_of_class(&workflow_type, status);
                if (self.filter.all_divisions || !has_division) && self.filter.matches(&row) {
                    counts.add_runs(self.filter, &row, runs);
                }
            }
            counts.check()?;
        }
        Ok(counts)
    }

    fn count_candidates(
        &self,
        reader: &Reader<'_>,
        source: Source<'_>,
    ) -> Result<Counted, SearchError> {
        let after = self.after.get(1..).unwrap_or_default();
        let mut counts = Counts::default();
        let read_to =
            reader.walk(&mut *self.stream(reader, source, after), after, |candidate| {
                if let Some(row) = self.counted_row(reader, candidate)? {
                    counts.add_runs(self.filter, &row, 1);
                }
                Ok(counts.check().is_ok())
            })?;

        counts.check()?;
        Ok((counts, read_to.map(|sort_key| [&[IN_LIST], &sort_key[..]].concat())))
    }

    fn count_entries(
        &self,
        reader: &Reader<'_>,
        lookup: &Lookup<'_>,
    ) -> Result<Counted, SearchError> {
        assert!(self.blocks.is_sorted(), "the keys of the blocks ascend");
        let resume_at = successor(self.after.get(1..).unwrap_or_default());
        let spans = self.blocks.iter().flat_map(|it| lookup.spans.iter().map(|span| (*it, span)));

        let mut counts = Counts::default();
        for (block, span) in spans {
            let start = reader.start(block, lookup, span);
            let from = [&start[..], &span.from].concat().max(resume_at.clone());
            for (key, _) in reader.stored.scan(from, [&start[..], &span.to].concat()) {
                reader.charge(1);
                let entry = Entry::parse(span.section, &key[start.len()..]);
                let entry = entry.ok_or(CodecError::Short)?;

                let mut candidate = reader.judge(block, lookup, &entry);
                if entry.is_item() {
                    candidate.verdict = candidate.verdict.max(Verdict::Maybe);
                }
                if let Some(row) = self.counted_row(reader, &candidate)?
                    && !(entry.is_item() && has_earlier_entry(reader, lookup, block, &row, &key))
                {
                    counts.add_runs(self.filter, &row, 1);
                    counts.check()?;
                }

                if reader.is_exhausted() {
                    return Ok((counts, Some([&[IN_INDEX], &key[..]].concat())));
                }
            }
        }
        Ok((counts, None))
    }

    /// The row of a candidate that matches, or as much of it as the count needs.
    fn counted_row(
        &self,
        reader: &Reader<'_>,
        candidate: &Candidate,
    ) -> Result<Option<Row>, CodecError> {
        let group_by = self.filter.group_by.as_ref();
        Ok(match candidate.verdict {
            Verdict::No => None,
            Verdict::Yes if group_by.is_none_or(|field| field.is_system("ExecutionStatus")) => {
                Some(plan::row_of_class("", candidate.status))
            }
            _ => reader.matching(candidate)?.map(|(row, _)| row),
        })
    }
}

/// Whether a lookup finds a run by another item of its list, before the entry `key`.
fn has_earlier_entry(
    reader: &Reader<'_>,
    lookup: &Lookup<'_>,
    block: BlockId,
    row: &Row,
    key: &[u8],
) -> bool {
    let is_found = |other: &[u8]| {
        lookup.spans.iter().any(|span| {
            let rest = other.strip_prefix(&reader.start(block, lookup, span)[..]);
            let rest = rest.filter(|rest| (&span.from[..]..&span.to[..]).contains(rest));
            let entry = rest.and_then(|rest| Entry::parse(span.section, rest));
            entry.is_some_and(|entry| lookup.judge(&entry) != Verdict::No)
        })
    };
    let keys = index::keys(block, row);
    reader.charge(keys.len());
    keys.iter().any(|other| **other < *key && is_found(other))
}
