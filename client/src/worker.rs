//! The worker: asks the cluster for tasks, runs workflows and activities, and reports what came of them.
//!
//! A worker keeps nothing that would be missed. It may be killed at any moment; the cluster then gives its
//! tasks to another one. What it caches, the state of workflows it has run lately, only saves replays.
//!
//! Workflows run on threads of their own, without an async runtime, so that code that would not survive a
//! replay fails at once (see [`replay`](crate::replay)). Activities run on the runtime of the caller.

mod activities;
mod cache;
mod heartbeat;
mod lane;
mod locals;
mod operations;
mod poll;
mod registry;
mod scaling;
mod shared;
mod workflows;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use everlog_proto::api::deployment::v1::WorkerDeploymentOptions;
use everlog_proto::api::enums::v1::{TaskQueueType, VersioningBehavior, WorkerVersioningMode};
use everlog_proto::api::workflowservice::v1::{DescribeNamespaceRequest, ShutdownWorkerRequest};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

use crate::activity::Activity;
use crate::client::{Client, Plan, rpc};
use crate::error::{ClientError, Error};
use crate::retry::Backoff;
use crate::workflow::Workflow;
use cache::Capacity;
use lane::{LEFT_BEHIND_MAX, Lanes};
pub use registry::Registry;
use scaling::Scaling;
use shared::{EndWithMe, Phase, Shared, Slots};

const CONCURRENT_DEFAULT: usize = 100;
const CONCURRENT_MAX: usize = 1_000_000;
/// Workflow tasks come from two queues, and neither may keep the other waiting.
const WORKFLOW_SLOTS_MIN: usize = 2;
const CACHE_DEFAULT: Capacity = Capacity { runs: 1_000, bytes: 256 << 20 };
const STICKY_TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
const GRACE_DEFAULT: Duration = Duration::from_secs(10);
const WORKFLOW_THREADS_MAX: usize = 4;
const NORMAL_POLLERS: usize = 2;
const STICKY_POLLERS: usize = 4;
const ACTIVITY_POLLERS: usize = 5;
const OPERATION_POLLERS: usize = 2;
const START_WAIT: Duration = Duration::from_millis(200);
const START_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long activities get to notice that the worker gives them up.
const CANCEL_GRACE: Duration = Duration::from_secs(1);
const SHUTDOWN_CALL_MAX: Duration = Duration::from_secs(2);

/// A worker that is being set up; [`Worker::run_until`] runs it.
pub struct Worker {
    client: Client,
    queue: String,
    registry: Registry,
    /// It was given, and may get more.
    is_shared: bool,
    /// What was registered a second time.
    twice: Option<String>,
    workflow_slots: usize,
    activity_slots: usize,
    version: Option<Version>,
    operation_slots: usize,
    cache: Capacity,
    sticky_timeout: Duration,
    threads: usize,
    workflow_pollers: Option<usize>,
    activity_pollers: Option<usize>,
    grace: Duration,
    on_trouble: Option<OnTrouble>,
}

/// The version of the code that a worker runs.
#[derive(Debug, Clone)]
struct Version {
    deployment: String,
    build_id: String,
    /// Its workflows stay with it.
    is_pinned: bool,
}

impl Version {
    fn to_wire(&self) -> WorkerDeploymentOptions {
        WorkerDeploymentOptions {
            deployment_name: self.deployment.clone(),
            build_id: self.build_id.clone(),
            worker_versioning_mode: WorkerVersioningMode::Versioned as i32,
        }
    }

    fn behavior(&self) -> VersioningBehavior {
        if self.is_pinned { VersioningBehavior::Pinned } else { VersioningBehavior::AutoUpgrade }
    }
}

/// Whoever wants to know of trouble.
type OnTrouble = Arc<dyn Fn(&str) + Send + Sync>;

/// Why a worker stopped although nobody asked it to.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The namespace does not exist, or this client may not use it.
    #[error("the worker cannot start: {0}")]
    Start(#[source] ClientError),
    /// Nothing was registered.
    #[error("the worker has neither workflows nor activities")]
    Empty,
    /// The operating system gave no thread.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// Two workflows, activities or dependencies were registered under one name.
    #[error("{0} is registered twice")]
    Twice(String),
    /// Too many workflows block their threads for good. The process has to be started anew.
    #[error(
        "more than {LEFT_BEHIND_MAX} workflows block their threads; this process can run no more of them"
    )]
    Blocked,
}

