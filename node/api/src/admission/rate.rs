//! Per-namespace limits on one node: calls per second, and concurrent long polls.
//!
//! Rates use a token bucket that refills at `rate` tokens per second, up to `rate * burst`. Lists and counts have a
//! separate bucket, because each of them fans out to every shard. Forwarded calls are counted only on the node that
//! first received them.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
};

use everlog_types::time::Time;

/// At this many buckets or counters, full buckets and idle counters are evicted.
const ENTRIES_MAX: usize = 10_000;

#[derive(Default)]
pub struct RateLimits {
    buckets: Mutex<HashMap<(String, Class), Bucket>>,
    waiting: Mutex<HashMap<(String, &'static str), Arc<AtomicUsize>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    Execution,
    Visibility,
}

/// A rate limit with its burst, in seconds' worth of calls. A rate of zero means unlimited.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rate {
    pub calls_per_second: f64,
    pub burst_seconds: f64,
}

/// A configured rate limit. Zero means unlimited.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateLimit {
    /// Calls per second on each node.
    pub per_node: f64,
    /// Calls per second on all nodes, each of which gets an equal share. It overrides `per_node`.
    pub per_cluster: f64,
    pub burst_seconds: f64,
}

impl RateLimit {
    pub(super) fn unlimited(burst_seconds: f64) -> RateLimit {
        RateLimit { per_node: 0.0, per_cluster: 0.0, burst_seconds }
    }

    /// The rate of one node, given the number of nodes.
    pub fn of_node(&self, nodes: impl FnOnce() -> usize) -> Rate {
        let calls_per_second =
            if self.per_cluster > 0.0 { self.per_cluster / nodes().max(1) as f64 } else { self.per_node };
        Rate { calls_per_second, burst_seconds: self.burst_seconds }
    }
}

struct Bucket {
    tokens: f64,
    at: Time,
}

impl RateLimits {
    /// Takes a token. Returns `false` if the bucket is empty.
    pub fn admit(&self, namespace_id: &str, class: Class, rate: Rate, now: Time) -> bool {
        if rate.calls_per_second <= 0.0 {
            return true;
        }

        let full = (rate.calls_per_second * rate.burst_seconds).max(1.0);
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        if buckets.len() >= ENTRIES_MAX {
            // A full bucket is equivalent to a new one.
            buckets.retain(|_, bucket| bucket.level(rate, full, now) < full);
        }

        let bucket =
            buckets.entry((namespace_id.to_owned(), class)).or_insert(Bucket { tokens: full, at: now });
        bucket.tokens = bucket.level(rate, full, now);
        bucket.at = bucket.at.max(now);

        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }

    /// Registers a long poll. Returns `None` if `max` calls of this operation are already waiting.
    pub fn wait(&self, namespace_id: &str, operation: &'static str, max: usize) -> Option<Waiting> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.len() >= ENTRIES_MAX {
            waiting.retain(|_, count| count.load(Ordering::Relaxed) > 0);
        }

        let count = waiting.entry((namespace_id.to_owned(), operation)).or_default();
        // Increments happen only under the lock; a concurrently dropped guard can only decrement.
        if count.load(Ordering::Relaxed) >= max {
            return None;
        }
        count.fetch_add(1, Ordering::Relaxed);
        Some(Waiting(count.clone()))
    }
}

impl Bucket {
    fn level(&self, rate: Rate, full: f64, now: Time) -> f64 {
        (self.tokens + now.since(self.at).as_secs_f64() * rate.calls_per_second).min(full)
    }
}

/// A guard that counts one long poll until it is dropped.
pub struct Waiting(Arc<AtomicUsize>);

impl Drop for Waiting {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const RATE: Rate = Rate { calls_per_second: 10.0, burst_seconds: 2.0 };

    #[test]
    fn a_burst_is_admitted_and_then_the_rate() {
        let limits = RateLimits::default();
        let start = Time(1_000_000_000);
        let admitted = |at| (0..100).filter(|_| limits.admit("n", Class::Execution, RATE, at)).count();
        assert_eq!(admitted(start), 20);
        assert_eq!(admitted(start + Duration::from_millis(500)), 5);
        assert_eq!(admitted(start + Duration::from_secs(60)), 20);
        // A clock that steps backwards adds no tokens.
        assert_eq!(admitted(start), 0);
    }

    #[test]
    fn namespaces_and_classes_have_separate_buckets() {
        let limits = RateLimits::default();
        let one = Rate { calls_per_second: 1.0, burst_seconds: 1.0 };
        assert!(limits.admit("a", Class::Execution, one, Time(0)));
        assert!(!limits.admit("a", Class::Execution, one, Time(0)));
        assert!(limits.admit("a", Class::Visibility, one, Time(0)));
        assert!(limits.admit("b", Class::Execution, one, Time(0)));
    }

    #[test]
    fn a_finished_long_poll_is_no_longer_counted() {
        let limits = RateLimits::default();
        let first = limits.wait("n", "Poll", 2).unwrap();
        let _second = limits.wait("n", "Poll", 2).unwrap();
        assert!(limits.wait("n", "Poll", 2).is_none());
        assert!(limits.wait("n", "Other", 2).is_some());
        drop(first);
        assert!(limits.wait("n", "Poll", 2).is_some());
    }
}
