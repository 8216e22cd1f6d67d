//! Candidates: the runs that an [access path](Path) finds, as a stream in list order.
//!
//! The entries of one value are in list order, and are read as far as they are needed. Streams are
//! united by a merge, and intersected by a leapfrog join, in which each skips to the position of
//! the others.
//!
//! The entries of a range are in the order of their values, so all have to be read and sorted. A
//! range that exceeds its share of the budget is left out, and its test is left to the rows.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    collections::BinaryHeap,
    rc::Rc,
};

use everlog_state::base::codec::CodecError;
use everlog_types::id::{BlockId, NamespaceId};

use super::{
    filter::Filter,
    index::{self, Entry},
    lookup::{BOUND_BYTES_MAX, Lookup, Span, Verdict},
    plan::{Path, Plan},
    row::Row,
    sort_key::successor,
    stored::{Rows, Stored},
};

/// The cost of reading a row and of beginning a scan, in entries of the index.
pub(super) const ROW_COST: usize = 8;
const SEEK_COST: usize = 16;
/// A scan skips at most this many entries before it begins anew at its target.
const SKIPPED_MAX: usize = 32;
/// Maximum number of rounds in which the streams of an intersection look for a common run. Then
/// they yield, so that the budget is checked.
const LEAPS_MAX: usize = 16;
/// The rounds of nested intersections multiply, so each also yields at this cost beyond the budget.
const OVERDRAFT_MAX: usize = 1 << 16;
/// Of the entries that a range may read, it keeps at most one in this many.
const READ_PER_KEPT: usize = 8;
/// Maximum number of tasks that a lookup by task queue reads in a block, with the state of each.
const QUEUED_TASKS_MAX: usize = 256;

/// A run that may match. Of two at the same position, the one with the stronger verdict is less.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    pub(super) sort_key: Vec<u8>,
    pub(super) verdict: Verdict,
    pub(super) block: BlockId,
    /// Valid if the verdict is [`Verdict::Yes`].
    pub(super) status: i32,
    /// The encoded row, if a scan has read it.
    row: Option<Vec<u8>>,
}

impl Candidate {
    pub(super) fn new(block: BlockId, sort_key: &[u8], verdict: Verdict) -> Candidate {
        Candidate { sort_key: sort_key.to_vec(), verdict, block, status: 0, row: None }
    }
}

pub(super) trait Stream {
    /// Returns the first candidate at or after `target`, which must never decrease.
    fn seek(&mut self, target: &[u8]) -> Option<Rc<Candidate>>;
}

type BoxStream<'a> = Box<dyn Stream + 'a>;

/// One attempt to read a shard within a budget.
pub(super) struct Reader<'a> {
    pub(super) stored: &'a dyn Stored,
    pub(super) namespace_id: &'a NamespaceId,
    pub(super) filter: &'a Filter,
    pub(super) plan: &'a Plan<'a>,
    /// In entries. Sorting the ranges has a budget of the same size.
    budget: usize,
    spent: Cell<usize>,
    /// The addresses of the lookups that were too wide in one block. Runs are spread evenly, so the
    /// other blocks skip them.
    too_wide: RefCell<Vec<usize>>,
}

