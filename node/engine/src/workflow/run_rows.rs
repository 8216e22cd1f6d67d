//! Storage layout of workflow runs: the rows that a change writes and deletes.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use everlog_proto::api::common::v1::Payload;
use prost::Message;

use crate::{
    base::{
        codec::{CodecError, Proto},
        entity::{EntityKey, catch_panic},
        key::WorkflowKey,
        mutant::{self, Mutant},
        rows::{
            self, ApplyError, Kind, Rows, StoredState, check_version, current_key, execution_key,
            history_key, history_start, run_row, wake_key,
        },
    },
    task::{self, Offer},
    visibility::{Row as ListRow, index},
    workflow::{
        apply::apply_change,
        execution::Execution,
        pending,
        problem::{self, Problems},
        record::{Change, EncodedEvent, Event, InternalRecord, Record},
        size,
    },
};

/// Applies one committed change. On error it may be partly written, and the caller must roll it back.
pub fn apply(rows: &mut impl Rows, change: &Change) -> Result<Arc<Execution>, ApplyError> {
    let key = execution_key(&change.run);
    let before = rows.state::<Execution>(&key)?;
    let found = before.as_ref().map_or(0, |execution| execution.version);
    check_version(&change.run, change.version, found)?;
    let after = match &change.prepared {
        Some(prepared) => prepared.clone(),
        None => {
            let mut execution = before.as_deref().cloned().unwrap_or_default();
            apply_change(&mut execution, change);
            if mutant::is(Mutant::ReplicaDiffers) {
                execution.requests.signal_count = 0;
            }
            Arc::new(execution)
        }
    };
    replace_tasks(rows, before.as_deref(), &after);
    if after.deleted {
        delete(rows, before.as_deref(), &after)?;
    } else {
        write(rows, key, before.as_deref(), &after, change)?;
    }
    Ok(after)
}

fn replace_tasks(rows: &mut impl Rows, before: Option<&Execution>, after: &Execution) {
    let mut replace = |task: &dyn Fn(&Execution) -> Option<Offer>| {
        task::rows::replace(rows, before.and_then(task).as_ref(), task(after).as_ref());
    };
    replace(&pending::stored_workflow_task);
    pending::changed_activities(before, after, |id| replace(&|run| pending::stored_activity_task(run, id)));
}

fn write(
    rows: &mut impl Rows,
    state_key: Vec<u8>,
    before: Option<&Execution>,
    after: &Arc<Execution>,
    change: &Change,
) -> Result<(), CodecError> {
    let run = &change.run;
    if before.is_none()
        && (after.is_running() || !change.records.contains(&Record::Internal(InternalRecord::Superseded)))
    {
        rows.upsert(current_key(&run.workflow), run.run_id.as_bytes().to_vec());
    }
    let events: Vec<_> = change.records.iter().flat_map(Record::events).collect();
    for events in in_rows(&events) {
        rows.put_new(history_key(run, events[0].id), history_bytes(events));
    }
    match (before.is_some_and(pending::has_work), pending::has_work(after)) {
        (false, true) => rows.put_new(run_row(Kind::PendingWork, run), Vec::new()),
        (true, false) => rows.delete(run_row(Kind::PendingWork, run)),
        _ => {}
    }
    let wakes = (before.and_then(pending::wake_at), pending::wake_at(after));
    if wakes.0 != wakes.1 {
        if let Some(old) = wakes.0 {
            rows.delete(wake_key(old, run));
        }
        if let Some(new) = wakes.1
            && !mutant::is(Mutant::WakeRowMissing)
        {
            rows.put_new(wake_key(new, run), wake_value(after));
        }
    }
    size::replace(rows, before, Some(after));
    let problems = (before.map(problem::of).unwrap_or_default(), problem::of(after));
    if problems.0 != problems.1 {
        problem::rows::replace(rows, run, &problems.0, &problems.1)?;
    }
    if !before
        .is_some_and(|before| ListRow::is_same(before, after) && problems.0.keys().eq(problems.1.keys()))
    {
        let old = before.map(ListRow::of);
        index::replace(rows, run.workflow.slot(), old.as_ref(), Some(&ListRow::of(after)))?;
    }
    match before {
        None => rows.put_new_state(state_key, after.clone()),
        Some(_) => rows.put_state(state_key, after.clone()),
    }
    Ok(())
}

