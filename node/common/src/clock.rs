//! The source of wall-clock time. Monotonic time comes from [`tokio::time`], which tests can pause.
//!
//! The engine receives time as a value, so that it is deterministic. That time is *cluster time*,
//! not the system clock: it is what most nodes agree on, since one wrong clock would fire timers
//! and delete histories. It advances with the monotonic clock, and a node steers it towards the
//! agreed time once a second. Nothing may be decided while it is not [confirmed](Confidence).

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use everlog_types::time::Time;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::watch,
    time::{Instant, Interval, MissedTickBehavior},
};

/// A time or a signed difference of times, in nanoseconds.
pub type Nanos = i64;

/// A backward correction runs the clock at half speed, so that timers are late but never stop.
const SLOWDOWN_DIVISOR: Nanos = 2;
/// A system clock that gains this much on the monotonic clock has been stepped, or its machine has
/// been suspended.
pub const STEP_MIN: Duration = Duration::from_secs(1);

/// How far a node can rely on its cluster time. Later variants are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Confidence {
    /// The node has started, and has nothing but its own system clock.
    Unset,
    /// The time was confirmed earlier, but the machine may have been suspended since.
    Lost,
    /// The time can be used for everything that can be undone.
    Confirmed,
    /// There is no sign that the time is wrong, so data may be deleted based on it.
    Certain,
}

/// The clock of a node. Clones share their state.
///
/// A new clock is [certain](Confidence::Certain) of the system's time, until a node takes it over.
#[derive(Clone, Debug)]
pub struct Clock {
    state: Arc<State>,
}

/// The state of cluster time.
#[derive(Debug)]
struct State {
    origin: Instant,
    simulated: Option<Mutex<Simulated>>,
    /// Cluster time at `origin`.
    at_origin: AtomicI64,
    latest: AtomicI64,
    /// Total time that was skipped, on a test server.
    skipped: AtomicI64,
    confidence: watch::Sender<Confidence>,
    /// The value of [`Clock::machine_at_origin`] with which the confidence was determined.
    compared: AtomicI64,
    /// A time that has certainly passed.
    passed: AtomicI64,
}

/// The clocks of a simulated machine.
#[derive(Debug, Default)]
struct Simulated {
    /// The system time at the origin.
    at_origin: Nanos,
    /// While the machine is suspended: the time from the origin to the suspension.
    suspended_at: Option<Nanos>,
    /// The length of the past suspensions, which the monotonic clock has missed.
    missed: Nanos,
}

impl Default for Clock {
    fn default() -> Clock {
        Clock::new(None)
    }
}

