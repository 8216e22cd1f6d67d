//! Handling of client requests to a schedule, and of replies from its workflows.

use std::collections::BTreeMap;

use everlog_proto::{
    api::{
        common::v1::{Memo, Payload, SearchAttributes, WorkflowExecution},
        enums::v1::WorkflowExecutionStatus,
        schedule::v1::{Schedule, ScheduleActionResult, ScheduleInfo, ScheduleState as ApiState},
        workflowservice::v1::{
            CreateScheduleRequest, DescribeScheduleResponse, PatchScheduleRequest,
            UpdateScheduleRequest,
        },
    },
    encode_ordered,
};
use everlog_state::{
    base::reject::Reject,
    schedule::{
        record::{Creation, ScheduleRecord},
        state::{Action, Backfill, Encoded, Flags},
    },
};
use everlog_types::time::Time;
use prost::Message;

use super::{
    outbound::{Closed, OutboundReply, is_retryable},
    request::{self, ScheduleReply, ScheduleRequest, parse_token, token_bytes},
    transaction::{Cause, ScheduleTransaction},
};

/// Maximum number of times in a `ListScheduleMatchingTimes` response.
pub const MATCHING_TIMES_MAX: usize = 1000;
/// A backfill includes its start time, so its search starts this much earlier.
const BACKFILL_LEAD_NANOS: i64 = 1_000_000;

/// Handles a request. `exists` is false if the schedule has no state.
pub fn decide(
    tx: &mut ScheduleTransaction<'_>,
    exists: bool,
    command: &ScheduleRequest,
) -> Result<ScheduleReply, Reject> {
    let id = tx.state.key.schedule_id().to_owned();
    if let ScheduleRequest::Create(create) = command {
        return self::create(tx, exists, create);
    }
    if !exists {
        return Err(request::not_found(&id));
    }

    match command {
        // Matching times can be listed even for a closed schedule.
        ScheduleRequest::MatchingTimes { after, until } => matching_times(tx, *after, *until),
        ScheduleRequest::Purge => {
            tx.purge();
            Ok(ScheduleReply::Done)
        }
        ScheduleRequest::Describe | ScheduleRequest::Read if !tx.state.is_open() => {
            Err(request::not_open())
        }
        _ if !tx.state.is_open() => Err(request::ended()),
        ScheduleRequest::Describe | ScheduleRequest::Read => {
            Ok(ScheduleReply::Described(Box::new(describe(tx))))
        }
        ScheduleRequest::Update(update) => self::update(tx, update),
        ScheduleRequest::Patch(patch) => Ok(self::patch(tx, patch)),
        ScheduleRequest::Delete => {
            tx.record(ScheduleRecord::DeletionRequested);
            tx.end();
            Ok(ScheduleReply::Done)
        }
        ScheduleRequest::Create(_) => Err(request::exists(&id)),
        ScheduleRequest::Import(_) | ScheduleRequest::Discard => {
            Err(Reject::Internal("a copy is changed by its actor".into()))
        }
    }
}

fn create(
    tx: &mut ScheduleTransaction<'_>,
    exists: bool,
    create: &CreateScheduleRequest,
) -> Result<ScheduleReply, Reject> {
    let state = &tx.state;
    if exists && state.create_request_id == create.request_id {
        return Ok(ScheduleReply::Created { conflict_token: state.conflict_token });
    }
    if exists && state.is_open() {
        return Err(request::exists(state.key.schedule_id()));
    }

    record_creation(tx, create, tx.ctx.now);

    let conflict_token = tx.state.conflict_token;
    if let Some(patch) = &create.initial_patch {
        apply_patch(tx, patch);
    }
    Ok(ScheduleReply::Created { conflict_token })
}

pub(super) fn record_creation(
    tx: &mut ScheduleTransaction<'_>,
    create: &CreateScheduleRequest,
    at: Time,
) {
    let (definition, flags) = define(create.schedule.clone().unwrap_or_default());
    tx.record(ScheduleRecord::Created(Box::new(Creation {
        at,
        namespace: create.namespace.clone(),
        incarnation: tx.ctx.uuid(),
        request_id: create.request_id.clone(),
        definition,
        flags,
        memo: create.memo.as_ref().map(|memo| encode_payloads(&memo.fields)).unwrap_or_default(),
        search_attributes: create
            .search_attributes
            .as_ref()
            .map(|attributes| encode_payloads(&attributes.indexed_fields))
            .unwrap_or_default(),
    })));
}

/// Splits a schedule into its encoded definition and the flags, which the engine also changes.
fn define(mut schedule: Schedule) -> (Encoded, Flags) {
    let state = schedule.state.take().unwrap_or_default();
    let flags = Flags {
        notes: state.notes,
        paused: state.paused,
        limited_actions: state.limited_actions,
        remaining_actions: state.remaining_actions,
    };
    (Encoded::from(schedule.encode_to_vec()), flags)
}

