//! Selection of activities for pause, unpause, reset and option updates.

use crate::{
    base::{reject::Reject, time::set_duration},
    workflow::{record::InternalRecord, transaction::Transaction},
};

#[derive(Clone, Copy, Debug)]
pub(super) enum Selector<'a> {
    Id(&'a str),
    Type(&'a str),
    All,
}

/// The scheduled event ids of the selected pending activities. Fails with `NotFound` if there are none.
pub(super) fn find(tx: &Transaction<'_>, selector: Selector<'_>) -> Result<Vec<i64>, Reject> {
    if !tx.execution.is_running() {
        return Err(Reject::already_completed());
    }
    let chosen: Vec<i64> = tx
        .execution
        .activities
        .iter()
        .filter(|(_, activity)| match selector {
            Selector::Id(id) => activity.id() == id,
            Selector::Type(kind) => activity.kind() == kind,
            Selector::All => true,
        })
        .map(|(id, _)| *id)
        .collect();
    if chosen.is_empty() {
        let message =
            "Can't find pending activity with such ID. Invalid activityID or activity already completed";
        return Err(Reject::NotFound(message.into()));
    }
    Ok(chosen)
}

/// Schedules an activity that is not started for now plus a random part of `jitter`, which spreads the load of a bulk
/// operation.
pub(super) fn reschedule(
    tx: &mut Transaction<'_>,
    scheduled_event_id: i64,
    jitter: Option<&prost_types::Duration>,
) {
    let jitter = set_duration(jitter).map_or(0, |jitter| jitter.as_nanos() as u64);
    let offset = if jitter == 0 { 0 } else { tx.ctx.rng() % jitter };
    let scheduled_time = tx.now() + std::time::Duration::from_nanos(offset);
    tx.record(InternalRecord::ActivityRescheduled { scheduled_event_id, scheduled_time });
}
