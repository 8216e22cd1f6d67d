//! The classification of each request type for admission control.

use everlog_engine::{cluster::batches, wait::rejections::Subject};
use everlog_proto::{
    api::{
        enums::v1::{CommandType, NamespaceState, TaskQueueType},
        taskqueue::v1::TaskQueue,
        worker::v1::WorkerHeartbeat,
        workflowservice::v1::*,
    },
    events::v1::{ReadEventsRequest, UpdateEventLogRequest},
    inspect::v1::ReplayWorkflowRequest,
};

use super::quota::Growth;

/// The fields of a request that matter for the leases of its worker.
#[derive(Clone, Copy)]
pub(crate) enum WorkerCall<'a> {
    /// A poll for a workflow task or an activity.
    TaskPoll {
        control_queue: &'a str,
        identity: &'a str,
    },
    /// The completion of a workflow task, whose response may have tasks.
    Completion {
        control_queue: &'a str,
    },
    NexusPoll {
        queue: &'a str,
        identity: &'a str,
    },
    Heartbeat(&'a [WorkerHeartbeat]),
}

/// The properties that admission needs of a request within a namespace.
pub(crate) trait ApiRequest: Send + Sync + 'static {
    fn namespace(&self) -> &str;

    /// The task token, for requests that have the field.
    fn task_token(&self) -> Option<&[u8]> {
        None
    }

    /// Returns whether the call is a long poll, which counts against `frontend.namespaceCount`.
    fn waits(&self) -> bool {
        false
    }

    /// The workflow to which the request is a message: a signal or an update.
    fn addressee(&self) -> Option<(&str, Subject)> {
        None
    }

    /// The task queue that the request polls.
    fn polled_queue(&self) -> Option<(TaskQueueType, &TaskQueue)> {
        None
    }

    fn worker_call(&self) -> Option<WorkerCall<'_>> {
        None
    }

    /// The effect on the namespace's storage. Ignored for methods that need only the role `read`.
    fn growth(&self) -> Growth {
        Growth::Continue
    }

    /// The number of child workflows that the request starts.
    fn children(&self) -> usize {
        0
    }

    /// Whether the request ends a run with continue-as-new.
    fn continues_as_new(&self) -> bool {
        false
    }

    /// The namespace states in which the request is allowed.
    fn allowed_states(&self) -> &'static [NamespaceState] {
        &[NamespaceState::Registered, NamespaceState::Deprecated]
    }
}

macro_rules! requests {
    ($($request:ty { $($more:item)* })*) => {
        $(impl ApiRequest for $request {
            fn namespace(&self) -> &str {
                &self.namespace
            }

            $($more)*
        })*
    };
}

/// Starts are allowed only in namespaces that are neither deprecated nor deleted.
pub(super) const STARTABLE: &[NamespaceState] = &[NamespaceState::Registered];

fn new_work_if(adds: bool) -> Growth {
    if adds { Growth::NewWork } else { Growth::Finish }
}

