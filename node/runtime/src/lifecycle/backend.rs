//! Implements the roles of [`everlog_api::backend`] on top of the node's runtime and services.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use everlog_admission::AdmissionQueue;
use everlog_api::backend::{
    CallError, ClusterInfo, DiskLevel, EventLog, HistoryRead, ListKind, ListPage, Load,
    LocalLeases, LocalNode, Matching, Metadata, NexusTaskOutcome, Place, Poll, PollAttempt, Shards,
    Usage, VersionedQueueStats, Versioning, Visibility, Waits, WorkerFilter, WorkerPage,
    WorkerShutdown, Workers,
};
use everlog_common::time_skipping::TimeSkipping;
use everlog_engine::{
    cluster::{self as engine_cluster, Namespace, TaskQueueSettings},
    deployment::{DeploymentKey, DeploymentState, WorkerVersion},
    entity::{EntityRequest, event_log},
    queue::{Description, Poller, QueueKey, QueueKind, RATE_PER_SECOND_DEFAULT, polled_queue},
    visibility::{Counts, Purpose},
    wait::rejections::Subject,
    workflow::{
        nexus::{Outcome as NexusOutcome, callback::Completion},
        reply::{Reply, WorkflowTaskReply},
        request::Request as RunRequest,
    },
};
use everlog_proto::{
    api::{
        common::v1::WorkerVersionCapabilities,
        enums::v1::{RateLimitSource, TaskQueueKind},
        nexus::v1::Request as NexusRequest,
        taskqueue::v1::{PollerScalingDecision, TaskQueueStatus},
        worker::v1::WorkerHeartbeat,
        workflowservice::v1::{
            DescribeTaskQueueRequest, DescribeTaskQueueResponse, PollActivityTaskQueueResponse,
            PollNexusTaskQueueResponse, describe_task_queue_response::EffectiveRateLimit,
        },
    },
    inspect::v1::{
        Explanation, GetTimeSeriesResponse, GetTopResponse, GetUsageResponse,
        ListConcurrencyLimitsResponse, ListLargestHistoriesResponse, ListProblemsResponse,
    },
};
use everlog_state::base::token::{DeliveryId, TaskToken};
use everlog_state::{
    base::{codec::Proto, reject::Reject},
    deployment::state::PolledQueue,
};
use everlog_types::{
    id::{NamespaceId, NodeId, ShardId, SlotId},
    key::RunKey,
    key::WorkflowKey,
    time::Time,
};
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use super::Node;
use crate::{
    admin::health::NotReady,
    drivers::{
        cluster,
        context::NodeContext,
        history,
        matching::{self, DispatchedTask, Polled},
        messenger,
        nexus::{self, NexusDispatch},
        overrides,
        retry::Retry,
    },
    services::{
        deployments, time_series, top,
        usage::{self, UsageMeter},
        visibility::{self, ListQuery},
        waits,
        workers::{self, WorkerRegistry},
    },
};

pub struct NodeBackend {
    pub node: Node,
    pub context: NodeContext,
    pub queues: matching::Matching,
    pub usage: UsageMeter,
    pub workers: WorkerRegistry,
    pub leases: Arc<LocalLeases>,
    pub samples: time_series::Samples,
    pub rejected_calls: waits::RejectedCalls,
    pub time: Option<Arc<TimeSkipping>>,
    pub stopping: tokio::sync::watch::Receiver<bool>,
    pub check_initialized: Box<dyn Fn() -> Result<(), NotReady> + Send + Sync>,
}

/// Maximum size of the deployment name and build id that are shown for an unversioned poller, which
/// are not validated. A poller with longer ones is listed without them.
const UNVERSIONED_NAMES_BYTES_MAX: usize = 1_000;

