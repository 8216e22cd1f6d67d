//! A lower bound of the true time, which a node keeps in its data directory.
//!
//! It advances with the monotonic clock. A jump of cluster time, or an outage, enters it only after
//! one or two days. Until then the clocks may turn out to be wrong, and return to an earlier time.

use std::time::Duration;

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

const REVERSIBLE_FOR: Duration = Duration::from_hours(24);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Passed {
    /// A time that has certainly passed.
    pub(super) time: Time,
    /// Its successor, which includes the jumps up to `nominated`.
    candidate: Time,
    nominated: Time,
}

impl Passed {
    pub(super) fn new(now: Time) -> Passed {
        Passed { time: now, candidate: now, nominated: now }
    }

    /// The bound when the monotonic clock has advanced by `elapsed`, and a quorum agrees on `now`.
    pub(super) fn advanced(self, elapsed: Duration, now: Time) -> Passed {
        let time = now.min(self.time + elapsed);
        let candidate = now.min(self.candidate + elapsed);
        if now.since(self.nominated) >= REVERSIBLE_FOR {
            return Passed { time: candidate, ..Passed::new(now) };
        }
        Passed { time, candidate, nominated: now.min(self.nominated) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows_a_node_that_runs_only_briefly_each_day() {
        let day = |number: u64| Time(0) + Duration::from_hours(24 * number);
        let mut passed = Passed::new(day(0));
        for number in 1..10 {
            passed = passed.advanced(Duration::ZERO, day(number));
            assert_eq!(passed.time, day(number - 1));
        }

        // Restarts do not ratify a jump.
        for _ in 0..3 {
            passed = passed.advanced(Duration::ZERO, day(400));
            assert_eq!(passed.time, day(9));
        }
        assert_eq!(passed.advanced(Duration::ZERO, day(10)).time, day(9));
    }
}
