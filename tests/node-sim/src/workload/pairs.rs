//! Features in pairs. Each round starts a workflow that uses two of them at once, and checks its
//! result.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Instant,
};

use anyhow::{Context as _, bail, ensure};
use everlog_client::{client::Handle, prelude::*};
use everlog_cluster_tests::{
    api::{self, Api, CALL_TIMEOUT, NAMESPACE, execution, limited},
    mix::checker::list,
    unique::unique,
};
use everlog_proto::{
    api::{
        enums::v1::{EventType, TaskQueueType},
        history::v1::{HistoryEvent, history_event::Attributes},
        nexus::v1::{EndpointSpec, EndpointTarget, endpoint_target},
        operatorservice::v1::CreateNexusEndpointRequest,
        taskqueue::v1::RateLimit,
        workflowservice::v1::{
            PauseWorkflowExecutionRequest, ResetWorkflowExecutionRequest,
            UnpauseWorkflowExecutionRequest, UpdateTaskQueueConfigRequest,
            update_task_queue_config_request::RateLimitUpdate,
        },
    },
    cluster::{
        ImportRequest, ImportedRun, import_request::Change, operator_client::OperatorClient,
    },
    inspect::v1::{ExplainWorkflowRequest, inspect_service_client::InspectServiceClient},
};
use everlog_raft_store::threads::lock;
use parking_lot::Mutex;
use prost::Message as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::{sync::watch, time::sleep};
use tonic::{Code, Request, Response, Status, transport::Channel};

use super::{CALL_DEADLINE, acknowledged};
use crate::{
    operator::{Operator, peer_channel},
    trace,
};

/// The prefix of the ids under which histories are imported.
pub(super) const IMPORTED: &str = "imported";
/// Enough copies that some share a block.
const COPIES: usize = 12;
/// Both concurrency limits.
const LIMIT: usize = 1;
const TASK_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Feature {
    // Steps of the workflow.
    RetriedActivity,
    LocalActivity,
    SingleAttempt,
    LimitedActivities,
    Timer,
    Child,
    Nexus,
    UnknownNexusOperation,
    ContinueAsNew,
    // Options of its start.
    Delay,
    ConcurrencyKey,
    // Calls of its client.
    Pause,
    Reset,
    Import,
}

const FEATURES: [Feature; 14] = {
    use Feature::*;
    [
        RetriedActivity,
        LocalActivity,
        SingleAttempt,
        LimitedActivities,
        Timer,
        Child,
        Nexus,
        UnknownNexusOperation,
        ContinueAsNew,
        Delay,
        ConcurrencyKey,
        Pause,
        Reset,
        Import,
    ]
};

#[derive(Clone, Serialize, Deserialize)]
struct Program {
    features: Vec<Feature>,
    sum: u64,
}

/// Adds one for each feature, and the value of a signal.
#[workflow]
async fn pair(
    cx: &Cx,
    program: Program,
    finish: Signals<u64>,
    has_begun: State<bool>,
) -> Result<u64> {
    has_begun.set(true);
    let (Program { features, mut sum }, queue) = (program, cx.info().task_queue.clone());
    for (index, feature) in features.iter().enumerate() {
        sum = match feature {
            Feature::RetriedActivity => cx.call(fail_twice, sum).await?,
            Feature::LocalActivity => cx.local(increment, sum).await?,
            Feature::SingleAttempt => cx.call(run_once, sum).await.unwrap_or(sum + 1),
            Feature::LimitedActivities => {
                let call = |_| cx.call(hold_slot, sum).queue(limited_queue(&queue));
                cx.join_all((0..2).map(call)).await.pop().unwrap_or(Ok(0))?
            }
            Feature::Timer => cx.sleep(Duration::from_secs(1)).await.map(|()| sum + 1)?,
            Feature::Child => {
                cx.child(delegate, (String::new(), sum)).task_timeout(TASK_TIMEOUT).await?
            }
            Feature::Nexus => {
                cx.nexus(&queue, "pairs", "delegate", (cx.uuid().to_string(), sum)).await?
            }
            Feature::UnknownNexusOperation => {
                cx.nexus(&queue, "pairs", "unknown", sum).await.unwrap_or(sum + 1)
            }
            Feature::ContinueAsNew => {
                let rest = Program { features: features[index + 1..].to_vec(), sum: sum + 1 };
                cx.continue_as_new(pair, rest).await
            }
            _ => sum + 1,
        };
    }
    Ok(sum + finish.recv().await?)
}

