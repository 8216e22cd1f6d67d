//! The `everlog` binary: the command-line interface.
//!
//! A command either runs a node (`dev`, `server`) or calls one (`cluster`); `config` prints the
//! effective configuration, and `replay` tests a worker. Every failure is one line on standard
//! error and a non-zero exit code.

// `println!` panics on a closed pipe; `outln!` does not.
#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::{io::Write as _, path::PathBuf, process::ExitCode};

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use everlog_common::config::{self, Config};
use everlog_runtime::lifecycle::Application as _;

/// Like `println!`, but does not panic on a closed pipe, as with `everlog ... | head`.
macro_rules! outln {
    ($($text:tt)*) => { $crate::print(format_args!("{}\n", format_args!($($text)*))) };
}

mod audit;
mod backup;
mod cert;
mod chaos;
mod client;
mod cluster;
mod cursor_file;
mod debug;
mod demo;
mod dev;
mod events;
mod format;
mod help;
mod init;
mod inspect;
mod key;
mod local;
mod log;
mod manual;
mod migrate;
mod node_file;
mod operator;
mod output;
mod progress;
mod reload;
mod replay;
mod server;
mod settings;
mod temporal_compat;
#[cfg(test)]
mod tests;
mod ui;
mod user_process;
mod version;
mod workflow;

pub(crate) use log::start_log;
pub(crate) use server::{run_node, runtime, signalled, stopped};

/// With the system allocator, allocation took an eighth of a busy node's CPU time. jemalloc is
/// configured in `build.rs`; the environment variable `_RJEM_MALLOC_CONF` overrides that.
#[cfg(all(feature = "jemalloc", target_os = "linux"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Durable execution in one binary, without a database.
#[derive(Debug, Parser)]
#[command(name = "everlog", version = version::VERSION.as_str(), propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

