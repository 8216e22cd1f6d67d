//! Nodes come and go.
//!
//! An operator, or a node that joins, changes the list of members in the cluster's state and nothing else. Every node
//! follows that list: it connects to the members, and moves the groups that it leads to their places. The leader of
//! shard 0 writes down when all groups have arrived. No step depends on memory, so any node may die at any time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_engine::{
    base::reject::Reject,
    cluster::{
        Cluster, FEATURE_LEVEL, Member, MemberState, NodeId, NodeInfo, Reply, Request, ShardPlacement,
    },
    entity::entry::Entry,
};
use everlog_raft_store::Payload;
use serde::{Deserialize, Serialize};

use crate::{
    admin::upgrade,
    runtime::{
        barrier,
        cluster::{self, CLUSTER_SHARD},
        context::NodeContext,
        rpc::{self, NodeMessage, NodeReply},
        state_machine::ClusterView,
    },
    server::{Node, health},
};
use everlog_common::config::Config;
use everlog_raft::{
    groups::{Group, Step, Wanted},
    health::{Cause, Grade},
    transport::{self, Source},
};

/// A change of the members that fails so often in a row is worth a warning.
const FAILURES_MIN: usize = 40;
const TRIES_MAX: usize = 10;
pub const NO_QUORUM: &str = "this node reaches no majority. Start the other nodes; if they are gone for good, see \
                               `everlog cluster recover --help`";
const LOOK_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Serialize, Deserialize)]
pub enum MemberRequest {
    /// Answered from the state of the node that is asked, also without a majority.
    List,
    Join(NodeInfo),
    Announce(NodeInfo),
    Drain(NodeId),
    Resume(NodeId),
    Remove {
        node: NodeId,
        allow_fewer_replicas: bool,
    },
    SetReplicas(u8),
    /// Raises the feature level as far as all nodes can read.
    Upgrade,
    /// For the leader of a shard: rejected unless the group has let go of a node for good.
    HasLeft {
        shard: u16,
        node: NodeId,
    },
    /// Rejected unless each shard has a quorum of live voters.
    CheckQuorums,
}

/// The members, as one node knows them.
#[derive(Debug, Serialize, Deserialize)]
pub struct Listed {
    pub members: Vec<Member>,
    pub placement: ShardPlacement,
    pub feature_level: u32,
}

/// A state in the words of operators.
pub fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Learner => "joining",
        MemberState::Voter => "voter",
        MemberState::Draining => "drained",
        MemberState::Leaving | MemberState::Removed => "leaving",
    }
}

/// This node, as the list of members should have it.
pub fn describe(config: &Config) -> NodeInfo {
    let me = config.me();
    let name = if config.name.is_empty() { me.peer.clone() } else { config.name.clone() };
    NodeInfo {
        id: me.id,
        name,
        zone: config.zone.clone(),
        peer_address: me.peer,
        public_address: me.api,
        feature_level: FEATURE_LEVEL,
    }
}

/// A node, as Raft groups have it.
pub fn addresses(node: &NodeInfo) -> everlog_raft_store::Member {
    everlog_raft_store::Member {
        peer_address: node.peer_address.clone(),
        api_address: node.public_address.clone(),
    }
}

