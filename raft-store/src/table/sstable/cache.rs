//! Blocks that were read lately, of all tables of this process.
//!
//! A block is some dozens of neighbours, and who looks for a row often comes back for the next one: the wake-ups of a
//! slot, the rows of a run.

use std::sync::{
    LazyLock,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

use crate::Error;

/// Of the blocks, as they were before they were compressed.
const BYTES_MAX: u64 = 32 << 20;
const BLOCKS_EXPECTED: usize = 4 << 10;

static BLOCKS: LazyLock<Cache<(TableId, usize), Bytes, ByBytes>> =
    LazyLock::new(|| Cache::with_weighter(BLOCKS_EXPECTED, BYTES_MAX, ByBytes));

/// Tells the tables of this process apart. Numbers of files come again.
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

/// A block of a table, which is read if it is not here.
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
