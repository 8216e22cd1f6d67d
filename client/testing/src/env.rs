//! The test environment.

use std::{
    collections::HashMap,
    convert::Infallible,
    fmt::Write as _,
    future::ready,
    sync::{Arc, Mutex, MutexGuard, PoisonError, atomic::Ordering},
    time::{Duration, SystemTime},
};

use everlog_client::{
    Acx, Client, ClientError, Replayer, Worker,
    activity::Activity,
    client::{Connect, Execution, ExecutionStatus, Start},
    codec::{Argument, Payloads},
    worker::Registry,
    workflow::Workflow,
};
use futures_util::TryStreamExt as _;
use tokio::sync::{oneshot, watch};

use crate::server::Server;

/// One workflow thread, so that thread scheduling cannot affect a test.
const WORKFLOW_THREADS: usize = 1;
/// Real time that a test may wait while no timer or task is pending. It allows the test itself to act, for example to
/// send a signal after a pause.
const STALL_MAX: Duration = Duration::from_secs(3);
/// Number of trailing events shown per workflow when a test stalls.
const EVENTS_SHOWN_MAX: usize = 5;

/// A test environment: an embedded server with time skipping, and a worker.
///
/// Time passes normally until the test [skips](Env::skip) some, or waits for the result of a workflow.
pub struct Env {
    pub(crate) server: Server,
    registry: Registry,
    calls: Arc<Calls>,
    worker: Mutex<Option<oneshot::Sender<()>>>,
    /// The problem that fails the test, as reported by the worker.
    failure: watch::Sender<Option<String>>,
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
        Env {
            server: Server::start(nodes).await,
            registry: Registry::new(),
            calls: Arc::default(),
            worker: Mutex::default(),
            failure: watch::Sender::new(None),
        }
    }

    /// A client of the embedded server, for operations that `Env` does not wrap.
    pub fn client(&self) -> &Client {
        &self.server.client
    }

    /// A builder for another client, for example one with a codec. Workflows on other task queues need their own
    /// workers, and are not replayed at the end of the test.
    pub fn connect(&self) -> Connect {
        Client::connect(&self.server.addresses)
    }

    /// Registers a workflow and starts it. See [`Start`] for the options; `.await` sends the request.
    pub fn start<W: Workflow>(
        &self,
        workflow: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Start<W::Output, W::Error> {
        let workflow = workflow();
        self.workflow(|| workflow);
        self.client().start(|| workflow, input)
    }

    /// Registers a workflow, such as a child or one that a schedule starts.
    pub fn workflow<W: Workflow>(&self, workflow: impl FnOnce() -> W) {
        self.registry.workflow(workflow);
        self.run_worker();
    }

    /// Registers an activity with its real implementation.
    pub fn activity<A: Activity>(&self, activity: impl FnOnce() -> A) {
        let (calls, time) = (Arc::clone(&self.calls), Arc::clone(&self.server.time));
        self.registry.mock(activity, move |acx: Acx, input| {
            calls.add::<A>(&input);
            let (running, time) = (A::run(acx.clone(), input), Arc::clone(&time));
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

    fn run_worker(&self) {
        let mut running = self.worker.lock().unwrap_or_else(PoisonError::into_inner);
        if running.is_some() {
            return;
        }
        let (stop, stopped) = oneshot::channel();
        let (failure, report) = (self.failure.clone(), self.failure.clone());
        let worker = Worker::new(self.client(), self.client().queue())
            .registry(&self.registry)
            .threads(WORKFLOW_THREADS)
            .on_error(move |what| drop(report.send_replace(Some(what.to_owned()))));
        tokio::spawn(async move {
            if let Err(error) = worker.run_until(async { drop(stopped.await) }).await {
                failure.send_replace(Some(error.to_string()));
            }
        });
        *running = Some(stop);
    }

    /// Resolves with the reason when the worker reports a problem or the test stalls.
    pub(crate) async fn fails(&self) -> String {
        let mut failure = self.failure.subscribe();
        tokio::select! {
            what = failure.wait_for(Option::is_some) => {
                what.ok().and_then(|what| what.clone()).unwrap_or_default()
            }
            () = self.server.time.stalled(STALL_MAX) => self.describe_stall().await,
        }
    }

    async fn describe_stall(&self) -> String {
        let mut report =
            "the test is stalled: it waits for a result, but no timer or task is pending:".to_owned();
        for run in self.runs().await.unwrap_or_default() {
            if run.status != ExecutionStatus::Running {
                continue;
            }
            let _ = write!(report, "\n  {} {:?} is open", run.workflow_type, run.id);
            let history = self.client().handle_untyped(&run.id).run(&run.run_id).history().await;
            let events = history.map(|history| history.events).unwrap_or_default();
            for event in events.iter().rev().take(EVENTS_SHOWN_MAX).rev() {
                let name = event.event_type().as_str_name().trim_start_matches("EVENT_TYPE_");
                let _ = write!(report, "\n    {} {name}", event.event_id);
            }
        }
        report
    }

    async fn runs(&self) -> Result<Vec<Execution>, ClientError> {
        self.client().list("").stream().try_collect().await
    }

    /// Replays every workflow of the test, and stops the server.
    ///
    /// # Panics
    /// If a replay detects non-determinism.
    pub(crate) async fn end(self) {
        let replayer = Replayer::new().registry(&self.registry);
        let mut runs = self.runs().await.expect("the list of the test's workflows");
        runs.retain(|run| run.queue == self.client().queue());
        for run in runs {
            let history = self.client().handle_untyped(&run.id).run(&run.run_id).history().await;
            let history = history.expect("the history of a workflow");
            if let Err(error) = replayer.check_prefixes(&history) {
                panic!("{} {:?} is not deterministic: {error}", run.workflow_type, run.id);
            }
        }
    }
}
