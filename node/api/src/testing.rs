//! A scripted fake of the backend, and an in-process gRPC client for it.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    future::pending,
    sync::Arc,
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use everlog_engine::{
    base::{context::DecisionContext, limits::Limits},
    cluster::{self, Cluster, Namespace, Record},
    deployment::{DeploymentKey, DeploymentState, WorkerVersion},
    entity::{
        EntityRequest,
        event_log::read::{Page, Query},
    },
    queue::{Description, QueueKey},
    standalone::request::StandaloneRequest,
    visibility::Counts,
    wait::rejections::Subject,
    workflow::{
        leader_state::StartedTask,
        nexus::{Outcome as NexusOutcome, callback::Completion},
        reply::{Reply, StateReply, WorkflowTaskReply},
        request::Request as WorkflowRequest,
    },
};
use everlog_proto::{
    api::{
        enums::v1::{NamespaceState, WorkflowExecutionStatus},
        history::v1::{History, HistoryEvent},
        nexus::v1::Request as NexusRequest,
        worker::v1::WorkerHeartbeat,
        workflowservice::v1::{
            DescribeTaskQueueRequest, DescribeTaskQueueResponse, PollActivityTaskQueueResponse,
            PollNexusTaskQueueResponse,
        },
    },
    inspect::v1 as inspect,
    prost::Message,
};
use everlog_state::{
    base::{
        reject::Reject,
        token::{DeliveryId, TaskToken},
    },
    deployment::state::PolledQueue,
    workflow::execution::{Execution, WorkflowTask},
};
use everlog_types::{
    id::{NamespaceId, NodeId, ShardId, SlotId},
    key::{RunKey, WorkflowKey},
    time::Time,
};
use http::Request;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tonic::{Code, Status, body::Body, metadata::MetadataMap};
use tower::Service;

use crate::{
    Frontend,
    admission::quota::Quotas,
    auth::signature::Signer,
    backend::PollAttempt,
    backend::*,
    checks::dynamic_config::DynamicConfig,
    grpc::service::WorkflowApi,
    grpc::service::invoke_forwarded,
    proto::WORKFLOW_SERVICE,
    shared::{NoObserver, Shared},
};

pub const NAMESPACE: &str = "default";
pub const NAMESPACE_ID: &str = "1d4e24a4-6d54-4b0f-8a54-4b3b1a9f0001";
pub const OTHER: &str = "other";
pub const OTHER_ID: &str = "1d4e24a4-6d54-4b0f-8a54-4b3b1a9f0002";
pub const RUN_ID: &str = "6b1d7c0a-53a1-4c0e-9d5e-2f3a4b5c6d7e";

type Replies = dyn Fn(&WorkflowRequest) -> Result<Reply, CallError> + Send + Sync;

