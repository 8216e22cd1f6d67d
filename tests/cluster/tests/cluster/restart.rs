//! Restarts that are meant: an upgrade takes one node after the other, and a node finds its data again.

use std::time::Duration;

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::NOT_TAKEN,
    cluster::{Cluster, NODES},
    scenario::Load,
};

/// A node hands over its leaderships, ends its polls, flushes and is gone.
const TERMINATE_LIMIT: Duration = Duration::from_secs(30);

/// What a client may meet while a node that it uses is stopped with care. A client repeats all of it.
const EXPECTED: [&str; 6] = [
    "Unavailable",
    NOT_TAKEN,
    // Said by the client's own library of a call that it had not sent when the connection was closed.
    "Cancelled: operation was canceled",
    // The old leader handed the task out and did not write that down. It is offered again.
    "NotFound: Workflow task not found",
    // A completion that was repeated, because the answer to the first got lost.
    "NotFound: invalid activityID",
    // The same of a task that ended its workflow. The load notices a signal that was rejected by mistake.
    "NotFound: workflow execution already completed",
];
/// Said of a call that was handed to a connection as it closed in order, and of one whose connection was cut. Only the
/// node's log tells them apart.
const CLOSED: &str = "Unknown: transport error";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_after_the_other() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let load = Load::start(cluster.api()?);
    load.run(Duration::from_secs(2)).await;
    for id in 1..=NODES {
        let took = cluster.node(id).terminate(TERMINATE_LIMIT)?;
        cluster.node(id).start()?;
        cluster.wait_ready().await?;
        println!("node {id} ended {:.2} s after SIGTERM and serves again", took.as_secs_f64());
        load.run(Duration::from_secs(1)).await;
    }
    println!("{}", load.slowest_write());
    let errors = load.api.errors();
    println!("{errors:#?}");
    let mut has_cut = false;
    for node in &cluster.nodes {
        has_cut |= std::fs::read_to_string(node.log_file())?.contains("connections were cut off");
    }
    for error in errors.keys().filter(|error| has_cut || *error != CLOSED) {
        ensure!(EXPECTED.iter().any(|expected| error.starts_with(expected)), "a client met: {error}");
    }
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_whole_cluster_on_the_same_data() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let load = Load::start(cluster.api()?);
    load.run(Duration::from_secs(3)).await;
    for id in 1..=NODES {
        cluster.node(id).terminate(TERMINATE_LIMIT)?;
    }
    for id in 1..=NODES {
        cluster.node(id).start()?;
    }
    cluster.wait_ready().await?;
    load.run(Duration::from_secs(2)).await;
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}
