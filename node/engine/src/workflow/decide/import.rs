//! A run that another server has written: its history is folded as it is, as a reset folds what it copies.
//!
//! The fold trusts its events, and nobody here has decided these. So each is checked against the state before it.

use std::collections::BTreeSet;

use everlog_proto::api::{
    common::v1::{Priority, RetryPolicy, SearchAttributes},
    enums::v1::{EventType, PendingActivityState, WorkflowTaskFailedCause},
    history::v1::{HistoryEvent, history_event::Attributes},
    taskqueue::v1::TaskQueue,
    workflow::v1::{PendingActivityInfo, pending_activity_info::pause_info::PausedBy},
};
use prost::Message as _;

use crate::{
    base::{
        codec::Proto,
        event::{event_type, finished_activity, finished_child, finished_operation, type_of},
        key::RunKey,
        limits::Limits,
        reject::Reject,
        stamp::Stamp,
        time::{Time, duration, set_duration},
    },
    schedule::cron,
    workflow::{
        decide::{attributes::too_large, reset::RESETTER_IDENTITY, retry, terminate, workflow_task},
        execution::{ActivityStart, Copied, Execution, Pause},
        nexus::{
            Settled,
            callback::{self, Tried},
        },
        record::{Event, InternalRecord},
        turn::{NewRun, Turn},
        volatile::Volatile,
    },
};

/// An event must fit into the answer to a client.
pub const EVENT_BYTES_MAX: usize = 4 << 20;
/// No count of attempts comes near its overflow.
const ATTEMPTS: std::ops::RangeInclusive<i32> = 0..=i32::MAX / 2;
/// 1970 to 2200.
const SECONDS: std::ops::Range<i64> = 0..7_258_118_400;
/// Each reset repeats the list of those before it.
const RESETS_MAX: usize = 1_000;

#[derive(Clone, Debug)]
pub struct Import {
    pub run_id: String,
    pub events: Vec<Event>,
    /// Histories do not show the attempts of activities that have not ended.
    pub activities: Vec<PendingActivityInfo>,
    /// The search attributes that a run of the namespace may have.
    pub attributes: BTreeSet<String>,
}

/// The run as the other server had it.
pub fn begin(stamp: &Stamp<'_>, key: RunKey, import: &Import) -> Result<NewRun, Reject> {
    let (limits, events) = (stamp.limits, &import.events);
    check_id("workflow id", &key.workflow.workflow_id, limits).map_err(invalid)?;
    check_id("run id", &key.run_id, limits).map_err(invalid)?;
    let Some(first) = events.first() else { return Err(invalid("it has no events".into())) };
    let mut turn = Turn::new(stamp, Execution::fresh(key), Volatile::default());
    let mut task = Task::None;
    for event in events {
        let at = turn.execution.next_event_id;
        task = check(&turn.execution, task, event, limits)
            .map_err(|why| invalid(format!("event {at}: {why}")))?;
        note_reset(&mut turn, &event.event)?;
        turn.copy(event.clone());
    }
    let user_metadata = first.event.user_metadata.clone().map(Proto);
    turn.record(InternalRecord::Created { request_id: import.run_id.clone(), user_metadata });
    check_attributes(&turn.execution, import, limits)?;
    settle_callbacks(&mut turn);
    if turn.execution.is_running() {
        go_on(&mut turn, task, import)?;
    } else {
        settle_closed(&mut turn);
    }
    Ok(NewRun { execution: turn.execution, volatile: turn.volatile, records: turn.records })
}

/// Whether a run that was imported before lacks something that its source has been told since.
pub fn check_repeated(here: &[Event], import: &Import) -> Result<(), Reject> {
    use EventType::*;
    let is_news = |(at, event): &(usize, &Event)| {
        let is_same = |known: &Event| {
            (known.event.event_type, known.event.event_time)
                == (event.event.event_type, event.event.event_time)
        };
        // Time does the same on both servers.
        let is_of_time = matches!(
            event_type(&event.event),
            TimerFired
                | WorkflowTaskScheduled
                | WorkflowTaskTimedOut
                | ActivityTaskStarted
                | ActivityTaskTimedOut
                | ChildWorkflowExecutionTimedOut
                | WorkflowExecutionTimedOut
        );
        !is_of_time && !here.get(*at).is_some_and(is_same)
    };
    match import.events.iter().enumerate().find(is_news) {
        None => Ok(()),
        Some((at, event)) => Err(Reject::AlreadyExists(format!(
            "the run is here, and has gone on at its source: event {} ({:?}) is not here",
            at + 1,
            event_type(&event.event)
        ))),
    }
}

