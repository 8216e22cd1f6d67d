//! An exhaustive check of delivery with stateright: three real machines, and one task.
//!
//! Workers poll the origin. The leader matches and starts the task, and a replica applies the start
//! at any later time. The checker tries every order of the messages, of which any but an entry may
//! be lost. A [`Budget`] bounds the search. The machine's own assertions are checked in every state.

use std::collections::BTreeSet;

use stateright::{Checker as _, Model, Property};

use super::*;

const ORIGIN: usize = 0;
const LEADER: usize = 1;
const REPLICA: usize = 2;
const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
/// The origin's second process numbers its deliveries from here.
const SECOND_SEED: u64 = 100;

/// The number of times that each thing may happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Budget {
    polls: u8,
    ticks: u8,
    losses: u8,
    origin_restarts: u8,
    leader_crashes: u8,
    /// Each machine has space for only one start.
    is_small: bool,
}

/// A start is the number of its delivery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    machines: [Deliveries<u64>; 3],
    messages: BTreeSet<Message>,
    left: Budget,
    /// The deliveries whose calls wait on the origin, and those whose polls wait on the leader.
    calls: BTreeSet<u64>,
    polls: BTreeSet<u64>,
    /// The task's state in its shard. It never completes.
    started: Option<u64>,
    received: BTreeSet<u64>,
    given_up: BTreeSet<u64>,
    has_returned: bool,
    has_origin_crashed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Message {
    Response(u64),
    Entry(u64),
    Question { from: usize, numbers: Vec<u64> },
    Answer { to: usize, outcomes: Vec<(u64, Outcome)> },
    Return { from: usize, start: u64 },
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Poll,
    Match(u64),
    /// The origin's attempt fails, or its worker cancels.
    Abandon(u64),
    Deliver(Message),
    Lose(Message),
    Tick(usize),
    RestartOrigin {
        is_graceful: bool,
    },
    CrashLeader,
}

fn id(number: u64) -> DeliveryId {
    DeliveryId { origin: NODES[ORIGIN], number }
}

impl Budget {
    fn machine(&self, node: usize, seed: u64) -> Deliveries<u64> {
        let starts_max = if self.is_small { 1 } else { STARTS_MAX };
        Deliveries { starts_max, ..Deliveries::new(NODES[node], seed) }
    }

    fn check(self) {
        self.checker().spawn_dfs().join().assert_properties();
    }
}

impl State {
    fn act(&mut self, action: Action) {
        match action {
            Action::Poll => {
                self.left.polls -= 1;
                let number = self.machines[ORIGIN].begin().number;
                self.machines[LEADER].polled(NODES[ORIGIN]);
                self.calls.insert(number);
                self.polls.insert(number);
            }
            Action::Match(number) => self.match_poll(number),
            Action::Abandon(number) => {
                self.calls.remove(&number);
                self.machines[ORIGIN].abandon(id(number));
            }
            Action::Deliver(message) => self.deliver(message),
            Action::Lose(message) => self.lose(message),
            Action::Tick(node) => {
                self.left.ticks -= 1;
                self.machines[node].tick(&[]);
            }
            Action::RestartOrigin { is_graceful } => self.restart_origin(is_graceful),
            Action::CrashLeader => {
                self.left.leader_crashes -= 1;
                self.machines[LEADER] = self.left.machine(LEADER, 0);
                self.polls.clear();
                self.messages.retain(|message| match message {
                    Message::Question { from: node, .. }
                    | Message::Answer { to: node, .. }
                    | Message::Return { from: node, .. } => *node != LEADER,
                    Message::Response(_) | Message::Entry(_) => true,
                });
            }
        }
        self.perform_outputs();
    }

    fn match_poll(&mut self, number: u64) {
        match self.machines[LEADER].admit(NODES[ORIGIN], true) {
            Admission::Admitted => {
                self.polls.remove(&number);
                self.started = Some(number);
                self.machines[LEADER].hold(id(number), number);
                self.messages.extend([Message::Response(number), Message::Entry(number)]);
            }
            Admission::Waiting => {}
            Admission::Rejected => panic!("no poll of a node that is down is matched"),
        }
    }

    fn deliver(&mut self, message: Message) {
        self.messages.remove(&message);
        match message {
            Message::Response(number) => {
                if self.calls.remove(&number) {
                    self.machines[ORIGIN].finish(id(number));
                    self.received.insert(number);
                }
            }
            Message::Entry(number) => self.machines[REPLICA].hold(id(number), number),
            Message::Question { from, numbers } => {
                let ledger = self.machines[ORIGIN].ledger();
                let outcomes = numbers.into_iter().map(|it| (it, ledger.outcome(it))).collect();
                self.messages.insert(Message::Answer { to: from, outcomes });
            }
            Message::Answer { to, outcomes } => self.machines[to].answered(NODES[ORIGIN], outcomes),
            Message::Return { from, start } => {
                self.has_returned |= self.started.take_if(|started| *started == start).is_some();
                self.machines[from].returned(Returned::Done);
            }
        }
    }

