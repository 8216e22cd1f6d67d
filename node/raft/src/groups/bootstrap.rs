//! Forming the cluster, once.
//!
//! Nodes start without a cluster id and answer no Raft message. One of them, the lowest when all were
//! told to form a cluster or the one that an operator asked, waits until it reaches all the others,
//! makes up a cluster id, gives it to each of them, and only then writes the first entry of every
//! group. Each step is on disk before the next, so it can be taken up after a crash; and as the node
//! that forms the cluster gives every other node its id first, a node that finds its cluster formed
//! and has no id itself has lost its data: it is filled again by the others before it votes.
//!
//! A node that was part of a cluster asks the others as well: most of them in another cluster means that
//! this one was given the wrong directory or the wrong addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::cluster as proto;
use everlog_raft_store::Member;
use tokio::sync::watch;
use tonic::Status;

use super::{Error, Groups};
use crate::data_dir::{DataDir, LossKind};
use crate::transport::{self, Peers};
use everlog_common::clock::Clock;
use everlog_common::config;

/// Pause between two looks at the other nodes.
const LOOK_EVERY: Duration = Duration::from_millis(150);
/// Pause between two looks for another node of this cluster.
const FIND_EVERY: Duration = Duration::from_secs(1);
/// How long to wait for the connections before the groups are formed without them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_LOOK_EVERY: Duration = Duration::from_millis(10);

/// What forming the cluster needs.
pub struct Bootstrap {
    pub me: u64,
    /// The nodes that form the cluster.
    pub members: Vec<config::Member>,
    pub dir: Arc<DataDir>,
    pub groups: Groups,
    pub peers: Peers,
    pub clock: Clock,
    /// Becomes true when this node is to form the cluster.
    pub requested: watch::Receiver<bool>,
    pub obstacles: watch::Sender<Obstacles>,
}

/// Why the cluster is not formed yet; empty texts if nothing stands in the way.
#[derive(Clone, Debug)]
pub struct Obstacles {
    /// The peer that this node does not reach, and why.
    pub own: String,
    /// The same, or what another node says of itself.
    pub any: String,
}

impl Default for Obstacles {
    fn default() -> Obstacles {
        let own = "it has not looked for its peers yet".to_owned();
        Obstacles { any: own.clone(), own }
    }
}

/// Returns when the cluster is formed and this node is part of it, or with the reason why it never
/// will be.
pub async fn bootstrap(task: Bootstrap) -> Result<(), Error> {
    let mut told = false;
    loop {
        if task.formed() {
            task.dir.settle_initialized()?;
            return task.find_own_cluster().await;
        }
        // A node that joins waits for the groups to call it.
        let requested = *task.requested.borrow() && task.peers.known().len() < task.members.len();
        match task.look().await? {
            Found::AllWaiting if requested => task.form().await?,
            Found::AllWaiting => {}
            Found::Missing(why) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::info!(why, "waiting for the other nodes");
                }
            }
            Found::Formed => {}
        }
        if !task.formed() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

