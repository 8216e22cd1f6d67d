//! The workers that hold leases on the tasks of the shards that this node leads, and the rules by
//! which those leases end.
//!
//! The driver runs a *round* every [`ROUND_INTERVAL`]: it sends the [`Holders::inquiries`] to all
//! nodes, and passes their responses to [`Holders::review`]. A worker's *silence* is the time since
//! its last renewal, but without the time in which a fault of the cluster could have hidden one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use everlog_types::{
    budget::Budget,
    id::{NamespaceId, NodeId, ShardId},
    time::Time,
};
use serde::{Deserialize, Serialize};

use super::{
    renewals::{NodeRenewals, Renewal},
    task::{LeaseChange, LeasedTask, WorkerKey},
};
use crate::workflow::request::LeaseEnd;

pub const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The silence after which a worker's leases lapse. Workers renew every 2 to 3 seconds, so a pause
/// of 6 seconds is harmless.
pub const LEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// The further time that a worker gets to find another node, if the one that it used is down.
const FAILOVER_GRACE: Duration = Duration::from_secs(3);
/// How long an official SDK may take to poll again after an outage: it backs off for about 10
/// seconds, and so does its connection.
const SDK_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The silence from which a node that has yet to become ready no longer excuses a worker.
const EXCUSED_MAX: Duration = Duration::from_secs(90);

/// The age from which a task's worker is watched. Most tasks end before.
const WATCHED_AFTER: Duration = Duration::from_secs(2);
/// The most silence with which a watch begins. An official SDK renews often only while it is
/// watched, so an older renewal proves nothing.
const FIRST_SILENCE_MAX: Duration = Duration::from_secs(4);
/// The most silence that one round adds. If it took longer, this node itself was stalled.
const ROUND_SILENCE_MAX: Duration = Duration::from_secs(2);
/// The silence from which a worker's open polls are ended, so that none of them gets the retry.
const SUSPECT_AFTER: Duration = Duration::from_secs(5);

/// Maximum memory of the tasks. Those beyond it are left to their timeouts.
const TASK_BYTES_MAX: usize = 64 << 20;
/// Maximum leases that one round ends. The others wait for the next.
const ENDS_PER_ROUND_MAX: usize = 16_384;

/// A request for the last renewal of a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inquiry {
    pub worker: WorkerKey,
    /// The worker may be gone, and is to get no further task through its open polls.
    pub is_suspect: bool,
}

/// The outcome of the inquiries of one round.
#[derive(Debug)]
pub struct Round {
    /// The time that was passed to [`Holders::inquiries`].
    pub began: Time,
    /// The time since the previous round, by a monotonic clock.
    pub elapsed: Duration,
    pub responses: Vec<NodeRenewals>,
    /// Whether each node that has not responded is known to be down.
    pub is_complete: bool,
    /// The namespaces that reject the calls of workers.
    pub suspended: Arc<BTreeSet<NamespaceId>>,
}

impl Round {
    /// Whether a live worker could have renewed, and this round would show it.
    fn is_conclusive(&self) -> bool {
        self.is_complete && self.responses.iter().any(|response| response.is_ready)
    }
}

#[derive(Debug)]
pub struct Holders {
    workers: BTreeMap<WorkerKey, Holder>,
    budget: Budget,
    untracked: usize,
}

#[derive(Debug, Default)]
struct Holder {
    /// With the shard of each. Never empty.
    tasks: BTreeMap<LeasedTask, ShardId>,
    watch: Option<Watch>,
}

#[derive(Debug)]
struct Watch {
    silence: Duration,
    /// The worker uses an official SDK.
    is_official: bool,
    /// It is known to keep renewing. Otherwise its silence means nothing.
    is_proven: bool,
    /// The rest of its [`Watch::recovery`] after the namespace has resumed.
    resuming_for: Duration,
    /// The node and the age of the last renewal.
    last: Option<(NodeId, Duration)>,
}

impl Default for Holders {
    fn default() -> Holders {
        let budget = Budget::new(TASK_BYTES_MAX);
        Holders { workers: BTreeMap::new(), budget, untracked: 0 }
    }
}

impl Holders {
    pub fn apply(&mut self, shard: ShardId, change: LeaseChange) {
        match change {
            LeaseChange::Began(task) => self.insert(shard, task),
            LeaseChange::Ended(task) => self.remove(&task),
            LeaseChange::AllDropped => self.workers.retain(|worker, holder| {
                for (task, _) in holder.tasks.extract_if(.., |_, of| *of == shard) {
                    self.budget.release(&worker.namespace_id, bytes(&task));
                }
                !holder.tasks.is_empty()
            }),
        }
    }

    fn insert(&mut self, shard: ShardId, task: LeasedTask) {
        let worker = task.worker();
        if self.workers.get(&worker).is_some_and(|holder| holder.tasks.contains_key(&task)) {
            return;
        }

        if self.budget.try_acquire(&worker.namespace_id, bytes(&task)) {
            self.workers.entry(worker).or_default().tasks.insert(task, shard);
        } else {
            self.untracked += 1;
        }
    }

    pub fn remove(&mut self, task: &LeasedTask) {
        let worker = task.worker();
        let Some(holder) = self.workers.get_mut(&worker) else { return };
        if holder.tasks.remove(task).is_some() {
            self.budget.release(&worker.namespace_id, bytes(task));
        }
        if holder.tasks.is_empty() {
            self.workers.remove(&worker);
        }
    }

    pub fn tasks(&self) -> impl Iterator<Item = &LeasedTask> {
        self.workers.values().flat_map(|holder| holder.tasks.keys())
    }

    /// The number of tasks since the last call for which there was no capacity.
    pub fn take_untracked(&mut self) -> usize {
        std::mem::take(&mut self.untracked)
    }