/// The memory that applying takes per written or deleted row, excluding its value and the workflow id in its key.
const ROW_BYTES: usize = 256;

/// Estimates the memory that [`apply`] and the event log take for a change, on the high side, without encoding
/// anything.
pub(crate) fn output_bytes(before: &Execution, after: &Execution) -> usize {
    let index_rows = |run: &Execution| {
        index::attribute_rows_max(run.visible.search_attributes.values().map(|value| value.data.len()))
    };
    let bytes = |fields: &BTreeMap<String, Proto<Payload>>| {
        fields.iter().map(|(name, value)| name.len() + value.encoded_len()).sum::<usize>()
    };
    let index = (index_rows(before) + index_rows(after)) * ROW_BYTES;
    // Any activity may get a new task row.
    let state = after.heap_bytes() + after.activities.len() * (2 * ROW_BYTES + after.workflow_id().len());
    // The event log has a copy of the visibility row, without the memo.
    let listed = bytes(&after.visible.memo) + 2 * bytes(&after.visible.search_attributes);
    let deleted_rows = if after.deleted { after.history_length() as usize } else { 0 };
    index + state + listed + deleted_rows * (ROW_BYTES + after.workflow_id().len())
}

/// The keys of the pending and wake-up rows, by which a leader finds a run that has work.
pub(crate) fn waking(run: &Execution) -> impl Iterator<Item = Vec<u8>> {
    let row = pending::has_work(run).then(|| run_row(Kind::PendingWork, run.key()));
    row.into_iter().chain(pending::wake_at(run).map(|at| wake_key(at, run.key())))
}

/// Removes all rows of a run, except those of its tasks.
pub(crate) fn delete(
    rows: &mut impl Rows,
    before: Option<&Execution>,
    after: &Execution,
) -> Result<(), CodecError> {
    let run = after.key();
    if rows.get(&current_key(&run.workflow)).as_deref() == Some(run.run_id.as_bytes()) {
        rows.delete(current_key(&run.workflow));
    }
    rows.delete(run_row(Kind::Execution, run));
    rows.delete_numbered(history_start(run));
    // Deleting a missing row would leave a tombstone, which every new leader has to scan.
    if before.is_none_or(pending::has_work) {
        rows.delete(run_row(Kind::PendingWork, run));
    }
    if let Some(before) = before {
        problem::rows::replace(rows, run, &problem::of(before), &Problems::new())?;
        size::replace(rows, Some(before), None);
        if let Some(wake) = pending::wake_at(before) {
            rows.delete(wake_key(wake, run));
        }
        index::replace(rows, run.workflow.slot(), Some(&ListRow::of(before)), None)?;
    }
    Ok(())
}

/// A history row is read whole, even for one event, so it ends with the event that exceeds this size.
const HISTORY_ROW_BYTES_MAX: usize = 64 << 10;

/// Splits the events of one change into rows.
pub(crate) fn in_rows<'a>(
    events: &'a [EncodedEvent<&'a Bytes>],
) -> impl Iterator<Item = &'a [EncodedEvent<&'a Bytes>]> {
    let mut bytes = 0;
    events.chunk_by(move |before, _| {
        bytes += before.bytes.len();
        let fits = bytes < HISTORY_ROW_BYTES_MAX;
        bytes = if fits { bytes } else { 0 };
        fits
    })
}

