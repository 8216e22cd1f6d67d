//! Readiness checks of a node, and health checks of the cluster.
//!
//! A node is ready unless another node would serve its clients better. A fault that all nodes share
//! must not remove them all from a load balancer, so it fails a cluster check instead.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use everlog_common::clock;
use everlog_proto::cluster::StatusReply;
use everlog_raft::{
    groups::{BootstrapObstacle, Group, Groups},
    health::{Cause, Condition},
    transport::Peers,
};
use everlog_types::{
    id::{NodeId, ShardId},
    mutant::{self, Mutant},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Node;
use crate::admin::health::{
    Degraded, LAG_MAX, NotReady, check_leaders, shards_served, shards_where,
};

/// A starting node that has found leaders for some shards waits this long for the rest.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const COMPARE_INTERVAL: Duration = Duration::from_millis(500);

/// Adds the checks of `/clusterz`. Each one also fails `everlog cluster status`, and has a metric.
pub(super) fn check_cluster(node: &Node) {
    let checks = &node.cluster_health;
    let groups = node.groups.clone();
    let peers = node.peers.clone();
    checks.check("leaders", move || check_leaders(&groups, &peers));

    let disk_space = node.disk_space.clone();
    checks.check(
        "admission",
        move || {
            if disk_space.is_low() { Err(Degraded::DisksFull) } else { Ok(()) }
        },
    );

    let expiry = node.expiry.clone();
    checks.check("expiry", move || expiry.check());

    let store = node.store.clone();
    let groups = node.groups.clone();
    checks.check("damage", move || {
        let Some(record) = store.damage() else { return Ok(()) };
        match shards_where(&groups, |group| store.is_damaged(group.id().group())) {
            Ok(()) => Err(Degraded::Damaged { record }),
            Err(shards) => Err(Degraded::DamagedReplicas { record, shards }),
        }
    });
}

/// Adds the checks of `/readyz`.
pub(super) fn check_readiness(node: &Node, coverage: Coverage, draining: Arc<AtomicBool>) {
    let Node { health, dir, store, groups, peers, node_health, .. } = node;
    health.check("not-stopping", move || {
        if draining.load(Ordering::Relaxed) { Err(NotReady::Stopping) } else { Ok(()) }
    });

    let dir = dir.clone();
    let obstacles = node.admin.obstacles.clone();
    health.check("bootstrapped", move || match &obstacles.borrow().own {
        _ if dir.initialized() => Ok(()),
        Some(taken @ BootstrapObstacle::AddressTaken(_)) => Err(NotReady::Bootstrap(taken.clone())),
        _ => Err(NotReady::NotBootstrapped),
    });

    let checked = groups.clone();
    health.check("recovered", move || {
        checked
            .recovering()
            .borrow()
            .clone()
            .map_or(Ok(()), |progress| Err(NotReady::Recovering { progress }))
    });

    let checked = groups.clone();
    let me = peers.identity().node_id;
    let operator = node_health.clone();
    health.check("member", move || {
        operator.check(Cause::Operator).and(operator.check(Cause::Network))?;
        if checked.members().contains_key(&me) { Ok(()) } else { Err(NotReady::NotAMember) }
    });

    let clock = node.clock.clone();
    let skew = node_health.clone();
    health.check("clock", move || {
        skew.check(Cause::Clock)?;
        if clock.is_confirmed() { Ok(()) } else { Err(Condition::ClockUnchecked) }
    });

    let latency = node_health.clone();
    health.check("latency", move || latency.check(Cause::Slow));

    let store = store.clone();
    let node_health = node_health.clone();
    health.check("disk", move || match store.fault() {
        Some(fault) => Err(NotReady::Store(fault)),
        None => node_health.check(Cause::Disk).map_err(NotReady::Unhealthy),
    });

    let checked = groups.clone();
    let peers = peers.clone();
    health.check("leaders", move || {
        let Err(why) = check_leaders(&checked, &peers) else {
            coverage.0.lock().has_started = true;
            return Ok(());
        };
        if coverage.0.lock().suffices(shards_served(&checked, &peers).len()) {
            Ok(())
        } else {
            Err(why)
        }
    });

    let checked = groups.clone();
    health.check("applied", move || {
        if checked.get(ShardId::METADATA).is_ok_and(Group::is_suspended) {
            return Err(NotReady::MetadataDamaged);
        }

        shards_where(&checked, |group| {
            let status = group.status();
            let is_lagging = status.commit_index > status.applied_index + LAG_MAX;
            if group.id() == ShardId::METADATA {
                return is_lagging;
            }

            // A shard that is still moving to this node, or is being refilled, does not affect
            // readiness.
            is_lagging && status.voters.contains(&me.get()) && !group.is_suspended()
        })
        .map_err(NotReady::Lagging)
    });
}

/// Compares the number of shards that this node serves with what other nodes serve. Cloning is
/// cheap.
#[derive(Clone, Default)]
pub(super) struct Coverage(Arc<Mutex<CoverageState>>);

#[derive(Default)]
struct CoverageState {
    /// The initial elections have finished.
    has_started: bool,
    /// The most shards that another ready node serves, if that exceeds this node's number;
    /// otherwise zero.
    better: usize,
}

impl CoverageState {
    /// Whether a node that serves `served` shards should receive traffic.
    fn suffices(&self, served: usize) -> bool {
        self.has_started
            && served > 0
            && served >= self.better
            && !mutant::is(Mutant::ReadinessNeedsAllShards)
    }
}

impl Coverage {
    /// Keeps the comparison up to date. Never returns.
    pub(super) async fn compare(&self, groups: &Groups, peers: &Peers) {
        let all = groups.iter().count();
        let mut serving_since = None;
        let mut ticks = clock::ticks(COMPARE_INTERVAL);
        loop {
            let mut mine = shards_served(groups, peers);
            let before = mine.len();
            let mut others = BTreeMap::new();
            if before < all {
                others = peers.statuses().await;
                // Sampled again, so that a leader change during the requests does not count as a
                // difference.
                mine = shards_served(groups, peers);
            }

            let mine: Vec<u64> = mine.into_iter().map(ShardId::group).collect();
            let served = before.max(mine.len());
            let most = most_served(&others, peers.identity().node_id, &mine);

            serving_since = (served > 0).then(|| serving_since.unwrap_or_else(Instant::now));
            {
                let mut state = self.0.lock();
                state.better = if most > served { most } else { 0 };
                state.has_started |= served == all
                    || serving_since.is_some_and(|since| since.elapsed() >= START_TIMEOUT);
            }

            ticks.tick().await;
        }
    }
}

/// The most shards that any ready node serves. A follower does not notice that its leader has lost
/// quorum, so a shard counts only if its leader serves it too, or has not responded.
fn most_served(others: &BTreeMap<NodeId, StatusReply>, me: NodeId, mine: &[u64]) -> usize {
    let served_by = |node: NodeId| {
        if node == me { Some(mine) } else { Some(&*others.get(&node)?.shards_served) }
    };
    let served = |status: &StatusReply| {
        let claimed =
            status.groups.iter().filter(|view| status.shards_served.contains(&view.group));
        claimed
            .filter(|view| {
                served_by(NodeId::new(view.leader))
                    .is_none_or(|shards| shards.contains(&view.group))
            })
            .count()
    };
    others.values().filter(|status| status.ready).map(served).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use everlog_proto::cluster::GroupStatus;

    use super::*;

    #[test]
    fn a_follower_of_a_leader_without_a_quorum_serves_no_better() {
        let view = |(group, leader)| GroupStatus { group, leader, ..GroupStatus::default() };
        let groups = [(0, 1), (1, 2), (2, 3)].map(view).into();
        let other = StatusReply {
            ready: true,
            shards_served: vec![0, 1, 2],
            groups,
            ..StatusReply::default()
        };
        let others = BTreeMap::from([(NodeId::new(2), other)]);
        assert_eq!(
            [
                most_served(&others, NodeId::new(1), &[1]),
                most_served(&others, NodeId::new(1), &[0, 1])
            ],
            [2, 3]
        );
    }

    #[test]
    fn some_shards_suffice_after_the_start_unless_another_node_serves_more() {
        let suffices =
            |has_started, better, served| CoverageState { has_started, better }.suffices(served);
        assert!(suffices(true, 0, 1) && suffices(true, 9, 9));
        assert!(!suffices(true, 0, 0) && !suffices(true, 9, 8) && !suffices(false, 0, 8));
    }
}
