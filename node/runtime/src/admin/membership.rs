//! Cluster membership: adding, draining and removing nodes. This is the driver; the decisions are
//! in [`plan`].
//!
//! An operator or a joining node only changes the member list in the cluster metadata. Every node
//! reconciles with that list: it connects to the members, and reconfigures the groups that it leads
//! by joint consensus. The leader of shard 0 records in the list when all groups have finished.

pub mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_common::config::Config;
use everlog_engine::cluster::{Cluster, Member, MemberState, NodeInfo, Reply, Request};
use everlog_proto::cluster::RowCondition;
use everlog_raft::{
    data_dir::{self, DataDir},
    groups::{ChangeError, Group, Step},
    health::{Cause, Condition, NodeHealth},
    transport::{self, Source},
};
use everlog_raft_store::{Payload, threads::spawn_blocking};
use everlog_state::{base::reject::Reject, entity::entry::Entry};
use everlog_types::{
    feature_level::FEATURE_LEVEL,
    id::{NodeId, ShardId},
};
use futures::future::{join_all, join3};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    task::JoinError,
    time::{Instant, sleep, timeout},
};

use self::plan::{Change, GroupConfig, Live, Transition, View};
use super::health::NotReady;
use crate::drivers::{
    barrier,
    cluster::{self},
    context::NodeContext,
    retry::Retry,
    rpc::{Handlers, rpcs},
    state_machine::ClusterView,
};

pub const NO_QUORUM: &str = "this node cannot reach a quorum. Start the other nodes; if they are lost permanently, see \
                             `everlog cluster recover --help`";
const RECONCILE_EVERY: Duration = Duration::from_millis(250);
/// The interval once the cluster metadata has not changed for `IDLE_AFTER`.
const IDLE_RECONCILE_EVERY: Duration = Duration::from_secs(2);
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// Consecutive failures of the reconciliation after which a warning is logged.
const WARN_AFTER_FAILURES: usize = 40;
/// Safe for every change: a repeated join replaces the first one, and the others are idempotent.
const CHANGE_RETRY: Retry =
    Retry::LEADER_CHANGE.backing_off_to(RECONCILE_EVERY).timed_from_first_failure();

/// Reports a member's current name and addresses. Any node accepts it, and forwards it to the
/// leader of shard 0.
#[derive(Debug, Serialize, Deserialize)]
struct AnnounceMember(NodeInfo);

/// Succeeds if the committed configuration of the shard no longer contains the node.
#[derive(Debug, Serialize, Deserialize)]
struct ConfirmLeft {
    shard: ShardId,
    node: NodeId,
}

rpcs! {
    AnnounceMember => ();
    ConfirmLeft => ();
}

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, AnnounceMember(node)| {
        check_address(&node)?;
        // This can only fail for a malformed address.
        let _ = context.peers.learn(node.id, &node.peer_address, Source::Announcement);
        commit(&context, Request::Announce { node }).await.map(drop)
    });
    handlers.add(context, async |context, ConfirmLeft { shard, node }| {
        barrier::read_index(&context, shard).await?;
        let members = context.group(shard)?.membership();
        let has_left = members.is_stable() && !members.has(node);
        if !has_left {
            return Err(Reject::Unavailable(format!("node {node} is still in shard {shard}")));
        }
        Ok(())
    });
}

/// The name of a state in the CLI and the console.
pub fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Learner => "joining",
        MemberState::Voter => "voter",
        MemberState::Draining => "drained",
        MemberState::Leaving | MemberState::Removed => "leaving",
    }
}

/// This node's entry for the member list.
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

/// Checks a change against the nodes that are live now, and commits it to the member list.
pub async fn change(context: &NodeContext, change: Change) -> Result<Reply, Reject> {
    if let Change::Join(node) = &change {
        check_address(node)?;
    }
    let live = live(context).await;
    let cluster = context.cluster.borrow().clone();
    commit(context, view(context, &cluster).admit(change, live)?).await
}

/// Commits a request to the cluster metadata. Outlasts a leader change, but fails at once without a
/// quorum.
pub async fn commit(context: &NodeContext, request: Request) -> Result<Reply, Reject> {
    tokio::select! {
        biased;
        () = context.peers.cut_off() => Err(Reject::Unavailable(NO_QUORUM.into())),
        decided = CHANGE_RETRY.run(|| cluster::decide(context, request.clone())) => decided,
    }
}

