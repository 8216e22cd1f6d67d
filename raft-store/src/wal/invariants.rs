//! The check of the log's invariants, for tests.

use std::sync::atomic::Ordering;

use super::{Location, Wal};

impl Wal {
    /// Panics unless the segments are consecutive, and contain all that is reported as durable.
    pub(crate) fn check_invariants(&self) {
        // Read first: the writer publishes it last.
        let (active, durable_end) = *self.shared.durable_end.lock();
        let segments = self.shared.segments.lock();

        let oldest = segments.keys().next().copied().unwrap_or(1);
        for (expected, segment) in (oldest..).zip(segments.values()) {
            let end = segment.end.load(Ordering::Relaxed);
            assert_eq!(segment.number, expected, "segments have consecutive numbers");
            assert!(end <= segment.capacity(), "the records of a segment fit in its file");
            assert!(
                segment.number != active || durable_end <= end,
                "only written records are durable"
            );
        }
        assert!(
            active < oldest + segments.len() as u64,
            "a segment joins the log before its records count"
        );
    }

    /// Panics unless the log still has the record of a live entry.
    pub(crate) fn check_location(&self, location: &Location) {
        let segments = self.shared.segments.lock();
        let segment = segments.get(&location.segment).expect("the segment of a live entry is kept");
        let end = location.offset + u64::from(location.bytes);
        assert!(
            end <= segment.end.load(Ordering::Relaxed),
            "an entry lies within the records of its segment"
        );
    }
}
