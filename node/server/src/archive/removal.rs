//! Removes the lines of runs from the objects that have them. It blocks.
//!
//! An object is replaced atomically by one whose frames have the same offsets and sizes. So the
//! index stays valid, and neither a reader nor a crash can find another run missing or doubled.
//!
//! Deletions are logged in an [`Index`] of their own, so that they can be [repeated](repeat). The key
//! of an entry is the time of the deletion and a hash of the run. It names no frame, and has the
//! run's close time in the place of the batch.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, ErrorKind, Write as _},
    ops::RangeInclusive,
};

use everlog_engine::{cluster::Dataset, visibility::Row};
use everlog_types::time::Time;
use flate2::{Compression, write::GzEncoder};

use super::{
    index::{Entry, Index},
    line::{self, Subject},
    object::{Files, Frames, ObjectId},
};

/// The size of a gzip header without optional fields.
const HEADER_BYTES: usize = 10;
/// Deflate blocks without content: a stored one, and a stored one after one with fixed codes.
const FIVE_EMPTY_BYTES: [u8; 5] = [0, 0, 0, 0xff, 0xff];
const SIX_EMPTY_BYTES: [u8; 6] = [2, 0, 0, 0, 0xff, 0xff];
/// The deletions that are repeated at once. The others follow.
const REPEATED_ENTRIES_MAX: usize = 8_192;

/// The lines to remove from one dataset.
pub(super) struct Removal<'a> {
    files: &'a Files,
    dataset: Dataset,
    /// By workflow id and run id, with the close whose lines stay.
    runs: BTreeMap<(&'a str, &'a str), Option<&'a Row>>,
    /// The close times at which objects may have such lines, each with the hash of its run.
    closes: BTreeSet<(Time, u64)>,
}

/// The result of a lookup.
pub(super) struct Closes {
    /// The close times of the objects that have lines to remove.
    pub stored: Option<RangeInclusive<Time>>,
    /// The first close time of the latest object that the index names, even if its lines are gone.
    pub latest_indexed: Option<Time>,
}

