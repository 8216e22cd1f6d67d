//! Exponential backoff.

use std::time::Duration;

/// Delays that double after each failure, up to a maximum.
///
/// It neither sleeps nor adds jitter. Callers do, each with its own clock and randomness.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Backoff {
        Backoff { first, max, failures: 0 }
    }

    /// The first delay, doubled this many times. For callers that count the attempts themselves.
    pub fn delay(&self, doublings: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(doublings)).min(self.max)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// The number of failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns to the first delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        let mut backoff = BACKOFF;
        assert_eq!([(); 5].map(|()| backoff.next_delay().as_millis()), [20, 40, 80, 100, 100]);
        backoff.reset();
        assert_eq!(backoff.next_delay().as_millis(), 20);
    }

    #[test]
    fn no_number_of_doublings_overflows() {
        assert_eq!(BACKOFF.delay(u32::MAX).as_millis(), 100);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay(40), Duration::MAX);
    }
}
