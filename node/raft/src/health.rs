//! The health of this node, as far as it affects leadership.
//!
//! A node can be alive and followed by a quorum, yet useless as a leader, for example when its disk
//! hangs. Each monitor reports such a condition here, with a reason for operators. The node then
//! transfers its leadership, and regains it when the condition clears.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use everlog_raft_store::{Wait, Waits, threads};
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use tokio::{sync::watch, time::Instant};

use everlog_common::metrics::{KindLabel, Metrics};

/// The disk counts as hung when a store operation has been in flight for this long. A healthy disk
/// under load needs a second or two for the largest.
const DISK_HANGS_AFTER: Duration = Duration::from_secs(5);
/// The disk counts as recovered when no operation has waited longer than `DISK_FAST_WAIT` for this
/// long.
const DISK_FAST_FOR: Duration = Duration::from_secs(2);
const DISK_FAST_WAIT: Duration = Duration::from_secs(1);
const DISK_CHECK_EVERY: Duration = Duration::from_millis(250);

/// A node's eligibility for leadership. Later variants are worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Grade {
    #[default]
    Healthy,
    /// Not known yet: it does not campaign, but does not step down.
    Undecided,
    /// It transfers leadership as soon as another node can accept it.
    Unhealthy,
    /// It cannot work as a leader, and resigns in favour of any other node.
    Unable,
}

/// The source of a health condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    Clock,
    Disk,
    /// It is drained, or is leaving the cluster.
    Operator,
    /// No other node can reach it.
    Network,
    /// It is much slower than its peers.
    Slow,
}

impl Cause {
    fn name(self) -> &'static str {
        match self {
            Cause::Clock => "clock",
            Cause::Disk => "disk",
            Cause::Network => "network",
            Cause::Operator => "operator",
            Cause::Slow => "slow",
        }
    }
}

/// A reason why this node should not be a leader.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Condition {
    #[error("the clock has not been compared with those of the other nodes yet")]
    ClockUnchecked,
    #[error("the clock of this machine is {0:.1?} ahead of those of the quorum")]
    ClockAhead(Duration),
    #[error("the clock of this machine is {0:.1?} behind those of the quorum")]
    ClockBehind(Duration),
    #[error("the time is unknown: {why}")]
    TimeUnknown { why: String },
    #[error("the disk hangs: {operation} has not returned for {DISK_HANGS_AFTER:?}")]
    DiskHangs { operation: String },
    #[error("the node is drained; undo that with `everlog cluster resume`")]
    Drained,
    #[error("the node is leaving the cluster")]
    Leaving,
    #[error(
        "no other node can reach this one; check `peer.advertise`, their `peers`, and the \
         firewall"
    )]
    Unreachable,
    /// With the latency monitor's comparison of this node and its peers.
    #[error("{comparison}")]
    Slow { comparison: String },
}

impl Condition {
    fn grade(&self) -> Grade {
        match self {
            Condition::ClockUnchecked => Grade::Undecided,
            Condition::DiskHangs { .. } => Grade::Unable,
            _ => Grade::Unhealthy,
        }
    }
}

type Causes = BTreeMap<Cause, Condition>;

/// The health conditions of this node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct NodeHealth {
    causes: Arc<watch::Sender<Causes>>,
}

impl NodeHealth {
    pub fn grade(&self) -> Grade {
        worst(&self.causes.borrow())
    }

    /// Returns the reason as an error, if this cause has a condition.
    pub fn check(&self, cause: Cause) -> Result<(), Condition> {
        self.causes.borrow().get(&cause).cloned().map_or(Ok(()), Err)
    }

    /// Returns when the grade differs from `grade`.
    pub async fn changed_from(&self, grade: Grade) {
        // The sender lives in `self`.
        let _ = self.causes.subscribe().wait_for(|causes| worst(causes) != grade).await;
    }

    pub fn set(&self, cause: Cause, condition: Option<Condition>) {
        set(&self.causes, cause, condition);
    }

    /// Registers a gauge for each cause.
    pub fn report(&self, metrics: &Metrics) {
        let unhealthy = Family::<KindLabel, Gauge>::default();
        let help = "1 while this node is not eligible for leadership, by cause";
        metrics.register(|registry| {
            registry.register("everlog_node_unhealthy", help, unhealthy.clone())
        });

        let node_health = self.clone();
        metrics.on_scrape(move || {
            for cause in [Cause::Clock, Cause::Disk, Cause::Operator, Cause::Network, Cause::Slow] {
                let label = KindLabel { kind: cause.name() };
                unhealthy.get_or_create(&label).set(i64::from(node_health.check(cause).is_err()));
            }
        });
    }
}

