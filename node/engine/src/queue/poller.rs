//! Waiting polls, and the history of recent pollers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use everlog_proto::api::{
    common::v1::WorkerVersionCapabilities, deployment::v1::WorkerDeploymentOptions,
    taskqueue::v1::PollerInfo,
};
use everlog_state::lease::Lease;
use everlog_types::time::Time;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::{LONG_POLL, LONG_POLL_MARGIN};

/// Maximum pollers listed per queue. Further ones are served, but not listed.
const POLLERS_LISTED_MAX: usize = 1_000;
/// The rate shown for a poller that has set none: Temporal's default.
pub const RATE_PER_SECOND_DEFAULT: f64 = 100_000.0;

/// Assigned by the driver in increasing order. Polls are served in this order.
pub type PollId = u64;

/// A worker's long poll.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Poller {
    pub id: PollId,
    pub identity: String,
    /// Empty for workers that don't send it.
    pub worker_instance_key: String,
    /// The worker's queue for worker commands, or empty.
    pub control_queue: String,
    /// The lease on the task that is started for this poll.
    pub lease: Option<Lease>,
    /// Identifies this poll, which makes starting a task for it idempotent.
    pub request_id: String,
    /// The caller's deadline.
    pub deadline: Option<Time>,
    /// How long the worker is listed after this poll.
    pub listed_for: Duration,
    /// The worker's rate limit for the whole queue. Only activity queues use it.
    pub max_tasks_per_second: Option<f64>,
    pub version_capabilities: Option<WorkerVersionCapabilities>,
    pub deployment_options: Option<WorkerDeploymentOptions>,
    /// The worker's SDK, as reported by its calls.
    pub sdk_name: String,
    pub sdk_version: String,
}

impl Poller {
    /// The worker's instance key, or its identity if it sends no key.
    pub(super) fn worker(&self) -> &str {
        if self.worker_instance_key.is_empty() { &self.identity } else { &self.worker_instance_key }
    }

    pub(super) fn is_of(&self, worker_instance_key: &str) -> bool {
        !worker_instance_key.is_empty() && self.worker_instance_key == worker_instance_key
    }
}

#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// Boxed, because a B-tree node allocates space for many values and most queues have few polls.
    polls: BTreeMap<PollId, Box<Place>>,
    ends: BTreeSet<(Time, PollId)>,
    /// The number of polls that request a rate limit.
    with_rate: usize,
}

#[derive(Debug)]
struct Place {
    since: Time,
    end: Time,
    poller: Poller,
}

impl Waiting {
    pub(super) fn insert(&mut self, now: Time, poller: Poller) {
        let timeout = poller.deadline.map_or(Time::NEVER, |deadline| deadline - LONG_POLL_MARGIN);
        let end = timeout.min(now + LONG_POLL);

        self.remove(poller.id);
        self.ends.insert((end, poller.id));
        self.with_rate += usize::from(poller.max_tasks_per_second.is_some());
        self.polls.insert(poller.id, Box::new(Place { since: now, end, poller }));
    }

    /// Removes the next poll to be served. Also returns when it started waiting.
    pub(super) fn pop(&mut self) -> Option<(Time, Poller)> {
        let (&id, place) = self.polls.first_key_value()?;
        let since = place.since;
        Some((since, self.remove(id)?))
    }

    /// Removes a poll that has timed out.
    pub(super) fn pop_ended(&mut self, now: Time) -> Option<Poller> {
        let (end, id) = *self.ends.first()?;
        if end > now { None } else { self.remove(id) }
    }

    pub(super) fn remove(&mut self, id: PollId) -> Option<Poller> {
        let place = self.polls.remove(&id)?;
        self.ends.remove(&(place.end, id));
        self.with_rate -= usize::from(place.poller.max_tasks_per_second.is_some());
        Some(place.poller)
    }

    pub(super) fn remove_where(
        &mut self,
        mut condition: impl FnMut(&Poller) -> bool,
    ) -> Vec<Poller> {
        let ids: Vec<PollId> = self
            .polls
            .iter()
            .filter(|(_, place)| condition(&place.poller))
            .map(|(id, _)| *id)
            .collect();
        ids.into_iter().filter_map(|id| self.remove(id)).collect()
    }

    pub(super) fn has_poll_of(&self, worker_instance_key: &str) -> bool {
        self.polls.values().any(|place| place.poller.is_of(worker_instance_key))
    }

    pub(super) fn identities(&self) -> impl Iterator<Item = &str> {
        self.polls.values().map(|place| &*place.poller.identity)
    }

    pub(super) fn requests_rate(&self) -> bool {
        self.with_rate > 0
    }

