//! One node: its directory, its store, its groups, its ports, from start to stop.
//!
//! [`run`] is the whole life of a node and can be read from top to bottom. Whoever serves the public
//! API is a guest here: it brings the machine that entries are applied to, gets a [`Node`], and gives
//! back its services. This module knows neither workflows nor histories.

use std::future::pending;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use everlog_raft_store::{Machine, Options, Store, Trouble};
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::service::Routes;

use crate::admin::service::Admin;
use crate::net::{grpc, http, open_files};
use crate::server::clocks::compare;
use everlog_common::clock::Clock;
use everlog_common::config::Config;
use everlog_common::metrics::{self, Health, Metrics};
use everlog_common::tls::Tls;
use everlog_raft::data_dir::DataDir;
use everlog_raft::groups::{self, Bootstrap, Groups, Obstacles, Recovery};
use everlog_raft::health::{Cause, Grade, NodeHealth};
use everlog_raft::transport::{self, Handlers, Identity, Peers, Source};

pub mod application;
pub mod backend;
pub mod bare;
pub mod clocks;
pub mod data_key;
pub mod disk_space;
pub mod expiry;
pub mod health;
mod neighbours;
pub(crate) mod repair;

use crate::net::connections::Figures;
use crate::net::port::Port;
use disk_space::DiskSpace;
use expiry::Expiry;
pub use repair::NeedsRepair;

/// How long each part of a stop may take; together they stay below [`STOP_TIMEOUT`].
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(4);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const TRACES_TIMEOUT: Duration = Duration::from_millis(500);
/// A stop that takes longer is cut short: a supervisor would do it less gently.
const STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// A full disk is waited for so long. Then the node stops: others can do its work, and a supervisor hears
/// of it.
const NO_ROOM_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the node looks whether its store is in trouble or one of its groups has died.
const WATCH_EVERY: Duration = Duration::from_millis(250);

/// What everyone in the process may use. Cloning is cheap.
#[derive(Clone)]
pub struct Node {
    pub config: Arc<Config>,
    pub clock: Clock,
    pub metrics: Metrics,
    /// The checks of `/readyz`.
    pub health: Health,
    /// The checks of `/clusterz` and `everlog cluster status`.
    pub cluster_health: Health,
    pub expiry: Expiry,
    pub identity: Identity,
    pub dir: Arc<DataDir>,
    pub node_health: NodeHealth,
    pub store: Arc<Store>,
    pub groups: Groups,
    pub peers: Peers,
    pub disk_space: DiskSpace,
    /// Answers operators.
    pub admin: Admin,
    /// Becomes true when the node begins to stop.
    pub stopping: watch::Receiver<bool>,
}

/// The guest: whoever serves the public API.
pub trait Application: Send + Sync + 'static {
    /// Rejects a configuration that it could not work with, and returns warnings about the rest.
    fn check(&self, _config: &Config) -> anyhow::Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// The clock that the node goes by.
    fn clock(&self) -> Clock {
        Clock::default()
    }

    /// What committed entries are applied to.
    fn machine(&self, config: &Config) -> Arc<dyn Machine>;

    /// Starts the shards and services. Called once, when the groups run; they may not have leaders yet.
    fn start(&self, node: Node) -> anyhow::Result<Services>;
}

/// What the guest serves.
pub struct Services {
    /// The public API. On the API port the marks that only nodes may set are removed.
    pub api: Routes,
    /// The public API over HTTP with JSON.
    pub http: axum::Router,
    /// The Web UI.
    pub ui: axum::Router,
    /// Answer internal requests, and public calls that other nodes forwarded; for the latter `api`
    /// itself is a good choice.
    pub handlers: Handlers,
    /// Ends the polls that wait here with empty answers. Called once, on a stop.
    pub drain: Box<dyn FnOnce() -> BoxFuture<'static, ()> + Send>,
    /// Writes what only memory has. Awaited on a stop, behind the last answer and while the groups still run.
    pub flush: BoxFuture<'static, ()>,
    /// Resolves with what has died, if something does without which the node must not go on.
    pub died: BoxFuture<'static, String>,
}

/// Where a node can be reached, once it is up.
#[derive(Clone, Debug)]
pub struct Addresses {
    pub api: SocketAddr,
    pub http: Option<SocketAddr>,
    pub ui: Option<SocketAddr>,
    pub peer: SocketAddr,
    pub metrics: SocketAddr,
}

