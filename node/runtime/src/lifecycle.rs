//! The lifecycle of a node: data directory, store, Raft groups and listeners, from startup to shutdown.
//!
//! [`run`] is the whole lifecycle, and reads from top to bottom. The public API is provided by an [`Application`]: it
//! supplies the state machine, receives a [`Node`], and returns its [`Services`]. This module knows nothing about
//! workflows or histories.

use std::future::pending;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use everlog_raft_store::{Machine, Store};
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::service::Routes;

use crate::admin::service::Admin;
use crate::net::{browser::Protection, grpc, http, open_files};
use crate::server::clocks::synchronize;
use everlog_common::clock::Clock;
use everlog_common::config::{Config, Mode};
use everlog_common::memory::MemoryBudget;
use everlog_common::metrics::{self, HealthChecks, Metrics};
use everlog_common::net::{Network, OsNetwork};
use everlog_common::tls::Tls;
use everlog_proto::cluster::admin_server::AdminServer;
use everlog_raft::data_dir::DataDir;
use everlog_raft::groups::{self, Bootstrap, Groups, Obstacles, Recovery};
use everlog_raft::health::{Cause, Grade, NodeHealth};
use everlog_raft::transport::{self, Dialer, Handlers, Identity, Peers, Source};

pub mod application;
pub mod backend;
pub mod clocks;
pub mod expiry;
pub mod health;
#[cfg(feature = "server")]
pub mod join;
pub mod memory;
#[cfg(not(feature = "server"))]
mod no_operations;
#[cfg(feature = "server")]
mod operations;
#[cfg(not(feature = "server"))]
use no_operations as operations;
mod peer_monitor;
pub(crate) mod repair;

use crate::net::connections::ConnectionMetrics;
pub use crate::net::open_files::raise_open_files_limit;
use crate::net::port::Port;
use crate::storage::{
    close_store,
    disk_space::{self, DiskSpace},
    watch_store,
};
use expiry::Expiry;
use memory::Memory;
pub use repair::NeedsRepair;

/// An embedded node has no reachable HTTP port, so no code is generated for their servers.
const SERVES_HTTP: bool = cfg!(feature = "server");
/// Timeouts of the shutdown phases. Their sum is below [`STOP_TIMEOUT`].
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(4);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// A longer shutdown is aborted, before a supervisor would kill the process.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// Interval of the checks for failed groups and tasks, and for a raised feature level.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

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

    /// The network on which the node listens and dials its peers.
    fn network(&self) -> Arc<dyn Network> {
        Arc::new(OsNetwork)
    }

    /// The state machine to which committed entries are applied.
    fn machine(&self, config: &Config) -> Arc<dyn Machine>;

    /// Starts the shards and services. Called once, after the Raft groups have started; they may not have leaders yet.
    fn start(&self, node: Node) -> anyhow::Result<Services>;
}

/// The services of an [`Application`].
pub struct Services {
    /// The public gRPC API. On the API port, the headers that only nodes may set are stripped first.
    pub api: Routes,
    /// The public API over HTTP with JSON.
    pub http: axum::Router,
    /// The Web UI.
    pub ui: axum::Router,
    /// The operator commands, served on the peer port.
    pub operator: Routes,
    /// Handlers for internal RPCs, and for public calls that other nodes forward. The latter is usually `api`.
    pub handlers: Handlers,
    /// Completes the waiting long polls with empty responses. Called once, on shutdown.
    pub drain: Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send>,
    /// Persists buffered state. Awaited on shutdown, after the last response and while the groups still run.
    pub flush: BoxFuture<'static, ()>,
    /// Resolves with the name of a critical task if it dies, which stops the node.
    pub died: BoxFuture<'static, String>,
}

/// The bound addresses of a running node.
#[derive(Clone, Debug)]
pub struct Addresses {
    pub api: SocketAddr,
    pub http: Option<SocketAddr>,
    pub ui: Option<SocketAddr>,
    pub peer: SocketAddr,
    pub metrics: SocketAddr,
}

