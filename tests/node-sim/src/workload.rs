//! The work that runs during the faults: clients and a worker of the Rust SDK, and some features of
//! the process tests' mixed workload.

pub(crate) mod events;
pub(crate) mod journal;
mod ledger;
pub(crate) mod long;
mod pairs;
mod timers;

use std::{future::pending, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use everlog_client::{Client, Worker, client::Connect};
use everlog_cluster_tests::{
    api::{self, Answer, Api, NAMESPACE},
    mix::{self, Mix, feature::Feature},
    unique::unique,
};
use everlog_common::random;
use everlog_proto::api::{
    common::v1::WorkflowType,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{CountWorkflowExecutionsRequest, StartWorkflowExecutionRequest},
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use self::{ledger::History, pairs::Pairs};
use crate::{
    operator::Operator,
    trace,
    world::{machine::Machine, network::Port},
};

/// Longer than any outage, so that no call of the SDK gives up.
const CALL_DEADLINE: Duration = Duration::from_secs(900);
/// On a healthy cluster, all work finishes within this time.
const FINISH_WITHIN: Duration = Duration::from_secs(150);
const PAIR_CLIENTS: usize = 2;

pub(crate) struct Workload {
    client: Client,
    queue: String,
    pub(crate) history: Arc<History>,
    /// Activities need it after the clients have finished.
    _pairs: Arc<Pairs>,
    mix: Option<Mix>,
    clients: JoinSet<Result<()>>,
    worker: JoinSet<()>,
    stop: watch::Sender<bool>,
}

impl Workload {
    pub(crate) async fn start(
        operator: &Operator,
        features: &[&'static dyn Feature],
    ) -> Result<Workload> {
        let (queue, host, api) = (unique("sim"), operator.host.clone(), operator.api()?);
        let client = connect(operator.world.machines.iter(), &queue);
        let client = client.transport(move |endpoint| host.channel(endpoint)).await?;
        let pairs = Arc::new(Pairs::prepare(&client, operator).await?);

        let mut worker = JoinSet::new();
        for polled in [queue.clone(), pairs.limited_queue()] {
            let runs = Worker::new(&client, polled).workflow(ledger::ledger);
            worker.spawn(run_worker(pairs.register(runs.workflow(timers::sleeper))));
        }
        let (stop, mut clients) = (watch::Sender::new(false), JoinSet::new());
        let history = History::start(&client, &mut clients, &stop).await?;
        for _ in 0..PAIR_CLIENTS {
            clients.spawn(pairs.clone().rounds(random::seed(), stop.subscribe()));
        }
        let tolerance = operator.world.plan.time_tolerance();
        clients.spawn(timers::check(client.clone(), tolerance, stop.subscribe()));
        let pause = Duration::from_secs(3);
        let options = mix::Options {
            features,
            seed: random::seed() >> 1,
            pollers: 1,
            pause,
            workflows_min: 0,
        };
        let mix = (!features.is_empty()).then(|| Mix::start_with(&api, options));
        Ok(Workload { client, queue, history, _pairs: pairs, mix, clients, worker, stop })
    }

    /// Resolves if a client finds a violation that no accepted loss explains.
    pub(crate) async fn failure(&mut self, operator: &Operator) -> anyhow::Error {
        while let Some(ended) = self.clients.join_next().await {
            if let Err(error) = ended.unwrap_or_else(|panic| Err(anyhow!(panic)))
                && !operator.has_accepted_loss()
            {
                return error;
            }
        }
        pending().await
    }

    /// Stops all clients at once.
    pub(crate) async fn abort(mut self) {
        self.clients.shutdown().await;
    }

    /// Lets all work finish on a healthy cluster, and checks it.
    pub(crate) async fn conclude(mut self, operator: &Operator) -> Result<()> {
        self.stop.send_replace(true);
        let api = operator.live_api()?;
        // Its clients give up sooner than the operator helps.
        let mix = self.mix.take().filter(|_| !operator.has_helped());
        let mix = async {
            if let Some(mix) = mix { mix.checked_through(&api).conclude().await } else { Ok(()) }
        };
        let own = async {
            while let Some(ended) = self.clients.join_next().await {
                ended??;
            }
            self.history.conclude(&self.client).await?;
            let query = format!("TaskQueue = '{}' AND CloseTime IS NULL", self.queue);
            let request = CountWorkflowExecutionsRequest { namespace: NAMESPACE.into(), query };
            let count =
                async |mut node: api::Client| node.count_workflow_executions(request.clone()).await;
            while api.read(0, Instant::now().into_std() + FINISH_WITHIN, count).await?.count > 0 {
                sleep(Duration::from_millis(500)).await;
            }
            Ok(())
        };
        let own = async {
            match timeout(FINISH_WITHIN, own).await {
                Ok(outcome) => outcome,
                Err(_) => Err(anyhow!(
                    "work does not finish: {}",
                    pairs::explain_open(&self.client, &api).await
                )),
            }
        };
        tokio::try_join!(own, async { mix.await.context("the mixed workload") })?;
        ensure!(self.worker.try_join_next().is_none(), "a worker has exited");
        Ok(())
    }
}

/// A client of these machines, which still needs its transport.
fn connect<'a>(machines: impl Iterator<Item = &'a Arc<Machine>>, queue: &str) -> Connect {
    let addresses = Vec::from_iter(machines.map(|it| Port::Api.of(it.index).to_string()));
    Client::connect(addresses).identity("simulation").queue(queue).deadline(CALL_DEADLINE)
}

/// Runs a worker in step with the simulation, until the future is dropped.
async fn run_worker(worker: Worker) {
    let worker = worker.threads(1).lockstep().on_error(|_| {});
    if let Err(error) = worker.sticky_timeout(Duration::from_secs(2)).run_until(pending()).await {
        trace::violate(format_args!("a worker fails: {error}"));
    }
}

/// Starts a workflow whose task queue has its id as name, and so no worker.
pub(crate) async fn start_unattended(api: &Api, id: &str) -> Result<()> {
    let request = StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: id.into(),
        workflow_type: Some(WorkflowType { name: "journal".into() }),
        task_queue: Some(TaskQueue { name: id.into(), ..Default::default() }),
        request_id: id.into(),
        ..Default::default()
    };
    let start = async |mut node: api::Client| node.start_workflow_execution(request.clone()).await;
    acknowledged(api.retry(0, Instant::now().into_std() + CALL_DEADLINE, start).await).map(drop)
}

fn acknowledged<T>(answer: Answer<T>) -> Result<T> {
    match answer {
        Answer::Done(reply) => Ok(reply),
        Answer::Rejected(status) | Answer::Unknown(_, status) => Err(status.into()),
    }
}
