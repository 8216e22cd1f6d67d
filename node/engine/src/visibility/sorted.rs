//! `ORDER BY` on one shard.
//!
//! A page first tries to read all candidates, and to keep the first ones (top-k). If they are too
//! many, it reads the index of the first field in order, and then the runs that lack that field.
//!
//! With several fields, the runs that tie in the first one have to be read at once. A query is
//! rejected if that exceeds the budget.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
    iter,
};

use everlog_state::base::rows::end_of;
use everlog_types::id::BlockId;

use super::{
    candidates::{Candidate, Reader},
    error::SearchError,
    index::{Entry, Section, usually_equal},
    lookup::{Lookup, Span, Verdict},
    order::{self, MISSING_LAST, Order, PRESENT},
    page::{Found, Part},
    row::Row,
    search::{Search, Source},
    stored::Stored,
};

/// Maximum number of entries with one value that a descending scan buffers, to reverse them. With
/// more, it reads that value again in list order.
const TIES_BUFFERED_MAX: usize = 32;

/// The keys of entries.
type Keys<'a> = Box<dyn Iterator<Item = Vec<u8>> + 'a>;
/// Candidates in order, each with the first field's part of its key.
type Ranked<'a> = Box<dyn Iterator<Item = (Vec<u8>, Candidate)> + 'a>;

