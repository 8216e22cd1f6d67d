//! Membership changes of a group, one step at a time.
//!
//! The leader compares the current members with the wanted ones and takes the next step. It keeps
//! no state, so the next leader continues where it stopped.
//!
//! - A new node is a learner until it is caught up.
//! - Voters change by joint consensus, and only if a quorum of the new voters is caught up: a
//!   change that cannot commit would block the group.
//! - A live voter is removed only when its replacement votes.
//!
//! See the [Raft dissertation]: section 4.2.1 for learners, 4.2.2 for removing the leader, and 4.3
//! for joint consensus.
//!
//! [Raft dissertation]: https://github.com/ongardie/dissertation

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use everlog_raft_store::Member;
use everlog_types::id::{NodeId, ShardId};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ClientWriteError, NodeNotFound, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, EntryPayload};

use super::{C, Group, Target};

/// A node is caught up if it lags by at most this many entries, and has answered within this time.
const LAG_MAX: u64 = 256;
const SILENCE_MAX: Duration = Duration::from_secs(1);
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The members of a group, as this node knows them.
#[derive(Clone, Debug, Default)]
pub struct Membership {
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// A joint consensus is in effect.
    is_joint: bool,
    is_committed: bool,
    /// The members that are caught up, including this node. Only the leader knows of others.
    caught_up: BTreeSet<NodeId>,
}

/// The members that a group should have.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    pub members: BTreeMap<NodeId, Member>,
    /// The members that should vote.
    pub voters: BTreeSet<NodeId>,
    /// Nodes that are leaving the cluster.
    pub leaving: BTreeSet<NodeId>,
    /// Nodes that must not be promoted now.
    pub unhealthy: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    AddLearners(BTreeMap<NodeId, Member>),
    RemoveLearners(BTreeSet<NodeId>),
    SetVoters(BTreeSet<NodeId>),
    /// Leaves the joint consensus that an earlier step entered.
    Finish,
    /// The leader is to be removed, so one of these nodes must become the leader first.
    HandOver(BTreeSet<NodeId>),
}

