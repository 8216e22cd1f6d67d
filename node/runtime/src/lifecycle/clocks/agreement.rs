//! Determines the time from the clocks of the nodes.
//!
//! All times here refer to one instant, so that they can be compared directly.

use std::time::Duration;

use everlog_common::clock::{Confidence, Nanos, nanos};
use everlog_types::mutant::{self, Mutant};

/// System clocks within this distance agree. A clock that was wrong must come within half of it
/// (hysteresis).
const TOLERANCE: Duration = Duration::from_millis(500);
/// A clock within this distance of a node's cluster time supports it. Two nodes that follow
/// agreeing clocks stay well within it.
const SUPPORT_TOLERANCE: Duration = Duration::from_secs(2);
/// The median of fewer clocks would be a guess between two.
const MEDIAN_CLOCKS_MIN: usize = 3;

/// The clocks of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) machine: Nanos,
    /// Meaningless while the confidence is [`Confidence::Unset`].
    pub(super) cluster: Nanos,
    pub(super) confidence: Confidence,
    /// The error bound of both times.
    pub(super) error: Nanos,
}

/// The inputs of a verdict.
pub(super) struct Clocks {
    pub(super) own: Reading,
    /// The other members that have just responded.
    pub(super) others: Vec<Reading>,
    pub(super) members: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The system clocks of a quorum agree on this time.
    Agreed(Nanos),
    /// They do not, but this is the best time that is known.
    Assumed(Nanos, Objection),
    Unknown(Objection),
}

/// The reason why the system clocks do not tell the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Objection {
    /// Fewer nodes than a quorum have responded.
    TooFewClocks,
    Disagreement,
    /// A quorum agrees on a time that has certainly passed.
    PrecedesData,
}

impl Reading {
    fn is_set(&self) -> bool {
        self.confidence > Confidence::Unset
    }

    /// Whether `time`, one of this node's two, supports the cluster time of another.
    fn supports(&self, time: Nanos, cluster: Nanos) -> bool {
        is_within(time, cluster, nanos(SUPPORT_TOLERANCE) + self.error)
    }
}

impl Clocks {
    /// Determines the time, which cannot be before `passed`.
    pub(super) fn evaluate(&self, passed: Nanos, was_wrong: bool) -> Verdict {
        let responded = self.others.len() + 1;
        let is_possible = |time: &Nanos| *time >= passed;

        let agreed = self.agreed(was_wrong);
        let objection = match agreed {
            Some(time) if is_possible(&time) => return Verdict::Agreed(time),
            Some(_) => Objection::PrecedesData,
            None if responded < quorum(self.members) => Objection::TooFewClocks,
            None => Objection::Disagreement,
        };
        if objection == Objection::Disagreement && mutant::is(Mutant::EarliestClockGuessed) {
            let earliest = self.all().map(|it| it.machine).min();
            return Verdict::Assumed(earliest.unwrap_or(self.own.machine), objection);
        }

        let continued = if self.own.is_set() { self.own_time() } else { self.time_of_others() };
        if let Some(time) = continued {
            return Verdict::Assumed(time, objection);
        }

        // If all have responded, most are wrong, and no further clock could decide.
        let is_complete = responded >= self.members.max(MEDIAN_CLOCKS_MIN);
        match Some(self.median()).filter(|time| is_complete && is_possible(time)) {
            Some(time) => Verdict::Assumed(time, objection),
            None => Verdict::Unknown(objection),
        }
    }

    /// Whether another node is certain that it is `time`.
    pub(super) fn is_vouched_for(&self, time: Nanos) -> bool {
        let mut certain = self.others.iter().filter(|it| it.confidence == Confidence::Certain);
        certain.any(|it| it.supports(it.cluster, time))
    }

    fn all(&self) -> impl Iterator<Item = &Reading> {
        self.others.iter().chain([&self.own])
    }

