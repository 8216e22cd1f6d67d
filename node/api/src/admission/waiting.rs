//! The limit on the concurrent long polls and streams of a namespace on one node, for each
//! operation.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;

/// At this many counters, the idle ones are evicted.
const COUNTERS_MAX: usize = 10_000;

#[derive(Default)]
pub struct WaitingCalls {
    waiting: Mutex<HashMap<(String, &'static str), Arc<AtomicUsize>>>,
}

impl WaitingCalls {
    /// Returns `None` if `max` calls of this operation are already waiting.
    ///
    /// `namespace` is an id, or a name for event streams. An operation must always use the same
    /// kind.
    pub fn try_acquire(
        &self,
        namespace: &str,
        operation: &'static str,
        max: usize,
    ) -> Option<WaitPermit> {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= COUNTERS_MAX {
            waiting.retain(|_, count| count.load(Ordering::Relaxed) > 0);
        }

        let count = waiting.entry((namespace.to_owned(), operation)).or_default();
        // Increments happen only under the lock; a concurrently dropped permit can only decrement.
        if count.load(Ordering::Relaxed) >= max {
            return None;
        }
        count.fetch_add(1, Ordering::Relaxed);
        Some(WaitPermit(count.clone()))
    }
}

/// The permit of one waiting call.
pub struct WaitPermit(Arc<AtomicUsize>);

impl Drop for WaitPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finished_long_poll_is_no_longer_counted() {
        let calls = WaitingCalls::default();
        let first = calls.try_acquire("n", "Poll", 2).unwrap();
        let _second = calls.try_acquire("n", "Poll", 2).unwrap();
        assert!(calls.try_acquire("n", "Poll", 2).is_none());
        assert!(calls.try_acquire("n", "Other", 2).is_some());
        drop(first);
        assert!(calls.try_acquire("n", "Poll", 2).is_some());
    }
}
