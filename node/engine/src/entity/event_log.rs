//! The event log of a namespace: starts, ends, failures, signals and schedule actions, kept for consumers.
//!
//! The fold writes it, in the same apply as the history, so the Raft log carries nothing more. Each block of slots has
//! a [`Head`] and numbers its events without a gap. A consumer's position is one number for each block, so the head
//! says exactly whether it has missed anything. The head is also the switch: no leader has to know of it.
//!
//! After a rollback, as to an older copy of a data directory, other events get the same numbers. So each record also
//! has an *epoch*: a hash of the epoch before it and of the nanosecond in which its entry was proposed. Replicas agree
//! on it, and once two logs diverge, all their later epochs differ. So no node has to notice the rollback.

pub mod read;
#[cfg(test)]
mod scenarios;

use std::time::Duration;

use everlog_proto::{
    api::enums::v1::{EventType, WorkflowExecutionStatus},
    encode_ordered,
};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    base::{
        codec::{self, CodecError},
        event::{event_type, is_close},
        key::block,
        payload,
        rows::{self, Kind, Rows},
        time::Time,
    },
    schedule::{
        self,
        record::{ScheduleChange, ScheduleRecord},
        state::{Action, ScheduleState},
    },
    visibility::Row,
    workflow::{execution::Execution, record::Change, run_rows},
};

pub const ORDER_KIND: u8 = b'L';
const HEAD_KIND: u8 = b'h';
const RECORD_KIND: u8 = b'e';
const VERSION: u8 = 1;

/// The log of one namespace in one block. `removed <= first <= next`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Head {
    pub namespace_id: String,
    /// Zero: the log is off.
    pub retention: Duration,
    /// Rows with a lower number are deleted.
    removed: u64,
    /// The oldest event that may be read.
    first: u64,
    next: u64,
    /// Times never go back in a block, whatever the clocks of its leaders say.
    latest: Time,
    /// The epoch of the last record, also when that has expired.
    epoch: u64,
}

/// One row: events of one change. Its key has the number of the last one.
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
}

/// An entry of the Raft log that changes event logs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// For all blocks of the shard.
    Retain { namespace_id: String, retention: Duration },
    /// Deletes the oldest rows of a block.
    Expire { namespace_id: String, block: u16, numbers: Vec<u64> },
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
    Order: ORDER_KIND,
}

/// Whether the log takes history events of this type. Part of the fold: a change needs a feature level.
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

impl Order {
    /// `blocks` are those of the shard.
    pub fn apply(&self, rows: &mut impl Rows, blocks: &[u16]) -> Result<(), CodecError> {
        match self {
            Order::Retain { namespace_id, retention } => {
                for block in blocks {
                    let mut head = Head::load(rows, *block, namespace_id)?;
                    if retention.is_zero() && head.is_on() {
                        // One number stands for all that is not logged from now on: every cursor has missed it.
                        head.next += 1;
                        head.first = head.next;
                        // A clock that was ahead would keep later events from expiring.
                        head.latest = Time::default();
                    }
                    head.retention = *retention;
                    rows.put(head_key(*block, namespace_id), head.encode());
                }
            }
            Order::Expire { namespace_id, block, numbers } => {
                let mut head = Head::load(rows, *block, namespace_id)?;
                for number in numbers {
                    rows.delete(record_key(*block, namespace_id, *number));
                    head.removed = head.removed.max(number + 1);
                }
                head.first = head.first.max(head.removed);
                rows.put(head_key(*block, namespace_id), head.encode());
            }
        }
        Ok(())
    }
}

impl Head {
    pub fn is_on(&self) -> bool {
        !self.retention.is_zero()
    }

    fn load(rows: &impl Rows, block: u16, namespace_id: &str) -> Result<Head, CodecError> {
        match rows.get(&head_key(block, namespace_id)) {
            Some(bytes) => Head::decode(&bytes),
            None => Ok(Head { namespace_id: namespace_id.to_owned(), ..Head::default() }),
        }
    }

