//! [Workflow reset]: a new run that copies the events of an earlier run up to a point in a workflow
//! task.
//!
//! Up to three runs change atomically. The *base* run, whose events are copied, records the reset;
//! the *current* run is terminated if it is open; the *new* run replaces it. External events after
//! the reset point are reapplied ([workflow_resetter.go]).
//!
//! [workflow_resetter.go]: https://github.com/temporalio/temporal/blob/v1.32.0/service/history/ndc/workflow_resetter.go
//! [Workflow reset]: https://docs.temporal.io/workflow-execution/event#reset

mod point;
mod reapply;

use everlog_proto::api::{
    enums::v1::{
        EventType, ResetReapplyExcludeType as Exclude, ResetReapplyType, RetryState,
        WorkflowTaskFailedCause,
    },
    failure::v1::{Failure, ResetWorkflowFailureInfo, failure::FailureInfo},
    history::v1::{
        ActivityTaskFailedEventAttributes, WorkflowTaskFailedEventAttributes,
        history_event::Attributes,
    },
    workflowservice::v1::ResetWorkflowExecutionRequest,
};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    workflow::{
        execution::{Copied, Execution, MadeByReset},
        record::{EncodedEvent, InternalRecord, Record},
    },
};
use everlog_types::mutant::{self, Mutant};

use crate::{
    base::context::DecisionContext,
    workflow::{
        SERVER_IDENTITY,
        decide::{terminate, workflow_task},
        leader_state::LeaderState,
        request::ResetDraft,
        transaction::{NewRun, Transaction},
    },
};
pub use point::{of_build as point_of_build, of_task as point_of_task};
pub use reapply::{Reapplied, excludes_all, is_reappliable};

/// The identity in the termination event of a run that a reset replaces.
pub const RESETTER_IDENTITY: &str = "history-resetter";

/// The run whose events are copied.
pub struct Base<'a> {
    pub execution: &'a Execution,
    /// Its next event id when the reset was requested.
    pub next_event_id: i64,
    /// All its events, including those added if the reset terminated it.
    pub events: &'a [EncodedEvent],
}

/// Deduplicates a reset by request id: returns the id of the run that an earlier attempt created.
pub fn repeated(base: &Execution, request: &ResetWorkflowExecutionRequest) -> Option<String> {
    if mutant::is(Mutant::ResetDedupeLost) {
        return None;
    }

    let resets = &base.resets;
    let made = resets.made.iter().rev().find(|made| made.request_id == request.request_id);
    if let Some(made) = made {
        return Some(made.run_id.clone());
    }

    // If the request names no run, a retry finds the run that the first attempt created, not the
    // base.
    let names_none =
        request.workflow_execution.as_ref().is_none_or(|execution| execution.run_id.is_empty());
    let made_it = !resets.copied.is_empty() && resets.request_id == request.request_id;
    (names_none && made_it).then(|| base.run_id().to_owned())
}

/// Validates the reset point and the post-reset operations.
pub fn check(base: &Base<'_>, request: &ResetWorkflowExecutionRequest) -> Result<(), Reject> {
    let point = request.workflow_task_finish_event_id;
    if point <= 1 || point >= base.next_event_id {
        let message = "Workflow task finish ID must be > 1 && <= workflow last event ID.";
        return Err(Reject::InvalidArgument(message.into()));
    }

    for operation in &request.post_reset_operations {
        reapply::check_operation(operation)?;
    }
    point::check(base.events, point)
}

/// Terminates the run that the reset replaces.
pub fn end_current(current: &mut Transaction<'_>, reason: &str) {
    current.record(InternalRecord::EndsByReset);
    terminate::end(current, reason, None, RESETTER_IDENTITY, Vec::new());
}

/// Records the reset in the base run.
pub fn record_in_base(base: &mut Transaction<'_>, request_id: &str, new_run_id: &str) {
    let made = MadeByReset { request_id: request_id.to_owned(), run_id: new_run_id.to_owned() };
    base.record(InternalRecord::Reset(made));
}

/// Whether [`check`] may accept a point, given the events that are stored. Terminating the base
/// adds some more.
pub fn may_be_point(stored: &[EncodedEvent], point: i64) -> bool {
    point > 1 && (point == stored.len() as i64 + 1 || point::check(stored, point).is_ok())
}