impl Search<'_> {
    /// Returns the next page, or `None` if the budget does not suffice to make progress.
    pub(super) fn sorted_page<'r>(
        &self,
        new_reader: &dyn Fn() -> Reader<'r>,
        source: Source<'_>,
        limit: usize,
    ) -> Result<Option<Part>, SearchError> {
        // The runs without a value sort last, and tie.
        let is_single = self.filter.order_by.len() == 1;
        let missing_after = self.after.strip_prefix(&[MISSING_LAST]).filter(|_| is_single);
        if let Some(after) = missing_after {
            return self.page_of_missing(&new_reader(), source, after, limit).map(Some);
        }

        let reader = new_reader();
        let mut top = TopK::new(self, limit);
        let read_to = reader.walk(&mut *self.stream(&reader, source, &[]), &[], |candidate| {
            reader.matching(candidate)?.into_iter().for_each(|found| top.add(found));
            Ok(true)
        })?;
        match (read_to, source) {
            (None, _) => Ok(Some(top.part(None))),
            (Some(_), Source::Unindexed(_)) => Ok(None),
            (Some(_), Source::Indexed) => self.page_by_index(&new_reader(), limit),
        }
    }

    /// Lists the runs that lack the only field of the order.
    fn page_of_missing(
        &self,
        reader: &Reader<'_>,
        source: Source<'_>,
        after: &[u8],
        limit: usize,
    ) -> Result<Part, SearchError> {
        let order = &self.filter.order_by[0];
        let mut top = TopK::new(self, limit);
        let read_to =
            reader.walk(&mut *self.stream(reader, source, after), after, |candidate| {
                let found = reader.matching(candidate)?;
                let missing = found.filter(|(row, _)| order.key(row) == [MISSING_LAST]);
                missing.into_iter().for_each(|found| top.add(found));
                Ok(!top.is_full())
            })?;
        Ok(top.part(read_to.map(|sort_key| [&[MISSING_LAST], &sort_key[..]].concat())))
    }

    /// Lists the runs that have the first field of the order.
    fn page_by_index(
        &self,
        reader: &Reader<'_>,
        limit: usize,
    ) -> Result<Option<Part>, SearchError> {
        let order = &self.filter.order_by[0];
        // Its open runs come first, and are not in the index of the field.
        let has_missing_first = order.is_latest_first("CloseTime");
        let all = Lookup::all(&order.field).filter(|_| !has_missing_first);
        let Some(all) = all else { return Ok(None) };

        let own = reader.plan.lookups().find(|it| it.field == all.field).unwrap_or(&all);
        let usual = usually_equal(own.field).map(|other| own.in_field(other));
        let mut streams = Vec::new();
        for lookup in iter::once(own).chain(&usual) {
            for span in lookup.spans.iter().filter(|span| span.section != Section::Overflow) {
                let blocks =
                    self.blocks.iter().filter(|it| span.block.is_none_or(|only| only == **it));
                streams
                    .extend(blocks.filter_map(|block| self.ranked(reader, *block, lookup, span)));
            }
        }

        let is_single = self.filter.order_by.len() == 1;
        let mut top = TopK::new(self, limit);
        let is_required = reader.plan.lookups().any(|it| it.field == all.field && it.is_scalar);
        let is_optional = !is_required && order.field.value(&Row::default()).is_none();
        let mut read_to = is_optional.then(|| vec![MISSING_LAST]);
        for (rank, candidate) in merge(streams) {
            // No further row has a lesser key.
            let floor =
                if is_single { [&rank[..], &candidate.sort_key].concat() } else { rank.clone() };
            if is_single && *floor <= *self.after {
                continue;
            }
            if top.is_full() && top.ends_before(&floor) {
                return Ok(Some(top.part(Some(floor))));
            }

            reader.charge(1);
            if candidate.verdict != Verdict::No {
                // The entry may be an item of a list, or be of the field that is usually equal.
                let found = reader.matching(&candidate)?.filter(|(row, _)| order.key(row) == rank);
                found.into_iter().for_each(|found| top.add(found));
            }
            if reader.is_exhausted() {
                read_to = Some(floor);
                break;
            }
        }

        let has_advanced = read_to.as_ref().is_none_or(|read_to| **read_to > *self.after);
        Ok(has_advanced.then(|| top.part(read_to)))
    }

    /// The entries of a span from the search's position on. `None` if that position is past all
    /// values, or is malformed.
    fn ranked<'r>(
        &'r self,
        reader: &'r Reader<'_>,
        block: BlockId,
        lookup: &'r Lookup<'_>,
        span: &'r Span,
    ) -> Option<Ranked<'r>> {
        let order = &self.filter.order_by[0];
        let (value, sort_key) = match self.after.split_first() {
            None => (Vec::new(), &[][..]),
            Some((&PRESENT, rest)) => split_position(order, span.section, rest)?,
            Some(_) => return None,
        };
        let sort_key = if self.filter.order_by.len() == 1 { sort_key } else { &[] };

        let start = reader.start(block, lookup, span);
        let start_bytes = start.len();
        let key = |parts: &[&[u8]]| [&start[..], &parts.concat()].concat();
        let (from, to) = (key(&[&span.from]), key(&[&span.to]));
        // A position may be long, so only the span that contains it keeps a copy.
        let within = |key: Vec<u8>| key.clamp(from.clone(), to.clone());
        let resume_at = within(key(&[&value, sort_key]));

        let keys = if !order.descending {
            ascending(reader.stored, resume_at, to)
        } else if value.is_empty() {
            descending(reader.stored, span.section, start_bytes, from, to)
        } else {
            let ties = ascending(reader.stored, resume_at, within(end_of(&key(&[&value]))));
            let to = within(key(&[&value]));
            Box::new(ties.chain(descending(reader.stored, span.section, start_bytes, from, to)))
        };

        Some(Box::new(keys.filter_map(move |key| {
            let entry = Entry::parse(span.section, &key[start_bytes..])?;
            Some((order.key_of(entry.value), reader.judge(block, lookup, &entry)))
        })))
    }
}

/// Splits a position into the encoded value of the first field, and the rest.
fn split_position<'a>(
    order: &Order,
    section: Section,
    position: &'a [u8],
) -> Option<(Vec<u8>, &'a [u8])> {
    let mut value: Vec<u8> = order.directed(position).collect();
    value.truncate(section.value_bytes(&value)?);
    let rest = &position[value.len()..];
    Some((value, rest))
}

fn ascending(stored: &dyn Stored, from: Vec<u8>, to: Vec<u8>) -> Keys<'_> {
    Box::new(stored.scan(from, to).map(key_of_row))
}

