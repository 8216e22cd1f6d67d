//! A leader is killed every few seconds under the mixed workload. Every workflow must have its
//! expected result, and nothing may be lost or duplicated. Consumers of the event log are killed as
//! often, and must receive exactly the events of the histories.
//!
//! `EVERLOG_CHAOS_SECONDS` is the duration; `cargo x chaos --seconds 300` sets it. With
//! `EVERLOG_ADDRESS=HOST:PORT` the workload runs without faults against any server with the public
//! API, which validates its expectations. That server needs the same short drainage intervals
//! ([`SETTINGS`]).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use everlog_chaos::{Kind, Plan};
use everlog_cluster_tests::{
    api::Api,
    cluster::{Cluster, admin},
    events::Consumers,
    mix::{Mix, SETTINGS},
};

/// Chooses the shard whose leader is killed in each round.
const SEED: u64 = 1;
const LENGTH_SECONDS: u64 = 30;
const KILL_EVERY: Duration = Duration::from_secs(3);
/// Downtime of a killed node.
const DOWNTIME: Duration = Duration::from_millis(500);
const BASELINE_LENGTH: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_leader_dies_every_three_seconds() -> Result<()> {
    if let Ok(address) = std::env::var("EVERLOG_ADDRESS") {
        let mix = Mix::start(&Api::new(&[address])?);
        tokio::time::sleep(BASELINE_LENGTH).await;
        return mix.conclude().await;
    }
    let mut cluster = Cluster::start_with(&SETTINGS).await?;
    let consumers = Consumers::start(&cluster).await?;
    let mix = Mix::start(&cluster.api()?);
    let (until, mut kills) = (Instant::now() + length()?, 0);
    let plan = Plan::dense(SEED, &[Kind::KillNode]);
    while Instant::now() < until {
        tokio::time::sleep(KILL_EVERY - DOWNTIME).await;
        // During elections there may be no leader; then this round kills no node.
        let leaders: Vec<usize> = cluster.leaders().await.into_values().collect();
        if !leaders.is_empty() {
            let leader = leaders[plan.choose(&format!("shard of round {kills}"), leaders.len())];
            cluster.node(leader).kill();
            tokio::time::sleep(DOWNTIME).await;
            cluster.node(leader).start()?;
            kills += 1;
        }
    }
    ensure!(kills > 0, "no leader was found to kill");
    println!("{kills} leaders were killed");
    cluster.wait_ready().await?;
    mix.conclude().await?;
    consumers.conclude().await?;
    let compared = admin::compare_replicas(&cluster).await?;
    println!("{compared} shards have the same bytes on all nodes");
    cluster.passed()
}

fn length() -> Result<Duration> {
    let seconds = match std::env::var("EVERLOG_CHAOS_SECONDS") {
        Ok(seconds) => {
            seconds.parse().context("EVERLOG_CHAOS_SECONDS is not a number of seconds")?
        }
        Err(_) => LENGTH_SECONDS,
    };
    Ok(Duration::from_secs(seconds))
}
