//! Invariants of the nodes. Those of the work are in [`workload`](crate::workload), and liveness is
//! in [`Operator::repair`].

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use everlog_cluster_tests::api::{self, Api, CALL_TIMEOUT, NAMESPACE, execution, limited};
use everlog_proto::{
    api::{
        common::v1::WorkflowExecution,
        history::v1::HistoryEvent,
        workflowservice::v1::{DescribeWorkflowExecutionRequest, ListWorkflowExecutionsRequest},
    },
    cluster::{
        HashesRequest, ListQuarantineRequest, StatusRequest, operator_client::OperatorClient,
    },
};
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream};
use tokio::time::sleep;
use tonic::{Code, Response};

use crate::{
    operator::{Operator, peer_channel},
    trace,
    world::{World, machine::Machine},
};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Reported health may lag for this many samples, which is longer than an election and than a
/// liveness timeout.
const LAG_SAMPLES_MAX: usize = 12;
/// Before a node is first ready, it waits for the leaders of all shards: for 15 s from when it
/// serves the first.
const STARTING_SAMPLES_MAX: usize = 30;
/// The number of workflow ids whose reads together reach nearly every shard.
const PROBES: usize = 8;
/// For the final check of all histories, on a healthy cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_READS: usize = 8;

/// An idle cluster has a window of this length in which each node stays within the following
/// limits.
const IDLE_WINDOW: Duration = Duration::from_secs(3);
const IDLE_WITHIN: Duration = Duration::from_secs(45);
const IDLE_WRITTEN_BYTES_MAX: u64 = 1 << 10;
/// For each other node: heartbeats, statuses and clock comparisons.
const IDLE_SENT_BYTES_MAX: u64 = 20 << 10;

/// Samples the nodes throughout the run. Returns only with a violation.
pub(crate) async fn monitor(operator: &Operator) -> anyhow::Error {
    let api = match operator.api() {
        Ok(api) => api,
        Err(error) => return error,
    };
    tokio::select! {
        error = watch_directories(operator) => error,
        error = ready_if_serving(&operator.world, &api) => error,
        error = serving_if_healthy(&operator.world, &api) => error,
    }
}

/// Invariant: a majority of the nodes never discards its stores.
async fn watch_directories(operator: &Operator) -> anyhow::Error {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let identities: Vec<_> =
            operator.world.deployed().map(|machine| (machine, machine.identity())).collect();
        for (machine, identity) in &identities {
            if identity["initialized"] == true && identity["recovering"].is_null() {
                operator.discard_original(machine);
            }
        }
        let discarded =
            identities.iter().filter(|(_, it)| it["recovering"]["quarantine"].is_string()).count();
        if 2 * discarded > identities.len() {
            return anyhow!(
                "a quorum of the nodes has discarded its stores: {discarded} of {}",
                identities.len()
            );
        }
    }
}

/// The failing checks of `/readyz` and of `/clusterz`, if the node is running.
fn failing_checks(machine: &Machine) -> Option<[Vec<&'static str>; 2]> {
    let state = machine.state();
    let process = state.process.as_ref()?;
    let ((readiness, cluster), _clock) =
        (process.health.as_ref()?, process.runtime.as_ref()?.enter());
    Some(
        [readiness, cluster]
            .map(|checks| checks.failures().into_iter().map(|(name, _)| name).collect()),
    )
}

/// Whether a node completes a linearizable read of a workflow that does not exist.
async fn serves(api: &Api, machine: usize, probe: usize) -> bool {
    let request = DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution(&format!("probe-{probe}"), "")),
    };
    let reply =
        limited(SAMPLE_INTERVAL, api.node(machine).describe_workflow_execution(request)).await;
    reply.is_err_and(|status| matches!(status.code(), Code::NotFound | Code::ResourceExhausted))
}

