//! Asks the other nodes for the time, says so when clocks disagree, and steers the time that is given out.

use std::{
    collections::BTreeMap,
    sync::atomic::AtomicU64,
    time::{Duration, Instant},
};

use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
};

use agreement::{Reading, Verdict, judge};
use everlog_common::{
    clock::{Clock, Nanos, nanos},
    metrics::Metrics,
};
use everlog_raft::{
    groups::Groups,
    health::{Cause, Grade, NodeHealth},
    transport::Peers,
};

mod agreement;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same while this node does not know yet whether it is right: until then it is not elected.
const FIRST_LOOK_EVERY: Duration = Duration::from_millis(50);
/// A clock that was not heard of for so long counts no more.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);
/// When the agreed time moves by more than this at once, all who agree may be wrong.
const JUMP_MIN: Duration = Duration::from_secs(60);
/// So long after such a jump nothing is deleted, and somebody may still set the clocks right.
const CERTAIN_AFTER_JUMP: Duration = Duration::from_secs(3600);

/// What another node's clock said.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// What it said when our clock was made, by what it says now.
    at_origin: Nanos,
    error: Nanos,
    at: Instant,
}

impl ClockSample {
    /// The more exact of two readings, as long as both can be true: clocks are set.
    fn or_later(self, later: ClockSample) -> ClockSample {
        let fits = (self.at_origin - later.at_origin).abs() <= self.error + later.error;
        if fits && self.error < later.error { ClockSample { at: later.at, ..self } } else { later }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Of {
    peer: u64,
}

/// Compares the clocks for ever.
pub async fn compare(clock: Clock, groups: Groups, peers: Peers, node_health: NodeHealth, metrics: &Metrics) {
    let offsets = Family::<Of, Gauge<f64, AtomicU64>>::default();
    let help = "Seconds by which a peer's clock is ahead of this node's";
    metrics.register(|registry| registry.register("clock_offset_seconds", help, offsets.clone()));
    let me = peers.identity().node_id;
    let mut heard = BTreeMap::<u64, ClockSample>::new();
    let mut steering = Steering::new();
    loop {
        let mut members = groups.voters();
        let others = members.iter().copied().filter(|node| *node != me);
        let asked = others.map(|node| ask(&clock, &peers, node));
        for (node, now) in futures::future::join_all(asked).await.into_iter().flatten() {
            heard.entry(node).and_modify(|before| *before = before.or_later(now)).or_insert(now);
        }
        heard.retain(|node, heard| members.contains(node) && heard.at.elapsed() < FORGOTTEN_AFTER);
        let ours = clock.machine_at_origin();
        let reading = |heard: &ClockSample| Reading { ahead: heard.at_origin - ours, error: heard.error };
        offsets.clear();
        for (peer, heard) in &heard {
            offsets.get_or_create(&Of { peer: *peer }).set(reading(heard).ahead as f64 / 1e9);
        }
        let others: Vec<Reading> = heard.values().map(reading).collect();
        // A member with an empty directory is not alone, and must not settle on its own clock.
        if members.is_empty() {
            members.extend(peers.known().into_iter().map(|(node, _)| node));
        }
        members.insert(me);
        // As many nodes as can serve a shard can also tell the time, if no others answer.
        let replicas = groups.iter().map(|group| group.voters().len()).max().filter(|most| *most > 0);
        let counted = replicas.map_or(members.len(), |replicas| replicas.max(others.len() + 1));
        steering.look(&clock, ours, &others, counted, &node_health);
        tokio::time::sleep(if steering.is_settled { LOOK_EVERY } else { FIRST_LOOK_EVERY }).await;
    }
}

async fn ask(clock: &Clock, peers: &Peers, node: u64) -> Option<(u64, ClockSample)> {
    let before = clock.passed();
    let said = peers.machine_time(node).await.ok()?;
    let error = (clock.passed() - before) / 2;
    Some((node, ClockSample { at_origin: said.0 - before - error, error, at: Instant::now() }))
}

/// Moves the time that is given out, and says why.
struct Steering {
    /// The time was compared once. What it was before had no consequence.
    is_settled: bool,
    verdict: Verdict,
    last_look: Instant,
    jumped: Option<Instant>,
}

impl Steering {
    fn new() -> Steering {
        Steering { is_settled: false, verdict: Verdict::Unknown, last_look: Instant::now(), jumped: None }
    }

    fn look(
        &mut self,
        clock: &Clock,
        ours: Nanos,
        others: &[Reading],
        members: usize,
        node_health: &NodeHealth,
    ) {
        let was_wrong = matches!(self.verdict, Verdict::Wrong { .. });
        let verdict = judge(others, members, was_wrong);
        let wanted = match verdict {
            // The time goes on as it did, whatever the machine's clock does meanwhile.
            Verdict::Unknown => return,
            Verdict::Right => ours,
            Verdict::Wrong { behind } => ours + behind,
            Verdict::Disputed { earliest } => ours + earliest,
        };
        if std::mem::discriminant(&verdict) != std::mem::discriminant(&self.verdict) {
            tell(verdict, was_wrong, node_health);
        }
        self.verdict = verdict;
        let since_last = std::mem::replace(&mut self.last_look, Instant::now()).elapsed();
        if !std::mem::replace(&mut self.is_settled, true) {
            clock.set(wanted);
        } else {
            let moves = clock.lacks(wanted);
            if moves.abs() >= nanos(JUMP_MIN) && self.jumped.is_none() {
                let seconds = moves / 1_000_000_000;
                tracing::error!(
                    seconds,
                    "the time has jumped; nothing is deleted for {CERTAIN_AFTER_JUMP:?}"
                );
            }
            if moves.abs() >= nanos(JUMP_MIN) {
                self.jumped = Some(Instant::now());
            }
            clock.steer(wanted, since_last);
        }
        self.jumped = self.jumped.filter(|jumped| jumped.elapsed() < CERTAIN_AFTER_JUMP);
        clock.set_certain(self.jumped.is_none() && !matches!(verdict, Verdict::Disputed { .. }));
    }
}

/// What has changed, for people.
fn tell(verdict: Verdict, was_wrong: bool, node_health: &NodeHealth) {
    let against = match verdict {
        Verdict::Wrong { behind } => {
            let by = Duration::from_nanos(behind.unsigned_abs());
            let way = if behind < 0 { "ahead of" } else { "behind" };
            let why = format!("the clock of this machine is {by:.1?} {way} those of most nodes");
            tracing::error!("{why}; this node leads nothing until it is set right");
            Some((Grade::Unhealthy, why))
        }
        Verdict::Disputed { .. } => {
            tracing::error!(
                "no majority of the nodes agrees on the time: the earliest clock counts, nothing is deleted"
            );
            None
        }
        Verdict::Right | Verdict::Unknown => {
            if was_wrong {
                tracing::info!("the clock of this machine is right again; this node may lead");
            }
            None
        }
    };
    node_health.set(Cause::Clock, against);
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Nanos = 1_000_000_000;

    fn heard(at_origin: Nanos, error: Nanos) -> ClockSample {
        ClockSample { at_origin, error, at: Instant::now() }
    }

    #[test]
    fn the_more_exact_reading_stays_until_the_clock_is_set() {
        let (exact, vague) = (heard(100, 5), heard(120, 50));
        assert_eq!(exact.or_later(vague).at_origin, 100);
        assert_eq!(vague.or_later(exact).at_origin, 100);
        assert_eq!(exact.or_later(heard(200, 50)).at_origin, 200, "both can't be true");
    }

    /// Looks at clocks that are so many seconds ahead of ours, which itself has moved by `ours` since the start.
    fn look(
        steering: &mut Steering,
        clock: &Clock,
        node_health: &NodeHealth,
        ours: Nanos,
        others: [Nanos; 2],
    ) {
        let others = others.map(|ahead| Reading { ahead: ahead * SECOND, error: 0 });
        let origin = clock.machine_at_origin() + ours * SECOND;
        steering.look(clock, origin, &others, 3, node_health);
    }

    /// By how many seconds the time that is given out differs from the machine's.
    fn ahead(clock: &Clock) -> Nanos {
        (clock.time().0 - clock.machine_time().0 + SECOND / 2).div_euclid(SECOND)
    }

    #[test]
    fn a_clock_that_jumps_moves_no_time() {
        let (clock, node_health, mut steering) = (Clock::default(), NodeHealth::default(), Steering::new());
        look(&mut steering, &clock, &node_health, 0, [0, 0]);
        assert_eq!((node_health.grade(), clock.is_certain()), (Grade::Healthy, true));
        // The machine's clock jumps forward by an hour, so the others seem to be behind.
        look(&mut steering, &clock, &node_health, 3600, [-3600, -3600]);
        assert_eq!((node_health.grade(), clock.is_certain(), ahead(&clock)), (Grade::Unhealthy, true, 0));
        assert!(node_health.check(Cause::Clock).is_err_and(|why| why.contains("3600.0s ahead of")));
        look(&mut steering, &clock, &node_health, 0, [0, 0]);
        assert_eq!((node_health.grade(), ahead(&clock)), (Grade::Healthy, 0));
    }

    #[test]
    fn who_starts_with_a_wrong_clock_has_the_time_of_the_others() {
        let (clock, node_health, mut steering) = (Clock::default(), NodeHealth::default(), Steering::new());
        look(&mut steering, &clock, &node_health, 0, [-90_000, -90_000]);
        assert_eq!((node_health.grade(), ahead(&clock)), (Grade::Unhealthy, -90_000));
    }

    #[test]
    fn nothing_is_deleted_while_the_time_is_disputed_or_has_jumped() {
        let (clock, node_health, mut steering) = (Clock::default(), NodeHealth::default(), Steering::new());
        look(&mut steering, &clock, &node_health, 0, [3600, 7200]);
        assert_eq!((node_health.grade(), clock.is_certain(), ahead(&clock)), (Grade::Healthy, false, 0));
        look(&mut steering, &clock, &node_health, 0, [0, 0]);
        assert!(clock.is_certain());
        look(&mut steering, &clock, &node_health, 3600, [0, 0]);
        assert!(!clock.is_certain(), "all jumped together");
    }
}
