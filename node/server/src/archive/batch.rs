//! Writes a batch of closed runs into the datasets of their namespace. It blocks.

use std::io;

use everlog_engine::visibility::Row;
use everlog_state::workflow::history_rows;
use everlog_types::time::Time;

use super::{
    index::{Entry, Index, Key},
    line::{self, Base64, HistoryLine, Rfc3339, VisibilityLine},
    object::Writer,
    store::Files,
};

/// The histories of a batch, as the cluster has them.
pub(super) trait Histories {
    /// The next page of a run, which begins with the event `from`: an encoded `History` message.
    /// The runs are read in order. `None` if the run cannot be read.
    fn page(&mut self, row: &Row, from: i64) -> Option<Vec<u8>>;
}

/// One dataset of a batch.
struct Output<'a> {
    index: Index<'a>,
    /// Each line has the position of its run in the batch, its key, and its first event id.
    objects: Writer<'a, (usize, Key, u32)>,
}

impl<'a> Output<'a> {
    fn open(files: &'a Files, batch: Time) -> io::Result<Output<'a>> {
        Ok(Output { index: Index::open(files)?, objects: Writer::new(files, batch) })
    }

    /// Indexes the lines of the runs that are complete, by their position.
    fn finish(self, is_complete: &[bool]) -> io::Result<()> {
        let lines = self.objects.finish()?.into_iter().filter(|((run, ..), _)| is_complete[*run]);
        let entry = |((_, key, first_event_id), frame)| Entry { key, first_event_id, frame };
        self.index.add(lines.map(entry).collect())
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
    // Both are opened first. While one store is down, each retry would add duplicates to the other.
    let history = history.map(|files| Output::open(files, batch)).transpose()?;
    let visibility = visibility.map(|files| Output::open(files, batch)).transpose()?;

    let mut is_complete = vec![true; rows.len()];
    if let Some(mut output) = history {
        for (position, row) in rows.iter().enumerate() {
            is_complete[position] = append_history(&mut output, position, row, histories, batch)?;
        }
        output.finish(&is_complete)?;
    }

    if let Some(mut output) = visibility {
        for (position, row) in rows.iter().enumerate().filter(|(at, _)| is_complete[*at]) {
            let closed = line::close_time(row);
            let tag = (position, line::visibility_key(&row.workflow_id, closed), 0);
            output.objects.append(closed, tag, &VisibilityLine::new(row, batch))?;
        }
        output.finish(&is_complete)?;
    }
    Ok(is_complete)
}

/// Returns whether the whole history was read.
fn append_history(
    output: &mut Output<'_>,
    position: usize,
    row: &Row,
    histories: &mut impl Histories,
    batch: Time,
) -> io::Result<bool> {
    let history_length = row.closed.unwrap_or_default().history_length;
    let key = line::history_key(&row.workflow_id, &row.run_id);

    let mut first_event_id = 1;
    loop {
        let Some(events) = histories.page(row, first_event_id) else { return Ok(false) };
        let last_event_id = history_rows::last_event_id(&events).filter(|id| *id >= first_event_id);
        let Some(last_event_id) = last_event_id else { return Ok(false) };

        let line = HistoryLine {
            workflow_id: row.workflow_id.as_str().into(),
            run_id: row.run_id.as_str().into(),
            archive_time: Rfc3339(batch),
            history_length,
            first_event_id,
            events: Base64(events),
        };
        let id = u32::try_from(first_event_id).map_err(io::Error::other)?;
        output.objects.append(line::close_time(row), (position, key, id), &line)?;

        if last_event_id >= history_length {
            return Ok(true);
        }
        first_event_id = last_event_id + 1;
    }
}
