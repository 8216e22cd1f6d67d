//! Load shedding by memory: a node rejects new work before it reaches its limit and is killed.
//!
//! Resident memory is what gets a process killed, but it overstates the memory in use, because an
//! allocator may keep freed pages for reuse. So shedding works like a circuit breaker. After a
//! pause, new work is admitted again even if resident memory is still high. If that work fits into
//! freed pages, the node carries on. If resident memory grows, the node sheds again, for twice as
//! long. That only slows a load that keeps adding memory, so there is also a ceiling above which
//! the node always sheds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use everlog_common::{memory::MemoryBudget, metrics::Metrics};
use everlog_raft_store::platform;
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Shedding begins above this percentage of the limit. The rest is for admitted work and the
/// kernel's buffers.
const HIGH_PERCENT: u64 = 85;
/// Far below the limit there is more time to react.
const FAR_BELOW_PERCENT: u64 = 10;
const FAR_BELOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Shedding ends immediately below this percentage.
const LOW_PERCENT: u64 = 80;
/// Shedding never pauses above this percentage.
const CEILING_PERCENT: u64 = 95;
/// After a pause, resident memory may grow by the limit divided by this before shedding resumes.
const GROWTH_DIVISOR: u64 = 512;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// The memory budget of this node, and whether it is exhausted. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Memory {
    pub budget: MemoryBudget,
    is_low: Arc<AtomicBool>,
}

impl Memory {
    pub(super) fn new(budget: MemoryBudget) -> Memory {
        Memory { budget, is_low: Arc::default() }
    }

    /// Whether new work is rejected.
    pub fn is_low(&self) -> bool {
        self.is_low.load(Ordering::Relaxed)
    }

    /// Polls the resident memory, which `measure` returns in bytes. Never returns.
    pub(super) async fn watch(&self, metrics: &Metrics, measure: impl Fn() -> u64) {
        let limit_bytes = self.budget.limit_bytes;
        let gauge = |name: &str, help: &str| metrics.add(name, help, <Gauge>::default());
        gauge("everlog_memory_limit_bytes", "The memory that this node may use")
            .set(i64::try_from(limit_bytes).unwrap_or(i64::MAX));
        let shedding =
            gauge("everlog_memory_shedding", "1 while new work is rejected, since memory is low");

        let mut breaker = Breaker::new(limit_bytes, Instant::now());
        loop {
            let resident_bytes = measure();
            let is_low = breaker.sample(Instant::now(), resident_bytes);
            match (self.is_low.swap(is_low, Ordering::Relaxed), is_low) {
                (false, true) => tracing::warn!(
                    resident_bytes,
                    limit_bytes,
                    "new work is rejected: memory is low; raise `memory_limit` or add nodes"
                ),
                (true, false) => {
                    tracing::info!(resident_bytes, limit_bytes, "new work is accepted again")
                }
                _ => {}
            }
            shedding.set(i64::from(is_low));

            let is_far_below = resident_bytes < limit_bytes / 100 * FAR_BELOW_PERCENT;
            tokio::time::sleep(if is_far_below { FAR_BELOW_POLL_INTERVAL } else { POLL_INTERVAL })
                .await;
        }
    }
}

/// The resident memory of this process that counts towards the limit, or 0 if it is unknown.
pub(super) fn resident_bytes() -> u64 {
    platform::resident_memory().map_or(0, |memory| memory.anonymous_bytes)
}

/// Decides from samples of the resident memory when to shed load.
#[derive(Debug)]
struct Breaker {
    limit_bytes: u64,
    /// The resident memory above which shedding begins.
    threshold_bytes: u64,
    /// The end of the current or latest pause, and the length of the next.
    until: Instant,
    pause: Duration,
}

impl Breaker {
    fn new(limit_bytes: u64, now: Instant) -> Breaker {
        Breaker {
            limit_bytes,
            threshold_bytes: limit_bytes / 100 * HIGH_PERCENT,
            until: now,
            pause: PAUSE_MIN,
        }
    }

    /// Takes a sample, and returns whether to shed load until the next.
    fn sample(&mut self, now: Instant, resident_bytes: u64) -> bool {
        if resident_bytes < self.limit_bytes / 100 * LOW_PERCENT {
            *self = Breaker::new(self.limit_bytes, now);
            return false;
        }

        if now >= self.until + PAUSE_MAX {
            self.pause = PAUSE_MIN;
        }
        if now >= self.until && resident_bytes > self.threshold_bytes {
            self.until = now + self.pause;
            self.pause = (2 * self.pause).min(PAUSE_MAX);
        }

        let is_open = now < self.until;
        let tolerated = (resident_bytes + self.limit_bytes / GROWTH_DIVISOR)
            .max(self.limit_bytes / 100 * HIGH_PERCENT);
        self.threshold_bytes =
            if is_open { tolerated } else { self.threshold_bytes.min(tolerated) };
        is_open || resident_bytes > self.limit_bytes / 100 * CEILING_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 512_000_000;

    /// Samples for `seconds`. `next` maps the resident memory, and whether work is admitted, to the
    /// next sample. Returns the last sample and the number of samples after which the node shed
    /// load.
    fn run(mut resident: u64, seconds: u32, next: impl Fn(u64, bool) -> u64) -> (u64, u32) {
        let (start, mut shed) = (Instant::now(), 0);
        let mut breaker = Breaker::new(LIMIT, start);
        for sample in 0..10 * seconds {
            let is_open = breaker.sample(start + POLL_INTERVAL * sample, resident);
            shed += u32::from(is_open);
            resident = next(resident, !is_open);
        }
        (resident, shed)
    }

    #[test]
    fn nothing_is_shed_below_the_threshold() {
        assert_eq!(run(LIMIT / 100 * HIGH_PERCENT, 60, |resident, _| resident).1, 0);
    }

    #[test]
    fn shedding_ends_even_if_the_allocator_keeps_freed_memory() {
        assert_eq!(run(LIMIT / 100 * 94, 600, |resident, _| resident).1, 10);
    }

    #[test]
    fn shedding_ends_early_when_memory_is_returned() {
        assert_eq!(run(LIMIT / 100 * 97, 600, |_, _| LIMIT / 2).1, 1);
    }

    #[test]
    fn a_load_that_only_adds_memory_is_held_below_the_limit() {
        // Without shedding, these 3 MB a second reach the limit within two minutes.
        let grow = |resident, is_admitted| resident + if is_admitted { 300_000 } else { 0 };
        let (resident, _) = run(LIMIT / 2, 86_400, grow);
        assert!((LIMIT / 100 * HIGH_PERCENT..LIMIT / 100 * 96).contains(&resident), "{resident}");
    }
}
