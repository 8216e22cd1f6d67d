//! Worker heartbeats and worker deployments.

use std::sync::Arc;

use everlog_engine::{
    deployment::{DeploymentKey, DeploymentState, WorkerVersion},
    worker::{self, WorkerQuery},
};
use everlog_proto::api::{taskqueue::v1::TaskQueueStats, worker::v1::WorkerHeartbeat};
use everlog_state::{base::codec::Proto, deployment::state::PolledQueue};
use everlog_types::id::NamespaceId;
use serde::{Deserialize, Serialize};

use super::{CallError, leases::LocalLeases};

/// The workers of the cluster. Each node keeps the heartbeats that it receives in memory; reads
/// merge all nodes.
#[tonic::async_trait]
pub trait Workers: Send + Sync {
    fn record_heartbeats(&self, namespace_id: &NamespaceId, heartbeats: &[WorkerHeartbeat]);

    /// Returns a page of the workers whose keys sort after `after`.
    async fn list_workers(
        &self,
        namespace_id: &NamespaceId,
        filter: &WorkerFilter,
        after: Option<String>,
        page_size: usize,
    ) -> WorkerPage;

    async fn count_workers(&self, namespace_id: &NamespaceId, filter: &WorkerFilter) -> i64;

    async fn describe_worker(
        &self,
        namespace_id: &NamespaceId,
        key: &str,
    ) -> Result<WorkerHeartbeat, CallError>;

    /// Completes the worker's polls on all nodes with empty responses, and releases its sticky
    /// queue immediately.
    async fn shutdown_worker(&self, worker: WorkerShutdown);

    fn leases(&self) -> &LocalLeases;
}

/// Selects workers of a namespace.
#[derive(Debug)]
pub struct WorkerFilter {
    pub query: WorkerQuery,
    /// Whether to include system workers.
    pub with_system: bool,
}

impl WorkerFilter {
    pub fn matches(&self, worker: &WorkerHeartbeat) -> bool {
        (self.with_system || !worker::is_system(worker)) && self.query.matches(worker)
    }
}

/// One page of workers, ordered by instance key.
#[derive(Clone, Debug, Default)]
pub struct WorkerPage {
    pub workers: Vec<WorkerHeartbeat>,
    /// The key after which the next page starts; `None` on the last page.
    pub next: Option<String>,
}

/// A worker that is shutting down.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerShutdown {
    pub namespace_id: NamespaceId,
    /// Empty if the worker has no sticky queue.
    pub sticky_queue: String,
    /// Empty if the worker's polls are not to be canceled.
    pub worker_instance_key: String,
}

/// Reads of worker deployments. Changes go through [`Shards::call`](super::Shards::call).
#[tonic::async_trait]
pub trait Versioning: Send + Sync {
    /// Returns this node's copy of a deployment, which may be stale.
    fn deployment(&self, key: &DeploymentKey) -> Option<Arc<DeploymentState>>;

    /// Counts a namespace's deployments in this node's copy.
    fn count_deployments(&self, namespace_id: &NamespaceId) -> usize;

    /// Returns all deployments of a namespace, most recently changed first, and then by name.
    async fn list_deployments(
        &self,
        namespace_id: &NamespaceId,
    ) -> Result<Vec<Arc<DeploymentState>>, CallError>;

    /// Waits until every node routes new tasks by the deployment's current routing configuration.
    /// Returns false if that takes more than a moment.
    async fn await_routing(&self, key: &DeploymentKey) -> bool;

    /// Fetches the statistics of one version's queue from the queue's owner.
    async fn queue_stats(
        &self,
        namespace_id: &NamespaceId,
        version: &WorkerVersion,
        queue: &PolledQueue,
    ) -> Result<VersionedQueueStats, CallError>;
}

/// Pollers and backlog of a task queue, for one deployment version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct VersionedQueueStats {
    /// Whether a worker of the version polled recently.
    pub is_polled: bool,
    /// Whether tasks for the version are waiting or were added recently.
    pub is_busy: bool,
    pub stats: Proto<TaskQueueStats>,
    pub stats_by_priority: Vec<(i32, Proto<TaskQueueStats>)>,
}

impl VersionedQueueStats {
    pub fn stats(&self) -> TaskQueueStats {
        self.stats.0
    }

    pub fn stats_by_priority(&self) -> impl Iterator<Item = (i32, TaskQueueStats)> {
        self.stats_by_priority.iter().map(|(priority, stats)| (*priority, stats.0))
    }
}
