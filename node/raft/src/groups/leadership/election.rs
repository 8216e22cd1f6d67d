//! Elections: the lease that protects a live leader, the order of succession, and the pre-vote.
//!
//! A heartbeat gives the leader a lease on its follower, during which the follower grants no
//! pre-vote. When the lease has ended, the followers campaign one after another. The order differs
//! from group to group, so that they divide the groups of a failed node among them.
//!
//! Silence proves nothing, so they first wait for an election timeout. But if the leader's machine
//! answers with "connection refused", its process is gone, and they start at once.
//!
//! Every election begins with a pre-vote, so a mistaken follower cannot depose a leader that a
//! quorum still follows. A pre-vote compares only the logs: a candidate whose term is too low
//! learns that from its election.
//!
//! See the [Raft dissertation]: section 9.6 for the pre-vote, and 4.2.3 for withholding votes while
//! a leader is alive.
//!
//! [Raft dissertation]: https://github.com/ongardie/dissertation

use std::collections::BTreeSet;
use std::time::Duration;

use everlog_types::id::{NodeId, ShardId};

use super::view::{LogPosition, Role, Uptime};
use super::{Context, GroupState, Machine, Output, Standing};
use crate::health::Grade;

/// Delay before the first follower of a leader that has exited campaigns, so that the others
/// notice the exit too.
const NOTICED_WITHIN: Duration = Duration::from_millis(40);
/// Time that each follower gets for its election, besides the grace period for distant peers.
const ELECTION_SLOT: Duration = Duration::from_millis(80);
/// An unhealthy node campaigns after all if a group has had no leader for this long. Its log may be
/// the only one that can win. It then transfers the leadership.
const LEADERLESS_MAX: Duration = Duration::from_secs(4);
/// The election timeout doubles with each term that elects no leader, at most this often. On slow
/// disks an election would otherwise be interrupted by the next one.
const DOUBLINGS_MAX: u32 = 2;

/// The attempts to elect a leader since the last lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Election {
    has_leader_exited: bool,
    pre_votes: u32,
    terms: u32,
    /// This node does not campaign before this time.
    held_until: Option<Uptime>,
    /// The round of the running pre-vote, and the nodes that have granted it.
    tally: Option<(u64, BTreeSet<NodeId>)>,
}

impl Election {
    pub(super) fn is_running(&self) -> bool {
        self.tally.is_some()
    }
}

impl Machine {
    /// Returns whether this node grants a pre-vote to a candidate whose log ends at `last_log`.
    pub(crate) fn answer_pre_vote(
        &mut self,
        group: ShardId,
        last_log: Option<LogPosition>,
    ) -> bool {
        let group = &mut self.groups[group.index()];
        let is_granted = !group.knows_live_leader(&self.cx) && last_log >= group.replica.last_log;

        // Leave time for that election, but only once: its candidate may never win.
        if is_granted && group.election.held_until.is_none() {
            group.election.held_until = Some(self.cx.now + self.cx.election_timeout());
        }
        is_granted
    }
}

impl Context {
    fn election_timeout(&mut self) -> Duration {
        self.between(self.timeouts.election_min, self.timeouts.lease)
    }
}

impl GroupState {
    pub(super) fn renew_lease(&mut self, cx: &Context, leader: NodeId) {
        self.lease_until = cx.now + cx.timeouts.lease + cx.node.peer(leader).grace;
        self.election = Election::default();
    }

    /// Ends the lease of a node, if it is the leader, until it sends another heartbeat.
    pub(super) fn leader_exited(&mut self, cx: &Context, node: NodeId) {
        if self.replica.leader == Some(node) {
            self.lease_until = self.lease_until.min(cx.now);
            self.election = Election { has_leader_exited: true, ..Election::default() };
        }
    }

    /// Leaves time for the election of a new term, whichever node is its candidate.
    pub(super) fn term_began(&mut self, cx: &mut Context) {
        let timeout = cx.election_timeout() * (1 << self.election.terms.min(DOUBLINGS_MAX));
        self.election.terms = self.election.terms.saturating_add(1);
        self.election.held_until = Some(cx.now + timeout);
        self.election.tally = None;
    }

    /// Whether this node follows a leader whose lease is running, or is a leader with a quorum.
    fn knows_live_leader(&self, cx: &Context) -> bool {
        match &self.leader {
            Some(leader) => {
                leader.standing != Standing::SteppedDown && leader.has_quorum(cx, &self.replica)
            }
            None => {
                self.replica.leader.is_some_and(|leader| leader != cx.me)
                    && cx.now < self.lease_until
            }
        }
    }

