//! Cluster bootstrap, which happens once.
//!
//! Nodes start without a cluster id and reject all Raft messages. One of them bootstraps: the
//! lowest id with `bootstrap_expect`, or the one that an operator chose. It waits until it reaches
//! all others, generates a cluster id, sends it to each of them, and only then writes the first
//! entry of every group. Each step is durable before the next, so bootstrap resumes after a crash.
//!
//! Every node has the id before any group exists. So a node without an id that finds its cluster
//! bootstrapped has lost its data, and must recover before it votes.
//!
//! A cluster may have grown beyond the configured members. If those have all lost their data, only
//! the calls of the later members show that the cluster exists. So a node does not bootstrap
//! while it receives them, and one that has just bootstrapped stops.
//!
//! A node of an existing cluster also checks its peers. If most of them are in another cluster, it
//! has the wrong data directory or the wrong addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::cluster as proto;
use everlog_raft_store::Member;
use everlog_types::id::NodeId;
use tokio::{sync::watch, time::Instant};
use tonic::Status;

use super::control::Command;
use super::{Error, Groups};
use crate::data_dir::{DataDir, LossKind};
use crate::transport::{self, ForeignCall, Peers};
use everlog_common::config;
use everlog_common::random;

/// Interval between polls of the other nodes.
const POLL_EVERY: Duration = Duration::from_millis(150);
/// Interval between attempts to find another node of this cluster.
const FIND_EVERY: Duration = Duration::from_secs(1);
/// Maximum wait for the peer connections before the groups are initialized without them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_POLL_EVERY: Duration = Duration::from_millis(10);
/// The time in which the members of an existing cluster call a port that has opened.
pub const BOOTSTRAP_DELAY: Duration = transport::REDIAL_EVERY.saturating_mul(2);
/// A new cluster yields to an existing one for this long: its members may be slow to find a machine
/// that was down. Later, the caller is more likely the remnant of a cluster that was given up.
const PROBATION: Duration = Duration::from_secs(60);
/// The members of a living cluster repeat their calls much sooner. A stray call blocks no longer.
const FOREIGN_CALL_VALID_FOR: Duration = Duration::from_secs(30);

/// The inputs of [`bootstrap`].
pub struct Bootstrap {
    pub me: NodeId,
    /// The initial members.
    pub members: Vec<config::Member>,
    pub dir: Arc<DataDir>,
    pub groups: Groups,
    pub peers: Peers,
    /// Becomes true when this node is to bootstrap the cluster.
    pub requested: watch::Receiver<bool>,
    /// How long this node listens for an existing cluster before it bootstraps one.
    pub delay: Duration,
    pub obstacles: watch::Sender<Obstacles>,
}

/// The reasons why the cluster is not bootstrapped yet.
#[derive(Clone, Debug)]
pub struct Obstacles {
    /// A peer that this node cannot reach, and why.
    pub own: Option<BootstrapObstacle>,
    /// The same, or else an obstacle that another node reports.
    pub any: Option<BootstrapObstacle>,
}

/// A reason why the bootstrap has to wait.
#[derive(Clone, Debug, thiserror::Error)]
pub enum BootstrapObstacle {
    #[error("it has not contacted its peers yet")]
    NotPolled,
    #[error("node {node} at {address}: {}", status.message())]
    Unreachable { node: NodeId, address: String, status: Status },
    /// The obstacle in the status of another node.
    #[error("node {node} reports: {report}")]
    Reported { node: NodeId, report: String },
    #[error("node {node} lists the peers {theirs:?}, and node {me} {ours:?}")]
    OtherPeers { node: NodeId, theirs: BTreeSet<NodeId>, me: NodeId, ours: BTreeSet<NodeId> },
    #[error(
        "{0}, so a bootstrap would start a second cluster. Restart this node with `--join ADDRESS`; \
         for a new cluster, stop all nodes of that one first"
    )]
    AddressTaken(ForeignCall),
}

impl Default for Obstacles {
    fn default() -> Obstacles {
        let own = Some(BootstrapObstacle::NotPolled);
        Obstacles { any: own.clone(), own }
    }
}

