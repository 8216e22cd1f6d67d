//! `everlog import` and `everlog export`.
//!
//! A whole namespace is copied into a [`standby`] one, and moved by the [`cutover`], which then looks
//! for [`late_writes`]. Selected runs and files are added to an active namespace one by one, which this module does.

mod cutover;
mod destination;
mod digests;
mod dry_run;
mod families;
mod late_writes;
mod left_behind;
mod settings;
mod source;
mod standby;
mod workers;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use everlog_proto::{
    api::enums::v1::WorkflowExecutionStatus,
    cluster::{PrepareImportRequest, imported_entity::Kind},
};
use everlog_raft_store::disk::private;
use everlog_server::http::json_line;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use serde_json::{Value, json};

use self::{
    cutover::Cutover,
    destination::{Destination, Outcome},
    families::Families,
    source::{DESCRIPTION_EXTENSION, Listed, Run, Selection, Source},
    workers::Queues,
};
use super::{
    client::{Client, Connection, Server},
    cursor_file,
    format::printable,
    operator::AnyNode,
    output::Output,
    print_error,
    progress::Progress,
    runtime,
};

/// Number of workflow ids that are processed concurrently.
const CONCURRENCY: usize = 8;
/// Maximum depth of a parent chain. Reused workflow ids can form a cycle.
const DEPTH_MAX: usize = 100;

#[derive(Debug, Args)]
pub(super) struct Import {
    /// Files written by `everlog export` or `temporal workflow show --output json`, or directories
    /// of such files.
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
    /// Change nothing, and list what would not move or would behave differently.
    #[arg(long, help_heading = "Steps of a migration")]
    dry_run: bool,
    /// Remove the standby copy, and leave an empty, active namespace.
    #[arg(long, help_heading = "Steps of a migration", conflicts_with_all = ["files", "query", "workflow_id", "dry_run"])]
    discard: bool,
    #[command(flatten, next_help_heading = "Steps of a migration")]
    cutover: Cutover,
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
    let namespace = options.to_namespace.unwrap_or(client.namespace.clone());
    let query = options.selection.query();
    let output = options.output;

    runtime()?.block_on(async {
        let destination =
            Destination::connect(address, namespace, client.namespace.clone()).await?;
        let is_whole = options.files.is_empty() && query.is_empty();
        if options.discard {
            destination.check_namespace().await?;
            let [runs, schedules, deployments] = standby::discard(&destination).await?;
            let text = format!(
                "discarded: runs {runs}, schedules {schedules}, deployments {deployments}\n\
                 namespace {} is empty and active",
                printable(&destination.namespace)
            );
            output.result_lines(
                json!({ "runs": runs, "schedules": schedules, "deployments": deployments }),
                text,
            );
            return Ok(());
        }
        if is_whole && !options.dry_run {
            return cutover::run(&client, &destination, &options.cutover, output).await;
        }

        let source = if options.files.is_empty() {
            Source::Server(client, query)
        } else {
            Source::Files(options.files, options.selection.workflow_id)
        };
        if !is_whole {
            destination.check_namespace().await?;
        }
        if options.dry_run {
            check(&source, destination, output).await
        } else {
            add_runs(&source, &destination, output).await
        }
    })
}

/// Imports runs into an active namespace, where they continue at once.
async fn add_runs(source: &Source, destination: &Destination, output: Output) -> Result<()> {
    let runs = source.list().await?;
    let listed: BTreeSet<String> = runs.iter().map(|run| run.execution.run_id.clone()).collect();
    let queues = RefCell::new(Queues::default());
    let families = RefCell::new(Families::default());
    let mut counts = for_each_run(source, runs, async |run: Run| {
        queues.borrow_mut().add(&run.description);
        let is_new = match destination.import_run(&run, None).await? {
            Outcome::Changed => true,
            Outcome::Unchanged => false,
            Outcome::Busy => bail!("too many requests wait for this workflow"),
            Outcome::Rejected(why) => bail!(why),
        };
        families.borrow_mut().add(&run, is_new, destination);
        Ok(if is_new { "imported" } else { "already imported" })
    })
    .await;

    for missing in families.into_inner().missing_children(destination).await? {
        counts.fail(&missing);
    }

    if let Source::Server(client, query) = source {
        for run in finished_runs(client, query, &listed, destination).await? {
            counts.fail(&format!(
                "{run} has closed at the source, but is open here; delete it here, or its steps run again"
            ));
        }
        let workers = queues.into_inner().recent_workers(client).await.unwrap_or_else(|error| {
            print_error(&format!("it is unknown whether workers still poll the source: {error:#}"));
            BTreeMap::new()
        });
        for (identity, queue) in workers {
            print_error(&format!(
                "the worker {identity:?} has recently polled {queue:?} at the source, and must not run any more"
            ));
        }
    }
    counts.report(&["imported", "already imported"], json!({}), output)
}