fn encode_payloads<'a>(
    fields: impl IntoIterator<Item = (&'a String, &'a Payload)>,
) -> BTreeMap<String, Encoded> {
    fields
        .into_iter()
        .map(|(name, payload)| (name.clone(), Encoded::from(encode_ordered(payload))))
        .collect()
}

fn update(
    tx: &mut ScheduleTransaction<'_>,
    update: &UpdateScheduleRequest,
) -> Result<ScheduleReply, Reject> {
    if !record_request(tx, &update.request_id) {
        return Ok(ScheduleReply::Done);
    }
    let token = parse_token(&update.conflict_token);
    if token != 0 && token != tx.state.conflict_token {
        return Err(Reject::FailedPrecondition("mismatched conflict token".to_owned()));
    }

    let (definition, flags) = define(update.schedule.clone().unwrap_or_default());
    let search_attributes = update
        .search_attributes
        .as_ref()
        .map(|attributes| encode_payloads(&attributes.indexed_fields));
    let memo = update.memo.as_ref().map(|memo| encode_payloads(&memo.fields));
    tx.record(ScheduleRecord::Updated { at: tx.ctx.now, definition, search_attributes, memo });
    tx.record(ScheduleRecord::Flagged(flags));
    tx.process_times();
    Ok(ScheduleReply::Done)
}

fn patch(tx: &mut ScheduleTransaction<'_>, request: &PatchScheduleRequest) -> ScheduleReply {
    if record_request(tx, &request.request_id)
        && let Some(patch) = &request.patch
    {
        apply_patch(tx, patch);
    }
    ScheduleReply::Done
}

/// Records a request id. Returns false if the request is a repeat.
fn record_request(tx: &mut ScheduleTransaction<'_>, request_id: &str) -> bool {
    if tx.state.request_ids.iter().any(|seen| seen == request_id) {
        return false;
    }
    if !request_id.is_empty() {
        tx.record(ScheduleRecord::RequestSeen(request_id.to_owned()));
    }
    true
}

fn apply_patch(
    tx: &mut ScheduleTransaction<'_>,
    patch: &everlog_proto::api::schedule::v1::SchedulePatch,
) {
    if let Some(trigger) = &patch.trigger_immediately {
        let at = trigger.scheduled_time.as_ref().map_or(tx.ctx.now, Time::from_proto);
        if !tx.buffer(at, at, trigger.overlap_policy, Cause::Trigger) {
            tx.record(ScheduleRecord::Dropped(1));
        }
    }

    for backfill in &patch.backfill_request {
        let time = |time: &Option<prost_types::Timestamp>| {
            time.as_ref().map(Time::from_proto).unwrap_or_default()
        };
        tx.add_backfill(Backfill {
            after: Time(time(&backfill.start_time).0.saturating_sub(BACKFILL_LEAD_NANOS)),
            until: time(&backfill.end_time),
            overlap: backfill.overlap_policy,
        });
    }

    for (notes, paused) in [(&patch.pause, true), (&patch.unpause, false)] {
        if !notes.is_empty() {
            tx.change_flags(|flags| {
                flags.paused = paused;
                flags.notes = notes.clone();
            });
        }
    }
}

fn matching_times(
    tx: &mut ScheduleTransaction<'_>,
    after: Option<Time>,
    until: Option<Time>,
) -> Result<ScheduleReply, Reject> {
    let (Some(after), Some(until)) = (after, until) else { return Err(request::no_range()) };
    if let Err(error) = &tx.compiled.spec {
        return Err(Reject::InvalidArgument(format!("invalid schedule: {error}")));
    }

    let times = tx.search(after, until, MATCHING_TIMES_MAX);
    let more = !times.complete && times.due.len() < MATCHING_TIMES_MAX;
    Ok(ScheduleReply::Times {
        times: times.due.into_iter().map(|due| due.at).collect(),
        searched: more.then_some(times.searched),
    })
}

