//! The test environment.

use std::{
    future::ready,
    io,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};

use everlog_chaos::{Injector, Kind, Plan, Target as _};
use everlog_client::{
    Acx, Client, Replayer,
    activity::Activity,
    client::{Connect, Start},
    codec::Argument,
    workflow::Workflow,
};
use everlog_embedded::testing::TimeSkipping;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use crate::{
    calls::attempt_of,
    diagnosis,
    server::Server,
    target::{Embedded, TIMING},
    watchdog::Watchdog,
    workers::Workers,
};

const QUEUE: &str = "test";
/// The deadline of a call, which outlasts an election on a busy machine.
const DEADLINE: Duration = Duration::from_secs(30);
const CONNECTION_BUFFER_BYTES: usize = 64 << 10;

/// A test environment: an embedded server with time skipping, a worker, and a fault injector
/// between them.
///
/// Time passes normally until the test [skips](Env::skip) some, or waits for the result of a
/// workflow.
pub struct Env {
    pub(crate) workers: Arc<Workers>,
    pub(crate) injector: Injector,
    pub(crate) target: Arc<Embedded>,
    /// A client that meets no faults, for the kit's own calls.
    direct: Client,
    time: Arc<TimeSkipping>,
    watchdog: Arc<Watchdog>,
    has_seeds: bool,
}

impl Env {
    pub(crate) async fn new(server: &Arc<Server>, plan: Plan, has_seeds: bool) -> Env {
        let time = Arc::clone(server.cluster.time());
        let target = Arc::new(Embedded {
            server: Arc::downgrade(server),
            time: Arc::clone(&time),
            workers: OnceLock::new(),
            faults: Mutex::default(),
        });
        let nodes = server.cluster.channels().expect("the addresses of the test server");
        let injector = Injector::new(nodes, target.clone(), plan, TIMING);

        let finish =
            async |it: Connect| it.queue(QUEUE).deadline(DEADLINE).lazy().await.expect("a client");
        let direct = finish(server.cluster.connect()).await;
        let watchdog = Arc::new(Watchdog::new(direct.clone(), Arc::clone(&time), has_seeds));
        let client = finish(connect(&injector).interceptor(watchdog.scheduled.clone())).await;
        let workers = Arc::new(Workers::new(client, Arc::clone(&watchdog)));
        workers.follow_queues();
        target.workers.get_or_init(|| Arc::downgrade(&workers));
        Env { workers, injector, target, direct, time, watchdog, has_seeds }
    }

    /// A client of the embedded server, for operations that `Env` does not wrap.
    pub fn client(&self) -> &Client {
        &self.workers.client
    }

    /// A builder for another client, for example one with a codec. The workflows that it starts
    /// on other task queues need their own workers, and are not replayed at the end of the test.
    pub fn connect(&self) -> Connect {
        connect(&self.injector)
    }