/// The first part of the input is the workflow id, if a Nexus operation starts it.
#[workflow]
async fn delegate(cx: &Cx, input: (String, u64)) -> Result<u64> {
    cx.call(increment, input.1).await
}

#[activity(start_to_close = "3s")]
async fn increment(value: u64) -> Result<u64> {
    Ok(value + 1)
}

#[activity(start_to_close = "3s", retry(initial = "200ms"))]
async fn fail_twice(acx: &Acx, value: u64) -> Result<u64> {
    if acx.attempt() > 2 { Ok(value + 1) } else { Err(std::io::Error::other("not yet").into()) }
}

/// Invariant: an activity with one attempt runs at most once.
#[activity(start_to_close = "3s", retry(max = 1))]
async fn run_once(acx: &Acx, value: u64) -> Result<u64> {
    let (pairs, attempt) =
        (pairs_of(acx)?, (acx.run_id().to_owned(), acx.activity_id().to_owned()));
    if !lock(&pairs.single_attempts).insert(attempt) {
        pairs.report(format!("an activity with one attempt runs twice: in {}", acx.workflow_id()));
    }
    Ok(value + 1)
}

/// An attempt certainly holds its slot between two heartbeats that the server accepts.
#[activity(start_to_close = "3s")]
async fn hold_slot(acx: &Acx, value: u64) -> Result<u64> {
    let pairs = pairs_of(acx)?;
    let attempt = pairs.client.activity(acx.token());
    attempt.heartbeat(()).await?;
    let from = trace::now();
    sleep(PAUSE).await;
    let to = trace::now();
    attempt.heartbeat(()).await?;
    pairs.held(&pairs.activity_slots, from, to, acx.workflow_id());
    Ok(value + 1)
}

/// The worker's threads exit outside the simulation's control, so they must not be the last owners
/// of connections.
fn pairs_of(acx: &Acx) -> Result<Arc<Pairs>> {
    acx.dep::<Weak<Pairs>>().upgrade().ok_or_else(|| Error::permanent("the workload has ended"))
}

fn limited_queue(queue: &str) -> String {
    format!("{queue}-limited")
}

/// The intervals during which a slot of one concurrency limit was certainly held.
type Slots = Mutex<Vec<(Duration, Duration)>>;

pub(super) struct Pairs {
    client: Client,
    api: Api,
    peers: Vec<Channel>,
    single_attempts: Mutex<BTreeSet<(String, String)>>,
    activity_slots: Slots,
    workflow_slots: Slots,
    /// A violation that an activity has found.
    violation: Mutex<Option<String>>,
}

impl Pairs {
    /// Creates the Nexus endpoint and the limits of a client's queue.
    pub(super) async fn prepare(client: &Client, operator: &Operator) -> anyhow::Result<Pairs> {
        let peers = operator
            .world
            .machines
            .iter()
            .map(|it| peer_channel(&operator.host, it.index))
            .collect();
        let (single_attempts, activity_slots, workflow_slots, violation) = Default::default();
        let (api, queue) = (operator.api()?, client.queue());
        let pairs = Pairs {
            client: client.clone(),
            api,
            peers,
            single_attempts,
            activity_slots,
            workflow_slots,
            violation,
        };
        let worker =
            endpoint_target::Worker { namespace: NAMESPACE.into(), task_queue: queue.into() };
        let target =
            Some(EndpointTarget { variant: Some(endpoint_target::Variant::Worker(worker)) });
        let spec = Some(EndpointSpec { name: queue.into(), target, ..Default::default() });
        let create = async |node| match pairs
            .api
            .operator(node)
            .create_nexus_endpoint(CreateNexusEndpointRequest { spec: spec.clone() })
            .await
        {
            Err(status) if status.code() == Code::AlreadyExists => {
                Ok(Response::new(Default::default()))
            }
            reply => reply,
        };
        acknowledged(pairs.api.retry_at(0, Instant::now() + CALL_DEADLINE, create).await)?;
        let limits = UpdateTaskQueueConfigRequest {
            namespace: NAMESPACE.into(),
            task_queue: pairs.limited_queue(),
            task_queue_type: TaskQueueType::Activity.into(),
            set_fairness_weight_overrides: [("everlog.concurrencyLimit".into(), LIMIT as f32)]
                .into(),
            update_queue_rate_limit: Some(RateLimitUpdate {
                rate_limit: Some(RateLimit { requests_per_second: 2.0 }),
                ..Default::default()
            }),
            ..Default::default()
        };
        pairs
            .write(limits, async |mut node, request| node.update_task_queue_config(request).await)
            .await?;
        Ok(pairs)
    }

