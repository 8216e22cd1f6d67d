//! A member whose data is corrupt or missing is rebuilt automatically from the others.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    cluster::{Cluster, NODES, admin},
    load,
    program::Program,
    record::Recorder,
    unique::unique,
    wait::until,
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Offset of the first record in a log segment.
const RECORDS_FROM: u64 = 4096;

type Damage = fn(&Path) -> Result<()>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_damaged_member_is_rebuilt() -> Result<()> {
    let kinds: [(&str, Damage); 6] = [
        ("the last write", |data| flip(&segment(data)?, |content| content.len() as u64 - 1)),
        ("the middle of the log", |data| flip(&segment(data)?, |_| RECORDS_FROM + 60)),
        ("a generation", |data| Ok(fs::write(generation(data)?.join("db"), [7; 100_000])?)),
        ("the histories are gone", |data| Ok(fs::remove_dir_all(data.join("history"))?)),
        ("the log is gone", |data| Ok(fs::remove_dir_all(data.join("log"))?)),
        ("everything is gone", |data| Ok(fs::remove_dir_all(data)?)),
    ];
    let mut cluster = Cluster::start_with(&[]).await?;
    for (what, damage) in kinds {
        write(&cluster).await.context(what)?;
        if what.contains("generation") || what.contains("histories") {
            // A node that stops takes a checkpoint.
            cluster.node(3).terminate(TIMEOUT)?;
        } else {
            cluster.node(3).kill();
        }
        let before = quarantines(&cluster.node(3).data_dir());
        damage(&cluster.node(3).data_dir()).context(what)?;
        cluster.node(3).start()?;
        if what.contains("generation") {
            // Only the scrub reads it. The node then quarantines its store and restarts itself.
            let data = cluster.node(3).data_dir();
            until("the store is quarantined", async || Ok(quarantines(&data) > before)).await?;
        }
        cluster.wait_ready().await.context(what)?;
        write(&cluster).await.context(what)?;
        ensure!(admin::compare_replicas(&cluster).await.context(what)? > 0, "{what}: nothing was compared");
    }
    cluster.passed()
}

fn generation(data: &Path) -> Result<PathBuf> {
    Ok(fs::read_dir(data.join("history"))?.next().context("no generation")??.path())
}

fn quarantines(data: &Path) -> usize {
    let names = data.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter(|name| name.to_string_lossy().starts_with("damaged-")).count()
}

fn segment(data: &Path) -> Result<PathBuf> {
    let named = |entry: std::io::Result<fs::DirEntry>| entry.map(|entry| entry.path());
    let mut segments = fs::read_dir(data.join("log"))?.map(named).collect::<std::io::Result<Vec<_>>>()?;
    segments.sort();
    let is_written =
        |path: &PathBuf| fs::read(path).is_ok_and(|content| used(&content).len() as u64 > RECORDS_FROM);
    segments.into_iter().rfind(is_written).context("nothing was written")
}

/// A segment without the zeros at its end.
fn used(content: &[u8]) -> &[u8] {
    &content[..content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

fn flip(path: &Path, at: impl FnOnce(&[u8]) -> u64) -> Result<()> {
    let content = fs::read(path)?;
    let at = at(used(&content));
    Ok(File::options().write(true).open(path)?.write_all_at(&[content[at as usize] ^ 8], at)?)
}

async fn write(cluster: &Cluster) -> Result<()> {
    let (api, recorder) = (cluster.api()?, Recorder::new());
    let program: Program = "t1".parse().map_err(anyhow::Error::msg)?;
    for at in 0..4 * NODES {
        let started = load::start(&api, &recorder, at % NODES, &unique("damage"), &program, TIMEOUT).await;
        started.context("the cluster accepts no writes")?;
    }
    Ok(())
}
