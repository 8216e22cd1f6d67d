//! Storage layout of standalone executions: the current run by id, the state by run, a wake-up by time, a task,
//! and a visibility row.

use std::sync::Arc;

use super::{
    Kind as StandaloneKind, StandaloneKey, StandaloneRun,
    activity::stored_task,
    list,
    record::{StandaloneChange, apply_change},
    state::Standalone,
};
use crate::{
    base::{
        entity::EntityKey,
        heap::encoded_bytes,
        key::{WorkflowKey, block},
        overflow,
        rows::{self, ApplyError, Kind, Rows},
        time::Time,
        usage::{self, Account, Charge},
    },
    task::{self, Offer},
};

/// Applies one committed change, like [`crate::workflow::run_rows::apply`].
pub fn apply(rows: &mut impl Rows, change: &StandaloneChange) -> Result<Arc<Standalone>, ApplyError> {
    let before = rows.state::<Standalone>(&state_key(&change.run))?;
    let found = before.as_ref().map_or(0, |state| state.version);
    rows::check_version(&change.run, change.version, found)?;
    let after = match &change.prepared {
        Some(prepared) => prepared.clone(),
        None => {
            let fresh = || Standalone::fresh(change.run.clone());
            let mut state = before.as_deref().cloned().unwrap_or_else(fresh);
            apply_change(&mut state, change);
            Arc::new(state)
        }
    };
    let current = current_key(&change.run.key());
    if before.is_none() {
        rows.upsert(current.clone(), change.run.run.run_id.as_bytes().to_vec());
    }
    let before = before.as_deref();
    task::rows::replace(rows, before.and_then(stored_task).as_ref(), stored_task(&after).as_ref());
    usage::replace(rows, before.and_then(charge), charge(&after));
    rows::replace(rows, before.and_then(wake_row), wake_row(&after));
    if !before.is_some_and(|before| list::is_same(before, &after)) {
        rows::replace(rows, before.and_then(list_row), list_row(&after));
    }
    if after.deleted && rows.get(&current).as_deref() == Some(change.run.run.run_id.as_bytes()) {
        rows.delete(current);
    }
    overflow::replace(rows, state_key(&change.run), before, (!after.deleted).then_some(&after));
    Ok(after)
}

/// A run's charge to the usage counters: its payloads, and an estimate of the rest.
pub fn charge(state: &Standalone) -> Option<Charge<'_>> {
    const RUN_BYTES: usize = 1_200;
    let input = encoded_bytes(state.args.input.as_ref()) + encoded_bytes(state.args.header.as_ref());
    let outcome = state
        .outcome
        .as_ref()
        .map_or(0, |it| encoded_bytes(it.result.as_ref()) + encoded_bytes(it.failure.as_ref()));
    let owner = &state.run.run.workflow.namespace_id;
    (!state.deleted)
        .then(|| Charge::of_bytes(state.run.slot(), owner, Account::Other, RUN_BYTES + input + outcome))
}

/// The row by which the run is found when it is due.
pub fn wake_row(state: &Standalone) -> Option<rows::Row> {
    Some((wake_key(state.wake_row()?, &state.run), Vec::new()))
}

/// The key and value of the visibility row.
pub fn list_row(state: &Standalone) -> Option<rows::Row> {
    let row = (!state.deleted).then(|| list::row(state))?;
    let mut key = list_start(state.run.slot(), state.run.kind, &state.run.run.workflow.namespace_id);
    key.extend(row.sort_key());
    Some((key, row.encode()))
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
    Some((time, StandaloneKey::new(kind, namespace_id, id).run(run_id)))
}

/// The key prefix of a namespace's visibility rows in the slot's block, which are in list order.
pub fn list_start(slot: u16, kind: StandaloneKind, namespace_id: &str) -> Vec<u8> {
    let mut bytes = kind_start(block(slot), Kind::StandaloneList, kind);
    rows::push_text(&mut bytes, namespace_id);
    bytes
}

/// The key prefixes of a namespace's rows of one kind in a slot.
pub fn namespace_starts(slot: u16, row: Kind, namespace_id: &str) -> [Vec<u8>; 2] {
    [StandaloneKind::Activity, StandaloneKind::Operation].map(|kind| {
        let mut bytes = kind_start(slot, row, kind);
        rows::push_text(&mut bytes, namespace_id);
        bytes
    })
}

fn kind_start(slot: u16, row: Kind, kind: StandaloneKind) -> Vec<u8> {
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

    fn named(&self) -> (&'static str, &str, &str) {
        (self.kind.noun(), self.namespace_id(), self.id())
    }

    fn with_id(namespace_id: &str, id: &str) -> Vec<Self> {
        [StandaloneKind::Activity, StandaloneKind::Operation]
            .map(|kind| Self::new(kind, namespace_id, id))
            .into()
    }

    fn apply(rows: &mut impl Rows, changes: &Self::Change) -> Result<(), ApplyError> {
        changes.iter().try_for_each(|change| apply(rows, change).map(drop))
    }

    fn wake_rows(&self, rows: &impl Rows) -> Vec<Vec<u8>> {
        states(rows, self)
            .iter()
            .filter_map(|(_, state)| wake_row(state.as_ref()?))
            .map(|(key, _)| key)
            .collect()
    }

    fn remove(&self, rows: &mut impl Rows) {
        for (row, state) in states(rows, self) {
            usage::replace(rows, state.as_ref().and_then(charge), None);
            rows::replace(rows, state.as_ref().and_then(list_row), None);
            overflow::remove(rows, row);
        }
        rows.delete(current_key(self));
    }
}

/// The stored tasks of all runs of an id, or `None` if a state is unreadable.
pub(crate) fn tasks(rows: &impl Rows, key: &StandaloneKey) -> Option<Vec<Offer>> {
    let runs: Vec<Standalone> =
        states(rows, key).into_iter().map(|(_, state)| state).collect::<Option<_>>()?;
    Some(runs.iter().filter_map(stored_task).collect())
}

/// The runs of an id: the row key of each, and its state if that can be decoded.
fn states(rows: &impl Rows, key: &StandaloneKey) -> Vec<(Vec<u8>, Option<Standalone>)> {
    let mut from = kind_start(key.slot(), Kind::Standalone, key.kind);
    push(&mut from, &key.named);
    overflow::states(rows, from)
}
