//! A group's log, with reads for replication limited in bytes.
//!
//! openraft limits a message only by its number of entries. Entries can be large, so a read for a
//! follower also stops after the entry that reaches `bytes_max`.
//!
//! It also publishes the latest vote, so that heartbeats can be answered without a lock of the log.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;

use everlog_raft_store::LogStore;
use futures::Stream;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use tokio::sync::watch;

use super::C;

/// Number of entries that are read at once while bytes are counted.
const PIECE_ENTRIES: u64 = 32;
/// Estimated size of an entry without its payload.
const ENTRY_BYTES: usize = 64;

#[derive(Clone)]
pub(super) struct Bounded {
    pub(super) log: LogStore,
    pub(super) bytes_max: usize,
    /// Set before the vote is saved, and so before any other node learns of it.
    pub(super) latest_vote: watch::Sender<Option<VoteOf<C>>>,
}

impl RaftLogReader<C> for Bounded {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<EntryOf<C>>, io::Error> {
        self.log.try_get_log_entries(range).await
    }

    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<EntryOf<C>, io::Error>> + OptionalSend {
        self.log.entries_stream(range).await
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>, io::Error> {
        self.log.read_vote().await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<EntryOf<C>>, io::Error> {
        read_limited(&mut self.log, start, end, self.bytes_max).await
    }
}

impl RaftLogStorage<C> for Bounded {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<C>, io::Error> {
        self.log.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Self {
        Self { log: self.log.get_log_reader().await, ..self.clone() }
    }

    async fn save_vote(&mut self, vote: &VoteOf<C>) -> Result<(), io::Error> {
        self.latest_vote.send_replace(Some(*vote));
        self.log.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        self.log.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<C>>, io::Error> {
        self.log.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf<C>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.log.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<C>>) -> Result<(), io::Error> {
        self.log.truncate_after(last).await
    }

    async fn purge(&mut self, upto: LogIdOf<C>) -> Result<(), io::Error> {
        self.log.purge(upto).await
    }
}

/// Reads consecutive entries from `start`.
async fn read_limited(
    log: &mut impl RaftLogReader<C>,
    start: u64,
    end: u64,
    bytes_max: usize,
) -> Result<Vec<EntryOf<C>>, io::Error> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut next = start;
    while next < end {
        let piece = log.try_get_log_entries(next..end.min(next + PIECE_ENTRIES)).await?;
        // After a conflict, openraft may purge what a replication stream is about to read. Entries
        // after a gap would be a fatal storage error on the follower. Without any, openraft sends a
        // heartbeat.
        if piece.first().is_none_or(|first| first.log_id.index != next) {
            break;
        }

        next += piece.len() as u64;
        for entry in piece {
            bytes += entry_bytes(&entry);
            found.push(entry);
            if bytes >= bytes_max {
                return Ok(found);
            }
        }
    }
    Ok(found)
}

pub(super) fn entry_bytes(entry: &EntryOf<C>) -> usize {
    ENTRY_BYTES
        + match &entry.payload {
            EntryPayload::Normal(payload) => payload.bytes.len(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;

    use super::*;

    /// A log of 100 entries, whose first index before each read is given.
    struct Purging(std::vec::IntoIter<u64>);

    impl RaftLogReader<C> for Purging {
        async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
            &mut self,
            range: R,
        ) -> Result<Vec<EntryOf<C>>, io::Error> {
            let indexes =
                (self.0.next().unwrap_or_default()..100).filter(|index| range.contains(index));
            let leader_id = openraft::vote::RaftLeaderId::new(1, 1);
            Ok(indexes
                .map(|index| EntryOf::<C>::new_blank(LogIdOf::<C>::new(leader_id, index)))
                .collect())
        }

        async fn read_vote(&mut self) -> Result<Option<VoteOf<C>>, io::Error> {
            Ok(None)
        }
    }

    #[tokio::test]
    async fn a_concurrent_purge_leaves_no_gap() -> Result<(), io::Error> {
        for (firsts, expected) in
            [(vec![0, 0], 10..60), (vec![14], 10..10), (vec![0, 45], 10..10 + PIECE_ENTRIES)]
        {
            let found = read_limited(&mut Purging(firsts.into_iter()), 10, 60, usize::MAX).await?;
            assert_eq!(
                Vec::from_iter(found.iter().map(|entry| entry.log_id.index)),
                Vec::from_iter(expected)
            );
        }
        Ok(())
    }
}
