//! The workflow task state of a run: the pending task, the last outcome, and buffered events.

use std::time::Duration;

use everlog_proto::api::history::v1::HistoryEvent;
use everlog_types::time::Time;
use serde::{Deserialize, Serialize};

use super::started_task::StartedTask;
use crate::base::{
    codec::{self, Proto},
    shared::Shared,
};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tasks {
    pub pending: Option<WorkflowTask>,
    /// False until the first workflow task is scheduled, for example during its backoff.
    pub has_first: bool,
    /// The attempt that the next workflow task will have.
    pub next_attempt: i32,
    /// `started_event_id` of the last completed workflow task; 0 before the first.
    pub last_completed_started_event_id: i64,
    /// Id of the last WorkflowTaskCompleted event.
    pub last_completed_event_id: i64,
    pub sticky: Option<Sticky>,
    /// A close command failed because of buffered events; the next task will try again.
    pub close_attempted: bool,
    /// Activities wait until the pending task has moved the run to another deployment version.
    pub awaits_transition: bool,
    pub problems: Problems,
    pub failing_local_activity: Option<Shared<FailingLocalActivity>>,
    /// Events that arrived while a workflow task was started. They have no ids yet.
    pub buffered: Vec<Shared<Proto<HistoryEvent>>>,
    /// The started task, for the next leader. Decisions use the leader's own copy, since a short
    /// task is never recorded here.
    #[serde(rename = "+started", default, skip_serializing_if = "codec::is_default")]
    pub started: Option<Shared<RecordedStart>>,
}

/// A started workflow task, with the rest of the leader's state that its completion depends on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordedStart {
    pub task: StartedTask,
    /// Set if the task is speculative.
    pub speculative: Option<WorkflowTask>,
    /// The ids of the updates that the worker has got and not answered, also with earlier tasks of
    /// a chain of heartbeats.
    pub sent_updates: Vec<String>,
}

/// The workflow task failures and timeouts since the last completed task.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Problems {
    pub count: usize,
    /// The category and cause of the latest one, as values of the `TemporalReportedProblems` search
    /// attribute.
    pub keywords: Vec<String>,
    pub are_reported: bool,
    /// The time of the first one.
    pub since: Time,
    /// The latest error that a worker reported, or else the timeout.
    pub error: String,
    /// The type of that error.
    pub error_type: String,
    /// False after a single timeout, or a race with a new event. The next attempt then usually
    /// succeeds.
    pub is_persistent: bool,
}

impl Problems {
    pub fn reported(&self) -> Option<&[String]> {
        self.are_reported.then_some(&self.keywords[..])
    }
}

/// A local activity that its worker retries, as far as the worker's markers and counts show.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct FailingLocalActivity {
    /// The activity type, the error and its type are empty until the worker records a marker.
    pub name: String,
    pub error: String,
    pub error_type: String,
    pub failed_attempts: i32,
    pub since: Time,
    /// The timer of the backoff, or empty if the worker waits for the next attempt itself.
    pub timer_id: String,
    /// Whether it is reported as a problem.
    pub is_persistent: bool,
}

/// A scheduled workflow task, whether or not it is started.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkflowTask {
    /// For a transient task: the id its Scheduled event would get.
    pub scheduled_event_id: i64,
    pub attempt: i32,
    pub scheduled_time: Time,
    /// The scheduled time of the first task in a chain of workflow task heartbeats.
    pub original_scheduled_time: Time,
    pub queue: String,
    /// The schedule-to-start timeout of a task on a sticky queue.
    pub sticky_timeout: Option<Duration>,
    pub start_to_close_timeout: Duration,
    /// False for a transient or speculative task, whose Scheduled event is not yet in the history.
    pub written: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sticky {
    pub queue: String,
    pub schedule_to_start_timeout: Duration,
}