/// A backend that records requests and returns scripted replies.
pub struct Fake {
    /// The results of successive `locate` calls. The last one repeats.
    pub places: Mutex<VecDeque<Place>>,
    pub replies: Box<Replies>,
    pub requests: Mutex<Vec<WorkflowRequest>>,
    /// Requests to standalone activities and operations.
    pub standalone_requests: Mutex<Vec<StandaloneRequest>>,
    /// Responses to forwarded calls, in order.
    pub forwards: Mutex<VecDeque<Result<Bytes, Status>>>,
    pub forwarded: Mutex<Vec<(NodeId, &'static str, Bytes, MetadataMap)>>,
    /// The timeouts of forwarded calls, in order.
    pub forward_timeouts: Mutex<Vec<Duration>>,
    /// Whether forwarded calls hang forever.
    pub hangs: bool,
    /// Whether local calls run into their deadlines.
    pub is_slow: bool,
    pub disk_level: DiskLevel,
    pub is_low_on_memory: bool,
    pub is_partitioned: bool,
    /// The history of every run: one list of event ids per row.
    pub rows: Vec<Vec<i64>>,
    pub task: Option<WorkflowTaskReply>,
    pub polls: Mutex<Vec<Poll>>,
    pub abandoned: Mutex<Vec<DeliveryId>>,
    pub leases: LocalLeases,
    pub deployments: Mutex<Vec<Arc<DeploymentState>>>,
    pub queries: Mutex<Vec<String>>,
    /// Changed by the engine's own state machine, without a log.
    pub cluster: Mutex<Cluster>,
    /// Namespaces that were committed elsewhere, and become visible on this node only after a
    /// refresh.
    pub unapplied: Mutex<Vec<Namespace>>,
}

impl Default for Fake {
    fn default() -> Fake {
        let mut cluster = Cluster::initial(1);
        for (name, id) in [(NAMESPACE, NAMESPACE_ID), (OTHER, OTHER_ID)] {
            cluster::apply(&mut cluster, &Record::Namespace(namespace(name, id)));
        }
        Fake {
            places: Mutex::new([Place::Here(ShardId::new(1))].into()),
            replies: Box::new(|request| Ok(done(request))),
            requests: Mutex::default(),
            standalone_requests: Mutex::default(),
            forwards: Mutex::default(),
            forwarded: Mutex::default(),
            forward_timeouts: Mutex::default(),
            hangs: false,
            is_slow: false,
            disk_level: DiskLevel::Enough,
            is_low_on_memory: false,
            is_partitioned: false,
            rows: Vec::new(),
            task: None,
            polls: Mutex::default(),
            abandoned: Mutex::default(),
            leases: LocalLeases::default(),
            deployments: Mutex::default(),
            queries: Mutex::default(),
            cluster: Mutex::new(cluster),
            unapplied: Mutex::default(),
        }
    }
}

pub fn namespace(name: &str, id: &str) -> Namespace {
    Namespace {
        id: id.into(),
        name: name.to_owned(),
        state: NamespaceState::Registered as i32,
        description: String::new(),
        owner_email: String::new(),
        data: Default::default(),
        bad_binaries: Default::default(),
        search_attributes: Default::default(),
        created: Time(0),
        restore: None,
        wants_archival: [false; 2],
        archival_uris: Default::default(),
        has_wanted_archival: false,
        was_soft_deleted: false,
        import: None,
        retention: Duration::from_secs(24 * 60 * 60),
    }
}

/// Returns an event that has only its ids set.
pub fn event(event_id: i64) -> HistoryEvent {
    HistoryEvent { event_id, task_id: 1000 + event_id, ..HistoryEvent::default() }
}

/// Returns a successful reply to `request`.
pub fn done(request: &WorkflowRequest) -> Reply {
    match request {
        WorkflowRequest::Signal(_) => Reply::Signaled { run_id: RUN_ID.to_owned() },
        _ => Reply::Done,
    }
}

/// Returns a run with `events` events. Its history is in `Fake::rows`.
pub fn run(events: i64, status: WorkflowExecutionStatus) -> Execution {
    let key = WorkflowKey::new(&NAMESPACE_ID.into(), "w").run(RUN_ID);
    Execution {
        next_event_id: events + 1,
        status: status as i32,
        close_event_id: if status == WorkflowExecutionStatus::Running { 0 } else { events },
        ..Execution::fresh(key)
    }
}

/// Like [`run`], with a started workflow task.
pub fn with_started_task(events: i64, attempt: i32) -> StateReply {
    let written = attempt == 1;
    let scheduled_event_id = if written { events } else { events + 1 };
    let task = WorkflowTask { scheduled_event_id, attempt, written, ..WorkflowTask::default() };
    let started = StartedTask {
        scheduled_event_id,
        started_event_id: scheduled_event_id + 1,
        attempt,
        ..StartedTask::default()
    };
    let mut execution = run(events, WorkflowExecutionStatus::Running);
    execution.tasks.pending = Some(task);
    StateReply {
        execution: Arc::new(execution),
        started: Some(started),
        speculative: None,
        is_current: true,
    }
}

pub fn state(execution: Execution) -> Reply {
    Reply::State(StateReply {
        execution: Arc::new(execution),
        started: None,
        speculative: None,
        is_current: true,
    })
}

impl Fake {
    pub fn serve(self) -> Server {
        self.serve_with(DynamicConfig::default())
    }

    pub fn serve_with(self, dynamic: DynamicConfig) -> Server {
        let fake = Arc::new(self);
        dynamic.set_loaded();
        let dynamic = Arc::new(dynamic);
        let quotas = Arc::new(Quotas::new(dynamic.clone()));
        let frontend = Frontend::new(
            Backend::new(fake.clone()),
            None,
            None,
            None,
            dynamic,
            quotas,
            Arc::new(NoObserver),
        );
        Server { fake, shared: frontend.shared, headers: HashMap::new(), node: false }
    }
}

/// A frontend on a fake backend, with a client for it.
pub struct Server {
    pub fake: Arc<Fake>,
    pub shared: Arc<Shared>,
    headers: HashMap<&'static str, String>,
    node: bool,
}

/// The error of a failed call.
#[derive(Debug, PartialEq)]
pub struct Rejected {
    pub code: Code,
    pub message: String,
    pub headers: http::HeaderMap,
}

impl Server {
    /// Adds a header to all calls.
    pub fn with(mut self, name: &'static str, value: &str) -> Server {
        self.headers.insert(name, value.to_owned());
        self
    }