fn describe(tx: &mut ScheduleTransaction<'_>) -> DescribeScheduleResponse {
    let future_times = tx.described_times();
    let state = &tx.state;
    let mut schedule = tx.compiled.schedule.clone();
    schedule.state = Some(ApiState {
        notes: state.flags.notes.clone(),
        paused: state.flags.paused,
        limited_actions: state.flags.limited_actions,
        remaining_actions: state.flags.remaining_actions,
    });

    let execution = |workflow_id: &str, run_id: &str| WorkflowExecution {
        workflow_id: workflow_id.to_owned(),
        run_id: run_id.to_owned(),
    };
    #[allow(
        deprecated,
        reason = "older clients read what is wrong with a specification from there"
    )]
    let info = ScheduleInfo {
        action_count: state.counts.actions,
        missed_catchup_window: state.counts.missed,
        overlap_skipped: state.counts.skipped,
        buffer_dropped: state.counts.dropped,
        buffer_size: state.buffered.len() as i64,
        running_workflows: state
            .running
            .iter()
            .map(|running| execution(&running.workflow_id, &running.run_id))
            .collect(),
        recent_actions: state.recent.iter().map(action_result).collect(),
        future_action_times: future_times.into_iter().map(Time::proto).collect(),
        create_time: Some(state.create_time.proto()),
        update_time: state.update_time.map(Time::proto),
        invalid_schedule_error: tx
            .compiled
            .spec
            .as_ref()
            .err()
            .map(ToString::to_string)
            .unwrap_or_default(),
        ..ScheduleInfo::default()
    };

    DescribeScheduleResponse {
        schedule: Some(schedule),
        info: Some(info),
        memo: (!state.memo.is_empty()).then(|| Memo { fields: payloads(&state.memo) }),
        search_attributes: (!state.search_attributes.is_empty())
            .then(|| SearchAttributes { indexed_fields: payloads(&state.search_attributes) }),
        conflict_token: token_bytes(state.conflict_token),
    }
}

pub fn action_result(action: &Action) -> ScheduleActionResult {
    ScheduleActionResult {
        schedule_time: Some(action.at.proto()),
        actual_time: Some(action.taken.proto()),
        start_workflow_result: Some(WorkflowExecution {
            workflow_id: action.workflow_id.clone(),
            run_id: action.run_id.clone(),
        }),
        start_workflow_status: action.status,
    }
}

fn payloads<M: FromIterator<(String, Payload)>>(given: &BTreeMap<String, Encoded>) -> M {
    given
        .iter()
        .filter_map(|(name, bytes)| Some((name.clone(), Payload::decode(&bytes[..]).ok()?)))
        .collect()
}

/// Handles the reply to a launch. Returns whether the request should be retried.
pub(crate) fn on_launch_reply(
    tx: &mut ScheduleTransaction<'_>,
    number: u64,
    reply: &OutboundReply,
) -> bool {
    let Some(launch) = tx.state.launching.iter().find(|launch| launch.start.number == number)
    else {
        return false;
    };
    match reply {
        OutboundReply::Started { run_id } => {
            // It has just started, so its status needs no check.
            tx.seen_running.insert(run_id.clone());
            tx.record(ScheduleRecord::Launched { number, run_id: run_id.clone(), at: tx.ctx.now });
            false
        }
        OutboundReply::Rejected(reject)
            if is_retryable(reject) && launch.give_up_at > tx.ctx.now =>
        {
            true
        }
        _ => {
            tx.record(ScheduleRecord::LaunchFailed { number });
            false
        }
    }
}

/// The start of the notes with which `pause_on_failure` pauses a schedule.
pub const PAUSED_BY_WORKFLOW: &str = "paused due to workflow";

pub(crate) fn is_paused_by_failure(flags: &Flags) -> bool {
    flags.paused && flags.notes.starts_with(PAUSED_BY_WORKFLOW)
}

/// Records that a chain of runs started by this schedule has closed, and applies
/// `pause_on_failure`.
pub(crate) fn closed(tx: &mut ScheduleTransaction<'_>, run_id: &str, closed: &Closed) {
    let Some(running) = tx.state.running.iter().find(|running| running.run_id == run_id) else {
        return;
    };
    let workflow_id = running.workflow_id.clone();
    let result = closed.result.as_ref().map(|result| Encoded::from(result.encode_to_vec()));
    let failure = closed.failure.as_ref().map(|failure| Encoded::from(failure.encode_to_vec()));
    tx.record(ScheduleRecord::Closed {
        run_id: run_id.to_owned(),
        status: closed.status,
        result,
        failure,
    });

    let policies = tx.compiled.schedule.policies.clone().unwrap_or_default();
    if !policies.pause_on_failure || tx.state.flags.paused {
        return;
    }
    let notes = match WorkflowExecutionStatus::try_from(closed.status) {
        Ok(WorkflowExecutionStatus::Failed) => {
            let message = closed.failure.as_ref().map_or("", |failure| &failure.message);
            format!("{PAUSED_BY_WORKFLOW} failure: {workflow_id}: {message}")
        }
        Ok(WorkflowExecutionStatus::TimedOut) => {
            format!("{PAUSED_BY_WORKFLOW} timeout: {workflow_id}")
        }
        Ok(WorkflowExecutionStatus::Canceled | WorkflowExecutionStatus::Terminated)
            if tx.ctx.limits.schedules.stops_are_failures =>
        {
            format!("{PAUSED_BY_WORKFLOW} cancellation or termination: {workflow_id}")
        }
        _ => return,
    };

    tx.change_flags(|flags| {
        flags.paused = true;
        flags.notes = notes;
    });
}
