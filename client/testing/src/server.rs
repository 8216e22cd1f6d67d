//! The embedded server of a test: one node, or a cluster whose leader is killed.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use everlog_client::{Client, Random};
use everlog_common::{
    config::{Config, Member},
    time_skipping::{Skips, TimeSkipping},
};
use everlog_node::{
    runtime::time_skipping::TestClock,
    server::{self, application::Everlog},
};
use tempfile::TempDir;
use tokio::{
    net::TcpSocket,
    runtime::{Builder, Runtime},
    sync::{Mutex, oneshot},
};

/// Timeout for the server to become ready.
const START_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The leader is killed once per entry, after fewer than that many clock jumps. So every test that skips time loses a
/// leader, and a long test has no more elections than a short one.
const JUMPS_BEFORE_KILLS: [u64; 3] = [1, 4, 16];

pub(crate) struct Server {
    /// The comma-separated addresses of all nodes.
    pub(crate) addresses: String,
    pub(crate) client: Client,
    pub(crate) time: Arc<TimeSkipping>,
    pub(crate) leaders_killed: AtomicUsize,
    clock: TestClock,
    nodes: Mutex<Vec<Node>>,
    /// Bound but not listening, which reserves the ports even while their node is down.
    _ports: Vec<TcpSocket>,
    _dir: TempDir,
}

/// A node with its own runtime. Dropping it simulates a crash: there is no graceful shutdown.
struct Node {
    _threads: Threads,
    handle: server::Node,
}

impl Server {
    pub(crate) async fn start(count: usize) -> Server {
        let dir = tempfile::Builder::new().prefix("everlog-test-").tempdir().expect("a directory");
        let ports: Vec<_> = (0..2 * count).map(|_| reserve_port().expect("a port")).collect();
        let address = |at: usize| ports[at].local_addr().expect("a port that is bound");
        let member = |at| Member {
            id: at as u64 + 1,
            api: address(at).to_string(),
            peer: address(count + at).to_string(),
        };
        let members: Vec<Member> = (0..count).map(member).collect();
        let clock = TestClock::new(Skips::ForResults);
        let mut nodes = Vec::new();
        for (at, member) in members.iter().enumerate() {
            let mut config = Config {
                node_id: member.id,
                data_dir: dir.path().join(member.id.to_string()),
                bootstrap_expect: count,
                peers: members.clone(),
                ..Config::default()
            };
            config.api.listen = address(at);
            config.peer.listen = address(count + at);
            config.metrics.listen.set_port(0);
            config.raft.shards = 1;
            // Disable leader balancing, so that only the seed causes leader changes.
            config.raft.balance_ms = 0;
            config.store.segment_bytes = 1 << 20;
            config.store.free_bytes_min = 0;
            nodes.push(Node::start(config, &clock).await);
        }
        let addresses: Vec<_> = members.iter().map(|member| format!("http://{}", member.api)).collect();
        let addresses = addresses.join(",");
        ready(&nodes).await;
        let client = Client::connect(&addresses).queue("test").deadline(START_MAX).await;
        Server {
            client: client.expect("the test server responds"),
            addresses,
            time: clock.time().clone(),
            leaders_killed: AtomicUsize::new(0),
            clock,
            nodes: Mutex::new(nodes),
            _ports: ports,
            _dir: dir,
        }
    }

    /// Kills the leader before some clock jumps, and restarts it once another node is leader. Workers are idle at those
    /// points, so no task has to time out, and a seed selects the same points in every run.
    pub(crate) async fn kill_leaders(&self, seed: u64) {
        let mut random = Random::from_seed(seed);
        for jumps in JUMPS_BEFORE_KILLS {
            self.time.halt_after(Some(random.below(jumps)));
            self.time.halted().await;
            let mut nodes = self.nodes.lock().await;
            let leader = leader(&nodes).await;
            let config = Config::clone(&nodes.swap_remove(leader).handle.config);
            self.leaders_killed.fetch_add(1, Ordering::Relaxed);
            ready(&nodes).await;
            nodes.push(Node::start(config, &self.clock).await);
            ready(&nodes).await;
        }
        self.time.halt_after(None);
    }
}

impl Node {
    async fn start(config: Config, clock: &TestClock) -> Node {
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = Threads(Some(runtime.expect("threads for a node")));
        let application = Arc::new(Everlog::default().with_time_skipping(clock.clone()));
        let (up, is_up) = oneshot::channel();
        runtime.0.as_ref().expect("threads that run").spawn(async move {
            let up = |node: &server::Node, _: &server::Addresses| drop(up.send(node.clone()));
            server::run(config, application, up, std::future::pending()).await.expect("a node of the test");
        });
        Node { handle: is_up.await.expect("a node that starts"), _threads: runtime }
    }
}

/// A runtime that may be dropped inside another one.
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        tokio::task::block_in_place(|| drop(self.0.take()));
    }
}

fn reserve_port() -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
    socket.set_reuseaddr(true)?;
    Ok(socket)
}

async fn leader(nodes: &[Node]) -> usize {
    let leads = |node: &Node| node.handle.groups.iter().all(|group| group.leadership().borrow().is_me);
    until("a leader", || nodes.iter().position(leads)).await
}

async fn ready(nodes: &[Node]) {
    leader(nodes).await;
    until("all nodes ready", || nodes.iter().all(|node| node.handle.health.ready().0).then_some(())).await;
}

async fn until<T>(what: &str, probe: impl Fn() -> Option<T>) -> T {
    let found = async {
        loop {
            match probe() {
                Some(found) => return found,
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    };
    let found = tokio::time::timeout(START_MAX, found).await;
    found.unwrap_or_else(|_| panic!("the test server does not have {what} after {START_MAX:?}"))
}
