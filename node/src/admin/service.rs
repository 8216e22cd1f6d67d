//! What an operator can ask of a node, on the peer port.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use everlog_engine::base::{
    access::Principal,
    audit::{Act, Attempt},
};
use everlog_proto::cluster as proto;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use serde_json::json;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::server::{disk_space::DiskSpace, health::shards_served};
use everlog_common::config::Member;
use everlog_common::metrics::Health;
use everlog_common::{audit::on_behalf, tls::Remote};
use everlog_raft::data_dir::DataDir;
use everlog_raft::groups::{self, Group, Groups, Obstacles, TransferError};
use everlog_raft::health::{Grade, NodeHealth};
use everlog_raft::transport::{Identity, Peers};

/// How long forming a cluster may take before the operator is told to look.
const INITIALIZE_TIMEOUT: Duration = Duration::from_secs(30);
const INITIALIZE_LOOK_EVERY: Duration = Duration::from_millis(50);

/// Answers an operator.
#[derive(Clone)]
pub struct Admin {
    pub me: Member,
    /// The nodes that the configuration names.
    pub configured: Vec<Member>,
    pub identity: Identity,
    pub dir: Arc<DataDir>,
    pub groups: Groups,
    pub peers: Peers,
    pub health: Health,
    pub cluster_health: Health,
    pub node_health: NodeHealth,
    pub disk_space: DiskSpace,
    pub started: Instant,
    /// The node is about to stop.
    pub draining: Arc<AtomicBool>,
    /// Set to true, the node forms the cluster.
    pub initialize: watch::Sender<bool>,
    pub obstacles: watch::Receiver<Obstacles>,
}

#[tonic::async_trait]
impl proto::admin_server::Admin for Admin {
    async fn status(
        &self,
        _request: Request<proto::StatusRequest>,
    ) -> Result<Response<proto::StatusReply>, Status> {
        let (ready, checks) = self.health.ready();
        let not_ready = failing(&checks);
        // Before the groups are read: a node that recovers counts on that order.
        let (admitted_starts, has_claimed) = (self.identity.admitted_starts(), self.identity.has_claimed());
        let (loss, timeline) = self.dir.standing();
        let mut groups = self.groups.statuses();
        groups.iter_mut().for_each(|group| group.intact &= has_claimed);
        let problem = |(check, message): (&str, String)| proto::Problem { check: check.to_owned(), message };
        let member = |(node_id, member): (u64, everlog_raft_store::Member)| proto::MemberStatus {
            node_id,
            peer_address: member.peer_address,
            api_address: member.api_address,
        };
        let mut members: BTreeMap<u64, proto::MemberStatus> =
            self.groups.members().into_iter().map(|known| (known.0, member(known))).collect();
        let is_formed = !members.is_empty();
        // Where the configuration says that they are is where this node reaches them.
        for Member { id, peer, api } in self.configured.iter().cloned() {
            if !is_formed || members.contains_key(&id) {
                members.insert(id, proto::MemberStatus { node_id: id, peer_address: peer, api_address: api });
            }
        }
        for (node, address) in self.peers.known() {
            members.entry(node).and_modify(|member| member.peer_address = address);
        }
        Ok(Response::new(proto::StatusReply {
            node_id: self.me.id,
            cluster_id: self.identity.cluster_id().unwrap_or_default().to_owned(),
            initialized: self.dir.initialized(),
            draining: self.draining.load(Ordering::Relaxed),
            unhealthy: self.node_health.grade() != Grade::Healthy,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            api_address: self.me.api.clone(),
            peer_address: self.me.peer.clone(),
            uptime_seconds: self.started.elapsed().as_secs(),
            process_id: u64::from(std::process::id()),
            groups,
            members: members.into_values().collect(),
            ready,
            not_ready,
            recovering: loss.is_some(),
            loss: loss.map(|loss| loss.report(&timeline)),
            timeline: Some(timeline.report()),
            admitted_starts,
            start: self.dir.start().token,
            damage: self.groups.store().damage().unwrap_or_default(),
            shards_served: shards_served(&self.groups, &self.peers),
            problems: self.cluster_health.failures().into_iter().map(problem).collect(),
            removed: self.dir.removed().into_iter().collect(),
            reaches: self.peers.reached(),
            feature_level: everlog_engine::cluster::FEATURE_LEVEL,
            disk_free_bytes: self.disk_space.local().free,
            disk_size_bytes: self.disk_space.local().all,
            short_of_room: self.disk_space.is_short_here(),
            misses: if self.dir.initialized() { String::new() } else { self.obstacles.borrow().own.clone() },
        }))
    }

