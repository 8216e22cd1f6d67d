//! Workflow tests with an embedded server and time skipping, in which a year takes milliseconds.
//!
//! Each test runs a complete server in its own process, with a clock that jumps to the next timer whenever all workers
//! are idle. A test therefore exercises real retries, timeouts and schedules, and needs no setup.
//!
//! An example:
//!
#![doc = concat!("```no_run\n", include_str!("../tests/scenarios/guide/subscription.rs"), "```")]
//!
//! At its end, a test replays the history of every workflow up to each of its tasks. It fails if an input, a timer
//! duration or a result differs, as those from the system clock, randomness or hash map order do. A panic in a mock, a
//! failed workflow task and a wait that cannot end fail it too, with the cause.
//!
//! `#[everlog_testing::test(nodes = 3, seed = 7)]` runs the same test on a cluster whose leader is killed up to three
//! times. The seed selects the clock jumps before which that happens.

mod diagnosis;
mod env;
mod server;
mod watchdog;

use std::{fmt, time::Duration};

pub use env::Env;
pub use everlog_client_macros::test;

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
    //! For the expansion of `#[test]` only.

    use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

    use super::{Env, Outcome};

    /// Runs a test with its own server.
    pub fn run<T: Outcome>(nodes: usize, seed: u64, test: impl AsyncFnOnce(&Env) -> T) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("threads for a test");

        let supervised = async {
            let env = Env::new(nodes).await;
            let faults = async {
                if nodes > 1 {
                    env.server.kill_leaders(seed).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                // Schedule the faults before the test starts.
                biased;
                () = faults => {}
                why = env.fails() => panic!("{why}"),
                outcome = test(&env) => outcome.check(),
            }
            env.end().await;
        };

        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| runtime.block_on(supervised))) {
            // Dropping the runtime would wait for an activity that blocks its thread.
            runtime.shutdown_background();
            resume_unwind(panic);
        }
    }
}
