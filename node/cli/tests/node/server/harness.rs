//! Nodes in this process, each on a runtime of its own. Dropping the runtime kills the node, and
//! leaves its directory.

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use everlog_common::config::{Config, Member};
use everlog_raft::{
    groups::{Group, Leadership},
    transport::{ForwardHandler, Handlers, InternalHandler},
};
use everlog_raft_store::{
    Machine,
    counting_machine::{Counting, payload},
};
use everlog_runtime::lifecycle::{self, Application, Node, Services};
use everlog_types::id::{NodeId, ShardId};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tonic::Status;

/// Turns a hang into a failure. No test should come near it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// An application that serves nothing.
#[derive(Default)]
pub(crate) struct Bare {
    machine: Arc<Counting>,
}

impl Application for Bare {
    fn machine(&self, _config: &Config) -> Arc<dyn Machine> {
        self.machine.clone()
    }

    fn start(&self, _node: Node) -> anyhow::Result<Services> {
        Ok(Services {
            routes: Default::default(),
            handlers: Handlers {
                internal: Arc::new(Bare::default()),
                forward: Arc::new(Bare::default()),
            },
            drain: Box::new(|| Box::pin(async {})),
            flush: Box::pin(async {}),
            tasks: Default::default(),
        })
    }
}

#[tonic::async_trait]
impl InternalHandler for Bare {
    async fn handle(&self, _from: NodeId, request: Bytes) -> Result<Bytes, Status> {
        Ok(request)
    }
}

#[tonic::async_trait]
impl ForwardHandler for Bare {
    async fn handle(
        &self,
        _path: &str,
        _headers: &tonic::codegen::http::HeaderMap,
        request: Bytes,
        _timeout: Duration,
    ) -> Result<Bytes, Status> {
        Ok(request)
    }
}

pub(crate) struct Cluster {
    pub(crate) configs: Vec<Config>,
    pub(crate) nodes: Vec<Option<Running>>,
    _data: TempDir,
}

/// A node, numbered from 1, and the threads it runs on.
pub(crate) struct Running {
    pub(crate) node: Node,
    pub(crate) machine: Arc<Counting>,
    runtime: Runtime,
    stop: Option<tokio::sync::oneshot::Sender<()>>,
    exit: mpsc::Receiver<anyhow::Result<()>>,
}

impl Cluster {
    /// Starts a cluster and waits until every shard has a leader everywhere.
    pub(crate) fn start(nodes: u64, change: impl Fn(&mut Config)) -> Self {
        let data = tempfile::tempdir().expect("a directory");
        let configs = configs(nodes, data.path(), change);
        let mut cluster =
            Self { nodes: configs.iter().map(|_| None).collect(), configs, _data: data };
        for id in 1..=nodes {
            cluster.start_node(id).expect("the node starts");
        }
        cluster.wait_ready();
        cluster
    }

    pub(crate) fn start_node(&mut self, id: u64) -> anyhow::Result<()> {
        self.nodes[id as usize - 1] = Some(Running::start(self.configs[id as usize - 1].clone())?);
        Ok(())
    }

    /// Stops a node in the middle of whatever it does. Its files are closed, which a real kill
    /// would not do; the tests with processes do that.
    pub(crate) fn kill(&mut self, id: u64) {
        let Running { node, runtime, .. } = self.nodes[id as usize - 1].take().expect("runs");
        runtime.shutdown_timeout(TIMEOUT);
        node.store.close().expect("closes");
    }

    /// Stops a node as SIGTERM does.
    pub(crate) fn stop(&mut self, id: u64) -> anyhow::Result<()> {
        let mut running = self.nodes[id as usize - 1].take().expect("runs");
        running.stop.take().expect("not stopped before").send(()).expect("it listens");
        let exit = running.exit.recv_timeout(TIMEOUT).expect("it exits");
        running.runtime.shutdown_timeout(TIMEOUT);
        exit
    }

    /// Waits until a node exits on its own.
    pub(crate) fn exited(&mut self, id: u64) -> anyhow::Result<()> {
        let running = self.nodes[id as usize - 1].take().expect("runs");
        let exit = running.exit.recv_timeout(TIMEOUT).expect("it exits");
        running.runtime.shutdown_timeout(TIMEOUT);
        exit
    }

    pub(crate) fn running(&self, id: u64) -> &Running {
        self.nodes[id as usize - 1].as_ref().expect("runs")
    }

