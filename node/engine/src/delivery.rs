//! The way of started tasks to their workers, as a sans-IO state machine. Each node has one.
//!
//! A task is recorded as started before its response is sent, and that response can still be lost.
//! Only the node that the worker has called, the *origin*, knows whether it was sent. So the origin
//! numbers each attempt of such a call, a *delivery*, and notes its [`Outcome`] in a [`Ledger`].
//!
//! Any other node may be the last that knows of a start: the owner of its queue, the leader of its
//! shard, or a replica. Each *holds* the start, and queries the origin until that reports the outcome:
//!
//! ```text
//!                     Sent
//!   start ---> held --------> forgotten <-------------+
//!               |  \ Abandoned                        | the shard has replied
//!               |   +-------> due ---> in flight -----+
//!               |              ^           |
//!               | Unknown      +-- failed -+
//!               +-----------> given up
//! ```
//!
//! For example, a worker polls node 1, which is cut off just as node 2 starts a task for it:
//!
//! 1. Node 2 holds the start. Node 1 has no response, and abandons the delivery.
//! 2. Node 2 outputs [`Output::Ask`], which fails. It outputs [`Output::Down`], and so starts nothing
//!    more for node 1. It keeps retrying.
//! 3. An hour later, node 1 answers. Node 2 outputs [`Output::Return`].
//!
//! The driver calls in, drains [`Deliveries::poll_output`], and calls [`Deliveries::tick`].
//!
//! # Invariants
//!
//! - A task returns only if its delivery was abandoned, and so has reached no worker.
//! - A start leaves the machine only as sent, as returned, or in [`Output::GiveUp`]. Time alone
//!   removes none.
//! - No task is admitted for an origin that is down, or that leaves many starts unanswered. So
//!   neither the length of a partition nor the rate of starts adds to the memory.
//! - An origin has at most one question in flight.

mod held;
mod ledger;
#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use everlog_state::base::token::DeliveryId;
use everlog_types::{
    id::NodeId,
    mutant::{self, Mutant},
};

use self::held::Held;
use crate::base::outputs::take_next;

pub use self::ledger::{Ledger, Outcome};

/// The interval of [`Deliveries::tick`], and so of questions and of the retries of a return.
pub const TICK: Duration = Duration::from_millis(250);
/// The interval of the questions to an origin that is down.
const DOWN_TICKS: u8 = 4;
/// The ledger of a node that has stopped is kept until its last starts have been applied.
const LAST_LEDGER_TICKS: u8 = 40;

/// Maximum number of starts that are held for other nodes, and again of those that are returning.
/// Further ones are given up.
const STARTS_MAX: usize = 32 * 1024;
/// Tasks wait for an answer while their origin has more than that maximum divided by this. The rest
/// is for the starts that a replica applies, which it cannot delay.
const ADMITTED_DIVISOR: usize = 4;
/// Maximum number of returns in flight. Further ones stay due.
const RETURNS_IN_FLIGHT_MAX: usize = 1_024;

/// The deliveries of this node, and the starts that it holds. `T` is the driver's record of a start.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Deliveries<T> {
    me: NodeId,
    starts_max: usize,
    ledger: Ledger,
    /// The starts for this node's open deliveries. The limit of calls in flight is their maximum.
    own: Held<T>,
    /// Has at most one entry for each other node.
    origins: BTreeMap<NodeId, Origin<T>>,
    due: VecDeque<T>,
    returns_in_flight: usize,
    /// The returns that become due again with the next tick.
    failed: Vec<T>,
    outputs: VecDeque<Output<T>>,
}