    /// Makes calls arrive as if a peer had forwarded them.
    pub fn called_by_node(mut self) -> Server {
        self.node = true;
        self
    }

    pub async fn call<M: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<M, Rejected> {
        let response = self.call_raw(method, request.encode_to_vec().into()).await?;
        Ok(M::decode(response).expect("the response has the expected type"))
    }

    pub async fn call_raw(&self, method: &str, message: Bytes) -> Result<Bytes, Rejected> {
        let mut framed = BytesMut::new();
        framed.put_u8(0);
        framed.put_u32(message.len() as u32);
        framed.put_slice(&message);
        let mut request = Request::builder()
            .uri(format!("/{WORKFLOW_SERVICE}/{method}"))
            .header("content-type", "application/grpc");
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request
            .body(Body::new(Full::new(framed.freeze())))
            .expect("the request is well formed");
        let shared = self.shared.clone();
        let response = if self.node {
            let (head, _) = request.into_parts();
            let timeout = crate::call::timeout(&head.headers).expect("the timeout is well formed");
            let path = head.uri.path();
            match invoke_forwarded(shared, path, &head.headers, message, timeout).await {
                Ok(response) => return Ok(response),
                Err(status) => status.into_http(),
            }
        } else {
            let Ok(response) = WorkflowApi::new(shared).call(request).await;
            response
        };
        let headers = response.headers().clone();
        if let Some(status) = Status::from_header_map(&headers)
            && status.code() != Code::Ok
        {
            return Err(Rejected {
                code: status.code(),
                message: status.message().to_owned(),
                headers,
            });
        }
        let body = response.into_body().collect().await.expect("the body is complete").to_bytes();
        Ok(body.slice(5..))
    }

    /// Makes a call and returns its error message, or an empty string on success.
    pub async fn rejection(&self, method: &str, request: &impl Message) -> String {
        match self.call_raw(method, request.encode_to_vec().into()).await {
            Ok(_) => String::new(),
            Err(rejected) => rejected.message,
        }
    }
}

#[tonic::async_trait]
impl LocalNode for Fake {
    fn now(&self) -> Time {
        Time(1_800_000_000_000_000_000)
    }

    async fn partitioned(&self) {
        if !self.is_partitioned {
            std::future::pending().await
        }
    }

    fn admission_queue(&self) -> everlog_admission::AdmissionQueue {
        everlog_admission::AdmissionQueue::new(1)
    }

    fn disk_level(&self) -> DiskLevel {
        self.disk_level
    }

    fn is_low_on_memory(&self) -> bool {
        self.is_low_on_memory
    }
}

#[tonic::async_trait]
impl Shards for Fake {
    fn locate(&self, _slot: SlotId) -> Place {
        let mut places = self.places.lock();
        if places.len() > 1 { places.pop_front().unwrap() } else { places[0] }
    }

    async fn locate_sticky_queue(
        &self,
        id: &NamespaceId,
        name: &str,
        _: Option<PollAttempt>,
    ) -> Place {
        self.locate(everlog_types::key::slot(id, name))
    }

    async fn forward(
        &self,
        node: NodeId,
        path: &'static str,
        request: Bytes,
        metadata: MetadataMap,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        self.forwarded.lock().push((node, path, request, metadata));
        self.forward_timeouts.lock().push(timeout);
        if self.hangs {
            pending::<()>().await;
        }
        let response = self.forwards.lock().pop_front();
        response.unwrap_or_else(|| Err(Status::unavailable("no response was scripted")))
    }

    async fn call(
        &self,
        _shard: ShardId,
        request: EntityRequest,
        deadline: Instant,
    ) -> Result<Reply, CallError> {
        if self.is_slow {
            tokio::time::sleep_until(deadline).await;
            return Err(CallError::Lost);
        }
        match request {
            EntityRequest::Workflow(_, request) => {
                self.requests.lock().push(request.clone());
                (self.replies)(&request)
            }
            EntityRequest::Standalone(_, StandaloneRequest::Watch { timeout_ms, .. }) => {
                let expiry = Instant::now() + Duration::from_millis(timeout_ms);
                sleep_until(expiry.min(deadline)).await;
                if deadline < expiry { Err(CallError::Lost) } else { Ok(Reply::Standalone(None)) }
            }
            EntityRequest::Standalone(_, request) => {
                self.standalone_requests.lock().push(request);
                Ok(Reply::Done)
            }
            _ => Err(CallError::NotHere),
        }
    }