impl NodeBackend {
    async fn poll(&self, poll: Poll, kind: QueueKind) -> Result<Option<DispatchedTask>, CallError> {
        let key = queue_key(&poll.namespace_id, &poll.queue, kind);
        let version = WorkerVersion::of_worker(poll.deployment.as_ref());
        if let Some(version) = &version {
            let name = if kind == QueueKind::Sticky { &poll.normal_queue } else { &poll.queue };
            let queue = polled_queue(name, kind);
            deployments::register_poller(&self.context, &poll.namespace_id, version, queue).await?;
        }
        let key = key.of_version(version);

        let timeout = poll.deadline.saturating_duration_since(Instant::now());
        let poller = Poller {
            identity: poll.identity,
            worker_instance_key: poll.worker_instance_key,
            control_queue: poll.control_queue,
            lease: poll.lease,
            request_id: poll.request_id,
            deadline: Some(self.node.clock.time() + timeout),
            max_tasks_per_second: poll.tasks_per_second_max,
            listed_for: poll.listed_for,
            sdk_name: poll.sdk_name,
            sdk_version: poll.sdk_version,
            version_capabilities: (!poll.build_id.is_empty()).then(|| WorkerVersionCapabilities {
                build_id: poll.build_id,
                ..WorkerVersionCapabilities::default()
            }),
            deployment_options: poll.deployment.filter(|options| {
                key.version.is_some()
                    || options.deployment_name.len() + options.build_id.len()
                        <= UNVERSIONED_NAMES_BYTES_MAX
            }),
            ..Poller::default()
        };

        match self.queues.poll(key, poller).await {
            Polled::Task { mut task, backlog, poll_delta } => {
                let decision = (poll_delta != 0)
                    .then_some(PollerScalingDecision { poll_request_delta_suggestion: poll_delta });
                match &mut *task {
                    DispatchedTask::Workflow(task) => {
                        task.response.backlog_count_hint = backlog;
                        task.response.poller_scaling_decision = decision;
                    }
                    DispatchedTask::Activity(task) => task.poller_scaling_decision = decision,
                    DispatchedTask::Nexus(task) => task.poller_scaling_decision = decision,
                }
                Ok(Some(*task))
            }
            Polled::Empty => Ok(None),
            Polled::Lost => Err(CallError::Lost),
            Polled::Rejected => Err(Reject::Overloaded(
                "the namespace has too many polls or task queues on this node".into(),
            )
            .into()),
        }
    }
}

fn queue_key(namespace_id: &NamespaceId, name: &str, kind: QueueKind) -> QueueKey {
    QueueKey::unversioned(namespace_id, name, kind)
}

#[tonic::async_trait]
impl LocalNode for NodeBackend {
    fn now(&self) -> Time {
        self.node.clock.time()
    }

    fn is_time_confirmed(&self) -> bool {
        self.node.clock.is_confirmed()
    }

    async fn time_confirmed(&self) {
        self.node.clock.confirmed().await;
    }

    fn check_initialized(&self) -> Result<(), tonic::Status> {
        (self.check_initialized)().map_err(|error| tonic::Status::unavailable(error.to_string()))
    }

    fn time_skipping(&self) -> Option<&TimeSkipping> {
        self.time.as_deref()
    }

    fn audit(&self, event: everlog_state::base::audit::AuditEvent) {
        self.context.audit.add(event);
    }

    async fn audit_stored(&self) {
        self.context.audit.stored().await;
    }

    fn admission_queue(&self) -> AdmissionQueue {
        self.node.admission.clone()
    }

    fn disk_level(&self) -> DiskLevel {
        self.node.disk_space.level()
    }

    fn is_low_on_memory(&self) -> bool {
        self.node.memory.is_low()
    }

    fn request_bytes_max(&self) -> usize {
        self.node.memory.budget.request_bytes()
    }

    async fn partitioned(&self) {
        self.node.peers.cut_off().await;
    }

    async fn stopping(&self) {
        everlog_common::wait_until_set(&mut self.stopping.clone()).await;
    }
}

#[tonic::async_trait]
impl Shards for NodeBackend {
    fn locate(&self, slot: SlotId) -> Place {
        let shard = self.context.router.shard_of_slot(slot);
        match self.context.router.leader(shard) {
            Some(node) if node == self.context.me() => Place::Here(shard),
            Some(node) => Place::There(node),
            None => Place::Unknown,
        }
    }

    async fn locate_sticky_queue(
        &self,
        namespace_id: &NamespaceId,
        name: &str,
        attempt: Option<PollAttempt>,
    ) -> Place {
        let key = queue_key(namespace_id, name, QueueKind::Sticky);
        let host = match attempt {
            Some(attempt) => self.queues.host_for_poll(&key, attempt).await,
            None => Box::pin(self.queues.find_host(&key)).await,
        };
        match host {
            Ok(host) if host == self.context.me() => {
                Place::Here(self.context.router.shard_of(namespace_id, name))
            }
            Ok(host) => Place::There(host),
            Err(_) => Place::Unknown,
        }
    }

    async fn forward(
        &self,
        node: NodeId,
        path: &'static str,
        request: Bytes,
        metadata: MetadataMap,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        self.node.peers.forward(node, path, request, &metadata, timeout).await
    }

