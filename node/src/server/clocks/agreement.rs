//! Which of several clocks are right: those that most nodes agree on.

use std::time::Duration;

use everlog_common::clock::{Nanos, nanos};

/// Clocks that differ by less agree. One that was found to be wrong must come closer than half of it.
pub(super) const TOLERANCE: Duration = Duration::from_millis(500);

/// What is known of another node's clock: how much later than ours it is, give or take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) ahead: Nanos,
    pub(super) error: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Too few clocks are known to tell.
    Unknown,
    /// Most nodes agree with this one.
    Right,
    /// Most nodes agree on a time that is so much later than ours.
    Wrong { behind: Nanos },
    /// No time has a majority. The earliest clock is so much later than ours, or not at all.
    Disputed { earliest: Nanos },
}

/// Judges our clock by those of others, in a cluster of so many members.
pub(super) fn judge(others: &[Reading], members: usize, was_wrong: bool) -> Verdict {
    let quorum = members / 2 + 1;
    if others.len() + 1 < quorum {
        return Verdict::Unknown;
    }
    let ours = Reading { ahead: 0, error: 0 };
    let agreeing = |with: &Reading, tolerance: Duration| {
        let all = others.iter().chain([&ours]);
        all.filter(|other| differ(with, other) <= nanos(tolerance)).count()
    };
    if agreeing(&ours, if was_wrong { TOLERANCE / 2 } else { TOLERANCE }) >= quorum {
        return Verdict::Right;
    }
    // The earliest of those that most agree with: late is better than early.
    let agreed = others.iter().filter(|other| agreeing(other, TOLERANCE) >= quorum);
    match agreed.map(|other| other.ahead).min() {
        Some(behind) => Verdict::Wrong { behind },
        None => {
            Verdict::Disputed { earliest: others.iter().map(|other| other.ahead).min().unwrap_or(0).min(0) }
        }
    }
}

/// By how much two clocks differ at least.
fn differ(one: &Reading, other: &Reading) -> Nanos {
    (one.ahead - other.ahead).abs() - one.error - other.error
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clocks of the others in milliseconds from ours, each known to 10 ms.
    fn judged(others: &[i64], members: usize) -> Verdict {
        let reading = |ahead: &i64| Reading { ahead: ahead * 1_000_000, error: 10_000_000 };
        judge(&others.iter().map(reading).collect::<Vec<_>>(), members, false)
    }

    fn wrong(ms: i64) -> Verdict {
        Verdict::Wrong { behind: ms * 1_000_000 }
    }

    fn disputed(ms: i64) -> Verdict {
        Verdict::Disputed { earliest: ms * 1_000_000 }
    }

    const HOUR: i64 = 3_600_000;

    #[test]
    fn a_quorum_decides() {
        assert_eq!(judged(&[], 1), Verdict::Right);
        assert_eq!(judged(&[3, -3], 3), Verdict::Right);
        assert_eq!(judged(&[3, HOUR], 3), Verdict::Right, "another one is wrong");
        assert_eq!(judged(&[-700, -690], 3), wrong(-700), "we are ahead");
        assert_eq!(judged(&[HOUR, HOUR + 200], 3), wrong(HOUR), "we are behind");
        assert_eq!(judged(&[400, 900], 3), Verdict::Right, "close to one of them is enough");
        assert_eq!(judged(&[HOUR, HOUR, 5, HOUR], 5), wrong(HOUR));
    }

    #[test]
    fn without_a_quorum_the_earliest_counts() {
        assert_eq!(judged(&[HOUR, 2 * HOUR], 3), disputed(0));
        assert_eq!(judged(&[-HOUR, -2 * HOUR], 3), disputed(-2 * HOUR));
        assert_eq!(judged(&[-HOUR], 3), disputed(-HOUR), "the third is away");
        assert_eq!(judged(&[HOUR], 2), disputed(0));
    }

    #[test]
    fn who_heard_of_too_few_knows_nothing() {
        assert_eq!(judged(&[], 3), Verdict::Unknown);
        assert_eq!(judged(&[0], 3), Verdict::Right);
        assert_eq!(judged(&[0], 5), Verdict::Unknown);
    }

    #[test]
    fn what_a_slow_answer_hides_is_not_held_against_a_clock() {
        let slow = |ms: i64| Reading { ahead: ms * 1_000_000, error: 300_000_000 };
        assert_eq!(judge(&[slow(700), slow(700)], 3, false), Verdict::Right);
        assert_eq!(judge(&[slow(900), slow(900)], 3, false), wrong(900));
    }

    #[test]
    fn a_clock_that_was_wrong_must_come_closer() {
        let at = |ms: i64| [Reading { ahead: ms * 1_000_000, error: 0 }; 2];
        assert_eq!(judge(&at(400), 3, false), Verdict::Right);
        assert_eq!(judge(&at(400), 3, true), wrong(400));
        assert_eq!(judge(&at(200), 3, true), Verdict::Right);
    }
}
