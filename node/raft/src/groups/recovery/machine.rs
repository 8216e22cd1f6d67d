//! The decisions of [recovery](super), as a sans-IO state machine.
//!
//! The driver runs one round per tick. It calls [`Machine::needs_survey`]; if that is true, it takes a survey and calls
//! [`Machine::on_survey`]; then it calls [`Machine::on_tick`]. It executes the returned actions in order, each to
//! completion, and stops at the first that fails.

use std::collections::BTreeSet;

use everlog_proto::cluster::StatusReply;
use everlog_types::id::{NodeId, ShardId};
use openraft::type_config::alias::{LogIdOf, VoteOf};

use super::Trust;
use crate::data_dir::{LossKind, Timeline, Waiver, position};
use crate::groups::survey::{Obstacle, Survey};
use crate::groups::timeline::LocalState;
use crate::groups::{C, wire};

/// Nodes that start together miss each other briefly, so an obstacle is logged only after this many ticks.
const WARN_AFTER_TICKS: u32 = 20;
/// A new timeline starts at least this many terms after the highest known one. A random gap of up to a hundred times
/// as many is added, so that two timelines from the same copies differ.
const TIMELINE_GAP_TERMS: u64 = 1_000;

/// An effect for the driver to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Persist the timeline, and the waiver unless the loss has one.
    EnterTimeline(Timeline, Option<Waiver>),
    /// Mark the store as damaged and stop the node: its data belongs to another timeline.
    Condemn,
    /// Claim the node id, which fences off its earlier incarnations.
    Claim,
    /// Persist each vote, then move its group to [`Trust::Above`].
    Promise(Vec<Promise>),
    /// Move the group to [`Trust::Full`].
    Restore(ShardId),
    /// Publish the progress, and wait for the next tick.
    Wait { obstacle: Option<Obstacle>, groups_left: Vec<ShardId>, warn: bool },
    /// Sync the log, then clear the loss.
    Finish,
}

/// An upper bound of what this member may have promised in one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Promise {
    pub(super) group: ShardId,
    /// The highest vote of any member.
    pub(super) vote: VoteOf<C>,
    /// The end of the most advanced log.
    pub(super) floor: Option<LogIdOf<C>>,
}

/// The state of one recovery.
#[derive(Debug, Default)]
pub(super) struct Machine {
    /// The waiver at the start of this round.
    waiver: Option<Waiver>,
    /// The waiver at the start of the round whose survey succeeded, if the latest one did.
    promised_under: Option<Option<Waiver>>,
    /// The obstacles of this round and of the previous one.
    obstacle: Option<Obstacle>,
    previous_obstacle: Option<Obstacle>,
    /// Number of ticks for which the obstacle has not changed.
    ticks: u32,
}

impl Machine {
    /// Starts a round. A new waiver changes whose answers count, so it calls for a new survey.
    pub(super) fn needs_survey(&mut self, waiver: Option<Waiver>) -> bool {
        self.waiver = waiver;
        self.promised_under != Some(waiver)
    }

    /// Moves all groups from `None` to `Above`, if the survey allows it. `local` is read after the survey.
    pub(super) fn on_survey(&mut self, survey: Survey, local: LocalState, seed: u64) -> Vec<Action> {
        let mut decision = Decision { local, actions: Vec::new() };
        decision.choose_timeline(&survey, seed);
        self.obstacle = decision.promise(survey).err();
        self.promised_under = self.obstacle.is_none().then_some(self.waiver);
        decision.actions
    }

    /// Ends a round, given each group's trust and the end of its log. Moves groups from `Above` to `Full`.
    pub(super) fn on_tick(&mut self, groups: &[(Trust, Option<LogIdOf<C>>)]) -> Vec<Action> {
        let mut actions = Vec::new();
        let mut groups_left = Vec::new();
        for (group, (trust, last)) in ShardId::all(groups.len() as u64).zip(groups) {
            match trust {
                Trust::Full => {}
                Trust::Above(floor) if last >= floor => actions.push(Action::Restore(group)),
                Trust::Above(_) | Trust::None => groups_left.push(group),
            }
        }

        let obstacle = self.obstacle.take();
        self.ticks = if obstacle == self.previous_obstacle { self.ticks + 1 } else { 0 };
        self.previous_obstacle.clone_from(&obstacle);
        let warn = self.ticks == WARN_AFTER_TICKS && obstacle.is_some();

        actions.push(if groups_left.is_empty() {
            Action::Finish
        } else {
            Action::Wait { obstacle, groups_left, warn }
        });
        actions
    }
}