    async fn call(
        &self,
        shard: ShardId,
        mut request: EntityRequest,
        deadline: Instant,
    ) -> Result<Reply, CallError> {
        // A workflow task completion may start activities eagerly, which needs the queues'
        // concurrency limits.
        if matches!(request, EntityRequest::Workflow(_, RunRequest::CompleteWorkflowTask { .. })) {
            cluster::ensure_caught_up(&self.context).await.map_err(|_| CallError::NotHere)?;
        }

        // A leader that is stepping down, or not ready yet, applies nothing, so any call is safe to
        // retry.
        let serves = self.context.router.is_leader(shard)
            && self.node.groups.get(shard).is_ok_and(|group| !group.is_closed());
        if !serves {
            return Err(CallError::NotHere);
        }

        if let EntityRequest::Deployment(key, request) = &mut request {
            Box::pin(deployments::check_removal(&self.context, key, request))
                .await
                .map_err(|_| CallError::NotHere)?;
        }

        match tokio::time::timeout_at(deadline, overrides::call(&self.context, request)).await {
            Ok(response) => response.map_err(CallError::from),
            Err(_) => Err(CallError::Lost),
        }
    }

    async fn history(&self, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, CallError> {
        Ok(history::read(&self.context, run, read).await?)
    }

    async fn complete_nexus_operation(
        &self,
        completion: Completion,
    ) -> Result<NexusOutcome, CallError> {
        Ok(messenger::complete(&self.context, completion).await?)
    }
}

#[tonic::async_trait]
impl Metadata for NodeBackend {
    fn info(&self) -> ClusterInfo {
        let shards = self.context.cluster.borrow().slots.shards().len();
        ClusterInfo {
            cluster_id: self.node.identity.cluster_id().unwrap_or_default().to_owned(),
            cluster_name: "active".into(),
            shards: shards as i32,
            address: self.node.config.api.listen.to_string(),
        }
    }

    fn state(&self) -> Arc<engine_cluster::Cluster> {
        self.context.cluster.borrow().clone()
    }

    async fn refresh(&self) -> Result<(), CallError> {
        // Like a call to a workflow, it outlasts an election or a transfer of leadership.
        Ok(Retry::LEADER_CHANGE.run(|| cluster::refresh(&self.context)).await?)
    }

    async fn change(
        &self,
        request: engine_cluster::Request,
    ) -> Result<engine_cluster::Reply, CallError> {
        Ok(cluster::decide(&self.context, request).await?)
    }
}

#[tonic::async_trait]
impl Matching for NodeBackend {
    async fn poll_workflow_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<WorkflowTaskReply>>, CallError> {
        let kind = if poll.sticky { QueueKind::Sticky } else { QueueKind::Workflow };
        match self.poll(poll, kind).await? {
            Some(DispatchedTask::Workflow(task)) => Ok(Some(task)),
            _ => Ok(None),
        }
    }

    async fn poll_activity_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<PollActivityTaskQueueResponse>>, CallError> {
        let namespace = poll.namespace.clone();
        match self.poll(poll, QueueKind::Activity).await? {
            Some(DispatchedTask::Activity(mut task)) => {
                task.workflow_namespace = namespace;
                Ok(Some(task))
            }
            _ => Ok(None),
        }
    }

    async fn poll_nexus_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<PollNexusTaskQueueResponse>>, CallError> {
        match self.poll(poll, QueueKind::Nexus).await? {
            Some(DispatchedTask::Nexus(task)) => Ok(Some(task)),
            _ => Ok(None),
        }
    }

    fn begin_delivery(&self) -> DeliveryId {
        self.context.machine.deliveries().with(|machine| machine.begin())
    }

    fn add_to_delivery(&self, id: DeliveryId, token: &[u8]) {
        let token = TaskToken::decode(token).expect("the engine has encoded it");
        self.context.machine.deliveries().hold(id, token.into());
    }

    fn finish_delivery(&self, id: DeliveryId) {
        self.context.machine.deliveries().with(|machine| machine.finish(id));
    }

    fn abandon_delivery(&self, id: DeliveryId) {
        self.context.machine.deliveries().with(|machine| machine.abandon(id));
    }

    fn report_unreadable_task(&self, run: &RunKey) {
        self.queues.report_unreadable(run);
    }

    async fn respond_nexus_task(
        &self,
        namespace_id: &NamespaceId,
        id: u64,
        outcome: NexusTaskOutcome,
    ) -> bool {
        self.queues.complete_nexus(namespace_id, id, outcome).await
    }

    async fn dispatch_nexus_task(
        &self,
        namespace_id: &NamespaceId,
        queue: &str,
        request: NexusRequest,
        within: Duration,
    ) -> NexusTaskOutcome {
        let namespace_id = namespace_id.clone();
        let queue = queue.to_owned();
        let request = Proto(request);
        nexus::dispatch(&self.context, NexusDispatch { namespace_id, queue, request, within }).await
    }

