//! Where a key lives.
//!
//! One rule for workflow ids and queue names: hash to slot, slot to shard, shard to the node that leads it.

use everlog_engine::{base::key::slot, queue::QueueKey};

use crate::runtime::state_machine::ClusterView;
use everlog_raft::groups::Groups;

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

/// Finds the shard of a key, and the leader of a shard.
pub struct Router {
    me: u64,
    groups: Groups,
    cluster: ClusterView,
}

impl Router {
    pub fn new(me: u64, groups: Groups, cluster: ClusterView) -> Router {
        Router { me, groups, cluster }
    }

    /// The numbers of all shards.
    pub fn shards(&self) -> std::ops::Range<u16> {
        0..self.groups.iter().count() as u16
    }

    pub fn shard_of(&self, namespace_id: &str, key: &str) -> u16 {
        self.shard_of_slot(slot(namespace_id, key))
    }

    /// The shard of an entity.
    pub fn shard_of_slot(&self, slot: u16) -> u16 {
        self.cluster.borrow().shard_of(slot).unwrap_or_default()
    }

    pub fn place(&self, shard: u16) -> Place {
        let Ok(group) = self.groups.get(u64::from(shard)) else { return Place::Nowhere { shard } };
        let known = *group.leadership().borrow();
        match known.leader {
            Some(node) if node == self.me => Place::Here { shard },
            Some(node) => Place::There { shard, node },
            None => Place::Nowhere { shard },
        }
    }

    /// Whether this node leads the shard, and may decide.
    pub fn leads(&self, shard: u16) -> bool {
        self.groups.get(u64::from(shard)).is_ok_and(|group| group.leadership().borrow().is_me)
    }

    pub fn locate(&self, namespace_id: &str, key: &str) -> Place {
        self.place(self.shard_of(namespace_id, key))
    }

    pub fn queue_home(&self, key: &QueueKey) -> Option<u64> {
        match self.locate(&key.namespace_id, &key.name) {
            Place::Here { .. } => Some(self.me),
            Place::There { node, .. } => Some(node),
            Place::Nowhere { .. } => None,
        }
    }
}
