//! Wiring: creates the drivers, registers all RPC handlers, and starts the background tasks and the
//! public API.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use everlog_api::{
    Frontend,
    backend::Backend,
    checks::dynamic_config::{Document, DynamicConfig},
    grpc::service::invoke_forwarded,
};
use everlog_common::{
    clock::Clock,
    config::Config,
    net::{Network, OsNetwork},
};
use everlog_engine::shard::ShardMemory;
use everlog_raft::{groups::Leadership, transport};
use everlog_raft_store::Machine;
use everlog_types::id::{ShardId, SlotId};
use futures::future::join3;
use tokio::sync::watch;

use super::{
    Application, Node, Services,
    backend::NodeBackend,
    expiry::{Expiring, NOTICE_MAX},
    extension::{self, Extension},
    memory,
    ports::{PortRoutes, Protocols},
    supervisor::Supervisor,
};
use crate::services::rebuild;
use crate::{
    admin::{
        health::{self, Degraded, NotReady},
        membership::{self, Reconciler},
        upgrade,
    },
    drivers::{
        barrier,
        cluster::{self, Bootstrap},
        context::NodeContext,
        history, lookup,
        mailbox::{self, ShardHandle},
        matching::{self, Matching},
        messenger::{self, Messenger},
        namespace_limits::NamespaceLimits,
        replicas,
        rpc::Handlers,
        schedule_calls,
        shard::{self, Environment, NodeWorld, Prefetcher},
        state_machine::{ClusterView, StateMachine},
        time_skipping::{self, TestClock},
    },
    services::{
        audit, batches, deletion, deployments, drainage, erasure::Eraser, event_log, history_limit,
        history_repair, leases, limit_metrics, orphans, retention, settings, time_series, top,
        usage, visibility, waits, workers,
    },
    storage::data_key,
};

/// The application that a node runs.
#[derive(Default)]
pub struct Everlog {
    machine: OnceLock<Arc<StateMachine>>,
    dynamic: Arc<DynamicConfig>,
    /// Set on a server.
    extension: Option<Arc<dyn Extension>>,
    /// Set on a time-skipping test server.
    test_clock: Option<TestClock>,
    bootstrap: Bootstrap,
    /// Set on an embedded node.
    network: Option<Arc<dyn Network>>,
    has_only_own_workers: bool,
    is_restarted: bool,
    bootstrap_delay: Duration,
    /// Set in a simulation.
    clock: Option<Clock>,
    /// Set in a simulation, whose nodes share a process.
    resident_bytes: Option<Arc<AtomicU64>>,
}

impl Everlog {
    pub fn with_extension(self, extension: Arc<dyn Extension>) -> Everlog {
        Everlog { extension: Some(extension), ..self }
    }

    /// Makes this a test server, whose clock skips ahead whenever no work is in flight.
    pub fn with_time_skipping(self, clock: TestClock) -> Everlog {
        Everlog { test_clock: Some(clock), ..self }
    }

    pub fn with_bootstrap(self, bootstrap: Bootstrap) -> Everlog {
        Everlog { bootstrap, ..self }
    }

    /// Replaces TCP for all ports and peers.
    pub fn with_network(self, network: Arc<dyn Network>) -> Everlog {
        Everlog { network: Some(network), ..self }
    }

    /// Declares whether all workers are in this process, so that no earlier task can still finish.
    pub fn with_only_own_workers(self, has_only_own_workers: bool) -> Everlog {
        Everlog { has_only_own_workers, ..self }
    }

    /// Declares that the caller starts the node again when the clocks go back.
    pub fn with_restarts(self) -> Everlog {
        Everlog { is_restarted: true, ..self }
    }

    /// Declares that the node may be the member of a cluster that its configuration does not list.
    pub fn with_bootstrap_delay(self) -> Everlog {
        Everlog { bootstrap_delay: everlog_raft::groups::BOOTSTRAP_DELAY, ..self }
    }

    /// Replaces the system clock.
    pub fn with_clock(self, clock: Clock) -> Everlog {
        Everlog { clock: Some(clock), ..self }
    }

    /// Replaces the measurement of the process's memory.
    pub fn with_resident_bytes(self, resident_bytes: Arc<AtomicU64>) -> Everlog {
        Everlog { resident_bytes: Some(resident_bytes), ..self }
    }

