//! Everlog as a guest of the node: the machine, the shards, the queues and the public API, put together.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use everlog_engine::{
    base::time::DURATION_MAX,
    cluster::{TaskQueueId, TaskQueueSettings},
};
use everlog_raft_store::Machine;
use futures::{FutureExt as _, stream::BoxStream};
use tokio::task::JoinHandle;
use tonic::Status;

use crate::{
    admin::{
        backup::{self, target::Target},
        console, membership, upgrade,
    },
    runtime::{
        cluster::{self, Bootstrap},
        context::NodeContext,
        deployments, forwarded_polls, matching,
        messenger::Messenger,
        metrics,
        rpc::{self, NodeMessage, NodeReply},
        shard::{self, Environment, NodeWorld},
        state_machine::{ClusterView, StateMachine},
    },
    server::{Application, Node, Services, backend::NodeBackend, expiry::Expiring, health},
    services::{
        audit, batches, event_log, retention,
        time_skipping::{self, TestClock},
    },
};
use everlog_api::{Frontend, auth::Authenticator, checks::dynamic_config::DynamicConfig, ui};
use everlog_common::{clock::Clock, config::Config};
use everlog_raft::transport::{Handlers, InternalHandler};

/// What a node of Everlog runs.
#[derive(Default)]
pub struct Everlog {
    machine: OnceLock<Arc<StateMachine>>,
    /// Given for a server whose clock skips time.
    test_clock: Option<TestClock>,
    founding: Bootstrap,
}

impl Everlog {
    /// For tests: time is skipped while nobody works.
    pub fn with_time_skipping(self, clock: TestClock) -> Everlog {
        Everlog { test_clock: Some(clock), ..self }
    }

    pub fn with_founding(self, founding: Bootstrap) -> Everlog {
        Everlog { founding, ..self }
    }

    fn state_machine(&self, config: &Config) -> Arc<StateMachine> {
        let machine = || Arc::new(StateMachine::new(config.raft.shards as u16, self.test_clock.clone()));
        self.machine.get_or_init(machine).clone()
    }
}

impl Application for Everlog {
    fn check(&self, config: &Config) -> anyhow::Result<Vec<String>> {
        Target::new(&config.backup.target, &config.encryption)?;
        config.encryption.keys()?;
        crate::server::load_tls(config)?;
        Authenticator::new(config.auth.as_ref())?;
        Ok(dynamic_config(config)?.1)
    }

    fn clock(&self) -> Clock {
        self.test_clock.as_ref().map_or_else(Clock::default, |clock| clock.time().clock().clone())
    }

    fn machine(&self, config: &Config) -> Arc<dyn Machine> {
        self.state_machine(config)
    }

