//! The event log of a namespace: a change feed of starts, closes, failures, signals and schedule
//! actions.
//!
//! It is derived while an entry is applied, atomically with the history, so it adds nothing to the
//! Raft log. Each block of slots has a [`Head`] and numbers its events without gaps. A consumer's
//! position is one number per block, so the head shows exactly whether it has missed events. The
//! head also enables the log, so leaders need not know of it.
//!
//! After a rollback, such as a restore of an older data directory, different events get the same
//! numbers. So each record also has an *epoch*: a hash chain over the proposal times of the
//! entries. Replicas agree on it, and once two logs diverge, all their later epochs differ. A stale
//! cursor is thus detected without any node noticing the rollback.

pub mod read;
#[cfg(test)]
mod scenarios;

use std::time::Duration;

use everlog_proto::{
    api::enums::v1::{EventType, WorkflowExecutionStatus},
    encode_ordered,
};
use everlog_state::{
    base::{
        codec::{self, CodecError},
        event::is_close,
        payload,
        rows::{self, Kind, Rows},
        usage::{self, Account, Charge},
    },
    schedule::{
        record::{ScheduleChange, ScheduleRecord},
        state::{Action, ScheduleState},
    },
    workflow::{
        execution::Execution,
        history_rows,
        record::{self, Change},
    },
};
use everlog_types::{
    id::{BlockId, NamespaceId},
    mutant::{self, Mutant},
    time::Time,
};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{derived::Version, schedule, visibility::Row};

pub const COMMAND_KIND: u8 = b'L';
const HEAD_KIND: u8 = b'h';
const RECORD_KIND: u8 = b'e';
const VERSION: u8 = 1;
/// A larger event is [`Logged::Large`].
const INLINE_BYTES_MAX: usize = 2 << 10;

/// The log of one namespace in one block. `removed <= first <= next`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Head {
    pub namespace_id: NamespaceId,
    /// Zero disables the log.
    pub retention: Duration,
    /// Rows with a lower number are deleted.
    removed: u64,
    /// The oldest event that may be read.
    first: u64,
    next: u64,
    /// The time of the newest record. It keeps times monotonic within a block despite clock skew
    /// between leaders.
    latest: Time,
    /// The epoch of the last record, even if that has expired.
    epoch: u64,
}

/// One row: the events of one change, keyed by the number of the last one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    at: Time,
    previous_epoch: u64,
    epoch: u64,
    /// The run after the change, for filters.
    run: Row,
    events: Vec<Logged>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Logged {
    /// A copy, since the history may be deleted sooner.
    History {
        event_type: i32,
        bytes: ByteBuf,
    },
    ScheduleAction {
        schedule_id: String,
        action: Action,
    },
    /// A history event whose copy has a row of its own, which is read only for the page that
    /// returns it.
    Large {
        event_type: i32,
        bytes: u32,
    },
}

impl Logged {
    /// The size of the event's own row, or 0.
    fn body_bytes(&self) -> usize {
        if let Logged::Large { bytes, .. } = self { *bytes as usize } else { 0 }
    }
}

/// A Raft log entry that configures or trims event logs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum EventLogCommand {
    /// Sets the retention in all blocks of the shard.
    Retain { namespace_id: NamespaceId, retention: Duration },
    /// Deletes the oldest rows of a block.
    Expire { namespace_id: NamespaceId, block: BlockId, numbers: Vec<u64> },
    /// Deletes the head of a deleted namespace's log, which is disabled and empty.
    Purge { namespace_id: NamespaceId, block: BlockId },
}

macro_rules! stored {
    ($($type:ident: $kind:ident,)*) => {$(
        impl $type {
            pub fn encode(&self) -> Vec<u8> {
                codec::encode($kind, VERSION, self)
            }

            pub fn decode(bytes: &[u8]) -> Result<$type, CodecError> {
                codec::decode($kind, VERSION, bytes)
            }
        }
    )*};
}

stored! {
    Head: HEAD_KIND,
    Record: RECORD_KIND,
    EventLogCommand: COMMAND_KIND,
}

/// Whether history events of this type are logged. Replicas must agree on this, so changing it
/// needs a feature level.
pub fn is_logged(kind: EventType) -> bool {
    use EventType::*;
    is_close(kind)
        || matches!(
            kind,
            WorkflowExecutionStarted
                | WorkflowExecutionSignaled
                | WorkflowExecutionCancelRequested
                | WorkflowTaskFailed
                | WorkflowTaskTimedOut
                | ActivityTaskFailed
                | ActivityTaskTimedOut
                | NexusOperationFailed
                | NexusOperationTimedOut
        )
}

