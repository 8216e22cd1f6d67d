//! The limits on calls per second on one node.
//!
//! Rates use a token bucket that refills at `rate` tokens per second, up to `rate * burst`. Lists and counts have a
//! separate bucket, because each of them fans out to every shard. Forwarded calls are counted only on the node that
//! first received them.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
};

use everlog_types::time::Time;

use crate::checks::dynamic_config::Rate;

/// At this many buckets, the full ones are evicted.
const BUCKETS_MAX: usize = 10_000;

#[derive(Default)]
pub struct RateLimiter {
    buckets: Mutex<HashMap<(String, Class), Bucket>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    Execution,
    Visibility,
}

struct Bucket {
    tokens: f64,
    at: Time,
    /// The rate of the last call.
    rate: Rate,
}

impl RateLimiter {
    /// Takes a token. Returns `false` if the bucket is empty.
    pub fn admit(&self, namespace_id: &str, class: Class, rate: Rate, now: Time) -> bool {
        if rate.calls_per_second <= 0.0 {
            return true;
        }

        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        if buckets.len() >= BUCKETS_MAX {
            // A full bucket is equivalent to a new one.
            buckets.retain(|_, bucket| bucket.level(now) < capacity(bucket.rate));
        }

        let bucket = buckets.entry((namespace_id.to_owned(), class)).or_insert(Bucket {
            tokens: capacity(rate),
            at: now,
            rate,
        });
        bucket.rate = rate;
        bucket.tokens = bucket.level(now);
        bucket.at = bucket.at.max(now);

        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }
}

impl Bucket {
    fn level(&self, now: Time) -> f64 {
        (self.tokens + now.since(self.at).as_secs_f64() * self.rate.calls_per_second).min(capacity(self.rate))
    }
}

/// Returns the number of tokens in a full bucket.
fn capacity(rate: Rate) -> f64 {
    (rate.calls_per_second * rate.burst_seconds).max(1.0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const RATE: Rate = Rate { calls_per_second: 10.0, burst_seconds: 2.0 };

    #[test]
    fn a_burst_is_admitted_and_then_the_rate() {
        let limiter = RateLimiter::default();
        let start = Time(1_000_000_000);
        let admitted = |at| (0..100).filter(|_| limiter.admit("n", Class::Execution, RATE, at)).count();
        assert_eq!(admitted(start), 20);
        assert_eq!(admitted(start + Duration::from_millis(500)), 5);
        assert_eq!(admitted(start + Duration::from_secs(60)), 20);
        // A clock that steps backwards adds no tokens.
        assert_eq!(admitted(start), 0);
    }

    #[test]
    fn namespaces_and_classes_have_separate_buckets() {
        let limiter = RateLimiter::default();
        let one = Rate { calls_per_second: 1.0, burst_seconds: 1.0 };
        assert!(limiter.admit("a", Class::Execution, one, Time(0)));
        assert!(!limiter.admit("a", Class::Execution, one, Time(0)));
        assert!(limiter.admit("a", Class::Visibility, one, Time(0)));
        assert!(limiter.admit("b", Class::Execution, one, Time(0)));
    }

    #[test]
    fn eviction_checks_each_bucket_against_its_own_rate() {
        let limiter = RateLimiter::default();
        let slow = Rate { calls_per_second: 0.1, burst_seconds: 1.0 };
        assert!(limiter.admit("slow", Class::Execution, slow, Time(0)));
        for number in 1..BUCKETS_MAX {
            assert!(limiter.admit(&number.to_string(), Class::Execution, RATE, Time(0)));
        }

        // By now all buckets but the slow one are full again.
        let later = Time(0) + Duration::from_secs(3);
        assert!(limiter.admit("fast", Class::Execution, RATE, later));
        assert!(!limiter.admit("slow", Class::Execution, slow, later));
        assert_eq!(limiter.buckets.lock().unwrap().len(), 2);
    }
}