/// The actions that one survey has led to so far, and the local state after them.
struct Decision {
    local: LocalState,
    actions: Vec<Action>,
}

impl Decision {
    /// Enters a newer timeline that continues this node's data, and starts one if a waiver allows it.
    fn choose_timeline(&mut self, survey: &Survey, seed: u64) {
        if let Some(newer) = self.local.successor(survey.answers()) {
            self.enter(newer);
        }

        let LocalState { loss: Some(loss), timeline: own, groups, .. } = &self.local else { return };
        if own.covers(loss) {
            return;
        }

        let is_vouched = loss.waiver == Some(Waiver::Operator);
        let is_of_copies = !is_vouched
            && match survey.others().first() {
                None => loss.kind <= LossKind::Cut,
                // The lowest id decides, so that there is only one new timeline.
                Some(lowest) => {
                    survey.me() < *lowest && loss.kind == LossKind::Copied && survey.are_all_copies()
                }
            };
        if !is_vouched && !is_of_copies {
            return;
        }

        let shards = ShardId::all(groups.len() as u64);
        let views = shards.clone().flat_map(|shard| survey.views(shard));
        let terms = views.map(|(_, view)| position(view).0.max(view.vote.map_or(0, |vote| vote.term)));
        let highest = terms.chain(survey.answers().values().map(|it| Timeline::of(it).term)).max();
        let gap = TIMELINE_GAP_TERMS + seed % (100 * TIMELINE_GAP_TERMS);

        let mut survey = survey.clone();
        survey.retain(|status| Timeline::of(status).term == own.term);
        let ids =
            |it: &StatusReply| [Some(it.incarnation.clone()), it.loss.as_ref().map(|loss| loss.id.clone())];
        let members = survey.answers().values().flat_map(ids).flatten().chain([loss.id.clone()]);

        let timeline = Timeline {
            term: highest.unwrap_or_default().max(own.term) + gap,
            members: members.filter(|id| !id.is_empty()).collect(),
            is_of_copies,
            parent: own.term,
            base: shards.map(|shard| survey.latest(shard).map(position).unwrap_or_default()).collect(),
        };
        debug_assert!(timeline.term > timeline.parent, "a timeline starts after its parent");
        self.enter(timeline);
    }

    /// Enters a timeline. One that started from copies, this node's among them, waives the loss.
    fn enter(&mut self, timeline: Timeline) {
        let mut waiver = None;
        if let Some(loss) = &mut self.local.loss
            && timeline.is_of_copies
            && timeline.covers(loss)
        {
            waiver = Some(Waiver::AllCopies);
            loss.waiver = loss.waiver.or(waiver);
        }

        self.local.timeline = timeline.clone();
        self.actions.push(Action::EnterTimeline(timeline, waiver));
    }

