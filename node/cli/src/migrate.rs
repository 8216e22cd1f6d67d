//! `everlog import` and `everlog export`: imports runs from another server or from files, and exports them to files.

mod source;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use everlog_proto::cluster::{ImportRunRequest, ListMetadataRequest, operator_client::OperatorClient};
use everlog_server::http::json_line;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tonic::{Code, transport::Channel};

use super::{
    client::{Backoff, Connection, Server, TIMEOUT},
    cursor_file,
    operator::{AnyNode, dialer, explain, select, to_anyhow},
    output::Output,
    print_error,
    progress::Progress,
    runtime,
};
use source::{DESCRIPTION_EXTENSION, Listed, Run, Selection, Source};

/// Number of workflow ids that are processed concurrently.
const CONCURRENCY: usize = 8;
/// Maximum depth of a parent chain. Reused workflow ids can form a cycle.
const DEPTH_MAX: usize = 100;

#[derive(Debug, Args)]
pub(super) struct Import {
    /// Files written by `everlog export` or `temporal workflow show --output json`, or directories of such files.
    #[arg(value_name = "HISTORY", conflicts_with = "query")]
    files: Vec<PathBuf>,
    #[command(flatten, next_help_heading = "Source server (if no files are given)")]
    source: Connection,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten, next_help_heading = "Destination cluster")]
    node: AnyNode,
    /// Destination namespace. Defaults to the source namespace.
    #[arg(long, value_name = "NAME")]
    to_namespace: Option<String>,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Export {
    /// Output directory. Each run is written as two files: its history and its description.
    dir: PathBuf,
    #[command(flatten)]
    source: Server,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    output: Output,
}

pub(super) fn import(options: Import) -> Result<()> {
    let address = options.node.address()?;
    let client = options.source.client(None)?;
    let source_namespace = client.namespace.clone();
    let namespace = options.to_namespace.unwrap_or(source_namespace.clone());

    runtime()?.block_on(async {
        let source = if options.files.is_empty() {
            Source::Server(client, options.selection)
        } else {
            Source::Files(options.files, options.selection.workflow_id)
        };

        let mut node = connect(&address).await?;
        if let Err(status) = node.list_metadata(ListMetadataRequest { namespace: namespace.clone() }).await {
            ensure!(
                status.code() != Code::NotFound,
                "the destination has no namespace {namespace:?}; create it with `temporal operator namespace create`, \
                 or choose another with --to-namespace"
            );
        }

        let node = RefCell::new(node);
        for_each_run(&source, options.output, &["imported", "already imported"], async |run: Run| {
            let run = ImportRunRequest {
                namespace: namespace.clone(),
                source_namespace: source_namespace.clone(),
                workflow_id: run.execution.workflow_id,
                run_id: run.execution.run_id,
                events: run.history.events.iter().map(|event| event.encode_to_vec().into()).collect(),
                pending_activities: (run.description.pending_activities.iter())
                    .map(|it| it.encode_to_vec().into())
                    .collect(),
            };
            send(&address, &node, run).await
        })
        .await
    })
}

pub(super) fn export(options: Export) -> Result<()> {
    let dir: &Path = &options.dir;
    std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;

    runtime()?.block_on(async {
        let source = Source::Server(options.source.client()?, options.selection);
        let names = RefCell::new(FileNames::default());
        for_each_run(&source, options.output, &["exported"], async |run: Run| {
            let name = names.borrow_mut().next(&run.execution.run_id)?;
            let write = |extension: &str, json: String| {
                cursor_file::replace(&dir.join(format!("{name}.{extension}")), json.as_bytes())
            };
            write(DESCRIPTION_EXTENSION, json_line(&run.description, false)?)?;
            write("json", json_line(&run.history, false)?)?;
            Ok("exported")
        })
        .await
    })
}

/// Names the files of an export by run id. Imported runs of several workflow ids may share one.
#[derive(Default)]
struct FileNames(BTreeMap<uuid::Uuid, usize>);

impl FileNames {
    fn next(&mut self, run_id: &str) -> Result<String> {
        let run_id = uuid::Uuid::try_parse(run_id).context("its run id is not a UUID")?;
        let count = self.0.entry(run_id).or_default();
        *count += 1;
        Ok(if *count == 1 { run_id.to_string() } else { format!("{run_id}-{count}") })
    }
}

