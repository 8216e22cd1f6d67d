//! Admission control: authorization, namespace and task token resolution, rate limits and quotas.
//!
//! It runs before all other validation, in the order of Temporal's interceptors, so an unknown namespace is reported
//! before a missing field (common/rpc/interceptor/namespace_validator.go).

use std::sync::Arc;

use everlog_engine::cluster::{Namespace, batches};
use everlog_proto::{
    api::{
        enums::v1::{CommandType, NamespaceState},
        operatorservice::v1 as operator,
        workflowservice::v1::*,
    },
    events::v1::{ReadEventsRequest, UpdateEventLogRequest},
    inspect::v1::*,
    prost::Message,
};
use everlog_state::base::{audit::AuditedCall, token::TaskToken};
use everlog_types::access::Role;
use tonic::Status;

use crate::{
    auth::{Caller, Requirement},
    backend::namespace_state,
    call::{Across, Call, Scope},
    checks::{
        ids,
        quota::{Charge, Growth},
        rate::{Class, Waiting},
    },
    shared::Shared,
    status,
};

/// The approximate stored size of a new run, without its payloads.
const RUN_BYTES: usize = 2 << 10;

/// The properties that admission needs of a request within a namespace.
pub(super) trait ApiRequest: Send + Sync + 'static {
    fn namespace(&self) -> &str;

    /// The task token, for requests that have the field.
    fn task_token(&self) -> Option<&[u8]> {
        None
    }

    /// Returns whether the call is a long poll, which counts against `frontend.namespaceCount`.
    fn waits(&self) -> bool {
        false
    }

    fn class(&self) -> Class {
        Class::Execution
    }

    /// The effect on the namespace's storage. Ignored for methods that need only the role `read`.
    fn growth(&self) -> Growth {
        Growth::Continue
    }

    /// The number of child workflows that the request starts.
    fn children(&self) -> usize {
        0
    }

    /// The namespace states in which the request is allowed.
    fn allowed_states(&self) -> &'static [NamespaceState] {
        &[NamespaceState::Registered, NamespaceState::Deprecated]
    }
}

/// A request about a namespace itself.
pub(super) trait NamespaceRequest: Message + Default {
    /// Returns the namespace's name and id. Either may be empty.
    fn name_and_id(&self) -> (&str, &str);
}

macro_rules! namespace_requests {
    ($($request:ty $(: $id:ident)?,)*) => {
        $(impl NamespaceRequest for $request {
            fn name_and_id(&self) -> (&str, &str) {
                (&self.namespace, [$(&*self.$id,)? ""][0])
            }
        })*
    };
}

namespace_requests! {
    RegisterNamespaceRequest,
    DescribeNamespaceRequest: id,
    UpdateNamespaceRequest,
    DeprecateNamespaceRequest,
    ExplainWorkflowRequest,
    GetUsageRequest,
    ListLargestHistoriesRequest,
    ListProblemsRequest,
    ListConcurrencyLimitsRequest,
    GetTopRequest,
    operator::DeleteNamespaceRequest: namespace_id,
    operator::SoftDeleteNamespaceRequest: namespace_id,
    operator::RestoreNamespaceRequest: namespace_id,
    operator::DescribeNamespaceRestoreRequest: namespace_id,
    operator::ListSearchAttributesRequest,
    operator::AddSearchAttributesRequest,
    operator::RemoveSearchAttributesRequest,
}

/// Authorizes a request. A task token grants nothing: its bearer needs the method's role in the token's namespace.
pub(super) async fn authorize(
    call: &Call,
    request: &dyn ApiRequest,
) -> Result<Option<Box<AuditedCall>>, Status> {
    if request.task_token().is_some() && !call.shared.backend.metadata.state().signing_key.is_set() {
        // A node that has just joined does not have the signing key yet.
        call.shared.refresh().await?;
    }

    // Only a caller whose roles are checked here needs the token's namespace.
    let token = match (&call.caller, request.task_token()) {
        (Caller::Checked { .. }, Some(bytes)) => call.shared.signer().task_token(bytes),
        _ => None,
    };
    let namespace_id = token.as_ref().map_or("", |token| &token.workflow().namespace_id);
    authorize_in(call, request.namespace(), namespace_id).await
}

