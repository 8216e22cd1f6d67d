//! Worker deployments: registering versions, and propagating routing changes.
//!
//! Every node has all deployments in memory, so only changes go to the leader of shard 0. They come
//! from the API, from a worker whose version polls a task queue for the first time, and from the
//! drainage check.

use std::{sync::Arc, time::Duration};

use everlog_api::backend::VersionedQueueStats;
use everlog_common::audit;
use everlog_engine::{
    deployment::{DeploymentKey, DeploymentState, WorkerVersion, request::DeploymentRequest},
    queue::{Description, QueueKey, QueueKind, polled_queue},
};
use everlog_proto::api::{enums::v1::TaskQueueType, taskqueue::v1::TaskQueueVersioningInfo};
use everlog_state::{
    base::{audit::AuditedCall, codec::Proto, reject::Reject},
    deployment::{name::dotted_or_unversioned, state::PolledQueue},
};
use everlog_types::{
    id::{NamespaceId, ShardId},
    time::Time,
};
use serde::{Deserialize, Serialize};

use super::drainage;
use crate::drivers::{
    cluster::{self},
    context::NodeContext,
    matching::{Matching, QueueName},
    rpc::{Handlers, rpcs},
};

/// Go's zero time, which Temporal returns for "never".
const GO_ZERO_TIME: prost_types::Timestamp =
    prost_types::Timestamp { seconds: -62_135_596_800, nanos: 0 };
/// Time that a routing change waits for each node to apply it. A healthy node needs milliseconds.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
struct ChangeDeployment {
    key: DeploymentKey,
    request: DeploymentRequest,
    audited: Option<Box<AuditedCall>>,
}

/// Waits until the node has applied a revision of a deployment's routing configuration. Fails with
/// `FailedPrecondition` if that takes too long.
#[derive(Debug, Serialize, Deserialize)]
struct AwaitRouting {
    key: DeploymentKey,
    revision: i64,
}

/// Requests the pollers and the backlog of one version of a task queue.
#[derive(Debug, Serialize, Deserialize)]
struct DescribeVersionedQueue {
    queue: QueueName,
    version: WorkerVersion,
}

rpcs! {
    ChangeDeployment => ();
    AwaitRouting => ();
    DescribeVersionedQueue => VersionedQueueStats;
}

pub fn register(handlers: &mut Handlers, context: &NodeContext, matching: &Matching) {
    handlers.add(context, async |context, ChangeDeployment { key, mut request, audited }| {
        check_removal(&context, &key, &mut request).await?;
        audit::on_behalf(audited, context.call((key, request))).await.map(drop)
    });
    handlers.add(context, async |context, AwaitRouting { key, revision }| {
        tokio::time::timeout(
            PROPAGATION_TIMEOUT,
            context.machine.deployments().wait_for(&key, revision),
        )
        .await
        .map_err(|_| {
            Reject::FailedPrecondition(
                "this node has not applied the deployment's change yet".into(),
            )
        })
    });
    handlers.add(matching, async |matching, DescribeVersionedQueue { queue, version }| {
        Ok(describe_local(&matching, queue.key().of_version(Some(version))).await)
    });
}

/// Checks the version that a request deletes, or chooses the one that it evicts from a full
/// deployment: the oldest that could be deleted manually. Call it on the leader of shard 0.
pub async fn check_removal(
    context: &NodeContext,
    key: &DeploymentKey,
    request: &mut DeploymentRequest,
) -> Result<(), Reject> {
    let Some(state) = context.machine.deployments().read().get(key).cloned() else { return Ok(()) };
    if let DeploymentRequest::DeleteVersion { build_id, skip_drainage: false, .. } = request
        && state.is_unused(build_id)
    {
        return drainage::drains_again(context, key, build_id).await.map(drop);
    }

    let Some((added, evicted)) = request.added_version() else { return Ok(()) };
    let limits =
        context.dynamic.limits(context.cluster.borrow().namespace_by_id(key.namespace_id())?);
    if state.versions.contains_key(added)
        || state.versions.len() < limits.versions_in_deployment_max
    {
        return Ok(());
    }

    for build_id in state.unused() {
        if !is_polled(context, &state, build_id).await?
            && !drainage::drains_again(context, key, build_id).await?
        {
            *evicted = Some(build_id.to_owned());
            break;
        }
    }
    Ok(())
}

