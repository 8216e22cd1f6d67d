//! One Raft group and one peer connection, each on a single thread.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use divan::{Bencher, counter::ItemsCount};
use everlog_common::{clock::Clock, config::Config, metrics::Metrics};
use everlog_raft::{
    data_dir::DataDir,
    groups::{self, Bootstrap, Groups},
    transport::{self, Dialer, ForwardHandler, Handlers, Identity, InternalHandler, Peers, Source},
};
use everlog_raft_store::{Batch, KeyRange, Machine, Options, Payload, Store};
use everlog_types::id::{NodeId, ShardId};
use futures::future::try_join_all;
use tempfile::TempDir;
use tokio::{
    runtime::{Builder, Runtime},
    sync::watch,
};
use tonic::{
    Status,
    service::Routes,
    transport::{Server, server::TcpIncoming},
};

static VALUE: Bytes = Bytes::from_static(&[7; 300]);
/// The number of concurrent proposals or requests.
const IN_FLIGHT: usize = 256;
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// An application that writes no rows, and echoes requests.
struct Idle;

impl Machine for Idle {
    fn apply(
        &self,
        _group: u64,
        _index: u64,
        _term: u64,
        _payload: &Payload,
        _batch: &mut Batch,
    ) -> Bytes {
        Bytes::new()
    }

    fn ranges(&self, _group: u64) -> Vec<KeyRange> {
        vec![KeyRange { from: vec![], to: vec![u8::MAX] }]
    }
}

#[tonic::async_trait]
impl InternalHandler for Idle {
    async fn handle(&self, _from: NodeId, request: Bytes) -> Result<Bytes, Status> {
        Ok(request)
    }
}

#[tonic::async_trait]
impl ForwardHandler for Idle {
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

/// A node with one group.
struct Node {
    config: Config,
    dir: Arc<DataDir>,
    groups: Groups,
    peers: Peers,
    _directories: [TempDir; 2],
}

impl Node {
    async fn start(node_id: u64) -> Node {
        let directories =
            [(); 2].map(|()| TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory"));
        let (mut config, metrics) =
            (Config { node_id: NodeId::new(node_id), ..Config::default() }, Metrics::new());
        config.raft.shards = 1;
        let dir = Arc::new(
            DataDir::open(directories[0].path(), NodeId::new(node_id), 1)
                .expect("a data directory"),
        );
        dir.begin_incarnation(node_id.to_string()).expect("an incarnation");
        let peers = Peers::new(
            Identity::new(NodeId::new(node_id), &dir),
            Dialer::tcp(None),
            transport::Runtimes::current(),
            Clock::default(),
            metrics.clone(),
        );
        let store =
            Arc::new(Store::open(directories[1].path(), Options::default()).expect("a store"));
        let groups = Groups::start(
            NodeId::new(node_id),
            &config.raft,
            &store,
            Arc::new(Idle),
            &peers,
            &metrics,
        )
        .await;
        let groups = groups.expect("a group");
        groups::activate_groups(&dir, &groups, false).await.expect("an active group");
        Node { config, dir, groups, peers, _directories: directories }
    }

    /// Serves the peer port on loopback, and returns its address.
    fn listen(&self) -> String {
        self.peers.identity().set_cluster_id("bench");
        let incoming =
            TcpIncoming::bind(([127, 0, 0, 1], 0).into()).expect("a port").with_nodelay(Some(true));
        let address = incoming.local_addr().expect("an address").to_string();
        let routes =
            transport::routes(&self.peers, Arc::new(self.groups.clone()), Routes::default());
        let mut server = Server::builder()
            .initial_stream_window_size(transport::STREAM_WINDOW_BYTES)
            .initial_connection_window_size(transport::CONNECTION_WINDOW_BYTES);
        tokio::spawn(server.add_routes(routes).serve_with_incoming(incoming));
        address
    }
}

fn one_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

async fn wait_until(is_ready: impl Fn() -> bool) {
    let waiting = async {
        while !is_ready() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(READY_TIMEOUT, waiting).await.expect("ready in time");
}

/// Entries committed by a group with one voter. Concurrent proposals share an `fdatasync`.
#[divan::bench]
fn propose(bencher: Bencher) {
    let runtime = one_thread();
    let _context = runtime.enter();
    let node = runtime.block_on(Node::start(1));
    runtime.spawn(groups::bootstrap(Bootstrap {
        me: NodeId::new(1),
        members: node.config.members(),
        dir: node.dir.clone(),
        groups: node.groups.clone(),
        peers: node.peers.clone(),
        requested: watch::channel(true).1,
        delay: std::time::Duration::ZERO,
        obstacles: watch::Sender::default(),
    }));
    let group = node.groups.get(ShardId::new(0)).expect("a group");
    runtime.block_on(wait_until(|| group.leadership().borrow().is_me));
    let term = group.leadership().borrow().term;
    bencher.counter(ItemsCount::new(IN_FLIGHT)).bench_local(|| {
        let proposals = (0..IN_FLIGHT).map(|_| group.propose(term, Payload::new(VALUE.clone())));
        runtime.block_on(try_join_all(proposals)).expect("the entries commit");
    });
    runtime.block_on(node.groups.shutdown());
}

/// Batched requests to another node over loopback, with their replies.
#[divan::bench]
fn peer_request(bencher: Bencher) {
    let runtime = one_thread();
    let _context = runtime.enter();
    let [caller, callee] = [1, 2].map(|id| runtime.block_on(Node::start(id)));
    let _installed =
        callee.peers.install(Handlers { internal: Arc::new(Idle), forward: Arc::new(Idle) });
    let addresses = [caller.listen(), callee.listen()];
    callee.peers.learn(NodeId::new(1), &addresses[0], Source::Configuration).expect("a peer");
    caller.peers.learn(NodeId::new(2), &addresses[1], Source::Configuration).expect("a peer");
    // The stream of internal requests opens after that of heartbeats.
    runtime
        .block_on(wait_until(|| caller.peers.up_for(NodeId::new(2), Duration::from_millis(500))));
    bencher.counter(ItemsCount::new(IN_FLIGHT)).bench_local(|| {
        let requests =
            (0..IN_FLIGHT).map(|_| caller.peers.internal_brief(NodeId::new(2), VALUE.clone()));
        runtime.block_on(try_join_all(requests)).expect("the requests are answered");
    });
}
