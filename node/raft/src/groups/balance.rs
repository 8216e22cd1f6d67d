//! Spreading the leaderships over the nodes, and handing them over before a stop.
//!
//! Each shard prefers the voter that the fewest shards before it prefer.
//! A node that leads a shard which another
//! should lead gives it away when that other node has been reachable for a while, is level with the
//! log, and says that it is not about to stop; one shard at a time, so that writes to the others go
//! on. Where two nodes do not hear each other, one that hears both is better placed than either, and leads for as long
//! as that lasts. Nothing is done while a group is young or a node has just come back: after a failure the first
//! duty is to serve, and an election that was just won should not be followed by another.

use std::time::Duration;

use everlog_proto::cluster::StatusReply;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Group, Groups, TransferError};
use crate::transport::Peers;
use everlog_common::clock::Clock;
use everlog_common::risen;

/// A node must have been reachable for so long before it is given a leadership.
const PEER_UP_MIN: Duration = Duration::from_secs(5);
/// A voter that this node does not hear for so long counts when it is asked who hears more.
const PEER_DOWN_MIN: Duration = Duration::from_secs(3);
/// A leader must have led for so long before it gives a leadership away.
const LEAD_MIN: Duration = Duration::from_secs(5);
/// After a transfer that failed the group is left alone for so long.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(30);

/// Gives leaderships to the nodes that should have them, until `stop` becomes true.
pub async fn balance(
    me: u64,
    groups: Groups,
    peers: Peers,
    clock: Clock,
    every: Duration,
    mut stop: watch::Receiver<bool>,
) {
    let mut leading: Vec<Option<Instant>> = vec![None; groups.iter().count()];
    let mut paused_until: Vec<Option<Instant>> = vec![None; leading.len()];
    loop {
        tokio::select! {
            () = tokio::time::sleep(clock.jitter(every)) => {}
            () = risen(&mut stop) => return,
        }
        for (at, (group, preferred)) in groups.iter().zip(preferred(&groups)).enumerate() {
            if !group.leadership().borrow().is_me {
                leading[at] = None;
                continue;
            }
            let since = *leading[at].get_or_insert_with(Instant::now);
            if since.elapsed() < LEAD_MIN || paused_until[at].is_some_and(|until| Instant::now() < until) {
                continue;
            }
            let Some(to) = better_placed(me, group, preferred, &peers).await else { continue };
            match group.transfer_leader(to).await {
                Ok(()) => tracing::debug!(group = group.id(), to, "leadership moved to where it belongs"),
                Err(error) => {
                    tracing::warn!(group = group.id(), to, %error, "leadership could not be moved");
                    paused_until[at] = Some(Instant::now() + PAUSE_AFTER_FAILURE);
                }
            }
        }
    }
}

/// Gives away all leaderships of this node, to whoever is best able to take each.
pub async fn hand_over(groups: &Groups, peers: &Peers) {
    let leading = groups.iter().filter(|group| group.leadership().borrow().is_me);
    futures::future::join_all(leading.map(|group| hand_over_to(group, peers, |_| true))).await;
}

/// Gives away one leadership, to the ablest of the voters that suit.
pub async fn hand_over_to(group: &Group, peers: &Peers, suits: impl Fn(&u64) -> bool) {
    for to in group.successors().into_iter().filter(suits) {
        if group.may_hand_over(to).is_err() || !willing(peers, to).await {
            continue;
        }
        match group.transfer_leader(to).await {
            Ok(()) => tracing::debug!(group = group.id(), to, "leadership handed over"),
            Err(TransferError::NotLeader { .. }) => {}
            // The voter fell behind while this node wound down, and the library has not been asked.
            Err(TransferError::Behind { .. } | TransferError::Silent { .. }) => continue,
            Err(error) => {
                tracing::warn!(group = group.id(), to, %error, "leadership was not handed over")
            }
        }
        // The library does not try a second voter in the same term.
        return;
    }
}

/// The voter that should lead the group instead of this node: who hears more of the others comes first, then who is
/// preferred.
async fn better_placed(me: u64, group: &Group, preferred: u64, peers: &Peers) -> Option<u64> {
    let voters = group.voters();
    let unheard = voters.iter().filter(|voter| peers.down_for(**voter, PEER_DOWN_MIN)).count();
    let mut best = (unheard, me != preferred, me);
    for to in voters.iter().copied().filter(|to| *to != me && (*to == preferred || unheard > 0)) {
        if !peers.up_for(to, PEER_UP_MIN) || group.may_hand_over(to).is_err() {
            continue;
        }
        let Ok(status) = peers.status(to).await else { continue };
        if takes_leaderships(&status) {
            let unheard =
                voters.iter().filter(|voter| **voter != to && !status.reaches.contains(voter)).count();
            best = best.min((unheard, to != preferred, to));
        }
    }
    // Among equals this node stays.
    let (unheard_by_best, is_not_preferred, to) = best;
    let is_better = (unheard_by_best, is_not_preferred) < (unheard, me != preferred);
    is_better.then_some(to)
}

/// The voter that should lead each group.
fn preferred(groups: &Groups) -> Vec<u64> {
    let mut chosen: Vec<u64> = Vec::new();
    for group in groups.iter() {
        let led = |voter: &u64| chosen.iter().filter(|leader| *leader == voter).count();
        chosen.push(group.voters().into_iter().min_by_key(led).unwrap_or_default());
    }
    chosen
}

/// Whether the node answers, belongs to the cluster, lacks nothing, is fit to lead, and does not intend to stop.
pub async fn willing(peers: &Peers, node: u64) -> bool {
    match peers.status(node).await {
        Ok(status) => takes_leaderships(&status),
        Err(_) => false,
    }
}

/// Whether a node that says this of itself should be given leaderships.
pub(super) fn takes_leaderships(status: &StatusReply) -> bool {
    status.initialized && !status.draining && !status.recovering && !status.unhealthy
}