    /// The cluster's settings, as the node applies them.
    pub fn dynamic(&self) -> Arc<DynamicConfig> {
        self.dynamic.clone()
    }

    fn state_machine(&self, config: &Config) -> Arc<StateMachine> {
        let create = || {
            let dynamic = self.dynamic();
            let shards = config.raft.shards as u16;
            let machine = StateMachine::new(config.node_id, shards, self.test_clock.clone());
            Arc::new(
                machine.with_cluster_listener(move |cluster| dynamic.install(&cluster.settings)),
            )
        };
        self.machine.get_or_init(create).clone()
    }

    /// Spawns the background tasks that need no state of a service.
    fn spawn_tasks(
        &self,
        node: &Node,
        context: &NodeContext,
        matching: &Matching,
        tasks: &mut Supervisor<'static>,
    ) {
        let Node { config, metrics, .. } = node;
        let context = || context.clone();
        let reconciler = Reconciler {
            context: context(),
            config: config.clone(),
            dir: node.dir.clone(),
            node_health: node.node_health.clone(),
        };
        let upgrade_after = Duration::from_secs(config.upgrade_after_seconds);

        // It returns if the initial contents are invalid, and the node then never becomes ready.
        tasks.spawn_finite(
            "initial namespaces",
            cluster::bootstrap(context(), self.bootstrap.clone()),
        );
        tasks.spawn_finite("upgrade", upgrade::raise_when_due(context(), upgrade_after));
        tasks.spawn("history limit", history_limit::wake_paused(context()));
        tasks.spawn("history repair", history_repair::run(context()));
        tasks.spawn("membership", reconciler.run(node.stopping.clone()));
        tasks.spawn("leader zones", follow_leader_zones(context()));
        tasks.spawn("deliveries", matching.clone().drive_deliveries());
        tasks.spawn("backlog metrics", matching.clone().report_backlogs());
        tasks.spawn("drainage", drainage::watch(context()));
        tasks.spawn("limit metrics", limit_metrics::report(context(), metrics.clone()));
        tasks.spawn("problem metrics", waits::report_problems(context(), metrics.clone()));
        tasks.spawn("drainage report", drainage::report_used_again(context()));
        tasks.spawn(
            "workflow metrics",
            visibility::report_open_workflows(context(), metrics.clone()),
        );
        tasks.spawn("usage metrics", usage::report(context(), metrics.clone()));
        tasks.spawn("key rotation", data_key::keep_wrapped(Config::clone(config)));
        tasks.spawn("audit writer", audit::write_buffered(context()));
        tasks.spawn("rebuild of derived rows", rebuild::run(context()));
        tasks.spawn("event log retention", event_log::expire(context()));
        tasks.spawn("batches", batches::supervise(context()));
        tasks.spawn("namespace purge", deletion::purge_namespaces(context(), metrics.clone()));

        if config.audit_days > 0 {
            let retention = Duration::from_hours(24) * config.audit_days;
            tasks.spawn("audit retention", audit::expire(context(), retention));
        }
        if let Some(clock) = &self.test_clock {
            let skip =
                time_skipping::skip(clock.clone(), node.groups.clone(), context().shards.clone());
            tasks.spawn("time skipping", skip);
        } else {
            tasks.spawn("retention", retention::enforce(context()));
        }
        if self.has_only_own_workers {
            tasks.spawn_finite(
                "orphaned activities",
                orphans::time_out(context(), context().clock.time()),
            );
        }
        for group in node.groups.iter() {
            let follow = follow_leader(context(), matching.clone(), group.id(), group.leadership());
            tasks.spawn("queue ownership", follow);
        }
    }
}

impl Application for Everlog {
    fn check(&self, config: &Config) -> anyhow::Result<Vec<String>> {
        match &self.extension {
            Some(extension) => extension.check(config)?,
            None => extension::check_not_needed(config)?,
        }
        config.encryption.keys()?;
        config.metrics_access()?;
        Ok([dynamic_config(config)?.warnings, config.security_warnings()].concat())
    }

    fn clock(&self) -> Clock {
        let skipping = self.test_clock.as_ref().map(|clock| clock.time().clock());
        skipping.or(self.clock.as_ref()).cloned().unwrap_or_default()
    }

