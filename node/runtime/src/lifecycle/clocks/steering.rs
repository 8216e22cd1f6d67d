//! Applies the verdicts on the time to a node's clock and health.

use std::time::Duration;

use everlog_common::clock::{Clock, Confidence, Nanos, nanos};
use everlog_raft::{
    data_dir::CLOCK_FILE,
    health::{Cause, Condition, NodeHealth},
};
use everlog_types::time::Time;
use tokio::time::Instant;

use super::{
    agreement::{Clocks, Objection, Verdict},
    passed::Passed,
};

/// If the time of a running node jumps forward by this much, the whole quorum may be wrong.
const JUMP_MIN: Duration = Duration::from_secs(60);
/// The same for the time since a node last ran. A shorter outage is routine.
const OUTAGE_MIN: Duration = Duration::from_hours(1);
/// Expiry ignores either for this long, so that an operator can correct the clocks.
const CERTAIN_AFTER: Duration = Duration::from_hours(1);
/// A clock may precede a node's data by this much, as after a small correction.
const DATA_TOLERANCE: Duration = Duration::from_secs(60);
/// Cluster time that is ahead by this much would take too long to fall back at half speed.
const ROLLBACK_MIN: Duration = Duration::from_secs(5 * 60);

/// A state of the clocks that an operator must fix. It fails the check `time` of `/clusterz`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TimeError {
    #[error(
        "no quorum of the system clocks agrees; synchronize them, or start the other nodes. The \
         metric `everlog_clock_offset_seconds` has the differences"
    )]
    Disagreement,
    #[error(
        "the system clock is earlier than the data, which was in use at {}; correct the clock. If \
         it is right, stop the node and delete the file `{CLOCK_FILE}` in its data directory",
        .passed.proto()
    )]
    PrecedesData { passed: Time },
}

/// The steering of one node's cluster time.
pub(super) struct Steering {
    clock: Clock,
    node_health: NodeHealth,
    /// `None` in a new data directory.
    passed: Option<Passed>,
    last_update: Instant,
    certain_at: Instant,
    /// A quorum has last agreed on another time than that of our system clock.
    is_wrong: bool,
    error: Option<TimeError>,
}

impl Steering {
    pub(super) fn new(clock: Clock, node_health: NodeHealth, passed: Option<Passed>) -> Steering {
        let now = Instant::now();
        Steering {
            clock,
            node_health,
            passed,
            last_update: now,
            certain_at: now,
            is_wrong: false,
            error: None,
        }
    }

    pub(super) fn passed(&self) -> Option<Passed> {
        self.passed
    }

    pub(super) fn error(&self) -> Option<TimeError> {
        self.error.clone()
    }

    /// Applies one comparison of the clocks, whose times refer to the origin of ours. Returns how
    /// far cluster time is ahead, if that is too far to correct gradually.
    pub(super) fn update(&mut self, clocks: &Clocks) -> Option<Duration> {
        let since_last = std::mem::replace(&mut self.last_update, Instant::now()).elapsed();
        let passed = self.passed.map(|passed| passed.time.0.saturating_sub(self.clock.elapsed()));
        let earliest = passed.unwrap_or(Nanos::MIN).saturating_sub(nanos(DATA_TOLERANCE));
        let verdict = clocks.evaluate(earliest, self.is_wrong);
        self.report(verdict, clocks.own.machine);

        let (Verdict::Agreed(time) | Verdict::Assumed(time, _)) = verdict else {
            self.clock.limit_confidence(Confidence::Lost);
            return None;
        };

        if clocks.own.confidence == Confidence::Unset {
            let outage = passed.map_or(0, |passed| time.saturating_sub(passed));
            if outage >= nanos(OUTAGE_MIN) && !clocks.is_vouched_for(time) {
                self.doubt(outage);
            }
            self.clock.set(time);
        } else {
            let jump = time.saturating_sub(clocks.own.cluster);
            if jump >= nanos(JUMP_MIN) && !clocks.is_vouched_for(time) {
                self.doubt(jump);
            }
            self.clock.steer(time, since_last);
        }

        let is_agreed = matches!(verdict, Verdict::Agreed(_));
        if is_agreed {
            let now = Time(time.saturating_add(self.clock.elapsed()));
            let advanced = self.passed.map(|passed| passed.advanced(since_last, now));
            self.passed = advanced.or(Some(Passed::new(now)));
        }
        if let Some(passed) = self.passed {
            self.clock.set_passed(passed.time);
        }

        let ahead = Time(self.clock.at_origin()).since(Time(time));
        let is_certain =
            self.error.is_none() && ahead < JUMP_MIN && Instant::now() >= self.certain_at;
        let confidence = if is_certain { Confidence::Certain } else { Confidence::Confirmed };
        self.clock.set_confidence(confidence, clocks.own.machine);
        (is_agreed && ahead >= ROLLBACK_MIN).then_some(ahead)
    }