/// The runs that match the query here, but no longer at the source, because a worker or a client
/// has closed them there.
async fn finished_runs(
    client: &Client,
    query: &str,
    listed: &BTreeSet<String>,
    destination: &Destination,
) -> Result<Vec<String>> {
    let (runs, _) = destination.list(Kind::Run, query).await?;
    let mut finished = Vec::new();
    for run in runs.iter().filter(|run| run.is_open && !listed.contains(&run.run_id)) {
        let described = source::describe(client, &run.id, &run.run_id).await?;
        if described.is_some_and(|it| {
            !it.is_open() && it.info().status() != WorkflowExecutionStatus::TimedOut
        }) {
            finished.push(format!("{:?}, run {}", run.id, run.run_id));
        }
    }
    Ok(finished)
}

/// The dry run of any import.
async fn check(source: &Source, destination: Destination, output: Output) -> Result<()> {
    let whole = match source {
        Source::Server(client, query) if query.is_empty() => Some(client),
        _ => None,
    };
    let mut prepared = None;
    if let Some(client) = whole {
        let request = PrepareImportRequest {
            dry_run: true,
            ..settings::preparation(client, &destination.namespace).await?
        };
        ensure!(
            destination.prepare(&request).await?.is_standby,
            "the namespace has already been cut over from this source"
        );
        prepared = Some(request);
    }
    let destination = destination.dry_run(prepared);

    let queues = RefCell::new(Queues::default());
    let differences = RefCell::new(Vec::new());
    let families = RefCell::new(Families::default());
    let mut counts = for_each_run(source, source.list().await?, async |run: Run| {
        queues.borrow_mut().add(&run.description);
        if let Outcome::Rejected(why) =
            destination.import_run(&run, whole.map(|_| Default::default())).await?
        {
            bail!(why);
        }
        differences.borrow_mut().extend(dry_run::of_run(&run));
        families.borrow_mut().add(&run, true, &destination);
        Ok("would move")
    })
    .await;

    let mut differences = differences.into_inner();
    if let Source::Server(client, _) = source {
        let left = left_behind::find(client, &queues.into_inner()).await?;
        differences.extend(left.iter().map(ToString::to_string));
    }
    if let Some(client) = whole {
        for rejection in dry_run::rejections(client, &destination, output).await? {
            counts.fail(&rejection);
        }
        counts.outcomes.entry("would move").or_default();
    } else {
        for missing in families.into_inner().missing_children(&destination).await? {
            counts.fail(&missing);
        }
    }

    for difference in &differences {
        output.note(difference);
    }
    counts.report(&["would move"], json!({ "differences": differences }), output)
}

pub(super) fn export(options: Export) -> Result<()> {
    let dir: &Path = &options.dir;
    private::create_dir_all(dir).with_context(|| dir.display().to_string())?;

    runtime()?.block_on(async {
        let source = Source::Server(options.source.client()?, options.selection.query());
        let names = RefCell::new(FileNames::default());
        let counts = for_each_run(&source, source.list().await?, async |run: Run| {
            let name = names.borrow_mut().next(&run.execution.run_id)?;
            let write = |extension: &str, json: String| {
                cursor_file::replace(&dir.join(format!("{name}.{extension}")), json.as_bytes())
            };
            write(DESCRIPTION_EXTENSION, json_line(&run.description, false)?)?;
            write("json", json_line(&run.history, false)?)?;
            Ok("exported")
        });
        counts.await.report(&["exported"], json!({}), options.output)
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

/// Processes all runs, and continues after failures. Parents precede their children, which may need
/// to report a result. `work` returns the name of an outcome.
async fn for_each_run(
    source: &Source,
    runs: Vec<Listed>,
    work: impl AsyncFn(Run) -> Result<&'static str>,
) -> Counts {
    let mut counts = Counts::default();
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
        for outcome in
            stream::iter(generation).map(of_workflow).buffer_unordered(CONCURRENCY).concat().await
        {
            counts.add(outcome);
        }
    }

    Counts { history_bytes: progress.into_inner().bytes, ..counts }
}

#[derive(Default)]
struct Counts {
    outcomes: BTreeMap<&'static str, usize>,
    history_bytes: u64,
}

impl Counts {
    fn add(&mut self, outcome: &'static str) {
        *self.outcomes.entry(outcome).or_default() += 1;
    }

    fn fail(&mut self, why: &str) {
        print_error(why);
        self.add("failed");
    }

    /// Prints the result. The JSON object gets a field for each of the `possible` outcomes. Fails
    /// if any run has.
    fn report(&self, possible: &[&str], mut json: Value, output: Output) -> Result<()> {
        ensure!(!self.outcomes.is_empty(), "no workflow was found");

        json["history_bytes"] = self.history_bytes.into();
        for outcome in possible.iter().chain(&["failed"]) {
            json[outcome.replace(' ', "_")] =
                self.outcomes.get(outcome).copied().unwrap_or_default().into();
        }
        let summary: Vec<String> =
            self.outcomes.iter().map(|(outcome, count)| format!("{count} {outcome}")).collect();
        output.result(json, format!("runs: {}", summary.join(", ")));

        ensure!(
            !self.outcomes.contains_key("failed"),
            "some runs failed; it is safe to run the command again"
        );
        Ok(())
    }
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
        let depth =
            std::iter::successors(parents.get(&id), |id| parents.get(*id)).take(DEPTH_MAX).count();
        generations.entry(depth).or_default().entry(id).or_default().push(run);
    }
    generations.into_values().map(|workflows| workflows.into_values().collect()).collect()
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