requests! {
    StartWorkflowExecutionRequest {
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    SignalWithStartWorkflowExecutionRequest {
        fn addressee(&self) -> Option<(&str, Subject)> {
            Some((&self.workflow_id, Subject::of_signal(&self.signal_name)))
        }
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    SignalWorkflowExecutionRequest {
        fn addressee(&self) -> Option<(&str, Subject)> {
            Some((&self.workflow_execution.as_ref()?.workflow_id, Subject::of_signal(&self.signal_name)))
        }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    RequestCancelWorkflowExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    TerminateWorkflowExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    DeleteWorkflowExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    ResetStickyTaskQueueRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    ResetWorkflowExecutionRequest {
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    UpdateWorkflowExecutionOptionsRequest {}
    ReplayWorkflowRequest {
        fn waits(&self) -> bool { true }
    }
    QueryWorkflowRequest {
        fn waits(&self) -> bool { true }
    }
    UpdateWorkflowExecutionRequest {
        fn addressee(&self) -> Option<(&str, Subject)> {
            Some((&self.workflow_execution.as_ref()?.workflow_id, Subject::Update))
        }
        fn waits(&self) -> bool { true }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    PollWorkflowExecutionUpdateRequest {
        fn waits(&self) -> bool { true }
    }
    ExecuteMultiOperationRequest {
        fn waits(&self) -> bool { true }
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    DescribeWorkflowExecutionRequest {}
    GetWorkflowExecutionHistoryRequest {
        fn waits(&self) -> bool { self.wait_new_event }
    }
    GetWorkflowExecutionHistoryReverseRequest {}
    PollWorkflowTaskQueueRequest {
        fn polled_queue(&self) -> Option<(TaskQueueType, &TaskQueue)> {
            Some((TaskQueueType::Workflow, self.task_queue.as_ref()?))
        }
        fn worker_call(&self) -> Option<WorkerCall<'_>> {
            Some(WorkerCall::TaskPoll { control_queue: &self.worker_control_task_queue, identity: &self.identity })
        }
        fn waits(&self) -> bool { true }
    }
    PollActivityTaskQueueRequest {
        fn polled_queue(&self) -> Option<(TaskQueueType, &TaskQueue)> {
            Some((TaskQueueType::Activity, self.task_queue.as_ref()?))
        }
        fn worker_call(&self) -> Option<WorkerCall<'_>> {
            Some(WorkerCall::TaskPoll { control_queue: &self.worker_control_task_queue, identity: &self.identity })
        }
        fn waits(&self) -> bool { true }
    }
    PollNexusTaskQueueRequest {
        fn worker_call(&self) -> Option<WorkerCall<'_>> {
            Some(WorkerCall::NexusPoll { queue: &self.task_queue.as_ref()?.name, identity: &self.identity })
        }
        fn waits(&self) -> bool { true }
    }
    RespondNexusTaskCompletedRequest {
        fn growth(&self) -> Growth { Growth::Finish }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RespondNexusTaskFailedRequest {
        fn growth(&self) -> Growth { Growth::Finish }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RespondWorkflowTaskCompletedRequest {
        fn worker_call(&self) -> Option<WorkerCall<'_>> {
            Some(WorkerCall::Completion { control_queue: &self.worker_control_task_queue })
        }
        fn children(&self) -> usize {
            self.commands.iter().filter(|it| it.command_type() == CommandType::StartChildWorkflowExecution).count()
        }
        fn continues_as_new(&self) -> bool {
            self.commands.iter().any(|it| it.command_type() == CommandType::ContinueAsNewWorkflowExecution)
        }
        fn growth(&self) -> Growth {
            if self.force_create_new_workflow_task { Growth::Continue } else { Growth::Finish }
        }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RespondWorkflowTaskFailedRequest {
        fn growth(&self) -> Growth { Growth::Finish }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RespondQueryTaskCompletedRequest {
        fn growth(&self) -> Growth { Growth::None }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RecordActivityTaskHeartbeatRequest {
        fn growth(&self) -> Growth { Growth::Finish }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RespondActivityTaskCompletedRequest {
        fn growth(&self) -> Growth { Growth::Finish }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RespondActivityTaskFailedRequest {
        fn growth(&self) -> Growth { Growth::Finish }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RespondActivityTaskCanceledRequest {
        fn growth(&self) -> Growth { Growth::Finish }
        fn task_token(&self) -> Option<&[u8]> { Some(&self.task_token) }
    }
    RecordActivityTaskHeartbeatByIdRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    RespondActivityTaskCompletedByIdRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    RespondActivityTaskFailedByIdRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    RespondActivityTaskCanceledByIdRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    PauseActivityRequest {}
    UnpauseActivityRequest {}
    ResetActivityRequest {}
    UpdateActivityOptionsRequest {}
    PauseActivityExecutionRequest {}
    UnpauseActivityExecutionRequest {}
    ResetActivityExecutionRequest {}
    UpdateActivityExecutionOptionsRequest {}
    StartActivityExecutionRequest {
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    DescribeActivityExecutionRequest {
        fn waits(&self) -> bool { !self.long_poll_token.is_empty() }
    }
    PollActivityExecutionRequest {
        fn waits(&self) -> bool { true }
    }
    ListActivityExecutionsRequest {}
    CountActivityExecutionsRequest {}
    RequestCancelActivityExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    TerminateActivityExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    DeleteActivityExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    StartNexusOperationExecutionRequest {
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    DescribeNexusOperationExecutionRequest {
        fn waits(&self) -> bool { !self.long_poll_token.is_empty() }
    }
    PollNexusOperationExecutionRequest {
        fn waits(&self) -> bool { true }
    }
    ListNexusOperationExecutionsRequest {}
    CountNexusOperationExecutionsRequest {}
    RequestCancelNexusOperationExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    TerminateNexusOperationExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    DeleteNexusOperationExecutionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    UpdateEventLogRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    ReadEventsRequest {
        fn waits(&self) -> bool { self.wait }
    }
    DescribeTaskQueueRequest {}
    ListTaskQueuePartitionsRequest {}
    UpdateTaskQueueConfigRequest {}
    ShutdownWorkerRequest {
        fn growth(&self) -> Growth { Growth::None }
    }
    RecordWorkerHeartbeatRequest {
        fn worker_call(&self) -> Option<WorkerCall<'_>> { Some(WorkerCall::Heartbeat(&self.worker_heartbeat)) }
        fn growth(&self) -> Growth { Growth::None }
    }
    ListWorkersRequest {}
    CountWorkersRequest {}
    DescribeWorkerRequest {}
    StartBatchOperationRequest {
        fn growth(&self) -> Growth { new_work_if(!batches::is_cleanup(self)) }
    }
    StopBatchOperationRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    DescribeBatchOperationRequest {}
    ListBatchOperationsRequest {}
    CreateWorkflowRuleRequest {}
    DescribeWorkflowRuleRequest {}
    DeleteWorkflowRuleRequest {}
    ListWorkflowRulesRequest {}
    TriggerWorkflowRuleRequest {}
    PollWorkflowExecutionTimeSkippingRequest {
        fn waits(&self) -> bool { true }
    }
    FetchWorkerConfigRequest {}
    UpdateWorkerConfigRequest {}
    ListArchivedWorkflowExecutionsRequest {}
    PauseWorkflowExecutionRequest {}
    UnpauseWorkflowExecutionRequest {}
    ListWorkflowExecutionsRequest {}
    ScanWorkflowExecutionsRequest {}
    ListOpenWorkflowExecutionsRequest {}
    ListClosedWorkflowExecutionsRequest {}
    CreateScheduleRequest {
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    DescribeScheduleRequest {}
    UpdateScheduleRequest {
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    PatchScheduleRequest {
        fn growth(&self) -> Growth {
            let patch = self.patch.as_ref();
            new_work_if(patch.is_some_and(|it| it.trigger_immediately.is_some() || !it.backfill_request.is_empty()))
        }
    }
    DeleteScheduleRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    ListScheduleMatchingTimesRequest {}
    ListSchedulesRequest {}
    CountSchedulesRequest {}
    CountWorkflowExecutionsRequest {}
    CreateWorkerDeploymentRequest {
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    DescribeWorkerDeploymentRequest {}
    ListWorkerDeploymentsRequest {}
    DeleteWorkerDeploymentRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    SetWorkerDeploymentManagerRequest {}
    SetWorkerDeploymentCurrentVersionRequest {}
    SetWorkerDeploymentRampingVersionRequest {}
    CreateWorkerDeploymentVersionRequest {
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    DescribeWorkerDeploymentVersionRequest {}
    DeleteWorkerDeploymentVersionRequest {
        fn growth(&self) -> Growth { Growth::Finish }
    }
    UpdateWorkerDeploymentVersionMetadataRequest {
        fn growth(&self) -> Growth { new_work_if(!self.upsert_entries.is_empty()) }
    }
    UpdateWorkerDeploymentVersionComputeConfigRequest {
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    ValidateWorkerDeploymentVersionComputeConfigRequest {}
    UpdateWorkerBuildIdCompatibilityRequest {}
    GetWorkerBuildIdCompatibilityRequest {}
    UpdateWorkerVersioningRulesRequest {}
    GetWorkerVersioningRulesRequest {}
    GetWorkerTaskReachabilityRequest {}
    DescribeDeploymentRequest {}
    ListDeploymentsRequest {}
    GetDeploymentReachabilityRequest {}
    GetCurrentDeploymentRequest {}
    SetCurrentDeploymentRequest {}
}
