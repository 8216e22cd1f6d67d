//! A supervisor that runs several nodes as child processes.

use std::{
    ffi::OsString,
    net::SocketAddr,
    os::unix::process::ExitStatusExt as _,
    path::PathBuf,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use everlog_common::{config::Config, wait_until_set};
use everlog_proto::cluster::{StatusReply, StatusRequest};
use everlog_raft::transport;
use everlog_raft_store::disk;
use everlog_types::id::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, ChildStdin, Command},
    sync::watch,
    task::JoinSet,
};

use super::setup::Contents;

/// The configuration file that is written into each node's data directory.
const CONFIG_FILE: &str = "everlog.toml";
/// Delay before a node is restarted. It doubles while the node keeps failing within [`UPTIME_MIN`].
const RESTART_DELAY: Duration = Duration::from_millis(500);
const UPTIME_MIN: Duration = Duration::from_secs(5);
/// The supervisor gives up after this many consecutive early failures of a node. At the first start
/// one failure is enough: it indicates a port in use, or another node's data directory.
const FAILURES_MAX: u32 = 3;
/// Grace period before a stopping node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);
/// A node aborts a shutdown that takes this long, and exits with the code 1.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(9);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The treatment of the nodes' exits and output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Supervision {
    /// A node that exits is restarted. Starts and exits are printed.
    Restart,
    /// Like `Restart`, but a node that exits stays down.
    NoRestart,
    /// A killed node is restarted, and any other exit is an error. Nothing is printed, and logs go
    /// to files.
    Test,
    /// Like `Test`, but a killed node stays down for this long, and at the end all nodes shut down
    /// gracefully.
    Demo { downtime: Duration },
}

impl Supervision {
    fn is_quiet(self) -> bool {
        matches!(self, Self::Test | Self::Demo { .. })
    }

    fn restart_delay(self) -> Option<Duration> {
        match self {
            Self::Restart | Self::Test => Some(RESTART_DELAY),
            Self::Demo { downtime } => Some(downtime),
            Self::NoRestart => None,
        }
    }
}

/// A shutdown that was cut short, as can happen on a busy machine.
#[derive(Debug, thiserror::Error)]
#[error("node {0} did not stop in time")]
pub(crate) struct StopTimedOut(NodeId);

/// The nodes. They run while [`LocalCluster::run`] does.
pub(crate) struct LocalCluster {
    pub(crate) nodes: Vec<Node>,
    supervision: Supervision,
    flags: Vec<OsString>,
    /// The history length from which the nodes suggest continue-as-new.
    pub(super) suggested_events: watch::Sender<Option<i64>>,
}

pub(crate) struct Node {
    pub(crate) config: Config,
    /// 0 while it is down.
    pid: AtomicU32,
}

impl Node {
    /// The id of the node's process, if it runs.
    pub(crate) fn pid(&self) -> Option<u32> {
        Some(self.pid.load(Ordering::Relaxed)).filter(|pid| *pid != 0)
    }

    /// Sends a signal to the node, if it runs.
    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid.load(Ordering::Relaxed).cast_signed()) {
            // It may just have exited.
            let _ = kill_process(pid, signal);
        }
    }

    fn log(&self) -> PathBuf {
        self.config.data_dir.with_extension("log")
    }
}

impl LocalCluster {
    /// Writes the configuration files.
    pub(crate) fn prepare(
        configs: Vec<Config>,
        contents: &Contents,
        supervision: Supervision,
    ) -> Result<Arc<Self>> {
        for config in &configs {
            let text = config.to_toml()?;
            disk::at(&config.data_dir)
                .create_private()
                .and_then(|()| {
                    disk::private::write(&config.data_dir.join(CONFIG_FILE), text.as_bytes())
                })
                .with_context(|| format!("cannot prepare {}", config.data_dir.display()))?;
        }

        let nodes =
            configs.into_iter().map(|config| Node { config, pid: AtomicU32::new(0) }).collect();
        let suggested_events = watch::Sender::default();
        Ok(Arc::new(LocalCluster { nodes, supervision, flags: contents.flags(), suggested_events }))
    }

    /// Runs all nodes until `work` resolves or a node fails, and returns when all have exited.
    pub(crate) async fn run<T>(
        self: &Arc<Self>,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.run_with(work, |error| crate::print_error(&format!("{error:#}"))).await
    }

    /// Like [`LocalCluster::run`], but reports each node that does not stop cleanly to a callback.
    pub(crate) async fn run_with<T>(
        self: &Arc<Self>,
        work: impl Future<Output = Result<T>>,
        mut on_unclean_stop: impl FnMut(anyhow::Error),
    ) -> Result<T> {
        let (stop, stopping) = watch::channel(false);
        let mut nodes = JoinSet::new();
        for (index, node) in self.nodes.iter().enumerate() {
            // Started here, so that the nodes are listed in order.
            let child = self.start(node)?;
            let cluster = self.clone();
            let stopping = stopping.clone();
            nodes.spawn(
                async move { cluster.supervise(&cluster.nodes[index], child, stopping).await },
            );
        }

        let fails = async {
            // Without restarts, the other nodes keep running.
            while let Some(exited) = nodes.join_next().await {
                exited??;
            }
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = work => outcome,
            failed = fails => failed,
        };

        stop.send_replace(true);
        while let Some(exited) = nodes.join_next().await {
            if let Ok(Err(error)) = exited {
                on_unclean_stop(error);
            }
        }
        outcome
    }

    /// The status of each node, or `None` if it does not respond.
    pub(super) async fn statuses(&self) -> Vec<Option<StatusReply>> {
        futures::future::join_all(self.nodes.iter().map(|node| status(node.config.peer.listen)))
            .await
    }