impl EventLogCommand {
    /// Applies the command. `blocks` are the shard's blocks.
    pub fn apply(&self, rows: &mut impl Rows, blocks: &[BlockId]) -> Result<(), CodecError> {
        match self {
            EventLogCommand::Retain { namespace_id, retention } => {
                for block in blocks {
                    let mut head = Head::load(rows, *block, namespace_id)?;
                    if retention.is_zero() && head.is_on() {
                        // Skip one number to represent the events that will not be logged, so that
                        // every existing cursor has a gap.
                        head.next += 1;
                        head.first = head.next;
                        // A clock that was ahead would keep later events from expiring.
                        head.latest = Time::default();
                    }
                    head.retention = *retention;
                    rows.put(head_key(*block, namespace_id), head.encode());
                }
            }
            EventLogCommand::Expire { namespace_id, block, numbers } => {
                let mut head = Head::load(rows, *block, namespace_id)?;
                // The events of a disabled log were deleted on request. The mark of the oldest
                // covers the later ones.
                if let Some(oldest) = numbers.first().filter(|oldest| **oldest < head.first) {
                    rows.erase(record_key(*block, namespace_id, *oldest));
                }

                for number in numbers {
                    let key = record_key(*block, namespace_id, *number);
                    // A repeated command finds no row, and subtracts nothing.
                    let record = rows.get(&key).unwrap_or_default();
                    let mut bytes = record.len();
                    let events =
                        Record::decode(&record).map(|record| record.events).unwrap_or_default();
                    for (number, event) in (0..=*number).rev().zip(events.iter().rev()) {
                        if event.body_bytes() > 0 {
                            bytes += event.body_bytes();
                            rows.delete(body_key(*block, namespace_id, number));
                        }
                    }

                    usage::replace(
                        rows,
                        Some(Charge::of_bytes(
                            block.first_slot(),
                            namespace_id,
                            Account::EventLog,
                            bytes,
                        )),
                        None,
                    );
                    rows.delete(key);
                    head.removed = head.removed.max(number + 1);
                }

                head.first = head.first.max(head.removed);
                rows.put(head_key(*block, namespace_id), head.encode());
            }
            EventLogCommand::Purge { namespace_id, block } => {
                if !Head::load(rows, *block, namespace_id)?.is_on() {
                    rows.delete(head_key(*block, namespace_id));
                }
            }
        }
        Ok(())
    }
}

impl Head {
    pub fn is_on(&self) -> bool {
        !self.retention.is_zero()
    }

    fn load(
        rows: &impl Rows,
        block: BlockId,
        namespace_id: &NamespaceId,
    ) -> Result<Head, CodecError> {
        match rows.get(&head_key(block, namespace_id)) {
            Some(bytes) => Head::decode(&bytes),
            None => Ok(Head { namespace_id: namespace_id.clone(), ..Head::default() }),
        }
    }

    fn append(
        &mut self,
        rows: &mut impl Rows,
        block: BlockId,
        at: Time,
        run: Row,
        mut events: Vec<Logged>,
    ) {
        for (number, event) in (self.next..).zip(&mut events) {
            if let Logged::History { event_type, bytes } = event
                && bytes.len() > INLINE_BYTES_MAX
            {
                let body = std::mem::take(bytes).into_vec();
                *event = Logged::Large { event_type: *event_type, bytes: body.len() as u32 };
                rows.put_new(body_key(block, &self.namespace_id, number), body);
            }
        }
        let body_bytes: usize = events.iter().map(Logged::body_bytes).sum();

        let previous_epoch = self.epoch;
        if !mutant::is(Mutant::CursorSurvivesRollback) {
            self.epoch = xxh3_64_with_seed(&at.0.to_be_bytes(), previous_epoch);
        }
        self.next += events.len() as u64;
        self.latest = self.latest.max(at);

        let record =
            Record { at: self.latest, previous_epoch, epoch: self.epoch, run, events }.encode();
        usage::replace(
            rows,
            None,
            Some(Charge::of_bytes(
                block.first_slot(),
                &self.namespace_id,
                Account::EventLog,
                record.len() + body_bytes,
            )),
        );
        rows.put_new(record_key(block, &self.namespace_id, self.next - 1), record);
        rows.put(head_key(block, &self.namespace_id), self.encode());
    }
}