    pub(super) fn limited_queue(&self) -> String {
        limited_queue(self.client.queue())
    }

    pub(super) fn register(self: &Arc<Self>, worker: Worker) -> Worker {
        let worker = worker.workflow(pair).workflow(delegate).dep(Arc::downgrade(self));
        let worker =
            worker.activity(increment).activity(fail_twice).activity(run_once).activity(hold_slot);
        worker.workflow_operation("pairs", "delegate", delegate, |(id, _)| id.clone())
    }

    pub(super) async fn rounds(
        self: Arc<Self>,
        seed: u64,
        stopping: watch::Receiver<bool>,
    ) -> anyhow::Result<()> {
        let mut random = StdRng::seed_from_u64(seed);
        while !*stopping.borrow() {
            let mut features: Vec<Feature> = FEATURES.sample(&mut random, 2).copied().collect();
            // Otherwise the limit would rarely have a waiter.
            features.extend(random.random_ratio(1, 4).then_some(Feature::ConcurrencyKey));
            let id = unique("pair");
            self.round(&id, &features)
                .await
                .with_context(|| format!("a pair of features fails: {id} {features:?}"))?;
            if let Some(violation) = lock(&self.violation).take() {
                bail!(violation);
            }
            sleep(Duration::from_millis(random.random_range(0..2_000))).await;
        }
        Ok(())
    }

    async fn round(&self, id: &str, features: &[Feature]) -> anyhow::Result<()> {
        const LAST: u64 = 100;
        let has = |feature| features.contains(&feature);
        let program = Program { features: features.to_vec(), sum: 0 };
        let mut start = self.client.start(pair, program).id(id).task_timeout(TASK_TIMEOUT);
        if has(Feature::Delay) {
            start = start.delay(Duration::from_secs(1));
        }
        if has(Feature::ConcurrencyKey) {
            start = start.search_attribute("EverlogConcurrencyKey", self.client.queue());
            start = start.search_attribute("EverlogConcurrencyLimit", LIMIT);
        }
        let first_run = start.await?.run_id().unwrap_or_default().to_owned();
        let handle = self.client.handle::<pair>(id);
        if has(Feature::Pause) {
            self.pause(id).await?;
        }
        if has(Feature::Reset) {
            self.reset(id, &first_run).await?;
        }
        if has(Feature::ConcurrencyKey) {
            // The workflow has its slot once it answers, and keeps it until it is signalled.
            while handle.query(pair::has_begun).await.is_err() {
                sleep(PAUSE).await;
            }
            let from = trace::now();
            sleep(PAUSE).await;
            self.held(&self.workflow_slots, from, trace::now(), id);
        }
        handle.signal(pair::finish, LAST).await?;
        let (result, expected) = (handle.result().await?, features.len() as u64 + LAST);
        ensure!(result == expected, "its result is {result}, and not {expected}");
        if has(Feature::Import) { self.import(&handle).await } else { Ok(()) }
    }

    async fn pause(&self, id: &str) -> anyhow::Result<()> {
        let (namespace, workflow_id) = (NAMESPACE.to_owned(), id.to_owned());
        let pause = PauseWorkflowExecutionRequest {
            namespace: namespace.clone(),
            workflow_id: workflow_id.clone(),
            request_id: unique("pause"),
            ..Default::default()
        };
        sleep(PAUSE).await;
        self.write(pause, async |mut node, request| node.pause_workflow_execution(request).await)
            .await?;
        sleep(PAUSE).await;
        let request_id = unique("unpause");
        let unpause = UnpauseWorkflowExecutionRequest {
            namespace,
            workflow_id,
            request_id,
            ..Default::default()
        };
        self.write(unpause, async |mut node, request| {
            node.unpause_workflow_execution(request).await
        })
        .await
        .map(drop)
    }

