//! The retry policy for requests between nodes: exponential backoff, limited by a timeout.

use std::time::Duration;

use everlog_admission::give_up_seats;
use everlog_state::base::reject::Reject;
use everlog_util::backoff::Backoff;
use tokio::time::{Instant, sleep};

const FIRST_BACKOFF: Duration = Duration::from_millis(20);
/// Short by default, because an election takes a fraction of a second and callers wait for it.
const DEFAULT_BACKOFF_MAX: Duration = Duration::from_millis(50);

/// Repeats an idempotent request while it fails with a transient error.
#[derive(Clone, Copy, Debug)]
pub struct Retry {
    timeout: Duration,
    backoff_max: Duration,
    retries_overload: bool,
    is_timed_from_failure: bool,
}

impl Retry {
    /// Long enough to outlast an election.
    pub const LEADER_CHANGE: Retry = Retry::within(Duration::from_secs(5));

    /// Retries [`Reject::Unavailable`] until `timeout` has passed. An attempt in flight is never
    /// cancelled.
    pub const fn within(timeout: Duration) -> Retry {
        Retry {
            timeout,
            backoff_max: DEFAULT_BACKOFF_MAX,
            retries_overload: false,
            is_timed_from_failure: false,
        }
    }

    pub const fn backing_off_to(self, backoff_max: Duration) -> Retry {
        Retry { backoff_max, ..self }
    }

    /// Also retries rejections for overload. For background work only: a client should back off
    /// itself.
    pub const fn including_overload(self) -> Retry {
        Retry { retries_overload: true, ..self }
    }

    /// Starts the timeout at the first failure. An attempt at an unresponsive leader can otherwise
    /// use it all up.
    pub const fn timed_from_first_failure(self) -> Retry {
        Retry { is_timed_from_failure: true, ..self }
    }

    /// Returns the first result that is not a transient error, or the last error after the timeout.
    pub async fn run<T, F>(self, mut attempt: impl FnMut() -> F) -> Result<T, Reject>
    where
        F: Future<Output = Result<T, Reject>>,
    {
        let mut started = (!self.is_timed_from_failure).then(Instant::now);
        let mut backoff = Backoff::new(FIRST_BACKOFF, self.backoff_max);
        let mut has_time = || started.get_or_insert_with(Instant::now).elapsed() < self.timeout;

        loop {
            match attempt().await {
                Err(reject) if self.is_transient(&reject) && has_time() => {}
                result => return result,
            }
            give_up_seats();
            sleep(backoff.next_delay()).await;
        }
    }

    pub(super) fn is_transient(&self, reject: &Reject) -> bool {
        match reject {
            Reject::Unavailable(_) => true,
            Reject::Overloaded(_) | Reject::BusyWorkflow(_) => self.retries_overload,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    /// The times of all attempts, in milliseconds of paused time, if the first `failures` fail with
    /// `reject`.
    async fn attempts(retry: Retry, reject: Reject, failures: usize) -> Vec<u128> {
        let (started, mut times) = (Instant::now(), Vec::new());
        let result = retry.run(|| {
            times.push(started.elapsed().as_millis());
            ready(if times.len() <= failures { Err(reject.clone()) } else { Ok(()) })
        });
        assert_eq!(result.await.is_ok(), times.len() > failures);
        times
    }

    #[tokio::test(start_paused = true)]
    async fn backs_off_until_success_or_timeout() {
        let (retry, unavailable) =
            (Retry::within(Duration::from_millis(150)), Reject::Unavailable("".into()));
        assert_eq!(attempts(retry, unavailable.clone(), 2).await, [0, 20, 60]);
        assert_eq!(attempts(retry, unavailable, usize::MAX).await, [0, 20, 60, 110, 160]);
    }

    #[tokio::test(start_paused = true)]
    async fn retries_only_transient_errors() {
        let (retry, overloaded) = (Retry::LEADER_CHANGE, Reject::Overloaded("".into()));
        assert_eq!(attempts(retry, overloaded.clone(), 1).await, [0]);
        assert_eq!(attempts(retry.including_overload(), overloaded, 1).await, [0, 20]);
        assert_eq!(attempts(retry.including_overload(), Reject::NotFound("".into()), 1).await, [0]);
    }
}
