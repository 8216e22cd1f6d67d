//! The key layout of the state tables, and the interface through which applying an entry writes to
//! them.
//!
//! Every key starts with its slot, so slots can move to another shard without rewriting. Visibility
//! and task rows use the block of the slot instead (`SlotId::block`). All rows of a change are
//! written atomically, so indexes, wake-ups and history are always consistent. Strings in keys are
//! length-prefixed, so no id is a prefix of another.

use std::{fmt::Debug, sync::Arc};

use everlog_types::{
    id::{NamespaceId, SlotId},
    key::{RunKey, WorkflowKey},
    time::Time,
};

use crate::base::{codec::CodecError, field::Visitor};

/// The kind of a row: the key byte that follows the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    /// Quarantined entities, with the reason.
    Quarantine = b'A',
    /// Counters of stored bytes.
    Usage = b'B',
    /// Open runs with a long or large history, by its size.
    LargeHistory = b'G',
    /// Workflow id to its latest run.
    Current = b'C',
    /// The state of a worker deployment.
    Deployment = b'D',
    /// The event log of a namespace in a block, by sequence number.
    EventLog = b'E',
    /// The head of that event log: whether it is enabled, and its range of sequence numbers.
    EventLogHead = b'F',
    /// The large events of that event log, by sequence number.
    EventLogBody = b'e',
    /// The [marks](super::backup_mark) of a shard's latest backups.
    BackupMark = b'b',
    /// Closed runs that are waiting to be archived, by close time.
    Unarchived = b'a',
    /// The state of a run that a reset is still creating.
    Draft = b'd',
    /// The derived rows that each state has written.
    Footprint = b'f',
    /// The version of a block's derived rows, and the progress of their rebuild.
    DerivedVersion = b'g',
    /// The large fields of the states of all kinds.
    Overflow = b'o',
    /// The state of a run.
    Execution = b'X',
    /// History events of a run, one row per change.
    History = b'H',
    /// The secondary index of runs, by field and value.
    Index = b'I',
    /// The marks of the runs that were imported while they were open.
    ImportMark = b'i',
    /// Visibility rows of schedules, in list order.
    ScheduleList = b'L',
    /// Run counts.
    Tally = b'n',
    /// The counts of runs that were stored before all fields were indexed. A rebuild removes them.
    UnindexedTally = b'N',
    /// Runs that a new leader must load: they have pending messages, updates, a sticky task or a
    /// lease. That includes standalone activities.
    PendingWork = b'O',
    /// Runs that are stuck, by group and age.
    Problem = b'P',
    /// The number of those runs in each group.
    ProblemCount = b'p',
    /// Tasks that wait for a worker, in dispatch order.
    Task = b'Q',
    /// The number of those tasks in each backlog.
    TaskCount = b'R',
    /// The state of a schedule.
    Schedule = b'S',
    /// Schedules by their next wake-up time.
    ScheduleWake = b'T',
    /// Records of the audit log, by time.
    Audit = b'U',
    /// Visibility rows of runs, in list order.
    Visibility = b'V',
    /// Runs by their next wake-up time.
    Wake = b'W',
    /// A time after which no wake-up row of a block was written.
    WakeWatermark = b'm',
    /// The tickets of semaphores.
    Semaphore = b'Y',
    /// Semaphores with waiters or unconfirmed grants.
    SemaphoreWake = b'Z',
    // The corresponding rows of standalone executions.
    /// Id to its latest run.
    StandaloneCurrent = b'c',
    /// Visibility rows, in list order.
    StandaloneList = b'v',
    /// Executions by their next wake-up time.
    StandaloneWake = b'w',
    /// The state of a standalone execution.
    Standalone = b'x',
}

/// A state that the memtable holds as a value. It is encoded only if it is still current at the
/// next checkpoint.
pub trait StoredState: Send + Sync + Clone + 'static {
    /// Passes each field that may [overflow](super::overflow) to the visitor.
    fn fields(visitor: &mut impl Visitor<Self>);
    fn encode(&self) -> Vec<u8>;
    fn decode(bytes: &[u8]) -> Result<Self, CodecError>;
    /// The memory that the decoded state takes, payloads included.
    fn heap_bytes(&self) -> usize;
    /// A hash by which replicas compare the state.
    fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.encode())
    }
}

