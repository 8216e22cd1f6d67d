//! Routing to shard leaders, and requests to the entities of a shard.

use std::time::Duration;

use bytes::Bytes;
use everlog_engine::{
    entity::EntityRequest,
    sticky::PollAttempt,
    workflow::{
        nexus::{Outcome as NexusOutcome, callback::Completion},
        reply::Reply,
    },
};
use everlog_types::{
    id::{NamespaceId, NodeId, ShardId, SlotId},
    key::RunKey,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use super::CallError;

/// The shards of the cluster, as reached from this node.
#[tonic::async_trait]
pub trait Shards: Send + Sync {
    /// Returns the current leader of the shard that owns `slot`. Does not wait for an election.
    fn locate(&self, slot: SlotId) -> Place;

    /// Returns the node that hosts a sticky queue. A poll usually makes this node the host. Any
    /// other call has no `attempt`, and leaves the queue where it is.
    async fn locate_sticky_queue(
        &self,
        namespace_id: &NamespaceId,
        name: &str,
        attempt: Option<PollAttempt>,
    ) -> Place;

    /// Forwards an encoded API call to another node and returns the encoded response.
    ///
    /// An error that is known to have changed nothing carries
    /// [`everlog_common::status::NOT_APPLIED`].
    async fn forward(
        &self,
        node: NodeId,
        path: &'static str,
        request: Bytes,
        metadata: MetadataMap,
        timeout: Duration,
    ) -> Result<Bytes, Status>;

    /// Sends a request to an entity of a shard that this node leads. Dropping the future does not
    /// cancel it.
    async fn call(
        &self,
        shard: ShardId,
        request: EntityRequest,
        deadline: Instant,
    ) -> Result<Reply, CallError>;

    /// Reads rows of a run's history. Each row is an encoded `History` message with the events of
    /// one commit.
    ///
    /// This node need not lead the run's shard; the implementation must read from a replica that
    /// has applied the range.
    async fn history(&self, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, CallError>;

    /// Delivers the result of a Nexus operation to its caller in this cluster, on whichever node
    /// that is.
    async fn complete_nexus_operation(
        &self,
        completion: Completion,
    ) -> Result<NexusOutcome, CallError>;
}

/// The location of a shard's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// This node leads the shard with this id.
    Here(ShardId),
    /// The node with this id leads the shard.
    There(NodeId),
    /// No leader is known.
    Unknown,
}

/// A range of history rows to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryRead {
    /// The event ids `from..=to`. Rows are returned whole, so the first and last may contain other
    /// events too.
    pub from: i64,
    pub to: i64,
    /// With [`Order::Backward`], the row that contains `to` comes first.
    pub order: Order,
    /// Reading stops after `rows_max` rows, or after the row that exceeds `bytes_max`. At least one
    /// row is returned if any exists.
    pub rows_max: usize,
    pub bytes_max: usize,
    /// Whether a worker waits for the events. Such a read does not wait for bulk readers.
    pub is_urgent: bool,
}

impl HistoryRead {
    /// The read of the row with one event.
    pub fn event(id: i64) -> HistoryRead {
        HistoryRead {
            from: id,
            to: id,
            order: Order::Forward,
            rows_max: 1,
            bytes_max: 1,
            is_urgent: true,
        }
    }
}

/// The direction of a history read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    Forward,
    Backward,
}