/// Reads the system clock. A time before 1970 reads as 1970.
#[expect(clippy::disallowed_methods, reason = "this is the seam")]
fn wall() -> Nanos {
    nanos(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub fn nanos(duration: Duration) -> Nanos {
    Nanos::try_from(duration.as_nanos()).unwrap_or(Nanos::MAX)
}

/// Returns a timer for a periodic check, which first fires after one period. Unlike repeated sleeps
/// it keeps its phase, so checks that start together share their wake-ups.
pub fn ticks(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval_at(Instant::now() + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

impl Clock {
    fn new(simulated: Option<Nanos>) -> Clock {
        let at_origin = simulated.unwrap_or_else(wall);
        let state = State {
            origin: Instant::now(),
            simulated: simulated
                .map(|at_origin| Mutex::new(Simulated { at_origin, ..Simulated::default() })),
            at_origin: at_origin.into(),
            latest: at_origin.into(),
            skipped: 0.into(),
            confidence: watch::Sender::new(Confidence::Certain),
            compared: Nanos::MAX.into(),
            passed: 0.into(),
        };
        Clock { state: Arc::new(state) }
    }

    /// Returns a clock whose machine time starts at `now` and follows tokio's clock, which a test
    /// can pause.
    pub fn simulated(now: Time) -> Clock {
        Clock::new(Some(now.0))
    }

    fn simulation(&self) -> Option<MutexGuard<'_, Simulated>> {
        Some(self.state.simulated.as_ref()?.lock())
    }

    /// Steps the machine time of a [simulated](Clock::simulated) clock, as an administrator or NTP
    /// would.
    pub fn step_machine_time(&self, by: Nanos) {
        if let Some(mut simulated) = self.simulation() {
            simulated.at_origin += by;
        }
    }

    /// Suspends or resumes the machine of a [simulated](Clock::simulated) clock. Meanwhile both of
    /// its clocks stand still. Only the system clock catches up afterwards.
    pub fn set_suspended(&self, is_suspended: bool) {
        let Some(mut simulated) = self.simulation() else { return };
        let now = nanos(self.state.origin.elapsed());
        if is_suspended {
            simulated.suspended_at.get_or_insert(now);
        } else if let Some(at) = simulated.suspended_at.take() {
            simulated.missed += now - at;
        }
    }

    /// Returns cluster time. It never decreases, except through [`Clock::set`].
    pub fn time(&self) -> Time {
        let state = &*self.state;
        let now = self.elapsed()
            + state.at_origin.load(Ordering::Relaxed)
            + state.skipped.load(Ordering::Relaxed);
        Time(state.latest.fetch_max(now, Ordering::Relaxed).max(now))
    }

    /// Whether the clock is [simulated](Clock::simulated). Measurements of the real machine then
    /// mean nothing.
    pub fn is_simulated(&self) -> bool {
        self.state.simulated.is_some()
    }

    /// Returns the confidence in cluster time.
    ///
    /// The monotonic clock may stand still while a machine is suspended. That looks like a forward
    /// step of the system clock, so such a step loses the confidence at once.
    pub fn confidence(&self) -> Confidence {
        let state = &*self.state;
        let gained =
            self.machine_at_origin().saturating_sub(state.compared.load(Ordering::Relaxed));
        if gained >= nanos(STEP_MIN) {
            self.limit_confidence(Confidence::Lost);
        }
        *state.confidence.borrow()
    }

    /// Whether decisions may be based on this time.
    pub fn is_confirmed(&self) -> bool {
        self.confidence() >= Confidence::Confirmed
    }

    /// Whether data may be deleted based on this time.
    pub fn is_certain(&self) -> bool {
        *self.state.confidence.borrow() == Confidence::Certain
    }

    /// Returns a time that has certainly passed: cluster time if that is certain, or an earlier one.
    pub fn certain_time(&self) -> Time {
        // In this order, because the confidence is lowered before the time jumps.
        let now = self.time();
        if self.is_certain() {
            now
        } else {
            now.min(Time(self.state.passed.load(Ordering::Relaxed)))
        }
    }

    /// Sets the result of [`Clock::certain_time`] while cluster time is not certain.
    pub fn set_passed(&self, passed: Time) {
        self.state.passed.store(passed.0, Ordering::Relaxed);
    }

    /// Waits until decisions may be based on this time.
    pub async fn confirmed(&self) {
        let mut changes = self.changes();
        while !self.is_confirmed() {
            // The sender lives in `self`.
            let _ = changes.changed().await;
        }
    }

    /// Returns a receiver that is notified when the confidence changes, or the time jumps.
    pub fn changes(&self) -> watch::Receiver<Confidence> {
        self.state.confidence.subscribe()
    }

    /// Lowers the confidence, if it is above `max`.
    pub fn limit_confidence(&self, max: Confidence) {
        self.state.confidence.send_if_modified(|confidence| {
            let limited = max.min(*confidence);
            std::mem::replace(confidence, limited) != limited
        });
    }

    /// Sets the confidence that results from a comparison of the clocks. `machine_at_origin` is the
    /// reading of the system clock that took part in it.
    pub fn set_confidence(&self, confidence: Confidence, machine_at_origin: Nanos) {
        self.state.compared.store(machine_at_origin, Ordering::Relaxed);
        self.state
            .confidence
            .send_if_modified(|it| std::mem::replace(it, confidence) != confidence);
    }

    /// Jumps forward to `at`. For test servers only: other nodes do not follow.
    pub fn skip_to(&self, at: Time) {
        let missing = at.0.saturating_sub(self.time().0).max(0);
        self.state.skipped.fetch_add(missing, Ordering::Relaxed);
    }

    /// Returns the system clock's time, for comparison between nodes.
    pub fn machine_time(&self) -> Time {
        let Some(simulated) = self.simulation() else { return Time(wall()) };
        let now = simulated.suspended_at.unwrap_or_else(|| nanos(self.state.origin.elapsed()));
        Time(simulated.at_origin + now)
    }

    /// Returns the monotonic time since this clock was created.
    pub fn elapsed(&self) -> Nanos {
        let now = nanos(self.state.origin.elapsed());
        self.simulation().map_or(now, |it| it.suspended_at.unwrap_or(now) - it.missed)
    }

    /// Returns the system time at this clock's creation, as the system clock's current reading
    /// implies it.
    pub fn machine_at_origin(&self) -> Nanos {
        // In this order, a pause between the two readings does not look like a forward step.
        self.machine_time().0 - self.elapsed()
    }

    /// Steps the clock, also backwards. Must be called before its time has had any effect.
    pub fn set(&self, at_origin: Nanos) {
        self.state.at_origin.store(at_origin, Ordering::Relaxed);
        self.state.latest.store(self.elapsed() + at_origin, Ordering::Relaxed);
    }

    /// Returns cluster time at this clock's creation, as its current reading implies it.
    pub fn at_origin(&self) -> Nanos {
        self.state.at_origin.load(Ordering::Relaxed)
    }

    /// Moves the time at creation towards `wanted`: forward at once, and backward as far as half
    /// speed allows in `since_last`.
    ///
    /// A gradual forward correction would shorten every timer that is started meanwhile.
    pub fn steer(&self, wanted: Nanos, since_last: Duration) {
        let before = self.at_origin();
        let after = wanted.max(before.saturating_sub(nanos(since_last) / SLOWDOWN_DIVISOR));
        self.state.at_origin.store(after, Ordering::Relaxed);

        if after.saturating_sub(before) >= nanos(STEP_MIN) {
            self.state.confidence.send_modify(|_| {});
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Nanos = 1_000_000_000;

    #[tokio::test(start_paused = true)]
    async fn only_a_backward_correction_is_gradual() {
        let steered = |wanted| {
            let clock = Clock::simulated(Time(0));
            clock.steer(wanted, Duration::from_secs(1));
            clock.at_origin()
        };
        assert_eq!(steered(8 * 3600 * SECOND), 8 * 3600 * SECOND);
        assert_eq!(steered(-SECOND / 10), -SECOND / 10);
        assert_eq!(steered(-3600 * SECOND), -SECOND / 2, "it runs at half speed");
    }

    #[test]
    fn time_never_goes_back() {
        let clock = Clock::default();
        let mut last = clock.time();
        for _ in 0..1000 {
            clock.steer(clock.machine_at_origin() - 3600 * SECOND, Duration::from_millis(1));
            let next = clock.time();
            assert!(next >= last);
            last = next;
        }
        clock.set(0);
        assert!(clock.time() < last, "except when it is stepped");
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspension_loses_the_confidence() {
        let clock = Clock::simulated(Time(0));
        clock.set_confidence(Confidence::Certain, clock.machine_at_origin());
        tokio::time::advance(Duration::from_secs(5)).await;
        assert!(clock.is_confirmed());

        clock.set_suspended(true);
        tokio::time::advance(Duration::from_secs(60)).await;
        clock.set_suspended(false);
        assert_eq!([clock.time().0, clock.machine_time().0], [5 * SECOND, 65 * SECOND]);
        assert_eq!(clock.confidence(), Confidence::Lost);
    }
}
