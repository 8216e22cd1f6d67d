//! The group commit queue between the appenders and the log writer.
//!
//! An appender copies its records into one shared buffer and registers one callback for all of
//! them. The writer swaps the buffer for an empty one and writes it as is, so a record is copied
//! once and needs no allocation of its own.

use std::{
    io,
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::{
    record::{self, Head},
    segment::Location,
};
use crate::{Error, LogFailure, threads::Condvar};

/// A completion callback. Called once and in queue order, with the location of the first record or
/// an error.
pub(crate) type Callback = Box<dyn FnOnce(Result<Location, io::Error>) + Send>;

/// The callback of one submitted batch.
pub(crate) struct Waiter {
    /// The offset of the batch's first record in the buffer.
    pub(crate) at: usize,
    pub(crate) done: Callback,
}

#[derive(Default)]
pub(crate) struct Pending {
    pub(crate) records: Vec<u8>,
    pub(crate) count: u64,
    pub(crate) waiters: Vec<Waiter>,
}

impl Pending {
    pub(crate) fn clear(&mut self) {
        self.records.clear();
        self.count = 0;
        self.waiters.clear();
    }

    /// Fails all callbacks and clears the buffer.
    pub(crate) fn fail(&mut self, why: &LogFailure) {
        for waiter in self.waiters.drain(..) {
            (waiter.done)(Err(Error::Log(why.clone()).into()));
        }
        self.clear();
    }
}

#[derive(Default)]
pub(crate) struct Queue {
    state: Mutex<Inbox>,
    filled: Condvar,
    /// Notified when the writer has drained the queue.
    taken: Notify,
    bytes_max: usize,
    is_full: AtomicBool,
    /// Held by the appender that has waited longest for capacity.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Inbox {
    pending: Pending,
    writer_sleeps: bool,
    /// The sleeping writer is woken once this many bytes are queued.
    writer_wants_bytes: usize,
    closing: bool,
    /// Set permanently when a write or sync fails, or when the log is closed.
    rejects: Option<LogFailure>,
}

impl Queue {
    pub(crate) fn new(bytes_max: usize) -> Queue {
        Queue { bytes_max, ..Queue::default() }
    }

    /// Waits while the queue is full. Callers that queue only a few bytes may skip this.
    ///
    /// Appenders wait in line. Otherwise a busy group could refill the queue each time before
    /// another one runs, for as long as the disk is the bottleneck.
    pub(crate) async fn wait_for_capacity(&self) {
        if !self.is_full.load(Ordering::Acquire) {
            return;
        }

        let _turn = self.turn.lock().await;
        // Register before checking again, so that no wake-up is missed.
        let taken = self.taken.notified();
        // One drain ends the wait, even if an appender that did not wait has refilled the queue.
        if self.is_full.load(Ordering::Acquire) {
            taken.await;
        }
    }

    /// Locks the queue for a batch of contiguous records.
    pub(crate) fn open(&self) -> Batch<'_> {
        let state = self.state.lock();
        let at = state.pending.records.len();
        let count = state.pending.count;
        Batch { queue: self, state, at, count, is_submitted: false }
    }

    /// Blocks until there is work, and swaps it with the empty buffer `into`. Returns false once
    /// the log is closing and the queue is empty.
    ///
    /// Waits up to `timeout` for `wanted_bytes` to accumulate: after a large batch, the appenders
    /// that were just acknowledged are likely to append again.
    pub(crate) fn take(&self, into: &mut Pending, wanted_bytes: usize, timeout: Duration) -> bool {
        assert!(
            into.records.is_empty() && into.waiters.is_empty(),
            "the previous batch is complete"
        );

        let mut state = self.state.lock();
        state.writer_wants_bytes = 0;
        while state.pending.records.is_empty() && state.pending.waiters.is_empty() {
            if state.closing {
                return false;
            }
            state.writer_sleeps = true;
            state = self.filled.wait(state, None);
        }

        let until = Instant::now() + timeout;
        while state.pending.records.len() < wanted_bytes && !state.closing {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            state.writer_sleeps = true;
            state.writer_wants_bytes = wanted_bytes;
            state = self.filled.wait(state, Some(left));
        }

        state.writer_sleeps = false;
        std::mem::swap(&mut state.pending, into);
        self.is_full.store(false, Ordering::Release);
        drop(state);
        self.taken.notify_waiters();
        true
    }

    /// Fails all queued records, and rejects all future ones.
    pub(crate) fn reject(&self, why: &LogFailure) {
        let mut pending = {
            let mut state = self.state.lock();
            state.rejects.get_or_insert_with(|| why.clone());
            self.is_full.store(false, Ordering::Release);
            std::mem::take(&mut state.pending)
        };
        self.taken.notify_waiters();
        pending.fail(why);
    }

    /// Lets the writer exit once the queue is empty.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.filled.notify_all();
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.state.lock().closing
    }

    /// Whether all queued records have been written or rejected.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        let is_idle = state.writer_sleeps && state.pending.records.is_empty();
        is_idle || state.closing || state.rejects.is_some()
    }

    pub(crate) fn rejects(&self) -> Option<LogFailure> {
        self.state.lock().rejects.clone()
    }
}

