//! Removes the lines of runs from the objects that have them. It blocks.
//!
//! An object is replaced atomically by one whose frames have the same offsets and sizes. So the
//! index stays valid, and neither a reader nor a crash can find another run missing or doubled.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write as _},
    ops::RangeInclusive,
};

use everlog_engine::{cluster::Dataset, visibility::Row};
use everlog_types::time::Time;
use flate2::{Compression, write::GzEncoder};

use super::{
    index::Index,
    line::{self, Subject},
    object::{Files, Frames},
};

/// The size of a gzip header without optional fields.
const HEADER_BYTES: usize = 10;
/// Deflate blocks without content: a stored one, and a stored one after one with fixed codes.
const FIVE_EMPTY_BYTES: [u8; 5] = [0, 0, 0, 0xff, 0xff];
const SIX_EMPTY_BYTES: [u8; 6] = [2, 0, 0, 0, 0xff, 0xff];

/// The lines to remove from one dataset.
pub(super) struct Removal<'a> {
    files: &'a Files,
    dataset: Dataset,
    /// By workflow id and run id, with the close whose lines stay.
    runs: BTreeMap<(&'a str, &'a str), Option<&'a Row>>,
    /// Close times of the objects that may have such lines.
    times: BTreeSet<Time>,
}

impl<'a> Removal<'a> {
    pub(super) fn new(files: &'a Files, dataset: Dataset) -> Removal<'a> {
        Removal { files, dataset, runs: BTreeMap::new(), times: BTreeSet::new() }
    }

    /// Adds a run, and finds it by its close time, even if its lines were never indexed.
    pub(super) fn add(&mut self, row: &'a Row) {
        self.runs.insert((&row.workflow_id, &row.run_id), None);
        self.times.insert(line::close_time(row));
    }

    /// Adds a run that has closed at some time in a range, and finds it through the index. The lines
    /// of the close `kept` stay. Returns the close times of the objects that have the others.
    pub(super) fn look_up(
        &mut self,
        (workflow_id, run_id): (&'a str, &'a str),
        closed: RangeInclusive<Time>,
        kept: Option<&'a Row>,
    ) -> io::Result<Option<RangeInclusive<Time>>> {
        self.runs.insert((workflow_id, run_id), kept);
        let keys = match self.dataset {
            Dataset::History => [line::history_key(workflow_id, run_id); 2],
            Dataset::Visibility => {
                [*closed.end(), *closed.start()].map(|it| line::visibility_key(workflow_id, it))
            }
        };
        let entries = Index::find(self.files, keys[0]..=keys[1], usize::MAX)?.complete()?;

        let mut times = BTreeSet::new();
        for frames in BTreeSet::from_iter(entries.iter().map(|entry| entry.frame)) {
            frames.read(self.files, |frame| {
                if frame.raw_lines().any(|line| self.removes(line)) {
                    times.extend([frames.object.first_close(), frames.object.last_close()]);
                }
            })?;
        }
        self.times.extend(&times);
        Ok(times.first().zip(times.last()).map(|(first, last)| *first..=*last))
    }

    /// Rewrites the objects. Two removals must not run at once in one dataset.
    pub(super) fn finish(self) -> io::Result<()> {
        self.files.objects_at(&self.times)?.into_iter().try_for_each(|it| self.rewrite(it))
    }

    fn removes(&self, line: &[u8]) -> bool {
        serde_json::from_slice(line).is_ok_and(|subject: Subject| {
            let run = self.runs.get(&(&*subject.workflow_id, &*subject.run_id));
            run.is_some_and(|kept| !kept.is_some_and(|row| subject.has_close_of(row)))
        })
    }

    fn rewrite(&self, whole: Frames) -> io::Result<()> {
        let mut changed = Vec::new();
        let mut has_lines = false;
        whole.read(self.files, |frame| {
            let kept = frame.raw_lines().filter(|line| !self.removes(line));
            let text = Vec::from_iter(kept).concat();
            has_lines |= !text.is_empty();
            if text.len() < frame.text.len() {
                changed.push((frame.place, text));
            }
        })?;

        let (store, path) = (&self.files.store, whole.object.path(self.files));
        if changed.is_empty() {
            return Ok(());
        }
        if !has_lines {
            return store.delete(&path);
        }

        let mut object = store.read(&path, 0..whole.bytes.into())?.to_vec();
        for (Frames { offset, bytes, .. }, text) in changed {
            let frame = frame_of_size(&text, bytes as usize)?;
            object[offset as usize..][..frame.len()].copy_from_slice(&frame);
        }
        store.create(&path, whole.bytes.into(), &mut |file| file.write_all(&object))
    }
}

/// Compresses lines into a frame of exactly this size, padded with blocks that any gzip reader skips.
fn frame_of_size(text: &[u8], bytes: usize) -> io::Result<Vec<u8>> {
    // A removed line frees more than the 20 bytes from which on every size can be padded: it has a
    // run id and several times. Should the best level do worse than the writer's, another will not.
    for level in (1..=Compression::best().level()).rev() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(level));
        encoder.write_all(text)?;
        let frame = encoder.finish()?;

        let Some(padding) = bytes.checked_sub(frame.len()) else { continue };
        let sixes = padding % FIVE_EMPTY_BYTES.len();
        let Some(rest) = padding.checked_sub(sixes * SIX_EMPTY_BYTES.len()) else { continue };

        let (header, blocks) = frame.split_at(HEADER_BYTES);
        let fives = FIVE_EMPTY_BYTES.repeat(rest / FIVE_EMPTY_BYTES.len());
        return Ok([header, &SIX_EMPTY_BYTES.repeat(sixes), &fives, blocks].concat());
    }
    Err(io::Error::other("the other lines of a frame do not fit into its place"))
}
