//! The only place that reads the time of day, and the source of chance.
//!
//! The engine gets both as values, so that the same inputs give the same outputs; everything else in
//! this crate asks here, but for the names of requests, which the frontend draws itself. Durations are
//! measured with `std::time::Instant`, which cannot go back.
//!
//! The time that is given out is not what the machine's clock says, but what most nodes agree on: a
//! wrong clock would fire timers and delete histories. It runs on by itself, never goes back, and follows when the
//! agreed time moves, at a bounded pace; [`everlog_node::server::clocks`] steers it once a second.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use everlog_engine::base::time::Time;

/// Nanoseconds, of a difference between two clocks as well.
pub type Nanos = i64;

/// For each second that passes, the time given out moves forward by this much at most: a machine that slept for a
/// night has its time again after some seconds.
const FORWARD_EACH_SECOND: Duration = Duration::from_secs(3600);
/// Back it moves by running at half its speed, so that timers are late and never stand still.
const BACK_PART: Nanos = 2;

/// A cheap handle to the time of day and to chance.
#[derive(Clone, Debug)]
pub struct Clock {
    given: Arc<Given>,
}

/// The time that is given out.
#[derive(Debug)]
struct Given {
    origin: Instant,
    /// What it was at `origin`.
    at_origin: AtomicI64,
    latest: AtomicI64,
    /// How much time was skipped, on a server for tests.
    skipped: AtomicI64,
    /// Nothing speaks against this time, so it may be a reason to delete something.
    is_certain: AtomicBool,
}

impl Default for Clock {
    fn default() -> Clock {
        let at_origin = wall();
        Clock {
            given: Arc::new(Given {
                origin: Instant::now(),
                at_origin: at_origin.into(),
                latest: at_origin.into(),
                skipped: 0.into(),
                is_certain: true.into(),
            }),
        }
    }
}

/// What the machine's clock says. A clock before 1970 reads as 1970.
fn wall() -> Nanos {
    nanos(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub fn nanos(duration: Duration) -> Nanos {
    Nanos::try_from(duration.as_nanos()).unwrap_or(Nanos::MAX)
}

impl Clock {
    /// The time of day as the engine has it.
    pub fn time(&self) -> Time {
        let given = &*self.given;
        let now =
            self.passed() + given.at_origin.load(Ordering::Relaxed) + given.skipped.load(Ordering::Relaxed);
        Time(given.latest.fetch_max(now, Ordering::Relaxed).max(now))
    }

    /// Whether the time may be a reason to delete something.
    pub fn is_certain(&self) -> bool {
        self.given.is_certain.load(Ordering::Relaxed)
    }

    /// Jumps forward to a moment. For servers in tests alone: machines do not follow.
    pub fn skip_to(&self, at: Time) {
        let missing = at.0.saturating_sub(self.time().0).max(0);
        self.given.skipped.fetch_add(missing, Ordering::Relaxed);
    }

    /// What the machine's clock says, for other nodes to compare.
    pub fn machine_time(&self) -> Time {
        Time(wall())
    }

    /// Since this clock was made.
    pub fn passed(&self) -> Nanos {
        nanos(self.given.origin.elapsed())
    }

    /// What the machine's clock said when this clock was made, by what it says now.
    pub fn machine_at_origin(&self) -> Nanos {
        wall() - self.passed()
    }

    /// Sets the time, back as well: to be called before it was of any consequence.
    pub fn set(&self, at_origin: Nanos) {
        self.given.at_origin.store(at_origin, Ordering::Relaxed);
        self.given.latest.store(self.passed() + at_origin, Ordering::Relaxed);
    }

    /// How far the time is from the wanted one.
    pub fn lacks(&self, wanted: Nanos) -> Nanos {
        wanted - self.given.at_origin.load(Ordering::Relaxed)
    }

    /// Moves the time towards the wanted one, as far as it may in the time that has passed.
    pub fn steer(&self, wanted: Nanos, since_last: Duration) {
        let now = self.given.at_origin.load(Ordering::Relaxed);
        self.given.at_origin.store(steered(now, wanted, since_last), Ordering::Relaxed);
    }

    pub fn set_certain(&self, is_certain: bool) {
        self.given.is_certain.store(is_certain, Ordering::Relaxed);
    }

    /// Chance for one decision.
    pub fn seed(&self) -> u64 {
        rand::random()
    }

    /// A new identifier that no other call anywhere returns.
    pub fn unique_id(&self) -> String {
        uuid::Uuid::new_v4().to_string()
    }

    /// The duration, shortened or lengthened by up to a quarter, so that nodes don't act in step.
    pub fn jitter(&self, duration: Duration) -> Duration {
        duration.mul_f64(rand::random_range(0.75..1.25))
    }
}

fn steered(now: Nanos, wanted: Nanos, since_last: Duration) -> Nanos {
    let passed = nanos(since_last);
    let forward = passed.saturating_mul(FORWARD_EACH_SECOND.as_secs() as Nanos);
    now.saturating_add((wanted - now).clamp(-(passed / BACK_PART), forward))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Nanos = 1_000_000_000;

    #[test]
    fn time_follows_at_a_bounded_pace() {
        let second = Duration::from_secs(1);
        assert_eq!(steered(0, 5 * SECOND, second), 5 * SECOND, "a small step forward is made at once");
        assert_eq!(steered(0, 8 * 3600 * SECOND, second), 3600 * SECOND);
        assert_eq!(steered(0, -SECOND / 10, second), -SECOND / 10);
        assert_eq!(steered(0, -3600 * SECOND, second), -SECOND / 2, "it goes on, slower");
        assert_eq!(steered(7, 7, second), 7);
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
        assert!(clock.time() < last, "unless it was of no consequence yet");
    }
}