/// Runs a node until `stop` resolves or a fatal error occurs. `on_listening` is called once all ports are open;
/// readiness is reported by the health checks. It changes nothing that the whole process shares.
pub fn run<'a>(
    config: Config,
    application: Arc<dyn Application>,
    on_listening: impl FnOnce(&Node, &Addresses) + Send + 'a,
    stop: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, anyhow::Result<()>> {
    boxed_lifecycle(config, application, Box::new(on_listening), Box::pin(stop))
}

type OnListening<'a> = Box<dyn FnOnce(&Node, &Addresses) + Send + 'a>;

/// A generic function or an `async fn` is compiled in each crate that calls it, with all that it awaits. This function
/// is neither, so the server is compiled once.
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
    let started = Instant::now();
    let config = Arc::new(config);
    let clock = application.clock();
    let network = application.network();
    let metrics = Metrics::new();
    let (health, cluster_health) = (HealthChecks::default(), HealthChecks::default());
    health.report(&metrics, "everlog_check_failing", "1 while a check of /readyz fails");
    cluster_health.report(&metrics, "everlog_cluster_check_failing", "1 while a check of /clusterz fails");
    metrics::process::report(&metrics);
    let serving = Arc::new(AtomicBool::new(false));
    let serves = serving.clone();
    // Registered first, because the health endpoints are served before the other checks exist.
    let has_started = move || match serves.load(Ordering::Relaxed) {
        true => Ok(()),
        false => Err("the node is still starting".to_owned()),
    };
    health.check("started", has_started.clone());
    cluster_health.check("started", has_started);
    let (begin_stop, stopping) = watch::channel(false);
    let (close_api, api_closed) = watch::channel(false);
    let (close_ports, closed) = watch::channel(false);

    let dir = Arc::new(DataDir::open(&config.data_dir, config.node_id, config.raft.shards)?);
    anyhow::ensure!(
        dir.shards() == config.raft.shards,
        "the data directory {} was created with {} shards, but the configuration has {}",
        dir.path().display(),
        dir.shards(),
        config.raft.shards
    );
    dir.check_usable()?;
    if config.is_api_restricted() {
        dir.mark_restricted()?;
    }
    let shares = open_files::Shares::new(&config, open_files::limit());
    open_files::report(&metrics);
    let connection_metrics = ConnectionMetrics::new(&metrics);
    let api_port = Port::bind(&network, "api", config.api.listen)?;
    let http_port = config.api.http_listen.map(|listen| Port::bind(&network, "http", listen)).transpose()?;
    let ui_port = config.ui.listen.map(|listen| Port::bind(&network, "ui", listen)).transpose()?;
    let peer_port = Port::bind(&network, "peer", config.peer.listen)?;
    let metrics_port = Port::bind(&network, "metrics", config.metrics.listen)?;
    let addresses = Addresses {
        api: api_port.address(),
        http: http_port.as_ref().map(Port::address),
        ui: ui_port.as_ref().map(Port::address),
        peer: peer_port.address(),
        metrics: metrics_port.address(),
    };
    let health_routes = metrics::routes(metrics.clone(), health.clone(), cluster_health.clone());
    let [api_tls, web_tls, metrics_tls, peer_tls] = load_tls(&config)?;
    let expiry = Expiry::new(clock.clone());
    for (port, tls) in [("api", &api_tls), ("metrics", &metrics_tls), ("peer", &peer_tls)] {
        expiry.add_certificates(port, tls.clone());
    }
    let requires_tls = metrics_tls.as_ref().is_some_and(|tls| tls.is_required());
    let is_local = !config.insecure && !requires_tls && addresses.metrics.ip().is_loopback();
    let health_routes = Protection { is_local, requires_tls }.apply(health_routes);
    // Without authentication any caller can use the CPU, and a limit would only slow down monitoring.
    let has_roles = config.auth.as_ref().is_some_and(|auth| auth.mode == Mode::Required);
    let listen =
        |port: Port, share| anyhow::Ok(port.listen(share, &connection_metrics)?.with_cpu_limit(has_roles));
    let connections = listen(metrics_port, shares.metrics)?.with_tls(metrics_tls);
    if SERVES_HTTP {
        tokio::spawn(http::serve_unguarded(connections, health_routes, closed.clone()));
    }

    dir.begin_incarnation(everlog_common::random::uuid().to_string())?;
    let identity = Identity::new(config.node_id, &dir);
    let peers =
        Peers::new(identity.clone(), Dialer::new(network, peer_tls.clone()), clock.clone(), metrics.clone());
    let others = dir.others(&config);
    for (node, address) in &others {
        let is_configured = config.peers.iter().any(|member| member.id == *node);
        peers.learn(*node, address, if is_configured { Source::Configuration } else { Source::Members })?;
    }
    let opening = repair::Opening {
        config: &config,
        dir: &dir,
        machine: application.machine(&config),
        peers: &peers,
        metrics: &metrics,
        health: &health,
        connection_metrics: &connection_metrics,
        peer_tls: peer_tls.clone(),
        peer_connections_max: shares.peer,
    };
    let mut locating = std::pin::pin!(peer_monitor::locate(&config.join, &peers));
    let (store, groups, peer_port) = tokio::select! {
        opened = opening.open(peer_port) => opened?,
        () = &mut stop => return Ok(()),
        () = &mut locating => return Ok(()),
    };
    metrics::store::report(&metrics, store.clone());
    let node_health = NodeHealth::default();
    node_health.report(&metrics);
    everlog_raft::health::watch_disk(store.waits(), &node_health)?;
    if dir.initialized() && !others.is_empty() {
        let why = "the clock has not been compared with those of the other nodes yet";
        node_health.set(Cause::Clock, Some((Grade::Undecided, why.to_owned())));
        groups.suspend_elections();
    }
    groups::activate_groups(&dir, &groups, !others.is_empty()).await?;
    let disk_space = DiskSpace::default();
    let draining = Arc::new(AtomicBool::new(false));
    let (initialize, requested) = watch::channel(bootstraps_cluster(&config));
    let (obstacles, seen_obstacles) = watch::channel(Obstacles::default());
    let admin = Admin {
        me: config.me(),
        configured: config.members(),
        identity: identity.clone(),
        dir: dir.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
        health: health.clone(),
        cluster_health: cluster_health.clone(),
        node_health: node_health.clone(),
        disk_space: disk_space.clone(),
        started,
        draining: draining.clone(),
        initialize,
        obstacles: seen_obstacles,
    };
    let node = Node {
        config: config.clone(),
        clock: clock.clone(),
        metrics: metrics.clone(),
        health: health.clone(),
        cluster_health,
        expiry,
        identity,
        dir: dir.clone(),
        node_health: node_health.clone(),
        store: store.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
        disk_space: disk_space.clone(),
        memory: Memory::new(MemoryBudget::new(config.memory_limit)),
        admin: admin.clone(),
        stopping: stopping.clone(),
    };

    // It reads rows, and reading a corrupt block panics.
    let services = catch_unwind(AssertUnwindSafe(|| application.start(node.clone())))
        .unwrap_or_else(|_| Err(anyhow::anyhow!("the node panicked during startup; see the log")))
        .map_err(|error| repair::root_cause(error, &store, &dir, &config))?;
    let _installed = peers.install(services.handlers);
    let admin = AdminServer::new(admin).max_decoding_message_size(transport::MESSAGE_BYTES_MAX);
    let peer_routes =
        transport::routes(&peers, Arc::new(groups.clone()), services.operator.add_service(admin));
    let peer_connections = peer_port.listen(shares.peer, &connection_metrics)?.with_tls(peer_tls);
    let peer_server = tokio::spawn(grpc::serve_peers(peer_connections, peer_routes, closed.clone()));
    let age = Duration::from_secs(config.api.connection_age_seconds.into());
    let connections = listen(api_port, shares.api)?.with_age(age).with_tls(api_tls);
    let api_server =
        grpc::serve(connections, services.api, health.clone(), stopping.clone(), api_closed.clone());
    let api_server = tokio::spawn(api_server);
    let mut web_servers = Vec::new();
    for (port, routes, share) in [(http_port, services.http, shares.http), (ui_port, services.ui, shares.ui)]
    {
        let Some(port) = port else { continue };
        let is_local = !config.insecure && !config.is_api_protected() && port.address().ip().is_loopback();
        let requires_tls = web_tls.as_ref().is_some_and(|tls| tls.is_required());
        let routes = Protection { is_local, requires_tls }.apply(routes);
        let connections = listen(port, share)?.with_age(age).with_tls(web_tls.clone());
        let (stopping, closed) = (stopping.clone(), api_closed.clone());
        if SERVES_HTTP {
            web_servers.push(tokio::spawn(http::serve(connections, routes, stopping, closed)));
        }
    }
    let coverage = health::Coverage::default();
    health::check_readiness(&node, coverage.clone(), draining.clone());
    health::check_cluster(&node);
    serving.store(true, Ordering::Relaxed);
    on_listening(&node, &addresses);

    let bootstrapping = groups::bootstrap(Bootstrap {
        me: config.node_id,
        members: config.members(),
        dir: dir.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
        requested,
        obstacles,
    });
    let recovering = groups::recover(Recovery {
        remembered: others.into_keys().collect(),
        dir: dir.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
    });
    let every = Duration::from_millis(config.raft.balance_ms);
    let balancing = async {
        if !every.is_zero() {
            groups::balance(config.node_id, groups.clone(), peers.clone(), every, stopping.clone()).await;
        }
        pending::<()>().await;
    };
    let every = Duration::from_millis(config.raft.consistency_check_ms);
    let comparing = async {
        if !every.is_zero() {
            groups::check_consistency(groups.clone(), peers.clone(), every, &metrics).await;
        }
        pending::<()>().await;
    };
    let bootstrap_failure = async {
        bootstrapping.await?;
        pending::<Result<(), groups::Error>>().await
    };
    let ports = [("peer", peer_server.abort_handle()), ("api", api_server.abort_handle())];
    let failed = tokio::select! {
        () = stop => None,
        bootstrapped = bootstrap_failure => bootstrapped.err().map(anyhow::Error::from),
        error = recovering => Some(error.into()),
        removed = peer_monitor::watch(&dir, &groups, &peers, &node_health) => removed.err().map(anyhow::Error::from),
        () = locating => None,
        () = coverage.compare(&groups, &peers) => None,
        () = node.expiry.watch(&metrics) => None,
        () = node.memory.watch(&metrics) => None,
        () = balancing => None,
        () = groups::inform_observers(&groups, &peers) => None,
        () = groups::fail_over(&groups, &peers) => None,
        () = groups.log_leaders() => None,
        error = watch_feature_level(&dir, &node.identity) => Some(error),
        () = comparing => None,
        () = groups::step_down_when_unhealthy(groups.clone(), peers.clone(), node_health.clone()) => None,
        () = disk_space::watch(
            disk_space,
            config.data_dir.clone(),
            config.store.free_bytes_min,
            groups.clone(),
            peers.clone(),
            &metrics,
        ) => None,
        () = synchronize(
            clock.clone(),
            groups.clone(),
            peers.clone(),
            node_health.clone(),
            &metrics,
        ) => None,
        error = watch_store(&store, dir.path()) => Some(error),
        error = repair::watch(&node) => Some(error),
        why = watch_tasks(&groups, &peers, &ports) => Some(anyhow::anyhow!(why)),
        what = services.died => Some(anyhow::anyhow!("{what} has panicked; see the log")),
    };
    let failed = failed.map(|error| repair::root_cause(error, &store, &dir, &config));

    tracing::info!("stopping");
    draining.store(true, Ordering::Relaxed);
    let stopped = tokio::time::timeout(STOP_TIMEOUT, async {
        if failed.is_none() {
            let transferred = async {
                groups::transfer_all_leadership(&groups, &peers).await;
                // A transfer to this node may have been in flight.
                groups::transfer_all_leadership(&groups, &peers).await;
            };
            if tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await.is_err() {
                tracing::warn!("timed out transferring leadership");
            }
        }
        // Drain: requests in flight are still served, here or by the new leaders, and no connection is closed during a
        // call.
        begin_stop.send_replace(true);
        close_api.send_replace(true);
        let drained = async {
            (services.drain)().await;
            let _ = api_server.await;
            futures::future::join_all(web_servers).await;
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::warn!("timed out draining connections; closing them");
        }
        if tokio::time::timeout(FLUSH_TIMEOUT, services.flush).await.is_err() {
            tracing::warn!("timed out flushing the audit log; some records are lost");
        }
        // On a full disk, the groups would otherwise block on their log.
        store.stop_waiting_for_space();
        groups.shutdown().await;
        close_ports.send_replace(true);
        // Peers never close their streams.
        peer_server.abort();
        close_store(&store, dir.path()).await
    })
    .await;
    match (failed, stopped) {
        (Some(error), _) => Err(error),
        (None, Ok(closed)) => closed,
        (None, Err(_)) => {
            // Its threads may be blocked on the disk forever, and dropping the last handle would join them.
            std::mem::forget(store);
            Err(anyhow::anyhow!("the shutdown took longer than {STOP_TIMEOUT:?} and was aborted"))
        }
    }
}