/// Encodes events as the API's `History` message. Concatenated rows are again a valid `History`.
fn history_bytes(events: &[EncodedEvent<&Bytes>]) -> Vec<u8> {
    const EVENTS_FIELD: u8 = 1 << 3 | 2;
    let mut bytes = Vec::with_capacity(events.iter().map(|event| event.bytes.len() + 6).sum());
    for event in events {
        bytes.push(EVENTS_FIELD);
        prost::encoding::encode_varint(event.bytes.len() as u64, &mut bytes);
        bytes.extend_from_slice(event.bytes);
    }
    bytes
}

/// Decodes concatenated history rows.
pub fn decode_history(bytes: &[u8]) -> Result<everlog_proto::api::history::v1::History, prost::DecodeError> {
    everlog_proto::api::history::v1::History::decode(bytes)
}

/// Decodes the events of a history row from id `from` on, keeping their original bytes.
pub fn events_of(mut row: &[u8], from: i64) -> Result<Vec<Event>, prost::DecodeError> {
    let mut events = Vec::new();
    while !row.is_empty() {
        let whole = row;
        prost::encoding::decode_key(&mut row)?;
        let length = prost::encoding::decode_varint(&mut row)? as usize;
        let Some((bytes, rest)) = row.split_at_checked(length) else {
            // The row is truncated; let the protobuf decoder produce the error.
            return decode_history(whole).map(|_| events);
        };
        row = rest;
        let event = Event::of_bytes(Bytes::copy_from_slice(bytes))?;
        if event.event.event_id >= from {
            events.push(event);
        }
    }
    Ok(events)
}

/// The value of a wake-up row: the wall-clock time of the run's latest activity, to detect a clock rollback.
pub fn wake_value(execution: &Execution) -> Vec<u8> {
    execution.wall_time(execution.latest).0.to_be_bytes().to_vec()
}

impl EntityKey for WorkflowKey {
    type Change = Vec<Change>;

    fn of_change(changes: &Self::Change) -> Self {
        changes[0].run.workflow.clone()
    }

    fn named(&self) -> (&'static str, &str, &str) {
        ("workflow", &self.namespace_id, &self.workflow_id)
    }

    fn with_id(namespace_id: &str, id: &str) -> Vec<Self> {
        vec![Self::new(namespace_id, id)]
    }

    fn apply(rows: &mut impl Rows, changes: &Self::Change) -> Result<(), ApplyError> {
        changes.iter().try_for_each(|change| apply(rows, change).map(drop))
    }

    fn wake_rows(&self, rows: &impl Rows) -> Vec<Vec<u8>> {
        executions(rows, self).iter().flat_map(|(_, run)| run.iter().flat_map(waking)).collect()
    }

    fn remove(&self, rows: &mut impl Rows) {
        for (key, run) in executions(rows, self) {
            if let Some(run) = run {
                let _ = rows.attempt(|rows| catch_panic(|| delete(rows, Some(&run), &run)));
            }
            rows.delete(key);
        }
        let (from, to) = rows::histories_of(self);
        rows.delete_range(from, to);
        rows.delete(current_key(self));
    }
}

/// The stored tasks of all runs of a workflow, or `None` if a state is unreadable.
pub(crate) fn tasks(rows: &impl Rows, workflow: &WorkflowKey) -> Option<Vec<Offer>> {
    let runs: Vec<Execution> =
        executions(rows, workflow).into_iter().map(|(_, run)| run).collect::<Option<_>>()?;
    Some(runs.iter().flat_map(pending::stored_tasks).collect())
}

/// The runs of a workflow: the row key of each, and its state if that can be decoded.
fn executions(rows: &impl Rows, workflow: &WorkflowKey) -> Vec<(Vec<u8>, Option<Execution>)> {
    let from = rows::executions_start(workflow);
    let found = rows.scan(from.clone(), rows::end_of(&from));
    found.into_iter().map(|(key, bytes)| (key, Execution::decode(&bytes).ok())).collect()
}
