//! Memory that work reserves before it reads, and for which it waits in the order of arrival.
//!
//! Work must not wait for a pool while it holds a reservation of that pool, or it could deadlock.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::weak_map::WeakMap;

/// Memory is counted in these units.
const PERMIT_BYTES: usize = 1 << 10;
/// The capacity divided by this is the part that one namespace leaves to the others.
const LEFT_DIVISOR: u32 = 4;

pub struct MemoryPool {
    /// In permits.
    capacity: u32,
    all: Arc<Semaphore>,
    /// A share lives while one of its permits is held or awaited.
    shares: WeakMap<Semaphore>,
}

/// Reserved memory, which is released on drop.
#[must_use = "the memory is released when this is dropped"]
pub struct Reservation {
    _permits: [OwnedSemaphorePermit; 2],
}

impl MemoryPool {
    pub fn new(bytes: usize) -> MemoryPool {
        let capacity = permits(bytes);
        let all = Arc::new(Semaphore::new(capacity as usize));
        MemoryPool { capacity, all, shares: WeakMap::default() }
    }

    /// Waits until `bytes` are free. More than a namespace's share are granted once a whole share
    /// is free, so that no two such jobs run at once, and none stops the small ones of others.
    pub async fn reserve(&self, namespace_id: &str, bytes: usize) -> Reservation {
        let share_max = self.capacity - self.capacity / LEFT_DIVISOR;
        let share = self.shares.get_or_create(namespace_id, || Semaphore::new(share_max as usize));

        // The share comes first, so that no namespace waits for all the waiters of another.
        let wanted = permits(bytes).min(share_max);
        let of_share = share.acquire_many_owned(wanted).await;
        let of_all = self.all.clone().acquire_many_owned(wanted).await;
        Reservation { _permits: [of_share, of_all].map(|it| it.expect("they are never closed")) }
    }
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_namespace_waits_at_its_share_and_others_pass_its_waiters() {
        let pool = MemoryPool::new(4 * MIB);
        let reserve = || pool.reserve("greedy", MIB).now_or_never();
        let mut held: Vec<_> = std::iter::from_fn(reserve).collect();
        assert_eq!(held.len(), 3);

        let mut waiting = pool.reserve("greedy", MIB).boxed();
        assert!((&mut waiting).now_or_never().is_none());
        assert!(pool.reserve("modest", MIB).now_or_never().is_some());

        held.pop();
        assert!(waiting.now_or_never().is_some());
    }

    #[test]
    fn work_that_exceeds_a_share_runs_beside_small_work_only() {
        let pool = MemoryPool::new(4 * MIB);
        let large = pool.reserve("a", 2 * MIB).now_or_never().unwrap();
        let mut huge = pool.reserve("b", usize::MAX).boxed();
        assert!((&mut huge).now_or_never().is_none());

        drop(large);
        let huge = huge.now_or_never().unwrap();
        assert!(pool.reserve("a", MIB).now_or_never().is_some());
        assert!(pool.reserve("a", usize::MAX).now_or_never().is_none());

        // The waiter that has just left holds nothing.
        drop(huge);
        assert!(pool.reserve("a", usize::MAX).now_or_never().is_some());
    }
}
