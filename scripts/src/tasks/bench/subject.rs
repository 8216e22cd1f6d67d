//! Servers under measurement: started on fresh data, stopped when dropped.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter::Sum,
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use super::{kind::Kind, peers::Peers};
use crate::{
    process::{kill_tree, output},
    server::{self, SETTLE, START_TIMEOUT, free_ports},
};

const RESTATE_SETTLE: Duration = Duration::from_secs(8);
/// Offsets from the API port of a node of `everlog dev`.
const PEER_PORT_OFFSET: u16 = 100;
const METRICS_PORT_OFFSET: u16 = 200;

/// Limits that a default installation sets on one client, which would be measured instead of the server.
/// Everlog gets those in [`LIFTED_OURS`].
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
    processes: Vec<Child>,
}

/// Starts a subject on an empty directory and waits until it serves.
pub fn start(
    kind: Kind,
    everlog: Option<&Path>,
    settings: &[String],
    peers: &Peers,
    data: &Path,
) -> Result<Subject> {
    if data.exists() {
        fs::remove_dir_all(data)?;
    }
    fs::create_dir_all(data)?;
    match kind {
        Kind::Everlog { nodes } => start_everlog(everlog.context("no server")?, nodes, settings, data),
        Kind::Temporal => start_temporal(peers, data),
        Kind::Restate { nodes } => {
            start_restate(peers.restate.as_deref().context("no program")?, nodes, free_ports()?, data)
        }
    }
}

/// Starts Everlog on the data that the directory has, and waits until it serves.
pub fn start_everlog(program: &Path, nodes: u16, settings: &[String], data: &Path) -> Result<Subject> {
    let lifted: Vec<String> = LIFTED
        .iter()
        .filter(|(key, _)| LIFTED_OURS.contains(key))
        .map(|(key, value)| format!("--dynamic-config-value={key}={value}"))
        .chain(["--dynamic-config-value=system.namespaceMinRetentionLocal=1s".to_owned()])
        .chain(["--dynamic-config-value=retention.applyToClosedWorkflows=true".to_owned()])
        .chain(settings.iter().map(|setting| format!("--set={setting}")))
        .collect();
    let server = server::start(program, nodes, free_ports()?, data, &lifted)?;
    Ok(Subject {
        kind: Kind::Everlog { nodes },
        addresses: server.addresses,
        pids: server.pids,
        load_arguments: Vec::new(),
        processes: vec![server.process],
    })
}

/// Starts Temporal on the data that the directory has.
pub fn start_temporal(peers: &Peers, data: &Path) -> Result<Subject> {
    let port = free_ports()?;
    let mut command = Command::new(peers.temporal.as_deref().context("no program")?);
    command.args(["server", "start-dev", "--ip", "127.0.0.1", "--headless", "--log-level", "error"]);
    command.args(["--port", &port.to_string(), "--db-filename"]).arg(data.join("temporal.db"));
    command.args(["--sqlite-pragma", "journal_mode=WAL", "--sqlite-pragma", "synchronous=FULL"]);
    for (key, value) in LIFTED {
        command.args(["--dynamic-config-value", &format!("{key}={value}")]);
    }
    let mut subject = spawn(Kind::Temporal, command, data, "log")?;
    subject.addresses.push(format!("127.0.0.1:{port}"));
    wait_open(port)?;
    thread::sleep(SETTLE);
    Ok(subject)
}

/// Each node has its ports 10 apart: ingress, admin, fabric.
fn start_restate(program: &Path, nodes: u16, port: u16, data: &Path) -> Result<Subject> {
    let (ingress, admin, fabric) =
        (|node| port + 10 * node, |node| port + 10 * node + 1, |node| port + 10 * node + 2);
    let members: Vec<String> =
        (1..=nodes).map(|node| format!("\"http://127.0.0.1:{}/\"", fabric(node))).collect();
    let mut all = Subject {
        kind: Kind::Restate { nodes },
        addresses: Vec::new(),
        pids: Vec::new(),
        load_arguments: Vec::new(),
        processes: Vec::new(),
    };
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
        let mut one = spawn(Kind::Restate { nodes }, command, data, &format!("log-{node}"))?;
        all.processes.append(&mut one.processes);
        all.pids.append(&mut one.pids);
        all.addresses.push(format!("127.0.0.1:{}", ingress(node)));
        if node == 1 {
            // The first node bootstraps the cluster that the others join.
            wait_open(admin(node))?;
            thread::sleep(SETTLE);
        }
    }
    for node in 1..=nodes {
        wait_open(ingress(node))?;
    }
    thread::sleep(RESTATE_SETTLE);
    let serve = port + 9;
    all.load_arguments =
        ["--admin".into(), format!("127.0.0.1:{}", admin(1)), "--serve".into(), format!("127.0.0.1:{serve}")]
            .into();
    Ok(all)
}

