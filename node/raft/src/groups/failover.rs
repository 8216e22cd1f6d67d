//! Fast failover: a leader whose process has exited is replaced without an election timeout.
//!
//! Silence proves nothing, so it needs the timeout. But if the stream to a node breaks and a reconnect gets
//! "connection refused", its process is gone. Each follower that sees this drops the leader's lease, and they campaign
//! one after another, in an order that differs by group.
//!
//! They start with a pre-vote, so a mistaken follower cannot depose a leader that a quorum still follows. Safety does
//! not depend on this module, or on any lease.

use std::time::Duration;

use everlog_types::id::NodeId;

use super::{Group, Groups};
use crate::transport::Peers;

/// Delay before the first follower campaigns, so that the others notice the exit too.
const NOTICED_WITHIN: Duration = Duration::from_millis(40);
/// Time that each follower gets for its election.
const ELECTION_SLOT: Duration = Duration::from_millis(80);
/// Number of attempts, with exponential backoff. The ordinary election timeouts keep running.
const ROUNDS: u32 = 6;

/// Watches the leaders of all groups. Never returns.
pub async fn fail_over(groups: &Groups, peers: &Peers) {
    futures::future::join_all(groups.iter().map(|group| watch(group, peers))).await;
    std::future::pending().await
}

/// Returns when the group has stopped.
async fn watch(group: &Group, peers: &Peers) {
    let mut leadership = group.leadership();
    loop {
        let leader = leadership.borrow_and_update().leader;
        let replacing = async {
            if let Some((leader, link)) = leader.and_then(|leader| Some((leader, peers.link(leader).ok()?))) {
                link.process_exited().await;
                replace(group, leader).await;
            }
            std::future::pending().await
        };

        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            () = replacing => {}
        }
    }
}

async fn replace(group: &Group, leader: NodeId) {
    let mut others = group.voters();
    others.retain(|voter| *voter != leader);
    let Some(index) = others.iter().position(|voter| *voter == group.me()) else { return };
    let rank = (index as u64 + group.id().group()) % others.len() as u64;

    group.drop_lease(leader).await;
    tokio::time::sleep(NOTICED_WITHIN + ELECTION_SLOT * rank as u32).await;
    for round in 0..ROUNDS {
        group.campaign().await;
        tokio::time::sleep(ELECTION_SLOT * ((others.len() as u32) << round)).await;
    }
}
