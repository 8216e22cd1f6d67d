//! What a group's entries have written, as a few numbers that members can compare.
//!
//! Members that apply the same entries write the same rows. So the writes of every eighth entry are hashed, and those
//! of 64 entries that follow each other make one hash, which is the same on all members, whenever each of them
//! gets there. Who has applied only a part of them, behind a start or a snapshot, has no hash for them.
//! A run's state is one row that each change writes anew, so a difference that is there once is found with one of
//! the changes that follow.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

/// Encoding rows that would be replaced before the next checkpoint costs something.
const HASHED_EVERY: u64 = 8;
const SPAN_ENTRIES: u64 = 64;
/// Those of some 130,000 entries.
const SPANS_KEPT: usize = 2048;

/// What the entries from `SPAN_ENTRIES * span` on have written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanHash {
    pub span: u64,
    pub hash: u64,
}

/// The latest hashes of a group. A cheap handle.
#[derive(Clone, Debug, Default)]
pub struct RunningHash {
    state: Arc<Mutex<Spans>>,
}

#[derive(Debug, Default)]
struct Spans {
    /// Only if it was followed from its first entry on.
    current: Option<SpanHash>,
    /// Oldest first.
    complete: VecDeque<SpanHash>,
}

impl RunningHash {
    fn lock(&self) -> MutexGuard<'_, Spans> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An entry is about to be applied. `written` is asked for the hash of what it writes if that counts.
    pub(crate) fn take(&self, index: u64, written: impl FnOnce() -> u64) {
        let hash = if index.is_multiple_of(HASHED_EVERY) { written() } else { 0 };
        let mut state = self.lock();
        let span = index / SPAN_ENTRIES;
        if index.is_multiple_of(SPAN_ENTRIES) {
            state.current = Some(SpanHash { span, hash: 0 });
        }
        let Some(mut current) = state.current.filter(|current| current.span == span) else { return };
        current.hash = current.hash.rotate_left(1) ^ hash;
        state.current = Some(current);
        if index % SPAN_ENTRIES == SPAN_ENTRIES - 1 {
            state.current = None;
            state.complete.push_back(current);
            if state.complete.len() > SPANS_KEPT {
                state.complete.pop_front();
            }
        }
    }

    /// The entries that follow are not those behind the last one.
    pub(crate) fn interrupt(&self) {
        self.lock().current = None;
    }

    /// The hashes from a span on, oldest first.
    pub fn since(&self, span: u64) -> Vec<SpanHash> {
        self.lock().complete.iter().filter(|complete| complete.span >= span).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn followed(entries: impl Iterator<Item = u64>, written: impl Fn(u64) -> u64) -> Vec<SpanHash> {
        let running = RunningHash::default();
        entries.for_each(|index| running.take(index, || written(index)));
        running.since(0)
    }

    #[test]
    fn whoever_applied_all_of_a_span_has_its_hash() {
        let all = followed(0..200, |index| index);
        assert_eq!(all.iter().map(|complete| complete.span).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(followed(1..200, |index| index), all[1..]);
        let differs = followed(0..200, |index| index + u64::from(index == 72));
        assert_eq!((differs[0], differs[2]), (all[0], all[2]));
        assert_ne!(differs[1], all[1]);
    }

    #[test]
    fn a_snapshot_interrupts_a_span_and_old_ones_are_forgotten() {
        let running = RunningHash::default();
        (0..10).for_each(|index| running.take(index, || index));
        running.interrupt();
        (10..64).for_each(|index| running.take(index, || index));
        assert_eq!(running.since(0), []);
        let spans = SPANS_KEPT as u64 + 5;
        (64..spans * SPAN_ENTRIES).for_each(|index| running.take(index, || index));
        assert_eq!(running.since(0).len(), SPANS_KEPT);
        assert_eq!(running.since(spans - 1).len(), 1);
    }
}
