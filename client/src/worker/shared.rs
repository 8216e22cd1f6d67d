//! What the tasks of one worker share.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};

use super::lane::Lanes;
use super::registry::Registry;
use super::{OnTrouble, Version};
use crate::client::Client;

/// How far a worker is on its way out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Running,
    /// No new tasks are taken.
    Stopping,
    /// Activities are asked to stop.
    Cancelling,
    /// Activities are dropped.
    Gone,
}

pub(super) struct Shared {
    pub(super) client: Client,
    pub(super) queue: String,
    /// The queue of tasks for the runs that this worker has in its cache.
    pub(super) sticky_queue: Option<String>,
    /// How long a task waits there before any worker may have it.
    pub(super) sticky_timeout: Duration,
    /// Tells this worker from others of the same identity.
    pub(super) instance: String,
    /// The cluster answers the polls of a worker that stops, so that no task is lost on the way.
    pub(super) ends_polls: bool,
    pub(super) lanes: Lanes,
    pub(super) registry: Registry,
    pub(super) version: Option<Version>,
    pub(super) workflow_slots: Slots,
    pub(super) activity_slots: Slots,
    pub(super) operation_slots: Slots,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) on_trouble: Option<OnTrouble>,
}

/// The tasks of one kind that may run at the same time.
pub(super) struct Slots {
    pub(super) free: Arc<Semaphore>,
    pub(super) count: usize,
}

impl Slots {
    pub(super) fn new(count: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(count)), count }
    }

    /// Returns when no task runs.
    pub(super) async fn are_free(&self) {
        // Nobody closes the semaphore.
        let _ = self.free.acquire_many(u32::try_from(self.count).unwrap_or(u32::MAX)).await;
    }
}

/// Takes a worker's tasks along when the future that runs the worker is dropped.
pub(super) struct EndWithMe(pub(super) Arc<Shared>);

impl Drop for EndWithMe {
    fn drop(&mut self) {
        self.0.phase.send_replace(Phase::Gone);
    }
}

impl Shared {
    /// Tells whoever wants to know.
    pub(super) fn trouble(&self, what: &str) {
        match &self.on_trouble {
            Some(hear) => hear(what),
            None => crate::print_if_unheard(what),
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.phase.borrow() >= Phase::Stopping
    }

    /// Runs a task of the worker on its own, until it ends or the worker is gone.
    pub(super) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            tokio::select! {
                () = task => {}
                () = shared.reached(Phase::Gone) => {}
            }
        });
    }

    /// Returns when the worker has come to `phase`.
    pub(super) async fn reached(&self, phase: Phase) {
        // The sender lives in `self`, so the wait cannot fail.
        let _ = self.phase.subscribe().wait_for(|now| *now >= phase).await;
    }
}
