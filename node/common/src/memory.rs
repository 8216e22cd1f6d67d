//! The memory budget of a node: its limit, and the shares of the consumers that grow with the load.

mod pool;

use everlog_raft_store::platform;

pub use self::pool::{MemoryPool, Reservation};

/// The memory that a node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    pub limit_bytes: u64,
}

impl MemoryBudget {
    /// The budget for a `memory_limit`. 0 means the limit of the process's cgroup, or else the
    /// physical memory. There is no limit on a system that reports neither.
    pub fn new(memory_limit: u64) -> MemoryBudget {
        let limit_bytes =
            if memory_limit > 0 { Some(memory_limit) } else { platform::available_memory_bytes() };
        MemoryBudget { limit_bytes: limit_bytes.unwrap_or(i64::MAX as u64) }
    }

    /// The limit of the stored tasks that all shards together offer to their queues. One node may
    /// own all those queues. Beyond it, the windows over the backlogs shrink.
    pub fn offered_bytes(self) -> usize {
        saturate((self.limit_bytes / 8).min(256 << 20))
    }

    /// The limit of the idle workflows that all shards together cache. Beyond it, the least
    /// recently used is evicted.
    pub fn workflow_cache_bytes(self) -> usize {
        saturate((self.limit_bytes / 32).min(64 << 20))
    }

    /// The limit of the states that one namespace pins in all shards, for workers and again for
    /// long polls.
    pub fn pinned_bytes(self) -> usize {
        saturate(self.limit_bytes / 4)
    }

    /// The limit of the task queues, without their stored tasks.
    pub fn queue_bytes(self) -> usize {
        saturate((self.limit_bytes / 2).min(1792 << 20))
    }

    /// The limit of each of these: outgoing messages, outgoing calls, and Nexus requests that wait
    /// for workers. Those beyond it are dropped, and their senders repeat them.
    pub fn message_bytes(self) -> usize {
        saturate((self.limit_bytes / 16).clamp(64 << 20, 1 << 30))
    }

    /// The limit of the requests in flight, each of which is in memory in several forms.
    pub fn request_bytes(self) -> usize {
        saturate(self.limit_bytes / 8)
    }

    /// The limit of `store.checkpoint_bytes`. While one memtable is flushed, the next may grow to
    /// twice that size.
    pub fn memtable_bytes(self) -> usize {
        saturate(self.limit_bytes / 32)
    }

    /// The limit of the histories that resets and imports have read, with their copies. Further
    /// ones wait, and a larger one runs alone.
    pub fn prefetched_bytes(self) -> usize {
        saturate((self.limit_bytes / 8).min(256 << 20))
    }

    /// The limit of the block indexes and Bloom filters of the SSTables, including those of a
    /// table that is being written. Near it, new tables get fewer filters and larger blocks.
    pub fn sstable_meta_bytes(self) -> usize {
        saturate(self.limit_bytes / 4)
    }

    /// The limit of `store.cache_bytes`.
    pub fn cache_bytes(self) -> u64 {
        self.limit_bytes / 32
    }
}

fn saturate(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}
