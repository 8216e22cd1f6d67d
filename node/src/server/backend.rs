//! The node as the public API sees it: the frontend's questions, answered by shards, queues and tables.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use everlog_engine::{
    base::{codec::Proto, key::RunKey, reject::Reject, time::Time},
    cluster::{self as engine_cluster, TaskQueueSettings},
    deployment::{DeploymentKey, DeploymentState, WorkerVersion, state::PolledQueue},
    entity::{EntityRequest, event_log},
    queue::{Description, Poller, QueueKey, QueueKind, RATE_PER_SECOND_DEFAULT, polled_queue},
    schedule, standalone,
    visibility::{Counts, PageToken, Purpose, Row},
    workflow::{
        nexus::{Outcome as NexusOutcome, callback::Completion},
        reply::{Reply, WorkflowTaskReply},
        request::Request as RunRequest,
    },
};
use everlog_proto::api::{
    common::v1::WorkerVersionCapabilities,
    enums::v1::{IndexedValueType, NamespaceState, RateLimitSource, TaskQueueKind, TaskQueueType},
    namespace::v1::{NamespaceConfig, UpdateNamespaceInfo},
    nexus::v1::{Endpoint, Request as NexusRequest},
    taskqueue::v1::{PollerScalingDecision, TaskQueueConfig, TaskQueueStatus},
    worker::v1::WorkerHeartbeat,
    workflowservice::v1::{
        CountWorkflowExecutionsResponse, DescribeTaskQueueRequest, DescribeTaskQueueResponse,
        PollActivityTaskQueueResponse, PollNexusTaskQueueResponse, RegisterNamespaceRequest,
        UpdateNamespaceRequest, UpdateTaskQueueConfigRequest,
        describe_task_queue_response::EffectiveRateLimit,
    },
};
use tokio::time::Instant;
use tonic::{Status, metadata::MetadataMap};

use crate::{
    runtime::{
        cluster,
        context::NodeContext,
        deployments, history,
        matching::{Polled, QueuesHandle},
        messenger,
        nexus::{self, NexusDispatch},
        router,
        rpc::HandedOut,
    },
    server::Node,
    services::{
        visibility::{self, ListQuery, Listed},
        workers,
    },
};
use everlog_api::backend::{
    ActivityPage, Backend, CallError, Choice, ClusterView, Delivery, HistoryRead, Namespace, NamespaceChange,
    NexusAnswered, OperationPage, POLL_ID, Place, Poll, QueueSeen, SchedulePage, SearchAttributesChange,
    WorkerPage, WorkerShutdown, WorkflowPage,
};
use everlog_common::time_skipping::TimeSkipping;

pub struct NodeBackend {
    pub node: Node,
    pub context: NodeContext,
    pub queues: QueuesHandle,
    pub time: Option<Arc<TimeSkipping>>,
    pub stopping: tokio::sync::watch::Receiver<bool>,
    pub has_begun: Box<dyn Fn() -> Result<(), String> + Send + Sync>,
}

impl NodeBackend {
    async fn poll(&self, poll: Poll, kind: QueueKind) -> Result<Option<(HandedOut, Delivery)>, CallError> {
        let key = queue_key(&poll.namespace_id, &poll.queue, kind);
        let version = WorkerVersion::of_worker(poll.deployment.as_ref());
        if let Some(version) = &version {
            let name = if kind == QueueKind::Sticky { &poll.normal_queue } else { &poll.queue };
            let queue = polled_queue(name, kind);
            deployments::register(&self.context, &poll.namespace_id, version, queue).await?;
        }
        let key = key.of_version(version);
        let timeout = poll.deadline.saturating_duration_since(Instant::now());
        let poller = Poller {
            identity: poll.identity,
            worker_instance_key: poll.worker_instance_key,
            normal_queue: poll.normal_queue,
            request_id: poll.request_id,
            deadline: Some(self.node.clock.time() + timeout),
            max_tasks_per_second: poll.tasks_per_second_max,
            sdk_name: poll.sdk_name,
            sdk_version: poll.sdk_version,
            version_capabilities: (!poll.build_id.is_empty()).then(|| WorkerVersionCapabilities {
                build_id: poll.build_id,
                ..WorkerVersionCapabilities::default()
            }),
            deployment_options: poll.deployment.filter(|_| key.version.is_some()),
            ..Poller::default()
        };
        match self.queues.poll(key, poller).await {
            Polled::Task { mut task, backlog, poll_delta, delivery } => {
                let decision = (poll_delta != 0)
                    .then_some(PollerScalingDecision { poll_request_delta_suggestion: poll_delta });
                match &mut *task {
                    HandedOut::Workflow(task) => {
                        task.response.backlog_count_hint = backlog;
                        task.response.poller_scaling_decision = decision;
                    }
                    HandedOut::Activity(task) => task.poller_scaling_decision = decision,
                    HandedOut::Nexus(task) => task.poller_scaling_decision = decision,
                }
                Ok(Some((*task, delivery)))
            }
            Polled::Empty => Ok(None),
            Polled::Rejected => Err(Reject::Overloaded("too many polls wait at this node".into()).into()),
        }
    }
}

