//! `everlog server`: runs one node of a cluster.

use std::{
    os::unix::process::CommandExt as _, path::PathBuf, process::Command, sync::Arc, time::Duration,
};

use anyhow::Context as _;
use clap::Args;
use everlog_common::{config::Config, memory::MemoryBudget, net::OsNetwork};
use everlog_raft::groups;
use everlog_runtime::{
    lifecycle::{self, application::Everlog},
    net::open_files,
};
use everlog_server::{join, tls, traces};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

use super::{Layers, reload::Hangups, start_log};

/// Keeps a node whose disk can neither be read nor written from restarting in a tight loop.
const RESTART_AFTER: Duration = Duration::from_millis(500);
/// Timeout for exporting the last spans.
const TRACES_TIMEOUT: Duration = Duration::from_millis(500);
/// systemd's watchdog is notified this many times within its timeout.
const WATCHDOG_DIVISOR: u32 = 4;
/// glibc's limit on the arenas of its allocator.
const ARENAS_VARIABLE: &str = "MALLOC_ARENA_MAX";
const BYTES_PER_ARENA: u64 = 256 << 20;
/// A node with memory for more arenas keeps glibc's default.
const LIMITED_ARENAS_MAX: u64 = 16;

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    node: NodeOptions,
    /// Exit when standard input is closed, so that no node outlives its parent process.
    #[arg(long, hide = true)]
    stop_on_stdin_end: bool,
}

/// The command-line options that configure a node.
#[derive(Debug, Args)]
pub(crate) struct NodeOptions {
    #[command(flatten)]
    layers: Layers,
    /// Peer address of a cluster to join if the data directory is empty. Also used to discover
    /// members whose addresses have changed. Can be repeated.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    join: Vec<String>,
    /// Name of this node. A joining node replaces a dead member of the same name.
    #[arg(long)]
    name: Option<String>,
    /// The rack or availability zone of this node.
    #[arg(long)]
    zone: Option<String>,
    /// Serve the Web UI at this address, with the console at `/everlog`.
    #[arg(long, value_name = "ADDRESS")]
    ui: Option<String>,
    /// ID of this node.
    #[arg(long)]
    node_id: Option<u64>,
    /// Data directory.
    #[arg(long)]
    data_dir: Option<PathBuf>,
    /// Expected number of configured peers. The cluster is bootstrapped automatically once all of
    /// them are reachable.
    #[arg(long)]
    bootstrap_expect: Option<usize>,
    /// Allow listening on non-loopback addresses without TLS, and ports that bypass authentication.
    #[arg(long)]
    insecure: bool,
    /// Log level (off, error, warn, info, debug, trace), or filter directives as in RUST_LOG.
    #[arg(long)]
    log_level: Option<String>,
}

impl NodeOptions {
    pub(super) fn load(&self) -> anyhow::Result<Config> {
        let mut flags = Vec::new();
        let mut flag = |key: &str, value: Option<String>| {
            flags.extend(value.map(|value| format!("{key}={value}")))
        };
        flag("node_id", self.node_id.map(|id| id.to_string()));
        flag("data_dir", self.data_dir.as_ref().map(|path| quoted(&path.to_string_lossy())));
        flag("bootstrap_expect", self.bootstrap_expect.map(|count| count.to_string()));
        if self.insecure {
            flag("insecure", Some("true".to_owned()));
        }
        flag("log.level", self.log_level.as_deref().map(quoted));
        flag("name", self.name.as_deref().map(quoted));
        flag("zone", self.zone.as_deref().map(quoted));
        flag("ui.listen", self.ui.as_deref().map(quoted));
        if !self.join.is_empty() {
            flag("join", Some(toml::Value::from(self.join.clone()).to_string()));
        }

        let config = self.layers.load(&flags)?;
        // Joining and recovery call other nodes before this one runs.
        super::operator::dial_with(tls::mutual(config.peer.tls.as_ref())?);
        Ok(config)
    }
}

pub(super) fn run(options: Options) -> anyhow::Result<()> {
    let application = everlog_server::application().with_bootstrap_delay();
    serve(options.node, application, stopped(options.stop_on_stdin_end))
}

/// Runs a node as this process, until `stop` resolves.
pub(super) fn serve(
    node: NodeOptions,
    application: Everlog,
    stop: impl Future<Output = ()> + Send,
) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let hangups = Hangups::catch(&runtime)?;
    let config = node.load()?;
    start_log(&config.log)?;

    // A pipe cannot be read again.
    if node.layers.config.as_ref().is_none_or(|path| path.is_file()) {
        limit_arenas(&config);
    }
    hangups.reload(&runtime, config.clone(), move || node.load());

    runtime.spawn(feed_watchdog());
    let outcome = runtime.block_on(async move {
        let stop = async {
            stop.await;
            notify_systemd(NotifyState::Stopping);
        };

        // A cluster must not admit a node that cannot start.
        config.encryption.keys()?;
        if config.ui.listen.is_some() {
            everlog_server::ui::check_variables()?;
        }

        let mut stop = std::pin::pin!(stop);
        tokio::select! {
            biased;
            joined = join::join(&config, Arc::new(OsNetwork::default())) => joined?,
            () = &mut stop => return Ok(()),
        }
        run_node(join::with_assigned_id(config)?, application.with_restarts(), stop).await
    });

    // Do not wait for tasks that are blocked on a hung disk.
    runtime.shutdown_background();
    outcome.map_err(|error| if needs_restart(&error) { restart(error) } else { error })
}

