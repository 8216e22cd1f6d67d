//! Leadership transfers, and stepping down. Every transfer of a node begins here.
//!
//! A transfer closes the leader's [`Gate`] in stages, so that it repeats no task and rarely fails
//! a call. It then has the target campaign, as in the [Raft dissertation], section 3.10. The
//! leader stays in its term until the target requests its vote, so a transfer that fails costs no
//! election.
//!
//! These reasons to move a leader do not wait for [balancing](super::balance), in this order:
//!
//! 1. Its disk hangs. It steps down at once, because no proposal would drain.
//! 2. An operator or a change of the members requests it.
//! 3. Its rows are damaged, and those of another voter are in a better condition.
//! 4. Its node is unhealthy, or is shutting down.
//!
//! If no other voter is fit, it remains the leader: a slow leader is better than none.
//!
//! [Raft dissertation]: https://github.com/ongardie/dissertation

use std::collections::BTreeMap;
use std::time::Duration;

use everlog_proto::cluster::RowCondition;
use everlog_types::id::NodeId;

use super::view::Uptime;
use super::{
    Context, Follower, Gate, GroupState, Machine, Output, RequestId, Standing, Target,
    TransferError,
};
use crate::health::Grade;

/// Time in which the starts on their way reach the shard, and workers finish short tasks.
const WIND_DOWN: Duration = Duration::from_millis(150);
/// After that, proposals in flight are awaited for this long, and checked at this interval.
const DRAIN_MAX: Duration = Duration::from_millis(200);
const DRAIN_POLL_EVERY: Duration = Duration::from_millis(5);
/// The commit of the application's soft state is awaited longer, because its loss repeats tasks.
const FLUSH_MAX: Duration = Duration::from_secs(2);
/// Maximum time for the target's election, besides its grace period.
const TAKE_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum lag in entries of a target: writes would wait for it to catch up.
const LAG_MAX: u64 = 64;
/// Maximum age of a target's last confirmation, besides its grace period.
const SILENCE_MAX: Duration = Duration::from_millis(1_500);
/// A request waits this long for a target to become fit, whose report may be a heartbeat old.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The target of a failed transfer is passed over for this long.
const AVOIDED_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Transfer {
    pub to: NodeId,
    term: u64,
    stage: Stage,
    stage_began: Uptime,
    request: Option<RequestId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    WindingDown,
    Draining,
    Sent,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Request {
    id: RequestId,
    target: Target,
    deadline: Uptime,
}

impl Transfer {
    pub(super) fn gate(&self) -> Gate {
        match self.stage {
            Stage::WindingDown => Gate::WindingDown,
            Stage::Draining => Gate::Draining,
            Stage::Sent => Gate::Transferring,
        }
    }
}

impl Machine {
    pub(super) fn begin_urgent_transfers(&mut self) {
        for index in 0..self.groups.len() {
            self.groups[index].step_down_or_resume(&mut self.cx);
            self.serve_requests(index);

            let group = &self.groups[index];
            if !group.is_movable() {
                continue;
            }
            let must_leave = self.cx.node.health == Grade::Unhealthy || self.cx.is_stopping;
            let to = match group.healthier_replica(&self.cx) {
                None if must_leave => self.best_successor(group, |_| true),
                healthier => healthier,
            };
            if let Some(to) = to {
                self.groups[index].begin_transfer(&mut self.cx, to, None);
            }
        }
    }

    /// Begins the transfer of a group's oldest request, and rejects those that cannot be served.
    fn serve_requests(&mut self, index: usize) {
        while self.groups[index].transfer.is_none()
            && let Some(request) = self.groups[index].requests.front()
        {
            let Request { id, deadline, .. } = *request;
            let chosen = self.choose(&self.groups[index], &request.target);
            let group = &mut self.groups[index];
            let may_pass = matches!(
                chosen,
                Err(TransferError::Behind { .. }
                    | TransferError::Silent { .. }
                    | TransferError::Unwilling { .. }
                    | TransferError::NoVoterReady { .. })
            );
            if may_pass && !self.cx.has_reached(deadline) {
                return;
            }

            group.requests.pop_front();
            match chosen {
                Ok(to) if to != self.cx.me => group.begin_transfer(&mut self.cx, to, Some(id)),
                chosen => self.cx.emit(Output::Moved { id, outcome: chosen.map(drop) }),
            }
        }
    }

    fn choose(&self, group: &GroupState, target: &Target) -> Result<NodeId, TransferError> {
        if group.active_leader().is_none() {
            return Err(group.not_leader(&self.cx));
        }

        let best = match target {
            Target::Node(to) if *to == self.cx.me => return Ok(*to),
            Target::Node(to) => return group.check_successor(&self.cx, *to).map(|()| *to),
            Target::Any => self.best_successor(group, |_| true),
            Target::Among(nodes) => self.best_successor(group, |node| nodes.contains(&node)),
        };
        best.ok_or(TransferError::NoVoterReady { group: group.id })
    }

    /// The fit voter in the best zone that leads the fewest groups.
    fn best_successor(&self, group: &GroupState, suits: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let led = self.led();
        let rank = |node: &NodeId| {
            (self.cx.node.zones.rank(*node), led.get(node).copied(), group.replica.lag(*node))
        };
        group.successors(&self.cx).filter(|node| suits(*node)).min_by_key(rank)
    }

    /// The number of groups that each node leads once the transfers of this node have finished.
    pub(super) fn led(&self) -> BTreeMap<NodeId, usize> {
        let mut led = BTreeMap::new();
        for group in &self.groups {
            let successor = group.transfer.as_ref().map(|transfer| transfer.to);
            if let Some(leader) = successor.or(group.replica.leader) {
                *led.entry(leader).or_default() += 1;
            }
        }
        led
    }
}

impl GroupState {
    pub(super) fn request(&mut self, cx: &Context, id: RequestId, target: Target) {
        self.requests.push_back(Request { id, target, deadline: cx.now + REQUEST_TIMEOUT });
    }

    /// Whether a transfer may begin.
    pub(super) fn is_movable(&self) -> bool {
        self.active_leader().is_some() && self.transfer.is_none()
    }

    fn not_leader(&self, cx: &Context) -> TransferError {
        let leader = self.replica.leader.filter(|leader| *leader != cx.me);
        TransferError::NotLeader { group: self.id, leader }
    }

    /// Returns the last confirmation of a voter, if it is recent.
    fn responsive_voter(&self, cx: &Context, to: NodeId) -> Result<&Follower, TransferError> {
        let leader = self.active_leader().ok_or_else(|| self.not_leader(cx))?;
        if !self.replica.is_voter(to) {
            return Err(TransferError::NotAVoter { group: self.id, to });
        }

        let peer = cx.node.peer(to);
        let is_recent = |it: &&Follower| cx.now <= it.sent_at + SILENCE_MAX + peer.grace;
        let follower = leader.followers.get(&to).filter(is_recent);
        follower.filter(|_| peer.is_connected).ok_or(TransferError::Silent { to })
    }

    /// Returns the last confirmation of a voter that could win an election without delay.
    fn caught_up_voter(&self, cx: &Context, to: NodeId) -> Result<&Follower, TransferError> {
        let follower = self.responsive_voter(cx, to)?;
        match self.replica.lag(to) {
            lag if lag > LAG_MAX => Err(TransferError::Behind { group: self.id, to, lag }),
            _ if !follower.reply.is_trusted => Err(TransferError::Unwilling { to }),
            _ => Ok(follower),
        }
    }

    /// Checks that a voter can take over without delay, and wants to.
    pub(super) fn check_successor(&self, cx: &Context, to: NodeId) -> Result<(), TransferError> {
        let follower = self.caught_up_voter(cx, to)?;
        if is_willing(cx, to, follower) { Ok(()) } else { Err(TransferError::Unwilling { to }) }
    }

    /// The members to which no transfer has failed recently.
    fn candidates<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = NodeId> + 'a {
        let is_avoided = |node: &NodeId| {
            let until = self.leader.as_ref().and_then(|leader| leader.avoided.get(node));
            until.is_some_and(|until| cx.now < *until)
        };
        self.replica.acknowledged.keys().copied().filter(move |node| !is_avoided(node))
    }

    /// The voters that are fit to take over.
    pub(super) fn successors<'a>(&'a self, cx: &'a Context) -> impl Iterator<Item = NodeId> + 'a {
        self.candidates(cx).filter(|node| self.check_successor(cx, *node).is_ok())
    }

    /// The voter whose rows are in the best condition, if that is better than this replica's.
    ///
    /// A damaged replica campaigns like any other, because its log may be the only one that can
    /// win. But only a leader with intact rows can refill it.
    fn healthier_replica(&self, cx: &Context) -> Option<NodeId> {
        let own = self.replica.rows;
        if own == RowCondition::Intact {
            return None;
        }

        let rank = |node: NodeId| {
            let rows = self.caught_up_voter(cx, node).ok()?.reply.rows();
            let report = cx.reports.get(&node)?;
            // A node without the metadata cannot serve. It is better only if this one cannot either.
            let is_better = rows < own && (report.has_metadata || !self.replica.has_rows());
            // Even a node that avoids leadership is better than no refill.
            is_better.then_some((rows, !report.is_eligible, node))
        };
        self.candidates(cx).filter_map(rank).min().map(|(.., node)| node)
    }

    pub(super) fn begin_transfer(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        request: Option<RequestId>,
    ) {
        assert!(self.is_movable(), "only a leader transfers, and to one voter at a time");
        assert!(to != cx.me && self.replica.is_voter(to), "the target is another voter");

        // The groups of a new cluster have no work to finish.
        let stage = if self.place_until.is_some() { Stage::Draining } else { Stage::WindingDown };
        let term = self.replica.term;
        self.transfer = Some(Transfer { to, term, stage, stage_began: cx.now, request });
        cx.after(DRAIN_POLL_EVERY);
    }

    pub(super) fn advance_transfer(&mut self, cx: &mut Context) {
        let Some(Transfer { to, term, stage, stage_began, .. }) = self.transfer else { return };
        let leads = self.leader.as_ref().is_some_and(|leader| leader.term == term);
        let peer = cx.node.peer(to);

        let next = match stage {
            Stage::WindingDown | Stage::Draining if !leads => {
                return self.end_transfer(cx, Err(self.not_leader(cx)));
            }
            Stage::WindingDown if !cx.has_reached(stage_began + WIND_DOWN) => return,
            Stage::WindingDown => {
                cx.after(DRAIN_POLL_EVERY);
                Stage::Draining
            }
            Stage::Draining if !cx.has_reached(stage_began + DRAIN_POLL_EVERY) => return,
            Stage::Draining => {
                let wait_max = if self.replica.has_soft_state {
                    FLUSH_MAX
                } else if self.replica.has_proposals_in_flight {
                    DRAIN_MAX
                } else {
                    Duration::ZERO
                };
                if !cx.has_reached(stage_began + wait_max) {
                    cx.after(DRAIN_POLL_EVERY);
                    return;
                }
                if let Err(error) = self.caught_up_voter(cx, to) {
                    return self.end_transfer(cx, Err(error));
                }

                // The gate closes first, so that no entry follows those that the target awaits.
                self.gate = Gate::Transferring;
                cx.emit(Output::Gate { group: self.id, gate: self.gate });
                cx.emit(Output::Transfer { group: self.id, term, to, awaits_entries: true });
                Stage::Sent
            }
            Stage::Sent => {
                let timeout = TransferError::Timeout { group: self.id, to };
                let outcome = match self.replica.leader {
                    Some(leader) if leader != cx.me => Ok(()),
                    Some(_) if self.replica.term > term => Err(timeout),
                    _ if !peer.is_connected => Err(TransferError::Unwilling { to }),
                    _ if cx.has_reached(stage_began + TAKE_OVER_TIMEOUT + peer.grace) => {
                        Err(timeout)
                    }
                    _ => return,
                };
                return self.end_transfer(cx, outcome);
            }
        };

        let transfer = self.transfer.as_mut().expect("the transfer goes on");
        transfer.stage = next;
        transfer.stage_began = cx.now;
    }

    pub(super) fn transfer_failed(&mut self, cx: &mut Context, term: u64, to: NodeId) {
        let is_current = |it: &Transfer| it.term == term && it.to == to && it.stage == Stage::Sent;
        // If this node has voted since, only the reply was lost.
        if self.transfer.as_ref().is_some_and(is_current) && self.leader.is_some() {
            self.end_transfer(cx, Err(TransferError::Unwilling { to }));
        }
    }

    fn end_transfer(&mut self, cx: &mut Context, outcome: Result<(), TransferError>) {
        let Transfer { to, request, .. } = self.transfer.take().expect("a transfer is running");
        if let Some(leader) = self.leader.as_mut().filter(|_| outcome.is_err()) {
            leader.avoided.insert(to, cx.now + AVOIDED_FOR);
        }
        if let Some(id) = request {
            cx.emit(Output::Moved { id, outcome });
        }
    }

    /// Steps down while the disk hangs, and resumes if no other node has taken over meanwhile.
    ///
    /// openraft may hang with the disk, so nothing here waits for it. The missing heartbeats alone
    /// let the others elect a leader.
    fn step_down_or_resume(&mut self, cx: &mut Context) {
        let Some(leader) = &self.leader else { return };
        let group = self.id;
        let term = leader.term;
        let is_able = cx.node.health != Grade::Unable;

        let standing = match leader.standing {
            Standing::Active if !is_able && self.transfer.is_none() => {
                let is_fit = |node: &NodeId| {
                    self.responsive_voter(cx, *node).is_ok_and(|it| is_willing(cx, *node, it))
                };
                let fit = self.replica.acknowledged.keys().copied().filter(is_fit);
                let Some(to) = fit.min_by_key(|node| self.replica.lag(*node)) else { return };

                cx.emit(Output::StepDown { group, term });
                cx.emit(Output::Transfer { group, term, to, awaits_entries: false });
                Standing::SteppedDown
            }
            // A leader that simply resumed would serve without knowing the outcome of its proposals.
            Standing::SteppedDown if is_able => {
                cx.emit(Output::WriteBarrier { group, term });
                Standing::Resuming
            }
            Standing::Resuming if !is_able => Standing::SteppedDown,
            _ => return,
        };

        let leader = self.leader.as_mut().expect("it is still the leader");
        leader.standing = standing;
        leader.reject_reads(cx);
    }

    pub(super) fn barrier_finished(&mut self, cx: &mut Context, term: u64, is_applied: bool) {
        let Some(leader) = &mut self.leader else { return };
        if leader.term != term || leader.standing != Standing::Resuming {
            return;
        }

        if is_applied {
            leader.standing = Standing::Active;
            cx.emit(Output::Resume { group: self.id, term });
        } else {
            cx.emit(Output::WriteBarrier { group: self.id, term });
        }
    }
}

/// Whether a voter is eligible, and has intact rows of the group.
fn is_willing(cx: &Context, node: NodeId, follower: &Follower) -> bool {
    let is_eligible = cx.reports.get(&node).is_some_and(|report| report.is_eligible);
    is_eligible && follower.reply.rows() == RowCondition::Intact
}
