//! Balancing: the leaders are spread over the healthy nodes.
//!
//! In a new cluster, the node that bootstraps it wins all elections, and at once hands each group
//! to its *home*: the voters in turn. Later, a leader moves to a voter that suits it better, by
//! these criteria in order:
//!
//! 1. **Connectivity.** During a partial partition, the voter that reaches most of the others.
//! 2. **Zone.** The earliest of the zones that the operator prefers.
//! 3. **Number of groups.** A voter that leads at least two fewer.
//!
//! Each such move improves one criterion and worsens no earlier one, so the leaders come to a stop.
//! Groups move one at a time, so that writes to the others continue, and not while their leader is
//! new: after a failure, serving comes first. A transfer stalls its group, so under overload only
//! those that promise relief are made, and slowly.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use everlog_types::id::{NodeId, ShardId};

use super::{Context, GroupState, Machine, Output};

/// Minimum time for which a node must be reachable before it receives a leadership.
const PEER_UP_MIN: Duration = Duration::from_secs(5);
/// A voter counts as unreachable after this time, when connectivity is compared.
const PEER_DOWN_MIN: Duration = Duration::from_secs(3);
/// The wait before a transfer for connectivity alone. The peers of a node that returns reach it one
/// after another, each after its backoff.
const DETOUR_AFTER: Duration = Duration::from_secs(2);
/// Minimum time as leader before a transfer.
const LEAD_MIN: Duration = Duration::from_secs(5);
/// After this time a new cluster no longer waits for a home that is not fit.
const PLACE_TIMEOUT: Duration = Duration::from_secs(15);

/// A transfer that balancing would make. The least is the most useful.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Move {
    unreached: usize,
    zone: usize,
    led: usize,
    is_away_from_home: bool,
    group: Reverse<ShardId>,
    to: NodeId,
    /// Only its connectivity makes the target better.
    is_detour: bool,
}

impl Machine {
    pub(super) fn begin_placement(&mut self) {
        let until = self.cx.timeouts.balance.map(|_| self.cx.now + PLACE_TIMEOUT);
        for group in &mut self.groups {
            group.place_until = until;
        }
    }

    /// Hands the groups of a new cluster to their homes.
    pub(super) fn place(&mut self) {
        if self.is_placed {
            return;
        }

        // Group 0 goes last: a node that leads it may conclude that the others are placed.
        let (metadata, others) = self.groups.split_first_mut().expect("there is a group 0");
        let mut is_placed = true;
        for group in others {
            is_placed &= group.place(&mut self.cx);
        }

        if is_placed && metadata.place(&mut self.cx) {
            self.is_placed = true;
            self.cx.emit(Output::Placed);
        }
    }

    pub(super) fn balance_if_due(&mut self) {
        let Some(every) = self.cx.timeouts.balance else { return };
        let is_moving = |group: &GroupState| group.transfer.is_some();
        if !self.cx.has_reached(self.balance_at) || self.groups.iter().any(is_moving) {
            return;
        }

        let led = self.led();
        let best_move = |group: &mut GroupState| group.best_move(&self.cx, &led);
        let best = self.groups.iter_mut().filter_map(best_move).min();
        if let Some(Move { group: Reverse(group), to, .. }) = best {
            self.groups[group.index()].begin_transfer(&mut self.cx, to, None);
        }

        // Otherwise the next move follows as soon as this one has finished.
        if best.is_none() || self.cx.node.is_overloaded {
            // Jitter, so that two nodes do not give to the same one in lockstep.
            let pause = self.cx.between(every * 3 / 4, every * 5 / 4);
            self.balance_at = self.cx.after(pause);
        }
    }
}

impl GroupState {
    /// The voter that leads this group if all are equally good.
    fn home(&self) -> Option<NodeId> {
        let voters = self.replica.voters();
        voters.iter().copied().nth(self.id.index().checked_rem(voters.len())?)
    }

    /// Begins the first transfer of a new group. Returns whether the group needs none any more.
    fn place(&mut self, cx: &mut Context) -> bool {
        let Some(home) = self.home() else { return false };
        let Some(until) = self.place_until else { return true };

        let has_left = self.replica.leader.is_some_and(|leader| leader != cx.me);
        if home == cx.me || has_left || cx.has_reached(until) {
            self.place_until = None;
            return true;
        }

        if self.is_movable() && self.check_successor(cx, home).is_ok() {
            self.begin_transfer(cx, home, None);
        }
        false
    }

    fn best_move(&mut self, cx: &Context, led: &BTreeMap<NodeId, usize>) -> Option<Move> {
        let leader = self.active_leader()?;
        if !self.replica.is_serving || cx.now < leader.since + LEAD_MIN {
            return None;
        }

        let best = self.successors(cx).filter_map(|to| self.move_to(cx, led, to)).min();
        let leader = self.leader.as_mut()?;
        if best.is_none_or(|best| !best.is_detour) {
            leader.detour_since = None;
            return best;
        }

        let since = *leader.detour_since.get_or_insert(cx.now);
        best.filter(|_| cx.now >= since + DETOUR_AFTER)
    }

    /// Returns the move to a voter, if that is a better leader than this node.
    fn move_to(&self, cx: &Context, led: &BTreeMap<NodeId, usize>, to: NodeId) -> Option<Move> {
        if cx.now < cx.node.peer(to).since + PEER_UP_MIN {
            return None;
        }

        let voters = self.replica.voters();
        let is_down = |voter: &&NodeId| {
            let peer = cx.node.peer(**voter);
            **voter != cx.me && !peer.is_connected && cx.now >= peer.since + PEER_DOWN_MIN
        };
        let own_unreached = voters.iter().filter(is_down).count();
        let reachable = &cx.reports.get(&to)?.reachable_peers;
        let unreached = voters.iter().filter(|it| **it != to && !reachable.contains(it)).count();

        let [own_zone, zone] = [cx.me, to].map(|node| cx.node.zones.rank(node));
        let [own_led, led] = [cx.me, to].map(|node| led.get(&node).copied().unwrap_or(0));
        let is_worthwhile = led + 2 <= own_led && (!cx.node.is_overloaded || 2 * led < own_led);
        let suits_better = zone < own_zone || (zone == own_zone && is_worthwhile);

        let is_better = unreached < own_unreached || (unreached == own_unreached && suits_better);
        is_better.then_some(Move {
            unreached,
            zone,
            led,
            is_away_from_home: self.home() != Some(to),
            group: Reverse(self.id),
            to,
            is_detour: !suits_better,
        })
    }
}
