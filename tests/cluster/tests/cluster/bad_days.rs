//! All that an operator may meet, one after the other, on one cluster under load.
//!
//! Each time the cluster becomes whole by itself, or after the one command that `docs/operations.md` names.
//! `cargo x upgrade` names a second binary; without one the upgrade is a rolling restart.

use std::{fs, path::Path, process::Command, time::Duration};

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::Api,
    cluster::{
        Cluster, SmallDisk,
        admin::{self, rejected, wait_voters},
        binary, metrics,
    },
    mix::verdict::list,
    scenario::Load,
    wait::until,
};

const A_WHILE: Duration = Duration::from_secs(1);
const END_LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_lives_through_all_bad_days() -> Result<()> {
    let Some(mut cluster) = Cluster::start_on_sick_machines(&["raft.shards=4"]).await? else {
        println!("nothing was tested: this machine has no C compiler");
        return Ok(());
    };
    let backups = cluster.node(1).dir.join("backups");
    // All calls go through a node that stays, so the errors are those of a live node.
    let load = Load::start(Api::new(&[cluster.node(1).addresses.api.clone()])?);
    let tell =
        |day: &str| println!("{:.0?} {day}; errors so far: {:?}", load.recorder.now(), load.api.errors());
    load.run(A_WHILE).await;

    let [four, five] = [admin::add(&mut cluster, "four")?, admin::add(&mut cluster, "five")?];
    whole(&mut cluster).await?;
    tell("two nodes are added");
    cluster.node(2).lose_disk()?;
    cluster.node(2).start()?;
    whole(&mut cluster).await?;
    tell("a disk was lost");
    admin::remove(&mut cluster, four, "four").await?;
    admin::remove(&mut cluster, five, "five").await?;
    tell("two nodes are removed");

    let (disk, settings) = (SmallDisk::new(128 << 20)?, ["name='six'", "store.segment_bytes=1048576"]);
    let six = cluster.add_machine(&settings)?;
    if let Some(disk) = &disk {
        cluster.node(six).put_data_in(disk.path(), &[], &settings)?;
    }
    cluster.node(six).start()?;
    admin::run(&cluster, &["replace", "3", "six"]).await?;
    cluster.node(3).wait_ended(END_LIMIT)?;
    cluster.node(3).has_left = true;
    tell("a node is replaced");
    if let Some(disk) = &disk {
        disk.fill(0)?;
        fails(&cluster, six, "disk").await?;
        disk.make_room()?;
        // As its supervisor does, if it has given up by now.
        cluster.node(six).kill();
        cluster.node(six).start()?;
        whole(&mut cluster).await?;
        tell("a disk was full");
    }
    cluster.node(2).set_clock_ahead(Duration::from_secs(25 * 3_600))?;
    fails(&cluster, 2, "clock").await?;
    cluster.node(2).set_clock_ahead(Duration::ZERO)?;
    whole(&mut cluster).await?;
    tell("a clock was wrong");
    start_a_copy(&mut cluster, six).await?;
    tell("a copy of a directory was started");
    admin::back_up(&cluster, 2, &backups).await?;
    upgrade(&mut cluster, &[2, six, 1]).await?;
    load.conclude(Some(&cluster)).await?;

    let before = list(&cluster.api()?, "").await?;
    println!("{}", admin::back_up(&cluster, 1, &backups).await?);
    admin::restore(&mut cluster, &backups).await?;
    admin::grow(&mut cluster, &[2, 3]).await?;
    // Without a third node, the survivor has every acknowledged write.
    cluster.node(3).lose_disk()?;
    let load = Load::start(cluster.api()?);
    load.run(3 * A_WHILE).await;
    cluster.node(2).lose_disk()?;
    cluster.node(1).kill();
    cluster.node(1).offline(&["cluster", "recover", "--confirm"]).await?;
    [2, 3].into_iter().for_each(|id| cluster.node(id).has_left = true);
    cluster.node(1).start()?;
    cluster.wait_ready().await?;
    admin::grow(&mut cluster, &[2, 3]).await?;
    ensure!(list(&cluster.api()?, "").await?.is_superset(&before), "workflows are missing");
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

async fn whole(cluster: &mut Cluster) -> Result<()> {
    cluster.wait_ready().await?;
    wait_voters(cluster).await
}

/// Waits until a check of `/readyz` fails, or the node has ended.
async fn fails(cluster: &Cluster, id: usize, check: &str) -> Result<()> {
    let (address, line) = (&cluster.nodes[id - 1].addresses.metrics, format!("[-]{check}"));
    until(&line, async || {
        Ok(metrics::get(address, "/readyz").await.ok().is_none_or(|it| it.1.contains(&line)))
    })
    .await
}

async fn start_a_copy(cluster: &mut Cluster, of: usize) -> Result<()> {
    let copy = cluster.add_machine(&["name='six'"])?;
    let dirs = [of, copy].map(|id| cluster.node(id).data_dir());
    cluster.node(of).terminate(END_LIMIT)?;
    ensure!(Command::new("cp").arg("-r").args(dirs).status()?.success());
    cluster.node(copy).has_left = true;
    cluster.node(of).start()?;
    whole(cluster).await?;
    cluster.node(copy).start()?;
    let log = cluster.node(copy).log_file();
    until("the copy is rejected", async || Ok(fs::read_to_string(&log)?.contains("another process"))).await?;
    cluster.node(copy).kill();
    whole(cluster).await
}

async fn upgrade(cluster: &mut Cluster, ids: &[usize]) -> Result<()> {
    let old = binary()?;
    let Some(new) = std::env::var_os("EVERLOG_NEXT_BIN") else { return roll(cluster, ids, &old).await };
    let new = Path::new(&new);
    roll(cluster, ids, new).await?;
    roll(cluster, ids, &old).await?;
    roll(cluster, &ids[1..], new).await?;
    rejected(admin::run(cluster, &["upgrade"]).await, "upgrade all nodes first")?;
    roll(cluster, &ids[..1], new).await?;
    ensure!(admin::run(cluster, &["upgrade"]).await?.contains("level 2"));
    tokio::time::sleep(3 * A_WHILE).await;
    rejected(roll(cluster, &ids[..1], &old).await.map(|()| String::new()), "no way back")?;
    cluster.nodes.iter_mut().for_each(|node| node.binary = new.to_owned());
    cluster.node(ids[0]).kill();
    cluster.node(ids[0]).start()?;
    whole(cluster).await
}

async fn roll(cluster: &mut Cluster, ids: &[usize], binary: &Path) -> Result<()> {
    for &id in ids {
        cluster.node(id).terminate(END_LIMIT)?;
        cluster.node(id).binary = binary.to_owned();
        cluster.node(id).start()?;
        cluster.wait_ready().await?;
        tokio::time::sleep(A_WHILE).await;
    }
    Ok(())
}