    /// Checks the premise, joins the timeline of the others, claims the node id, and adopts their votes.
    fn promise(&mut self, mut survey: Survey) -> Result<(), Obstacle> {
        let LocalState { loss: Some(loss), timeline, groups, token } = &self.local else { return Ok(()) };
        if loss.waiver.is_some() {
            survey.retain(|status| timeline.continues(status));
        }
        match loss.waiver {
            None => survey.check_premise()?,
            Some(Waiver::AllCopies) => survey.check_complete()?,
            Some(Waiver::Operator) => {}
        }

        let mut first_term = timeline.term;
        if !timeline.covers(loss) {
            let theirs =
                survey.answers().values().filter(|it| it.loss.as_ref().is_none_or(|loss| loss.accepted));
            let theirs = theirs.map(Timeline::of).max_by_key(|it| it.term).unwrap_or_default();
            if theirs.term != timeline.term && loss.kind != LossKind::Total {
                self.actions.push(Action::Condemn);
                return Ok(());
            }
            first_term = theirs.term;
            self.actions.push(Action::EnterTimeline(theirs, None));
        }

        self.actions.push(Action::Claim);
        // A node that stands by with a damaged store has no votes to report, and fences nothing.
        let is_needed = |it: &&StatusReply| loss.waiver != Some(Waiver::Operator) || !it.groups.is_empty();
        let voters = survey.all_other_voters();
        let answers = survey
            .answers()
            .values()
            .filter(|it| voters.contains(&NodeId::new(it.node_id)))
            .filter(is_needed);
        // An answer counts only if its node had already admitted this incarnation, and so rejected earlier ones.
        let unfenced: BTreeSet<NodeId> = answers
            .filter(|it| !it.admitted_incarnations.contains(token))
            .map(|it| NodeId::new(it.node_id))
            .collect();
        if !unfenced.is_empty() {
            return Err(Obstacle::Silent(unfenced));
        }

        let first_vote = wire::vote_of(first_term, NodeId::new(0), false);
        let promises =
            ShardId::all(groups.len() as u64).zip(groups).filter(|(_, own)| !own.intact).map(|(group, _)| {
                let votes = survey.views(group).filter_map(|(_, view)| wire::parse_vote(view.vote).ok());
                let vote =
                    votes.chain([first_vote]).max_by_key(wire::vote_order).expect("there is a first vote");

                // The voters may never reach the end of a non-voter's log.
                let voters = survey.latest(group).map(|view| &view.voters[..]).unwrap_or_default();
                let counted = survey
                    .views(group)
                    .filter(|(node, _)| voters.contains(&node.get()) || *node == survey.me());
                let floor = counted.filter_map(|(_, view)| view.last_log_id).map(wire::parse_log_id).max();
                Promise { group, vote, floor }
            });
        self.actions.push(Action::Promise(promises.collect()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use everlog_proto::cluster::{Configuration, GroupStatus, LogId, Vote};

    use super::*;
    use crate::data_dir::Loss;

    const TOKEN: &str = "this process";

    fn log_id(index: u64) -> Option<LogIdOf<C>> {
        Some(wire::parse_log_id(LogId { term: 1, node: 1, index }))
    }

    fn view(term: u64, index: u64, intact: bool) -> GroupStatus {
        GroupStatus {
            voters: vec![1, 2, 3],
            configurations: vec![Configuration { voters: vec![1, 2, 3] }],
            vote: Some(Vote { term, node: 2, committed: true }),
            last_log_id: Some(LogId { term: 1, node: 1, index }),
            intact,
            ..GroupStatus::default()
        }
    }

    fn loss(kind: LossKind, node: u64) -> Loss {
        Loss { kind, why: String::new(), id: format!("loss {node}"), waiver: None, quarantine: None }
    }

    /// A node that has lost nothing, and has admitted this process.
    fn intact(node_id: u64, term: u64, index: u64) -> StatusReply {
        let (groups, admitted_incarnations) = (vec![view(term, index, true)], vec![TOKEN.to_owned()]);
        StatusReply { node_id, groups, admitted_incarnations, ..StatusReply::default() }
    }

    fn copied(node: u64) -> StatusReply {
        let loss = Some(loss(LossKind::Copied, node).report(&Timeline::default()));
        StatusReply { loss, groups: vec![view(4, 9, false)], ..intact(node, 0, 0) }
    }

    /// Runs the survey of one round on node `me` of three, whose log ends at index 5.
    fn survey(machine: &mut Machine, me: u64, loss: Loss, answers: &[StatusReply]) -> Vec<Action> {
        assert!(machine.needs_survey(loss.waiver));
        let groups = vec![view(1, 5, false)];
        let answers = answers.iter().map(|status| (NodeId::new(status.node_id), status.clone())).collect();
        let others = (1..=3).filter(|node| *node != me).map(NodeId::new).collect();
        let survey = Survey::new(NodeId::new(me), 1, groups.clone(), others, BTreeSet::new(), answers);
        let local =
            LocalState { token: TOKEN.to_owned(), loss: Some(loss), timeline: Timeline::default(), groups };
        machine.on_survey(survey, local, 7)
    }

    fn decide(me: u64, loss: Loss, answers: &[StatusReply]) -> Vec<Action> {
        survey(&mut Machine::default(), me, loss, answers)
    }

    fn promise(vote: VoteOf<C>, floor: u64) -> Action {
        Action::Promise(vec![Promise { group: ShardId::new(0), vote, floor: log_id(floor) }])
    }

    #[test]
    fn nothing_changes_while_the_premise_does_not_hold() {
        assert_eq!(decide(1, loss(LossKind::Stale, 1), &[intact(2, 4, 9)]), []);
        assert_eq!(decide(1, loss(LossKind::Copied, 1), &[intact(2, 4, 9), copied(3)]), []);
    }

    #[test]
    fn votes_are_adopted_only_from_nodes_that_have_admitted_this_incarnation() {
        let (mut machine, stale) = (Machine::default(), || loss(LossKind::Stale, 1));
        let claim = [Action::EnterTimeline(Timeline::default(), None), Action::Claim];
        let unfenced = StatusReply { admitted_incarnations: Vec::new(), ..intact(3, 6, 7) };
        assert_eq!(survey(&mut machine, 1, stale(), &[intact(2, 4, 9), unfenced]), claim);
        let obstacle = Some(Obstacle::Silent([NodeId::new(3)].into()));
        assert_eq!(
            machine.on_tick(&[(Trust::None, None)]),
            [Action::Wait { obstacle, groups_left: vec![ShardId::new(0)], warn: false }]
        );

        let actions = survey(&mut machine, 1, stale(), &[intact(2, 4, 9), intact(3, 6, 7)]);
        assert_eq!(actions, [&claim[..], &[promise(wire::vote_of(6, NodeId::new(2), true), 9)]].concat());
        assert!(!machine.needs_survey(None));
        assert!(machine.needs_survey(Some(Waiver::Operator)));
    }

    #[test]
    fn the_log_of_a_non_voter_does_not_raise_the_floor() {
        let actions =
            decide(1, loss(LossKind::Total, 1), &[intact(2, 4, 9), intact(3, 4, 9), intact(4, 4, 20)]);
        assert_eq!(actions.last(), Some(&promise(wire::vote_of(4, NodeId::new(2), true), 9)));
    }

    #[test]
    fn a_group_votes_again_when_its_log_reaches_the_floor() {
        let (mut machine, above) = (Machine::default(), Trust::Above(log_id(9)));
        assert_eq!(
            machine.on_tick(&[(above, log_id(8)), (above, log_id(9)), (Trust::None, log_id(9))]),
            [
                Action::Restore(ShardId::new(1)),
                Action::Wait {
                    obstacle: None,
                    groups_left: vec![ShardId::new(0), ShardId::new(2)],
                    warn: false
                }
            ]
        );
        assert_eq!(
            machine.on_tick(&[(above, log_id(10)), (Trust::Full, None)]),
            [Action::Restore(ShardId::new(0)), Action::Finish]
        );
    }

    #[test]
    fn the_lowest_of_all_copies_starts_a_timeline() {
        let timeline = Timeline {
            term: 4 + TIMELINE_GAP_TERMS + 7,
            members: (1..=3).map(|node| format!("loss {node}")).collect(),
            is_of_copies: true,
            parent: 0,
            base: vec![(1, 1, 9)],
        };
        let (enter, first_vote) = (
            Action::EnterTimeline(timeline.clone(), Some(Waiver::AllCopies)),
            wire::vote_of(timeline.term, NodeId::new(0), false),
        );
        let expected = [enter, Action::Claim, promise(first_vote, 9)];
        assert_eq!(decide(1, loss(LossKind::Copied, 1), &[copied(2), copied(3)]), expected);

        assert_eq!(decide(2, loss(LossKind::Copied, 2), &[copied(1), copied(3)]), []);
        let first = StatusReply { timeline: Some(timeline.report()), ..copied(1) };
        assert_eq!(decide(2, loss(LossKind::Copied, 2), &[first, copied(3)]), expected, "the others follow");
    }

    #[test]
    fn an_operators_waiver_needs_no_answers_and_starts_a_timeline() {
        let actions = decide(1, Loss { waiver: Some(Waiver::Operator), ..loss(LossKind::Stale, 1) }, &[]);
        let [Action::EnterTimeline(timeline, None), Action::Claim, last] = &actions[..] else {
            panic!("{actions:?}")
        };
        assert!(timeline.term > TIMELINE_GAP_TERMS && !timeline.is_of_copies);
        assert_eq!(*last, promise(wire::vote_of(timeline.term, NodeId::new(0), false), 5));
    }

    #[test]
    fn data_of_another_timeline_is_condemned_and_an_empty_node_joins_it() {
        let theirs = Timeline { term: 2_000, base: vec![(1, 1, 4)], ..Timeline::default() };
        let answers =
            [2, 3].map(|node| StatusReply { timeline: Some(theirs.report()), ..intact(node, 2_001, 9) });
        assert_eq!(decide(1, loss(LossKind::Stale, 1), &answers), [Action::Condemn]);
        assert_eq!(
            decide(1, loss(LossKind::Total, 1), &answers)[..2],
            [Action::EnterTimeline(theirs, None), Action::Claim]
        );
    }

    #[test]
    fn a_lasting_obstacle_is_logged_once() {
        let mut machine = Machine::default();
        let warned = (0..3 * WARN_AFTER_TICKS).filter(|_| {
            survey(&mut machine, 1, loss(LossKind::Stale, 1), &[]);
            matches!(machine.on_tick(&[(Trust::None, None)])[..], [Action::Wait { warn: true, .. }])
        });
        assert_eq!(warned.collect::<Vec<_>>(), [WARN_AFTER_TICKS]);
    }
}
