//! `everlog backup` and `everlog restore`. Paths and object store credentials are local to the
//! machine that runs the command.

use std::{io::Write, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use everlog_common::{clock::Clock, config::Backup, encryption::Encryption};
use everlog_proto::cluster::{BackupRequest, BackupStatusReply, BackupStatusRequest};
use everlog_server::admin::backup::{
    self,
    file::{Header, Summary},
    target::Target,
};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::{
    format,
    operator::{AnyNode, call, dialer, fetch_status, select, to_anyhow},
    output::Output,
    progress::Progress,
    server::{NodeOptions, runtime},
};

/// Tolerated clock skew between this machine and a node.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    node: AnyNode,
    /// A file with one master key per line: 32 bytes in Base64. The first one encrypts.
    #[arg(
        long,
        global = true,
        default_value = "",
        hide_default_value = true,
        env = "EVERLOG__ENCRYPTION__KEY_FILE"
    )]
    key_file: String,
    /// A shell command that prints the same.
    #[arg(
        long,
        global = true,
        default_value = "",
        hide_default_value = true,
        env = "EVERLOG__ENCRYPTION__KEY_COMMAND"
    )]
    key_command: String,
    #[command(flatten)]
    output: Output,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Take a consistent snapshot of all shards of a running cluster, as one file.
    Create {
        /// A directory, an object store URL (`s3://`, `gs://`, `az://`), or `-` for standard output.
        target: String,
        /// Write only the changes since the target's latest backup. If that is not possible, write
        /// a full backup and say why.
        #[arg(long)]
        incremental: bool,
    },
    /// List the backups in a directory, oldest first.
    List {
        /// A directory or an object store URL.
        target: String,
    },
    /// Verify the checksums of a backup and of the backups that it is based on.
    Verify {
        /// A backup file, or a directory to use its latest backup.
        source: String,
    },
    /// Show the status of scheduled backups. Fails if the last one failed or is overdue.
    Status,
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A backup file, or a directory to use its latest backup. Either can be an object store URL.
    source: String,
    #[command(flatten)]
    node: NodeOptions,
    #[command(flatten)]
    output: Output,
}

pub(super) fn run(Options { node, key_file, key_command, output, command }: Options) -> Result<()> {
    let runtime = runtime()?;
    let _within = runtime.enter();

    let keys = Encryption { key_file, key_command };
    let keys = &match node.node_config()? {
        Some(config) if keys == Encryption::default() => config.encryption,
        _ => keys,
    };

    match command {
        Command::Create { target, incremental } => {
            create(&target, keys, incremental, &node.address()?, output)
        }
        Command::List { target } => list(&target, keys, output),
        Command::Verify { source } => {
            let (mut target, name) = find(&source, keys)?;
            let (json, text) = describe("is intact", &target.verify(&name)?.0);
            output.result_lines(json, text);
            Ok(())
        }
        Command::Status => runtime.block_on(status(&node.address()?, output)),
    }
}

pub(super) fn restore(options: Restore) -> Result<()> {
    let runtime = runtime()?;
    let _within = runtime.enter();
    let config = options.node.load()?;

    for other in config.peers.iter().filter(|peer| peer.id != config.node_id) {
        ensure!(
            !runtime
                .block_on(fetch_status(&other.peer))
                .is_ok_and(|status| !status.cluster_id.is_empty()),
            "cannot restore: a cluster is running at {}. To join it, start this node with an empty directory. To \
             replace it, stop all its nodes, and restore on only one",
            other.peer
        );
    }

    let (mut target, name) = find(&options.source, &config.encryption)?;
    let summaries = backup::restore::restore(&config, &mut target, &name)?;

    let (json, mut text) = describe("is restored", &summaries);
    text += "Start `everlog server` with the same options, and then the other nodes with empty directories. \
             Those that are not in `peers` need `--join`.\n\
             The cluster is a copy without effects outside itself, and rejects the backup's API keys. \
             If it replaces the original, run `everlog cluster promote`.";
    options.output.result_lines(json, text);
    Ok(())
}

fn create(
    target: &str,
    keys: &Encryption,
    is_incremental: bool,
    address: &str,
    output: Output,
) -> Result<()> {
    ensure!(
        target != "-" || !output.json,
        "--json cannot be used when the backup is written to standard output"
    );

    let address = Handle::current().block_on(select(address))?;
    let status = Handle::current().block_on(fetch_status(address))?;
    ensure!(status.initialized, "the cluster is not bootstrapped yet");

    if target == "-" {
        ensure!(
            !is_incremental,
            "an incremental backup cannot be written to standard output: it needs the directory of its base backup"
        );
        return fetch(address, String::new(), &mut std::io::stdout().lock());
    }

    let mut target = Target::new(target, keys)?.with_progress(show_progress);
    target.create()?;
    let mut base = String::new();
    if is_incremental {
        let newest = target.of_cluster(&status.cluster_id)?.pop();
        base = serde_json::to_string(&target.base(newest.as_ref(), &Backup::default()))?;
    }

    let summary = target.save(|file| fetch(address, base, file))?;
    let why = summary.header.full_because.clone();
    let (json, mut text) = describe("is written", &[summary]);
    text.extend(why.map(|why| format!("It is a full backup, because {why}.\n")));
    output.result_lines(json, text);
    Ok(())
}

fn show_progress(action: String, total_bytes: u64) -> Box<dyn FnMut(u64)> {
    let mut progress = Progress::new(action, total_bytes);
    Box::new(move |bytes| progress.advance(bytes))
}

