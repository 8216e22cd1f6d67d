//! Limits the memory and CPU that in-flight requests use on one node.
//!
//! While a request waits for its shard, it is in memory in several forms. A limit on the number of
//! calls is not enough: two hundred calls can be a few kilobytes or most of a gigabyte. So
//! [`InFlightBytes`] limits the total size of all requests, from their first byte until their
//! response, and rejects the excess with a retryable error. Each tenant has a share, and small
//! requests have an additional budget.
//!
//! [`JsonParser`] keeps large JSON bodies from occupying all runtime threads. Their namespace is
//! unknown until they are parsed, so they cannot wait in the admission queue.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use everlog_common::tenant::{INCLUDED_BYTES, Permit, SharedBudget, Tenant, bytes_capacity};
use everlog_state::base::reject::Reject;
use everlog_types::budget::is_within_share;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tonic::Status;

use crate::status;

/// Requests above this size count as large.
pub(super) const SMALL_BYTES_MAX: usize = 256 << 10;
/// The capacity divided by this is the additional budget for small requests.
const RESERVE_DIVISOR: usize = 8;
/// Larger JSON bodies are parsed one at a time, on the blocking thread pool.
const SMALL_JSON_BYTES_MAX: usize = 16 << 10;
/// A body that waits this long to be parsed is rejected.
const PARSE_WAIT_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Debug)]
pub struct InFlightBytes {
    capacity: usize,
    any: SharedBudget,
    small: SharedBudget,
}

impl Default for InFlightBytes {
    fn default() -> InFlightBytes {
        InFlightBytes::new(usize::MAX)
    }
}

/// The permit for the bytes of one request. It grows while they arrive.
#[derive(Debug)]
pub struct RequestPermit {
    all: InFlightBytes,
    tenant: Tenant,
    bytes: usize,
    permit: Option<Permit>,
}

/// A request body that is being received. If it exceeds the budget, the rest is discarded, and the
/// error is returned only at its end: a response that overtakes its request can make h2 or an
/// HTTP/1 client drop the connection.
pub struct Receiving(Result<BytesMut, Status>);

impl Default for Receiving {
    fn default() -> Receiving {
        Receiving(Ok(BytesMut::new()))
    }
}

impl Receiving {
    pub fn push(&mut self, data: &[u8], permit: &mut RequestPermit) {
        let Ok(received) = &mut self.0 else { return };
        match permit.add(data.len()) {
            Ok(()) => received.extend_from_slice(data),
            Err(status) => self.0 = Err(status),
        }
    }

    pub fn finish(self) -> Result<Bytes, Status> {
        self.0.map(BytesMut::freeze)
    }
}

impl InFlightBytes {
    /// `memory` is the part of the memory limit that is meant for requests.
    pub fn new(memory: usize) -> InFlightBytes {
        let capacity = bytes_capacity(memory);
        InFlightBytes {
            capacity,
            any: SharedBudget::new(capacity),
            small: SharedBudget::new(capacity / RESERVE_DIVISOR),
        }
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    pub fn begin(&self, tenant: Tenant) -> RequestPermit {
        RequestPermit { all: self.clone(), tenant, bytes: 0, permit: None }
    }
}

/// Parses large JSON bodies one at a time, and serves tenants round-robin: only the head of each
/// tenant's queue waits for the permit.
#[derive(Debug)]
pub struct JsonParser {
    permit: Arc<Semaphore>,
    queues: Mutex<HashMap<Tenant, Weak<Semaphore>>>,
}

impl Default for JsonParser {
    fn default() -> JsonParser {
        JsonParser { permit: Arc::new(Semaphore::new(1)), queues: Mutex::default() }
    }
}

impl JsonParser {
    async fn acquire(&self, tenant: &Tenant) -> Option<OwnedSemaphorePermit> {
        let _head = self.queue(tenant).acquire_owned().await;
        self.permit.clone().acquire_owned().await.ok()
    }