    async fn describe_versions(
        &self,
        queue: QueueKey,
    ) -> Result<BTreeMap<Option<WorkerVersion>, Description>, CallError> {
        Ok(self.queues.describe_versions(queue).await?)
    }

    async fn describe_task_queue(
        &self,
        namespace_id: &NamespaceId,
        request: DescribeTaskQueueRequest,
    ) -> Result<DescribeTaskQueueResponse, CallError> {
        let kind = QueueKind::from(request.task_queue_type());
        let name = request.task_queue.as_ref().map_or("", |queue| &queue.name);
        let is_sticky = request
            .task_queue
            .as_ref()
            .is_some_and(|queue| queue.kind == TaskQueueKind::Sticky as i32);

        if request.report_config {
            // Make a configuration that was just set through another node visible.
            cluster::refresh(&self.context).await?;
        }
        let settings = self
            .context
            .cluster
            .borrow()
            .task_queue(namespace_id, name, request.task_queue_type())
            .cloned();

        let key = match kind {
            QueueKind::Workflow if is_sticky => queue_key(namespace_id, name, QueueKind::Sticky),
            _ => queue_key(namespace_id, name, kind),
        };
        let described = self.queues.describe(key, true).await;
        let described = described.unwrap_or_else(Description::empty);
        let versioning_info = deployments::versioning_info(&self.context, namespace_id, name, kind);
        let rate = effective_rate_limit(settings.as_deref(), described.worker_rate);

        let mut response = DescribeTaskQueueResponse {
            pollers: described.pollers,
            config: None,
            effective_rate_limit: Some(rate),
            versioning_info: (!is_sticky).then_some(versioning_info),
            ..Default::default()
        };
        if request.report_config {
            response.config = settings.map(|settings| settings.config());
        }
        if request.report_stats {
            response.stats_by_priority_key = described.stats_by_priority.into_iter().collect();
            response.stats = Some(described.stats);
        }
        #[allow(deprecated, reason = "the CLI still requests the deprecated status")]
        if request.include_task_queue_status {
            response.task_queue_status = Some(TaskQueueStatus {
                backlog_count_hint: described.stats.approximate_backlog_count,
                rate_per_second: f64::from(rate.requests_per_second),
                ..Default::default()
            });
        }
        Ok(response)
    }
}

#[tonic::async_trait]
impl Load for NodeBackend {
    async fn top(
        &self,
        namespaces: &[Arc<engine_cluster::Namespace>],
        task_queue: Option<String>,
        limit: usize,
    ) -> GetTopResponse {
        top::get(&self.context, namespaces, task_queue, limit).await
    }

    async fn time_series(&self, seconds: u32) -> GetTimeSeriesResponse {
        self.samples.get(&self.context, seconds).await
    }
}

#[tonic::async_trait]
impl Versioning for NodeBackend {
    fn deployment(&self, key: &DeploymentKey) -> Option<Arc<DeploymentState>> {
        self.context.machine.deployments().read().get(key).cloned()
    }

    fn count_deployments(&self, namespace_id: &NamespaceId) -> usize {
        self.context.machine.deployments().read().count(namespace_id)
    }

    async fn list_deployments(
        &self,
        namespace_id: &NamespaceId,
    ) -> Result<Vec<Arc<DeploymentState>>, CallError> {
        Ok(deployments::list(&self.context, namespace_id).await?)
    }

    async fn await_routing(&self, key: &DeploymentKey) -> bool {
        deployments::await_propagation(&self.context, key).await
    }

    async fn queue_stats(
        &self,
        namespace_id: &NamespaceId,
        version: &WorkerVersion,
        queue: &PolledQueue,
    ) -> Result<VersionedQueueStats, CallError> {
        Ok(deployments::describe_queue(&self.context, namespace_id, version, queue).await?)
    }
}

#[tonic::async_trait]
impl Usage for NodeBackend {
    async fn usage(&self, namespaces: &[Arc<Namespace>], with_cluster: bool) -> GetUsageResponse {
        self.usage.usage(namespaces, with_cluster).await
    }

    async fn largest_histories(
        &self,
        namespaces: &[Arc<Namespace>],
        limit: usize,
    ) -> ListLargestHistoriesResponse {
        usage::largest_histories(&self.context, namespaces, limit).await
    }
}

#[tonic::async_trait]
impl Waits for NodeBackend {
    async fn explain(
        &self,
        namespace: &Namespace,
        workflow_id: &str,
        run_id: &str,
    ) -> Result<Explanation, CallError> {
        self.queues.refilled().await;
        Ok(waits::explain(&self.context, namespace, workflow_id, run_id).await?)
    }

