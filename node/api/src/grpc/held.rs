//! How many bytes of requests one node has in hand, from their first byte until they are answered.
//!
//! While it waits for its shard, a request is in memory in several forms. Counts of calls say little of
//! that: two hundred calls can be a few kilobytes or most of a gigabyte. So their bytes are bounded, those of all
//! callers together, and whoever comes on top is told to come again. The last of that room is for small requests.
//!
//! Large requests also take turns. Otherwise a small one waits for the log to write all of them. Large
//! bodies of JSON take turns to be parsed, before that. Otherwise they take all threads that serve calls.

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

/// Bytes of requests that are read, handled or wait, at the same moment.
const HELD_BYTES_MAX: usize = 256 << 20;
/// A request with more bytes is large.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// Large requests are rejected from here on.
const HELD_BYTES_MAX_FOR_LARGE: usize = HELD_BYTES_MAX - (32 << 20);
/// Bytes of large requests that are handled at once. One with more goes alone.
const TURN_BYTES_MAX: usize = 2 << 20;
/// A request that takes longer waits for something else than the disk, such as a worker, and gives up its turn.
const TURN_TIME_MAX: Duration = Duration::from_millis(100);
/// Who has waited so long goes on without a turn: well within the ten seconds of a workflow task.
const TURN_WAIT_MAX: Duration = Duration::from_secs(4);
/// Larger bodies of JSON are parsed one at a time, and not by the threads that serve all other calls.
const SMALL_JSON_BYTES_MAX: usize = 16 << 10;
/// A body that has waited so long to be parsed is rejected.
const PARSE_WAIT_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Debug, Default)]
pub struct HeldBytes(Arc<AtomicUsize>);

/// What one request holds, until this is dropped.
#[derive(Debug)]
pub struct Held {
    all: HeldBytes,
    bytes: usize,
}

impl HeldBytes {
    pub fn begin(&self) -> Held {
        Held { all: self.clone(), bytes: 0 }
    }
}

/// The turns of large requests.
#[derive(Debug)]
pub struct Turns {
    handling: Semaphore,
    parsing: Arc<Semaphore>,
}

impl Default for Turns {
    fn default() -> Turns {
        Turns { handling: Semaphore::new(TURN_BYTES_MAX), parsing: Arc::new(Semaphore::new(1)) }
    }
}

impl Turns {
    /// Handles a request of so many bytes: a small one at once, large ones in the order in which they came.
    pub async fn handle<T>(&self, bytes: usize, handling: impl Future<Output = T>) -> T {
        let mut handling = pin!(handling);
        if bytes > SMALL_BYTES_MAX {
            let _turn =
                timeout(TURN_WAIT_MAX, self.handling.acquire_many(bytes.min(TURN_BYTES_MAX) as u32)).await;
            if let Ok(answer) = timeout(TURN_TIME_MAX, &mut handling).await {
                return answer;
            }
        }
        handling.await
    }

    /// Parses so many bytes of JSON: few at once, many in their turn. That turn ends before the request is handled.
    pub async fn parse<T: Send + 'static>(
        &self,
        bytes: usize,
        parse: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= SMALL_JSON_BYTES_MAX {
            return parse();
        }
        let Ok(Ok(turn)) = timeout(PARSE_WAIT_MAX, self.parsing.clone().acquire_owned()).await else {
            let text = "too many large bodies of JSON wait for this node";
            return Err(status::of_reject(Reject::Overloaded(text.into())));
        };
        let parsing = tokio::task::spawn_blocking(move || {
            // The thread keeps the turn, also if the caller goes away.
            let _turn = turn;
            parse()
        });
        parsing.await.map_err(|_| Status::internal("this is a bug of the server"))?
    }
}

impl Held {
    /// Counts more bytes of the request. Rejected if the node has too many in hand.
    pub fn add(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        let before = self.all.0.fetch_add(bytes, Ordering::Relaxed);
        let most = if self.bytes > SMALL_BYTES_MAX { HELD_BYTES_MAX_FOR_LARGE } else { HELD_BYTES_MAX };
        if before + bytes > most {
            let text = "this node has too many bytes of requests in hand";
            return Err(status::of_reject(Reject::Overloaded(text.into())));
        }
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.all.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn what_comes_on_top_is_rejected_until_others_are_answered() {
        let all = HeldBytes::default();
        let fill = |bytes| {
            let one = || Some(all.begin()).and_then(|mut held| held.add(bytes).ok().map(|()| held));
            std::iter::from_fn(one).collect::<Vec<_>>()
        };
        let large = fill(1 << 20);
        assert_eq!(large.len(), HELD_BYTES_MAX_FOR_LARGE >> 20);
        let small = fill(SMALL_BYTES_MAX);
        assert_eq!(small.len(), (HELD_BYTES_MAX - HELD_BYTES_MAX_FOR_LARGE) / SMALL_BYTES_MAX);
        assert_eq!(all.begin().add(1).unwrap_err().code(), Code::ResourceExhausted);
        drop(small);
        all.begin().add(10).unwrap();
        drop(large);
        assert_eq!(all.0.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_take_turns_and_none_keeps_its_turn() {
        let (turns, start) = (&Turns::default(), tokio::time::Instant::now());
        let begins_after = |bytes, takes| {
            turns.handle(bytes, async move {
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
        assert_eq!(waited.last(), Some(&(before + TURN_WAIT_MAX).as_millis()));
    }

    #[tokio::test(start_paused = true)]
    async fn large_json_is_parsed_on_another_thread_or_rejected_without_a_turn() {
        let (turns, here) = (Turns::default(), std::thread::current().id());
        let thread = || Ok::<_, Status>(std::thread::current().id());
        let taken = turns.parsing.try_acquire().unwrap();
        assert_eq!(turns.parse(SMALL_JSON_BYTES_MAX, thread).await.unwrap(), here);
        let rejection = turns.parse(SMALL_JSON_BYTES_MAX + 1, thread).await.unwrap_err();
        assert_eq!(rejection.code(), Code::ResourceExhausted);
        drop(taken);
        assert_ne!(turns.parse(SMALL_JSON_BYTES_MAX + 1, thread).await.unwrap(), here);
        assert_eq!(turns.parsing.available_permits(), 1);
    }
}
