//! The read cache of the process. It holds uncompressed blocks of SSTables, and single values of
//! the value log.
//!
//! A block holds a few dozen adjacent rows, and reads have locality: a lookup of one row is often
//! followed by one of the next, such as the timers of a time slot or the rows of a run.

use std::sync::{
    LazyLock,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

use crate::Error;

/// Capacity of the cache. Beyond it, items are evicted.
const BYTES_MAX: u64 = 32 << 20;
const ITEMS_EXPECTED: usize = 8 << 10;
/// The approximate overhead of an item, in bytes.
const ITEM_BYTES: u64 = 128;

static ITEMS: LazyLock<Cache<(CacheId, u64), Bytes, ByBytes>> =
    LazyLock::new(|| Cache::with_weighter(ITEMS_EXPECTED, BYTES_MAX, ByBytes));

/// Identifies an SSTable or a value log within this process. File names cannot serve, because they
/// are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct CacheId(u64);

impl CacheId {
    pub(super) fn new() -> CacheId {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        CacheId(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns a cached item, or calls `read` and caches the result.
    pub(super) fn get(
        self,
        item: u64,
        read: impl FnOnce() -> Result<Bytes, Error>,
    ) -> Result<Bytes, Error> {
        // Two readers may both miss. If one waited for the other, it would block a worker of the
        // runtime.
        if let Some(found) = ITEMS.get(&(self, item)) {
            return Ok(found);
        }
        read().inspect(|bytes| ITEMS.insert((self, item), bytes.clone()))
    }
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<(CacheId, u64), Bytes> for ByBytes {
    fn weight(&self, _: &(CacheId, u64), item: &Bytes) -> u64 {
        ITEM_BYTES + item.len() as u64
    }
}
