//! A concurrency limit for outgoing requests, with a bulkhead per destination, so that unresponsive destinations do not
//! starve the others.
//!
//! A fraction of the permits is reserved, and each destination may hold only a few of those, so it takes many
//! unresponsive destinations to exhaust them. The remaining permits are common.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// One in this many permits is reserved.
const RESERVED_DIVISOR: usize = 4;
/// A destination may hold one in this many of the reserved permits.
const RESERVED_DESTINATIONS: usize = 64;
/// A destination may hold one in this many of all permits.
const DESTINATION_DIVISOR: usize = 4;

pub(super) struct PermitPool {
    capacity: usize,
    all: Semaphores,
    /// By destination. A share lives while one of its permits is held or awaited.
    shares: Mutex<HashMap<String, Weak<Semaphores>>>,
}

struct Semaphores {
    reserved: Arc<Semaphore>,
    common: Arc<Semaphore>,
}

/// Released on drop.
pub(super) struct Permit {
    _permits: [Option<OwnedSemaphorePermit>; 2],
    _share: Arc<Semaphores>,
}

impl Semaphores {
    fn new(all: usize, reserved: usize) -> Semaphores {
        let common = all.saturating_sub(reserved);
        Semaphores { reserved: Arc::new(Semaphore::new(reserved)), common: Arc::new(Semaphore::new(common)) }
    }
}

impl PermitPool {
    pub(super) fn new(capacity: usize) -> PermitPool {
        PermitPool {
            capacity,
            all: Semaphores::new(capacity, capacity.div_ceil(RESERVED_DIVISOR)),
            shares: Mutex::default(),
        }
    }

    /// Waits for a permit. The caller must apply a timeout.
    pub(super) async fn acquire(&self, destination: String) -> Permit {
        let share = self.share(destination);
        let permits = tokio::select! {
            biased;
            permits = acquire_both(share.reserved.clone(), self.all.reserved.clone()) => permits,
            permits = acquire_both(share.common.clone(), self.all.common.clone()) => permits,
        };
        Permit { _permits: permits, _share: share }
    }

    fn share(&self, destination: String) -> Arc<Semaphores> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = shares.get(&destination).and_then(Weak::upgrade) {
            return share;
        }
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
            let in_use = shares.len();
            shares.reserve(in_use);
        }
        let reserved = self.capacity.div_ceil(RESERVED_DIVISOR * RESERVED_DESTINATIONS);
        let share = Arc::new(Semaphores::new(self.capacity.div_ceil(DESTINATION_DIVISOR), reserved));
        shares.insert(destination, Arc::downgrade(&share));
        share
    }

    /// Acquires all permits that a destination can get without waiting.
    #[cfg(test)]
    pub(super) fn fill(&self, destination: &str) -> Vec<Permit> {
        use futures::FutureExt as _;
        let try_acquire = || tokio::task::unconstrained(self.acquire(destination.to_owned())).now_or_never();
        std::iter::from_fn(try_acquire).collect()
    }
}

/// Acquires the destination's permit first, so that its waiters block no other destination. The semaphores are never
/// closed.
async fn acquire_both(share: Arc<Semaphore>, all: Arc<Semaphore>) -> [Option<OwnedSemaphorePermit>; 2] {
    [share.acquire_owned().await.ok(), all.acquire_owned().await.ok()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_destinations_leave_permits_for_a_healthy_one() {
        let pool = PermitPool::new(1024);
        let mut unresponsive: Vec<_> =
            (1..RESERVED_DESTINATIONS).map(|host| pool.fill(&host.to_string())).collect();
        assert_eq!(unresponsive[0].len(), 256);
        assert_eq!(pool.fill("healthy").len(), 4);
        unresponsive.push(pool.fill("last"));
        assert_eq!(unresponsive.iter().map(Vec::len).sum::<usize>(), 1024);
        assert!(pool.fill("healthy").is_empty());
        drop(unresponsive);
        assert_eq!(pool.fill("healthy").len(), 256);
    }

    #[test]
    fn the_smallest_pool_has_a_permit() {
        assert_eq!(PermitPool::new(1).fill("one").len(), 1);
    }

    #[test]
    fn unused_shares_are_dropped() {
        let pool = PermitPool::new(4);
        for host in 0..1000 {
            drop(pool.fill(&host.to_string()));
        }
        assert!(pool.shares.lock().unwrap().len() < 100);
    }
}