/// How far the latest workflow task has come.
#[derive(Clone, Copy, PartialEq)]
enum Task {
    None,
    Scheduled,
    Started,
    Completed,
    Failed,
}

fn check(execution: &Execution, task: Task, event: &Event, limits: &Limits) -> Result<Task, String> {
    let (bytes, event) = (event.bytes.len(), &*event.event);
    let kind = event.attributes.as_ref().map_or(EventType::Unspecified, type_of);
    let is_first = execution.next_event_id == 1;
    let is_open = |id: Option<i64>, has: &dyn Fn(&i64) -> bool| id.as_ref().is_none_or(has);
    need(event.event_id == execution.next_event_id, "it has another id")?;
    need(kind != EventType::Unspecified && kind as i32 == event.event_type, "its type is unknown")?;
    need(is_first == (kind == EventType::WorkflowExecutionStarted), "a history has one start, at first")?;
    need(is_first || execution.is_running(), "the run has ended before")?;
    need(event.event_time.is_some_and(|time| SECONDS.contains(&time.seconds)), "its time is out of range")?;
    need(bytes <= EVENT_BYTES_MAX, "it is too large")?;
    need(
        is_open(finished_activity(event), &|id| execution.activities.contains_key(id))
            && is_open(finished_child(event), &|id| execution.children.contains_key(id))
            && is_open(finished_operation(event), &|id| execution.nexus.operations.contains_key(id)),
        "it ends something that is not pending",
    )?;
    // The source has ended a run that outgrew its limits, which took a few more events.
    need(
        event.event_id / 2 <= limits.history_events_max
            && execution.activities.len() <= limits.pending_activities_max
            && execution.children.len() <= limits.pending_children_max
            && execution.externals.signals.len() <= limits.pending_signals_max
            && execution.externals.cancels.len() <= limits.pending_cancels_max
            && execution.nexus.callbacks.len() <= limits.callbacks_max,
        "the run exceeds a limit of this namespace",
    )?;
    let queue =
        |queue: &Option<TaskQueue>| check_id("task queue", queue.as_ref().map_or("", |it| &it.name), limits);
    let policy = |policy: &Option<RetryPolicy>| policy.as_ref().map_or(Ok(()), retry::validate);
    let cron =
        |text: &str| need(text.is_empty() || cron::check(text).is_ok(), "its cron schedule is invalid");
    let is_owed = |id| execution.tasks.owed.as_ref().is_some_and(|task| task.scheduled_event_id == id);
    let step = |fits, next| need(fits, "it does not fit the workflow task before it").map(|()| next);
    use Attributes as A;
    let namespace_id = match &event.attributes {
        Some(A::WorkflowExecutionStartedEventAttributes(a)) if a.parent_workflow_execution.is_some() => {
            a.parent_workflow_namespace_id.as_str()
        }
        Some(A::StartChildWorkflowExecutionInitiatedEventAttributes(a)) => a.namespace_id.as_str(),
        Some(A::SignalExternalWorkflowExecutionInitiatedEventAttributes(a)) => a.namespace_id.as_str(),
        Some(A::RequestCancelExternalWorkflowExecutionInitiatedEventAttributes(a)) => a.namespace_id.as_str(),
        _ => "",
    };
    // Else the copy of a run would reach the parent and the children of its original.
    need(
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
                need(other.encoded_len() <= 3 * limits.id_bytes_max, "an id of its ancestors is too long")?;
            }
            need(
                a.workflow_id.is_empty() || a.workflow_id == execution.workflow_id(),
                "it is another workflow's",
            )?;
            need(ATTEMPTS.contains(&a.attempt), "its attempt is out of range")?;
            need(set_duration(a.workflow_task_timeout.as_ref()).is_some(), "its tasks have no timeout")?;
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
            need(ATTEMPTS.contains(&a.attempt), "its attempt is out of range")?;
            need(set_duration(a.start_to_close_timeout.as_ref()).is_some(), "it has no timeout")?;
            return step(execution.tasks.owed.is_none(), Task::Scheduled);
        }
        Some(A::WorkflowTaskStartedEventAttributes(a)) => {
            return step(task == Task::Scheduled && is_owed(a.scheduled_event_id), Task::Started);
        }
        Some(A::WorkflowTaskCompletedEventAttributes(a)) => {
            let is_before = (a.scheduled_event_id..event.event_id).contains(&a.started_event_id);
            return step(
                task == Task::Started && is_owed(a.scheduled_event_id) && is_before,
                Task::Completed,
            );
        }
        Some(A::WorkflowTaskFailedEventAttributes(_) | A::WorkflowTaskTimedOutEventAttributes(_)) => {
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
    let indexed_fields = attributes.iter().map(|(name, value)| (name.clone(), value.0.clone())).collect();
    too_large(&SearchAttributes { indexed_fields }, limits).map_or(Ok(()), |why| Err(invalid(why)))
}

