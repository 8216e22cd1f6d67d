//! Replies to requests. History is not copied through the shard: a reply names a range of events,
//! which the caller reads from storage.

use std::sync::Arc;

use bytes::Bytes;
use everlog_proto::api::{
    activity::v1::ActivityOptions,
    enums::v1::{UpdateWorkflowExecutionLifecycleStage as Stage, WorkflowExecutionStatus},
    history::v1::HistoryEvent,
    nexus::v1::PropagatedSerializationContext,
    query::v1::QueryRejected,
    update::v1::Outcome,
    workflow::v1::WorkflowExecutionOptions,
    workflowservice::v1::{
        PollActivityTaskQueueResponse, PollWorkflowTaskQueueResponse,
        RespondWorkflowTaskCompletedResponse,
    },
};
use everlog_state::{
    base::{reject::Reject, token::TaskToken},
    standalone::Standalone,
    workflow::execution::{Execution, StartedTask, WorkflowTask},
};
use everlog_types::key::RunKey;

use crate::{
    deployment::request::DeploymentReply,
    schedule::request::ScheduleReply,
    workflow::message::{self, Message},
};

#[derive(Clone, Debug)]
pub enum Reply {
    Done,
    /// The run that was signaled.
    Signaled {
        run_id: String,
    },
    Started(Started),
    /// Boxed, because it is the largest reply, and the most frequent.
    WorkflowTask(Box<WorkflowTaskReply>),
    /// With an event id, the task lacks its input: see
    /// [`attach_input`](super::decide::activity::attach_input).
    ActivityTask(Box<PollActivityTaskQueueResponse>, Option<i64>),
    /// The offered task is no longer pending; the poller keeps waiting.
    TaskGone,
    Completed(Box<CompletedReply>),
    /// The workflow task heartbeated for too long and was timed out.
    HeartbeatTimedOut,
    /// The request is rejected, but its effects (such as a failed task) are written.
    Rejected(Reject),
    /// The response to an activity heartbeat.
    Heartbeat {
        cancel_requested: bool,
        paused: bool,
        reset: bool,
    },
    /// The activity's options after an update.
    ActivityOptions(Box<ActivityOptions>),
    /// The workflow's options after an update.
    WorkflowOptions(Box<WorkflowExecutionOptions>),
    Imported {
        is_new: bool,
    },
    /// The run that a reset created.
    Reset {
        run_id: String,
    },
    QueryAnswer {
        result: Option<everlog_proto::api::common::v1::Payloads>,
    },
    QueryRejected(QueryRejected),
    Update(Box<UpdateReply>),
    State(StateReply),
    /// The outcome of a message from another workflow.
    Message(message::Outcome),
    /// The outcome of a message was recorded. Contains the follow-up message, if any.
    OutcomeRecorded(Option<Box<Message>>),
    Schedule(ScheduleReply),
    Deployment(DeploymentReply),
    /// The start of a standalone execution. `started` is false if an existing run was used.
    StandaloneStarted {
        run_id: String,
        started: bool,
    },
    /// The state of a standalone run, or `None` if a long poll timed out.
    Standalone(Option<Arc<Standalone>>),
}

#[derive(Clone, Debug)]
pub struct Started {
    pub run_id: String,
    pub first_run_id: String,
    /// False if a running workflow was used instead.
    pub started: bool,
    pub status: WorkflowExecutionStatus,
    /// Set if the request was attached to a running workflow. The link then refers to the request,
    /// not to an event.
    pub attached_request_id: Option<String>,
    pub eager_task: Option<Box<WorkflowTaskReply>>,
}

/// The stage that an update has reached.
#[derive(Clone, Debug)]
pub struct UpdateReply {
    pub run_id: String,
    pub stage: Stage,
    pub outcome: Option<UpdateOutcome>,
    /// The result of the start, for update-with-start.
    pub started: Option<Box<Started>>,
    /// Whether the response includes a link to the history.
    pub is_linked: bool,
    /// The Nexus serialization context of the request that admitted the update.
    pub context: Option<PropagatedSerializationContext>,
}

#[derive(Clone, Debug)]
pub enum UpdateOutcome {
    Value(Box<Outcome>),
    /// The id of the event that has the outcome.
    Event(i64),
}

/// A workflow task for a worker. Its events are still to be read from storage.
#[derive(Clone, Debug)]
pub struct WorkflowTaskReply {
    pub response: PollWorkflowTaskQueueResponse,
    pub history: HistorySpan,
}

/// Events `from..=to` of a run as stored, then `suffix`, which is not stored yet.
#[derive(Clone, Debug)]
pub struct HistorySpan {
    pub run: RunKey,
    pub from: i64,
    pub to: i64,
    /// The rows with all the stored events, if they have been read already. Otherwise empty.
    pub rows: Vec<Bytes>,
    pub suffix: Vec<HistoryEvent>,
}

#[derive(Clone, Debug)]
pub struct CompletedReply {
    pub response: RespondWorkflowTaskCompletedResponse,
    /// The speculative task was discarded, so the worker must roll back to the previous one.
    pub is_discarded: bool,
    pub workflow_task: Option<Box<WorkflowTaskReply>>,
}

/// A shared snapshot of a run's state.
#[derive(Clone, Debug)]
pub struct StateReply {
    pub execution: Arc<Execution>,
    pub started: Option<StartedTask>,
    /// The speculative workflow task, if any.
    pub speculative: Option<WorkflowTask>,
    /// Whether this run is the workflow's latest.
    pub is_current: bool,
}

impl Reply {
    /// The tokens of the started tasks that this reply carries to a worker.
    pub fn task_tokens(&self) -> Vec<TaskToken> {
        let (workflow_task, activities) = match self {
            Reply::WorkflowTask(task) => (Some(task), &[][..]),
            Reply::ActivityTask(task, _) => (None, std::slice::from_ref(&**task)),
            Reply::Started(started) => (started.eager_task.as_ref(), &[][..]),
            Reply::Completed(completed) => {
                (completed.workflow_task.as_ref(), &completed.response.activity_tasks[..])
            }
            _ => return Vec::new(),
        };

        let of_workflow = workflow_task.map(|task| &task.response.task_token);
        let tokens = activities.iter().map(|task| &task.task_token).chain(of_workflow);
        tokens.filter_map(|token| TaskToken::decode(token).ok()).collect()
    }
}

impl StateReply {
    /// The scheduled or started workflow task, which may be transient or speculative.
    pub fn workflow_task(&self) -> Option<&WorkflowTask> {
        self.execution.tasks.pending.as_ref().or(self.speculative.as_ref())
    }
}
