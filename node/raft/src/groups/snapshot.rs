//! Snapshot transfer to a member that needs purged entries, without harm to the healthy members.
//!
//! The leader offers a snapshot on a dedicated connection. The member replies with its position,
//! and accepts unless it is busy, recovering or short of disk space. Only then does the leader pin
//! a view and stream it, rate-limited and one at a time per node. An aborted transfer leaves no
//! files.
//!
//! A snapshot is committed state, and valid regardless of its sender. So a transfer continues when
//! its sender is deposed, and is installed under the current leader's vote. That leader sees the
//! new position in the reply to its next offer, and sends only the entries after it.
//!
//! openraft's reply to an installation never counts as an acknowledgement, since it may come before
//! the state is durable. The position in a reply is read from the store, and the leader confirms it
//! with an AppendEntries under its own vote.
//!
//! A [refill](super::refill) uses the same transfer, but openraft does not see it: the receiver
//! already has the entries.
//!
//! The transfer takes the place of InstallSnapshot in the [Raft paper], section 7.
//!
//! [Raft paper]: https://raft.github.io/raft.pdf

mod receive;
mod send;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use everlog_common::metrics::RaftMetrics;
use everlog_types::id::{NodeId, ShardId};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub(super) use receive::receive;
pub(super) use send::{Refill, catch_up, refill};

use super::Group;

/// A transfer is aborted if the other side sends or reads no chunk for this long.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of chunks that are read ahead of the network, or received ahead of the disk.
const CHUNKS_AHEAD: usize = 4;
/// The entries after a snapshot are kept for this long after its transfer.
const RETAINED_FOR: Duration = Duration::from_secs(60);
const MEGABYTE: u64 = 1_000_000;

/// The snapshots in flight from and to this node.
pub(super) struct Transfers {
    groups: OnceLock<Weak<Vec<Group>>>,
    bytes_per_second: u64,
    /// One permit, so the rate limit of a transfer is that of the node.
    sending: Arc<Semaphore>,
    /// By group.
    receiving: Mutex<BTreeMap<ShardId, Incoming>>,
    /// By group and member: the index after which it needs entries, and when that expires.
    retained: Mutex<BTreeMap<(ShardId, NodeId), (u64, Instant)>>,
    sent_bytes: Counter,
    received_bytes: Counter,
}

/// A snapshot that this node is receiving.
#[derive(Default)]
struct Incoming {
    /// Known once its header has arrived.
    index: Option<u64>,
    bytes: u64,
    /// The sender's estimate.
    expected_bytes: u64,
}

impl Transfers {
    pub(super) fn new(bytes_per_second: u64, metrics: &RaftMetrics) -> Self {
        Self {
            groups: OnceLock::new(),
            bytes_per_second,
            sending: Arc::new(Semaphore::new(1)),
            receiving: Mutex::default(),
            retained: Mutex::default(),
            sent_bytes: metrics.snapshot_sent_bytes.clone(),
            received_bytes: metrics.snapshot_received_bytes.clone(),
        }
    }

    /// Describes for operators how much this node has received since it started; `None` if it has
    /// received nothing.
    pub(super) fn progress(&self) -> Option<String> {
        let total = self.received_bytes.get();
        if total == 0 {
            return None;
        }

        let mut parts = vec![format!("{} MB of snapshots received", total / MEGABYTE)];
        for (group, incoming) in &*self.receiving.lock() {
            let received = incoming.bytes / MEGABYTE;
            let expected = incoming.expected_bytes.max(incoming.bytes) / MEGABYTE;
            parts.push(format!("shard {group} is at {received} of about {expected} MB"));
        }
        Some(parts.join(", "))
    }

    pub(super) fn received_bytes(&self, group: ShardId) -> u64 {
        self.receiving.lock().get(&group).map_or(0, |incoming| incoming.bytes)
    }

    /// Sets the groups, which are created after their network.
    pub(super) fn attach(&self, groups: Weak<Vec<Group>>) {
        self.groups.get_or_init(|| groups);
    }

    fn group(&self, group: ShardId) -> Option<Group> {
        self.groups.get()?.upgrade()?.get(group.index()).cloned()
    }

    /// Keeps the entries after an index in the log for a member.
    fn retain(&self, group: ShardId, member: NodeId, after: u64) {
        self.retained.lock().insert((group, member), (after, Instant::now() + RETAINED_FOR));
    }

    /// Returns the index after which the log must be kept for members that receive a snapshot.
    pub(super) fn retained(&self, group: &Group) -> Option<u64> {
        let mut retained = self.retained.lock();
        retained.retain(|_, (_, expires)| *expires > Instant::now());

        let needs =
            retained.range((group.id(), NodeId::new(0))..=(group.id(), NodeId::new(u64::MAX)));
        let needs = needs.map(|((_, member), (after, _))| {
            let lag = group.peer_lag().into_iter().find(|(node, _)| node == member);
            lag.map_or(0, |(_, lag)| group.status().last_log_index.saturating_sub(lag)).max(*after)
        });
        needs.filter(|after| *after >= group.status().purged_index).min()
    }
}