fn fetch(address: &str, base: String, to: &mut dyn Write) -> Result<()> {
    Handle::current().block_on(async {
        let mut client = dialer().operator_client(address).await.map_err(to_anyhow)?;
        let mut chunks =
            client.backup(BackupRequest { base }).await.map_err(to_anyhow)?.into_inner();

        let mut progress = Progress::new("receiving the backup", 0);
        while let Some(chunk) = chunks.message().await.map_err(to_anyhow)? {
            to.write_all(&chunk.data)?;
            progress.advance(chunk.data.len() as u64);
        }
        Ok(to.flush()?)
    })
}

fn list(location: &str, keys: &Encryption, output: Output) -> Result<()> {
    let mut target = Target::new(location, keys)?;
    let names = target.names()?;
    ensure!(!names.is_empty(), "there is no backup in {location}");

    let mut objects = Vec::new();
    let mut rows = Vec::new();
    for (name, bytes) in names {
        let mut row = vec![name.clone(), format::bytes(bytes)];
        let mut object = match target.chain(&name).and_then(|_| target.header(&name)) {
            Ok(it) => {
                row.extend([
                    kind(&it).into(),
                    it.cluster_id.clone(),
                    it.ends.len().to_string(),
                    it.release.clone(),
                ]);
                to_json(&it)
            }
            Err(error) => {
                row.extend(["unusable", "-", "-", "-"].map(str::to_owned));
                row.push(format!("{error:#}"));
                json!({ "error": format!("{error:#}") })
            }
        };

        object["file"] = json!(name);
        object["bytes"] = json!(bytes);
        objects.push(object);
        rows.push(row);
    }

    let headers = ["FILE", "SIZE", "KIND", "CLUSTER", "SHARDS", "VERSION"];
    output.result_lines(json!({ "backups": objects }), format::table(&headers, rows));
    Ok(())
}

/// Gets the status from the leader of shard 0, which takes the scheduled backups.
async fn status(address: &str, output: Output) -> Result<()> {
    let address = select(address).await?;
    let status = fetch_status(address).await?;
    let leader =
        status.groups.first().map(|group| group.leader).filter(|leader| *leader != status.node_id);
    let leader = status.members.iter().find(|member| Some(member.node_id) == leader);
    let address = leader.map_or(address, |it| &it.peer_address);

    let BackupStatusReply { target, every_seconds, newest_unix_seconds: newest, error } =
        call(address, async |mut it| it.backup_status(BackupStatusRequest {}).await).await?;
    ensure!(!target.is_empty(), "no backups are scheduled; set `backup.target` on all nodes");

    let age = newest.map(|newest| Clock::default().time().proto().seconds.abs_diff(newest));
    let duration = |seconds| format::duration(Duration::from_secs(seconds));
    let mut text = format!("a backup is written to {target} every {}\n", duration(every_seconds));
    text.extend(age.map(|age| format!("the latest backup is {} old", duration(age))));
    let json = json!({ "target": target, "every_seconds": every_seconds, "age_seconds": age, "error": error });
    output.result_lines(json, text);

    ensure!(error.is_none(), "the last attempt failed: {}", error.unwrap_or_default());
    let age = age.context("no backup has been taken yet")?;
    ensure!(age / 2 <= every_seconds.max(CLOCK_SKEW_MAX.as_secs()), "a backup is overdue");
    Ok(())
}

/// Resolves a source to one backup. Fails if the latest backup of a directory is ambiguous.
fn find(source: &str, keys: &Encryption) -> Result<(Target, String)> {
    let (target, name) = Target::of_source(source, keys)?;
    let mut target = target.with_progress(show_progress);
    if let Some(name) = name {
        return Ok((target, name));
    }

    let mut found = Vec::new();
    let mut cluster_id = None;
    for name in target.names()?.into_keys() {
        let header = target
            .header(&name)
            .with_context(|| format!("{name} is unreadable; specify a backup file"))?;
        let is_past = header.time <= Clock::default().time() + CLOCK_SKEW_MAX;
        ensure!(is_past, "{name} has a timestamp in the future; specify a backup file");
        let is_same = *cluster_id.get_or_insert(header.cluster_id.clone()) == header.cluster_id;
        ensure!(
            is_same,
            "{source} has backups of several clusters; specify a file that `everlog backup list` shows"
        );
        found.push((header.time, name));
    }

    let (_, latest) =
        found.into_iter().max().with_context(|| format!("there is no backup in {source}"))?;
    Ok((target, latest))
}

fn describe(outcome: &str, summaries: &[Summary]) -> (Value, String) {
    let mut objects = Vec::new();
    let mut text = String::new();
    for Summary { header, rows, lost_bytes } in summaries {
        let name = header.name();
        let time = header.time.proto();
        let content = if header.base.is_some() { "changed rows" } else { "rows" };
        text += &format!(
            "{name} {outcome}: {rows} {content} of cluster {}, as of {time}\n",
            header.cluster_id
        );
        if *lost_bytes > 0 {
            text += &format!(
                "But it lacks {lost_bytes} bytes of history that were already lost; an earlier backup may have them.\n"
            );
        }

        let mut object = to_json(header);
        object["records"] = json!(rows);
        object["lost_bytes"] = json!(lost_bytes);
        objects.push(object);
    }
    (json!({ "backups": objects }), text)
}

fn to_json(header: &Header) -> Value {
    json!({
        "file": header.name(), "kind": kind(header), "base": header.base, "time": header.time.proto().to_string(),
        "cluster": header.cluster_id, "shards": header.ends.len(), "version": header.release,
        "full_because": header.full_because, "scheduled": header.is_scheduled,
    })
}

fn kind(header: &Header) -> &'static str {
    if header.base.is_some() { "incremental" } else { "full" }
}