fn worst(causes: &Causes) -> Grade {
    causes.values().map(Condition::grade).max().unwrap_or_default()
}

fn set(causes: &watch::Sender<Causes>, cause: Cause, condition: Option<Condition>) {
    causes.send_if_modified(|causes| {
        let before = match condition.clone() {
            Some(condition) => causes.insert(cause, condition),
            None => causes.remove(&cause),
        };
        before != condition
    });
}

/// Starts a watchdog for the disk on a dedicated thread, since hung reads may block all others. The
/// thread exits when the last clone of `node_health` is dropped.
pub fn watch_disk(waits: Waits, node_health: &NodeHealth) -> std::io::Result<()> {
    let causes = Arc::downgrade(&node_health.causes);
    let watch = move || run_watchdog(&waits, &causes);
    threads::spawn("disk-watch", watch).map(drop)
}

fn run_watchdog(waits: &Waits, causes: &Weak<watch::Sender<Causes>>) {
    let mut disk = Watchdog::default();
    loop {
        threads::sleep(DISK_CHECK_EVERY);
        let Some(causes) = causes.upgrade() else { return };
        match disk.sample(waits.longest(), Instant::now()) {
            None => {}
            Some(DiskChange::Hangs { operation }) => {
                let why = Condition::DiskHangs { operation };
                tracing::warn!("{why}; this node gives up leadership until the disk responds");
                set(&causes, Cause::Disk, Some(why));
            }
            Some(DiskChange::Recovered) => {
                tracing::info!("the disk responds again; this node may become a leader");
                set(&causes, Cause::Disk, None);
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum DiskChange {
    Hangs { operation: String },
    Recovered,
}

/// The state of the disk watchdog.
#[derive(Debug, Default)]
struct Watchdog {
    /// While the disk hangs: the time since which no operation has waited long.
    fast_since: Option<Instant>,
    hangs: bool,
}

impl Watchdog {
    /// Processes one sample. Returns the change that it shows, if any.
    fn sample(&mut self, longest: Option<Wait>, now: Instant) -> Option<DiskChange> {
        let waited = longest.as_ref().map_or(Duration::ZERO, |wait| wait.duration);
        if !self.hangs {
            self.hangs = waited >= DISK_HANGS_AFTER;
            self.fast_since = None;
            return if self.hangs {
                longest.map(|wait| DiskChange::Hangs { operation: wait.what })
            } else {
                None
            };
        }

        if waited > DISK_FAST_WAIT {
            self.fast_since = None;
            return None;
        }
        let fast_since = *self.fast_since.get_or_insert(now);
        self.hangs = now.duration_since(fast_since) < DISK_FAST_FOR;
        (!self.hangs).then_some(DiskChange::Recovered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_hangs_when_one_operation_does_and_recovers_when_none_waits_for_a_while() {
        let (mut disk, begin) = (Watchdog::default(), Instant::now());
        let mut sample = |at: f64, waited: Option<f64>| {
            let wait =
                waited.map(|seconds| Wait { what: "a sync".to_owned(), duration: secs(seconds) });
            disk.sample(wait, begin + secs(at))
        };
        assert_eq!(sample(0.0, None), None);
        assert_eq!(sample(1.0, Some(4.9)), None, "slow is not hung");
        assert_eq!(
            sample(2.0, Some(5.0)),
            Some(DiskChange::Hangs { operation: "a sync".to_owned() })
        );
        assert_eq!(sample(3.0, Some(6.0)), None, "it is reported once");
        assert_eq!(sample(4.0, None), None);
        assert_eq!(sample(5.0, Some(1.1)), None, "the next one may hang as well");
        assert_eq!(sample(6.0, Some(0.1)), None);
        assert_eq!(sample(7.9, None), None);
        assert_eq!(sample(8.0, Some(0.2)), Some(DiskChange::Recovered));
        assert_eq!(sample(9.0, Some(0.2)), None);
    }

    fn secs(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    #[test]
    fn the_worst_cause_counts() {
        let node_health = NodeHealth::default();
        assert_eq!((node_health.grade(), node_health.check(Cause::Disk)), (Grade::Healthy, Ok(())));
        let hangs = Condition::DiskHangs { operation: "a sync".to_owned() };
        node_health.set(Cause::Disk, Some(hangs.clone()));
        assert_eq!(
            (node_health.grade(), node_health.check(Cause::Disk)),
            (Grade::Unable, Err(hangs))
        );
        node_health.set(Cause::Disk, None);
        assert_eq!(node_health.grade(), Grade::Healthy);
    }
}
