//! The copy of a schedule from another server, which continues with the first action time that the
//! source has not processed.
//!
//! A description does not name that time, but lists it as the first future one, with the source's
//! jitter. If the source has started a workflow for a later time, and that was copied too, its
//! workflow id prevents a second start.

use std::slice::from_ref;

use everlog_proto::api::{
    enums::v1::ScheduleOverlapPolicy as Policy,
    schedule::v1::{ScheduleActionResult, ScheduleInfo},
    workflowservice::v1::CreateScheduleRequest,
};
use everlog_state::{
    base::reject::Reject,
    schedule::{
        record::{Past, ScheduleRecord},
        state::{Action, Counts, Encoded, RECENT_ACTIONS_MAX, Running},
    },
};
use everlog_types::time::{Time, duration};
use prost::Message as _;

use super::{
    decide::record_creation,
    request::ScheduleImport,
    spec::Due,
    transaction::{Cause, ScheduleTransaction},
};

/// Valid counts, far from overflow.
const COUNT_MAX: i64 = i64::MAX / 2;

/// Creates or replaces the schedule. Its definition has been validated. It does nothing before its
/// next wake-up.
pub fn import(tx: &mut ScheduleTransaction<'_>, import: &ScheduleImport) -> Result<(), Reject> {
    let now = tx.ctx.now;
    let described = &import.described;
    let info = described.info.clone().unwrap_or_default();

    let create = CreateScheduleRequest {
        namespace: import.namespace.clone(),
        request_id: tx.ctx.uuid(),
        schedule: described.schedule.clone(),
        memo: described.memo.clone(),
        search_attributes: described.search_attributes.clone(),
        ..Default::default()
    };
    record_creation(tx, &create, past_time(info.create_time, now).unwrap_or(now));
    tx.record(ScheduleRecord::Imported(Box::new(past(import, &info, now))));

    // A backfill may have taken an action before its time.
    let acted = tx.state.recent.iter().map(|action| action.at.min(action.taken));
    let acted = acted.fold(tx.state.create_time, Time::max);
    let processed = match info.future_action_times.first() {
        Some(next) => {
            Time(nominal_time(tx, Time::from_proto(next))?.0.saturating_sub(1)).min(now).max(acted)
        }
        None => now,
    };
    tx.record(ScheduleRecord::Processed(processed));
    restore_buffer(tx, info.buffer_size, acted, processed)?;

    let future =
        info.future_action_times.iter().take(RECENT_ACTIONS_MAX).map(Time::from_proto).collect();
    tx.record(ScheduleRecord::WakeUpPlanned { wake: Some(now), future });
    Ok(())
}

fn past_time(time: Option<prost_types::Timestamp>, now: Time) -> Option<Time> {
    time.as_ref().map(Time::from_proto).filter(|time| time.0 > 0).map(|time| time.min(now))
}

fn past(import: &ScheduleImport, info: &ScheduleInfo, now: Time) -> Past {
    let action = |result: &ScheduleActionResult| {
        let execution = result.start_workflow_result.clone().unwrap_or_default();
        Action {
            at: result.schedule_time.as_ref().map_or(now, Time::from_proto),
            taken: result.actual_time.as_ref().map_or(now, Time::from_proto),
            workflow_id: execution.workflow_id,
            run_id: execution.run_id,
            status: result.start_workflow_status,
        }
    };
    let older = info.recent_actions.len().saturating_sub(RECENT_ACTIONS_MAX);
    let recent: Vec<Action> = info.recent_actions[older..].iter().map(action).collect();

    let running: Vec<Running> = (info.running_workflows.iter())
        .map(|it| Running {
            workflow_id: it.workflow_id.clone(),
            run_id: it.run_id.clone(),
            stop: None,
        })
        .collect();

    let counts = Counts {
        actions: info.action_count.clamp(recent.len().max(running.len()) as i64, COUNT_MAX),
        missed: info.missed_catchup_window.clamp(0, COUNT_MAX),
        skipped: info.overlap_skipped.clamp(0, COUNT_MAX),
        skipped_in_a_row: 0,
        dropped: info.buffer_dropped.clamp(0, COUNT_MAX),
    };
    Past {
        update_time: past_time(info.update_time, now),
        counts,
        recent,
        running,
        last_result: import.last_result.as_ref().map(|it| Encoded::from(it.encode_to_vec())),
        last_failure: import.last_failure.as_ref().map(|it| Encoded::from(it.encode_to_vec())),
    }
}

/// Removes the source's jitter from an action time. Jitter never moves a time past the next one.
fn nominal_time(tx: &mut ScheduleTransaction<'_>, jittered: Time) -> Result<Time, Reject> {
    let earliest = Time((jittered - jitter(tx)).0.saturating_sub(1));
    Ok(nominal_times(tx, earliest, jittered)?.last().map_or(jittered, |due| due.nominal))
}

fn jitter(tx: &ScheduleTransaction<'_>) -> std::time::Duration {
    duration(tx.compiled.schedule.spec.as_ref().and_then(|spec| spec.jitter.as_ref()))
}

/// The actions whose times before jitter are in `(after, until]`.
fn nominal_times(
    tx: &mut ScheduleTransaction<'_>,
    after: Time,
    until: Time,
) -> Result<Vec<Due>, Reject> {
    let mut times = tx.search(after, until + jitter(tx), usize::MAX);
    if !times.complete && times.searched < until {
        return Err(Reject::FailedPrecondition(
            "the search for its action times takes too long".into(),
        ));
    }

    times.due.retain(|due| due.nominal <= until);
    Ok(times.due)
}

/// Buffers the starts that wait at the source. A description has only their number, so this fails
/// unless the overlap policy explains that: a trigger, a backfill, a pause or an update may have
/// changed the buffer.
fn restore_buffer(
    tx: &mut ScheduleTransaction<'_>,
    count: i64,
    acted: Time,
    processed: Time,
) -> Result<(), Reject> {
    let Ok(count @ 1..) = usize::try_from(count) else { return Ok(()) };
    let times = nominal_times(tx, acted, processed)?;
    let last_taken = tx.state.last_action_time();

    let buffered = match tx.compiled.schedule.policies.clone().unwrap_or_default().overlap_policy()
    {
        Policy::Unspecified | Policy::Skip | Policy::AllowAll => None,
        _ if times.len() == count => Some(&times[..]),
        // The earlier times found the buffer taken by the last action.
        Policy::BufferOne if count == 1 => {
            times.iter().find(|due| due.nominal > last_taken).map(from_ref)
        }
        Policy::CancelOther | Policy::TerminateOther if count == 1 => times.last().map(from_ref),
        _ => None,
    };
    let unknown =
        "its description does not tell which starts it has buffered; let them start at the source";

    for due in buffered.ok_or_else(|| Reject::FailedPrecondition(unknown.into()))? {
        if !tx.buffer(due.nominal, due.at, Policy::Unspecified as i32, Cause::Spec) {
            return Err(Reject::FailedPrecondition(
                "its buffer is larger than this namespace allows".into(),
            ));
        }
    }
    Ok(())
}
