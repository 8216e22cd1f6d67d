//! Corrupt or missing data is repaired automatically from the other members, and what none has is
//! reported exactly.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    api::{NAMESPACE, execution, history},
    cluster::{Cluster, NODES, Node, admin, metrics},
    load,
    program::Program,
    record::Recorder,
    scenario::Load,
    unique::{Rng, unique},
    wait::until,
};
use everlog_proto::api::workflowservice::v1::DeleteWorkflowExecutionRequest;
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Offset of the first record in a log segment.
const RECORDS_FROM: u64 = 4096;

const REPAIRED: &str = "everlog_store_history_repaired_bytes_total";
const REFILLED: &str = "the rows of a shard are replaced";
const RESTARTS: &str = "the node restarts";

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
        let data = cluster.node(3).data_dir();
        let before = damaged_stores(&data);
        damage(&data).context(what)?;
        cluster.node(3).start()?;
        cluster.wait_ready().await.context(what)?;
        if what.contains("generation") || what.contains("histories") {
            until("it is repaired", async || Ok(cluster.total(REPAIRED, "").await? > 0)).await?;
            ensure!(damaged_stores(&data) == before, "{what}: the whole store was replaced");
        }
        write(&cluster).await.context(what)?;
        ensure!(
            admin::compare_replicas(&cluster).await.context(what)? > 0,
            "{what}: nothing was compared"
        );
    }
    cluster.passed()
}

/// In each round, one node is spared, so that each row keeps an intact copy. Every node has its
/// turn.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn random_damage_to_sled_files_under_load_stops_nothing() -> Result<()> {
    let settings = ["raft.shards=2", "store.checkpoint_seconds=2", "store.scrub_seconds=2"];
    let cluster = Cluster::start_with(&settings).await?;
    let load = Load::start(cluster.api()?);
    let seed = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    println!("seed {seed}");
    let random = &mut Rng::new(seed);

    for round in 0..2 * NODES {
        load.acknowledge(100).await?;
        for node in cluster.running().filter(|node| node.id != 1 + round % NODES) {
            // There may be no generation yet, and garbage collection may delete the chosen one.
            until("a file is damaged", async || Ok(damage_sled(&node.data_dir(), random).is_ok()))
                .await?;
        }
        wait_intact(&cluster).await?;
    }

    ensure!(cluster.total(REPAIRED, "").await? > 0, "no damage was met");
    ensure!(
        logged(&cluster, REFILLED)? + logged(&cluster, RESTARTS)? == 0,
        "more than history was repaired"
    );
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

/// How often the logs of all nodes have a text.
fn logged(cluster: &Cluster, text: &str) -> Result<usize> {
    cluster
        .nodes
        .iter()
        .map(|node| Ok(fs::read_to_string(node.log_file())?.matches(text).count()))
        .sum()
}

/// The sum of a node's samples of a metric.
async fn metric(node: &Node, name: &str) -> Result<f64> {
    let metrics = metrics::read(&node.addresses.metrics).await?;
    Ok(metrics.all(name).map(|(_, value)| value).sum())
}

/// Damages one file of a random generation, or all of them.
fn damage_sled(data: &Path, random: &mut Rng) -> Result<()> {
    let mut choose = |dir: &Path| {
        let mut paths = Vec::from_iter(fs::read_dir(dir)?.flatten().map(|entry| entry.path()));
        paths.retain(|path| !path.ends_with("blobs") && !path.to_string_lossy().contains("/new-"));
        ensure!(!paths.is_empty(), "{} is empty", dir.display());
        Ok(paths.swap_remove(random.below(paths.len() as u64) as usize))
    };
    let generation = choose(&data.join("history"))?;
    let (file, db) = (choose(&generation)?, generation.join("db"));

    let mut position = |path: &Path| anyhow::Ok(random.below(fs::metadata(path)?.len().max(1)));
    let (at, in_db) = (position(&file)?, position(&db)?);
    let open = |path: &Path| File::options().write(true).open(path);
    let kind = random.below(5);
    println!("{}: damage {kind}", file.display());
    match kind {
        0 => fs::remove_dir_all(generation)?,
        1 => fs::remove_file(file)?,
        2 => open(&file)?.set_len(at)?,
        3 => open(&file)?.write_all_at(&[0xa5; 8], at)?,
        // Most of a small database is padding, after its blocks.
        _ => open(&db)?.write_all_at(&[0xa5; 512], in_db % 20_000)?,
    }
    Ok(())
}

/// Waits until a pass of the scrub that began after the call has ended on each node, and all damage
/// is repaired.
async fn wait_intact(cluster: &Cluster) -> Result<()> {
    for node in cluster.running() {
        let passes = metric(node, "everlog_store_scrub_passes_total").await?;
        until("the node is scrubbed and intact", async || {
            Ok(metric(node, "everlog_store_scrub_passes_total").await? >= passes + 2.0
                && metric(node, "everlog_store_damaged").await? == 0.0)
        })
        .await?;
    }
    Ok(())
}

