//! An exhaustive check of the placement with stateright: three real machines, and one queue.
//!
//! Node 1 leads the queue's shard, and node 2 does after an election. The worker polls nodes 2 and
//! 3. The checker tries every order of the messages. A [`Budget`] bounds the search.

use std::collections::BTreeSet;

use stateright::{Checker as _, Model, Property};

use super::{claims::CLAIM_LASTS, *};
use crate::queue::QueueKind;

const NODES: [NodeId; 3] = [NodeId::new(1), NodeId::new(2), NodeId::new(3)];
const POLLED: [usize; 2] = [1, 2];

/// The number of times that each thing may happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Budget {
    polls: u8,
    offers: u8,
    pauses: u8,
    elections: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    machines: [Hosts; 3],
    messages: BTreeSet<Message>,
    left: Budget,
    now: Time,
    /// The index of the leader, which is also its term.
    leader: usize,
    /// The nodes that have been the host in this term, and have not closed the queue since.
    serving: BTreeSet<usize>,
    has_moved: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Message {
    Request {
        from: usize,
        to: usize,
        claim: Option<Claim>,
    },
    /// A reply or an announcement.
    Decided {
        to: usize,
        decision: Decision,
        has_claimed: bool,
    },
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Poll(usize, PollAttempt),
    /// A node looks up the host for a task.
    Offer(usize),
    Deliver(Message),
    /// All claims expire. No message takes that long.
    Pause,
    Elect,
}

fn key() -> QueueKey {
    QueueKey::unversioned(&"namespace".into(), "worker", QueueKind::Sticky)
}

impl State {
    fn term(&self) -> u64 {
        self.leader as u64
    }

    fn is_host(&self, node: usize) -> bool {
        let leader = Leader { node: NODES[self.leader], term: self.term() };
        let placement = self.machines[node].placement(self.now, &key(), leader);
        matches!(placement, Placement::Arriving | Placement::Hosted)
    }

    fn ask(&mut self, from: usize, claim: Option<Claim>) {
        self.messages.insert(Message::Request { from, to: self.leader, claim });
    }

    fn deliver(&mut self, message: Message) {
        self.messages.remove(&message);
        let (now, term) = (self.now, self.term());

        match message {
            Message::Request { to, .. } if to != self.leader => {}
            Message::Request { from, to, claim } => {
                let (decision, is_takeover) =
                    self.machines[to].decide(now, &key(), term, claim, |_| false);
                let decided = |to, has_claimed| Message::Decided { to, decision, has_claimed };
                self.messages.insert(decided(from, claim.is_some()));
                if is_takeover {
                    self.has_moved = true;
                    self.messages.extend(POLLED.map(|to| decided(to, false)));
                }
            }
            Message::Decided { to, decision, has_claimed } => {
                if self.machines[to].learn(now, &key(), decision, has_claimed) {
                    self.serving.remove(&to);
                }
                if self.is_host(to) {
                    self.serving.insert(to);
                }
            }
        }
    }
}

impl Model for Budget {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            machines: NODES.map(Hosts::new),
            messages: BTreeSet::new(),
            left: *self,
            now: Time::default(),
            leader: 0,
            serving: BTreeSet::new(),
            has_moved: false,
        }]
    }

    fn actions(&self, State { messages, left, .. }: &State, actions: &mut Vec<Action>) {
        actions.extend(messages.iter().copied().map(Action::Deliver));

        let mut allow = |left: u8, action| actions.extend((left > 0).then_some(action));
        for node in POLLED {
            allow(left.polls, Action::Poll(node, PollAttempt::First));
            allow(left.polls, Action::Poll(node, PollAttempt::Retry));
            allow(left.offers, Action::Offer(node));
        }
        allow(left.elections, Action::Elect);
        if messages.is_empty() {
            allow(left.pauses, Action::Pause);
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Poll(node, attempt) => {
                state.left.polls -= 1;
                let machine = &before.machines[node];
                let route =
                    machine.route_poll(before.now, &key(), before.term(), attempt, |_| true);
                if let Route::Ask(claim) = route {
                    state.ask(node, claim);
                }
            }
            Action::Offer(node) => {
                state.left.offers -= 1;
                state.ask(node, None);
            }
            Action::Deliver(message) => state.deliver(message),
            Action::Pause => {
                state.left.pauses -= 1;
                state.now = before.now + CLAIM_LASTS;
            }
            Action::Elect => {
                state.left.elections -= 1;
                state.leader += 1;
                // The driver closes the queues that are elsewhere after a change of the leader.
                state.serving.clear();
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Budget>> {
        vec![
            Property::always("at rest, only the recorded host is one", |_, state: &State| {
                let recorded = state.machines[state.leader].claims.host(&key(), state.term());
                let agrees = |node: usize| state.is_host(node) == (recorded == Some(NODES[node]));
                !state.messages.is_empty() || POLLED.into_iter().all(agrees)
            }),
            Property::always("a former host has closed the queue", |_, state: &State| {
                state.serving.iter().all(|node| state.is_host(*node))
            }),
            Property::sometimes("the queue moves", |_, state: &State| state.has_moved),
        ]
    }
}

impl Budget {
    fn check(self) {
        self.checker().spawn_dfs().join().assert_properties();
    }
}

#[test]
fn a_takeover_that_overtakes_a_reply() {
    Budget { polls: 3, ..Budget::default() }.check();
}

#[test]
fn a_claim_that_expires_while_a_task_is_offered() {
    Budget { polls: 2, offers: 1, pauses: 1, ..Budget::default() }.check();
}

#[test]
fn an_election() {
    Budget { polls: 2, pauses: 1, elections: 1, ..Budget::default() }.check();
}
