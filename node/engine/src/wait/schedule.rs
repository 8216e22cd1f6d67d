//! The reasons for which a schedule takes no action.

use std::sync::Arc;

use everlog_proto::{
    api::{enums::v1::WorkflowExecutionStatus as Status, failure::v1::Failure},
    inspect::v1::{Cause, Wait},
};
use everlog_state::{
    base::{
        codec::Proto,
        overflow::{self, StateRow},
    },
    schedule::{
        rows::state_key,
        state::{ScheduleKey, ScheduleState},
    },
};
use everlog_types::{key::WorkflowKey, time::Time};
use prost::Message;

use super::{Lookup, REASON_BYTES_MAX, RunWait};
use crate::{
    base::text::truncated,
    derived::problem,
    visibility::Stored,
    workflow::failures::{TIMEOUT, error_text},
};

/// The `name` of the pause or the failures of a schedule.
pub(super) const SCHEDULE: &str = "schedule";

pub fn read(stored: &dyn Stored, schedule: &ScheduleKey) -> Option<Arc<ScheduleState>> {
    let key = state_key(schedule);
    let row = || stored.get(&key).map(|row| StateRow::Encoded(row.into()));
    overflow::read(&key, row, |from, to| stored.scan(from, to).collect()).ok()?
}

/// The failure of the schedule's last workflow, or empty if that has succeeded.
pub fn last_error(schedule: &ScheduleState) -> String {
    error_text(
        schedule.last_failure.as_ref().and_then(|bytes| Failure::decode(&bytes[..]).ok()).as_ref(),
    )
}

/// The one thing that a schedule waits for.
pub fn wait(schedule: &ScheduleState) -> RunWait {
    let running = schedule.running.first().map(|running| running.workflow_id.clone());
    let mut wait = Wait {
        since: Some(schedule.last_action_time().proto()),
        until: schedule.future.first().copied().map(Time::proto),
        id: running.clone().unwrap_or_default(),
        skipped_actions: schedule.counts.skipped_in_a_row as u64,
        buffered_actions: schedule.buffered.len() as u64,
        ..Wait::default()
    };

    let mut lookup = None;
    if schedule.flags.paused {
        wait.set_cause(Cause::Paused);
        wait.name = SCHEDULE.to_owned();
        wait.id = schedule.key.schedule_id().to_owned();
        wait.error = truncated(&schedule.flags.notes, REASON_BYTES_MAX);
    } else if problem::is_failing(schedule) {
        let last = schedule.recent.iter().rfind(|it| it.status != Status::Running as i32);
        let last = last.expect("a failing schedule has a closed workflow");
        wait.set_cause(Cause::ScheduleFailing);
        wait.name = SCHEDULE.to_owned();
        wait.id = last.workflow_id.clone();
        wait.error = if last.status == Status::TimedOut as i32 {
            TIMEOUT.into()
        } else {
            last_error(schedule)
        };
    } else if let Some(launch) = schedule.launching.first() {
        wait.set_cause(Cause::ScheduleStarting);
        wait.id = launch.workflow_id.clone();
        wait.since = Some(launch.start.at.proto());
    } else if let Some(workflow_id) =
        running.filter(|_| wait.skipped_actions + wait.buffered_actions > 0)
    {
        wait.set_cause(Cause::ScheduleBlocked);
        lookup = Some(Lookup::Child(WorkflowKey::new(schedule.key.namespace_id(), &workflow_id)));
    } else {
        wait.set_cause(Cause::ScheduleIdle);
    }
    RunWait { wait: Proto(wait), lookup }
}
