//! The processes of a local cluster and the user's workers, as a target of faults.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Result, ensure};
use clap::Args;
use everlog_chaos::{
    Failover, Injected, Injector, Kind, NodeFailure, Plan, Symptom, Target, Timing,
};
use everlog_common::config::Config;
use everlog_proto::cluster::StatusReply;
use futures::future::{BoxFuture, FutureExt as _, join_all};
use parking_lot::Mutex;
use rustix::process::Signal;
use tonic::transport::{Channel, Endpoint};

use super::cluster::{LocalCluster, status};
use crate::user_process::UserProcess;

pub(super) const TIMING: Timing = Timing {
    retry: Duration::from_millis(200),
    delay: Duration::from_millis(150),
    overtake: Duration::from_secs(2),
    worker_restart: Duration::from_secs(3),
    failover: Duration::from_secs(3),
};
/// A paused node is resumed after this time, even if it has not been replaced.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(8);
const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The smallest cluster that keeps its quorum when a node fails.
const TOLERANT_NODES_MIN: usize = 3;
/// A random seed is short enough to type.
const RANDOM_SEED_MAX: u64 = 1_000_000;

/// The flags that choose faults.
#[derive(Debug, Args)]
pub(crate) struct Faults {
    /// The seed, which decides which steps meet which faults. Defaults to a random one.
    #[arg(long)]
    seed: Option<u64>,
    /// The faults to inject. Defaults to repeat-activity, drop-cache, delay, continue-as-new,
    /// lose-response, overlap-activity, kill-worker, kill-node and pause-node. With
    /// activity-timeout, activities also use up their last attempts.
    #[arg(long, value_name = "FAULT,..", value_delimiter = ',')]
    faults: Vec<Kind>,
    /// Inject no fault into the workflows or activities of this type, or into the calls of this
    /// method. Can be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) exempt: Vec<String>,
}

impl Faults {
    pub(crate) fn seed(&self) -> u64 {
        self.seed.unwrap_or_else(|| rand::random_range(1..RANDOM_SEED_MAX))
    }

    /// The chosen kinds. Fails if one of them was named and is impossible.
    pub(crate) fn kinds(&self, nodes: usize, has_workers: bool) -> Result<Vec<Kind>> {
        let lacks = |kind: Kind| match kind {
            Kind::KillWorker if !has_workers => Some("`everlog chaos --worker`"),
            Kind::KillNode | Kind::PauseNode if nodes < TOLERANT_NODES_MIN => {
                Some("at least three nodes")
            }
            _ => None,
        };
        if let Some((kind, lacking)) =
            self.faults.iter().find_map(|kind| Some((kind, lacks(*kind)?)))
        {
            anyhow::bail!("the fault {} needs {lacking}", kind.name());
        }

        let chosen = if self.faults.is_empty() { &Kind::DEFAULT[..] } else { &self.faults };
        Ok(chosen.iter().copied().filter(|kind| lacks(*kind).is_none()).collect())
    }
}

/// A report of an injector.
pub(crate) enum Event {
    Injected(Injected),
    Observed(Symptom),
}

pub(crate) type Listener = Arc<dyn Fn(Event) + Send + Sync>;

/// A shell command that runs a worker, and the function that starts it.
pub(crate) struct WorkerCommand {
    pub(crate) line: String,
    pub(crate) spawn: Box<dyn Fn() -> Result<UserProcess> + Send + Sync>,
}

pub(crate) struct Processes {
    cluster: Arc<LocalCluster>,
    worker_commands: Vec<WorkerCommand>,
    workers: Mutex<Workers>,
    listener: Listener,
}

#[derive(Default)]
struct Workers {
    /// In the order of their commands, unless they are being restarted.
    running: Vec<UserProcess>,
    error: Option<String>,
    /// Set when the test has ended, after which a fault in progress must not restart them.
    is_over: bool,
}

impl Processes {
    /// Creates the target, and an injector for it. No worker is started yet.
    pub(crate) fn inject(
        cluster: &Arc<LocalCluster>,
        worker_commands: Vec<WorkerCommand>,
        plan: Plan,
        listener: Listener,
    ) -> Result<(Arc<Processes>, Injector)> {
        let nodes =
            cluster.nodes.iter().map(|node| channel(&node.config)).collect::<Result<_>>()?;
        let processes = Arc::new(Processes {
            cluster: cluster.clone(),
            worker_commands,
            workers: Mutex::default(),
            listener,
        });
        Ok((processes.clone(), Injector::new(nodes, processes, plan, TIMING)))
    }