/// The entries of a range by descending value, and for each value in list order.
fn descending(
    stored: &dyn Stored,
    section: Section,
    start_bytes: usize,
    from: Vec<u8>,
    to: Vec<u8>,
) -> Keys<'_> {
    let mut backward = stored.scan_back(from.clone(), to).map(key_of_row).peekable();
    let next_value = move || -> Option<Keys<'_>> {
        let last = backward.peek()?;
        let value = last[..start_bytes + section.value_bytes(&last[start_bytes..])?].to_vec();
        let ties = iter::from_fn(|| backward.next_if(|key| key.starts_with(&value)));
        let ties: Vec<Vec<u8>> = ties.take(TIES_BUFFERED_MAX).collect();
        if ties.len() < TIES_BUFFERED_MAX {
            return Some(Box::new(ties.into_iter().rev()));
        }

        backward = stored.scan_back(from.clone(), value.clone()).map(key_of_row).peekable();
        Some(ascending(stored, value.clone(), end_of(&value)))
    };
    Box::new(iter::from_fn(next_value).flatten())
}

fn key_of_row((key, _): (Vec<u8>, Vec<u8>)) -> Vec<u8> {
    key
}

/// A k-way merge.
fn merge(mut streams: Vec<Ranked<'_>>) -> impl Iterator<Item = (Vec<u8>, Candidate)> {
    let numbers = 0..streams.len();
    let mut next = move |number: usize| Some(Reverse((streams[number].next()?, number)));
    let mut heads: BinaryHeap<_> = numbers.filter_map(&mut next).collect();
    iter::from_fn(move || {
        let Reverse((head, number)) = heads.pop()?;
        heads.extend(next(number));
        Some(head)
    })
}

/// A top-k selection of the rows for a page.
struct TopK<'a> {
    search: &'a Search<'a>,
    limit: usize,
    /// The encoded rows, by their key in the order.
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
    /// The least key of an evicted row.
    evicted: Option<Vec<u8>>,
}

impl<'a> TopK<'a> {
    fn new(search: &'a Search<'a>, limit: usize) -> TopK<'a> {
        TopK { search, limit, rows: BTreeMap::new(), bytes: 0, evicted: None }
    }

    fn add(&mut self, (row, encoded): (Row, Vec<u8>)) {
        let key = order::sort_key(&self.search.filter.order_by, &row);
        if *key <= *self.search.after || self.evicted.as_ref().is_some_and(|it| key >= *it) {
            return;
        }

        self.bytes += encoded.len();
        self.bytes -= self.rows.insert(key, encoded).map_or(0, |before| before.len());
        while let Some(last) = self.rows.values().next_back()
            && (self.rows.len() > self.limit.max(1)
                || self.bytes - last.len() >= self.search.bytes_max)
            && let Some((key, encoded)) = self.rows.pop_last()
        {
            self.bytes -= encoded.len();
            self.evicted = Some(key);
        }
    }

    fn is_full(&self) -> bool {
        self.rows.len() >= self.limit || self.bytes >= self.search.bytes_max
    }

    fn ends_before(&self, key: &[u8]) -> bool {
        self.rows.keys().next_back().is_some_and(|last| **last < *key)
    }

    /// Takes the rows up to `read_to`, before which all matches were added.
    fn part(self, read_to: Option<Vec<u8>>) -> Part {
        let is_cut = self.evicted.is_some() || (self.is_full() && read_to.is_some());
        let last = self.rows.keys().next_back().filter(|_| is_cut).cloned();
        let read_to = read_to.into_iter().chain(last).min();

        let is_read = |key: &Vec<u8>| read_to.as_ref().is_none_or(|read_to| key <= read_to);
        let rows = self.rows.into_iter().filter(|(key, _)| is_read(key));
        Part { rows: rows.map(|(sort_key, row)| Found { sort_key, row }).collect(), read_to }
    }
}