/// Processes all runs, and continues after failures. Parents precede their children, which may need to report a result.
/// `work` returns one of `outcomes`.
async fn for_each_run(
    source: &Source,
    output: Output,
    outcomes: &[&str],
    work: impl AsyncFn(Run) -> Result<&'static str>,
) -> Result<()> {
    let mut counts = BTreeMap::<&str, usize>::new();
    let runs = source.list().await?;
    let schedules = source.count_schedules().await;
    if let Some(count @ 1..) = schedules {
        print_error(&format!(
            "schedules are not copied, and the source has {count}; see `temporal schedule list`"
        ));
    }

    let total = runs.len();
    let done = Cell::new(0);
    let progress = RefCell::new(Progress::new("", 0));
    for generation in generations(runs) {
        let of_workflow = async |runs: Vec<Listed>| {
            let mut outcomes = Vec::new();
            for listed in runs {
                let run = source.read(&listed).await;
                let bytes = run.as_ref().map_or(0, |run| run.history.encoded_len());
                let outcome = async { work(run?).await }.await;

                done.set(done.get() + 1);
                progress.borrow_mut().action = format!("{} of {total} histories", done.get());
                progress.borrow_mut().advance(bytes as u64);
                outcomes.push(outcome.unwrap_or_else(|error| {
                    print_error(&format!("{listed}: {error:#}"));
                    "failed"
                }));
            }
            outcomes
        };
        for outcome in stream::iter(generation).map(of_workflow).buffer_unordered(CONCURRENCY).concat().await
        {
            *counts.entry(outcome).or_default() += 1;
        }
    }

    ensure!(!counts.is_empty(), "no workflow was found");
    let summary: Vec<String> = counts.iter().map(|(outcome, count)| format!("{count} {outcome}")).collect();
    let bytes = progress.into_inner().bytes;
    let mut json = serde_json::json!({ "history_bytes": bytes, "skipped_schedules": schedules });
    for outcome in outcomes.iter().chain(&["failed"]) {
        json[outcome.replace(' ', "_")] = counts.get(outcome).copied().unwrap_or_default().into();
    }
    output.result(json, format!("runs: {}", summary.join(", ")));

    ensure!(!counts.contains_key("failed"), "some runs failed; it is safe to run the command again");
    Ok(())
}

/// Groups the workflows by their number of ancestors, each with its runs, oldest first.
fn generations(mut runs: Vec<Listed>) -> Vec<Vec<Vec<Listed>>> {
    runs.sort_by_key(|run| run.end);
    let parents: BTreeMap<String, String> = runs
        .iter()
        .filter_map(|run| Some((run.execution.workflow_id.clone(), run.parent.clone()?)))
        .collect();

    let mut generations = BTreeMap::<usize, BTreeMap<String, Vec<Listed>>>::new();
    for run in runs {
        let id = run.execution.workflow_id.clone();
        let depth = std::iter::successors(parents.get(&id), |id| parents.get(*id)).take(DEPTH_MAX).count();
        generations.entry(depth).or_default().entry(id).or_default().push(run);
    }
    generations.into_values().map(|workflows| workflows.into_values().collect()).collect()
}

async fn connect(address: &str) -> Result<OperatorClient<Channel>> {
    dialer().operator_client(select(address).await?).await.map_err(to_anyhow)
}

/// Sends a run over the shared connection, which it replaces after a failure. An import is idempotent.
async fn send(
    address: &str,
    shared: &RefCell<OperatorClient<Channel>>,
    run: ImportRunRequest,
) -> Result<&'static str> {
    let began = Instant::now();
    let mut backoff = Backoff::default();
    loop {
        let mut node = shared.borrow().clone();
        let status = match node.import_run(run.clone()).await {
            Ok(reply) => return Ok(if reply.into_inner().is_new { "imported" } else { "already imported" }),
            Err(status) => status,
        };

        // Only transport errors have a source.
        let is_transient = std::error::Error::source(&status).is_some()
            || matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
        let why = explain(&status);
        ensure!(status.code() != Code::OutOfRange, "its history is too large");
        ensure!(is_transient, "{why}");
        ensure!(began.elapsed() < TIMEOUT, "{why}");

        backoff.wait(&why).await;
        if let Ok(node) = connect(address).await {
            shared.replace(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_that_share_a_run_id_get_files_of_their_own() {
        let (mut names, run_id) = (FileNames::default(), uuid::Uuid::nil().to_string());
        assert_eq!(names.next(&run_id).unwrap(), run_id);
        assert_eq!(names.next(&run_id).unwrap(), format!("{run_id}-2"));
    }
}
