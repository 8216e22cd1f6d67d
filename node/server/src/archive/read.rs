//! Reads of the archive: a page of a history, and a page of a list. They block.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io,
    time::{Duration, Instant},
};

use everlog_api::backend::ArchivedPage;
use everlog_engine::visibility::{ArchiveQuery, Row};
use everlog_state::base::codec;
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::{
    index::{Found as Indexed, Index},
    line::{self, HistoryLine, VisibilityLine},
    object::{Files, Frames, damaged, day_dir},
};

/// A page of a list ends once it has read this many objects, frames or lines, or for this long.
const READS_MAX: usize = 64;
const LINES_MAX: usize = 50_000;
const PAGE_TIME_MAX: Duration = Duration::from_secs(2);
const PAGE_BYTES_MAX: usize = 2 << 20;

/// The events of a run from the line that has `event_id`, or else from its last line.
pub(super) fn history(
    files: &Files,
    workflow_id: &str,
    run_id: &str,
    event_id: i64,
) -> io::Result<Option<ArchivedPage>> {
    let key = line::history_key(workflow_id, run_id);
    let Indexed { entries, mut damage } = Index::find(files, key..=key, usize::MAX)?;

    // The latest batch wins, because a run that was restored from a backup may have closed again.
    let begun = entries.iter().filter(|entry| i64::from(entry.first_event_id) <= event_id);
    let mut page: Option<ArchivedPage> = None;
    if let Some(entry) = begun.max_by_key(|it| (it.frame.object.batch, it.first_event_id)) {
        let wanted = (workflow_id, run_id, i64::from(entry.first_event_id));
        entry.frame.read(files, |frame| {
            for line in frame.lines::<HistoryLine<'_>>() {
                match line {
                    Ok(line)
                        if (&*line.workflow_id, &*line.run_id, line.first_event_id) == wanted =>
                    {
                        let history_length = line.history_length;
                        let page =
                            page.get_or_insert(ArchivedPage { events: vec![], history_length });
                        page.events.extend(line.events.0);
                    }
                    Ok(_) => {}
                    Err(error) => damage = Some(damaged(&entry.frame.object.path(files), error)),
                }
            }
        })?;
    }

    // Damage may hide the run, but no other.
    match damage {
        Some(damage) if page.is_none() => Err(damage),
        _ => Ok(page),
    }
}

/// A place in the list, in which the latest close comes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Position {
    closed: Reverse<Time>,
    run_id: String,
    workflow_id: String,
}

impl Position {
    /// The place before the runs that closed at this time.
    pub(super) fn before(closed: Time) -> Position {
        Position { closed: Reverse(closed), run_id: String::new(), workflow_id: String::new() }
    }

    fn of(row: &Row) -> Position {
        Position {
            closed: Reverse(line::close_time(row)),
            run_id: row.run_id.clone(),
            workflow_id: row.workflow_id.clone(),
        }
    }
}

/// Lists up to `size` matches after a position. Also returns the position after which the next page
/// begins, unless this is the last.
pub(super) fn list(
    files: &Files,
    query: &ArchiveQuery,
    after: Position,
    size: usize,
) -> io::Result<(Vec<Row>, Option<Position>)> {
    let earliest = *query.close_times().start();
    let latest = after.closed.0.min(*query.close_times().end());
    let (began, found) = (Instant::now(), Found::default());
    let mut page = Page { files, query, after, size, earliest, latest, began, found };

    let unread = match query.workflow_id() {
        _ if earliest > latest => None,
        Some(workflow_id) => page.look_up(workflow_id)?,
        None => page.scan()?,
    };
    Ok(page.finish(unread))
}

struct Page<'a> {
    files: &'a Files,
    query: &'a ArchiveQuery,
    after: Position,
    size: usize,
    /// The close times that its runs can have.
    earliest: Time,
    latest: Time,
    began: Instant,
    found: Found,
}

#[derive(Default)]
struct Found {
    /// A run that was archived twice has one position, so it is here once.
    rows: BTreeMap<Position, Row>,
    bytes: usize,
    /// The first match that has not fitted.
    overflow: Option<Position>,
    reads: usize,
    lines: usize,
}