    /// Resets a workflow to its first completed task.
    async fn reset(&self, id: &str, run_id: &str) -> anyhow::Result<()> {
        let workflow_task_finish_event_id = loop {
            sleep(PAUSE).await;
            let events = self.history(id, run_id).await?;
            if let Some(event) =
                events.iter().find(|event| event.event_type() == EventType::WorkflowTaskCompleted)
            {
                break event.event_id;
            }
        };
        let reset = ResetWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: Some(execution(id, run_id)),
            workflow_task_finish_event_id,
            request_id: unique("reset"),
            ..Default::default()
        };
        self.write(reset, async |mut node, request| node.reset_workflow_execution(request).await)
            .await
            .map(drop)
    }

    /// Imports a closed run under several other ids, and checks that a list shows each of them.
    async fn import(&self, handle: &Handle<pair>) -> anyhow::Result<()> {
        let run_id = handle.describe().await?.execution.run_id;
        let mut events = self.history(handle.id(), &run_id).await?;
        let (prefix, mut ids) = (format!("{IMPORTED}-{}-", handle.id()), BTreeSet::new());
        for copy in 0..COPIES {
            let workflow_id = format!("{prefix}{copy}");
            if let Some(Attributes::WorkflowExecutionStartedEventAttributes(started)) =
                &mut events[0].attributes
            {
                started.workflow_id.clone_from(&workflow_id);
            }
            let run = ImportedRun {
                source_namespace: NAMESPACE.into(),
                workflow_id: workflow_id.clone(),
                run_id: run_id.clone(),
                events: events.iter().map(|event| event.encode_to_vec().into()).collect(),
                ..Default::default()
            };
            let request = ImportRequest {
                namespace: NAMESPACE.into(),
                change: Some(Change::Run(run)),
                ..Default::default()
            };
            let import = async |node: usize| {
                OperatorClient::new(self.peers[node % self.peers.len()].clone())
                    .import(request.clone())
                    .await
            };
            acknowledged(self.api.retry_at(0, Instant::now() + CALL_DEADLINE, import).await)?;
            ids.insert(workflow_id);
        }
        loop {
            if let Ok(listed) = list(&self.api, &prefix).await {
                ensure!(
                    listed == ids,
                    "a list has {} of {} imported runs",
                    listed.len(),
                    ids.len()
                );
                return Ok(());
            }
        }
    }

    async fn history(&self, id: &str, run_id: &str) -> anyhow::Result<Vec<HistoryEvent>> {
        let read = async |node| api::history(node, id, run_id).await.map(Response::new);
        self.api.read(0, Instant::now() + CALL_DEADLINE, read).await
    }

    /// Retries an idempotent call until it is acknowledged.
    async fn write<M: Clone, T, Called: Future<Output = Result<Response<T>, Status>>>(
        &self,
        message: M,
        call: impl Fn(api::Client, Request<M>) -> Called,
    ) -> anyhow::Result<T> {
        let call = |node| call(node, api::with_deadline(message.clone(), CALL_TIMEOUT));
        acknowledged(self.api.retry(0, Instant::now() + CALL_DEADLINE, call).await)
    }

    /// Invariant: a concurrency limit is never exceeded.
    fn held(&self, slots: &Slots, from: Duration, to: Duration, holder: &str) {
        let mut slots = lock(slots);
        if slots.iter().filter(|other| other.0 < to && from < other.1).count() >= LIMIT {
            self.report(format!(
                "a concurrency limit is exceeded: by {holder} from {from:?} to {to:?}"
            ));
        }
        slots.push((from, to));
    }

    fn report(&self, violation: String) {
        lock(&self.violation).get_or_insert(violation);
    }
}

/// The explanations of `everlog why` for the open workflows of a client's queue.
pub(super) async fn explain_open(client: &Client, api: &Api) -> String {
    let open = client.list(format!("TaskQueue = '{}' AND CloseTime IS NULL", client.queue()));
    let mut explanations = Vec::new();
    for run in open.collect().await.unwrap_or_default() {
        let request = ExplainWorkflowRequest {
            namespace: NAMESPACE.into(),
            workflow_id: run.id.clone(),
            ..Default::default()
        };
        let reply = limited(
            CALL_TIMEOUT,
            InspectServiceClient::new(api.channel(0)).explain_workflow(request),
        )
        .await;
        let waits = reply.map(|reply| reply.into_inner().explanation.unwrap_or_default().waits);
        let sentences = waits.map(|waits| Vec::from_iter(waits.into_iter().map(|it| it.summary)));
        explanations.push(format!("{}: {sentences:?}", run.id));
    }
    explanations.join("; ")
}