    /// Delays expiry. Must be called before the time jumps.
    fn doubt(&mut self, jump: Nanos) {
        tracing::warn!(
            seconds = jump / 1_000_000_000,
            "the time has jumped forward, because of an outage or a wrong clock; retention \
             ignores the jump for {CERTAIN_AFTER:?}"
        );
        self.certain_at = Instant::now() + CERTAIN_AFTER;
        self.clock.limit_confidence(Confidence::Confirmed);
    }

    /// Updates the node's health, and logs what has changed.
    fn report(&mut self, verdict: Verdict, machine: Nanos) {
        let error = match verdict {
            Verdict::Agreed(_) => None,
            Verdict::Assumed(_, objection) | Verdict::Unknown(objection) => match objection {
                Objection::TooFewClocks => None,
                Objection::Disagreement => Some(TimeError::Disagreement),
                Objection::PrecedesData => {
                    self.passed.map(|passed| TimeError::PrecedesData { passed: passed.time })
                }
            },
        };
        match &error {
            Some(error) if self.error.as_ref() != Some(error) => tracing::error!("{error}"),
            None if self.error.is_some() && matches!(verdict, Verdict::Agreed(_)) => {
                tracing::info!("a quorum of the system clocks agrees on the time again");
            }
            _ => {}
        }
        self.error = error;

        let condition = match verdict {
            Verdict::Agreed(time) => self.judge_system_clock(machine.saturating_sub(time)),
            // The verdict on our system clock stands until the next agreement.
            Verdict::Assumed(..) if self.is_wrong => return,
            Verdict::Assumed(..) => None,
            Verdict::Unknown(_) => match &self.error {
                Some(error) => Some(Condition::TimeUnknown { why: error.to_string() }),
                None => return,
            },
        };
        self.is_wrong =
            matches!(condition, Some(Condition::ClockAhead(_) | Condition::ClockBehind(_)));
        self.node_health.set(Cause::Clock, condition);
    }

    /// The condition of a node whose system clock is `ahead` of the agreed time.
    fn judge_system_clock(&self, ahead: Nanos) -> Option<Condition> {
        let by = Duration::from_nanos(ahead.unsigned_abs());
        let condition = match ahead {
            0 => None,
            1.. => Some(Condition::ClockAhead(by)),
            _ => Some(Condition::ClockBehind(by)),
        };

        match (&condition, self.is_wrong) {
            (Some(why), false) => tracing::error!(
                "{why}; this node is not eligible for leadership until it is corrected"
            ),
            (None, true) => tracing::info!(
                "the clock of this machine is correct again; this node is eligible for leadership"
            ),
            _ => {}
        }
        condition
    }
}

#[cfg(test)]
mod tests {
    use everlog_raft::health::Grade;

    use super::{super::agreement::Reading, *};

    const SECOND: Nanos = 1_000_000_000;
    const DAY: Nanos = 86_400 * SECOND;
    /// The true time at which each test begins.
    const NOW: Nanos = 20_000 * DAY;