fn spawn(kind: Kind, mut command: Command, data: &Path, log: &str) -> Result<Subject> {
    let log = File::create(data.join(log))?;
    let child = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
    Ok(Subject {
        kind,
        addresses: Vec::new(),
        pids: vec![child.id()],
        load_arguments: Vec::new(),
        processes: vec![child],
    })
}

fn wait_open(port: u16) -> Result<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        ensure!(Instant::now() < deadline, "port {port} does not open");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

impl Subject {
    /// Sums a measure of [`usage`](super::usage) over the server's processes.
    pub fn sum<T: Sum>(&self, measure: fn(u32) -> Result<T>) -> Result<T> {
        self.pids.iter().map(|pid| measure(*pid)).sum()
    }

    pub fn peer_address(&self, node: usize) -> Result<String> {
        Ok(format!("127.0.0.1:{}", self.port(node, PEER_PORT_OFFSET)?))
    }

    fn port(&self, node: usize, offset: u16) -> Result<u16> {
        Ok(self.addresses[node].rsplit(':').next().unwrap_or_default().parse::<u16>()? + offset)
    }

    pub fn kill_node(&self, node: usize) -> Result<()> {
        output(Command::new("kill").args(["-KILL", &self.pids[node].to_string()])).map(drop)
    }

    /// Starts a node of Everlog that was killed, with its log in `data`.
    pub fn start_node(&mut self, node: usize, program: &Path, config: &Path, data: &Path) -> Result<()> {
        let (mut command, log) = (Command::new(program), format!("log-{node}"));
        command.arg("server").arg("--config").arg(config);
        let mut started = spawn(self.kind, command, data, &log)?;
        self.pids[node] = started.pids[0];
        self.processes.append(&mut started.processes);
        wait_open(self.port(node, METRICS_PORT_OFFSET)?)
            .with_context(|| fs::read_to_string(data.join(log)).unwrap_or_default())
    }

    /// Adds a second node to one of Everlog, with its data and its log in `data`.
    pub fn join(&mut self, program: &Path, data: &Path) -> Result<()> {
        self.addresses.push(format!("127.0.0.1:{}", self.port(0, 1)?));
        let mut command = Command::new(program);
        command.args(["server", "--name=joined", "--join", &self.peer_address(0)?]);
        command.arg("--data-dir").arg(data.join("joined"));
        for (name, offset) in [("api", 0), ("peer", PEER_PORT_OFFSET), ("metrics", METRICS_PORT_OFFSET)] {
            command.arg(format!("--set={name}.listen='127.0.0.1:{}'", self.port(1, offset)?));
        }

        let mut started = spawn(self.kind, command, data, "log-joined")?;
        self.pids.append(&mut started.pids);
        self.processes.append(&mut started.processes);
        wait_open(self.port(1, METRICS_PORT_OFFSET)?)
    }

    /// The value of one of the first node's metrics that has no labels.
    pub fn metric(&self, name: &str) -> Result<f64> {
        let text = self.get(0, "metrics")?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        value.with_context(|| format!("there is no metric {name}"))
    }

    /// Fails with the node's reasons unless its `/readyz` succeeds.
    pub fn check_ready(&self, node: usize) -> Result<()> {
        self.get(node, "readyz").map(drop)
    }

    fn get(&self, node: usize, path: &str) -> Result<String> {
        let mut connection = TcpStream::connect(("127.0.0.1", self.port(node, METRICS_PORT_OFFSET)?))?;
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
        for process in &mut self.processes {
            kill_tree(process);
        }
    }
}