    /// The time of a system clock that a quorum agrees with: our own if possible, or else the
    /// earliest.
    fn agreed(&self, was_wrong: bool) -> Option<Nanos> {
        let has_enough = |with: &Reading, tolerance: Duration| {
            let agrees = |it: &&Reading| {
                is_within(it.machine, with.machine, nanos(tolerance) + it.error + with.error)
            };
            self.all().filter(agrees).count() >= quorum(self.members)
        };

        if has_enough(&self.own, if was_wrong { TOLERANCE / 2 } else { TOLERANCE }) {
            return Some(self.own.machine);
        }
        self.others.iter().filter(|it| has_enough(it, TOLERANCE)).map(|it| it.machine).min()
    }

    /// Our cluster time, unless our monotonic clock may have missed some time.
    fn own_time(&self) -> Option<Nanos> {
        let ours = self.own.cluster;
        let running = || self.others.iter().filter(|it| it.is_set());

        // Nodes that were suspended together have missed the same time, so they cannot confirm it
        // for each other.
        let may_have_slept = self.own.machine.saturating_sub(ours) > nanos(SUPPORT_TOLERANCE);
        let witnesses =
            running().filter(|it| !(may_have_slept && it.supports(it.machine, self.own.machine)));

        // Following the earliest keeps the nodes from drifting apart. A node that is behind by less
        // than the error would drag the time back in every round.
        let supporting = witnesses.filter(|it| it.supports(it.cluster, ours));
        if let Some(earliest) = supporting.map(|it| it.cluster + it.error).min() {
            return Some(earliest.min(ours));
        }
        if self.others.iter().any(|it| it.supports(it.machine, ours)) {
            return Some(ours);
        }

        let is_contradicted = running().next().is_some();
        (!is_contradicted && !may_have_slept).then_some(ours)
    }

    /// The confirmed cluster time of the other nodes, if they have the same.
    fn time_of_others(&self) -> Option<Nanos> {
        let confirmed = || self.others.iter().filter(|it| it.confidence >= Confidence::Confirmed);
        let earliest = confirmed().map(|it| it.cluster).min()?;
        confirmed().all(|it| it.supports(it.cluster, earliest)).then_some(earliest)
    }

    fn median(&self) -> Nanos {
        let mut times = Vec::from_iter(self.all().map(|it| it.machine));
        times.sort_unstable();
        times[(times.len() - 1) / 2]
    }
}

fn quorum(nodes: usize) -> usize {
    nodes / 2 + 1
}

