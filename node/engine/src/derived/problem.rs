//! The problems of a run or a schedule: the waits and failures in its own state that someone may
//! have to act on.
//!
//! They are derived from the state, and indexed with it ([`rows`]), so they add nothing to the log.
//! Their rows change when a problem begins or ends, and not with each retry. A change of the
//! grouping needs a new [`Version`].

pub mod rows;

use std::collections::BTreeMap;

use everlog_proto::{
    api::{common::v1::Payload, enums::v1::WorkflowExecutionStatus},
    inspect::v1::Cause,
};
use everlog_state::{
    base::{
        codec::{self, Proto},
        payload::keywords,
    },
    schedule::state::ScheduleState,
    semaphore::{Claim, Stage},
    workflow::execution::{Activity, Execution},
};
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::version::Version;
use crate::{
    base::text::truncated,
    schedule::decide::is_paused_by_failure,
    visibility::{PROBLEM, REPORTED_PROBLEMS},
    workflow::failures::{ERROR_BYTES_MAX, FAILURES_BEFORE_REPORT, error_type, is_persistent},
};

/// The number of a run's failing, paused, waiting or long-running activities that are examined, for
/// each of these.
const ACTIVITIES_MAX: usize = 32;
const DETAIL_BYTES_MAX: usize = 160;

/// The `detail` of schedules that are paused.
pub const PAUSED_SCHEDULE: &str = "schedule, after a failure";

/// The properties that the runs of a group have in common. The `detail` of a failure is the type of
/// its error.
///
/// Long-running activities form a group with the cause `ActivityRunning`, their task queue as
/// `activity`, and their worker as `detail`. It becomes a problem only if that worker has gone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Group {
    /// The API's `Cause`.
    pub cause: i32,
    pub workflow_type: String,
    pub activity: String,
    pub detail: String,
}

/// The oldest occurrence of a problem in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Occurrence {
    /// On the wall clock.
    pub since: Time,
    /// The first event of the activity, operation or update, or 0.
    pub event_id: i64,
}

pub type Problems = BTreeMap<Group, Occurrence>;

impl Group {
    fn hash(&self) -> u64 {
        xxh3_64(&codec::encode(0, 0, self))
    }

    /// The group's value of the attribute [`PROBLEM`].
    pub fn id(&self) -> String {
        format!("{:016x}", self.hash())
    }

    /// The list filter that selects the group's runs.
    pub fn filter(&self) -> String {
        format!("{PROBLEM} = '{}'", self.id())
    }

    /// The values that the group adds to `TemporalReportedProblems`, beyond those that Temporal
    /// has.
    fn keywords(&self, run: &Execution) -> Vec<String> {
        let (category, name) = match Cause::try_from(self.cause) {
            Ok(Cause::ActivityFailing) => ("ActivityTaskFailed", "activityType"),
            Ok(Cause::ConcurrencyLimit) => ("WaitingForConcurrencyLimit", "waitingActivityType"),
            _ => return Vec::new(),
        };

        // The group's name for a workflow's limit has no id.
        let own_limit =
            run.claim.as_ref().filter(|claim| claim.waits() && self.activity.is_empty());
        let cause = own_limit.map_or(&*self.detail, |claim| claim.ticket.semaphore.name());
        let activity = (!self.activity.is_empty()).then(|| format!("{name}={}", self.activity));
        [format!("category={category}"), format!("cause={cause}")]
            .into_iter()
            .chain(activity)
            .collect()
    }
}