/// Invariant: while a sound node serves some calls, some node is ready.
async fn ready_if_serving(world: &World, api: &Api) -> anyhow::Error {
    let process =
        |machine: &Machine| (machine.index, machine.state().process.as_ref().map(|it| it.started));
    let mut once_ready = BTreeSet::new();
    // For each process, the consecutive samples in which it has served calls while no node was
    // ready.
    let mut samples = BTreeMap::new();
    loop {
        let pause = sleep(SAMPLE_INTERVAL);
        let failing_only = |names: &'static [&str]| {
            let machines = world.machines.iter();
            machines
                .filter(move |machine| failing_checks(machine).is_some_and(|[it, _]| it == names))
        };
        let ready = Vec::from_iter(failing_only(&[]).map(|machine| process(machine)));
        let sound =
            failing_only(&["leaders"]).max_by_key(|machine| once_ready.contains(&process(machine)));
        let sound = sound.filter(|_| ready.is_empty());
        once_ready.extend(ready);

        let mut serving = None;
        if let Some(machine) = sound {
            let probes = join_all((0..PROBES).map(|probe| serves(api, machine.index, probe))).await;
            serving = probes.contains(&true).then(|| process(machine));
        }

        match serving {
            Some(process) => {
                let starting = if once_ready.contains(&process) { 0 } else { STARTING_SAMPLES_MAX };
                let samples = samples.entry(process).or_insert(0);
                *samples += 1;
                if *samples > LAG_SAMPLES_MAX + starting {
                    return anyhow!("no node is ready, although calls are served");
                }
            }
            None => samples.clear(),
        }
        pause.await;
    }
}

/// Invariant: while `cluster status` reports no problem, every node serves every shard.
async fn serving_if_healthy(world: &World, api: &Api) -> anyhow::Error {
    let (mut samples, mut probe) = (0, 0);
    loop {
        let pause = sleep(SAMPLE_INTERVAL);
        let deployed: Vec<_> = world.deployed().collect();
        let machine = deployed[probe % deployed.len()];
        let is_healthy = |it| failing_checks(it).is_some_and(|all| all.iter().all(Vec::is_empty));
        // A slow link or disk makes the probe time out, and is no failure.
        let is_fast = |it: &Machine| it.state().disk_faults.slow == 0;
        let is_testable = world.network.is_fast()
            && world.network.is_intact_among(&[machine.index, world.network.client_host()])
            && deployed.iter().all(|it| is_healthy(it) && is_fast(it));
        if is_testable && !serves(api, machine.index, probe).await {
            samples += 1;
        } else {
            (samples, probe) = (0, probe + 1);
        }
        if samples > LAG_SAMPLES_MAX {
            return anyhow!(
                "calls fail, although all nodes report that they are healthy: through {machine}"
            );
        }
        pause.await;
    }
}

/// Invariant: the ids of a history's events count from 1.
pub(crate) fn consecutive(workflow_id: &str, events: &[HistoryEvent]) -> Result<()> {
    match events.iter().zip(1..).find(|(event, id)| event.event_id != *id) {
        Some((event, id)) => {
            bail!("a history has a gap: event {id} of {workflow_id} has the id {}", event.event_id)
        }
        None => Ok(()),
    }
}

/// Invariant: each listed run has its whole history, or the cluster names it as lost, for the
/// operator to delete.
pub(crate) async fn histories(operator: &Operator) -> Result<()> {
    let lost = unreadable_runs(operator).await?;
    if lost.is_empty() {
        return Ok(());
    }

    operator.repair().await?;
    ensure!(operator.has_accepted_loss(), "a history with an intact copy is not served: {lost:?}");
    let lost = unreadable_runs(operator).await?;
    ensure!(lost.is_empty(), "the cluster is healthy, although a history is lost: {lost:?}");
    Ok(())
}

/// Reads the histories of all runs, each through the next node. Returns the runs that answer
/// DATA_LOSS.
async fn unreadable_runs(operator: &Operator) -> Result<Vec<WorkflowExecution>> {
    let api = operator.live_api()?;
    let mut request =
        ListWorkflowExecutionsRequest { namespace: NAMESPACE.into(), ..Default::default() };
    let mut runs = Vec::new();
    loop {
        let list =
            async |mut node: api::Client| node.list_workflow_executions(request.clone()).await;
        let page = api.read(0, Instant::now() + READ_TIMEOUT, list).await?;
        runs.extend(page.executions.into_iter().filter_map(|info| info.execution));
        if page.next_page_token.is_empty() {
            break;
        }
        request.next_page_token = page.next_page_token;
    }

    let reads = runs.iter().enumerate().map(|(first, run)| is_lost(operator, &api, first, run));
    let outcomes: Vec<bool> = stream::iter(reads).buffered(CONCURRENT_READS).try_collect().await?;
    let lost = Vec::from_iter(
        runs.iter().zip(outcomes).filter(|(_, is_lost)| *is_lost).map(|(run, _)| run.clone()),
    );
    trace::note(format_args!("of {} histories, {} are lost", runs.len(), lost.len()));
    Ok(lost)
}

