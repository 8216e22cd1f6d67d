//! Background preallocation of the next log segment.
//!
//! Zero-filling a segment takes far longer than a write may wait, so a separate thread starts on it
//! once the active segment is half full. The preallocated segment is also the reserve for a full
//! disk: when no further one can be created, the log continues in it, reports a transient fault,
//! and retries until space is freed.
//!
//! Under steady load nothing is zero-filled: the file of an obsolete segment is kept as the
//! *spare*, and becomes the next segment.

use std::{io, sync::Arc, thread, time::Duration};

use parking_lot::Mutex;

use super::{
    SMALL_SEGMENT_BYTES,
    segment::{self, Segment},
};
use crate::{
    LogFailure,
    disk::{self, Disk},
    threads::{self, Condvar, JoinHandle},
};

/// Retry interval on a full disk.
const RETRY_EVERY: Duration = Duration::from_secs(1);
/// A segment takes at most the free space divided by this, unless it is small. The rest is for
/// checkpoints, without which no segment becomes obsolete.
const FREE_SPACE_DIVISOR: u64 = 8;

pub(crate) struct Preallocator {
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    ready: Option<Segment>,
    /// An obsolete segment whose file has been renamed durably to its [`segment::unfinished_path`].
    spare: Option<Segment>,
    next: u64,
    is_requested: bool,
    /// The size limit of the next segment. After the log has shrunk, it doubles with each segment.
    bytes_max: u64,
    /// The error of the last attempt, while the disk is full.
    out_of_space: Option<LogFailure>,
    /// The error that has stopped preallocation permanently.
    failed: Option<LogFailure>,
    /// Whether to retry on a full disk instead of failing.
    waits_for_space: bool,
    is_closing: bool,
}

impl State {
    fn has_work(&self) -> bool {
        self.is_requested && self.failed.is_none()
    }
}

impl Preallocator {
    /// Starts with `ready`, an unused segment found by recovery. `next` is the number of the next
    /// segment to create.
    pub(crate) fn new(ready: Option<Segment>, next: u64) -> Preallocator {
        let state = State {
            ready,
            spare: None,
            next,
            is_requested: false,
            bytes_max: u64::MAX,
            out_of_space: None,
            failed: None,
            waits_for_space: true,
            is_closing: false,
        };
        Preallocator { state: Mutex::new(state), changed: Condvar::default() }
    }

    /// Requests a segment without waiting for it.
    pub(crate) fn request(&self) {
        let mut state = self.state.lock();
        if state.ready.is_none() && !state.is_requested {
            state.is_requested = true;
            self.changed.notify_all();
        }
    }

    /// Requests a small segment without waiting for it. Returns the number of the next segment if
    /// it is ready.
    pub(crate) fn request_small(&self) -> Option<u64> {
        let mut state = self.state.lock();
        state.bytes_max = SMALL_SEGMENT_BYTES;
        if state.ready.is_none() {
            state.is_requested = true;
            self.changed.notify_all();
        }
        state.ready.as_ref().map(|ready| ready.number)
    }

    /// Keeps `spare` unless there is one already. Returns whether it was kept.
    pub(crate) fn offer(&self, spare: Segment) -> bool {
        let mut state = self.state.lock();
        let is_kept = state.spare.is_none();
        if is_kept {
            state.spare = Some(spare);
            // The thread may be waiting for free space.
            self.changed.notify_all();
        }
        is_kept
    }

    /// The first segment whose creation has not begun.
    pub(crate) fn first_unbegun(&self) -> u64 {
        let state = self.state.lock();
        state.next + u64::from(state.is_requested)
    }

    pub(crate) fn take_spare(&self) -> Option<Segment> {
        self.state.lock().spare.take()
    }

    /// Blocks until the next segment is ready. On a full disk it waits for free space.
    pub(crate) fn take(&self) -> io::Result<Segment> {
        self.request();
        let mut state = self.state.lock();
        loop {
            if let Some(ready) = state.ready.take() {
                return Ok(ready);
            }
            if let Some(failure) = &state.failed {
                return Err(io::Error::new(failure.kind(), failure.clone()));
            }
            if state.is_closing {
                return Err(io::Error::other(LogFailure::Closed));
            }
            state = self.changed.wait(state, None);
        }
    }

    /// The failure, if the preallocation thread has panicked.
    pub(crate) fn panicked(&self) -> Option<LogFailure> {
        self.state
            .lock()
            .failed
            .clone()
            .filter(|failure| matches!(failure, LogFailure::PreallocatorPanicked))
    }

    /// The failure, while a full disk keeps the log from growing.
    pub(crate) fn out_of_space(&self) -> Option<LogFailure> {
        self.state.lock().out_of_space.clone()
    }

    /// Fails current and future waiters when the disk is full.
    pub(crate) fn stop_waiting_for_space(&self) {
        let mut state = self.state.lock();
        state.waits_for_space = false;
        if let Some(why) = state.out_of_space.clone() {
            state.failed.get_or_insert(why);
        }
        drop(state);
        self.changed.notify_all();
    }

    pub(crate) fn close(&self) {
        self.state.lock().is_closing = true;
        self.changed.notify_all();
    }
}

/// Wakes all waiters with an error if the preallocation thread panics.
struct PanicGuard(Arc<Preallocator>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.state.lock().failed = Some(LogFailure::PreallocatorPanicked);
            self.0.changed.notify_all();
        }
    }
}

/// Starts the preallocation thread.
pub(crate) fn start(
    preallocator: Arc<Preallocator>,
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
) -> io::Result<JoinHandle<()>> {
    let guard = PanicGuard(preallocator);
    let run = move || while make_next(&guard.0, &*disk, segment_bytes) {};
    threads::spawn("log-prealloc", run)
}

/// Waits for a request and creates one segment. Returns false when the log is closing.
fn make_next(preallocator: &Preallocator, disk: &dyn Disk, segment_bytes: u64) -> bool {
    let mut state = preallocator.state.lock();
    while !state.has_work() && !state.is_closing {
        state = preallocator.changed.wait(state, None);
    }
    if state.is_closing {
        return false;
    }

    let number = state.next;
    let segment_bytes = segment_bytes.min(state.bytes_max);
    let spare = state.spare.take();
    drop(state);

    let affordable = if number == 1 { 0 } else { disk.free_bytes() / FREE_SPACE_DIVISOR };
    let bytes = segment_bytes.min(affordable.max(SMALL_SEGMENT_BYTES));
    let made = segment::create(disk, number, bytes, spare);

    let mut state = preallocator.state.lock();
    match made {
        Ok(segment) => {
            assert!(state.ready.is_none(), "a segment is requested only while none is ready");
            state.ready = Some(segment);
            state.next += 1;
            state.bytes_max = state.bytes_max.saturating_mul(2);
            state.is_requested = false;
            if state.out_of_space.take().is_some() {
                tracing::info!("the log can grow again");
            }
        }
        Err(error) if disk::is_full(&error) => {
            if state.out_of_space.is_none() {
                tracing::error!(%error, "cannot create the next log segment: the disk is full; free some space");
            }
            state.out_of_space = Some(LogFailure::Io(error.into()));
            if !state.waits_for_space {
                state.failed = state.out_of_space.clone();
                drop(state);
                preallocator.changed.notify_all();
                return true;
            }
            return !preallocator.changed.wait(state, Some(RETRY_EVERY)).is_closing;
        }
        Err(error) => {
            state.failed = Some(LogFailure::Io(error.into()));
            state.is_requested = false;
        }
    }

    drop(state);
    preallocator.changed.notify_all();
    true
}