/// The problems of a run. Allocates nothing if it has none.
pub fn of(run: &Execution, version: Version) -> Problems {
    let mut problems = Problems::new();
    if run.deleted {
        return problems;
    }

    let mut add = |cause: Cause, activity: &str, detail: String, since, event_id| {
        let workflow_type =
            if cause == Cause::ActivityRunning { "" } else { run.workflow_type() }.to_owned();
        let group =
            Group { cause: cause.into(), workflow_type, activity: activity.to_owned(), detail };
        let new = Occurrence { since: run.wall_time(since), event_id };
        let oldest = problems.entry(group).or_insert(new);
        *oldest = new.min(*oldest);
    };

    if let Some(closed) = run.close_time {
        if let Some(failure) = run.recent_failure.as_ref().filter(|_| run.reset_run_id().is_empty())
        {
            let error =
                if failure.error_type.is_empty() { &failure.error } else { &failure.error_type };
            add(Cause::WorkflowFailed, "", template(error, version), closed, 0);
        }
        return problems;
    }

    if let Some(pause) = &run.pauses.workflow {
        // Nothing else is attempted meanwhile.
        add(Cause::Paused, "", template(&pause.reason, version), pause.time, 0);
        return problems;
    }

    let tasks = &run.tasks.problems;
    if tasks.is_persistent {
        add(Cause::WorkflowTaskFailing, "", template(&tasks.error_type, version), tasks.since, 0);
    }
    if let Some(local) =
        run.tasks.failing_local_activity.as_deref().filter(|local| local.is_persistent)
    {
        add(
            Cause::LocalActivityFailing,
            &local.name,
            template(&local.error_type, version),
            local.since,
            0,
        );
    }
    if keeps_failing(run) {
        let error_type = error_type(run.start.continued_failure.as_ref());
        add(Cause::WorkflowFailing, "", template(&error_type, version), run.start_time, 0);
    }
    if let Some(cancellation) = &run.requests.cancellation {
        add(Cause::CancellationPending, "", String::new(), cancellation.time, 0);
    }
    for update in run.updates.accepted.values().filter(|update| update.is_long_running) {
        add(Cause::UpdateUnfinished, "", update.name.clone(), update.time, update.event_id);
    }
    if let Some(claim) = run.claim.as_deref().filter(|claim| claim.stage == Stage::Queued) {
        add(Cause::ConcurrencyLimit, "", limit_name(claim, version), claim.ticket.since, 0);
    }

    let flagged = |flag| run.activities.flagged(flag).take(ACTIVITIES_MAX);
    for (id, activity) in flagged(Activity::KEEPS_FAILING) {
        let error = template(&error_type(activity.last_failure.as_deref()), version);
        add(Cause::ActivityFailing, activity.kind(), error, activity.first_scheduled_time, *id);
    }
    for (id, activity) in flagged(Activity::PAUSED) {
        if let Some(pause) = &activity.pause {
            add(
                Cause::ActivityPaused,
                activity.kind(),
                template(&pause.reason, version),
                pause.time,
                *id,
            );
        }
    }
    for (id, activity) in flagged(Activity::LONG_RUNNING) {
        if let Some(start) = &activity.started {
            add(Cause::ActivityRunning, activity.queue(), start.identity.clone(), start.time, *id);
        }
    }
    for (id, activity) in flagged(Activity::QUEUED_FOR_SLOT) {
        if let Some(claim) = activity.claim() {
            add(
                Cause::ConcurrencyLimit,
                activity.kind(),
                limit_name(claim, version),
                claim.ticket.since,
                *id,
            );
        }
    }

    for (id, operation) in &run.nexus.operations {
        if let Some(failure) = operation.start_failure()
            && operation.start.made >= FAILURES_BEFORE_REPORT
        {
            let error = template(&error_type(Some(failure)), version);
            add(
                Cause::NexusOperationFailing,
                &operation.name(),
                error,
                operation.scheduled_time,
                *id,
            );
        }
    }
    problems
}

/// Whether a run is a retry that is worth reporting.
pub fn keeps_failing(run: &Execution) -> bool {
    let backoff = run.execution_time.since(run.start_time);
    run.start.attempt > 1
        && (!run.has_completed_task() || run.recovers_at().is_some())
        && is_persistent(run.start.continued_failure.as_ref(), run.start.attempt, backoff)
}

/// Whether the last workflows of an active schedule have all failed or timed out.
pub fn is_failing(schedule: &ScheduleState) -> bool {
    use WorkflowExecutionStatus::{Failed, Running, TimedOut};
    let statuses = schedule.recent.iter().rev().map(|action| action.status);
    let failures = statuses
        .filter(|status| *status != Running as i32)
        .take_while(|status| [Failed as i32, TimedOut as i32].contains(status));

    failures.count() >= FAILURES_BEFORE_REPORT as usize
        && schedule.is_open()
        && !schedule.flags.paused
        && !schedule.is_blocked()
}