    async fn adopt(
        &self,
        request: Request<proto::AdoptRequest>,
    ) -> Result<Response<proto::AdoptReply>, Status> {
        let proto::AdoptRequest { cluster_id, from } = request.into_inner();
        if cluster_id.is_empty() || !cluster_id.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Status::invalid_argument("the cluster id is empty, or not printable"));
        }
        self.dir
            .settle_cluster(&cluster_id)
            .map_err(|error| Status::failed_precondition(format!("node {}: {error}", self.me.id)))?;
        self.identity.settle(&cluster_id);
        tracing::info!(cluster_id, from, "joined the cluster that is being formed");
        Ok(Response::new(proto::AdoptReply {}))
    }

    async fn initialize(
        &self,
        _request: Request<proto::InitializeRequest>,
    ) -> Result<Response<proto::InitializeReply>, Status> {
        if self.dir.initialized() {
            return Err(Status::already_exists(format!(
                "cluster {} was formed before",
                self.identity.cluster_id().unwrap_or_default()
            )));
        }
        self.initialize.send_replace(true);
        let deadline = Instant::now() + INITIALIZE_TIMEOUT;
        while !self.dir.initialized() {
            if Instant::now() > deadline {
                let why = self.obstacles.borrow().any.clone();
                return Err(Status::deadline_exceeded(format!(
                    "the cluster is not formed yet, and will be as soon as nothing is in its way: {why}"
                )));
            }
            tokio::time::sleep(INITIALIZE_LOOK_EVERY).await;
        }
        let cluster_id = self.identity.cluster_id().unwrap_or_default().to_owned();
        Ok(Response::new(proto::InitializeReply { cluster_id }))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderReply>, Status> {
        let proto::TransferLeaderRequest { group, to } = request.into_inner();
        let group = self.groups.get(group).map_err(|error| Status::not_found(error.to_string()))?;
        let to = match to {
            0 => self.successor(group).await.map_err(status)?,
            to => {
                group.may_hand_over(to).map_err(status)?;
                if to != self.me.id && !groups::willing(&self.peers, to).await {
                    return Err(status(TransferError::Unwilling { to }));
                }
                to
            }
        };
        group.transfer_leader(to).await.map_err(status)?;
        let leader = group.leadership().borrow().leader.unwrap_or_default();
        Ok(Response::new(proto::TransferLeaderReply { leader }))
    }

    async fn recover(
        &self,
        request: Request<proto::RecoverRequest>,
    ) -> Result<Response<proto::RecoverReply>, Status> {
        self.identity.doubt(&request.into_inner().why);
        Ok(Response::new(proto::RecoverReply {}))
    }

    async fn vouch(
        &self,
        request: Request<proto::VouchRequest>,
    ) -> Result<Response<proto::VouchReply>, Status> {
        if !self.dir.vouch(&request.get_ref().loss).map_err(|error| Status::internal(error.to_string()))? {
            let why = format!("the state of node {} has changed; see `everlog cluster status`", self.me.id);
            return Err(Status::failed_precondition(why));
        }
        let remote = Remote::of(request.extensions());
        tracing::warn!(from = remote.place(), names = ?remote.names, "an operator has vouched for the data of this node");
        Ok(Response::new(proto::VouchReply {}))
    }

    async fn hashes(
        &self,
        _request: Request<proto::HashesRequest>,
    ) -> Result<Response<proto::HashesReply>, Status> {
        let mut groups = Vec::new();
        for group in self.groups.iter() {
            let (applied_index, hash) =
                group.state_hash().await.map_err(|error| Status::internal(error.to_string()))?;
            if !group.is_observer() {
                groups.push(proto::GroupHash { group: group.id(), applied_index, hash });
            }
        }
        Ok(Response::new(proto::HashesReply { groups }))
    }

    type BackupStream = BoxStream<'static, Result<proto::BackupChunk, Status>>;

    async fn backup(
        &self,
        request: Request<proto::BackupRequest>,
    ) -> Result<Response<Self::BackupStream>, Status> {
        let chunks =
            on_behalf(operator(&request), self.peers.handlers()?.internal.backup(&request.get_ref().base))
                .await?;
        Ok(Response::new(chunks.map_ok(|data| proto::BackupChunk { data }).boxed()))
    }

    async fn ask(
        &self,
        request: Request<proto::InternalMessage>,
    ) -> Result<Response<proto::InternalMessage>, Status> {
        let payload =
            on_behalf(operator(&request), self.peers.internal(self.me.id, request.into_inner().payload))
                .await?;
        Ok(Response::new(proto::InternalMessage { payload }))
    }
}