/// Creates the new run, by completing its draft. `later` has the events after the reset point, from
/// the base run and its successors.
pub fn begin(
    ctx: &DecisionContext<'_>,
    base: &Base<'_>,
    request: &ResetWorkflowExecutionRequest,
    mut draft: ResetDraft,
    later: &Reapplied<'_>,
) -> Result<NewRun, Reject> {
    let last_copied = base
        .events
        .iter()
        .take(draft.last_copied.as_ref().map_or(0, |it| it.id as usize))
        .next_back();
    let last_considered = draft.considered.checked_sub(1).and_then(|index| later.events.get(index));
    if draft.base.key() != base.execution.key()
        || draft.point != request.workflow_task_finish_event_id
        || draft.last_copied.as_ref() != last_copied
        || draft.last_considered.as_ref() != last_considered.copied()
    {
        return Err(outdated_draft());
    }

    let mut records = Vec::new();
    if draft.steps > 0 {
        let logged = [&base.events[..1], &draft.own_events].concat();
        records.push(Record::Drafted { steps: draft.steps, logged });
    }
    records.extend(extend(&mut draft, ctx, base, request, later, usize::MAX));

    let mut tx = Transaction::new(ctx, draft.execution, LeaderState::default());
    tx.records = records;
    for operation in &request.post_reset_operations {
        reapply::execute(&mut tx, operation, &request.identity)?;
    }
    workflow_task::schedule_even_backing_off(&mut tx);
    Ok(NewRun { execution: tx.execution, leader_state: tx.leader_state, records: tx.records })
}

pub fn outdated_draft() -> Reject {
    Reject::Unavailable(
        "the workflow or its leader has changed during the reset, please retry".into(),
    )
}

/// Continues a draft until about `bytes_max` are added, or as far as the events reach. Returns the
/// new records.
pub fn extend(
    draft: &mut ResetDraft,
    ctx: &DecisionContext<'_>,
    base: &Base<'_>,
    request: &ResetWorkflowExecutionRequest,
    later: &Reapplied<'_>,
    bytes_max: usize,
) -> Vec<Record> {
    let mut tx = Transaction::new(ctx, draft.execution.clone(), LeaderState::default());
    let mut bytes = 0;

    let mut copied = Vec::new();
    let wanted = base.events.iter().take(draft.point as usize - 1);
    for event in wanted.skip(tx.execution.history_length() as usize) {
        if bytes >= bytes_max {
            break;
        }
        bytes += event.bytes.len();
        copied.push(event.clone());
    }
    if let Some(last) = copied.last() {
        draft.last_copied = Some(last.clone());
        tx.copy_all(copied);
    }

    // The point is known to be valid only once its own event exists.
    if bytes < bytes_max && draft.point <= base.events.len() as i64 {
        if tx.execution.resets.copied.is_empty() {
            let before = tx.records.len();
            diverge(&mut tx, base, draft.point, request);
            draft.own_events = tx.records[before..]
                .iter()
                .flat_map(Record::events)
                .map(|event| event.into_owned())
                .collect();
        }

        // Keep deduplicating the signals that the base run acknowledged. Those that it has itself
        // inherited are dropped once there are more than a run may receive, or else repeated resets
        // would accumulate them without a limit.
        let signal_ids = &base.execution.requests.signal_ids;
        let signals_max = match tx.ctx.limits.signals_max {
            0 => tx.ctx.limits.history_events_max as usize,
            max => max,
        };
        let keeps_inherited = signal_ids.len() <= signals_max;
        for (id, signal) in
            signal_ids.iter().filter(|(_, it)| keeps_inherited || it.event_id.is_some())
        {
            if bytes < bytes_max && !tx.execution.requests.signal_ids.contains_key(id) {
                bytes += id.len();
                tx.record(InternalRecord::SignalRequest { id: id.clone(), digest: signal.digest });
            }
        }

        while bytes < bytes_max
            && let Some(&event) = later.events.get(draft.considered)
        {
            let before = tx.execution.history_bytes;
            reapply::reapply(&mut tx, event, later.excluded);
            bytes += (tx.execution.history_bytes - before) as usize;
            draft.considered += 1;
            draft.last_considered = Some(event.clone());
        }
    }

    draft.execution = tx.execution;
    tx.records
}

