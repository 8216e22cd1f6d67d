//! A local cluster of three server processes, each of which can be killed, suspended and restarted.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use everlog_launcher::Addresses;
use tempfile::TempDir;

use crate::{api::Api, unique::unique};

pub mod admin;
pub mod metrics;
pub mod network;
pub mod node;
pub mod permit;
mod small_disk;

pub use network::Network;
pub use node::Node;
pub use small_disk::SmallDisk;

pub const NODES: usize = 3;
/// Settings under which no leader changes, even on a busy machine: seven seconds of silence before
/// an election.
pub const STABLE_LEADERS: [&str; 2] = ["raft.election_min_ms=3000", "raft.election_max_ms=4000"];
/// Maximum time from starting the processes until they serve requests.
const READY_LIMIT: Duration = Duration::from_secs(120);
/// Maximum time until a node that has returned is a leader again.
const BALANCE_LIMIT: Duration = Duration::from_secs(120);
const EXIT_LIMIT: Duration = Duration::from_secs(60);
/// The time for which each state of a rolling restart serves the load.
const ROLL_PAUSE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The nodes and their temporary directory. Dropping it kills the processes. The directory, with
/// the logs, is kept unless the test has called [`Cluster::passed`].
#[derive(Debug)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    dir: Option<TempDir>,
}

impl Cluster {
    /// Starts a cluster with the default settings, and waits until it is ready.
    pub async fn start() -> Result<Self> {
        Self::start_with(&[]).await
    }

    /// Starts a cluster whose nodes communicate through a [`Network`] that can be partitioned.
    pub async fn start_over_network(settings: &[&str]) -> Result<(Self, Network)> {
        let members = Addresses::reserve(NODES)?;
        let network = Network::start(&members).await?;
        let mut cluster =
            Self::prepare(&members, |node| network.seen_from(node, &members), settings)?;
        cluster.launch().await?;
        Ok((cluster, network))
    }

    /// Starts a cluster with `key=value` settings.
    pub async fn start_with(settings: &[&str]) -> Result<Self> {
        let mut cluster = Self::stopped(settings)?;
        cluster.launch().await?;
        Ok(cluster)
    }

    /// Prepares a cluster without starting its nodes.
    pub fn stopped(settings: &[&str]) -> Result<Self> {
        let members = Addresses::reserve(NODES)?;
        Self::prepare(&members, |_| members.clone(), settings)
    }

    /// Waits until every node is the leader of some shard.
    pub async fn wait_balanced(&self) -> Result<()> {
        let deadline = Instant::now() + BALANCE_LIMIT;
        loop {
            let leaders: BTreeSet<usize> = self.leaders().await.into_values().collect();
            if leaders.len() == NODES {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "after {BALANCE_LIMIT:?} only nodes {leaders:?} are leaders"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts a cluster with the data directories of some nodes on another disk.
    pub async fn start_on_disk(ids: &[usize], disk: &Path, settings: &[&str]) -> Result<Self> {
        let members = Addresses::reserve(NODES)?;
        let mut cluster = Self::prepare(&members, |_| members.clone(), settings)?;
        for id in ids {
            cluster.node(*id).put_data_in(disk, &members, settings)?;
        }
        cluster.launch().await?;
        Ok(cluster)
    }

    /// Starts a cluster with `machine.c` preloaded, which can hang disks and skew clocks. Needs a C
    /// compiler, as the build does.
    pub async fn start_on_faulty_machines(settings: &[&str]) -> Result<Self> {
        let members = Addresses::reserve(NODES)?;
        let mut cluster = Self::prepare(&members, |_| members.clone(), settings)?;
        let dir = cluster.dir.as_ref().context("no directory")?.path();
        let (source, library) = (dir.join("machine.c"), dir.join("machine.so"));
        std::fs::write(&source, include_str!("cluster/machine.c"))?;
        let mut compile = std::process::Command::new("cc");
        compile
            .args(["-std=c23", "-shared", "-fPIC", "-O1", "-o"])
            .arg(&library)
            .arg(&source)
            .arg("-ldl");
        ensure!(
            compile.status().context("cannot run `cc`")?.success(),
            "machine.c does not compile"
        );
        for node in &mut cluster.nodes {
            node.put_on_faulty_machine(&library);
        }
        cluster.launch().await?;
        Ok(cluster)
    }

    /// Writes the nodes' configurations. `seen_from` gives the peer addresses that each node uses.
    fn prepare(
        members: &[Addresses],
        seen_from: impl Fn(usize) -> Vec<Addresses>,
        settings: &[&str],
    ) -> Result<Self> {
        permit::wait_for_turn();

        let binary = binary()?;
        let dir = TempDir::with_prefix("everlog-cluster-")?;
        let mut nodes = Vec::new();
        for (addresses, id) in members.iter().zip(1..) {
            let dir = dir.path().join(format!("node-{id}"));
            nodes.push(Node::new(id, addresses, &binary, dir, &seen_from(id), settings)?);
        }
        Ok(Self { nodes, dir: Some(dir) })
    }

    /// Starts all nodes, and waits until they are ready.
    pub async fn launch(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.start()?;
        }
        self.wait_ready().await?;
        self.ensure_namespace().await
    }

    /// Adds a stopped node that joins the running ones when it is started. Returns its id in this
    /// harness.
    pub fn add_machine(&mut self, settings: &[&str]) -> Result<usize> {
        let id = self.nodes.len() + 1;
        let dir = self.dir.as_ref().context("no directory")?.path().join(format!("node-{id}"));
        self.nodes.push(Node::new(id, &Addresses::reserve(1)?[0], &binary()?, dir, &[], settings)?);
        self.let_join(id);
        Ok(id)
    }

    /// Makes a node join the currently running nodes when it next starts with an empty directory.
    pub fn let_join(&mut self, id: usize) {
        let join = self.running().map(|node| format!("--join={}", node.addresses.peer)).collect();
        self.node(id).arguments = join;
    }

    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running())
    }

