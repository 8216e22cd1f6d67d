//! An exhaustive check of leadership with stateright: the real machines of a [`World`].
//!
//! Node 1 leads the only group. The checker tries every order of the messages, of which any may be
//! lost, and lets the clocks of the nodes jump independently. A [`Budget`] bounds the search. The
//! machine's own assertions are checked in every state.

use std::time::Duration;

use everlog_types::id::{NodeId, ShardId};
use stateright::{Checker as _, Model, Property};

use super::view::Vote;
use super::world::{Body, NODES, World};
use super::{Input, Output, Target, Timeouts};
use crate::health::Grade;

const GROUP: ShardId = ShardId::METADATA;
const LEADER: NodeId = NODES[0];
const TIMEOUTS: Timeouts = Timeouts {
    heartbeat: Duration::from_secs(1),
    lease: Duration::from_secs(2),
    election_min: Duration::from_secs(2),
    balance: None,
};
/// Longer than a lease and an election timeout together.
const PAUSE: Duration = Duration::from_secs(10);
/// Longer than a stage of a transfer, and much shorter than a heartbeat.
const STEP: Duration = Duration::from_millis(150);

/// The number of times that each thing may happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Budget {
    deliveries: u8,
    pauses: u8,
    steps: u8,
    reads: u8,
    moves: u8,
    disk_changes: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    world: World,
    left: Budget,
    /// The reads without an outcome, each with whether a later leader existed when it began.
    reads: Vec<(u64, bool)>,
    has_confirmed_read: bool,
    has_stale_read: bool,
    has_rejected_stale_read: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Deliver(usize),
    Pause(NodeId),
    Step,
    Read,
    Move,
    ChangeDisk,
}

impl Model for Budget {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut world = World::new(1, TIMEOUTS);
        world.campaign(LEADER, GROUP);
        for _ in 0..2 {
            while !world.messages.is_empty() {
                let message = world.messages.remove(0);
                world.deliver(message);
            }
            NODES.into_iter().for_each(|node| world.wake(node, Duration::ZERO));
        }

        assert!(world.messages.is_empty() && world.replica(LEADER, GROUP).is_serving);
        world.outcomes.clear();
        let reads = Vec::new();
        vec![State {
            world,
            left: *self,
            reads,
            has_confirmed_read: false,
            has_stale_read: false,
            has_rejected_stale_read: false,
        }]
    }

    fn actions(&self, State { world, left, .. }: &State, actions: &mut Vec<Action>) {
        let mut allow = |left: u8, action| actions.extend((left > 0).then_some(action));
        (0..world.messages.len()).for_each(|at| allow(left.deliveries, Action::Deliver(at)));
        NODES.into_iter().for_each(|node| allow(left.pauses, Action::Pause(node)));
        allow(left.steps, Action::Step);
        allow(left.reads, Action::Read);
        allow(left.moves, Action::Move);
        allow(left.disk_changes, Action::ChangeDisk);
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let State { world, left, reads, .. } = &mut state;
        match action {
            Action::Deliver(at) => {
                left.deliveries -= 1;
                let message = world.messages.remove(at);
                world.deliver(message);
            }
            Action::Pause(node) => {
                left.pauses -= 1;
                world.wake(node, world.now(node) + PAUSE);
            }
            Action::Step => {
                left.steps -= 1;
                world.wake(LEADER, world.now(LEADER) + STEP);
            }
            Action::Read => {
                left.reads -= 1;
                let id = u64::from(left.reads);
                let term = 1;
                reads.push((id, world.elected[&GROUP] > Vote { term, node: LEADER }));
                world.handle(LEADER, Input::Read { id, group: GROUP, term });
            }
            Action::Move => {
                left.moves -= 1;
                world.handle(LEADER, Input::Move { id: 0, group: GROUP, target: Target::Any });
            }
            Action::ChangeDisk => {
                left.disk_changes -= 1;
                let health = &mut world.node(LEADER).health;
                *health = if *health == Grade::Unable { Grade::Healthy } else { Grade::Unable };
                world.wake(LEADER, world.now(LEADER));
            }
        }

        for (_, outcome) in std::mem::take(&mut state.world.outcomes) {
            let Output::ConfirmRead { id, is_confirmed } = outcome else { continue };
            let at = state.reads.iter().position(|(read, _)| *read == id);
            let (_, was_deposed) = state.reads.remove(at.expect("a read has one outcome"));
            state.has_confirmed_read |= is_confirmed;
            state.has_stale_read |= is_confirmed && was_deposed;
            state.has_rejected_stale_read |= !is_confirmed && was_deposed;
        }

        // States that differ only in the order of sending are the same.
        state.world.messages.sort_by_cached_key(|message| format!("{message:?}"));
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Budget>> {
        vec![
            Property::always("a deposed leader confirms no read", |_, state: &State| {
                !state.has_stale_read
            }),
            Property::always(
                "a live leader is not challenged",
                |budget: &Budget, state: &State| {
                    let Budget { pauses, moves, disk_changes, .. } = state.left;
                    let has_cause = budget.pauses - pauses > 1
                        || moves < budget.moves
                        || disk_changes < budget.disk_changes;
                    let is_vote = |body: &Body| matches!(body, Body::Vote { .. });
                    has_cause || !state.world.messages.iter().any(|message| is_vote(&message.body))
                },
            ),
            Property::sometimes("a read is confirmed", |_, state: &State| state.has_confirmed_read),
            Property::sometimes("a deposed leader is asked to read", |_, state: &State| {
                state.has_rejected_stale_read
                    || state.reads.iter().any(|(_, was_deposed)| *was_deposed)
            }),
        ]
    }
}

impl Budget {
    fn check(self) {
        let checker = self.checker().spawn_dfs().join();
        println!("{} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn an_election_after_pauses() {
    Budget { deliveries: 6, pauses: 2, reads: 1, ..Budget::default() }.check();
}

#[test]
fn a_transfer() {
    Budget { deliveries: 8, steps: 2, reads: 1, moves: 1, ..Budget::default() }.check();
}

#[test]
fn a_disk_that_hangs_and_returns() {
    Budget { deliveries: 8, reads: 1, disk_changes: 2, ..Budget::default() }.check();
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn two_elections() {
    Budget { deliveries: 5, pauses: 3, reads: 1, ..Budget::default() }.check();
}

#[test]
#[ignore = "slow: run by `cargo x slow`"]
fn a_transfer_and_a_disk_that_hangs() {
    Budget { deliveries: 6, steps: 2, reads: 1, moves: 1, disk_changes: 1, ..Budget::default() }
        .check();
}
