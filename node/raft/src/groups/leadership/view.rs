//! The facts that the driver observes, and on which the machine decides.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use everlog_proto::cluster::RowCondition;
use everlog_types::id::NodeId;

use crate::health::Grade;
use crate::transport::LeaderZones;

/// The time since the machine was created, on the monotonic clock.
pub(crate) type Uptime = Duration;

/// A candidate or a leader in a term. A higher node id wins over a lower one in the same term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Vote {
    pub term: u64,
    pub node: NodeId,
}

/// The id of an entry. Of two logs, the one whose last entry is greater is more up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LogPosition {
    pub leader: Vote,
    pub index: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Role {
    /// It cannot be elected: a learner, an observer, or a group that has stopped.
    #[default]
    Passive,
    Follower,
    Candidate,
    Leader,
}

/// This node's replica of one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Replica {
    /// The latest vote. Unlike the other fields, it never lags: it changes before any other node
    /// learns of it.
    pub vote: Vote,
    /// The latest leader from which this process has accepted an AppendEntries request.
    pub followed: Option<Vote>,
    pub role: Role,
    pub term: u64,
    pub leader: Option<NodeId>,
    /// It is the leader, and has applied the first entry of its term.
    pub is_serving: bool,
    /// One set, or two in a joint consensus. Empty before the bootstrap.
    pub configurations: Vec<BTreeSet<NodeId>>,
    /// On the leader: each other member, and the index of the last entry that it has acknowledged.
    pub acknowledged: BTreeMap<NodeId, Option<u64>>,
    pub last_log: Option<LogPosition>,
    pub commit_index: u64,
    pub has_proposals_in_flight: bool,
    /// The application knows something as the leader that the log does not.
    pub has_soft_state: bool,
    pub rows: RowCondition,
    /// It knows what it has promised. See [`Trust`](crate::groups::trust::Trust).
    pub may_follow: bool,
    /// It has recovered, or has lost nothing.
    pub is_trusted: bool,
}

impl Replica {
    /// The voters of all configurations, by id.
    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        self.configurations.iter().flatten().copied().collect()
    }

    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.configurations.iter().any(|voters| voters.contains(&node))
    }

    pub(super) fn is_quorum(&self, contains: impl Fn(NodeId) -> bool) -> bool {
        is_quorum(&self.configurations, contains)
    }

    pub(super) fn has_rows(&self) -> bool {
        self.rows != RowCondition::Suspended
    }

    /// On the leader: the number of its entries that a member has not acknowledged.
    pub(super) fn lag(&self, node: NodeId) -> u64 {
        let acknowledged = self.acknowledged.get(&node).copied().flatten().unwrap_or(0);
        self.last_log.map_or(0, |last| last.index.saturating_sub(acknowledged))
    }
}

/// Whether some nodes contain a quorum of each set of voters.
pub(crate) fn is_quorum<Id: Copy>(
    configurations: &[BTreeSet<Id>],
    contains: impl Fn(Id) -> bool,
) -> bool {
    let has_quorum = |voters: &BTreeSet<Id>| {
        2 * voters.iter().filter(|voter| contains(**voter)).count() > voters.len()
    };
    !configurations.is_empty() && configurations.iter().all(has_quorum)
}

/// The condition of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    pub health: Grade,
    /// Work waits in the admission queue of some node.
    pub is_overloaded: bool,
    pub zones: LeaderZones,
    pub peers: BTreeMap<NodeId, Peer>,
}

impl Node {
    /// The connection to a node. An unknown one has never been connected.
    pub(super) fn peer(&self, node: NodeId) -> Peer {
        self.peers.get(&node).copied().unwrap_or_default()
    }
}

/// The connection to another node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Peer {
    pub is_connected: bool,
    /// The last change of `is_connected`.
    pub since: Uptime,
    /// Its machine answers with "connection refused".
    pub has_exited: bool,
    /// No quorum of this node usually waits for it.
    pub is_batched: bool,
    /// The time to add to a timeout because of its distance.
    pub grace: Duration,
}
