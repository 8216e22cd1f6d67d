//! A data directory belongs to one process and one node of one cluster. Any other use fails with a
//! message and a non-zero exit code, and damages nothing.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    process::{Command, Output},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use everlog_cluster_tests::{
    cluster::{Cluster, NODES, binary},
    load,
    program::Program,
    record::Recorder,
    unique::unique,
};

const REJECTION_LIMIT: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_is_rejected() -> Result<()> {
    let cluster = Cluster::start_with(&[]).await?;
    // Other ports, so that the directory is all they would share.
    let ports = ["api.listen=127.0.0.1:0", "peer.listen=127.0.0.1:0", "metrics.listen=127.0.0.1:0"];
    let second = rejected(&cluster, 1, &ports)?;
    ensure!(
        stderr_of(&second).contains("in use"),
        "the rejection does not give the reason: {}",
        stderr_of(&second)
    );
    accepts_writes(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dir_of_another_node_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start_with(&[]).await?;
    cluster.node(3).kill();
    let aside = cluster.node(3).dir.join("data-of-3");
    fs::rename(cluster.node(3).data_dir(), &aside)?;
    cluster.node(2).kill();
    fs::rename(cluster.node(2).data_dir(), cluster.node(3).data_dir())?;
    let third = rejected(&cluster, 3, &[])?;
    ensure!(
        stderr_of(&third).contains("node 2"),
        "the rejection does not give the reason: {}",
        stderr_of(&third)
    );

    // With the directories swapped back, both nodes work again.
    fs::rename(cluster.node(3).data_dir(), cluster.node(2).data_dir())?;
    fs::rename(aside, cluster.node(3).data_dir())?;
    cluster.node(2).start()?;
    cluster.node(3).start()?;
    cluster.wait_ready().await?;
    accepts_writes(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_with_another_shard_count_is_told_the_right_one() -> Result<()> {
    let mut cluster = Cluster::start_with(&[]).await?;
    cluster.node(3).kill();
    fs::remove_dir_all(cluster.node(3).data_dir())?;
    let stderr = stderr_of(&rejected(&cluster, 3, &["raft.shards=7"])?);
    ensure!(stderr.contains("would start with 7; set `raft.shards = "), "{stderr}");

    cluster.node(3).start()?;
    cluster.wait_ready().await?;
    accepts_writes(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_in_the_place_of_the_dir_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start_with(&[]).await?;
    cluster.node(1).kill();
    let data = cluster.node(1).data_dir();
    let aside = cluster.node(1).dir.join("aside");
    fs::rename(&data, &aside)?;
    fs::write(&data, "not a directory")?;
    rejected(&cluster, 1, &[])?;
    ensure!(fs::read_to_string(&data)? == "not a directory", "the file was damaged");
    fs::remove_file(&data)?;
    fs::rename(&aside, &data)?;
    cluster.node(1).start()?;
    cluster.wait_ready().await?;
    accepts_writes(&cluster).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn the_dir_of_another_cluster_is_rejected() -> Result<()> {
    let (mut ours, mut theirs) = (Cluster::start_with(&[]).await?, Cluster::start_with(&[]).await?);
    ours.node(3).kill();
    theirs.node(3).kill();
    let aside = ours.node(3).dir.join("aside");
    fs::rename(ours.node(3).data_dir(), &aside)?;
    fs::rename(theirs.node(3).data_dir(), ours.node(3).data_dir())?;
    let third = rejected(&ours, 3, &[])?;
    ensure!(
        stderr_of(&third).contains("belongs to cluster"),
        "the rejection does not give the reason: {}",
        stderr_of(&third)
    );

    // With the directories swapped back, both clusters work again.
    fs::rename(ours.node(3).data_dir(), theirs.node(3).data_dir())?;
    fs::rename(aside, ours.node(3).data_dir())?;
    for cluster in [&mut ours, &mut theirs] {
        cluster.node(3).start()?;
        cluster.wait_ready().await?;
        accepts_writes(cluster).await?;
    }
    theirs.passed()?;
    ours.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_dir_that_can_not_be_read_is_rejected() -> Result<()> {
    let mut cluster = Cluster::start_with(&[]).await?;
    cluster.node(2).kill();
    let data = cluster.node(2).data_dir();
    for unreadable in [data.clone(), data.join("log"), data.join("history")] {
        let before = fs::metadata(&unreadable)?.permissions();
        fs::set_permissions(&unreadable, Permissions::from_mode(0o000))?;
        let second = rejected(&cluster, 2, &[]);
        fs::set_permissions(&unreadable, before)?;
        let second = second?;
        ensure!(
            stderr_of(&second).contains("Permission denied"),
            "the rejection does not give the reason: {}",
            stderr_of(&second)
        );
        ensure!(
            !stderr_of(&second).contains("damaged"),
            "nothing is damaged: {}",
            stderr_of(&second)
        );
    }
    cluster.node(2).start()?;
    cluster.wait_ready().await?;
    accepts_writes(&cluster).await?;
    cluster.passed()
}

/// The server's command, without root's capability to bypass file permissions.
fn bound_by_permissions() -> Result<Command> {
    if !rustix::process::geteuid().is_root() {
        return Ok(Command::new(binary()?));
    }
    let mut command = Command::new("setpriv");
    command.arg("--bounding-set=-dac_override,-dac_read_search").arg(binary()?);
    Ok(command)
}

/// Runs a node with free ports for the named sections, and expects it to exit with a failure.
fn rejected(cluster: &Cluster, id: usize, settings: &[&str]) -> Result<Output> {
    let node = &cluster.nodes[id - 1];
    let mut command = bound_by_permissions()?;
    command.arg("server").arg("--config").arg(node.config_file());
    for setting in settings {
        command.args(["--set", setting]);
    }
    let mut child = command
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()?;
    let deadline = Instant::now() + REJECTION_LIMIT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
            bail!("it was not rejected: {}", stderr_of(&child.wait_with_output()?));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let output = child.wait_with_output()?;
    println!("{}: {}", output.status, stderr_of(&output));
    ensure!(output.status.code().is_some_and(|code| code != 0), "it exited with {}", output.status);
    Ok(output)
}

/// A process's standard error. Log lines may precede the error message.
fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).trim().to_owned()
}

async fn accepts_writes(cluster: &Cluster) -> Result<()> {
    let (api, recorder) = (cluster.api()?, Recorder::new());
    let program: Program = "t1".parse().map_err(anyhow::Error::msg)?;
    for node in 0..NODES {
        load::start(&api, &recorder, node, &unique("after"), &program, TIMEOUT)
            .await
            .context("the cluster accepts no writes")?;
    }
    Ok(())
}
