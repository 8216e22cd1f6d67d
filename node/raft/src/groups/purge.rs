//! Log compaction: purges entries that are in the tables and that no follower should need.
//!
//! Each group keeps its last `snapshot_keep_entries`, and the node's shared log is limited to
//! `log_bytes_max`. openraft counts only entries, and only per group, so purging is done here.
//!
//! Two kinds of member make the log grow beyond that:
//!
//! - One that is absent or lags. Its entries are kept for as long as they are
//!   [cheaper than a snapshot](Store::can_keep_log), or until an erasure needs them gone.
//! - One that receives a snapshot. Without the entries after it, it would need another one at once.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use everlog_raft_store::{ErasedTables, Store};
use everlog_types::id::{NodeId, ShardId};

use super::leadership::view::Role;
use super::snapshot::Transfers;
use super::{Group, Groups};

const POLL_EVERY: Duration = Duration::from_secs(1);

/// Runs until the groups are dropped.
pub(super) async fn purge(
    groups: Weak<Vec<Group>>,
    store: Weak<Store>,
    transfers: Arc<Transfers>,
    keep_entries: u64,
) {
    // The absent voters that the log has outgrown. Keeping it again would not help them.
    let mut abandoned = BTreeSet::new();
    loop {
        tokio::time::sleep(POLL_EVERY).await;
        let (Some(groups), Some(store)) = (groups.upgrade(), store.upgrade()) else { return };

        let purger = Purger { store: &store, transfers: &transfers, keep_entries };
        purger.purge(&groups, &mut abandoned).await;

        let absent = BTreeSet::from_iter(groups.iter().flat_map(absent_voters));
        abandoned.retain(|voter| absent.contains(voter));
    }
}

struct Purger<'a> {
    store: &'a Store,
    transfers: &'a Transfers,
    keep_entries: u64,
}

impl Purger<'_> {
    /// Adds the voters that the log has outgrown to `abandoned`, and keeps nothing for those in it.
    async fn purge(&self, groups: &[Group], abandoned: &mut BTreeSet<NodeId>) {
        let Purger { store, transfers, .. } = self;
        let excess = store.log_excess();
        let nodes = groups[0].members().len();
        let keeps_log = store.can_keep_log();
        for group in groups {
            let status = group.status();
            let id = group.id().group();

            // An observer that becomes a member needs a snapshot, and openraft sends none while it
            // has the first entry.
            let first = u64::from(group.id() != ShardId::METADATA && status.voters.len() < nodes);
            let old = status.snapshot_index.saturating_sub(self.keep_entries);
            let upto = excess.get(&id).map_or(old, |excess| old.max(*excess));

            let mut held = held_entries(group);
            held.retain(|(voter, _)| !abandoned.contains(voter));
            let kept = held.iter().map(|(_, index)| *index).min().filter(|_| keeps_log);
            let kept = kept.map(|kept| kept.max(store.erased_index(id)));
            let upto = kept.map_or(upto, |kept| upto.min(kept)).max(first);
            let upto = transfers.retained(group).map_or(upto, |retained| upto.min(retained));
            // An erasure abandons no voter: a follower only assumes what the others lack.
            let outgrown = held.iter().filter(|(_, index)| !keeps_log && *index < upto);
            abandoned.extend(outgrown.map(|(voter, _)| voter));

            let triggered =
                if upto > status.snapshot_index && status.applied_index > status.snapshot_index {
                    // The entries that this snapshot covers are purged in the next round.
                    group.snapshot().await
                } else {
                    let upto = store.purgeable(id, upto.min(status.snapshot_index));
                    if upto > status.purged_index { group.purge(upto).await } else { Ok(()) }
                };
            if let Err(error) = triggered {
                tracing::debug!(group = id, %error, "the log was not purged");
            }
        }
    }
}

impl Groups {
    /// Returns a voter that would need a snapshot if the log were erased now, unless that snapshot
    /// is no larger than the log.
    pub fn voter_behind(&self, erased: &ErasedTables) -> Option<NodeId> {
        let is_behind = |group: &Group| {
            let applied = erased.applied(group.id().group());
            held_entries(group)
                .into_iter()
                .find(|(_, held)| *held < applied)
                .map(|(voter, _)| voter)
        };
        self.iter().find_map(is_behind).filter(|_| self.store().can_keep_log())
    }
}

/// The other voters, each with the index up to which it is assumed to have the entries. It omits
/// those that already need a snapshot.
///
/// Only a leader knows that index. But any voter may become the leader, so a follower keeps all
/// that it has while another voter is absent.
fn held_entries(group: &Group) -> Vec<(NodeId, u64)> {
    let replica = group.replica();
    let purged = group.status().purged_index;
    if replica.role != Role::Leader {
        return absent_voters(group).into_iter().map(|voter| (voter, purged)).collect();
    }

    let held = |voter: NodeId| Some((voter, replica.acknowledged.get(&voter)?.unwrap_or(purged)));
    let voters = group.voters().into_iter().filter_map(held);
    voters.filter(|(_, index)| *index >= purged).collect()
}

/// The voters to which this node has no connection.
fn absent_voters(group: &Group) -> Vec<NodeId> {
    let is_absent = |voter: &NodeId| {
        *voter != group.me()
            && group.peers().link(*voter).is_ok_and(|link| !link.heartbeat_state().is_connected)
    };
    group.voters().into_iter().filter(is_absent).collect()
}
