//! Rows of the tables, and the keys under which they lie.
//!
//! The slot leads every key, so slots can move to another shard without rewriting; what lists read is kept
//! by the block of slots instead (`key::block`). All rows of a change are written in the same apply: a list, a
//! wake-up and a history never disagree. Keys carry lengths, so no id can run into its neighbour.

use std::{fmt::Debug, sync::Arc};

use crate::base::{
    codec::CodecError,
    key::{RunKey, WorkflowKey},
    time::Time,
};

/// What a row is, as the byte that follows the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// What is set apart, and why.
    Quarantine = b'A',
    /// Workflow id to its latest run.
    Current = b'C',
    /// The state of a worker deployment.
    Deployment = b'D',
    /// The event log of a namespace in a block, by number.
    EventLog = b'E',
    /// Whether that log is on, and which numbers it has.
    EventLogHead = b'F',
    /// The state of a run.
    Execution = b'X',
    /// Events of a run, one row a change.
    History = b'H',
    /// Runs in list order, by what lists often ask for.
    Index = b'I',
    /// The row of a schedule in lists, in list order.
    ScheduleList = b'L',
    /// How many runs there are.
    Tally = b'N',
    /// Runs that owe tasks: what a new leader looks at first.
    Owed = b'O',
    /// The state of a schedule.
    Schedule = b'S',
    /// Schedules by the time at which something falls due.
    ScheduleWake = b'T',
    /// Records of the audit log, by time.
    Audit = b'U',
    /// The row of a run in lists, in list order.
    Visibility = b'V',
    /// Runs by the time at which something falls due.
    Wake = b'W',
    /// The tickets of semaphores.
    Semaphore = b'Y',
    /// Semaphores that have something to say.
    SemaphoreWake = b'Z',
    // In lower case the same of what runs on its own.
    /// Id to its latest run.
    StandaloneCurrent = b'c',
    /// Rows in lists, in list order.
    StandaloneList = b'v',
    /// By the time at which something falls due.
    StandaloneWake = b'w',
    /// States.
    Standalone = b'x',
}

/// A state that tables keep as it is while it is fresh: it is encoded only if it outlives the next checkpoint.
pub trait StoredState: Send + Sync + Sized + 'static {
    fn encode(&self) -> Vec<u8>;
    fn decode(bytes: &[u8]) -> Result<Self, CodecError>;
    /// How much memory it takes, roughly.
    fn approximate_bytes(&self) -> usize;
}

/// Tables as an apply sees them: reads include its own writes.
pub trait Rows {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>>;
    fn state<S: StoredState>(&self, key: &[u8]) -> Result<Option<Arc<S>>, CodecError>;
    fn put_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>);
    /// Puts a state that is not there, as [`put_new`](Rows::put_new) does.
    fn put_new_state<S: StoredState>(&mut self, key: Vec<u8>, state: Arc<S>) {
        self.put_state(key, state);
    }
    fn put(&mut self, key: Vec<u8>, value: Vec<u8>);
    /// Puts a row that is not there: if it goes soon, it leaves no trace.
    fn put_new(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.put(key, value);
    }
    /// Puts a row that may be there, as a new one if it is not.
    fn upsert(&mut self, key: Vec<u8>, value: Vec<u8>) {
        match self.get(&key) {
            None => self.put_new(key, value),
            Some(_) => self.put(key, value),
        }
    }
    fn delete(&mut self, key: Vec<u8>);
    fn delete_range(&mut self, from: Vec<u8>, to: Vec<u8>);
    /// Removes the rows whose keys are this and a number in eight bytes.
    fn delete_numbered(&mut self, beginning: Vec<u8>) {
        let end = end_of(&beginning);
        self.delete_range(beginning, end);
    }
    /// Rows of a range as they were before this entry.
    fn scan(&self, from: Vec<u8>, to: Vec<u8>) -> Vec<Row>;
    /// Does something as a whole: if it fails, nothing of it was written.
    fn attempt<T, E>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, E>) -> Result<T, E>
    where
        Self: Sized;
}

#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("change of {whose} follows version {expected}, it is at {found}")]
    Version { whose: String, expected: u64, found: u64 },
    #[error(transparent)]
    Codec(#[from] CodecError),
}

/// Rejects a change that follows another version than the state has.
pub(crate) fn check_version(whose: &dyn Debug, expected: u64, found: u64) -> Result<(), ApplyError> {
    if found == expected {
        return Ok(());
    }
    Err(ApplyError::Version { whose: format!("{whose:?}"), expected, found })
}

/// Key and value.
pub type Row = (Vec<u8>, Vec<u8>);

