//! Descriptions of workflow executions.

use std::collections::BTreeMap;
use std::time::SystemTime;

use everlog_proto::api::common::v1::Payload;
use everlog_proto::api::enums::v1::WorkflowExecutionStatus;
use everlog_proto::api::workflow::v1::{PendingActivityInfo, WorkflowExecutionInfo};
use everlog_proto::api::workflowservice::v1::DescribeWorkflowExecutionResponse;
use serde::de::DeserializeOwned;

use crate::codec;
use crate::error::RemoteError;
use crate::failure;
use crate::time::timestamp_to_system;

/// The status of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExecutionStatus {
    /// The run is open.
    Running,
    /// The workflow returned a value.
    Completed,
    /// The workflow returned an error.
    Failed,
    /// The run was cancelled.
    Cancelled,
    /// The run was terminated.
    Terminated,
    /// The workflow continued as a new run.
    ContinuedAsNew,
    /// The run timeout or execution timeout expired.
    TimedOut,
    /// A status unknown to this version of the crate.
    Other(i32),
}

impl ExecutionStatus {
    pub(super) fn from_wire(status: i32) -> Self {
        match WorkflowExecutionStatus::try_from(status) {
            Ok(WorkflowExecutionStatus::Running) => Self::Running,
            Ok(WorkflowExecutionStatus::Completed) => Self::Completed,
            Ok(WorkflowExecutionStatus::Failed) => Self::Failed,
            Ok(WorkflowExecutionStatus::Canceled) => Self::Cancelled,
            Ok(WorkflowExecutionStatus::Terminated) => Self::Terminated,
            Ok(WorkflowExecutionStatus::ContinuedAsNew) => Self::ContinuedAsNew,
            Ok(WorkflowExecutionStatus::TimedOut) => Self::TimedOut,
            _ => Self::Other(status),
        }
    }
}

/// The summary of a run, as returned by lists.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Execution {
    /// The workflow id.
    pub id: String,
    /// The run id.
    pub run_id: String,
    /// The workflow type name.
    pub workflow_type: String,
    /// The status.
    pub status: ExecutionStatus,
    /// The task queue.
    pub queue: String,
    /// The start time.
    pub start_time: SystemTime,
    /// The close time; `None` while the run is open.
    pub close_time: Option<SystemTime>,
    /// The number of history events.
    pub history_length: u64,
    memo: BTreeMap<String, Payload>,
    search_attributes: BTreeMap<String, Payload>,
}

impl Execution {
    pub(super) fn from_wire(info: WorkflowExecutionInfo) -> Self {
        let execution = info.execution.unwrap_or_default();
        Self {
            id: execution.workflow_id,
            run_id: execution.run_id,
            workflow_type: info.r#type.map(|kind| kind.name).unwrap_or_default(),
            status: ExecutionStatus::from_wire(info.status),
            queue: info.task_queue,
            start_time: timestamp_to_system(info.start_time.as_ref()),
            close_time: info.close_time.as_ref().map(|time| timestamp_to_system(Some(time))),
            history_length: info.history_length.unsigned_abs(),
            memo: info.memo.map(|memo| memo.fields.into_iter().collect()).unwrap_or_default(),
            search_attributes: info
                .search_attributes
                .map(|attributes| attributes.indexed_fields.into_iter().collect())
                .unwrap_or_default(),
        }
    }

    /// A memo field. `None` if it is absent or not a `T`.
    #[doc = example!(r#"let note: Option<String> = handle.describe().await?.execution.memo("note");"#)]
    pub fn memo<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        codec::decode(self.memo.get(key)?).ok()
    }

    /// A search attribute. `None` if it is absent or not a `T`.
    #[doc = example!(
        r#"let kilos: Option<i64> = handle.describe().await?.execution.search_attribute("Kilos");"#
    )]
    pub fn search_attribute<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        codec::decode(self.search_attributes.get(name)?).ok()
    }
}

/// The detailed description of a run.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Description {
    /// The summary, as returned by lists.
    pub execution: Execution,
    /// Activities that are scheduled or running.
    pub pending_activities: Vec<PendingActivity>,
    /// The full server response, for fields not exposed above.
    pub raw: Box<DescribeWorkflowExecutionResponse>,
}

/// An activity that is scheduled or running.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct PendingActivity {
    /// The activity id, unique within the run.
    pub activity_id: String,
    /// The activity type name.
    pub activity_type: String,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// The failure of the last attempt.
    pub last_failure: Option<RemoteError>,
}

impl Description {
    pub(super) fn from_wire(response: DescribeWorkflowExecutionResponse) -> Self {
        let info = response.workflow_execution_info.clone().unwrap_or_default();
        Self {
            execution: Execution::from_wire(info),
            pending_activities: response.pending_activities.iter().map(PendingActivity::from_wire).collect(),
            raw: Box::new(response),
        }
    }
}

impl PendingActivity {
    fn from_wire(info: &PendingActivityInfo) -> Self {
        Self {
            activity_id: info.activity_id.clone(),
            activity_type: info.activity_type.as_ref().map(|kind| kind.name.clone()).unwrap_or_default(),
            attempt: u32::try_from(info.attempt).unwrap_or(1),
            last_failure: info.last_failure.as_ref().map(failure::remote),
        }
    }
}
