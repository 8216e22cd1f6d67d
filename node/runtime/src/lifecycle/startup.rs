//! The phases of a node's start. [`run`](super::run) calls them in order.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use everlog_admission::{AdmissionQueue, Priority};
use everlog_common::{
    clock::Clock,
    config::Config,
    memory::MemoryBudget,
    metrics::{self, HealthChecks, KindLabel, Metrics},
    net::Network,
};
use everlog_raft::{
    data_dir::DataDir,
    groups::{self, Bootstrap, Groups, Obstacles, Recovery},
    health::{Cause, Condition},
    transport::{Dialer, Identity, Peers, Source},
};
use everlog_raft_store::{Machine, Store};
use everlog_types::id::NodeId;
use prometheus_client::metrics::{family::Family, gauge::Gauge};
use tokio::{sync::watch, time::Instant};

use super::{
    Application, ExitError, Node, Services,
    expiry::Expiry,
    health::{self, Coverage},
    heartbeat_thread::HeartbeatThread,
    memory::Memory,
    ports::Servers,
    repair::{self, Opening},
};
use crate::{
    admin::{health::NotReady, service::Admin},
    storage::{ballast::Ballast, disk_space::DiskSpace},
};

/// The parts of a node that exist from its first moment.
pub(super) struct Startup {
    pub(super) config: Arc<Config>,
    pub(super) metrics: Metrics,
    clock: Clock,
    health: HealthChecks,
    cluster_health: HealthChecks,
    started: Instant,
    is_serving: Arc<AtomicBool>,
    dir: Arc<DataDir>,
    heartbeat_thread: HeartbeatThread,
}

impl Startup {
    /// Opens and locks the data directory.
    pub(super) fn begin(config: Config, clock: Clock) -> anyhow::Result<Startup> {
        let started = Instant::now();
        let dir = Arc::new(open_dir(&config)?);

        let metrics = Metrics::new();
        let health = HealthChecks::default();
        let cluster_health = HealthChecks::default();
        health.report(&metrics, "everlog_check_failing", "1 while a check of /readyz fails");
        cluster_health.report(
            &metrics,
            "everlog_cluster_check_failing",
            "1 while a check of /clusterz fails",
        );
        metrics::process::report(&metrics);

        // Registered first, because the health endpoints are served before the other checks exist.
        let is_serving = Arc::new(AtomicBool::new(false));
        for checks in [&health, &cluster_health] {
            let is_serving = is_serving.clone();
            checks.check("started", move || {
                if is_serving.load(Ordering::Relaxed) { Ok(()) } else { Err(NotReady::Starting) }
            });
        }
        Ok(Startup {
            config: Arc::new(config),
            metrics,
            clock,
            health,
            cluster_health,
            started,
            is_serving,
            dir,
            heartbeat_thread: HeartbeatThread::start()?,
        })
    }

    pub(super) fn monitoring_routes(&self) -> anyhow::Result<axum::Router> {
        let Startup { config, metrics, health, cluster_health, .. } = self;
        let access = config.metrics_access()?;
        Ok(metrics::routes(metrics.clone(), health.clone(), cluster_health.clone(), access))
    }

    /// Begins a new incarnation, and creates the transport. Also returns the ids of the other known
    /// members.
    pub(super) fn connect_peers(
        &self,
        network: Arc<dyn Network>,
        servers: &Servers,
    ) -> anyhow::Result<(Peers, Vec<NodeId>)> {
        let Startup { config, dir, .. } = self;
        dir.begin_incarnation(everlog_common::random::uuid().to_string())?;
        let identity = Identity::new(config.node_id, dir);
        let dialer = Dialer::new(network, servers.tls.peer.clone());
        let runtimes = self.heartbeat_thread.runtimes();
        let peers =
            Peers::new(identity, dialer, runtimes, self.clock.clone(), self.metrics.clone());

        let others = dir.others(config);
        for (node, address) in &others {
            let is_configured = config.peers.iter().any(|member| member.id == *node);
            peers.learn(
                *node,
                address,
                if is_configured { Source::Configuration } else { Source::Members },
            )?;
        }
        Ok((peers, others.into_keys().collect()))
    }