/// Runs a node until `stop` resolves or something breaks. `up` hears of the addresses when all ports
/// are open, and again of nothing: whether the node is ready, its health says.
pub async fn run(
    config: Config,
    application: Arc<dyn Application>,
    up: impl FnOnce(&Node, &Addresses),
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let config = Arc::new(config);
    let clock = application.clock();
    let metrics = Metrics::new();
    let traces = everlog_common::traces::start(config.node_id).context("traces cannot be exported")?;
    let (health, cluster_health) = (Health::default(), Health::default());
    health.report(&metrics, "everlog_check_failing", "1 while a check of /readyz fails");
    cluster_health.report(&metrics, "everlog_cluster_check_failing", "1 while a check of /clusterz fails");
    metrics::process::report(&metrics);
    let serving = Arc::new(AtomicBool::new(false));
    let serves = serving.clone();
    // Asked from the first moment: the port of the checks is open before there is anything to check.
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
        "the data directory {} was made for {} shards, and the configuration says {}",
        dir.path().display(),
        dir.shards(),
        config.raft.shards
    );
    dir.check_usable()?;
    let shares = open_files::Shares::new(&config, open_files::raise_limit());
    open_files::report(&metrics);
    let figures = Figures::new(&metrics);
    let api_port = Port::take("api", config.api.listen)?;
    let http_port = config.api.http_listen.map(|listen| Port::take("http", listen)).transpose()?;
    let ui_port = config.ui.listen.map(|listen| Port::take("ui", listen)).transpose()?;
    let peer_port = Port::take("peer", config.peer.listen)?;
    let metrics_port = Port::take("metrics", config.metrics.listen)?;
    let addresses = Addresses {
        api: api_port.address(),
        http: http_port.as_ref().map(Port::address),
        ui: ui_port.as_ref().map(Port::address),
        peer: peer_port.address(),
        metrics: metrics_port.address(),
    };
    let health_routes = metrics::routes(metrics.clone(), health.clone(), cluster_health.clone());
    let [api_tls, web_tls, metrics_tls, peer_tls] = load_tls(&config)?;
    transport::dial_with(peer_tls.clone());
    let expiry = Expiry::new(clock.clone());
    for (port, tls) in [("api", &api_tls), ("metrics", &metrics_tls), ("peer", &peer_tls)] {
        expiry.add_certificates(port, tls.clone());
    }
    let connections = metrics_port.listen(shares.metrics, &figures)?.with_tls(metrics_tls);
    tokio::spawn(http::serve_plainly(connections, health_routes, closed.clone()));

    dir.count_start(clock.unique_id())?;
    let identity = Identity::new(config.node_id, &dir);
    let peers = Peers::new(identity.clone(), clock.clone(), metrics.clone());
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
        figures: &figures,
        peer_tls: peer_tls.clone(),
        peer_connections_max: shares.peer,
    };
    let mut stop = std::pin::pin!(stop);
    let mut locating = std::pin::pin!(neighbours::locate(&config.join, &peers));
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
        let why = "the clocks of the nodes are not compared yet";
        node_health.set(Cause::Clock, Some((Grade::Undecided, why.to_owned())));
        groups.hold_back();
    }
    groups::check_memory(&dir, &groups, !others.is_empty()).await?;
    let disk_space = DiskSpace::default();
    let draining = Arc::new(AtomicBool::new(false));
    let (initialize, requested) = watch::channel(forms_cluster(&config));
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
        admin: admin.clone(),
        stopping: stopping.clone(),
    };

    let peer_routes = transport::routes(&peers, Arc::new(groups.clone()), admin);
    let peer_connections = peer_port.listen(shares.peer, &figures)?.with_tls(peer_tls);
    let peer_server = tokio::spawn(grpc::serve_peers(peer_connections, peer_routes, closed.clone()));

    // It reads rows, and a read of a bad block unwinds.
    let services = catch_unwind(AssertUnwindSafe(|| application.start(node.clone())))
        .unwrap_or_else(|_| Err(anyhow::anyhow!("the node cannot start, and its panic is in the log")))
        .map_err(|error| repair::explained(error, &store, &dir, &config))?;
    let _installed = peers.install(services.handlers);
    let age = Duration::from_secs(config.api.connection_age_seconds.into());
    let connections = api_port.listen(shares.api, &figures)?.with_age(age).with_tls(api_tls);
    let api_server =
        grpc::serve(connections, services.api, health.clone(), stopping.clone(), api_closed.clone());
    let api_server = tokio::spawn(api_server);
    let mut web_servers = Vec::new();
    for (port, routes, share) in [(http_port, services.http, shares.http), (ui_port, services.ui, shares.ui)]
    {
        let Some(port) = port else { continue };
        let is_local = !config.insecure && !config.is_api_protected() && port.address().ip().is_loopback();
        let connections = port.listen(share, &figures)?.with_age(age).with_tls(web_tls.clone());
        let (stopping, closed) = (stopping.clone(), api_closed.clone());
        web_servers.push(tokio::spawn(http::serve(connections, routes, is_local, stopping, closed)));
    }
    let reach = health::Reach::default();
    health::check_readiness(&node, reach.clone(), draining.clone());
    health::check_cluster(&node);
    serving.store(true, Ordering::Relaxed);
    up(&node, &addresses);

    let forming = groups::bootstrap(Bootstrap {
        me: config.node_id,
        members: config.members(),
        dir: dir.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
        clock: clock.clone(),
        requested,
        obstacles,
    });
    let recovering = groups::recover(Recovery {
        remembered: others.into_keys().collect(),
        clock: clock.clone(),
        dir: dir.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
    });
    let every = Duration::from_millis(config.raft.balance_ms);
    let balancing = async {
        if !every.is_zero() {
            groups::balance(
                config.node_id,
                groups.clone(),
                peers.clone(),
                clock.clone(),
                every,
                stopping.clone(),
            )
            .await;
        }
        pending::<()>().await;
    };
    let every = Duration::from_millis(config.raft.compare_ms);
    let comparing = async {
        if !every.is_zero() {
            groups::compare_rows(groups.clone(), peers.clone(), every, &metrics).await;
        }
        pending::<()>().await;
    };
    let formed_for_ever = async {
        forming.await?;
        pending::<Result<(), groups::Error>>().await
    };
    let ports = [("peer", peer_server.abort_handle()), ("api", api_server.abort_handle())];
    let failed = tokio::select! {
        () = stop => None,
        formed = formed_for_ever => formed.err().map(anyhow::Error::from),
        error = recovering => Some(error.into()),
        removed = neighbours::watch(&dir, &groups, &peers, &node_health) => removed.err().map(anyhow::Error::from),
        () = locating => None,
        () = reach.compare(&groups, &peers) => None,
        () = node.expiry.watch(&metrics) => None,
        () = balancing => None,
        () = groups::inform_observers(&groups, &peers) => None,
        () = groups::fail_over(&groups, &peers) => None,
        () = groups.log_leaders() => None,
        error = watch_feature_level(&dir, &node.identity) => Some(error),
        () = comparing => None,
        () = groups::give_way(groups.clone(), peers.clone(), node_health.clone()) => None,
        () = disk_space::watch(
            disk_space,
            config.data_dir.clone(),
            config.store.free_bytes_min,
            groups.clone(),
            peers.clone(),
            &metrics,
        ) => None,
        () = compare(
            clock.clone(),
            groups.clone(),
            peers.clone(),
            node_health.clone(),
            &metrics,
        ) => None,
        error = watch_store(&store, dir.path()) => Some(error),
        error = repair::watch(&node) => Some(error),
        why = watch_tasks(&groups, &peers, &ports) => Some(anyhow::anyhow!(why)),
        what = services.died => Some(anyhow::anyhow!("{what} has died, and its panic is in the log")),
    };
    let failed = failed.map(|error| repair::explained(error, &store, &dir, &config));

    tracing::info!("stopping");
    draining.store(true, Ordering::Relaxed);
    let stopped = tokio::time::timeout(STOP_TIMEOUT, async {
        if failed.is_none() {
            let handed_over = async {
                groups::hand_over(&groups, &peers).await;
                // A leadership may have been on its way here.
                groups::hand_over(&groups, &peers).await;
            };
            if tokio::time::timeout(HAND_OVER_TIMEOUT, handed_over).await.is_err() {
                tracing::warn!("not all leaderships were handed over in time");
            }
        }
        // What clients asked before is still answered, here or by the nodes that lead now, and no
        // connection is closed under a call.
        begin_stop.send_replace(true);
        close_api.send_replace(true);
        let answered = async {
            (services.drain)().await;
            let _ = api_server.await;
            futures::future::join_all(web_servers).await;
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, answered).await.is_err() {
            tracing::warn!("some connections were cut off");
        }
        if tokio::time::timeout(FLUSH_TIMEOUT, services.flush).await.is_err() {
            tracing::warn!("some records of the audit log were not written in time");
        }
        // On a full disk the groups would wait for their log.
        store.lose_timeout();
        groups.shutdown().await;
        close_ports.send_replace(true);
        // The streams of other nodes never end by themselves.
        peer_server.abort();
        close_store(&store, dir.path()).await
    })
    .await;
    if let Some(traces) = traces {
        // The last spans are not worth a longer wait.
        let _ = tokio::time::timeout(TRACES_TIMEOUT, tokio::task::spawn_blocking(move || traces.shutdown()))
            .await;
    }
    match (failed, stopped) {
        (Some(error), _) => Err(error),
        (None, Ok(closed)) => closed,
        (None, Err(_)) => {
            // Its threads may wait for the disk for ever, and whoever lets go of it last would wait for them.
            std::mem::forget(store);
            Err(anyhow::anyhow!("the stop took longer than {STOP_TIMEOUT:?} and was cut short"))
        }
    }
}

