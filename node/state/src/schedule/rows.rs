//! The stored rows of a schedule: its state by id, and its wake-up by time.

use std::sync::Arc;

use everlog_types::{id::NamespaceId, time::Time};

use super::{
    record::{ScheduleChange, apply_change},
    state::{ScheduleKey, ScheduleState},
};
use crate::base::{
    entity::EntityKey,
    overflow,
    rows::{self, Applied, ApplyError, Kind, Rows},
};

/// Applies one committed change to the rows.
pub fn apply(
    rows: &mut impl Rows,
    change: &ScheduleChange,
) -> Result<Applied<ScheduleState>, ApplyError> {
    let key = state_key(&change.key);
    let stored = rows.state::<ScheduleState>(&key)?;
    let before = stored.as_deref();
    let found = before.map_or(0, |state| state.version);
    rows::check_version(&change.key, change.version, found)?;

    let after = match &change.prepared {
        Some(prepared) => prepared.clone(),
        None => {
            let mut state =
                before.cloned().unwrap_or_else(|| ScheduleState::fresh(change.key.clone()));
            apply_change(&mut state, change);
            Arc::new(state)
        }
    };

    let wake = |state: &ScheduleState| Some((wake_row(state)?, Vec::new()));
    rows::replace(rows, before.and_then(wake), wake(&after));
    if after.is_deletion_requested {
        rows.erase(key.clone());
    }
    overflow::replace(rows, key, before, (!after.purged).then_some(&after));
    Ok(Applied { before: stored, after })
}

/// The key of the schedule's wake-up row, if it has one.
pub fn wake_row(state: &ScheduleState) -> Option<Vec<u8>> {
    state.wake_row().map(|at| wake_key(at, &state.key))
}

pub fn state_key(key: &ScheduleKey) -> Vec<u8> {
    let mut bytes = rows::kind_start(key.slot(), Kind::Schedule);
    push(&mut bytes, key);
    bytes
}

fn wake_key(at: Time, key: &ScheduleKey) -> Vec<u8> {
    let mut bytes = rows::time_key(key.slot(), Kind::ScheduleWake, at);
    push(&mut bytes, key);
    bytes
}

/// Extracts the time and the schedule from the key of a wake-up row.
pub fn parse_wake(key: &[u8]) -> Option<(Time, ScheduleKey)> {
    let (time, rest) = rows::split_time(key)?;
    let (namespace_id, rest) = rows::take_text(rest)?;
    let (schedule_id, _) = rows::take_text(rest)?;
    Some((time, ScheduleKey::new(&namespace_id.into(), schedule_id)))
}

fn push(bytes: &mut Vec<u8>, key: &ScheduleKey) {
    rows::push_text(bytes, key.namespace_id());
    rows::push_text(bytes, key.schedule_id());
}

impl EntityKey for ScheduleKey {
    type Change = ScheduleChange;

    fn of_change(change: &Self::Change) -> Self {
        change.key.clone()
    }

    fn named(&self) -> (&'static str, &NamespaceId, &str) {
        ("schedule", self.namespace_id(), self.schedule_id())
    }

    fn with_id(namespace_id: &NamespaceId, id: &str) -> Vec<Self> {
        vec![Self::new(namespace_id, id)]
    }

    fn wake_rows(&self, rows: &impl Rows) -> Vec<Vec<u8>> {
        state(rows, self).iter().filter_map(wake_row).collect()
    }

    fn remove(&self, rows: &mut impl Rows) {
        overflow::remove(rows, state_key(self));
    }
}

fn state(rows: &impl Rows, key: &ScheduleKey) -> Option<ScheduleState> {
    rows.state(&state_key(key)).ok()?.map(Arc::unwrap_or_clone)
}