/// Another node, as the origin of deliveries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Origin<T> {
    contact: Contact,
    has_question: bool,
    held: Held<T>,
    /// The ledger with which it has stopped, and the ticks for which that is still kept.
    last_ledger: Option<(Ledger, u8)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Contact {
    Up,
    /// The last question has failed, and no poll has come from it since.
    Down {
        ticks_to_question: u8,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output<T> {
    /// Requests the outcomes of these deliveries, which may be none. The driver then calls
    /// [`Deliveries::answered`] or [`Deliveries::unanswered`].
    Ask { origin: NodeId, numbers: Vec<u64> },
    /// All polls of this node must fail. `held` starts wait for its answer.
    Down { origin: NodeId, held: usize },
    /// The task must be made pending again. The driver then calls [`Deliveries::returned`].
    Return(T),
    /// These tasks stay started, although they may have reached no worker.
    GiveUp { starts: Vec<T>, reason: Reason },
}

/// The decision whether a task may start for a poll, or leave for the poll's origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Admitted,
    /// A question is in flight. The driver tries again after its answer.
    Waiting,
    /// The origin is down.
    Rejected,
}

/// The end of an attempt to return a task.
#[derive(Debug)]
pub enum Returned<T> {
    /// The task is pending again, or has ended in another way.
    Done,
    /// A later attempt may succeed.
    Failed(T),
    Rejected(T),
}

/// The reason why a task is left to its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// The origin has crashed, was removed, or has forgotten the delivery.
    OutcomeUnknown,
    /// Too many starts are held, or are returning.
    Overflow,
    /// The shard has rejected the return, as it does for a quarantined entity.
    Rejected,
    /// The task's history or input is lost. If it returned, it would start again in a loop.
    Unreadable,
}

impl Reason {
    pub const ALL: [Reason; 4] =
        [Reason::OutcomeUnknown, Reason::Overflow, Reason::Rejected, Reason::Unreadable];

    /// The name in metrics and in the log.
    pub fn name(self) -> &'static str {
        match self {
            Reason::OutcomeUnknown => "outcome_unknown",
            Reason::Overflow => "overflow",
            Reason::Rejected => "rejected",
            Reason::Unreadable => "unreadable",
        }
    }
}

impl<T> Deliveries<T> {
    /// `seed` must be random, since it tells this process's deliveries from those of earlier ones.
    pub fn new(me: NodeId, seed: u64) -> Deliveries<T> {
        Deliveries {
            me,
            starts_max: STARTS_MAX,
            ledger: Ledger::new(seed),
            own: Held::new(),
            origins: BTreeMap::new(),
            due: VecDeque::new(),
            returns_in_flight: 0,
            failed: Vec::new(),
            outputs: VecDeque::new(),
        }
    }

    /// The answers to the questions of other nodes.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Begins a delivery, which must then be finished or abandoned.
    pub fn begin(&mut self) -> DeliveryId {
        DeliveryId { origin: self.me, number: self.ledger.begin() }
    }

    /// Notes that the response of one of this node's deliveries has been sent.
    pub fn finish(&mut self, id: DeliveryId) {
        debug_assert_eq!(id.origin, self.me, "only the origin knows that a response was sent");
        self.ledger.finish(id.number);
        self.resolve(id, Outcome::Sent);
    }

    /// Notes that this node will never pass on a response of a delivery with tasks. If that is
    /// another node's, its attempt must fail, so that its ledger agrees.
    pub fn abandon(&mut self, id: DeliveryId) {
        if id.origin == self.me {
            self.ledger.abandon(id.number);
        }
        self.resolve(id, Outcome::Abandoned);
    }

    /// Notes that a poll of a node has arrived. So a question to it is worth waiting for.
    pub fn polled(&mut self, node: NodeId) {
        if let Some(origin) = self.origins.get_mut(&node) {
            origin.contact = Contact::Up;
        }
    }

    /// Decides whether a task may go to a poll of `node`.
    ///
    /// If an origin dies, nobody learns what became of its last tasks. So it gets one only if it
    /// `has_just_replied`, long before its silence could show that it is down.
    pub fn admit(&mut self, node: NodeId, has_just_replied: bool) -> Admission {
        if node == self.me {
            return Admission::Admitted;
        }

        let held_max = self.starts_max / ADMITTED_DIVISOR;
        let origin = self.origin(node);
        if origin.contact != Contact::Up {
            Admission::Rejected
        } else if has_just_replied && origin.held.count() <= held_max {
            Admission::Admitted
        } else {
            self.ask(node);
            Admission::Waiting
        }
    }

