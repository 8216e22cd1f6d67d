//! `everlog import` and `everlog export`: runs come from another server or from files, and go to files.

mod source;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use everlog_engine::base::{codec::Proto, reject::Reject};
use everlog_proto::cluster::{InternalMessage, admin_client::AdminClient};
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tonic::transport::Channel;

use super::{
    client::{Backoff, Server, TIMEOUT},
    cluster::connect,
    complain, cursor_file,
    operator::{AnyNode, explain},
    runtime,
};
use crate::{
    admin::import::ImportedRun,
    runtime::rpc::{NodeMessage, NodeReply},
};
use everlog_api::{http::json_line, status::of_reject};
use source::{DESCRIPTION_EXTENSION, Listed, Run, Selection, Source};

/// Workflow ids that are moved at a time.
const AT_A_TIME: usize = 8;
/// Ancestors that are followed: ids may be reused in a circle.
const DEPTH_MAX: usize = 100;

#[derive(Debug, Args)]
pub(super) struct Import {
    /// Files that `everlog export` or `temporal workflow show --output json` wrote, or directories with such files.
    #[arg(value_name = "HISTORY", conflicts_with_all = ["workflow_id", "query"])]
    files: Vec<PathBuf>,
    #[command(flatten, next_help_heading = "The source, if no files are given")]
    source: Server,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten, next_help_heading = "The cluster that gets the runs")]
    node: AnyNode,
    /// Its namespace, if that has another name than the source's.
    #[arg(long, value_name = "NAME")]
    to_namespace: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct Export {
    /// It gets two files for each run: its history and its description.
    dir: PathBuf,
    #[command(flatten)]
    source: Server,
    #[command(flatten)]
    selection: Selection,
}

pub(super) fn import(options: Import) -> Result<()> {
    let (address, source_namespace) = (options.node.address()?, options.source.namespace.clone());
    let namespace = options.to_namespace.unwrap_or(source_namespace.clone());
    runtime()?.block_on(async {
        let source = match options.files.is_empty() {
            true => Source::Server(options.source.client()?, options.selection),
            false => Source::Files(options.files),
        };
        let node = connect(&address).await?;
        for_each_run(&source, async |run: Run| {
            let run = ImportedRun {
                namespace: namespace.clone(),
                source_namespace: source_namespace.clone(),
                workflow_id: run.execution.workflow_id,
                run_id: run.execution.run_id,
                events: run.history.events.iter().map(|event| event.encode_to_vec().into()).collect(),
                activities: run.description.pending_activities.into_iter().map(Proto).collect(),
            };
            send(node.clone(), run).await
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
        for_each_run(&source, async |run: Run| {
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
        let run_id = uuid::Uuid::try_parse(run_id).context("its run id is no UUID")?;
        let count = self.0.entry(run_id).or_default();
        *count += 1;
        Ok(if *count == 1 { run_id.to_string() } else { format!("{run_id}-{count}") })
    }
}

/// A run that fails stops no other. Parents come before their children, who may have an end to report.
async fn for_each_run(source: &Source, work: impl AsyncFn(Run) -> Result<&'static str>) -> Result<()> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for generation in generations(source.list().await?) {
        let of_workflow = async |runs: Vec<Listed>| {
            let mut outcomes = Vec::new();
            for listed in runs {
                let outcome = async { work(source.read(&listed).await?).await }.await;
                outcomes.push(outcome.unwrap_or_else(|error| {
                    complain(&format!("{listed}: {error:#}"));
                    "failed"
                }));
            }
            outcomes
        };
        for outcome in stream::iter(generation).map(of_workflow).buffer_unordered(AT_A_TIME).concat().await {
            *counts.entry(outcome).or_default() += 1;
        }
    }
    ensure!(!counts.is_empty(), "no workflow was found");
    let said: Vec<String> = counts.iter().map(|(outcome, count)| format!("{count} {outcome}")).collect();
    say!("runs: {}", said.join(", "));
    ensure!(!counts.contains_key("failed"), "some runs have failed; the command may be repeated");
    Ok(())
}

/// The workflows by the number of their ancestors, each with its runs, oldest first.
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

async fn send(mut node: AdminClient<Channel>, run: ImportedRun) -> Result<&'static str> {
    let (payload, began, mut backoff) =
        (NodeMessage::Import(run).encode(), Instant::now(), Backoff::default());
    loop {
        let why = match node.ask(InternalMessage { payload: payload.clone() }).await {
            Err(status) if status.code() == tonic::Code::OutOfRange => bail!("its history is too large"),
            Err(status) => explain(&status),
            Ok(reply) => match NodeReply::decode(&reply.into_inner().payload) {
                Ok(NodeReply::Imported { is_new }) => {
                    return Ok(if is_new { "imported" } else { "here already" });
                }
                Ok(NodeReply::Reject(Reject::Unavailable(why) | Reject::Overloaded(why))) => why,
                Ok(NodeReply::Reject(reject)) => bail!("{}", of_reject(reject).message()),
                _ => bail!("the node is of another release"),
            },
        };
        ensure!(began.elapsed() < TIMEOUT, "{why}");
        backoff.wait(&why).await;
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