    /// Begins a round.
    pub fn inquiries(&mut self, now: Time) -> Vec<Inquiry> {
        let mut inquiries = Vec::new();
        for (worker, holder) in &mut self.workers {
            let oldest = holder.tasks.keys().next().expect("a holder has a task");
            if !is_watched(oldest, now) {
                holder.watch = None;
                continue;
            }

            let watch = holder.watch.get_or_insert_with(|| Watch::new(oldest, now));
            let is_suspect = watch.is_silent_for(SUSPECT_AFTER);
            inquiries.push(Inquiry { worker: worker.clone(), is_suspect });
        }
        inquiries
    }

    /// Finishes a round, and returns the leases to end. They are returned again until they are
    /// removed.
    pub fn review(&mut self, round: &Round) -> Vec<(LeasedTask, LeaseEnd)> {
        let mut ends = Vec::new();
        for (worker, holder) in &mut self.workers {
            let Some(watch) = &mut holder.watch else { continue };
            if round.suspended.contains(&worker.namespace_id) {
                watch.silence = Duration::ZERO;
                watch.resuming_for = watch.recovery();
                continue;
            }

            let renewal = watch.advance(worker, round);
            let newest = holder.tasks.keys().next_back().expect("a holder has a task");
            let has_lapsed = watch.has_lapsed(renewal, round.began.since(newest.started), round);
            if !has_lapsed && !matches!(renewal, Some(Renewal::Report(_) | Renewal::Waiver)) {
                continue;
            }

            // A younger task may have been started after a renewal that this round has missed.
            let watched = holder.tasks.keys().take_while(|task| is_watched(task, round.began));
            let ended = watched.filter_map(|task| {
                let reported = renewal.and_then(|renewal| reported_end(task, renewal, round.began));
                let end = reported.or(has_lapsed.then_some(LeaseEnd::Lapsed))?;
                Some((task.clone(), end))
            });
            let capacity = ENDS_PER_ROUND_MAX - ends.len();
            ends.extend(ended.take(capacity));
        }
        ends
    }
}

impl Watch {
    fn new(oldest: &LeasedTask, now: Time) -> Watch {
        let age = now.since(oldest.started).min(FIRST_SILENCE_MAX);
        Watch {
            // The review of this round adds its interval.
            silence: age.saturating_sub(ROUND_INTERVAL),
            is_official: oldest.lease.is_of_official_sdk(),
            is_proven: oldest.lease.is_proven,
            resuming_for: Duration::ZERO,
            last: None,
        }
    }

    /// How long the worker may take to renew again after an outage of the server.
    fn recovery(&self) -> Duration {
        if self.is_official { SDK_BACKOFF_MAX } else { LEASE_TIMEOUT }
    }

    fn is_silent_for(&self, duration: Duration) -> bool {
        self.is_proven && self.silence >= duration
    }

    /// Accounts for a round. Returns the worker's last renewal, if its node has responded.
    fn advance<'a>(&mut self, worker: &WorkerKey, round: &'a Round) -> Option<&'a Renewal> {
        if round.is_conclusive() {
            let passed = round.elapsed.min(ROUND_SILENCE_MAX);
            self.silence += passed;
            self.resuming_for = self.resuming_for.saturating_sub(passed);
        }
        if let Some((_, age)) = &mut self.last {
            *age += round.elapsed;
        }

        let found =
            round.responses.iter().filter_map(|it| Some((it.node, it.workers.get(worker)?)));
        self.is_proven |= found.clone().any(|(_, last)| last.renewal != Renewal::Incidental);
        let (node, last) = found.min_by_key(|(_, last)| last.age)?;
        if self.last.is_some_and(|(known, age)| known != node && age <= last.age) {
            return None;
        }

        self.last = Some((node, last.age));
        self.silence = self.silence.min(last.age);
        Some(&last.renewal)
    }

    /// `task_age` is that of the worker's newest task.
    fn has_lapsed(&self, renewal: Option<&Renewal>, task_age: Duration, round: &Round) -> bool {
        // The worker may know no other node than one that has come back since its last sign of life.
        let awaits_worker = |response: &NodeRenewals| {
            response.serving_for < self.recovery().min(task_age)
                && self
                    .last
                    .is_none_or(|(node, age)| node == response.node && age > response.serving_for)
        };
        let timeout =
            LEASE_TIMEOUT + if renewal.is_some() { Duration::ZERO } else { FAILOVER_GRACE };

        self.is_silent_for(timeout)
            && round.is_conclusive()
            && self.resuming_for.is_zero()
            && (self.silence >= EXCUSED_MAX || !round.responses.iter().any(awaits_worker))
    }
}

fn is_watched(task: &LeasedTask, now: Time) -> bool {
    task.started + WATCHED_AFTER <= now
}

/// The end of a lease that follows from the contents of a renewal.
fn reported_end(task: &LeasedTask, renewal: &Renewal, now: Time) -> Option<LeaseEnd> {
    match (renewal, task.lease.call) {
        (Renewal::Waiver, _) => Some(LeaseEnd::Waived),
        (Renewal::Report(report), Some(call)) if report.is_unanswered(call) => {
            Some(LeaseEnd::Unreceived)
        }
        (Renewal::Report(report), Some(call)) => {
            // The node may have repeated the call, and a return of the task then costs no attempt.
            let is_due = task.started + LEASE_TIMEOUT <= now;
            (is_due && report.has_dropped(call)).then_some(LeaseEnd::Lapsed)
        }
        _ => None,
    }
}

/// The memory of a task. The nodes of a B-tree are at least half full.
fn bytes(task: &LeasedTask) -> usize {
    let ids = task.run.workflow.workflow_id.len() + task.run.run_id.len();
    2 * size_of::<(LeasedTask, ShardId)>() + ids
}
