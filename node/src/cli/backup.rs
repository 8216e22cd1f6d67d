//! `everlog backup` and `everlog restore`. Files are on the machine where the command runs.

use std::{
    fs::File,
    io::Write,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use everlog_proto::cluster::BackupRequest;

use super::{
    cluster::{ask, connect, plain},
    server::{NodeOptions, runtime},
};
use crate::base::clock::Clock;
use crate::shells::backup::{
    self,
    file::{self, Summary},
    folder,
};

/// Between this machine and a node.
const CLOCKS_APART_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Back up a running cluster: all shards at one moment, in one file.
    Create {
        /// The folder for the file, or `-` for the standard output.
        folder: PathBuf,
        /// The peer address of any node.
        #[arg(long, env = "EVERLOG_PEER", default_value = "127.0.0.1:7333")]
        peer: String,
    },
    /// Show the backups in a folder, the oldest first.
    List { folder: PathBuf },
    /// Read a whole backup, and compare its checksum.
    Verify {
        /// A file, or a folder for its newest backup.
        source: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A file, or a folder for its newest backup.
    source: PathBuf,
    #[command(flatten)]
    node: NodeOptions,
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Create { folder, peer } if folder == Path::new("-") => {
            fetch(&peer, &mut std::io::stdout().lock())?
        }
        Command::Create { folder, peer } => {
            let (path, summary) = folder::save(&folder, |file| fetch(&peer, file))?;
            tell(&path, "is written", &summary);
        }
        Command::List { folder } => list(&folder)?,
        Command::Verify { source } => {
            let path = newest(source)?;
            let file = File::open(&path).with_context(|| format!("{} cannot be read", path.display()))?;
            tell(&path, "is whole", &file::verify(file).with_context(|| path.display().to_string())?);
        }
    }
    Ok(())
}

pub(super) fn restore(options: Restore) -> Result<()> {
    let (config, path) = (options.node.load()?, newest(options.source)?);
    tell(&path, "is restored", &runtime()?.block_on(backup::restore::restore(&config, &path))?);
    say!("Start `everlog server` with the same options, and further nodes with empty folders and `--join`.");
    Ok(())
}

fn fetch(address: &str, to: &mut impl Write) -> Result<()> {
    runtime()?.block_on(async {
        ensure!(ask(address).await?.initialized, "the cluster is not formed yet");
        let mut chunks = connect(address).await?.backup(BackupRequest {}).await.map_err(plain)?.into_inner();
        while let Some(chunk) = chunks.message().await.map_err(plain)? {
            to.write_all(&chunk.data)?;
        }
        Ok(to.flush()?)
    })
}

fn list(folder: &Path) -> Result<()> {
    let found = folder::list(folder)?;
    say!("{:<44} {:>12} {:<36} {:>6}  VERSION", "FILE", "BYTES", "CLUSTER", "SHARDS");
    for (path, header) in found {
        let (name, bytes) = (path.file_name().unwrap_or_default().display(), path.metadata()?.len());
        match header {
            Ok(it) => say!("{name:<44} {bytes:>12} {:<36} {:>6}  {}", it.cluster_id, it.shards, it.release),
            Err(error) => say!("{name:<44} {bytes:>12} {error:#}"),
        }
    }
    Ok(())
}

/// The file that a source means. A folder that leaves a doubt means none.
fn newest(source: PathBuf) -> Result<PathBuf> {
    if !source.is_dir() {
        return Ok(source);
    }
    let mut newest: Option<(PathBuf, String)> = None;
    for (path, header) in folder::list(&source)? {
        let header =
            header.with_context(|| format!("name one file, since {} is unreadable", path.display()))?;
        let is_past = header.time <= Clock::default().time() + CLOCKS_APART_MAX;
        ensure!(is_past, "name one file, since {} was made under a clock that was ahead", path.display());
        let is_same = newest.is_none_or(|(_, cluster_id)| cluster_id == header.cluster_id);
        ensure!(is_same, "name one file, since {} has backups of several clusters", source.display());
        newest = Some((path, header.cluster_id));
    }
    Ok(newest.with_context(|| format!("there is no backup in {}", source.display()))?.0)
}

fn tell(path: &Path, what: &str, summary: &Summary) {
    let Summary { header, rows } = summary;
    say!(
        "{} {what}: {rows} rows of cluster {}, as of {}",
        path.display(),
        header.cluster_id,
        header.time.proto()
    );
}
