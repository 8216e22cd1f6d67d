//! Room for what waits for other servers, shared so that silent destinations do not starve the others.
//!
//! A part of the room is reserved, and each destination may take only a few places there. So it takes many silent
//! destinations to fill it. The rest is common.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// This part of the room is reserved.
const RESERVED_PART: usize = 4;
/// One destination gets this part of what is reserved.
const RESERVED_DESTINATIONS: usize = 64;
/// One destination gets this part of the whole room.
const DESTINATION_PART: usize = 4;

pub(super) struct Room {
    places: usize,
    all: Places,
    /// A share lives while somebody has a place in it, or waits for one.
    shares: Mutex<HashMap<String, Weak<Places>>>,
}

struct Places {
    reserved: Arc<Semaphore>,
    common: Arc<Semaphore>,
}

/// It is free again when this is dropped.
pub(super) struct Place {
    _permits: [Option<OwnedSemaphorePermit>; 2],
    _share: Arc<Places>,
}

impl Places {
    fn new(all: usize, reserved: usize) -> Places {
        let common = all.saturating_sub(reserved);
        Places { reserved: Arc::new(Semaphore::new(reserved)), common: Arc::new(Semaphore::new(common)) }
    }
}

impl Room {
    pub(super) fn new(places: usize) -> Room {
        Room { places, all: Places::new(places, places.div_ceil(RESERVED_PART)), shares: Mutex::default() }
    }

    /// Waits for a place. The caller bounds the wait.
    pub(super) async fn place(&self, destination: String) -> Place {
        let share = self.share(destination);
        let permits = tokio::select! {
            biased;
            permits = take(share.reserved.clone(), self.all.reserved.clone()) => permits,
            permits = take(share.common.clone(), self.all.common.clone()) => permits,
        };
        Place { _permits: permits, _share: share }
    }

    fn share(&self, destination: String) -> Arc<Places> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = shares.get(&destination).and_then(Weak::upgrade) {
            return share;
        }
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
            let in_use = shares.len();
            shares.reserve(in_use);
        }
        let reserved = self.places.div_ceil(RESERVED_PART * RESERVED_DESTINATIONS);
        let share = Arc::new(Places::new(self.places.div_ceil(DESTINATION_PART), reserved));
        shares.insert(destination, Arc::downgrade(&share));
        share
    }

    /// All places that a destination gets without a wait.
    #[cfg(test)]
    pub(super) fn fill(&self, destination: &str) -> Vec<Place> {
        use futures::FutureExt as _;
        let place = || tokio::task::unconstrained(self.place(destination.to_owned())).now_or_never();
        std::iter::from_fn(place).collect()
    }
}

/// In this order: who waits for its share keeps no other destination waiting. Nobody closes these semaphores.
async fn take(share: Arc<Semaphore>, all: Arc<Semaphore>) -> [Option<OwnedSemaphorePermit>; 2] {
    [share.acquire_owned().await.ok(), all.acquire_owned().await.ok()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_destinations_leave_places_for_a_healthy_one() {
        let room = Room::new(1024);
        let mut silent: Vec<_> =
            (1..RESERVED_DESTINATIONS).map(|host| room.fill(&host.to_string())).collect();
        assert_eq!(silent[0].len(), 256);
        assert_eq!(room.fill("healthy").len(), 4);
        silent.push(room.fill("last"));
        assert_eq!(silent.iter().map(Vec::len).sum::<usize>(), 1024);
        assert!(room.fill("healthy").is_empty());
        drop(silent);
        assert_eq!(room.fill("healthy").len(), 256);
    }

    #[test]
    fn the_smallest_room_has_a_place() {
        assert_eq!(Room::new(1).fill("one").len(), 1);
    }

    #[test]
    fn shares_that_nobody_uses_are_forgotten() {
        let room = Room::new(4);
        for host in 0..1000 {
            drop(room.fill(&host.to_string()));
        }
        assert!(room.shares.lock().unwrap().len() < 100);
    }
}