/// The state tables while an entry is applied. Point reads see the entry's own writes.
pub trait Rows {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>>;
    fn state<S: StoredState>(&self, key: &[u8]) -> Result<Option<Arc<S>>, CodecError>;
    fn put_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>);
    /// Inserts a state under a key that must not exist; see [`put_new`](Rows::put_new).
    fn put_new_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>) {
        self.put_state(key, state);
    }
    fn put(&mut self, key: Vec<u8>, value: Vec<u8>);
    /// Inserts a row under a key that must not exist. If it is deleted soon, no tombstone is
    /// needed.
    fn put_new(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.put(key, value);
    }
    /// Inserts or overwrites a row, using [`put_new`](Rows::put_new) if it does not exist.
    fn upsert(&mut self, key: Vec<u8>, value: Vec<u8>) {
        match self.get(&key) {
            None => self.put_new(key, value),
            Some(_) => self.put(key, value),
        }
    }
    fn delete(&mut self, key: Vec<u8>);
    fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>);
    /// Deletes the rows whose keys consist of `prefix` and an eight-byte number.
    fn delete_numbered(&mut self, prefix: Vec<u8>) {
        let end = end_of(&prefix);
        self.delete_range(prefix, end);
    }
    /// Marks the deleted rows with this prefix as deleted on request. They then leave all files
    /// sooner than expired ones, together with the other rows of their entity.
    fn erase(&mut self, _prefix: Vec<u8>) {}
    /// The rows in `from..to` as they were before this entry.
    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Vec<Row>;
    /// Runs `work` atomically: if it fails, its writes are rolled back.
    fn attempt<T, E>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E>
    where
        Self: Sized;
}

/// A state before and after a change. One that the change has deleted is marked as such.
pub struct Applied<S> {
    pub before: Option<Arc<S>>,
    pub after: Arc<S>,
}

#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("change of {entity} expects version {expected}, but the state has version {found}")]
    Version { entity: String, expected: u64, found: u64 },
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Fails if a change was decided against another version than the state has.
pub fn check_version(entity: &dyn Debug, expected: u64, found: u64) -> Result<(), ApplyError> {
    if found == expected {
        return Ok(());
    }
    Err(ApplyError::Version { entity: format!("{entity:?}"), expected, found })
}

/// Key and value.
pub type Row = (Vec<u8>, Vec<u8>);

/// Replaces the row `old` with `new`. Either may be absent.
pub fn replace(rows: &mut impl Rows, old: Option<Row>, new: Option<Row>) {
    if old == new {
        return;
    }

    if let Some((old, _)) = old
        && new.as_ref().map(|(new, _)| new) != Some(&old)
    {
        rows.delete(old);
    }
    if let Some((new, value)) = new {
        rows.upsert(new, value);
    }
}

/// The first key of a slot.
pub fn slot_start(slot: SlotId) -> Vec<u8> {
    slot.to_be_bytes().to_vec()
}

/// The exclusive upper bound of the keys of a slot.
pub fn slot_end(slot: SlotId) -> Vec<u8> {
    (slot.get() + 1).to_be_bytes().to_vec()
}

pub fn kind_start(slot: impl Into<SlotId>, kind: Kind) -> Vec<u8> {
    key_with_capacity(slot.into(), kind, 0)
}

/// Like [`kind_start`], with capacity for `more` bytes, so that appending the rest of a key does
/// not reallocate.
fn key_with_capacity(slot: SlotId, kind: Kind, more: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(size_of::<u16>() + size_of::<Kind>() + more);
    key.extend(slot.to_be_bytes());
    key.push(kind as u8);
    key
}

/// The exclusive upper bound of the keys of a kind in a slot.
pub fn kind_end(slot: impl Into<SlotId>, kind: Kind) -> Vec<u8> {
    let mut key = slot_start(slot.into());
    key.push(kind as u8 + 1);
    key
}

