//! The health of shards as one node sees it: which have a leader, and which are under-replicated.

use std::{fmt, time::Duration};

use everlog_raft::{
    groups::{BootstrapObstacle, Group, Groups},
    health::Condition,
    transport::Peers,
};
use everlog_raft_store::StoreFault;
use everlog_types::id::ShardId;

/// A replica is caught up if it lags by at most this many entries.
pub const LAG_MAX: u64 = 1_000;
/// A leader or replica counts as live if it has responded within this time.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(3);

/// The remedy for shards without a quorum.
pub const QUORUM_ADVICE: &str =
    "Start the other nodes; if quorum is permanently lost, see `everlog cluster recover --help`";

/// The failure of a check of `/readyz`.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    #[error("the node is still starting")]
    Starting,
    #[error("the node is shutting down")]
    Stopping,
    #[error(
        "the cluster is not bootstrapped yet. Start all nodes; `everlog cluster init` bootstraps \
         a new cluster. If nodes have lost their data directories, restore them, or see `everlog \
         cluster recover --help`"
    )]
    NotBootstrapped,
    #[error(transparent)]
    Bootstrap(BootstrapObstacle),
    #[error("the node is not a member yet")]
    NotAMember,
    #[error("this node is still receiving its shards")]
    Joining,
    #[error("the first namespace is not registered yet")]
    NoNamespace,
    #[error("the node has not caught up with the cluster's settings")]
    NoSettings,
    /// The node waits for the others to restore its state, or to replace its store.
    #[error("{progress}")]
    Recovering { progress: String },
    #[error(
        "this node's replica of shard 0 is damaged, and waits for an intact copy. If no node has \
         one, see `everlog cluster recover --help`"
    )]
    MetadataDamaged,
    #[error("lagging shards: {0}")]
    Lagging(Shards),
    #[error(transparent)]
    Unhealthy(#[from] Condition),
    #[error(transparent)]
    Store(StoreFault),
}

/// The failure of a check of `/clusterz`. A `record` is the text with which the store has recorded
/// its damage.
#[derive(Debug, thiserror::Error)]
pub enum Degraded {
    #[error("shards without a leader: {0}. {QUORUM_ADVICE}")]
    Leaderless(Shards),
    #[error(
        "under-replicated shards, with fewer than {wanted} replicas: {shards}. Add nodes; if a \
         single node is intended, run `everlog cluster replicas 1`"
    )]
    TooFewVoters { wanted: usize, shards: Shards },
    #[error(
        "under-replicated shards, with fewer than {wanted} replicas live and caught up: {shards}. \
         Start or replace the nodes that are down"
    )]
    TooFewLive { wanted: usize, shards: Shards },
    #[error("a node is recovering, so its replicas do not count yet")]
    Recovering,
    #[error("new work is rejected: disks are nearly full. Free some space, or add nodes")]
    DisksFull,
    #[error("{record}. It is not repaired yet")]
    Damaged { record: String },
    #[error(
        "{record}; damaged replicas of shards: {shards}. Each is refilled once its leader has an \
         intact copy, and this disk has space for it. If no node has one, see `everlog cluster \
         recover --help`"
    )]
    DamagedReplicas { record: String, shards: Shards },
}

/// The shards that fail a check.
#[derive(Debug)]
pub struct Shards(Vec<ShardId>);

impl fmt::Display for Shards {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        to.write_str(&ids.join(" "))
    }
}

/// Fails if a shard has fewer voters than `wanted`, or fewer that are live and caught up.
pub fn check_replicas(groups: &Groups, peers: &Peers, wanted: usize) -> Result<(), Degraded> {
    shards_where(groups, |group| (1..wanted).contains(&group.voters().len()))
        .map_err(|shards| Degraded::TooFewVoters { wanted, shards })?;

    shards_where(groups, |group| {
        let mut voters = group.voters();
        voters.retain(|voter| peers.up_for(*voter, Duration::ZERO));
        // Only the leader knows the replication progress.
        if group.leadership().borrow().is_me {
            let caught_up = group.caught_up(LAG_MAX, LIVENESS_TIMEOUT);
            voters.retain(|voter| caught_up.contains(voter));
        }
        voters.len() < wanted
    })
    .map_err(|shards| Degraded::TooFewLive { wanted, shards })
}

/// Returns the shards for which this node can serve or forward requests.
pub fn shards_served(groups: &Groups, peers: &Peers) -> Vec<ShardId> {
    groups.iter().filter(|group| has_leader(group, peers)).map(Group::id).collect()
}

/// Fails with the shards that have no reachable leader.
pub fn check_leaders(groups: &Groups, peers: &Peers) -> Result<(), Degraded> {
    shards_where(groups, |group| !has_leader(group, peers)).map_err(Degraded::Leaderless)
}

/// Fails with a list of the shards for which `fails` holds, if there are any.
pub fn shards_where(groups: &Groups, fails: impl Fn(&Group) -> bool) -> Result<(), Shards> {
    let shards: Vec<_> = groups.iter().filter(|group| fails(group)).map(Group::id).collect();
    if shards.is_empty() { Ok(()) } else { Err(Shards(shards)) }
}

/// Whether the shard has a usable leader: this node with a live quorum, or a reachable peer.
fn has_leader(group: &Group, peers: &Peers) -> bool {
    let leadership = group.current_leadership();
    match leadership.leader {
        None => false,
        Some(leader) if leader != peers.identity().node_id => {
            let is_live = !group.is_observer()
                || group.notice_age().is_some_and(|age| age <= LIVENESS_TIMEOUT);
            is_live && peers.up_for(leader, Duration::ZERO)
        }
        Some(_) if !leadership.is_me => false,
        Some(_) => group.has_quorum_within(LIVENESS_TIMEOUT),
    }
}
