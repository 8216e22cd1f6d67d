//! The interface to the nodes and the workers under test.

use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;

use crate::{
    fault::{Injected, Kind},
    plan::Plan,
    symptom::Symptom,
};

/// Keeps a time-skipping clock from jumping, until it is dropped.
pub type ClockHold = Box<dyn Send + Sync>;

/// The nodes and the workers into which faults are injected.
pub trait Target: Send + Sync + 'static {
    /// The time of the cluster, by which deadlines pass.
    fn now(&self) -> SystemTime;

    /// Keeps the clock from jumping while a fault delays a client. `None` if it never jumps.
    fn hold_clock(&self) -> Option<ClockHold> {
        None
    }

    /// Receives each fault as it is injected.
    fn report(&self, injected: Injected);

    /// Receives each symptom as it is seen. It may be seen more than once.
    fn observe(&self, _symptom: Symptom) {}

    /// Makes all nodes suggest continue-as-new from this history length on. `None` restores their
    /// setting.
    fn suggest_continue_as_new(&self, events: Option<i64>);

    /// Whether it can inject [`Kind::KillNode`], [`Kind::PauseNode`] or [`Kind::KillWorker`] now. A
    /// cluster tolerates the loss of a node only while all are ready. The methods for these faults
    /// are not called otherwise.
    fn can_inject(&self, _kind: Kind) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// Kills or pauses a node. Resolves once it is down.
    fn fail_node<'a>(&'a self, failure: NodeFailure<'a>) -> BoxFuture<'a, Failover> {
        unreachable!("this target cannot inject {}", failure.kind.name())
    }

    /// Resolves when the workers are dead.
    fn kill_workers(&self) -> BoxFuture<'_, ()> {
        unreachable!("this target has no workers")
    }

    /// Whether the worker with this instance key is known to be dead. Its last polls may arrive
    /// after its death.
    fn has_killed(&self, _instance_key: &str) -> bool {
        false
    }

    fn start_workers(&self) {}

    /// Deploys the code for [`Kind::NextRelease`].
    fn deploy_next_release(&self) {}

    /// Receives an attempt, before its worker does, if another one will run beside it. A target
    /// that runs the attempt itself can then make it slow, so that the two overlap.
    fn slow_down(&self, _attempt: &AttemptId) {}

    /// Receives an attempt, before its worker does, if the workers will be killed in the middle of
    /// it. A target that runs the attempt itself can then stop it at this await, counted from 1,
    /// and kill it there. No race then decides what it has done.
    fn stop_at(&self, _attempt: &AttemptId, _await_number: usize) {}

    /// Receives each attempt whose outcome a fault has discarded. Unless it `is_retried`, it is
    /// left to time out.
    fn attempt_lost(&self, _attempt: &AttemptId, _is_retried: bool) {}

    /// Whether a worker has left this attempt for a client to complete, so that its death does not
    /// affect it.
    fn completes_async(&self, _attempt: &AttemptId) -> bool {
        false
    }
}

/// The rest of a node's failure.
pub struct Failover {
    /// Resolves when the cluster serves again.
    pub done: BoxFuture<'static, ()>,
}

/// The order to fail a node.
pub struct NodeFailure<'a> {
    /// [`Kind::KillNode`] or [`Kind::PauseNode`].
    pub kind: Kind,
    /// Chooses the victim, for the `occasion`.
    pub plan: &'a Plan,
    pub occasion: &'a str,
    /// The moment for the failure, which is awaited once the victim is chosen. A write is in flight
    /// when it resolves.
    pub moment: BoxFuture<'a, ()>,
}

/// One attempt of an activity.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AttemptId {
    pub run_id: String,
    pub activity_id: String,
    pub attempt: i32,
}

/// The real time that faults take on a [`Target`]. A fault is withheld if a deadline is too near.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// From a lost completion to the start of the next attempt.
    pub retry: Duration,
    /// The length of a delay.
    pub delay: Duration,
    /// The longest that a delayed activity waits for concurrent ones to overtake it.
    pub overtake: Duration,
    /// From the death of the workers until they poll again.
    pub worker_restart: Duration,
    /// From the loss of a node until the cluster serves again.
    pub failover: Duration,
}
