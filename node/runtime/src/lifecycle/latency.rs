//! Measures the latency that this node's processor, disk and network add to a call, and exchanges
//! it with its peers.
//!
//! The [`detector`] compares the reports, and a node that is much slower than the others declares
//! itself unhealthy. The admission queue learns from them how long a commit takes without queueing,
//! and what the other queues observe.

mod detector;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use everlog_admission::Conditions;
use everlog_common::metrics::KindLabel;
use everlog_proto::cluster::NodeReport;
use everlog_raft::health::{Cause, Condition, Grade};
use everlog_raft_store::{Store, platform, threads::spawn_blocking};
use everlog_types::id::NodeId;
use futures::future::join_all;
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use tokio::time::{Instant, sleep};

use self::detector::{Detector, Latency};
use super::Node;

/// The interval of measurements and reports.
const INTERVAL: Duration = Duration::from_millis(500);
/// The wait for a thread is sampled by the lateness of a timer with this period, which is shorter
/// than that of a cpu limit in Linux.
const TIMER_PERIOD: Duration = Duration::from_millis(25);
/// A node that uses little cpu and has not waited for it samples less often. That still finds long
/// stalls.
const IDLE_TIMER_PERIOD: Duration = Duration::from_millis(125);
const IDLE_CPU_PERCENT: u32 = 5;
const IDLE_WAIT_MAX: Duration = Duration::from_millis(1);
/// No more cores count towards a node's capacity. Beyond them single tasks saturate, such as a
/// connection to a peer.
const CORES_MAX: f64 = 4.0;
/// A reported latency is the median of this many intervals.
const RECENT_SAMPLES: usize = 7;
/// The round trip without queueing is the lowest decile of this many.
const KEPT_SAMPLES: usize = 120;
/// A peer's report counts for this long.
const REPORT_KEPT: Duration = Duration::from_secs(5);
/// While the log is idle, a disk that was last this slow is probed, to notice its recovery.
const PROBED_SYNC_MIN: Duration = Duration::from_millis(25);

/// The latest measurements of one kind.
#[derive(Default)]
struct Samples(VecDeque<Duration>);

impl Samples {
    fn push(&mut self, sample: Duration) {
        self.0.push_front(sample);
        self.0.truncate(KEPT_SAMPLES);
    }

    fn median(&self) -> Duration {
        self.percentile(RECENT_SAMPLES, 50)
    }

    /// A percentile of the `latest` samples, or zero if there are none.
    fn percentile(&self, latest: usize, percent: usize) -> Duration {
        let mut sorted: Vec<_> = self.0.iter().take(latest).copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() * percent / 100).copied().unwrap_or_default()
    }
}

struct Peer {
    round_trips: Samples,
    report: NodeReport,
    replied_at: Instant,
}

#[derive(Default)]
struct Disk {
    syncs: Samples,
    /// The store's number and duration of syncs at the last sample.
    counted: (u64, u64),
}

impl Disk {
    async fn sample(&mut self, store: &Store) {
        let metrics = store.metrics();
        let (syncs, micros) =
            std::mem::replace(&mut self.counted, (metrics.log_syncs, metrics.log_sync_micros));

        if let Some(mean) =
            (metrics.log_sync_micros - micros).checked_div(metrics.log_syncs - syncs)
        {
            self.syncs.push(Duration::from_micros(mean));
        } else if self.syncs.median() >= PROBED_SYNC_MIN {
            // A disk that fails or hangs has monitors of its own.
            match tokio::time::timeout(REPORT_KEPT, spawn_blocking(store.sync_probe())).await {
                Ok(Ok(Ok(took))) => self.syncs.push(took),
                outcome => tracing::debug!(?outcome, "cannot probe the disk"),
            }
        }
    }
}

/// Runs forever.
pub(super) async fn monitor(node: &Node) {
    let help = "The latency that this node's cpu, disk and network each add to a step of a call";
    let gauges = Family::<KindLabel, Gauge<f64, std::sync::atomic::AtomicU64>>::default();
    let gauges = node.metrics.add("everlog_node_latency_seconds", help, gauges);

    let mut detector = Detector::new(Duration::from_millis(node.config.raft.slow_node_ms));
    let mut cpu = Samples::default();
    let mut disk = Disk::default();
    let mut peers = BTreeMap::<NodeId, Peer>::new();
    let cores = cores().min(CORES_MAX);
    let mut is_idle = false;

    loop {
        let began = Instant::now();
        let used_before = cpu_time(node);
        let others: Vec<NodeId> = node.peers.known().into_iter().map(|(id, _)| id).collect();
        // A single node has nothing to compare its processor with, and should not wake up for it.
        let period = match (others.is_empty(), is_idle) {
            (true, _) => INTERVAL,
            (false, true) => IDLE_TIMER_PERIOD,
            (false, false) => TIMER_PERIOD,
        };
        // In a task of its own, because this one may run outside the runtime's workers.
        let waiting = tokio::spawn(mean_wait_for_thread(period));
        let ((), ()) = tokio::join!(probe(node, &others, &mut peers), disk.sample(&node.store));
        // The task fails only when Tokio shuts down, which is no sample.
        if let Ok(waited) = waiting.await {
            cpu.push(waited);
        }

        let nearest = peers.values().map(|peer| peer.round_trips.median()).min();
        let own = Latency {
            cpu: cpu.median(),
            disk: disk.syncs.median(),
            network: nearest.unwrap_or_default(),
        };
        for (kind, latency) in own.by_resource() {
            gauges.get_or_create(&KindLabel { kind }).set(latency.as_secs_f64());
        }

        let healthy = peers.values().filter(|peer| peer.report.is_healthy);
        let of_peers = healthy.map(|peer| latency_of(&peer.report)).collect();
        let nodes = others.len() + 1;
        let led = node.groups.iter().filter(|group| group.current_leadership().is_me).count();
        let has_excess = led > node.groups.iter().count().div_ceil(nodes);
        let used = cpu_time(node).saturating_sub(used_before);
        let cpu_percent = (100.0 * used.div_duration_f64(began.elapsed()) / cores) as u32;
        let compared = own.without_own_load(cpu_percent, has_excess);
        set_health(node, detector.observe(Instant::now(), compared, of_peers, nodes));

        is_idle = cpu_percent < IDLE_CPU_PERCENT && cpu.median() < IDLE_WAIT_MAX;

        publish(node, own, &peers);
        node.groups.set_overloaded(node.admission.is_cluster_overloaded());
    }
}

