//! The checks of a node's readiness, and those of the cluster's health.
//!
//! A node is ready unless another node would serve its callers better. A fault that all nodes share must not take
//! them all out of a load balancer, so it fails a check of the cluster instead.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use everlog_proto::cluster::StatusReply;

use super::Node;
use everlog_raft::{
    groups::{Group, Groups},
    health::Cause,
    transport::Peers,
};

/// A replica is caught up if it is no further behind than this.
const LAG_MAX: u64 = 1_000;
/// A leader or a replica counts if it was confirmed within this time.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A starting node that has found some leaders waits so long for the others.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const COMPARE_EVERY: Duration = Duration::from_millis(500);

/// The remedy for shards without a quorum.
pub const QUORUM_ADVICE: &str =
    "Start the other nodes; if a quorum is gone for good, see `everlog cluster recover --help`";

/// Adds the checks of `/clusterz`. Each one also fails `everlog cluster status`, and has a metric.
pub(super) fn check_cluster(node: &Node) {
    let checks = &node.cluster_health;
    let (groups, peers) = (node.groups.clone(), node.peers.clone());
    checks.check("leaders", move || all_led(&groups, &peers));
    let disk_space = node.disk_space.clone();
    checks.check("admission", move || match disk_space.is_short() {
        true => Err("new work is rejected: disks are nearly full. Free some space, or add nodes".to_owned()),
        false => Ok(()),
    });
    let expiry = node.expiry.clone();
    checks.check("expiry", move || expiry.check());
    let store = node.store.clone();
    checks.check("damage", move || match store.damage() {
        Some(why) => Err(format!(
            "{why}. The node is refilled once all others have caught up and its disk has space for a second copy; or \
             start it with an empty directory. If no node has good data, see `everlog cluster recover --help`"
        )),
        None => Ok(()),
    });
}

/// Adds the checks of `/readyz`.
pub(super) fn check_readiness(node: &Node, reach: Reach, draining: Arc<AtomicBool>) {
    let Node { health, dir, store, groups, peers, node_health, .. } = node;
    health.check("not-stopping", move || match draining.load(Ordering::Relaxed) {
        true => Err("the node is about to stop".to_owned()),
        false => Ok(()),
    });
    let dir = dir.clone();
    health.check("formed", move || match dir.initialized() {
        true => Ok(()),
        false => Err("the cluster is not formed yet. Start all nodes; `everlog cluster init` forms a new cluster. If \
                      nodes have lost their data directories, put them back, or see `everlog cluster recover --help`"
            .to_owned()),
    });
    let checked = groups.clone();
    health.check("recovered", move || checked.recovering().borrow().clone().map_or(Ok(()), Err));
    let (checked, me, operator) = (groups.clone(), peers.identity().node_id, node_health.clone());
    health.check("member", move || {
        operator.check(Cause::Operator).and(operator.check(Cause::Network))?;
        if checked.members().contains_key(&me) { Ok(()) } else { Err("the node is no member yet".to_owned()) }
    });
    let clock = node_health.clone();
    health.check("clock", move || clock.check(Cause::Clock));
    let (store, node_health) = (store.clone(), node_health.clone());
    health.check("disk", move || match store.trouble() {
        Some(trouble) => Err(trouble.why),
        None => node_health.check(Cause::Disk),
    });
    let (checked, peers) = (groups.clone(), peers.clone());
    health.check("leaders", move || {
        let Err(why) = all_led(&checked, &peers) else {
            reach.state().has_started = true;
            return Ok(());
        };
        if reach.state().suffices(shards_served(&checked, &peers).len()) { Ok(()) } else { Err(why) }
    });
    let checked = groups.clone();
    health.check("applied", move || {
        shards_where(&checked, "shards that are behind", |group| {
            let status = group.status();
            // Nobody waits for a shard that is on its way here.
            let is_needed = group.id() == 0 || status.voters.contains(&me);
            is_needed && status.commit_index > status.applied_index + LAG_MAX
        })
    });
}

/// Compares the shards that this node serves with those that other nodes serve. A cheap handle.
#[derive(Clone, Default)]
pub(super) struct Reach(Arc<Mutex<ReachState>>);

#[derive(Default)]
struct ReachState {
    /// The first elections are over.
    has_started: bool,
    /// The shards that a ready node serves, if they were more than those served here.
    better: usize,
}

impl ReachState {
    /// Whether a node that serves only so many shards should get calls.
    fn suffices(&self, served: usize) -> bool {
        self.has_started && served > 0 && served >= self.better
    }
}

