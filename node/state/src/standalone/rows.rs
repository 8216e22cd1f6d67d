//! Storage layout of standalone executions: the current run by id, the state by run, a wake-up by
//! time, a task, and a mark for a lease.

use std::sync::Arc;

use everlog_types::{
    id::{NamespaceId, SlotId},
    key::WorkflowKey,
    time::Time,
};

use super::{
    Kind as StandaloneKind, StandaloneKey, StandaloneRun,
    record::{StandaloneChange, StandaloneRecord, apply_change},
    state::Standalone,
};
use crate::{
    base::{
        entity::EntityKey,
        fairness::Fairness,
        overflow,
        rows::{self, Applied, ApplyError, Kind, Rows},
    },
    deployment::Placement,
    task::{self, Offer, OfferedTask},
};

/// Applies one committed change, like [`crate::workflow::run_rows::apply`].
pub fn apply(
    rows: &mut impl Rows,
    change: &StandaloneChange,
) -> Result<Applied<Standalone>, ApplyError> {
    let stored = rows.state::<Standalone>(&state_key(&change.run))?;
    let before = stored.as_deref();
    let found = before.map_or(0, |state| state.version);
    rows::check_version(&change.run, change.version, found)?;

    let after = match &change.prepared {
        Some(prepared) => prepared.clone(),
        None => {
            let fresh = || Standalone::fresh(change.run.clone());
            let mut state = before.cloned().unwrap_or_else(fresh);
            apply_change(&mut state, change);
            Arc::new(state)
        }
    };

    let current = current_key(&change.run.key());
    if before.is_none() {
        rows.upsert(current.clone(), change.run.run.run_id.as_bytes().to_vec());
    }
    task::rows::replace(rows, before.and_then(stored_task).as_ref(), stored_task(&after).as_ref());
    rows::replace(rows, before.and_then(wake_row), wake_row(&after));
    rows::replace(rows, before.and_then(pending_row), pending_row(&after));
    if after.deleted && rows.get(&current).as_deref() == Some(change.run.run.run_id.as_bytes()) {
        rows.delete(current);
    }
    if change.records.contains(&StandaloneRecord::DeletionRequested) {
        rows.erase(state_key(&change.run));
    }

    overflow::replace(rows, state_key(&change.run), before, (!after.deleted).then_some(&after));
    Ok(Applied { before: stored, after })
}

/// The row by which the run is found when it is due.
pub fn wake_row(state: &Standalone) -> Option<rows::Row> {
    Some((wake_key(state.wake_row()?, &state.run), Vec::new()))
}

/// The row by which a new leader finds an attempt that has a lease. The key is that of a workflow's
/// run with the same ids, followed by the kind.
pub fn pending_row(state: &Standalone) -> Option<rows::Row> {
    state.running_activity()?.activity.lease()?;
    Some((pending_key(&state.run), Vec::new()))
}

fn pending_key(run: &StandaloneRun) -> Vec<u8> {
    let mut bytes = rows::run_row(Kind::PendingWork, &run.run);
    bytes.push(run.kind.letter());
    bytes
}

/// The activity in the key of a [`Kind::PendingWork`] row, or `None` if the row is a workflow's.
pub fn parse_pending(key: &[u8]) -> Option<StandaloneRun> {
    let run = StandaloneRun { kind: StandaloneKind::Activity, run: rows::parse_run_row(key)? };
    (pending_key(&run) == key).then_some(run)
}

pub fn current_key(key: &StandaloneKey) -> Vec<u8> {
    let mut bytes = kind_start(key.slot(), Kind::StandaloneCurrent, key.kind);
    push(&mut bytes, &key.named);
    bytes
}

pub fn state_key(run: &StandaloneRun) -> Vec<u8> {
    let mut bytes = kind_start(run.slot(), Kind::Standalone, run.kind);
    push_run(&mut bytes, run);
    bytes
}

/// The key prefix of the states of all runs of an id.
pub fn states_start(key: &StandaloneKey) -> Vec<u8> {
    let mut bytes = kind_start(key.slot(), Kind::Standalone, key.kind);
    push(&mut bytes, &key.named);
    bytes
}