    async fn explain_schedule(
        &self,
        namespace: &Namespace,
        schedule_id: &str,
    ) -> Result<Explanation, CallError> {
        self.queues.refilled().await;
        Ok(waits::explain_schedule(&self.context, namespace, schedule_id).await?)
    }

    fn record_rejection(
        &self,
        workflow: WorkflowKey,
        subject: Subject,
        method: &str,
        reason: &str,
    ) {
        self.rejected_calls.lock().record(
            self.context.clock.time(),
            workflow,
            subject,
            method,
            reason,
        );
    }

    async fn problems(
        &self,
        namespaces: &[Arc<Namespace>],
        min_age: Duration,
    ) -> ListProblemsResponse {
        self.queues.refilled().await;
        waits::problems(&self.context, namespaces, min_age).await
    }

    async fn concurrency_limits(
        &self,
        namespaces: &[Arc<Namespace>],
        name: &str,
    ) -> ListConcurrencyLimitsResponse {
        waits::concurrency_limits(&self.context, namespaces, name).await
    }
}

#[tonic::async_trait]
impl Workers for NodeBackend {
    fn record_heartbeats(&self, namespace_id: &NamespaceId, heartbeats: &[WorkerHeartbeat]) {
        self.workers.record(self.context.clock.time(), namespace_id, heartbeats);
    }

    async fn list_workers(
        &self,
        namespace_id: &NamespaceId,
        filter: &WorkerFilter,
        after: Option<String>,
        page_size: usize,
    ) -> WorkerPage {
        workers::list(&self.context, namespace_id, filter, after, page_size).await
    }

    async fn count_workers(&self, namespace_id: &NamespaceId, filter: &WorkerFilter) -> i64 {
        workers::count(&self.context, namespace_id, filter).await
    }

    async fn describe_worker(
        &self,
        namespace_id: &NamespaceId,
        key: &str,
    ) -> Result<WorkerHeartbeat, CallError> {
        Ok(workers::describe(&self.context, namespace_id, key).await?)
    }

    async fn shutdown_worker(&self, worker: WorkerShutdown) {
        workers::shut_down(&self.context, worker).await;
    }

    fn leases(&self) -> &LocalLeases {
        &self.leases
    }
}

#[tonic::async_trait]
impl EventLog for NodeBackend {
    async fn set_retention(
        &self,
        namespace_id: &NamespaceId,
        retention: Duration,
    ) -> Result<(), CallError> {
        Ok(crate::services::event_log::retain(&self.context, namespace_id, retention).await?)
    }

    async fn read(
        &self,
        query: &event_log::read::Query,
    ) -> Result<event_log::read::Page, CallError> {
        Ok(crate::services::event_log::read(&self.context, query).await?)
    }
}

#[tonic::async_trait]
impl Visibility for NodeBackend {
    async fn list(
        &self,
        kind: ListKind,
        namespace_id: &NamespaceId,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<ListPage, CallError> {
        Ok(visibility::page(
            &self.context,
            ListQuery::new(kind, namespace_id, query),
            page_size,
            token,
        )
        .await?)
    }

    async fn count(
        &self,
        kind: ListKind,
        namespace_id: &NamespaceId,
        query: &str,
    ) -> Result<Counts, CallError> {
        let query = ListQuery::new(kind, namespace_id, query)
            .with(Purpose::Count, self.context.clock.time());
        Ok(visibility::count(&self.context, &query).await?)
    }

    async fn stored_bytes(&self, namespace_id: &NamespaceId) -> Result<u64, CallError> {
        Ok(usage::stored_bytes(&self.context, namespace_id).await?)
    }
}

/// Returns a queue's effective rate limit and its source: the API, a worker, or the default.
fn effective_rate_limit(
    settings: Option<&TaskQueueSettings>,
    worker_rate: Option<f64>,
) -> EffectiveRateLimit {
    let set = settings.and_then(|settings| settings.queue_rate.as_ref()?.per_second);
    let (requests_per_second, source) = match (set, worker_rate) {
        (Some(set), _) => (set, RateLimitSource::Api),
        (None, Some(rate)) => (rate as f32, RateLimitSource::Worker),
        (None, None) => (RATE_PER_SECOND_DEFAULT as f32, RateLimitSource::System),
    };
    EffectiveRateLimit { requests_per_second, rate_limit_source: source as i32 }
}