    pub(super) fn opening<'a>(
        &'a self,
        machine: Arc<dyn Machine>,
        peers: &'a Peers,
        servers: &'a Servers,
    ) -> Opening<'a> {
        Opening {
            config: &self.config,
            dir: &self.dir,
            machine,
            peers,
            metrics: &self.metrics,
            health: &self.health,
            connection_metrics: &servers.connection_metrics,
            peer_tls: servers.tls.peer.clone(),
            peer_connections_max: servers.shares.peer,
        }
    }

    /// Bundles the handles of a node whose store is open. Also returns the inputs of its bootstrap
    /// task.
    pub(super) fn assemble(
        &self,
        store: Arc<Store>,
        groups: Groups,
        peers: Peers,
        servers: &Servers,
        bootstrap_delay: Duration,
    ) -> (Node, Bootstrap) {
        let Startup { config, metrics, clock, health, cluster_health, dir, .. } = self;
        let identity = peers.identity().clone();
        let node_health = groups.health().clone();
        let disk_space = DiskSpace::default();

        let expiry = Expiry::new(clock.clone());
        expiry.add_certificates("api", servers.tls.api.clone());
        expiry.add_certificates("metrics", servers.tls.metrics.clone());
        expiry.add_certificates("peer", servers.tls.peer.clone());

        let (initialize, requested) = watch::channel(bootstraps_cluster(config));
        let (obstacles, seen_obstacles) = watch::channel(Obstacles::default());
        let bootstrap = Bootstrap {
            me: config.node_id,
            members: config.members(),
            dir: dir.clone(),
            groups: groups.clone(),
            peers: peers.clone(),
            requested,
            delay: bootstrap_delay,
            obstacles,
        };

        let admin = Admin {
            me: config.me(),
            configured: config.members(),
            bootstraps_alone: config.bootstrap_expect == 1 && config.join.is_empty(),
            identity: identity.clone(),
            dir: dir.clone(),
            groups: groups.clone(),
            peers: peers.clone(),
            health: health.clone(),
            cluster_health: cluster_health.clone(),
            node_health: node_health.clone(),
            disk_space: disk_space.clone(),
            started: self.started,
            draining: Arc::default(),
            initialize,
            obstacles: seen_obstacles,
        };

        let admission =
            AdmissionQueue::new(tokio::runtime::Handle::current().metrics().num_workers());
        report_admission(admission.clone(), metrics);

        let node = Node {
            admission,
            config: config.clone(),
            clock: clock.clone(),
            metrics: metrics.clone(),
            health: health.clone(),
            cluster_health: cluster_health.clone(),
            expiry,
            identity,
            dir: dir.clone(),
            node_health,
            store,
            groups,
            peers,
            disk_space,
            memory: Memory::new(MemoryBudget::new(config.memory_limit)),
            admin,
            stopping: servers.stopping(),
        };
        (node, bootstrap)
    }

    /// Adds the remaining health checks, and lets the check `started` pass.
    pub(super) fn finish(&self, node: &Node, coverage: Coverage) {
        health::check_readiness(node, coverage, node.admin.draining.clone());
        health::check_cluster(node);
        self.is_serving.store(true, Ordering::Relaxed);
    }
}

/// Lets the Raft groups take part in their cluster. Returns the inputs of the recovery task.
pub(super) async fn activate(node: &Node, others: Vec<NodeId>) -> anyhow::Result<Recovery> {
    let Node { metrics, dir, node_health, store, groups, peers, .. } = node;
    metrics::store::report(metrics, store.clone());
    node_health.report(metrics);
    everlog_raft::health::watch_disk(store.waits(), node_health)?;

    if dir.initialized() && !others.is_empty() && !node.clock.is_confirmed() {
        node_health.set(Cause::Clock, Some(Condition::ClockUnchecked));
    }
    groups::activate_groups(dir, groups, !others.is_empty()).await?;

    Ok(Recovery {
        remembered: others,
        dir: dir.clone(),
        groups: groups.clone(),
        peers: peers.clone(),
    })
}

pub(super) fn start_application(
    application: &dyn Application,
    node: &Node,
) -> anyhow::Result<Services> {
    // It reads rows, and reading a corrupt block panics.
    catch_unwind(AssertUnwindSafe(|| application.start(node.clone())))
        .unwrap_or_else(|_| Err(ExitError::StartupPanicked.into()))
        .map_err(|error| repair::root_cause(error, &node.store, &node.dir, &node.config))
}

fn open_dir(config: &Config) -> anyhow::Result<DataDir> {
    let ballast = Ballast::new(&config.data_dir, config.store.ballast_bytes);
    if let Err(error) = ballast.prepare_start() {
        tracing::warn!(%error, "cannot adjust the ballast");
    }

    let dir = DataDir::open(&config.data_dir, config.node_id, config.raft.shards)?;
    if dir.shards() != config.raft.shards {
        let path = dir.path().to_owned();
        return Err(ExitError::ShardCount {
            path,
            stored: dir.shards(),
            configured: config.raft.shards,
        }
        .into());
    }
    dir.check_usable()?;
    if config.is_api_restricted() {
        dir.mark_restricted()?;
    }
    Ok(dir)
}

/// Whether this node bootstraps the cluster automatically: with `bootstrap_expect`, the lowest id
/// does.
fn bootstraps_cluster(config: &Config) -> bool {
    let lowest = config.members().iter().map(|member| member.id).min();
    config.bootstrap_expect > 0 && lowest == Some(config.node_id)
}

/// Registers the gauges of the admission queue.
fn report_admission(queue: AdmissionQueue, metrics: &Metrics) {
    let help = "The seats of the admission queue: the work that this node lets run at once";
    let seats = metrics.add("everlog_admission_seats", help, <Gauge>::default());
    let help = "Calls and jobs that wait in the admission queue, by priority";
    let waiting =
        metrics.add("everlog_admission_waiting", help, Family::<KindLabel, Gauge>::default());

    metrics.on_scrape(move || {
        seats.set(queue.seats_max() as i64);
        for priority in Priority::ALL {
            let label = KindLabel { kind: priority.name() };
            waiting.get_or_create(&label).set(queue.waiting(priority) as i64);
        }
    });
}
