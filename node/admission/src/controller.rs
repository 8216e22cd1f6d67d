//! Two adaptive limits on seats: one for all work of the node, and one for the new work of each
//! namespace. Each keeps the median latency of admitted work at a target.
//!
//! A cluster completes most when its queues are long, because each commit then carries more. So a
//! target is three idle commits plus a generous slack, which goes once the latency harms others:
//!
//! - The limit on all work loses nearly all of it while several namespaces are active.
//! - The limit on new work loses it when an overload delays running workflows, or a namespace
//!   that has no part in it.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    conditions::{Conditions, Monitor},
    work::{Priority, Work},
};

/// A target without slack is this many times the latency of a commit on an idle cluster.
const BASE_FACTOR: u32 = 3;
/// Well below an election timeout.
const SLACK: Duration = Duration::from_millis(400);
/// Less than [`SLACK`], so that running work on any node displaces new work on all of them.
const NEW_WORK_SLACK: Duration = Duration::from_millis(150);
/// Time for computing. Without it, two busy namespaces complete half as much on a fast disk.
const SHARED_SLACK: Duration = Duration::from_millis(4);

/// The shortest time between two adjustments of a limit.
const INTERVAL_MIN: Duration = Duration::from_millis(50);
/// A lease lasts for four times the target, and at least this long.
const LEASE_MIN: Duration = Duration::from_millis(250);

/// The first value of both limits, and the fewest seats of a node with one active namespace.
/// Holding its running work back any further would only make tasks time out.
const SEATS_DEFAULT: usize = 128;
/// The unused seats that a burst may take at once while several namespaces are active.
const SHARED_BURST_SEATS: usize = 24;

/// One limit, and its observations in the current interval.
#[derive(Debug)]
pub(crate) struct Limit {
    seats: f64,
    seats_min: usize,
    target: Duration,

    began: Instant,
    /// The most seats that were held, in this interval and in the previous one.
    peak: usize,
    previous_peak: usize,
    /// The number of latencies, and of those above the target.
    latencies: u32,
    late: u32,
}

impl Limit {
    fn new(seats_min: usize, now: Instant) -> Limit {
        assert!(seats_min > 0, "without a seat, no work would end and raise the limit");
        Limit {
            seats: SEATS_DEFAULT.max(seats_min) as f64,
            seats_min,
            target: SLACK,
            began: now,
            peak: 0,
            previous_peak: 0,
            latencies: 0,
            late: 0,
        }
    }

    pub(crate) fn seats(&self) -> usize {
        self.seats as usize
    }

    /// A quarter of the seats. No single piece of work takes more.
    pub(crate) fn quarter(&self) -> usize {
        self.seats().div_ceil(4)
    }

    /// Whether so many held seats leave no more than a quarter free.
    pub(crate) fn is_nearly_reached(&self, held: usize) -> bool {
        held + self.quarter() >= self.seats()
    }

    pub(crate) fn observe_held(&mut self, seats: usize) {
        self.peak = self.peak.max(seats);
    }

    /// Removes seats whose latency nothing has tried, as TCP does with a window that was not used
    /// (<https://www.rfc-editor.org/rfc/rfc7661>).
    fn drop_unused(&mut self) {
        let used = self.peak.max(self.previous_peak);
        let kept = (2 * used).max(SHARED_BURST_SEATS).max(self.seats_min);
        self.seats = self.seats.min(kept as f64);
    }

    fn observe_end(&mut self, latency: Option<Duration>, now: Instant) {
        if let Some(latency) = latency {
            self.latencies += 1;
            self.late += u32::from(latency > self.target);
        }

        // After two latencies, the previous adjustment has had its effect.
        if now - self.began >= INTERVAL_MIN.max(2 * latency.unwrap_or(self.target)) {
            self.adjust();
            self.began = now;
        }
    }

    /// Multiplies the seats by 1.5 if no latency was above the target, by 0.5 if all were, and
    /// linearly in between. They grow only while they are in use, so the load bounds them.
    fn adjust(&mut self) {
        let factor = 1.5 - f64::from(self.late) / f64::from(self.latencies.max(1));
        if factor > 1.0 && self.is_nearly_reached(self.peak) {
            self.seats *= factor;
        } else if factor < 1.0 && self.peak > self.seats_min {
            // Seats that nothing has used did not cause the latency.
            self.seats = self.seats.min(self.peak as f64) * factor;
        }

        self.seats = self.seats.max(self.seats_min as f64);
        self.previous_peak = std::mem::take(&mut self.peak);
        self.latencies = 0;
        self.late = 0;
    }
}

#[derive(Debug)]
pub(crate) struct Controller {
    /// For all work of the node.
    pub(crate) all: Limit,
    /// For the new work and the background work of each namespace.
    pub(crate) new: Limit,
    pub(crate) monitor: Monitor,

    seats_min: usize,
    base_target: Duration,
    of_peers: Conditions,
}

impl Controller {
    pub(crate) fn new(threads: usize, now: Instant) -> Controller {
        // A seat for each thread, of which new work can always have half.
        let seats_min = threads.max(2);
        Controller {
            all: Limit::new(seats_min, now),
            new: Limit::new(seats_min / 2, now),
            monitor: Monitor::new(now),
            seats_min,
            base_target: Duration::ZERO,
            of_peers: Conditions::default(),
        }
    }

    /// The longest time for which work keeps its seats.
    pub(crate) fn lease(&self, work: &Work) -> Duration {
        // A long poll needs them only while it is being set up.
        if work.is_long_poll {
            return self.base_target + SHARED_SLACK;
        }

        // New work may have a single seat, and one call that waits for something else must not
        // block it for long.
        let target = match work.priority {
            Priority::New => self.new.target.min(self.all.target),
            _ => self.all.target,
        };
        LEASE_MIN.max(4 * target)
    }

    /// The conditions of the whole cluster.
    pub(crate) fn conditions(&self, now: Instant) -> Conditions {
        self.monitor.conditions(now).or(self.of_peers)
    }

    pub(crate) fn set_environment(&mut self, of_peers: Conditions, base_latency: Duration) {
        self.of_peers = of_peers;
        self.base_target = BASE_FACTOR * base_latency;
    }

    pub(crate) fn observe_arrival(&mut self, work: &Work, now: Instant) {
        self.monitor.observe_namespace(&work.namespace_id, now);
        self.set_targets(now);
    }

    /// Notes that work has ended, with its latency if that is meaningful.
    pub(crate) fn observe_end(&mut self, work: &Work, latency: Option<Duration>, now: Instant) {
        self.set_targets(now);
        self.all.observe_end(latency, now);
        // A scan may be slow on an idle cluster.
        self.new.observe_end(latency.filter(|_| work.priority != Priority::Background), now);
    }

    fn set_targets(&mut self, now: Instant) {
        let Conditions { is_shared, has_unqueued_namespace, has_backlog, is_overloaded } =
            self.conditions(now);
        if is_shared {
            self.all.target = self.base_target + SHARED_SLACK;
            self.all.seats_min = self.seats_min;
            self.all.drop_unused();
        } else {
            self.all.target = self.base_target + SLACK;
            self.all.seats_min = self.seats_min.max(SEATS_DEFAULT);
        }

        // If all namespaces queue, none gains from a shorter latency. Without an overload, a
        // backlog only shows that workers are few.
        let has_bystander = is_shared && has_unqueued_namespace;
        let must_yield = is_overloaded && (has_bystander || has_backlog);
        self.new.target =
            self.base_target + if must_yield { Duration::ZERO } else { NEW_WORK_SLACK };
    }
}
