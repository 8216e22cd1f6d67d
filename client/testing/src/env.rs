//! What a test works with.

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

/// The worker runs a test's workflows one after the other: what depends on the order of threads is no part of a test.
const WORKFLOW_THREADS: usize = 1;
/// So long a test may wait, in real time, while nothing can happen any more. In this time it may do something itself,
/// such as to send a message after a pause.
const STALL_MAX: Duration = Duration::from_secs(3);
/// Events of a workflow that are shown when a test waits in vain.
const EVENTS_SHOWN_MAX: usize = 5;

/// A server of the test's own, with a worker, and a clock that skips the time in which nobody does anything.
///
/// Time passes as anywhere else until the test [skips](Env::skip) some of it, or waits for the result of a workflow.
pub struct Env {
    pub(crate) server: Server,
    registry: Registry,
    calls: Arc<Calls>,
    worker: Mutex<Option<oneshot::Sender<()>>>,
    /// Why the test has failed, if its worker found out.
    trouble: watch::Sender<Option<String>>,
}

/// The arguments of each attempt, by the activity's name.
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
            trouble: watch::Sender::new(None),
        }
    }

    /// A client of the server, for all that has no words here.
    pub fn client(&self) -> &Client {
        &self.server.client
    }

    /// Another connection to the server, such as one with a codec. Workers of its own run what is on other queues, and
    /// the test does not replay that at its end.
    pub fn connect(&self) -> Connect {
        Client::connect(&self.server.addresses)
    }

    /// Starts a workflow; `.await` sends it, and [`Start`] has its options.
    pub fn start<W: Workflow>(
        &self,
        workflow: impl FnOnce() -> W,
        input: impl Argument<W::Input>,
    ) -> Start<W::Output, W::Error> {
        let workflow = workflow();
        self.workflow(|| workflow);
        self.client().start(|| workflow, input)
    }

    /// Has a workflow that another one starts, or a schedule.
    pub fn workflow<W: Workflow>(&self, workflow: impl FnOnce() -> W) {
        self.registry.workflow(workflow);
        self.run_worker();
    }

    /// Has an activity, as it is.
    pub fn activity<A: Activity>(&self, activity: impl FnOnce() -> A) {
        let (calls, time) = (Arc::clone(&self.calls), Arc::clone(&self.server.time));
        self.registry.mock(activity, move |acx: Acx, input| {
            calls.add::<A>(&input);
            let (running, time) = (A::run(acx.clone(), input), Arc::clone(&time));
            let left = async move {
                acx.is_left_open().await;
                let attempt = i32::try_from(acx.attempt()).unwrap_or(i32::MAX);
                time.leave(acx.run_id(), acx.activity_id(), attempt);
                std::future::pending::<Infallible>().await
            };
            async move {
                tokio::select! {
                    // In this order, for the worker forgets an activity that is left.
                    biased;
                    result = running => result,
                    never = left => match never {},
                }
            }
        });
    }

    /// Has something else in the place of an activity. It may be replaced while the test runs.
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

    /// Gives activities something they need, as [`Worker::dep`] does.
    pub fn dep<T: Send + Sync + 'static>(&self, value: T) {
        self.registry.dep(value);
    }

    /// The arguments of each attempt of an activity, in the order in which they began.
    ///
    /// # Panics
    /// If the arguments cannot be decoded.
    pub fn calls<A: Activity>(&self, _: impl FnOnce() -> A) -> Vec<A::Input> {
        let calls = self.calls.all().get(A::NAME).cloned().unwrap_or_default();
        let decode = |input| A::decode(Some(input)).unwrap_or_else(|error| panic!("{}: {error}", A::NAME));
        calls.iter().map(decode).collect()
    }

    /// Lets time pass. Whatever falls due happens on the way, in its order, and workers are waited for.
    pub async fn skip(&self, time: Duration) {
        let clock = &self.server.time;
        let skipped = clock.sleep_unlocked_until(clock.now() + time).await;
        skipped.expect("nobody else unlocks the clock of a test");
    }

    /// The time of the server.
    pub fn now(&self) -> SystemTime {
        self.clock()()
    }

    /// The clock of the server, for what runs beside the test, such as a mock.
    pub fn clock(&self) -> impl Fn() -> SystemTime + Send + Sync + 'static {
        let time = Arc::clone(&self.server.time);
        move || SystemTime::UNIX_EPOCH + time.now().since(Default::default())
    }

    /// How often the leader has died so far, in a test with several nodes.
    pub fn leaders_killed(&self) -> usize {
        self.server.leaders_killed.load(Ordering::Relaxed)
    }

    fn run_worker(&self) {
        let mut running = self.worker.lock().unwrap_or_else(PoisonError::into_inner);
        if running.is_some() {
            return;
        }
        let (stop, stopped) = oneshot::channel();
        let (trouble, hear) = (self.trouble.clone(), self.trouble.clone());
        let worker = Worker::new(self.client(), self.client().queue())
            .registry(&self.registry)
            .threads(WORKFLOW_THREADS)
            .on_trouble(move |what| drop(hear.send_replace(Some(what.to_owned()))));
        tokio::spawn(async move {
            if let Err(error) = worker.run_until(async { drop(stopped.await) }).await {
                trouble.send_replace(Some(error.to_string()));
            }
        });
        *running = Some(stop);
    }

    /// Resolves when the test cannot go on, with the reason.
    pub(crate) async fn fails(&self) -> String {
        let mut trouble = self.trouble.subscribe();
        tokio::select! {
            what = trouble.wait_for(Option::is_some) => {
                what.ok().and_then(|what| what.clone()).unwrap_or_default()
            }
            () = self.server.time.stalled(STALL_MAX) => self.scenario_of_a_stall().await,
        }
    }

    async fn scenario_of_a_stall(&self) -> String {
        let mut scenario = "the test waits for a result, and nothing can happen any more:".to_owned();
        for run in self.runs().await.unwrap_or_default() {
            if run.status != ExecutionStatus::Running {
                continue;
            }
            let _ = write!(scenario, "\n  {} {:?} is open", run.workflow_type, run.id);
            let history = self.client().handle_untyped(&run.id).run(&run.run_id).history().await;
            let events = history.map(|history| history.events).unwrap_or_default();
            for event in events.iter().rev().take(EVENTS_SHOWN_MAX).rev() {
                let name = event.event_type().as_str_name().trim_start_matches("EVENT_TYPE_");
                let _ = write!(scenario, "\n    {} {name}", event.event_id);
            }
        }
        scenario
    }

    async fn runs(&self) -> Result<Vec<Execution>, ClientError> {
        self.client().list("").stream().try_collect().await
    }

    /// Replays what ran, and stops the server.
    ///
    /// # Panics
    /// If a workflow does something else when it is run again.
    pub(crate) async fn end(self) {
        let replayer = Replayer::new().registry(&self.registry);
        let mut runs = self.runs().await.expect("the list of the test's workflows");
        runs.retain(|run| run.queue == self.client().queue());
        for run in runs {
            let history = self.client().handle_untyped(&run.id).run(&run.run_id).history().await;
            let history = history.expect("the history of a workflow");
            if let Err(error) = replayer.check_prefixes(&history) {
                panic!(
                    "{} {:?} does something else when it is run again: {error}",
                    run.workflow_type, run.id
                );
            }
        }
    }
}