impl Page<'_> {
    /// Reads objects, the latest first. Returns the time up to which closes may be unread.
    fn scan(&mut self) -> io::Result<Option<Time>> {
        let Files { store, dir } = self.files;
        let wanted_days = day_dir(self.earliest)..=day_dir(self.latest);
        let days: BTreeSet<String> = store.list(dir)?.into_iter().map(|(name, _)| name).collect();

        for day in days.range(wanted_days).rev() {
            let mut objects = self.files.objects_of(day)?;
            objects.retain(|it| {
                it.object.first_close() <= self.latest && it.object.last_close() >= self.earliest
            });
            objects.sort_by_key(|it| Reverse(it.object.last_close()));

            for object in objects {
                if self.may_end_before(object.object.last_close()) {
                    return Ok(Some(object.object.last_close()));
                }
                self.read(&object)?;
            }
        }
        Ok(None)
    }

    /// Like [`Self::scan`], for the frames that have runs of one workflow.
    fn look_up(&mut self, workflow_id: &str) -> io::Result<Option<Time>> {
        let key = |closed| line::visibility_key(workflow_id, closed);
        // The page may have ended among the runs with the first close time.
        let limit = self.size + 1;
        let indexed = Index::find(self.files, key(self.latest)..=key(self.earliest), limit)?;
        // The objects have all that a damaged index lacks.
        let Ok(entries) = indexed.complete() else { return self.scan() };

        let mut read = BTreeSet::new();
        for entry in &entries {
            if self.may_end_before(line::close_time_of(entry.key)) {
                return Ok(Some(line::close_time_of(entry.key)));
            }
            if read.insert(entry.frame) {
                self.read(&entry.frame)?;
            }
        }

        let last = entries.last().filter(|_| entries.len() >= limit);
        Ok(last.and_then(|last| line::close_time_of(last.key).0.checked_sub(1).map(Time)))
    }

    /// Whether the page can do without the runs that closed up to this time. It must advance, even
    /// if that exceeds its budget.
    fn may_end_before(&self, unread: Time) -> bool {
        let Found { overflow, reads, lines, .. } = &self.found;
        let is_full = overflow.as_ref().is_some_and(|first| first.closed.0 > unread);
        let is_spent =
            *reads >= READS_MAX || *lines >= LINES_MAX || self.began.elapsed() >= PAGE_TIME_MAX;
        unread < self.latest && (is_full || is_spent)
    }

    fn read(&mut self, frames: &Frames) -> io::Result<()> {
        let files = self.files;
        self.found.reads += 1;
        frames.read(files, |frame| {
            for line in frame.lines::<VisibilityLine>() {
                match line {
                    Ok(line) => self.consider(line.into_row()),
                    // Only logged, so that it hides no other line.
                    Err(error) => drop(damaged(&frames.object.path(files), error)),
                }
            }
        })
    }

    fn consider(&mut self, row: Row) {
        let found = &mut self.found;
        found.lines += 1;

        let position = Position::of(&row);
        let is_wanted = position > self.after
            && found.overflow.as_ref().is_none_or(|first| position < *first)
            && !found.rows.contains_key(&position)
            && self.query.matches(&row);
        if !is_wanted {
            return;
        }

        found.bytes += codec::size(&row);
        found.rows.insert(position, row);
        while found.rows.len() > self.size || (found.rows.len() > 1 && found.bytes > PAGE_BYTES_MAX)
        {
            let (position, row) = found.rows.pop_last().expect("there are several rows");
            found.bytes -= codec::size(&row);
            found.overflow = Some(position);
        }
    }

    fn finish(self, unread: Option<Time>) -> (Vec<Row>, Option<Position>) {
        let Found { mut rows, overflow, .. } = self.found;
        let unread = unread.map(Position::before);
        if let Some(unread) = &unread {
            rows.retain(|position, _| position < unread);
        }

        let is_full = overflow.is_some_and(|first| unread.as_ref().is_none_or(|it| first < *it));
        let next = if is_full { rows.keys().next_back().cloned() } else { unread };
        (rows.into_values().collect(), next)
    }
}
