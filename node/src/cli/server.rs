//! `everlog server`: one node of a cluster.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

use super::{Layers, join, reload::Hangups, start_log};
use crate::server;
use crate::server::application::Everlog;
use everlog_common::config::Config;
use everlog_common::tls::Tls;
use everlog_raft::transport;

/// Keeps a node whose disk can neither be read nor written from restarting in a tight loop.
const RESTART_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    node: NodeOptions,
    /// Stop when the standard input ends, so that no node outlives whoever started it.
    #[arg(long, hide = true)]
    stop_on_stdin_end: bool,
}

/// The configuration of a node, as a command line gives it.
#[derive(Debug, Args)]
pub(crate) struct NodeOptions {
    #[command(flatten)]
    layers: Layers,
    /// With an empty directory, join the cluster that has a node at this peer address; later, look there for members
    /// that have moved. May be repeated.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    join: Vec<String>,
    /// Your name for this node. A node that joins replaces a dead one of its name.
    #[arg(long)]
    name: Option<String>,
    /// The rack or availability zone of this node.
    #[arg(long)]
    zone: Option<String>,
    /// Serve the Web UI at this address, and the cluster's own page at `/everlog`.
    #[arg(long, value_name = "ADDRESS")]
    ui: Option<String>,
    /// This node's number.
    #[arg(long)]
    node_id: Option<u64>,
    /// Where everything durable is kept.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Form the cluster as soon as all configured peers, which must be so many, are reachable.
    #[arg(long)]
    bootstrap_expect: Option<usize>,
    /// Accept addresses that other machines can reach although there is no TLS.
    #[arg(long)]
    insecure: bool,
    /// How much to log: a level, or directives.
    #[arg(long)]
    log_level: Option<String>,
}

impl NodeOptions {
    pub(super) fn load(&self) -> anyhow::Result<Config> {
        let mut flags = Vec::new();
        let mut flag =
            |key: &str, value: Option<String>| flags.extend(value.map(|value| format!("{key}={value}")));
        flag("node_id", self.node_id.map(|id| id.to_string()));
        flag("data_dir", self.data_dir.as_ref().map(|path| quoted(&path.to_string_lossy())));
        flag("bootstrap_expect", self.bootstrap_expect.map(|count| count.to_string()));
        flag("insecure", self.insecure.then(|| "true".to_owned()));
        flag("log.level", self.log_level.as_deref().map(quoted));
        flag("name", self.name.as_deref().map(quoted));
        flag("zone", self.zone.as_deref().map(quoted));
        flag("ui.listen", self.ui.as_deref().map(quoted));
        flag("join", (!self.join.is_empty()).then(|| toml::Value::from(self.join.clone()).to_string()));
        let config = self.layers.load(&flags)?;
        // Before the node runs, it may ask others.
        transport::dial_with(Tls::mutual(config.peer.tls.as_ref())?);
        Ok(config)
    }
}

pub(super) fn run(options: Options) -> anyhow::Result<()> {
    let Options { node, stop_on_stdin_end } = options;
    let runtime = runtime()?;
    let hangups = Hangups::catch(&runtime)?;
    let config = node.load()?;
    start_log(&config.log)?;
    hangups.reload(&runtime, config.clone(), move || node.load());
    let ended = runtime.block_on(async move {
        let stop = async move {
            tokio::select! {
                () = signalled() => {}
                () = stdin_ended(), if stop_on_stdin_end => {}
            }
        };
        let stop = async {
            stop.await;
            tell_systemd(NotifyState::Stopping);
        };
        // A cluster must not admit a node that cannot start.
        config.encryption.keys()?;
        let mut stop = std::pin::pin!(stop);
        tokio::select! {
            biased;
            joined = join::join(&config) => joined?,
            () = &mut stop => return Ok(()),
        }
        run_node(join::numbered(config)?, Everlog::default(), stop).await
    });
    // What still waits for a disk that hangs is not waited for.
    runtime.shutdown_background();
    match ended {
        Err(error) if error.is::<server::NeedsRepair>() => Err(restart(error)),
        ended => ended,
    }
}

/// Replaces this process by a new one with the same arguments, so that a repair needs no supervisor. Returns only if
/// that fails.
fn restart(error: anyhow::Error) -> anyhow::Error {
    tracing::warn!("{error:#}");
    std::thread::sleep(RESTART_AFTER);
    let mut arguments = std::env::args_os();
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let name = arguments.next().unwrap_or_default();
    let failed = Command::new(program.map_or(name, PathBuf::into_os_string)).args(arguments).exec();
    error.context(format!("cannot restart the process ({failed}); start the node again"))
}

/// Runs a node until it is told to stop, and logs where it can be reached.
pub(crate) async fn run_node(
    config: Config,
    application: Everlog,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let up = |node: &server::Node, addresses: &server::Addresses| {
        tracing::info!(
            node = node.identity.node_id,
            cluster = node.identity.cluster_id(),
            api = %addresses.api,
            http = addresses.http.map(tracing::field::display),
            ui = addresses.ui.map(tracing::field::display),
            peer = %addresses.peer,
            metrics = %addresses.metrics,
            data = %node.config.data_dir.display(),
            "node started"
        );
        // Not only when the node is ready: that takes other nodes, which may be started after this one.
        tell_systemd(NotifyState::Ready);
    };
    server::run(config, Arc::new(application), up, stop).await?;
    tracing::info!("node stopped");
    Ok(())
}

/// Has no effect unless systemd has started the process.
fn tell_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(false, &[state]) {
        tracing::warn!(%error, "systemd could not be told the state of the node");
    }
}

/// The threads of a node.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}

/// Resolves when the process is asked to stop.
pub(crate) async fn signalled() {
    let (Ok(mut terminate), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        // Without handlers the signals end the process by themselves.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

/// Resolves when the standard input ends. A thread of its own waits for it: a runtime would wait for the
/// thread before it ends.
pub(crate) async fn stdin_ended() {
    let (ended, end) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = ended.send(());
    });
    let _ = end.await;
}

/// The text as a TOML string.
pub(crate) fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}
