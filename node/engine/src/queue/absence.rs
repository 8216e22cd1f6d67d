//! Fails queries early when their task queue has no workers.
//!
//! A lack of polls does not prove that the workers are gone: one may be starting, reconnecting to the queue's new
//! owner, or out of task slots. So a query is rejected only if there have been no polls for some time and the most
//! recently dispatched tasks have finished. A worker may spend all its slots on its sticky queue, so the same must hold
//! there.

use std::{cmp::Reverse, collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Output, Poller, QUERY_POLLER_AWAY_MAX, Queue, Rejection, Task};
use crate::{
    base::{key::RunKey, time::Time},
    workflow::leader_state::QUERY_TIMEOUT,
};

/// The time that a restarting worker has to poll again.
pub(super) const ABSENCE_GRACE: Duration = Duration::from_secs(6);
/// The interval between checks for busy workers.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of most recent pollers that are checked.
const CHECKED_WORKERS_MAX: usize = 16;

/// The state of a normal queue's workers according to the sticky queues of one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StickyWorkers {
    /// A worker is polling, or polled very recently.
    Present,
    /// No worker is polling, but they may be busy with tasks of these runs.
    NotPolling(Vec<RunKey>),
}

impl StickyWorkers {
    pub(super) fn among<'a>(now: Time, queues: impl Iterator<Item = &'a Queue>) -> StickyWorkers {
        // A worker's shutdown clears `polled_at`.
        let mut queues: Vec<_> = queues.filter(|queue| queue.polled_at.is_some()).collect();
        if queues.iter().any(|queue| !queue.waiting.is_empty() || now < queue.absent_at) {
            return StickyWorkers::Present;
        }
        queues.sort_by_key(|queue| Reverse(queue.polled_at));
        let runs = queues.iter().flat_map(|queue| queue.history.last_received(1));
        StickyWorkers::NotPolling(runs.take(CHECKED_WORKERS_MAX).collect())
    }
}

impl Queue {
    /// When the oldest query has waited long enough for a poll.
    pub(super) fn queries_end_at(&self) -> Time {
        let oldest = self.backlog.oldest_query().filter(|_| self.waiting.is_empty());
        oldest.map_or(Time::NEVER, |queued_at| self.absent_at.max(queued_at + QUERY_TIMEOUT))
    }

    /// Extends the grace period after a leader change: workers may have lost their node, and back off before they
    /// reconnect.
    pub(super) fn await_workers(&mut self, changed_at: Time) {
        self.absent_at = self.absent_at.max(changed_at + QUERY_POLLER_AWAY_MAX);
    }

    /// Notes that a poll received a task, which may occupy its worker's last slot.
    pub(super) fn received(&mut self, now: Time, poller: &Poller, task: &Task) {
        if task.is_query() {
            // The worker may replay for an unknown time.
            self.absent_at = now + QUERY_POLLER_AWAY_MAX;
        } else {
            self.history.received(&poller.identity, &task.key.run);
        }
    }

    pub(super) fn check_absence(&mut self, now: Time, out: &mut VecDeque<Output>) {
        if now < self.queries_end_at() {
            return;
        }
        let runs = self.history.last_received(CHECKED_WORKERS_MAX);
        self.absent_at = now + CHECK_INTERVAL;
        out.push_back(Output::NoPollers { queue: self.key.clone(), runs });
    }

    /// Rejects the queries that have waited long enough, unless a worker has polled meanwhile.
    pub(super) fn reject_queries(&mut self, now: Time, out: &mut VecDeque<Output>) {
        let absent_for = now.since(self.polled_at.unwrap_or(self.created_at));
        while absent_for >= ABSENCE_GRACE
            && self.waiting.is_empty()
            && self.backlog.oldest_query().is_some_and(|queued_at| queued_at + QUERY_TIMEOUT <= now)
            && let Some(query) = self.backlog.pop_any()
        {
            out.push_back(self.reject(query, Rejection::WorkersAbsent(absent_for)));
        }
    }
}