    pub(crate) fn group(&self, id: u64, group: u64) -> Group {
        self.running(id)
            .node
            .groups
            .get(ShardId::from_group(group).expect("a shard"))
            .expect("the group exists")
            .clone()
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        (1..=self.nodes.len() as u64).filter(|id| self.nodes[*id as usize - 1].is_some()).collect()
    }

    pub(crate) fn wait_ready(&self) {
        for id in self.ids() {
            let node = &self.running(id).node;
            wait_until("the node is ready", || {
                node.health.ready().0 && node.cluster_health.ready().1.contains("[+]leaders")
            });
        }
    }

    /// Waits for a leader that has applied the first entry of its term. Returns it and the term.
    pub(crate) fn leader(&self, group: u64) -> (u64, u64) {
        let mut found = None;
        wait_until("the group has a leader", || {
            found = self.ids().into_iter().find_map(|id| {
                let now: Leadership = *self.group(id, group).leadership().borrow();
                now.is_me.then_some((id, now.term))
            });
            found.is_some()
        });
        found.expect("waited for it")
    }

    /// Proposes on the current leader until the entry is applied.
    pub(crate) fn propose_anywhere(&self, group: u64, text: &str) {
        wait_until("an entry is applied", || {
            let (id, term) = self.leader(group);
            self.on(id, self.group(id, group).propose(term, payload(text))).is_ok()
        });
    }

    /// Runs a future on a node's threads.
    pub(crate) fn on<T: Send + 'static>(
        &self,
        id: u64,
        future: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let running = self.running(id);
        running
            .runtime
            .block_on(async { tokio::time::timeout(TIMEOUT, future).await.expect("it completes") })
    }
}

impl Running {
    fn start(config: Config) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("threads");
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let (up, is_up) = mpsc::channel();
        let (exiting, exit) = mpsc::channel();
        // The nodes of parallel tests share the descriptors of this process.
        everlog_runtime::net::open_files::raise_open_files_limit();

        let application = Bare::default();
        let machine = application.machine.clone();
        runtime.spawn(async move {
            let stop = async move {
                if stopped.await.is_err() {
                    std::future::pending().await
                }
            };
            let outcome = lifecycle::run(
                config,
                Arc::new(application),
                move |node, _| {
                    let _ = up.send(node.clone());
                },
                stop,
            )
            .await;
            let _ = exiting.send(outcome);
        });
        let node = match is_up.recv_timeout(TIMEOUT) {
            Ok(node) => node,
            Err(_) => {
                let outcome = exit.recv_timeout(TIMEOUT).expect("it is up or has exited");
                runtime.shutdown_timeout(TIMEOUT);
                anyhow::bail!(outcome.expect_err("it did not come up"));
            }
        };
        Ok(Self { node, machine, runtime, stop: Some(stop), exit })
    }
}

pub(crate) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn configs(nodes: u64, data: &Path, change: impl Fn(&mut Config)) -> Vec<Config> {
    let ports: Vec<u16> = (0..nodes * 3).map(|_| free_port()).collect();
    let address = |at: u64| SocketAddr::from(([127, 0, 0, 1], ports[at as usize]));
    let peers: Vec<Member> = (0..nodes)
        .map(|at| Member {
            id: NodeId::new(at + 1),
            peer: address(at * 3).to_string(),
            api: address(at * 3 + 1).to_string(),
        })
        .collect();
    (0..nodes)
        .map(|at| {
            let mut config = Config {
                node_id: NodeId::new(at + 1),
                data_dir: data.join(format!("node-{}", at + 1)),
                bootstrap_expect: nodes as usize,
                peers: if nodes > 1 { peers.clone() } else { Vec::new() },
                ..Config::default()
            };
            config.peer.listen = address(at * 3);
            config.api.listen = address(at * 3 + 1);
            config.metrics.listen = address(at * 3 + 2);
            config.raft.shards = 3;
            config.store.ballast_bytes = 1 << 20;
            // Leaders stay where a test put them, also when the machine stalls.
            (config.raft.election_min_ms, config.raft.election_max_ms) = (4_000, 6_000);
            config.raft.balance_ms = 0;
            change(&mut config);
            config
        })
        .collect()
}

/// Returns a free port below the ephemeral range.
fn free_port() -> u16 {
    const FIRST: u16 = 22_000;
    const COUNT: u16 = 10_000;
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let start = (std::process::id() % 97) as u16 * 100;
    loop {
        let port = FIRST + (start + NEXT.fetch_add(1, Ordering::Relaxed)) % COUNT;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