/// Requires the method's role in each namespace that a request names, or cluster-wide if it names none.
pub(super) async fn authorize_in(
    call: &Call,
    name: &str,
    id: &str,
) -> Result<Option<Box<AuditedCall>>, Status> {
    let check = |name: &str| {
        let namespace = if name.is_empty() { None } else { Some(name) };
        call.caller.check(&call.shared.backend, call.requirement, namespace)
    };

    if id.is_empty() || matches!(call.caller, Caller::Trusted(_)) {
        return check(name);
    }

    let of_id = match call.shared.namespace_by_id(id).await {
        Ok(namespace) => namespace.name.clone(),
        // Only a caller with a cluster-wide role learns that the id does not exist.
        Err(status) if status.code() == tonic::Code::NotFound => String::new(),
        Err(status) => return Err(status),
    };

    if !name.is_empty() && name != of_id {
        check(name)?;
    }
    check(&of_id)
}

/// Admits a call to its namespace. The returned guards count the call as a long poll, and against the storage quota.
pub(super) async fn admit(
    mut call: Call,
    request: &dyn ApiRequest,
) -> Result<(Scope, Option<Waiting>, Charge), Status> {
    let shared = call.shared.clone();
    let (namespace, token) = match request.task_token() {
        Some(bytes) => namespace_of_token(&shared, request.namespace(), bytes).await?,
        None => (namespace_of_name(&shared, request.namespace()).await?, None),
    };
    let allowed = request.allowed_states();
    if !allowed.contains(&namespace_state(&namespace)) {
        return Err(status::namespace_state(&namespace.name, namespace_state(&namespace), allowed));
    }

    let limits = shared.dynamic.limits(&namespace);
    let growth = if matches!(call.requirement, Requirement::Role(Role::Read)) {
        Growth::None
    } else {
        request.growth()
    };
    let is_new_work = growth == Growth::NewWork;
    // Also for forwarded calls, since the work takes memory on the shard's leader.
    if is_new_work && shared.backend.node.is_low_on_memory() {
        return Err(status::low_memory());
    }

    // The remaining limits apply once, on the node that the client called.
    let mut waiting = None;
    let mut charge = Charge::default();
    if !call.forwarded {
        let api = shared.api(&namespace.name);
        if request.waits() {
            let is_worker = call.requirement == Requirement::Role(Role::Worker);
            shared.calls.check_waiting(&namespace.name, is_worker)?;
            let counted = shared.rates.wait(&namespace.id, call.operation, api.waiting_calls_max);
            waiting = Some(counted.ok_or_else(status::too_many_polls)?);
            call.default_timeout +=
                api.poll_timeout.max(api.history_poll_timeout).max(api.activity_poll_timeout);
        }

        shared.check_rates(&namespace, request.class())?;
        call.client.check()?;
        ids::check(call.path, &call.message, limits.id_bytes_max)?;

        if is_new_work && shared.backend.node.is_low_on_disk() {
            return Err(status::low_disk_space());
        }
        if let Some(connection) = &call.connection {
            shared.quotas.connect(&namespace.id, connection, api.connections_max)?;
        }
        // Requests that start an execution are exactly those that a deprecated namespace rejects.
        if allowed == STARTABLE {
            shared.quotas.admit_start(&namespace)?;
        }
        let stored_bytes = call.message.len() + request.children() * RUN_BYTES;
        charge = shared.quotas.admit_bytes(&namespace, growth, stored_bytes)?;
    }

    Ok((Scope { call, namespace, limits, token }, waiting, charge))
}

