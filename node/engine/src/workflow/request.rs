//! Requests to a workflow. Client requests wrap the API's messages; the others are internal.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use everlog_proto::api::{
    enums::v1::{
        QueryRejectCondition, TimeoutType, UpdateWorkflowExecutionLifecycleStage as Stage,
        WorkflowTaskFailedCause,
    },
    query::v1::WorkflowQuery,
    workflow::v1::{PendingActivityInfo, VersioningOverride, post_reset_operation::Variant},
    workflowservice::v1::{
        PauseActivityRequest, PauseWorkflowExecutionRequest, RequestCancelWorkflowExecutionRequest,
        ResetActivityRequest, ResetWorkflowExecutionRequest, RespondActivityTaskCanceledRequest,
        RespondActivityTaskCompletedRequest, RespondActivityTaskFailedRequest,
        RespondQueryTaskCompletedRequest, RespondWorkflowTaskCompletedRequest,
        RespondWorkflowTaskFailedRequest, SignalWithStartWorkflowExecutionRequest,
        SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest,
        TerminateWorkflowExecutionRequest, UnpauseActivityRequest, UnpauseWorkflowExecutionRequest,
        UpdateActivityOptionsRequest, UpdateWorkflowExecutionOptionsRequest,
        UpdateWorkflowExecutionRequest,
    },
};
use everlog_state::{
    base::{
        codec::{self, Proto},
        shared::Shared,
        token::{DeliveryId, TaskToken},
    },
    lease::Lease,
    workflow::{
        execution::Execution,
        record::{EncodedEvent, Event},
    },
};
use everlog_types::{key::RunKey, time::Time};
use serde::{Deserialize, Serialize};

use crate::{
    base::dedup::CommandId,
    deployment::WorkerVersion,
    workflow::{
        message::{Body, Message, MessageKey, Outcome},
        replay::Replay,
    },
};

/// The condition that a long poll waits for.
#[derive(Clone, Debug, PartialEq)]
pub enum Until {
    Closed,
    /// The run is closed or paused.
    ClosedOrPaused,
    /// The run is closed or paused, or has more events than this.
    Events(i64),
    /// The fast-forward with this id has an outcome.
    Forwarded(String),
}

/// A request to a workflow, which is addressed by its key.
#[derive(Clone, Debug)]
pub enum Request {
    // From clients.
    Start(Box<StartWorkflowExecutionRequest>),
    SignalWithStart(Box<SignalWithStartWorkflowExecutionRequest>),
    Signal(Box<SignalWorkflowExecutionRequest>),
    Cancel(Box<RequestCancelWorkflowExecutionRequest>),
    Terminate(Box<TerminateWorkflowExecutionRequest>),
    /// Removes the run; a running one is terminated first. Empty means the current run.
    Delete {
        run_id: String,
    },
    Query {
        run_id: String,
        query: Box<WorkflowQuery>,
        reject: QueryRejectCondition,
        timeout_ms: u64,
    },
    /// Answered like a query, or with `TaskGone` if the run has meanwhile moved to the candidate.
    Replay {
        run_id: String,
        replay: Box<Replay>,
        timeout_ms: u64,
    },
    /// The state of a run, for describe, history reads and results. Empty means the current run.
    Read {
        run_id: String,
    },
    /// Like `Read`, for a worker that fetches the page of the history that begins at this event.
    /// `is_of_task` is set if the first page came with a workflow task.
    ReadForReplay {
        run_id: String,
        event_id: i64,
        is_of_task: bool,
    },
    /// Long poll: like `Read`, but answered when `until` holds, the run closes, or `timeout_ms` has
    /// passed.
    Watch {
        run_id: String,
        until: Until,
        timeout_ms: u64,
    },
    ResetSticky {
        run_id: String,
    },
    PauseActivity(Box<PauseActivityRequest>),
    UnpauseActivity(Box<UnpauseActivityRequest>),
    ResetActivity(Box<ResetActivityRequest>),
    UpdateActivityOptions(Box<UpdateActivityOptionsRequest>),
    /// Resets the workflow to the point in the request or, if set, to the point that `to` selects.
    Reset {
        request: Box<ResetWorkflowExecutionRequest>,
        to: Option<ResetTo>,
    },
    /// Creates a run from a history that another server wrote.
    Import(Box<Import>),
    /// Removes the copy of a run from a standby namespace, without telling its parent or children.
    Discard {
        run_id: String,
    },
    UpdateOptions(Box<UpdateWorkflowExecutionOptionsRequest>),
    PauseWorkflow(Box<PauseWorkflowExecutionRequest>),
    UnpauseWorkflow(Box<UnpauseWorkflowExecutionRequest>),
    /// An operator command that takes effect once, however often it is sent. See [`Request::once`].
    Once {
        id: CommandId,
        request: Box<Request>,
    },