/// Says of a reset what its own server would have said, just before the event that tells of it.
fn note_reset(turn: &mut Turn<'_>, event: &HistoryEvent) -> Result<(), Reject> {
    match &event.attributes {
        Some(Attributes::WorkflowTaskFailedEventAttributes(a))
            if a.cause() == WorkflowTaskFailedCause::ResetWorkflow && !a.base_run_id.is_empty() =>
        {
            let mut copied = turn.execution.resets.copied.clone();
            need(copied.len() < RESETS_MAX, "it has too many resets").map_err(invalid)?;
            check_id("run id", &a.base_run_id, turn.stamp.limits).map_err(invalid)?;
            copied.push(Copied { run_id: a.base_run_id.clone(), last_event_id: event.event_id - 1 });
            let time = event.event_time.as_ref().map(Time::from_proto).unwrap_or_default();
            turn.record(InternalRecord::MadeByReset { copied, request_id: String::new(), time });
        }
        Some(Attributes::WorkflowExecutionTerminatedEventAttributes(a))
            if a.identity == RESETTER_IDENTITY =>
        {
            turn.record(InternalRecord::EndsByReset);
        }
        _ => {}
    }
    Ok(())
}

/// Those that were due are the source's to deliver.
fn settle_callbacks(turn: &mut Turn<'_>) {
    let (at, settled) = (turn.execution.latest, Some(Settled::Succeeded));
    for index in callback::owed(&turn.execution).map(|(delivery, _)| delivery.index).collect::<Vec<_>>() {
        turn.record(InternalRecord::CallbackTried(Tried {
            index,
            at,
            failure: None,
            next_time: at,
            settled,
        }));
    }
}

/// Children have heard of the end. The parent hears again, since it may have been read before.
fn settle_closed(turn: &mut Turn<'_>) {
    for initiated_event_id in turn.execution.children.keys().copied().collect::<Vec<_>>() {
        turn.record(InternalRecord::ChildTold { initiated_event_id });
    }
    let externals = turn.execution.externals.clone();
    for &initiated_event_id in externals.signals.keys().chain(externals.cancels.keys()) {
        turn.record(InternalRecord::ExternalTold { initiated_event_id });
    }
    terminate::closed(turn);
}

fn go_on(turn: &mut Turn<'_>, task: Task, import: &Import) -> Result<(), Reject> {
    let not_now = |why: &str| Err(Reject::FailedPrecondition(why.to_owned()));
    if task == Task::Started {
        return not_now("a worker holds its workflow task, so its history may lack signals");
    }
    let nexus = &turn.execution.nexus;
    if !nexus.operations.is_empty() || nexus.callbacks.iter().any(|it| it.settled.is_none()) {
        return not_now("it has a Nexus operation or a callback, which only its source can complete");
    }
    // A child that is not here yet has not been deleted.
    let children = turn.execution.children.clone();
    for (&initiated_event_id, _) in children.iter().filter(|(_, child)| child.may_have_closed) {
        turn.record(InternalRecord::ChildAsked { initiated_event_id });
    }
    for info in &import.activities {
        restore_activity(turn, info).map_err(|why| invalid(format!("an activity: {why}")))?;
    }
    let fits = turn.execution.state_bytes() <= turn.stamp.limits.state_bytes_max;
    need(fits, "the state of the run is too large").map_err(invalid)?;
    match task {
        // A sticky queue is one of the other server.
        Task::Scheduled => {
            turn.record(InternalRecord::TaskMoved { queue: turn.execution.task_queue().to_owned() })
        }
        Task::None => workflow_task::schedule_if_needed(turn),
        // Further attempts are in no history.
        Task::Failed => workflow_task::schedule_even_backing_off(turn),
        Task::Started | Task::Completed => {}
    }
    Ok(())
}

