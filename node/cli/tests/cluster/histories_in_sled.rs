//! From the first checkpoint on, every member has the events of open and closed runs in sled.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    api::{self, NAMESPACE, execution},
    cluster::{Cluster, NODES, admin},
    mix::client::Client,
    stored,
};
use everlog_proto::api::{
    history::v1::History, workflowservice::v1::TerminateWorkflowExecutionRequest,
};
use prost::Message as _;

const WORKFLOWS: usize = 6;
const SECRET: &str = "a confidential input";
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The server's default, which the harness lowers.
const DEFAULT_CHECKPOINT: &str = "store.checkpoint_bytes=33554432";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_sled_finds_the_events_on_every_member() -> Result<()> {
    let mut cluster = Cluster::start_with(&[DEFAULT_CHECKPOINT]).await?;
    let (ids, _) = run_and_stop(&mut cluster).await?;

    // An open run gets older: its next piece also has a copy in an SSTable.
    (1..=NODES).try_for_each(|id| cluster.node(id).start())?;
    cluster.wait_ready().await?;
    Client::new(cluster.api()?, "aged", 1).signal(&ids[1], 2).await?;
    let events = histories(&cluster, &ids).await?;
    stop(&mut cluster).await?;

    for node in &cluster.nodes {
        let blocks = stored::blocks(&node.data_dir())?;
        let content =
            blocks.iter().map(|block| stored::decompress(block)).collect::<Option<Vec<_>>>();
        // Concatenated rows are a `History` message.
        let found = History::decode(&content.context("a block is corrupt")?.concat()[..])?.events;
        for event in &events.events {
            ensure!(found.contains(event), "node {} lacks {event:?}", node.id);
        }
    }
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn with_encryption_sled_has_the_events_but_no_plaintext() -> Result<()> {
    let keys = tempfile::NamedTempFile::new()?;
    fs::write(keys.path(), format!("{}=\n", "A".repeat(43)))?;
    let key_file = format!("encryption.key_file='{}'", keys.path().display());
    let mut cluster = Cluster::start_with(&[DEFAULT_CHECKPOINT, &key_file]).await?;
    let (ids, events) = run_and_stop(&mut cluster).await?;
    for node in &cluster.nodes {
        let blocks = stored::blocks(&node.data_dir())?;
        ensure!(!blocks.is_empty(), "node {} has nothing in sled", node.id);
        ensure!(
            blocks.iter().all(|block| stored::decompress(block).is_none()),
            "a block is readable"
        );
        ensure!(
            !blocks.concat().windows(SECRET.len()).any(|part| part == SECRET.as_bytes()),
            "it shows"
        );
    }
    (1..=NODES).try_for_each(|id| cluster.node(id).start())?;
    cluster.wait_ready().await?;
    ensure!(histories(&cluster, &ids).await? == events, "the histories have changed");
    cluster.passed()
}

/// Starts some workflows and terminates half of them. Then stops the nodes, each of which takes a
/// checkpoint. Returns the ids and all events.
async fn run_and_stop(cluster: &mut Cluster) -> Result<(Vec<String>, History)> {
    let client = Client::new(cluster.api()?, "sled", 0);
    let ids: Vec<String> = (0..WORKFLOWS).map(|_| client.id()).collect();
    for (number, id) in ids.iter().enumerate() {
        client.start("waits", id, SECRET).await?;
        client.signal(id, 1).await?;
        if number % 2 == 0 {
            let (namespace, workflow_execution) = (NAMESPACE.into(), Some(execution(id, "")));
            let request = TerminateWorkflowExecutionRequest {
                namespace,
                workflow_execution,
                ..Default::default()
            };
            let terminate = |mut node: api::Client, request| async move {
                node.terminate_workflow_execution(request).await
            };
            // A repeated call is rejected. The number of events shows that one has succeeded.
            drop(client.call(&request, terminate).await);
        }
    }
    let events = histories(cluster, &ids).await?;
    ensure!(events.events.len() == WORKFLOWS * 3 + WORKFLOWS / 2, "{} events", events.events.len());
    stop(cluster).await?;
    Ok((ids, events))
}

async fn stop(cluster: &mut Cluster) -> Result<()> {
    admin::compare_replicas(cluster).await?;
    for id in 1..=NODES {
        cluster.node(id).terminate(STOP_TIMEOUT)?;
    }
    Ok(())
}

async fn histories(cluster: &Cluster, ids: &[String]) -> Result<History> {
    let (client, mut all) = (Client::new(cluster.api()?, "sled", 0), History::default());
    for id in ids {
        all.events.extend(client.history(id, "").await?);
    }
    Ok(all)
}