    /// Registers a workflow and starts it. See [`Start`] for the options; `.await` sends the
    /// request.
    pub fn start<W: Workflow>(
        &self,
        workflow: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Start<W> {
        let workflow = workflow();
        self.workflow(|| workflow);
        self.client().start(|| workflow, input)
    }

    /// Registers a workflow, such as a child or one that a schedule starts.
    pub fn workflow<W: Workflow>(&self, workflow: impl FnOnce() -> W) {
        self.workers.add_workflow(workflow());
        self.workers.start();
    }

    /// Names the next release of a workflow. A [`chaos`](crate::chaos) test then also runs once for
    /// each step, with this code deployed at that step. It must have the workflow type name of the
    /// old code, from a module of its own or from `#[workflow(name = "order")]`. Register the new
    /// activities as usual.
    ///
    /// # Panics
    /// In a test without seeds, where nothing would deploy it.
    #[track_caller]
    pub fn next_release<W: Workflow + Send>(&self, workflow: impl FnOnce() -> W) {
        assert!(self.has_seeds, "`next_release` needs `#[everlog_testing::chaos]`");
        self.workers.add_to_next_release(workflow());
    }

    /// Registers an activity with its real implementation.
    pub fn activity<A: Activity>(&self, activity: impl FnOnce() -> A) {
        let calls = Arc::clone(&self.workers.calls);
        let time = Arc::clone(&self.time);

        self.workers.registry.mock(activity, move |acx: Acx, input| {
            calls.add::<A>(&acx, &input);
            let running = {
                let calls = Arc::clone(&calls);
                let acx = acx.clone();
                async move { calls.run(&acx, A::run(acx.clone(), input)).await }
            };
            let time = Arc::clone(&time);
            let left = async move {
                acx.completes_async().await;
                time.mark_async_completion(
                    acx.run_id(),
                    acx.activity_id(),
                    attempt_of(&acx).attempt,
                );
                std::future::pending::<!>().await
            };
            async move {
                tokio::select! {
                    // Poll the activity first: the worker drops an activity as soon as it is left
                    // open.
                    biased;
                    result = running => result,
                    never = left => never,
                }
            }
        });
        self.workers.add_activity(A::NAME);
    }

    /// Registers a mock of an activity. It may be replaced while the test runs. Like all registered
    /// code, it is served on whichever task queue a workflow or [`Env::client`] sends it to.
    pub fn mock<A: Activity>(
        &self,
        activity: impl FnOnce() -> A,
        body: impl Fn(A::Input) -> Result<A::Output, A::Error> + Send + Sync + 'static,
    ) where
        A::Output: Send,
        A::Error: Send,
    {
        let calls = Arc::clone(&self.workers.calls);
        self.workers.registry.mock(activity, move |acx: Acx, input| {
            calls.add::<A>(&acx, &input);
            ready(body(input))
        });
        self.workers.add_activity(A::NAME);
    }

    /// Registers a dependency of activities, as [`Worker::dep`](everlog_client::Worker::dep) does.
    /// It survives the death of the worker, like a database.
    pub fn dep<T: Send + Sync + 'static>(&self, value: T) {
        self.workers.registry.dep(value);
    }