    /// Holds a start until the outcome of its delivery is known, which it may be already.
    pub fn hold(&mut self, id: DeliveryId, start: T) {
        if id.origin == self.me {
            match self.ledger.outcome(id.number) {
                Outcome::Open => self.own.insert(id.number, start),
                Outcome::Abandoned => self.give_back([start]),
                // The log is replayed after a restart. If the start is recent, its other holders
                // query the origin, and give it up.
                Outcome::Sent | Outcome::Unknown => {}
            }
            return;
        }

        self.origin(id.origin).held.insert(id.number, start);
        self.consult_last_ledger(id);
        self.evict();
    }

    /// Returns tasks that this node knows to have reached no worker.
    pub fn give_back(&mut self, starts: impl IntoIterator<Item = T>) {
        if mutant::is(Mutant::UndeliveredTaskDropped) {
            return;
        }

        let capacity = self.starts_max - self.returning();
        let mut starts = starts.into_iter();
        self.due.extend(starts.by_ref().take(capacity));
        self.give_up(starts.collect(), Reason::Overflow);
    }

    /// The starts that wait for the answer of an origin that is down.
    pub fn in_doubt(&self) -> impl Iterator<Item = &T> {
        let down = self.origins.values().filter(|origin| origin.contact != Contact::Up);
        down.flat_map(|origin| origin.held.starts())
    }

    /// The number of returns to which no shard has replied yet.
    pub fn returning(&self) -> usize {
        self.due.len() + self.returns_in_flight + self.failed.len()
    }

    /// Handles the answer to an [`Output::Ask`].
    pub fn answered(&mut self, node: NodeId, outcomes: impl IntoIterator<Item = (u64, Outcome)>) {
        self.end_question(node).contact = Contact::Up;
        for (number, outcome) in outcomes {
            self.resolve(DeliveryId { origin: node, number }, outcome);
        }
    }

    /// Handles the failure of an [`Output::Ask`].
    pub fn unanswered(&mut self, node: NodeId) {
        let origin = self.end_question(node);
        let was_up = origin.contact == Contact::Up;
        origin.contact = Contact::Down { ticks_to_question: DOWN_TICKS };

        let held = origin.held.count();
        if was_up {
            self.outputs.push_back(Output::Down { origin: node, held });
        }
    }

    /// Handles the ledger that a node has sent before it stops. Its next process cannot answer for
    /// it.
    pub fn stopped(&mut self, node: NodeId, ledger: Ledger) {
        if node == self.me {
            return;
        }

        let origin = self.origin(node);
        origin.last_ledger = Some((ledger, LAST_LEDGER_TICKS));
        for number in origin.held.numbers() {
            self.consult_last_ledger(DeliveryId { origin: node, number });
        }
    }

    /// Notes that a node has left the cluster, and will never answer.
    pub fn removed(&mut self, node: NodeId) {
        for number in self.origin(node).held.numbers() {
            self.resolve(DeliveryId { origin: node, number }, Outcome::Unknown);
        }
    }

    /// Handles the end of an [`Output::Return`].
    pub fn returned(&mut self, returned: Returned<T>) {
        assert!(self.returns_in_flight > 0, "a return ends once");
        self.returns_in_flight -= 1;
        match returned {
            Returned::Done => {}
            Returned::Failed(start) => self.failed.push(start),
            Returned::Rejected(start) => self.give_up(vec![start], Reason::Rejected),
        }
    }

    /// Requests outcomes, and retries the returns that have failed.
    ///
    /// A node that is `disconnected` is queried too. It is down unless another node relays that.
    pub fn tick(&mut self, disconnected: &[NodeId]) {
        self.due.extend(std::mem::take(&mut self.failed));
        for node in disconnected {
            self.origin(*node);
        }

        let mut asked = Vec::new();
        for (node, origin) in &mut self.origins {
            if origin.tick(disconnected.contains(node)) {
                asked.push(*node);
            }
        }
        asked.into_iter().for_each(|node| self.ask(node));
    }

