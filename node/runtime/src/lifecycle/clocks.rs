//! Clock synchronization: samples the other nodes' clocks (Cristian's algorithm), reports skew, and
//! steers cluster time towards the time that a quorum agrees on.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use everlog_common::clock::{Clock, Confidence, STEP_MIN, nanos};
use everlog_raft::{data_dir::DataDir, transport::Peers};
use everlog_raft_store::threads::spawn_blocking;
use everlog_types::id::NodeId;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{family::Family, gauge::Gauge},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use self::{
    agreement::{Clocks, Reading, is_within},
    passed::Passed,
    steering::{Steering, TimeError},
};
use super::{ExitError, Node};

mod agreement;
mod passed;
mod steering;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the time is not confirmed, and this node decides nothing.
const UNCONFIRMED_SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The interval at which a time that has passed is written to the data directory.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PeerLabel {
    peer: u64,
}

/// Compares the clocks and steers cluster time.
///
/// If `can_restart`, it returns when the time must go back by more than a few minutes. Timers, rate
/// limits and caches in memory all assume that it never does.
pub(super) async fn synchronize(node: &Node, can_restart: bool) -> ExitError {
    let Node { clock, dir, groups, peers, node_health, metrics, cluster_health, .. } = node;
    let help = "Seconds by which a peer's clock is ahead of this node's";
    let offsets = Family::<PeerLabel, Gauge<f64, AtomicU64>>::default();
    let offsets = metrics.add("everlog_clock_offset_seconds", help, offsets);

    let (errors, error) = watch::channel(None::<TimeError>);
    cluster_health.check("time", move || error.borrow().clone().map_or(Ok(()), Err));

    let (passed, to_save) = watch::channel(None);
    let mut steering = Steering::new(clock.clone(), node_health.clone(), load(dir).await);
    let steer = async {
        let mut readings = BTreeMap::new();
        loop {
            // A member with an empty directory knows no voters yet, but must not trust its own clock
            // alone.
            let mut members = groups.voters();
            if members.is_empty() {
                members.extend(peers.known().into_iter().map(|(node, _)| node));
            }
            members.remove(&peers.identity().node_id);

            let before = clock.machine_at_origin();
            readings = read_all(clock, peers, &members, readings).await;
            let own = own_reading(clock);
            // Readings from before a suspension would support the outdated time.
            if !is_within(before, own.machine, nanos(STEP_MIN)) {
                continue;
            }

            offsets.clear();
            for (peer, reading) in &readings {
                let ahead = reading.machine.saturating_sub(own.machine) as f64 / 1e9;
                offsets.get_or_create(&PeerLabel { peer: peer.get() }).set(ahead);
            }

            let others = readings.values().copied().collect();
            let ahead = steering.update(&Clocks { own, others, members: members.len() + 1 });
            if let Some(by) = ahead.filter(|_| can_restart) {
                clock.limit_confidence(Confidence::Lost);
                return ExitError::ClockRolledBack { by };
            }

            errors.send_replace(steering.error());
            passed.send_replace(steering.passed().filter(|_| clock.is_confirmed()));
            pause(clock).await;
        }
    };

    tokio::select! {
        error = steer => error,
        never = save(dir, to_save) => never,
    }
}

/// Waits until the next comparison is due.
async fn pause(clock: &Clock) {
    if clock.is_confirmed() {
        let mut changes = clock.changes();
        let _ = timeout(SAMPLE_INTERVAL, changes.wait_for(|it| *it < Confidence::Confirmed)).await;
    } else {
        sleep(UNCONFIRMED_SAMPLE_INTERVAL).await;
    }
}

/// Our clocks. Like all readings, it refers to the origin of our monotonic clock.
fn own_reading(clock: &Clock) -> Reading {
    Reading {
        machine: clock.machine_at_origin(),
        cluster: clock.at_origin(),
        confidence: clock.confidence(),
        error: 0,
    }
}

/// Reads the clocks of the nodes that respond. The `earlier` readings only add precision.
async fn read_all(
    clock: &Clock,
    peers: &Peers,
    nodes: &BTreeSet<NodeId>,
    earlier: BTreeMap<NodeId, Reading>,
) -> BTreeMap<NodeId, Reading> {
    let requests = nodes.iter().map(async |node| {
        let reading = read(clock, peers, *node).await?;
        Some((*node, earlier.get(node).map_or(reading, |earlier| refined(reading, earlier))))
    });
    futures::future::join_all(requests).await.into_iter().flatten().collect()
}

async fn read(clock: &Clock, peers: &Peers, node: NodeId) -> Option<Reading> {
    let before = clock.elapsed();
    let reply = peers.time(node).await.ok()?;
    let error = (clock.elapsed() - before) / 2;

    let at_origin = |time: i64| time.saturating_sub(before + error);
    let confidence = match reply.cluster_unix_nanos {
        None => Confidence::Unset,
        Some(_) if reply.certain => Confidence::Certain,
        Some(_) if reply.confirmed => Confidence::Confirmed,
        Some(_) => Confidence::Lost,
    };
    let machine = at_origin(reply.unix_nanos);
    Some(Reading {
        machine,
        cluster: reply.cluster_unix_nanos.map_or(machine, at_origin),
        confidence,
        error,
    })
}

/// Corrects a reading by an earlier one that is more precise, unless the clock was stepped since.
fn refined(reading: Reading, earlier: &Reading) -> Reading {
    let is_consistent = is_within(reading.machine, earlier.machine, reading.error + earlier.error);
    if !is_consistent || reading.error <= earlier.error {
        return reading;
    }

    let cluster = reading.cluster.saturating_add(earlier.machine - reading.machine);
    Reading { cluster, confidence: reading.confidence, ..*earlier }
}

/// Reads the time that an earlier process has saved.
async fn load(dir: &Arc<DataDir>) -> Option<Passed> {
    let dir = dir.clone();
    let saved = spawn_blocking(move || dir.clock()).await.ok()?;
    saved.inspect_err(|error| tracing::warn!(%error, "cannot read the saved time")).ok()?
}

/// Keeps the saved time up to date. It runs beside the comparisons, since the disk may hang.
async fn save(dir: &Arc<DataDir>, mut passed: watch::Receiver<Option<Passed>>) -> ! {
    loop {
        let time = passed.wait_for(Option::is_some).await.ok().and_then(|time| *time);
        if let Some(time) = time {
            let dir = dir.clone();
            let saved = spawn_blocking(move || dir.save_clock(&time)).await;
            if let Ok(Err(error)) = saved {
                tracing::warn!(%error, "cannot save the time");
            }
        }
        sleep(SAVE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_more_precise_reading_is_kept_until_the_clock_is_stepped() {
        let reading = |machine, error| Reading {
            machine,
            cluster: machine + 7,
            confidence: Confidence::Certain,
            error,
        };
        let exact = reading(100, 5);
        let vague = reading(120, 50);
        assert_eq!(refined(vague, &exact), exact);
        assert_eq!(refined(exact, &vague), exact);
        assert_eq!(refined(reading(200, 50), &exact), reading(200, 50), "both cannot be true");
    }
}
