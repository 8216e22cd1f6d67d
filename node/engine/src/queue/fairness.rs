//! Weighted fairness between the keys of one priority, by stride scheduling.
//!
//! Each key has a *pass*: a virtual time that each dispatched task advances by the inverse of its
//! weight. The key with the lowest pass is served next. A key that returns after being idle starts
//! at the current virtual time, so it accumulates no credit. Keys may also be rate-limited: a key
//! without tokens is skipped until it has one, and the others proceed.

use std::collections::{BTreeMap, BTreeSet};

use everlog_state::base::fairness::Fairness;
use everlog_types::time::Time;

use super::{config::Config, rate::RateLimit};

/// The stride of a task with weight 1.
const PASS_PER_TASK: f64 = 1e6;
/// Weights are clamped to this range, as in Temporal.
const WEIGHT_MIN: f64 = 0.001;
const WEIGHT_MAX: f64 = 1_000.0;
/// Maximum per-key token buckets per queue. Beyond it some are evicted, full ones first. They do
/// not count towards the queue's memory.
const RATED_KEYS_MAX: usize = 10_000;

/// The tasks of one key at one rank.
type Group = (i32, String);

/// The dispatch order of the keys in a backlog. Every key with tasks at a rank is either runnable
/// or throttled.
#[derive(Debug, Default)]
pub(super) struct StrideScheduler {
    runnable: BTreeSet<(i32, u64, String)>,
    throttled: BTreeSet<(Time, i32, String)>,
    groups: BTreeMap<Group, GroupState>,
    /// The current virtual time of each rank: the pass of the key that was served last.
    virtual_time: BTreeMap<i32, u64>,
    rates: BTreeMap<String, RateLimit>,
}

/// The number of tasks in a group, and its position in the dispatch order.
#[derive(Debug)]
struct GroupState {
    tasks: usize,
    /// The group's virtual time after its next task.
    pass: u64,
    /// The weight of the most recently added task.
    weight: f64,
    throttled_until: Option<Time>,
}

/// The effective weight: the operator's override, else the task's, else 1.
fn weight(config: &Config, fairness: &Fairness) -> f64 {
    let requested = config.weights.get(&fairness.key).copied();
    let weight = requested.unwrap_or(f64::from(fairness.weight));
    if weight > 0.0 { weight.clamp(WEIGHT_MIN, WEIGHT_MAX) } else { 1.0 }
}

fn stride(weight: f64) -> u64 {
    (PASS_PER_TASK / weight) as u64
}

impl StrideScheduler {
    /// Counts a task that was added to the backlog.
    pub(super) fn add(&mut self, rank: i32, fairness: &Fairness, config: &Config) {
        let key = &fairness.key;
        let virtual_time = self.virtual_time.get(&rank).copied().unwrap_or_default();
        let weight = weight(config, fairness);
        let state = self.groups.entry((rank, key.clone())).or_insert_with(|| GroupState {
            tasks: 0,
            pass: virtual_time + stride(weight),
            weight,
            throttled_until: None,
        });

        state.tasks += 1;
        state.weight = weight;
        if state.tasks == 1 {
            self.runnable.insert((rank, state.pass, key.clone()));
        }
    }

    /// Uncounts a task that left the backlog.
    pub(super) fn remove(&mut self, rank: i32, key: &str) {
        let group = (rank, key.to_owned());
        let state = self.groups.get_mut(&group).expect("a task in the backlog is counted");
        state.tasks -= 1;
        if state.tasks > 0 {
            return;
        }

        let pass = state.pass;
        let throttled_until = state.throttled_until;
        self.groups.remove(&group);
        let was_scheduled = match throttled_until {
            Some(until) => self.throttled.remove(&(until, rank, group.1)),
            None => self.runnable.remove(&(rank, pass, group.1)),
        };
        debug_assert!(was_scheduled, "a group is runnable or throttled");
    }