impl<'a> Removal<'a> {
    pub(super) fn new(files: &'a Files, dataset: Dataset) -> Removal<'a> {
        Removal { files, dataset, runs: BTreeMap::new(), closes: BTreeSet::new() }
    }

    /// Adds a run, and finds it by its close time, even if its lines were never indexed.
    pub(super) fn add(&mut self, row: &'a Row) {
        self.runs.insert((&row.workflow_id, &row.run_id), None);
        self.closes.insert((line::close_time(row), hash(&row.workflow_id, &row.run_id)));
    }

    /// Adds a run that has closed at some time in a range, and finds it through the index. The lines
    /// of the close `kept` stay.
    pub(super) fn look_up(
        &mut self,
        (workflow_id, run_id): (&'a str, &'a str),
        closed: RangeInclusive<Time>,
        kept: Option<&'a Row>,
    ) -> io::Result<Closes> {
        self.runs.insert((workflow_id, run_id), kept);
        let keys = match self.dataset {
            Dataset::History => [line::history_key(workflow_id, run_id); 2],
            Dataset::Visibility => {
                [*closed.end(), *closed.start()].map(|it| line::visibility_key(workflow_id, it))
            }
        };
        let entries = Index::find(self.files, keys[0]..=keys[1], usize::MAX)?.complete()?;

        let (mut times, mut closes) = (BTreeSet::new(), Vec::new());
        for frames in BTreeSet::from_iter(entries.iter().map(|entry| entry.frame)) {
            let ends = [frames.object.first_close(), frames.object.last_close()];
            frames.read(self.files, |frame| {
                for subject in frame.lines::<Subject>().flatten().filter(|it| self.removes(it)) {
                    let run = hash(&subject.workflow_id, &subject.run_id);
                    closes.extend(ends.map(|end| (subject.close_time.map_or(end, |it| it.0), run)));
                    times.extend(ends);
                }
            })?;
        }
        self.closes.extend(closes);
        Ok(Closes {
            stored: times.first().zip(times.last()).map(|(first, last)| *first..=*last),
            latest_indexed: entries.iter().map(|it| it.frame.object.first_close()).max(),
        })
    }

    /// Rewrites the objects. Two removals must not run at once in one dataset.
    pub(super) fn finish(&self) -> io::Result<()> {
        let times = BTreeSet::from_iter(self.closes.iter().map(|(closed, _)| *closed));
        for whole in self.files.objects_at(&times)? {
            rewrite(self.files, whole, |subject| self.removes(subject))?;
        }
        Ok(())
    }

    /// Like [`Self::finish`], and logs that the runs were deleted at a time.
    pub(super) fn delete(self, now: Time) -> io::Result<()> {
        self.finish()?;
        let entry = |(closed, run): (Time, u64)| {
            let object = ObjectId { batch: closed, ..ObjectId::default() };
            let frame = Frames { object, ..Frames::default() };
            Entry { key: (now.0 as u64, run), first_event_id: 0, frame }
        };
        let log = log_of(self.files);
        Index::open(&log)?.add(self.closes.into_iter().map(entry).collect())
    }

    fn removes(&self, subject: &Subject) -> bool {
        let run = self.runs.get(&(&*subject.workflow_id, &*subject.run_id));
        run.is_some_and(|kept| !kept.is_some_and(|row| subject.has_close_of(row)))
    }
}

/// Removes the runs again that were deleted during some time. The lines of a batch that began after
/// a deletion stay, since a restore or an import has then brought the run back.
pub(super) fn repeat(files: &Files, during: RangeInclusive<Time>) -> io::Result<()> {
    let log = log_of(files);
    let (mut from, to) = ((during.start().0 as u64, 0), (during.end().0 as u64, u64::MAX));
    loop {
        // A damaged file is logged, and must not hold up the deletions in the others.
        let entries = Index::find(&log, from..=to, REPEATED_ENTRIES_MAX)?.entries;
        let times = BTreeSet::from_iter(entries.iter().map(|it| it.frame.object.batch));
        let mut deleted = BTreeMap::new();
        for Entry { key: (time, run), .. } in &entries {
            deleted.insert(*run, Time(*time as i64));
        }

        for whole in files.objects_at(&times)? {
            let removes = |subject: &Subject| {
                let time = deleted.get(&hash(&subject.workflow_id, &subject.run_id));
                time.is_some_and(|time| whole.object.batch <= *time)
            };
            unless_damaged(rewrite(files, whole, removes))?;
        }

        match entries.last() {
            Some(last) if entries.len() >= REPEATED_ENTRIES_MAX => from = last.key,
            _ => return Ok(()),
        }
    }
}

/// False if a damaged file, which has been logged, has ended the work.
pub(super) fn unless_damaged(outcome: io::Result<()>) -> io::Result<bool> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::InvalidData => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

fn log_of(files: &Files) -> Files {
    Files { store: files.store.clone(), dir: format!("{}-deleted", files.dir) }
}

fn hash(workflow_id: &str, run_id: &str) -> u64 {
    let (workflow, run) = line::history_key(workflow_id, run_id);
    // Rotated, so that equal ids do not cancel out.
    workflow.rotate_left(1) ^ run
}

fn rewrite(files: &Files, whole: Frames, removes: impl Fn(&Subject) -> bool) -> io::Result<()> {
    let mut changed = Vec::new();
    let mut has_lines = false;
    whole.read(files, |frame| {
        let kept = frame
            .raw_lines()
            .filter(|line| !serde_json::from_slice::<Subject>(line).is_ok_and(|it| removes(&it)));
        let text = Vec::from_iter(kept).concat();
        has_lines |= !text.is_empty();
        if text.len() < frame.text.len() {
            changed.push((frame.place, text));
        }
    })?;

    let (store, path) = (&files.store, whole.object.path(files));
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
