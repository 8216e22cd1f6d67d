//! The interface between the public API and the rest of the node: one small trait per role.
//!
//! Handlers decode, validate and route requests, and reach logs, shards and queues only through
//! these traits. The node implements them in `lifecycle/backend.rs`; the tests of this crate use a
//! fake.
//!
//! | Trait          | Role                                                       |
//! | -------------- | ---------------------------------------------------------- |
//! | [`LocalNode`]  | clock, lifecycle and health of this node                   |
//! | [`Shards`]     | routing, and requests to workflows and other entities      |
//! | [`Metadata`]   | replicated cluster state: namespaces, endpoints, keys, ... |
//! | [`Matching`]   | task queues                                                |
//! | [`Load`]       | the busiest work, and time series                          |
//! | [`Versioning`] | worker deployments                                         |
//! | [`Usage`]      | stored bytes, and the largest histories                    |
//! | [`Waits`]      | the reasons for which work waits                           |
//! | [`Workers`]    | worker heartbeats, leases and shutdown                     |
//! | [`Visibility`] | lists and counts across all shards                         |
//! | [`EventLog`]   | the event log of a namespace                               |
//! | [`Archive`]    | archived runs; implemented by `everlog-server`             |

mod archive;
mod leases;
mod load;
mod matching;
mod metadata;
mod shards;
mod usage;
mod visibility;
mod waits;
mod workers;

use std::sync::Arc;
use std::time::Duration;

use everlog_admission::AdmissionQueue;
use everlog_common::time_skipping::TimeSkipping;
use everlog_engine::{cluster, entity::EntityRequest, typed::Typed, workflow::reply::Reply};
use everlog_state::base::{audit::AuditEvent, reject::Reject};
use everlog_types::{id::ShardId, time::Time};
use tokio::time::Instant;
use tonic::Status;

use crate::status;

pub use everlog_engine::sticky::PollAttempt;

pub(crate) use self::leases::PollGroup;
pub use self::{
    archive::{Archive, ArchivedPage},
    leases::LocalLeases,
    load::Load,
    matching::{Matching, NexusTaskOutcome, Poll},
    metadata::{ClusterInfo, DEFAULT_NAMESPACE, Metadata, namespace_state},
    shards::{HistoryRead, Order, Place, Shards},
    usage::Usage,
    visibility::{EventLog, LIST_BYTES_MAX, ListKind, ListPage, Visibility},
    waits::Waits,
    workers::{VersionedQueueStats, Versioning, WorkerFilter, WorkerPage, WorkerShutdown, Workers},
};

/// Handles to the roles of the node behind the API.
#[derive(Clone)]
pub struct Backend {
    pub node: Arc<dyn LocalNode>,
    pub shards: Arc<dyn Shards>,
    pub metadata: Arc<dyn Metadata>,
    pub matching: Arc<dyn Matching>,
    pub load: Arc<dyn Load>,
    pub versioning: Arc<dyn Versioning>,
    pub usage: Arc<dyn Usage>,
    pub waits: Arc<dyn Waits>,
    pub workers: Arc<dyn Workers>,
    pub visibility: Arc<dyn Visibility>,
    pub event_log: Arc<dyn EventLog>,
}

/// A call waits this long for its node to confirm the time.
const TIME_TIMEOUT: Duration = Duration::from_secs(2);

impl Backend {
    /// Waits until this node knows the time, by which it dates calls and lets API keys expire.
    pub(crate) async fn wait_for_time(&self) -> Result<(), Status> {
        if self.node.is_time_confirmed() {
            return Ok(());
        }
        let confirmed = Box::pin(tokio::time::timeout(TIME_TIMEOUT, self.node.time_confirmed()));
        confirmed.await.map_err(|_| {
            Status::unavailable("this node cannot confirm the time; see `everlog cluster status`")
        })
    }