    pub fn has_output(&self) -> bool {
        !self.outputs.is_empty()
            || (!self.due.is_empty() && self.returns_in_flight < RETURNS_IN_FLIGHT_MAX)
    }

    pub fn poll_output(&mut self) -> Option<Output<T>> {
        if let Some(output) = take_next(&mut self.outputs) {
            return Some(output);
        }
        if self.returns_in_flight == RETURNS_IN_FLIGHT_MAX {
            return None;
        }

        let start = take_next(&mut self.due)?;
        self.returns_in_flight += 1;
        Some(Output::Return(start))
    }

    fn origin(&mut self, node: NodeId) -> &mut Origin<T> {
        debug_assert_ne!(node, self.me, "this node reads its own ledger");
        self.origins.entry(node).or_insert_with(|| Origin {
            contact: Contact::Up,
            has_question: false,
            held: Held::new(),
            last_ledger: None,
        })
    }

    fn ask(&mut self, node: NodeId) {
        let origin = self.origin(node);
        if !std::mem::replace(&mut origin.has_question, true) {
            let numbers = origin.held.numbers();
            self.outputs.push_back(Output::Ask { origin: node, numbers });
        }
    }

    fn end_question(&mut self, node: NodeId) -> &mut Origin<T> {
        let origin = self.origin(node);
        assert!(origin.has_question, "a question ends once");
        origin.has_question = false;
        origin
    }

    fn consult_last_ledger(&mut self, id: DeliveryId) {
        let last_ledger = self.origin(id.origin).last_ledger.as_ref();
        let outcome = last_ledger.map(|(ledger, _)| ledger.outcome(id.number));
        // Any other delivery may be one of the node's next process.
        if let Some(outcome @ (Outcome::Sent | Outcome::Abandoned)) = outcome {
            self.resolve(id, outcome);
        }
    }

    /// Moves the starts that are held for a delivery to the state that follows from its outcome.
    fn resolve(&mut self, id: DeliveryId, outcome: Outcome) {
        if outcome == Outcome::Open {
            return;
        }

        let starts = if id.origin == self.me {
            self.own.take(id.number)
        } else {
            self.origin(id.origin).held.take(id.number)
        };
        match outcome {
            Outcome::Open | Outcome::Sent => {}
            Outcome::Abandoned => self.give_back(starts),
            Outcome::Unknown => self.give_up(starts, Reason::OutcomeUnknown),
        }
    }

    /// Gives up the oldest starts of the origin that has most, if there are too many. So a replica
    /// that catches up keeps the few that wait for a node that is cut off.
    fn evict(&mut self) {
        let count: usize = self.origins.values().map(|origin| origin.held.count()).sum();
        if count <= self.starts_max {
            return;
        }

        let fullest = self.origins.values_mut().max_by_key(|origin| origin.held.count());
        let starts = fullest.expect("an origin has the starts").held.take_first();
        self.give_up(starts, Reason::Overflow);
    }

    fn give_up(&mut self, starts: Vec<T>, reason: Reason) {
        if !starts.is_empty() {
            self.outputs.push_back(Output::GiveUp { starts, reason });
        }
    }
}

impl<T> Origin<T> {
    /// Returns whether a question is due.
    fn tick(&mut self, is_disconnected: bool) -> bool {
        self.last_ledger.take_if(|(_, ticks)| {
            *ticks -= 1;
            *ticks == 0
        });

        let has_starts = self.held.count() > 0;
        match &mut self.contact {
            Contact::Up => has_starts || is_disconnected,
            Contact::Down { ticks_to_question } => {
                *ticks_to_question = ticks_to_question.saturating_sub(1);
                has_starts && *ticks_to_question == 0
            }
        }
    }
}