async fn is_lost(
    operator: &Operator,
    api: &Api,
    first: usize,
    run: &WorkflowExecution,
) -> Result<bool> {
    let read = async |node| match api::history(node, &run.workflow_id, &run.run_id).await {
        Err(status) if status.code() == Code::DataLoss => {
            operator.world.copies.check_lost(&run.workflow_id, Some(&run.run_id));
            Ok(Response::new(None))
        }
        // The deletion of a lost run may have finished since it was listed.
        Err(status) if status.code() == Code::NotFound && operator.has_accepted_loss() => {
            Ok(Response::new(Some(Vec::new())))
        }
        read => read.map(|events| Response::new(Some(events))),
    };

    let events = api.read(first, Instant::now() + READ_TIMEOUT, read).await;
    match events.with_context(|| format!("a history is not served: {run:?}"))? {
        Some(events) => consecutive(&run.workflow_id, &events).map(|()| false),
        None => Ok(true),
    }
}

/// Invariant: all replicas of a shard reach the same rows, and nothing is quarantined.
pub(crate) async fn replicas(operator: &Operator) -> Result<()> {
    const ATTEMPTS: usize = 40;
    let first = operator.world.deployed().next().map_or(0, |machine| machine.index);
    let mut client = OperatorClient::new(peer_channel(&operator.host, first));
    let quarantined = client.list_quarantine(ListQuarantineRequest {}).await?.into_inner().entities;
    ensure!(
        quarantined.is_empty() || operator.has_accepted_damage(),
        "entities are quarantined: {quarantined:?}"
    );
    // A restore changes it.
    let status = limited(
        CALL_TIMEOUT,
        operator.admin(&operator.world.machines[first]).status(StatusRequest {}),
    )
    .await?;
    let shard_count = status.into_inner().groups.len() as u64;
    for _ in 0..ATTEMPTS {
        let mut shards = BTreeMap::<u64, BTreeMap<u64, _>>::new();
        let mut replicas = BTreeMap::<u64, usize>::new();
        for machine in operator.world.deployed() {
            let hashes =
                limited(CALL_TIMEOUT, operator.admin(machine).hashes(HashesRequest {})).await?;
            for it in hashes.into_inner().groups.into_iter().filter(|it| !it.hash.is_empty()) {
                *replicas.entry(it.group).or_default() += 1;
                let hash = shards
                    .entry(it.group)
                    .or_default()
                    .entry(it.applied_index)
                    .or_insert(it.hash.clone());
                ensure!(
                    *hash == it.hash,
                    "replicas differ: shard {} at index {}",
                    it.group,
                    it.applied_index
                );
            }
        }
        if (0..shard_count).all(|shard| replicas.get(&shard) > Some(&1))
            && shards.values().all(|indexes| indexes.len() == 1)
        {
            shards
                .values()
                .flat_map(BTreeMap::values)
                .for_each(|hash| trace::record(hash.as_ref()));
            return Ok(());
        }
        sleep(SAMPLE_INTERVAL).await;
    }
    bail!("a shard has no two replicas, or they do not reach the same index")
}

/// Invariant: an idle cluster writes and sends a bounded amount.
pub(crate) async fn idle(operator: &Operator) -> Result<()> {
    let describe = |[written, sent, snapshots]: [u64; 3]| {
        format!(
            "{written} bytes written, {sent} bytes sent and {snapshots} snapshots in {IDLE_WINDOW:?}"
        )
    };
    // Abandoned work keeps its timers, retries and schedules.
    if operator.has_abandoned_work() {
        trace::note("idleness is not checked, because abandoned workflows are still open");
        return Ok(());
    }
    let world = &operator.world;
    let count = |machine: &Machine| {
        let state = machine.state();
        let store = state.process.as_ref().and_then(|process| process.store.upgrade());
        let snapshots = store.map_or(0, |store| store.metrics().snapshots_written);
        [state.disk.bytes_written(), world.network.bytes_sent(machine.index), snapshots]
    };
    let totals = || Vec::from_iter(world.machines.iter().map(|machine| count(machine)));

    let peers = world.deployed().count() as u64 - 1;
    let limits = [IDLE_WRITTEN_BYTES_MAX, IDLE_SENT_BYTES_MAX * peers, 0];

    // The nodes take turns to erase, each time replacing their log. If they do so every few
    // seconds, one always writes, so each disk may have its quiet window at another time.
    let keeps_erasing = Duration::from_secs(world.plan.config.store.erase_seconds) < IDLE_WITHIN;
    let mut written = vec![u64::MAX; world.machines.len()];

    let began = trace::now();
    let window = IDLE_WINDOW.div_duration_f64(SAMPLE_INTERVAL) as usize;
    let mut samples = vec![totals()];
    let mut most = [0; 3];
    while trace::now() < began + IDLE_WITHIN {
        sleep(SAMPLE_INTERVAL).await;
        samples.push(totals());
        let Some([before, .., after]) = samples.windows(window + 1).last() else { continue };

        most = [0; 3];
        for (index, written) in written.iter_mut().enumerate() {
            let growth = |kind: usize| after[index][kind].saturating_sub(before[index][kind]);
            *written = if keeps_erasing { growth(0).min(*written) } else { growth(0) };
            most = [most[0].max(*written), most[1].max(growth(1)), most[2].max(growth(2))];
        }
        if most.iter().zip(limits).all(|(most, limit)| *most <= limit) {
            trace::note(format_args!("idle, with at most {}", describe(most)));
            return Ok(());
        }
    }
    bail!("an idle node is busy: {}", describe(most))
}

