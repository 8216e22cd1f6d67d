//! The interface to the nodes and the workers under test.

use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;

use crate::{
    fault::{Injected, Kind},
    plan::Plan,
};

/// The nodes and the workers into which faults are injected.
pub trait Target: Send + Sync + 'static {
    /// The time of the cluster, by which deadlines pass.
    fn now(&self) -> SystemTime;

    /// Receives each fault as it is injected.
    fn report(&self, injected: Injected);

    /// Makes all nodes suggest continue-as-new from this history length on. `None` restores their setting.
    fn suggest_continue_as_new(&self, events: Option<i64>);

    /// Whether every node is ready, so that the cluster tolerates the loss of one.
    fn is_healthy(&self) -> BoxFuture<'_, bool>;

    /// Injects [`Kind::KillNode`] or [`Kind::PauseNode`] into the node that `plan` chooses for `occasion`. Resolves
    /// when the cluster serves again.
    fn fail_node<'a>(&'a self, kind: Kind, plan: &'a Plan, occasion: &'a str) -> BoxFuture<'a, ()>;

    /// Resolves when the workers are dead.
    fn kill_workers(&self) -> BoxFuture<'_, ()>;

    fn start_workers(&self);

    /// Deploys the code for [`Kind::NextRelease`].
    fn deploy_next_release(&self) {}

    /// Receives each attempt whose outcome a fault has discarded. Unless it `is_retried`, it is left to time out.
    fn attempt_lost(&self, _attempt: &AttemptId, _is_retried: bool) {}

    /// Whether a worker has left this attempt for a client to complete, so that its death does not affect it.
    fn completes_async(&self, _attempt: &AttemptId) -> bool {
        false
    }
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
