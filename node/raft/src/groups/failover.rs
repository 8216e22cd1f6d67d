//! A leader whose process has ended is replaced at once.
//!
//! Silence proves nothing, so it is waited out. But when the stream to a node breaks and its machine then rejects the
//! connection, nobody listens there any more. Each follower who sees that stops holding to that leader, and they stand
//! one after the other, beginning with another one in each group.
//!
//! They ask for pre-votes first. So a follower who is mistaken disturbs nobody while a majority holds to the leader.
//! Safety needs none of this: no lease is trusted anywhere.

use std::time::Duration;

use super::{Group, Groups};
use crate::transport::Peers;

/// Before the first stands, the others get so long to find out the same.
const NOTICED_WITHIN: Duration = Duration::from_millis(40);
/// Then each has so long for its election.
const TURN: Duration = Duration::from_millis(80);
/// Each tries so often, with pauses that double. The ordinary timeouts run on meanwhile.
const ROUNDS: u32 = 6;

/// Watches the leaders of all groups, for ever.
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
                link.process_ended().await;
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

async fn replace(group: &Group, leader: u64) {
    let mut others = group.voters();
    others.retain(|voter| *voter != leader);
    let Some(place) = others.iter().position(|voter| *voter == group.me()) else { return };
    let rank = (place as u64 + group.id()) % others.len() as u64;
    group.end_lease(leader).await;
    tokio::time::sleep(NOTICED_WITHIN + TURN * rank as u32).await;
    for round in 0..ROUNDS {
        group.stand().await;
        tokio::time::sleep(TURN * ((others.len() as u32) << round)).await;
    }
}
