//! What leaves the log: entries that are in the tables and that no follower should need any more.
//!
//! Of each group the last `snapshot_keep_entries` stay, and of the node's whole log the last `log_bytes_max`. A
//! follower that is further behind gets a snapshot. The library would count entries alone, and those of one group
//! alone, so it leaves purging to this task. The entries after a snapshot in flight stay, whatever their size:
//! without them its receiver would need the next one at once.

use std::sync::{Arc, Weak};
use std::time::Duration;

use everlog_raft_store::Store;

use super::Group;
use super::snapshot::Transfers;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Runs until the groups are gone.
pub(super) async fn purge(
    groups: Weak<Vec<Group>>,
    store: Weak<Store>,
    transfers: Arc<Transfers>,
    keep_entries: u64,
) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (Some(groups), Some(store)) = (groups.upgrade(), store.upgrade()) else { return };
        look(&groups, &store, &transfers, keep_entries).await;
    }
}

async fn look(groups: &Arc<Vec<Group>>, store: &Store, transfers: &Transfers, keep_entries: u64) {
    let excess = store.log_excess();
    let nodes = groups[0].members().len();
    for group in groups.iter() {
        let status = group.status();
        // An observer that becomes a member needs a snapshot, and the library sends none while it has the first entry.
        let first = u64::from(group.id() != 0 && status.voters.len() < nodes);
        let old = status.snapshot_index.saturating_sub(keep_entries).max(first);
        let upto = excess.get(&group.id()).map_or(old, |excess| old.max(*excess));
        let upto = transfers.retained(group).map_or(upto, |retained| upto.min(retained));
        let asked = if upto > status.snapshot_index && status.applied_index > status.snapshot_index {
            // What it covers goes at the next look.
            group.snapshot().await
        } else if upto.min(status.snapshot_index) > status.purged_index {
            group.purge(upto).await
        } else {
            Ok(())
        };
        if let Err(error) = asked {
            tracing::debug!(group = group.id(), %error, "the log was not purged");
        }
    }
}
