//! The worker: polls task queues, runs workflows and activities, and reports their results.
//!
//! A worker holds no durable state. It may be killed at any time; the server then dispatches its
//! tasks to another worker. Its cache of recent workflow runs only avoids replays.
//!
//! Workflows run on dedicated threads without an async runtime, so that code that needs one fails
//! immediately instead of in a later [`replay`](crate::replay). Activities run on the caller's
//! runtime.

mod activities;
mod cache;
mod flow;
mod heartbeat;
mod leases;
mod locals;
mod operations;
mod poll;
mod problems;
mod publishing;
mod registry;
mod scaling;
mod shared;
mod status;
mod threads;
mod workflows;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use everlog_proto::api::deployment::v1::WorkerDeploymentOptions;
use everlog_proto::api::enums::v1::{
    TaskQueueType, VersioningBehavior, WorkerStatus, WorkerVersioningMode,
};
use everlog_proto::api::namespace::v1::namespace_info::Capabilities;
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
use flow::Windows;
use leases::Renewer;
use problems::Problems;
#[doc(hidden)]
pub use problems::TestHooks;
pub use registry::Registry;
use scaling::Scaling;
use shared::{AbortOnDrop, Phase, Shared, Slots};
use threads::{ABANDONED_MAX, ThreadPool};

const CONCURRENT_DEFAULT: usize = 100;
const CONCURRENT_MAX: usize = 1_000_000;
/// One slot each for the normal and the sticky queue, so that neither starves the other.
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
/// Time for activities to react to cancellation after the shutdown grace period.
const CANCEL_GRACE: Duration = Duration::from_secs(1);
/// Time for reporting the tasks that have not reacted.
const HAND_BACK_MAX: Duration = Duration::from_secs(5);
const SHUTDOWN_CALL_MAX: Duration = Duration::from_secs(2);

/// A builder for a worker; [`Worker::run`] and [`Worker::run_until`] run it.
pub struct Worker {
    client: Client,
    queue: String,
    instance: String,
    registry: Registry,
    /// The registry came from the caller, who may add to it later.
    is_shared: bool,
    /// A description of a duplicate registration, if there was one.
    duplicate: Option<String>,
    workflow_slots: usize,
    activity_slots: usize,
    version: Option<Version>,
    operation_slots: usize,
    cache: Capacity,
    sticky_timeout: Duration,
    threads: usize,
    is_lockstep: bool,
    workflow_pollers: Option<usize>,
    activity_pollers: Option<usize>,
    grace: Duration,
    problems: Problems,
}

/// The worker deployment version.
#[derive(Debug, Clone)]
struct Version {
    deployment: String,
    build_id: String,
    /// Workflows stay on the version they started on.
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

    /// `is_pinned` is the choice of the workflow type, if it has made one.
    fn behavior(&self, is_pinned: Option<bool>) -> VersioningBehavior {
        if is_pinned.unwrap_or(self.is_pinned) {
            VersioningBehavior::Pinned
        } else {
            VersioningBehavior::AutoUpgrade
        }
    }
}

/// The reason a worker failed to start or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The namespace does not exist, or this client may not use it.
    #[error("the worker cannot start: {0}")]
    Start(#[source] ClientError),
    /// Nothing was registered.
    #[error("the worker has neither workflows nor activities")]
    Empty,
    /// A thread could not be spawned.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
    /// Two workflows, activities or dependencies were registered under one name.
    #[error("{0} is registered twice")]
    Duplicate(String),
    /// Too many workflows are blocking their threads. The process must be restarted.
    #[error(
        "more than {ABANDONED_MAX} workflows are blocking their threads; restart the worker process"
    )]
    Blocked,
}

