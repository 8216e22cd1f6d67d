//! Workflow tests with an embedded server and time skipping, in which a year takes milliseconds.
//!
//! Each test runs a complete server in its own process, with a clock that jumps to the next timer
//! whenever all workers are idle. A test therefore exercises real retries, timeouts and schedules,
//! and needs no setup.
//!
//! An example:
//!
#![doc = concat!("```no_run\n", include_str!("../tests/examples/guide/subscription.rs"), "```")]
//!
//! At its end, a test replays the history of every workflow up to each of its tasks. It fails if an
//! input, a timer duration or a result differs, as those from the system clock, randomness or hash
//! map order do. A panic in a mock, a failed workflow task and a wait that cannot end fail it too,
//! with the cause.
//!
//! With [`#[everlog_testing::chaos]`](chaos) instead of `test`, the test runs under a hundred
//! seeds, each with other faults that production can have: an activity runs twice, a worker or a
//! node dies, a workflow is replayed. A failure is shrunk to the fewest faults that cause it.
//! `EVERLOG_SEED=7` runs one seed, and `EVERLOG_SEEDS=1000` more.

mod calls;
mod diagnosis;
mod env;
mod run;
mod scheduled;
mod seeds;
mod server;
mod target;
mod watchdog;
mod workers;

use std::{fmt, time::Duration};

pub use env::Env;
pub use everlog_client_macros::{chaos, test};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A duration of `count` days.
pub const fn days(count: u32) -> Duration {
    DAY.saturating_mul(count)
}

/// A duration of `count` hours.
pub const fn hours(count: u32) -> Duration {
    Duration::from_secs(60 * 60).saturating_mul(count)
}

/// The return type of a test: `()` or a `Result`.
pub trait Outcome {
    /// Panics if the test has failed.
    fn check(self);
}

impl Outcome for () {
    fn check(self) {}
}

impl<T, E: fmt::Debug> Outcome for Result<T, E> {
    fn check(self) {
        if let Err(error) = self {
            panic!("the test returned {error:?}");
        }
    }
}

#[doc(hidden)]
pub mod __private {
    //! For the expansion of `#[test]` and `#[chaos]` only.

    pub use everlog_chaos::Kind;

    pub use crate::{run::test, seeds::chaos};
}
