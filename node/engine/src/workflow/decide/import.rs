//! Import of a run from another server. Its events are applied unchanged, like those that a reset
//! copies.
//!
//! Applying trusts its input, but this server did not produce these events. So each one is first
//! validated against the preceding state.

use everlog_proto::api::{
    common::v1::{Priority, RetryPolicy, SearchAttributes},
    enums::v1::{EventType, PendingActivityState, WorkflowTaskFailedCause},
    history::v1::{HistoryEvent, history_event::Attributes},
    taskqueue::v1::TaskQueue,
    workflow::v1::{PendingActivityInfo, pending_activity_info::pause_info::PausedBy},
};
use everlog_state::{
    activity::ActivityRecord,
    base::{
        codec::Proto,
        event::{event_type, finished_activity, finished_child, finished_operation, type_of},
        reject::Reject,
    },
    workflow::{
        execution::{ActivityStart, Copied, Execution, Pause},
        record::{EncodedEvent, Event, InternalRecord},
    },
};
use everlog_types::{
    key::RunKey,
    sizes::{BESIDE_PAYLOAD_BYTES, PAYLOAD_BYTES_MAX},
    time::{Time, duration, set_duration},
};
use prost::Message as _;

use super::activity::records;
use crate::{
    base::{context::DecisionContext, limits::Limits},
    schedule::cron,
    workflow::{
        decide::{
            attributes::too_large, reset::RESETTER_IDENTITY, retry, terminate, workflow_task,
        },
        leader_state::LeaderState,
        nexus::{
            Resolution,
            callback::{self, DeliveryResult},
        },
        transaction::{NewRun, Transaction},
    },
};

pub use crate::workflow::request::Import;

/// Maximum size of an event: the start of a cron run, with its input and the previous result. A
/// larger one gets `INVALID_ARGUMENT`.
pub const EVENT_BYTES_MAX: usize = 2 * PAYLOAD_BYTES_MAX + BESIDE_PAYLOAD_BYTES;
/// Valid attempt numbers, far from overflow.
const ATTEMPTS: std::ops::RangeInclusive<i32> = 0..=i32::MAX / 2;
/// Valid event times in Unix seconds: 1970 to 2200.
const SECONDS: std::ops::Range<i64> = 0..7_258_118_400;
/// Maximum number of resets in a history. Each one copies the list of earlier resets.
const RESETS_MAX: usize = 1_000;

/// Validates the history and builds the run as it was on the source server.
pub fn begin(ctx: &DecisionContext<'_>, key: RunKey, import: &Import) -> Result<NewRun, Reject> {
    let limits = ctx.limits;
    let events = &import.events;
    check_id("workflow id", &key.workflow.workflow_id, limits).map_err(invalid)?;
    check_id("run id", &key.run_id, limits).map_err(invalid)?;
    let Some(first) = events.first() else { return Err(invalid("it has no events".into())) };

    let mut tx = Transaction::new(ctx, Execution::fresh(key), LeaderState::default());
    let mut task = Task::None;
    for event in events {
        let at = tx.execution.next_event_id;
        task = check(&tx.execution, task, event, limits)
            .map_err(|why| invalid(format!("event {at}: {why}")))?;
        record_reset(&mut tx, &event.event)?;
        tx.copy(event.clone());
    }

    let user_metadata = first.event.user_metadata.clone().map(Proto);
    tx.record(InternalRecord::Created { request_id: import.run_id.clone(), user_metadata });
    if let Some(revision) = import.revision {
        tx.record(InternalRecord::Copied(revision));
    }
    check_attributes(&tx.execution, import, limits)?;
    resolve_callbacks(&mut tx);

    if tx.execution.is_running() {
        resume(&mut tx, task, import)?;
    } else {
        finish_closed(&mut tx);
    }
    Ok(NewRun { execution: tx.execution, leader_state: tx.leader_state, records: tx.records })
}

