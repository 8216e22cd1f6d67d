//! This node's share of the leases: the renewals that it has received, and the polls that workers
//! have open on it.

use std::{sync::Arc, time::Duration};

use everlog_common::weak_map::WeakMap;
use everlog_engine::lease::{Inquiry, NodeRenewals, Renewal, Renewals, WorkerKey};
use everlog_types::id::NodeId;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// While a worker is watched, its poll for worker commands is recalled at this age.
const CONTROL_POLL_AGE_MAX: Duration = Duration::from_secs(2);

/// Polls that are *recalled* together: they return without a task, and a live worker repeats them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PollGroup {
    /// A worker's polls for tasks.
    Tasks,
    /// Its poll for worker commands.
    Control,
    /// The polls for tasks that have not named their worker, by the hash of their identity.
    Unnamed,
}

impl PollGroup {
    fn key(self, worker: &WorkerKey) -> String {
        format!("{}/{}/{:x}", self as u8, worker.namespace_id, worker.id)
    }
}

pub struct LocalLeases {
    began: Instant,
    renewals: Mutex<Renewals>,
    /// Has an entry only while a poll is open.
    recalls: WeakMap<Notify>,
}

impl Default for LocalLeases {
    fn default() -> LocalLeases {
        let (renewals, recalls) = Default::default();
        LocalLeases { began: Instant::now(), renewals, recalls }
    }
}

impl LocalLeases {
    /// See [`Renewals::tick`].
    pub fn tick(&self, is_ready: bool) {
        self.renewals.lock().tick(self.began.elapsed(), is_ready);
    }

    /// Responds to the inquiries of a round, as the node with this id. That also makes the official
    /// SDKs renew, and keeps further tasks from the suspects.
    pub fn inquire(&self, node: NodeId, inquiries: Vec<Inquiry>) -> NodeRenewals {
        let now = self.began.elapsed();
        let mut response = self.renewals.lock().response(node, now);

        let workers = inquiries.into_iter().filter_map(|Inquiry { worker, is_suspect }| {
            if is_suspect {
                self.recall(PollGroup::Tasks, &worker);
            }
            let last = self.renewals.lock().last(now, &worker)?;
            if last.age >= CONTROL_POLL_AGE_MAX {
                self.recall(PollGroup::Control, &worker);
            }
            Some((worker, last))
        });
        response.workers.extend(workers);
        response
    }

    /// See [`Renewals::renew`].
    pub(crate) fn renew(&self, worker: WorkerKey, renewal: Renewal) -> bool {
        self.renewals.lock().renew(self.began.elapsed(), worker, renewal)
    }

    /// See [`Renewals::fail_poll`].
    pub(crate) fn fail_poll(&self, worker: &WorkerKey) {
        let mut renewals = self.renewals.lock();
        renewals.fail_poll(self.began.elapsed(), worker);
    }

    /// The signal that recalls a group of polls.
    pub(crate) fn recall_signal(&self, group: PollGroup, worker: &WorkerKey) -> Arc<Notify> {
        self.recalls.get_or_create(&group.key(worker), Notify::new)
    }

    pub(crate) fn recall(&self, group: PollGroup, worker: &WorkerKey) {
        if let Some(signal) = self.recalls.get(&group.key(worker)) {
            signal.notify_waiters();
        }
    }
}
