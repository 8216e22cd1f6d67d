//! The `Admin` gRPC service of `cluster.proto`: node status, bootstrap, and leadership transfer.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use everlog_api::backend::DiskLevel;
use everlog_common::{config::Member, metrics::HealthChecks, remote::Remote};
use everlog_proto::cluster as proto;
use everlog_raft::{
    data_dir::DataDir,
    groups::{Groups, Obstacles, Target, TransferError},
    health::NodeHealth,
    transport::{Identity, Peers},
};
use everlog_types::id::{NodeId, ShardId};
use serde_json::json;
use tokio::{sync::watch, time::Instant};
use tonic::{Request, Response, Status};

use super::health::shards_served;
use crate::storage::disk_space::DiskSpace;

/// How long `Initialize` waits for the bootstrap before it reports what blocks it.
const INITIALIZE_TIMEOUT: Duration = Duration::from_secs(30);
const INITIALIZE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The implementation of the `Admin` service.
#[derive(Clone)]
pub struct Admin {
    pub me: Member,
    /// The nodes listed in the configuration.
    pub configured: Vec<Member>,
    /// With an empty directory, the node would bootstrap a cluster of its own.
    pub bootstraps_alone: bool,
    pub identity: Identity,
    pub dir: Arc<DataDir>,
    pub groups: Groups,
    pub peers: Peers,
    pub health: HealthChecks,
    pub cluster_health: HealthChecks,
    pub node_health: NodeHealth,
    pub disk_space: DiskSpace,
    pub started: Instant,
    /// The node is shutting down.
    pub draining: Arc<AtomicBool>,
    /// Set to true to start the bootstrap.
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
        let problem =
            |(check, message): (&str, String)| proto::Problem { check: check.to_owned(), message };

        let member =
            |(node_id, member): (NodeId, everlog_raft_store::Member)| proto::MemberStatus {
                node_id: node_id.get(),
                peer_address: member.peer_address,
                api_address: member.api_address,
            };
        let mut members: BTreeMap<NodeId, proto::MemberStatus> =
            self.groups.members().into_iter().map(|known| (known.0, member(known))).collect();
        let is_bootstrapped = !members.is_empty();
        // Configured addresses take precedence, since this node dials them.
        for Member { id, peer, api } in self.configured.iter().cloned() {
            if !is_bootstrapped || members.contains_key(&id) {
                members.insert(
                    id,
                    proto::MemberStatus { node_id: id.get(), peer_address: peer, api_address: api },
                );
            }
        }
        for (node, address) in self.peers.known() {
            members.entry(node).and_modify(|member| member.peer_address = address);
        }

