//! The memory budget of a port's unauthenticated calls and their unread responses.
//!
//! A new call is never rejected, since it may be a health check, or about to be authenticated.
//! Instead the connection that holds the most loses a call (longest queue drop).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The bytes that all connections hold beyond their reserved ones.
const SHARED_BYTES_MAX: usize = 32 << 20;
/// A connection that holds no more than this loses nothing.
const RESERVED_BYTES: usize = 48 << 10;

/// The stage of a call, in order of eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    Request,
    Response,
}

/// A connection's number, a stage, and a sequence number.
type Key = (u64, Stage, u64);

#[derive(Clone, Default)]
pub(super) struct MemoryBudget(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    next: u64,
    shared_bytes: usize,
    permits: BTreeMap<Key, (usize, Arc<Notify>)>,
    /// The bytes of each connection that holds any, and the same pairs ordered by bytes.
    held: BTreeMap<u64, usize>,
    ranking: BTreeSet<(usize, u64)>,
}

/// Bytes that are held until this is dropped or evicted.
pub(crate) struct EvictablePermit(MemoryBudget, Key);

impl MemoryBudget {
    /// Acquires `bytes`, and evicts other permits as needed. `evict` is notified if this one is
    /// evicted in turn.
    pub(super) fn acquire(
        &self,
        connection: u64,
        stage: Stage,
        bytes: usize,
        evict: Arc<Notify>,
    ) -> EvictablePermit {
        // One huge response, such as the metrics of a large node, must not be evicted by the next
        // health check.
        let bytes = bytes.min(SHARED_BYTES_MAX / 2);
        let mut state = self.0.lock();
        while state.shared_bytes + bytes > SHARED_BYTES_MAX
            && let Some(evicted) = state.remove_from_largest()
        {
            evicted.notify_one();
        }

        state.next += 1;
        let key = (connection, stage, state.next);
        state.permits.insert(key, (bytes, evict));
        state.update(connection, |held| held + bytes);
        EvictablePermit(self.clone(), key)
    }
}

impl State {
    fn remove_from_largest(&mut self) -> Option<Arc<Notify>> {
        let &(_, connection) = self.ranking.last()?;
        let (&first, _) = self.permits.range((connection, Stage::Request, 0)..).next()?;
        self.remove(first)
    }

    fn remove(&mut self, key: Key) -> Option<Arc<Notify>> {
        let (bytes, evict) = self.permits.remove(&key)?;
        self.update(key.0, |held| held - bytes);
        Some(evict)
    }

    fn update(&mut self, connection: u64, change: impl FnOnce(usize) -> usize) {
        let before = self.held.remove(&connection).unwrap_or(0);
        self.ranking.remove(&(before, connection));
        let after = change(before);

        self.shared_bytes -= before.saturating_sub(RESERVED_BYTES);
        self.shared_bytes += after.saturating_sub(RESERVED_BYTES);
        if after > 0 {
            self.held.insert(connection, after);
            self.ranking.insert((after, connection));
        }
    }
}

impl Drop for EvictablePermit {
    fn drop(&mut self) {
        self.0.0.lock().remove(self.1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn the_connection_that_holds_the_most_loses_its_oldest_request() {
        let (budget, quarter) = (MemoryBudget::default(), SHARED_BYTES_MAX / 4);
        let acquire = |(connection, stage, bytes)| {
            let evict = Arc::new(Notify::new());
            (budget.acquire(connection, stage, bytes, evict.clone()), evict)
        };
        let small = (10..2_000).map(|connection| (connection, Stage::Request, RESERVED_BYTES));
        let large = [1, 2, 2, 3].map(|connection| (connection, Stage::Request, quarter));
        let all: Vec<_> =
            small.chain([(2, Stage::Response, quarter)]).chain(large).map(acquire).collect();
        let evicted = (0..all.len()).filter(|at| all[*at].1.notified().now_or_never().is_some());
        assert_eq!(evicted.collect::<Vec<_>>(), [all.len() - 3]);
        drop(all);
        let state = budget.0.lock();
        assert_eq!([state.shared_bytes, state.held.len(), state.ranking.len()], [0; 3]);
    }
}