impl NodeBackend {
    /// A page of a list, and the token of the next one if there is one.
    async fn page_of(
        &self,
        listed: Listed,
        namespace_id: &str,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<(Vec<Row>, Vec<u8>), CallError> {
        let token = PageToken::decode(token)?.unwrap_or_else(|| PageToken::first(self.context.clock.time()));
        let (after, now) = (token.after.clone(), Some(token.now));
        let query =
            ListQuery { after, purpose: Purpose::List, now, ..ListQuery::new(listed, namespace_id, query) };
        let filter = visibility::parse(&self.context, &query)?;
        let most = token.rows_max(&filter, page_size);
        if most == 0 {
            return Ok(Default::default());
        }
        let listed = visibility::of_cluster(&self.context, ListQuery { most, ..query }).await?;
        let next = token.next(&filter, page_size, &listed).map(|next| next.encode()).unwrap_or_default();
        let rows: Result<Vec<Row>, _> = listed.rows.iter().map(|found| Row::decode(&found.row)).collect();
        Ok((rows.map_err(|error| Reject::Internal(error.to_string()))?, next))
    }

    async fn counted(&self, listed: Listed, namespace_id: &str, query: &str) -> Result<Counts, CallError> {
        let now = Some(self.context.clock.time());
        let query = ListQuery { purpose: Purpose::Count, now, ..ListQuery::new(listed, namespace_id, query) };
        Ok(visibility::count_of_cluster(&self.context, query).await?)
    }
}

fn queue_key(namespace_id: &str, name: &str, kind: QueueKind) -> QueueKey {
    QueueKey::unversioned(namespace_id, name, kind)
}

#[tonic::async_trait]
impl Backend for NodeBackend {
    fn now(&self) -> Time {
        self.node.clock.time()
    }

    fn locate(&self, slot: u16) -> Place {
        match self.context.router.place(self.context.router.shard_of_slot(slot)) {
            router::Place::Here { shard } => Place::Here(u64::from(shard)),
            router::Place::There { node, .. } => Place::There(node),
            router::Place::Nowhere { .. } => Place::Unknown,
        }
    }

    fn has_begun(&self) -> Result<(), String> {
        (self.has_begun)()
    }

    fn time_skipping(&self) -> Option<&TimeSkipping> {
        self.time.as_deref()
    }

    fn record(&self, act: everlog_engine::base::audit::Act) {
        self.context.unrecorded.add(act);
    }

    async fn stored_bytes(&self, namespace_id: &str) -> Result<u64, CallError> {
        Ok(crate::services::usage::stored_bytes(&self.context, namespace_id).await?)
    }

    async fn retain_events(&self, namespace_id: &str, retention: Duration) -> Result<(), CallError> {
        Ok(crate::services::event_log::retain(&self.context, namespace_id, retention).await?)
    }

    async fn read_events(&self, query: &event_log::read::Query) -> Result<event_log::read::Page, CallError> {
        Ok(crate::services::event_log::read(&self.context, query).await?)
    }

    async fn stopping(&self) {
        everlog_common::risen(&mut self.stopping.clone()).await;
    }

