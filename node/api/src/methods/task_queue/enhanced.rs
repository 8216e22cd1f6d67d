//! The enhanced mode of `DescribeTaskQueue`, which reports several types of tasks for each selected
//! version.
//!
//! A version of a deployment is named `deployment:build`, and unversioned workers by the empty
//! string. Any other name is a build id of the legacy versioning, which has neither tasks nor
//! pollers here.

#![allow(deprecated, reason = "autoscalers and the CLI still use this mode")]

use std::collections::{BTreeMap, BTreeSet, HashMap};

use everlog_engine::{
    deployment::WorkerVersion,
    queue::{Description, QueueKey},
    visibility::quoted,
};
use everlog_proto::api::{
    enums::v1::{BuildIdTaskReachability, TaskQueueType},
    taskqueue::v1::{TaskQueueTypeInfo, TaskQueueVersionInfo, TaskQueueVersionSelection},
    workflowservice::v1::{DescribeTaskQueueRequest, DescribeTaskQueueResponse},
};
use tonic::Status;

use crate::{backend::ListKind, call::Scope, route::RouteError};

/// Maximum number of versions that a request names. The reachability of each costs a list query. A
/// request with more gets `INVALID_ARGUMENT`.
const SELECTED_VERSIONS_MAX: usize = 10_000;

pub(super) async fn describe(
    scope: &Scope,
    request: &DescribeTaskQueueRequest,
) -> Result<DescribeTaskQueueResponse, RouteError> {
    let queue = request.task_queue.as_ref().map_or("", |queue| &queue.name);
    let unversioned = TaskQueueVersionSelection { unversioned: true, ..Default::default() };
    let selection = request.versions.as_ref().unwrap_or(&unversioned);
    if selection.build_ids.len() > SELECTED_VERSIONS_MAX {
        let message = format!("cannot describe more than {SELECTED_VERSIONS_MAX} versions at once");
        return Err(Status::invalid_argument(message).into());
    }

    let kinds: BTreeSet<TaskQueueType> = request.task_queue_types().collect();
    let mut versions_info = HashMap::<String, TaskQueueVersionInfo>::new();
    for kind in kinds {
        let key = QueueKey::unversioned(scope.namespace_id(), queue, kind.into());
        let active = scope.call.shared.backend.matching.describe_versions(key).await?;
        for (name, described) in select(selection, active) {
            let info = TaskQueueTypeInfo {
                pollers: if request.report_pollers { described.pollers } else { Vec::new() },
                stats: request.report_stats.then_some(described.stats),
            };
            versions_info.entry(name).or_default().types_info.insert(kind as i32, info);
        }
    }

    if request.report_task_reachability {
        for (name, info) in &mut versions_info {
            info.task_reachability = reachability(scope, queue, name).await? as i32;
        }
    }
    Ok(DescribeTaskQueueResponse { versions_info, ..Default::default() })
}

/// Returns the descriptions of the selected versions, by name. An active version may also be named
/// with a dot.
fn select(
    selection: &TaskQueueVersionSelection,
    active: BTreeMap<Option<WorkerVersion>, Description>,
) -> BTreeMap<String, Description> {
    let names = selection.build_ids.iter().cloned();
    let mut selected: BTreeMap<_, _> = names.map(|name| (name, Description::empty())).collect();
    if selection.unversioned {
        selected.insert(String::new(), Description::empty());
    }

    for (version, described) in active {
        let name = version.as_ref().map(WorkerVersion::colon).unwrap_or_default();
        let is_dotted =
            version.as_ref().is_some_and(|version| selected.remove(&version.dotted()).is_some());
        if is_dotted || selected.contains_key(&name) || (selection.all_active && version.is_some())
        {
            selected.insert(name, described);
        }
    }
    selected
}

/// Computes reachability in terms of the legacy versioning, as Temporal does: without assignment
/// rules, only unversioned workers get new workflows. For the versions of a deployment, drainage
/// has taken its place.
async fn reachability(
    scope: &Scope,
    queue: &str,
    build_id: &str,
) -> Result<BuildIdTaskReachability, RouteError> {
    if build_id.is_empty() {
        return Ok(BuildIdTaskReachability::Reachable);
    }

    let queue = quoted(queue);
    let build = quoted(&format!("versioned:{build_id}"));
    let query =
        format!("TaskQueue = {queue} AND BuildIds = {build} AND ExecutionStatus != 'Running'");
    let visibility = &scope.call.shared.backend.visibility;
    let page = visibility.list(ListKind::Workflows, scope.namespace_id(), &query, 1, &[]).await?;

    // A search that has timed out may have missed a workflow.
    if page.rows.is_empty() && page.next_page_token.is_empty() {
        Ok(BuildIdTaskReachability::Unreachable)
    } else {
        Ok(BuildIdTaskReachability::ClosedWorkflowsOnly)
    }
}
