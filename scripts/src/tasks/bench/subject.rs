//! Servers under measurement: started on fresh data, stopped when dropped.

use std::{
    fs,
    io::{self, Write},
    iter::Sum,
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use everlog_launcher::{Addresses, DevServer, Process, log_tail, server};

use super::{kind::Kind, peers::Peers};
use crate::process::{kill_tree, output};

const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for any balancing of leaders after the start. The balancer begins after 5 s, in rounds of 2
/// s.
const SETTLE: Duration = Duration::from_secs(11);
const RESTATE_SETTLE: Duration = Duration::from_secs(8);

/// Limits that a default installation sets on one client, which would be measured instead of the
/// server. Everlog gets those in [`LIFTED_OURS`].
const LIFTED: &[(&str, &str)] = &[
    ("frontend.rps", "200000"),
    ("frontend.namespaceRPS", "200000"),
    ("frontend.globalNamespaceRPS", "0"),
    ("frontend.namespaceCount", "100000"),
    ("frontend.namespaceBurstRatio", "2"),
    ("frontend.persistenceMaxQPS", "200000"),
    ("history.rps", "200000"),
    ("history.persistenceMaxQPS", "200000"),
    ("history.taskSchedulerGlobalMaxQPS", "0"),
    ("history.maxInFlightUpdates", "10000"),
    ("history.maxTotalUpdates", "100000"),
    ("history.maximumSignalsPerExecution", "1000000"),
    ("matching.rps", "200000"),
    ("matching.persistenceMaxQPS", "200000"),
    ("matching.numTaskqueueReadPartitions", "1"),
    ("matching.numTaskqueueWritePartitions", "1"),
    ("worker.persistenceMaxQPS", "200000"),
];
/// The subset that Everlog implements.
const LIFTED_OURS: &[&str] =
    &["frontend.namespaceRPS", "frontend.namespaceCount", "history.maximumSignalsPerExecution"];

#[derive(Debug)]
pub struct Subject {
    pub kind: Kind,
    pub addresses: Vec<String>,
    /// The processes whose cpu and memory count.
    pub pids: Vec<u32>,
    /// Extra arguments for the load generator.
    pub load_arguments: Vec<String>,
    /// Empty unless the server is Everlog.
    nodes: Vec<Addresses>,
    processes: Vec<Process>,
}

/// Starts a subject on an empty directory and waits until it serves.
pub fn start(
    kind: Kind,
    everlog: Option<&Path>,
    settings: &[String],
    peers: &Peers,
    data: &Path,
) -> Result<Subject> {
    empty(data)?;
    match kind {
        Kind::Everlog { nodes } => {
            start_everlog(everlog.context("no server")?, nodes, settings, data)
        }
        Kind::Temporal => start_temporal(peers, data),
        Kind::Restate { nodes } => start_restate(
            peers.restate.as_deref().context("no program")?,
            nodes,
            free_ports()?,
            data,
        ),
    }
}

/// Creates a directory, or empties it.
pub fn empty(data: &Path) -> Result<()> {
    if data.exists() {
        fs::remove_dir_all(data)?;
    }
    Ok(fs::create_dir_all(data)?)
}

/// Starts Everlog on the data that the directory has, and waits until it serves.
pub fn start_everlog(
    program: &Path,
    nodes: u16,
    settings: &[String],
    data: &Path,
) -> Result<Subject> {
    let lifted: Vec<String> = LIFTED
        .iter()
        .filter(|(key, _)| LIFTED_OURS.contains(key))
        .map(|(key, value)| format!("--dynamic-config-value={key}={value}"))
        .chain(["--dynamic-config-value=system.namespaceMinRetentionLocal=1s".to_owned()])
        .chain(["--dynamic-config-value=retention.applyToClosedWorkflows=true".to_owned()])
        .collect();
    start_dev_server(program, nodes, lifted, settings, data)
}

/// Like [`start_everlog`], with only these `arguments` and `settings`.
pub fn start_dev_server(
    program: &Path,
    nodes: u16,
    mut arguments: Vec<String>,
    settings: &[String],
    data: &Path,
) -> Result<Subject> {
    arguments.extend(settings.iter().map(|setting| format!("--set={setting}")));
    let server = DevServer::start(program, nodes, Some(data), &arguments)?;
    if nodes > 1 {
        thread::sleep(SETTLE);
    }

    Ok(Subject {
        kind: Kind::Everlog { nodes },
        addresses: server.api_addresses(),
        nodes: server.nodes,
        pids: server.pids,
        // One worker for each node.
        load_arguments: vec![format!("--workers={nodes}")],
        processes: vec![server.process],
    })
}

/// Starts Temporal on the data that the directory has.
pub fn start_temporal(peers: &Peers, data: &Path) -> Result<Subject> {
    let port = free_ports()?;
    let mut command = Command::new(peers.temporal.as_deref().context("no program")?);
    command.args([
        "server",
        "start-dev",
        "--ip",
        "127.0.0.1",
        "--headless",
        "--log-level",
        "error",
    ]);
    command.args(["--port", &port.to_string(), "--db-filename"]).arg(data.join("temporal.db"));
    command.args(["--sqlite-pragma", "journal_mode=WAL", "--sqlite-pragma", "synchronous=FULL"]);
    for (key, value) in LIFTED {
        command.args(["--dynamic-config-value", &format!("{key}={value}")]);
    }

    let mut subject = Subject::new(Kind::Temporal);
    subject.add_process(&mut command, &data.join("log"))?;
    subject.addresses.push(format!("127.0.0.1:{port}"));
    wait_open(&subject.addresses[0])?;
    thread::sleep(SETTLE);
    Ok(subject)
}

/// Each node has its ports 10 apart: ingress, admin, fabric.
fn start_restate(program: &Path, nodes: u16, port: u16, data: &Path) -> Result<Subject> {
    let (ingress, admin, fabric) =
        (|node| port + 10 * node, |node| port + 10 * node + 1, |node| port + 10 * node + 2);
    let members: Vec<String> =
        (1..=nodes).map(|node| format!("\"http://127.0.0.1:{}/\"", fabric(node))).collect();
    let mut all = Subject::new(Kind::Restate { nodes });
    for node in 1..=nodes {
        let config = data.join(format!("node-{node}.toml"));
        let memory = if nodes == 1 { "2 GiB" } else { "1 GiB" };
        let text = format!(
            "cluster-name = \"bench\"\nnode-name = \"n{node}\"\nbase-dir = \"{}\"\nlisten-mode = \"tcp\"\n\
             bind-ip = \"127.0.0.1\"\nbind-port = {fabric}\nadvertised-address = \"http://127.0.0.1:{fabric}/\"\n\
             auto-provision = {first}\ndefault-num-partitions = 24\ndefault-replication = {copies}\n\
             rocksdb-total-memory-size = \"{memory}\"\nlog-filter = \"error\"\ndisable-telemetry = true\n\
             [metadata-client]\naddresses = [{members}]\n\
             [ingress]\nbind-address = \"127.0.0.1:{}\"\n[admin]\nbind-address = \"127.0.0.1:{}\"\n",
            data.join(format!("node-{node}")).display(),
            ingress(node),
            admin(node),
            fabric = fabric(node),
            first = node == 1,
            copies = if nodes > 1 { 2 } else { 1 },
            members = members.join(", "),
        );
        fs::write(&config, text)?;
        let mut command = Command::new(program);
        command.arg("--config-file").arg(&config).arg("--no-logo").env("DO_NOT_TRACK", "1");
        all.add_process(&mut command, &data.join(format!("log-{node}")))?;
        all.addresses.push(format!("127.0.0.1:{}", ingress(node)));
        if node == 1 {
            // The first node bootstraps the cluster that the others join.
            wait_open(&format!("127.0.0.1:{}", admin(node)))?;
            thread::sleep(SETTLE);
        }
    }
    for address in &all.addresses {
        wait_open(address)?;
    }
    thread::sleep(RESTATE_SETTLE);
    let serve = port + 9;
    all.load_arguments = [
        "--admin".into(),
        format!("127.0.0.1:{}", admin(1)),
        "--serve".into(),
        format!("127.0.0.1:{serve}"),
    ]
    .into();
    Ok(all)
}

/// The base of a port range for Temporal or Restate. Unlike a reservation, it is the same after a
/// restart.
fn free_ports() -> Result<u16> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    (20_000..30_000)
        .step_by(500)
        .find(|&first| (first..first + 40).all(is_free))
        .context("no free ports")
}