/// For gRPC, for HTTP and the Web UI, for monitoring, and for peers.
pub(crate) fn load_tls(config: &Config) -> anyhow::Result<[Option<Arc<Tls>>; 4]> {
    let [api, metrics, peer] = [&config.api.tls, &config.metrics.tls, &config.peer.tls].map(Option::as_ref);
    Ok([Tls::new(api, "h2")?, Tls::new(api, "http/1.1")?, Tls::new(metrics, "http/1.1")?, Tls::mutual(peer)?])
}

/// Fails if a port of the node is in use.
pub(crate) fn check_ports(config: &Config) -> anyhow::Result<()> {
    let always = [config.api.listen, config.peer.listen, config.metrics.listen];
    for address in always.into_iter().chain(config.api.http_listen).chain(config.ui.listen) {
        std::net::TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    }
    Ok(())
}

/// Opens the store in `path`, which is the data directory or its quarantine, on a thread that may block: after a kill
/// the tables' file takes seconds.
pub(crate) async fn open_store(
    config: &Config,
    dir: &DataDir,
    path: &Path,
    may_lack_end: bool,
) -> anyhow::Result<Store> {
    let key = data_key::of_dir(config, dir).await?;
    let (directory, options) = (path.to_owned(), Options { may_lack_end, key, ..config.store.options() });
    match tokio::task::spawn_blocking(move || Store::open(&directory, options)).await? {
        Err(error) if error.is_full() => Err(no_room(&error.to_string(), path)),
        Err(error @ everlog_raft_store::Error::NotWrittenThrough(_)) => anyhow::bail!(
            "{error}. Move the data directory to ext4, XFS or Btrfs, or accept the risk with `store.unsafe_tables = true`"
        ),
        opened => {
            Ok(opened.with_context(|| format!("the data directory {} cannot be opened", path.display()))?)
        }
    }
}

