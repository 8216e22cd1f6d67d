//! The command line.
//!
//! A command either runs a node (`dev`, `server`) or asks one (`cluster`); `config` shows what a node
//! would run with, and `replay` checks a worker. Every failure is one line on the standard error and a
//! non-zero exit code.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::server::Application as _;
use crate::server::application::Everlog;
use everlog_common::config::{self, Config};

/// Prints a line for whoever runs a command. A reader that has seen enough, such as `head`, is no reason to panic.
macro_rules! say {
    ($($text:tt)*) => { $crate::cli::print(format_args!("{}\n", format_args!($($text)*))) };
}

mod audit;
mod backup;
mod cert;
mod client;
mod cluster;
mod cursor_file;
#[cfg(feature = "demo")]
mod demo;
pub mod dev;
mod events;
mod join;
mod key;
mod log;
mod migrate;
mod official;
mod operator;
mod reload;
mod replay;
mod server;

pub(crate) use log::start_log;
pub(crate) use server::{run_node, runtime, signalled, stdin_ended};

/// Durable execution in one binary, without a database.
#[derive(Debug, Parser)]
#[command(name = "everlog", version, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a node, or a small cluster on this machine, to develop against.
    Dev(dev::Options),
    /// See workflows survive: three nodes, two workers, a hundred subscriptions, and kill -9.
    #[cfg(feature = "demo")]
    Demo(everlog_demo::Options),
    /// A worker of the demo, which starts it.
    #[cfg(feature = "demo")]
    #[command(hide = true)]
    DemoWorker(everlog_demo::WorkerOptions),
    /// Run one node of a cluster.
    Server(server::Options),
    /// Ask or change a running cluster.
    Cluster(cluster::Options),
    /// Make, list or check backups.
    Backup {
        #[command(flatten)]
        keys: everlog_common::encryption::Encryption,
        #[command(subcommand)]
        command: backup::Command,
    },
    /// Make the first node of a new cluster from a backup.
    Restore(backup::Restore),
    /// Make a certificate, and an authority that signs it.
    Cert(cert::Options),
    /// Make, list or revoke API keys.
    Key(key::Options),
    /// Show who did what.
    Audit(audit::Options),
    /// Follow the starts, ends, failures, signals and schedule actions of a namespace.
    Events(events::Options),
    /// Bring running and closed workflows from another server, or from files.
    Import(migrate::Import),
    /// Write workflows to files.
    Export(migrate::Export),
    /// Check that a worker still replays recorded histories.
    Replay(replay::Options),
    /// Show or check a configuration.
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Print the configuration that would be used, with every default.
    Show(Layers),
    /// Say whether the configuration is valid.
    Validate(Layers),
}

/// Where a configuration comes from.
#[derive(Debug, Args)]
pub(crate) struct Layers {
    /// The configuration file, in TOML.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set one key, as in `raft.shards=4`; may be repeated and wins over the file and the environment.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

impl Layers {
    fn load(&self, more: &[String]) -> Result<Config, config::Error> {
        let assignments: Vec<String> = self.set.iter().chain(more).cloned().collect();
        config::load(self.config.as_deref(), std::env::vars(), &assignments)
    }
}

/// Runs the command line.
pub fn main() -> ExitCode {
    let cli = Cli::parse_from(official::translated(std::env::args_os().collect()));
    let outcome = match cli.command {
        Command::Dev(options) => dev::run(options),
        #[cfg(feature = "demo")]
        Command::Demo(options) => demo::run(&options),
        #[cfg(feature = "demo")]
        Command::DemoWorker(options) => demo::work(options),
        Command::Server(options) => server::run(options),
        Command::Cluster(options) => cluster::run(options),
        Command::Backup { command, keys } => backup::run(command, &keys),
        Command::Restore(options) => backup::restore(options),
        Command::Cert(options) => cert::run(options),
        Command::Key(options) => key::run(options),
        Command::Audit(options) => audit::run(options),
        Command::Events(options) => events::run(options),
        Command::Import(options) => migrate::import(options),
        Command::Export(options) => migrate::export(options),
        Command::Replay(options) => replay::run(options),
        Command::Config { command } => show(command),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            complain(&format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

pub(crate) fn complain(what: &str) {
    let _ = writeln!(std::io::stderr(), "everlog: {what}");
}

pub(crate) fn print(text: std::fmt::Arguments<'_>) {
    let mut output = std::io::stdout().lock();
    let _ = output.write_fmt(text).and_then(|()| output.flush());
}

fn show(command: ConfigCommand) -> anyhow::Result<()> {
    match command {
        ConfigCommand::Show(layers) => print(format_args!("{}", layers.load(&[])?.to_toml()?)),
        ConfigCommand::Validate(layers) => {
            for warning in Everlog::default().check(&layers.load(&[])?)? {
                complain(&warning);
            }
            say!("the configuration is valid");
        }
    }
    Ok(())
}