impl Reach {
    /// Keeps the comparison up to date, for ever.
    pub(super) async fn compare(&self, groups: &Groups, peers: &Peers) {
        let (all, mut serving_since) = (groups.iter().count(), None);
        loop {
            let before = shards_served(groups, peers).len();
            let others = if before < all { peers.statuses().await } else { BTreeMap::new() };
            // A leader that is lost or elected during the requests makes no node better than another.
            let mine = shards_served(groups, peers);
            let (served, most) =
                (before.max(mine.len()), most_served(&others, peers.identity().node_id, &mine));
            serving_since = (served > 0).then(|| serving_since.unwrap_or_else(Instant::now));
            {
                let mut state = self.state();
                state.better = if most > served { most } else { 0 };
                state.has_started |=
                    served == all || serving_since.is_some_and(|since| since.elapsed() >= START_TIMEOUT);
            }
            tokio::time::sleep(COMPARE_EVERY).await;
        }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, ReachState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The most shards that a ready node serves. A follower does not notice that its leader has lost the quorum, so a
/// shard counts only if its leader, where that one has answered, serves it too.
fn most_served(others: &BTreeMap<u64, StatusReply>, me: u64, mine: &[u64]) -> usize {
    let served_by =
        |node: u64| if node == me { Some(mine) } else { Some(&*others.get(&node)?.shards_served) };
    let served = |status: &StatusReply| {
        let claimed = status.groups.iter().filter(|view| status.shards_served.contains(&view.group));
        claimed
            .filter(|view| served_by(view.leader).is_none_or(|shards| shards.contains(&view.group)))
            .count()
    };
    others.values().filter(|status| status.ready).map(served).max().unwrap_or_default()
}

/// Fails if a shard has fewer voters than `wanted`, or fewer that are live and caught up.
pub fn check_replicas(groups: &Groups, peers: &Peers, wanted: usize) -> Result<(), String> {
    let what = format!("under-replicated shards, with fewer than {wanted} replicas");
    shards_where(groups, &what, |group| (1..wanted).contains(&group.voters().len())).map_err(|shards| {
        format!("{shards}. Add nodes; if a single node is intended, run `everlog cluster replicas 1`")
    })?;
    let what = format!("under-replicated shards, with fewer than {wanted} replicas live and caught up");
    shards_where(groups, &what, |group| {
        let mut voters = group.voters();
        voters.retain(|voter| peers.up_for(*voter, Duration::ZERO));
        // Only the leader knows how far the replicas are.
        if group.leadership().borrow().is_me {
            let caught_up = group.caught_up(LAG_MAX, SILENCE_MAX);
            voters.retain(|voter| caught_up.contains(voter));
        }
        voters.len() < wanted
    })
    .map_err(|shards| format!("{shards}. Start or replace the nodes that are down"))
}

/// The shards whose requests can be answered from here.
pub(crate) fn shards_served(groups: &Groups, peers: &Peers) -> Vec<u64> {
    groups.iter().filter(|group| is_led(group, peers)).map(Group::id).collect()
}

fn all_led(groups: &Groups, peers: &Peers) -> Result<(), String> {
    shards_where(groups, "shards without a leader", |group| !is_led(group, peers))
        .map_err(|shards| format!("{shards}. {QUORUM_ADVICE}"))
}

/// Fails with a list of the shards for which `fails` holds, if there are any.
pub fn shards_where(groups: &Groups, what: &str, fails: impl Fn(&Group) -> bool) -> Result<(), String> {
    let shards: Vec<String> =
        groups.iter().filter(|group| fails(group)).map(|group| group.id().to_string()).collect();
    if shards.is_empty() { Ok(()) } else { Err(format!("{what}: {}", shards.join(" "))) }
}

/// Whether requests for the shard can be answered from here: by this node, if a quorum still follows
/// it, or by a leader that can be reached.
fn is_led(group: &Group, peers: &Peers) -> bool {
    let leadership = *group.leadership().borrow();
    match leadership.leader {
        None => false,
        Some(leader) if leader != peers.identity().node_id => {
            let is_heard = !group.is_observer() || group.notice_age().is_some_and(|age| age <= SILENCE_MAX);
            is_heard && peers.up_for(leader, Duration::ZERO)
        }
        Some(_) if !leadership.is_me => false,
        Some(_) => group.voters().len() == 1 || group.quorum_age().is_some_and(|age| age <= SILENCE_MAX),
    }
}

#[cfg(test)]
mod tests {
    use everlog_proto::cluster::GroupStatus;

    use super::*;

    #[test]
    fn a_follower_of_a_leader_without_a_quorum_serves_no_better() {
        let view = |(group, leader)| GroupStatus { group, leader, ..GroupStatus::default() };
        let groups = [(0, 1), (1, 2), (2, 3)].map(view).into();
        let other =
            StatusReply { ready: true, shards_served: vec![0, 1, 2], groups, ..StatusReply::default() };
        let others = BTreeMap::from([(2, other)]);
        assert_eq!([most_served(&others, 1, &[1]), most_served(&others, 1, &[0, 1])], [2, 3]);
    }

    #[test]
    fn some_shards_suffice_after_the_start_unless_another_node_serves_more() {
        let suffices = |has_started, better, served| ReachState { has_started, better }.suffices(served);
        assert!(suffices(true, 0, 1) && suffices(true, 9, 9));
        assert!(!suffices(true, 0, 0) && !suffices(true, 9, 8) && !suffices(false, 0, 8));
    }
}
