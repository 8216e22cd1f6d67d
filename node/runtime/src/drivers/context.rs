//! The handles that drivers and services share. A feature's own state is not here: its handlers
//! capture it.

use std::{
    ops::Deref,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use everlog_admission::AdmissionQueue;
use everlog_api::{admission::quota::Quotas, checks::dynamic_config::DynamicConfig};
use everlog_common::{clock::Clock, metrics::Metrics};
use everlog_engine::{entity::EntityRequest, typed::Typed, workflow::reply::Reply};
use everlog_raft::{
    groups::{Group, Groups},
    transport::Peers,
};
use everlog_raft_store::{Payload, Tables};
use everlog_state::base::reject::Reject;
use everlog_types::{
    id::{BlockId, NamespaceId, NodeId, ShardId, SlotId},
    key::RunKey,
};

use super::{
    audit_buffer::AuditBuffer,
    load::Load,
    lost_runs::LostRuns,
    mailbox::ShardHandle,
    metrics::WorkMetrics,
    pacer::Pacer,
    readers::Readers,
    router::Router,
    rpc,
    slots::ShardSlots,
    state_machine::{ClusterView, StateMachine},
};
use crate::storage::disk_space::DiskSpace;

/// The time for which a report waits for a node that may be hung.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// A cheap handle to the fields of [`Shared`].
#[derive(Clone)]
pub struct NodeContext(Arc<Shared>);

pub struct Shared {
    pub router: Router,
    pub rpc: rpc::Client,
    pub groups: Groups,
    pub peers: Peers,
    pub tables: Tables,
    /// The replicated state machine, with its in-memory copies of deployments and quarantined
    /// entities.
    pub machine: Arc<StateMachine>,
    pub cluster: ClusterView,
    /// The parsed settings of `cluster`.
    pub dynamic: Arc<DynamicConfig>,
    pub clock: Clock,
    pub metrics: Arc<WorkMetrics>,
    pub load: Load,
    pub audit: AuditBuffer,
    pub admission: AdmissionQueue,
    pub quotas: Arc<Quotas>,
    pub disk_space: DiskSpace,
    /// Limits the rate at which schedules start workflows.
    pub schedule_starts: Pacer,
    pub readers: Readers,
    pub lost_runs: Arc<LostRuns>,
    /// By shard.
    pub shards: Vec<ShardHandle>,
    /// Set once [`cluster`](Self::cluster) has caught up with the leader of shard 0 for the first
    /// time.
    pub has_caught_up: AtomicBool,
}

impl Deref for NodeContext {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl NodeContext {
    pub fn new(
        groups: Groups,
        peers: Peers,
        tables: Tables,
        machine: Arc<StateMachine>,
        shards: Vec<ShardHandle>,
        clock: Clock,
        dynamic: Arc<DynamicConfig>,
        admission: AdmissionQueue,
        disk_space: DiskSpace,
        metrics: &Metrics,
    ) -> NodeContext {
        let cluster = machine.cluster();
        let router = Router::new(peers.identity().node_id, groups.clone(), cluster.clone());
        let metrics = Arc::new(WorkMetrics::new(metrics, cluster.clone()));

        NodeContext(Arc::new(Shared {
            rpc: rpc::Client::new(router.clone(), peers.clone(), metrics.clone()),
            router,
            groups,
            peers,
            readers: Readers::new(tables.clone()),
            lost_runs: Arc::default(),
            tables,
            machine,
            cluster,
            admission,
            disk_space,
            quotas: Arc::new(Quotas::new(dynamic.clone())),
            dynamic,
            clock,
            metrics,
            load: Load::new(shards.len()),
            audit: AuditBuffer::default(),
            schedule_starts: Pacer::default(),
            shards,
            has_caught_up: AtomicBool::new(false),
        }))
    }

    /// The id of this node.
    pub fn me(&self) -> NodeId {
        self.router.me()
    }

    /// Returns whether the server must not add work to a namespace: the disks are nearly full, or it
    /// has reached the hard limit of its storage quota.
    pub fn is_storage_full(&self, namespace_id: &NamespaceId) -> bool {
        let cluster = self.cluster.borrow();
        let namespace = cluster.namespaces.get(namespace_id);
        self.disk_space.is_low() || namespace.is_some_and(|it| self.quotas.is_full(it))
    }

    pub fn slots(&self) -> &ShardSlots {
        self.machine.slots()
    }

    /// The blocks of the shards of which this node is the leader.
    pub fn led_blocks(&self) -> Vec<BlockId> {
        let led = self.router.shards().filter(|shard| self.router.is_leader(*shard));
        led.flat_map(|shard| self.slots().blocks(shard)).collect()
    }

    pub fn group(&self, shard: ShardId) -> Result<&Group, Reject> {
        self.groups.get(shard).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    pub fn shard(&self, shard: ShardId) -> Option<&ShardHandle> {
        self.shards.get(shard.index())
    }

    /// This node's driver of the shard that owns `slot`.
    pub fn shard_of(&self, slot: SlotId) -> Option<&ShardHandle> {
        self.shard(self.router.shard_of_slot(slot))
    }

    /// Commits an entry directly, bypassing the shard's driver. Fails unless this node is the
    /// leader.
    pub async fn propose(&self, shard: ShardId, entry: Vec<u8>) -> Result<(), Reject> {
        let group = self.group(shard)?;
        let term = group.leadership().borrow().term;
        let committed = group.propose(term, Payload::new(entry)).await;
        committed.map(drop).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    /// Sends a request to an entity. Fails with [`Reject::Unavailable`] unless this node is the
    /// leader of its shard.
    pub async fn call(&self, request: impl Into<EntityRequest>) -> Result<Reply, Reject> {
        let request = request.into();
        match self.shard_of(request.entity().slot()) {
            Some(shard) => shard.call(request).await,
            None => Err(Reject::Unavailable("this node is starting".into())),
        }
    }

    /// Like [`NodeContext::call`], for a caller that uses the reply.
    pub async fn ask<T>(&self, request: Typed<EntityRequest, T>) -> Result<T, Reject> {
        let reply = self.call(request.request).await?;
        request.expected.extract(reply)
    }

    /// Sends a request to all nodes. Returns their replies, and the ids of the nodes that did not
    /// reply in time.
    pub async fn call_members<R: rpc::Rpc + Clone>(
        &self,
        request: R,
    ) -> (Vec<R::Reply>, Vec<NodeId>) {
        let mut nodes: Vec<NodeId> =
            self.cluster.borrow().active_members().map(|it| it.info.id).collect();
        if !nodes.contains(&self.me()) {
            nodes.push(self.me());
        }

        let call = |node: NodeId| self.rpc.call_within(node, request.clone(), MEMBER_TIMEOUT);
        let replies = futures::future::join_all(nodes.clone().into_iter().map(call)).await;
        let failed = nodes.into_iter().zip(&replies).filter(|(_, reply)| reply.is_err());
        let failed = failed.map(|(node, _)| node).collect();
        (replies.into_iter().flatten().collect(), failed)
    }

    /// Asks the local shard of `run` to offer the run's pending tasks again soon.
    pub fn offer_again(&self, run: &RunKey) {
        if let Some(shard) = self.shard_of(run.workflow.slot()) {
            shard.offer_rejected(run.clone());
        }
    }
}
