//! The embedded nodes and the worker, as a target of faults.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::{Duration, SystemTime},
};

use everlog_chaos::{
    AttemptId, ClockHold, Failover, Fault, Injected, Kind, NodeFailure, Target, Timing,
};
use everlog_embedded::testing::TimeSkipping;
use futures_util::future::{BoxFuture, FutureExt as _, ready};
use parking_lot::Mutex;

use crate::{server::Server, workers::Workers};

/// Deadlines pass in real time too, while a task is pending.
pub(crate) const TIMING: Timing = Timing {
    retry: Duration::from_millis(50),
    delay: Duration::from_millis(10),
    overtake: Duration::from_millis(500),
    worker_restart: Duration::from_millis(200),
    failover: Duration::from_secs(3),
};

/// Holds weak references, since the worker's client leads back here, and the nodes must stop with
/// the test.
pub(crate) struct Embedded {
    pub(crate) server: Weak<Server>,
    pub(crate) time: Arc<TimeSkipping>,
    pub(crate) workers: OnceLock<Weak<Workers>>,
    pub(crate) faults: Mutex<Vec<Fault>>,
}

impl Embedded {
    pub(crate) fn faults(&self) -> Vec<Fault> {
        self.faults.lock().clone()
    }

    fn workers(&self) -> Option<Arc<Workers>> {
        self.workers.get()?.upgrade()
    }
}

impl Target for Embedded {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.time.now().since(Default::default())
    }

    fn hold_clock(&self) -> Option<ClockHold> {
        Some(Box::new(self.time.hold()))
    }

    fn report(&self, injected: Injected) {
        self.faults.lock().push(injected.fault);
    }

    fn suggest_continue_as_new(&self, events: Option<i64>) {
        if let Some(server) = self.server.upgrade() {
            server.cluster.suggest_continue_as_new(events);
        }
    }

    /// Threads cannot be paused. A failover ends only when the node is back.
    fn can_inject(&self, kind: Kind) -> BoxFuture<'_, bool> {
        ready(kind != Kind::PauseNode).boxed()
    }

    fn fail_node<'a>(&'a self, failure: NodeFailure<'a>) -> BoxFuture<'a, Failover> {
        Box::pin(async move {
            failure.moment.await;
            if let Some((server, workers)) = self.server.upgrade().zip(self.workers())
                && let Err(error) = server.cluster.restart_leader().await
            {
                workers.watchdog.fail(&format!("the test server has not recovered: {error}"));
            }
            Failover { done: ready(()).boxed() }
        })
    }

    fn kill_workers(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(workers) = self.workers() {
                workers.calls.await_stops().await;
                workers.kill().await;
            }
        })
    }

    fn has_killed(&self, instance_key: &str) -> bool {
        self.workers().is_some_and(|workers| workers.has_killed(instance_key))
    }

    fn start_workers(&self) {
        if let Some(workers) = self.workers() {
            workers.restart();
        }
    }

    fn deploy_next_release(&self) {
        if let Some(workers) = self.workers() {
            workers.deploy_next_release();
        }
    }

    fn slow_down(&self, attempt: &AttemptId) {
        if let Some(workers) = self.workers() {
            workers.calls.slow_down(attempt);
        }
    }

    fn stop_at(&self, attempt: &AttemptId, await_number: usize) {
        if let Some(workers) = self.workers() {
            workers.calls.stop_at(attempt, await_number);
        }
    }

    fn attempt_lost(&self, attempt: &AttemptId, is_retried: bool) {
        if !is_retried {
            // No worker is busy with it, so the clock may skip to its timeout.
            self.time.mark_async_completion(&attempt.run_id, &attempt.activity_id, attempt.attempt);
        } else if let Some(workers) = self.workers() {
            workers.calls.lose(attempt);
        }
    }

    fn completes_async(&self, attempt: &AttemptId) -> bool {
        self.time.completes_async((&attempt.run_id, &attempt.activity_id, attempt.attempt))
    }
}
