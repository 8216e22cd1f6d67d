//! The schemes of versioning before worker deployments: Temporal has them switched off, and says so.

use everlog_engine::base::reject::Reject;
use everlog_proto::api::workflowservice::v1::*;

use crate::{
    call::{Answer, Scope},
    status,
};

pub(crate) async fn update_sets(_: Scope, _: UpdateWorkerBuildIdCompatibilityRequest) -> Answer {
    rejected_sets()
}

pub(crate) async fn get_sets(_: Scope, _: GetWorkerBuildIdCompatibilityRequest) -> Answer {
    rejected_sets()
}

pub(crate) async fn update_rules(_: Scope, _: UpdateWorkerVersioningRulesRequest) -> Answer {
    rejected_rules()
}

pub(crate) async fn get_rules(_: Scope, _: GetWorkerVersioningRulesRequest) -> Answer {
    rejected_rules()
}

pub(crate) async fn task_reachability(_: Scope, _: GetWorkerTaskReachabilityRequest) -> Answer {
    rejected_rules()
}

pub(crate) async fn describe_deployment(_: Scope, _: DescribeDeploymentRequest) -> Answer {
    rejected_deployments()
}

pub(crate) async fn list_deployments(_: Scope, _: ListDeploymentsRequest) -> Answer {
    rejected_deployments()
}

pub(crate) async fn deployment_reachability(_: Scope, _: GetDeploymentReachabilityRequest) -> Answer {
    rejected_deployments()
}

pub(crate) async fn current_deployment(_: Scope, _: GetCurrentDeploymentRequest) -> Answer {
    rejected_deployments()
}

pub(crate) async fn set_current_deployment(_: Scope, _: SetCurrentDeploymentRequest) -> Answer {
    rejected_deployments()
}

fn rejected_sets() -> Answer {
    denied("Worker versioning v0.1 (Version Set-based, deprecated) is disabled on this namespace.")
}

fn rejected_rules() -> Answer {
    denied("Worker versioning v0.2 (Rules-based, deprecated) is disabled on this namespace.")
}

fn denied(why: &str) -> Answer {
    Err(status::of_reject(Reject::PermissionDenied(why.to_owned())))
}

fn rejected_deployments() -> Answer {
    let why = "Deployments are deprecated and no longer supported, use Worker Deployments instead";
    Err(status::of_reject(Reject::Unimplemented(why.to_owned())))
}