/// A batch that is being added to the queue. It holds the queue's lock, and is rolled back on drop
/// unless submitted.
pub(crate) struct Batch<'a> {
    queue: &'a Queue,
    state: MutexGuard<'a, Inbox>,
    at: usize,
    count: u64,
    is_submitted: bool,
}

impl Batch<'_> {
    /// Adds a record whose body `fill` writes, and returns its size.
    pub(crate) fn put(&mut self, head: &Head, fill: impl FnOnce(&mut Vec<u8>)) -> usize {
        let pending = &mut self.state.pending;
        let start = record::begin(&mut pending.records, head);
        fill(&mut pending.records);
        pending.count += 1;
        record::end(&mut pending.records, start)
    }

    /// Hands the records to the writer.
    pub(crate) fn submit(mut self, done: Option<Callback>) {
        let rejection = match &self.state.rejects {
            Some(why) => Some(why.clone()),
            None => self.state.closing.then_some(LogFailure::Closed),
        };
        if let Some(why) = rejection {
            drop(self);
            if let Some(done) = done {
                done(Err(Error::Log(why).into()));
            }
            return;
        }

        self.is_submitted = true;
        let at = self.at;
        self.state.pending.waiters.extend(done.map(|done| Waiter { at, done }));
        let bytes = self.state.pending.records.len();
        if bytes >= self.queue.bytes_max {
            self.queue.is_full.store(true, Ordering::Release);
        }

        let wakes = self.state.writer_sleeps && bytes >= self.state.writer_wants_bytes;
        if wakes {
            self.state.writer_sleeps = false;
        }
        let queue = self.queue;
        drop(self);
        if wakes {
            queue.filled.notify_all();
        }
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        if !self.is_submitted {
            self.state.pending.records.truncate(self.at);
            self.state.pending.count = self.count;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::wal::record::Kind;

    fn fill(queue: &Queue) {
        let mut batch = queue.open();
        batch.put(&Head { group: 1, kind: Kind::Entry, term: 1, index: 1 }, |_| {});
        batch.submit(None);
    }

    #[test]
    fn a_busy_appender_cannot_starve_those_that_wait() {
        let queue = Queue::new(1);
        fill(&queue);
        let mut line = [queue.wait_for_capacity().boxed(), queue.wait_for_capacity().boxed()];

        for next in 0..line.len() {
            for waiter in &mut line[next..] {
                assert!(waiter.now_or_never().is_none(), "the queue is full");
            }

            queue.take(&mut Pending::default(), 0, Duration::ZERO);
            fill(&queue);
            assert!((&mut line[next]).now_or_never().is_some(), "appender {next} has its turn");
        }
    }
}