impl Worker {
    /// Creates a worker for a task queue.
    #[doc = example!(r#"Worker::new(&client, "orders").workflow(order).activity(charge).run().await?;"#)]
    pub fn new(client: &Client, queue: impl Into<String>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            client: client.clone(),
            queue: queue.into(),
            instance: uuid::Uuid::new_v4().simple().to_string(),
            registry: Registry::new(),
            is_shared: false,
            duplicate: None,
            workflow_slots: CONCURRENT_DEFAULT,
            activity_slots: CONCURRENT_DEFAULT,
            version: None,
            operation_slots: CONCURRENT_DEFAULT,
            cache: CACHE_DEFAULT,
            sticky_timeout: STICKY_TIMEOUT_DEFAULT,
            threads: cores.min(WORKFLOW_THREADS_MAX),
            is_lockstep: false,
            workflow_pollers: None,
            activity_pollers: None,
            grace: GRACE_DEFAULT,
            problems: Problems::default(),
        }
    }

    /// Uses a shared registry, including workflows and activities that are added to it later.
    #[doc = example!("worker.registry(&registry).run().await?;")]
    pub fn registry(mut self, registry: &Registry) -> Self {
        self.registry = registry.clone();
        self.is_shared = true;
        self
    }

    /// Registers a workflow.
    #[doc = example!("worker.workflow(order).run().await?;")]
    pub fn workflow<W: Workflow>(self, workflow: impl FnOnce() -> W) -> Self {
        let is_new = self.registry.workflow(workflow);
        self.check_new(is_new, || format!("a workflow named {:?}", W::NAME))
    }

    /// Registers an activity.
    #[doc = example!("worker.activity(charge).run().await?;")]
    pub fn activity<A: Activity>(self, activity: impl FnOnce() -> A) -> Self {
        let is_new = self.registry.activity(activity);
        self.check_new(is_new, || format!("an activity named {:?}", A::NAME))
    }

    /// Registers a synchronous Nexus operation, whose result is the return value of `handle`. The
    /// server retries retryable errors.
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
        self.check_new(is_new, || format!("an operation named {name:?} of {service:?}"))
    }

    /// Registers an asynchronous Nexus operation backed by a workflow with one argument. `id`
    /// derives the workflow id from the input. While that workflow is running, other operations
    /// with the same id fail with the kind `AlreadyStarted`.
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
        self.check_new(is_new, || format!("an operation named {name:?} of {service:?}"))
    }

    /// Registers a dependency of activities, such as a connection pool. `acx.dep::<T>()` looks it
    /// up by type.
    #[doc = example!(
        "struct Bank;",
        "worker.activity(charge).dep(Bank).run().await?;"
    )]
    pub fn dep<T: Send + Sync + 'static>(self, value: T) -> Self {
        let is_new = self.registry.dep(value);
        self.check_new(is_new, || format!("a dependency of type {}", std::any::type_name::<T>()))
    }

    fn check_new(mut self, is_new: bool, what: impl FnOnce() -> String) -> Self {
        if !is_new {
            self.duplicate = Some(what());
        }
        self
    }

    /// Sets both [`Worker::max_workflow_tasks`] and [`Worker::max_activities`].
    #[doc = example!("worker.max_concurrent(500).run().await?;")]
    pub fn max_concurrent(self, count: usize) -> Self {
        self.max_workflow_tasks(count).max_activities(count)
    }

    /// Sets the maximum number of concurrent workflow tasks. Defaults to 100; at least 2.
    #[doc = example!("worker.max_workflow_tasks(20).run().await?;")]
    pub fn max_workflow_tasks(mut self, count: usize) -> Self {
        self.workflow_slots = count.clamp(WORKFLOW_SLOTS_MIN, CONCURRENT_MAX);
        self
    }

    /// Sets the maximum number of concurrent activities. Defaults to 100.
    #[doc = example!("worker.max_activities(4).run().await?;")]
    pub fn max_activities(mut self, count: usize) -> Self {
        self.activity_slots = count.clamp(1, CONCURRENT_MAX);
        self
    }

    /// Sets the maximum number of concurrent Nexus tasks. Defaults to 100.
    #[doc = example!("worker.max_operations(10).run().await?;")]
    pub fn max_operations(mut self, count: usize) -> Self {
        self.operation_slots = count.clamp(1, CONCURRENT_MAX);
        self
    }

    /// Sets the worker deployment version. The worker receives tasks once that version is made
    /// current (`temporal worker deployment set-current-version`). Workflows auto-upgrade to the
    /// current version unless they are [`pinned`](Worker::pinned).
    #[doc = example!(r#"worker.version("billing", "1.4.0").run().await?;"#)]
    pub fn version(mut self, deployment: impl Into<String>, build_id: impl Into<String>) -> Self {
        let is_pinned = self.version.is_some_and(|version| version.is_pinned);
        self.version =
            Some(Version { deployment: deployment.into(), build_id: build_id.into(), is_pinned });
        self
    }

    /// Pins workflows to the version they started on. Call it after [`Worker::version`].
    /// `#[workflow(pinned)]` and `#[workflow(auto_upgrade)]` decide that for one workflow type
    /// instead.
    #[doc = example!(r#"worker.version("billing", "1.4.0").pinned().run().await?;"#)]
    pub fn pinned(mut self) -> Self {
        if let Some(version) = &mut self.version {
            version.is_pinned = true;
        }
        self
    }

    /// Sets the maximum number of cached workflow runs. Defaults to 1,000. With 0, every task
    /// replays the whole history.
    #[doc = example!("worker.cached_runs(10_000).run().await?;")]
    pub fn cached_runs(mut self, count: usize) -> Self {
        self.cache.runs = count;
        self
    }

    /// Sets the maximum total history size of the cached runs, in bytes, as a proxy for their
    /// memory use. Defaults to 256 MiB. Each workflow thread gets an equal share, and keeps one run
    /// regardless of its size.
    #[doc = example!("worker.cached_bytes(64 << 20).run().await?;")]
    pub fn cached_bytes(mut self, bytes: usize) -> Self {
        self.cache.bytes = bytes;
        self
    }

    /// Sets the schedule-to-start timeout of the sticky queue, after which any worker may receive
    /// the task. Defaults to 10 seconds. A shorter timeout recovers sooner from a crashed worker; a
    /// longer one avoids replays under load.
    #[doc = example!("worker.sticky_timeout(Duration::from_secs(2)).run().await?;")]
    pub fn sticky_timeout(mut self, timeout: Duration) -> Self {
        self.sticky_timeout = timeout;
        self
    }

    /// Blocks the runtime while workflow code runs, which makes the worker deterministic in a
    /// simulation. A workflow that blocks its thread is then not detected.
    #[doc(hidden)]
    pub fn lockstep(mut self) -> Self {
        self.is_lockstep = true;
        self
    }

    /// Sets the number of workflow threads. Defaults to the number of cores, at most 4.
    #[doc = example!("worker.threads(8).run().await?;")]
    pub fn threads(mut self, count: usize) -> Self {
        self.threads = count.max(1);
        self
    }

    /// Sets a fixed number of concurrent workflow and activity pollers, each capped at half of its
    /// slots. By default the pollers autoscale with the backlog, from 6 (workflow) and 5 (activity)
    /// up to 64 per queue.
    #[doc = example!("worker.pollers(3, 2).run().await?;")]
    pub fn pollers(mut self, workflow: usize, activity: usize) -> Self {
        self.workflow_pollers = Some(workflow);
        self.activity_pollers = Some(activity);
        self
    }

    /// Sets the graceful shutdown period, after which running activities are cancelled. A second
    /// later, those that still run are dropped, and their attempts fail with the retryable kind
    /// `WorkerShutdown`. Defaults to 10 seconds.
    #[doc = example!("worker.grace(MINUTE).run().await?;")]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Sets a callback that receives a readable message for each problem: a failed task, activity
    /// attempt or poll, a response that the server rejects, an unregistered name, an undecodable
    /// payload. Most are retried indefinitely, so without monitoring their workflows appear to
    /// hang. The callback must not block.
    ///
    /// Problems are also logged with `tracing`; with neither a subscriber nor a callback they go to
    /// stderr. Similar ones are limited to five a minute, and the rest are only logged at the debug
    /// level.
    #[doc = example!(r#"worker.on_error(|error| eprintln!("alert: {error}")).run().await?;"#)]
    pub fn on_error(mut self, callback: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.problems.on_error = Some(Arc::new(callback));
        self
    }

    /// For `everlog-testing`: installs its hooks, and shortens the retry backoff of local
    /// activities.
    #[doc(hidden)]
    pub fn under_test(mut self, hooks: Arc<dyn TestHooks>) -> Self {
        self.problems.test = Some(hooks);
        self
    }

    /// For `everlog-testing`: the `worker_instance_key` in the polls of this worker.
    #[doc(hidden)]
    pub fn instance_key(&self) -> &str {
        &self.instance
    }

    /// Runs until SIGINT or SIGTERM, then shuts down gracefully as [`Worker::run_until`] does.
    #[doc = example!("worker.workflow(order).activity(charge).run().await?;")]
    pub async fn run(self) -> Result<(), WorkerError> {
        self.run_until(shutdown_signal()?).await
    }

    /// Runs until `stop` is ready, then stops polling, finishes the tasks in flight, and returns.
    /// If the cluster is unavailable, the worker keeps retrying.
    ///
    /// Dropping the future instead aborts all tasks immediately, as a crash would.
    #[doc = example!("worker.run_until(tokio::time::sleep(MINUTE)).await?;")]
    pub async fn run_until(self, stop: impl Future<Output = ()>) -> Result<(), WorkerError> {
        self.run_during(stop).await
    }

    /// Like [`Worker::run_until`], but returns the output of `stop`.
    #[doc = example!("let paid = worker.run_during(handle.result()).await??;")]
    pub async fn run_during<T>(self, stop: impl IntoFuture<Output = T>) -> Result<T, WorkerError> {
        let mut kinds = self.registry.kinds();
        if self.is_shared {
            kinds.extend([TaskQueueType::Workflow, TaskQueueType::Activity]);
        }
        if kinds.is_empty() {
            return Err(WorkerError::Empty);
        }
        if let Some(duplicate) = self.duplicate {
            return Err(WorkerError::Duplicate(duplicate));
        }

        let mut stop = std::pin::pin!(stop.into_future());
        let (capabilities, renewer) = tokio::select! {
            joined = self.join() => joined?,
            value = &mut stop => return Ok(value),
        };

        let grace = self.grace;
        let workflow_pollers = self.workflow_pollers;
        let activity_pollers = self.activity_pollers;
        let shared = self.into_shared(&capabilities, renewer.as_ref())?;
        let _guard = AbortOnDrop(Arc::clone(&shared));
        let mut pollers = spawn_pollers(&shared, &kinds, workflow_pollers, activity_pollers);
        tracing::info!(
            queue = shared.queue,
            identity = shared.client.pool.identity,
            "worker started"
        );

        let outcome = tokio::select! {
            value = stop => Ok(value),
            () = shared.threads.wait_too_many_blocked() => Err(WorkerError::Blocked),
        };

        tracing::info!(queue = shared.queue, "worker stopping");
        shared.phase.send_replace(Phase::Stopping);
        tokio::join!(shared.notify_shutdown(&kinds), async {
            while pollers.join_next().await.is_some() {}
        });
        shared.drain(grace).await;
        outcome
    }

    /// Waits for the cluster, and begins to renew leases if it grants them.
    async fn join(&self) -> Result<(Capabilities, Option<Renewer>), WorkerError> {
        let capabilities = self.check_namespace().await?;
        let renewer = if capabilities.worker_heartbeats {
            Renewer::start(&self.client, &self.instance, self.is_lockstep).await
        } else {
            None
        };
        Ok((capabilities, renewer))
    }

    /// Waits for the cluster and checks that the namespace exists. Returns its capabilities.
    async fn check_namespace(&self) -> Result<Capabilities, WorkerError> {
        let mut backoff = Backoff::new(START_WAIT, START_WAIT_MAX);
        loop {
            let request = DescribeNamespaceRequest {
                namespace: self.client.namespace().to_owned(),
                ..Default::default()
            };
            let error = match rpc!(self.client.pool, Plan::quick(), describe_namespace, request) {
                Ok(response) => {
                    let capabilities = response.namespace_info.and_then(|info| info.capabilities);
                    return Ok(capabilities.unwrap_or_default());
                }
                Err(error) => error,
            };

            match error.code() {
                Some(Code::Unimplemented) => return Ok(Capabilities::default()),
                Some(
                    Code::NotFound
                    | Code::PermissionDenied
                    | Code::Unauthenticated
                    | Code::InvalidArgument,
                ) => return Err(WorkerError::Start(error)),
                _ => self.problems.request_failed(
                    "yet start the worker of task queue",
                    &self.queue,
                    &error,
                ),
            }
            tokio::time::sleep(backoff.wait()).await;
        }
    }

    fn into_shared(
        self,
        capabilities: &Capabilities,
        renewer: Option<&Renewer>,
    ) -> Result<Arc<Shared>, WorkerError> {
        let threads = ThreadPool::start(
            self.registry.clone(),
            self.problems.clone(),
            self.is_lockstep,
            self.threads,
            self.cache,
        )?;

        let instance = self.instance;
        let sticky_queue = (self.cache.runs > 0).then(|| format!("{}-{instance}", self.queue));
        Ok(Arc::new(Shared {
            client: self.client,
            queue: self.queue,
            sticky_queue,
            sticky_timeout: self.sticky_timeout,
            instance,
            completes_polls: capabilities.worker_poll_complete_on_shutdown,
            // A simulation must not depend on the host or the process.
            heartbeats_since: (capabilities.worker_heartbeats && !self.is_lockstep)
                .then(SystemTime::now),
            leases: renewer.map(|renewer| Arc::clone(&renewer.leases)),
            threads,
            registry: self.registry,
            version: self.version,
            workflow_slots: Slots::new(self.workflow_slots),
            activity_slots: Slots::new(self.activity_slots),
            operation_slots: Slots::new(self.operation_slots),
            phase: watch::Sender::new(Phase::Running),
            problems: self.problems,
            windows: Windows::default(),
        }))
    }
}

