//! The nodes of the cluster and how they come and go.
//!
//! The placement of shards follows this list. A node joins as a learner, and is a voter once it votes in all of its
//! shards. It is leaving until no group has it any more. Its id is never used again: a node that lost its disk must not
//! vote as if it still knew what it once promised.
//!
//! `live` are the nodes that answered when the request was made.

use serde::{Deserialize, Serialize};

use super::{Cluster, FEATURE_LEVEL, MEMBERS_MAX, NODES_MAX, Record, Reply, ShardPlacement};
use crate::base::{reject::Reject, stamp::Stamp, time::Time};

pub type NodeId = u64;
type Decided = Result<(Vec<Record>, Reply), Reject>;

/// Of a name or an address.
const TEXT_BYTES_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub id: NodeId,
    /// The operator's name for it. A node that joins under this name takes its place.
    pub name: String,
    /// Nodes of one zone may fail together. Empty means a zone of its own.
    pub zone: String,
    /// Where other nodes reach it.
    pub peer_address: String,
    /// Where clients and workers reach it.
    pub public_address: String,
    /// The newest feature level that its build can read.
    pub feature_level: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub info: NodeInfo,
    pub state: MemberState,
    pub joined: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// Receives the log and does not vote.
    Learner,
    Voter,
    /// Votes, and leads nothing.
    Draining,
    /// Gone for ever; the id stays taken.
    Removed,
    /// The groups are letting go of it.
    Leaving,
}

impl Member {
    pub fn stays(&self) -> bool {
        !matches!(self.state, MemberState::Leaving | MemberState::Removed)
    }

    pub fn votes(&self) -> bool {
        matches!(self.state, MemberState::Voter | MemberState::Draining)
    }
}

impl Cluster {
    /// The members that are still there.
    pub fn active_members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.state != MemberState::Removed)
    }

    /// The members that a joining node would replace.
    pub fn replaced_by(&self, node: &NodeInfo) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.stays() && is_alike(&member.info, node))
    }

    /// The replicas that each shard should have. A cluster that has never had a second node lacks none.
    pub fn replication_factor(&self) -> usize {
        if self.members.len() > 1 { self.placement.replicas.into() } else { 1 }
    }

    fn member(&self, node: NodeId) -> Result<&Member, Reject> {
        match self.members.get(&node) {
            None => Err(Reject::NotFound(format!("node {node} is no member of the cluster"))),
            Some(member) if member.state == MemberState::Removed => Err(was_removed(node)),
            Some(member) => Ok(member),
        }
    }
}

/// The records that make a new cluster of this one's state: with one node, and with any number of shards.
pub fn force_new_cluster(cluster: &Cluster, node: NodeInfo, shards: u16, now: Time) -> Vec<Record> {
    let founded =
        Record::Founded { cluster_id: cluster.id.clone(), feature_level: cluster.feature_level, shards };
    let removed = cluster.active_members().map(|member| in_state(member, MemberState::Removed));
    let voters = vec![[node.id].into(); shards.into()];
    let placed = Record::Placed(ShardPlacement { voters, replicas: cluster.placement.replicas });
    let first = Record::Member(Member { info: node, state: MemberState::Voter, joined: now });
    removed.chain([founded, first, placed]).collect()
}

pub(super) fn enroll(cluster: &Cluster, voters: &[NodeInfo], stamp: &Stamp) -> Decided {
    voters.iter().try_for_each(|node| check(cluster, node))?;
    let voter = |node: &NodeInfo| {
        Record::Member(Member { info: node.clone(), state: MemberState::Voter, joined: stamp.now })
    };
    Ok((voters.iter().filter(|_| cluster.members.is_empty()).map(voter).collect(), Reply::Done))
}

pub(super) fn join(cluster: &Cluster, node: &NodeInfo, live: &[NodeId], stamp: &Stamp) -> Decided {
    check(cluster, node)?;
    let Some(id) = cluster.members.keys().next_back().and_then(|last| last.checked_add(1)) else {
        return Err(Reject::Unavailable("the cluster does not know its members yet".into()));
    };
    if cluster.members.len() >= MEMBERS_MAX {
        return Err(reject(format!("the cluster has had {MEMBERS_MAX} members, which is the limit")));
    }
    let (replaced, others): (Vec<&Member>, Vec<&Member>) = cluster
        .members
        .values()
        .filter(|member| member.stays())
        .partition(|member| is_alike(&member.info, node));
    let is_nowhere = |address: &str| address.starts_with("0.0.0.0:") || address.starts_with("[::]:");
    if let Some(other) = others.iter().find(|other| is_nowhere(&other.info.peer_address)) {
        return Err(reject(format!(
            "node {} names no address: start it with `peer.advertise`",
            other.info.id
        )));
    }
    if others.len() >= NODES_MAX {
        return Err(reject(format!("the cluster has {NODES_MAX} nodes, which is the limit")));
    }
    let mut records = Vec::new();
    for old in replaced {
        let NodeInfo { id, name, peer_address, .. } = &old.info;
        if live.contains(id) {
            return Err(reject(format!("node {id} has the name {name}, and is alive at {peer_address}")));
        }
        check_quorum_without(cluster, old, live)?;
        records.push(in_state(old, MemberState::Leaving));
    }
    let info = NodeInfo { id, ..node.clone() };
    records.push(Record::Member(Member { info, state: MemberState::Learner, joined: stamp.now }));
    Ok((records, Reply::Joined(id)))
}