impl<'a> Reader<'a> {
    /// Creates a reader that does about the work of reading `reads` rows.
    pub(super) fn new(
        stored: &'a dyn Stored,
        namespace_id: &'a NamespaceId,
        filter: &'a Filter,
        plan: &'a Plan<'a>,
        reads: usize,
    ) -> Reader<'a> {
        let budget = reads.saturating_mul(ROW_COST);
        let (spent, too_wide) = Default::default();
        Reader { stored, namespace_id, filter, plan, budget, spent, too_wide }
    }

    pub(super) fn charge(&self, cost: usize) {
        self.spent.set(self.spent.get() + cost);
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.spent.get() >= self.budget
    }

    /// The candidates of some blocks after a sort key, by the plan's path.
    pub(super) fn candidates(&'a self, blocks: &[BlockId], after: &[u8]) -> impl Stream + use<'a> {
        let entries_max = self.budget / (blocks.len() * self.plan.path.ranges()).max(1);
        let open = |block: &BlockId| {
            let opener = Opener { reader: self, block: *block, after, entries_max };
            let listed = || self.rows(*block, index::listed_prefix(*block, self.namespace_id));
            opener.path(&self.plan.path).unwrap_or_else(listed)
        };
        Union::new(blocks.iter().map(open).collect())
    }

    /// All rows under some key prefixes, one for each block.
    pub(super) fn scan(&'a self, blocks: &[BlockId], starts: &[Vec<u8>]) -> impl Stream + use<'a> {
        assert_eq!(blocks.len(), starts.len(), "each block has a prefix");
        let rows = |(block, start): (&BlockId, &Vec<u8>)| self.rows(*block, start.clone());
        Union::new(blocks.iter().zip(starts).map(rows).collect())
    }

    fn rows(&'a self, block: BlockId, start: Vec<u8>) -> BoxStream<'a> {
        Box::new(Scan { reader: self, block, start, of_index: None, rows: None, head: None })
    }

    /// Calls `visit` for each candidate after a sort key, until it returns false or the budget is
    /// spent. Returns the last sort key that was read, or `None` at the end of the stream.
    pub(super) fn walk(
        &self,
        stream: &mut dyn Stream,
        after: &[u8],
        mut visit: impl FnMut(&Candidate) -> Result<bool, CodecError>,
    ) -> Result<Option<Vec<u8>>, CodecError> {
        let mut next = stream.seek(&successor(after));
        // The scans have to be opened whatever the budget is.
        self.spent.set(0);

        while let Some(candidate) = next {
            let goes_on = candidate.verdict == Verdict::No || visit(&candidate)?;
            if !goes_on || candidate.verdict == Verdict::Unread {
                return Ok(Some(candidate.sort_key.clone()));
            }

            next = stream.seek(&successor(&candidate.sort_key));
            if next.is_some() && self.is_exhausted() {
                return Ok(Some(candidate.sort_key.clone()));
            }
        }
        Ok(None)
    }

    /// Reads the row of a candidate. Returns it with its encoding if it matches the filter.
    pub(super) fn matching(
        &self,
        candidate: &Candidate,
    ) -> Result<Option<(Row, Vec<u8>)>, CodecError> {
        self.charge(ROW_COST);
        let read = || {
            let prefix = index::listed_prefix(candidate.block, self.namespace_id);
            self.stored.get(&[&prefix[..], &candidate.sort_key].concat())
        };
        let Some(encoded) = candidate.row.clone().or_else(read) else { return Ok(None) };

        let mut row = Row::decode(&encoded)?;
        row.set_queued_tasks(self.stored.queued_tasks(&row));
        Ok(self.filter.matches(&row).then_some((row, encoded)))
    }

    /// The candidate that an entry of a lookup stands for.
    pub(super) fn judge(
        &self,
        block: BlockId,
        lookup: &Lookup<'_>,
        entry: &Entry<'_>,
    ) -> Candidate {
        let verdict = if self.plan.admits(entry) { lookup.judge(entry) } else { Verdict::No };
        Candidate { status: entry.status, ..Candidate::new(block, entry.sort_key, verdict) }
    }

    /// The key prefix of a span's section in a block.
    pub(super) fn start(&self, block: BlockId, lookup: &Lookup<'_>, span: &Span) -> Vec<u8> {
        index::section_start(block, self.namespace_id, lookup.field, span.section)
    }
}

/// Opens the streams of a path in one block.
struct Opener<'a, 'b> {
    reader: &'a Reader<'a>,
    block: BlockId,
    after: &'b [u8],
    /// Maximum number of entries that the ranges of one lookup read.
    entries_max: usize,
}

impl<'a> Opener<'a, '_> {
    /// Returns `None` if the path narrows nothing down.
    fn path(&self, path: &'a Path<'a>) -> Option<BoxStream<'a>> {
        match path {
            Path::Scan => None,
            Path::Lookup(lookup) => self.lookup(lookup),
            Path::QueuedTasks(names) => self.queued_tasks(names),
            Path::Union(paths) => {
                let streams = paths.iter().map(|path| self.path(path)).collect::<Option<_>>()?;
                Some(Box::new(Union::new(streams)))
            }
            Path::Intersection { parts, hints } => {
                let mut streams: Vec<_> = parts.iter().filter_map(|path| self.path(path)).collect();
                let deciding = (streams.len() == parts.len()).then_some(parts.len());
                streams.extend(hints.iter().filter_map(|path| self.path(path)));
                if streams.is_empty() {
                    return None;
                }
                Some(Box::new(Intersection { reader: self.reader, streams, deciding }))
            }
        }
    }

    fn lookup(&self, lookup: &'a Lookup<'a>) -> Option<BoxStream<'a>> {
        let Opener { reader, block, .. } = *self;
        let mut streams = Vec::<BoxStream<'a>>::new();
        if lookup.has_range() {
            let address = std::ptr::from_ref(lookup).addr();
            if reader.too_wide.borrow().contains(&address) {
                return None;
            }
            let Some(sorted) = self.sort_ranges(lookup) else {
                reader.too_wide.borrow_mut().push(address);
                return None;
            };
            streams.push(Box::new(sorted));
        }

        for span in &lookup.spans {
            if span.is_one_value && span.block.is_none_or(|only| only == block) {
                let start = [reader.start(block, lookup, span), span.from.clone()].concat();
                let of_index = Some((lookup, span));
                streams.push(Box::new(Scan {
                    reader,
                    block,
                    start,
                    of_index,
                    rows: None,
                    head: None,
                }));
            }
        }
        Some(Box::new(Union::new(streams)))
    }

    /// Reads the ranges of a lookup, unless they have too many entries.
    fn sort_ranges(&self, lookup: &Lookup<'_>) -> Option<Sorted> {
        let kept_max = (self.entries_max / READ_PER_KEPT).max(1);
        let mut kept = BinaryHeap::new();
        let mut is_complete = true;
        let mut entries_left = self.entries_max;

        for span in lookup.spans.iter().filter(|span| !span.is_one_value) {
            let start = self.reader.start(self.block, lookup, span);
            let key = |value: &[u8]| [&start[..], value].concat();
            for (key, _) in self.reader.stored.scan(key(&span.from), key(&span.to)) {
                entries_left = entries_left.checked_sub(1)?;
                let entry = Entry::parse(span.section, &key[start.len()..]);
                let Some(entry) = entry.filter(|it| it.sort_key > self.after) else { continue };

                let candidate = self.reader.judge(self.block, lookup, &entry);
                if candidate.verdict != Verdict::No {
                    kept.push(Rc::new(candidate));
                }
                if kept.len() > kept_max {
                    kept.pop();
                    is_complete = false;
                }
            }
        }
        Some(Sorted::new(self.block, kept.into_vec(), is_complete))
    }

    fn queued_tasks(&self, names: &[String]) -> Option<BoxStream<'a>> {
        let Reader { stored, namespace_id, .. } = self.reader;
        let keys =
            stored.runs_with_queued_tasks(self.block, namespace_id, names, QUEUED_TASKS_MAX)?;
        let candidate = |key: &Vec<u8>| Rc::new(Candidate::new(self.block, key, Verdict::Maybe));
        Some(Box::new(Sorted::new(self.block, keys.iter().map(candidate).collect(), true)))
    }
}

