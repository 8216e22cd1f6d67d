//! A supervisor that runs several nodes as child processes.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use everlog_common::{config::Config, wait_until_set};
use everlog_proto::cluster::StatusRequest;
use everlog_raft::transport;
use everlog_raft_store::disk;
use everlog_types::id::NodeId;
use tokio::{
    process::{Child, ChildStdin, Command},
    task::JoinSet,
};

/// The configuration file that is written into each node's data directory.
const CONFIG_FILE: &str = "everlog.toml";
/// Delay before a node is restarted. It doubles while the node keeps exiting within [`UPTIME_MIN`].
const RESTART_DELAY: Duration = Duration::from_millis(500);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(10);
const UPTIME_MIN: Duration = Duration::from_secs(5);
/// The supervisor gives up after this many consecutive early failures of a node. At the first start one failure is
/// enough: it indicates a port in use, or another node's data directory.
const FAILURES_MAX: u32 = 3;
/// Grace period before a stopping node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs all nodes until `shutdown` resolves.
pub(super) async fn run(
    configs: &[Config],
    restart: bool,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let mut shutdown = std::pin::pin!(shutdown);
    for config in configs {
        disk::at(&config.data_dir)
            .create_private()
            .and_then(|()| fs::write(config.data_dir.join(CONFIG_FILE), config.to_toml().unwrap_or_default()))
            .with_context(|| format!("cannot prepare {}", config.data_dir.display()))?;
    }

    let (stop, stopping) = tokio::sync::watch::channel(false);
    let mut nodes = JoinSet::new();
    for config in configs {
        nodes.spawn(supervise(config.clone(), restart, stopping.clone()));
    }

    let ready = announce_ready(configs);
    let outcome = tokio::select! {
        () = &mut shutdown => Ok(()),
        never = ready => never,
        Some(exited) = nodes.join_next() => match exited? {
            Err(error) => Err(error),
            Ok(()) => {
                // Restarts are disabled: the other nodes keep running until the signal.
                shutdown.await;
                Ok(())
            }
        },
    };

    stop.send_replace(true);
    while let Some(exited) = nodes.join_next().await {
        if let Ok(Err(error)) = exited {
            crate::print_error(&format!("{error:#}"));
        }
    }
    outcome
}

/// Prints the URLs of the Web UI and the console, and `ready`, once all nodes are ready. Never returns.
pub(super) async fn announce_ready(configs: &[Config]) -> anyhow::Result<()> {
    for config in configs {
        while !is_ready(config.peer.listen).await {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
    }

    if let Some(mut address) = configs[0].ui.listen {
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        let scheme = if configs[0].api.tls.is_some() { "https" } else { "http" };
        if everlog_server::ui::is_available(&configs[0].ui.assets) {
            outln!("web ui  {scheme}://{address}");
        }
        outln!("console {scheme}://{address}{}", everlog_server::ui::CONSOLE);
    }

    outln!("ready");
    std::future::pending().await
}

async fn is_ready(address: SocketAddr) -> bool {
    let Ok(mut client) = crate::operator::dialer().admin_client(&address.to_string()).await else {
        return false;
    };
    let status = tokio::time::timeout(transport::STATUS_TIMEOUT, client.status(StatusRequest {})).await;
    matches!(status, Ok(Ok(status)) if status.get_ref().ready)
}

/// Runs one node, and restarts it if `restart` is set, until `stopping` becomes true.
async fn supervise(
    config: Config,
    restart: bool,
    mut stopping: tokio::sync::watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let node = config.node_id;
    let mut delay = RESTART_DELAY;
    let mut starts = 0;
    let mut failures = 0;
    loop {
        starts += 1;
        let started = Instant::now();
        let mut child = start(&config)?;
        // `wait` closes the child's stdin, which would shut the node down.
        let pipe = child.stdin.take();

        tokio::select! {
            exited = child.wait() => {
                let exited = exited?;
                outln!("node {node} exited: {exited}");

                let is_early = started.elapsed() < UPTIME_MIN;
                // No exit code means that a signal killed it, which is not a failure of the node.
                let has_failed = is_early && exited.code().is_some_and(|code| code != 0);
                failures = if has_failed { failures + 1 } else { 0 };
                let failures_max = if starts == 1 { 1 } else { FAILURES_MAX };
                anyhow::ensure!(failures < failures_max, "node {node} cannot start; see its output above");

                if !restart {
                    return Ok(());
                }
                delay = if is_early { (delay * 2).min(RESTART_DELAY_MAX) } else { RESTART_DELAY };
            }
            () = wait_until_set(&mut stopping) => return stop(node, child, pipe).await,
        }

        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = wait_until_set(&mut stopping) => return Ok(()),
        }
    }
}

fn start(config: &Config) -> anyhow::Result<Child> {
    let mut command = everlog_launcher::server(everlog_launcher::this_program()?);
    command.arg("--config").arg(config.data_dir.join(CONFIG_FILE));

    let child = Command::from(command).kill_on_drop(true).spawn().context("cannot start a node")?;
    outln!("node {} pid {} {}", config.node_id, child.id().unwrap_or_default(), super::ports(config));
    Ok(child)
}

/// Shuts a node down gracefully, and kills it after [`STOP_TIMEOUT`].
async fn stop(node: NodeId, mut child: Child, pipe: Option<ChildStdin>) -> anyhow::Result<()> {
    // Closing its stdin requests the shutdown.
    drop(pipe);
    match tokio::time::timeout(STOP_TIMEOUT, child.wait()).await {
        Ok(exited) => anyhow::ensure!(exited?.success(), "node {node} did not stop cleanly"),
        Err(_) => {
            child.kill().await?;
            anyhow::bail!("node {node} did not stop and was killed");
        }
    }
    Ok(())
}
