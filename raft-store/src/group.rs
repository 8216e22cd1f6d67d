//! One Raft group's view of the shared log: the implementation of openraft's `RaftLogStorage`.
//!
//! An entry is readable as soon as it is appended, and durable when the log writer calls back. The
//! newest entries are cached in memory with the value that their proposer attached; for older ones
//! only the location is kept.
//!
//! Invariant: the in-memory state and the log change together, under the group's lock. Records
//! therefore enter the queue in the order of the changes, and recovery always finds a state that
//! the group has been in.

mod entries;

use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{Stream, StreamExt as _, stream};
use openraft::{
    EntryPayload, OptionalSend, RaftLogReader,
    impls::leader_id_adv::LeaderId,
    storage::{IOFlushed, LogState, RaftLogStorage},
    type_config::alias::{EntryOf, LogIdOf, VoteOf},
};
use parking_lot::Mutex;

use crate::{
    Error, Key, LogCorruption,
    codec::{decode, decode_entry, encode, encode_entry},
    metadata::{LogId, Vote},
    types::Types,
    wal::{
        Batch, Location, Recovered, Wal,
        record::{self, Head, Kind},
    },
};
use entries::Entries;

/// The commit index is logged at most once per this many entries. After a restart the leader
/// supplies the exact value.
const COMMITTED_HINT_EVERY: u64 = 64;
/// Maximum size of one read from a segment.
const READ_BYTES_MAX: u64 = 1 << 20;
/// Largest gap of other groups' records that a read spans instead of splitting in two.
const READ_GAP_BYTES_MAX: u64 = 64 << 10;
/// Marks an entry as a placeholder. No election reaches this term.
const PLACEHOLDER_LEADER: LeaderId<u64, u64> = LeaderId { term: u64::MAX, node_id: u64::MAX };

/// The Raft log of one group. Cheap to clone.
#[derive(Clone)]
pub struct LogStore {
    group: u64,
    wal: Wal,
    key: Option<Key>,
    log: Arc<Mutex<GroupLog>>,
    /// Set when entries were purged, to trigger garbage collection of segments.
    purged: Arc<AtomicBool>,
}

struct GroupLog {
    vote: Option<VoteOf<Types>>,
    committed: Option<LogIdOf<Types>>,
    /// The last commit index that was written to the log.
    hinted: u64,
    purged: Option<LogIdOf<Types>>,
    last: Option<LogIdOf<Types>>,
    entries: Entries,
}

impl LogStore {
    pub(crate) fn new(
        group: u64,
        wal: Wal,
        recovered: Recovered,
        purged: Arc<AtomicBool>,
        key: Option<Key>,
    ) -> Result<LogStore, Error> {
        let damaged = |what| Error::Damaged { group, what };
        let log_id = |(_, body): &(u64, Vec<u8>)| decode::<LogId>(body).map(LogIdOf::<Types>::from);
        let meta = &recovered.meta;
        let purged_id = meta.purged.as_ref().map(log_id).transpose().map_err(damaged)?;
        let committed = meta.committed.as_ref().map(log_id).transpose().map_err(damaged)?;
        let vote = meta.vote.as_deref().map(decode::<Vote>).transpose().map_err(damaged)?;

        let log = GroupLog {
            vote: vote.map(Into::into),
            hinted: committed.map_or(0, |log_id| log_id.index),
            committed,
            purged: purged_id,
            last: purged_id,
            entries: Entries::new(recovered.first(), recovered.entries.into_values()),
        };
        let store = LogStore { group, wal, key, log: Arc::new(Mutex::new(log)), purged };

        // Only the record of the last entry has its log id.
        let last_location = store.log.lock().entries.locations().last().copied();
        if let Some(location) = last_location {
            let index = store.log.lock().entries.end() - 1;
            let last = store.read(index, &[location])?.pop().map(|entry| entry.log_id);
            store.log.lock().last = last;
        }
        Ok(store)
    }

    fn head(&self, kind: Kind, term: u64, index: u64) -> Head {
        Head { group: self.group, kind, term, index }
    }

    /// The last purged index and the last index.
    pub(crate) fn extent(&self) -> (Option<u64>, Option<u64>) {
        let log = self.log.lock();
        (log.purged.map(|log_id| log_id.index), log.last.map(|log_id| log_id.index))
    }

    /// The latest durable vote. It changes before any other node learns of a new one.
    pub fn vote(&self) -> Option<VoteOf<Types>> {
        self.log.lock().vote
    }