    fn queue(&self, tenant: &Tenant) -> Arc<Semaphore> {
        let mut queues = self.queues.lock();
        if let Some(queue) = queues.get(tenant).and_then(Weak::upgrade) {
            return queue;
        }

        let queue = Arc::new(Semaphore::new(1));
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.insert(tenant.clone(), Arc::downgrade(&queue));
        queue
    }

    /// Runs `parse` for a JSON body of `bytes` bytes: inline if it is small, otherwise one at a
    /// time. The permit is released before the request is handled.
    pub async fn parse<T: Send + 'static>(
        &self,
        tenant: &Tenant,
        bytes: usize,
        parse: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if bytes <= SMALL_JSON_BYTES_MAX {
            return parse();
        }

        let Ok(Some(permit)) = timeout(PARSE_WAIT_MAX, self.acquire(tenant)).await else {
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

impl RequestPermit {
    /// Acquires more bytes. If that exceeds the tenant's share, it releases all and fails with
    /// `RESOURCE_EXHAUSTED`.
    pub fn add(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        let InFlightBytes { capacity, any, small } = &self.all;
        let bytes = self.bytes;
        if bytes <= INCLUDED_BYTES {
            return Ok(());
        }

        // The new permit covers the total, so the old one must not count against it.
        self.permit = None;
        if !is_within_share(bytes, bytes, *capacity) {
            // SDKs do not retry an error that begins like this.
            return Err(Status::resource_exhausted(format!(
                "grpc: received message larger than max: its elements take {bytes} bytes when decoded; send fewer"
            )));
        }

        self.permit = any.try_acquire(&self.tenant, bytes);
        if self.permit.is_none() && bytes <= SMALL_BYTES_MAX {
            self.permit = small.try_acquire(&self.tenant, bytes);
        }
        if self.permit.is_none() {
            let text = "too many request bytes are in flight on this node; retry later";
            return Err(status::of_reject(Reject::Overloaded(text.into())));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn requests_over_a_share_are_rejected_until_others_finish() {
        let all = InFlightBytes::new(64 << 20);
        let fill = |tenant: Tenant, bytes| {
            let one = || {
                let mut permit = all.begin(tenant.clone());
                permit.add(bytes).ok().map(|()| permit)
            };
            std::iter::from_fn(one).collect::<Vec<_>>()
        };
        let held = [
            fill(Tenant::Named("a".into()), 1 << 20),
            fill(Tenant::Named("a".into()), SMALL_BYTES_MAX),
            fill(Tenant::Named("b".into()), 1 << 20),
            fill(Tenant::Administrator, 1 << 20),
        ];
        assert_eq!(held.map(|permits| permits.len()), [48, 24, 9, 7]);
        assert_eq!([all.any.total(), all.small.total()], [0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_json_bodies_of_tenants_take_turns() {
        let (parser, order) = (&JsonParser::default(), &Mutex::new(String::new()));
        let request = |name: &'static str| async move {
            let _permit = parser.acquire(&Tenant::named(name)).await;
            order.lock().push_str(name);
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        futures::future::join_all(["a", "a", "a", "a", "a", "b", "b", "c"].map(request)).await;
        assert_eq!(*order.lock(), "aabcabaa");
    }

    #[tokio::test(start_paused = true)]
    async fn large_json_is_parsed_on_another_thread_or_rejected_without_a_permit() {
        let (limiter, here) = (JsonParser::default(), std::thread::current().id());
        let thread = || Ok::<_, Status>(std::thread::current().id());
        let taken = limiter.permit.try_acquire().unwrap();
        assert_eq!(
            limiter.parse(&Tenant::Unnamed, SMALL_JSON_BYTES_MAX, thread).await.unwrap(),
            here
        );
        let rejection =
            limiter.parse(&Tenant::Unnamed, SMALL_JSON_BYTES_MAX + 1, thread).await.unwrap_err();
        assert_eq!(rejection.code(), Code::ResourceExhausted);
        drop(taken);
        assert_ne!(
            limiter.parse(&Tenant::Unnamed, SMALL_JSON_BYTES_MAX + 1, thread).await.unwrap(),
            here
        );
        assert_eq!(limiter.permit.available_permits(), 1);
    }
}