/// Admits a read to the namespace `name` or, if that is empty, to all that the caller may read.
///
/// It counts against the rate limit for lists, unless the caller has a cluster-wide role: an operator must be able to
/// inspect a namespace that is being throttled.
pub(super) async fn admit_across(call: Call, name: &str) -> Result<Across, Status> {
    let shared = &call.shared;
    let is_cluster_wide = call.caller.may_read_cluster();
    let namespaces: Vec<_> = if name.is_empty() {
        call.caller.check(&shared.backend, Requirement::AnyRole, None)?;
        shared.cluster().namespaces.values().filter(|it| call.caller.may_read(&it.name)).cloned().collect()
    } else {
        call.caller.check(&shared.backend, Requirement::Role(Role::Read), Some(name))?;
        vec![namespace_of_name(shared, name).await?]
    };

    ids::check(call.path, &call.message, shared.dynamic.settings(name).limits.id_bytes_max)?;
    if !is_cluster_wide && let Some(namespace) = namespaces.first() {
        shared.check_rates(namespace, Class::Visibility)?;
    }
    Ok(Across { call, namespaces, is_cluster_wide })
}

async fn namespace_of_name(shared: &Shared, name: &str) -> Result<Arc<Namespace>, Status> {
    if name.is_empty() {
        return Err(Status::invalid_argument("Namespace is empty."));
    }
    if name.len() > shared.dynamic.settings(name).limits.id_bytes_max {
        return Err(Status::invalid_argument("Namespace length exceeds limit."));
    }
    shared.namespace(name).await
}

/// Resolves the namespace of a task token. The request's own namespace may be empty, but must not differ from it.
async fn namespace_of_token(
    shared: &Shared,
    name: &str,
    bytes: &[u8],
) -> Result<(Arc<Namespace>, Option<TaskToken>), Status> {
    let named = if name.is_empty() { None } else { Some(namespace_of_name(shared, name).await?) };

    if bytes.is_empty() {
        return Err(Status::invalid_argument("Task token not set on request."));
    }
    let Some(token) = shared.signer().task_token(bytes) else {
        return Err(super::foreign_token::rejection(shared, bytes).await);
    };

    let namespace = shared.namespace_by_id(&token.workflow().namespace_id).await?;
    let differs = named.is_some_and(|named| named.id != namespace.id);
    if differs && shared.api(&namespace.name).token_namespace_enforced {
        return Err(Status::invalid_argument("Operation requested with a token from a different namespace."));
    }
    Ok((namespace, Some(token)))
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
const STARTABLE: &[NamespaceState] = &[NamespaceState::Registered];

fn new_work_if(adds: bool) -> Growth {
    if adds { Growth::NewWork } else { Growth::Finish }
}

requests! {
    StartWorkflowExecutionRequest {
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    SignalWithStartWorkflowExecutionRequest {
        fn allowed_states(&self) -> &'static [NamespaceState] { STARTABLE }
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    SignalWorkflowExecutionRequest {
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
        fn waits(&self) -> bool { true }
    }
    PollActivityTaskQueueRequest {
        fn waits(&self) -> bool { true }
    }
    PollNexusTaskQueueRequest {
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
        fn children(&self) -> usize {
            self.commands.iter().filter(|it| it.command_type() == CommandType::StartChildWorkflowExecution).count()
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
    ListActivityExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    CountActivityExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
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
    ListNexusOperationExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    CountNexusOperationExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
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
    ListWorkflowExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    ScanWorkflowExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    ListOpenWorkflowExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    ListClosedWorkflowExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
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
    ListSchedulesRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    CountSchedulesRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    CountWorkflowExecutionsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
    CreateWorkerDeploymentRequest {
        fn growth(&self) -> Growth { Growth::NewWork }
    }
    DescribeWorkerDeploymentRequest {}
    ListWorkerDeploymentsRequest {
        fn class(&self) -> Class { Class::Visibility }
    }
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
