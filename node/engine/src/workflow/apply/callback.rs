//! Callbacks to those who began the workflow, or one of its updates.

use everlog_proto::api::common::v1::Callback as ApiCallback;

use crate::{
    base::time::Time,
    workflow::{
        execution::Execution,
        nexus::callback::{Callback, End, OfUpdate, Tried},
    },
};

pub(super) fn attach_to_update(
    execution: &mut Execution,
    update_id: &str,
    request_id: &str,
    callbacks: &[ApiCallback],
    at: Time,
) {
    for callback in callbacks {
        execution.nexus.callbacks.push(Callback {
            request_id: request_id.to_owned(),
            update: Some(OfUpdate { id: update_id.to_owned(), end: None }),
            ..Callback::new(callback.clone(), at)
        });
    }
}

/// The end is kept once for all callbacks of the update, under the place of the first.
pub(super) fn update_ended(execution: &mut Execution, update_id: &str, at: Time, end: impl FnOnce() -> End) {
    let waits = |callback: &Callback| callback.waits_for(update_id);
    let Some(first) = execution.nexus.callbacks.iter().position(waits) else { return };
    let (nexus, key) = (&mut *execution.nexus, first as u32);
    nexus.update_ends.insert(key, (at, end()).into());
    for callback in nexus.callbacks.iter_mut().filter(|callback| waits(callback)) {
        callback.update = Some(OfUpdate { id: update_id.to_owned(), end: Some(key) });
        callback.attempts.next_time = at;
    }
}

pub(super) fn tried(execution: &mut Execution, tried: &Tried) {
    let nexus = &mut *execution.nexus;
    let Some(callback) = nexus.callbacks.get_mut(tried.index as usize) else { return };
    callback.note(tried);
    // An end is kept for as long as somebody has to hear of it.
    let end_of = |callback: &Callback| callback.update.as_ref().map(|update| update.end);
    let end = end_of(callback);
    if nexus.callbacks.iter().all(|other| other.settled.is_some() || end_of(other) != end) {
        match end {
            None => nexus.end = None,
            Some(key) => nexus.update_ends.retain(|other, _| Some(*other) != key),
        }
    }
}

/// The run that a reset has copied tells how its own updates ended.
pub(super) fn forget_ended_updates(execution: &mut Execution) {
    if !execution.nexus.update_ends.is_empty() {
        let nexus = &mut *execution.nexus;
        nexus.update_ends.clear();
        nexus.callbacks.retain(|callback| callback.update.as_ref().is_none_or(|update| update.end.is_none()));
    }
}