    fn skips_time(&self) -> bool {
        self.test_clock.is_some()
    }

    fn is_restarted(&self) -> bool {
        self.is_restarted
    }

    fn bootstrap_delay(&self) -> Duration {
        self.bootstrap_delay
    }

    fn resident_bytes(&self) -> u64 {
        let simulated = self.resident_bytes.as_ref();
        simulated.map_or_else(memory::resident_bytes, |bytes| bytes.load(Ordering::Relaxed))
    }

    fn network(&self) -> Arc<dyn Network> {
        self.network.clone().unwrap_or_else(|| Arc::new(OsNetwork::default()))
    }

    fn protocols(&self) -> Option<Arc<dyn Protocols>> {
        Some(self.extension.clone()?)
    }

    fn machine(&self, config: &Config) -> Arc<dyn Machine> {
        self.state_machine(config)
    }

    fn start(&self, node: Node) -> anyhow::Result<Services> {
        let extension = self.extension.as_deref();
        let tables = node.store.tables();
        let machine = self.state_machine(&node.config);
        machine.load(&tables)?;

        let view = machine.cluster();
        let initialized = initialized(view.clone(), self.bootstrap.clone());
        node.health.check("namespaces", initialized.clone());
        let cluster = view.clone();
        let me = node.config.node_id;
        node.health.check("joined", move || membership::check_joined(&cluster, me));
        watch_health(&node, &view, self.dynamic());

        let Document { values, warnings, .. } = dynamic_config(&node.config)?;
        for warning in [warnings, node.config.security_warnings()].concat() {
            tracing::warn!("{warning}");
        }
        let dynamic = self.dynamic();
        let checked = self.dynamic();
        node.health.check("settings", move || {
            if checked.is_loaded() { Ok(()) } else { Err(NotReady::NoSettings) }
        });

        machine.report(&node.metrics);
        let (shards, inboxes): (Vec<_>, Vec<_>) =
            node.groups.iter().map(|it| mailbox::channel(it.id())).unzip();
        let context = NodeContext::new(
            node.groups.clone(),
            node.peers.clone(),
            tables.clone(),
            machine,
            shards,
            node.clock.clone(),
            dynamic.clone(),
            node.admission.clone(),
            node.disk_space.clone(),
            &node.metrics,
        );

        let lost_runs = context.lost_runs.clone();
        let cluster = view.clone();
        node.cluster_health
            .check("history", move || history_repair::check(&lost_runs, &cluster.borrow()));

        let mut handlers = Handlers::default();
        let matching = matching::start(context.clone(), node.memory.budget, &mut handlers);
        let workers = workers::register(&mut handlers, &context, &matching);
        let leases = leases::register(&mut handlers, &context);
        top::register(&mut handlers, &context, &matching);
        let samples = time_series::register(&mut handlers, &context);
        let operations =
            extension.map(|extension| extension.register(&mut handlers, &node, &context));
        let storage = usage::Storage {
            dir: node.dir.clone(),
            store: node.store.clone(),
            space: node.disk_space.clone(),
            reserve_bytes: node.config.store.free_bytes_min,
        };
        let usage = usage::register(&mut handlers, &context, storage);
        let rejected_calls = waits::register(&mut handlers, &context, &matching);
        deployments::register(&mut handlers, &context, &matching);
        visibility::register(&mut handlers, &context, &node.metrics);
        for register in [
            audit::register,
            barrier::register,
            batches::register,
            cluster::register,
            deletion::register,
            drainage::register,
            event_log::register,
            history::register,
            history_limit::register,
            lookup::register,
            membership::register,
            messenger::register,
            replicas::register,
            retention::register,
            schedule_calls::register,
            settings::register,
        ] {
            register(&mut handlers, &context);
        }
        let handlers = Arc::new(handlers);
        context.rpc.connect(&handlers);

        let limits = Arc::new(NamespaceLimits::new(
            context.clone(),
            dynamic.clone(),
            self.test_clock.is_some(),
        ));
        let budget = node.memory.budget;
        let shards = context.shards.len();
        let outbound = extension.map(|extension| extension.outbound_http(dynamic.clone()));
        let messenger =
            Messenger::new(context.clone(), limits.clone(), outbound, budget.message_bytes());
        let machine = context.machine.clone();
        let router = context.router.clone();
        let pinned_bytes = budget.pinned_bytes();
        let world = NodeWorld { tables, limits, machine, router, pinned_bytes, wakes: None };
        let prefetcher =
            Arc::new(Prefetcher::new(context.clone(), world.clone(), budget.prefetched_bytes()));
        let memory_limits = ShardMemory {
            offered_bytes: budget.offered_bytes() / shards,
            cached_bytes: budget.workflow_cache_bytes() / shards,
        };

        for (group, inbox) in node.groups.iter().zip(inboxes) {
            let environment = Environment {
                id: group.id(),
                group: group.clone(),
                world: world.clone(),
                prefetcher: prefetcher.clone(),
                matching: matching.clone(),
                messenger: messenger.clone(),
                holders: leases.holders.clone(),
                context: context.clone(),
                metrics: node.metrics.clone(),
                memory_limits,
            };
            shard::start(environment, inbox);
        }

        let mut tasks = Supervisor::default();
        supervise_drivers(context.shards.clone(), matching.clone(), &mut tasks);
        self.spawn_tasks(&node, &context, &matching, &mut tasks);
        tasks.spawn("draft sweep", prefetcher.sweep());

        let eraser = Eraser::new(context.clone(), node.dir.clone(), &node.metrics);
        if self.test_clock.is_none() {
            let period = Duration::from_secs(node.config.store.erase_seconds);
            tasks.spawn("erasure", eraser.clone().run(period));
            tasks.spawn("lease renewals", leases.clone().track_readiness(node.health.clone()));
            tasks.spawn("leases", leases.clone().watch(context.clone()));
        }
        tasks
            .spawn("time series", samples.clone().record(context.clone(), node.disk_space.clone()));
        let groups = node.groups.clone();
        let peers = node.peers.clone();
        let served = move || health::shards_served(&groups, &peers);
        tasks.spawn_finite("settings", settings::load(context.clone(), values, served));

        let (stop, stopping) = watch::channel(false);
        let backend = Arc::new(NodeBackend {
            node: node.clone(),
            context: context.clone(),
            queues: matching.clone(),
            workers,
            leases: leases.local,
            rejected_calls,
            samples,
            usage: usage.clone(),
            time: self.test_clock.as_ref().map(|clock| clock.time().clone()),
            stopping,
            check_initialized: Box::new(initialized),
        });
        tasks.spawn("usage samples", usage.sample());
        tasks.spawn("quota usage", context.quotas.clone().measure(backend.clone()));

        let authenticator = match extension {
            Some(extension) => extension.authenticator(&node.config)?,
            None => None,
        };
        if let Some(authenticator) = &authenticator {
            tasks.spawn("key revocation", authenticator.watch_keys(view));
        }
        let frontend = Frontend::new(
            Backend::new(backend),
            authenticator,
            extension.map(Extension::url_checker),
            operations.as_ref().map(|operations| operations.archive()),
            dynamic,
            context.quotas.clone(),
            context.metrics.api.clone(),
        );
        messenger.install(frontend.system_endpoint());

        let mut routes = PortRoutes::default();
        if let Some(operations) = operations {
            routes = operations.routes(&frontend, eraser)?;
            operations.spawn_tasks(&mut tasks)?;
        }
        routes.api = frontend.add_services(routes.api);

        Ok(Services {
            routes,
            handlers: transport::Handlers {
                internal: handlers,
                forward: Arc::new(Forwarded(frontend)),
            },
            tasks,
            flush: Box::pin(flush(context.clone(), matching.clone())),
            drain: Box::new(move || {
                stop.send_replace(true);
                leases::announce_stop(&context);
                Box::pin(async move { matching.drain().await })
            }),
        })
    }
}