/// Fails unless every shard has a quorum of live voters.
pub async fn check_quorums(context: &NodeContext) -> Result<(), Reject> {
    let live = live(context).await;
    let cluster = context.cluster.borrow().clone();
    view(context, &cluster).check_quorums(&live.nodes, "cannot change the membership")
}

/// The `/readyz` check that fails until this node is in the member list, and is a voter in all of
/// its shards.
pub fn check_joined(view: &ClusterView, me: NodeId) -> Result<(), NotReady> {
    match view.borrow().members.get(&me).map(|me| me.state) {
        None => Err(NotReady::NotAMember),
        Some(MemberState::Learner) => Err(NotReady::Joining),
        Some(_) => Ok(()),
    }
}

fn check_address(node: &NodeInfo) -> Result<(), Reject> {
    transport::endpoint(&node.peer_address)
        .map(drop)
        .map_err(|error| Reject::InvalidArgument(error.to_string()))
}

fn view<'a>(context: &NodeContext, cluster: &'a Cluster) -> View<'a> {
    let config = |group: &Group| {
        let members = group.membership();
        GroupConfig {
            is_stable: members.is_stable(),
            voters: members.voters,
            learners: members.learners,
        }
    };
    View { cluster, groups: context.groups.iter().map(config).collect() }
}

/// Asks the other nodes for their state.
async fn live(context: &NodeContext) -> Live {
    let mut live = Live::default();
    let mut add = |node, rows: Vec<RowCondition>| {
        live.nodes.push(node);
        for (shard, rows) in context.router.shards().zip(rows) {
            if rows == RowCondition::Suspended {
                live.damaged.insert((shard, node));
            }
        }
    };

    for (node, status) in context.peers.statuses().await {
        if !status.recovering && !status.draining {
            add(node, status.groups.iter().map(|group| group.rows()).collect());
        }
    }
    let groups = &context.groups;
    if groups.recovering().borrow().is_none() {
        add(context.me(), groups.iter().map(|group| groups.row_condition(group)).collect());
    }
    live
}

/// Paces a loop of the [`Reconciler`]: fast after a change of the cluster metadata, and slow
/// otherwise.
struct Pace {
    cluster: ClusterView,
    changed_at: Instant,
}

impl Pace {
    fn new(context: &NodeContext) -> Pace {
        Pace { cluster: context.cluster.clone(), changed_at: Instant::now() }
    }

    /// Keeps the pace fast, because the loop has work.
    fn hurry(&mut self) {
        self.changed_at = Instant::now();
    }

    async fn wait(&mut self) {
        if self.changed_at.elapsed() < IDLE_AFTER {
            sleep(RECONCILE_EVERY).await;
            if self.cluster.borrow_and_update().has_changed() {
                self.hurry();
            }
        } else if let Ok(Ok(())) = timeout(IDLE_RECONCILE_EVERY, self.cluster.changed()).await {
            self.hurry();
        }
    }
}