    fn append(&mut self, rows: &mut impl Rows, block: u16, at: Time, run: Row, events: Vec<Logged>) {
        let previous_epoch = self.epoch;
        self.epoch = xxh3_64_with_seed(&at.0.to_be_bytes(), previous_epoch);
        self.next += events.len() as u64;
        self.latest = self.latest.max(at);
        let record = Record { at: self.latest, previous_epoch, epoch: self.epoch, run, events };
        rows.put_new(record_key(block, &self.namespace_id, self.next - 1), record.encode());
        rows.put(head_key(block, &self.namespace_id), self.encode());
    }
}

/// Logs a change that has led to `after`.
pub(super) fn of_run(
    rows: &mut impl Rows,
    at: Time,
    change: &Change,
    after: &Execution,
) -> Result<(), CodecError> {
    let events = change.records.iter().filter_map(run_rows::event_of);
    let events: Vec<_> = events.filter(|event| is_logged(event_type(&event.event))).collect();
    if events.is_empty() {
        return Ok(());
    }
    let block = block(change.run.workflow.slot());
    let mut head = Head::load(rows, block, &change.run.workflow.namespace_id)?;
    if !head.is_on() {
        return Ok(());
    }
    // No filter asks for the memo, which may have megabytes.
    let run = Row { memo: Default::default(), ..Row::of(after) };
    for events in run_rows::in_rows(&events) {
        let events = events.iter().map(|event| Logged::History {
            event_type: event.event.event_type,
            bytes: event.bytes.to_vec().into(),
        });
        head.append(rows, block, at, run.clone(), events.collect());
    }
    Ok(())
}

/// Logs the actions of a change that is about to be applied: the state after it has only the last few.
pub(super) fn of_schedule(rows: &mut impl Rows, at: Time, change: &ScheduleChange) -> Result<(), CodecError> {
    if !change.records.iter().any(|record| matches!(record, ScheduleRecord::Launched { .. })) {
        return Ok(());
    }
    let (key, block) = (&change.key, block(change.key.slot()));
    let mut head = Head::load(rows, block, key.namespace_id())?;
    let Some(state) = rows.get(&schedule::rows::state_key(key)).filter(|_| head.is_on()) else {
        return Ok(());
    };
    let mut state = ScheduleState::decode(&state)?;
    for record in &change.records {
        let taken = state.counts.actions;
        schedule::record::evolve(&mut state, record);
        if let Some(action) = state.recent.last().filter(|_| state.counts.actions > taken) {
            let event =
                Logged::ScheduleAction { schedule_id: key.schedule_id().to_owned(), action: action.clone() };
            head.append(rows, block, at, started_by(&state, action), vec![event]);
        }
    }
    Ok(())
}

/// The run that an action has started, as far as its schedule knows it.
fn started_by(state: &ScheduleState, action: &Action) -> Row {
    let asked = schedule::start::action(&state.schedule()).cloned().unwrap_or_default();
    let by = payload::attribute("Keyword", payload::quoted(state.key.schedule_id()));
    let attributes = asked.search_attributes.unwrap_or_default().indexed_fields.into_iter();
    let attributes = attributes.chain([(schedule::start::STARTED_BY.to_owned(), by)]);
    Row {
        namespace_id: state.key.namespace_id().to_owned(),
        workflow_id: action.workflow_id.clone(),
        run_id: action.run_id.clone(),
        workflow_type: asked.workflow_type.unwrap_or_default().name,
        task_queue: asked.task_queue.unwrap_or_default().name,
        status: WorkflowExecutionStatus::Running as i32,
        start_time: action.taken.0,
        execution_time: action.taken.0,
        search_attributes: attributes.map(|(name, value)| (name, encode_ordered(&value).into())).collect(),
        root_workflow_id: action.workflow_id.clone(),
        root_run_id: action.run_id.clone(),
        first_run_id: action.run_id.clone(),
        ..Row::default()
    }
}

fn head_key(block: u16, namespace_id: &str) -> Vec<u8> {
    rows::namespace_start(block, Kind::EventLogHead, namespace_id)
}

fn record_key(block: u16, namespace_id: &str, number: u64) -> Vec<u8> {
    let mut key = rows::namespace_start(block, Kind::EventLog, namespace_id);
    key.extend(number.to_be_bytes());
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_what_they_were() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/event-log-keys-1.bin");
        crate::testing::check_golden_keys(path, [head_key(64, "namespace"), record_key(64, "namespace", 7)]);
    }
}