    /// Describes a worker that has exited without being killed, or that could not be started.
    pub(crate) fn worker_failure(&self) -> Option<String> {
        let mut workers = self.workers.lock();
        let mut all = workers.running.iter_mut().zip(&self.worker_commands);
        let exited = all.find_map(|(worker, WorkerCommand { line, .. })| {
            Some(format!("the worker `{line}` has exited ({})", worker.exited()?))
        });
        exited.or(workers.error.clone())
    }

    /// Kills the workers permanently, and does not wait.
    pub(crate) fn stop_workers(&self) {
        *self.workers.lock() = Workers { is_over: true, ..Workers::default() };
    }
}

/// Waits until the nodes other than `failed` serve all `shards`, and then resumes that node.
async fn failover(cluster: Arc<LocalCluster>, failed: usize, shards: usize) {
    let began = Instant::now();
    let others = || cluster.nodes.iter().enumerate().filter(|(index, _)| *index != failed);
    while began.elapsed() < FAILOVER_TIMEOUT {
        let statuses = join_all(others().map(|(_, node)| status(node.config.peer.listen))).await;
        // A killed node may be back in time to be elected again.
        if served_shards(&statuses) >= shards
            || began.elapsed() > TIMING.failover / 2 && cluster.is_healthy().await
        {
            break;
        }
        tokio::time::sleep(FAILOVER_POLL_INTERVAL).await;
    }
    cluster.nodes[failed].signal(Signal::CONT);
}

/// A channel to the API of a node, which connects on its first call.
pub(crate) fn channel(config: &Config) -> Result<Channel> {
    ensure!(config.api.tls.is_none(), "faults cannot be injected into an API with TLS");
    let endpoint = Endpoint::from_shared(format!("http://{}", config.api.listen))?;
    // Each late response to a cancelled poll counts as a reset.
    Ok(endpoint.tcp_nodelay(true).http2_max_local_error_reset_streams(None).connect_lazy())
}

/// The number of shards that have a leader among these nodes.
fn served_shards(statuses: &[Option<StatusReply>]) -> usize {
    let groups = statuses.iter().flatten().flat_map(|status| &status.groups);
    let served = groups.filter(|group| group.serving).map(|group| group.group);
    served.collect::<BTreeSet<_>>().len()
}

impl Target for Processes {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn report(&self, injected: Injected) {
        (self.listener)(Event::Injected(injected));
    }

    fn observe(&self, symptom: Symptom) {
        (self.listener)(Event::Observed(symptom));
    }

    fn suggest_continue_as_new(&self, events: Option<i64>) {
        self.cluster
            .suggested_events
            .send_if_modified(|before| std::mem::replace(before, events) != events);
    }

    fn can_inject(&self, kind: Kind) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            match kind {
                Kind::KillWorker => !self.worker_commands.is_empty(),
                _ => self.cluster.is_healthy().await,
            }
        })
    }

    fn fail_node<'a>(
        &'a self,
        NodeFailure { kind, plan, occasion, moment }: NodeFailure<'a>,
    ) -> BoxFuture<'a, Failover> {
        Box::pin(async move {
            let shards = served_shards(&self.cluster.statuses().await);
            let victim = plan.choose(occasion, self.cluster.nodes.len());
            let node = &self.cluster.nodes[victim];
            moment.await;

            // The supervisor restarts a killed node.
            node.signal(if kind == Kind::PauseNode { Signal::STOP } else { Signal::KILL });
            Failover { done: failover(self.cluster.clone(), victim, shards).boxed() }
        })
    }

    fn kill_workers(&self) -> BoxFuture<'_, ()> {
        let mut running = std::mem::take(&mut self.workers.lock().running);
        running.iter_mut().for_each(UserProcess::kill);
        Box::pin(async move {
            join_all(running.iter_mut().map(UserProcess::wait)).await;
        })
    }

    fn start_workers(&self) {
        let mut workers = self.workers.lock();
        if workers.is_over {
            return;
        }

        match self.worker_commands.iter().map(|command| (command.spawn)()).collect() {
            Ok(running) => workers.running = running,
            Err(error) => workers.error = Some(format!("{error:#}")),
        }
    }
}