pub(super) fn is_within(one: Nanos, other: Nanos, distance: Nanos) -> bool {
    one.abs_diff(other) <= distance.unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::{Objection::*, *};

    const MILLI: Nanos = 1_000_000;
    const HOUR: i64 = 3_600_000;
    const DAY: i64 = 24 * HOUR;

    /// A node that has just started. All times are in milliseconds from the true time.
    fn booted(machine: i64) -> Reading {
        Reading { machine: machine * MILLI, cluster: 0, confidence: Confidence::Unset, error: 0 }
    }

    fn running(machine: i64, cluster: i64) -> Reading {
        Reading { cluster: cluster * MILLI, confidence: Confidence::Certain, ..booted(machine) }
    }

    /// The verdict of the first node, whose data is a week old.
    fn verdict(nodes: &[Reading], members: usize) -> Verdict {
        let clocks = Clocks { own: nodes[0], others: nodes[1..].to_vec(), members };
        clocks.evaluate(-7 * DAY * MILLI, false)
    }

    fn agreed(ms: i64) -> Verdict {
        Verdict::Agreed(ms * MILLI)
    }

    #[test]
    fn a_quorum_decides() {
        assert_eq!(verdict(&[booted(0)], 1), agreed(0));
        assert_eq!(verdict(&[0, 3, HOUR].map(booted), 3), agreed(0), "another one is wrong");
        assert_eq!(verdict(&[700, 0, 10].map(booted), 3), agreed(0), "we are ahead");
        assert_eq!(verdict(&[0, 400, 900].map(booted), 3), agreed(0), "one close clock is enough");
        assert_eq!(verdict(&[-HOUR, 0, 0, -HOUR, 0].map(booted), 5), agreed(0));
        assert_eq!(verdict(&[running(0, -HOUR), running(0, 0)], 3), agreed(0), "we were suspended");
    }

    #[test]
    fn two_nodes_that_disagree_do_not_guess() {
        for wrong in [-30 * DAY, -2_000, 2_000, DAY] {
            assert_eq!(verdict(&[0, wrong].map(booted), 3), Verdict::Unknown(Disagreement));
            assert_eq!(verdict(&[wrong, 0].map(booted), 2), Verdict::Unknown(Disagreement));
        }

        // One of them was paused, with both of its clocks.
        let pair = [running(0, 0), running(-HOUR, -HOUR)];
        assert_eq!(verdict(&pair, 3), Verdict::Unknown(Disagreement));
    }

    #[test]
    fn a_confirmed_time_outlasts_a_wrong_clock() {
        let kept = Verdict::Assumed(0, Disagreement);
        assert_eq!(verdict(&[running(0, 0), running(DAY, 0)], 3), kept);
        assert_eq!(verdict(&[running(DAY, 0), running(0, 0)], 3), kept);
        assert_eq!(verdict(&[running(0, 0), booted(-30 * DAY)], 3), kept);
        assert_eq!(verdict(&[booted(-30 * DAY), running(0, 0)], 3), kept);
    }

    #[test]
    fn an_isolated_node_keeps_its_time_unless_it_may_have_slept() {
        assert_eq!(verdict(&[booted(0)], 3), Verdict::Unknown(TooFewClocks));
        assert_eq!(verdict(&[running(-DAY, 0)], 3), Verdict::Assumed(0, TooFewClocks));
        assert_eq!(verdict(&[running(0, -HOUR)], 3), Verdict::Unknown(TooFewClocks));
    }

    #[test]
    fn no_time_precedes_the_data() {
        assert_eq!(verdict(&[booted(-30 * DAY)], 1), Verdict::Unknown(PrecedesData));
        assert_eq!(verdict(&[-30 * DAY; 3].map(booted), 3), Verdict::Unknown(PrecedesData));
        assert_eq!(verdict(&[running(-30 * DAY, 0)], 1), Verdict::Assumed(0, PrecedesData));
    }

    #[test]
    fn if_all_clocks_differ_the_median_counts() {
        assert_eq!(verdict(&[HOUR, -DAY, 0].map(booted), 3), Verdict::Assumed(0, Disagreement));
    }

    #[test]
    fn two_of_five_clocks_neither_set_nor_move_the_time() {
        assert_eq!(verdict(&[DAY, DAY].map(booted), 5), Verdict::Unknown(TooFewClocks));
        assert_eq!(verdict(&[DAY, DAY, 0].map(booted), 5), Verdict::Unknown(Disagreement));
        let pair = [running(-DAY, 0); 2];
        assert_eq!(verdict(&pair, 5), Verdict::Assumed(0, TooFewClocks));
        let with_a_right_clock = [running(DAY, 0), running(DAY, 0), running(0, 0)];
        assert_eq!(verdict(&with_a_right_clock, 5), Verdict::Assumed(0, Disagreement));
    }

    #[test]
    fn nodes_that_may_have_slept_together_wait_for_another_clock() {
        for missed in [7_000, DAY] {
            let resumed = running(0, -missed);
            assert_eq!(verdict(&[resumed; 2], 4), Verdict::Unknown(TooFewClocks));
            assert_eq!(verdict(&[resumed, resumed, running(0, 0)], 4), agreed(0));
        }
    }

    #[test]
    fn measurement_error_does_not_count_as_skew() {
        let slow = |ms| Reading { error: 300 * MILLI, ..booted(ms) };
        assert_eq!(verdict(&[booted(0), slow(700), slow(700)], 3), agreed(0));
        assert_eq!(verdict(&[booted(0), slow(900), slow(900)], 3), agreed(900));
    }

    #[test]
    fn a_clock_that_was_wrong_must_come_closer() {
        let verdict = |own, was_wrong| {
            let clocks = Clocks { own: booted(own), others: vec![booted(0); 2], members: 3 };
            clocks.evaluate(Nanos::MIN, was_wrong)
        };
        assert_eq!(verdict(400, false), agreed(400));
        assert_eq!(verdict(400, true), agreed(0));
        assert_eq!(verdict(200, true), agreed(200));
    }
}
