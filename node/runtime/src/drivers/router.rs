//! Routing: a key hashes to a slot, a slot belongs to a shard, and a shard is served by its Raft leader.
//!
//! Workflow ids and task queue names follow the same rule. The node that leads a task queue's shard is its *owner*.

use everlog_engine::queue::QueueKey;
use everlog_raft::groups::Groups;
use everlog_types::key::slot;

use super::state_machine::ClusterView;

/// Finds the shard of a key and the leader of a shard, as this node knows them. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    me: u64,
    groups: Groups,
    cluster: ClusterView,
}

impl Router {
    pub fn new(me: u64, groups: Groups, cluster: ClusterView) -> Router {
        Router { me, groups, cluster }
    }

    /// The id of this node.
    pub fn me(&self) -> u64 {
        self.me
    }

    pub fn shards(&self) -> std::ops::Range<u16> {
        0..self.groups.iter().count() as u16
    }

    pub fn shard_of(&self, namespace_id: &str, key: &str) -> u16 {
        self.shard_of_slot(slot(namespace_id, key))
    }

    pub fn shard_of_slot(&self, slot: u16) -> u16 {
        self.cluster.borrow().shard_of(slot).unwrap_or_default()
    }

    /// The last known leader of a shard, which may be this node. `None` during an election.
    pub fn leader(&self, shard: u16) -> Option<u64> {
        self.groups.get(shard.into()).ok()?.current_leadership().leader
    }

    /// Whether this node is the leader of the shard and has applied the first entry of its term.
    pub fn is_leader(&self, shard: u16) -> bool {
        self.groups.get(shard.into()).is_ok_and(|group| group.current_leadership().is_me)
    }

    pub fn queue_owner(&self, key: &QueueKey) -> Option<u64> {
        self.leader(self.shard_of(&key.namespace_id, &key.name))
    }
}