/// A scan of the rows, or of the entries of one value, within the plan's ranges of the list.
struct Scan<'a> {
    reader: &'a Reader<'a>,
    block: BlockId,
    /// The key prefix before the sort key.
    start: Vec<u8>,
    of_index: Option<(&'a Lookup<'a>, &'a Span)>,
    /// The open scan, and the sort key at which it ends.
    rows: Option<(Rows<'a>, &'a [u8])>,
    head: Option<Rc<Candidate>>,
}

impl Scan<'_> {
    /// The candidate of a row, unless it is before `target`.
    fn candidate(&self, (key, row): (Vec<u8>, Vec<u8>), target: &[u8]) -> Option<Candidate> {
        let Some((lookup, span)) = self.of_index else {
            let sort_key = &key[self.start.len()..];
            let candidate = || Candidate::new(self.block, sort_key, Verdict::Maybe);
            return (sort_key >= target).then(|| Candidate { row: Some(row), ..candidate() });
        };

        self.reader.charge(1);
        let entry = Entry::parse(span.section, &key[self.start.len() - span.from.len()..])?;
        (entry.sort_key >= target).then(|| self.reader.judge(self.block, lookup, &entry))
    }
}

impl Stream for Scan<'_> {
    fn seek(&mut self, target: &[u8]) -> Option<Rc<Candidate>> {
        if self.head.as_ref().is_some_and(|head| *head.sort_key >= *target) {
            return self.head.clone();
        }

        let reader = self.reader;
        let mut target = target;
        // A scan that has just begun is at its target, and is never abandoned.
        let mut skips_left = SKIPPED_MAX;
        loop {
            let Some((rows, end)) = self.rows.as_mut().filter(|_| skips_left > 0) else {
                let keys = reader.plan.within.iter().find(|keys| *target < *keys.to)?;
                let key = |sort_key: &[u8]| [&self.start[..], sort_key].concat();
                // The target may come from a page token. The rows before it are skipped below.
                let from = &target[..target.len().min(BOUND_BYTES_MAX)];
                let rows = reader.stored.scan(key(from.max(&keys.from)), key(&keys.to));
                reader.charge(SEEK_COST);
                self.rows = Some((rows, &keys.to));
                skips_left = usize::MAX;
                continue;
            };

            let Some(row) = rows.next() else {
                target = target.max(*end);
                skips_left = 0;
                continue;
            };
            skips_left -= 1;
            if let Some(candidate) = self.candidate(row, target) {
                self.head = Some(Rc::new(candidate));
                return self.head.clone();
            }
        }
    }
}

