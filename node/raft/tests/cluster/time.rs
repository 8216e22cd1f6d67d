//! A single-threaded runtime whose paused clock waits for the threads of the stores.
//!
//! tokio advances a paused clock whenever no task is ready and no blocking task runs. Two additions
//! make that work:
//!
//! - tokio does not know the thread that writes a log. A pacer task wakes at every [`STEP`] and
//!   blocks the runtime until all logs are idle, so a write takes at most one step, however slow
//!   the machine is.
//! - A snapshot transfer keeps blocking tasks alive while it waits for its rate limit, which would
//!   stop the clock forever. A watchdog thread notices that the runtime stays parked, and lets the
//!   pacer advance by one step.
#![expect(clippy::disallowed_methods, reason = "the threads of a store run in real time")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use everlog_raft_store::Store;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// In simulated time.
pub(crate) const STEP: Duration = Duration::from_millis(5);
/// In real time.
const STALLED_AFTER: Duration = Duration::from_millis(1);

/// The stores that the clock waits for.
pub(crate) type Stores = Arc<Mutex<Vec<Weak<Store>>>>;

pub(crate) fn paused_runtime(stores: Stores) -> Runtime {
    // Odd while the runtime is parked.
    let parks = Arc::new(AtomicU64::new(0));
    let (watched, stalled) = (Arc::downgrade(&parks), Arc::new(Notify::new()));
    let count = move || {
        parks.fetch_add(1, Ordering::Relaxed);
    };
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true).on_thread_park(count.clone()).on_thread_unpark(count);
    let runtime = builder.build().expect("a runtime");
    runtime.spawn(pace(stores, stalled.clone()));
    thread::spawn(move || watch(&watched, &stalled));
    runtime
}

async fn pace(stores: Stores, stalled: Arc<Notify>) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(STEP) => {}
            () = stalled.notified() => tokio::time::advance(STEP).await,
        }
        for store in stores.lock().iter().filter_map(Weak::upgrade) {
            while !store.is_idle() {
                thread::sleep(Duration::from_micros(50));
            }
        }
    }
}

fn watch(parks: &Weak<AtomicU64>, stalled: &Notify) {
    let mut before = 0;
    while let Some(now) = parks.upgrade().map(|parks| parks.load(Ordering::Relaxed)) {
        if now == before && now % 2 == 1 {
            stalled.notify_waiters();
        }
        before = now;
        thread::sleep(STALLED_AFTER);
    }
}