    pub(super) fn campaign_if_due(&mut self, cx: &mut Context, has_metadata: bool) {
        if !self.may_campaign(cx, has_metadata) || self.knows_live_leader(cx) {
            self.election.tally = None;
            return;
        }

        let voters = self.replica.voters();
        let held_until = self.election.held_until.unwrap_or(Uptime::ZERO);
        let due = self.first_turn(cx, &voters).max(held_until);
        if !cx.has_reached(due) {
            return;
        }

        // The others may not have noticed the exit yet, so the first retries come soon.
        let mut retry_after = cx.election_timeout();
        if self.election.has_leader_exited {
            let backoff = 1_u32.checked_shl(self.election.pre_votes).unwrap_or(u32::MAX);
            let all_turns = slot(cx, &voters) * voters.len() as u32;
            retry_after = retry_after.min(all_turns.saturating_mul(backoff));
        }
        self.election.pre_votes = self.election.pre_votes.saturating_add(1);
        self.election.held_until = Some(cx.after(retry_after));

        let round = cx.next_round();
        let last_log = self.replica.last_log;
        let me = cx.me;
        for to in voters.into_iter().filter(|voter| *voter != me) {
            cx.emit(Output::RequestPreVote { group: self.id, to, round, last_log });
        }
        self.election.tally = Some((round, BTreeSet::new()));
        self.count_pre_vote(cx, me, round);
    }

    fn may_campaign(&self, cx: &Context, has_metadata: bool) -> bool {
        let has_role = match self.replica.role {
            Role::Passive | Role::Leader => false,
            Role::Follower => true,
            // The only voter wins as soon as its vote is on disk. Another campaign would start that
            // wait again.
            Role::Candidate => !self.replica.is_quorum(|node| node == cx.me),
        };
        // A leader acts on the cluster's metadata, except for the one that has to get it refilled.
        let can_serve = has_metadata || self.id == ShardId::METADATA;
        let is_fit = matches!(cx.node.health, Grade::Healthy | Grade::Unhealthy);
        has_role && can_serve && is_fit && self.replica.is_trusted && !cx.is_stopping
    }

    /// The time of this node's first campaign after the last lease.
    fn first_turn(&self, cx: &Context, voters: &BTreeSet<NodeId>) -> Uptime {
        let has_had_leader = self.replica.last_log.is_some_and(|last| last.index > 0);
        if !has_had_leader || self.replica.is_quorum(|node| node == cx.me) {
            return Uptime::ZERO;
        }

        let mut successors = Vec::from_iter(voters.iter().copied());
        successors.retain(|voter| Some(*voter) != self.replica.leader);
        // The groups of one leader are about a multiple of the voters apart.
        let is_divided = successors.len() < voters.len();
        let turn = if is_divided { self.id.index() / voters.len() } else { self.id.index() };
        let count = successors.len();
        successors.rotate_left(turn.checked_rem(count).unwrap_or(0));
        successors.sort_by_key(|voter| cx.node.zones.rank(*voter));
        let position = successors.iter().position(|voter| *voter == cx.me).unwrap_or(count);

        let has_exited = self.election.has_leader_exited;
        let suspicion = if has_exited { NOTICED_WITHIN } else { cx.timeouts.election_min };
        let is_reachable = |voter: &NodeId| *voter == cx.me || cx.node.peer(*voter).is_connected;
        let reluctance = match cx.node.health {
            Grade::Healthy => Duration::ZERO,
            _ if voters.iter().all(is_reachable) => LEADERLESS_MAX,
            _ => cx.timeouts.lease,
        };
        self.lease_until + suspicion + slot(cx, voters) * position as u32 + reluctance
    }

    pub(super) fn count_pre_vote(&mut self, cx: &mut Context, from: NodeId, round: u64) {
        let Some((_, granted)) = self.election.tally.as_mut().filter(|(of, _)| *of == round) else {
            return;
        };
        granted.insert(from);
        if !self.replica.is_quorum(|node| granted.contains(&node)) {
            return;
        }

        assert!(self.leader.is_none(), "a leader does not campaign");
        self.election.tally = None;
        let timeout = cx.election_timeout();
        self.election.held_until = Some(cx.after(timeout));
        cx.emit(Output::Campaign { group: self.id, term: self.replica.term });
    }
}

/// The time that each of these voters gets for its election.
fn slot(cx: &Context, voters: &BTreeSet<NodeId>) -> Duration {
    let graces = voters.iter().map(|voter| cx.node.peer(*voter).grace);
    ELECTION_SLOT + graces.max().unwrap_or_default() / 2
}
