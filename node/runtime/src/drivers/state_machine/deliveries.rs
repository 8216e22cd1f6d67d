//! This node's [state machine of deliveries](everlog_engine::delivery), behind a lock: calls,
//! queues, shards and the applied log all feed it, and none of them may wait for a mailbox.
//!
//! The matching service performs its outputs.

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};

use everlog_common::random;
use everlog_engine::{
    delivery::{self, Admission, Outcome},
    queue::{QueueKey, Task},
};
use everlog_state::base::token::{DeliveryId, TaskToken};
use everlog_types::id::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

type Machine = delivery::Deliveries<Started>;

/// A task that has started for a delivery.
#[derive(Debug)]
pub struct Started {
    /// `None` for a Nexus task, which has no shard.
    pub token: Option<TaskToken>,
    /// The task as it was in a queue of this node.
    pub queued: Option<Box<(QueueKey, Task)>>,
}

impl From<TaskToken> for Started {
    fn from(token: TaskToken) -> Started {
        Started { token: Some(token), queued: None }
    }
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Deliveries {
    state: Arc<Mutex<State>>,
    has_output: Arc<Notify>,
}

struct State {
    machine: Machine,
    /// The matches that wait for a node's answer, at most one for each poll. They learn whether it
    /// has come.
    waiters: BTreeMap<NodeId, Vec<oneshot::Sender<bool>>>,
}

impl Deliveries {
    pub(super) fn new(me: NodeId) -> Deliveries {
        let state = State { machine: Machine::new(me, random::seed()), waiters: BTreeMap::new() };
        Deliveries { state: Arc::new(Mutex::new(state)), has_output: Arc::default() }
    }

    /// Calls the machine.
    pub fn with<R>(&self, call: impl FnOnce(&mut Machine) -> R) -> R {
        self.with_state(|state| call(&mut state.machine))
    }

    pub fn hold(&self, id: DeliveryId, start: Started) {
        self.with(|machine| machine.hold(id, start));
    }

    /// Holds the tasks that an applied entry has started.
    pub(super) fn hold_applied(&self, tokens: Vec<TaskToken>) {
        for token in tokens {
            if let Some(id) = token.request_id().and_then(DeliveryId::of) {
                self.hold(id, token.into());
            }
        }
    }

    /// Returns the tasks of a shard's reply whose caller has gone.
    pub fn add_unsent(&self, tokens: Vec<TaskToken>) {
        self.with(|machine| machine.give_back(tokens.into_iter().map(Started::from)));
    }

    /// Returns whether a task may go to a poll of `origin`. It may first wait for that node's answer.
    pub async fn admit(&self, origin: NodeId, mut has_just_replied: bool) -> bool {
        loop {
            let step =
                self.with_state(|state| match state.machine.admit(origin, has_just_replied) {
                    Admission::Admitted => ControlFlow::Break(true),
                    Admission::Rejected => ControlFlow::Break(false),
                    Admission::Waiting => {
                        let (waiter, answer) = oneshot::channel();
                        state.waiters.entry(origin).or_default().push(waiter);
                        ControlFlow::Continue(answer)
                    }
                });

            has_just_replied = match step {
                ControlFlow::Continue(answer) => answer.await.unwrap_or(false),
                ControlFlow::Break(is_admitted) => return is_admitted,
            };
        }
    }

    /// Ends the question to `origin`, with its answer if it has one.
    pub fn end_question(&self, origin: NodeId, answer: Option<Vec<(u64, Outcome)>>) {
        let has_replied = answer.is_some();
        let waiters = self.with_state(|state| {
            match answer {
                Some(outcomes) => state.machine.answered(origin, outcomes),
                None => state.machine.unanswered(origin),
            }
            state.waiters.remove(&origin)
        });

        for waiter in waiters.into_iter().flatten() {
            let _ = waiter.send(has_replied);
        }
    }

    /// Resolves when the machine may have outputs. For one caller.
    pub async fn has_output(&self) {
        self.has_output.notified().await;
    }

    fn with_state<R>(&self, call: impl FnOnce(&mut State) -> R) -> R {
        let state = &mut *self.state.lock();
        let result = call(state);
        if state.machine.has_output() {
            self.has_output.notify_one();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_match_waits_for_the_answer_of_a_node_that_has_been_quiet() {
        let deliveries = Deliveries::new(NodeId::new(1));
        let origin = NodeId::new(2);
        assert_eq!(deliveries.admit(origin, true).now_or_never(), Some(true));

        for (answer, is_admitted) in [(Some(Vec::new()), true), (None, false)] {
            let mut admission = Box::pin(deliveries.admit(origin, false));
            assert_eq!(admission.as_mut().now_or_never(), None);
            assert_eq!(deliveries.has_output().now_or_never(), Some(()));

            deliveries.end_question(origin, answer);
            assert_eq!(admission.now_or_never(), Some(is_admitted));
        }
    }
}