impl Worker {
    /// A worker for a task queue.
    #[doc = example!(r#"Worker::new(&client, "orders").workflow(order).activity(charge).run().await?;"#)]
    pub fn new(client: &Client, queue: impl Into<String>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            client: client.clone(),
            queue: queue.into(),
            registry: Registry::new(),
            is_shared: false,
            twice: None,
            workflow_slots: CONCURRENT_DEFAULT,
            activity_slots: CONCURRENT_DEFAULT,
            version: None,
            operation_slots: CONCURRENT_DEFAULT,
            cache: CACHE_DEFAULT,
            sticky_timeout: STICKY_TIMEOUT_DEFAULT,
            threads: cores.min(WORKFLOW_THREADS_MAX),
            workflow_pollers: None,
            activity_pollers: None,
            grace: GRACE_DEFAULT,
            on_trouble: None,
        }
    }

    /// Runs the workflows and activities in a registry, also those that are added to it later.
    #[doc = example!("worker.registry(&registry).run().await?;")]
    pub fn registry(mut self, registry: &Registry) -> Self {
        self.registry = registry.clone();
        self.is_shared = true;
        self
    }

    /// Runs this workflow.
    #[doc = example!("worker.workflow(order).run().await?;")]
    pub fn workflow<W: Workflow>(self, workflow: impl FnOnce() -> W) -> Self {
        let is_new = self.registry.workflow(workflow);
        self.once(is_new, || format!("a workflow named {:?}", W::NAME))
    }

    /// Runs this activity.
    #[doc = example!("worker.activity(charge).run().await?;")]
    pub fn activity<A: Activity>(self, activity: impl FnOnce() -> A) -> Self {
        let is_new = self.registry.activity(activity);
        self.once(is_new, || format!("an activity named {:?}", A::NAME))
    }

    /// Carries out a Nexus operation, whose result is what `handle` returns. An error that allows another attempt is
    /// tried again by the cluster.
    #[doc = example!(
        r#"let worker = worker.operation("shop", "price", |_, item: String| async move { Ok(item.len()) });"#
    )]
    pub fn operation<In, Out, F>(
        self,
        service: &str,
        name: &str,
        handle: impl Fn(Client, In) -> F + Send + Sync + 'static,
    ) -> Self
    where
        In: DeserializeOwned,
        Out: Serialize,
        F: Future<Output = Result<Out, Error>> + Send + 'static,
    {
        let is_new = self.registry.operation(service, name, operations::immediate(handle));
        self.once(is_new, || format!("an operation named {name:?} of {service:?}"))
    }

    /// Carries out a Nexus operation by a workflow with one argument, whose id follows from its input. While a workflow
    /// with that id is running, another operation with it fails, with the kind `AlreadyStarted`.
    #[doc = example!(
        "let worker = worker.workflow(order);",
        r#"let worker = worker.workflow_operation("shop", "order", order, |cents| format!("order-{cents}"));"#
    )]
    pub fn workflow_operation<W: Workflow>(
        self,
        service: &str,
        name: &str,
        _: impl FnOnce() -> W,
        id: impl Fn(&W::Input) -> String + Send + Sync + 'static,
    ) -> Self
    where
        W::Input: DeserializeOwned + Send + Sync,
    {
        let is_new = self.registry.operation(service, name, operations::by_workflow::<W>(id));
        self.once(is_new, || format!("an operation named {name:?} of {service:?}"))
    }

    /// Gives activities something they need, such as a connection: `acx.dep::<T>()` finds it by its type.
    #[doc = example!(
        "struct Bank;",
        "worker.activity(charge).dep(Bank).run().await?;"
    )]
    pub fn dep<T: Send + Sync + 'static>(self, value: T) -> Self {
        let is_new = self.registry.dep(value);
        self.once(is_new, || format!("a dependency of type {}", std::any::type_name::<T>()))
    }

    fn once(mut self, is_new: bool, what: impl FnOnce() -> String) -> Self {
        if !is_new {
            self.twice = Some(what());
        }
        self
    }

    /// How many activities, and how many workflow tasks, run at the same time.
    #[doc = example!("worker.max_concurrent(500).run().await?;")]
    pub fn max_concurrent(self, count: usize) -> Self {
        self.max_workflow_tasks(count).max_activities(count)
    }

    /// How many workflow tasks run at the same time; 100 if nothing is said, and 2 at least.
    #[doc = example!("worker.max_workflow_tasks(20).run().await?;")]
    pub fn max_workflow_tasks(mut self, count: usize) -> Self {
        self.workflow_slots = count.clamp(WORKFLOW_SLOTS_MIN, CONCURRENT_MAX);
        self
    }

    /// How many activities run at the same time; 100 if nothing is said.
    #[doc = example!("worker.max_activities(4).run().await?;")]
    pub fn max_activities(mut self, count: usize) -> Self {
        self.activity_slots = count.clamp(1, CONCURRENT_MAX);
        self
    }

    /// How many Nexus requests are handled at the same time; 100 if nothing is said.
    #[doc = example!("worker.max_operations(10).run().await?;")]
    pub fn max_operations(mut self, count: usize) -> Self {
        self.operation_slots = count.clamp(1, CONCURRENT_MAX);
        self
    }

    /// Says which version of which deployment this worker is. The cluster gives it tasks when that version is made the
    /// current one (`temporal worker deployment set-current-version`). Workflows move on to the next version then,
    /// unless they are [`pinned`](Worker::pinned).
    #[doc = example!(r#"worker.version("billing", "1.4.0").run().await?;"#)]
    pub fn version(mut self, deployment: impl Into<String>, build_id: impl Into<String>) -> Self {
        let is_pinned = self.version.is_some_and(|version| version.is_pinned);
        self.version = Some(Version { deployment: deployment.into(), build_id: build_id.into(), is_pinned });
        self
    }

    /// Workflows stay with the version on which they began. Call it after [`Worker::version`].
    #[doc = example!(r#"worker.version("billing", "1.4.0").pinned().run().await?;"#)]
    pub fn pinned(mut self) -> Self {
        if let Some(version) = &mut self.version {
            version.is_pinned = true;
        }
        self
    }

    /// How many workflows are kept between their tasks; 1,000 if nothing is said. 0 replays the whole history for each
    /// task.
    #[doc = example!("worker.cached_runs(10_000).run().await?;")]
    pub fn cached_runs(mut self, count: usize) -> Self {
        self.cache.runs = count;
        self
    }

    /// How many bytes the histories of these workflows may have together; 256 MiB if nothing is said. All that a
    /// workflow knows has come through its history. Each thread has an equal share, and keeps its last workflow
    /// whatever its size.
    #[doc = example!("worker.cached_bytes(64 << 20).run().await?;")]
    pub fn cached_bytes(mut self, bytes: usize) -> Self {
        self.cache.bytes = bytes;
        self
    }

    /// How long a task waits for the worker that keeps its workflow, before any worker may have it; ten
    /// seconds if nothing is said. Less brings the workflows of a dead worker back sooner, more spares
    /// replays while a worker is busy.
    #[doc = example!("worker.sticky_timeout(Duration::from_secs(2)).run().await?;")]
    pub fn sticky_timeout(mut self, timeout: Duration) -> Self {
        self.sticky_timeout = timeout;
        self
    }

    /// How many threads run workflows.
    #[doc = example!("worker.threads(8).run().await?;")]
    pub fn threads(mut self, count: usize) -> Self {
        self.threads = count.max(1);
        self
    }

    /// How many requests for tasks wait at the cluster at the same time, each kind up to half of its slots. If nothing
    /// is said, they follow the backlog: from 6 and 5 up to 64 for each queue.
    #[doc = example!("worker.pollers(3, 2).run().await?;")]
    pub fn pollers(mut self, workflow: usize, activity: usize) -> Self {
        self.workflow_pollers = Some(workflow);
        self.activity_pollers = Some(activity);
        self
    }

    /// How long running activities get to finish after the worker was told to stop.
    #[doc = example!("worker.grace(MINUTE).run().await?;")]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Hears, in words for people, of each workflow task that fails, and of each activity that is not registered.
    /// Both are tried again for ever, so without somebody who looks their workflows only seem to hang.
    #[doc = example!(r#"worker.on_trouble(|trouble| eprintln!("alarm: {trouble}")).run().await?;"#)]
    pub fn on_trouble(mut self, hear: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.on_trouble = Some(Arc::new(hear));
        self
    }

    /// Runs until the process is asked to end (SIGINT or SIGTERM), and then as [`Worker::run_until`] says.
    #[doc = example!("worker.workflow(order).activity(charge).run().await?;")]
    pub async fn run(self) -> Result<(), WorkerError> {
        self.run_until(asked_to_end()?).await
    }

    /// Runs until `stop` is ready, then takes no new tasks, finishes those it has, and returns. A
    /// cluster that does not answer is no reason to return: the worker waits for it to come back.
    ///
    /// If the future is dropped instead, everything ends at once, as if the process had died.
    #[doc = example!("worker.run_until(tokio::time::sleep(MINUTE)).await?;")]
    pub async fn run_until(self, stop: impl Future<Output = ()>) -> Result<(), WorkerError> {
        self.run_during(stop).await
    }

    /// [`Worker::run_until`] for a future with a value, which it returns.
    #[doc = example!("let paid = worker.run_during(handle.result()).await??;")]
    pub async fn run_during<T>(self, stop: impl IntoFuture<Output = T>) -> Result<T, WorkerError> {
        let mut kinds = self.registry.kinds();
        if self.is_shared {
            kinds.extend([TaskQueueType::Workflow, TaskQueueType::Activity]);
        }
        if kinds.is_empty() {
            return Err(WorkerError::Empty);
        }
        if let Some(twice) = self.twice {
            return Err(WorkerError::Twice(twice));
        }
        let mut stop = std::pin::pin!(stop.into_future());
        let ends_polls = tokio::select! {
            checked = self.check_namespace() => checked?,
            value = &mut stop => return Ok(value),
        };
        let grace = self.grace;
        let (workflow_pollers, activity_pollers) = (self.workflow_pollers, self.activity_pollers);
        let shared = self.into_shared(ends_polls)?;
        let _guard = EndWithMe(Arc::clone(&shared));
        let mut pollers = JoinSet::new();
        let each = |min, fixed, slots: &Slots| {
            let scaling = Arc::new(Scaling::new(min, fixed, slots.count));
            std::iter::repeat_n((Arc::clone(&shared), Arc::clone(&scaling)), scaling.max).enumerate()
        };
        if kinds.contains(&TaskQueueType::Workflow) {
            let queues = match shared.sticky_queue {
                Some(_) => vec![
                    (false, NORMAL_POLLERS, workflow_pollers.map(|all| all.div_ceil(3))),
                    (true, STICKY_POLLERS, workflow_pollers.map(|all| all - all.div_ceil(3))),
                ],
                None => vec![(false, NORMAL_POLLERS + STICKY_POLLERS, workflow_pollers)],
            };
            for (is_sticky, min, fixed) in queues {
                for (at, (shared, scaling)) in each(min, fixed, &shared.workflow_slots) {
                    pollers.spawn(poll::workflows(shared, scaling, at, is_sticky));
                }
            }
        }
        if kinds.contains(&TaskQueueType::Activity) {
            for (at, (shared, scaling)) in each(ACTIVITY_POLLERS, activity_pollers, &shared.activity_slots) {
                pollers.spawn(poll::activities(shared, scaling, at));
            }
        }
        if kinds.contains(&TaskQueueType::Nexus) {
            for (at, (shared, scaling)) in each(OPERATION_POLLERS, None, &shared.operation_slots) {
                pollers.spawn(poll::operations(shared, scaling, at));
            }
        }
        tracing::info!(queue = shared.queue, identity = shared.client.pool.identity, "the worker runs");
        let outcome = tokio::select! {
            value = stop => Ok(value),
            () = shared.lanes.are_blocked() => Err(WorkerError::Blocked),
        };
        tracing::info!(queue = shared.queue, "the worker stops");
        shared.phase.send_replace(Phase::Stopping);
        tokio::join!(shared.say_goodbye(&kinds), async { while pollers.join_next().await.is_some() {} });
        shared.drain(grace).await;
        outcome
    }

    /// Waits for the cluster, and asks whether the namespace is there. Says whether the cluster ends the
    /// polls of a worker that takes its leave.
    async fn check_namespace(&self) -> Result<bool, WorkerError> {
        let mut backoff = Backoff::new(START_WAIT, START_WAIT_MAX);
        loop {
            let request = DescribeNamespaceRequest {
                namespace: self.client.namespace().to_owned(),
                ..Default::default()
            };
            let error = match rpc!(self.client.pool, Plan::quick(), describe_namespace, request) {
                Ok(response) => {
                    let capabilities = response.namespace_info.and_then(|info| info.capabilities);
                    return Ok(capabilities.is_some_and(|can| can.worker_poll_complete_on_shutdown));
                }
                Err(error) => error,
            };
            match error.code() {
                Some(Code::Unimplemented) => return Ok(false),
                Some(
                    Code::NotFound | Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument,
                ) => return Err(WorkerError::Start(error)),
                _ => tracing::warn!(%error, "the worker waits for the cluster"),
            }
            tokio::time::sleep(backoff.wait()).await;
        }
    }

    fn into_shared(self, ends_polls: bool) -> Result<Arc<Shared>, WorkerError> {
        let lanes = Lanes::start(self.registry.clone(), self.threads, self.cache)?;
        let instance = uuid::Uuid::new_v4().simple().to_string();
        let sticky_queue = (self.cache.runs > 0).then(|| format!("{}-{instance}", self.queue));
        Ok(Arc::new(Shared {
            client: self.client,
            queue: self.queue,
            sticky_queue,
            sticky_timeout: self.sticky_timeout,
            instance,
            ends_polls,
            lanes,
            registry: self.registry,
            version: self.version,
            workflow_slots: Slots::new(self.workflow_slots),
            activity_slots: Slots::new(self.activity_slots),
            operation_slots: Slots::new(self.operation_slots),
            phase: watch::Sender::new(Phase::Running),
            on_trouble: self.on_trouble,
        }))
    }
}