    pub(crate) fn last(&self) -> Option<LogIdOf<Types>> {
        self.log.lock().last
    }

    /// The id of the entry at an index, unless it is purged or cannot be read.
    pub fn log_id(&self, index: u64) -> Option<LogIdOf<Types>> {
        self.get(index..index + 1).ok()?.pop().map(|entry| entry.log_id)
    }

    /// Reads those entries of a range that are in the log.
    pub(crate) fn get(&self, range: Range<u64>) -> Result<Vec<EntryOf<Types>>, Error> {
        loop {
            let (first, locations, cached) = self.log.lock().entries.get(range.start, range.end);
            match self.read(first, &locations) {
                Ok(mut found) => {
                    found.extend(cached);
                    return Ok(found);
                }
                // The segment may have been removed by a concurrent purge, which is not damage.
                Err(_) if self.log.lock().entries.first() > first => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The oldest segment that holds an entry of this group, and the total size of its entries in
    /// bytes.
    pub(crate) fn live(&self) -> (Option<u64>, u64) {
        let log = self.log.lock();
        let written = log.entries.locations().filter(|location| location.is_written());
        let oldest = written.map(|location| location.segment).min();
        (oldest, log.entries.locations().map(|location| u64::from(location.bytes)).sum())
    }

    /// The index of the last entry that is stored in a segment before this one.
    pub(crate) fn last_before(&self, segment: u64) -> Option<u64> {
        let log = self.log.lock();
        let is_old = |location: &Location| location.is_written() && location.segment < segment;
        let from_end = log.entries.locations().rev().position(is_old)?;
        Some(log.entries.end() - 1 - from_end as u64)
    }

    /// Relocates one batch of entries from an old segment to the end of the log. Returns false if
    /// none are left.
    ///
    /// The group is locked while the copies are queued, so that no entry is copied after its
    /// truncation. It is not locked while they are read, because Raft needs the lock to answer
    /// heartbeats.
    pub(crate) fn move_from(&self, segment: u64) -> Result<bool, Error> {
        let mut bytes = 0;
        let mut fits = |location: &Location| {
            let before = bytes;
            bytes += u64::from(location.bytes);
            before < READ_BYTES_MAX
        };
        let is_old = |(_, location): &(u64, Location)| location.segment == segment;
        let locations: Vec<_> = self
            .log
            .lock()
            .entries
            .numbered()
            .filter(is_old)
            .take_while(|(_, location)| fits(location))
            .collect();
        if locations.is_empty() {
            return Ok(false);
        }

        let read = |(index, location): (u64, Location)| {
            Ok((index, self.wal.read(&location, location.bytes as usize)?))
        };
        let mut records = locations.into_iter().map(read).collect::<Result<Vec<_>, Error>>()?;

        // Some may have been truncated or purged during the read.
        let mut log = self.log.lock();
        records.retain(|(index, _)| {
            log.entries.slot(*index).is_some_and(|location| location.segment == segment)
        });
        if records.is_empty() {
            return Ok(true);
        }

        let mut moved = Vec::with_capacity(records.len());
        let mut batch = self.wal.batch();
        for (index, content) in &records {
            let entry = record::read(content).filter(|entry| self.is_entry(entry, *index));
            let entry = entry.ok_or_else(|| {
                self.unreadable(&Location { segment, ..Location::default() }, *index)
            })?;
            let head = self.head(Kind::Moved, entry.head.term, *index);
            moved.push((*index, batch.put(&head, |out| out.extend_from_slice(entry.body)) as u32));
        }
        self.wal.metrics().moved.fetch_add(moved.len() as u64, Ordering::Relaxed);

        let shared = self.log.clone();
        batch.submit(Some(Box::new(move |outcome| {
            if let Ok(first) = outcome {
                let mut log = shared.lock();
                log.entries.moved(&moved, segment, first);
            }
        })));
        Ok(true)
    }

    /// Reads the entry that a placeholder stands for. Returns any other entry as it is.
    pub(crate) async fn resolve(&mut self, entry: EntryOf<Types>) -> io::Result<EntryOf<Types>> {
        if entry.log_id.leader_id != PLACEHOLDER_LEADER {
            return Ok(entry);
        }
        let index = entry.log_id.index;
        let found = self.try_get_log_entries(index..=index).await?.pop();
        found.ok_or_else(|| {
            io::Error::other(format!("cannot apply entry {index}: it is not in the log"))
        })
    }

    /// Drops the values that proposers attached to applied entries.
    pub(crate) fn release(&self, applied: u64) {
        self.log.lock().entries.release(applied);
    }

    /// Empties the entry cache. Called after a checkpoint; followers then read older entries from
    /// disk.
    pub(crate) fn clear_cache(&self) {
        self.log.lock().entries.evict(0);
    }

    /// Panics unless every entry after the last purged one is in the cache or in a segment.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        let log = self.log.lock();
        let after = |log_id: Option<LogIdOf<Types>>| log_id.map_or(0, |log_id| log_id.index + 1);
        assert_eq!(
            log.entries.first(),
            after(log.purged),
            "the entries begin after the last purged one"
        );
        assert_eq!(log.entries.end(), after(log.last), "the entries end with the last log id");

        log.entries.check_invariants();
        for location in log.entries.locations().filter(|location| location.is_written()) {
            self.wal.check_location(location);
        }
    }

    /// Queues a record without waiting for it to become durable.
    fn submit(&self, head: &Head, body: &[u8]) {
        let mut batch = self.wal.batch();
        batch.put(head, |out| out.extend_from_slice(body));
        batch.submit(None);
    }

    /// Logs the commit index if it is due, and never ahead of the entries.
    fn hint(&self, log: &mut GroupLog, batch: &mut Batch<'_>) -> Result<(), io::Error> {
        let Some(committed) = log.committed else { return Ok(()) };
        let is_due = committed.index >= log.hinted + COMMITTED_HINT_EVERY;
        if is_due && log.last.is_some_and(|last| committed.index <= last.index) {
            let body = encode(&LogId::from(committed))?;
            let head = self.head(Kind::Committed, committed.leader_id.term, committed.index);
            batch.put(&head, |out| out.extend_from_slice(&body));
            log.hinted = committed.index;
        }
        Ok(())
    }

    /// Reads consecutive entries from their locations.
    fn read(&self, first: u64, locations: &[Location]) -> Result<Vec<EntryOf<Types>>, Error> {
        let mut found = Vec::with_capacity(locations.len());
        while found.len() < locations.len() {
            let left = &locations[found.len()..];
            let (count, bytes) = readable_at_once(left);
            let content = self.wal.read(&left[0], bytes as usize)?;

            for location in &left[..count] {
                let index = first + found.len() as u64;
                let at = (location.offset - left[0].offset) as usize;
                let entry = content
                    .get(at..)
                    .and_then(record::read)
                    .filter(|entry| self.is_entry(entry, index));
                let entry = entry.ok_or_else(|| self.unreadable(location, index))?;

                let decoded = decode_entry(&entry.head, entry.body, self.key);
                found.push(decoded.map_err(|error| {
                    self.wal.damaged(location, LogCorruption::Undecodable(error))
                })?);
            }
        }
        Ok(found)
    }

    fn is_entry(&self, record: &record::Read<'_>, index: u64) -> bool {
        let is_kind = matches!(record.head.kind, Kind::Entry | Kind::Moved);
        is_kind && (record.head.group, record.head.index) == (self.group, index)
    }

    fn unreadable(&self, location: &Location, index: u64) -> Error {
        self.wal.damaged(location, LogCorruption::Entry { group: self.group, index })
    }
}

/// The number of leading locations that one read should cover, and the size of that read.
fn readable_at_once(locations: &[Location]) -> (usize, u64) {
    let first = locations[0];
    let mut end = first.offset + u64::from(first.bytes);

    let mut count = 1;
    for location in &locations[1..] {
        let next_end = location.offset + u64::from(location.bytes);
        let is_near = location.segment == first.segment
            && (end..=end + READ_GAP_BYTES_MAX).contains(&location.offset)
            && next_end - first.offset <= READ_BYTES_MAX;
        if !is_near {
            break;
        }
        end = next_end;
        count += 1;
    }
    (count, end - first.offset)
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

fn placeholder(index: u64) -> EntryOf<Types> {
    let log_id = LogIdOf::<Types> { leader_id: PLACEHOLDER_LEADER, index };
    EntryOf::<Types> { log_id, payload: EntryPayload::Blank }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<EntryOf<Types>>, io::Error> {
        Ok(self.get(half_open(&range))?)
    }

    /// Reads entries for the state machine.
    ///
    /// openraft reads up to 1,024 entries ahead of it, whatever their size, so a follower that
    /// appends faster than it applies would hold its whole backlog in memory. Beyond the size of
    /// the entry cache, openraft therefore gets placeholders, of which it uses only the index. The
    /// state machine [resolves](LogStore::resolve) them.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<EntryOf<Types>, io::Error>> + OptionalSend {
        let range = half_open(&range);
        let bytes_max = self.wal.options().cached_bytes_max;
        if self.log.lock().entries.unapplied_exceed(range.end, bytes_max) {
            return stream::iter(range.map(placeholder).map(Ok)).left_stream();
        }

        let entries = match self.try_get_log_entries(range).await {
            Ok(entries) => entries.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        };
        stream::iter(entries).right_stream()
    }

    async fn read_vote(&mut self) -> Result<Option<VoteOf<Types>>, io::Error> {
        Ok(self.log.lock().vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let log = self.log.lock();
        Ok(LogState { last_purged_log_id: log.purged, last_log_id: log.last })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> Result<(), io::Error> {
        let body = encode(&Vote::from(*vote))?;

        let (sender, durable) = tokio::sync::oneshot::channel();
        {
            let mut batch = self.wal.batch();
            batch.put(&self.head(Kind::Vote, 0, 0), |out| out.extend_from_slice(&body));
            batch.submit(Some(Box::new(move |outcome| {
                let _ = sender.send(outcome.map(|_| ()));
            })));
        }

        durable.await.map_err(|_| Error::Closed)??;
        self.log.lock().vote = Some(*vote);
        Ok(())
    }

    /// Updates only memory. The value is logged with a later append, and never causes a sync of its
    /// own.
    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> Result<(), io::Error> {
        self.log.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogIdOf<Types>>, io::Error> {
        Ok(self.log.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = EntryOf<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.wal.wait_for_capacity().await;
        let mut log = self.log.lock();
        let first = log.entries.end();
        let ticket = log.entries.ticket();

        let mut batch = self.wal.batch();
        for entry in entries {
            let log_id = entry.log_id;
            if log_id.index != log.entries.end() && !log.entries.begin_at(log_id.index) {
                return Err(io::Error::other(format!(
                    "entry {} cannot follow entry {} of group {}",
                    log_id.index,
                    log.entries.end().wrapping_sub(1),
                    self.group
                )));
            }

            let mut encoded = Ok(());
            let head = self.head(Kind::Entry, log_id.leader_id.term, log_id.index);
            let bytes =
                batch.put(&head, |out| encoded = encode_entry(&head, &entry, self.key, out));
            encoded?;
            log.entries.push(entry, bytes as u32, ticket);
            log.last = Some(log_id);
        }

        // An empty log may have begun at a later index.
        let first = first.max(log.entries.first());
        let count = log.entries.end() - first;
        self.hint(&mut log, &mut batch)?;

        let cached_bytes_max = self.wal.options().cached_bytes_max;
        let shared = self.log.clone();
        batch.submit(Some(Box::new(move |outcome| {
            let outcome = outcome.map(|location| {
                let mut log = shared.lock();
                log.entries.written(first, count, location, ticket);
                log.entries.evict(cached_bytes_max);
            });
            callback.io_completed(outcome);
        })));
        Ok(())
    }

    /// Does not wait for durability. Any later append becomes durable after the truncation; without
    /// one, nothing has been acknowledged that depends on it.
    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> Result<(), io::Error> {
        let from = last.map_or(0, |last| last.index + 1);
        let mut log = self.log.lock();
        if from < log.entries.end() {
            log.entries.truncate(from);
            log.last = last.or(log.purged);
            self.submit(&self.head(Kind::Truncate, 0, from), &[]);
        }
        Ok(())
    }

    /// Does not wait for durability. Entries that reappear after a power cut are purged again.
    async fn purge(&mut self, log_id: LogIdOf<Types>) -> Result<(), io::Error> {
        let body = encode(&LogId::from(log_id))?;
        let mut log = self.log.lock();
        if log.purged.is_some_and(|purged| purged.index >= log_id.index) {
            return Ok(());
        }

        log.entries.purge(log_id.index + 1);
        log.purged = Some(log_id);
        if log.last.is_none_or(|last| last.index <= log_id.index) {
            log.last = Some(log_id);
        }

        self.submit(&self.head(Kind::Purge, log_id.leader_id.term, log_id.index), &body);
        self.purged.store(true, Ordering::Release);
        Ok(())
    }
}
