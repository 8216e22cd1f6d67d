//! Leader balancing, and leadership transfer before a shutdown.
//!
//! Each shard prefers the voter that the fewest lower-numbered shards prefer. A leader transfers a shard to the
//! preferred voter if that one has been reachable for a while, is caught up, and is not draining. It moves one shard at
//! a time, so that writes to the others continue.
//!
//! During a partial partition, a voter that reaches more of the others takes precedence over the preferred one. Nothing
//! moves while a leader is new or a node has just returned: after a failure, serving comes first, and one election
//! should not be followed by another. A transfer stalls its shard, so under overload only a gross imbalance is
//! corrected, and slowly.

use std::time::Duration;

use everlog_proto::cluster::{RowCondition, StatusReply};
use everlog_types::id::{NodeId, ShardId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{Group, Groups, TransferError};
use crate::transport::Peers;
use everlog_common::random;
use everlog_common::wait_until_set;

/// Minimum time for which a node must be reachable before it receives a leadership.
const PEER_UP_MIN: Duration = Duration::from_secs(5);
/// A voter counts as unreachable after this time, when connectivity is compared.
const PEER_DOWN_MIN: Duration = Duration::from_secs(3);
/// Minimum time as leader before a transfer.
const LEAD_MIN: Duration = Duration::from_secs(5);
/// Pause for a group after a failed transfer.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(30);
/// Under overload, a node transfers at most one shard in this time.
const OVERLOAD_PAUSE: Duration = Duration::from_secs(60);

/// Transfers leadership to the preferred nodes, checking about once per `every`, until `stop` becomes true.
pub async fn balance(
    me: NodeId,
    groups: Groups,
    peers: Peers,
    every: Duration,
    is_overloaded: impl Fn() -> bool,
    mut stop: watch::Receiver<bool>,
) {
    let mut leading: Vec<Option<Instant>> = vec![None; groups.iter().count()];
    let mut paused_until: Vec<Option<Instant>> = vec![None; leading.len()];
    // The start of the overload, or the last transfer during it.
    let mut calm_at = Instant::now();

    loop {
        tokio::select! {
            () = tokio::time::sleep(random::jitter(every)) => {}
            () = wait_until_set(&mut stop) => return,
        }

        if !is_overloaded() {
            calm_at = Instant::now();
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

            let Some(to) = better_leader(me, group, preferred, &peers).await else { continue };
            if is_overloaded() {
                if calm_at.elapsed() < OVERLOAD_PAUSE || 2 * led_by(&groups, to) >= led_by(&groups, me) {
                    continue;
                }
                calm_at = Instant::now();
            }

            match group.transfer_leader(to).await {
                Ok(()) => {
                    tracing::debug!(
                        group = group.id().get(),
                        to = to.get(),
                        "leadership transferred to the preferred node"
                    )
                }
                Err(error) => {
                    tracing::warn!(group = group.id().get(), to = to.get(), %error, "leader balancing failed");
                    paused_until[at] = Some(Instant::now() + PAUSE_AFTER_FAILURE);
                }
            }
        }
    }
}

/// Transfers each leadership of this node to the most advanced voter that accepts it. Best effort.
pub async fn transfer_all_leadership(groups: &Groups, peers: &Peers) {
    let leading = groups.iter().filter(|group| group.leadership().borrow().is_me);
    futures::future::join_all(leading.map(|group| transfer_leadership_to(group, peers, |_| true))).await;
}

/// Transfers one leadership to the most advanced voter that satisfies `suits` and accepts it. Best effort.
pub async fn transfer_leadership_to(group: &Group, peers: &Peers, suits: impl Fn(&NodeId) -> bool) {
    for to in group.successors().into_iter().filter(suits) {
        if group.check_transfer(to).is_err() || !accepts_leadership(peers, to, group.id()).await {
            continue;
        }

        match group.transfer_leader(to).await {
            Ok(()) => tracing::debug!(group = group.id().get(), to = to.get(), "leadership transferred"),
            Err(TransferError::NotLeader { .. }) => {}
            // The voter fell behind during the wind-down. openraft has not started the transfer, so try the next.
            Err(TransferError::Behind { .. } | TransferError::Silent { .. }) => continue,
            Err(error) => {
                tracing::warn!(group = group.id().get(), to = to.get(), %error, "leadership transfer failed")
            }
        }
        // openraft does not try a second voter in the same term.
        return;
    }
}

/// Returns a voter that would be a better leader than this node: first by connectivity, then by preference.
async fn better_leader(me: NodeId, group: &Group, preferred: NodeId, peers: &Peers) -> Option<NodeId> {
    let voters = group.voters();
    let unreached = voters.iter().filter(|voter| peers.down_for(**voter, PEER_DOWN_MIN)).count();

    // The lowest tuple wins.
    let mut best = (unreached, me != preferred, me);
    for to in voters.iter().copied().filter(|to| *to != me && (*to == preferred || unreached > 0)) {
        if !peers.up_for(to, PEER_UP_MIN) || group.check_transfer(to).is_err() {
            continue;
        }

        let Ok(status) = peers.status(to).await else { continue };
        if may_lead(&status, group.id()) {
            let unreached = voters
                .iter()
                .filter(|voter| **voter != to && !status.reachable_peers.contains(&voter.get()))
                .count();
            best = best.min((unreached, to != preferred, to));
        }
    }

    // On a tie this node stays the leader.
    let (unreached_by_best, is_not_preferred, to) = best;
    let is_better = (unreached_by_best, is_not_preferred) < (unreached, me != preferred);
    is_better.then_some(to)
}

fn led_by(groups: &Groups, node: NodeId) -> usize {
    groups.iter().filter(|group| group.current_leadership().leader == Some(node)).count()
}

/// Returns the preferred leader of each group.
fn preferred(groups: &Groups) -> Vec<NodeId> {
    let mut chosen: Vec<NodeId> = Vec::new();
    for group in groups.iter() {
        let led = |voter: &NodeId| chosen.iter().filter(|leader| *leader == voter).count();
        // Before the bootstrap a group has no voters, and no leader that could act on this.
        chosen.push(group.voters().into_iter().min_by_key(led).unwrap_or_default());
    }
    chosen
}

/// Whether a node answers, is part of the cluster, is not draining, recovering or unhealthy, and has intact rows of a
/// shard.
pub async fn accepts_leadership(peers: &Peers, node: NodeId, shard: ShardId) -> bool {
    peers.status(node).await.is_ok_and(|status| may_lead(&status, shard))
}

pub(super) fn may_lead(status: &StatusReply, shard: ShardId) -> bool {
    is_eligible(status) && row_condition(status, shard) == RowCondition::Intact
}

/// Whether a node with this status may become a leader.
pub(super) fn is_eligible(status: &StatusReply) -> bool {
    let has_metadata = row_condition(status, ShardId::METADATA) != RowCondition::Suspended;
    status.initialized && !status.draining && !status.recovering && !status.unhealthy && has_metadata
}

/// The condition of another node's rows of a shard.
pub(super) fn row_condition(status: &StatusReply, shard: ShardId) -> RowCondition {
    status.groups.get(shard.index()).map_or(RowCondition::Suspended, |view| view.rows())
}
