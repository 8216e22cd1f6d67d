//! Deployments as a node knows them, and how it asks for more.
//!
//! Every node applies every deployment's records, so it has them all in memory and asks nobody where a task
//! belongs. Only a change goes to the leader of shard 0: by hand, through the API; by a worker
//! whose version polls a queue for the first time; by whoever counts what still runs on a version that
//! drains.

use std::{
    sync::{Arc, RwLock, RwLockReadGuard},
    time::Duration,
};

use everlog_engine::{
    base::fairness::PRIORITY_DEFAULT,
    base::{
        codec::{CodecError, Proto},
        reject::Reject,
        rows::{self, Kind},
        time::Time,
    },
    deployment::{
        self, DeploymentKey, DeploymentState, Directory, WorkerVersion,
        name::dotted_or_unversioned,
        request::{DeploymentRequest, DrainageTimes},
        state::PolledQueue,
    },
    queue::{QueueKey, QueueKind, polled_queue},
};
use everlog_proto::api::{
    enums::v1::{TaskQueueType, VersionDrainageStatus},
    taskqueue::v1::{TaskQueueStats, TaskQueueVersioningInfo},
};
use everlog_raft_store::Tables;
use tokio::sync::watch;

use crate::{
    runtime::{
        cluster::{self, CLUSTER_SHARD},
        context::NodeContext,
        rpc::{self, NodeMessage, NodeReply, WireQueue, misfit},
    },
    services::visibility::{self, ListQuery, Listed},
};
use everlog_api::backend::QueueSeen;

/// How "never" reads in Temporal's answer: the first moment of the year 1.
const GO_ZERO_TIME: prost_types::Timestamp = prost_types::Timestamp { seconds: -62_135_596_800, nanos: 0 };
/// How long a change of versions waits for a node that has not heard of it. A live one needs some milliseconds.
const IN_FORCE_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a node looks for versions that have drained.
const DRAINAGE_LOOKED_EVERY: Duration = Duration::from_secs(1);

/// A cheap handle to what a node has applied of deployments.
#[derive(Clone)]
pub struct Deployments {
    directory: Arc<RwLock<Directory>>,
    changes: watch::Sender<()>,
}

impl Default for Deployments {
    fn default() -> Deployments {
        Deployments { directory: Arc::default(), changes: watch::channel(()).0 }
    }
}