/// Two nodes are damaged in the same shard, and the third in another one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn bad_blocks_on_all_nodes_cost_only_their_shards() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.shards=4", "store.scrub_seconds=2"]).await?;
    let load = Load::start(cluster.api()?);
    load.acknowledge(200).await?;
    for id in 1..=NODES {
        cluster.node(id).terminate(TIMEOUT)?;
    }

    for id in 1..=NODES {
        let table = largest_sstable(&cluster.node(id).data_dir())?;
        // The keys of shard 0 come first.
        flip(&table, |content| if id == 1 { content.len() as u64 / 2 } else { 20 })?;
        cluster.node(id).start()?;
    }
    cluster.wait_ready().await?;
    until("three replicas are refilled", async || Ok(logged(&cluster, REFILLED)? >= 3)).await?;
    wait_intact(&cluster).await?;

    ensure!(logged(&cluster, REFILLED)? == 3, "other shards were refilled too");
    ensure!(
        (1..=NODES).all(|id| damaged_stores(&cluster.node(id).data_dir()) == 0),
        "a store was replaced"
    );
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn history_that_no_replica_has_is_listed_and_affects_only_its_run() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.shards=2"]).await?;
    let (api, recorder) = (cluster.api()?, Recorder::new());
    let run_id =
        load::start_unattended(&api, &recorder, 0, "lost", TIMEOUT).await.context("no start")?;
    admin::compare_replicas(&cluster).await?;
    for id in 1..=NODES {
        cluster.node(id).terminate(TIMEOUT)?;
    }
    for id in 1..=NODES {
        fs::remove_dir_all(cluster.node(id).data_dir().join("history"))?;
        cluster.node(id).start()?;
    }
    cluster.wait_ready().await?;

    let is_lost = async |node| {
        history(api.node(node), "lost", "").await.is_err_and(|it| it.code() == Code::DataLoss)
    };
    let is_listed = async |cluster: &Cluster| {
        let status = admin::run(cluster, &["status"]).await;
        status.is_err_and(|error| format!("{error:#}").contains(&run_id))
    };
    until("the run is lost and listed", async || Ok(is_lost(0).await && is_listed(&cluster).await))
        .await?;

    // Neither a backup nor the replacement of a disk waits for it. The new node may even rebuild it
    // from the log.
    load::start_unattended(&api, &recorder, 0, "intact", TIMEOUT).await.context("no start")?;
    let backups = tempfile::tempdir()?;
    let written = admin::back_up(&cluster, 1, backups.path()).await?;
    ensure!(written.contains("already lost"), "{written}");
    cluster.node(3).lose_disk()?;
    cluster.node(3).start()?;
    cluster.wait_ready().await?;
    ensure!(!history(api.node(2), "intact", "").await?.is_empty());

    let workflow_execution = Some(execution("lost", &run_id));
    let request =
        DeleteWorkflowExecutionRequest { namespace: NAMESPACE.into(), workflow_execution };
    api.node(0).delete_workflow_execution(request).await?;
    until("the cluster is healthy", async || Ok(admin::run(&cluster, &["status"]).await.is_ok()))
        .await?;

    // Had the run been repaired instead, an increment would not have it.
    let written = admin::back_up(&cluster, 1, backups.path()).await?;
    ensure!(written.contains("the last backup lacks history"), "{written}");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_refill_does_not_wait_for_the_absent_replica_with_the_last_copy() -> Result<()> {
    for is_removed in [false, true] {
        let mut cluster = Cluster::start_with(&["raft.shards=1", "store.scrub_seconds=2"]).await?;
        let (api, recorder) = (cluster.api()?, Recorder::new());
        load::start_unattended(&api, &recorder, 0, "rare", TIMEOUT).await.context("no start")?;
        admin::compare_replicas(&cluster).await?;
        for id in 1..=NODES {
            cluster.node(id).terminate(TIMEOUT)?;
        }

        flip(&largest_sstable(&cluster.node(2).data_dir())?, |_| 20)?;
        for id in [1, 2] {
            fs::remove_dir_all(cluster.node(id).data_dir().join("history"))?;
            cluster.node(id).start()?;
        }
        until("the replica is refilled", async || Ok(logged(&cluster, REFILLED)? > 0)).await?;

        if is_removed {
            admin::run(&cluster, &["remove", "3", "--allow-fewer-replicas"]).await?;
        } else {
            cluster.node(3).start()?;
        }
        let expected = is_removed.then_some(Code::DataLoss);
        let answer =
            async || history(api.node(1), "rare", "").await.err().map(|status| status.code());
        until("the run is served or lost", async || Ok(answer().await == expected)).await?;
        cluster.passed()?;
    }
    Ok(())
}