        Ok(Response::new(proto::StatusReply {
            draining: self.draining.load(Ordering::Relaxed),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            bootstraps_alone: self.bootstraps_alone,
            api_address: self.me.api.clone(),
            peer_address: self.me.peer.clone(),
            uptime_seconds: self.started.elapsed().as_secs(),
            process_id: u64::from(everlog_raft_store::threads::process_id()),
            members: members.into_values().collect(),
            ready,
            not_ready,
            shards_served: shards_served(&self.groups, &self.peers)
                .into_iter()
                .map(ShardId::group)
                .collect(),
            problems: self.cluster_health.failures().into_iter().map(problem).collect(),
            feature_level: everlog_types::feature_level::FEATURE_LEVEL,
            disk_free_bytes: self.disk_space.local().free,
            disk_size_bytes: self.disk_space.local().all,
            low_disk_space: self.disk_space.local_level() >= DiskLevel::Low,
            critical_disk_space: self.disk_space.local_level() == DiskLevel::Critical,
            bootstrap_error: if self.dir.initialized() {
                String::new()
            } else {
                self.obstacles.borrow().own.as_ref().map_or_else(String::new, ToString::to_string)
            },
            ..self.groups.node_status(&self.dir, &self.peers, &self.node_health)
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

        self.dir.set_cluster_id(&cluster_id).map_err(|error| {
            Status::failed_precondition(format!("node {}: {error}", self.me.id))
        })?;
        self.identity.set_cluster_id(&cluster_id);
        tracing::info!(cluster_id, from, "joined the cluster that is being bootstrapped");
        Ok(Response::new(proto::AdoptReply {}))
    }

    async fn initialize(
        &self,
        _request: Request<proto::InitializeRequest>,
    ) -> Result<Response<proto::InitializeReply>, Status> {
        if self.dir.initialized() {
            return Err(Status::already_exists(format!(
                "cluster {} is already bootstrapped",
                self.identity.cluster_id().unwrap_or_default()
            )));
        }

        self.initialize.send_replace(true);
        let deadline = Instant::now() + INITIALIZE_TIMEOUT;
        while !self.dir.initialized() {
            if Instant::now() > deadline {
                let why = self.obstacles.borrow().any.as_ref().map(ToString::to_string);
                let why = why.as_deref().unwrap_or("the shards are still starting");
                return Err(Status::deadline_exceeded(format!(
                    "the cluster is not bootstrapped yet; the bootstrap continues once this is resolved: {why}"
                )));
            }
            tokio::time::sleep(INITIALIZE_POLL_INTERVAL).await;
        }

        let cluster_id = self.identity.cluster_id().unwrap_or_default().to_owned();
        Ok(Response::new(proto::InitializeReply { cluster_id }))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderReply>, Status> {
        let proto::TransferLeaderRequest { group, to } = request.into_inner();
        let shard =
            ShardId::from_group(group).map_err(|error| Status::not_found(error.to_string()))?;
        let group = self.groups.get(shard).map_err(|error| Status::not_found(error.to_string()))?;
        let target = if to == 0 { Target::Any } else { Target::Node(NodeId::new(to)) };

        group.transfer_leader(target).await.map_err(status)?;
        let leader = group.leadership().borrow().leader.unwrap_or_default();
        Ok(Response::new(proto::TransferLeaderReply { leader: leader.get() }))
    }

    async fn recover(
        &self,
        request: Request<proto::RecoverRequest>,
    ) -> Result<Response<proto::RecoverReply>, Status> {
        self.identity.require_recovery(&request.into_inner().reason);
        Ok(Response::new(proto::RecoverReply {}))
    }

    async fn vouch(
        &self,
        request: Request<proto::VouchRequest>,
    ) -> Result<Response<proto::VouchReply>, Status> {
        if !self
            .dir
            .vouch(&request.get_ref().loss)
            .map_err(|error| Status::internal(error.to_string()))?
        {
            let why = format!(
                "the state of node {} has changed; see `everlog cluster status`",
                self.me.id
            );
            return Err(Status::failed_precondition(why));
        }

        let remote = Remote::of(request.extensions());
        tracing::warn!(from = remote.address_text(), names = ?remote.names, "an operator has vouched for the data of this node");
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
            if group.has_rows() {
                groups.push(proto::GroupHash { group: group.id().group(), applied_index, hash });
            }
        }
        Ok(Response::new(proto::HashesReply { groups }))
    }
}

/// Extracts the lines of the failing checks from a health report.
pub(crate) fn failing(checks: &str) -> String {
    checks.lines().filter(|line| line.starts_with("[-]")).collect::<Vec<_>>().join("\n")
}

fn status(error: TransferError) -> Status {
    match error {
        TransferError::NotAVoter { .. } => Status::invalid_argument(error.to_string()),
        TransferError::Timeout { .. } => Status::deadline_exceeded(error.to_string()),
        TransferError::Fatal { .. } => Status::unavailable(error.to_string()),
        TransferError::NotLeader { .. }
        | TransferError::NoVoterReady { .. }
        | TransferError::Behind { .. }
        | TransferError::Silent { .. }
        | TransferError::Unwilling { .. } => Status::failed_precondition(error.to_string()),
    }
}

/// Converts a node's status to JSON.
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
        "disk_size_bytes": status.disk_size_bytes, "damage": status.damage,
        "encrypted": status.encrypted, "shards": shards,
    })
}
