//! A concurrency limit with a bulkhead for each key, such as a namespace or a destination, so that
//! busy or unresponsive ones do not starve the others.
//!
//! A fraction of the permits is reserved, and each key may hold only a few of those, so it takes
//! many keys to exhaust them. The remaining permits are common.

use std::sync::Arc;

use everlog_common::weak_map::WeakMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One in this many permits is reserved.
const RESERVED_DIVISOR: usize = 4;
/// A key may hold one in this many of the reserved permits.
const RESERVED_KEYS: usize = 64;

pub struct PermitPool {
    capacity: usize,
    /// The permits that one key may hold.
    key_max: usize,
    all: Semaphores,
    /// A share lives while one of its permits is held or awaited.
    shares: WeakMap<Semaphores>,
}

struct Semaphores {
    reserved: Arc<Semaphore>,
    common: Arc<Semaphore>,
}

/// Released on drop.
pub struct Permit {
    _permits: [Option<OwnedSemaphorePermit>; 2],
    _share: Arc<Semaphores>,
}

impl Semaphores {
    fn new(all: usize, reserved: usize) -> Semaphores {
        let common = all.saturating_sub(reserved);
        Semaphores {
            reserved: Arc::new(Semaphore::new(reserved)),
            common: Arc::new(Semaphore::new(common)),
        }
    }
}

impl PermitPool {
    pub fn new(capacity: usize, key_max: usize) -> PermitPool {
        let all = Semaphores::new(capacity, capacity.div_ceil(RESERVED_DIVISOR));
        PermitPool { capacity, key_max, all, shares: WeakMap::default() }
    }

    /// A pool in which one key may hold three quarters of the permits.
    pub(super) fn for_namespaces(capacity: usize) -> PermitPool {
        PermitPool::new(capacity, capacity - capacity / RESERVED_DIVISOR)
    }

    pub async fn acquire(&self, key: &str) -> Permit {
        let reserved = self.capacity.div_ceil(RESERVED_DIVISOR * RESERVED_KEYS);
        let share = self.shares.get_or_create(key, || Semaphores::new(self.key_max, reserved));
        let permits = tokio::select! {
            biased;
            permits = acquire_both(share.reserved.clone(), self.all.reserved.clone()) => permits,
            permits = acquire_both(share.common.clone(), self.all.common.clone()) => permits,
        };
        Permit { _permits: permits, _share: share }
    }

    /// Acquires all permits that a key can get without waiting.
    #[cfg(test)]
    fn fill(&self, key: &str) -> Vec<Permit> {
        use futures::FutureExt as _;
        let try_acquire = || tokio::task::unconstrained(self.acquire(key)).now_or_never();
        std::iter::from_fn(try_acquire).collect()
    }
}

/// Acquires the key's permit first, so that its waiters block no other key. The semaphores are
/// never closed.
async fn acquire_both(
    share: Arc<Semaphore>,
    all: Arc<Semaphore>,
) -> [Option<OwnedSemaphorePermit>; 2] {
    [share.acquire_owned().await.ok(), all.acquire_owned().await.ok()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_destinations_leave_permits_for_a_healthy_one() {
        let pool = PermitPool::new(1024, 256);
        let mut unresponsive: Vec<_> =
            (1..RESERVED_KEYS).map(|host| pool.fill(&host.to_string())).collect();
        assert_eq!(unresponsive[0].len(), 256);
        assert_eq!(pool.fill("healthy").len(), 4);
        unresponsive.push(pool.fill("last"));
        assert_eq!(unresponsive.iter().map(Vec::len).sum::<usize>(), 1024);
        assert!(pool.fill("healthy").is_empty());
        drop(unresponsive);
        assert_eq!(pool.fill("healthy").len(), 256);
    }

    #[test]
    fn a_namespace_does_not_wait_behind_the_waiters_of_another() {
        use futures::FutureExt as _;
        for (capacity, share) in [(2, 2), (128, 96)] {
            let pool = PermitPool::for_namespaces(capacity);
            let mut held = pool.fill("greedy");
            assert_eq!(held.len(), share);
            let (mut greedy, mut modest) =
                (pool.acquire("greedy").boxed(), pool.acquire("modest").boxed());
            assert!((&mut greedy).now_or_never().is_none());
            let at_once = (&mut modest).now_or_never();
            assert_eq!(at_once.is_some(), share < capacity);
            held.pop();
            let _next = (&mut greedy).now_or_never();
            assert!(at_once.or_else(|| modest.now_or_never()).is_some());
        }
    }

    #[test]
    fn the_smallest_pool_has_a_permit() {
        assert_eq!(PermitPool::new(1, 1).fill("one").len(), 1);
    }
}
