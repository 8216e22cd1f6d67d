//! The CPU budget of a port's unauthenticated connections: a token bucket, kept as the time at which its debt is paid.
//!
//! Work is charged after it is done, and the connection that caused it waits. So a flood delays its own connections,
//! and not one that is new or does little.

use std::time::Duration;

use tokio::time::Instant;

/// All connections together may use one core divided by this.
const SHARED_DIVISOR: u32 = 8;
/// Each connection may use one core divided by this, whatever the others do. That is enough for health checks.
const RESERVED_DIVISOR: u32 = 2_000;
/// The longest idle time that is credited.
const BURST: Duration = Duration::from_secs(8);
/// The longest wait. Connections that have closed must not leave an unlimited debt.
const WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct CpuBudget {
    /// The time at which the bucket is full again.
    full_at: Option<Instant>,
}

impl CpuBudget {
    /// Charges the work of a connection that had to wait until `resumes_at`. Returns the new end of its wait.
    pub(super) fn charge(&mut self, cost: Duration, resumes_at: Instant, now: Instant) -> Instant {
        let full_at = self.full_at.unwrap_or(now).max(now) + cost * SHARED_DIVISOR;
        let debt = (full_at - now).min(BURST + WAIT_MAX);
        self.full_at = Some(now + debt);
        (now + debt.saturating_sub(BURST)).min(resumes_at.max(now) + cost * RESERVED_DIVISOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_the_shared_rate_and_a_light_connection_its_own() {
        let (mut budget, start, cost) = (CpuBudget::default(), Instant::now(), Duration::from_millis(10));
        let (mut flood, mut now, mut used) = ([start; 50], start, Duration::ZERO);
        while now < start + Duration::from_secs(80) {
            let next = flood.iter_mut().min().unwrap();
            now = now.max(*next) + cost;
            *next = budget.charge(cost, *next, now);
            used += cost;
        }
        assert_eq!(used.as_secs(), 11);
        assert_eq!(budget.charge(Duration::from_micros(200), start, now) - now, Duration::from_millis(400));
        now += BURST;
        assert_eq!(budget.charge(cost, start, now), now);
    }
}
