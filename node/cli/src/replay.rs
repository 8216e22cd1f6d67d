//! `everlog replay`: checks that a worker's current code is compatible with recorded histories.
//!
//! Workflow code lives in the worker, so the worker must do the replay. This command acts as its
//! server, and sends each history in a task without side effects; see [`everlog_api::replay`].

mod server;

use std::{
    ffi::OsString,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail, ensure};
use everlog_proto::api::history::v1::History;
use everlog_util::text;
use serde_json::json;
use tokio::{net::TcpListener, process::Command};

use super::{format::printable, output::Output, user_process::UserProcess};
use everlog_api::proto::message_of_json;
use server::ReplayServer;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Output files of `temporal workflow show --output json`, or directories of such `.json`
    /// files.
    #[arg(required = true, value_name = "HISTORY")]
    histories: Vec<PathBuf>,
    /// Port on 127.0.0.1 for the worker to connect to. 0 selects a free port.
    #[arg(long, default_value_t = 7233)]
    port: u16,
    /// Send all histories to this task queue, instead of each to its original task queue.
    #[arg(long, value_name = "NAME")]
    task_queue: Option<String>,
    /// Timeout for the worker's startup, and for each history.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    timeout: u32,
    #[command(flatten)]
    output: Output,
    /// Command that starts the worker, with TEMPORAL_ADDRESS set. If omitted, start the worker
    /// yourself.
    #[arg(last = true, value_name = "WORKER")]
    worker: Vec<OsString>,
}

pub(super) fn run(options: Options) -> anyhow::Result<()> {
    let mut files = Vec::new();
    for path in &options.histories {
        files.extend(files_in(path).with_context(|| path.display().to_string())?);
    }

    super::runtime()?.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, options.port)).await;
        let listener = listener
            .with_context(|| format!("cannot listen on port {}; see --port", options.port))?;
        let address = listener.local_addr()?;
        let server = ReplayServer::default();

        tokio::select! {
            checked = check_all(&server, &files, &options) => checked,
            served = server.serve(listener) => served,
            ended = work(&options.worker, address, options.output) => ended,
            () = super::signalled() => bail!("interrupted"),
        }
    })
}

/// Expands a path to history files. A directory without any is an error, since the check would pass
/// vacuously.
pub(super) fn files_in(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if !fs::metadata(path)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }

    let mut files =
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "json"));
    ensure!(!files.is_empty(), "the directory contains no .json file");
    files.sort();
    Ok(files)
}

async fn check_all(
    server: &ReplayServer,
    files: &[PathBuf],
    options: &Options,
) -> anyhow::Result<()> {
    let timeout = Duration::from_secs(options.timeout.into());
    let output = options.output;
    let mut histories = Vec::new();
    let mut failed = 0;
    for file in files {
        let verdict = match read(file) {
            Ok(history) => server.replay(history, options.task_queue.as_deref(), timeout).await,
            Err(error) => Err(format!("{error:#}")),
        };
        match &verdict {
            Ok(()) => output.note(format!("ok   {}", file.display())),
            Err(why) => {
                // Indented, so that no line of a worker's message looks like a verdict.
                let why = Vec::from_iter(why.lines().map(printable)).join("\n     ");
                output.note_lines(format!("FAIL {}: {why}", printable(&file.to_string_lossy())));
            }
        }
        failed += usize::from(verdict.is_err());
        histories.push(json!({ "file": file.to_string_lossy(), "error": verdict.err() }));
    }

    let passed = files.len() - failed;
    output.result(
        json!({ "passed": passed, "failed": failed, "histories": histories }),
        format!("{passed} passed, {failed} failed"),
    );
    ensure!(failed == 0, "{failed} of {} histories do not replay", files.len());
    Ok(())
}

fn read(file: &Path) -> anyhow::Result<History> {
    message_of_json(&text::read(file)?).map_err(|why| anyhow!("not a history: {why}"))
}

/// Runs the worker. Returns an error when it exits.
async fn work(command: &[OsString], address: SocketAddr, output: Output) -> anyhow::Result<()> {
    let Some((program, arguments)) = command.split_first() else {
        output.note(format!("waiting for a worker at {address}"));
        return std::future::pending().await;
    };

    let mut worker = UserProcess::spawn(
        Command::new(program).args(arguments).stdout(std::io::stderr()),
        address,
    )?;
    bail!("the worker exited before it had replayed all histories ({})", worker.wait().await?)
}
