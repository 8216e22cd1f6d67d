//! The demo's child processes: start, kill, restart and stop.
//!
//! Nodes and workers are separate processes of this binary. Each has a pipe as its stdin and exits when the pipe
//! closes, so none outlives the demo, however it exits. Their logs go to files.

use std::fs::{self, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use everlog_client::Random;
use tokio::process::{Child, ChildStdin, Command};

use super::timeout::TimedOut;

/// Prefix of the environment variables that configure a node.
const ENVIRONMENT_PREFIX: &str = "EVERLOG__";
/// Below the ephemeral port range, so that an outgoing connection cannot take the port of a killed node.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
const PORTS_PER_NODE: usize = 3;
/// Timeout for a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// A node aborts a shutdown that takes this long, and exits with the code 1.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(9);
/// Number of log lines shown when a process exits unexpectedly.
const LOG_TAIL_LINES: usize = 15;

/// A child process, running or not.
pub(super) struct Process {
    pub(super) name: String,
    arguments: Vec<String>,
    log: PathBuf,
    running: Option<Running>,
}

struct Running {
    child: Child,
    /// Kept separately, because waiting for a child closes its stdin.
    pipe: Option<ChildStdin>,
    pid: u32,
}

/// All processes of the demo.
pub(super) struct Processes {
    pub(super) nodes: Vec<Process>,
    pub(super) workers: Vec<Process>,
    pub(super) ports: Vec<Ports>,
}

/// The listen addresses of a node.
pub(super) struct Ports {
    pub(super) node: u64,
    pub(super) api: SocketAddr,
    pub(super) peer: SocketAddr,
    metrics: SocketAddr,
}

impl Processes {
    /// Prepares the nodes and the workers in a directory. Nothing is started yet.
    pub(super) fn prepare(
        dir: &Path,
        nodes: usize,
        shards: usize,
        workers: usize,
        queue: &str,
    ) -> anyhow::Result<Self> {
        let mut all = Self { nodes: Vec::new(), workers: Vec::new(), ports: ports(nodes)? };
        let file = dir.join("everlog.toml");
        fs::write(&file, configuration(&all.ports, shards))
            .with_context(|| format!("cannot write {}", file.display()))?;
        for Ports { node, metrics, .. } in &all.ports {
            let data = dir.join(format!("node-{node}")).display().to_string();
            let (node_id, metrics) = (node.to_string(), format!("metrics.listen={metrics}"));
            let arguments = ["server", "--stop-on-stdin-end", "--config", &file.display().to_string()];
            let own = ["--node-id", &node_id, "--data-dir", &data, "--set", &metrics];
            all.nodes.push(Process {
                name: format!("node {node}"),
                arguments: arguments.into_iter().chain(own).map(str::to_owned).collect(),
                log: dir.join(format!("node-{node}.log")),
                running: None,
            });
        }
        let api = all.api_addresses();
        for number in 1..=workers {
            let ledger = ledger(dir).display().to_string();
            let arguments = ["demo-worker", "--api", &api.join(","), "--queue", queue, "--ledger", &ledger];
            all.workers.push(Process {
                name: format!("worker {number}"),
                arguments: arguments.map(str::to_owned).to_vec(),
                log: dir.join(format!("worker-{number}.log")),
                running: None,
            });
        }
        Ok(all)
    }

    pub(super) fn api_addresses(&self) -> Vec<String> {
        self.ports.iter().map(|ports| ports.api.to_string()).collect()
    }

    /// Fails if a process has exited unexpectedly.
    pub(super) fn ensure_alive(&mut self) -> anyhow::Result<()> {
        for process in self.nodes.iter_mut().chain(&mut self.workers) {
            if let Some(status) = process.exit_status()? {
                anyhow::bail!("{} exited unexpectedly: {status}\n{}", process.name, process.log_tail());
            }
        }
        Ok(())
    }

    /// Stops all processes, workers first. Returns an error for each that did not exit cleanly.
    pub(super) async fn stop(&mut self) -> Vec<anyhow::Error> {
        let mut faults = Vec::new();
        for group in [&mut self.workers, &mut self.nodes] {
            let stops = group.iter_mut().map(Process::stop);
            faults.extend(futures::future::join_all(stops).await.into_iter().filter_map(Result::err));
        }
        faults
    }
}

/// The path of the bank's ledger.
pub(super) fn ledger(dir: &Path) -> PathBuf {
    dir.join("ledger.txt")
}

impl Process {
    pub(super) fn start(&mut self) -> anyhow::Result<()> {
        let log = OpenOptions::new()
            .append(true)
            .create(true)
            .open(&self.log)
            .with_context(|| format!("cannot write {}", self.log.display()))?;
        let program = std::env::current_exe().context("cannot locate the current executable")?;
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            // Do not inherit configuration meant for other nodes on this machine.
            if name.to_string_lossy().starts_with(ENVIRONMENT_PREFIX) {
                command.env_remove(name);
            }
        }
        let mut child = command
            .args(&self.arguments)
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Terminal signals then reach only the demo, which stops its children.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("{} cannot be started", self.name))?;
        let pipe = child.stdin.take();
        let pid = child.id().unwrap_or_default();
        self.running = Some(Running { child, pipe, pid });
        Ok(())
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.running.as_ref().map(|running| running.pid)
    }

    /// Kills the process with SIGKILL and returns its pid.
    pub(super) async fn kill(&mut self) -> anyhow::Result<u32> {
        let mut running = self.running.take().with_context(|| format!("{} is not running", self.name))?;
        running.child.kill().await.with_context(|| format!("{} cannot be killed", self.name))?;
        Ok(running.pid)
    }

    /// The exit status, if the process has exited without being killed.
    fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        match &mut self.running {
            Some(running) => Ok(running.child.try_wait()?),
            None => Ok(None),
        }
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        let Some(Running { mut child, pipe, .. }) = self.running.take() else { return Ok(()) };
        let began = Instant::now();
        let timed_out = || TimedOut::new(format!("{} to stop", self.name), began.elapsed());
        drop(pipe);

        let exited = tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.map_err(|_| timed_out())?;
        let status = exited.with_context(|| format!("{} cannot be waited for", self.name))?;
        if status.code() == Some(1) && began.elapsed() >= NODE_STOP_TIMEOUT {
            return Err(timed_out().into());
        }
        anyhow::ensure!(status.success(), "{} did not stop cleanly: {status}", self.name);
        Ok(())
    }

    fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