/// Checks a repeated import. Fails with `AlreadyExists` if the source has new events that the
/// imported run lacks.
pub fn check_repeated(here: &[EncodedEvent], import: &Import) -> Result<(), Reject> {
    let is_missing = |(at, event): &(usize, &Event)| {
        let is_same = |known: &EncodedEvent| {
            let known = known.decode();
            (known.event.event_type, known.event.event_time)
                == (event.event.event_type, event.event.event_time)
        };
        !is_timer_driven(&event.event) && !here.get(*at).is_some_and(is_same)
    };

    match import.events.iter().enumerate().find(is_missing) {
        None => Ok(()),
        Some((at, event)) => Err(Reject::AlreadyExists(format!(
            "the run was already imported, but has advanced at its source: event {} ({:?}) is missing here",
            at + 1,
            event_type(&event.event)
        ))),
    }
}

/// Whether a server writes such an event without a client or a worker. A copy of the run then gets
/// it independently.
pub fn is_timer_driven(event: &HistoryEvent) -> bool {
    use EventType::*;
    matches!(
        event_type(event),
        TimerFired
            | WorkflowTaskScheduled
            | WorkflowTaskTimedOut
            | ActivityTaskStarted
            | ActivityTaskTimedOut
            | ChildWorkflowExecutionTimedOut
            | WorkflowExecutionTimedOut
    )
}

/// The state of the latest workflow task.
#[derive(Clone, Copy, PartialEq)]
enum Task {
    None,
    Scheduled,
    Started,
    Completed,
    Failed,
}