/// Persists or passes on what only this process knows. No part waits for another, since any may
/// lack its quorum or its peer.
async fn flush(context: NodeContext, matching: Matching) {
    let starts = async {
        // A shard that hands over would reject the returns, and commit their tasks as started.
        matching.finish_returns().await;
        shard::flush(&context).await;
    };
    join3(audit::flush(context.clone()), matching.announce_ledger(), starts).await;
}

/// Passes the calls that other nodes forward to the API.
struct Forwarded(Frontend);

#[tonic::async_trait]
impl transport::ForwardHandler for Forwarded {
    async fn handle(
        &self,
        path: &str,
        headers: &http::HeaderMap,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, tonic::Status> {
        invoke_forwarded(self.0.shared().clone(), path, headers, request, Some(timeout)).await
    }
}

/// Adds the cluster health checks that depend on the cluster metadata.
fn watch_health(node: &Node, view: &ClusterView, dynamic: Arc<DynamicConfig>) {
    let groups = node.groups.clone();
    let peers = node.peers.clone();
    let cluster = view.clone();
    node.cluster_health.check("replicas", move || {
        if groups.recovering().borrow().is_some() {
            return Err(Degraded::Recovering);
        }
        let wanted = cluster.borrow().replication_factor();
        health::check_replicas(&groups, &peers, wanted)
    });

    let cluster = view.clone();
    node.cluster_health.check("settings", move || {
        let cluster = cluster.borrow().clone();
        settings::check_files(&cluster)?;
        settings::check_leader_zones(&cluster, &dynamic.settings("").leader_zones)
    });

    let cluster = view.clone();
    node.expiry.add(move || {
        let keys = cluster.borrow().api_keys.clone();
        keys.values()
            .map(|key| Expiring {
                at: key.expires,
                kind: "api_key",
                name: key.name.clone(),
                notice: NOTICE_MAX,
            })
            .collect()
    });
}

/// The readiness check that waits for the initial namespaces, since clients use them at once. It
/// latches, so deleting such a namespace later does not affect readiness.
fn initialized(
    view: ClusterView,
    bootstrap: Bootstrap,
) -> impl Fn() -> Result<(), NotReady> + Clone + Send + Sync + 'static {
    let initialized = Arc::new(AtomicBool::new(false));
    move || {
        if !initialized.load(Ordering::Relaxed) && bootstrap.is_complete(&view.borrow()) {
            initialized.store(true, Ordering::Relaxed);
        }
        if initialized.load(Ordering::Relaxed) { Ok(()) } else { Err(NotReady::NoNamespace) }
    }
}