    /// Sends an update, and waits for the requested stage or for `timeout_ms`.
    Update {
        request: Box<UpdateWorkflowExecutionRequest>,
        timeout_ms: u64,
    },
    /// Waits for an update that an earlier request sent.
    PollUpdate {
        run_id: String,
        update_id: String,
        stage: Stage,
        timeout_ms: u64,
    },
    /// Updates the open run, or starts a run and updates that.
    UpdateWithStart {
        start: Box<StartWorkflowExecutionRequest>,
        update: Box<UpdateWorkflowExecutionRequest>,
        timeout_ms: u64,
    },

    // From task queues, on behalf of workers.
    StartWorkflowTask(StartWorkflowTask),
    StartActivityTask(StartActivityTask),
    StartQueryTask(StartQueryTask),
    /// The poll that started this task was gone, so no worker received it.
    ReturnTask(TaskToken),
    /// Ends the lease on the activity with this scheduled event id, or else on the workflow task.
    EndLease(EndLease, Option<i64>),
    /// The task's queue has no poller. Sent for sticky queues, and for normal queues if a query is
    /// waiting.
    NoPoller {
        run_id: String,
        scheduled_event_id: i64,
        query: Option<u64>,
        sticky: bool,
    },

    // From workers.
    CompleteWorkflowTask {
        token: TaskToken,
        request: Box<RespondWorkflowTaskCompletedRequest>,
        namespaces: Namespaces,
    },
    /// The page with which a completion exceeded its size limit.
    CompletionTooLarge {
        token: TaskToken,
        request: Box<RespondWorkflowTaskCompletedRequest>,
    },
    FailWorkflowTask {
        token: TaskToken,
        request: Box<RespondWorkflowTaskFailedRequest>,
    },
    AnswerQuery {
        token: TaskToken,
        request: Box<RespondQueryTaskCompletedRequest>,
    },
    CompleteActivity {
        reference: ActivityRef,
        request: Box<RespondActivityTaskCompletedRequest>,
    },
    FailActivity {
        reference: ActivityRef,
        request: Box<RespondActivityTaskFailedRequest>,
    },
    CancelActivity {
        reference: ActivityRef,
        request: Box<RespondActivityTaskCanceledRequest>,
    },
    HeartbeatActivity {
        reference: ActivityRef,
        details: Option<Box<Proto<Payloads>>>,
        identity: String,
    },

    // From other workflows.
    Message(Box<Message>),
    /// The outcome of a message that this run sent.
    Delivered {
        run_id: String,
        key: MessageKey,
        outcome: Outcome,
        /// The name of the receiver's namespace.
        namespace: String,
    },

    /// Deletes a run of a suspended namespace, without sending its messages.
    Purge {
        run_id: String,
    },
    /// The retention period has been shortened, and has ended for this run.
    Expire {
        run_id: String,
    },
    /// The run is durable in these datasets. There are none if archival has been disabled.
    EndArchival {
        run_id: String,
        datasets: everlog_state::cluster::namespace::Datasets,
    },
    /// The archive no longer has this run, which was deleted on request.
    EndArchivedDeletion {
        run_id: String,
    },
    /// A deadline of this workflow is due: a timer, timeout, retry or retention.
    Wake,
    /// The leader is about to hand over, and commits what only it knows.
    Flush,

