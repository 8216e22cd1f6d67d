//! What the shells of a node share: tables, clock, metrics, and the handles of its shards and queues.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use everlog_engine::{
    base::{key::RunKey, reject::Reject},
    entity::EntityRequest,
    shard::QueueFull,
    workflow::reply::Reply,
};
use everlog_raft_store::{Payload, Tables};

use crate::{
    admin::{backup::Backups, quarantine::Register},
    runtime::{
        deployments::Deployments,
        forwarded_polls::ForwardedPolls,
        matching::{LocalQueues, QueuesHandle},
        metrics::WorkMetrics,
        router::Router,
        shard::ShardHandle,
        state_machine::{ClusterView, StateMachine},
    },
    services::{audit::Unrecorded, workers::WorkerRegistry},
};
use everlog_common::{clock::Clock, metrics::Metrics};
use everlog_raft::{
    groups::{Group, Groups},
    transport::Peers,
};

/// A cheap handle to the fields of [`Shared`].
#[derive(Clone)]
pub struct NodeContext(Arc<Shared>);

/// What a node has once, for all its shells.
pub struct Shared {
    /// The id of this node.
    pub me: u64,
    pub router: Router,
    pub groups: Groups,
    pub peers: Peers,
    pub tables: Tables,
    pub cluster: ClusterView,
    pub clock: Clock,
    pub metrics: Metrics,
    pub work_metrics: WorkMetrics,
    pub workers: WorkerRegistry,
    pub deployments: Deployments,
    /// What is set apart.
    pub register: Register,
    pub forwarded_polls: ForwardedPolls,
    pub backups: Backups,
    pub unrecorded: Unrecorded,
    /// One change of the cluster at a time: each is decided on what the one before led to.
    pub cluster_changes: tokio::sync::Mutex<()>,
    shards: OnceLock<Vec<ShardHandle>>,
    queues: OnceLock<LocalQueues>,
    /// Set when this node has caught up with the cluster's state for the first time since its start.
    cluster_known: OnceLock<()>,
}

impl Deref for NodeContext {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl NodeContext {
    pub fn new(
        me: u64,
        groups: Groups,
        peers: Peers,
        tables: Tables,
        machine: &StateMachine,
        clock: Clock,
        metrics: Metrics,
    ) -> NodeContext {
        let router = Router::new(me, groups.clone(), machine.cluster());
        let work_metrics = WorkMetrics::new(&metrics, machine.cluster());
        NodeContext(Arc::new(Shared {
            me,
            router,
            groups,
            peers,
            tables,
            cluster: machine.cluster(),
            clock,
            metrics,
            work_metrics,
            workers: WorkerRegistry::default(),
            deployments: machine.deployments(),
            register: machine.register(),
            forwarded_polls: machine.forwarded_polls(),
            backups: Backups::default(),
            unrecorded: Unrecorded::default(),
            cluster_changes: tokio::sync::Mutex::default(),
            shards: OnceLock::new(),
            queues: OnceLock::new(),
            cluster_known: OnceLock::new(),
        }))
    }

    /// Shards and queues know the context, so it hears of them after they have started.
    pub fn install(&self, shards: Vec<ShardHandle>, queues: QueuesHandle) {
        let _ = self.shards.set(shards);
        let _ = self.queues.set(queues.local);
    }

    /// Returns when tasks may be handed out. A node that starts may have forgotten that the last changes of the
    /// cluster were committed, and with them the concurrency limit of a queue.
    pub async fn know_limits(&self) -> Result<(), Reject> {
        if !self.knows_limits() {
            Box::pin(crate::runtime::cluster::refresh(self)).await?;
            let _ = self.cluster_known.set(());
        }
        Ok(())
    }

    pub fn knows_limits(&self) -> bool {
        self.cluster_known.get().is_some()
    }

    pub fn group(&self, shard: u16) -> Result<&Group, Reject> {
        self.groups.get(shard.into()).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    pub fn shard(&self, shard: u16) -> Option<&ShardHandle> {
        self.shards.get()?.get(shard as usize)
    }

    pub fn queues(&self) -> Option<QueuesHandle> {
        Some(QueuesHandle { context: self.clone(), local: self.queues.get()?.clone() })
    }

    /// Commits an entry that no actor decides, as the leader of a shard.
    pub async fn propose(&self, shard: u16, entry: Vec<u8>) -> Result<(), Reject> {
        let group = self.group(shard)?;
        let term = group.leadership().borrow().term;
        let written = group.propose(term, Payload::new(entry)).await;
        written.map(drop).map_err(|error| Reject::Unavailable(error.to_string()))
    }

    /// Asks an entity whose shard this node leads.
    pub async fn call(&self, request: impl Into<EntityRequest>) -> Result<Reply, Reject> {
        let request = request.into();
        match self.shard(self.router.shard_of_slot(request.entity().slot())) {
            Some(handle) => handle.call(request).await,
            None => Err(Reject::Unavailable("this node is starting".into())),
        }
    }

    /// A task of a run of this node could not be offered now.
    pub fn offer_rejected(&self, run: &RunKey) {
        let shard = self.router.shard_of(&run.workflow.namespace_id, &run.workflow.workflow_id);
        if let Some(shard) = self.shard(shard) {
            shard.offer_rejected(run.clone());
        }
    }

    /// A queue has no room for a task of a run of this node.
    pub fn no_room(&self, rejection: QueueFull) {
        let workflow = &rejection.run.workflow;
        if let Some(shard) = self.shard(self.router.shard_of(&workflow.namespace_id, &workflow.workflow_id)) {
            shard.no_room(rejection);
        }
    }
}
