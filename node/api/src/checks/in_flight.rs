//! Limits the memory and CPU that in-flight requests use on one node.
//!
//! While a request waits for its shard, it is in memory in several forms. A limit on the number of calls is not enough:
//! two hundred calls can be a few kilobytes or most of a gigabyte. So [`InFlightBytes`] limits the total size of all
//! requests, from their first byte until their response, and rejects the excess with a retryable error. Part of that
//! budget is reserved for small requests.
//!
//! [`LargeRequestLimiter`] prevents head-of-line blocking. Without it, a small request would wait for the log to write
//! all large ones, and parsing large JSON bodies would occupy all runtime threads.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use everlog_engine::base::reject::Reject;
use tokio::{sync::Semaphore, time::timeout};
use tonic::Status;

use crate::status;

/// The range of the limit on the total size of the requests that are being read, handled or queued.
const IN_FLIGHT_BYTES_MIN: usize = 32 << 20;
const IN_FLIGHT_BYTES_MAX: usize = 256 << 20;
/// Requests above this size count as large.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// The limit divided by this is reserved for small requests.
const RESERVE_DIVISOR: usize = 8;
/// The total size of the large requests that are handled concurrently. A larger request runs alone.
const PERMIT_BYTES_MAX: usize = 2 << 20;
/// A request releases its permits after this long: it is then waiting for something other than the disk, such as a
/// worker.
const PERMIT_TIME_MAX: Duration = Duration::from_millis(100);
/// A request proceeds without permits after waiting this long, well within the default workflow task timeout of 10 s.
const PERMIT_WAIT_MAX: Duration = Duration::from_secs(4);
/// Larger JSON bodies are parsed one at a time, on the blocking thread pool.
const SMALL_JSON_BYTES_MAX: usize = 16 << 10;
/// A body that waits this long to be parsed is rejected.
const PARSE_WAIT_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Debug)]
pub struct InFlightBytes {
    used: Arc<AtomicUsize>,
    limit: usize,
}

impl Default for InFlightBytes {
    fn default() -> InFlightBytes {
        InFlightBytes::new(IN_FLIGHT_BYTES_MAX)
    }
}

/// The bytes that one request has reserved. They are released on drop.
#[derive(Debug)]
pub struct Reservation {
    all: InFlightBytes,
    bytes: usize,
}

impl InFlightBytes {
    pub fn new(limit: usize) -> InFlightBytes {
        InFlightBytes { used: Arc::default(), limit: limit.clamp(IN_FLIGHT_BYTES_MIN, IN_FLIGHT_BYTES_MAX) }
    }

    pub fn begin(&self) -> Reservation {
        Reservation { all: self.clone(), bytes: 0 }
    }
}

/// Limits how many large requests are parsed and handled concurrently.
#[derive(Debug)]
pub struct LargeRequestLimiter {
    handling: Semaphore,
    parsing: Arc<Semaphore>,
}

impl Default for LargeRequestLimiter {
    fn default() -> LargeRequestLimiter {
        LargeRequestLimiter {
            handling: Semaphore::new(PERMIT_BYTES_MAX),
            parsing: Arc::new(Semaphore::new(1)),
        }
    }
}

impl LargeRequestLimiter {
    /// Runs `handling` for a request of `bytes` bytes: immediately if it is small, otherwise in FIFO order.
    pub async fn handle<T>(&self, bytes: usize, handling: impl Future<Output = T>) -> T {
        let mut handling = pin!(handling);
        if bytes > SMALL_BYTES_MAX {
            let _permit =
                timeout(PERMIT_WAIT_MAX, self.handling.acquire_many(bytes.min(PERMIT_BYTES_MAX) as u32))
                    .await;
            if let Ok(response) = timeout(PERMIT_TIME_MAX, &mut handling).await {
                return response;
            }
        }
        handling.await
    }