pub async fn answer(context: &NodeContext, asked: MemberRequest) -> Result<NodeReply, Reject> {
    if let MemberRequest::Join(node) | MemberRequest::Announce(node) = &asked {
        transport::endpoint(&node.peer_address)
            .map_err(|error| Reject::InvalidArgument(error.to_string()))?;
    }
    let request = match asked {
        MemberRequest::List => {
            let cluster = context.cluster.borrow();
            let (members, placement) =
                (cluster.members.values().cloned().collect(), cluster.placement.clone());
            return Ok(NodeReply::Members(Listed {
                members,
                placement,
                feature_level: cluster.feature_level,
            }));
        }
        MemberRequest::HasLeft { shard, node } => {
            barrier::committed_here(context, shard).await?;
            let members = context.group(shard)?.membership();
            let has_left = members.is_settled() && !members.has(node);
            return has_left
                .then_some(NodeReply::Done)
                .ok_or_else(|| Reject::Unavailable(format!("shard {shard} has the node")));
        }
        MemberRequest::SetReplicas(replicas) => Request::SetReplicas { replicas },
        MemberRequest::Upgrade => upgrade::request(context, Duration::ZERO).await?,
        MemberRequest::CheckQuorums => {
            let checked = check_quorums(context, &live(context).await, "the members cannot change");
            return checked.map(|()| NodeReply::Done);
        }
        MemberRequest::Join(node) => {
            let live = live(context).await;
            let replaced = context.cluster.borrow().replaced_by(&node).next().map(|old| old.info.id);
            if let Some(old) = replaced {
                check_quorums(context, &live, &format!("cannot replace node {old}"))?;
            }
            Request::Join { node, live }
        }
        MemberRequest::Announce(node) => {
            // The address was checked above.
            let _ = context.peers.learn(node.id, &node.peer_address, Source::Announcement);
            Request::Announce { node }
        }
        MemberRequest::Drain(node) => {
            let live = live(context).await;
            check_majorities_without(context, node, &live)?;
            Request::Drain { node, live }
        }
        MemberRequest::Resume(node) => Request::Resume { node },
        MemberRequest::Remove { node, allow_fewer_replicas } => {
            let live = live(context).await;
            check_quorums(context, &live, &format!("cannot remove node {node}"))?;
            Request::Remove { node, live, allow_fewer_replicas }
        }
    };
    tokio::select! {
        biased;
        () = context.peers.cut_off() => Err(Reject::Unavailable(NO_QUORUM.into())),
        decided = decide_patiently(context, request) => decided.map(NodeReply::Cluster),
    }
}

/// A node has left only when the leader of every shard confirms it, so each shard needs a quorum.
fn check_quorums(context: &NodeContext, live: &[NodeId], failed: &str) -> Result<(), Reject> {
    let mut voters: BTreeSet<NodeId> = context.groups.iter().flat_map(Group::voters).collect();
    voters.retain(|voter| !live.contains(voter));
    let lacks_quorum = |group: &Group| {
        let voters = group.voters();
        !voters.is_empty() && 2 * voters.iter().filter(|voter| live.contains(voter)).count() <= voters.len()
    };
    health::shards_where(&context.groups, "shards without a quorum", lacks_quorum).map_err(|shards| {
        Reject::FailedPrecondition(format!(
            "{failed}: {shards}. Nodes {voters:?} are down or recovering. If a recovering node's directory is a \
             complete copy, `everlog cluster vouch NODE --confirm` lets it vote without waiting for absent nodes. {}",
            health::QUORUM_ADVICE
        ))
    })
}

/// Only the groups know where the shards are at this moment.
fn check_majorities_without(context: &NodeContext, node: NodeId, live: &[NodeId]) -> Result<(), Reject> {
    for group in context.groups.iter() {
        let voters = group.voters();
        let left = voters.iter().filter(|voter| **voter != node && live.contains(voter)).count();
        if voters.contains(&node) && 2 * left <= voters.len() {
            return Err(Reject::FailedPrecondition(format!(
                "without node {node}, shard {} would have no majority",
                group.id()
            )));
        }
    }
    Ok(())
}

/// The check of `/readyz` that fails until this node has its shards.
pub fn has_joined(view: ClusterView, me: NodeId) -> impl Fn() -> Result<(), String> + Send + Sync + 'static {
    move || {
        let members = &view.borrow().members;
        let has_joined =
            members.is_empty() || members.get(&me).is_some_and(|me| me.state != MemberState::Learner);
        if has_joined { Ok(()) } else { Err("the shards of this node are on their way to it".to_owned()) }
    }
}

/// Waits out a change of the leader. A join that is repeated replaces the first one.
async fn decide_patiently(context: &NodeContext, request: Request) -> Result<Reply, Reject> {
    for _ in 1..TRIES_MAX {
        match cluster::decide(context, request.clone()).await {
            Err(Reject::Unavailable(_)) => tokio::time::sleep(LOOK_EVERY).await,
            decided => return decided,
        }
    }
    cluster::decide(context, request).await
}

/// The nodes that a majority can count on now.
async fn live(context: &NodeContext) -> Vec<NodeId> {
    let mut others = context.peers.statuses().await;
    others.retain(|_, status| !status.recovering && !status.draining);
    let is_recovering = context.groups.recovering().borrow().is_some();
    others.into_keys().chain((!is_recovering).then_some(context.me)).collect()
}