/// Stops the node when a driver exits: a shard without its driver would stay leader and answer
/// nothing.
fn supervise_drivers(
    shards: Vec<ShardHandle>,
    matching: Matching,
    tasks: &mut Supervisor<'static>,
) {
    for (id, shard) in shards.into_iter().enumerate() {
        tasks.add(&format!("shard {id}"), async move { shard.closed().await });
    }
    tasks.add("matching", async move { matching.closed().await });
}

/// Reads Temporal's dynamic configuration keys. Unknown keys yield warnings, since they may come
/// from a Temporal setup.
fn dynamic_config(config: &Config) -> anyhow::Result<Document> {
    let pairs = config.dynamic.iter().map(|(key, value)| {
        let text =
            value.as_str().map_or_else(|| serde_json::json!(value).to_string(), str::to_owned);
        (key.clone(), text)
    });
    Ok(Document::read(pairs)?)
}

/// A task queue is owned by the leader of its shard. When that changes, all shards offer the
/// queue's tasks again.
async fn follow_leader(
    context: NodeContext,
    matching: Matching,
    shard: ShardId,
    mut leadership: watch::Receiver<Leadership>,
) {
    let slots: Arc<BTreeSet<SlotId>> =
        Arc::new(context.slots().of(shard).iter().copied().collect());
    while leadership.changed().await.is_ok() {
        matching.moved().await;
        for shard in &context.shards {
            shard.queues_moved(slots.clone());
        }
    }
}

/// Passes the nodes of the zones in `cluster.leaderZones` to the Raft layer. Runs forever.
async fn follow_leader_zones(context: NodeContext) {
    let mut cluster = context.cluster.clone();
    // The settings are installed before the cluster's view changes.
    cluster.mark_changed();

    while cluster.changed().await.is_ok() {
        let view = cluster.borrow_and_update().clone();
        let nodes_of = |zone: &String| {
            let members = view.active_members().filter(|member| member.info.zone == *zone);
            members.map(|member| member.info.id).collect()
        };
        let zones = context.dynamic.settings("").leader_zones.iter().map(nodes_of).collect();
        context.peers.set_leader_zones(transport::LeaderZones(zones));
    }
}
