//! The memory of reads whose responses may be large.
//!
//! The size of a response is known only once it is in memory, which is too late to limit it. So such
//! a read first reserves the most that it can take, and waits if that is not free. It holds the
//! reservation until the port charges its response.

use std::{pin::pin, sync::Arc};

use everlog_admission::give_up_seats;
use everlog_common::memory::{MemoryPool, Reservation};
use everlog_engine::visibility::QUERY_MEMORY_FACTOR;
use futures::future::poll_immediate;
use parking_lot::Mutex;

use crate::backend::LIST_BYTES_MAX;

/// The copies of a page that exist at once: as it is stored, as a message, and encoded.
pub(crate) const PAGE_COPIES: usize = 3;
/// The memory of a page of a list, of the event log or of the archive.
pub(crate) const PAGE_BYTES: usize = PAGE_COPIES * LIST_BYTES_MAX;
/// The memory of a count without groups.
const COUNT_BYTES: usize = 64 << 10;
/// The range of the size of each pool. In the smallest, a namespace leaves a page to the others.
const POOL_BYTES_MIN: usize = 64 << 20;
const POOL_BYTES_MAX: usize = 1 << 30;

/// The source of a read. Each has a pool of its own, so that one that hangs blocks no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    AllShards,
    History,
    Archive,
}

/// The pools of a node, by [`Source`].
pub(crate) struct ReadPools([MemoryPool; 3]);

/// The reservation of one call, which outlives its handler.
#[derive(Clone, Default)]
pub(crate) struct ReadSlot(Arc<Mutex<Option<Reservation>>>);

impl ReadSlot {
    pub(crate) fn release(&self) {
        *self.0.lock() = None;
    }
}

impl ReadPools {
    /// `memory` is the part of the memory limit that is meant for requests.
    pub(super) fn new(memory: usize) -> ReadPools {
        let bytes = memory.clamp(POOL_BYTES_MIN, POOL_BYTES_MAX);
        ReadPools(std::array::from_fn(|_| MemoryPool::new(bytes)))
    }

    /// Replaces the reservation of a call.
    pub(crate) async fn reserve(
        &self,
        slot: &ReadSlot,
        namespace_id: &str,
        source: Source,
        bytes: usize,
    ) {
        slot.release();
        let mut reserving = pin!(self.0[source as usize].reserve(namespace_id, bytes));
        let reservation = match poll_immediate(&mut reserving).await {
            Some(reservation) => reservation,
            None => {
                give_up_seats();
                reserving.await
            }
        };
        *slot.0.lock() = Some(reservation);
    }
}

/// The memory to reserve for an encoded request before its handler runs. The handlers of histories
/// and of the event log reserve for themselves, because they may wait before they read.
pub(crate) fn demand(operation: &str, message: &[u8]) -> Option<(Source, usize)> {
    let (source, bytes) = match operation {
        "ListWorkflowExecutions"
        | "ScanWorkflowExecutions"
        | "ListOpenWorkflowExecutions"
        | "ListClosedWorkflowExecutions"
        | "ListActivityExecutions"
        | "ListNexusOperationExecutions"
        | "ListSchedules"
        | "ListWorkers"
        | "CountWorkers" => (Source::AllShards, PAGE_BYTES),
        "CountWorkflowExecutions"
        | "CountActivityExecutions"
        | "CountNexusOperationExecutions"
        | "CountSchedules" => {
            // A count may take minutes, so it reserves a page only if it may need one.
            let has_groups = message.array_windows::<6>().any(|[word @ .., next]| {
                word.eq_ignore_ascii_case(b"group") && next.is_ascii_whitespace()
            });
            (Source::AllShards, if has_groups { PAGE_BYTES } else { COUNT_BYTES })
        }
        "ListArchivedWorkflowExecutions" => (Source::Archive, PAGE_BYTES),
        _ => return None,
    };
    Some((source, bytes + QUERY_MEMORY_FACTOR * message.len()))
}