/// A row in the place of another.
pub(crate) fn replace(rows: &mut impl Rows, old: Option<Row>, new: Option<Row>) {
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

/// All keys of a slot lie in `slot_start(slot)..slot_start(slot + 1)`.
pub fn slot_start(slot: u16) -> Vec<u8> {
    slot.to_be_bytes().to_vec()
}

pub fn kind_start(slot: u16, kind: Kind) -> Vec<u8> {
    let mut key = slot_start(slot);
    key.push(kind as u8);
    key
}

/// The end of all keys of a kind in a slot.
pub fn kind_end(slot: u16, kind: Kind) -> Vec<u8> {
    let mut key = slot_start(slot);
    key.push(kind as u8 + 1);
    key
}

pub fn current_key(workflow: &WorkflowKey) -> Vec<u8> {
    let mut key = kind_start(workflow.slot(), Kind::Current);
    push_workflow(&mut key, workflow);
    key
}

/// The rows of runs that owe tasks begin here, or behind that of a run.
pub fn owed_after(slot: u16, run: Option<&RunKey>) -> Vec<u8> {
    let behind = |run| {
        let mut key = run_row(Kind::Owed, run);
        key.push(0);
        key
    };
    run.map_or_else(|| kind_start(slot, Kind::Owed), behind)
}

/// Whether a key is that of a run's state.
pub fn is_execution(key: &[u8]) -> bool {
    key.get(2) == Some(&(Kind::Execution as u8))
}

pub fn execution_key(run: &RunKey) -> Vec<u8> {
    run_row(Kind::Execution, run)
}

/// All rows of a run's history have keys that begin like this, and end in the number of their first event.
pub fn history_start(run: &RunKey) -> Vec<u8> {
    run_row(Kind::History, run)
}

pub fn history_key(run: &RunKey, first_event_id: i64) -> Vec<u8> {
    let mut key = history_start(run);
    key.extend(first_event_id.to_be_bytes());
    key
}

/// The first event id of a history row.
pub fn history_first_event(key: &[u8]) -> Option<i64> {
    let at = key.len().checked_sub(size_of::<i64>())?;
    key[at..].try_into().ok().map(i64::from_be_bytes)
}

pub fn wake_key(at: Time, run: &RunKey) -> Vec<u8> {
    let mut key = time_key(run.workflow.slot(), Kind::Wake, at);
    push_run(&mut key, run);
    key
}

/// Rows of a kind that lie in the order of time, from a moment on, begin here.
pub fn time_key(slot: u16, kind: Kind, at: Time) -> Vec<u8> {
    let mut key = kind_start(slot, kind);
    key.extend((at.0 as u64 ^ (1 << 63)).to_be_bytes());
    key
}

/// The time in the key of such a row, and what follows it.
pub(crate) fn split_time(key: &[u8]) -> Option<(Time, &[u8])> {
    const TIME_AT: usize = 3;
    let (time, rest) = key.get(TIME_AT..)?.split_first_chunk::<8>()?;
    Some((Time((u64::from_be_bytes(*time) ^ (1 << 63)) as i64), rest))
}

/// When a wake row was written.
pub fn wake_written(value: &[u8]) -> Time {
    Time(value.try_into().map_or(0, i64::from_be_bytes))
}

/// When and whom a wake row wakes.
pub fn parse_wake(key: &[u8]) -> Option<(Time, RunKey)> {
    let (time, rest) = split_time(key)?;
    Some((time, parse_run(rest)?))
}

/// The run that an Owed or Execution row belongs to.
pub fn parse_run_row(key: &[u8]) -> Option<RunKey> {
    parse_run(key.get(3..)?)
}

/// The states of all runs of a workflow lie behind this.
pub fn executions_start(workflow: &WorkflowKey) -> Vec<u8> {
    let mut key = kind_start(workflow.slot(), Kind::Execution);
    push_workflow(&mut key, workflow);
    key
}

/// The states of a namespace's runs or schedules in a slot lie behind this.
pub fn namespace_start(slot: u16, kind: Kind, namespace_id: &str) -> Vec<u8> {
    let mut key = kind_start(slot, kind);
    push_text(&mut key, namespace_id);
    key
}

/// The histories of all runs of a workflow lie between these.
pub(crate) fn histories_of(workflow: &WorkflowKey) -> (Vec<u8>, Vec<u8>) {
    let mut from = kind_start(workflow.slot(), Kind::History);
    push_workflow(&mut from, workflow);
    let to = end_of(&from);
    (from, to)
}

/// What lies behind all keys that begin like this.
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
    let mut key = kind_start(run.workflow.slot(), kind);
    push_run(&mut key, run);
    key
}

fn push_run(key: &mut Vec<u8>, run: &RunKey) {
    push_workflow(key, &run.workflow);
    push_text(key, &run.run_id);
}

fn push_workflow(key: &mut Vec<u8>, workflow: &WorkflowKey) {
    push_text(key, &workflow.namespace_id);
    push_text(key, &workflow.workflow_id);
}

pub(crate) fn push_text(key: &mut Vec<u8>, text: &str) {
    key.extend((text.len() as u16).to_be_bytes());
    key.extend(text.as_bytes());
}

fn parse_run(mut bytes: &[u8]) -> Option<RunKey> {
    let mut text = || {
        let (text, rest) = take_text(bytes)?;
        bytes = rest;
        Some(text)
    };
    let (namespace_id, workflow_id, run_id) = (text()?, text()?, text()?);
    Some(WorkflowKey::new(namespace_id, workflow_id).run(run_id))
}

/// A text that [`push_text`] wrote, and what follows it.
pub(crate) fn take_text(bytes: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<2>()?;
    let (text, rest) = rest.split_at_checked(u16::from_be_bytes(*length) as usize)?;
    Some((std::str::from_utf8(text).ok()?, rest))
}