/// The problem of a schedule, and its start.
pub fn of_schedule(schedule: &ScheduleState) -> Option<(Group, Time)> {
    let (cause, detail) = if schedule.is_blocked() {
        (Cause::ScheduleBlocked, "")
    } else if schedule.is_open() && is_paused_by_failure(&schedule.flags) {
        (Cause::Paused, PAUSED_SCHEDULE)
    } else if is_failing(schedule) {
        // The errors of schedules are rarely the same, and an operator needs to see each of them.
        (Cause::ScheduleFailing, schedule.key.schedule_id())
    } else {
        return None;
    };

    let group = Group {
        cause: cause.into(),
        workflow_type: String::new(),
        activity: String::new(),
        detail: detail.to_owned(),
    };
    Some((group, schedule.last_action_time()))
}

/// The search attributes in a description. That shows failing activities already, so it stays as
/// Temporal has it.
pub fn described_attributes(run: &Execution) -> BTreeMap<String, Proto<Payload>> {
    let mut problems = of(run, Version::LATEST);
    problems.retain(|group, _| group.cause == Cause::ConcurrencyLimit as i32);
    search_attributes(run, &problems)
}

/// The search attributes of a run, including its `problems`.
pub(super) fn search_attributes(
    run: &Execution,
    problems: &Problems,
) -> BTreeMap<String, Proto<Payload>> {
    let mut shown = run.shown_search_attributes();
    let mut reported = run.tasks.problems.reported().unwrap_or_default().to_vec();
    for keyword in problems.keys().flat_map(|group| group.keywords(run)) {
        if !reported.contains(&keyword) {
            reported.push(keyword);
        }
    }

    if !reported.is_empty() {
        shown.insert(REPORTED_PROBLEMS.into(), Proto(keywords(reported)));
    }
    shown
}

/// Keys are often business ids, and would then make a group each.
fn limit_name(claim: &Claim, version: Version) -> String {
    let name = claim.ticket.semaphore.name();
    name.strip_prefix("key:")
        .map_or_else(|| name.to_owned(), |key| format!("key:{}", template(key, version)))
}

/// The first line of a text, with `*` for the words that probably differ between its occurrences:
/// ids, numbers, times and addresses. Status codes and names such as `S3` are kept. Only ASCII has
/// classes here, because Unicode tables differ between the toolchains of two releases.
fn template(error: &str, _version: Version) -> String {
    let error = truncated(error, ERROR_BYTES_MAX);
    let is_separator = |c: char| c.is_ascii_whitespace() || "()[]{}<>,;=\"'`".contains(c);

    let mut template = String::new();
    let mut previous = "";
    for piece in
        error.trim_ascii_start().lines().next().unwrap_or_default().split_inclusive(is_separator)
    {
        let word = piece.trim_end_matches(|c| is_separator(c) || c == ':' || c == '.');
        let digits = word.bytes().filter(u8::is_ascii_digit).count();
        let is_status = word.len() == 3
            && ["http", "status", "code", "error"]
                .iter()
                .any(|it| previous.eq_ignore_ascii_case(it));
        let is_name = digits == 1
            && word.starts_with(|c: char| c.is_ascii_uppercase())
            && word.chars().all(|c| c.is_ascii_alphanumeric());
        let varies = digits > 0 && !is_status && !is_name || word.contains('@');

        template.extend([if varies { "*" } else { word }, &piece[word.len()..]]);
        if !word.is_empty() {
            previous = word;
        }
    }
    truncated(&template, DETAIL_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_keeps_what_the_occurrences_of_an_error_share() {
        for (error, expected) in [
            ("order 'A-1042' of jo@example.com failed.\n  at line 7", "order '*' of * failed."),
            ("dial tcp 10.0.0.7:5432: timeout after 3.2s", "dial tcp *: timeout after *"),
            ("S3Error: HTTP 503 (request=9f2c41aa)", "S3Error: HTTP 503 (request=*)"),
            ("", ""),
        ] {
            assert_eq!(template(error, Version::FIRST), expected);
        }
        assert!(template(&"ü ".repeat(5_000), Version::FIRST).len() <= DETAIL_BYTES_MAX);
    }
}
