//! `everlog demo`: the crate `everlog-demo`, with the threads, signals and directories of this program.

use everlog_demo::{Options, WorkerOptions};

use super::dev::{DataDir, stopped};
use super::{runtime, signalled, start_log};
use everlog_common::config::{Log, LogFormat};

pub(super) fn run(options: &Options) -> anyhow::Result<()> {
    let mut dir = DataDir::choose(options.data_dir.as_deref(), "demo")?;
    if options.keep {
        dir.keep();
    }
    runtime()?.block_on(async {
        tokio::select! {
            outcome = everlog_demo::run(options, dir.path()) => {
                if outcome.is_err() {
                    // The evidence stays.
                    dir.keep();
                }
                outcome
            }
            // Dropping the play kills all that it started.
            () = signalled() => anyhow::bail!("stopped before the end: nothing was judged"),
        }
    })
}

/// A worker process. It ends when whoever started it is gone, or tells it to stop.
pub(super) fn work(options: WorkerOptions) -> anyhow::Result<()> {
    start_log(&Log { format: LogFormat::Text, level: "info".to_owned() })?;
    runtime()?.block_on(everlog_demo::work(options, stopped(true)))
}
