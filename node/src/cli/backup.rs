//! `everlog backup` and `everlog restore`. Paths and object store credentials are local to the machine that runs the
//! command.

use std::{io::Write, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use everlog_proto::cluster::{BackupRequest, BackupStatusReply, BackupStatusRequest};
use tokio::runtime::Handle;

use super::{
    cluster::{call, fetch_status, to_anyhow},
    operator::AnyNode,
    server::{NodeOptions, runtime},
};
use everlog_common::{clock::Clock, encryption::Encryption};
use everlog_node::admin::backup::{self, file::Summary, target::Target};

/// Tolerated clock skew between this machine and a node.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Take a consistent snapshot of all shards of a running cluster, as one file.
    Create {
        /// A directory, an object store URL (`s3://`, `gs://`, `az://`), or `-` for standard output.
        target: String,
        /// Write only the changes since the target's latest backup, if the Raft logs still contain them.
        #[arg(long)]
        incremental: bool,
        #[command(flatten)]
        node: AnyNode,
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
    Status(AnyNode),
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A backup file, or a directory to use its latest backup. Either can be an object store URL.
    source: String,
    #[command(flatten)]
    node: NodeOptions,
}

pub(super) fn run(command: Command, keys: &Encryption) -> Result<()> {
    let runtime = runtime()?;
    let _within = runtime.enter();
    match command {
        Command::Create { target, incremental, node } => create(&target, keys, incremental, &node.address()?),
        Command::List { target } => list(&target, keys),
        Command::Verify { source } => {
            let (mut target, name) = find(&source, keys)?;
            target.verify(&name).map(|summaries| print_summaries("is intact", &summaries))
        }
        Command::Status(node) => runtime.block_on(status(&node.address()?)),
    }
}

pub(super) fn restore(options: Restore) -> Result<()> {
    let runtime = runtime()?;
    let _within = runtime.enter();
    let config = options.node.load()?;
    let (mut target, name) = find(&options.source, &config.encryption)?;
    let report = |progress: &str| {
        outln!("{progress}");
    };
    print_summaries("is restored", &backup::restore::restore(&config, &mut target, &name, &report)?);
    outln!(
        "Start `everlog server` with the same options, and additional nodes with empty directories and `--join`."
    );
    Ok(())
}

fn create(target: &str, keys: &Encryption, is_incremental: bool, address: &str) -> Result<()> {
    let status = Handle::current().block_on(fetch_status(address))?;
    ensure!(status.initialized, "the cluster is not bootstrapped yet");
    if target == "-" {
        ensure!(
            !is_incremental,
            "an incremental backup cannot be written to standard output: it needs the directory of its base backup"
        );
        return fetch(address, String::new(), &mut std::io::stdout().lock());
    }
    let mut target = Target::new(target, keys)?;
    let newest = if is_incremental { target.of_cluster(&status.cluster_id)?.pop() } else { None };
    let base = serde_json::to_string(&newest.filter(|newest| target.can_build_on(newest)))?;
    target.save(|file| fetch(address, base, file)).map(|summary| print_summaries("is written", &[summary]))
}

fn fetch(address: &str, base: String, to: &mut impl Write) -> Result<()> {
    Handle::current().block_on(async {
        let mut client = crate::cli::operator::dialer().operator_client(address).await.map_err(to_anyhow)?;
        let mut chunks = client.backup(BackupRequest { base }).await.map_err(to_anyhow)?.into_inner();
        while let Some(chunk) = chunks.message().await.map_err(to_anyhow)? {
            to.write_all(&chunk.data)?;
        }
        Ok(to.flush()?)
    })
}

fn list(location: &str, keys: &Encryption) -> Result<()> {
    let mut target = Target::new(location, keys)?;
    let names = target.names()?;
    ensure!(!names.is_empty(), "there is no backup in {location}");
    outln!("{:<44} {:>12} {:<11} {:<36} SHARDS  VERSION", "FILE", "BYTES", "KIND", "CLUSTER");
    for (name, bytes) in names {
        match target.chain(&name).and_then(|_| target.header(&name)) {
            Ok(it) => {
                let kind = if it.base.is_some() { "incremental" } else { "full" };
                outln!(
                    "{name:<44} {bytes:>12} {kind:<11} {:<36} {:>6}  {}",
                    it.cluster_id,
                    it.ends.len(),
                    it.release
                );
            }
            Err(error) => outln!("{name:<44} {bytes:>12} {error:#}"),
        }
    }
    Ok(())
}

/// Gets the status from the leader of shard 0, which takes the scheduled backups.
async fn status(address: &str) -> Result<()> {
    let status = fetch_status(address).await?;
    let leader = status.groups.first().map(|group| group.leader).filter(|leader| *leader != status.node_id);
    let leader = status.members.iter().find(|member| Some(member.node_id) == leader);
    let address = leader.map_or(address, |it| &it.peer_address);
    let BackupStatusReply { target, every_seconds, newest_unix_seconds: newest, error } =
        call(address, async |mut it| it.backup_status(BackupStatusRequest {}).await).await?;
    ensure!(!target.is_empty(), "no backups are scheduled; set `backup.target` on all nodes");
    outln!("a backup is written to {target} every {every_seconds} s");
    let age = newest.map(|newest| Clock::default().time().proto().seconds.abs_diff(newest));
    age.inspect(|age| outln!("the latest backup is {age} s old"));
    ensure!(error.is_none(), "the last attempt failed: {}", error.unwrap_or_default());
    let age = age.context("no backup has been taken yet")?;
    ensure!(age / 2 <= every_seconds.max(CLOCK_SKEW_MAX.as_secs()), "a backup is overdue");
    Ok(())
}

/// Resolves a source to one backup. Fails if the latest backup of a directory is ambiguous.
fn find(source: &str, keys: &Encryption) -> Result<(Target, String)> {
    let (mut target, name) = Target::of_source(source, keys)?;
    if let Some(name) = name {
        return Ok((target, name));
    }
    let (mut found, mut cluster_id) = (Vec::new(), None);
    for name in target.names()?.into_keys() {
        let header =
            target.header(&name).with_context(|| format!("{name} is unreadable; specify a backup file"))?;
        let is_past = header.time <= Clock::default().time() + CLOCK_SKEW_MAX;
        ensure!(is_past, "{name} has a timestamp in the future; specify a backup file");
        let is_same = *cluster_id.get_or_insert(header.cluster_id.clone()) == header.cluster_id;
        ensure!(is_same, "{source} has backups of several clusters; specify a backup file");
        found.push((header.time, name));
    }
    Ok((target, found.into_iter().max().with_context(|| format!("there is no backup in {source}"))?.1))
}

fn print_summaries(what: &str, summaries: &[Summary]) {
    for Summary { header, records } in summaries {
        let (name, time) = (header.name(), header.time.proto());
        let content = if header.base.is_some() { "log entries" } else { "rows" };
        outln!("{name} {what}: {records} {content} of cluster {}, as of {time}", header.cluster_id);
    }
}