async fn is_polled(
    context: &NodeContext,
    state: &DeploymentState,
    build_id: &str,
) -> Result<bool, Reject> {
    for queue in &state.versions[build_id].queues {
        if describe_queue(context, state.key.namespace_id(), &state.named(build_id), queue)
            .await?
            .is_polled
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Registers a polling worker's version and task queue with its deployment. Sends nothing if they
/// are known.
pub async fn register_poller(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    version: &WorkerVersion,
    queue: PolledQueue,
) -> Result<(), Reject> {
    let others = {
        let directory = context.machine.deployments().read();
        if directory.has_queue(namespace_id, version, &queue) {
            return Ok(());
        }
        directory.count(namespace_id)
    };

    let key = DeploymentKey::new(namespace_id, &version.deployment);
    let request = DeploymentRequest::Polled {
        build_id: version.build_id.clone(),
        queue,
        others,
        evicted: None,
    };
    context
        .rpc
        .call_leader(
            ShardId::METADATA,
            ChangeDeployment { key, request, audited: audit::current_call() },
        )
        .await
}

/// Waits until all reachable nodes have applied the routing configuration that this node has, so
/// that every later task is routed by it. Any node may own one of the deployment's task queues.
///
/// Returns false if a node may still route by an older one: it lags, or it cannot be reached and is
/// the leader of a shard.
pub async fn await_propagation(context: &NodeContext, key: &DeploymentKey) -> bool {
    let revision = context.machine.deployments().revision(key);
    let leads = |node| context.router.shards().any(|it| context.router.leader(it) == Some(node));

    let others = context.peers.known().into_iter().map(|(node, _)| async move {
        let request = AwaitRouting { key: key.clone(), revision };
        let Err(reject) = context.rpc.call_within(node, request, 2 * PROPAGATION_TIMEOUT).await
        else {
            return true;
        };

        let is_stale = matches!(reject, Reject::FailedPrecondition(_)) || leads(node);
        if is_stale {
            tracing::warn!(
                node = node.get(),
                deployment = key.name(),
                ?reject,
                "a node may still route by the old configuration"
            );
        }
        !is_stale
    });
    !futures::future::join_all(others).await.contains(&false)
}

/// Describes one version of a task queue, from the queue's owner.
pub async fn describe_queue(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    version: &WorkerVersion,
    queue: &PolledQueue,
) -> Result<VersionedQueueStats, Reject> {
    let kind =
        TaskQueueType::try_from(queue.kind).map_err(|error| Reject::Internal(error.to_string()))?;
    let key = QueueKey::unversioned(namespace_id, &queue.name, kind.into());
    let shard = context.router.shard_of(namespace_id, &queue.name);
    let request = DescribeVersionedQueue { queue: QueueName::new(&key), version: version.clone() };
    context.rpc.call_leader(shard, request).await
}

async fn describe_local(matching: &Matching, key: QueueKey) -> VersionedQueueStats {
    let described = matching.describe(key, false).await.unwrap_or_else(Description::empty);
    VersionedQueueStats {
        is_polled: !described.pollers.is_empty(),
        is_busy: described.stats.approximate_backlog_count > 0
            || described.stats.tasks_add_rate > 0.0,
        stats_by_priority: described
            .stats_by_priority
            .into_iter()
            .map(|(p, stats)| (p, Proto(stats)))
            .collect(),
        stats: Proto(described.stats),
    }
}

/// The current and ramping versions of a task queue, for `DescribeTaskQueue`.
#[allow(deprecated, reason = "older clients read the version strings")]
pub fn versioning_info(
    context: &NodeContext,
    namespace_id: &NamespaceId,
    name: &str,
    kind: QueueKind,
) -> TaskQueueVersioningInfo {
    let queue = polled_queue(name, kind);
    let directory = context.machine.deployments().read();
    let current = directory.current(namespace_id, &queue).version;
    let of_current = current.as_ref().and_then(|version| {
        directory
            .get(&DeploymentKey::new(namespace_id, &version.deployment))?
            .head
            .routing
            .current_changed
    });

    let ramping = directory.ramping(namespace_id, &queue);
    let ramp = ramping.and_then(|state| state.head.routing.ramp.clone());
    let of_ramp = ramping.and_then(|state| {
        state.head.routing.percentage_changed.max(state.head.routing.ramp_changed)
    });
    let ramping_version = ramping
        .zip(ramp.as_ref())
        .and_then(|(state, ramp)| ramp.build_id.as_ref().map(|build_id| state.named(build_id)));

    TaskQueueVersioningInfo {
        current_version: dotted_or_unversioned(current.as_ref()),
        current_deployment_version: current.as_ref().map(WorkerVersion::api),
        ramping_version: match &ramp {
            Some(_) => dotted_or_unversioned(ramping_version.as_ref()),
            None => String::new(),
        },
        ramping_deployment_version: ramping_version.as_ref().map(WorkerVersion::api),
        ramping_version_percentage: ramp.map_or(0.0, |ramp| ramp.percentage),
        update_time: Some(of_current.max(of_ramp).map_or(GO_ZERO_TIME, Time::proto)),
    }
}

/// Lists the deployments of a namespace, most recently changed first. Linearizable.
pub async fn list(
    context: &NodeContext,
    namespace_id: &NamespaceId,
) -> Result<Vec<Arc<DeploymentState>>, Reject> {
    cluster::refresh(context).await?;
    let directory = context.machine.deployments().read();
    let mut states: Vec<_> =
        directory.all().filter(|state| state.key.namespace_id() == namespace_id).cloned().collect();
    states.sort_by(|one, other| {
        let order =
            |state: &DeploymentState| (std::cmp::Reverse(state.changed_at()), state.key.clone());
        order(one).cmp(&order(other))
    });
    Ok(states)
}
