//! Hashes of the rows that a group's entries write, which members compare to detect divergence.
//!
//! Members that apply the same entries must write the same rows. The writes of every eighth entry
//! are hashed, and the hashes within a *span* of 64 consecutive entries are combined. The result
//! does not depend on when a member applies the span. A member that applied only part of a span,
//! after a restart or a snapshot, has no hash for it. Sampling suffices because the state of a run
//! is one row that every change rewrites: a divergence persists until a sampled entry exposes it.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;

/// The sampling interval. Hashing has to encode rows that would otherwise be replaced before the
/// next checkpoint.
const HASHED_EVERY: u64 = 8;
const SPAN_ENTRIES: u64 = 64;
/// Covers about 130,000 entries.
const SPANS_KEPT: usize = 2048;

/// The hash of the writes of one span: the 64 entries from index `64 * span`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanHash {
    pub span: u64,
    pub hash: u64,
}

/// Some of the complete spans of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpanHashes {
    /// The hashes of two replicas are comparable only if [this](crate::Store::migrated_at) is the
    /// same.
    pub migrated_at: u64,
    /// Oldest first.
    pub spans: Vec<SpanHash>,
}

/// The most recent span hashes of a group. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RunningHash {
    state: Arc<Mutex<Spans>>,
}

#[derive(Debug, Default)]
struct Spans {
    migrated_at: u64,
    /// The incomplete span, if it was observed from its first entry.
    current: Option<SpanHash>,
    /// Oldest first.
    complete: VecDeque<SpanHash>,
}

impl RunningHash {
    /// Adds an entry that is being applied. Calls `written` for the hash of its writes only if the
    /// entry is sampled.
    pub(crate) fn take(&self, index: u64, written: impl FnOnce() -> u64) {
        let hash = if index.is_multiple_of(HASHED_EVERY) { written() } else { 0 };

        let mut state = self.state.lock();
        let span = index / SPAN_ENTRIES;
        if index.is_multiple_of(SPAN_ENTRIES) {
            state.current = Some(SpanHash { span, hash: 0 });
        }

        let Some(mut current) = state.current.filter(|current| current.span == span) else {
            return;
        };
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

    /// Continues on other rows. Discards the incomplete span, because the next entry will not follow
    /// the previous one, and all spans that are not comparable with the following ones.
    pub(crate) fn restart(&self, migrated_at: u64) {
        let mut state = self.state.lock();
        state.current = None;
        if state.migrated_at != migrated_at {
            *state = Spans { migrated_at, ..Spans::default() };
        }
    }

    /// The hashes from a span on.
    pub fn since(&self, span: u64) -> SpanHashes {
        let state = self.state.lock();
        let spans = state.complete.iter().filter(|complete| complete.span >= span);
        SpanHashes { migrated_at: state.migrated_at, spans: spans.copied().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn followed(entries: impl Iterator<Item = u64>, written: impl Fn(u64) -> u64) -> Vec<SpanHash> {
        let running = RunningHash::default();
        entries.for_each(|index| running.take(index, || written(index)));
        running.since(0).spans
    }

    #[test]
    fn only_a_fully_applied_span_has_a_hash() {
        let all = followed(0..200, |index| index);
        assert_eq!(all.iter().map(|complete| complete.span).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(followed(1..200, |index| index), all[1..]);
        let differs = followed(0..200, |index| index + u64::from(index == 72));
        assert_eq!((differs[0], differs[2]), (all[0], all[2]));
        assert_ne!(differs[1], all[1]);
    }

    #[test]
    fn a_snapshot_interrupts_a_span_and_old_ones_are_dropped() {
        let running = RunningHash::default();
        (0..10).for_each(|index| running.take(index, || index));
        running.restart(0);
        (10..64).for_each(|index| running.take(index, || index));
        assert_eq!(running.since(0).spans, []);
        let spans = SPANS_KEPT as u64 + 5;
        (64..spans * SPAN_ENTRIES).for_each(|index| running.take(index, || index));
        assert_eq!(running.since(0).spans.len(), SPANS_KEPT);
        assert_eq!(running.since(spans - 1).spans.len(), 1);

        running.restart(0);
        assert_eq!(running.since(0).spans.len(), SPANS_KEPT);
        running.restart(7);
        assert_eq!(running.since(0), SpanHashes { migrated_at: 7, spans: Vec::new() });
    }
}
