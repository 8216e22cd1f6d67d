//! Heartbeats: one message from a node to each peer, for all groups that it leads.
//!
//! The receiver answers from memory, without waking any group, so an idle group costs a few bytes
//! in that message. A heartbeat renews the leader's lease on the follower. Its reply tells the
//! leader whether it still has a quorum, and whether the follower could succeed it.
//!
//! openraft's own heartbeat, an empty AppendEntries request, is sent only when a follower needs
//! one: to learn of the leader, to have its log checked after a restart, or to receive a commit
//! index that was lost.

use std::collections::BTreeMap;

use everlog_proto::cluster::{heartbeat as claim, heartbeat_reply};
use everlog_types::id::NodeId;
use everlog_types::mutant::{self, Mutant};

use super::view::{Replica, Vote};
use super::{
    Context, Follower, GroupState, Heartbeat, Leader, Machine, Output, Reply, Report, Standing,
};
use crate::health::Grade;

/// The claims for each peer, each with the commit index that the peer should know.
type Claims = BTreeMap<NodeId, Vec<(claim::Group, u64)>>;

impl Machine {
    pub(super) fn send_heartbeats(&mut self) {
        let cx = &mut self.cx;
        let is_periodic = cx.has_reached(self.heartbeat_at);
        if is_periodic {
            // A late timer shifts the later ones only if they would otherwise crowd together.
            let late = (cx.now - self.heartbeat_at).min(cx.timeouts.heartbeat / 2);
            self.heartbeat_at = cx.after(cx.timeouts.heartbeat - late);
        }

        let mut by_peer = Claims::new();
        for group in &mut self.groups {
            group.add_claims(cx, is_periodic, &mut by_peer);
        }

        for (to, claims) in by_peer {
            let (claims, known_commits) = claims.into_iter().unzip();
            let known_commits = is_periodic.then_some(known_commits);
            let round = cx.next_round();
            cx.emit(Output::Heartbeat(Heartbeat {
                to,
                round,
                sent_at: cx.now,
                claims,
                known_commits,
            }));
        }
    }

    /// Answers the heartbeat of another node. The replicas that it names must have been observed
    /// after it arrived.
    pub(crate) fn answer_heartbeat(&mut self, from: NodeId, claims: &[claim::Group]) -> Reply {
        let mut answer = |claim: &claim::Group| {
            let group = self.groups.get_mut(usize::try_from(claim.group).ok()?)?;
            let leader = Vote { term: claim.term, node: from };
            Some(group.answer_claim(&mut self.cx, leader, claim.has_quorum))
        };

        // The default confirms nothing.
        let groups = claims.iter().map(|claim| answer(claim).unwrap_or_default()).collect();
        Reply { groups, report: self.report() }
    }

    fn report(&self) -> Report {
        let has_metadata = self.has_metadata();
        let is_eligible = self.cx.node.health == Grade::Healthy
            && !self.cx.is_stopping
            && has_metadata
            && self.groups.iter().all(|group| group.replica.is_trusted);
        let connected = self.cx.node.peers.iter().filter(|(_, peer)| peer.is_connected);
        let reachable_peers = connected.map(|(id, _)| *id).collect();
        Report { is_eligible, has_metadata, reachable_peers }
    }

    pub(super) fn take_reply(&mut self, heartbeat: &Heartbeat, reply: Reply) {
        let Heartbeat { to, round, sent_at, .. } = *heartbeat;
        assert!(round < self.cx.round && sent_at <= self.cx.now, "this machine has sent it");
        self.cx.reports.insert(to, reply.report);

        for (at, (claim, reply)) in heartbeat.claims.iter().zip(reply.groups).enumerate() {
            let group = &mut self.groups[claim.group as usize];
            let Some(leader) = group.leader.as_mut().filter(|it| it.term == claim.term) else {
                continue;
            };

            if reply.is_confirmed && leader.followers.get(&to).is_none_or(|it| it.round < round) {
                leader.followers.insert(to, Follower { round, sent_at, reply });
            }
            if let Some(known_commits) = &heartbeat.known_commits
                && (!reply.is_confirmed || reply.commit_index < known_commits[at])
            {
                self.cx.emit(Output::Replicate { group: group.id });
            }
        }
    }
}

