//! Repair of one damaged replica, while its node goes on serving the others.
//!
//! The replica's vote and log are intact, so it stays a full member of its group. It gives up the
//! leadership, and reports its condition in its status. A leader whose own rows are intact then
//! sends it a [snapshot], which replaces only its rows.
//!
//! A replica that was [migrated at](Store::migrated_at) another index than its leader's is refilled
//! too. Any leader's rows will do, so the replicas converge once one leader has reached them all.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use everlog_common::clock;
use everlog_proto::cluster::{RowCondition, StatusReply};
use everlog_raft_store::Store;
use everlog_types::id::NodeId;

use super::group::Sampled;
use super::snapshot::{self, Refill};
use super::{Group, Groups};
use crate::transport::Peers;

const SAMPLE_EVERY: Duration = Duration::from_millis(250);
/// A member is refilled once it lags by at most this many entries, and has answered within this
/// time.
const LAG_MAX: u64 = 1_000;
const SILENCE_MAX: Duration = Duration::from_secs(2);

impl Groups {
    /// The condition of this node's rows of a group.
    pub fn row_condition(&self, group: &Group) -> RowCondition {
        row_condition(self.store(), group)
    }
}

fn row_condition(store: &Store, group: &Group) -> RowCondition {
    if group.is_suspended() {
        RowCondition::Suspended
    } else if store.is_damaged(group.id().group()) {
        RowCondition::Damaged
    } else {
        RowCondition::Intact
    }
}

/// Passes the condition of each replica to the driver of leadership, which must not wait for the
/// locks of the store.
pub(super) fn sample_rows(store: &Store, groups: &[Group]) {
    for group in groups {
        let rows = row_condition(store, group);
        group.set_sampled(Sampled { rows, is_observer: group.is_observer() });
    }
}

/// Repeats [`sample_rows`] until the groups are dropped.
pub(super) async fn keep_sampling_rows(store: Weak<Store>, groups: Weak<Vec<Group>>) {
    let mut ticks = clock::ticks(SAMPLE_EVERY);
    loop {
        ticks.tick().await;
        let (Some(store), Some(groups)) = (store.upgrade(), groups.upgrade()) else { return };
        sample_rows(&store, &groups);
    }
}

/// Starts to refill the replicas that need it, of the shards that this node leads, given the statuses
/// of the other nodes.
pub fn refill_damaged(groups: &Groups, peers: &Peers, others: &BTreeMap<NodeId, StatusReply>) {
    let mut wanted = Vec::new();
    for group in groups.iter().filter(|group| group.current_leadership().is_me) {
        let migrated_at = groups.store().migrated_at(group.id().group());
        for (node, status) in others {
            let Some(theirs) = status.groups.get(group.id().index()) else { continue };
            let is_damaged = theirs.rows() != RowCondition::Intact;
            if (is_damaged || theirs.migrated_at != migrated_at)
                && groups.row_condition(group) == RowCondition::Intact
                && group.caught_up(LAG_MAX, SILENCE_MAX).contains(node)
            {
                wanted.push(Refill {
                    group: group.clone(),
                    target: *node,
                    is_damaged,
                    migrated_at,
                });
            }
        }
    }
    snapshot::refill(&groups.transfers, peers, wanted);
}
