//! Cooperative time slices for loops whose turns compute.
//!
//! tokio lets a task that is always ready take 128 turns in a row, however long each one is. With a backlog on sixteen
//! shards, a heartbeat would wait for seconds at each of its hops, and the leader would be replaced.

use std::time::Duration;

use tokio::time::Instant;

const SLICE: Duration = Duration::from_millis(2);

/// The time that a loop has computed since it last yielded.
#[derive(Debug, Default)]
pub struct TimeSlice {
    spent: Duration,
}

impl TimeSlice {
    /// Counts a turn that ends now, and lets all other tasks run if the slice is used up.
    pub async fn spend(&mut self, began: Instant) {
        self.spent += began.elapsed();
        if self.spent >= SLICE {
            self.spent = Duration::ZERO;
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn short_turns_add_up_to_a_yield() {
        let mut slice = TimeSlice::default();
        let mut yields = || slice.spend(Instant::now() - SLICE / 2).now_or_never().is_none();
        assert_eq!([yields(), yields(), yields(), yields()], [false, true, false, true]);
    }
}