impl Deployments {
    pub fn read(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Resolves when something has changed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// A change was applied.
    pub fn put(&self, state: &Arc<DeploymentState>) {
        self.directory.write().unwrap_or_else(std::sync::PoisonError::into_inner).put(state);
        self.changes.send_replace(());
    }

    /// Resolves when this node sends new tasks where this revision of a deployment's routing wants them.
    async fn follows(&self, key: &DeploymentKey, revision: i64) {
        let mut changes = self.changes();
        while self.revision(key) < revision && changes.changed().await.is_ok() {}
    }

    fn revision(&self, key: &DeploymentKey) -> i64 {
        self.read().get(key).map_or(0, |state| state.head.routing.revision)
    }

    /// Reads the deployments from the tables: after a start, or a snapshot.
    pub fn load(&self, tables: &Tables) -> Result<(), CodecError> {
        let mut directory = self.directory.write().unwrap_or_else(std::sync::PoisonError::into_inner);
        *directory = Directory::default();
        let slot = DeploymentKey::SLOT;
        let rows =
            tables.scan(rows::kind_start(slot, Kind::Deployment), rows::kind_end(slot, Kind::Deployment));
        for state in deployment::rows::states(rows.map(|(_, value)| value.to_bytes()))? {
            directory.put(&Arc::new(state));
        }
        drop(directory);
        self.changes.send_replace(());
        Ok(())
    }
}

/// Makes sure that the deployment knows of a worker's version and queue. That costs nothing if it does.
pub async fn register(
    context: &NodeContext,
    namespace_id: &str,
    version: &WorkerVersion,
    queue: PolledQueue,
) -> Result<(), Reject> {
    let others = {
        let directory = context.deployments.read();
        if directory.has_queue(namespace_id, version, &queue) {
            return Ok(());
        }
        directory.count(namespace_id)
    };
    let key = DeploymentKey::new(namespace_id, &version.deployment);
    let request = DeploymentRequest::Polled { build_id: version.build_id.clone(), queue, others };
    tell(context, key, request).await
}

/// Tells a deployment something, wherever it lives.
async fn tell(context: &NodeContext, key: DeploymentKey, request: DeploymentRequest) -> Result<(), Reject> {
    rpc::send(
        context,
        CLUSTER_SHARD,
        NodeMessage::Deployment { key, request, attempt: everlog_common::audit::attempt() },
    )
    .await
    .map(|_| ())
}

pub async fn tell_here(
    context: &NodeContext,
    key: DeploymentKey,
    request: DeploymentRequest,
) -> Result<(), Reject> {
    context.call((key, request)).await.map(|_| ())
}

/// Resolves when all nodes that answer follow the routing that this node knows, so that whoever has changed it finds
/// every later task where it belongs. Any node may be the home of the deployment's queues.
pub async fn in_force(context: &NodeContext, key: &DeploymentKey) {
    let revision = context.deployments.revision(key);
    let others = context.peers.known().into_iter().map(|(node, _)| async move {
        let message = NodeMessage::Follow { key: key.clone(), revision };
        if let Err(reject) = rpc::send_to_within(context, node, message, IN_FORCE_TIMEOUT).await {
            tracing::warn!(
                node,
                deployment = key.name(),
                ?reject,
                "this node may not follow new versions yet"
            );
        }
    });
    futures::future::join_all(others).await;
}

/// Resolves when this node follows the routing, too.
pub async fn follow_here(context: &NodeContext, key: &DeploymentKey, revision: i64) -> Result<(), Reject> {
    let follows = context.deployments.follows(key, revision);
    tokio::time::timeout(IN_FORCE_TIMEOUT, follows)
        .await
        .map_err(|_| Reject::Unavailable("this node has not applied the deployment's change yet".into()))
}

pub async fn seen(
    context: &NodeContext,
    namespace_id: &str,
    version: &WorkerVersion,
    queue: &PolledQueue,
) -> Result<QueueSeen, Reject> {
    let kind = match queue.kind == TaskQueueType::Activity as i32 {
        true => QueueKind::Activity,
        false => QueueKind::Workflow,
    };
    let key = QueueKey::unversioned(namespace_id, &queue.name, kind);
    let home = context.router.queue_home(&key).ok_or_else(no_leader)?;
    let asked = NodeMessage::QueueSeen { queue: WireQueue::new(&key), version: version.clone() };
    match rpc::send_to(context, home, asked).await? {
        NodeReply::QueueSeen(seen) => Ok(seen),
        _ => Err(misfit()),
    }
}

pub async fn seen_here(context: &NodeContext, key: QueueKey, version: &WorkerVersion) -> QueueSeen {
    let Some(queues) = context.queues() else { return QueueSeen::default() };
    let key = key.of_version(Some(version.clone()));
    let described = queues.describe(key, false).await.unwrap_or_default();
    let mut stats_by_priority = described.stats_by_priority;
    if stats_by_priority.is_empty() {
        // Temporal never leaves out the middle.
        let idle = TaskQueueStats { approximate_backlog_age: Some(Default::default()), ..Default::default() };
        stats_by_priority.insert(PRIORITY_DEFAULT, idle);
    }
    QueueSeen {
        is_polled: !described.pollers.is_empty(),
        is_busy: described.stats.approximate_backlog_count > 0 || described.stats.tasks_add_rate > 0.0,
        stats_by_priority: stats_by_priority.into_iter().map(|(p, stats)| (p, Proto(stats))).collect(),
        stats: Proto(described.stats),
    }
}

/// Where tasks of a queue go that are free to go anywhere, as a description of the queue tells.
#[allow(deprecated, reason = "older clients read the texts")]
pub fn versioning_info(
    context: &NodeContext,
    namespace_id: &str,
    name: &str,
    kind: QueueKind,
) -> TaskQueueVersioningInfo {
    let queue = polled_queue(name, kind);
    let directory = context.deployments.read();
    let current = directory.current(namespace_id, &queue).version;
    let of_current = current.as_ref().and_then(|version| {
        directory.get(&DeploymentKey::new(namespace_id, &version.deployment))?.head.routing.current_changed
    });
    let ramping = directory.ramping(namespace_id, &queue);
    let ramp = ramping.and_then(|state| state.head.routing.ramp.clone());
    let of_ramp =
        ramping.and_then(|state| state.head.routing.percentage_changed.max(state.head.routing.ramp_changed));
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

/// The deployments of a namespace, everything that was acknowledged before included: those that changed last first.
pub async fn list(context: &NodeContext, namespace_id: &str) -> Result<Vec<Arc<DeploymentState>>, Reject> {
    cluster::refresh(context).await?;
    let directory = context.deployments.read();
    let mut states: Vec<_> =
        directory.all().filter(|state| state.key.namespace_id() == namespace_id).cloned().collect();
    states.sort_by(|one, other| {
        let order = |state: &DeploymentState| (std::cmp::Reverse(state.changed_at()), state.key.clone());
        order(one).cmp(&order(other))
    });
    Ok(states)
}

/// Looks after versions that drain, while this node leads their shard: they have drained when
/// no workflow that runs is pinned to them.
pub async fn watch_drainage(context: NodeContext, times: DrainageTimes) {
    loop {
        tokio::time::sleep(DRAINAGE_LOOKED_EVERY).await;
        for (key, build_id) in due(&context, times) {
            let version = WorkerVersion::new(key.name(), &build_id);
            match count_pinned(&context, key.namespace_id(), &version).await {
                Ok(open) => {
                    let request = DeploymentRequest::Counted { build_id, are_open: open };
                    if let Err(reject) = tell(&context, key, request).await {
                        tracing::debug!(?reject, "a count of pinned workflows was not heard");
                    }
                }
                // It is looked at again soon.
                Err(reject) => tracing::debug!(?reject, "pinned workflows could not be counted"),
            }
        }
    }
}

fn due(context: &NodeContext, times: DrainageTimes) -> Vec<(DeploymentKey, String)> {
    let now = context.clock.time();
    let draining = VersionDrainageStatus::Draining as i32;
    let directory = context.deployments.read();
    let mut due = Vec::new();
    for state in directory.all().filter(|_| context.router.leads(CLUSTER_SHARD)) {
        for (build_id, version) in &state.versions {
            let drainage = version.drainage.as_ref().filter(|drainage| drainage.status == draining);
            if drainage.is_some_and(|drainage| times.is_due(drainage.changed, drainage.checked, now)) {
                due.push((state.key.clone(), build_id.clone()));
            }
        }
    }
    due
}

/// Whether any workflow that runs is pinned to a version.
async fn count_pinned(
    context: &NodeContext,
    namespace_id: &str,
    version: &WorkerVersion,
) -> Result<bool, Reject> {
    let name = version.colon().replace('\'', "''");
    let query = format!(
        "TemporalWorkerDeploymentVersion = '{name}' AND TemporalWorkflowVersioningBehavior = 'Pinned' AND \
         ExecutionStatus = 'Running'"
    );
    let query = ListQuery::new(Listed::Workflows, namespace_id, &query);
    Ok(visibility::count_of_cluster(context, query).await?.total > 0)
}

fn no_leader() -> Reject {
    Reject::Unavailable("the leader of this deployment's shard is being replaced, please retry".into())
}

#[cfg(test)]
mod tests {
    use everlog_engine::deployment::state::Head;
    use futures::FutureExt as _;

    use super::*;

    fn routed(version: u64, revision: i64) -> Arc<DeploymentState> {
        let mut head = Head::default();
        head.routing.revision = revision;
        let key = DeploymentKey::new("namespace", "payments");
        Arc::new(DeploymentState { key, version, head, versions: Default::default(), deleted: false })
    }

    #[test]
    fn a_node_follows_what_it_has_applied() {
        let deployments = Deployments::default();
        let key = DeploymentKey::new("namespace", "payments");
        deployments.put(&routed(1, 1));
        assert_eq!(deployments.follows(&key, 1).now_or_never(), Some(()));
        let mut follows = Box::pin(deployments.follows(&key, 3));
        assert_eq!(follows.as_mut().now_or_never(), None);
        deployments.put(&routed(2, 2));
        assert_eq!(follows.as_mut().now_or_never(), None, "an earlier change");
        deployments.put(&routed(3, 3));
        assert_eq!(follows.now_or_never(), Some(()));
    }
}
