//! Recovery of a member that may have lost state: it finds out what it had promised before it votes
//! again.
//!
//! Raft assumes stable storage: a committed entry stays on a quorum, and no member votes twice in a
//! term. A member whose log lost its tail, or whose directory is empty, damaged or an older copy,
//! breaks both. Its directory records that [loss](crate::data_dir::Loss), and in each group it goes
//! through three states ([`Trust`]):
//!
//! 1. `None`: it accepts no entries and grants no votes. It [surveys](super::survey) the other
//!    voters until the premise below holds. Only then does it claim its node id, which fences off
//!    any earlier process with that id, and use their votes and log positions from after that
//!    claim.
//! 2. `Above`: it has adopted the highest of these votes, so it rejects what it may have promised
//!    to reject. It follows leaders, which resync it with entries or a snapshot. It votes only for
//!    a candidate whose log is at least as advanced as the most advanced one that it saw (the
//!    *floor*), and does not campaign.
//! 3. `Full`: its own log has reached the floor, in this group and in that of the metadata.
//!
//! [`machine`] makes all decisions. This module gathers its inputs and executes its actions.
//!
//! [Protocol-Aware Recovery] (Alagappan et al., 2018) shows how committed entries are lost if such
//! a member simply rejoins.
//!
//! # Premise
//!
//! *All other voters have answered, and in no shard are those that may have lost state a quorum.*
//! [`Survey::check_premise`] checks it. While it does not hold, the member waits and changes
//! nothing, here or on other nodes: if the original directories come back, they continue as if
//! nothing had happened.
//!
//! # Safety
//!
//! *No committed entry is lost*: the entry was on a quorum, so by the premise a voter that lost
//! nothing still has it, and every log that is at least as advanced as that voter's contains it.
//! *No vote is cast twice*: any candidate that this member voted for has kept that vote and was
//! surveyed, or has lost it and is no longer a candidate. A quorum of answers is not enough for
//! this: with five voters, the one that did not answer could be the candidate.
//!
//! # Waivers
//!
//! A [`Waiver`](crate::data_dir::Waiver) accepts a member's data as complete without proof: an
//! operator vouches for it, or the directories of all members are copies, so that no better data
//! exists. Writes may be lost then, so a waiver starts a new [timeline](super::timeline).
//!
//! [Protocol-Aware Recovery]: https://www.usenix.org/conference/fast18/presentation/alagappan

mod machine;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::cluster::{self as proto, StatusReply};
use everlog_types::id::{NodeId, ShardId};
use openraft::type_config::alias::LogIdOf;

use super::rejection::Divergence;
use super::survey::{Obstacle, Survey};
use super::timeline::LocalState;
use super::trust::Trust;
use super::{C, Error, Group, Groups, wire};
use crate::data_dir::{DataDir, LossKind};
use crate::health::{Grade, NodeHealth};
use crate::transport::{Peers, Source};
use everlog_common::random;
use machine::{Action, Machine, Promise};

/// Interval between two rounds of the state machine.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The inputs of [`recover`].
pub struct Recovery {
    /// The other voters according to the configuration and the data directory, for groups that have
    /// lost their membership.
    pub remembered: Vec<NodeId>,
    pub dir: Arc<DataDir>,
    pub groups: Groups,
    pub peers: Peers,
}

/// Runs a recovery whenever this node needs one. Returns only with an error that must stop the
/// node.
pub async fn recover(task: Recovery) -> Error {
    let mut recovering = task.groups.recovering().subscribe();
    loop {
        tokio::select! {
            // The groups hold the sender, and this task holds the groups.
            () = async { drop(recovering.wait_for(Option::is_some).await) } => {}
            () = task.peers.identity().recovery_required() => {}
        }

        // The notification may be for a loss that it has already recovered from.
        if let Some(loss) = task.dir.loss() {
            task.groups.distrust();
            if let Err(error) = task.run(&loss.why).await {
                return error;
            }
        }
    }
}