    pub(super) fn first_end(&self) -> Option<Time> {
        self.ends.first().map(|(end, _)| *end)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.polls.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.polls.len()
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let ends: BTreeSet<_> = self.polls.iter().map(|(id, place)| (place.end, *id)).collect();
        assert_eq!(self.ends, ends, "the timeouts are those of the polls");

        let with_rate =
            self.polls.values().filter(|place| place.poller.max_tasks_per_second.is_some());
        assert_eq!(self.with_rate, with_rate.count(), "the polls that request a rate are counted");
    }
}

/// The last poll of a worker at a task queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LastPoll {
    /// The time at which it ended, or the present if it still waits.
    pub at: Time,
    pub got_task: bool,
}

/// Recent pollers, by identity.
#[derive(Debug, Default)]
pub(super) struct PollerHistory {
    pollers: BTreeMap<String, Box<Seen>>,
    bytes: usize,
    /// Set while the namespace is short of memory. Known pollers stay listed, but nothing is added.
    pub(super) is_frozen: bool,
}

#[derive(Debug)]
struct Seen {
    at: Time,
    got_task: bool,
    until: Time,
    version_capabilities: Option<WorkerVersionCapabilities>,
    deployment_options: Option<WorkerDeploymentOptions>,
}

impl Seen {
    fn bytes(&self, identity: &str) -> usize {
        let capabilities = self.version_capabilities.as_ref().map_or(0, Message::encoded_len);
        let options = self.deployment_options.as_ref().map_or(0, Message::encoded_len);
        size_of::<Seen>()
            + 2 * size_of::<(String, Box<Seen>)>()
            + identity.len()
            + capabilities
            + options
    }
}

impl PollerHistory {
    pub(super) fn seen(&mut self, now: Time, poller: &Poller, got_task: bool) {
        if let Some(seen) = self.pollers.get_mut(&poller.identity) {
            seen.at = now;
            seen.got_task = got_task;
            seen.until = now + poller.listed_for;

            let is_same = seen.version_capabilities == poller.version_capabilities
                && seen.deployment_options == poller.deployment_options;
            if is_same || self.is_frozen {
                return;
            }
            self.remove(&poller.identity);
        } else {
            for (identity, seen) in self.pollers.extract_if(.., |_, seen| seen.until <= now) {
                self.bytes -= seen.bytes(&identity);
            }
        }

        if self.is_frozen || self.pollers.len() >= POLLERS_LISTED_MAX {
            return;
        }
        let seen = Seen {
            at: now,
            got_task,
            until: now + poller.listed_for,
            version_capabilities: poller.version_capabilities.clone(),
            deployment_options: poller.deployment_options.clone(),
        };
        self.bytes += seen.bytes(&poller.identity);
        self.pollers.insert(poller.identity.clone(), Box::new(seen));
    }

    pub(super) fn last_poll(&self, identity: &str) -> Option<LastPoll> {
        self.pollers.get(identity).map(|seen| LastPoll { at: seen.at, got_task: seen.got_task })
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.pollers.len()
    }

    /// The number of pollers that were seen at `time` or later.
    pub(super) fn count_since(&self, time: Time) -> usize {
        self.pollers.values().filter(|seen| seen.at >= time).count()
    }

    pub(super) fn remove(&mut self, identity: &str) {
        self.bytes -= self.pollers.remove(identity).map_or(0, |seen| seen.bytes(identity));
    }

    /// The pollers for DescribeTaskQueue, most recent first.
    pub(super) fn list(&self, now: Time, rate: Option<f64>) -> Vec<PollerInfo> {
        let mut seen: Vec<_> = self.pollers.iter().filter(|(_, seen)| now < seen.until).collect();
        seen.sort_by_key(|(_, seen)| std::cmp::Reverse(seen.at));
        seen.into_iter().map(|(identity, seen)| info(identity, seen, rate)).collect()
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let bytes: usize = self.pollers.iter().map(|(identity, seen)| seen.bytes(identity)).sum();
        assert_eq!(self.bytes, bytes, "the history counts the bytes of its pollers");
    }
}

#[expect(deprecated, reason = "older workers send and show worker_version_capabilities")]
fn info(identity: &str, seen: &Seen, rate: Option<f64>) -> PollerInfo {
    PollerInfo {
        last_access_time: Some(seen.at.proto()),
        identity: identity.to_owned(),
        rate_per_second: rate.unwrap_or(RATE_PER_SECOND_DEFAULT),
        worker_version_capabilities: seen.version_capabilities.clone(),
        deployment_options: seen.deployment_options.clone(),
    }
}
