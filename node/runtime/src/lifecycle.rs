//! The lifecycle of a node: data directory, store, Raft groups and listeners, from startup to
//! shutdown.
//!
//! [`run`] is the whole lifecycle, and reads from top to bottom. The public API is provided by an
//! [`Application`]: it supplies the state machine, receives a [`Node`], and returns its
//! [`Services`]. This module knows nothing about workflows or histories.

pub mod application;
pub mod backend;
mod clocks;
pub mod expiry;
pub mod extension;
pub mod health;
mod heartbeat_thread;
mod latency;
pub mod memory;
mod peer_monitor;
pub mod ports;
mod repair;
mod startup;
pub mod supervisor;

use std::{
    future::pending,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use everlog_admission::AdmissionQueue;
use everlog_common::clock;
use everlog_common::{
    clock::{Clock, Confidence},
    config::Config,
    metrics::{HealthChecks, Metrics},
    net::{Network, OsNetwork},
};
use everlog_proto::cluster::admin_server::AdminServer;
use everlog_raft::{
    data_dir::DataDir,
    groups::{self, Bootstrap, Groups, Recovery},
    health::NodeHealth,
    transport::{self, Handlers, Identity, Peers},
};
use everlog_raft_store::{Machine, Store};
use everlog_types::id::NodeId;
use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use tokio::{sync::watch, time::timeout};
use tonic::service::Routes;

use self::{
    expiry::Expiry,
    health::Coverage,
    memory::Memory,
    ports::{PortRoutes, Ports, Protocols, Servers},
    startup::Startup,
    supervisor::{Supervisor, TaskError},
};
pub use self::{
    ports::{Addresses, check_ports},
    repair::NeedsRepair,
};
use crate::{
    admin::service::Admin,
    storage::{
        close_store,
        disk_space::{self, DiskSpace},
        watch_store,
    },
};

/// Timeouts of the shutdown phases. Their sum is below [`STOP_TIMEOUT`].
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// A longer shutdown is aborted, before a supervisor would kill the process.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// Interval of the checks for failed groups, and for a raised feature level.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The lifecycle's own reasons to stop a node. [`run`] returns these, and the errors of the parts
/// and of the application, in an [`anyhow::Error`].
#[derive(Debug, thiserror::Error)]
pub enum ExitError {
    #[error(
        "the data directory {path} was created with {stored} shards, but the configuration has \
         {configured}. Remove `raft.shards` to keep them; only a restore changes their number"
    )]
    ShardCount { path: PathBuf, stored: u64, configured: u64 },
    #[error("an embedded node has no {feature}; use `everlog server`")]
    NeedsServer { feature: &'static str },
    #[error("the node panicked during startup; see the log")]
    StartupPanicked,
    #[error("the connection to node {0} has panicked; see the log")]
    LinkPanicked(NodeId),
    #[error("the heartbeat thread has panicked; see the log")]
    HeartbeatsPanicked,
    #[error("the clocks have gone back by {by:.0?}; the node restarts to follow them")]
    ClockRolledBack { by: Duration },
    #[error("the shutdown took longer than {STOP_TIMEOUT:?} and was aborted")]
    ShutdownTimeout,
}

/// Handles to the shared components of a node. Cloning is cheap.
#[derive(Clone)]
pub struct Node {
    pub config: Arc<Config>,
    pub clock: Clock,
    pub metrics: Metrics,
    /// The checks of `/readyz`.
    pub health: HealthChecks,
    /// The checks of `/clusterz` and `everlog cluster status`.
    pub cluster_health: HealthChecks,
    pub expiry: Expiry,
    pub identity: Identity,
    pub dir: Arc<DataDir>,
    pub node_health: NodeHealth,
    pub store: Arc<Store>,
    pub groups: Groups,
    pub peers: Peers,
    pub disk_space: DiskSpace,
    pub memory: Memory,
    pub admission: AdmissionQueue,
    /// The `Admin` gRPC service.
    pub admin: Admin,
    /// Becomes true when the shutdown begins.
    pub stopping: watch::Receiver<bool>,
}

/// The application that runs on a node, and serves the public API.
pub trait Application: Send + Sync + 'static {
    /// Validates a configuration, and returns warnings about it.
    fn check(&self, _config: &Config) -> anyhow::Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// The node's clock.
    fn clock(&self) -> Clock {
        Clock::default()
    }

    /// Whether that clock skips time. It is then shared, and is not compared with any other.
    fn skips_time(&self) -> bool {
        false
    }

    /// Whether the node is started again after [`ExitError::ClockRolledBack`]. Otherwise its time
    /// falls back at half speed, however long that takes.
    fn is_restarted(&self) -> bool {
        false
    }

    /// How long the node listens for an existing cluster before it bootstraps one. Zero if its
    /// cluster never grows.
    fn bootstrap_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// The network on which the node listens and dials its peers.
    fn network(&self) -> Arc<dyn Network> {
        Arc::new(OsNetwork::default())
    }

    /// The memory that counts towards the node's limit.
    fn resident_bytes(&self) -> u64 {
        memory::resident_bytes()
    }

    /// TLS and HTTP/1, unless the node is embedded.
    fn protocols(&self) -> Option<Arc<dyn Protocols>> {
        None
    }

    /// The state machine to which committed entries are applied.
    fn machine(&self, config: &Config) -> Arc<dyn Machine>;

    /// Starts the shards and services. Called once, after the Raft groups have started; they may
    /// not have leaders yet.
    fn start(&self, node: Node) -> anyhow::Result<Services>;
}

