//! Tests of workflows without a server, in which a year takes milliseconds.
//!
//! Each test has a whole server of its own inside its process, with a clock that jumps to whatever falls due next while
//! nobody works. So a test proves what a cluster does, with its retries, timeouts and schedules, and needs no set-up.
//!
//! This is such a test:
//!
#![doc = concat!("```no_run\n", include_str!("../tests/scenarios/guide/subscription.rs"), "```")]
//!
//! At its end a test replays the history of every workflow that ran, up to each of its tasks. So a workflow that
//! depends on a clock, on chance or on the order of a hash map fails its first test, with the line. A test that waits
//! for something that can never happen fails as well, and says which workflows are open.
//!
//! `#[everlog_testing::test(nodes = 3, seed = 7)]` runs the same test on a cluster whose leader dies up to three times.
//! The seed chooses the jumps of the clock before which it does.

mod env;
mod server;

use std::{fmt, time::Duration};

pub use env::Env;
pub use everlog_client_macros::test;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// So many days.
pub const fn days(count: u32) -> Duration {
    DAY.saturating_mul(count)
}

/// So many hours.
pub const fn hours(count: u32) -> Duration {
    Duration::from_secs(60 * 60).saturating_mul(count)
}

/// What a test may return.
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

    use super::{Env, Outcome};

    /// Runs a test with a server of its own.
    pub fn run<T: Outcome>(nodes: usize, seed: u64, test: impl AsyncFnOnce(&Env) -> T) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.expect("threads for a test").block_on(async {
            let env = Env::new(nodes).await;
            let faults = async {
                if nodes > 1 {
                    env.server.kill_leaders(seed).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                // The faults are planned before the test begins.
                biased;
                () = faults => {}
                outcome = test(&env) => outcome.check(),
                why = env.fails() => panic!("{why}"),
            }
            env.end().await;
        });
    }
}
