//! Makes an unmodified worker replay a history without side effects, for `ReplayWorkflow` and
//! `everlog replay`.
//!
//! The history ends with the commands of a completed workflow task, so the workflow has nothing new
//! to act on. For most SDKs a sentinel follows, an event that no workflow can replay. The task then
//! always fails, so the worker starts no local activity and drops the run from its cache. An SDK
//! reports the first error: if that names the sentinel, all real events have replayed.

use everlog_proto::{
    api::{
        command::v1::command::Attributes as CommandAttributes,
        enums::v1::EventType,
        failure::v1::Failure,
        history::v1::{HistoryEvent, history_event::Attributes},
        query::v1::WorkflowQuery,
        workflowservice::v1::{PollWorkflowTaskQueueResponse, RespondWorkflowTaskCompletedRequest},
    },
    inspect::v1::ReplayedEvent,
};
use everlog_state::base::event;

use crate::checks::version::{ON_CORE, OWN_SDK};

/// A built-in query that every SDK handles.
const QUERY: &str = "__temporal_workflow_metadata";
/// The task id by which an error message identifies the sentinel.
const SENTINEL_ID: i64 = i64::MAX - 7233;
/// The errors of the Go SDK and of the core at their sentinels.
const SENTINEL_ERRORS: [&str; 2] =
    ["missing replay command for WorkflowPropertiesModified", "Event type is unspecified"];
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The way in which the workers of an SDK are made to replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Technique {
    /// A query without a sentinel, for SDKs that safely rebuild or resume a run that a query has
    /// cached.
    Query,
    /// A query whose sentinel has no event type, for the SDKs on Temporal's Rust core. They would
    /// resume the cached run with its next real task, and can crash then if it has a pending local
    /// activity.
    FailingQuery,
    /// The same history as an ordinary workflow task. A worker of the official Rust SDK exits if it
    /// gets a query for a workflow type that it does not have.
    FailingCoreTask,
    /// An ordinary workflow task whose sentinel is the event of a command. The Go SDK compares no
    /// commands in a query.
    FailingTask,
}

impl Technique {
    /// Selects by the header `client-name`. The workers of the PHP SDK are built on the Go SDK.
    pub fn of(sdk: &str) -> Technique {
        match sdk {
            "temporal-java" | OWN_SDK => Technique::Query,
            "temporal-go" | "temporal-php" | "temporal-php-2" => Technique::FailingTask,
            "temporal-rust" => Technique::FailingCoreTask,
            _ => Technique::FailingQuery,
        }
    }

    /// Whether an SDK is known to report the sentinel as expected. The errors of another may be
    /// about the sentinel.
    pub fn supports(sdk: &str) -> bool {
        Technique::of(sdk) != Technique::FailingQuery || ON_CORE.contains(&sdk)
    }

    /// Turns a task whose history ends with `last_event_id` into a replay, and returns its
    /// [`Technique::suffix`].
    pub fn prepare(
        self,
        task: &mut PollWorkflowTaskQueueResponse,
        last_event_id: i64,
    ) -> Vec<HistoryEvent> {
        let suffix = self.suffix(last_event_id);
        if self == Technique::FailingTask
            && let Some(end) = suffix.last()
        {
            task.previous_started_event_id = end.event_id;
            task.started_event_id = end.event_id;
        }

        let is_query = matches!(self, Technique::Query | Technique::FailingQuery);
        task.query =
            is_query.then(|| WorkflowQuery { query_type: QUERY.to_owned(), ..Default::default() });
        suffix
    }

    /// The events to append to the history.
    pub fn suffix(self, last_event_id: i64) -> Vec<HistoryEvent> {
        let after = |offset: i64, attributes: Option<Attributes>| HistoryEvent {
            event_id: last_event_id.saturating_add(offset),
            event_type: attributes.as_ref().map_or(EventType::Unspecified, event::type_of).into(),
            event_time: Some(Default::default()),
            task_id: SENTINEL_ID,
            attributes,
            ..Default::default()
        };

        match self {
            Technique::Query => Vec::new(),
            Technique::FailingQuery | Technique::FailingCoreTask => vec![after(1, None)],
            Technique::FailingTask => vec![
                after(
                    1,
                    Some(Attributes::WorkflowPropertiesModifiedEventAttributes(Default::default())),
                ),
                // Fails the task even if the new code has added a command that matches the
                // sentinel.
                after(
                    2,
                    Some(Attributes::UpsertWorkflowSearchAttributesEventAttributes(
                        Default::default(),
                    )),
                ),
            ],
        }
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
    /// Interprets a worker's error message.
    pub fn of_error(message: &str) -> Verdict {
        let is_at_end = message.contains(&SENTINEL_ID.to_string());
        let message = match message.split_once("replay command is ") {
            None if is_at_end && SENTINEL_ERRORS.iter().any(|it| message.contains(it)) => {
                return Verdict::Compatible;
            }
            Some((_, command)) if is_at_end => {
                &format!("the history lacks the workflow's command {command}")
            }
            _ => message,
        };

        // Drops the Java SDK's stack trace.
        let lines: Vec<_> =
            message.lines().filter(|line| !line.starts_with('\t')).map(str::trim).collect();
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
        Verdict::of_error(
            &causes.map(|failure| failure.message.as_str()).collect::<Vec<_>>().join(": "),
        )
    }
}

/// The failure that the completion of a replay amounts to. A worker completes the task if the
/// workflow has returned before the sentinel, or if it is configured to fail the workflow instead
/// of the task.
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
            if let Some(Attributes::WorkflowTaskCompletedEventAttributes(completed)) =
                &event.attributes
            {
                let started_event_id = completed.started_event_id;
                self.tasks.push(CompletedTask {
                    started_event_id,
                    completed_event_id: id,
                    last_event_id: id,
                });
            } else if is_command(event.event_type())
                && let Some(task) = self.tasks.last_mut()
            {
                task.last_event_id = id;
            }
        }
    }
}

/// Whether events of this type result from commands. Only those and the ones below are never
/// buffered.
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
        Attributes::StartChildWorkflowExecutionInitiatedEventAttributes(a) => {
            Some(a.workflow_type?.name)
        }
        Attributes::TimerStartedEventAttributes(a) => Some(a.timer_id),
        Attributes::TimerCanceledEventAttributes(a) => Some(a.timer_id),
        Attributes::MarkerRecordedEventAttributes(a) => Some(a.marker_name),
        Attributes::SignalExternalWorkflowExecutionInitiatedEventAttributes(a) => {
            Some(a.signal_name)
        }
        Attributes::NexusOperationScheduledEventAttributes(a) => Some(a.operation),
        _ => None,
    });
    ReplayedEvent {
        event_id: event.event_id,
        event_type: event.event_type,
        name: name.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_readable_failure_at_the_sentinel_is_a_pass() {
        let failure = |message: String| Failure { message, ..Default::default() };
        let reached = failure(format!("{}: {SENTINEL_ID}", SENTINEL_ERRORS[0]));
        let wrapped =
            Failure { cause: Some(Box::new(reached.clone())), ..failure("policy".into()) };
        assert_eq!(Verdict::of_failure(&wrapped), Verdict::Compatible);
        let removed_upsert = failure(format!("{}: 4", SENTINEL_ERRORS[0]));
        assert!(matches!(Verdict::of_failure(&removed_upsert), Verdict::Incompatible(_)));
        let encoded = Failure { encoded_attributes: Some(Default::default()), ..reached };
        assert!(matches!(Verdict::of_failure(&encoded), Verdict::Inconclusive(_)));
    }
}