    pub(super) async fn is_healthy(&self) -> bool {
        self.statuses()
            .await
            .iter()
            .all(|status| status.as_ref().is_some_and(|status| status.ready))
    }

    /// Resolves once each node has been ready.
    pub(crate) async fn ready(&self) {
        for node in &self.nodes {
            ready(&node.config).await;
        }
    }

    /// Watches the process of a node, and restarts it, until `stopping` becomes true.
    async fn supervise(
        &self,
        node: &Node,
        mut child: Child,
        mut stopping: watch::Receiver<bool>,
    ) -> Result<()> {
        let id = node.config.node_id;
        let mut starts = 0;
        let mut failures = 0;
        loop {
            starts += 1;
            let started = Instant::now();
            // `wait` closes the child's stdin, which would shut the node down.
            let mut pipe = child.stdin.take().context("a node has no standard input")?;

            let exited = tokio::select! {
                exited = child.wait() => exited?,
                never = self.send_suggestions(&mut pipe) => never,
                () = wait_until_set(&mut stopping) => return self.stop(node, child, pipe).await,
            };
            node.pid.store(0, Ordering::Relaxed);

            if self.supervision.is_quiet() {
                let is_killed = exited.signal() == Some(Signal::KILL.as_raw());
                ensure!(
                    is_killed,
                    "node {id} has exited ({exited}):\n{}",
                    everlog_launcher::log_tail(&node.log())
                );
            } else {
                outln!("node {id} exited: {exited}");
            }

            // No exit code means that a signal killed it, which is not a failure of the node.
            let has_failed =
                started.elapsed() < UPTIME_MIN && exited.code().is_some_and(|code| code != 0);
            failures = if has_failed { failures + 1 } else { 0 };
            let failures_max = if starts == 1 { 1 } else { FAILURES_MAX };
            ensure!(failures < failures_max, "node {id} cannot start; see its output above");

            let Some(delay) = self.supervision.restart_delay() else { return Ok(()) };
            tokio::select! {
                () = tokio::time::sleep(delay * (1 << failures)) => {}
                () = wait_until_set(&mut stopping) => return Ok(()),
            }
            child = self.start(node)?;
        }
    }

    fn start(&self, node: &Node) -> Result<Child> {
        let config = &node.config;
        let mut command = Command::from(everlog_launcher::this_program()?);
        command
            .args(["dev-node", "--config"])
            .arg(config.data_dir.join(CONFIG_FILE))
            .args(&self.flags);
        if self.supervision.is_quiet() {
            let log = disk::private::options().create(true).append(true).open(node.log())?;
            command.stdout(log.try_clone()?).stderr(log);
        }

        let child = command
            .stdin(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("cannot start a node")?;
        let pid = child.id().unwrap_or_default();
        node.pid.store(pid, Ordering::Relaxed);
        if !self.supervision.is_quiet() {
            outln!("node {} pid {pid} {}", config.node_id, ports(config));
        }
        Ok(child)
    }

    async fn send_suggestions(&self, pipe: &mut ChildStdin) -> ! {
        let mut changes = self.suggested_events.subscribe();
        loop {
            let events =
                changes.borrow_and_update().map(|events| events.to_string()).unwrap_or_default();
            // It fails if the node has exited, which the supervisor notices.
            let _ = pipe.write_all(format!("{events}\n").as_bytes()).await;
            // The sender lives in `self`.
            let _ = changes.changed().await;
        }
    }

    /// Shuts a node down gracefully, and kills it after [`STOP_TIMEOUT`]. The node of a test is
    /// killed at once.
    async fn stop(&self, node: &Node, mut child: Child, pipe: ChildStdin) -> Result<()> {
        let id = node.config.node_id;
        // A fault may have paused it, and no later one may.
        node.signal(Signal::CONT);
        node.pid.store(0, Ordering::Relaxed);
        if self.supervision == Supervision::Test {
            return Ok(child.kill().await?);
        }

        // Closing its stdin requests the shutdown.
        let began = Instant::now();
        drop(pipe);
        let Ok(exited) = tokio::time::timeout(STOP_TIMEOUT, child.wait()).await else {
            child.kill().await?;
            return Err(StopTimedOut(id).into());
        };

        let status = exited?;
        let has_aborted = status.code() == Some(1) && began.elapsed() >= NODE_STOP_TIMEOUT;
        ensure!(!has_aborted, StopTimedOut(id));
        ensure!(status.success(), "node {id} did not stop cleanly: {status}");
        Ok(())
    }
}

/// Resolves when a node is ready.
pub(crate) async fn ready(config: &Config) {
    while !status(config.peer.listen).await.is_some_and(|status| status.ready) {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

/// The status of the node with this peer address, if it responds.
pub(super) async fn status(address: SocketAddr) -> Option<StatusReply> {
    let call = async {
        let mut client = crate::operator::dialer().admin_client(&address.to_string()).await.ok()?;
        Some(client.status(StatusRequest {}).await.ok()?.into_inner())
    };
    tokio::time::timeout(transport::STATUS_TIMEOUT, call).await.ok().flatten()
}

/// Formats a node's addresses. Programs that start a dev server parse this.
pub(crate) fn ports(config: &Config) -> String {
    let mut ports = format!(
        "api {} peer {} metrics {}",
        config.api.listen, config.peer.listen, config.metrics.listen
    );
    for (name, listen) in [("http", config.api.http_listen), ("ui", config.ui.listen)] {
        if let Some(listen) = listen {
            ports.push_str(&format!(" {name} {listen}"));
        }
    }
    ports
}