    /// Another request, with the histories that deciding it needs. See
    /// [`prefetch`](crate::shard::prefetch).
    Prefetched {
        request: Box<Request>,
        histories: Vec<HistoryPrefix>,
        draft: Option<Box<ResetDraft>>,
    },
    /// Another request, from a batch, which may repeat it at any later time.
    Batched {
        request: Box<Request>,
        /// The start of the batch.
        since: Time,
        /// If the request names no run: the one that was current before its first attempt.
        since_run_id: String,
    },
}

/// A run as another server has exported it.
#[derive(Clone, Debug)]
pub struct Import {
    pub run_id: String,
    pub events: Vec<Event>,
    /// The attempts of pending activities, which the history does not include.
    pub activities: Vec<PendingActivityInfo>,
    /// The search attributes that the run may have.
    pub attributes: BTreeSet<String>,
    /// Set for a copy in a standby namespace.
    pub revision: Option<everlog_state::workflow::execution::SourceRevision>,
}

/// The part of a reset's new run that has been decided so far.
#[derive(Clone, Debug)]
pub struct ResetDraft {
    pub base: Arc<Execution>,
    /// The id of the first event that is not copied.
    pub point: i64,
    pub execution: Shared<Execution>,
    /// The number of commands that have stored it. See [`everlog_state::workflow::draft`].
    pub steps: u64,
    pub last_copied: Option<EncodedEvent>,
    /// The events that the reset itself has written at the point.
    pub own_events: Vec<EncodedEvent>,
    /// The number of later events that were considered for reapplying, and the last of them.
    pub considered: usize,
    pub last_considered: Option<EncodedEvent>,
}

impl ResetDraft {
    pub fn new(base: Arc<Execution>, point: i64, run_id: &str) -> ResetDraft {
        let execution = Execution::fresh(base.key().workflow.run(run_id)).into();
        ResetDraft {
            base,
            point,
            execution,
            steps: 0,
            last_copied: None,
            own_events: Vec::new(),
            considered: 0,
            last_considered: None,
        }
    }
}

/// The events `from..=to` of a run, whose history ended at `to` when they were read.
#[derive(Clone, Debug)]
pub struct HistoryPrefix {
    pub run: RunKey,
    pub from: i64,
    pub to: i64,
    /// The hash of the run's history up to `to`.
    pub hash: u64,
    /// The encoded events. For a run after the base of a reset, only those that may be reapplied.
    pub events: Vec<EncodedEvent>,
    /// Whether `events` has all of them.
    pub is_whole: bool,
}

/// The cluster metadata and the context needed to execute the commands of a completion.
#[derive(Clone, Debug, Default)]
pub struct Namespaces {
    /// The name of the workflow's own namespace.
    pub own: String,
    /// The worker's checksum, if that namespace has marked it as a bad binary.
    pub bad_binary: Option<String>,
    /// Namespace ids, by name.
    pub ids: BTreeMap<String, String>,
    /// Validation errors for search attributes or for a request to the system endpoint, by command
    /// index.
    pub rejected_attributes: BTreeMap<usize, String>,
    /// The ids of Nexus endpoints that commands name, by name.
    pub endpoints: BTreeMap<String, String>,
    /// The delivery that carries the response, and with it the eager activities.
    pub delivery: Option<DeliveryId>,
    /// The lease on the workflow task in the response.
    pub lease: Option<Lease>,
    /// The lease on the eager activities in the response.
    pub activity_lease: Option<Lease>,
}

/// A reset point that is resolved from the history.
#[derive(Clone, Debug, PartialEq)]
pub enum ResetTo {
    /// The end of the first workflow task.
    FirstTask,
    /// The end of the last one.
    LastTask,
    /// The first task that a worker build completed, in any run of the chain or only in this one.
    Build { id: String, current_run_only: bool },
}

