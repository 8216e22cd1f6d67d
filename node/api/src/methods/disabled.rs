//! Disabled features: those that Temporal disables by default, and those that an operator has
//! disabled. The error texts are Temporal's.

use everlog_proto::api::{
    operatorservice::v1::{AddOrUpdateRemoteClusterRequest, RemoveRemoteClusterRequest},
    workflowservice::v1::{
        CreateWorkflowRuleRequest, DeleteWorkflowRuleRequest, DescribeWorkflowRuleRequest,
        FetchWorkerConfigRequest, ListWorkflowRulesRequest, TriggerWorkflowRuleRequest,
        UpdateWorkerConfigRequest,
    },
};
use everlog_state::base::reject::Reject;
use tonic::Status;

use crate::{
    call::{Call, CallResult, Scope},
    status,
};

/// Rejects a call to a feature that is enabled by default but disabled for this namespace.
pub(crate) fn check_enabled(scope: &Scope) -> Result<(), Status> {
    let api = scope.call.shared.api(&scope.namespace.name);
    let method = scope.call.operation;
    let of_updates =
        ["UpdateWorkflowExecution", "PollWorkflowExecutionUpdate", "ExecuteMultiOperation"];

    let feature = if !api.standalone_activities && method.contains("ActivityExecution") {
        return Err(status::disabled(
            "Standalone activity is disabled",
            "activity.enableStandalone",
        ));
    } else if !api.schedules && method.contains("Schedule") {
        "Schedules are"
    } else if !api.batches && method.contains("BatchOperation") {
        "Batch operation feature are"
    } else if !api.deployments && method.contains("WorkerDeployment") {
        "Worker Deployment Versions are"
    } else if !api.updates && of_updates.contains(&method) {
        "UpdateWorkflowExecution operation is"
    } else {
        return Ok(());
    };
    Err(status::of_reject(Reject::PermissionDenied(format!(
        "{feature} disabled on this namespace."
    ))))
}

fn rules(method: &str) -> CallResult {
    Err(status::unimplemented(
        format!("method {method} not supported"),
        "pause activities with `temporal activity pause`",
    ))
}

pub(crate) async fn create_rule(_: Scope, _: CreateWorkflowRuleRequest) -> CallResult {
    rules("CreateWorkflowRule")
}

pub(crate) async fn describe_rule(_: Scope, _: DescribeWorkflowRuleRequest) -> CallResult {
    rules("DescribeWorkflowRule")
}

pub(crate) async fn delete_rule(_: Scope, _: DeleteWorkflowRuleRequest) -> CallResult {
    rules("DeleteWorkflowRule")
}

pub(crate) async fn list_rules(_: Scope, _: ListWorkflowRulesRequest) -> CallResult {
    rules("ListWorkflowRules")
}

pub(crate) async fn trigger_rule(_: Scope, _: TriggerWorkflowRuleRequest) -> CallResult {
    rules("TriggerWorkflowRule")
}

pub(crate) async fn fetch_worker_config(_: Scope, _: FetchWorkerConfigRequest) -> CallResult {
    Err(status::unimplemented(
        "FetchWorkerConfig command is not enabled.",
        "configure the worker in its own code",
    ))
}

pub(crate) async fn update_worker_config(_: Scope, _: UpdateWorkerConfigRequest) -> CallResult {
    Err(status::unimplemented(
        "UpdateWorkerConfig command is not enabled.",
        "configure the worker in its own code",
    ))
}

pub(crate) async fn add_remote_cluster(
    _: Call,
    request: AddOrUpdateRemoteClusterRequest,
) -> CallResult {
    Err(Status::unavailable(format!(
        "Unable connect to remote cluster {} with error: multi-cluster replication is not supported.",
        request.frontend_address
    )))
}

pub(crate) async fn remove_remote_cluster(
    call: Call,
    request: RemoveRemoteClusterRequest,
) -> CallResult {
    if request.cluster_name == call.shared.backend.metadata.info().cluster_name {
        let message =
            "Unable to delete cluster info with error: Cannot delete current cluster metadata.";
        return Err(Status::internal(message));
    }
    let message = "The cluster to be deleted cannot be found in clusters cache.";
    Err(status::of_reject(Reject::NotFound(message.into())))
}