/// Returns when the process is asked to end.
fn asked_to_end() -> std::io::Result<impl Future<Output = ()>> {
    #[cfg(unix)]
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    Ok(async move {
        #[cfg(unix)]
        tokio::select! {
            _ = tokio::signal::ctrl_c() => {}
            _ = terminate.recv() => {}
        }
        #[cfg(not(unix))]
        let _ = tokio::signal::ctrl_c().await;
    })
}

impl Shared {
    /// Tells the cluster not to keep tasks for this worker any more, and to end its polls.
    async fn say_goodbye(&self, kinds: &[TaskQueueType]) {
        let request = ShutdownWorkerRequest {
            namespace: self.client.namespace().to_owned(),
            sticky_task_queue: self.sticky_queue.clone().unwrap_or_default(),
            identity: self.client.pool.identity.clone(),
            reason: "graceful shutdown".into(),
            worker_instance_key: self.instance.clone(),
            task_queue: self.queue.clone(),
            task_queue_types: kinds.iter().map(|kind| *kind as i32).collect(),
            ..Default::default()
        };
        let plan = Plan::slow(SHUTDOWN_CALL_MAX, SHUTDOWN_CALL_MAX);
        if let Err(error) = rpc!(self.client.pool, plan, shutdown_worker, request) {
            tracing::debug!(%error, "the cluster did not take leave of this worker");
        }
    }

    /// Waits for what is running; what takes longer than `grace` is told to stop, and then dropped.
    async fn drain(&self, grace: Duration) {
        let idle = async {
            for slots in [&self.workflow_slots, &self.activity_slots, &self.operation_slots] {
                slots.are_free().await;
            }
        };
        tokio::pin!(idle);
        if tokio::time::timeout(grace, &mut idle).await.is_ok() {
            return;
        }
        tracing::warn!(?grace, "tasks are still running after the grace period, and are cancelled");
        self.phase.send_replace(Phase::Cancelling);
        let _ = tokio::time::timeout(CANCEL_GRACE, &mut idle).await;
    }
}
