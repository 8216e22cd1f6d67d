//! A cluster is lost, and comes back from a backup or from a survivor.

use std::{
    fs,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::Api,
    cluster::{
        Cluster,
        admin::{self, everlog, refused},
    },
    mix::{Mix, SETTINGS, client::Client, verdict::list},
};
use tokio::{task::JoinSet, time::sleep};

const CHAINS: usize = 4;
const BACKUPS: usize = 3;
const A_WHILE: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(90);

/// Starts workflows one after the other, all over the shards: each is the cause of the next one.
async fn chain(api: Api, number: usize, acknowledged: Arc<AtomicUsize>) -> Result<()> {
    let client = Client::new(api, "chain", number);
    loop {
        client.start("waits", &format!("chain-{number}-{}", acknowledged.load(Ordering::SeqCst)), "").await?;
        acknowledged.fetch_add(1, Ordering::SeqCst);
    }
}

/// All nodes lose their disks, and the first one starts from the backup, with another number of shards.
async fn restore(cluster: &mut Cluster, backup: &Path) -> Result<()> {
    for node in cluster.nodes.iter_mut().filter(|node| !node.has_left) {
        node.kill();
        fs::remove_dir_all(node.data_dir())?;
        node.has_left = node.id > 1;
    }
    let alone = ["--set=peers=[]", "--set=bootstrap_expect=0", "--set=raft.shards=5"];
    let (backup, config) = (backup.to_string_lossy(), config(cluster));
    let command = [&["restore", &backup, &config][..], &alone].concat();
    everlog(&command).await?;
    refused(everlog(&command).await, "is not empty")?;
    cluster.node(1).arguments = alone.map(str::to_owned).into();
    cluster.node(1).start()?;
    cluster.wait_ready().await
}

fn config(cluster: &mut Cluster) -> String {
    format!("--config={}", cluster.node(1).config_file().display())
}

async fn grow(cluster: &mut Cluster) -> Result<()> {
    for id in [2, 3] {
        cluster.let_join(id);
        cluster.node(id).has_left = false;
        cluster.node(id).start()?;
    }
    admin::wait_voters(cluster).await?;
    cluster.wait_ready().await
}

async fn back_up(cluster: &mut Cluster, through: usize, folder: &Path) -> Result<()> {
    let peer = &cluster.node(through).addresses.peer;
    everlog(&["backup", "create", &folder.to_string_lossy(), "--peer", peer]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_under_load_has_no_effect_without_its_cause() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let acknowledged: [Arc<AtomicUsize>; CHAINS] = Default::default();
    let mut chains = JoinSet::new();
    for (number, acknowledged) in acknowledged.iter().enumerate() {
        chains.spawn(chain(cluster.api()?, number, acknowledged.clone()));
    }
    let mut backups = Vec::new();
    for through in 1..=BACKUPS {
        sleep(A_WHILE).await;
        let before = acknowledged.each_ref().map(|count| count.load(Ordering::SeqCst));
        let folder = cluster.node(through).folder.join("backups");
        back_up(&mut cluster, through, &folder).await?;
        backups.push((folder, before));
    }
    ensure!(chains.try_join_next().is_none(), "a client has given up");
    chains.shutdown().await;
    ensure!(acknowledged.iter().all(|count| count.load(Ordering::SeqCst) > 0), "an idle test");
    for (folder, before) in backups {
        restore(&mut cluster, &folder).await?;
        for (number, before) in before.into_iter().enumerate() {
            let found = list(&cluster.api()?, &format!("chain-{number}-")).await?;
            ensure!(found.len() >= before, "{} of {before} acknowledged starts are there", found.len());
            let gap = (0..found.len()).find(|link| !found.contains(&format!("chain-{number}-{link}")));
            ensure!(gap.is_none(), "chain {number} lacks {gap:?}, and has later workflows");
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_features_go_on_from_a_backup() -> Result<()> {
    let mut cluster = Cluster::start_with(&SETTINGS).await?;
    let mix = Mix::start(&cluster.api()?);
    sleep(4 * A_WHILE).await;
    mix.conclude_after(async {
        let folder = cluster.node(1).folder.join("backups");
        back_up(&mut cluster, 2, &folder).await?;
        restore(&mut cluster, &folder).await?;
        grow(&mut cluster).await
    })
    .await?;
    admin::compare_replicas(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_goes_on_without_the_majority() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.shards=4"]).await?;
    // From now on every acknowledged write is in the survivor's log, though it may not know that it is committed.
    cluster.node(3).kill();
    let client = Client::new(cluster.api()?, "kept", 0);
    for number in 0..50 {
        client.start("waits", &format!("kept-{number}"), "").await?;
    }
    let config = config(&mut cluster);
    let recover = ["cluster", "recover", &config, "--confirm"];
    refused(everlog(&recover).await, "in use")?;
    cluster.node(1).kill();
    refused(everlog(&recover).await, "other nodes still run: 2")?;
    cluster.node(2).kill();
    refused(everlog(&recover[..3]).await, "nothing was changed")?;
    everlog(&recover).await?;
    for id in [2, 3] {
        fs::remove_dir_all(cluster.node(id).data_dir())?;
        cluster.node(id).has_left = true;
    }
    cluster.node(1).start()?;
    cluster.wait_ready().await?;
    grow(&mut cluster).await?;
    ensure!(list(&cluster.api()?, "kept-").await?.len() == 50, "acknowledged starts are missing");
    admin::compare_replicas(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_replace_older_ones() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let setting = format!("backup.folder='{}'", folder.path().display());
    let cluster =
        Cluster::start_with(&["raft.shards=2", &setting, "backup.every_seconds=1", "backup.keep=2"]).await?;
    let (began, mut seen) = (Instant::now(), std::collections::BTreeSet::new());
    loop {
        let files = fs::read_dir(folder.path())?.flatten().map(|file| file.path());
        let whole: Vec<_> = files.filter(|file| file.extension().is_some_and(|it| it == "backup")).collect();
        seen.extend(whole.clone());
        if seen.len() >= 4 && whole.len() == 2 && seen.iter().rev().take(2).all(|new| whole.contains(new)) {
            break;
        }
        ensure!(
            began.elapsed() < PATIENCE,
            "{} backups were made, and these are there: {whole:?}",
            seen.len()
        );
        sleep(A_WHILE / 10).await;
    }
    cluster.passed()?;
    everlog(&["backup", "verify", &folder.path().to_string_lossy()]).await.map(drop)
}