/// Follows the list of members until the node stops.
pub async fn follow(context: NodeContext, node: Node) {
    let mut stopping = node.stopping.clone();
    let connecting = async {
        let (mut remembered, mut is_failing) = (BTreeMap::new(), false);
        loop {
            let cluster = context.cluster.borrow().clone();
            connect(&node, &cluster);
            if cluster.members != remembered {
                match remember(&node, &cluster).await {
                    Ok(()) => (remembered, is_failing) = (cluster.members.clone(), false),
                    Err(_) if std::mem::replace(&mut is_failing, true) => {}
                    Err(error) => {
                        tracing::warn!("the members are not written to the data directory: {error:#}")
                    }
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    // This waits for other nodes, and connecting to them must not wait for it.
    let changing = async {
        let mut failures = 0;
        loop {
            let changed = change_groups(&context).await.and(note_progress(&context, &node.config).await);
            failures = if changed.is_ok() { 0 } else { failures + 1 };
            if let (Err(error), FAILURES_MIN) = (changed, failures) {
                tracing::warn!(?error, "a change of the members is stuck; see `everlog cluster status`");
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    tokio::select! {
        _ = futures::future::join3(connecting, changing, announce(&context, &node)) => {}
        () = everlog_common::risen(&mut stopping) => {}
    }
}

/// Brings connections and fitness in line with the list.
fn connect(node: &Node, cluster: &Cluster) {
    node.identity.hear_feature_level(cluster.feature_level);
    node.peers.set_voters(node.groups.iter().map(Group::voters).collect());
    for Member { info, state, .. } in cluster.members.values() {
        if *state == MemberState::Removed {
            node.peers.forget(info.id);
        } else if let Err(error) = node.peers.learn(info.id, &info.peer_address, Source::Members) {
            tracing::debug!(node = info.id, %error, "a member has no address");
        }
    }
    let why = match cluster.members.get(&node.identity.node_id).map(|me| me.state) {
        Some(MemberState::Draining) => Some("the node is drained; `everlog cluster resume` ends that"),
        Some(MemberState::Leaving | MemberState::Removed) => Some("the node is leaving the cluster"),
        Some(MemberState::Learner | MemberState::Voter) | None => None,
    };
    node.node_health.set(Cause::Operator, why.map(|why| (Grade::Unhealthy, why.to_owned())));
}

/// Writes the members into the data directory.
async fn remember(node: &Node, cluster: &Cluster) -> anyhow::Result<()> {
    let voters = cluster.members.values().filter(|member| member.votes());
    let voters = voters.map(|member| (member.info.id, member.info.peer_address.clone())).collect();
    let removed = cluster.members.values().filter(|member| member.state == MemberState::Removed);
    let (removed, dir) = (removed.map(|member| member.info.id).collect(), node.dir.clone());
    Ok(tokio::task::spawn_blocking(move || dir.remember_members(voters, removed)).await??)
}

/// Corrects this node's entry in the list. The other nodes pass that on: no leader reaches a node that has moved.
async fn announce(context: &NodeContext, node: &Node) {
    let me = describe(&node.config);
    // After a kill, this node's own list may be old or empty until a leader reaches it.
    let mut is_confirmed = context.peers.known().is_empty();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        // The others may have heard another address meanwhile.
        is_confirmed &= node.node_health.check(Cause::Network).is_ok();
        if is_confirmed && context.cluster.borrow().members.get(&me.id).is_none_or(|listed| listed.info == me)
        {
            continue;
        }
        let tell =
            |node| rpc::send_to(context, node, NodeMessage::Members(MemberRequest::Announce(me.clone())));
        for answer in
            futures::future::join_all(context.peers.reached().into_iter().chain([me.id]).map(tell)).await
        {
            if let Err(Reject::FailedPrecondition(why) | Reject::InvalidArgument(why)) = answer {
                return tracing::error!(why, "the cluster rejects the name or the address of this node");
            }
            is_confirmed |= answer.is_ok();
        }
    }
}

/// Takes the next step in each group that this node leads.
async fn change_groups(context: &NodeContext) -> Result<(), Reject> {
    if steps(context, BTreeSet::new()).is_empty() {
        return Ok(());
    }
    let statuses = context.peers.statuses().await;
    let is_healthy = |node: &NodeId| {
        statuses.get(node).is_some_and(|it| {
            it.initialized
                && it.reaches.contains(&context.me)
                && !(it.recovering || it.draining || it.short_of_room)
        })
    };
    // An old list could bring back a node that has left.
    cluster::refresh(context).await?;
    let unhealthy =
        context.cluster.borrow().members.keys().copied().filter(|node| !is_healthy(node)).collect();
    let changes = steps(context, unhealthy).into_iter().map(|(group, step)| async move {
        group.change_members(step, &context.peers).await?;
        // A former member gives up its rows only for a later entry than it knows, and the shard may be idle.
        drop(group.propose(group.leadership().borrow().term, Payload::new(Entry::default().encode())));
        Ok(())
    });
    futures::future::join_all(changes)
        .await
        .into_iter()
        .collect::<Result<(), _>>()
        .map_err(Reject::Unavailable)
}

fn steps(context: &NodeContext, unhealthy: BTreeSet<NodeId>) -> Vec<(&Group, Step)> {
    let cluster = context.cluster.borrow().clone();
    let leaving: BTreeSet<NodeId> =
        cluster.members.values().filter(|it| !it.stays()).map(|it| it.info.id).collect();
    let step = |group: &Group| {
        let voters = cluster.placement.voters.get(group.id() as usize)?.clone();
        // Shard 0 tells a node that it is leaving, so it lets go last.
        let is_wanted = |member: &&Member| match group.id() == u64::from(CLUSTER_SHARD) {
            true => {
                member.stays()
                    || context.groups.iter().skip(1).any(|other| other.membership().has(member.info.id))
            }
            false => voters.contains(&member.info.id),
        };
        let members =
            cluster.active_members().filter(is_wanted).map(|it| (it.info.id, addresses(&it.info))).collect();
        let wanted = Wanted { members, voters, leaving: leaving.clone(), unhealthy: unhealthy.clone() };
        group.membership().next_step(&wanted, context.me)
    };
    let led = context.groups.iter().filter(|group| group.leadership().borrow().is_me);
    led.filter_map(|group| Some((group, step(group)?))).collect()
}

/// Writes into the list how far the groups have come.
async fn note_progress(context: &NodeContext, config: &Config) -> Result<(), Reject> {
    if !context.router.leads(CLUSTER_SHARD) {
        return Ok(());
    }
    let cluster = context.cluster.borrow().clone();
    if cluster.members.is_empty() {
        let founder = |(id, member): (NodeId, everlog_raft_store::Member)| NodeInfo {
            id,
            name: member.peer_address.clone(),
            zone: String::new(),
            peer_address: member.peer_address,
            public_address: member.api_address,
            feature_level: cluster.feature_level,
        };
        let voters = context.groups.members().into_iter().map(founder).collect();
        cluster::decide_here(context, Request::SetReplicas { replicas: config.raft.replicas }).await?;
        cluster::decide_here(context, Request::Enroll { voters }).await?;
    }
    for Member { info: NodeInfo { id: node, name, .. }, state, .. } in cluster.active_members() {
        let groups = || context.groups.iter().map(Group::membership).zip(&cluster.placement.voters);
        let has_its_shards = || {
            context.groups.members().contains_key(node)
                && groups().all(|(it, wanted)| {
                    !wanted.contains(node) || (it.is_settled() && it.voters.contains(node))
                })
        };
        if *state == MemberState::Learner && has_its_shards() {
            cluster::decide_here(context, Request::Promote { node: *node }).await?;
            tracing::info!(node, name, "a node has joined, and votes in all of its shards");
        } else if *state == MemberState::Leaving && groups().all(|(it, _)| !it.has(*node)) {
            // This node's view of a group may be from before the other one came.
            for shard in context.router.shards() {
                rpc::send(
                    context,
                    shard,
                    NodeMessage::Members(MemberRequest::HasLeft { shard, node: *node }),
                )
                .await?;
            }
            cluster::decide_here(context, Request::Left { node: *node }).await?;
            tracing::info!(node, name, "a node has left the cluster");
        }
    }
    Ok(())
}
