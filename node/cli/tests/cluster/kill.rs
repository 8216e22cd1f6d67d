//! kill -9, under load: nothing acknowledged is lost, nothing happens twice, nothing is stuck.

use std::time::Duration;

use anyhow::Result;
use everlog_cluster_tests::{
    cluster::{Cluster, NODES},
    scenario::{Load, writes_resumed},
};

const BEFORE: Duration = Duration::from_secs(3);
const DEAD: Duration = Duration::from_secs(4);
const AFTER: Duration = Duration::from_secs(2);
/// Only printed, never asserted: the machine may be busy.
const RESUME_GOAL: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_of_most_shards() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let load = Load::start(cluster.api()?);
    load.acknowledge(100).await?;
    let (leader, shards) = cluster.busiest_leader().await?;
    let killed = load.recorder.now();
    cluster.node(leader).kill();
    load.run(DEAD).await;
    load.acknowledge(20).await?;
    let resumed = writes_resumed(&load.recorder.operations(), killed);
    println!(
        "node {leader}, leader of {shards} shards, was killed; all writes worked again after {:.2} s (goal {} s)",
        resumed.unwrap_or_default().as_secs_f64(),
        RESUME_GOAL.as_secs()
    );
    cluster.node(leader).start()?;
    load.run(AFTER).await;
    cluster.wait_ready().await?;
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn all_nodes_at_once_and_again() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let load = Load::start(cluster.api()?);
    for _ in 0..2 {
        load.run(BEFORE).await;
        for id in 1..=NODES {
            cluster.node(id).kill();
        }
        load.run(Duration::from_millis(300)).await;
        let back = load.recorder.now();
        for id in 1..=NODES {
            cluster.node(id).start()?;
        }
        cluster.wait_ready().await?;
        println!(
            "the cluster served again after {:.2} s",
            (load.recorder.now() - back).as_secs_f64()
        );
    }
    load.run(AFTER).await;
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}
