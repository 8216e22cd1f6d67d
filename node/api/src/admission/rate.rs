//! The limits on calls per second on one node.
//!
//! Rates use token buckets that refill at `rate` tokens per second, up to `rate * burst`. As in
//! Temporal, there is one for each priority: a call needs a token in its own bucket, and also takes
//! one from those of all lower priorities, even if that leaves them in debt. So no call takes the
//! tokens of a more important one. Lists and counts have a separate limit, because each of them
//! fans out to every shard. Forwarded calls are counted only on the node that first received them.

use std::collections::HashMap;

use everlog_types::time::Time;
use parking_lot::Mutex;

use crate::checks::dynamic_config::Rate;

/// At this many buckets, the full ones are evicted.
const BUCKETS_MAX: usize = 10_000;
const PRIORITIES: usize = 5;

#[derive(Default)]
pub struct RateLimiter {
    /// By key, and by whether they are for lists.
    buckets: Mutex<HashMap<(String, bool), Buckets>>,
}

/// The kind of a call. Within a limit, earlier variants have a higher priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Starts, signals, updates, heartbeats and completions.
    Progress,
    /// Other changes, and reads of history.
    Change,
    /// Descriptions, queries, and reports of failures.
    Read,
    Poll,
    /// Long polls for history.
    ResultPoll,
    /// Lists and counts.
    Visibility,
}

struct Buckets {
    /// By priority.
    tokens: [f64; PRIORITIES],
    at: Time,
    /// The rate of the last call.
    rate: Rate,
}

impl RateLimiter {
    /// Takes a token. Returns `false` if the bucket of the class is empty.
    pub fn admit(&self, key: &str, class: Class, rate: Rate, now: Time) -> bool {
        if rate.calls_per_second.is_infinite() {
            return true;
        }
        if rate.calls_per_second <= 0.0 {
            return false;
        }

        let mut all = self.buckets.lock();
        if all.len() >= BUCKETS_MAX {
            // Full buckets are equivalent to new ones.
            all.retain(|_, buckets| {
                buckets.levels(now).iter().any(|level| *level < capacity(buckets.rate))
            });
        }

        let is_list = class == Class::Visibility;
        let full = Buckets { tokens: [capacity(rate); PRIORITIES], at: now, rate };
        let buckets = all.entry((key.to_owned(), is_list)).or_insert(full);
        buckets.rate = rate;
        buckets.tokens = buckets.levels(now);
        buckets.at = buckets.at.max(now);

        let priority = if is_list { 0 } else { class as usize };
        if buckets.tokens[priority] < 1.0 {
            return false;
        }
        for tokens in &mut buckets.tokens[priority..] {
            *tokens -= 1.0;
        }
        true
    }
}

impl Buckets {
    fn levels(&self, now: Time) -> [f64; PRIORITIES] {
        let added = now.since(self.at).as_secs_f64() * self.rate.calls_per_second;
        self.tokens.map(|tokens| (tokens + added).min(capacity(self.rate)))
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
        let admitted =
            |at| (0..100).filter(|_| limiter.admit("n", Class::Progress, RATE, at)).count();
        assert_eq!(admitted(start), 20);
        assert_eq!(admitted(start + Duration::from_millis(500)), 5);
        assert_eq!(admitted(start + Duration::from_secs(60)), 20);
        // A clock that steps backwards adds no tokens.
        assert_eq!(admitted(start), 0);
    }

    #[test]
    fn a_call_takes_only_the_tokens_of_its_own_and_lower_priorities() {
        let limiter = RateLimiter::default();
        let admitted = |class, at| (0..100).filter(|_| limiter.admit("n", class, RATE, at)).count();
        assert_eq!(
            [Class::Read, Class::Poll, Class::Progress].map(|it| admitted(it, Time(0))),
            [20, 0, 20]
        );

        // The reads have to make up for the 20 more important calls.
        let later = Time(0) + Duration::from_secs(3);
        assert_eq!([Class::Read, Class::Change].map(|it| admitted(it, later)), [10, 20]);
    }

    #[test]
    fn a_rate_of_zero_admits_nothing() {
        let zero = Rate { calls_per_second: 0.0, ..RATE };
        assert!(!RateLimiter::default().admit("n", Class::Progress, zero, Time(0)));
    }

    #[test]
    fn namespaces_and_classes_have_separate_buckets() {
        let limiter = RateLimiter::default();
        let one = Rate { calls_per_second: 1.0, burst_seconds: 1.0 };
        assert!(limiter.admit("a", Class::Progress, one, Time(0)));
        assert!(!limiter.admit("a", Class::Progress, one, Time(0)));
        assert!(limiter.admit("a", Class::Visibility, one, Time(0)));
        assert!(limiter.admit("b", Class::Progress, one, Time(0)));
    }

    #[test]
    fn eviction_checks_each_bucket_against_its_own_rate() {
        let limiter = RateLimiter::default();
        let slow = Rate { calls_per_second: 0.1, burst_seconds: 1.0 };
        assert!(limiter.admit("slow", Class::Progress, slow, Time(0)));
        for number in 1..BUCKETS_MAX {
            assert!(limiter.admit(&number.to_string(), Class::Progress, RATE, Time(0)));
        }

        // By now all buckets but the slow one are full again.
        let later = Time(0) + Duration::from_secs(3);
        assert!(limiter.admit("fast", Class::Progress, RATE, later));
        assert!(!limiter.admit("slow", Class::Progress, slow, later));
        assert_eq!(limiter.buckets.lock().len(), 2);
    }
}