type Payloads = everlog_proto::api::common::v1::Payloads;

/// A reference to an activity: an attempt by task token, or the current attempt by activity id.
#[derive(Clone, Debug)]
pub enum ActivityRef {
    Token(TaskToken),
    Id { run_id: String, activity_id: String },
}

/// A request from a task queue to record an offered workflow task as started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StartWorkflowTask {
    pub run_id: String,
    pub scheduled_event_id: i64,
    pub attempt: i32,
    pub queue: String,
    pub identity: String,
    pub request_id: String,
    /// The worker's build id, or empty.
    pub build_id: String,
    pub routing: TaskRouting,
    #[serde(rename = "+lease", default, skip_serializing_if = "codec::is_default")]
    pub lease: Option<Lease>,
}

/// The deployment version of the polling worker, and the task queue's routing configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TaskRouting {
    pub version: Option<WorkerVersion>,
    /// The version to which unpinned tasks are routed. `revision` is that of this routing.
    pub target: Option<WorkerVersion>,
    pub revision: i64,
    /// The task queue is not part of the run's deployment version, so any of its pollers may start
    /// the task.
    pub independent: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StartActivityTask {
    pub run_id: String,
    pub scheduled_event_id: i64,
    pub attempt: i32,
    pub stamp: u32,
    pub identity: String,
    pub request_id: String,
    /// The worker's build id, or empty.
    pub build_id: String,
    /// The worker's queue for worker commands, or empty.
    pub control_queue: String,
    pub routing: TaskRouting,
    #[serde(rename = "+lease", default, skip_serializing_if = "codec::is_default")]
    pub lease: Option<Lease>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StartQueryTask {
    pub run_id: String,
    pub query: u64,
    pub queue: String,
    pub identity: String,
}

/// A request to end a lease. It has no effect once the task has ended.
#[derive(Clone, Debug)]
pub struct EndLease {
    pub run_id: String,
    pub lease: Lease,
    /// The wall-clock time at which the task was started.
    pub started: Time,
    pub end: LeaseEnd,
}

impl EndLease {
    /// Whether it names the task that has this lease, and was started at this wall-clock time.
    pub(crate) fn is_for(&self, lease: Option<Lease>, started: Time) -> bool {
        lease == Some(self.lease) && started == self.started
    }
}

/// The reason why a lease ends before its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnd {
    /// The worker is gone, or no longer holds the task.
    Lapsed,
    /// The worker has reported that it got no response to the call that carried the task.
    Unreceived,
    /// The worker has announced that it stops renewing. It may still finish the task.
    Waived,
    /// The node that an official SDK has polled has failed, perhaps before it sent the task.
    Doubted,
}

/// The reason why a workflow task ended without a completion.
#[derive(Clone, Debug, PartialEq)]
pub enum TaskEnd {
    Failed { cause: WorkflowTaskFailedCause },
    TimedOut(TimeoutType),
}

impl Request {
    /// The request without the variants that only wrap another.
    pub fn inner(&self) -> &Request {
        match self {
            Request::Once { request, .. }
            | Request::Prefetched { request, .. }
            | Request::Batched { request, .. } => request.inner(),
            request => request,
        }
    }

    /// The versioning overrides that this request sets.
    pub fn versioning_overrides(&self) -> Vec<&VersioningOverride> {
        let options = match self.inner() {
            Request::Start(start) | Request::UpdateWithStart { start, .. } => {
                return Vec::from_iter(&start.versioning_override);
            }
            Request::SignalWithStart(start) => return Vec::from_iter(&start.versioning_override),
            Request::Message(message) if let Body::StartChild(child) = &message.body => {
                return Vec::from_iter(&child.request.versioning_override);
            }
            Request::UpdateOptions(request) => vec![&request.workflow_execution_options],
            Request::Reset { request, .. } => (request.post_reset_operations.iter())
                .filter_map(|operation| match &operation.variant {
                    Some(Variant::UpdateWorkflowOptions(update)) => {
                        Some(&update.workflow_execution_options)
                    }
                    _ => None,
                })
                .collect(),
            _ => Vec::new(),
        };

        options
            .into_iter()
            .flatten()
            .filter_map(|options| options.versioning_override.as_ref())
            .collect()
    }

