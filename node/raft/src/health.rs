//! Whether this node is fit to lead.
//!
//! A node can be alive and followed by a quorum, and still be of no use as a leader: its disk hangs, and nothing that
//! it has to write ever ends. Whoever finds such a thing out says so here, with a reason for people; the
//! leaderships then go to other nodes ([`crate::groups::give_way`]), and come back when the reason has gone.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use everlog_raft_store::{Wait, Waits};
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use tokio::sync::watch;

use everlog_common::metrics::{KindLabel, Metrics};

/// An operation of the store that has been under way for so long is not slow, the disk hangs. A healthy disk under
/// load needs a second or two for the largest of them.
const DISK_HANGS_AFTER: Duration = Duration::from_secs(5);
/// The disk answers again when for so long nothing waited longer than that.
const DISK_CALM_FOR: Duration = Duration::from_secs(2);
const DISK_CALM_WAIT: Duration = Duration::from_secs(1);
const DISK_LOOK_EVERY: Duration = Duration::from_millis(250);

/// How far a node can be trusted with leaderships; later ones are worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    #[default]
    Healthy,
    /// It does not know yet: it is not elected, and goes on leading what it leads.
    Undecided,
    /// It hands over what it leads as soon as somebody can take it.
    Unhealthy,
    /// It can't do what a leader must do: any other node is better.
    Unable,
}

/// What speaks against this node as a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Clock,
    Disk,
    /// Its store has a bad block, which it could not send to a follower.
    Damage,
    /// It is drained, or leaves the cluster.
    Operator,
    /// No other node can call it.
    Network,
}

impl Cause {
    fn name(self) -> &'static str {
        match self {
            Cause::Clock => "clock",
            Cause::Disk => "disk",
            Cause::Damage => "damage",
            Cause::Network => "network",
            Cause::Operator => "operator",
        }
    }
}

type Causes = BTreeMap<Cause, (Grade, String)>;

/// The node's fitness. A cheap handle.
#[derive(Clone, Debug, Default)]
pub struct NodeHealth {
    causes: Arc<watch::Sender<Causes>>,
}

impl NodeHealth {
    pub fn grade(&self) -> Grade {
        worst(&self.causes.borrow())
    }

    /// What speaks against this node for this cause, if anything does.
    pub fn check(&self, cause: Cause) -> Result<(), String> {
        self.causes.borrow().get(&cause).map_or(Ok(()), |(_, why)| Err(why.clone()))
    }

    /// Returns when the grade is not this one any more.
    pub async fn changed_from(&self, grade: Grade) {
        // The sender lives in `self`.
        let _ = self.causes.subscribe().wait_for(|causes| worst(causes) != grade).await;
    }

    pub fn set(&self, cause: Cause, against: Option<(Grade, String)>) {
        set(&self.causes, cause, against);
    }

    /// Reports why this node leads nothing, whenever the figures are read.
    pub fn report(&self, metrics: &Metrics) {
        let unhealthy = Family::<KindLabel, Gauge>::default();
        let help = "1 while this node gives its leaderships away, by the reason";
        metrics.register(|registry| registry.register("everlog_unhealthy_to_lead", help, unhealthy.clone()));
        let node_health = self.clone();
        metrics.on_scrape(move || {
            for cause in [Cause::Clock, Cause::Disk, Cause::Damage, Cause::Operator, Cause::Network] {
                let label = KindLabel { kind: cause.name() };
                unhealthy.get_or_create(&label).set(i64::from(node_health.check(cause).is_err()));
            }
        });
    }
}

fn worst(causes: &Causes) -> Grade {
    causes.values().map(|(grade, _)| *grade).max().unwrap_or_default()
}

fn set(causes: &watch::Sender<Causes>, cause: Cause, against: Option<(Grade, String)>) {
    causes.send_if_modified(|causes| {
        let before = match against.clone() {
            Some(against) => causes.insert(cause, against),
            None => causes.remove(&cause),
        };
        before != against
    });
}