/// The services of an [`Application`].
pub struct Services {
    pub routes: PortRoutes,
    /// Handlers for internal RPCs, and for public calls that other nodes forward.
    pub handlers: Handlers,
    /// Completes the waiting long polls with empty responses. Called once, on shutdown.
    pub drain: Drain,
    /// Persists or passes on buffered and soft state. Awaited on shutdown, after the last response
    /// and while the groups still run.
    pub flush: BoxFuture<'static, ()>,
    pub tasks: Supervisor<'static>,
}

type Drain = Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send>;

/// Runs a node until `stop` resolves or a fatal error occurs. `on_listening` is called once all
/// ports are open; readiness is reported by the health checks. It changes nothing that the whole
/// process shares.
pub fn run<'a>(
    config: Config,
    application: Arc<dyn Application>,
    on_listening: impl FnOnce(&Node, &Addresses) + Send + 'a,
    stop: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, anyhow::Result<()>> {
    boxed_lifecycle(config, application, Box::new(on_listening), Box::pin(stop))
}

type OnListening<'a> = Box<dyn FnOnce(&Node, &Addresses) + Send + 'a>;

/// A generic function or an `async fn` is compiled in each crate that calls it, with all that it
/// awaits. This function is neither, so the server is compiled once.
fn boxed_lifecycle<'a>(
    config: Config,
    application: Arc<dyn Application>,
    on_listening: OnListening<'a>,
    stop: BoxFuture<'a, ()>,
) -> BoxFuture<'a, anyhow::Result<()>> {
    Box::pin(lifecycle(config, application, on_listening, stop))
}

async fn lifecycle(
    config: Config,
    application: Arc<dyn Application>,
    on_listening: OnListening<'_>,
    mut stop: BoxFuture<'_, ()>,
) -> anyhow::Result<()> {
    let protocols = application.protocols();
    if protocols.is_none() {
        extension::check_not_needed(&config)?;
    }

    // Claim the directory and the ports. Health checks respond from here on.
    let clock = application.clock();
    if !application.skips_time() {
        clock.limit_confidence(Confidence::Unset);
    }
    let startup = Startup::begin(config, clock)?;
    let config = &startup.config;
    let network = application.network();
    let ports = Ports::bind(config, &network)?;
    let addresses = ports.addresses();
    let mut servers = Servers::new(config.clone(), protocols, &startup.metrics)?;
    servers.serve_metrics(ports.metrics, startup.monitoring_routes()?)?;

    // Open the store. If it is damaged, this waits for the other members.
    let (peers, others) = startup.connect_peers(network, &servers)?;
    let opening = startup.opening(application.machine(config), &peers, &servers);
    let mut tasks = Supervisor::default();
    tasks.add_monitor("stop signal", stop.as_mut().map(Ok));
    tasks.add("peer discovery", peer_monitor::locate(&config.join, &peers));
    let (store, groups, peer_port) = tokio::select! {
        opened = opening.open(ports.peer) => opened?,
        exit = tasks.run() => return exit,
    };

    // Start Raft and the application.
    let delay = application.bootstrap_delay();
    let (node, bootstrap) = startup.assemble(store, groups, peers, &servers, delay);
    let recovery = startup::activate(&node, others).await?;
    let services = startup::start_application(&*application, &node)?;

    // Serve.
    let _installed = node.peers.install(services.handlers);
    let peer_routes = peer_routes(&node, services.routes.operator.clone());
    servers.serve_peers(peer_port, peer_routes, node.peers.runtimes())?;
    servers.serve_clients(ports.public, services.routes, node.health.clone())?;
    let coverage = Coverage::default();
    startup.finish(&node, coverage.clone());
    on_listening(&node, &addresses);

    // Run until a task stops the node.
    let mut tasks = node_tasks(&node, &coverage, bootstrap, recovery);
    tasks.add_monitor("stop signal", stop.map(Ok));
    tasks.add("memory", node.memory.watch(&node.metrics, || application.resident_bytes()));
    if !application.skips_time() {
        let synchronize = clocks::synchronize(&node, application.is_restarted());
        tasks.add_monitor("clocks", synchronize.map(|error| Err(error.into())));
    }
    tasks.adopt(services.tasks);
    servers.supervise(&mut tasks);
    let exit = tasks.run().await.map_err(|error| root_cause(&node, error));

    let shutdown = shut_down(&node, &mut servers, exit.is_ok(), services.drain, services.flush);
    match (exit, timeout(STOP_TIMEOUT, shutdown).await) {
        (Err(error), _) => Err(error),
        (Ok(()), Ok(closed)) => closed,
        (Ok(()), Err(_)) => {
            // Its threads may be blocked on the disk forever, and dropping the last handle would
            // join them.
            std::mem::forget(node.store.clone());
            Err(ExitError::ShutdownTimeout.into())
        }
    }
}