    async fn history(&self, _run: &RunKey, read: HistoryRead) -> Result<Vec<Bytes>, CallError> {
        let holds = |row: &&Vec<i64>| row.iter().any(|id| (read.from..=read.to).contains(id));
        let mut rows: Vec<&Vec<i64>> = self.rows.iter().filter(holds).collect();
        if read.order == Order::Backward {
            rows.reverse();
        }
        let encoded = |row: &Vec<i64>| {
            let events = row.iter().map(|id| event(*id)).collect();
            Bytes::from(History { events }.encode_to_vec())
        };
        Ok(rows.into_iter().take(read.rows_max).map(encoded).collect())
    }

    async fn complete_nexus_operation(&self, _: Completion) -> Result<NexusOutcome, CallError> {
        Ok(NexusOutcome::Accepted)
    }
}

#[tonic::async_trait]
impl Metadata for Fake {
    fn info(&self) -> ClusterInfo {
        ClusterInfo { cluster_name: "active".into(), shards: 4, ..ClusterInfo::default() }
    }

    fn state(&self) -> Arc<Cluster> {
        Arc::new(self.cluster.lock().clone())
    }

    async fn refresh(&self) -> Result<(), CallError> {
        for namespace in self.unapplied.lock().drain(..) {
            cluster::apply(&mut self.cluster.lock(), &Record::Namespace(namespace));
        }
        Ok(())
    }

    async fn change(&self, request: cluster::Request) -> Result<cluster::Reply, CallError> {
        let (mut state, limits) = (self.cluster.lock(), Limits::default());
        let (records, reply) = cluster::decide(
            &state,
            &request,
            &DecisionContext::new(self.now(), state.version, &limits),
        )?;
        records.iter().for_each(|record| cluster::apply(&mut state, record));
        Ok(reply)
    }
}

#[tonic::async_trait]
impl Matching for Fake {
    async fn poll_workflow_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<WorkflowTaskReply>>, CallError> {
        let deadline = poll.deadline;
        self.polls.lock().push(poll);
        match &self.task {
            Some(task) => Ok(Some(Box::new(task.clone()))),
            None => {
                sleep_until(deadline - Duration::from_secs(1)).await;
                Ok(None)
            }
        }
    }

    async fn poll_activity_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<PollActivityTaskQueueResponse>>, CallError> {
        self.polls.lock().push(poll);
        pending().await
    }

    async fn poll_nexus_task(
        &self,
        poll: Poll,
    ) -> Result<Option<Box<PollNexusTaskQueueResponse>>, CallError> {
        self.polls.lock().push(poll);
        pending().await
    }

    fn begin_delivery(&self) -> DeliveryId {
        let number = everlog_common::random::seed() % DeliveryId::NUMBERS;
        DeliveryId { origin: NodeId::new(1), number }
    }

    fn add_to_delivery(&self, _: DeliveryId, _: &[u8]) {}

    fn finish_delivery(&self, _: DeliveryId) {}

    fn abandon_delivery(&self, id: DeliveryId) {
        self.abandoned.lock().push(id);
    }

    fn report_unreadable_task(&self, _: &RunKey) {}

    async fn respond_nexus_task(&self, _: &NamespaceId, _: u64, _: NexusTaskOutcome) -> bool {
        false
    }

    async fn dispatch_nexus_task(
        &self,
        _: &NamespaceId,
        _: &str,
        _: NexusRequest,
        _: Duration,
    ) -> NexusTaskOutcome {
        NexusTaskOutcome::TimedOut
    }

    async fn describe_task_queue(
        &self,
        _namespace_id: &NamespaceId,
        _request: DescribeTaskQueueRequest,
    ) -> Result<DescribeTaskQueueResponse, CallError> {
        Ok(DescribeTaskQueueResponse::default())
    }

    async fn describe_versions(
        &self,
        _: QueueKey,
    ) -> Result<BTreeMap<Option<WorkerVersion>, Description>, CallError> {
        Ok(BTreeMap::new())
    }
}

#[tonic::async_trait]
impl crate::backend::Load for Fake {
    async fn top(
        &self,
        _: &[Arc<everlog_engine::cluster::Namespace>],
        _: Option<String>,
        _: usize,
    ) -> everlog_proto::inspect::v1::GetTopResponse {
        Default::default()
    }

