//! The block cache, shared by all SSTables of the process.
//!
//! A block holds a few dozen adjacent rows, and reads have locality: a lookup of one row is often followed by one of
//! the next, such as the timers of a time slot or the rows of a run.

use std::sync::{
    LazyLock,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

use crate::Error;

/// The capacity, in uncompressed bytes.
const BYTES_MAX: u64 = 32 << 20;
const BLOCKS_EXPECTED: usize = 4 << 10;

static BLOCKS: LazyLock<Cache<(TableId, usize), Bytes, ByBytes>> =
    LazyLock::new(|| Cache::with_weighter(BLOCKS_EXPECTED, BYTES_MAX, ByBytes));

/// Identifies a table within this process. File names cannot serve, because they are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct TableId(u64);

impl TableId {
    pub(super) fn new() -> TableId {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        TableId(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<(TableId, usize), Bytes> for ByBytes {
    fn weight(&self, _: &(TableId, usize), block: &Bytes) -> u64 {
        block.len().max(1) as u64
    }
}

/// Returns a cached block, or calls `read` and caches the result.
pub(super) fn block(
    table: TableId,
    block: usize,
    read: impl FnOnce() -> Result<Bytes, Error>,
) -> Result<Bytes, Error> {
    // Two readers may both miss. If one waited for the other, it would block a worker of the runtime.
    if let Some(found) = BLOCKS.get(&(table, block)) {
        return Ok(found);
    }
    read().inspect(|rows| BLOCKS.insert((table, block), rows.clone()))
}
