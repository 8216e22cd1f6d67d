//! Recovery of a member that may have lost state: it finds out what it had promised before it votes again.
//!
//! Raft rests on members that remember: a committed entry stays on a quorum, and nobody votes twice. A member whose log
//! lost its end, or whose directory is empty, damaged or an older copy, breaks both. Its directory records that
//! [loss](crate::data_dir::Loss), and in each group it goes through three states ([`Trust`]):
//!
//! 1. `None`: it takes no entries and gives no votes. It [surveys](super::survey) the other voters until the premise
//!    below holds. Only then does it claim its node id, which fences off any earlier process of that id, and take their
//!    votes and log positions from after that claim.
//! 2. `Above`: it has made the greatest of these votes its own, so that it rejects what it may have promised to reject.
//!    It follows leaders, who refill it with entries or a snapshot. It votes only for a candidate whose log is at least
//!    as advanced as the most advanced one that it saw, and is no candidate itself.
//! 3. `Full`: its own log has got there.
//!
//! # Premise
//!
//! *All other voters have answered, and in no shard are those that may have lost state a quorum.*
//! [`Survey::check_premise`] checks it. While it does not hold the member waits and changes nothing, here or on other
//! nodes: if the original directories come back, they go on as if nothing had happened.
//!
//! # Safety
//!
//! *Nothing committed is lost*: the entry was on a quorum, so by the premise a voter that lost nothing still has it,
//! and every log that is at least as advanced as that voter's contains it. *Nobody is elected twice*: whoever this
//! member voted for has kept that vote and was asked, or has lost it and is no candidate any more. For this a quorum of
//! answers is not enough: with five voters, the one that did not answer could be the candidate.
//!
//! # Waivers
//!
//! A [`Waiver`] takes a member's data for complete without proof: an operator vouches for it, or the directories of all
//! members are copies, so that no better data can be found. Writes may be lost then, so a waiver begins a new
//! [timeline].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::cluster::{self as proto, StatusReply};
use openraft::raft::VoteRequest;
use openraft::type_config::alias::{LogIdOf, VoteOf};

use super::survey::{Obstacle, Survey};
use super::timeline::{self, OTHER_TIMELINE};
use super::{C, Error, Group, Groups, wire};
use crate::data_dir::{DataDir, Loss, LossKind, Timeline, Waiver, position};
use crate::transport::Peers;
use everlog_common::clock::Clock;

/// Pause between two surveys, and between two checks of how far the groups are.
const CHECK_EVERY: Duration = Duration::from_millis(100);
/// Nodes that start together miss each other for a moment. An obstacle is logged when it has lasted so many checks.
const WARN_AFTER_CHECKS: u32 = 20;
/// A new timeline begins so many terms after the greatest known one, and up to a hundred times as many by chance, so
/// that two timelines from the same copies differ.
const TIMELINE_GAP_TERMS: u64 = 1_000;

/// What a member may do in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    /// It does not know what it has promised.
    None,
    /// It follows, and votes for logs that end here or later.
    Above(Option<LogIdOf<C>>),
    Full,
}

impl Trust {
    /// Whether the member may vote for a candidate whose log ends there.
    pub(super) fn may_elect(&self, last: Option<&LogIdOf<C>>) -> bool {
        match self {
            Trust::None => false,
            Trust::Above(floor) => last >= floor.as_ref(),
            Trust::Full => true,
        }
    }
}

/// The parts of a node that recovery needs.
pub struct Recovery {
    /// The other voters by configuration and data directory, for groups that have lost even that.
    pub remembered: Vec<u64>,
    pub dir: Arc<DataDir>,
    pub groups: Groups,
    pub peers: Peers,
    pub clock: Clock,
}