/// Loads the TLS configurations for gRPC, for HTTP and the Web UI, for metrics, and for peers, in this order.
pub fn load_tls(config: &Config) -> anyhow::Result<[Option<Arc<Tls>>; 4]> {
    let [api, metrics, peer] = [&config.api.tls, &config.metrics.tls, &config.peer.tls].map(Option::as_ref);
    Ok([Tls::new(api, "h2")?, Tls::new(api, "http/1.1")?, Tls::new(metrics, "http/1.1")?, Tls::mutual(peer)?])
}

/// Fails if a port of the node is in use.
pub fn check_ports(config: &Config, network: &dyn Network) -> anyhow::Result<()> {
    let always = [config.api.listen, config.peer.listen, config.metrics.listen];
    for address in always.into_iter().chain(config.api.http_listen).chain(config.ui.listen) {
        network
            .bind(address)
            .and_then(|port| port.listen())
            .with_context(|| format!("cannot listen on {address}"))?;
    }
    Ok(())
}

/// Persists a raised feature level, so that an older build cannot open the directory. Returns if that fails, as when
/// this build does not support the level.
async fn watch_feature_level(dir: &DataDir, identity: &Identity) -> anyhow::Error {
    let mut persisted = dir.feature_level();
    loop {
        if identity.feature_level() > persisted {
            persisted = identity.feature_level();
            if let Err(error) = dir.raise_feature_level(persisted) {
                return error.into();
            }
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Whether this node bootstraps the cluster automatically: with `bootstrap_expect`, the lowest id does.
fn bootstraps_cluster(config: &Config) -> bool {
    let lowest = config.members().iter().map(|member| member.id).min();
    config.bootstrap_expect > 0 && lowest == Some(config.node_id)
}

/// Returns when a Raft group or a critical task has died. The whole node then exits: its responses could not be
/// trusted, and the other nodes take over immediately.
async fn watch_tasks(groups: &Groups, peers: &Peers, ports: &[(&str, AbortHandle)]) -> String {
    loop {
        for group in groups.iter() {
            if let Some(why) = group.stopped() {
                return format!("group {} has stopped: {why}", group.id());
            }
        }
        if let Some(node) = peers.dead_link() {
            return format!("the connection to node {node} has panicked; see the log");
        }
        if let Some((port, _)) = ports.iter().find(|(_, server)| server.is_finished()) {
            return format!("the {port} port's server has exited");
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}
