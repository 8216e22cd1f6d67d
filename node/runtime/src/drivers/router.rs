//! Routing: a key hashes to a slot, a slot belongs to a shard, and a shard is served by its Raft
//! leader.
//!
//! Workflow ids and task queue names follow the same rule. The node that leads a task queue's shard
//! is its *owner*. Only a sticky queue follows its worker instead.

use everlog_engine::queue::QueueKey;
use everlog_raft::groups::Groups;
use everlog_types::{
    id::{NamespaceId, NodeId, ShardId, SlotId},
    key::slot,
};

use super::state_machine::ClusterView;

/// Finds the shard of a key and the leader of a shard, as this node knows them. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    me: NodeId,
    groups: Groups,
    cluster: ClusterView,
}

impl Router {
    pub fn new(me: NodeId, groups: Groups, cluster: ClusterView) -> Router {
        Router { me, groups, cluster }
    }

    /// The id of this node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    pub fn shards(&self) -> impl Iterator<Item = ShardId> + Clone + use<> {
        ShardId::all(self.groups.iter().count() as u64)
    }

    pub fn shard_of(&self, namespace_id: &NamespaceId, key: &str) -> ShardId {
        self.shard_of_slot(slot(namespace_id, key))
    }

    pub fn shard_of_slot(&self, slot: SlotId) -> ShardId {
        self.cluster.borrow().shard_of(slot).unwrap_or_default()
    }

    /// The last known leader of a shard, which may be this node. `None` during an election.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.groups.get(shard).ok()?.current_leadership().leader
    }

    /// Whether this node is the leader of the shard and has applied the first entry of its term.
    pub fn is_leader(&self, shard: ShardId) -> bool {
        self.groups.get(shard).is_ok_and(|group| group.current_leadership().is_me)
    }

    pub fn queue_owner(&self, key: &QueueKey) -> Option<NodeId> {
        self.leader(self.shard_of(&key.namespace_id, &key.name))
    }
}