    fn start(&self, node: Node) -> anyhow::Result<Services> {
        let tables = node.store.tables();
        let machine = self.state_machine(&node.config);
        machine.load(&tables)?;
        let view = machine.cluster();
        let has_begun = has_begun(view.clone(), self.founding.clone());
        node.health.check("namespaces", has_begun.clone());
        node.health.check("joined", membership::has_joined(view.clone(), node.config.node_id));
        watch_health(&node, &view);
        let (dynamic, warnings) = dynamic_config(&node.config)?;
        for warning in warnings {
            tracing::warn!("{warning}");
        }
        let dynamic = Arc::new(dynamic);
        let context = NodeContext::new(
            node.config.node_id,
            node.groups.clone(),
            node.peers.clone(),
            tables.clone(),
            &machine,
            node.clock.clone(),
            node.metrics.clone(),
        );
        machine.report(&node.metrics);
        let queues = matching::start(context.clone(), node.clock.clone());
        let limits =
            limits_of(context.clone(), dynamic.clone(), node.clock.clone(), self.test_clock.is_some());
        let messenger = Messenger::new(context.clone(), limits.clone(), dynamic.clone());
        let world = NodeWorld { tables, limits };
        let slots = view.borrow().slots.clone();
        let mut shards = Vec::new();
        for group in node.groups.iter() {
            let id = group.id() as u16;
            shards.push(shard::start(Environment {
                id,
                slots: slots.slots_of(id).collect(),
                group: group.clone(),
                world: world.clone(),
                queues: queues.clone(),
                messenger: messenger.clone(),
                context: context.clone(),
                clock: node.clock.clone(),
                metrics: node.metrics.clone(),
            }));
        }
        context.install(shards.clone(), queues.clone());
        let mut tasks = Vec::new();
        for group in node.groups.iter() {
            let own = Arc::new(slots.slots_of(group.id() as u16).collect());
            let follow = follow_leaders(group.leadership(), own, shards.clone(), queues.clone());
            tasks.push(("what follows the leaders", tokio::spawn(follow)));
        }
        if !node.config.backup.target.is_empty() {
            let (config, target) = (
                node.config.backup.clone(),
                Target::new(&node.config.backup.target, &node.config.encryption)?,
            );
            tasks.push((
                "what makes backups",
                tokio::spawn(backup::schedule::keep_making(context.clone(), config, target)),
            ));
        }
        let mut assets = node.config.ui.assets.clone();
        if node.config.ui.listen.is_some() && assets.as_os_str().is_empty() {
            assets = node.config.data_dir.join("web-ui");
            tokio::spawn(ui::unpack(assets.clone()));
        }
        let audit_retention = std::time::Duration::from_hours(24) * node.config.audit_days;
        let upgrade_after = std::time::Duration::from_secs(node.config.upgrade_after_seconds);
        tasks.extend([
            (
                "what makes the first namespace",
                tokio::spawn(cluster::found(context.clone(), self.founding.clone())),
            ),
            (
                "what watches deployments drain",
                tokio::spawn(deployments::watch_drainage(context.clone(), dynamic.drainage())),
            ),
            ("what returns lost tasks", tokio::spawn(forwarded_polls::return_lost_tasks(context.clone()))),
            ("what learns the limits", tokio::spawn(cluster::learn_limits(context.clone()))),
            (
                "what follows the list of members",
                tokio::spawn(membership::follow(context.clone(), node.clone())),
            ),
            (
                "what raises the feature level",
                tokio::spawn(upgrade::raise_when_due(context.clone(), upgrade_after)),
            ),
            ("what counts open workflows", tokio::spawn(metrics::count_open(context.clone()))),
            (
                "what follows the master keys",
                tokio::spawn(crate::server::data_key::keep_wrapped(Config::clone(&node.config))),
            ),
            ("what records rejections", tokio::spawn(audit::keep_recording(context.clone()))),
            ("what removes old records", tokio::spawn(audit::expire(context.clone(), audit_retention))),
            ("what removes old events", tokio::spawn(event_log::expire(context.clone()))),
            ("what carries out batches", tokio::spawn(batches::carry_out(context.clone()))),
            (
                "what empties deleted namespaces",
                tokio::spawn(batches::empty_deleted_namespaces(context.clone())),
            ),
        ]);
        let time = self.test_clock.as_ref().map(|clock| clock.time().clone());
        if let Some(clock) = &self.test_clock {
            let skip = time_skipping::skip(clock.clone(), node.groups.clone(), shards.clone());
            tasks.push(("what skips time", tokio::spawn(skip)));
        } else {
            tasks.push(("what enforces retention", tokio::spawn(retention::enforce(context.clone()))));
        }
        let (stop, stopping) = tokio::sync::watch::channel(false);
        let backend = Arc::new(NodeBackend {
            node: node.clone(),
            context: context.clone(),
            queues: queues.clone(),
            time,
            stopping,
            has_begun: Box::new(has_begun),
        });
        let authenticator = Authenticator::new(node.config.auth.as_ref())?;
        let frontend =
            Frontend::new(backend, authenticator, dynamic.clone(), context.work_metrics.api.clone());
        messenger.install(frontend.system_endpoint());
        Ok(Services {
            api: frontend.routes()?,
            http: frontend.http(),
            ui: frontend.ui(&assets)?.merge(console::routes(context.clone(), node.clone(), &frontend)),
            flush: Box::pin(audit::flush(context.clone())),
            handlers: Handlers {
                internal: Arc::new(Answers { context, node: node.clone() }),
                forward: Arc::new(frontend.forwarded_routes()),
            },
            died: Box::pin(died(shards, queues.clone(), tasks)),
            drain: Box::new(move || {
                stop.send_replace(true);
                Box::pin(async move { queues.drain().await })
            }),
        })
    }
}

/// Adds the parts of the cluster's health that depend on its state.
fn watch_health(node: &Node, view: &ClusterView) {
    let (groups, peers, cluster) = (node.groups.clone(), node.peers.clone(), view.clone());
    node.cluster_health.check("replicas", move || {
        if groups.recovering().borrow().is_some() {
            return Err("a node is recovering, so its replicas do not count yet".to_owned());
        }
        let wanted = cluster.borrow().replication_factor();
        health::check_replicas(&groups, &peers, wanted)
    });
    let cluster = view.clone();
    node.expiry.add(move || {
        let keys = cluster.borrow().api_keys.clone();
        keys.values()
            .map(|key| Expiring { at: key.expires, kind: "api_key", name: key.name.clone() })
            .collect()
    });
}

/// Whoever is told that a new cluster is ready uses its first namespace at once. Should it be deleted later, the node
/// is as ready as before.
fn has_begun(
    view: ClusterView,
    founding: Bootstrap,
) -> impl Fn() -> Result<(), String> + Clone + Send + Sync + 'static {
    let has_begun = Arc::new(AtomicBool::new(false));
    move || {
        if !has_begun.load(Ordering::Relaxed) && founding.is_complete(&view.borrow()) {
            has_begun.store(true, Ordering::Relaxed);
        }
        match has_begun.load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err("the first namespace is not registered yet".to_owned()),
        }
    }
}

