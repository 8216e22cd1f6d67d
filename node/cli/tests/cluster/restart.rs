//! A rolling restart with SIGTERM, and the errors that clients may get meanwhile.

use std::time::Duration;

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::NOT_PROCESSED,
    cluster::{Cluster, NODES},
    scenario::Load,
};

/// Time for a node to transfer leadership, complete its polls, flush and exit.
const TERMINATE_LIMIT: Duration = Duration::from_secs(60);

/// Errors that a client may get while its node shuts down gracefully. It retries all of them.
const EXPECTED: [&str; 6] = [
    "Unavailable",
    NOT_PROCESSED,
    // From the client library, for a call that was not yet sent when the connection closed.
    "Cancelled: operation was canceled",
    // Completions that were retried because the first reply was lost.
    "NotFound: Workflow task not found",
    "NotFound: invalid activityID",
    // The same for a task that closed its workflow. The checker notices a wrongly rejected signal.
    "NotFound: workflow execution already completed",
];
/// The error for a call on a connection that was closing gracefully, and also for one that was
/// dropped. Only the node's log distinguishes them.
const CLOSED: &str = "Unknown: transport error";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn one_node_after_the_other() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let load = Load::start(cluster.api()?);
    load.run(Duration::from_secs(2)).await;
    for id in 1..=NODES {
        let took = cluster.node(id).terminate(TERMINATE_LIMIT)?;
        cluster.node(id).start()?;
        cluster.wait_ready().await?;
        println!("node {id} exited {:.2} s after SIGTERM and serves again", took.as_secs_f64());
        load.run(Duration::from_secs(1)).await;
    }
    println!("{}", load.slowest_write());
    let errors = load.api.errors();
    println!("{errors:#?}");
    let mut has_cut = false;
    for node in &cluster.nodes {
        has_cut |=
            std::fs::read_to_string(node.log_file())?.contains("timed out draining connections");
    }
    for error in errors.keys().filter(|error| has_cut || *error != CLOSED) {
        ensure!(
            EXPECTED.iter().any(|expected| error.starts_with(expected)),
            "a client met: {error}"
        );
    }
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}