    fn is_short_of_room(&self) -> bool {
        self.node.disk_space.is_short()
    }

    async fn cut_off(&self) {
        self.node.peers.cut_off().await;
    }

    async fn call(&self, shard: u64, request: EntityRequest, deadline: Instant) -> Result<Reply, CallError> {
        // It may start activities eagerly.
        if matches!(request, EntityRequest::Workflow(_, RunRequest::CompleteWorkflowTask { .. })) {
            self.context.know_limits().await.map_err(|_| CallError::NotHere)?;
        }
        // A leader that is leaving, or not in office yet, does nothing: the call may be made again, whatever it is.
        let serves = self.context.router.leads(shard as u16)
            && self.node.groups.get(shard).is_ok_and(|group| !group.is_closed());
        let Some(shard) = self.context.shard(shard as u16).filter(|_| serves) else {
            return Err(CallError::NotHere);
        };
        match tokio::time::timeout_at(deadline, shard.call(request)).await {
            Ok(answer) => answer.map_err(CallError::from),
            Err(_) => Err(CallError::Lost),
        }
    }

    fn deployment(&self, key: &DeploymentKey) -> Option<Arc<DeploymentState>> {
        self.context.deployments.read().get(key).cloned()
    }

    async fn in_force(&self, key: &DeploymentKey) {
        deployments::in_force(&self.context, key).await;
    }

    fn deployments(&self, namespace_id: &str) -> usize {
        self.context.deployments.read().count(namespace_id)
    }

    async fn list_deployments(&self, namespace_id: &str) -> Result<Vec<Arc<DeploymentState>>, CallError> {
        Ok(deployments::list(&self.context, namespace_id).await?)
    }

    async fn queue_seen(
        &self,
        namespace_id: &str,
        version: &WorkerVersion,
        queue: &PolledQueue,
    ) -> Result<QueueSeen, CallError> {
        Ok(deployments::seen(&self.context, namespace_id, version, queue).await?)
    }

    async fn forward(
        &self,
        node: u64,
        path: &'static str,
        request: Bytes,
        mut metadata: MetadataMap,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        // A client must not name its poll: two polls of one name get the same task.
        metadata.remove(POLL_ID);
        let mut poll = None;
        if path.ends_with("/PollActivityTaskQueue") {
            let request_id = self.node.clock.unique_id();
            metadata
                .insert(POLL_ID, request_id.parse().map_err(|_| Status::internal("an id is no metadata"))?);
            poll = Some(self.context.forwarded_polls.begin(request_id));
        }
        let answer = self.node.peers.forward(node, path, request, metadata, timeout).await?;
        if let Some(poll) = poll {
            poll.answered();
        }
        Ok(answer.into_inner())
    }