/// Candidates that were read and sorted beforehand.
struct Sorted {
    block: BlockId,
    /// The last one first.
    left: Vec<Rc<Candidate>>,
    /// False if later ones were dropped to bound the memory.
    is_complete: bool,
}

impl Sorted {
    fn new(block: BlockId, mut left: Vec<Rc<Candidate>>, is_complete: bool) -> Sorted {
        left.sort_unstable_by(|one, other| other.cmp(one));
        Sorted { block, left, is_complete }
    }
}

impl Stream for Sorted {
    fn seek(&mut self, target: &[u8]) -> Option<Rc<Candidate>> {
        while self.left.pop_if(|next| *next.sort_key < *target).is_some() {}

        let unread = || Rc::new(Candidate::new(self.block, target, Verdict::Unread));
        self.left.last().cloned().or_else(|| (!self.is_complete).then(unread))
    }
}

struct Union<'a> {
    streams: Vec<BoxStream<'a>>,
    /// The last candidate of each stream that has not ended, by its number. `None` before its
    /// first.
    heads: BinaryHeap<Reverse<(Option<Rc<Candidate>>, usize)>>,
}

impl<'a> Union<'a> {
    fn new(streams: Vec<BoxStream<'a>>) -> Union<'a> {
        let heads = (0..streams.len()).map(|number| Reverse((None, number))).collect();
        Union { streams, heads }
    }
}

impl Stream for Union<'_> {
    fn seek(&mut self, target: &[u8]) -> Option<Rc<Candidate>> {
        loop {
            let Reverse((head, number)) = self.heads.peek()?;
            if head.as_ref().is_some_and(|head| *head.sort_key >= *target) {
                return head.clone();
            }

            let number = *number;
            self.heads.pop();
            if let Some(next) = self.streams[number].seek(target) {
                self.heads.push(Reverse((Some(next), number)));
            }
        }
    }
}

struct Intersection<'a> {
    reader: &'a Reader<'a>,
    streams: Vec<BoxStream<'a>>,
    /// The number of leading streams that decide the condition, or `None` if one is missing.
    deciding: Option<usize>,
}

impl Intersection<'_> {
    /// Combines the candidates of all streams at one position.
    fn combine(&self, all: &[Rc<Candidate>]) -> Candidate {
        let has = |verdict| all.iter().any(|it| it.verdict == verdict);
        let confirming = all.iter().find(|it| it.verdict == Verdict::Yes);
        let is_confirmed =
            |deciding: usize| all[..deciding].iter().all(|it| it.verdict == Verdict::Yes);

        let verdict = if all.iter().all(|it| it.verdict == Verdict::Unread) {
            Verdict::Unread
        } else if has(Verdict::No) {
            Verdict::No
        } else if confirming.is_some() && self.deciding.is_some_and(is_confirmed) {
            Verdict::Yes
        } else {
            Verdict::Maybe
        };
        Candidate { verdict, ..Candidate::clone(confirming.unwrap_or(&all[0])) }
    }
}

impl Stream for Intersection<'_> {
    fn seek(&mut self, target: &[u8]) -> Option<Rc<Candidate>> {
        let mut all: Vec<Rc<Candidate>> = Vec::with_capacity(self.streams.len());
        let mut furthest: Option<Rc<Candidate>> = None;
        for _ in 0..LEAPS_MAX {
            all.clear();
            for stream in &mut self.streams {
                let found = stream.seek(furthest.as_ref().map_or(target, |it| &it.sort_key))?;
                furthest = Some(found.clone());
                all.push(found);
            }
            if all[0].sort_key == all[all.len() - 1].sort_key {
                return Some(Rc::new(self.combine(&all)));
            }
            if self.reader.spent.get() >= self.reader.budget.saturating_add(OVERDRAFT_MAX) {
                break;
            }
        }

        let furthest = furthest.expect("an intersection has a stream");
        Some(Rc::new(Candidate::new(furthest.block, &furthest.sort_key, Verdict::Maybe)))
    }
}
