//! The processes of a local cluster and the user's workers, as a target of faults.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Result, ensure};
use clap::Args;
use everlog_chaos::{Failover, Injected, Injector, Kind, NodeFailure, Plan, Target, Timing};
use everlog_proto::cluster::StatusReply;
use futures::future::{BoxFuture, FutureExt as _, join_all};
use rustix::process::Signal;
use tokio::process::Command;
use tonic::transport::{Channel, Endpoint};

use super::cluster::{LocalCluster, Node, status};
use crate::user_process::UserProcess;

const TIMING: Timing = Timing {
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
    /// lose-response, kill-worker, kill-node and pause-node. With activity-timeout, activities also
    /// use up their last attempts.
    #[arg(long, value_name = "FAULT,..", value_delimiter = ',')]
    faults: Vec<Kind>,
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

pub(crate) struct Processes {
    cluster: Arc<LocalCluster>,
    /// The address of the injector.
    address: SocketAddr,
    /// Shell commands.
    worker_commands: Vec<String>,
    workers: Mutex<Workers>,
    on_fault: Box<dyn Fn(Injected) + Send + Sync>,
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
        address: SocketAddr,
        worker_commands: &[String],
        plan: Plan,
        on_fault: impl Fn(Injected) + Send + Sync + 'static,
    ) -> Result<(Arc<Processes>, Injector)> {
        let nodes = cluster.nodes.iter().map(channel).collect::<Result<_>>()?;
        let processes = Arc::new(Processes {
            cluster: cluster.clone(),
            address,
            worker_commands: worker_commands.to_vec(),
            workers: Mutex::default(),
            on_fault: Box::new(on_fault),
        });
        Ok((processes.clone(), Injector::new(nodes, processes, plan, TIMING)))
    }

    /// Describes a worker that has exited without being killed, or that could not be started.
    pub(crate) fn worker_failure(&self) -> Option<String> {
        let mut workers = self.workers();
        let mut all = workers.running.iter_mut().zip(&self.worker_commands);
        let exited = all.find_map(|(worker, command)| {
            Some(format!("the worker `{command}` has exited ({})", worker.exited()?))
        });
        exited.or(workers.error.clone())
    }

    /// Kills the workers permanently, and does not wait.
    pub(crate) fn stop_workers(&self) {
        *self.workers() = Workers { is_over: true, ..Workers::default() };
    }

    fn workers(&self) -> MutexGuard<'_, Workers> {
        self.workers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until the nodes other than `failed` serve all `shards`, and then resumes that node.
async fn failover(cluster: Arc<LocalCluster>, failed: usize, shards: usize) {
    let began = Instant::now();
    let others = || cluster.nodes.iter().enumerate().filter(|(index, _)| *index != failed);
    while began.elapsed() < FAILOVER_TIMEOUT {
        let statuses = join_all(others().map(|(_, node)| status(node.config.peer.listen))).await;
        // A killed node may be back in time to be elected again.
        if leaders(&statuses).len() >= shards
            || began.elapsed() > TIMING.failover / 2 && cluster.is_healthy().await
        {
            break;
        }
        tokio::time::sleep(FAILOVER_POLL_INTERVAL).await;
    }
    cluster.nodes[failed].signal(Signal::CONT);
}

/// A channel to the API of a node, which connects on its first call.
pub(crate) fn channel(node: &Node) -> Result<Channel> {
    ensure!(node.config.api.tls.is_none(), "faults cannot be injected into an API with TLS");
    let endpoint = Endpoint::from_shared(format!("http://{}", node.config.api.listen))?;
    // Each late response to a cancelled poll counts as a reset.
    Ok(endpoint.tcp_nodelay(true).http2_max_local_error_reset_streams(None).connect_lazy())
}

/// The position in `statuses` of the leader of each shard that has one, in the order of the shards.
fn leaders(statuses: &[Option<StatusReply>]) -> Vec<usize> {
    let mut leaders = std::collections::BTreeMap::new();
    for (index, status) in statuses.iter().enumerate() {
        let groups = status.iter().flat_map(|status| &status.groups);
        leaders.extend(groups.filter(|group| group.serving).map(|group| (group.group, index)));
    }
    leaders.into_values().collect()
}

impl Target for Processes {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn report(&self, injected: Injected) {
        (self.on_fault)(injected);
    }

    fn suggest_continue_as_new(&self, events: Option<i64>) {
        self.cluster
            .suggested_events
            .send_if_modified(|before| std::mem::replace(before, events) != events);
    }

    fn is_healthy(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.cluster.is_healthy())
    }

    fn fail_node<'a>(
        &'a self,
        NodeFailure { kind, plan, occasion, polled }: NodeFailure<'a>,
    ) -> BoxFuture<'a, Failover> {
        Box::pin(async move {
            let leaders = leaders(&self.cluster.statuses().await);
            let mut victims: Vec<usize> =
                leaders.iter().copied().filter(|node| *node != polled).collect();
            if victims.is_empty() {
                victims.push((polled + 1) % self.cluster.nodes.len());
            }
            let victim = victims[plan.choose(occasion, victims.len())];
            let node = &self.cluster.nodes[victim];

            // The supervisor restarts a killed node.
            node.signal(if kind == Kind::PauseNode { Signal::STOP } else { Signal::KILL });
            Failover { done: failover(self.cluster.clone(), victim, leaders.len()).boxed() }
        })
    }

    fn kill_workers(&self) -> BoxFuture<'_, ()> {
        let mut running = std::mem::take(&mut self.workers().running);
        running.iter_mut().for_each(UserProcess::kill);
        Box::pin(async move {
            join_all(running.iter_mut().map(UserProcess::wait)).await;
        })
    }

    fn start_workers(&self) {
        let mut workers = self.workers();
        if workers.is_over {
            return;
        }

        let spawn = |command: &String| {
            UserProcess::spawn(
                Command::new("sh").args(["-c", command]).stdout(std::io::stderr()),
                self.address,
            )
        };
        match self.worker_commands.iter().map(spawn).collect() {
            Ok(running) => workers.running = running,
            Err(error) => workers.error = Some(format!("{error:#}")),
        }
    }
}