/// Turns the copied events into a run of its own.
fn diverge(
    tx: &mut Transaction<'_>,
    base: &Base<'_>,
    point: i64,
    request: &ResetWorkflowExecutionRequest,
) {
    assert_eq!(tx.execution.next_event_id, point, "all events before the point are copied");

    tx.record(InternalRecord::Created {
        request_id: base.execution.origin.request_id.clone(),
        user_metadata: base
            .events
            .first()
            .and_then(|event| event.decode().event.user_metadata)
            .map(Proto),
    });
    tx.record(InternalRecord::MadeByReset {
        copied: copied_from(base.execution, point - 1),
        request_id: request.request_id.clone(),
        time: tx.ctx.now,
    });
    tx.execution.task_id_offset = base.execution.next_task_id_offset();

    fail_task(tx, base, point, &request.reason);
    fail_started_activities(tx, base, point, &request.reason);
}

fn copied_from(base: &Execution, last_event_id: i64) -> Vec<Copied> {
    let earlier = base.resets.copied.iter();
    let mut copied: Vec<Copied> =
        earlier.filter(|copied| copied.last_event_id < last_event_id).cloned().collect();
    copied.push(Copied { run_id: base.writer_of(last_event_id).to_owned(), last_event_id });
    copied
}

/// Fails the workflow task that contains the reset point, so that the worker replays from before
/// it.
fn fail_task(tx: &mut Transaction<'_>, base: &Base<'_>, point: i64, reason: &str) {
    let scheduled_event_id =
        tx.execution.tasks.pending.as_ref().map_or(0, |task| task.scheduled_event_id);
    let started = point::started_event_id(base.events, point);
    let started_event_id = started.unwrap_or_else(|| {
        let history_bytes = tx.execution.history_bytes;
        workflow_task::write_synthetic_started(tx, scheduled_event_id, history_bytes)
    });

    tx.event(Attributes::WorkflowTaskFailedEventAttributes(WorkflowTaskFailedEventAttributes {
        scheduled_event_id,
        started_event_id,
        cause: WorkflowTaskFailedCause::ResetWorkflow as i32,
        failure: Some(failure(reason)),
        identity: SERVER_IDENTITY.into(),
        base_run_id: base.execution.run_id().to_owned(),
        new_run_id: tx.execution.run_id().to_owned(),
        ..Default::default()
    }));
}

/// Fails the activities that have a Started event, because their workers cannot respond to the new
/// run. The others stay pending.
fn fail_started_activities(tx: &mut Transaction<'_>, base: &Base<'_>, point: i64, reason: &str) {
    let copied = base.events.iter().take_while(|event| event.id < point);
    for event in copied.filter(|event| event.event_type() == EventType::ActivityTaskStarted) {
        let started_event_id = event.id;
        if let Some(Attributes::ActivityTaskStartedEventAttributes(start)) =
            event.decode().event.attributes
            && tx.execution.activities.contains_key(&start.scheduled_event_id)
        {
            tx.event(Attributes::ActivityTaskFailedEventAttributes(
                ActivityTaskFailedEventAttributes {
                    failure: Some(failure(reason)),
                    scheduled_event_id: start.scheduled_event_id,
                    started_event_id,
                    identity: start.identity,
                    retry_state: RetryState::NonRetryableFailure as i32,
                    ..Default::default()
                },
            ));
        }
    }
}

fn failure(reason: &str) -> Failure {
    Failure {
        message: reason.to_owned(),
        failure_info: Some(FailureInfo::ResetWorkflowFailureInfo(
            ResetWorkflowFailureInfo::default(),
        )),
        ..Failure::default()
    }
}

/// The event types not to reapply. The deprecated `reset_reapply_type` names those to include
/// instead.
pub fn exclusions(request: &ResetWorkflowExecutionRequest) -> Vec<Exclude> {
    #[allow(deprecated, reason = "older clients send only this")]
    let mut excluded = match request.reset_reapply_type() {
        ResetReapplyType::Signal => vec![Exclude::Update],
        ResetReapplyType::None => vec![Exclude::Signal, Exclude::Update],
        _ => Vec::new(),
    };
    excluded.extend(request.reset_reapply_exclude_types());
    excluded
}