/// The background tasks of every node, whatever its application.
fn node_tasks<'a>(
    node: &'a Node,
    coverage: &'a Coverage,
    bootstrap: Bootstrap,
    recovery: Recovery,
) -> Supervisor<'a> {
    let Node { config, metrics, dir, store, groups, peers, .. } = node;
    let mut tasks = Supervisor::default();

    tasks.add_monitor(
        "cluster bootstrap",
        groups::bootstrap(bootstrap).err_into().and_then(|_| pending()),
    );
    tasks.add_monitor("recovery", groups::recover(recovery).map(|error| Err(error.into())));
    tasks.add_monitor("peer monitor", peer_monitor::watch(node).err_into());
    tasks.add_monitor("feature level", watch_feature_level(dir, &node.identity).map(Err));
    tasks.add_monitor("store", watch_store(store, dir.path()).map(|error| Err(error.into())));
    tasks.add_monitor("raft", watch_raft(node).map(Err));

    tasks.add("peer discovery", peer_monitor::locate(&config.join, peers));
    tasks.add("shard coverage", coverage.compare(groups, peers));
    tasks.add("expiry", node.expiry.watch(metrics));
    tasks.add("latency", latency::monitor(node));
    tasks.add(
        "disk space",
        disk_space::watch(node.disk_space.clone(), config.clone(), groups.clone(), metrics),
    );

    tasks.add("log repair", repair::watch_log(store));
    tasks.add("observers", groups::inform_observers(groups, peers));
    tasks.add("leader log", groups.log_leaders());
    if config.raft.consistency_check_ms > 0 {
        let every = Duration::from_millis(config.raft.consistency_check_ms);
        tasks.add(
            "consistency check",
            groups::check_consistency(groups.clone(), peers.clone(), every, metrics),
        );
    }
    tasks
}

async fn shut_down(
    node: &Node,
    servers: &mut Servers,
    is_healthy: bool,
    drain: Drain,
    flush: BoxFuture<'static, ()>,
) -> anyhow::Result<()> {
    let Node { dir, store, groups, .. } = node;
    tracing::info!("stopping");
    node.admin.draining.store(true, Ordering::Relaxed);

    if is_healthy && timeout(TRANSFER_TIMEOUT, groups.hand_over()).await.is_err() {
        tracing::warn!("timed out transferring leadership");
    }

    // Requests in flight are still served, here or by the new leaders.
    servers.begin_drain();
    let drained = async {
        drain().await;
        servers.drained().await;
    };
    if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
        tracing::warn!("timed out draining connections; closing them");
    }
    if timeout(FLUSH_TIMEOUT, flush).await.is_err() {
        tracing::warn!("timed out flushing; audit records may be lost, and tasks may run again");
    }

    // On a full disk, the groups would otherwise block on their log.
    store.stop_waiting_for_space();
    groups.shutdown().await;
    servers.close();
    Ok(close_store(store, dir.path()).await?)
}

fn peer_routes(node: &Node, operator: Routes) -> Routes {
    let admin = AdminServer::new(node.admin.clone())
        .max_decoding_message_size(transport::MESSAGE_BYTES_MAX);
    transport::routes(&node.peers, Arc::new(node.groups.clone()), operator.add_service(admin))
}

/// Returns the error to report for a failed node.
fn root_cause(node: &Node, error: anyhow::Error) -> anyhow::Error {
    // The tasks that follow a Raft group end with it, sooner than `watch_raft` notices.
    let error = match error.downcast_ref() {
        Some(TaskError::Ended(_)) => raft_failure(node).unwrap_or(error),
        _ => error,
    };
    repair::root_cause(error, &node.store, &node.dir, &node.config)
}

/// Persists a raised feature level, so that an older build cannot open the directory. Returns if
/// that fails, as when this build does not support the level.
async fn watch_feature_level(dir: &DataDir, identity: &Identity) -> anyhow::Error {
    let mut persisted = dir.feature_level();
    let mut ticks = clock::ticks(WATCH_INTERVAL);
    loop {
        if identity.feature_level() > persisted {
            persisted = identity.feature_level();
            if let Err(error) = dir.raise_feature_level(persisted) {
                return error.into();
            }
        }
        ticks.tick().await;
    }
}

/// Returns when a Raft group, the heartbeats or a connection to a peer has died. The whole node then exits: its
/// responses could not be trusted, and the other nodes take over immediately.
async fn watch_raft(node: &Node) -> anyhow::Error {
    let mut ticks = clock::ticks(WATCH_INTERVAL);
    loop {
        if let Some(error) = raft_failure(node) {
            return error;
        }
        ticks.tick().await;
    }
}

fn raft_failure(node: &Node) -> Option<anyhow::Error> {
    if let Some(stopped) = node.groups.iter().find_map(groups::Group::stopped) {
        return Some(stopped.into());
    }
    if node.groups.has_lost_driver() {
        return Some(ExitError::HeartbeatsPanicked.into());
    }
    let peer = node.peers.dead_link()?;
    Some(ExitError::LinkPanicked(peer).into())
}