/// Watches the disk from a thread of its own, since reads that hang may hold all others. It ends with the last
/// handle to the fitness.
pub fn watch_disk(waits: Waits, node_health: &NodeHealth) -> std::io::Result<()> {
    let causes = Arc::downgrade(&node_health.causes);
    let watch = move || look_at_disk(&waits, &causes);
    std::thread::Builder::new().name("disk-watch".to_owned()).spawn(watch).map(|_| ())
}

fn look_at_disk(waits: &Waits, causes: &Weak<watch::Sender<Causes>>) {
    let mut disk = Disk::default();
    loop {
        std::thread::sleep(DISK_LOOK_EVERY);
        let Some(causes) = causes.upgrade() else { return };
        match disk.look(waits.longest(), Instant::now()) {
            None => {}
            Some(Some(what)) => {
                let why = format!("the disk hangs: {what} has not returned for {DISK_HANGS_AFTER:?}");
                tracing::warn!("{why}; this node gives its leaderships away until the disk answers");
                set(&causes, Cause::Disk, Some((Grade::Unable, why)));
            }
            Some(None) => {
                tracing::info!("the disk answers again; this node may lead");
                set(&causes, Cause::Disk, None);
            }
        }
    }
}

/// What the looks at the disk came to.
#[derive(Debug, Default)]
struct Disk {
    /// While it hangs: since when nothing has waited for long.
    calm_since: Option<Instant>,
    hangs: bool,
}

impl Disk {
    /// What has changed with this look: the disk hangs in this operation, or it answers again.
    fn look(&mut self, longest: Option<Wait>, now: Instant) -> Option<Option<String>> {
        let waited = longest.as_ref().map_or(Duration::ZERO, |wait| wait.duration);
        if !self.hangs {
            self.hangs = waited >= DISK_HANGS_AFTER;
            self.calm_since = None;
            return longest.filter(|_| self.hangs).map(|wait| Some(wait.what));
        }
        if waited > DISK_CALM_WAIT {
            self.calm_since = None;
            return None;
        }
        let calm_since = *self.calm_since.get_or_insert(now);
        self.hangs = now.duration_since(calm_since) < DISK_CALM_FOR;
        (!self.hangs).then_some(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_hangs_when_one_operation_does_and_answers_when_none_waits_for_a_while() {
        let (mut disk, begin) = (Disk::default(), Instant::now());
        let mut look = |at: f64, waited: Option<f64>| {
            let wait = waited.map(|seconds| Wait { what: "a sync".to_owned(), duration: secs(seconds) });
            disk.look(wait, begin + secs(at))
        };
        assert_eq!(look(0.0, None), None);
        assert_eq!(look(1.0, Some(4.9)), None, "slow is not hung");
        assert_eq!(look(2.0, Some(5.0)), Some(Some("a sync".to_owned())));
        assert_eq!(look(3.0, Some(6.0)), None, "it is said once");
        assert_eq!(look(4.0, None), None);
        assert_eq!(look(5.0, Some(1.1)), None, "the next one may hang as well");
        assert_eq!(look(6.0, Some(0.1)), None);
        assert_eq!(look(7.9, None), None);
        assert_eq!(look(8.0, Some(0.2)), Some(None));
        assert_eq!(look(9.0, Some(0.2)), None);
    }

    fn secs(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    #[test]
    fn the_worst_cause_counts() {
        let node_health = NodeHealth::default();
        assert_eq!((node_health.grade(), node_health.check(Cause::Disk)), (Grade::Healthy, Ok(())));
        node_health.set(Cause::Disk, Some((Grade::Unable, "it hangs".to_owned())));
        assert_eq!(
            (node_health.grade(), node_health.check(Cause::Disk)),
            (Grade::Unable, Err("it hangs".to_owned()))
        );
        node_health.set(Cause::Disk, None);
        assert_eq!(node_health.grade(), Grade::Healthy);
    }
}
