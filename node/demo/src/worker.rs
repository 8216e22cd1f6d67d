//! A worker process of the demo. It runs the subscriptions, and may be killed at any time.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use everlog_client::{Client, Worker};

use super::capacity::{ping, probe};
use super::ledger::Ledger;
use super::subscription::{charge, subscription};

/// The sticky queue timeout. Short, because workers are killed.
const STICKY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct Options {
    /// The API addresses of the nodes.
    #[arg(long)]
    api: String,
    /// The task queue.
    #[arg(long)]
    queue: String,
    /// The file to which charges are appended.
    #[arg(long)]
    ledger: PathBuf,
}

/// Runs the worker until `stopping` resolves.
pub async fn run(options: Options, stopping: impl Future<Output = ()>) -> anyhow::Result<()> {
    let client = Client::connect(options.api).lazy().await?;
    let worker = Worker::new(&client, options.queue)
        .workflow(subscription)
        .activity(charge)
        .workflow(probe)
        .activity(ping)
        .dep(Ledger::open(&options.ledger)?)
        .sticky_timeout(STICKY_TIMEOUT);
    worker.run_until(stopping).await?;
    Ok(())
}
