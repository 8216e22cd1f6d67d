//! Readiness, the cluster's health, reloads and new addresses, as an operator sees them.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    cluster::{
        Cluster,
        admin::{self, rejected},
        metrics,
    },
    wait::until,
};

const EXIT_LIMIT: Duration = Duration::from_secs(60);

async fn get(cluster: &Cluster, id: usize, path: &str) -> Result<(u16, String)> {
    metrics::get(&cluster.nodes[id - 1].addresses.metrics, path).await
}

async fn until_status_reports(cluster: &Cluster, text: &str) -> Result<()> {
    until(text, async || Ok(rejected(admin::run(cluster, &["status"]).await, text).is_ok())).await
}

async fn until_healthy(cluster: &Cluster) -> Result<()> {
    until("the cluster is healthy", async || Ok(admin::run(cluster, &["status"]).await.is_ok()))
        .await
}

fn count(cluster: &Cluster, id: usize, text: &str) -> Result<usize> {
    Ok(fs::read_to_string(cluster.nodes[id - 1].log_file())?.matches(text).count())
}

/// Replaces the node's directory with a copy, so that it starts in recovery.
fn copy_directory(cluster: &mut Cluster, id: usize) -> Result<()> {
    let (data, old) = (cluster.node(id).data_dir(), cluster.node(id).dir.join("old"));
    fs::rename(&data, &old)?;
    ensure!(Command::new("cp").arg("-r").args([&old, &data]).status()?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn lost_shards_leave_the_nodes_ready_and_reject_a_removal() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.shards=4", "zone='a'"]).await?;
    for zone in ["zone='b'", "zone='c'"] {
        cluster.add_machine(&[zone])?;
    }
    admin::grow(&mut cluster, &[4, 5]).await?;
    until_healthy(&cluster).await?;
    // Each shard is on nodes 4 and 5 and on one of the initial nodes.
    let status = admin::run(&cluster, &["status", "--json", "--ignore=replicas,leaders"]).await?;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    let initial =
        status["nodes"][0]["shards"][0]["voters"][0].as_u64().context("no voters")? as usize;
    cluster.node(5).kill();
    until_status_reports(&cluster, "under-replicated").await?;
    // The initial node of shard 0 enters recovery and waits for node 5, so its shards have no
    // quorum.
    cluster.node(initial).terminate(EXIT_LIMIT)?;
    copy_directory(&mut cluster, initial)?;
    cluster.node(initial).start()?;
    until_status_reports(&cluster, "recovered failed").await?;
    until("node 4 misses a quorum", async || {
        let (code, why) = get(&cluster, 4, "/clusterz").await?;
        Ok(code == 503
            && why.contains("without a leader: 0")
            && why.contains("everlog cluster recover"))
    })
    .await?;
    for id in (1..=4).filter(|id| *id != initial) {
        until("a survivor is ready", async || Ok(get(&cluster, id, "/readyz").await?.0 == 200))
            .await?;
    }
    let dead = cluster.node(5).addresses.peer.clone();
    rejected(admin::run(&cluster, &["remove", &dead]).await, "everlog cluster vouch")?;
    rejected(admin::run(&cluster, &["replace", &dead, "six"]).await, "shards without a quorum")?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the feature `cert`: run by `cargo x cluster`"]
async fn expiry_is_announced_and_a_hangup_reloads() -> Result<()> {
    let certs = tempfile::tempdir()?;
    let path = certs.path().to_string_lossy();
    let issue =
        async |days| admin::everlog(&["cert", "node", "n", "--dir", &path, "--days", days]).await;
    issue("0").await?;
    let tls =
        format!("api.tls={{ mode='permissive', certificate='{path}/n.pem', key='{path}/n.key' }}");
    let mut cluster = Cluster::start_with(&["raft.shards=1", &tls]).await?;
    until_status_reports(&cluster, "certificate of the api port expires").await?;
    until("all else is well", async || {
        Ok(admin::run(&cluster, &["status", "--ignore=expiry"]).await.is_ok())
    })
    .await?;
    ensure!(
        get(&cluster, 1, "/metrics")
            .await?
            .1
            .contains("expiry_timestamp_seconds{kind=\"certificate\"")
    );
    issue("7").await?;
    until_healthy(&cluster).await?;
    ensure!(count(&cluster, 1, "port expires")? == 1);
    let peer = format!("--peer={}", cluster.node(1).addresses.peer);
    admin::everlog(&["key", "create", "ci", "--role=default:read", "--days=29", &peer]).await?;
    until_status_reports(&cluster, "API key ci expires").await?;

    let file = cluster.node(1).config_file();
    let config = fs::read_to_string(&file)?;
    fs::write(&file, format!("{config}[log]\nlevel = 'off'\ncolour = 1"))?;
    cluster.node(1).reload()?;
    until("the file is rejected", async || Ok(count(&cluster, 1, "reload failed")? == 1)).await?;
    fs::write(&file, format!("audit_days = 1\n{config}[log]\nlevel = 'warn'"))?;
    cluster.node(1).reload()?;
    until("the key is named", async || Ok(count(&cluster, 1, "audit_days")? == 1)).await?;
    cluster.node(1).terminate(EXIT_LIMIT)?;
    ensure!(count(&cluster, 1, "node stopped")? == 0, "the log level is the old one");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn copies_of_all_nodes_start_at_each_others_addresses() -> Result<()> {
    let mut cluster = Cluster::start_with(&["raft.shards=2"]).await?;
    admin::wait_voters(&cluster).await?;
    until_healthy(&cluster).await?;
    let addresses: Vec<_> = cluster.nodes.iter().map(|node| node.addresses.peer.clone()).collect();
    for id in 1..=3 {
        cluster.node(id).terminate(EXIT_LIMIT)?;
        copy_directory(&mut cluster, id)?;
        let listen = format!("--set=peer.listen={}", addresses[id % 3]);
        let join = format!("--join={}", addresses.join(","));
        cluster.node(id).arguments = ["--set=peers=[]", "--set=bootstrap_expect=0", &listen, &join]
            .map(str::to_owned)
            .into();
    }
    (1..=3).try_for_each(|id| cluster.node(id).start())?;
    cluster.wait_ready().await?;
    for id in 1..=3 {
        until("the list has the new address", async || {
            Ok(admin::members(&cluster).await?["members"][id - 1]["name"] == addresses[id % 3])
        })
        .await?;
    }
    (1..=3).for_each(|id| cluster.node(id).kill());
    (1..=3).try_for_each(|id| cluster.node(id).start())?;
    cluster.wait_ready().await?;
    cluster.passed()
}