impl Recovery {
    async fn run(&self, why: &str) -> Result<(), Error> {
        let is_alone = self.peers.known().is_empty();
        if !is_alone {
            tracing::warn!(
                why,
                "this node may have lost acknowledged writes, and does not vote until it has recovered"
            );
        }

        let mut machine = Machine::default();
        while self.round(&mut machine, why).await?.is_continue() {}

        if !is_alone {
            tracing::info!("this node has recovered, and votes again");
        }
        Ok(())
    }

    /// Feeds one round of inputs to the machine. Breaks when the recovery is complete.
    async fn round(&self, machine: &mut Machine, why: &str) -> Result<ControlFlow<()>, Error> {
        let (loss, timeline) = self.dir.loss_and_timeline();
        if machine.needs_survey(loss.and_then(|loss| loss.waiver), timeline.term) {
            let survey =
                Survey::take(&self.dir, &self.peers, &self.remembered, self.groups.statuses())
                    .await;
            let local = LocalState::read(&self.dir, &self.groups, &self.peers);
            for action in machine.on_survey(survey, local, random::seed()) {
                self.execute(action, why).await?;
            }
        }

        let groups: Vec<_> =
            self.groups.iter().map(|group| (group.trust(), self.last_log_id(group))).collect();
        let actions = machine.on_tick(&groups);
        let is_finished = actions.contains(&Action::Finish);
        for action in actions {
            self.execute(action, why).await?;
        }
        Ok(if is_finished { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    }

    async fn execute(&self, action: Action, why: &str) -> Result<(), Error> {
        match action {
            Action::EnterTimeline(timeline, waiver) => {
                if waiver.is_some()
                    && let Some(loss) = self.dir.loss()
                {
                    tracing::warn!(
                        why = loss.why,
                        "no node has a data directory that is known to be complete. The cluster continues from \
                         the data that it has: writes that were acknowledged later are lost"
                    );
                }
                self.dir.enter_timeline(timeline, waiver)?;
            }
            Action::Condemn => {
                self.dir.clear_other_incarnations()?;
                self.groups.get(ShardId::METADATA)?.condemn(Divergence::Timeline).await;
                return Err(Error::Diverged(Divergence::Timeline));
            }
            Action::Claim => self.peers.identity().claim(),
            Action::Promise(promises) => {
                futures::future::try_join_all(
                    promises.into_iter().map(|promise| self.promise(promise)),
                )
                .await?;
            }
            Action::Restore(group) => self.groups.get(group)?.set_trust(Trust::Full),
            Action::Wait { obstacle, groups_left, warn } => {
                let state = self.describe(obstacle.as_ref(), &groups_left);
                if warn {
                    tracing::warn!(state, "cannot recover yet");
                }
                self.groups.recovering().send_replace(Some(format!("{why}; {state}")));
                tokio::time::sleep(CHECK_EVERY).await;
            }
            Action::Finish => {
                // The entries that resynced this node must be durable before the loss is cleared.
                self.groups.sync_log().await?;
                self.groups.recovering().send_replace(None);
                self.dir.end_recovery()?;
            }
        }
        Ok(())
    }

    async fn promise(&self, Promise { group, vote, floor }: Promise) -> Result<(), Error> {
        let group = self.groups.get(group)?;
        // A group that has stopped keeps its trust. The node is about to exit.
        if group.promise(vote, floor.max(self.last_log_id(group))).await.is_some() {
            group.set_trust(Trust::Above(floor));
        }
        Ok(())
    }

    fn last_log_id(&self, group: &Group) -> Option<LogIdOf<C>> {
        self.groups.store().hard_state(group.id().group()).1
    }

    /// Describes the state of the recovery for operators.
    fn describe(&self, obstacle: Option<&Obstacle>, left: &[ShardId]) -> String {
        let has_data = self
            .dir
            .loss()
            .is_some_and(|loss| loss.kind != LossKind::Total && loss.waiver.is_none());
        let me = self.peers.identity().node_id;
        let progress =
            self.groups.transfers.progress().map(|it| format!(" ({it})")).unwrap_or_default();

        match obstacle {
            Some(obstacle) if has_data => format!(
                "{obstacle}. If this node's directory is complete and up to date, `everlog cluster vouch {me}` \
                 lets it continue"
            ),
            Some(obstacle) => obstacle.to_string(),
            None => match self.dir.last_resort() {
                Some(damaged_store) => format!(
                    "the other nodes are resyncing shards {left:?}{progress}. If the disk cannot hold both copies, \
                     delete {}",
                    damaged_store.display()
                ),
                None => format!("the other nodes are resyncing shards {left:?}{progress}"),
            },
        }
    }
}

impl Survey {
    /// Requests the status of all known nodes. Voters that the answers name become known, for the
    /// next survey.
    pub async fn take(
        dir: &DataDir,
        peers: &Peers,
        remembered: &[NodeId],
        own: Vec<proto::GroupStatus>,
    ) -> Survey {
        let answers = peers.statuses().await;
        let remembered = remembered.iter().copied().collect();
        let survey = Survey::new(
            peers.identity().node_id,
            dir.shards(),
            own,
            remembered,
            dir.removed(),
            answers,
        );

        let voters = survey.all_other_voters();
        let members = survey.answers().values().flat_map(|status| &status.members);
        for member in members.filter(|member| voters.contains(&NodeId::new(member.node_id))) {
            // A node without a valid address is reported to the operator as not answering.
            let _ = peers.learn(NodeId::new(member.node_id), &member.peer_address, Source::Gossip);
        }
        survey
    }
}

impl Groups {
    /// Returns the part of this node's status on which the groups of other nodes act. The admin
    /// service adds the members, `draining`, and the fields for operators.
    pub fn node_status(
        &self,
        dir: &DataDir,
        peers: &Peers,
        node_health: &NodeHealth,
    ) -> StatusReply {
        let identity = peers.identity();
        // Read before the groups: a recovering node relies on votes and logs that are newer than
        // its admission.
        let admitted_incarnations = identity.admitted_incarnations();
        let has_claimed = identity.has_claimed();
        let (loss, timeline) = dir.loss_and_timeline();

        let mut groups = self.statuses();
        for group in &mut groups {
            group.intact &= has_claimed;
        }

        StatusReply {
            node_id: identity.node_id.get(),
            format_version: crate::data_dir::FORMAT_VERSION,
            cluster_id: identity.cluster_id().unwrap_or_default().to_owned(),
            initialized: dir.initialized(),
            encrypted: dir.is_encrypted(),
            unhealthy: node_health.grade() != Grade::Healthy,
            groups,
            recovering: loss.is_some(),
            loss: loss.map(|loss| loss.report(&timeline)),
            timeline: Some(timeline.report()),
            admitted_incarnations,
            vouched_copy: dir.vouched_copy(),
            damage: self.store().damage().unwrap_or_default(),
            removed: dir.removed().into_iter().map(NodeId::get).collect(),
            reachable_peers: peers.reached().into_iter().map(NodeId::get).collect(),
            ..StatusReply::default()
        }
    }

    /// Returns the status of each group, including the vote and log position that a recovering
    /// member needs.
    pub fn statuses(&self) -> Vec<proto::GroupStatus> {
        let status = |group: &Group| {
            // In this order: a log that is read after the trust is at least as advanced as it was
            // then.
            let intact = group.trust() == Trust::Full;
            let (vote, last) = self.store().hard_state(group.id().group());
            let vote = vote.as_ref().map(wire::vote);
            let last_log_id = last.as_ref().map(wire::log_id);

            let lineage = self.store().lineage(group.id().group());
            let applied = lineage.applied.as_ref().map(wire::log_id);
            let forks = lineage.forks.iter().map(wire::log_id).collect();
            let rows = self.row_condition(group).into();
            let migrated_at = self.store().migrated_at(group.id().group());
            proto::GroupStatus {
                intact,
                vote,
                last_log_id,
                applied,
                forks,
                rows,
                migrated_at,
                ..group.status()
            }
        };
        self.iter().map(status).collect()
    }
}
