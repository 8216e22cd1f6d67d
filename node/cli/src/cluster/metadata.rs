//! `everlog cluster metadata`: lists and deletes what namespaces keep in the cluster metadata.

use clap::{Args, Subcommand};
use everlog_proto::cluster::{DeleteMetadataRequest, ListMetadataRequest, metadata_object::Kind};
use serde_json::json;

use super::call;
use crate::{format, output::Output};

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the size of each namespace's metadata, which excludes its workflows. This is the
    /// default.
    List {
        /// List the task queue settings and batch operations of this namespace instead.
        #[arg(long, short)]
        namespace: Option<String>,
    },
    /// Delete the settings of a task queue, or a batch operation.
    Delete {
        /// The namespace of the object.
        #[arg(long, short)]
        namespace: String,
        #[command(flatten)]
        object: Object,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Object {
    /// Delete the rate limits, the concurrency limit and the fairness weights of this task queue.
    /// Its tasks stay.
    #[arg(long, value_name = "NAME")]
    task_queue: Option<String>,
    /// Delete this batch operation. A running one stops.
    #[arg(long, value_name = "JOB_ID")]
    batch: Option<String>,
}

pub(super) async fn run(address: &str, output: Output, options: Options) -> anyhow::Result<()> {
    match options.command.unwrap_or(Command::List { namespace: None }) {
        Command::List { namespace } => list(address, output, namespace.unwrap_or_default()).await,
        Command::Delete { namespace, object } => {
            let (kind, name) = match object.batch {
                Some(job_id) => (Kind::Batch, job_id),
                None => (Kind::TaskQueue, object.task_queue.unwrap_or_default()),
            };
            let request =
                DeleteMetadataRequest { namespace, kind: kind.into(), name: name.clone() };
            call(address, async |mut it| it.delete_metadata(request).await).await?;
            output.result(
                json!({ "kind": label(kind), "name": name }),
                format!("deleted the metadata of {} {name}", label(kind)),
            );
            Ok(())
        }
    }
}

async fn list(address: &str, output: Output, namespace: String) -> anyhow::Result<()> {
    let request = ListMetadataRequest { namespace };
    let objects = call(address, async |mut it| it.list_metadata(request).await).await?.objects;

    let json = objects
        .iter()
        .map(|it| json!({ "kind": label(it.kind()), "name": it.name, "bytes": it.bytes }));
    let rows = objects
        .iter()
        .map(|it| vec![label(it.kind()).to_owned(), format::bytes(it.bytes), it.name.clone()]);
    output.result_lines(json.collect(), format::table(&["KIND", "SIZE", "NAME"], rows));
    Ok(())
}

fn label(kind: Kind) -> &'static str {
    match kind {
        Kind::Unspecified => "unknown",
        Kind::Namespace => "namespace",
        Kind::TaskQueue => "task-queue",
        Kind::Batch => "batch",
    }
}
