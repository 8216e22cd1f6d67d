//! Makes an unmodified worker replay a history without side effects, for `ReplayWorkflow` and `everlog replay`.
//!
//! The history ends with the commands of a completed workflow task, so the workflow has nothing new to act on. Most
//! SDKs get it as a query task: they compare its commands, and start no local activity.
//!
//! The Go SDK compares commands only in an ordinary workflow task, after which it would start the pending local
//! activities and cache the run. So its history ends with a sentinel, the event of a command that was never issued.
//! That task always fails, which prevents both. The SDK reports the first mismatch: if that is the missing command of
//! the sentinel, all real commands have matched.

use everlog_engine::base::event;
use everlog_proto::{
    api::{
        command::v1::command::Attributes as CommandAttributes,
        enums::v1::EventType,
        failure::v1::Failure,
        history::v1::{HistoryEvent, WorkflowPropertiesModifiedEventAttributes, history_event::Attributes},
        query::v1::WorkflowQuery,
        workflowservice::v1::{PollWorkflowTaskQueueResponse, RespondWorkflowTaskCompletedRequest},
    },
    inspect::v1::ReplayedEvent,
};

/// A built-in query that every SDK handles.
const QUERY: &str = "__temporal_workflow_metadata";
/// A field value by which an error message identifies the sentinel.
const SENTINEL_ID: i64 = i64::MAX - 7233;
const SENTINEL_REACHED: &str = "missing replay command for WorkflowPropertiesModified";
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The way in which the workers of an SDK are made to replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Technique {
    Query,
    Sentinel,
}

impl Technique {
    /// Selects by the header `client-name`. The workers of the PHP SDK are built on the Go SDK.
    pub fn of(sdk: &str) -> Technique {
        if sdk == "temporal-go" || sdk.starts_with("temporal-php") {
            Technique::Sentinel
        } else {
            Technique::Query
        }
    }

    /// Turns a task whose history ends with `last_event_id` into a replay, and returns its [`Technique::suffix`].
    pub fn prepare(self, task: &mut PollWorkflowTaskQueueResponse, last_event_id: i64) -> Vec<HistoryEvent> {
        let suffix = self.suffix(last_event_id);
        let query = || WorkflowQuery { query_type: QUERY.to_owned(), ..Default::default() };
        task.query = (self == Technique::Query).then(query);
        if let Some(end) = suffix.last() {
            (task.previous_started_event_id, task.started_event_id) = (end.event_id, end.event_id);
        }
        suffix
    }

    /// The events to append to the history.
    pub fn suffix(self, last_event_id: i64) -> Vec<HistoryEvent> {
        if self == Technique::Query {
            return Vec::new();
        }
        let sentinel = WorkflowPropertiesModifiedEventAttributes {
            workflow_task_completed_event_id: SENTINEL_ID,
            ..Default::default()
        };
        let attributes = [
            Attributes::WorkflowPropertiesModifiedEventAttributes(sentinel),
            // Fails the task even if the new code has added a command that matches the sentinel.
            Attributes::UpsertWorkflowSearchAttributesEventAttributes(Default::default()),
        ];
        let numbered = |(attributes, offset): (Attributes, i64)| HistoryEvent {
            event_id: last_event_id.saturating_add(offset),
            event_type: event::type_of(&attributes).into(),
            attributes: Some(attributes),
            ..Default::default()
        };
        attributes.into_iter().zip(1..).map(numbered).collect()
    }
}

/// The result of a replay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Compatible,
    Incompatible(String),
    Inconclusive(String),
}

impl Verdict {
    /// Interprets the error of a query task. The Java SDK's includes a stack trace, which is dropped.
    pub fn of_error(message: &str) -> Verdict {
        let lines: Vec<_> = message.lines().filter(|line| !line.starts_with('\t')).map(str::trim).collect();
        let mut message = lines.join(" ");
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        Verdict::Incompatible(message)
    }