/// The failure of one round of the [`Reconciler`], which the next round repeats.
#[derive(Debug, thiserror::Error)]
enum ReconcileError {
    #[error("cannot change the members of shard {shard}: {error}")]
    Step { shard: ShardId, error: ChangeError },
    #[error("cannot read or update the member list: {0:?}")]
    Metadata(Reject),
    #[error(transparent)]
    DataDir(#[from] data_dir::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// The background task that reconciles this node with the member list.
pub struct Reconciler {
    pub context: NodeContext,
    pub config: Arc<Config>,
    pub dir: Arc<DataDir>,
    pub node_health: NodeHealth,
}

impl Reconciler {
    /// Runs until `stopping` becomes true.
    pub async fn run(self, mut stopping: watch::Receiver<bool>) {
        // Three loops, because reconfiguring and announcing wait for nodes that must be connected
        // first.
        tokio::select! {
            _ = join3(self.track_members(), self.reconfigure(), self.announce()) => {}
            () = everlog_common::wait_until_set(&mut stopping) => {}
        }
    }

    async fn track_members(&self) {
        let mut saved = BTreeMap::new();
        let mut is_failing = false;
        let mut pace = Pace::new(&self.context);
        loop {
            let cluster = self.context.cluster.borrow().clone();
            self.connect(&cluster);
            if cluster.members != saved {
                match self.save(&cluster).await {
                    Ok(()) => {
                        saved = cluster.members.clone();
                        is_failing = false;
                    }
                    Err(_) if is_failing => {}
                    Err(error) => {
                        is_failing = true;
                        tracing::warn!(
                            error = &error as &dyn std::error::Error,
                            "cannot save the members in the data directory"
                        );
                    }
                }
            }
            pace.wait().await;
        }
    }

    /// Updates the connections and this node's health from the list.
    fn connect(&self, cluster: &Cluster) {
        let peers = &self.context.peers;
        peers.identity().observe_feature_level(cluster.feature_level);
        peers.set_voters(self.context.groups.iter().map(Group::voters).collect());
        for Member { info, state, .. } in cluster.members.values() {
            if *state == MemberState::Removed {
                peers.forget(info.id);
            } else if let Err(error) = peers.learn(info.id, &info.peer_address, Source::Members) {
                tracing::debug!(node = info.id.get(), %error, "a member has no valid address");
            }
        }

        let why = match cluster.members.get(&self.context.me()).map(|me| me.state) {
            Some(MemberState::Draining) => Some(Condition::Drained),
            Some(MemberState::Leaving | MemberState::Removed) => Some(Condition::Leaving),
            Some(MemberState::Learner | MemberState::Voter) | None => None,
        };
        self.node_health.set(Cause::Operator, why);
    }

    /// Saves the members in the data directory, where the next start finds them before the store is
    /// open.
    async fn save(&self, cluster: &Cluster) -> Result<(), ReconcileError> {
        let voters = cluster.members.values().filter(|member| member.votes());
        let voters =
            voters.map(|member| (member.info.id, member.info.peer_address.clone())).collect();
        let removed =
            cluster.members.values().filter(|member| member.state == MemberState::Removed);
        let removed = removed.map(|member| member.info.id).collect();
        let dir = self.dir.clone();
        Ok(spawn_blocking(move || dir.remember_members(voters, removed)).await??)
    }

    /// Keeps this node's entry in the list correct. It goes through all peers, because a leader
    /// cannot reach a node whose address has changed.
    async fn announce(&self) {
        let context = &self.context;
        let me = describe(&self.config);
        // After a crash, this node's copy of the list may be stale or empty until a leader reaches
        // it.
        let mut is_confirmed = context.peers.known().is_empty();
        let mut pace = Pace::new(context);

        loop {
            pace.wait().await;
            // While this node is unreachable, its peers may have learned another address for it.
            is_confirmed &= self.node_health.check(Cause::Network).is_ok();
            if is_confirmed
                && context
                    .cluster
                    .borrow()
                    .members
                    .get(&me.id)
                    .is_none_or(|listed| listed.info == me)
            {
                continue;
            }

            pace.hurry();
            let announce = |node| context.rpc.call(node, AnnounceMember(me.clone()));
            for reply in
                join_all(context.peers.reached().into_iter().chain([me.id]).map(announce)).await
            {
                if let Err(Reject::FailedPrecondition(why) | Reject::InvalidArgument(why)) = reply {
                    return tracing::error!(
                        why,
                        "the cluster rejects the name or the address of this node"
                    );
                }
                is_confirmed |= reply.is_ok();
            }
        }
    }

    async fn reconfigure(&self) {
        let mut failures = 0;
        let mut pace = Pace::new(&self.context);
        let metadata = self.context.group(ShardId::METADATA).expect("every node has shard 0");
        let mut leadership = metadata.leadership();
        loop {
            let has_steps = !self.steps(&BTreeSet::new()).is_empty();
            let stepped = if has_steps { self.step_groups().await } else { Ok(()) };
            let result =
                stepped.and(self.record_progress().await.map_err(ReconcileError::Metadata));
            if has_steps || result.is_err() {
                pace.hurry();
            }

            failures = if result.is_ok() { 0 } else { failures + 1 };
            if failures == WARN_AFTER_FAILURES
                && let Err(error) = result
            {
                tracing::warn!(
                    %error, "a membership change is stuck; see `everlog cluster status`"
                );
            }

            // A new cluster is not ready until its first leader has created the list.
            tokio::select! {
                biased;
                Ok(()) = leadership.changed() => {}
                () = pace.wait() => {}
            }
        }
    }

    /// Takes the next step in each group that this node leads.
    async fn step_groups(&self) -> Result<(), ReconcileError> {
        let context = &self.context;
        let statuses = context.peers.statuses().await;
        let is_healthy = |node: &NodeId| {
            statuses.get(node).is_some_and(|it| {
                it.initialized
                    && it.reachable_peers.contains(&context.me().get())
                    && !(it.recovering || it.draining || it.low_disk_space)
            })
        };

        // A stale list could bring back a node that has left.
        cluster::refresh(context).await.map_err(ReconcileError::Metadata)?;
        let unhealthy = context
            .cluster
            .borrow()
            .members
            .keys()
            .copied()
            .filter(|node| !is_healthy(node))
            .collect();

        let changes = self.steps(&unhealthy).into_iter().map(|(group, step)| async move {
            let changed = group.change_members(step).await;
            changed.map_err(|error| ReconcileError::Step { shard: group.id(), error })?;
            // A former member deletes its rows only when it learns of a later entry, and the shard
            // may be idle.
            drop(group.propose(
                group.leadership().borrow().term,
                Payload::new(Entry::default().encode()),
            ));
            Ok(())
        });
        join_all(changes).await.into_iter().collect()
    }

    fn steps(&self, unhealthy: &BTreeSet<NodeId>) -> Vec<(&Group, Step)> {
        let cluster = self.context.cluster.borrow().clone();
        let mut led =
            self.context.groups.iter().filter(|group| group.current_leadership().is_me).peekable();
        if led.peek().is_none() {
            return Vec::new();
        }

        let view = view(&self.context, &cluster);
        let step = |group: &Group| {
            group.membership().next_step(&view.wanted(group.id(), unhealthy)?, self.context.me())
        };
        led.filter_map(|group| Some((group, step(group)?))).collect()
    }

    /// Records in the list how far the groups have come, if this node is the leader of shard 0.
    async fn record_progress(&self) -> Result<(), Reject> {
        let context = &self.context;
        if !context.router.is_leader(ShardId::METADATA) {
            return Ok(());
        }
        let cluster = context.cluster.borrow().clone();
        if cluster.members.is_empty() {
            return self.enroll(&cluster).await;
        }

        let name = |node| cluster.members.get(&node).map(|member| &member.info.name);
        for transition in view(context, &cluster).transitions() {
            match transition {
                Transition::Promote(node) => {
                    cluster::decide_as_leader(context, Request::Promote { node }).await?;
                    tracing::info!(
                        node = node.get(),
                        name = name(node),
                        "a node has joined, and votes in all of its shards"
                    );
                }
                Transition::ConfirmLeft(node) => {
                    for shard in context.router.shards() {
                        context.rpc.call_leader(shard, ConfirmLeft { shard, node }).await?;
                    }
                    cluster::decide_as_leader(context, Request::Left { node }).await?;
                    tracing::info!(
                        node = node.get(),
                        name = name(node),
                        "a node has left the cluster"
                    );
                }
            }
        }
        Ok(())
    }

    /// Creates the list of a new cluster from its initial Raft configuration.
    async fn enroll(&self, cluster: &Cluster) -> Result<(), Reject> {
        let info = |(id, member): (NodeId, everlog_raft_store::Member)| NodeInfo {
            id,
            name: member.peer_address.clone(),
            zone: String::new(),
            peer_address: member.peer_address,
            public_address: member.api_address,
            feature_level: cluster.feature_level,
        };
        let voters = self.context.groups.members().into_iter().map(info).collect();
        cluster::decide_as_leader(
            &self.context,
            Request::SetReplicas { replicas: self.config.raft.replicas },
        )
        .await?;
        cluster::decide_as_leader(&self.context, Request::Enroll { voters }).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commands that name a node would fail, and the first list would replace their changes.
    #[test]
    fn a_node_is_not_ready_before_the_first_member_list() {
        let (_sender, view) = watch::channel(Arc::default());
        assert!(matches!(check_joined(&view, NodeId::new(1)), Err(NotReady::NotAMember)));
    }
}
