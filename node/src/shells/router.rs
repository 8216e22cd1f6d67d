//! Where things live, and how to reach them.
//!
//! One rule for workflow ids and queue names: hash to slot, slot to shard, shard to the node that leads
//! it. The router knows the local shards and the way to the others; nobody else asks who leads.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use everlog_engine::{
    base::{
        key::{RunKey, slot},
        reject::Reject,
    },
    queue::QueueKey,
    runs::reply::Reply,
    shard::NoRoom,
    subject::SubjectRequest,
};
use everlog_raft_store::{Payload, Tables};

use crate::{
    base::{clock::Clock, metrics::Metrics},
    consensus::{
        peer::Peers,
        raft::{Group, Groups},
    },
    shells::{
        apart::Register,
        audit::Unrecorded,
        backup::Backups,
        deployments::Deployments,
        machine::{ClusterView, StateMachine},
        messages::{NodeMessage, NodeReply},
        metrics::WorkMetrics,
        queue::{LocalQueues, QueuesHandle},
        shard::ShardHandle,
        workers::WorkerRegistry,
    },
};

/// Where a key lives now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Here {
        shard: u16,
    },
    There {
        shard: u16,
        node: u64,
    },
    /// Nobody leads the shard at the moment.
    Nowhere {
        shard: u16,
    },
}

#[derive(Clone)]
pub struct Router {
    inner: Arc<Inner>,
}

struct Inner {
    me: u64,
    groups: Groups,
    peers: Peers,
    tables: Tables,
    cluster: ClusterView,
    clock: Clock,
    metrics: Metrics,
    work_metrics: WorkMetrics,
    shards: OnceLock<Vec<ShardHandle>>,
    queues: OnceLock<LocalQueues>,
    workers: WorkerRegistry,
    deployments: Deployments,
    register: Register,
    backups: Backups,
    unrecorded: Unrecorded,
    /// One change of the cluster at a time: each is decided on what the one before led to.
    cluster_changes: tokio::sync::Mutex<()>,
    /// Set when this node has caught up with the cluster's state for the first time since its start.
    cluster_known: OnceLock<()>,
}

impl Router {
    pub fn new(
        me: u64,
        groups: Groups,
        peers: Peers,
        tables: Tables,
        machine: &StateMachine,
        clock: Clock,
        metrics: Metrics,
    ) -> Router {
        let (shards, queues, cluster_changes) = (OnceLock::new(), OnceLock::new(), Default::default());
        let workers = WorkerRegistry::default();
        let work_metrics = WorkMetrics::new(&metrics, machine.cluster());
        let (cluster, deployments, register) = (machine.cluster(), machine.deployments(), machine.register());
        Router {
            inner: Arc::new(Inner {
                me,
                groups,
                peers,
                tables,
                cluster,
                clock,
                metrics,
                work_metrics,
                shards,
                queues,
                workers,
                deployments,
                register,
                backups: Backups::default(),
                unrecorded: Unrecorded::default(),
                cluster_changes,
                cluster_known: OnceLock::new(),
            }),
        }
    }

    /// Returns when tasks may be handed out. A node that starts may have forgotten that the last changes of the
    /// cluster were committed, and with them the concurrency limit of a queue.
    pub async fn know_limits(&self) -> Result<(), Reject> {
        if !self.knows_limits() {
            Box::pin(crate::shells::cluster::refresh(self)).await?;
            let _ = self.inner.cluster_known.set(());
        }
        Ok(())
    }

    pub fn knows_limits(&self) -> bool {
        self.inner.cluster_known.get().is_some()
    }

    /// Shards and queues know the router, so it hears of them after they have started.
    pub fn install(&self, shards: Vec<ShardHandle>, queues: QueuesHandle) {
        let _ = self.inner.shards.set(shards);
        let _ = self.inner.queues.set(queues.local);
    }

    pub fn me(&self) -> u64 {
        self.inner.me
    }

    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    pub fn metrics(&self) -> &Metrics {
        &self.inner.metrics
    }

    pub fn work_metrics(&self) -> &WorkMetrics {
        &self.inner.work_metrics
    }

    pub fn cluster_changes(&self) -> &tokio::sync::Mutex<()> {
        &self.inner.cluster_changes
    }

    pub fn workers(&self) -> &WorkerRegistry {
        &self.inner.workers
    }

    pub fn deployments(&self) -> &Deployments {
        &self.inner.deployments
    }

    /// What is set apart.
    pub fn register(&self) -> &Register {
        &self.inner.register
    }

    pub fn tables(&self) -> &Tables {
        &self.inner.tables
    }

    pub fn cluster(&self) -> &ClusterView {
        &self.inner.cluster
    }

