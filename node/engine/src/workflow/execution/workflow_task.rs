//! Workflow tasks: the one that is owed, and how the last one went.

use std::time::Duration;

use everlog_proto::api::history::v1::HistoryEvent;
use serde::{Deserialize, Serialize};

use crate::base::{codec::Proto, shared::Shared, time::Time};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tasks {
    pub owed: Option<WorkflowTask>,
    /// False while the first workflow task waits for its back-off.
    pub has_first: bool,
    /// The attempt that the next workflow task will have.
    pub next_attempt: i32,
    /// `started_event_id` of the last completed workflow task; 0 before the first.
    pub last_completed_started_event_id: i64,
    /// Id of the last WorkflowTaskCompleted event.
    pub last_completed_event_id: i64,
    pub sticky: Option<Sticky>,
    /// A close command met events that the worker had not seen; the next task will try again.
    pub close_attempted: bool,
    pub cause_of_last_failure: i32,
    pub problems: Problems,
    /// Events that happened while a workflow task was running; they have no id yet.
    pub buffered: Vec<Shared<Proto<HistoryEvent>>>,
}

/// The tasks that have failed or timed out since one was completed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Problems {
    pub count: usize,
    /// Category and cause of the latest, as the search attribute `TemporalReportedProblems` has them.
    pub keywords: Vec<String>,
    pub are_reported: bool,
}

impl Problems {
    pub fn reported(&self) -> Option<&[String]> {
        self.are_reported.then_some(&self.keywords[..])
    }
}

/// A workflow task that is owed. Whether a worker holds it now is the leader's own knowledge.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WorkflowTask {
    /// For a transient task: the id its Scheduled event would get.
    pub scheduled_event_id: i64,
    pub attempt: i32,
    pub scheduled_time: Time,
    /// Where a chain of heartbeats began.
    pub original_scheduled_time: Time,
    pub queue: String,
    /// Sticky tasks time out if nobody takes them.
    pub sticky_timeout: Option<Duration>,
    pub start_to_close_timeout: Duration,
    /// False for a transient task: an attempt after a failure, whose events are written only on success.
    pub written: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sticky {
    pub queue: String,
    pub schedule_to_start_timeout: Duration,
}