// The order decides under which heading of `help.rs` a command is listed.
#[derive(Debug, Subcommand)]
enum Command {
    /// Run a development server: one node, or a small local cluster.
    Dev(dev::Options),
    /// Watch workflows survive kill -9 of nodes and workers.
    Demo(demo::Options),
    /// List workflows, and show their histories.
    Workflow(workflow::Options),
    /// Explain what a workflow waits for, since when, and what would help.
    Why(inspect::waits::Why),
    /// List everything that is stuck, grouped by cause. Each group has a filter that selects it.
    Problems(inspect::waits::Problems),
    /// Show the busiest namespaces, task queues and workflows. It also lists the largest histories.
    Top(inspect::top::Options),
    /// Show what takes up disk space, and when the disks will be full.
    Usage(inspect::Options),
    /// List the holders and waiters of concurrency limits.
    Limits(inspect::waits::Limits),
    /// Stream a namespace's event log. It has workflow starts, closes, failures, signals and
    /// schedule actions.
    Events(events::Options),
    /// Run your tests or your program while faults are injected. It works with any SDK.
    #[command(after_help = chaos::EXIT_CODES)]
    Chaos(chaos::Options),
    /// Replay recorded histories against a worker to detect nondeterminism.
    Replay(replay::Options),
    /// Find the open workflows that a new build would break. They are replayed on its workers.
    CheckVersion(inspect::check_version::Options),
    /// Write the files for a secure three-node cluster. They include certificates, configuration,
    /// systemd units and a load balancer file.
    Init(init::Options),
    /// Run one node of a cluster.
    Server(server::Options),
    /// Inspect and manage a running cluster.
    Cluster(cluster::Options),
    /// Change the cluster's settings, or check a node's configuration.
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
    /// Create, list and verify backups.
    Backup(backup::Options),
    /// Restore a backup as the first node of a new cluster.
    Restore(backup::Restore),
    /// Create, list and revoke API keys.
    Key(key::Options),
    /// Issue a TLS certificate, creating a certificate authority (CA) if needed.
    Cert(cert::Options),
    /// Print the audit log.
    Audit(audit::Options),
    /// Import a namespace or single workflows, from another server or from files.
    Import(migrate::Import),
    /// Export workflows to files.
    Export(migrate::Export),
    /// Install the Web UI, for a binary that was built from source. Packages include it.
    Ui {
        #[command(subcommand)]
        command: ui::Command,
    },
    /// Collect information for a bug report.
    Debug {
        #[command(subcommand)]
        command: debug::Command,
    },
    /// Print the completion script for a shell.
    Completion {
        /// The shell. For example, add `source <(everlog completion bash)` to ~/.bashrc.
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command.
    Man {
        /// Output directory, such as ~/.local/share/man/man1.
        dir: PathBuf,
    },
    /// Run one node of a local cluster. Started by `dev`, `chaos` and `demo`.
    #[command(hide = true)]
    DevNode(local::node::Options),
    /// Run a demo worker. Started by `everlog demo`.
    #[command(hide = true)]
    DemoWorker(demo::worker::Options),
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    #[command(flatten)]
    Settings(settings::Command),
    /// Print a node's effective configuration, including defaults.
    Show {
        #[command(flatten)]
        layers: Layers,
        #[command(flatten)]
        output: output::Output,
    },
    /// Validate a node's configuration.
    Validate {
        #[command(flatten)]
        layers: Layers,
        #[command(flatten)]
        output: output::Output,
    },
}

/// The sources of the configuration.
#[derive(Debug, Args)]
pub(crate) struct Layers {
    /// Path to the TOML configuration file.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set a configuration key, such as `raft.shards=4`. Overrides the file and the environment.
    /// Can be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl Layers {
    fn load(&self, more: &[String]) -> Result<Config, config::Error> {
        let assignments: Vec<String> = self.set.iter().chain(more).cloned().collect();
        everlog_server::config::load(self.config.as_deref(), std::env::vars_os(), &assignments)
    }
}

/// Parses the arguments and runs the command.
fn main() -> ExitCode {
    everlog_server::admin::diagnostics::VERSION.get_or_init(|| version::VERSION.as_str());
    let arguments = temporal_compat::translate_args(std::env::args_os().collect());
    let matches = help::arrange(Cli::command()).get_matches_from(arguments);
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    let outcome = match cli.command {
        Command::Dev(options) => dev::run(options),
        Command::DevNode(options) => local::node::run(options),
        Command::Chaos(options) => return chaos::run(&options),
        Command::Demo(options) => demo::run(&options),
        Command::DemoWorker(options) => demo::worker::run(options),
        Command::Init(options) => init::run(options),
        Command::Server(options) => server::run(options),
        Command::Workflow(options) => workflow::run(options),
        Command::Why(options) => inspect::waits::why(options),
        Command::Problems(options) => inspect::waits::problems(options),
        Command::Usage(options) => inspect::usage::run(options),
        Command::Limits(options) => inspect::waits::limits(options),
        Command::Cluster(options) => cluster::run(options),
        Command::Backup(options) => backup::run(options),
        Command::Top(options) => inspect::top::run(options),
        Command::Restore(options) => backup::restore(options),
        Command::Cert(options) => cert::run(options),
        Command::Key(options) => key::run(options),
        Command::Audit(options) => audit::run(options),
        Command::Events(options) => events::run(options),
        Command::Import(options) => migrate::import(options),
        Command::Export(options) => migrate::export(options),
        Command::CheckVersion(options) => inspect::check_version::run(options),
        Command::Replay(options) => replay::run(options),
        Command::Debug { command } => debug::run(command),
        Command::Completion { shell } => manual::completion(Cli::command(), shell),
        Command::Man { dir } => manual::man(Cli::command(), &dir),
        Command::Ui { command } => ui::run(command),
        Command::Config { command } => show(command),
    };

    log::finish_log();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&describe(&error));
            ExitCode::FAILURE
        }
    }
}

/// Joins an error and its causes. Some libraries quote the cause in each layer; it is included
/// once.
pub(crate) fn describe(error: &anyhow::Error) -> String {
    let causes = error.chain().skip(1).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}

/// Further lines are indented, so that none passes for a message of its own.
pub(crate) fn print_error(what: &str) {
    progress::print_above(format_args!("everlog: {}", what.trim_end().replace('\n', "\n  ")));
}

/// Writes to standard output, with control characters escaped.
pub(crate) fn print(text: std::fmt::Arguments<'_>) {
    let text = format::printable_lines(&text.to_string());
    let mut output = std::io::stdout().lock();
    let _ = output.write_all(text.as_bytes()).and_then(|()| output.flush());
}

fn show(command: ConfigCommand) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Settings(command) => settings::run(command)?,
        ConfigCommand::Show { layers, output } => {
            let config = layers.load(&[])?;
            output.result_lines(serde_json::to_value(&config)?, config.to_toml()?);
        }
        ConfigCommand::Validate { layers, output } => {
            let warnings = everlog_server::application().check(&layers.load(&[])?)?;
            for warning in &warnings {
                print_error(warning);
            }
            output.result(
                serde_json::json!({ "valid": true, "warnings": warnings }),
                "the configuration is valid",
            );
        }
    }
    Ok(())
}