/// Starts the pollers for these kinds of tasks. A count of `None` scales with the load.
///
/// Neither generic nor `async`, so that the worker is compiled once, here, and not again in each
/// program.
fn spawn_pollers(
    shared: &Arc<Shared>,
    kinds: &[TaskQueueType],
    workflow_pollers: Option<usize>,
    activity_pollers: Option<usize>,
) -> JoinSet<()> {
    let mut pollers = JoinSet::new();
    pollers.spawn(status::report(Arc::clone(shared)));
    let each = |min, fixed, slots: &Slots| {
        let scaling = Arc::new(Scaling::new(min, fixed, slots.count));
        std::iter::repeat_n((Arc::clone(shared), Arc::clone(&scaling)), scaling.max).enumerate()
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
        for (at, (shared, scaling)) in
            each(ACTIVITY_POLLERS, activity_pollers, &shared.activity_slots)
        {
            pollers.spawn(poll::activities(shared, scaling, at));
        }
    }

    if kinds.contains(&TaskQueueType::Nexus) {
        for (at, (shared, scaling)) in each(OPERATION_POLLERS, None, &shared.operation_slots) {
            pollers.spawn(poll::operations(shared, scaling, at));
        }
    }
    pollers
}

/// Resolves on SIGINT or SIGTERM.
fn shutdown_signal() -> std::io::Result<impl Future<Output = ()>> {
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
    /// Sends `ShutdownWorker`, so that the server stops using the sticky queue and completes
    /// outstanding polls.
    async fn notify_shutdown(&self, kinds: &[TaskQueueType]) {
        let request = ShutdownWorkerRequest {
            namespace: self.client.namespace().to_owned(),
            sticky_task_queue: self.sticky_queue.clone().unwrap_or_default(),
            identity: self.client.pool.identity.clone(),
            reason: "graceful shutdown".into(),
            worker_heartbeat: status::heartbeat(self, WorkerStatus::Shutdown),
            worker_instance_key: self.instance.clone(),
            task_queue: self.queue.clone(),
            task_queue_types: kinds.iter().map(|kind| *kind as i32).collect(),
        };

        let plan = Plan::slow(SHUTDOWN_CALL_MAX, SHUTDOWN_CALL_MAX);
        if let Err(error) = rpc!(self.client.pool, plan, shutdown_worker, request) {
            tracing::debug!(%error, "ShutdownWorker failed");
        }
    }

    /// Waits for running tasks. Those that exceed `grace` are cancelled, and then handed back.
    async fn drain(&self, grace: Duration) {
        let idle = async {
            for slots in [&self.workflow_slots, &self.activity_slots, &self.operation_slots] {
                slots.wait_idle().await;
            }
        };
        tokio::pin!(idle);
        if tokio::time::timeout(grace, &mut idle).await.is_ok() {
            return;
        }

        tracing::warn!(?grace, "tasks are still running after the grace period, and are cancelled");
        self.phase.send_replace(Phase::Cancelling);
        if tokio::time::timeout(CANCEL_GRACE, &mut idle).await.is_ok() {
            return;
        }

        self.phase.send_replace(Phase::HandingBack);
        let _ = tokio::time::timeout(HAND_BACK_MAX, &mut idle).await;
    }
}
