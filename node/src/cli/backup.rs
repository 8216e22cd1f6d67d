//! `everlog backup` and `everlog restore`. Files, and the credentials for object stores, are those of this machine.

use std::{io::Write, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use everlog_proto::cluster::BackupRequest;
use tokio::runtime::Handle;

use super::{
    cluster::{ask, connect, plain, request},
    operator::AnyNode,
    server::{NodeOptions, runtime},
};
use crate::{
    admin::backup::{self, BackupStatus, file::Summary, target::Target},
    runtime::rpc::{NodeMessage, NodeReply},
};
use everlog_common::{clock::Clock, encryption::Encryption};

/// Between this machine and a node.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Back up a running cluster: all shards at one moment, in one file.
    Create {
        /// A directory, one in an object store (`s3://`, `gs://`, `az://`), or `-` for the standard output.
        target: String,
        /// Write only the changes since the newest backup there, if the logs still have them.
        #[arg(long)]
        incremental: bool,
        #[command(flatten)]
        node: AnyNode,
    },
    /// Show the backups in a directory, the oldest first.
    List { target: String },
    /// Read a whole backup and those that it builds on, and compare their checksums.
    Verify {
        /// A file, or a directory for its newest backup.
        source: String,
    },
    /// Show how the scheduled backups fare. Fails if the last one has failed, or is overdue.
    Status(AnyNode),
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A file, or a directory for its newest backup; also in an object store.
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
            target.verify(&name).map(|summaries| tell("is whole", &summaries))
        }
        Command::Status(node) => runtime.block_on(status(&node.address()?)),
    }
}

pub(super) fn restore(options: Restore) -> Result<()> {
    let runtime = runtime()?;
    let _within = runtime.enter();
    let config = options.node.load()?;
    let (mut target, name) = find(&options.source, &config.encryption)?;
    tell("is restored", &backup::restore::restore(&config, &mut target, &name)?);
    say!(
        "Start `everlog server` with the same options, and further nodes with empty directories and `--join`."
    );
    Ok(())
}

fn create(target: &str, keys: &Encryption, is_incremental: bool, address: &str) -> Result<()> {
    let status = Handle::current().block_on(ask(address))?;
    ensure!(status.initialized, "the cluster is not formed yet");
    if target == "-" {
        ensure!(!is_incremental, "an incremental backup needs the directory of the earlier ones");
        return fetch(address, String::new(), &mut std::io::stdout().lock());
    }
    let mut target = Target::new(target, keys)?;
    let newest = if is_incremental { target.of_cluster(&status.cluster_id)?.pop() } else { None };
    let base = serde_json::to_string(&newest.filter(|newest| target.can_build_on(newest)))?;
    target.save(|file| fetch(address, base, file)).map(|summary| tell("is written", &[summary]))
}

fn fetch(address: &str, base: String, to: &mut impl Write) -> Result<()> {
    Handle::current().block_on(async {
        let mut chunks =
            connect(address).await?.backup(BackupRequest { base }).await.map_err(plain)?.into_inner();
        while let Some(chunk) = chunks.message().await.map_err(plain)? {
            to.write_all(&chunk.data)?;
        }
        Ok(to.flush()?)
    })
}

fn list(location: &str, keys: &Encryption) -> Result<()> {
    let mut target = Target::new(location, keys)?;
    let names = target.names()?;
    ensure!(!names.is_empty(), "there is no backup in {location}");
    say!("{:<44} {:>12} {:<11} {:<36} SHARDS  VERSION", "FILE", "BYTES", "KIND", "CLUSTER");
    for (name, bytes) in names {
        match target.chain(&name).and_then(|_| target.header(&name)) {
            Ok(it) => {
                let kind = if it.base.is_some() { "incremental" } else { "full" };
                say!(
                    "{name:<44} {bytes:>12} {kind:<11} {:<36} {:>6}  {}",
                    it.cluster_id,
                    it.ends.len(),
                    it.release
                );
            }
            Err(error) => say!("{name:<44} {bytes:>12} {error:#}"),
        }
    }
    Ok(())
}

/// Asks the leader of shard 0, which makes the backups.
async fn status(address: &str) -> Result<()> {
    let status = ask(address).await?;
    let leader = status.groups.first().map(|group| group.leader).filter(|leader| *leader != status.node_id);
    let leader = status.members.iter().find(|member| Some(member.node_id) == leader);
    let NodeReply::Overview(node) =
        request(leader.map_or(address, |it| &it.peer_address), NodeMessage::Overview).await?
    else {
        bail!("the node is of another release");
    };
    let BackupStatus { target, every_seconds, newest, error } = node.backup;
    ensure!(!target.is_empty(), "no backups are scheduled; set `backup.target` on all nodes");
    say!("a backup goes to {target} every {every_seconds} s");
    let age = newest.map(|newest| Clock::default().time().proto().seconds.abs_diff(newest));
    age.inspect(|age| say!("the newest one is {age} s old"));
    ensure!(error.is_none(), "the last attempt has failed: {}", error.unwrap_or_default());
    let age = age.context("there is none yet")?;
    ensure!(age / 2 <= every_seconds.max(CLOCK_SKEW_MAX.as_secs()), "a backup is overdue");
    Ok(())
}

/// The backup that a source means. A directory that leaves a doubt means none.
fn find(source: &str, keys: &Encryption) -> Result<(Target, String)> {
    let (mut target, name) = Target::of_source(source, keys)?;
    if let Some(name) = name {
        return Ok((target, name));
    }
    let (mut found, mut cluster_id) = (Vec::new(), None);
    for name in target.names()?.into_keys() {
        let header =
            target.header(&name).with_context(|| format!("name one file, since {name} is unreadable"))?;
        let is_past = header.time <= Clock::default().time() + CLOCK_SKEW_MAX;
        ensure!(is_past, "name one file, since {name} was made under a clock that was ahead");
        let is_same = *cluster_id.get_or_insert(header.cluster_id.clone()) == header.cluster_id;
        ensure!(is_same, "name one file, since {source} has backups of several clusters");
        found.push((header.time, name));
    }
    Ok((target, found.into_iter().max().with_context(|| format!("there is no backup in {source}"))?.1))
}

fn tell(what: &str, summaries: &[Summary]) {
    for Summary { header, records } in summaries {
        let (name, time) = (header.name(), header.time.proto());
        let content = if header.base.is_some() { "further entries" } else { "rows" };
        say!("{name} {what}: {records} {content} of cluster {}, as of {time}", header.cluster_id);
    }
}