/// Logs the events of a change that resulted in the state `after`.
pub(super) fn of_run(
    rows: &mut impl Rows,
    at: Time,
    change: &Change,
    after: &Execution,
    version: Version,
) -> Result<(), CodecError> {
    let drafted = match change.records.first() {
        Some(record::Record::Drafted { logged, .. }) => &logged[..],
        _ => &[],
    };
    let drafted = drafted.iter().map(|event| event.borrowed());
    let events = drafted.chain(change.records.iter().flat_map(|record| record.events()));
    let events: Vec<_> = events.filter(|event| is_logged(event.event_type())).collect();
    if events.is_empty() {
        return Ok(());
    }

    let block = change.run.workflow.slot().block();
    let mut head = Head::load(rows, block, &change.run.workflow.namespace_id)?;
    if !head.is_on() {
        return Ok(());
    }

    // Filters cannot use the memo, which may be megabytes in size.
    let run = Row { memo: Default::default(), ..Row::of(after, version) };
    for events in history_rows::in_rows(&events) {
        let events = events.iter().map(|event| Logged::History {
            event_type: event.event_type() as i32,
            bytes: event.bytes.to_vec().into(),
        });
        head.append(rows, block, at, run.clone(), events.collect());
    }
    Ok(())
}

/// Logs the actions of a change before it is applied: the resulting state keeps only the most
/// recent actions.
pub(super) fn of_schedule(
    rows: &mut impl Rows,
    at: Time,
    change: &ScheduleChange,
) -> Result<(), CodecError> {
    if !change.records.iter().any(|record| matches!(record, ScheduleRecord::Launched { .. })) {
        return Ok(());
    }

    let key = &change.key;
    let block = key.slot().block();
    let mut head = Head::load(rows, block, key.namespace_id())?;
    if !head.is_on() {
        return Ok(());
    }

    // Only the state that the records were decided on can take them. Applying the change reports a
    // mismatch.
    let state = rows.state::<ScheduleState>(&everlog_state::schedule::rows::state_key(key))?;
    let Some(state) = state.filter(|state| state.version == change.version) else { return Ok(()) };
    let mut state = ScheduleState::clone(&state);
    for record in &change.records {
        everlog_state::schedule::record::apply(&mut state, record);
        if matches!(record, ScheduleRecord::Launched { .. }) {
            let action = state.recent.last().expect("a launch adds an action");
            let event = Logged::ScheduleAction {
                schedule_id: key.schedule_id().to_owned(),
                action: action.clone(),
            };
            head.append(rows, block, at, started_by(&state, action), vec![event]);
        }
    }
    Ok(())
}

/// A visibility row for the run that an action started, with the fields that the schedule knows.
fn started_by(state: &ScheduleState, action: &Action) -> Row {
    let start_info = schedule::start::action(&state.schedule()).cloned().unwrap_or_default();
    let by = payload::attribute("Keyword", payload::quoted(state.key.schedule_id()));
    let attributes = start_info.search_attributes.unwrap_or_default().indexed_fields.into_iter();
    let attributes = attributes.chain([(schedule::start::STARTED_BY.to_owned(), by)]);

    Row {
        namespace_id: state.key.namespace_id().clone(),
        workflow_id: action.workflow_id.clone(),
        run_id: action.run_id.clone(),
        workflow_type: start_info.workflow_type.unwrap_or_default().name,
        task_queue: start_info.task_queue.unwrap_or_default().name,
        status: WorkflowExecutionStatus::Running as i32,
        start_time: action.taken.0,
        execution_time: action.taken.0,
        search_attributes: attributes
            .map(|(name, value)| (name, encode_ordered(&value).into()))
            .collect(),
        root_workflow_id: action.workflow_id.clone(),
        root_run_id: action.run_id.clone(),
        first_run_id: action.run_id.clone(),
        ..Row::default()
    }
}

fn head_key(block: BlockId, namespace_id: &NamespaceId) -> Vec<u8> {
    rows::namespace_start(block, Kind::EventLogHead, namespace_id)
}

fn record_key(block: BlockId, namespace_id: &NamespaceId, number: u64) -> Vec<u8> {
    numbered_key(block, Kind::EventLog, namespace_id, number)
}

fn body_key(block: BlockId, namespace_id: &NamespaceId, number: u64) -> Vec<u8> {
    numbered_key(block, Kind::EventLogBody, namespace_id, number)
}

fn numbered_key(block: BlockId, kind: Kind, namespace_id: &NamespaceId, number: u64) -> Vec<u8> {
    let mut key = rows::namespace_start(block, kind, namespace_id);
    key.extend(number.to_be_bytes());
    key
}

#[cfg(test)]
mod tests {
    use everlog_types::id::SlotId;

    use super::*;

    #[test]
    fn keys_match_the_golden_file() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/event-log-keys-1.bin");
        everlog_state::testing::check_golden_keys(
            path,
            [
                head_key(SlotId::new(64).block(), &"namespace".into()),
                record_key(SlotId::new(64).block(), &"namespace".into(), 7),
            ],
        );
    }
}
