//! Writes a batch of closed runs into the datasets of their namespace. It blocks.
//!
//! An earlier attempt may have written some of its lines. They are only indexed.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind},
};

use everlog_engine::visibility::Row;
use everlog_state::workflow::history_rows;
use everlog_types::time::Time;

use super::{
    index::{Entry, Index, Key},
    line::{self, HistoryLine, Subject, VisibilityLine},
    object::{Files, Frames, Writer},
};

/// The histories of a batch, as the cluster has them.
pub(super) trait Histories {
    /// The page that begins with the event `from`, of the run at a position of the batch: an encoded
    /// `History` message. The runs are read in order. `None` if the run cannot be read.
    fn page(&mut self, position: usize, row: &Row, from: i64) -> Option<Vec<u8>>;
}

/// The position of a line's run in the batch, its key, and its first event id.
type Tag = (usize, Key, u32);

/// One dataset of a batch.
struct Output<'a> {
    files: &'a Files,
    objects: Writer<'a, Tag>,
    /// The lines that an earlier attempt has written.
    reused: Vec<(Tag, Frames)>,
}

impl<'a> Output<'a> {
    fn new(files: &'a Files, batch: Time) -> Output<'a> {
        Output { files, objects: Writer::new(files, batch), reused: Vec::new() }
    }

    /// Indexes the lines of the runs that are complete, by their position.
    fn finish(self, is_complete: &[bool]) -> io::Result<()> {
        let lines = self.objects.finish()?.into_iter().chain(self.reused);
        let lines = lines.filter(|((run, ..), _)| is_complete[*run]);
        let entry = |((_, key, first_event_id), frame)| Entry { key, first_event_id, frame };
        Index::open(self.files)?.add(lines.map(entry).collect())
    }
}

/// Archives runs, which are sorted by close time, in the datasets that are enabled. Returns for
/// each whether it is durably archived.
pub(super) fn write(
    rows: &[Row],
    histories: &mut impl Histories,
    [history, visibility]: [Option<&Files>; 2],
    batch: Time,
) -> io::Result<Vec<bool>> {
    let is_complete = match history {
        Some(files) => write_histories(files, rows, histories, batch)?,
        None => vec![true; rows.len()],
    };

    if let Some(files) = visibility {
        let mut written = BTreeMap::new();
        read_earlier_lines(files, rows, |position, frame, _| {
            written.insert(position, frame);
        })?;

        let mut output = Output::new(files, batch);
        for (position, row) in rows.iter().enumerate().filter(|(at, _)| is_complete[*at]) {
            let closed = line::close_time(row);
            let tag = (position, line::visibility_key(&row.workflow_id, closed), 0);
            match written.get(&position) {
                Some(frame) => output.reused.push((tag, *frame)),
                None => output.objects.append(closed, tag, [VisibilityLine::new(row, batch)])?,
            }
        }
        output.finish(&is_complete)?;
    }
    Ok(is_complete)
}

/// Returns for each run whether its whole history was read.
fn write_histories(
    files: &Files,
    rows: &[Row],
    histories: &mut impl Histories,
    batch: Time,
) -> io::Result<Vec<bool>> {
    let written = earlier_pages(files, rows)?;
    // A reader prefers the latest batch, so the batches must not decrease along a history.
    let batch = written.values().map(|(frame, _)| frame.object.batch).fold(batch, Time::max);

    let mut output = Output::new(files, batch);
    let mut is_complete = vec![false; rows.len()];
    for (position, row) in rows.iter().enumerate() {
        let key = line::history_key(&row.workflow_id, &row.run_id);
        let (mut next, mut previous_batch) = (1, Time(i64::MIN));
        while !is_complete[position] {
            let tag = (position, key, u32::try_from(next).map_err(io::Error::other)?);
            let earlier = written.get(&(position, next));
            let last = match earlier.filter(|(frame, _)| frame.object.batch >= previous_batch) {
                Some(&(frame, last)) => {
                    output.reused.push((tag, frame));
                    previous_batch = frame.object.batch;
                    last
                }
                None => {
                    let Some(events) = histories.page(position, row, next) else { break };
                    let last = history_rows::last_event_id(&events).filter(|id| *id >= next);
                    let Some(last) = last else { break };

                    let lines = HistoryLine::of_page(row, batch, next, &events);
                    output.objects.append(line::close_time(row), tag, lines)?;
                    previous_batch = batch;
                    last
                }
            };
            is_complete[position] = last >= row.closed.unwrap_or_default().history_length;
            next = last + 1;
        }
    }
    output.finish(&is_complete)?;
    Ok(is_complete)
}

/// The pages that the objects have already, by the position of their run and their first event id.
/// Each has its frame and its last event id.
fn earlier_pages(files: &Files, rows: &[Row]) -> io::Result<BTreeMap<(usize, i64), (Frames, i64)>> {
    let mut pages = BTreeMap::new();
    let mut events = Vec::new();
    read_earlier_lines(files, rows, |position, frame, line| {
        let Ok(line) = serde_json::from_slice::<HistoryLine<'_>>(line) else { return };
        if line.part.is_none_or(|part| part == 0) {
            events.clear();
        }
        events.extend(line.events.0);

        // Each further part of a page replaces what the earlier ones gave.
        let last = history_rows::last_event_id(&events).filter(|id| *id >= line.first_event_id);
        pages.extend(last.map(|last| ((position, line.first_event_id), (frame, last))));
    })?;
    Ok(pages)
}

/// Calls `each` with the position, the frame and the text of every line about one of these runs.
/// Usually no object is read, because the runs have closed after the last batch.
fn read_earlier_lines(
    files: &Files,
    rows: &[Row],
    mut each: impl FnMut(usize, Frames, &[u8]),
) -> io::Result<()> {
    let times = BTreeSet::from_iter(rows.iter().map(line::close_time));
    let mut objects = files.objects_at(&times)?;
    // An object has no run that closed after its batch began.
    objects.retain(|it| {
        times.range(it.object.first_close()..).next().is_some_and(|time| *time <= it.object.batch)
    });

    let ids = rows.iter().map(|row| (row.workflow_id.as_str(), row.run_id.as_str()));
    let positions: BTreeMap<_, usize> = ids.zip(0..).collect();
    for object in objects {
        let read = object.read(files, |frame| {
            for (text, subject) in frame.raw_lines().zip(frame.lines::<Subject>()) {
                if let Ok(subject) = subject
                    && let Some(&at) = positions.get(&(&*subject.workflow_id, &*subject.run_id))
                    && subject.has_close_of(&rows[at])
                {
                    each(at, frame.place, text);
                }
            }
        });
        match read {
            // The lines that the damage hides are written again.
            Err(error) if error.kind() == ErrorKind::InvalidData => {}
            read => read?,
        }
    }
    Ok(())
}