/// Returns when the cluster is bootstrapped and this node is part of it. Fails if it never can be.
pub async fn bootstrap(task: Bootstrap) -> Result<(), Error> {
    let not_before = Instant::now() + task.delay;
    let mut is_founder = task.dir.cluster_id().is_none();
    let (mut is_logged, mut is_warned) = (false, false);
    loop {
        if task.is_bootstrapped() {
            task.dir.mark_initialized()?;
            let probation = async { if is_founder { task.probation().await } else { Ok(()) } };
            return futures::future::try_join(task.find_own_cluster(), probation).await.map(drop);
        }

        // A joining node knows more peers than are configured, and waits for the leaders to contact
        // it.
        let requested = *task.requested.borrow() && task.peers.known().len() < task.members.len();
        let found = task.poll_peers().await?;
        is_founder &= task.dir.recovering().is_none();
        match found {
            Found::AllWaiting if requested && Instant::now() < not_before => {
                tokio::time::sleep_until(not_before).await;
                continue;
            }
            Found::AllWaiting if requested => task.initialize().await?,
            Found::AllWaiting => {}
            Found::Missing(why @ BootstrapObstacle::AddressTaken(_)) if !is_warned => {
                is_warned = true;
                tracing::error!("cannot bootstrap: {why}");
            }
            Found::Missing(why) => {
                if !is_logged {
                    is_logged = true;
                    tracing::info!(why = why.to_string(), "waiting for the other nodes");
                }
            }
            Found::Bootstrapped => {}
        }

        if !task.is_bootstrapped() {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
}

/// Activates the groups, or starts recovery if the directory records a cluster and a log is
/// missing. Must be called before the peer port opens: a node that has lost its log must not cast a
/// single vote.
///
/// # Errors
///
/// If a log is missing and there is no other node to recover it from.
pub async fn activate_groups(
    dir: &DataDir,
    groups: &Groups,
    has_others: bool,
) -> Result<(), Error> {
    if dir.initialized() && dir.recovering().is_none() {
        for group in groups.iter() {
            if group.raft().is_initialized().await.unwrap_or(true) {
                continue;
            }

            if !has_others {
                return Err(Error::LogLost { group: group.id(), path: dir.path().to_owned() });
            }

            let why =
                format!("the log of group {} in {} is gone", group.id(), dir.path().display());
            dir.begin_recovery(LossKind::Total, &why)?;
            break;
        }
    }

    match dir.recovering() {
        Some(_) => groups.distrust(),
        None => groups.trust(),
    }
    Ok(())
}

/// Whether the nodes that were `found` are of one cluster, which has removed node `me` or all the
/// other initial members, as a restore and a recovery do. An empty node then cannot recover under
/// its configured id, and joins under a new one.
pub fn is_superseded(me: NodeId, initial: &[config::Member], found: &[proto::StatusReply]) -> bool {
    let clusters =
        BTreeSet::from_iter(found.iter().map(|it| &it.cluster_id).filter(|id| !id.is_empty()));
    let supersedes = |removed: &[u64]| {
        removed.contains(&me.get())
            || initial.iter().all(|it| it.id == me || removed.contains(&it.id.get()))
    };
    clusters.len() == 1 && found.iter().any(|status| supersedes(&status.removed))
}

/// The result of polling the other nodes.
enum Found {
    /// All are reachable, and none is part of a bootstrapped cluster.
    AllWaiting,
    /// This node's cluster is bootstrapped. Its leaders will contact the groups.
    Bootstrapped,
    Missing(BootstrapObstacle),
}

/// Requests the status of whichever node listens at `address`.
async fn status_at(peers: &Peers, address: &str) -> Result<proto::StatusReply, Status> {
    let request = async {
        let mut client = peers.dialer().admin_client(address).await?;
        Ok(client.status(proto::StatusRequest {}).await?.into_inner())
    };
    let silent = |_| Err(Status::deadline_exceeded("no answer"));
    tokio::time::timeout(transport::STATUS_TIMEOUT, request).await.unwrap_or_else(silent)
}

impl Bootstrap {
    /// Fails if an existing cluster calls for this node during the [`PROBATION`]. The node then
    /// counts as removed, so that a supervisor cannot start it again. A call for another id is no
    /// reason for that: it may come from an outdated DNS entry.
    async fn probation(&self) -> Result<(), Error> {
        let is_claim = |call: &ForeignCall| call.target == self.me && self.is_foreign(call);
        let mut calls = self.peers.foreign_call();
        let claim = async { calls.wait_for(|it| it.iter().any(is_claim)).await.ok()?.clone() };
        let Ok(Some(call)) = tokio::time::timeout(PROBATION, claim).await else { return Ok(()) };

        self.dir.remember_members(BTreeMap::new(), [self.me].into())?;
        Err(Error::SecondCluster { call, path: self.dir.path().to_owned() })
    }

    /// False if this node has entered the caller's cluster since the call.
    fn is_foreign(&self, call: &ForeignCall) -> bool {
        self.peers.identity().cluster_id() != Some(&call.cluster)
    }

    /// Returns when another node of this cluster answers. Fails if most of the others belong to
    /// another cluster. A single such node is tolerated: it is the misconfigured one.
    async fn find_own_cluster(&self) -> Result<(), Error> {
        let ours = self.dir.cluster_id().unwrap_or_default();
        let mut foreign = BTreeMap::new();
        loop {
            let others = self.peers.known();
            let answers = others
                .iter()
                .map(|member| async move { (member, status_at(&self.peers, &member.1).await) });
            for ((node, address), answer) in futures::future::join_all(answers).await {
                match answer {
                    Ok(status) if status.cluster_id == ours => return Ok(()),
                    Ok(status) if !status.cluster_id.is_empty() => {
                        foreign.insert(*node, (address.clone(), status.cluster_id));
                    }
                    // No evidence either way.
                    Ok(_) | Err(_) => {}
                }
            }

            if others.is_empty() {
                return self.check_no_other_cluster(&ours).await;
            }
            if let Some((id, (address, theirs))) = foreign.first_key_value()
                && foreign.len() * 2 > others.len()
            {
                return Err(Error::ForeignDirectory {
                    path: self.dir.path().to_owned(),
                    ours,
                    node: *id,
                    address: address.clone(),
                    theirs: theirs.clone(),
                });
            }

            tokio::time::sleep(FIND_EVERY).await;
        }
    }

    /// Keeps a restored or recovered node from serving beside its former cluster, or beside another
    /// restored node. A load balancer would divide the writes between them.
    async fn check_no_other_cluster(&self, ours: &str) -> Result<(), Error> {
        match self
            .neighbours()
            .await
            .iter()
            .find(|it| !it.cluster_id.is_empty() && it.cluster_id != ours)
        {
            None => Ok(()),
            Some(other) => Err(Error::TwoClusters {
                ours: ours.to_owned(),
                node: NodeId::new(other.node_id),
                theirs: other.cluster_id.clone(),
            }),
        }
    }

    /// The nodes that respond at the addresses of the other initial members, whatever their ids.
    async fn neighbours(&self) -> Vec<proto::StatusReply> {
        let others = self.members.iter().filter(|member| member.id != self.me);
        let answers =
            futures::future::join_all(others.map(|other| status_at(&self.peers, &other.peer)))
                .await;
        answers.into_iter().flatten().collect()
    }

    /// Whether every group knows its members.
    fn is_bootstrapped(&self) -> bool {
        self.groups.iter().all(|group| !group.voters().is_empty())
    }

    async fn poll_peers(&self) -> Result<Found, Error> {
        let others = self.members.iter().filter(|member| member.id != self.me);
        let answers =
            others.map(|member| async move { (member, self.peers.status(member.id).await) });
        let answers = futures::future::join_all(answers).await;
        if self.dir.cluster_id().is_none()
            && is_superseded(self.me, &self.members, &self.neighbours().await)
        {
            return Err(Error::Superseded);
        }

        // Read after the answers: this node may have received its id just before another one
        // reported the cluster as bootstrapped.
        let ours = self.dir.cluster_id().unwrap_or_default();
        if ours.is_empty() {
            let mut statuses = answers.iter().flat_map(|(_, answer)| answer);
            statuses.try_for_each(|status| self.dir.check_may_enter(status))?;
        }

        let mut missing = None;
        let mut missed_elsewhere = None;
        let mut is_bootstrapped = false;
        for (member, answer) in answers {
            let status = match answer {
                Ok(status) => status,
                Err(error) => {
                    missing = Some(BootstrapObstacle::Unreachable {
                        node: member.id,
                        address: member.peer.clone(),
                        status: error,
                    });
                    continue;
                }
            };

            if !status.cluster_id.is_empty() && !ours.is_empty() && status.cluster_id != ours {
                return Err(Error::ForeignPeer {
                    ours,
                    node: member.id,
                    address: member.peer.clone(),
                    theirs: status.cluster_id,
                });
            }

            if status.initialized && ours.is_empty() {
                if !status.members.iter().any(|known| known.node_id == self.me.get()) {
                    return Err(Error::NotAMember { cluster: status.cluster_id, node: self.me });
                }
                // A node that is repairing its store reports no groups.
                let (theirs, ours) = (status.groups.len() as u64, self.dir.shards());
                if theirs > 0 && theirs != ours {
                    return Err(Error::OtherShardCount { theirs, ours });
                }
                self.dir.rejoin(&status.cluster_id, "its data directory was empty")?;
                self.groups.distrust();
                // Last, because this node accepts Raft messages as soon as it has the id.
                self.peers.identity().set_cluster_id(&status.cluster_id);
                return Ok(Found::Bootstrapped);
            }

            is_bootstrapped |= status.initialized;
            missed_elsewhere = missed_elsewhere.or_else(|| self.obstacle_of(&status));
        }

        let call = self.peers.foreign_call().borrow().clone();
        let call =
            call.filter(|it| self.is_foreign(it) && it.at.elapsed() < FOREIGN_CALL_VALID_FOR);
        let missing = missing.or(call.map(BootstrapObstacle::AddressTaken));
        let own = missing.clone();
        let missing = missing.or(missed_elsewhere);
        self.obstacles.send_replace(Obstacles { own, any: missing.clone() });

        if is_bootstrapped {
            return Ok(Found::Bootstrapped);
        }
        Ok(match missing {
            Some(why) => Found::Missing(why),
            None => Found::AllWaiting,
        })
    }

    /// Returns the reason why another node cannot take part in the bootstrap yet.
    fn obstacle_of(&self, other: &proto::StatusReply) -> Option<BootstrapObstacle> {
        let node = NodeId::new(other.node_id);
        if !other.bootstrap_error.is_empty() {
            return Some(BootstrapObstacle::Reported {
                node,
                report: other.bootstrap_error.clone(),
            });
        }

        let ours = self.members.iter().map(|member| member.id).collect::<BTreeSet<_>>();
        let theirs =
            other.members.iter().map(|member| NodeId::new(member.node_id)).collect::<BTreeSet<_>>();
        if ours == theirs {
            return None;
        }
        Some(BootstrapObstacle::OtherPeers { node, theirs, me: self.me, ours })
    }

    async fn initialize(&self) -> Result<(), Error> {
        let cluster_id = self.dir.cluster_id().unwrap_or_else(|| random::uuid().to_string());
        self.dir.set_cluster_id(&cluster_id)?;
        self.peers.identity().set_cluster_id(&cluster_id);

        for member in self.members.iter().filter(|member| member.id != self.me) {
            if let Err(status) = self.peers.adopt(member.id, &cluster_id).await {
                if status.code() == tonic::Code::FailedPrecondition {
                    return Err(Error::ClusterIdRejected { node: member.id, status });
                }
                // The node became unreachable. No group exists yet, so poll again.
                return Ok(());
            }
        }

        // The first elections should reach their voters.
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let connected =
            || self.members.iter().all(|member| self.peers.up_for(member.id, Duration::ZERO));
        while !connected() && Instant::now() < deadline {
            tokio::time::sleep(CONNECT_POLL_EVERY).await;
        }

        let members: BTreeMap<u64, Member> = self
            .members
            .iter()
            .map(|member| {
                (
                    member.id.get(),
                    Member { peer_address: member.peer.clone(), api_address: member.api.clone() },
                )
            })
            .collect();
        self.groups.control().send(Command::Bootstrap).await;
        for group in self.groups.iter() {
            let pristine = !group.raft().is_initialized().await.unwrap_or(true);
            if pristine && let Err(error) = group.raft().initialize(members.clone()).await {
                // The group may have been initialized before a crash, which is fine.
                tracing::warn!(group = group.id().get(), %error, "cannot initialize the group");
            }
        }

        tracing::info!(cluster_id, nodes = members.len(), "cluster bootstrapped");
        Ok(())
    }
}