impl GroupState {
    /// Adds this group to the heartbeats of the peers that need one now.
    fn add_claims(&mut self, cx: &mut Context, is_periodic: bool, by_peer: &mut Claims) {
        let GroupState { id, replica, leader: Some(leader), .. } = self else { return };
        if leader.standing == Standing::SteppedDown {
            return;
        }

        let is_for_all = std::mem::take(&mut leader.has_news) || is_periodic;
        let readers = leader.take_due_reads(cx);
        if !is_for_all && readers.is_empty() {
            return;
        }

        let known_commit = if is_periodic { leader.announce_commit(cx, replica) } else { 0 };
        let has_quorum = leader.has_quorum(cx, replica);
        let claim = claim::Group { group: id.group(), term: leader.term, has_quorum };
        for member in replica.acknowledged.keys().copied() {
            let peer = cx.node.peer(member);
            let is_needed = is_for_all || (replica.is_voter(member) && readers.need(&peer));
            if is_needed && peer.is_connected {
                by_peer.entry(member).or_default().push((claim, known_commit));
            }
        }
    }

    /// Answers a leader's claim. A confirmation must be as reliable as the acceptance of an
    /// AppendEntries request, because reads depend on it.
    fn answer_claim(
        &mut self,
        cx: &mut Context,
        leader: Vote,
        has_quorum: bool,
    ) -> heartbeat_reply::Group {
        let is_latest = self.replica.vote == leader && self.replica.may_follow;
        if has_quorum && is_latest {
            self.renew_lease(cx, leader.node);
        }
        if has_quorum {
            self.redirect_if_hung(cx, leader);
        }

        // A heartbeat carries no log position, so it cannot show that the two logs have diverged.
        // An AppendEntries request can, so this process must have accepted one from that leader.
        let is_followed = self.replica.followed == Some(leader);
        let ignores_vote =
            mutant::is(Mutant::ConfirmedAfterNewerVote) && self.replica.vote > leader;
        heartbeat_reply::Group {
            is_confirmed: (is_followed && is_latest) || ignores_vote,
            commit_index: self.replica.commit_index,
            rows: self.replica.rows.into(),
            is_trusted: self.replica.is_trusted,
        }
    }

    /// openraft learns of a new term only by writing a vote, which a hung disk blocks.
    pub(super) fn redirect_if_hung(&self, cx: &mut Context, leader: Vote) {
        if cx.node.health == Grade::Unable && leader.term > self.replica.term {
            cx.emit(Output::Redirect { group: self.id, leader });
        }
    }
}

impl Leader {
    /// Whether a quorum has confirmed or elected this leader within the length of a lease.
    pub(super) fn has_quorum(&self, cx: &Context, replica: &Replica) -> bool {
        let is_recent = |node: NodeId| {
            let confirmed_at = self.followers.get(&node).map_or(self.since, |it| it.sent_at);
            cx.now <= confirmed_at + cx.timeouts.lease + cx.node.peer(node).grace
        };
        replica.is_quorum(|node| node == cx.me || is_recent(node))
    }

    /// Reports the voters that lack the commit index of the previous periodic heartbeat. Returns
    /// the commit index that every follower should know by now, which is zero unless the group is
    /// idle.
    fn announce_commit(&mut self, cx: &mut Context, replica: &Replica) -> u64 {
        let previous = self.announced_commit.replace(replica.commit_index);
        for (node, acknowledged) in &replica.acknowledged {
            if *acknowledged < previous && replica.is_voter(*node) {
                cx.emit(Output::Lagging { node: *node });
            }
        }
        previous.filter(|index| *index == replica.commit_index).unwrap_or(0)
    }
}
