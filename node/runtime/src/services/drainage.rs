//! Drainage of the deployment versions that are neither current nor ramping.
//!
//! A version is drained when no open workflow is pinned to it, which the leader of shard 0 checks
//! periodically. An override, a reset or an import can pin a workflow to it later. The node that
//! leads the workflow's shard reports that, and the version drains again. A report can be late or
//! lost, so a version is also checked before its removal.

use std::time::Duration;

use everlog_api::backend::ListKind;
use everlog_engine::{
    deployment::{DeploymentKey, WorkerVersion, request::DeploymentRequest},
    visibility::quoted,
};
use everlog_proto::api::enums::v1::VersionDrainageStatus;
use everlog_state::base::reject::Reject;
use everlog_types::id::ShardId;
use serde::{Deserialize, Serialize};

use super::visibility::{self, ListQuery};
use crate::drivers::{
    context::NodeContext,
    retry::Retry,
    rpc::{Handlers, rpcs},
};

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Reports that an open workflow is pinned to a version that counts as drained or inactive.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct ReportPinned {
    key: DeploymentKey,
    build_id: String,
}

rpcs! { ReportPinned => (); }

pub fn register(handlers: &mut Handlers, context: &NodeContext) {
    handlers.add(context, async |context, ReportPinned { key, build_id }| {
        record(&context, &key, &build_id, true).await
    });
}

/// Reports the unused versions to which this node's shards have pinned workflows. Runs forever.
pub async fn report_used_again(context: NodeContext) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        for (key, build_id) in context.machine.deployments().take_used_again() {
            let report = ReportPinned { key, build_id };
            let send = || context.rpc.call_leader(ShardId::METADATA, report.clone());
            if let Err(reject) = Retry::LEADER_CHANGE.run(send).await {
                tracing::debug!(?reject, "cannot report that a version has a pinned workflow");
            }
        }
    }
}

/// Checks the versions that are due, while this node is the leader of shard 0. Runs forever.
pub async fn watch(context: NodeContext) {
    context.clock.confirmed().await;
    let mut checked_all = context.clock.time();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        if !context.router.is_leader(ShardId::METADATA) {
            continue;
        }

        let checks_all = checked_all + context.dynamic.drainage("").refresh <= context.clock.time();
        if checks_all {
            checked_all = context.clock.time();
        }

        for (key, build_id) in due(&context, checks_all) {
            if let Err(reject) = check(&context, &key, &build_id).await {
                tracing::debug!(?reject, "cannot check the drainage of a version");
            }
        }
    }
}

/// Makes a version that is about to be removed drain again if it has workflows, and returns whether
/// it has. Call it on the leader of shard 0.
pub async fn drains_again(
    context: &NodeContext,
    key: &DeploymentKey,
    build_id: &str,
) -> Result<bool, Reject> {
    if !has_pinned_workflows(context, key, build_id).await? {
        return Ok(false);
    }

    // In a task of its own, so that the audit log does not show this as the caller's change.
    let context = context.clone();
    let key = key.clone();
    let build_id = build_id.to_owned();
    let recorded = tokio::spawn(async move { record(&context, &key, &build_id, true).await });
    recorded.await.map_err(|error| Reject::Unavailable(error.to_string()))??;
    Ok(true)
}

/// The versions to check. `checks_all` includes the drained and inactive ones.
fn due(context: &NodeContext, checks_all: bool) -> Vec<(DeploymentKey, String)> {
    let now = context.clock.time();
    let draining = VersionDrainageStatus::Draining as i32;
    let cluster = context.cluster.borrow().clone();
    let directory = context.machine.deployments().read();

    let mut due = Vec::new();
    for state in
        directory.all().filter(|state| !cluster.suspended.contains(state.key.namespace_id()))
    {
        let namespace = cluster.namespaces.get(state.key.namespace_id());
        let times = context.dynamic.drainage(namespace.map_or("", |it| &it.name));
        for (build_id, version) in &state.versions {
            let drainage = version.drainage.as_ref().filter(|drainage| drainage.status == draining);
            let is_due = match drainage {
                Some(drainage) => times.is_due(drainage.changed, drainage.checked, now),
                None => checks_all && state.is_unused(build_id),
            };
            if is_due {
                due.push((state.key.clone(), build_id.clone()));
            }
        }
    }
    due
}

async fn check(context: &NodeContext, key: &DeploymentKey, build_id: &str) -> Result<(), Reject> {
    let mut are_open = has_pinned_workflows(context, key, build_id).await?;
    let is_unused =
        context.machine.deployments().read().get(key).is_none_or(|state| state.is_unused(build_id));
    if !are_open && !is_unused {
        record(context, key, build_id, false).await?;
        // A workflow that was pinned since the count found the version draining, and was not
        // reported.
        are_open = has_pinned_workflows(context, key, build_id).await?;
    }
    if are_open { record(context, key, build_id, true).await } else { Ok(()) }
}

async fn record(
    context: &NodeContext,
    key: &DeploymentKey,
    build_id: &str,
    are_open: bool,
) -> Result<(), Reject> {
    let request = DeploymentRequest::Counted { build_id: build_id.to_owned(), are_open };
    context.call((key.clone(), request)).await.map(drop)
}

/// Whether any open workflow is pinned to a version. Linearizable.
async fn has_pinned_workflows(
    context: &NodeContext,
    key: &DeploymentKey,
    build_id: &str,
) -> Result<bool, Reject> {
    let name = quoted(&WorkerVersion::new(key.name(), build_id).colon());
    let query = format!(
        "TemporalWorkerDeploymentVersion = {name} AND TemporalWorkflowVersioningBehavior = 'Pinned' AND \
         ExecutionStatus IN ('Running', 'Paused')"
    );
    let query = ListQuery::new(ListKind::Workflows, key.namespace_id(), &query);
    Ok(visibility::count(context, &query).await?.total > 0)
}
