//! State shared by all tasks of one worker.

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::sync::{Semaphore, watch};

use super::Version;
use super::flow::Windows;
use super::leases::Leases;
use super::problems::Problems;
use super::registry::Registry;
use super::threads::ThreadPool;
use crate::client::Client;

/// The shutdown phase of a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Running,
    /// Polling has stopped.
    Stopping,
    /// Activities are being cancelled.
    Cancelling,
    /// The tasks that still run are dropped and reported as failed, so that they are retried.
    HandingBack,
    /// Everything is dropped, without a report.
    Gone,
}

pub(super) struct Shared {
    pub(super) client: Client,
    pub(super) queue: String,
    /// The sticky queue, which receives the tasks of cached runs.
    pub(super) sticky_queue: Option<String>,
    /// The schedule-to-start timeout of the sticky queue.
    pub(super) sticky_timeout: Duration,
    /// Distinguishes this worker from others with the same identity.
    pub(super) instance: String,
    /// The server completes outstanding polls on worker shutdown, so that no dispatched task is
    /// lost.
    pub(super) completes_polls: bool,
    /// The worker's start time, if it sends worker heartbeats.
    pub(super) heartbeats_since: Option<SystemTime>,
    /// Set if the server grants leases.
    pub(super) leases: Option<Arc<Leases>>,
    pub(super) threads: ThreadPool,
    pub(super) registry: Registry,
    pub(super) version: Option<Version>,
    pub(super) workflow_slots: Slots,
    pub(super) activity_slots: Slots,
    pub(super) operation_slots: Slots,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) problems: Problems,
    pub(super) windows: Windows,
}

/// The concurrency limit for one kind of task.
pub(super) struct Slots {
    pub(super) free: Arc<Semaphore>,
    pub(super) count: usize,
}

impl Slots {
    pub(super) fn new(count: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(count)), count }
    }

    /// Waits until no task is running.
    pub(super) async fn wait_idle(&self) {
        // The semaphore is never closed.
        let _ = self.free.acquire_many(u32::try_from(self.count).unwrap_or(u32::MAX)).await;
    }
}

/// Aborts a worker's tasks when the future that runs the worker is dropped.
pub(super) struct AbortOnDrop(pub(super) Arc<Shared>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.phase.send_replace(Phase::Gone);
    }
}

impl Shared {
    pub(super) fn is_stopping(&self) -> bool {
        *self.phase.borrow() >= Phase::Stopping
    }

    /// Spawns a task that is aborted when the worker is dropped.
    pub(super) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            tokio::select! {
                () = task => {}
                () = shared.reached(Phase::Gone) => {}
            }
        });
    }

    /// Waits until the worker has reached `phase`.
    pub(super) async fn reached(&self, phase: Phase) {
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }
}
