//! `everlog cluster metadata`: lists and deletes what namespaces keep in the cluster metadata.

use clap::{Args, Subcommand};
use everlog_proto::cluster::{DeleteMetadataRequest, ListMetadataRequest, metadata_object::Kind};
use serde_json::json;

use super::call;

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the size of each namespace's metadata, which excludes its workflows. This is the default.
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
    /// Delete the rate limits, the concurrency limit and the fairness weights of this task queue. Its tasks stay.
    #[arg(long, value_name = "NAME")]
    task_queue: Option<String>,
    /// Delete this batch operation. A running one stops.
    #[arg(long, value_name = "JOB_ID")]
    batch: Option<String>,
}

pub(super) async fn run(address: &str, as_json: bool, options: Options) -> anyhow::Result<()> {
    match options.command.unwrap_or(Command::List { namespace: None }) {
        Command::List { namespace } => list(address, as_json, namespace.unwrap_or_default()).await,
        Command::Delete { namespace, object } => {
            let (kind, name) = match object.batch {
                Some(job_id) => (Kind::Batch, job_id),
                None => (Kind::TaskQueue, object.task_queue.unwrap_or_default()),
            };
            let request = DeleteMetadataRequest { namespace, kind: kind.into(), name: name.clone() };
            call(address, async |mut it| it.delete_metadata(request).await).await?;
            if as_json {
                outln!("{}", json!({ "kind": label(kind), "name": name }));
            } else {
                outln!("deleted the metadata of {} {}", label(kind), name.escape_debug());
            }
            Ok(())
        }
    }
}

async fn list(address: &str, as_json: bool, namespace: String) -> anyhow::Result<()> {
    let request = ListMetadataRequest { namespace };
    let objects = call(address, async |mut it| it.list_metadata(request).await).await?.objects;
    if as_json {
        let objects =
            objects.iter().map(|it| json!({ "kind": label(it.kind()), "name": it.name, "bytes": it.bytes }));
        outln!("{}", serde_json::to_string_pretty(&objects.collect::<Vec<_>>())?);
        return Ok(());
    }
    outln!("{:<10}  {:>9}  NAME", "KIND", "BYTES");
    for object in objects {
        // Tenants choose the names, so control characters must not reach the terminal.
        outln!("{:<10}  {:>9}  {}", label(object.kind()), object.bytes, object.name.escape_debug());
    }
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
