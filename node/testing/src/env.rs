//! The test environment.

use std::{
    any::type_name,
    collections::{HashMap, HashSet},
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::{Duration, SystemTime},
};

use everlog_client::{
    Acx, Client, Replayer, Worker,
    activity::Activity,
    client::{Connect, Start},
    codec::{Argument, Payloads},
    worker::Registry,
    workflow::Workflow,
};
use tokio::sync::oneshot;

use crate::{diagnosis, server::Server, watchdog::Watchdog};

/// One workflow thread, so that thread scheduling cannot affect a test.
const WORKFLOW_THREADS: usize = 1;

/// A test environment: an embedded server with time skipping, and a worker.
///
/// Time passes normally until the test [skips](Env::skip) some, or waits for the result of a workflow.
pub struct Env {
    /// Dropped before the server, so that the worker stops without reporting failed polls.
    worker: Mutex<Option<oneshot::Sender<()>>>,
    pub(crate) server: Server,
    registry: Registry,
    calls: Arc<Calls>,
    watchdog: Arc<Watchdog>,
    /// The functions that have been registered under each workflow type name.
    versions: Mutex<HashMap<&'static str, HashSet<&'static str>>>,
}

/// The arguments of each attempt, by activity type.
#[derive(Default)]
struct Calls(Mutex<HashMap<&'static str, Vec<Payloads>>>);

impl Calls {
    fn all(&self) -> MutexGuard<'_, HashMap<&'static str, Vec<Payloads>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add<A: Activity>(&self, input: &A::Input) {
        if let Ok(payloads) = A::encode(input) {
            self.all().entry(A::NAME).or_default().push(payloads);
        }
    }
}

impl Env {
    pub(crate) async fn new(nodes: usize) -> Env {
        let server = Server::start(nodes).await;
        Env {
            watchdog: Arc::new(Watchdog::new(server.client.clone(), Arc::clone(&server.time))),
            server,
            registry: Registry::new(),
            calls: Arc::default(),
            worker: Mutex::default(),
            versions: Mutex::default(),
        }
    }

    /// A client of the embedded server, for operations that `Env` does not wrap.
    pub fn client(&self) -> &Client {
        &self.server.client
    }

    /// A builder for another client, for example one with a codec. Workflows on other task queues need their own
    /// workers, and are not replayed at the end of the test.
    pub fn connect(&self) -> Connect {
        self.server.connect()
    }

    /// Registers a workflow and starts it. See [`Start`] for the options; `.await` sends the request.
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
        let mut versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner);
        versions.entry(W::NAME).or_default().insert(type_name::<W>());
        self.registry.workflow(workflow);
        self.run_worker();
    }

    /// Registers an activity with its real implementation.
    pub fn activity<A: Activity>(&self, activity: impl FnOnce() -> A) {
        let calls = Arc::clone(&self.calls);
        let time = Arc::clone(&self.server.time);
        self.run_worker();

        self.registry.mock(activity, move |acx: Acx, input| {
            calls.add::<A>(&input);
            let running = A::run(acx.clone(), input);
            let time = Arc::clone(&time);
            let left = async move {
                acx.completes_async().await;
                let attempt = i32::try_from(acx.attempt()).unwrap_or(i32::MAX);
                time.mark_async_completion(acx.run_id(), acx.activity_id(), attempt);
                std::future::pending::<Infallible>().await
            };
            async move {
                tokio::select! {
                    // Poll the activity first: the worker drops an activity as soon as it is left open.
                    biased;
                    result = running => result,
                    never = left => match never {},
                }
            }
        });
    }

    /// Registers a mock of an activity. It may be replaced while the test runs.
    pub fn mock<A: Activity>(
        &self,
        activity: impl FnOnce() -> A,
        body: impl Fn(A::Input) -> Result<A::Output, A::Error> + Send + Sync + 'static,
    ) where
        A::Output: Send,
        A::Error: Send,
    {
        let calls = Arc::clone(&self.calls);
        self.run_worker();
        self.registry.mock(activity, move |_, input| {
            calls.add::<A>(&input);
            ready(body(input))
        });
    }

    /// Registers a dependency of activities, as [`Worker::dep`] does.
    pub fn dep<T: Send + Sync + 'static>(&self, value: T) {
        self.registry.dep(value);
    }

    /// The arguments of each attempt of an activity, in start order.
    ///
    /// # Panics
    /// If the arguments cannot be decoded.
    pub fn calls<A: Activity>(&self, _: impl FnOnce() -> A) -> Vec<A::Input> {
        let calls = self.calls.all().get(A::NAME).cloned().unwrap_or_default();
        let decode = |input| A::decode(Some(input)).unwrap_or_else(|error| panic!("{}: {error}", A::NAME));
        calls.iter().map(decode).collect()
    }

    /// Skips time. Timers fire in order, and the clock waits for the resulting tasks to finish.
    pub async fn skip(&self, time: Duration) {
        let clock = &self.server.time;
        clock.sleep_unlocked_until(clock.now() + time).await;
    }

    /// The server's current time.
    pub fn now(&self) -> SystemTime {
        self.clock()()
    }

    /// A function that reads the server's clock, for use in mocks and other concurrent code.
    pub fn clock(&self) -> impl Fn() -> SystemTime + Send + Sync + 'static {
        let time = Arc::clone(&self.server.time);
        move || SystemTime::UNIX_EPOCH + time.now().since(Default::default())
    }

    /// The number of leaders killed so far in a multi-node test.
    pub fn leaders_killed(&self) -> usize {
        self.server.leaders_killed.load(Ordering::Relaxed)
    }

    /// Sets the number of attempts that an activity may make while the test waits for a result, if no retry limit,
    /// timeout or timer can end them. One more fails the test. Defaults to 100.
    pub fn max_attempts(&self, count: u32) {
        self.watchdog.limits.send_modify(|limits| limits.attempts = count);
    }

    /// Sets the number of workflow tasks that a workflow may run, over all its runs, while the test waits for a result.
    /// One more fails the test as an endless loop. Tasks during [`Env::skip`] do not count. Defaults to 2,000.
    pub fn max_workflow_tasks(&self, count: u32) {
        self.watchdog.limits.send_modify(|limits| limits.workflow_tasks = count);
    }

    /// Sets the real time, from this call, after which the test fails. Defaults to two minutes from its start.
    pub fn max_real_time(&self, time: Duration) {
        self.watchdog.real_time.send_replace(time);
    }

    fn run_worker(&self) {
        let mut running = self.worker.lock().unwrap_or_else(PoisonError::into_inner);
        if running.is_some() {
            return;
        }

        let (stop, stopped) = oneshot::channel();
        let watchdog = Arc::clone(&self.watchdog);
        let worker = Worker::new(self.client(), self.client().queue())
            .registry(&self.registry)
            .threads(WORKFLOW_THREADS)
            // The test harness captures this macro, and shows its output if the test fails.
            .on_error(|problem| eprintln!("{problem}"))
            .under_test(watchdog.clone());

        tokio::spawn(async move {
            if let Err(error) = worker.run_until(async { drop(stopped.await) }).await {
                watchdog.fail(&error.to_string());
            }
        });
        *running = Some(stop);
    }

    /// Resolves with the reason when the worker reports an error or the test cannot end.
    pub(crate) async fn fails(&self) -> String {
        self.watchdog.fails().await
    }

    /// Replays every workflow of the test, and stops the server.
    ///
    /// # Panics
    /// If a replay detects non-determinism, or the worker has reported an error.
    pub(crate) async fn end(self) {
        let versions = self.versions.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut runs = diagnosis::runs(self.client(), "").await.expect("the list of the test's workflows");
        runs.retain(|run| run.queue == self.client().queue());

        for run in runs {
            let history = self.client().handle_untyped(&run.id).run(&run.run_id).history().await;
            let history = history.expect("the history of a workflow");
            let mut replayer = Replayer::new().registry(&self.registry);
            if versions.get(run.workflow_type.as_str()).is_some_and(|versions| versions.len() == 1) {
                replayer = replayer.unchanged(self.client().namespace());
            }
            if let Err(error) = replayer.check_prefixes(&history) {
                panic!("{} {:?} is not deterministic: {error}", run.workflow_type, run.id);
            }
        }

        if let Some(error) = self.watchdog.error() {
            panic!("{error}");
        }
    }
}