    /// Makes an operator command idempotent, unless `request_id` is empty. `target` names its
    /// activity, if it has one.
    pub fn once(self, target: &str, request_id: &str) -> Request {
        match CommandId::new(self.kind(), target, request_id) {
            Some(id) => Request::Once { id, request: Box::new(self) },
            None => self,
        }
    }

    /// Whether a client or a worker waits for the reply.
    pub fn is_waited_for(&self) -> bool {
        !matches!(
            self,
            Request::ReturnTask(_)
                | Request::EndLease(..)
                | Request::Message(_)
                | Request::Delivered { .. }
                | Request::Expire { .. }
                | Request::EndArchival { .. }
                | Request::EndArchivedDeletion { .. }
                | Request::Wake
                | Request::Flush
        )
    }

    /// A short name for metrics and scenarios. Never rename that of an operator command: runs store
    /// its hash.
    pub fn kind(&self) -> &'static str {
        match self {
            Request::Start(_) => "start",
            Request::SignalWithStart(_) => "signal_with_start",
            Request::Signal(_) => "signal",
            Request::Cancel(_) => "cancel",
            Request::Terminate(_) => "terminate",
            Request::Delete { .. } => "delete",
            Request::Query { .. } => "query",
            Request::Replay { .. } => "replay",
            Request::Read { .. } | Request::ReadForReplay { .. } => "read",
            Request::Watch { .. } => "watch",
            Request::ResetSticky { .. } => "reset_sticky",
            Request::PauseActivity(_) => "pause_activity",
            Request::UnpauseActivity(_) => "unpause_activity",
            Request::ResetActivity(_) => "reset_activity",
            Request::UpdateActivityOptions(_) => "update_activity_options",
            Request::Update { .. } => "update",
            Request::PollUpdate { .. } => "poll_update",
            Request::UpdateWithStart { .. } => "update_with_start",
            Request::Reset { .. } => "reset",
            Request::Import(_) => "import",
            Request::Discard { .. } => "discard",
            Request::UpdateOptions(_) => "update_options",
            Request::PauseWorkflow(_) => "pause_workflow",
            Request::UnpauseWorkflow(_) => "unpause_workflow",
            Request::StartWorkflowTask(_) => "start_workflow_task",
            Request::StartActivityTask(_) => "start_activity_task",
            Request::StartQueryTask(_) => "start_query_task",
            Request::ReturnTask(_) => "return_task",
            Request::EndLease(..) => "end_lease",
            Request::NoPoller { .. } => "no_poller",
            Request::CompleteWorkflowTask { .. } => "workflow_task",
            Request::FailWorkflowTask { .. } | Request::CompletionTooLarge { .. } => {
                "workflow_task_failed"
            }
            Request::AnswerQuery { .. } => "answer_query",
            Request::CompleteActivity { .. } => "activity",
            Request::FailActivity { .. } => "activity_failed",
            Request::CancelActivity { .. } => "activity_canceled",
            Request::HeartbeatActivity { .. } => "heartbeat",
            Request::Message(_) => "message",
            Request::Delivered { .. } => "delivered",
            Request::Purge { .. } => "purge",
            Request::Expire { .. } => "expire",
            Request::EndArchival { .. } => "end_archival",
            Request::EndArchivedDeletion { .. } => "end_archived_deletion",
            Request::Wake => "wake",
            Request::Flush => "flush",
            Request::Once { .. } | Request::Prefetched { .. } | Request::Batched { .. } => {
                self.inner().kind()
            }
        }
    }
}
