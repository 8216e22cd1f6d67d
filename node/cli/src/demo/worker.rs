//! A worker process of the demo. It runs the subscriptions, and may be killed at any time.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{bail, ensure};
use clap::Args;
use everlog_client::{Client, Worker};
use everlog_common::config::{Log, LogFormat};
use everlog_launcher::{Process, log_tail, this_program};
use tokio::time::Instant;

use super::capacity::{ping, probe};
use super::ledger::{self, Ledger};
use super::subscription::{charge, slow_charge, subscription};
use super::timeout::TimedOut;
use crate::{runtime, start_log, stopped};

pub(super) const QUEUE: &str = "subscriptions";
/// The sticky queue timeout. Short, because workers are killed.
const STICKY_TIMEOUT: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The API addresses of the nodes.
    #[arg(long)]
    api: String,
    /// The file to which charges are appended.
    #[arg(long)]
    ledger: PathBuf,
}

/// Runs a worker as this process. It exits on a signal, or when its parent exits.
pub(crate) fn run(options: Options) -> anyhow::Result<()> {
    start_log(&Log { format: LogFormat::Text, level: "info".to_owned() })?;
    runtime()?.block_on(work(options))
}

async fn work(options: Options) -> anyhow::Result<()> {
    let client = Client::connect(options.api).lazy().await?;
    let worker = Worker::new(&client, QUEUE)
        .workflow(subscription)
        .activity(charge)
        .activity(slow_charge)
        .workflow(probe)
        .activity(ping)
        .dep(Ledger::open(&options.ledger)?)
        .sticky_timeout(STICKY_TIMEOUT);
    worker.run_until(stopped(true)).await?;
    Ok(())
}

/// The demo's handle of a worker. Dropping it kills the worker.
pub(super) struct WorkerProcess {
    pub(super) name: String,
    pub(super) process: Process,
    command: Command,
    log: PathBuf,
}

impl WorkerProcess {
    pub(super) fn start(number: usize, api: &[String], dir: &Path) -> anyhow::Result<Self> {
        let mut command = this_program()?;
        command.args(["demo-worker", "--api", &api.join(",")]);
        command.arg("--ledger").arg(dir.join(ledger::FILE));

        let log = dir.join(format!("worker-{number}.log"));
        let process = Process::spawn_logged(&mut command, &log)?;
        Ok(Self { name: format!("worker {number}"), process, command, log })
    }

    pub(super) fn restart(&mut self) -> anyhow::Result<()> {
        self.process = Process::spawn_logged(&mut self.command, &self.log)?;
        Ok(())
    }

    pub(super) fn ensure_alive(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.process.exited()? {
            bail!("{} exited unexpectedly: {status}\n{}", self.name, log_tail(&self.log));
        }
        Ok(())
    }

    /// Shuts the worker down gracefully. Fails if it does not exit cleanly.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        self.process.request_stop();

        while began.elapsed() < STOP_TIMEOUT {
            if let Some(status) = self.process.exited()? {
                ensure!(status.success(), "{} did not stop cleanly: {status}", self.name);
                return Ok(());
            }
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
        Err(TimedOut::new(format!("{} to stop", self.name), STOP_TIMEOUT).into())
    }
}