    async fn history(&self, run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, CallError> {
        Ok(history::read(&self.context, run, read).await?)
    }

    async fn poll_workflow_task(
        &self,
        poll: Poll,
    ) -> Result<Option<(Box<WorkflowTaskReply>, Delivery)>, CallError> {
        let kind = if poll.sticky { QueueKind::Sticky } else { QueueKind::Workflow };
        match self.poll(poll, kind).await? {
            Some((HandedOut::Workflow(task), delivery)) => Ok(Some((task, delivery))),
            _ => Ok(None),
        }
    }

    async fn poll_activity_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<PollActivityTaskQueueResponse>>, CallError> {
        let namespace = poll.namespace.clone();
        match self.poll(poll, QueueKind::Activity).await? {
            Some((HandedOut::Activity(mut task), delivery)) => {
                delivery.confirm();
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
            Some((HandedOut::Nexus(task), delivery)) => {
                delivery.confirm();
                Ok(Some(task))
            }
            _ => Ok(None),
        }
    }

    async fn answer_nexus_task(
        &self,
        namespace_id: &str,
        id: u64,
        answered: NexusAnswered,
    ) -> Result<bool, CallError> {
        Ok(self.queues.answer_nexus(namespace_id, id, answered).await)
    }

    async fn dispatch_nexus_task(
        &self,
        namespace_id: &str,
        queue: &str,
        request: NexusRequest,
        within: Duration,
    ) -> NexusAnswered {
        let (namespace_id, queue, request) = (namespace_id.to_owned(), queue.to_owned(), Proto(request));
        nexus::dispatch(&self.context, NexusDispatch { namespace_id, queue, request, within }).await
    }

    async fn complete_nexus_operation(&self, completion: Completion) -> Result<NexusOutcome, CallError> {
        Ok(messenger::complete(&self.context, completion).await?)
    }

    async fn shutdown_worker(&self, worker: WorkerShutdown) {
        workers::shut_down(&self.context, worker).await;
    }

    async fn configure_task_queue(
        &self,
        namespace_id: &str,
        request: UpdateTaskQueueConfigRequest,
    ) -> Result<TaskQueueConfig, CallError> {
        let (namespace_id, request) = (namespace_id.to_owned(), Proto(request));
        let request = engine_cluster::Request::ConfigureTaskQueue { namespace_id, request };
        match cluster::decide(&self.context, request).await? {
            engine_cluster::Reply::TaskQueue(settings) => Ok(settings.config()),
            _ => Err(Reject::Unavailable("the cluster answered something else, please retry".into()).into()),
        }
    }

    async fn describe_task_queue(
        &self,
        namespace_id: &str,
        request: DescribeTaskQueueRequest,
    ) -> Result<DescribeTaskQueueResponse, CallError> {
        let kind = match request.task_queue_type() {
            TaskQueueType::Activity => QueueKind::Activity,
            TaskQueueType::Nexus => QueueKind::Nexus,
            _ => QueueKind::Workflow,
        };
        let name = request.task_queue.as_ref().map_or("", |queue| &queue.name);
        let is_sticky =
            request.task_queue.as_ref().is_some_and(|queue| queue.kind == TaskQueueKind::Sticky as i32);
        if request.report_config {
            // What was set through another node a moment ago is to be seen.
            cluster::refresh(&self.context).await?;
        }
        let settings =
            self.context.cluster.borrow().task_queue(namespace_id, name, request.task_queue_type()).cloned();
        let described = self.queues.describe(queue_key(namespace_id, name, kind), true).await;
        let described = described.unwrap_or_else(Description::of_nothing);
        let versioning_info = deployments::versioning_info(&self.context, namespace_id, name, kind);
        let rate = rate_in_force(settings.as_deref(), described.worker_rate);
        let mut response = DescribeTaskQueueResponse {
            pollers: described.pollers,
            config: settings.filter(|_| request.report_config).map(|settings| settings.config()),
            effective_rate_limit: Some(rate),
            versioning_info: (!is_sticky).then_some(versioning_info),
            ..Default::default()
        };
        if request.report_stats {
            response.stats_by_priority_key = described.stats_by_priority.into_iter().collect();
            response.stats = Some(described.stats);
        }
        #[allow(deprecated, reason = "the CLI still asks for the older status")]
        if request.include_task_queue_status {
            response.task_queue_status = Some(TaskQueueStatus {
                backlog_count_hint: described.stats.approximate_backlog_count,
                rate_per_second: f64::from(rate.requests_per_second),
                ..Default::default()
            });
        }
        Ok(response)
    }

    async fn list(
        &self,
        namespace_id: &str,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<WorkflowPage, CallError> {
        let (rows, next_page_token) =
            self.page_of(Listed::Workflows, namespace_id, query, page_size, token).await?;
        Ok(WorkflowPage { executions: rows.iter().map(Row::info).collect(), next_page_token })
    }

    async fn count(
        &self,
        namespace_id: &str,
        query: &str,
    ) -> Result<CountWorkflowExecutionsResponse, CallError> {
        Ok(self.counted(Listed::Workflows, namespace_id, query).await?.response())
    }

    async fn list_schedules(
        &self,
        namespace_id: &str,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<SchedulePage, CallError> {
        let (rows, next_page_token) =
            self.page_of(Listed::Schedules, namespace_id, query, page_size, token).await?;
        Ok(SchedulePage { schedules: rows.iter().map(schedule::list::entry).collect(), next_page_token })
    }

    async fn count_schedules(&self, namespace_id: &str, query: &str) -> Result<Counts, CallError> {
        self.counted(Listed::Schedules, namespace_id, query).await
    }

    async fn list_activities(
        &self,
        namespace_id: &str,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<ActivityPage, CallError> {
        let (rows, next_page_token) =
            self.page_of(Listed::Activities, namespace_id, query, page_size, token).await?;
        let executions = rows.iter().map(standalone::list::activity_entry).collect();
        Ok(ActivityPage { executions, next_page_token })
    }

    async fn count_activities(&self, namespace_id: &str, query: &str) -> Result<Counts, CallError> {
        self.counted(Listed::Activities, namespace_id, query).await
    }

    async fn list_operations(
        &self,
        namespace_id: &str,
        query: &str,
        page_size: usize,
        token: &[u8],
    ) -> Result<OperationPage, CallError> {
        let (rows, next_page_token) =
            self.page_of(Listed::Operations, namespace_id, query, page_size, token).await?;
        let operations = rows.iter().map(standalone::list::operation_entry).collect();
        Ok(OperationPage { operations, next_page_token })
    }

    async fn count_operations(&self, namespace_id: &str, query: &str) -> Result<Counts, CallError> {
        self.counted(Listed::Operations, namespace_id, query).await
    }

    fn hear_workers(&self, namespace_id: &str, heartbeats: &[WorkerHeartbeat]) {
        workers::hear(&self.context, namespace_id, heartbeats);
    }

    async fn list_workers(
        &self,
        namespace_id: &str,
        choice: &Choice,
        after: Option<String>,
        page_size: usize,
    ) -> Result<WorkerPage, CallError> {
        Ok(workers::list(&self.context, namespace_id, choice, after, page_size).await)
    }

    async fn count_workers(&self, namespace_id: &str, choice: &Choice) -> Result<i64, CallError> {
        Ok(workers::count(&self.context, namespace_id, choice).await)
    }

    async fn describe_worker(&self, namespace_id: &str, key: &str) -> Result<WorkerHeartbeat, CallError> {
        Ok(workers::describe(&self.context, namespace_id, key).await?)
    }

    fn cluster(&self) -> ClusterView {
        let shards = self.context.cluster.borrow().slots.shards().len();
        ClusterView {
            cluster_id: self.node.identity.cluster_id().unwrap_or_default().to_owned(),
            cluster_name: "active".into(),
            shards: shards as i32,
            address: self.node.config.api.listen.to_string(),
        }
    }

    fn endpoints(&self) -> Vec<Endpoint> {
        let cluster = self.context.cluster.borrow().clone();
        cluster.endpoints.values().map(|endpoint| cluster.shown_endpoint(endpoint)).collect()
    }

    fn endpoint_by_name(&self, name: &str) -> Option<Endpoint> {
        let cluster = self.context.cluster.borrow().clone();
        cluster.endpoint_by_name(name).map(|endpoint| cluster.shown_endpoint(endpoint))
    }

    async fn change_endpoint(&self, change: engine_cluster::Request) -> Result<Option<Endpoint>, CallError> {
        match cluster::decide(&self.context, change).await? {
            engine_cluster::Reply::Endpoint(endpoint) => {
                Ok(Some(self.context.cluster.borrow().shown_endpoint(&endpoint)))
            }
            _ => Ok(None),
        }
    }

    fn namespace(&self, name: &str) -> Option<Arc<Namespace>> {
        self.context.cluster.borrow().namespace(name).ok().map(|namespace| shown(namespace))
    }

    fn namespace_by_id(&self, id: &str) -> Option<Arc<Namespace>> {
        self.context.cluster.borrow().namespace_by_id(id).ok().map(|namespace| shown(namespace))
    }

    fn namespaces(&self) -> Vec<Arc<Namespace>> {
        self.context.cluster.borrow().namespaces.values().map(|namespace| shown(namespace)).collect()
    }

    async fn refresh_cluster(&self) -> Result<(), CallError> {
        Ok(cluster::refresh(&self.context).await?)
    }

    fn cluster_state(&self) -> Arc<engine_cluster::Cluster> {
        self.context.cluster.borrow().clone()
    }

    async fn change_cluster(
        &self,
        request: engine_cluster::Request,
    ) -> Result<engine_cluster::Reply, CallError> {
        Ok(cluster::decide(&self.context, request).await?)
    }

    async fn register_namespace(&self, namespace: Namespace) -> Result<(), CallError> {
        let request = RegisterNamespaceRequest {
            namespace: namespace.name,
            description: namespace.description,
            owner_email: namespace.owner_email,
            workflow_execution_retention_period: Some(everlog_engine::base::time::proto_duration(
                namespace.retention,
            )),
            data: namespace.data.into_iter().collect(),
            ..Default::default()
        };
        cluster::decide(&self.context, engine_cluster::Request::RegisterNamespace(Proto(request))).await?;
        Ok(())
    }

    async fn update_namespace(&self, id: &str, change: NamespaceChange) -> Result<Arc<Namespace>, CallError> {
        let name = self.namespace_by_id(id).map(|namespace| namespace.name.clone()).unwrap_or_default();
        let request = UpdateNamespaceRequest {
            namespace: name,
            update_info: Some(UpdateNamespaceInfo {
                description: change.description.unwrap_or_default(),
                owner_email: change.owner_email.unwrap_or_default(),
                data: change.data.into_iter().collect(),
                state: change.state.unwrap_or(NamespaceState::Unspecified) as i32,
            }),
            config: change.retention.map(|retention| NamespaceConfig {
                workflow_execution_retention_ttl: Some(everlog_engine::base::time::proto_duration(retention)),
                ..Default::default()
            }),
            ..Default::default()
        };
        cluster::decide(&self.context, engine_cluster::Request::UpdateNamespace(Proto(request))).await?;
        self.namespace_by_id(id).ok_or_else(|| Reject::NamespaceNotFound { namespace: id.to_owned() }.into())
    }

    fn search_attributes(&self, namespace_id: &str) -> Option<BTreeMap<String, IndexedValueType>> {
        let cluster = self.context.cluster.borrow().clone();
        let namespace = cluster.namespace_by_id(namespace_id).ok()?;
        let types = namespace.custom_attributes().into_iter();
        Some(
            types
                .map(|(name, kind)| {
                    (name, IndexedValueType::try_from(kind.api()).unwrap_or(IndexedValueType::Unspecified))
                })
                .collect(),
        )
    }

    async fn change_search_attributes(
        &self,
        namespace: &str,
        change: SearchAttributesChange,
    ) -> Result<(), CallError> {
        let namespace = namespace.to_owned();
        let request = match change {
            SearchAttributesChange::Add(attributes) => {
                engine_cluster::Request::AddSearchAttributes { namespace, attributes }
            }
            SearchAttributesChange::Remove(attributes) => {
                engine_cluster::Request::RemoveSearchAttributes { namespace, attributes }
            }
        };
        cluster::decide(&self.context, request).await?;
        Ok(())
    }
}

/// The rate that a queue goes at, and who has set it.
fn rate_in_force(settings: Option<&TaskQueueSettings>, worker_rate: Option<f64>) -> EffectiveRateLimit {
    let set = settings.and_then(|settings| settings.queue_rate.as_ref()?.per_second);
    let (requests_per_second, source) = match (set, worker_rate) {
        (Some(set), _) => (set, RateLimitSource::Api),
        (None, Some(asked)) => (asked as f32, RateLimitSource::Worker),
        (None, None) => (RATE_PER_SECOND_DEFAULT as f32, RateLimitSource::System),
    };
    EffectiveRateLimit { requests_per_second, rate_limit_source: source as i32 }
}

pub fn shown(namespace: &engine_cluster::Namespace) -> Arc<Namespace> {
    Arc::new(Namespace {
        id: namespace.id.clone(),
        name: namespace.name.clone(),
        state: NamespaceState::try_from(namespace.state).unwrap_or(NamespaceState::Unspecified),
        description: namespace.description.clone(),
        owner_email: namespace.owner_email.clone(),
        data: namespace.data.clone(),
        retention: namespace.retention,
    })
}
