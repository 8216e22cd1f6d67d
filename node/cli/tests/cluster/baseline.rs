//! The workload without faults. If this fails, the other tests' results mean nothing.
//!
//! With `EVERLOG_ADDRESS=HOST:PORT` it runs against any server with the public API. Running it
//! against Temporal validates the clients, the workers and the checker.

use std::time::Duration;

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::Api,
    cluster::{Cluster, NODES},
    scenario::Load,
};

const LENGTH: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn all_invariants_hold_without_faults() -> Result<()> {
    if let Ok(address) = std::env::var("EVERLOG_ADDRESS") {
        let load = Load::start(Api::new(&[address])?);
        load.run(LENGTH).await;
        return load.conclude(None).await;
    }
    let cluster = Cluster::start().await?;
    let load = Load::start(cluster.api()?);
    load.run(LENGTH).await;
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_has_spread_its_leaders_when_it_is_ready() -> Result<()> {
    let cluster = Cluster::start().await?;
    let leaders = cluster.leaders().await;

    for node in 1..=NODES {
        let led = leaders.values().filter(|leader| **leader == node).count();
        ensure!(led >= leaders.len() / NODES, "node {node} leads too few shards: {leaders:?}");
    }
    cluster.passed()
}