/// The failure of a [`Step`].
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("another change of the voters is in progress")]
    InProgress,
    #[error("a new voter is not a member of the group: {0}")]
    UnknownVoter(#[from] NodeNotFound<u64>),
    /// The change may be in the log, and commit later.
    #[error("the change did not commit within {STEP_TIMEOUT:?}")]
    Timeout,
    /// This node is no longer the leader, the members have changed meanwhile, or the group has
    /// stopped.
    #[error(transparent)]
    Raft(#[from] RaftError<C, ClientWriteError<C>>),
}

impl Membership {
    /// Whether no change is in progress.
    pub fn is_stable(&self) -> bool {
        self.is_committed && !self.is_joint
    }

    pub fn has(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.learners.contains(&node)
    }

    /// Returns the leader's next step, or `None` if it is done or has to wait.
    pub fn next_step(&self, wanted: &Wanted, leader: NodeId) -> Option<Step> {
        if !self.is_stable() {
            return self.is_committed.then_some(Step::Finish);
        }

        let mut missing = wanted.members.clone();
        missing.retain(|node, _| !self.has(*node) && !wanted.leaving.contains(node));
        if !missing.is_empty() {
            return Some(Step::AddLearners(missing));
        }

        let mut unwanted = self.learners.clone();
        unwanted.retain(|node| !wanted.members.contains_key(node));
        if !unwanted.is_empty() {
            return Some(Step::RemoveLearners(unwanted));
        }

        let ready = &self.learners & &self.caught_up;
        let promoted = &(&ready & &wanted.voters) - &wanted.unhealthy;
        let mut voters = &self.voters | &promoted;

        let mut surplus: Vec<NodeId> =
            voters.difference(&wanted.voters).copied().filter(|node| *node != leader).collect();
        // Those that lag are removed first.
        surplus.sort_by_key(|node| self.caught_up.contains(node));
        for node in surplus {
            let is_dead = wanted.leaving.contains(&node) && !self.caught_up.contains(&node);
            if is_dead || voters.len() > wanted.voters.len() {
                voters.remove(&node);
            }
        }

        if voters == self.voters {
            // Any surplus that is left is the leader.
            let has_surplus = voters.len() > wanted.voters.len();
            return has_surplus.then(|| Step::HandOver(wanted.voters.clone()));
        }
        let able = voters.intersection(&self.caught_up);
        (2 * able.count() > voters.len()).then_some(Step::SetVoters(voters))
    }
}

impl Group {
    /// Returns this node and the members that lag by at most `lag_max` entries and have answered
    /// within `silence_max`. Only the leader knows of others.
    pub fn caught_up(&self, lag_max: u64, silence_max: Duration) -> BTreeSet<NodeId> {
        let mut caught_up = BTreeSet::from([self.me()]);
        {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow_watched();
            let last = metrics.last_log_index.unwrap_or_default();
            for (node, matched) in metrics.replication.iter().flatten() {
                if matched.is_some_and(|matched| matched.index + lag_max >= last) {
                    caught_up.insert(NodeId::new(*node));
                }
            }
        }

        caught_up.retain(|node| self.is_responsive(*node, silence_max));
        caught_up
    }

    pub fn membership(&self) -> Membership {
        let caught_up = self.caught_up(LAG_MAX, SILENCE_MAX);
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let stored = &metrics.membership_config;
        Membership {
            voters: stored.membership().voter_ids().map(NodeId::new).collect(),
            learners: stored.membership().non_write_voter_ids().map(NodeId::new).collect(),
            is_joint: stored.membership().get_joint_config().len() > 1,
            is_committed: stored.log_id().is_some() && *stored.log_id() <= metrics.last_applied,
            caught_up,
        }
    }

    /// Executes a step on the leader. A step that fails may still take effect.
    pub async fn change_members(&self, step: Step) -> Result<(), ChangeError> {
        let finish = ChangeMembers::AddVoterIds(BTreeSet::new());
        let change = match step {
            Step::AddLearners(nodes) => ChangeMembers::AddNodes(
                nodes.into_iter().map(|(node, member)| (node.get(), member)).collect(),
            ),
            Step::RemoveLearners(nodes) => {
                ChangeMembers::RemoveNodes(nodes.into_iter().map(NodeId::get).collect())
            }
            Step::SetVoters(nodes) => {
                self.enter_joint_consensus(nodes).await?;
                finish
            }
            Step::HandOver(nodes) => {
                // The step is planned again for as long as this node is the leader.
                if let Err(error) = self.transfer_leader(Target::Among(nodes)).await {
                    tracing::debug!(group = self.id().get(), %error, "cannot hand the group over");
                }
                return Ok(());
            }
            Step::Finish => finish,
        };

        // Every node needs group 0, as a voter or as a learner.
        let stay_learners = self.id() == ShardId::METADATA;
        let changed = tokio::time::timeout(
            STEP_TIMEOUT,
            self.raft().change_membership(change, stay_learners),
        )
        .await;
        changed.map_err(|_| ChangeError::Timeout)??;
        Ok(())
    }

    /// Commits the joint configuration of the current voters and these.
    ///
    /// openraft would skip it for a change of one voter, so that two of four voters could remove a
    /// third. That is safe in Raft, but a [survey](super::Survey) relies on a quorum of the former
    /// voters knowing of every change.
    async fn enter_joint_consensus(&self, voters: BTreeSet<NodeId>) -> Result<(), ChangeError> {
        let current = self.raft().metrics().borrow_watched().membership_config.clone();
        let [former] = current.membership().get_joint_config().as_slice() else {
            return Err(ChangeError::InProgress);
        };

        let nodes: BTreeMap<_, _> =
            current.membership().nodes().map(|(id, node)| (*id, node.clone())).collect();
        let voters = voters.into_iter().map(NodeId::get).collect();
        let joint = openraft::Membership::new(vec![former.clone(), voters], nodes)?;

        let unchanged =
            Precondition::LastMembershipLogId { last_membership_log_id: *current.log_id() };
        let appending = self.raft().append_membership(joint, EntryPayload::Blank, [unchanged]);
        let appended = tokio::time::timeout(STEP_TIMEOUT, appending).await;
        appended.map_err(|_| ChangeError::Timeout)??;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: &[u64]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId::new).collect()
    }

    fn group(voters: &[u64], learners: &[u64], caught_up: &[u64]) -> Membership {
        Membership {
            voters: set(voters),
            learners: set(learners),
            caught_up: set(caught_up),
            is_joint: false,
            is_committed: true,
        }
    }

    fn wanted(staying: &[u64], leaving: &[u64]) -> Wanted {
        let members = staying.iter().map(|node| (NodeId::new(*node), Member::default())).collect();
        Wanted { members, voters: set(staying), leaving: set(leaving), unhealthy: BTreeSet::new() }
    }

    #[test]
    fn a_new_node_votes_when_it_is_caught_up_and_healthy() {
        let two = wanted(&[1, 2], &[]);
        assert_eq!(
            group(&[1], &[], &[1]).next_step(&two, NodeId::new(1)),
            Some(Step::AddLearners(wanted(&[2], &[]).members))
        );
        assert_eq!(group(&[1], &[2], &[1]).next_step(&two, NodeId::new(1)), None);
        let caught_up = group(&[1], &[2], &[1, 2]);
        assert_eq!(caught_up.next_step(&two, NodeId::new(1)), Some(Step::SetVoters(set(&[1, 2]))));
        assert_eq!(
            caught_up.next_step(&wanted(&[1], &[2]), NodeId::new(1)),
            Some(Step::RemoveLearners(set(&[2])))
        );
        assert_eq!(
            caught_up.next_step(&Wanted { unhealthy: set(&[2]), ..two }, NodeId::new(1)),
            None
        );
    }

    #[test]
    fn a_voter_stays_while_it_is_the_leader_or_the_quorum_needs_it() {
        let without = wanted(&[1, 2], &[3]);
        assert_eq!(group(&[1, 2, 3], &[], &[1, 3]).next_step(&without, NodeId::new(1)), None);
        assert_eq!(
            group(&[1, 2, 3], &[], &[1, 2, 3]).next_step(&without, NodeId::new(3)),
            Some(Step::HandOver(set(&[1, 2])))
        );
        assert_eq!(
            group(&[1, 2, 3], &[], &[1, 2]).next_step(&without, NodeId::new(1)),
            Some(Step::SetVoters(set(&[1, 2])))
        );
    }

    #[test]
    fn a_replica_moves_without_lowering_the_replica_count() {
        let step = |leaving: &[u64], caught_up: &[u64]| {
            group(&[1, 2, 3], &[4], caught_up)
                .next_step(&wanted(&[1, 2, 4], leaving), NodeId::new(1))
        };
        assert_eq!(step(&[3], &[1, 2, 3]), None);
        assert_eq!(step(&[], &[1, 2]), None);
        assert_eq!(step(&[3], &[1, 2]), Some(Step::SetVoters(set(&[1, 2]))));
        assert_eq!(step(&[], &[1, 2, 3, 4]), Some(Step::SetVoters(set(&[1, 2, 4]))));
    }

    #[test]
    fn the_next_leader_finishes_a_change() {
        let joint = Membership { is_joint: true, ..group(&[1, 2], &[], &[1, 2]) };
        assert_eq!(joint.next_step(&Wanted::default(), NodeId::new(2)), Some(Step::Finish));
        assert_eq!(
            Membership { is_committed: false, ..joint }
                .next_step(&Wanted::default(), NodeId::new(2)),
            None
        );
    }
}