    /// The rank and key to serve next. Throttles any key ahead of it that has exhausted its rate
    /// limit.
    pub(super) fn next(
        &mut self,
        now: Time,
        rated_above: i32,
        config: &Config,
    ) -> Option<(i32, String)> {
        self.release(now);
        loop {
            let (rank, pass, key) = self.runnable.first()?.clone();
            let group = (rank, key.clone());
            let weight = self.groups[&group].weight;
            let until = match config.key_per_second {
                Some(rate) if rank > rated_above => self.rate(now, &key, rate * weight).next(),
                _ => now,
            };
            if until <= now {
                return Some(group);
            }

            self.runnable.remove(&(rank, pass, key.clone()));
            self.throttled.insert((until, rank, key));
            self.groups.get_mut(&group).expect("a runnable group has tasks").throttled_until =
                Some(until);
        }
    }

    /// Charges a dispatched task to its key.
    pub(super) fn serve(
        &mut self,
        now: Time,
        rank: i32,
        fairness: &Fairness,
        rated_above: i32,
        config: &Config,
    ) {
        let weight = weight(config, fairness);
        if rank > rated_above
            && let Some(per_second) = config.key_per_second
        {
            self.rate(now, &fairness.key, per_second * weight).take(now);
        }

        let state =
            self.groups.get_mut(&(rank, fairness.key.clone())).expect("a served task is counted");
        let before = (rank, state.pass, fairness.key.clone());
        self.virtual_time.insert(rank, state.pass);
        state.pass += stride(weight);
        let after = (rank, state.pass, fairness.key.clone());
        if self.runnable.remove(&before) {
            self.runnable.insert(after);
        }
    }

    /// Returns a token to a key, and unthrottles its tasks of this rank.
    pub(super) fn refund(&mut self, rank: i32, key: &str) {
        let Some(rate) = self.rates.get_mut(key) else { return };
        rate.refund();

        let until =
            self.groups.get(&(rank, key.to_owned())).and_then(|state| state.throttled_until);
        if let Some(throttled) =
            until.and_then(|until| self.throttled.take(&(until, rank, key.to_owned())))
        {
            self.put_back(throttled);
        }
    }

    /// Resets all token buckets and unthrottles all keys, after a change of the rate limits.
    pub(super) fn reset_rate_limits(&mut self) {
        self.rates.clear();
        while let Some(first) = self.throttled.pop_first() {
            self.put_back(first);
        }
    }

    /// The earliest time at which a throttled key may be served.
    pub(super) fn first_release(&self) -> Time {
        self.throttled.first().map_or(Time::NEVER, |(until, ..)| *until)
    }

    fn release(&mut self, now: Time) {
        while self.throttled.first().is_some_and(|(until, ..)| *until <= now)
            && let Some(first) = self.throttled.pop_first()
        {
            self.put_back(first);
        }
    }

    fn put_back(&mut self, (_, rank, key): (Time, i32, String)) {
        let virtual_time = self.virtual_time.get(&rank).copied().unwrap_or_default();
        let state = self.groups.get_mut(&(rank, key.clone())).expect("a throttled group has tasks");
        state.throttled_until = None;
        state.pass = state.pass.max(virtual_time);
        self.runnable.insert((rank, state.pass, key));
    }

    /// The token bucket of a key. A new one starts full.
    fn rate(&mut self, now: Time, key: &str, per_second: f64) -> &mut RateLimit {
        if self.rates.len() >= RATED_KEYS_MAX && !self.rates.contains_key(key) {
            self.rates.retain(|_, rate| !rate.is_full(now));
            // Evict a tenth at once, to amortize the scan.
            while self.rates.len() > RATED_KEYS_MAX / 10 * 9 {
                self.rates.pop_first();
            }
        }

        let rate =
            self.rates.entry(key.to_owned()).or_insert_with(|| RateLimit::new(now, per_second));
        rate.set(now, per_second);
        rate
    }

    /// `tasks` has the number of tasks of each group in the backlog.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self, tasks: &BTreeMap<Group, usize>) {
        assert_eq!(self.groups.len(), tasks.len(), "the groups are those with tasks");
        assert_eq!(
            self.runnable.len() + self.throttled.len(),
            tasks.len(),
            "a group is scheduled once"
        );

        for (group, state) in &self.groups {
            assert_eq!(tasks.get(group), Some(&state.tasks), "a group counts its tasks");

            let (rank, key) = group.clone();
            let is_scheduled = match state.throttled_until {
                Some(until) => self.throttled.contains(&(until, rank, key)),
                None => self.runnable.contains(&(rank, state.pass, key)),
            };
            assert!(is_scheduled, "a group is runnable or throttled");
        }
    }
}