    async fn time_series(&self, _: u32) -> everlog_proto::inspect::v1::GetTimeSeriesResponse {
        Default::default()
    }
}

#[tonic::async_trait]
impl Versioning for Fake {
    fn deployment(&self, _key: &DeploymentKey) -> Option<Arc<DeploymentState>> {
        None
    }

    fn count_deployments(&self, _: &NamespaceId) -> usize {
        0
    }

    async fn list_deployments(
        &self,
        _namespace_id: &NamespaceId,
    ) -> Result<Vec<Arc<DeploymentState>>, CallError> {
        Ok(self.deployments.lock().clone())
    }

    async fn await_routing(&self, _: &DeploymentKey) -> bool {
        true
    }

    async fn queue_stats(
        &self,
        _: &NamespaceId,
        _: &WorkerVersion,
        _: &PolledQueue,
    ) -> Result<VersionedQueueStats, CallError> {
        Ok(VersionedQueueStats::default())
    }
}

#[tonic::async_trait]
impl Usage for Fake {
    async fn usage(&self, _: &[Arc<Namespace>], _: bool) -> inspect::GetUsageResponse {
        Default::default()
    }

    async fn largest_histories(
        &self,
        _: &[Arc<Namespace>],
        _: usize,
    ) -> inspect::ListLargestHistoriesResponse {
        Default::default()
    }
}

#[tonic::async_trait]
impl Waits for Fake {
    async fn explain(
        &self,
        _: &Namespace,
        _: &str,
        _: &str,
    ) -> Result<inspect::Explanation, CallError> {
        Err(CallError::Lost)
    }

    async fn explain_schedule(
        &self,
        _: &Namespace,
        _: &str,
    ) -> Result<inspect::Explanation, CallError> {
        Err(CallError::Lost)
    }

    fn record_rejection(&self, _: WorkflowKey, _: Subject, _: &str, _: &str) {}

    async fn problems(&self, _: &[Arc<Namespace>], _: Duration) -> inspect::ListProblemsResponse {
        Default::default()
    }

    async fn concurrency_limits(
        &self,
        _: &[Arc<Namespace>],
        _: &str,
    ) -> inspect::ListConcurrencyLimitsResponse {
        Default::default()
    }
}

#[tonic::async_trait]
impl Workers for Fake {
    fn record_heartbeats(&self, _: &NamespaceId, _: &[WorkerHeartbeat]) {}

    async fn list_workers(
        &self,
        _: &NamespaceId,
        _: &WorkerFilter,
        _: Option<String>,
        _: usize,
    ) -> WorkerPage {
        WorkerPage::default()
    }

    async fn count_workers(&self, _: &NamespaceId, _: &WorkerFilter) -> i64 {
        0
    }

    async fn describe_worker(
        &self,
        _namespace_id: &NamespaceId,
        key: &str,
    ) -> Result<WorkerHeartbeat, CallError> {
        Err(Reject::NotFound(format!("Worker {key} not found")).into())
    }

    async fn shutdown_worker(&self, _: WorkerShutdown) {}

    fn leases(&self) -> &LocalLeases {
        &self.leases
    }
}

#[tonic::async_trait]
impl Visibility for Fake {
    async fn list(
        &self,
        _: ListKind,
        _: &NamespaceId,
        query: &str,
        page_size: usize,
        _: &[u8],
    ) -> Result<ListPage, CallError> {
        self.queries.lock().push(format!("{query} | {page_size}"));
        Ok(ListPage::default())
    }

    async fn count(&self, _: ListKind, _: &NamespaceId, _: &str) -> Result<Counts, CallError> {
        panic!("injected panic")
    }

    async fn stored_bytes(&self, _namespace_id: &NamespaceId) -> Result<u64, CallError> {
        Ok(0)
    }
}

#[tonic::async_trait]
impl EventLog for Fake {
    async fn set_retention(&self, _: &NamespaceId, _: Duration) -> Result<(), CallError> {
        Err(CallError::NotHere)
    }

    async fn read(&self, _: &Query) -> Result<Page, CallError> {
        Err(CallError::NotHere)
    }
}

/// Encodes and signs a task token.
pub fn signed(token: &TaskToken) -> Vec<u8> {
    let mut bytes = token.encode();
    Signer::of(&Cluster::initial(1)).sign(&mut bytes);
    bytes
}
