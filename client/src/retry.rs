//! Retry policies and backoff.
//!
//! [`Retry`] is the retry policy sent to the server for an activity or a workflow. [`Backoff`]
//! paces this crate's own requests: exponential backoff with equal jitter (each delay is between
//! half and all of the interval), so that workers do not reconnect all at once.

use std::time::Duration;

use everlog_proto::api::common::v1::RetryPolicy;
use everlog_util::backoff;

use crate::random::Random;
use crate::time::to_wire;

/// The retry policy of an activity or workflow. Unset fields use the server's defaults: an initial
/// interval of one second, a backoff coefficient of 2, a maximum interval of 100 times the initial
/// one, and unlimited attempts.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Retry {
    initial: Option<Duration>,
    max_interval: Option<Duration>,
    backoff: Option<f64>,
    max_attempts: u32,
    never: Vec<String>,
}

impl Retry {
    /// The server's defaults.
    #[doc = example!("cx.call(charge, 500).retry(Retry::new()).await?;")]
    pub fn new() -> Self {
        Self::default()
    }

    /// One attempt only.
    #[doc = example!("cx.call(charge, 500).retry(Retry::none()).await?;")]
    pub fn none() -> Self {
        Self::new().max(1)
    }

    /// Sets the maximum number of attempts; 0 means unlimited.
    #[doc = example!("cx.call(charge, 500).retry(Retry::new().max(5)).await?;")]
    pub fn max(mut self, attempts: u32) -> Self {
        self.max_attempts = attempts;
        self
    }

    /// Sets the initial interval: the delay before the second attempt.
    #[doc = example!("cx.call(charge, 500).retry(Retry::new().initial(MINUTE)).await?;")]
    pub fn initial(mut self, interval: Duration) -> Self {
        self.initial = Some(interval);
        self
    }

    /// Sets the maximum interval between two attempts.
    #[doc = example!("cx.call(charge, 500).retry(Retry::new().max_interval(10 * MINUTE)).await?;")]
    pub fn max_interval(mut self, interval: Duration) -> Self {
        self.max_interval = Some(interval);
        self
    }

    /// Sets the backoff coefficient, by which the interval grows after each attempt.
    #[doc = example!("cx.call(charge, 500).retry(Retry::new().backoff(1.5)).await?;")]
    pub fn backoff(mut self, factor: f64) -> Self {
        self.backoff = Some(factor);
        self
    }

    /// Adds a non-retryable failure type.
    #[doc = example!(r#"cx.call(charge, 500).retry(Retry::new().never("Declined")).await?;"#)]
    pub fn never(mut self, kind: impl Into<String>) -> Self {
        self.never.push(kind.into());
        self
    }

    pub(crate) fn to_wire(&self) -> RetryPolicy {
        RetryPolicy {
            initial_interval: self.initial.map(to_wire),
            backoff_coefficient: self.backoff.unwrap_or_default(),
            maximum_interval: self.max_interval.map(to_wire),
            maximum_attempts: i32::try_from(self.max_attempts).unwrap_or(i32::MAX),
            non_retryable_error_types: self.never.clone(),
            ..Default::default()
        }
    }

    pub(crate) fn is_unlimited(&self) -> bool {
        self.max_attempts == 0
    }

    /// The delay before attempt `attempt + 1`, or `None` if there is none. Mirrors the server's
    /// rule, because the worker retries local activities itself.
    pub(crate) fn next_delay(&self, attempt: u32, kind: &str) -> Option<Duration> {
        if (self.max_attempts > 0 && attempt >= self.max_attempts)
            || self.never.iter().any(|n| n == kind)
        {
            return None;
        }

        let initial = self.initial.unwrap_or(Duration::from_secs(1));
        let longest = self.max_interval.unwrap_or(initial * 100);
        let factor =
            self.backoff.unwrap_or(2.0).max(1.0).powi(attempt.saturating_sub(1).min(64) as i32);
        Some(
            Duration::try_from_secs_f64(initial.as_secs_f64() * factor)
                .unwrap_or(longest)
                .min(longest),
        )
    }
}

/// Exponential backoff with jitter for requests to the server.
#[derive(Debug)]
pub(crate) struct Backoff {
    intervals: backoff::Backoff,
    random: Random,
}

impl Backoff {
    pub(crate) fn new(first: Duration, max: Duration) -> Self {
        Self { intervals: backoff::Backoff::new(first, max), random: Random::from_entropy() }
    }

    /// The next delay.
    pub(crate) fn wait(&mut self) -> Duration {
        let half = self.intervals.next_delay() / 2;
        half + half.mul_f64(self.random.unit())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_the_maximum_and_never_past_it() {
        let (first, max) = (Duration::from_millis(100), Duration::from_secs(1));
        let mut backoff = Backoff::new(first, max);
        let waits: Vec<_> = (0..20).map(|_| backoff.wait()).collect();
        assert!(waits[0] >= first / 2 && waits[0] <= first);
        assert!(waits[10..].iter().all(|wait| *wait >= max / 2 && *wait <= max));
    }

    #[test]
    fn a_local_retry_follows_the_servers_rule() {
        let retry = Retry::new().initial(Duration::from_secs(2)).backoff(3.0).max(4).never("Fatal");
        assert_eq!(retry.next_delay(1, "Any"), Some(Duration::from_secs(2)));
        assert_eq!(retry.next_delay(3, "Any"), Some(Duration::from_secs(18)));
        assert_eq!(retry.next_delay(4, "Any"), None);
        assert_eq!(retry.next_delay(1, "Fatal"), None);
    }
}