/// The configuration file shared by all nodes: the shards and the peer list, which also sets listen addresses.
fn configuration(nodes: &[Ports], shards: usize) -> String {
    let mut text = format!("bootstrap_expect = {}\nraft.shards = {shards}\n", nodes.len());
    for Ports { node, api, peer, .. } in nodes {
        text.push_str(&format!("\n[[peers]]\nid = {node}\npeer = \"{peer}\"\napi = \"{api}\"\n"));
    }
    text
}

fn ports(nodes: usize) -> anyhow::Result<Vec<Ports>> {
    let address = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let free = free_ports(nodes * PORTS_PER_NODE)?;
    let ports = (1..).zip(free.chunks_exact(PORTS_PER_NODE)).map(|(node, free)| Ports {
        node,
        api: address(free[0]),
        peer: address(free[1]),
        metrics: address(free[2]),
    });
    Ok(ports.collect())
}

/// Finds unused ports.
fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    let mut random = Random::from_seed(rand::random());
    let span = PORTS.len() as u64;
    // The listeners are held until all are found, so that the ports are distinct.
    let mut found = Vec::new();
    for _ in 0..span {
        let port = PORTS.start + random.below(span) as u16;
        if let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            found.push((port, listener));
        }
        if found.len() == count {
            return Ok(found.into_iter().map(|(port, _)| port).collect());
        }
    }
    anyhow::bail!("cannot find {count} free ports from {} to {}", PORTS.start, PORTS.end - 1)
}