/// A voter that was killed does not know that its last entries are committed, and the snapshot that
/// catches it up replaces them. If it is the first to start, the others ask it for the row;
/// otherwise the snapshot has a gap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn the_last_copy_of_a_row_survives_in_an_unapplied_entry() -> Result<()> {
    for is_first in [true, false] {
        let settings =
            ["raft.shards=1", "raft.snapshot_entries=60", "raft.snapshot_keep_entries=0"];
        let mut cluster = Cluster::start_with(&settings).await?;
        let (api, recorder) = (cluster.api()?, Recorder::new());
        let run_id = load::start_unattended(&api, &recorder, 0, "rare", TIMEOUT)
            .await
            .context("no start")?;
        admin::compare_replicas(&cluster).await?;
        let acknowledged = metric(cluster.node(3), "everlog_raft_applied_index").await?;
        cluster.node(3).kill();

        until("the log is purged", async || {
            load::start_unattended(&api, &recorder, 0, &unique("later"), TIMEOUT).await;
            let purged = |id: usize| metric(&cluster.nodes[id - 1], "everlog_raft_purged_index");
            Ok(purged(1).await?.min(purged(2).await?) > acknowledged + 20.0)
        })
        .await?;
        for id in [1, 2] {
            cluster.node(id).terminate(TIMEOUT)?;
            fs::remove_dir_all(cluster.node(id).data_dir().join("history"))?;
        }

        if is_first {
            cluster.node(3).start()?;
        }
        for id in [1, 2] {
            cluster.node(id).start()?;
        }
        if !is_first {
            until("the repair waits", async || {
                let status = admin::run(&cluster, &["status"]).await;
                Ok(status.is_err_and(|error| format!("{error:#}").contains(&run_id)))
            })
            .await?;
            cluster.node(3).start()?;
        }

        until("the voter has a snapshot", async || Ok(logged(&cluster, "snapshot received")? > 0))
            .await?;
        for node in 0..NODES {
            until("the run is served", async || {
                Ok(history(api.node(node), "rare", "").await.is_ok())
            })
            .await?;
        }
        ensure!(logged(&cluster, &run_id)? == 0, "the run was reported as lost");
        cluster.passed()?;
    }
    Ok(())
}

/// The files of another node have valid checksums. A directory in place of a file fails with an
/// unusual error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn foreign_unreadable_and_deleted_history_is_repaired() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.shards=2", "store.scrub_seconds=2"]).await?;
    let (api, recorder) = (cluster.api()?, Recorder::new());
    load::start_unattended(&api, &recorder, 0, "kept", TIMEOUT).await.context("no start")?;
    admin::compare_replicas(&cluster).await?;
    for id in 1..=NODES {
        cluster.node(id).terminate(TIMEOUT)?;
    }

    let first = generation(&cluster.node(1).data_dir())?;
    let second = generation(&cluster.node(2).data_dir())?;
    fs::remove_dir_all(&first)?;
    fs::rename(&second, &first)?;
    fs::create_dir_all(second.join("db"))?;
    for id in 1..=NODES {
        cluster.node(id).start()?;
    }
    cluster.wait_ready().await?;
    let repairs = |cluster: &Cluster| logged(cluster, "rewrote a damaged generation");
    until("both nodes are repaired", async || Ok(repairs(&cluster)? >= 2)).await?;

    fs::remove_dir_all(cluster.node(3).data_dir().join("history"))?;
    until("the third node is repaired", async || Ok(repairs(&cluster)? >= 3)).await?;
    wait_intact(&cluster).await?;
    ensure!(logged(&cluster, RESTARTS)? == 0);
    cluster.passed()
}

fn generation(data: &Path) -> Result<PathBuf> {
    Ok(fs::read_dir(data.join("history"))?.next().context("no generation")??.path())
}

fn largest_sstable(data: &Path) -> Result<PathBuf> {
    let tables = fs::read_dir(data.join("sstables"))?.flatten();
    let largest = tables.max_by_key(|table| table.metadata().map_or(0, |it| it.len()));
    Ok(largest.context("no SSTable")?.path())
}

fn damaged_stores(data: &Path) -> usize {
    let names = data.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter(|name| name.to_string_lossy().starts_with("damaged-")).count()
}

fn segment(data: &Path) -> Result<PathBuf> {
    let named = |entry: std::io::Result<fs::DirEntry>| entry.map(|entry| entry.path());
    let mut segments =
        fs::read_dir(data.join("log"))?.map(named).collect::<std::io::Result<Vec<_>>>()?;
    segments.sort();
    let is_written = |path: &PathBuf| {
        fs::read(path).is_ok_and(|content| used(&content).len() as u64 > RECORDS_FROM)
    };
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
        let started =
            load::start(&api, &recorder, at % NODES, &unique("damage"), &program, TIMEOUT).await;
        started.context("the cluster accepts no writes")?;
    }
    Ok(())
}