/// The number of tasks that each process has given up, by its machine and the time of its start.
pub(crate) struct GivenUp(BTreeMap<(usize, Duration), u64>);

impl GivenUp {
    const METRIC: &str = "everlog_tasks_given_up_total";

    pub(crate) fn measure(world: &World) -> Result<GivenUp> {
        let mut counts = BTreeMap::new();
        for machine in world.deployed() {
            let Some((started, text)) = scrape(machine) else { continue };
            let series = text.lines().filter(|line| line.starts_with(Self::METRIC));
            let values: Vec<u64> =
                series.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).collect();
            ensure!(!values.is_empty(), "a metric is missing: {} of {machine}", Self::METRIC);
            counts.insert((machine.index, started), values.iter().sum::<u64>());
        }
        Ok(GivenUp(counts))
    }

    /// Invariant: unless a node crashes, no further task is given up.
    pub(crate) fn check(&self, world: &World) -> Result<()> {
        for (process, count) in GivenUp::measure(world)?.0 {
            let before = self.0.get(&process).copied().unwrap_or_default();
            ensure!(
                count == before,
                "tasks are given up without a crash: {} by {}",
                count - before,
                world.machines[process.0]
            );
        }
        Ok(())
    }
}

/// The time at which a machine's process has started, and its metrics.
fn scrape(machine: &Machine) -> Option<(Duration, String)> {
    let state = machine.state();
    let process = state.process.as_ref()?;
    let (metrics, _clock) = (process.metrics.as_ref()?, process.runtime.as_ref()?.enter());
    Some((process.started, metrics.text()))
}

/// The number of tasks of the busiest idle node.
pub(crate) struct Resources {
    tasks: usize,
    nodes: usize,
}

impl Resources {
    /// A node's tasks for each peer and for each shard's replicas, which depend on where the
    /// leaders are.
    const TASKS_PER_REPLICA: usize = 6;
    /// The tasks of the connections to and from a node that has joined since.
    const TASKS_PER_PEER: usize = 24;
    /// Long polls outlast their callers by up to this time.
    const RETURN_WITHIN: Duration = Duration::from_secs(90);

    pub(crate) fn measure(world: &World) -> Resources {
        let tasks = |machine: &Machine| {
            Some(machine.state().process.as_ref()?.runtime.as_ref()?.metrics().num_alive_tasks())
        };
        Resources {
            tasks: world
                .machines
                .iter()
                .filter_map(|machine| tasks(machine))
                .max()
                .unwrap_or_default(),
            nodes: world.deployed().count(),
        }
    }

    /// Invariant: the number of tasks returns to where it began.
    pub(crate) async fn check(&self, world: &World) -> Result<()> {
        let nodes = world.deployed().count();
        let replicas = nodes * (world.plan.config.raft.shards as usize + 1);
        let joined = nodes.saturating_sub(self.nodes);
        let limit = self.tasks + Self::TASKS_PER_REPLICA * replicas + Self::TASKS_PER_PEER * joined;

        let began = trace::now();
        loop {
            let tasks = Resources::measure(world).tasks;
            if tasks <= limit {
                trace::note(format_args!(
                    "a node has at most {tasks} tasks, and had {} at first",
                    self.tasks
                ));
                return Ok(());
            }
            ensure!(
                trace::now() < began + Self::RETURN_WITHIN,
                "tasks leak: {} became {tasks}",
                self.tasks
            );
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}