pub(super) fn announce(cluster: &Cluster, node: &NodeInfo) -> Decided {
    check(cluster, node)?;
    let member = cluster.member(node.id)?;
    let mut others = cluster.members.values().filter(|other| other.stays() && other.info.id != node.id);
    // A node without a name goes by its address, which a member that has moved too may still be listed at.
    let is_named = node.name != node.peer_address;
    if let Some(other) = others.find(|other| is_named && other.info.name == node.name) {
        return Err(reject(format!("node {} has the name {} already", other.info.id, node.name)));
    }
    let changed =
        (member.info != *node).then(|| Record::Member(Member { info: node.clone(), ..member.clone() }));
    Ok((changed.into_iter().collect(), Reply::Done))
}

/// Moves a member on if it is in the state `from`. In any other state it stays.
pub(super) fn advance(cluster: &Cluster, node: NodeId, from: MemberState, to: MemberState) -> Decided {
    let member = cluster.member(node)?;
    Ok(((member.state == from).then(|| in_state(member, to)).into_iter().collect(), Reply::Done))
}

pub(super) fn drain(cluster: &Cluster, node: NodeId, live: &[NodeId]) -> Decided {
    if !cluster.member(node)?.votes() {
        return Err(reject(format!("node {node} is joining or leaving, and cannot be drained")));
    }
    let others = || cluster.active_members().filter(|other| other.votes() && other.info.id != node);
    if let Some(other) = others().find(|other| other.state == MemberState::Draining) {
        return Err(reject(format!("node {} is drained already; drain one node at a time", other.info.id)));
    }
    let (alive, voters) =
        (others().filter(|other| live.contains(&other.info.id)).count(), others().count() + 1);
    if alive <= voters / 2 {
        return Err(no_quorum(node, alive, voters));
    }
    advance(cluster, node, MemberState::Voter, MemberState::Draining)
}

pub(super) fn remove(
    cluster: &Cluster,
    node: NodeId,
    live: &[NodeId],
    allow_fewer_replicas: bool,
) -> Decided {
    if cluster.members.get(&node).is_some_and(|member| !member.stays()) {
        return Ok((Vec::new(), Reply::Done));
    }
    let member = cluster.member(node)?;
    check_quorum_without(cluster, member, live)?;
    let left = cluster.members.values().filter(|member| member.stays()).count() - 1;
    let replicas = cluster.replication_factor();
    if member.votes() && left < replicas && !allow_fewer_replicas {
        return Err(reject(format!(
            "cannot remove node {node}: each shard would have {left} of {replicas} replicas. Add a node first, \
             or accept that with --allow-fewer-replicas"
        )));
    }
    Ok((vec![in_state(member, MemberState::Leaving)], Reply::Done))
}

/// A drained node does not count as alive: it may be stopped at any moment.
fn check_quorum_without(cluster: &Cluster, member: &Member, live: &[NodeId]) -> Result<(), Reject> {
    let node = member.info.id;
    let others = || cluster.active_members().filter(|other| other.votes() && other.info.id != node);
    let alive =
        others().filter(|other| other.state == MemberState::Voter && live.contains(&other.info.id)).count();
    match others().count() {
        _ if !member.votes() => Ok(()),
        0 => Err(reject(format!("node {node} is the last voter"))),
        voters if alive <= voters / 2 => Err(no_quorum(node, alive, voters)),
        _ => Ok(()),
    }
}

pub(super) fn raise_feature_level(cluster: &Cluster, level: u32) -> Decided {
    if level <= cluster.feature_level {
        return Ok((Vec::new(), Reply::Done));
    }
    if level > FEATURE_LEVEL {
        return Err(reject(format!("this build knows feature levels up to {FEATURE_LEVEL}")));
    }
    if let Some(behind) = cluster.active_members().find(|member| member.info.feature_level < level) {
        return Err(reject(format!(
            "node {} reads feature levels up to {}",
            behind.info.id, behind.info.feature_level
        )));
    }
    Ok((vec![Record::FeatureLevelRaised { level }], Reply::Done))
}

fn check(cluster: &Cluster, node: &NodeInfo) -> Result<(), Reject> {
    let is_healthy = |text: &String| (1..=TEXT_BYTES_MAX).contains(&text.len());
    if ![&node.name, &node.peer_address, &node.public_address].into_iter().all(is_healthy)
        || node.zone.len() > TEXT_BYTES_MAX
    {
        return Err(Reject::InvalidArgument(format!(
            "a node's name, zone and addresses have 1 to {TEXT_BYTES_MAX} bytes"
        )));
    }
    if node.feature_level < cluster.feature_level {
        return Err(reject(format!(
            "node {} reads feature level {}, the cluster writes {}: upgrade the node first",
            node.name, node.feature_level, cluster.feature_level
        )));
    }
    Ok(())
}

fn is_alike(one: &NodeInfo, other: &NodeInfo) -> bool {
    one.name == other.name || one.peer_address == other.peer_address
}

fn in_state(member: &Member, state: MemberState) -> Record {
    Record::Member(Member { state, ..member.clone() })
}

fn no_quorum(node: NodeId, alive: usize, voters: usize) -> Reject {
    reject(format!(
        "without node {node}, {alive} of {voters} voters would be in service, which is no majority"
    ))
}

fn was_removed(node: NodeId) -> Reject {
    reject(format!("node {node} was removed from the cluster"))
}

fn reject(message: String) -> Reject {
    Reject::FailedPrecondition(message)
}