/// A shard without its task would lead and answer nothing, for ever. The other tasks may come to an end, but not by
/// a panic.
async fn died(
    shards: Vec<shard::ShardHandle>,
    queues: matching::QueuesHandle,
    tasks: Vec<(&'static str, JoinHandle<()>)>,
) -> String {
    let shards = shards.into_iter().enumerate().map(|(id, shard)| {
        async move {
            shard.ended().await;
            format!("shard {id}")
        }
        .boxed()
    });
    let queues = async move {
        queues.ended().await;
        "the task of the queues".to_owned()
    };
    let tasks = tasks.into_iter().map(|(what, task)| {
        async move {
            if !task.await.is_err_and(|error| error.is_panic()) {
                std::future::pending::<()>().await;
            }
            what.to_owned()
        }
        .boxed()
    });
    futures::future::select_all(shards.chain([queues.boxed()]).chain(tasks)).await.0
}

/// The settings under the names that users know. An unknown one is no error: it may be another server's.
fn dynamic_config(config: &Config) -> anyhow::Result<(DynamicConfig, Vec<String>)> {
    let pairs = config.dynamic.iter().map(|(key, value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        (key.clone(), text)
    });
    Ok(DynamicConfig::read(pairs)?)
}

/// The limits in force: what was configured for the namespace or for all of them, with the namespace's own
/// retention. While the time is in doubt, nothing is deleted because of it, nor ever where time is skipped.
fn limits_of(
    context: NodeContext,
    dynamic: Arc<DynamicConfig>,
    clock: Clock,
    skips_time: bool,
) -> shard::LimitsOf {
    let concurrency = Mutex::new(QueueConcurrency::default());
    Arc::new(move |namespace_id| {
        // First: the view is then at least as new.
        let knows_limits = context.knows_limits();
        let cluster = context.cluster.borrow().clone();
        let mut limits = match cluster.namespace_by_id(namespace_id) {
            Ok(namespace) => dynamic.limits(&crate::server::backend::shown(namespace)),
            Err(_) => Arc::default(),
        };
        if limits.feature_level != cluster.feature_level {
            Arc::make_mut(&mut limits).feature_level = cluster.feature_level;
        }
        if !cluster.task_queues.is_empty() {
            let mut concurrency = concurrency.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(of_queues) = concurrency.of(&cluster.task_queues, namespace_id) {
                Arc::make_mut(&mut limits).queue_concurrency = of_queues;
            }
        }
        if !knows_limits {
            Arc::make_mut(&mut limits).knows_queue_concurrency = false;
        }
        if skips_time {
            Arc::make_mut(&mut limits).retention = DURATION_MAX;
        }
        if !clock.is_certain() {
            Arc::make_mut(&mut limits).deletes_closed = false;
        }
        limits
    })
}

type QueueSettings = Arc<BTreeMap<TaskQueueId, Arc<TaskQueueSettings>>>;

/// The concurrency limits of queues by namespace, made anew when the settings change.
#[derive(Default)]
struct QueueConcurrency {
    settings: QueueSettings,
    namespaces: BTreeMap<String, Arc<BTreeMap<String, u32>>>,
}

impl QueueConcurrency {
    fn of(&mut self, settings: &QueueSettings, namespace_id: &str) -> Option<Arc<BTreeMap<String, u32>>> {
        if !Arc::ptr_eq(&self.settings, settings) {
            *self = QueueConcurrency { settings: settings.clone(), namespaces: BTreeMap::new() };
            for (queue, limit) in settings.values().filter_map(|queue| Some((queue, queue.concurrency()?))) {
                let limits = self.namespaces.entry(queue.namespace_id.clone()).or_default();
                Arc::make_mut(limits).insert(queue.name.clone(), limit);
            }
        }
        self.namespaces.get(namespace_id).cloned()
    }
}

/// Queues live with the leaders of shards: when a leader changes, the tasks of its queues are offered again.
async fn follow_leaders(
    mut leadership: tokio::sync::watch::Receiver<everlog_raft::groups::Leadership>,
    slots: Arc<BTreeSet<u16>>,
    shards: Vec<shard::ShardHandle>,
    queues: matching::QueuesHandle,
) {
    while leadership.changed().await.is_ok() {
        leadership.borrow_and_update();
        queues.moved().await;
        for shard in &shards {
            shard.queues_moved(slots.clone());
        }
    }
}

struct Answers {
    node: Node,
    context: NodeContext,
}

#[tonic::async_trait]
impl InternalHandler for Answers {
    async fn backup(&self, base: &str) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        backup::stream(&self.context, base, self.node.config.encryption.clone()).await
    }

    async fn handle(&self, _from: u64, request: Bytes) -> Result<Bytes, Status> {
        let request =
            NodeMessage::decode(&request).map_err(|error| Status::invalid_argument(error.to_string()))?;
        if matches!(request, NodeMessage::Import(_)) && self.node.disk_space.is_short() {
            return Err(everlog_api::status::no_room());
        }
        let reply: NodeReply = rpc::answer(&self.context, request).await;
        Ok(reply.encode())
    }
}