    fn lose(&mut self, message: Message) {
        self.left.losses -= 1;
        self.messages.remove(&message);
        match message {
            Message::Response(_) | Message::Entry(_) => {}
            Message::Question { from: node, .. } | Message::Answer { to: node, .. } => {
                self.machines[node].unanswered(NODES[ORIGIN]);
            }
            Message::Return { from, start } => {
                self.machines[from].returned(Returned::Failed(start));
            }
        }
    }

    fn restart_origin(&mut self, is_graceful: bool) {
        self.left.origin_restarts -= 1;
        self.has_origin_crashed |= !is_graceful;
        self.abandon_calls();

        if is_graceful {
            let ledger = self.machines[ORIGIN].ledger().clone();
            for node in [LEADER, REPLICA] {
                self.machines[node].stopped(NODES[ORIGIN], ledger.clone());
            }
        }
        self.machines[ORIGIN] = self.left.machine(ORIGIN, SECOND_SEED);
    }

    fn abandon_calls(&mut self) {
        for number in std::mem::take(&mut self.calls) {
            self.machines[ORIGIN].abandon(id(number));
        }
    }

    fn perform_outputs(&mut self) {
        for from in [LEADER, REPLICA] {
            while let Some(output) = self.machines[from].poll_output() {
                match output {
                    Output::Ask { numbers, .. } => {
                        self.messages.insert(Message::Question { from, numbers });
                    }
                    Output::Down { .. } if from == LEADER => self.polls.clear(),
                    Output::Down { .. } => {}
                    Output::Return(start) => {
                        self.messages.insert(Message::Return { from, start });
                    }
                    Output::GiveUp { starts, .. } => self.given_up.extend(starts),
                }
            }
        }
    }

    /// The state after all calls have ended, and the network has worked for a second.
    fn healed(&self) -> State {
        let mut state = self.clone();
        state.abandon_calls();
        for _ in 0..=DOWN_TICKS {
            while let Some(message) = state.messages.first().cloned() {
                state.act(Action::Deliver(message));
            }
            state.machines.iter_mut().for_each(|machine| machine.tick(&[]));
            state.perform_outputs();
        }
        state
    }

    fn is_at_rest(&self) -> bool {
        let holds = |machine: &Deliveries<u64>| {
            machine.origins.values().any(|origin| origin.held.count() > 0)
        };
        self.messages.is_empty() && !self.machines.iter().any(holds)
    }
}

impl Model for Budget {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            machines: [ORIGIN, LEADER, REPLICA].map(|node| self.machine(node, 0)),
            messages: BTreeSet::new(),
            left: *self,
            calls: BTreeSet::new(),
            polls: BTreeSet::new(),
            started: None,
            received: BTreeSet::new(),
            given_up: BTreeSet::new(),
            has_returned: false,
            has_origin_crashed: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(state.calls.iter().copied().map(Action::Abandon));
        actions.extend(state.messages.iter().cloned().map(Action::Deliver));
        if state.started.is_none() {
            actions.extend(state.polls.iter().copied().map(Action::Match));
        }

        let left = state.left;
        let mut allow = |left: u8, action| actions.extend((left > 0).then_some(action));
        allow(left.polls, Action::Poll);
        allow(left.ticks, Action::Tick(LEADER));
        allow(left.ticks, Action::Tick(REPLICA));
        allow(left.origin_restarts, Action::RestartOrigin { is_graceful: true });
        allow(left.origin_restarts, Action::RestartOrigin { is_graceful: false });
        allow(left.leader_crashes, Action::CrashLeader);
        for message in state.messages.iter().filter(|it| !matches!(it, Message::Entry(_))) {
            allow(left.losses, Action::Lose(message.clone()));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        state.act(action);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Budget>> {
        vec![
            Property::always("a task that a worker has never returns", |_, state: &State| {
                state.received.iter().all(|number| state.started == Some(*number))
            }),
            Property::always(
                "a task is received, returns or is reported, and then leaves no trace",
                |budget: &Budget, state: &State| {
                    let healed = state.healed();
                    let may_give_up = budget.is_small || healed.has_origin_crashed;
                    let is_known = |number: u64| {
                        healed.received.contains(&number) || healed.given_up.contains(&number)
                    };
                    healed.is_at_rest()
                        && healed.started.is_none_or(is_known)
                        && (may_give_up || healed.given_up.is_empty())
                },
            ),
            Property::sometimes("a task returns", |_, state: &State| state.has_returned),
            Property::sometimes("a task is received", |_, state: &State| {
                !state.received.is_empty()
            }),
        ]
    }
}

#[test]
fn a_partition() {
    Budget { polls: 1, ticks: 2, losses: 3, ..Budget::default() }.check();
}

#[test]
fn a_task_that_starts_again_after_its_return() {
    Budget { polls: 2, ticks: 1, losses: 1, ..Budget::default() }.check();
}

#[test]
fn restarts_of_the_origin_and_of_the_leader() {
    let restarts = Budget { origin_restarts: 1, leader_crashes: 1, ..Budget::default() };
    Budget { polls: 1, ticks: 1, losses: 1, ..restarts }.check();
}

#[test]
fn machines_that_are_full() {
    Budget { polls: 2, ticks: 1, is_small: true, ..Budget::default() }.check();
}
