//! The latest renewal that each worker has sent to this node.
//!
//! Times are durations since the start of the process, and only ages leave the node, so no clock
//! has to agree with another.

use std::{collections::BTreeMap, time::Duration};

use everlog_types::{
    budget::Budget,
    id::{NamespaceId, NodeId},
};
use serde::{Deserialize, Serialize};

use super::task::WorkerKey;

/// Maximum memory of the renewals.
const RENEWAL_BYTES_MAX: usize = 32 << 20;
/// How long a renewal is kept. An official SDK repeats its poll only once a minute.
const KEPT_FOR: Duration = Duration::from_secs(120);
/// A longer gap between two ticks shows that the process was stalled, and has missed renewals.
const STALL_MIN: Duration = Duration::from_secs(3);
/// An SDK doubles its pause after each failed poll. So the pause is at most the time for which its
/// polls have failed, plus the first one, and never exceeds the maximum.
const FIRST_BACKOFF_MAX: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// A call that shows a worker to be alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Renewal {
    /// It reports nothing else, like an official SDK's poll for worker commands.
    Plain,
    /// The worker is shutting down, and sends no further renewal.
    Waiver,
    Report(Report),
    /// Another call of an official SDK. It does not prove that the worker will call again while all
    /// its slots are busy.
    Incidental,
}

/// A worker's account of its calls that may have brought tasks, by their numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The report covers the calls below this number.
    next: u64,
    /// The calls that are in flight, or whose tasks the worker has yet to finish. Sorted.
    held: Vec<u64>,
    /// The recent calls that have ended without a response. Sorted.
    unanswered: Vec<u64>,
}

impl Report {
    pub fn new(next: u64, mut held: Vec<u64>, mut unanswered: Vec<u64>) -> Report {
        held.sort_unstable();
        unanswered.sort_unstable();
        Report { next, held, unanswered }
    }

    pub(super) fn is_unanswered(&self, call: u64) -> bool {
        self.unanswered.binary_search(&call).is_ok()
    }

    /// Whether the worker will do nothing more for the tasks of a call.
    pub(super) fn has_dropped(&self, call: u64) -> bool {
        call < self.next && self.held.binary_search(&call).is_err()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastRenewal {
    pub age: Duration,
    pub renewal: Renewal,
}

/// The renewals that one node has of some workers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRenewals {
    pub node: NodeId,
    /// How long ago the node first became ready, or resumed after a stall.
    pub serving_for: Duration,
    /// Whether a load balancer sends workers to the node.
    pub is_ready: bool,
    pub workers: BTreeMap<WorkerKey, LastRenewal>,
}

#[derive(Debug)]
struct Kept {
    /// In the future while the worker may be backing off.
    at: Duration,
    renewal: Renewal,
    /// The times of the first and the last of its polls that have failed in a row.
    failures: Option<(Duration, Duration)>,
}

impl Kept {
    fn bytes(&self) -> usize {
        let calls = match &self.renewal {
            Renewal::Report(report) => report.held.len() + report.unanswered.len(),
            _ => 0,
        };
        // The nodes of a B-tree are at least half full.
        2 * size_of::<(WorkerKey, Kept)>() + calls * size_of::<u64>()
    }
}

#[derive(Debug)]
pub struct Renewals {
    workers: BTreeMap<WorkerKey, Kept>,
    budget: Budget,
    /// The time at which a renewal of each namespace last did not fit. Any worker of it that is not
    /// known may have sent that one.
    overflows: BTreeMap<NamespaceId, Duration>,
    serving_since: Option<Duration>,
    is_ready: bool,
    ticked: Duration,
}

impl Default for Renewals {
    fn default() -> Renewals {
        Renewals::with_capacity(RENEWAL_BYTES_MAX)
    }
}

impl Renewals {
    pub(super) fn with_capacity(bytes: usize) -> Renewals {
        Renewals {
            workers: BTreeMap::new(),
            budget: Budget::new(bytes),
            overflows: BTreeMap::new(),
            serving_since: None,
            is_ready: false,
            ticked: Duration::ZERO,
        }
    }

    /// Returns whether an earlier renewal has proven that the worker keeps renewing.
    pub fn renew(&mut self, now: Duration, worker: WorkerKey, renewal: Renewal) -> bool {
        let old = self.workers.get_mut(&worker);
        let is_proven = old.as_ref().is_some_and(|old| old.renewal != Renewal::Incidental);
        let failures = old.as_ref().and_then(|old| old.failures);
        if let (Some(old), Renewal::Incidental) = (old, &renewal) {
            old.at = old.at.max(now);
            return is_proven;
        }

        if let Some(old) = self.workers.remove(&worker) {
            self.budget.release(&worker.namespace_id, old.bytes());
        }

        let kept = Kept { at: now, renewal, failures };
        if self.budget.try_acquire(&worker.namespace_id, kept.bytes()) {
            self.workers.insert(worker, kept);
        } else {
            self.overflows.insert(worker.namespace_id, now);
        }
        is_proven
    }

    /// Notes that an official SDK's poll of its control queue has failed. The worker counts as renewing
    /// until it should have polled again.
    pub fn fail_poll(&mut self, now: Duration, worker: &WorkerKey) {
        let Some(kept) = self.workers.get_mut(worker) else { return };
        let streak = kept.failures.filter(|(first, last)| {
            now.saturating_sub(*last) <= 2 * (*last - *first + FIRST_BACKOFF_MAX)
        });
        let first = streak.map_or(now, |(first, _)| first);
        kept.failures = Some((first, now));
        kept.at = now + (now - first).min(BACKOFF_MAX);
    }

    pub fn last(&self, now: Duration, worker: &WorkerKey) -> Option<LastRenewal> {
        let (at, renewal) = match self.workers.get(worker) {
            Some(kept) => (kept.at, kept.renewal.clone()),
            None => (*self.overflows.get(&worker.namespace_id)?, Renewal::Incidental),
        };
        Some(LastRenewal { age: now.saturating_sub(at), renewal })
    }

    /// The response of the node with this id to a round, without the workers.
    pub fn response(&self, node: NodeId, now: Duration) -> NodeRenewals {
        let since = self.serving_since.filter(|_| !self.has_stalled(now));
        let serving_for = since.map_or(Duration::ZERO, |since| self.ticked.saturating_sub(since));
        NodeRenewals { node, serving_for, is_ready: self.is_ready, workers: BTreeMap::new() }
    }

    /// Drops the old renewals, and notes whether workers can reach the node. Call it every second.
    pub fn tick(&mut self, now: Duration, is_ready: bool) {
        if self.has_stalled(now) {
            self.serving_since = None;
        }
        if is_ready {
            self.serving_since.get_or_insert(now);
        }
        self.is_ready = is_ready;
        self.ticked = now;

        self.overflows.retain(|_, at| now < *at + KEPT_FOR);
        for (worker, kept) in self.workers.extract_if(.., |_, kept| now >= kept.at + KEPT_FOR) {
            self.budget.release(&worker.namespace_id, kept.bytes());
        }
    }

    fn has_stalled(&self, now: Duration) -> bool {
        now > self.ticked + STALL_MIN
    }
}
