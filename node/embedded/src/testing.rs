//! Nodes with a time-skipping clock. For `everlog-testing` only.

use std::{collections::BTreeMap, net::SocketAddr, path::Path, sync::Arc};

use everlog_api::checks::dynamic_config::DynamicConfig;
use everlog_client::client::Connect;
use everlog_common::{
    config::{Config, Member},
    net::memory::MemoryNetwork,
    time_skipping::Skips,
};
use everlog_runtime::{drivers::time_skipping::TestClock, lifecycle::application::Everlog};
use everlog_types::id::NodeId;
use futures_util::future::select_all;
use tokio::sync::{Mutex, watch};
use tonic::transport::{Channel, Endpoint};

use crate::{
    error::Error,
    network::{self, IP},
    node::Node,
};

pub use everlog_common::time_skipping::TimeSkipping;

/// A cluster of one shard in this process. Dropping it stops the nodes.
pub struct TestCluster {
    network: MemoryNetwork,
    ports: Vec<u16>,
    clock: TestClock,
    nodes: Mutex<Vec<Node>>,
    suggestion: watch::Sender<Suggestion>,
}

/// The history length from which continue-as-new is suggested, and the settings of the nodes that
/// follow it.
#[derive(Default)]
struct Suggestion {
    events: Option<i64>,
    nodes: BTreeMap<NodeId, Arc<DynamicConfig>>,
}

impl TestCluster {
    /// Starts `count` nodes in subdirectories of `dir`, and waits until they are ready.
    ///
    /// Raises the soft limit of open files of the process: parallel tests need more than the 256
    /// that macOS allows by default.
    pub async fn start(dir: &Path, count: usize) -> Result<TestCluster, Error> {
        everlog_runtime::net::open_files::raise_open_files_limit();

        let ids = 1..=count as u16;
        let api = |id| SocketAddr::new(IP, id);
        let peer = |id| SocketAddr::new(IP, count as u16 + id);
        let member = |id: u16| Member {
            id: NodeId::new(id.into()),
            api: api(id).to_string(),
            peer: peer(id).to_string(),
        };
        let cluster = TestCluster {
            network: MemoryNetwork::default(),
            ports: ids.clone().collect(),
            clock: TestClock::new(Skips::ForResults),
            nodes: Mutex::default(),
            suggestion: watch::Sender::default(),
        };

        let mut nodes = Vec::new();
        for id in ids.clone() {
            let mut config = Config {
                node_id: NodeId::new(id.into()),
                data_dir: dir.join(id.to_string()),
                bootstrap_expect: count,
                peers: ids.clone().map(member).collect(),
                ..Config::default()
            };
            config.api.listen = api(id);
            config.peer.listen = peer(id);
            config.metrics.listen.set_port(0);
            config.raft.shards = 1;
            // Disable leader balancing, so that only the test causes leader changes.
            config.raft.balance_ms = 0;
            config.store.segment_bytes = 1 << 20;
            config.store.free_bytes_min = 0;
            config.store.ballast_bytes = 0;
            nodes.push(cluster.spawn(config)?);
        }

        ready(&nodes).await?;
        Ok(TestCluster { nodes: Mutex::new(nodes), ..cluster })
    }

    /// Begins a client of all nodes.
    pub fn connect(&self) -> Connect {
        network::connect(&self.network, &self.ports, why_down)
    }

    /// A channel to the API of each node.
    pub fn channels(&self) -> Result<Vec<Channel>, Error> {
        let channel = |port| {
            let endpoint =
                Endpoint::from_shared(format!("http://embedded:{port}")).map_err(Error::of)?;
            // Each late response to a cancelled poll counts as a reset.
            let endpoint = endpoint.http2_max_local_error_reset_streams(None);
            Ok(network::channel(&self.network, &endpoint, Arc::new(why_down)))
        };
        self.ports.iter().map(channel).collect()
    }

    /// The clock that the nodes share.
    pub fn time(&self) -> &Arc<TimeSkipping> {
        self.clock.time()
    }

    /// Makes all nodes suggest continue-as-new from this history length on. `None` restores their
    /// setting.
    pub fn suggest_continue_as_new(&self, events: Option<i64>) {
        self.suggestion.send_modify(|suggestion| {
            suggestion.events = events;
            for node in suggestion.nodes.values() {
                node.suggest_continue_as_new(events);
            }
        });
    }

    /// Crashes the leader, and restarts it once another node, if there is one, is leader.
    pub async fn restart_leader(&self) -> Result<(), Error> {
        let mut nodes = self.nodes.lock().await;
        let (leader, config) = leader(&nodes).await?;
        let leader = nodes.swap_remove(leader);
        tokio::task::spawn_blocking(|| drop(leader)).await.map_err(Error::of)?;

        if !nodes.is_empty() {
            ready(&nodes).await?;
        }
        nodes.push(self.spawn(config)?);
        ready(&nodes).await
    }

    fn spawn(&self, config: Config) -> Result<Node, Error> {
        let application = Everlog::default().with_time_skipping(self.clock.clone());
        self.suggestion.send_modify(|suggestion| {
            application.dynamic().suggest_continue_as_new(suggestion.events);
            suggestion.nodes.insert(config.node_id, application.dynamic());
        });
        Node::spawn(config, application.with_network(Arc::new(self.network.host(IP))))
    }
}

fn why_down() -> String {
    "the test server is not running".to_owned()
}

/// Waits for a leader, and returns its position and configuration.
async fn leader(nodes: &[Node]) -> Result<(usize, Config), Error> {
    let elected = nodes.iter().map(|node| {
        Box::pin(node.until(|node| {
            let is_leader = node.groups.iter().all(|group| group.leadership().borrow().is_me);
            is_leader.then(|| Config::clone(&node.config))
        }))
    });
    let (config, position, _) = select_all(elected).await;
    Ok((position, config?))
}

async fn ready(nodes: &[Node]) -> Result<(), Error> {
    leader(nodes).await?;
    for node in nodes {
        node.until(|node| node.health.ready().0.then_some(())).await?;
    }
    Ok(())
}