    /// Interprets the failure of a workflow task.
    pub fn of_failure(failure: &Failure) -> Verdict {
        if failure.encoded_attributes.is_some() {
            let why = "the result is in a failure message that the worker has encoded; \
                       run the candidate without EncodeCommonAttributes";
            return Verdict::Inconclusive(why.to_owned());
        }
        let causes = std::iter::successors(Some(failure), |failure| failure.cause.as_deref());
        let message = causes.map(|failure| failure.message.as_str()).collect::<Vec<_>>().join(": ");
        let is_at_end = message.contains(&SENTINEL_ID.to_string());
        match message.split_once("replay command is ") {
            None if is_at_end && message.contains(SENTINEL_REACHED) => Verdict::Compatible,
            Some((_, command)) if is_at_end => {
                Verdict::of_error(&format!("the history lacks the workflow's command {command}"))
            }
            _ => Verdict::of_error(&message),
        }
    }
}

/// The failure that the completion of a replay amounts to. A worker completes the task if the workflow has returned
/// before the sentinel, or if it is configured to fail the workflow instead of the task.
pub fn failure_of_completion(completion: RespondWorkflowTaskCompletedRequest) -> Failure {
    let cause = completion.commands.into_iter().find_map(|command| match command.attributes? {
        CommandAttributes::FailWorkflowExecutionCommandAttributes(failed) => failed.failure,
        _ => None,
    });
    Failure {
        message: "the workflow closes at a point where its history does not".to_owned(),
        encoded_attributes: cause.as_ref().and_then(|cause| cause.encoded_attributes.clone()),
        cause: cause.map(Box::new),
        ..Default::default()
    }
}

/// A completed workflow task. A replay can end with any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedTask {
    pub started_event_id: i64,
    pub completed_event_id: i64,
    /// The event of its last command, or else the Completed event.
    pub last_event_id: i64,
}

/// Finds the completed workflow tasks in a history, page by page.
#[derive(Debug, Default)]
pub struct Outline {
    pub tasks: Vec<CompletedTask>,
}

impl Outline {
    pub fn extend(&mut self, events: &[HistoryEvent]) {
        for event in events {
            let id = event.event_id;
            if let Some(Attributes::WorkflowTaskCompletedEventAttributes(completed)) = &event.attributes {
                let started_event_id = completed.started_event_id;
                self.tasks.push(CompletedTask {
                    started_event_id,
                    completed_event_id: id,
                    last_event_id: id,
                });
            } else if let Some(task) = self.tasks.last_mut().filter(|_| is_command(event.event_type())) {
                task.last_event_id = id;
            }
        }
    }
}

/// Whether events of this type result from commands. Only those and the ones below are never buffered.
fn is_command(kind: EventType) -> bool {
    use EventType::*;
    let is_of_server = matches!(
        kind,
        WorkflowExecutionStarted
            | WorkflowExecutionTimedOut
            | WorkflowExecutionTerminated
            | WorkflowTaskScheduled
            | WorkflowTaskStarted
            | WorkflowTaskCompleted
            | WorkflowTaskFailed
            | WorkflowTaskTimedOut
    );
    !is_of_server && !event::waits_for_task(kind)
}

/// Names an event in a report.
pub(crate) fn summary(event: HistoryEvent) -> ReplayedEvent {
    let name = event.attributes.and_then(|attributes| match attributes {
        Attributes::ActivityTaskScheduledEventAttributes(a) => Some(a.activity_type?.name),
        Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a) => Some(a.workflow_type?.name),
        Attributes::TimerStartedEventAttributes(a) => Some(a.timer_id),
        Attributes::TimerCanceledEventAttributes(a) => Some(a.timer_id),
        Attributes::MarkerRecordedEventAttributes(a) => Some(a.marker_name),
        Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(a) => Some(a.signal_name),
        Attributes::NexusOperationScheduledEventAttributes(a) => Some(a.operation),
        _ => None,
    });
    ReplayedEvent { event_id: event.event_id, event_type: event.event_type, name: name.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_readable_failure_at_the_sentinel_is_a_pass() {
        let failure = |message: String| Failure { message, ..Default::default() };
        let reached = failure(format!("{SENTINEL_REACHED}: {SENTINEL_ID}"));
        let wrapped = Failure { cause: Some(Box::new(reached.clone())), ..failure("policy".into()) };
        assert_eq!(Verdict::of_failure(&wrapped), Verdict::Compatible);
        let removed_upsert = failure(format!("{SENTINEL_REACHED}: 4"));
        assert!(matches!(Verdict::of_failure(&removed_upsert), Verdict::Incompatible(_)));
        let encoded = Failure { encoded_attributes: Some(Default::default()), ..reached };
        assert!(matches!(Verdict::of_failure(&encoded), Verdict::Inconclusive(_)));
    }
}
