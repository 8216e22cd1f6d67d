//! Queries at a queue that nobody polls: their callers hear of it soon.
//!
//! Silence alone does not show that the workers are gone. One may be starting, may be on its way to the queue's new
//! home, or may have no free slot. So the silence has to last, and the tasks that were taken last have to be over.
//! A worker may also spend all its slots on its sticky queue, so the same has to hold there.

use std::{cmp::Reverse, collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};

use super::{Output, Poller, QUERY_POLLER_AWAY_MAX, Queue, Rejection, Task};
use crate::{
    base::{key::RunKey, time::Time},
    workflow::volatile::QUERY_TIMEOUT,
};

/// A worker that restarts has this long to poll again.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(6);
/// How often busy workers are looked for.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// So many workers are looked for: those that polled last.
const CHECKED_WORKERS_MAX: usize = 16;

/// What the sticky queues of one node know of the workers of a normal queue.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StickyWorkers {
    /// One polls, or did so a moment ago.
    Present,
    /// None polls, but they may be busy with the tasks of these runs.
    Silent(Vec<RunKey>),
}

impl StickyWorkers {
    pub(super) fn among<'a>(now: Time, queues: impl Iterator<Item = &'a Queue>) -> StickyWorkers {
        // A shutdown has taken the time of the last poll away.
        let mut queues: Vec<_> = queues.filter(|queue| queue.polled_at.is_some()).collect();
        if queues.iter().any(|queue| !queue.waiting.is_empty() || now < queue.absent_at) {
            return StickyWorkers::Present;
        }
        queues.sort_by_key(|queue| Reverse(queue.polled_at));
        let runs = queues.iter().flat_map(|queue| queue.history.last_taken(1));
        StickyWorkers::Silent(runs.take(CHECKED_WORKERS_MAX).collect())
    }
}

impl Queue {
    /// When the oldest query has waited long enough for a poll.
    pub(super) fn queries_end_at(&self) -> Time {
        let oldest = self.backlog.oldest_query().filter(|_| self.waiting.is_empty());
        oldest.map_or(Time::NEVER, |queued_at| self.absent_at.max(queued_at + QUERY_TIMEOUT))
    }

    /// Leaders changed at this time: workers may have lost their node, and back off before they call another.
    pub(super) fn await_workers(&mut self, changed_at: Time) {
        self.absent_at = self.absent_at.max(changed_at + QUERY_POLLER_AWAY_MAX);
    }

    /// A poll has ended with a task, which may occupy the last slot of its worker.
    pub(super) fn took(&mut self, now: Time, poller: &Poller, task: &Task) {
        if task.is_query() {
            // Nobody knows for how long a worker replays.
            self.absent_at = now + QUERY_POLLER_AWAY_MAX;
        } else {
            self.history.took(&poller.identity, &task.key.run);
        }
    }

    pub(super) fn check_silence(&mut self, now: Time, out: &mut VecDeque<Output>) {
        if now < self.queries_end_at() {
            return;
        }
        let runs = self.history.last_taken(CHECKED_WORKERS_MAX);
        self.absent_at = now + CHECK_INTERVAL;
        out.push_back(Output::Silent { queue: self.key.clone(), runs });
    }

    /// Rejects the queries that have waited long enough, unless a worker has come meanwhile.
    pub(super) fn reject_queries(&mut self, now: Time, out: &mut VecDeque<Output>) {
        let silence = now.since(self.polled_at.unwrap_or(self.created_at));
        while silence >= SILENCE_MAX
            && self.waiting.is_empty()
            && self.backlog.oldest_query().is_some_and(|queued_at| queued_at + QUERY_TIMEOUT <= now)
            && let Some(query) = self.backlog.pop_any()
        {
            out.push_back(self.reject(query, Rejection::Silent(silence)));
        }
    }
}