    /// The nodes that have not left the cluster.
    pub fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.has_left)
    }

    pub fn api(&self) -> Result<Api> {
        Api::new(&self.members().map(|node| node.addresses.api.clone()).collect::<Vec<_>>())
    }

    pub fn node(&mut self, id: usize) -> &mut Node {
        &mut self.nodes[id - 1]
    }

    /// Waits until every node is ready and can reach the leaders of all shards.
    pub async fn wait_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + READY_LIMIT;
        for index in self.members().map(|node| node.id - 1).collect::<Vec<_>>() {
            loop {
                if let Some(status) = self.nodes[index].exited()? {
                    bail!(
                        "node {} exited while starting: {status}\n{}",
                        index + 1,
                        self.nodes[index].log_tail()
                    );
                }
                let address = &self.nodes[index].addresses.metrics;
                let answer = metrics::get(address, "/readyz").await;
                let why = match answer {
                    Ok((200, _)) => match metrics::get(address, "/clusterz?verbose").await {
                        Ok((_, body)) if body.contains("[+]leaders") => break,
                        other => format!("{other:?}"),
                    },
                    Ok((_, body)) => body,
                    Err(error) => error.to_string(),
                };
                if Instant::now() > deadline {
                    bail!(
                        "node {} is not ready: {why}\n{}",
                        index + 1,
                        self.nodes[index].log_tail()
                    );
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Restarts these nodes gracefully with another binary, one after the other.
    pub async fn roll(&mut self, ids: &[usize], binary: &Path) -> Result<()> {
        for &id in ids {
            self.node(id).terminate(EXIT_LIMIT)?;
            self.node(id).binary = binary.to_owned();
            self.node(id).start()?;
            self.wait_ready().await?;
            tokio::time::sleep(ROLL_PAUSE).await;
        }
        Ok(())
    }

    /// The leader of each shard, from the nodes' metrics. Nodes that do not respond are skipped.
    pub async fn leaders(&self) -> BTreeMap<u64, usize> {
        let mut leaders = BTreeMap::new();
        for node in &self.nodes {
            let Ok(scrape) = metrics::read(&node.addresses.metrics).await else { continue };
            for (labels, value) in scrape.all("everlog_raft_is_leader") {
                if let (Some(shard), true) = (metrics::label(labels, "shard"), value == 1.0) {
                    leaders.extend(shard.parse::<u64>().ok().map(|shard| (shard, node.id)));
                }
            }
        }
        leaders
    }

    /// The node that is the leader of most shards, and the number of those shards.
    pub async fn busiest_leader(&self) -> Result<(usize, usize)> {
        let leaders = self.leaders().await;
        let count = |id: usize| leaders.values().filter(|leader| **leader == id).count();
        let busiest =
            (1..=self.nodes.len()).max_by_key(|id| count(*id)).context("there are no nodes")?;
        ensure!(count(busiest) > 0, "no node reports that it is a leader");
        Ok((busiest, count(busiest)))
    }

    /// Sums a metric over all nodes and over the series whose labels contain `label`.
    pub async fn total(&self, metric: &str, label: &str) -> Result<u64> {
        let mut total = 0.0;
        for node in &self.nodes {
            let scrape = metrics::read(&node.addresses.metrics).await?;
            total += scrape
                .all(metric)
                .filter(|(labels, _)| labels.contains(label))
                .map(|(_, value)| value)
                .sum::<f64>();
        }
        Ok(total as u64)
    }

    /// Marks the test as passed: kills the nodes and deletes their directories.
    pub fn passed(mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.kill();
        }
        if let Some(dir) = self.dir.take() {
            dir.close()?;
        }
        Ok(())
    }

    /// Registers the namespace `default` unless it exists.
    async fn ensure_namespace(&self) -> Result<()> {
        use everlog_proto::api::workflowservice::v1::{
            DescribeNamespaceRequest, RegisterNamespaceRequest,
        };
        let api = self.api()?;
        let describe = DescribeNamespaceRequest {
            namespace: crate::api::NAMESPACE.into(),
            ..Default::default()
        };
        let register = RegisterNamespaceRequest {
            namespace: crate::api::NAMESPACE.into(),
            description: unique("made-by"),
            workflow_execution_retention_period: Some(crate::api::duration(Duration::from_secs(
                24 * 3600,
            ))),
            ..Default::default()
        };
        let deadline = Instant::now() + READY_LIMIT;
        loop {
            let found = api.node(0).describe_namespace(describe.clone()).await;
            match found {
                Ok(_) => return Ok(()),
                Err(status) if status.code() == tonic::Code::NotFound => {
                    // It may have been registered concurrently; the next iteration checks.
                    let _ = api.node(0).register_namespace(register.clone()).await;
                }
                Err(status) if Instant::now() > deadline => {
                    return Err(status).context("no namespace");
                }
                Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.kill();
        }
        if let Some(dir) = self.dir.take() {
            println!("the logs stay in {}", dir.keep().display());
        }
    }
}

/// The server under test: the one that Cargo has just built for this test, unless `EVERLOG_BIN`
/// names another.
pub fn binary() -> Result<PathBuf> {
    let path = ["EVERLOG_BIN", "CARGO_BIN_EXE_everlog"].into_iter().find_map(std::env::var_os);
    path.map(PathBuf::from)
        .context("there is no server to test: run this test with Cargo, or set EVERLOG_BIN")
}