fn wait_open(address: &str) -> Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    while TcpStream::connect(address).is_err() {
        ensure!(Instant::now() < deadline, "{address} does not open");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

impl Subject {
    fn new(kind: Kind) -> Self {
        Self {
            kind,
            addresses: Vec::new(),
            pids: Vec::new(),
            load_arguments: Vec::new(),
            nodes: Vec::new(),
            processes: Vec::new(),
        }
    }

    fn add_process(&mut self, command: &mut Command, log: &Path) -> Result<()> {
        let process = Process::spawn_logged(command, log)?;
        self.pids.push(process.pid());
        self.processes.push(process);
        Ok(())
    }

    /// Sums a measure of [`usage`](super::usage) over the server's processes.
    pub fn sum<T: Sum>(&self, measure: fn(u32) -> Result<T>) -> Result<T> {
        self.pids.iter().map(|pid| measure(*pid)).sum()
    }

    pub fn peer_address(&self, node: usize) -> &str {
        &self.nodes[node].peer
    }

    pub fn kill_node(&self, node: usize) -> Result<()> {
        output(Command::new("kill").args(["-KILL", &self.pids[node].to_string()])).map(drop)
    }

    /// Starts a node of Everlog that was killed, with its log in `data`.
    pub fn start_node(
        &mut self,
        node: usize,
        program: &Path,
        config: &Path,
        data: &Path,
    ) -> Result<()> {
        let log = data.join(format!("log-{node}"));
        let process =
            Process::spawn_logged(server(Command::new(program)).arg("--config").arg(config), &log)?;
        self.pids[node] = process.pid();
        self.processes.push(process);

        wait_open(&self.nodes[node].metrics).with_context(|| log_tail(&log))
    }

    /// Adds a second node to one of Everlog, with its data and its log in `data`.
    pub fn join(&mut self, program: &Path, data: &Path) -> Result<()> {
        let node = Addresses::reserve(1)?.remove(0);
        let mut command = server(Command::new(program));
        command.args(["--name=joined", "--join", self.peer_address(0)]);
        command.arg("--data-dir").arg(data.join("joined")).args(node.listen_flags());

        self.add_process(&mut command, &data.join("log-joined"))?;
        wait_open(&node.metrics)?;

        self.addresses.push(node.api.clone());
        self.nodes.push(node);
        Ok(())
    }

    /// The value of one of the first node's metrics that has no labels.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let text = self.get(0, "metrics")?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.with_context(|| format!("there is no metric {name}"))
    }

    /// The sum of a metric over all its labels, and over all nodes.
    pub fn total(&self, name: &str) -> Result<f64> {
        let mut total = 0.0;
        for node in 0..self.nodes.len() {
            let text = self.get(node, "metrics")?;
            let series = text.lines().filter(|line| line.split(['{', ' ']).next() == Some(name));
            total +=
                series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>();
        }
        Ok(total)
    }

    /// Fails with the node's reasons unless its `/readyz` succeeds.
    pub fn check_ready(&self, node: usize) -> Result<()> {
        self.get(node, "readyz").map(drop)
    }

    fn get(&self, node: usize, path: &str) -> Result<String> {
        let mut connection = TcpStream::connect(&self.nodes[node].metrics)?;
        connection.set_read_timeout(Some(START_TIMEOUT))?;
        write!(connection, "GET /{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let response = io::read_to_string(connection)?;
        let (head, body) = response.split_once("\r\n\r\n").context("the response is incomplete")?;
        ensure!(head.starts_with("HTTP/1.1 200"), "{}", body.trim().replace('\n', "; "));
        Ok(body.to_owned())
    }
}

impl Drop for Subject {
    fn drop(&mut self) {
        for process in &self.processes {
            kill_tree(process.pid());
        }
    }
}