    /// A node that starts with a clock that is off by `error`, on data of a second ago.
    fn boot(error: Nanos) -> Steering {
        let clock = Clock::simulated(Time(NOW + error));
        clock.limit_confidence(Confidence::Unset);
        Steering::new(clock, NodeHealth::default(), Some(Passed::new(Time(NOW - SECOND))))
    }

    /// Compares the clock with those of all other members, which have just started with these errors.
    fn compare(steering: &mut Steering, errors: &[Nanos]) -> Option<Duration> {
        let own = super::super::own_reading(&steering.clock);
        let other =
            |error: &Nanos| Reading { machine: NOW + error, confidence: Confidence::Unset, ..own };
        let members = errors.len() + 1;
        let others = errors.iter().map(other).collect();
        steering.update(&Clocks { own, others, members })
    }

    /// The error of cluster time, the confidence in it, and the node's health.
    fn state(steering: &Steering) -> (Nanos, Confidence, Grade) {
        let clock = &steering.clock;
        (clock.at_origin() - NOW, clock.confidence(), steering.node_health.grade())
    }

    #[tokio::test(start_paused = true)]
    async fn a_wrong_clock_does_not_move_cluster_time() {
        let mut node = boot(-30 * DAY);
        compare(&mut node, &[0, 0]);
        assert_eq!(state(&node), (0, Confidence::Certain, Grade::Unhealthy));

        node.clock.step_machine_time(31 * DAY);
        compare(&mut node, &[0, 0]);
        assert_eq!(state(&node), (0, Confidence::Certain, Grade::Unhealthy));
        let why = node.node_health.check(Cause::Clock).unwrap_err().to_string();
        assert!(why.contains("86400.0s ahead of"), "{why}");

        node.clock.step_machine_time(-DAY);
        compare(&mut node, &[0, 0]);
        assert_eq!(state(&node), (0, Confidence::Certain, Grade::Healthy));
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_node_waits_until_its_clock_has_reached_its_data() {
        let mut node = boot(-30 * DAY);
        compare(&mut node, &[]);
        assert_eq!(
            (node.clock.confidence(), state(&node).2),
            (Confidence::Unset, Grade::Unhealthy)
        );

        node.clock.step_machine_time(30 * DAY);
        compare(&mut node, &[]);
        assert_eq!(state(&node), (0, Confidence::Certain, Grade::Healthy));

        // Once it runs, it has a better time than that of its clock.
        node.clock.step_machine_time(-30 * DAY);
        compare(&mut node, &[]);
        assert_eq!(state(&node), (0, Confidence::Confirmed, Grade::Healthy));
        assert!(matches!(node.error(), Some(TimeError::PrecedesData { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn expiry_ignores_a_jump_for_an_hour() {
        let mut at_boot = boot(400 * DAY);
        let mut later = boot(0);
        compare(&mut later, &[]);
        later.clock.step_machine_time(400 * DAY);

        for node in [&mut at_boot, &mut later] {
            compare(node, &[]);
            assert_eq!(state(node), (400 * DAY, Confidence::Confirmed, Grade::Healthy));
            assert!(node.clock.certain_time() <= Time(NOW));
        }
        tokio::time::advance(CERTAIN_AFTER).await;
        for node in [&mut at_boot, &mut later] {
            compare(node, &[]);
            assert!(node.clock.is_certain());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_jump_is_reversible_for_a_day() {
        for (hours, rollback) in [(23, Some(Duration::from_hours(400 * 24))), (26, None)] {
            let mut node = boot(400 * DAY);
            for _ in 0..hours {
                tokio::time::advance(Duration::from_hours(1)).await;
                assert_eq!(compare(&mut node, &[]), None);
            }

            node.clock.step_machine_time(-400 * DAY);
            assert_eq!(compare(&mut node, &[]), rollback);
            assert!(!node.clock.is_certain(), "cluster time is still ahead");
        }
    }
}