    /// Creates the handles from one value that has all roles.
    pub fn new<N>(node: Arc<N>) -> Backend
    where
        N: LocalNode
            + Shards
            + Metadata
            + Matching
            + Usage
            + Waits
            + Load
            + Versioning
            + Workers
            + Visibility
            + EventLog
            + 'static,
    {
        Backend {
            shards: node.clone(),
            metadata: node.clone(),
            matching: node.clone(),
            load: node.clone(),
            versioning: node.clone(),
            usage: node.clone(),
            waits: node.clone(),
            workers: node.clone(),
            visibility: node.clone(),
            event_log: node.clone(),
            node,
        }
    }

    /// Like [`Shards::call`], with the reply that the request names.
    pub(crate) async fn ask<T>(
        &self,
        shard: ShardId,
        request: Typed<EntityRequest, T>,
        deadline: Instant,
    ) -> Result<T, CallError> {
        match self.shards.call(shard, request.request, deadline).await? {
            Reply::Rejected(reject) => Err(reject.into()),
            reply => Ok(request.expected.extract(reply)?),
        }
    }

    /// Like [`Metadata::change`], with the reply that the request names.
    pub(crate) async fn change_metadata<T>(
        &self,
        change: Typed<cluster::Request, T, cluster::Reply>,
    ) -> Result<T, CallError> {
        let reply = self.metadata.change(change.request).await?;
        Ok(change.expected.extract(reply)?)
    }
}

/// The free disk space of a node or a cluster. Later variants are worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    #[default]
    Enough,
    /// Only the reserve is free. No run begins, whoever starts it, but open runs continue.
    Low,
    /// Half of the reserve is used up. Runs can only be closed and deleted.
    Critical,
}

/// Clock, lifecycle and health of this node.
#[tonic::async_trait]
pub trait LocalNode: Send + Sync {
    fn now(&self) -> Time;

    /// Whether [`now`](Self::now) can be relied on. A starting node compares its clock first.
    fn is_time_confirmed(&self) -> bool {
        true
    }

    /// Waits until the time is confirmed.
    async fn time_confirmed(&self) {}

    /// Checks that a new cluster has its initial namespaces. The error names what is missing.
    fn check_initialized(&self) -> Result<(), Status> {
        Ok(())
    }

    /// The time-skipping clock, if this is a test server.
    fn time_skipping(&self) -> Option<&TimeSkipping> {
        None
    }

    /// Queues an audit record for a call that reached no shard, such as a denied one.
    fn audit(&self, _act: AuditEvent) {}

    /// Waits until the queued audit records are stored, unless that is overdue or too many calls
    /// wait for it.
    async fn audit_stored(&self) {}

    /// The queue in which the calls of this node wait, together with its own work.
    fn admission_queue(&self) -> AdmissionQueue;

    /// The free disk space of the cluster.
    fn disk_level(&self) -> DiskLevel;

    /// Returns whether this node is so close to its memory limit that new work must be rejected.
    fn is_low_on_memory(&self) -> bool;

    /// The share of the memory limit for requests in flight.
    fn request_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Resolves when this node is partitioned from the nodes that it needs to serve requests.
    async fn partitioned(&self) {
        std::future::pending().await
    }

    /// Resolves when this node starts to shut down.
    async fn stopping(&self) {
        std::future::pending().await
    }
}

/// The error of a backend operation.
#[derive(Clone, Debug)]
pub enum CallError {
    /// The request was rejected. Retrying it on another node would not help.
    Reject(Reject),
    /// This node is not the leader. The request was not applied, so it is always safe to retry.
    NotHere,
    /// The leader was lost while the request was in flight. It may or may not have been applied.
    Lost,
}

impl From<Reject> for CallError {
    fn from(reject: Reject) -> CallError {
        match reject {
            Reject::Unavailable(_) => CallError::Lost,
            reject => CallError::Reject(reject),
        }
    }
}

/// The status for the client, when the call is not retried on this node.
impl From<CallError> for Status {
    fn from(error: CallError) -> Status {
        match error {
            CallError::Reject(reject) => status::of_reject(reject),
            CallError::NotHere | CallError::Lost => Status::unavailable(status::NO_LEADER),
        }
    }
}
