//! The limit on the tests of one process that run clusters at once: one for each core.
//!
//! `cargo test` may have many more threads. Dozens of nodes on two cores would each stall for
//! seconds, which their peers and clients cannot tell from a fault.

use std::thread::available_parallelism;

use parking_lot::{Condvar, Mutex};

static HOLDERS: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    /// Each test has a thread of its own, so all its clusters share one permit until it ends.
    static PERMIT: Permit = Permit::acquire();
}

/// Blocks until the calling test may run clusters.
pub(super) fn wait_for_turn() {
    // A spawned task is on another thread, and could wait for the permit of its own test.
    if tokio::task::try_id().is_none() {
        PERMIT.with(|_| {});
    }
}

struct Permit;

impl Permit {
    fn acquire() -> Permit {
        let cores = available_parallelism().map_or(1, usize::from);
        let mut holders = HOLDERS.lock();
        RELEASED.wait_while(&mut holders, |holders| *holders >= cores);
        *holders += 1;
        Permit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *HOLDERS.lock() -= 1;
        RELEASED.notify_one();
    }
}
