//! The load of a task queue in a few numbers, for ranking all queues of a node.

use std::time::Duration;

use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::{LONG_POLL, LONG_POLL_MARGIN, Queue};

/// The sum over the versions of a queue. `TaskQueueLoad` in the API describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    pub added_per_second: f64,
    pub dispatched_per_second: f64,
    pub backlog: u64,
    pub backlog_age: Duration,
    pub unpolled_backlog: u64,
    pub pollers: u32,
    pub rate_limit: Option<f64>,
    pub fairness_key_rate_limit: Option<f64>,
    pub is_rate_limited: bool,
}

impl Summary {
    pub(super) fn include(&mut self, now: Time, queue: &Queue) {
        let (tasks, oldest) = queue.waiting_tasks(None);
        self.added_per_second += f64::from(queue.meters.add_rate(now, None));
        self.dispatched_per_second += f64::from(queue.meters.dispatch_rate(now, None));
        self.backlog += tasks as u64;
        self.backlog_age = self.backlog_age.max(now.since(oldest.unwrap_or(now)));
        self.unpolled_backlog += if queue.has_workers(now) { 0 } else { tasks as u64 };
        self.pollers += queue.history.count_since(now - (LONG_POLL + LONG_POLL_MARGIN)) as u32;

        let of_workers = queue.worker_rate.as_ref().map(|rate| rate.per_second);
        self.rate_limit = queue.config.per_second.or(self.rate_limit).or(of_workers);
        self.fairness_key_rate_limit = queue.config.key_per_second;
        self.is_rate_limited |= queue.meters.was_throttled(now);
    }
}