pub fn wake_key(at: Time, run: &StandaloneRun) -> Vec<u8> {
    let mut bytes = rows::time_key(run.slot(), Kind::StandaloneWake, at);
    bytes.push(run.kind.letter());
    push_run(&mut bytes, run);
    bytes
}

/// Parses the key of a wake-up row into its time and run.
pub fn parse_wake(key: &[u8]) -> Option<(Time, StandaloneRun)> {
    let (time, rest) = rows::split_time(key)?;
    let (letter, rest) = rest.split_first()?;
    let kind = StandaloneKind::of_letter(*letter)?;
    let (namespace_id, rest) = rows::take_text(rest)?;
    let (id, rest) = rows::take_text(rest)?;
    let (run_id, _) = rows::take_text(rest)?;
    Some((time, StandaloneKey::new(kind, &namespace_id.into(), id).run(run_id)))
}

/// The key prefixes of a namespace's rows of one kind in a slot.
pub fn namespace_starts(slot: SlotId, row: Kind, namespace_id: &NamespaceId) -> [Vec<u8>; 2] {
    [StandaloneKind::Activity, StandaloneKind::Operation].map(|kind| {
        let mut bytes = kind_start(slot, row, kind);
        rows::push_text(&mut bytes, namespace_id);
        bytes
    })
}

pub fn kind_start(slot: SlotId, row: Kind, kind: StandaloneKind) -> Vec<u8> {
    let mut bytes = rows::kind_start(slot, row);
    bytes.push(kind.letter());
    bytes
}

fn push_run(bytes: &mut Vec<u8>, run: &StandaloneRun) {
    push(bytes, &run.run.workflow);
    rows::push_text(bytes, &run.run.run_id);
}

fn push(bytes: &mut Vec<u8>, named: &WorkflowKey) {
    rows::push_text(bytes, &named.namespace_id);
    rows::push_text(bytes, &named.workflow_id);
}

impl EntityKey for StandaloneKey {
    type Change = Vec<StandaloneChange>;

    fn of_change(changes: &Self::Change) -> Self {
        changes[0].run.key()
    }

    fn named(&self) -> (&'static str, &NamespaceId, &str) {
        (self.kind.noun(), self.namespace_id(), self.id())
    }

    fn with_id(namespace_id: &NamespaceId, id: &str) -> Vec<Self> {
        [StandaloneKind::Activity, StandaloneKind::Operation]
            .map(|kind| Self::new(kind, namespace_id, id))
            .into()
    }

    fn wake_rows(&self, rows: &impl Rows) -> Vec<Vec<u8>> {
        states(rows, self)
            .iter()
            .filter_map(|(_, state)| state.as_ref())
            .flat_map(|state| wake_row(state).into_iter().chain(pending_row(state)))
            .map(|(key, _)| key)
            .collect()
    }

    fn remove(&self, rows: &mut impl Rows) {
        for (row, _) in states(rows, self) {
            overflow::remove(rows, row);
        }
        rows.delete(current_key(self));
    }
}

/// The stored tasks of all runs of an id, or `None` if a state is unreadable.
pub fn tasks(rows: &impl Rows, key: &StandaloneKey) -> Option<Vec<Offer>> {
    let runs: Vec<Standalone> =
        states(rows, key).into_iter().map(|(_, state)| state).collect::<Option<_>>()?;
    Some(runs.iter().filter_map(stored_task).collect())
}

/// The runs of an id: the row key of each, and its state if that can be decoded.
fn states(rows: &impl Rows, key: &StandaloneKey) -> Vec<(Vec<u8>, Option<Standalone>)> {
    overflow::states(rows, states_start(key))
}

/// The activity's task, if it waits for a worker.
pub fn stored_task(state: &Standalone) -> Option<Offer> {
    let activity = &state.running_activity()?.activity;
    if !activity.is_in_backlog() {
        return None;
    }

    Some(Offer {
        run: state.run.run.clone(),
        queue: activity.queue().to_owned(),
        task: OfferedTask::StandaloneActivity { attempt: activity.attempt, stamp: activity.stamp },
        scheduled_time: activity.scheduled_time,
        priority: activity.scheduled.priority.as_ref().map_or(0, |priority| priority.priority_key),
        fairness: Fairness::of(activity.scheduled.priority.as_ref()),
        // Routed by the queue's routing config alone.
        placement: Placement::default(),
        deadline: None,
    })
}