    /// Runs `parse` for a JSON body of `bytes` bytes: inline if it is small, otherwise one at a time. The permit is
    /// released before the request is handled.
    pub async fn parse<T: Send + 'static>(
        &self,
        bytes: usize,
        parse: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= SMALL_JSON_BYTES_MAX {
            return parse();
        }
        let Ok(Ok(permit)) = timeout(PARSE_WAIT_MAX, self.parsing.clone().acquire_owned()).await else {
            let text = "too many large JSON requests are queued on this node; retry later";
            return Err(status::of_reject(Reject::Overloaded(text.into())));
        };
        let parsing = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, even if the caller disconnects.
            let _permit = permit;
            parse()
        });
        parsing.await.map_err(|_| Status::internal("the JSON parser panicked"))?
    }
}

impl Reservation {
    /// Reserves more bytes. Fails with `RESOURCE_EXHAUSTED` if that exceeds the node's budget.
    pub fn add(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        let before = self.all.used.fetch_add(bytes, Ordering::Relaxed);
        let reserved = if self.bytes > SMALL_BYTES_MAX { self.all.limit / RESERVE_DIVISOR } else { 0 };
        if before + bytes > self.all.limit - reserved {
            let text = "too many request bytes are in flight on this node; retry later";
            return Err(status::of_reject(Reject::Overloaded(text.into())));
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.all.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn requests_over_the_budget_are_rejected_until_others_finish() {
        let all = InFlightBytes::new(64 << 20);
        let fill = |bytes| {
            let one = || {
                Some(all.begin())
                    .and_then(|mut reservation| reservation.add(bytes).ok().map(|()| reservation))
            };
            std::iter::from_fn(one).collect::<Vec<_>>()
        };
        let large = fill(1 << 20);
        assert_eq!(large.len(), 56);
        let small = fill(SMALL_BYTES_MAX);
        assert_eq!(small.len(), (8 << 20) / SMALL_BYTES_MAX);
        assert_eq!(all.begin().add(1).unwrap_err().code(), Code::ResourceExhausted);
        drop(small);
        all.begin().add(10).unwrap();
        drop(large);
        assert_eq!(all.used.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_queue_for_permits_that_expire() {
        let (limiter, start) = (&LargeRequestLimiter::default(), tokio::time::Instant::now());
        let begins_after = |bytes, takes| {
            limiter.handle(bytes, async move {
                let waited = start.elapsed();
                tokio::time::sleep(Duration::from_millis(takes)).await;
                waited.as_millis()
            })
        };
        let requests = [(4 << 20, 10), (1 << 20, 5_000), (1 << 20, 5_000), (2 << 20, 10), (100, 10)];
        let waited =
            futures::future::join_all(requests.map(|(bytes, takes)| begins_after(bytes, takes))).await;
        assert_eq!(waited, [0, 10, 10, 110, 0]);
        let before = start.elapsed();
        let waited = futures::future::join_all((0..150).map(|_| begins_after(2 << 20, 5_000))).await;
        assert_eq!(waited.last(), Some(&(before + PERMIT_WAIT_MAX).as_millis()));
    }

    #[tokio::test(start_paused = true)]
    async fn large_json_is_parsed_on_another_thread_or_rejected_without_a_permit() {
        let (limiter, here) = (LargeRequestLimiter::default(), std::thread::current().id());
        let thread = || Ok::<_, Status>(std::thread::current().id());
        let taken = limiter.parsing.try_acquire().unwrap();
        assert_eq!(limiter.parse(SMALL_JSON_BYTES_MAX, thread).await.unwrap(), here);
        let rejection = limiter.parse(SMALL_JSON_BYTES_MAX + 1, thread).await.unwrap_err();
        assert_eq!(rejection.code(), Code::ResourceExhausted);
        drop(taken);
        assert_ne!(limiter.parse(SMALL_JSON_BYTES_MAX + 1, thread).await.unwrap(), here);
        assert_eq!(limiter.parsing.available_permits(), 1);
    }
}