    /// Registers a dependency that dies with the worker, like a cache in its memory. Each new
    /// worker calls `create`.
    pub fn dep_in_memory<T: Send + Sync + 'static>(&self, create: impl Fn() -> T + Send + 'static) {
        self.workers.add_memory(Box::new(move |registry| registry.dep(create())));
    }

    /// The arguments of each attempt of an activity, in start order.
    ///
    /// An attempt that a fault has made run again counts once, so that the same assertions hold
    /// under faults. To check that an activity is idempotent, check its effects.
    ///
    /// # Panics
    /// If the arguments cannot be decoded.
    pub fn calls<A: Activity>(&self, _: impl FnOnce() -> A) -> Vec<A::Input> {
        let calls = self.workers.calls.inputs(A::NAME);
        let decode =
            |input| A::decode(Some(input)).unwrap_or_else(|error| panic!("{}: {error}", A::NAME));
        calls.iter().map(decode).collect()
    }

    /// Skips time. Timers fire in order, and the clock waits for the resulting tasks to finish.
    pub async fn skip(&self, time: Duration) {
        let clock = &self.time;
        clock.sleep_unlocked_until(clock.now() + time).await;
    }

    /// The server's current time.
    pub fn now(&self) -> SystemTime {
        self.clock()()
    }

    /// A function that reads the server's clock, for use in mocks and other concurrent code.
    pub fn clock(&self) -> impl Fn() -> SystemTime + Send + Sync + 'static {
        let target = Arc::clone(&self.target);
        move || target.now()
    }

    /// Kills the leader, or the only node, and waits until it has restarted from its disk. An
    /// election takes a second or two of real time.
    pub async fn kill_node(&self) {
        self.injector.kill_node().await;
    }

    /// Kills the worker, and waits until a new one polls. Running activities are dropped and lose
    /// an attempt, workflows are replayed, and each [`dep_in_memory`](Env::dep_in_memory) is
    /// created anew.
    pub async fn kill_worker(&self) {
        self.injector.kill_workers().await;
    }

    /// Loses the next completion of an activity that has an attempt left, so that it runs again.
    ///
    /// This and the next four methods request one fault. The test fails if it ends without having
    /// met it.
    pub fn repeat<A: Activity>(&self, _: impl FnOnce() -> A) {
        self.injector.arm(Kind::RepeatActivity, Some(A::NAME));
    }

    /// Delays the next completion of an activity until those that run concurrently with it have
    /// ended.
    pub fn delay<A: Activity>(&self, _: impl FnOnce() -> A) {
        self.injector.arm(Kind::Delay, Some(A::NAME));
    }

    /// Evicts the next workflow that completes a task from the worker's cache, so that it is
    /// replayed.
    pub fn drop_cache(&self) {
        self.injector.arm(Kind::DropCache, None);
    }

    /// Loses the response to a client's next call that changes something, such as a start.
    pub fn lose_response(&self) {
        self.injector.arm(Kind::LoseResponse, None);
    }

    /// Suggests continue-as-new to the next workflow that completes a task, from its following task
    /// on.
    pub fn suggest_continue_as_new(&self) {
        self.injector.arm(Kind::ContinueAsNew, None);
    }

    /// Sets the number of attempts that an activity may make while the test waits for a result, if
    /// no retry limit, timeout or timer can end them. One more fails the test. Defaults to 100.
    pub fn max_attempts(&self, count: u32) {
        self.watchdog.limits.send_modify(|limits| limits.attempts = count);
    }

    /// Sets the number of workflow tasks that a workflow may run, over all its runs, while the test
    /// waits for a result. One more fails the test as an endless loop. Tasks during [`Env::skip`]
    /// do not count. Defaults to 2,000.
    pub fn max_workflow_tasks(&self, count: u32) {
        self.watchdog.limits.send_modify(|limits| limits.workflow_tasks = count);
    }

    /// Sets the real time, from this call, after which the test fails. Defaults to two minutes from
    /// its start.
    pub fn max_real_time(&self, time: Duration) {
        self.watchdog.real_time.send_replace(time);
    }

    /// Resolves with the reason when the worker reports an error or the test cannot end.
    pub(crate) async fn fails(&self) -> String {
        self.watchdog.fails().await
    }

    /// Replays every workflow of the test.
    ///
    /// # Panics
    /// If a replay detects non-determinism, the worker has reported an error, or a requested fault
    /// is still pending.
    pub(crate) async fn end(&self) {
        let mut runs =
            diagnosis::runs(&self.direct, "").await.expect("the list of the test's workflows");
        runs.retain(|run| self.workers.serves(&run.queue, &run.workflow_type));

        for run in runs {
            let history = self.direct.handle_untyped(&run.id).run(&run.run_id).history().await;
            let history = history.expect("the history of a workflow");
            let mut replayer = Replayer::new().registry(&self.workers.registry);
            if self.workers.is_unchanged(&run.workflow_type) {
                replayer = replayer.unchanged(self.direct.namespace());
            }
            if let Err(error) = replayer.check_prefixes(&history) {
                panic!("{} {:?} is not deterministic: {error}", run.workflow_type, run.id);
            }
        }

        if let Some(error) = self.watchdog.error() {
            panic!("{error}");
        }
        if let Some(name) = self.workers.unknown_in_next_release() {
            panic!(
                "the next release `{name}` replaces no workflow of the test; give it the name of the old code with \
                 `#[workflow(name = \"..\")]`"
            );
        }
        if let Some((kind, activity)) = self.injector.still_armed().pop() {
            let why = match &activity {
                Some(name) if self.workers.calls.inputs(name).is_empty() => "it never ran",
                _ => "no later step allowed it without using up a last attempt or a deadline",
            };
            let subject = activity.map(|name| format!(" of `{name}`")).unwrap_or_default();
            panic!("the requested fault `{}`{subject} was not injected: {why}", kind.name());
        }
    }
}

/// Begins a client whose calls pass through the injector.
fn connect(injector: &Injector) -> Connect {
    let injector = injector.clone();
    Client::connect("embedded:1").transport(move |endpoint| {
        let injector = injector.clone();
        endpoint.connect_with_connector_lazy(tower::service_fn(move |_| {
            let (client, server) = tokio::io::duplex(CONNECTION_BUFFER_BYTES);
            injector.serve(server);
            ready(Ok::<_, io::Error>(TokioIo::new(client)))
        }))
    })
}