/// Lets the groups begin. The directory and the groups must agree on whether there ever was a cluster. Asked before
/// the peer port is opened: a node that has lost its log must not cast a single vote.
pub async fn check_memory(dir: &DataDir, groups: &Groups, has_others: bool) -> Result<(), Error> {
    if dir.initialized() && dir.recovering().is_none() {
        for group in groups.iter() {
            if group.raft().is_initialized().await.unwrap_or(true) {
                continue;
            }
            let why = format!("the log of group {} in {} is gone", group.id(), dir.path().display());
            if !has_others {
                return Err(Error::Rejected(format!(
                    "{why}, and there is no other node that has it. Put back the directory as it was before that: \
                     an older copy lacks what was acknowledged since"
                )));
            }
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

/// What the other nodes say.
enum Found {
    /// All can be reached, and none is part of a formed cluster.
    AllWaiting,
    /// The cluster is formed, and it is this node's; the groups will hear of it.
    Formed,
    Missing(String),
}

/// What the node at an address says of itself, whichever node of whichever cluster it is.
async fn ask(address: &str) -> Result<proto::StatusReply, Status> {
    let asked = async {
        let mut client = transport::admin_client(address).await?;
        Ok(client.status(proto::StatusRequest {}).await?.into_inner())
    };
    let silent = |_| Err(Status::deadline_exceeded("no answer"));
    tokio::time::timeout(transport::STATUS_TIMEOUT, asked).await.unwrap_or_else(silent)
}

impl Bootstrap {
    /// Returns when another node of this cluster was found, or with an error when most of the others belong
    /// to another one. A single stranger is no reason to stop: it is the one in the wrong place.
    async fn find_own_cluster(&self) -> Result<(), Error> {
        let ours = self.dir.cluster_id().unwrap_or_default();
        let mut strangers = BTreeMap::new();
        loop {
            let others = self.peers.known();
            let answers = others.iter().map(|member| async move { (member, ask(&member.1).await) });
            for ((node, address), answer) in futures::future::join_all(answers).await {
                match answer {
                    Ok(status) if status.cluster_id == ours => return Ok(()),
                    Ok(status) if !status.cluster_id.is_empty() => {
                        strangers.insert(*node, (address.clone(), status.cluster_id));
                    }
                    // Without a cluster yet, or without an answer: neither a friend nor a stranger.
                    Ok(_) | Err(_) => {}
                }
            }
            if others.is_empty() {
                return Ok(());
            }
            if let Some((id, (address, theirs))) = strangers.first_key_value()
                && strangers.len() * 2 > others.len()
            {
                return Err(Error::Rejected(format!(
                    "the data directory {} belongs to cluster {ours}, and node {id} at {address} to cluster \
                     {theirs}: the directory or the addresses are not those of this node",
                    self.dir.path().display()
                )));
            }
            tokio::time::sleep(FIND_EVERY).await;
        }
    }

    /// Whether every group knows its members.
    fn formed(&self) -> bool {
        self.groups.iter().all(|group| !group.voters().is_empty())
    }

    async fn look(&self) -> Result<Found, Error> {
        let others = self.members.iter().filter(|member| member.id != self.me);
        let answers = others.map(|member| async move { (member, self.peers.status(member.id).await) });
        let answers = futures::future::join_all(answers).await;
        // Looked at after the answers: the id that was given to this node before another one could say
        // that the cluster is formed must not be missed.
        let ours = self.dir.cluster_id().unwrap_or_default();
        let (mut missing, mut missed_elsewhere) = (None, None);
        let mut formed = false;
        for (member, answer) in answers {
            let status = match answer {
                Ok(status) => status,
                Err(error) => {
                    missing = Some(format!("node {} at {}: {}", member.id, member.peer, error.message()));
                    continue;
                }
            };
            if !status.cluster_id.is_empty() && !ours.is_empty() && status.cluster_id != ours {
                return Err(Error::Rejected(format!(
                    "this node belongs to cluster {ours}, and node {} at {} to cluster {}",
                    member.id, member.peer, status.cluster_id
                )));
            }
            if status.initialized && ours.is_empty() {
                if !status.members.iter().any(|known| known.node_id == self.me) {
                    return Err(Error::Rejected(format!(
                        "cluster {} is already formed, and node {} is not a member of it; start it with `--join ADDRESS`",
                        status.cluster_id, self.me
                    )));
                }
                self.dir.rejoin(&status.cluster_id, "its data directory was empty")?;
                self.groups.distrust();
                // Other nodes call this one as soon as it has the id, so it comes last.
                self.peers.identity().settle(&status.cluster_id);
                return Ok(Found::Formed);
            }
            formed |= status.initialized;
            missed_elsewhere = missed_elsewhere.or_else(|| self.missed_by(&status));
        }
        let own = missing.clone().unwrap_or_default();
        let missing = missing.or(missed_elsewhere);
        self.obstacles.send_replace(Obstacles { own, any: missing.clone().unwrap_or_default() });
        Ok(match missing {
            _ if formed => Found::Formed,
            Some(why) => Found::Missing(why),
            None => Found::AllWaiting,
        })
    }

    /// What another node, which is not part of a cluster yet, lacks to become a part of this one.
    fn missed_by(&self, other: &proto::StatusReply) -> Option<String> {
        let node = other.node_id;
        if !other.misses.is_empty() {
            return Some(format!("node {node} says: {}", other.misses));
        }
        let ours = self.members.iter().map(|member| member.id).collect::<BTreeSet<_>>();
        let theirs = other.members.iter().map(|member| member.node_id).collect::<BTreeSet<_>>();
        (ours != theirs)
            .then(|| format!("node {node} lists the peers {theirs:?}, and node {} {ours:?}", self.me))
    }

    async fn form(&self) -> Result<(), Error> {
        let cluster_id = self.dir.cluster_id().unwrap_or_else(|| self.clock.unique_id());
        self.dir.settle_cluster(&cluster_id)?;
        self.peers.identity().settle(&cluster_id);
        for member in self.members.iter().filter(|member| member.id != self.me) {
            if let Err(status) = self.peers.adopt(member.id, &cluster_id).await {
                if status.code() == tonic::Code::FailedPrecondition {
                    return Err(Error::Rejected(status.message().to_owned()));
                }
                // It went away again. Nothing is formed yet, so look again.
                return Ok(());
            }
        }
        // The first elections should find their voters.
        let deadline = tokio::time::Instant::now() + CONNECT_TIMEOUT;
        let connected = || self.members.iter().all(|member| self.peers.up_for(member.id, Duration::ZERO));
        while !connected() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(CONNECT_LOOK_EVERY).await;
        }
        let members: BTreeMap<u64, Member> = self
            .members
            .iter()
            .map(|member| {
                (member.id, Member { peer_address: member.peer.clone(), api_address: member.api.clone() })
            })
            .collect();
        for group in self.groups.iter() {
            let pristine = !group.raft().is_initialized().await.unwrap_or(true);
            if pristine && let Err(error) = group.raft().initialize(members.clone()).await {
                // A group that is no longer pristine was formed before a crash, which is what is wanted.
                tracing::warn!(group = group.id(), %error, "the group was not formed here");
            }
        }
        tracing::info!(cluster_id, nodes = members.len(), "cluster formed");
        Ok(())
    }
}