fn needs_restart(error: &anyhow::Error) -> bool {
    error.is::<lifecycle::NeedsRepair>()
        || matches!(error.downcast_ref(), Some(groups::Error::Superseded))
        || matches!(error.downcast_ref(), Some(lifecycle::ExitError::ClockRolledBack { .. }))
}

/// Re-executes this process with the same arguments, so that a repair needs no supervisor. Returns
/// only on failure.
fn restart(error: anyhow::Error) -> anyhow::Error {
    tracing::warn!("{error:#}");
    crate::log::finish_log();
    std::thread::sleep(RESTART_AFTER);
    let failed = this_command().exec();
    error.context(format!("cannot restart the process ({failed}); start the node again"))
}

/// Re-executes this process with fewer arenas of glibc's allocator, if it has little memory.
///
/// Work moves between threads, and each of glibc's eight arenas per core keeps the memory of its
/// own peak. Only the environment can change their number without `unsafe` code.
fn limit_arenas(config: &Config) {
    let uses_glibc = cfg!(all(target_os = "linux", target_env = "gnu", not(feature = "jemalloc")));
    let arenas = MemoryBudget::new(config.memory_limit).limit_bytes.div_ceil(BYTES_PER_ARENA);
    if uses_glibc && arenas <= LIMITED_ARENAS_MAX && std::env::var_os(ARENAS_VARIABLE).is_none() {
        let error = this_command().env(ARENAS_VARIABLE, arenas.to_string()).exec();
        tracing::warn!(%error, "cannot restart the process with {ARENAS_VARIABLE}; it may exceed `memory_limit`");
    }
}

/// The command that has started this process.
fn this_command() -> Command {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let program = std::env::current_exe().ok().filter(|path| path.exists());

    let mut command = Command::new(program.map_or(name, PathBuf::into_os_string));
    command.args(arguments);
    command
}

/// Runs a node until `stop` resolves, and logs its addresses.
pub(crate) async fn run_node(
    config: Config,
    application: Everlog,
    stop: impl Future<Output = ()> + Send,
) -> anyhow::Result<()> {
    let up = |node: &lifecycle::Node, addresses: &lifecycle::Addresses| {
        tracing::info!(
            node = node.identity.node_id.get(),
            cluster = node.identity.cluster_id(),
            api = %addresses.api,
            http = addresses.http.map(tracing::field::display),
            ui = addresses.ui.map(tracing::field::display),
            peer = %addresses.peer,
            metrics = %addresses.metrics,
            data = %node.config.data_dir.display(),
            "node started"
        );
        super::log::report_metric(&node.metrics);
        // Do not wait for readiness: it depends on other nodes, which may be started after this
        // one.
        notify_systemd(NotifyState::Ready);
    };

    tokio::spawn(super::log::follow_cluster(application.dynamic()));
    open_files::raise_open_files_limit();
    let traces = traces::start(config.node_id).context("cannot start the trace exporter")?;

    let outcome = lifecycle::run(config, Arc::new(application), up, stop).await;
    if let Some(shutdown) = traces {
        // Losing the last spans is better than a longer wait.
        let _ = tokio::time::timeout(TRACES_TIMEOUT, tokio::task::spawn_blocking(shutdown)).await;
    }

    outcome?;
    tracing::info!("node stopped");
    Ok(())
}

/// Shows systemd's watchdog, if there is one, that the runtime still runs tasks.
async fn feed_watchdog() {
    let Some(timeout) = sd_notify::watchdog_enabled() else {
        return;
    };
    loop {
        notify_systemd(NotifyState::Watchdog);
        tokio::time::sleep(timeout / WATCHDOG_DIVISOR).await;
    }
}

/// Has no effect unless systemd has started the process.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

/// Builds the multi-threaded Tokio runtime.
pub(crate) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()
}

/// Resolves on SIGTERM or SIGINT.
pub(crate) async fn signalled() {
    let (Ok(mut terminate), Ok(mut interrupt)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        // Without handlers, the signals' default action terminates the process.
        return std::future::pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
}

/// Resolves on SIGTERM or SIGINT, or when standard input is closed if `on_stdin_end` is set.
pub(crate) async fn stopped(on_stdin_end: bool) {
    tokio::select! {
        () = signalled() => {}
        () = stdin_closed(), if on_stdin_end => {}
    }
}

/// Resolves when standard input is closed. Uses a dedicated thread, since a blocking task would
/// delay the runtime's shutdown.
async fn stdin_closed() {
    let (closed, end) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = closed.send(());
    });
    let _ = end.await;
}

/// Quotes text as a TOML string.
pub(crate) fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}