/// An attempt that a worker had stays that worker's until it times out: it may be the only one allowed.
fn restore_activity(turn: &mut Turn<'_>, info: &PendingActivityInfo) -> Result<(), String> {
    let found = turn.execution.activities.iter().find(|(_, activity)| activity.id() == info.activity_id);
    let (scheduled_event_id, activity) =
        found.map(|(id, it)| (*id, it.clone())).ok_or("it is not pending")?;
    need(ATTEMPTS.contains(&info.attempt) && info.encoded_len() <= EVENT_BYTES_MAX, "it is out of range")?;
    let now = turn.now();
    let time =
        |time: Option<prost_types::Timestamp>| time.as_ref().map(Time::from_proto).filter(|it| it.0 > 0);
    let past = |at| time(at).map(|at| at.min(now));
    let attempt = info.attempt.max(1);
    if let Some(options) = &info.activity_options {
        let queue = options.task_queue.as_ref().map_or("", |queue| &queue.name);
        check_id("task queue", queue, turn.stamp.limits)?;
        options.retry_policy.as_ref().map_or(Ok(()), retry::validate)?;
        check_priority(options.priority.as_ref())?;
        if Some(options) != super::activity::pending_info(&activity, now).activity_options.as_ref() {
            turn.record(InternalRecord::ActivityOptions {
                scheduled_event_id,
                options: Proto(options.clone()),
            });
        }
    }
    if attempt > 1 {
        turn.record(InternalRecord::ActivityRetry {
            scheduled_event_id,
            attempt,
            scheduled_time: time(info.next_attempt_schedule_time)
                .or(past(info.scheduled_time))
                .unwrap_or(now),
            interval: duration(info.current_retry_interval.as_ref()),
            failure: info.last_failure.clone().map(Proto),
            at: past(info.last_attempt_complete_time).unwrap_or(activity.first_scheduled_time),
        });
    }
    let is_held = !matches!(info.state(), PendingActivityState::Scheduled | PendingActivityState::Paused);
    if let Some(time) = past(info.last_started_time).filter(|_| is_held) {
        let start = ActivityStart { time, identity: info.last_worker_identity.clone(), ..Default::default() };
        turn.record(InternalRecord::ActivityStarted { scheduled_event_id, attempt, start });
    }
    if let Some(time) = past(info.last_heartbeat_time) {
        let details = info.heartbeat_details.clone().map(Proto);
        turn.record(InternalRecord::ActivityHeartbeat { scheduled_event_id, time, details });
    }
    if info.paused {
        let paused = info.pause_info.clone().unwrap_or_default();
        let mut pause = Pause { time: past(paused.pause_time).unwrap_or(now), ..Pause::default() };
        if let Some(PausedBy::Manual(manual)) = paused.paused_by {
            (pause.identity, pause.reason) = (manual.identity, manual.reason);
        }
        turn.record(InternalRecord::ActivityPaused { scheduled_event_id, pause: Some(pause) });
    }
    Ok(())
}

/// The name and the id of the namespace that an event speaks of. Ids differ from one server to the next.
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
    fits.then_some(()).ok_or_else(|| format!("its {name} is empty or too long"))
}

/// Queues keep its fairness key with each task.
fn check_priority(priority: Option<&Priority>) -> Result<(), String> {
    super::activity::priority_fault(priority).map_or(Ok(()), |fault| Err(fault.to_owned()))
}

fn need(holds: bool, otherwise: &str) -> Result<(), String> {
    holds.then_some(()).ok_or_else(|| otherwise.to_owned())
}

fn invalid(why: String) -> Reject {
    Reject::InvalidArgument(format!("invalid history: {why}"))
}