/// The cores that this process can use. A cpu limit may leave it less than one.
fn cores() -> f64 {
    let whole = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    platform::cpu_limit_cores().map_or(whole, |limit| limit.min(whole))
}

/// The cpu time that this process has used. Zero in a simulation, and where the system does not
/// report it.
fn cpu_time(node: &Node) -> Duration {
    if node.clock.is_simulated() {
        Duration::ZERO
    } else {
        platform::cpu_time().unwrap_or_default()
    }
}

/// The mean time for which a task that becomes ready during the next interval waits for a thread.
async fn mean_wait_for_thread(period: Duration) -> Duration {
    let began = Instant::now();
    let mut total = 0.0;
    while began.elapsed() < INTERVAL {
        let due = Instant::now() + period;
        sleep(period).await;
        // During a stall, a task waits on average for half of it.
        total += due.elapsed().as_secs_f64().powi(2) / 2.0;
    }
    Duration::from_secs_f64(total / began.elapsed().as_secs_f64())
}

/// Fetches the reports of the other nodes, and forgets those that have not replied for long.
async fn probe(node: &Node, others: &[NodeId], peers: &mut BTreeMap<NodeId, Peer>) {
    let probe = async |id: &NodeId| {
        let began = Instant::now();
        Some((*id, node.peers.probe(*id).await?, began.elapsed()))
    };

    for (id, report, round_trip) in join_all(others.iter().map(probe)).await.into_iter().flatten() {
        let mut round_trips = peers.remove(&id).map(|peer| peer.round_trips).unwrap_or_default();
        round_trips.push(round_trip);
        peers.insert(id, Peer { round_trips, report, replied_at: Instant::now() });
    }
    peers.retain(|_, peer| peer.replied_at.elapsed() < REPORT_KEPT);
}

fn latency_of(report: &NodeReport) -> Latency {
    Latency {
        cpu: Duration::from_micros(report.cpu_micros),
        disk: Duration::from_micros(report.disk_micros),
        network: Duration::from_micros(report.network_micros),
    }
}

fn set_health(node: &Node, slowness: Option<&str>) {
    match (node.node_health.check(Cause::Slow).is_err(), slowness) {
        (false, Some(why)) => tracing::warn!("{why}; it gives up leadership, and is not ready"),
        (true, None) => {
            tracing::info!("this node is no longer slower than its peers, and may become a leader")
        }
        _ => {}
    }
    node.node_health
        .set(Cause::Slow, slowness.map(|why| Condition::Slow { comparison: why.to_owned() }));
}

/// Offers this node's report to its peers, and passes what all reports say to its admission queue.
fn publish(node: &Node, own: Latency, peers: &BTreeMap<NodeId, Peer>) {
    // A commit does not wait for a node that is unhealthy.
    let healthy = || peers.values().filter(|peer| peer.report.is_healthy);
    let farthest = healthy().map(|peer| peer.round_trips.percentile(KEPT_SAMPLES, 10)).max();
    let Conditions { is_shared, has_unqueued_namespace, has_backlog, is_overloaded } =
        node.admission.conditions();
    let report = NodeReport {
        is_healthy: node.node_health.grade() == Grade::Healthy
            && node.groups.recovering().borrow().is_none(),
        cpu_micros: own.cpu.as_micros() as u64,
        disk_micros: own.disk.as_micros() as u64,
        network_micros: own.network.as_micros() as u64,
        round_trip_micros: farthest.unwrap_or_default().as_micros() as u64,
        is_shared,
        has_unqueued_namespace,
        has_backlog,
        is_overloaded,
    };
    node.peers.set_report(report);

    let conditions = |report: NodeReport| Conditions {
        is_shared: report.is_shared,
        has_unqueued_namespace: report.has_unqueued_namespace,
        has_backlog: report.has_backlog,
        is_overloaded: report.is_overloaded,
    };
    let commit_micros =
        |report: NodeReport| report.disk_micros.saturating_add(report.round_trip_micros);
    let base_micros = healthy()
        .map(|peer| peer.report)
        .chain([report])
        .map(commit_micros)
        .max()
        .unwrap_or_default();
    let of_peers = peers
        .values()
        .map(|peer| conditions(peer.report))
        .fold(Conditions::default(), Conditions::or);
    node.admission.set_environment(of_peers, Duration::from_micros(base_micros).min(REPORT_KEPT));
}