/// Makes everything durable.
pub(crate) async fn close_store(store: &Arc<Store>, dir: &Path) -> anyhow::Result<()> {
    let store = store.clone();
    match tokio::task::spawn_blocking(move || store.close()).await? {
        Err(error) if error.is_full() => Err(no_room(&error.to_string(), dir)),
        closed => Ok(closed?),
    }
}

/// Returns when the store can't go on: at once if something failed for good, and after a while if there is
/// no room on the disk.
async fn watch_store(store: &Store, dir: &Path) -> anyhow::Error {
    let mut without_room: Option<Instant> = None;
    loop {
        match store.trouble() {
            None => without_room = None,
            Some(trouble) => {
                let since = *without_room.get_or_insert_with(Instant::now);
                if !trouble.may_pass || since.elapsed() >= NO_ROOM_TIMEOUT {
                    return stopped_by(&trouble, dir);
                }
            }
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

/// Keeps the directory from an older build once the cluster has moved on. Returns if this build is such a one.
async fn watch_feature_level(dir: &DataDir, identity: &Identity) -> anyhow::Error {
    let mut kept = dir.feature_level();
    loop {
        if identity.feature_level() > kept {
            kept = identity.feature_level();
            if let Err(error) = dir.raise_feature_level(kept) {
                return error.into();
            }
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}

/// What an operator is told of a store that stopped the node.
fn stopped_by(trouble: &Trouble, dir: &Path) -> anyhow::Error {
    if trouble.is_full {
        return no_room(&trouble.why, dir);
    }
    anyhow::anyhow!(
        "the data directory {} failed: {}. The node stops, because only a new start can tell what the disk holds",
        dir.display(),
        trouble.why
    )
}

fn no_room(why: &str, dir: &Path) -> anyhow::Error {
    anyhow::anyhow!(
        "no room is left on the disk for the data directory {}: {why}. Nothing that was acknowledged is lost; make \
         room and start the node again",
        dir.display()
    )
}

/// Whether this node is the one that forms the cluster by itself.
fn forms_cluster(config: &Config) -> bool {
    let lowest = config.members().iter().map(|member| member.id).min();
    config.bootstrap_expect > 0 && lowest == Some(config.node_id)
}

/// Returns when a group has died, or a task that others wait for. That is a reason for the whole node to stop: what it
/// would still answer could not be trusted, and the others take over at once.
async fn watch_tasks(groups: &Groups, peers: &Peers, ports: &[(&str, AbortHandle)]) -> String {
    loop {
        for group in groups.iter() {
            if let Some(why) = group.stopped() {
                return format!("group {} has stopped: {why}", group.id());
            }
        }
        if let Some(node) = peers.severed() {
            return format!("the connection to node {node} has died, and its panic is in the log");
        }
        if let Some((port, _)) = ports.iter().find(|(_, server)| server.is_finished()) {
            return format!("the {port} port is not served any more");
        }
        tokio::time::sleep(WATCH_EVERY).await;
    }
}