pub fn current_key(workflow: &WorkflowKey) -> Vec<u8> {
    let mut key = key_with_capacity(workflow.slot(), Kind::Current, workflow_bytes(workflow));
    push_workflow(&mut key, workflow);
    key
}

/// Whether a key is that of a run's state.
pub fn is_execution(key: &[u8]) -> bool {
    key.get(2) == Some(&(Kind::Execution as u8))
}

/// Whether a key is that of a history row. The store keeps the values of these rows in sled.
pub fn is_history(key: &[u8]) -> bool {
    key.get(2) == Some(&(Kind::History as u8))
}

/// Whether a key is ever looked up. The index of runs is only scanned.
pub fn is_looked_up(key: &[u8]) -> bool {
    key.get(2) != Some(&(Kind::Index as u8))
}

pub fn execution_key(run: &RunKey) -> Vec<u8> {
    run_row(Kind::Execution, run)
}

/// The key prefix of a run's history rows. It is followed by the id of the row's first event.
pub fn history_start(run: &RunKey) -> Vec<u8> {
    run_row(Kind::History, run)
}

pub fn history_key(run: &RunKey, first_event_id: i64) -> Vec<u8> {
    let mut key =
        key_with_capacity(run.workflow.slot(), Kind::History, run_bytes(run) + size_of::<i64>());
    push_run(&mut key, run);
    key.extend(first_event_id.to_be_bytes());
    key
}

/// The first event id of a history row.
pub fn history_first_event(key: &[u8]) -> Option<i64> {
    let at = key.len().checked_sub(size_of::<i64>())?;
    key[at..].try_into().ok().map(i64::from_be_bytes)
}

pub fn wake_key(at: Time, run: &RunKey) -> Vec<u8> {
    let mut key =
        key_with_capacity(run.workflow.slot(), Kind::Wake, size_of::<Time>() + run_bytes(run));
    key.extend(time_bytes(at));
    push_run(&mut key, run);
    key
}

/// The key prefix of time-ordered rows at `at`.
pub fn time_key(slot: SlotId, kind: Kind, at: Time) -> Vec<u8> {
    let mut key = key_with_capacity(slot, kind, size_of::<Time>());
    key.extend(time_bytes(at));
    key
}

/// The sign bit is flipped so that times sort bytewise.
pub fn time_bytes(at: Time) -> [u8; 8] {
    (at.0 as u64 ^ (1 << 63)).to_be_bytes()
}

/// Splits a key built on [`time_key`] into its time and the remainder.
pub fn split_time(key: &[u8]) -> Option<(Time, &[u8])> {
    const TIME_AT: usize = 3;
    let (time, rest) = key.get(TIME_AT..)?.split_first_chunk::<8>()?;
    Some((Time((u64::from_be_bytes(*time) ^ (1 << 63)) as i64), rest))
}

/// The time at which a wake-up row was written, or that of a [`Kind::WakeWatermark`], from its value.
pub fn wake_written(value: &[u8]) -> Time {
    Time(value.try_into().map_or(0, i64::from_be_bytes))
}

/// The time and the run in the key of a wake-up row.
pub fn parse_wake(key: &[u8]) -> Option<(Time, RunKey)> {
    let (time, rest) = split_time(key)?;
    Some((time, parse_run(rest)?))
}

/// The run in the key of a [`Kind::PendingWork`], [`Kind::Draft`] or [`Kind::Execution`] row.
pub fn parse_run_row(key: &[u8]) -> Option<RunKey> {
    parse_run(key.get(3..)?)
}

/// The run in the key of a history row.
pub fn parse_history_row(key: &[u8]) -> Option<RunKey> {
    parse_run_row(key.split_last_chunk::<{ size_of::<i64>() }>()?.0)
}

/// The key prefix of the states of all runs of a workflow.
pub fn executions_start(workflow: &WorkflowKey) -> Vec<u8> {
    let mut key = kind_start(workflow.slot(), Kind::Execution);
    push_workflow(&mut key, workflow);
    key
}

/// The key prefix of a namespace's rows of one kind in a slot.
pub fn namespace_start(slot: impl Into<SlotId>, kind: Kind, namespace_id: &NamespaceId) -> Vec<u8> {
    owner_start(slot, kind, namespace_id)
}