fn check(
    execution: &Execution,
    task: Task,
    event: &Event,
    limits: &Limits,
) -> Result<Task, String> {
    let bytes = event.bytes.len();
    let event = &*event.event;
    let kind = event.attributes.as_ref().map_or(EventType::Unspecified, type_of);
    let is_first = execution.next_event_id == 1;
    let is_open = |id: Option<i64>, has: &dyn Fn(&i64) -> bool| id.as_ref().is_none_or(has);

    require(event.event_id == execution.next_event_id, "its event id is out of sequence")?;
    require(
        kind != EventType::Unspecified && kind as i32 == event.event_type,
        "its type is unknown",
    )?;
    require(
        is_first == (kind == EventType::WorkflowExecutionStarted),
        "WorkflowExecutionStarted must be the first event, and only that",
    )?;
    require(is_first || execution.is_running(), "it follows the run's close event")?;
    require(
        event.event_time.is_some_and(|time| SECONDS.contains(&time.seconds)),
        "its time is out of range",
    )?;
    let bytes_max = limits.blob_bytes_max.saturating_mul(2).saturating_add(BESIDE_PAYLOAD_BYTES);
    require(
        bytes <= bytes_max.clamp(4 << 20, EVENT_BYTES_MAX),
        "it is too large for limit.blobSize.error",
    )?;
    require(
        is_open(finished_activity(event), &|id| execution.activities.contains_key(id))
            && is_open(finished_child(event), &|id| execution.children.contains_key(id))
            && is_open(finished_operation(event), &|id| {
                execution.nexus.operations.contains_key(id)
            }),
        "it closes an activity, child or operation that is not pending",
    )?;

    // The source terminates a run that exceeds its limits, which adds a few more events.
    require(
        event.event_id / 2 <= limits.history_events_max
            && execution.activities.len() <= limits.pending_activities_max
            && execution.children.len() <= limits.pending_children_max
            && execution.externals.signals.len() <= limits.pending_signals_max
            && execution.externals.cancels.len() <= limits.pending_cancels_max
            && execution.nexus.callbacks.len() <= limits.callbacks_max,
        "the run exceeds a limit of this namespace",
    )?;

    let queue = |queue: &Option<TaskQueue>| {
        check_id("task queue", queue.as_ref().map_or("", |it| &it.name), limits)
    };
    let policy = |policy: &Option<RetryPolicy>| policy.as_ref().map_or(Ok(()), retry::validate);
    // A continue-as-new may have set one that is invalid. It has no next time.
    let cron =
        |text: &str| require(text.len() <= cron::CRON_BYTES_MAX, "its cron schedule is too long");
    let is_pending =
        |id| execution.tasks.pending.as_ref().is_some_and(|task| task.scheduled_event_id == id);
    let step = |fits, next| {
        require(fits, "it does not match the state of the preceding workflow task").map(|()| next)
    };

    use Attributes as A;
    let namespace_id = match &event.attributes {
        Some(A::WorkflowExecutionStartedEventAttributes(a))
            if a.parent_workflow_execution.is_some() =>
        {
            a.parent_workflow_namespace_id.as_str()
        }
        Some(A::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => a.namespace_id.as_str(),
        Some(A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
            a.namespace_id.as_str()
        }
        Some(A::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a)) => {
            a.namespace_id.as_str()
        }
        _ => "",
    };
    // Otherwise a copy of a run could send messages to the parent and children of the original.
    require(
        limits.cross_namespace_commands
            || ["", &*execution.key().workflow.namespace_id].contains(&namespace_id),
        "it names another namespace, and system.enableCrossNamespaceCommands is off",
    )?;

    check_priority(match &event.attributes {
        Some(A::WorkflowExecutionStartedEventAttributes(a)) => a.priority.as_ref(),
        Some(A::WorkflowExecutionOptionsUpdatedEventAttributes(a)) => a.priority.as_ref(),
        Some(A::ActivityTaskScheduledEventAttributes(a)) => a.priority.as_ref(),
        Some(A::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => a.priority.as_ref(),
        _ => None,
    })?;

    match &event.attributes {
        Some(A::WorkflowExecutionStartedEventAttributes(a)) => {
            check_id("workflow type", a.workflow_type.as_ref().map_or("", |it| &it.name), limits)?;
            for other in a.parent_workflow_execution.iter().chain(&a.root_workflow_execution) {
                require(
                    other.encoded_len() <= 3 * limits.id_bytes_max,
                    "an id of its ancestors is too long",
                )?;
            }
            require(
                a.workflow_id.is_empty() || a.workflow_id == execution.workflow_id(),
                "it has the id of another workflow",
            )?;
            require(ATTEMPTS.contains(&a.attempt), "its attempt is out of range")?;
            require(
                set_duration(a.workflow_task_timeout.as_ref()).is_some(),
                "its tasks have no timeout",
            )?;
            queue(&a.task_queue).and(policy(&a.retry_policy)).and(cron(&a.cron_schedule))?;
        }
        Some(A::ActivityTaskScheduledEventAttributes(a)) => {
            check_id("activity id", &a.activity_id, limits)?;
            queue(&a.task_queue).and(policy(&a.retry_policy))?;
        }
        Some(A::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => {
            check_id("workflow id", &a.workflow_id, limits)?;
            check_id("workflow type", a.workflow_type.as_ref().map_or("", |it| &it.name), limits)?;
            queue(&a.task_queue).and(policy(&a.retry_policy)).and(cron(&a.cron_schedule))?;
        }
        Some(A::WorkflowTaskScheduledEventAttributes(a)) => {
            require(ATTEMPTS.contains(&a.attempt), "its attempt is out of range")?;
            require(
                set_duration(a.start_to_close_timeout.as_ref()).is_some(),
                "it has no timeout",
            )?;
            return step(execution.tasks.pending.is_none(), Task::Scheduled);
        }
        Some(A::WorkflowTaskStartedEventAttributes(a)) => {
            return step(
                task == Task::Scheduled && is_pending(a.scheduled_event_id),
                Task::Started,
            );
        }
        Some(A::WorkflowTaskCompletedEventAttributes(a)) => {
            let is_before = (a.scheduled_event_id..event.event_id).contains(&a.started_event_id);
            return step(
                task == Task::Started && is_pending(a.scheduled_event_id) && is_before,
                Task::Completed,
            );
        }
        Some(
            A::WorkflowTaskFailedEventAttributes(_) | A::WorkflowTaskTimedOutEventAttributes(_),
        ) => {
            return Ok(Task::Failed);
        }
        _ => {}
    }
    Ok(task)
}

fn check_attributes(execution: &Execution, import: &Import, limits: &Limits) -> Result<(), Reject> {
    let attributes = &execution.visible.search_attributes;
    if let Some(name) = attributes.keys().find(|name| !import.attributes.contains(*name)) {
        return Err(Reject::FailedPrecondition(format!(
            "add the search attribute {name:?} to the namespace first"
        )));
    }

    let indexed_fields =
        attributes.iter().map(|(name, value)| (name.clone(), value.0.clone())).collect();
    too_large(&SearchAttributes { indexed_fields }, limits).map_or(Ok(()), |why| Err(invalid(why)))
}

const RUN_ID_BYTES: usize = 36;

/// Adds the internal records of a reset, just before the event that marks it.
fn record_reset(tx: &mut Transaction<'_>, event: &HistoryEvent) -> Result<(), Reject> {
    match &event.attributes {
        Some(Attributes::WorkflowTaskFailedEventAttributes(a))
            if a.cause() == WorkflowTaskFailedCause::ResetWorkflow && !a.base_run_id.is_empty() =>
        {
            let mut copied = tx.execution.resets.copied.clone();
            require(copied.len() < RESETS_MAX, "it has too many resets").map_err(invalid)?;
            // Each record repeats all earlier ids.
            require(a.base_run_id.len() <= RUN_ID_BYTES, "the run id of a reset is no UUID")
                .map_err(invalid)?;
            copied
                .push(Copied { run_id: a.base_run_id.clone(), last_event_id: event.event_id - 1 });
            let time =
                Time::from_proto(event.event_time.as_ref().expect("a checked event has a time"));
            tx.record(InternalRecord::MadeByReset { copied, request_id: String::new(), time });
        }
        Some(Attributes::WorkflowExecutionTerminatedEventAttributes(a))
            if a.identity == RESETTER_IDENTITY =>
        {
            tx.record(InternalRecord::EndsByReset);
        }
        _ => {}
    }
    Ok(())
}

/// Marks triggered callbacks as delivered: the source delivers them.
fn resolve_callbacks(tx: &mut Transaction<'_>) {
    let at = tx.execution.latest;
    for index in
        callback::pending(&tx.execution).map(|(delivery, _)| delivery.index).collect::<Vec<_>>()
    {
        tx.record(InternalRecord::CallbackAttempted(DeliveryResult {
            index,
            at,
            failure: None,
            next_time: at,
            resolution: Some(Resolution::Succeeded),
        }));
    }
}

/// Finishes the import of a closed run. The source has notified its children. The parent is
/// notified again, because it may have been exported before the child closed.
fn finish_closed(tx: &mut Transaction<'_>) {
    for initiated_event_id in tx.execution.children.keys().copied().collect::<Vec<_>>() {
        tx.record(InternalRecord::ChildNotified { initiated_event_id });
    }

    let externals = tx.execution.externals.clone();
    for &initiated_event_id in externals.signals.keys().chain(externals.cancels.keys()) {
        tx.record(InternalRecord::ExternalDelivered { initiated_event_id });
    }
    terminate::closed(tx);
}

fn resume(tx: &mut Transaction<'_>, task: Task, import: &Import) -> Result<(), Reject> {
    let not_now = |why: &str| Err(Reject::FailedPrecondition(why.to_owned()));
    if task == Task::Started {
        return not_now("its workflow task is started, so its history may lack buffered signals");
    }
    let nexus = &tx.execution.nexus;
    if !nexus.operations.is_empty() || nexus.callbacks.iter().any(|it| it.resolution.is_none()) {
        return not_now(
            "it has a Nexus operation or a callback, which only its source can complete",
        );
    }

    if is_versioned_by_build_id(&import.events) {
        return not_now(
            "it is versioned by build id, so here it could reach a worker with incompatible code",
        );
    }

    // The source may have delivered these already, and this cluster would do so again.
    let Execution { children, externals, .. } = &*tx.execution;
    let is_sending =
        !externals.signals.is_empty() || children.values().any(|child| !child.is_started());
    if is_sending && import.revision.is_some() {
        return Err(Reject::BusyWorkflow("it is starting a child or sending a signal".into()));
    }

    tx.record(InternalRecord::Imported);
    if import.revision.is_some() {
        // No child reports its close in a standby namespace, so the cutover needs no questions.
        for initiated_event_id in tx.execution.children.keys().copied().collect::<Vec<_>>() {
            tx.record(InternalRecord::ChildChecked { initiated_event_id });
        }
    }

    for info in &import.activities {
        restore_activity(tx, info).map_err(|why| invalid(format!("an activity: {why}")))?;
    }
    let fits = tx.execution.state_bytes() <= tx.ctx.limits.state_bytes_max;
    require(fits, "the state of the run is too large").map_err(invalid)?;

    match task {
        // A sticky queue belongs to a worker of the source server.
        Task::Scheduled => {
            tx.record(InternalRecord::TaskMoved { queue: tx.execution.task_queue().to_owned() })
        }
        Task::None => workflow_task::schedule_if_needed(tx),
        // Transient tasks are not in the history.
        Task::Failed => workflow_task::schedule_even_backing_off(tx),
        Task::Started | Task::Completed => {}
    }
    Ok(())
}

/// Whether the last worker of a run, or else of its predecessor or parent, used versioning by build
/// id.
#[allow(deprecated, reason = "that kind of versioning is")]
fn is_versioned_by_build_id(events: &[Event]) -> bool {
    let said = events.iter().rev().find_map(|event| match &event.event.attributes {
        Some(Attributes::WorkflowTaskCompletedEventAttributes(a)) => Some(
            a.versioning_behavior == 0
                && a.worker_version.as_ref().is_some_and(|it| it.use_versioning),
        ),
        Some(Attributes::WorkflowExecutionStartedEventAttributes(a)) => Some(
            !a.inherited_build_id.is_empty()
                || a.source_version_stamp.as_ref().is_some_and(|it| it.use_versioning),
        ),
        _ => None,
    });
    said.unwrap_or(false)
}

/// Restores an activity's attempt. A started attempt stays started until it times out, because it
/// may be the only one allowed.
fn restore_activity(tx: &mut Transaction<'_>, info: &PendingActivityInfo) -> Result<(), String> {
    let found = tx.execution.activity_by_id(&info.activity_id);
    let (scheduled_event_id, activity) =
        found.map(|(id, it)| (*id, it.clone())).ok_or("it is not pending")?;
    require(
        ATTEMPTS.contains(&info.attempt) && info.encoded_len() <= EVENT_BYTES_MAX,
        "it is out of range",
    )?;

    let now = tx.now();
    let time = |time: Option<prost_types::Timestamp>| {
        time.as_ref().map(Time::from_proto).filter(|it| it.0 > 0)
    };
    let past = |at| time(at).map(|at| at.min(now));
    let attempt = info.attempt.max(1);
    require(attempt >= activity.attempt, "it is listed again, with an earlier attempt")?;

    if let Some(options) = &info.activity_options {
        let queue = options.task_queue.as_ref().map_or("", |queue| &queue.name);
        check_id("task queue", queue, tx.ctx.limits)?;
        options.retry_policy.as_ref().map_or(Ok(()), retry::validate)?;
        check_priority(options.priority.as_ref())?;
        if Some(options) != super::activity::pending_info(&activity, now).activity_options.as_ref()
        {
            records::set_options(tx, scheduled_event_id, options.clone());
        }
    }

    if attempt > 1 {
        let scheduled_time = time(info.next_attempt_schedule_time).or(past(info.scheduled_time));
        let retry = records::Retry {
            attempt,
            scheduled_time: scheduled_time.unwrap_or(now),
            interval: duration(info.current_retry_interval.as_ref()),
            failure: info.last_failure.clone().map(Proto),
            at: past(info.last_attempt_complete_time).unwrap_or(activity.first_scheduled_time),
        };
        records::retry(tx, scheduled_event_id, retry);
    }

    let is_started =
        !matches!(info.state(), PendingActivityState::Scheduled | PendingActivityState::Paused);
    if is_started && let Some(time) = past(info.last_started_time) {
        let start = ActivityStart {
            time,
            identity: info.last_worker_identity.clone(),
            ..Default::default()
        };
        tx.record_activity(scheduled_event_id, ActivityRecord::Started { attempt, start });
    }
    if let Some(time) = past(info.last_heartbeat_time) {
        let details = info.heartbeat_details.clone().map(Proto);
        tx.record_activity(scheduled_event_id, ActivityRecord::Heartbeat { time, details });
    }

    if info.paused {
        let paused = info.pause_info.clone().unwrap_or_default();
        let mut pause = Pause { time: past(paused.pause_time).unwrap_or(now), ..Pause::default() };
        if let Some(PausedBy::Manual(manual)) = paused.paused_by {
            pause.identity = manual.identity;
            pause.reason = manual.reason;
        }
        tx.record_activity(scheduled_event_id, ActivityRecord::Paused(Some(pause)));
    }
    Ok(())
}

/// The name and id of the namespace that an event refers to. Namespace ids differ between servers.
pub fn namespace_of(event: &mut HistoryEvent) -> Option<(&mut String, &mut String)> {
    macro_rules! of {
        ($($kind:ident)*) => {
            match event.attributes.as_mut()? {
                Attributes::WorkflowExecutionStartedEventAttributes(a) if a.parent_workflow_execution.is_some() => {
                    Some((&mut a.parent_workflow_namespace, &mut a.parent_workflow_namespace_id))
                }
                $(Attributes::$kind(a) => Some((&mut a.namespace, &mut a.namespace_id)),)*
                _ => None,
            }
        };
    }
    of! {
        StartChildWorkflowExecutionInitiatedEventAttributes
        StartChildWorkflowExecutionFailedEventAttributes
        ChildWorkflowExecutionStartedEventAttributes
        ChildWorkflowExecutionCompletedEventAttributes
        ChildWorkflowExecutionFailedEventAttributes
        ChildWorkflowExecutionCanceledEventAttributes
        ChildWorkflowExecutionTimedOutEventAttributes
        ChildWorkflowExecutionTerminatedEventAttributes
        SignalExternalWorkflowExecutionInitiatedEventAttributes
        SignalExternalWorkflowExecutionFailedEventAttributes
        ExternalWorkflowExecutionSignaledEventAttributes
        RequestCancelExternalWorkflowExecutionInitiatedEventAttributes
        RequestCancelExternalWorkflowExecutionFailedEventAttributes
        ExternalWorkflowExecutionCancelRequestedEventAttributes
    }
}

fn check_id(name: &str, id: &str, limits: &Limits) -> Result<(), String> {
    let fits = (1..=limits.id_bytes_max).contains(&id.len());
    if fits { Ok(()) } else { Err(format!("its {name} is empty or too long")) }
}

/// Validates a priority. Task queues store its fairness key with each task.
fn check_priority(priority: Option<&Priority>) -> Result<(), String> {
    super::activity::priority_error(priority).map_or(Ok(()), |error| Err(error.to_owned()))
}

fn require(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

fn invalid(why: String) -> Reject {
    Reject::InvalidArgument(format!("invalid history: {why}"))
}