impl Admin {
    /// The best voter for a leadership that is to move.
    async fn successor(&self, group: &Group) -> Result<u64, TransferError> {
        for to in group.successors() {
            if group.may_hand_over(to).is_ok() && groups::willing(&self.peers, to).await {
                return Ok(to);
            }
        }
        Err(TransferError::NobodyReady { group: group.id() })
    }
}

/// The lines of the checks that fail.
pub(crate) fn failing(checks: &str) -> String {
    checks.lines().filter(|line| line.starts_with("[-]")).collect::<Vec<_>>().join("\n")
}

/// The caller, for the audit log.
fn operator<T>(request: &Request<T>) -> Option<Box<Attempt>> {
    let remote = Remote::of(request.extensions());
    let principal =
        remote.names.first().map(|name| Principal { kind: "certificate".to_owned(), name: name.clone() });
    let act = Act { principal: principal.unwrap_or_default(), from: remote.place(), ..Act::default() };
    Some(Box::new(Attempt { act, is_routine: false }))
}

fn status(error: TransferError) -> Status {
    match error {
        TransferError::NotAVoter { .. } => Status::invalid_argument(error.to_string()),
        TransferError::Timeout { .. } => Status::deadline_exceeded(error.to_string()),
        TransferError::Fatal { .. } => Status::unavailable(error.to_string()),
        TransferError::NotLeader { .. }
        | TransferError::NobodyReady { .. }
        | TransferError::Behind { .. }
        | TransferError::Silent { .. }
        | TransferError::Unwilling { .. } => Status::failed_precondition(error.to_string()),
    }
}

/// A node's account of itself, for programs.
pub fn status_json(status: &proto::StatusReply) -> serde_json::Value {
    let shards: Vec<_> = status
        .groups
        .iter()
        .map(|group| {
            json!({
                "shard": group.group, "role": group.role, "leader": group.leader, "term": group.term,
                "serving": group.serving, "last_log_index": group.last_log_index,
                "commit_index": group.commit_index, "applied_index": group.applied_index,
                "snapshot_index": group.snapshot_index, "purged_index": group.purged_index,
                "voters": group.voters, "learners": group.learners, "error": group.error,
            })
        })
        .collect();
    json!({
        "node": status.node_id,
        "cluster": status.cluster_id, "initialized": status.initialized, "ready": status.ready,
        "not_ready": status.not_ready, "draining": status.draining, "version": status.version,
        "api": status.api_address, "peer": status.peer_address, "pid": status.process_id,
        "uptime_seconds": status.uptime_seconds,
        "feature_level": status.feature_level, "disk_free_bytes": status.disk_free_bytes,
        "disk_size_bytes": status.disk_size_bytes, "damage": status.damage, "shards": shards,
    })
}