/// Lets this member recover whenever it must. Returns only when its data directory fails.
pub async fn recover(task: Recovery) -> Error {
    let mut recovering = task.groups.recovering().subscribe();
    loop {
        tokio::select! {
            // The groups hold the sender, and this task holds the groups.
            () = async { drop(recovering.wait_for(Option::is_some).await) } => {}
            () = task.peers.identity().doubted() => {}
        }
        // It may have recovered from what it was told of meanwhile.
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
        let (mut promised_under, mut last_obstacle, mut checks) = (None, None, 0);
        loop {
            // An operator who vouches meanwhile changes whose answers are needed.
            let waiver = self.dir.loss().and_then(|loss| loss.waiver);
            let mut obstacle = None;
            if promised_under != Some(waiver) {
                obstacle = self.promise().await?.err();
                promised_under = obstacle.is_none().then_some(waiver);
            }
            let left: Vec<u64> =
                self.groups.iter().filter(|it| !self.has_caught_up(it)).map(Group::id).collect();
            if left.is_empty() {
                break;
            }
            let state = self.describe(obstacle.as_ref(), &left);
            checks = if obstacle == last_obstacle { checks + 1 } else { 0 };
            if checks == WARN_AFTER_CHECKS && obstacle.is_some() {
                tracing::warn!(state, "cannot recover yet");
            }
            last_obstacle = obstacle;
            self.groups.recovering().send_replace(Some(format!("{why}; {state}")));
            tokio::time::sleep(CHECK_EVERY).await;
        }
        // What it was filled with must be there when the directory says that all is well.
        self.groups.sync_log().await?;
        self.groups.recovering().send_replace(None);
        self.dir.end_recovery()?;
        if !is_alone {
            tracing::info!("this node has recovered, and votes again");
        }
        Ok(())
    }

    /// The state of the recovery, for operators.
    fn describe(&self, obstacle: Option<&Obstacle>, left: &[u64]) -> String {
        let has_data =
            self.dir.loss().is_some_and(|loss| loss.kind != LossKind::Total && loss.waiver.is_none());
        let me = self.peers.identity().node_id;
        match obstacle {
            Some(obstacle) if has_data => format!(
                "{obstacle}. If this node's directory is complete and up to date, `everlog cluster vouch {me}` lets it go on"
            ),
            Some(obstacle) => obstacle.to_string(),
            None => match self.dir.last_resort() {
                Some(quarantine) => format!(
                    "the other nodes are refilling shards {left:?}. If the disk cannot hold both copies, delete {}",
                    quarantine.display()
                ),
                None => format!("the other nodes are refilling shards {left:?}"),
            },
        }
    }

    /// Takes all groups from `None` to `Above`, if the other members allow that.
    async fn promise(&self) -> Result<Result<(), Obstacle>, Error> {
        let mut survey = Survey::take(&self.dir, &self.peers, &self.remembered, self.groups.statuses()).await;
        self.choose_timeline(&survey)?;
        let (Some(loss), timeline) = self.dir.standing() else { return Ok(Ok(())) };
        if loss.waiver.is_some() {
            survey.retain(|status| timeline.continues(status));
        }
        let premise = match loss.waiver {
            None => survey.check_premise(),
            Some(Waiver::AllCopies) => survey.check_complete(),
            Some(Waiver::Operator) => Ok(()),
        };
        if premise.is_err() {
            return Ok(premise);
        }
        if !timeline.covers(&loss) {
            let theirs =
                survey.answers().values().filter(|it| it.loss.as_ref().is_none_or(|loss| loss.accepted));
            let theirs = theirs.map(Timeline::of).max_by_key(|it| it.term).unwrap_or_default();
            if theirs.term != timeline.term && loss.kind != LossKind::Total {
                self.dir.forget_other_starts()?;
                self.groups.get(0)?.condemn(OTHER_TIMELINE.to_owned()).await;
                return Err(Error::Rejected(OTHER_TIMELINE.to_owned()));
            }
            self.dir.enter_timeline(theirs, None)?;
        }

        let identity = self.peers.identity();
        identity.claim();
        // A node that waits with a damaged store has no votes to report, and fences nobody.
        let is_needed = |it: &&StatusReply| loss.waiver != Some(Waiver::Operator) || !it.groups.is_empty();
        let voters = survey.all_other_voters();
        let answers = survey.answers().values().filter(|it| voters.contains(&it.node_id)).filter(is_needed);
        let unfenced: BTreeSet<u64> =
            answers.filter(|it| !identity.is_admitted_by(it)).map(|it| it.node_id).collect();
        if !unfenced.is_empty() {
            return Ok(Err(Obstacle::Silent(unfenced)));
        }

        let first_vote = wire::vote_of(self.dir.timeline_term(), 0, false);
        let promises = self.groups.iter().filter(|group| group.trust() != Trust::Full).map(|group| async {
            let views = || survey.views(group.id());
            let votes = views().filter_map(|(_, view)| wire::vote_back(view.vote).ok());
            let greatest = votes.chain([first_vote]).max_by_key(wire::vote_order).unwrap_or(first_vote);
            // The log of a node that does not vote may be out of reach for those that do.
            let voters = survey.latest(group.id()).map(|view| &view.voters[..]).unwrap_or_default();
            let counted = views().filter(|(node, _)| voters.contains(node) || *node == identity.node_id);
            let floor = counted.filter_map(|(_, view)| view.last_log_id).map(wire::log_id_back).max();
            let own = self.groups.store().hard_state(group.id()).1;
            // A group that has stopped stays as it is; the node stops, too.
            if group.promise(greatest, floor.max(own)).await.is_some() {
                group.set_trust(Trust::Above(floor));
            }
        });
        futures::future::join_all(promises).await;
        Ok(Ok(()))
    }

    /// Enters a newer timeline that continues this node's data, and begins one if a waiver allows that.
    fn choose_timeline(&self, survey: &Survey) -> Result<(), Error> {
        if let Some(newer) = timeline::successor(&self.dir, &self.groups, survey.answers()) {
            self.enter(newer)?;
        }
        let (Some(loss), own) = self.dir.standing() else { return Ok(()) };
        let (me, others) = (self.peers.identity().node_id, survey.others());
        let is_of_copies = match others.first() {
            _ if own.covers(&loss) => return Ok(()),
            _ if loss.waiver == Some(Waiver::Operator) => false,
            None if loss.kind <= LossKind::Cut => true,
            // The lowest id decides, so that there is one timeline.
            Some(lowest) if me < *lowest && loss.kind == LossKind::Copied && survey.are_all_copies() => true,
            _ => return Ok(()),
        };

        let views = self.groups.iter().flat_map(|group| survey.views(group.id()));
        let terms = views.map(|(_, view)| position(view).0.max(view.vote.map_or(0, |vote| vote.term)));
        let greatest = terms.chain(survey.answers().values().map(|it| Timeline::of(it).term)).max();
        let gap = TIMELINE_GAP_TERMS + self.clock.seed() % (100 * TIMELINE_GAP_TERMS);
        let mut survey = survey.clone();
        survey.retain(|status| Timeline::of(status).term == own.term);
        let ids = |it: &StatusReply| [Some(it.start.clone()), it.loss.as_ref().map(|loss| loss.id.clone())];
        let members = survey.answers().values().flat_map(ids).flatten().chain([loss.id]);
        self.enter(Timeline {
            term: greatest.unwrap_or_default().max(own.term) + gap,
            members: members.filter(|id| !id.is_empty()).collect(),
            is_of_copies,
            parent: own.term,
            base: self
                .groups
                .iter()
                .map(|it| survey.latest(it.id()).map(position).unwrap_or_default())
                .collect(),
        })
    }

    fn enter(&self, timeline: Timeline) -> Result<(), Error> {
        let copy = self.dir.loss().filter(|loss| timeline.is_of_copies && timeline.covers(loss));
        if let Some(Loss { why, .. }) = &copy {
            tracing::warn!(
                why,
                "no node has a data directory that is known to be complete. The cluster goes on from the data that it \
                 has: writes that were acknowledged later are lost"
            );
        }
        Ok(self.dir.enter_timeline(timeline, copy.map(|_| Waiver::AllCopies))?)
    }

    /// Takes a group from `Above` to `Full` when its log has reached the floor.
    fn has_caught_up(&self, group: &Group) -> bool {
        if let Trust::Above(floor) = group.trust()
            && self.groups.store().hard_state(group.id()).1 >= floor
        {
            group.set_trust(Trust::Full);
        }
        group.trust() == Trust::Full
    }
}

impl Groups {
    /// The status of each group, with what a member that recovers needs to know of it.
    pub fn statuses(&self) -> Vec<proto::GroupStatus> {
        let status = |group: &Group| {
            // In this order: a log that is read after the trust is at least as advanced as it was then.
            let intact = group.trust() == Trust::Full;
            let (vote, last) = self.store().hard_state(group.id());
            let (vote, last_log_id) = (vote.as_ref().map(wire::vote), last.as_ref().map(wire::log_id));
            proto::GroupStatus { intact, vote, last_log_id, ..group.status() }
        };
        self.iter().map(status).collect()
    }
}

impl Group {
    /// Makes a vote this member's own, on disk, as if it had been asked for it. Nobody counts it.
    pub(super) async fn promise(&self, vote: VoteOf<C>, last: Option<LogIdOf<C>>) -> Option<()> {
        let mut request = VoteRequest::new(wire::uncommitted(&vote), last);
        // Whatever lease there is, it was given by a member that did not know what it did.
        request.leadership_transfer = true;
        self.raft().vote(request).await.ok().map(drop)
    }
}