/// Like [`namespace_start`], for usage counters, whose owner is the id or the name of a namespace.
pub fn owner_start(slot: impl Into<SlotId>, kind: Kind, owner: &str) -> Vec<u8> {
    // Most callers append to it.
    const TYPICAL_REST_BYTES: usize = 32;
    let mut key =
        key_with_capacity(slot.into(), kind, size_of::<u16>() + owner.len() + TYPICAL_REST_BYTES);
    push_text(&mut key, owner);
    key
}

/// The key range of the histories of all runs of a workflow.
pub(crate) fn histories_of(workflow: &WorkflowKey) -> (Vec<u8>, Vec<u8>) {
    let mut from = kind_start(workflow.slot(), Kind::History);
    push_workflow(&mut from, workflow);
    let to = end_of(&from);
    (from, to)
}

/// The exclusive upper bound of all keys with the prefix `start`.
pub fn end_of(start: &[u8]) -> Vec<u8> {
    let mut end = start.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    end
}

pub(crate) fn run_row(kind: Kind, run: &RunKey) -> Vec<u8> {
    let mut key = key_with_capacity(run.workflow.slot(), kind, run_bytes(run));
    push_run(&mut key, run);
    key
}

/// The number of bytes that [`push_run`] appends.
fn run_bytes(run: &RunKey) -> usize {
    workflow_bytes(&run.workflow) + size_of::<u16>() + run.run_id.len()
}

/// The number of bytes that [`push_workflow`] appends.
fn workflow_bytes(workflow: &WorkflowKey) -> usize {
    2 * size_of::<u16>() + workflow.namespace_id.len() + workflow.workflow_id.len()
}

fn push_run(key: &mut Vec<u8>, run: &RunKey) {
    push_workflow(key, &run.workflow);
    push_text(key, &run.run_id);
}

fn push_workflow(key: &mut Vec<u8>, workflow: &WorkflowKey) {
    push_text(key, &workflow.namespace_id);
    push_text(key, &workflow.workflow_id);
}

/// Appends a string with its length in two bytes. From `u16::MAX` bytes on, that value is followed
/// by the length in eight bytes: the limit on ids is a setting, and lookups use ids that were never
/// checked against it.
pub fn push_text(key: &mut Vec<u8>, text: &str) {
    let length = u16::try_from(text.len()).unwrap_or(u16::MAX);
    key.extend(length.to_be_bytes());
    if length == u16::MAX {
        key.extend((text.len() as u64).to_be_bytes());
    }
    key.extend(text.as_bytes());
}

/// The run at the end of an index key: eight bytes by which it is ordered, its workflow id and its
/// run id.
pub fn parse_ranked_run(namespace_id: &NamespaceId, rest: &[u8]) -> Option<RunKey> {
    let (workflow_id, rest) = take_text(rest.get(size_of::<u64>()..)?)?;
    Some(WorkflowKey::new(namespace_id, workflow_id).run(take_text(rest)?.0))
}

fn parse_run(bytes: &[u8]) -> Option<RunKey> {
    let (namespace_id, rest) = take_text(bytes)?;
    let (workflow_id, rest) = take_text(rest)?;
    let (run_id, _) = take_text(rest)?;
    Some(WorkflowKey::new(&namespace_id.into(), workflow_id).run(run_id))
}

/// Splits a string written by [`push_text`] off the front of `bytes`.
pub fn take_text(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<2>()?;
    let (length, rest) = match u16::from_be_bytes(*length) {
        u16::MAX => {
            rest.split_first_chunk().map(|(long, rest)| (u64::from_be_bytes(*long), rest))?
        }
        short => (u64::from(short), rest),
    };
    let (text, rest) = rest.split_at_checked(usize::try_from(length).ok()?)?;
    Some((std::str::from_utf8(text).ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_any_length_round_trip_through_a_key() {
        for length in [0, 1_000, 65_534, 65_535, 65_536, 66_536] {
            let run = WorkflowKey::new(&"namespace".into(), &"w".repeat(length)).run("run");
            assert!(parse_run_row(&execution_key(&run)) == Some(run), "{length} bytes");
        }
    }
}