    pub fn groups(&self) -> &Groups {
        &self.inner.groups
    }

    pub fn group(&self, shard: u16) -> Result<&Group, Reject> {
        self.inner.groups.get(shard.into()).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    /// Commits an entry that no actor decides, as the leader of a shard.
    pub async fn propose(&self, shard: u16, entry: Vec<u8>) -> Result<(), Reject> {
        let group = self.group(shard)?;
        let term = group.leadership().borrow().term;
        let written = group.propose(term, Payload::new(entry)).await;
        written.map(drop).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    /// The numbers of all shards.
    pub fn shards(&self) -> std::ops::Range<u16> {
        0..self.inner.groups.iter().count() as u16
    }

    pub fn unrecorded(&self) -> &Unrecorded {
        &self.inner.unrecorded
    }

    pub fn backups(&self) -> &Backups {
        &self.inner.backups
    }

    pub fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    pub fn queues(&self) -> Option<QueuesHandle> {
        Some(QueuesHandle { router: self.clone(), local: self.inner.queues.get()?.clone() })
    }

    pub fn shard_of(&self, namespace_id: &str, key: &str) -> u16 {
        self.shard_of_slot(slot(namespace_id, key))
    }

    pub fn place(&self, shard: u16) -> Place {
        let Ok(group) = self.inner.groups.get(u64::from(shard)) else { return Place::Nowhere { shard } };
        let known = *group.leadership().borrow();
        match known.leader {
            Some(node) if node == self.inner.me => Place::Here { shard },
            Some(node) => Place::There { shard, node },
            None => Place::Nowhere { shard },
        }
    }

    /// Whether this node leads the shard, and may decide.
    pub fn leads(&self, shard: u16) -> bool {
        self.inner.groups.get(u64::from(shard)).is_ok_and(|group| group.leadership().borrow().is_me)
    }

    pub fn locate(&self, namespace_id: &str, key: &str) -> Place {
        self.place(self.shard_of(namespace_id, key))
    }

    pub fn queue_home(&self, key: &QueueKey) -> Option<u64> {
        match self.locate(&key.namespace_id, &key.name) {
            Place::Here { .. } => Some(self.inner.me),
            Place::There { node, .. } => Some(node),
            Place::Nowhere { .. } => None,
        }
    }

    pub fn shard(&self, shard: u16) -> Option<&ShardHandle> {
        self.inner.shards.get()?.get(shard as usize)
    }

    /// The shard of a subject.
    pub fn shard_of_slot(&self, slot: u16) -> u16 {
        self.inner.cluster.borrow().shard_of(slot).unwrap_or_default()
    }

    /// Asks a subject whose shard this node leads.
    pub async fn call(&self, request: impl Into<SubjectRequest>) -> Result<Reply, Reject> {
        let request = request.into();
        match self.shard(self.shard_of_slot(request.subject().slot())) {
            Some(handle) => handle.call(request).await,
            None => Err(Reject::Unavailable("this node is starting".into())),
        }
    }

    pub async fn internal(&self, node: u64, request: &NodeMessage) -> Result<NodeReply, Reject> {
        let lost = |why: String| Reject::Unavailable(why);
        let began = std::time::Instant::now();
        let answer = match request.is_brief() {
            true => self.inner.peers.internal_brief(node, request.encode()).await,
            false => Box::pin(self.inner.peers.internal(node, request.encode())).await,
        };
        self.inner.work_metrics.message_sent(began.elapsed(), answer.is_err());
        let bytes = answer.map_err(|status| lost(status.to_string()))?;
        NodeReply::decode(&bytes).map_err(|error| lost(error.to_string()))
    }

    /// The same for what may take its time.
    pub async fn internal_within(
        &self,
        node: u64,
        request: &NodeMessage,
        timeout: Duration,
    ) -> Result<NodeReply, Reject> {
        let answer = self.inner.peers.internal_within(node, request.encode(), timeout).await;
        let bytes = answer.map_err(|status| Reject::Unavailable(status.to_string()))?;
        NodeReply::decode(&bytes).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    /// A task of a run of this node could not be offered now.
    pub fn offer_refused(&self, run: &RunKey) {
        let shard = self.shard_of(&run.workflow.namespace_id, &run.workflow.workflow_id);
        if let Some(shard) = self.shard(shard) {
            shard.offer_refused(run.clone());
        }
    }

    /// A queue has no room for a task of a run of this node.
    pub fn no_room(&self, refusal: NoRoom) {
        let workflow = &refusal.run.workflow;
        if let Some(shard) = self.shard(self.shard_of(&workflow.namespace_id, &workflow.workflow_id)) {
            shard.no_room(refusal);
        }
    }
}
