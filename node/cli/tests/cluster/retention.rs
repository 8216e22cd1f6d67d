//! A shortened retention applies to runs that are already closed, and no others. Their disk space
//! is freed.

use std::{
    hash::{BuildHasher, RandomState},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::{NAMESPACE, duration, execution},
    cluster::Cluster,
    mix::{checker::list, client::Client},
    wait::until,
};
use everlog_proto::api::{
    namespace::v1::NamespaceConfig,
    workflowservice::v1::{TerminateWorkflowExecutionRequest, UpdateNamespaceRequest},
};

/// More than a page of a sweep.
const CLOSED: usize = 120;
const INPUT_BYTES: usize = 256 << 10;
const A_WHILE: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_shorter_retention_reaches_closed_runs() -> Result<()> {
    let settings = [
        "raft.shards=2",
        "store.checkpoint_seconds=2",
        "store.ballast_bytes=0",
        "dynamic.\"system.namespaceMinRetentionLocal\"='1s'",
        "dynamic.\"retention.applyToClosedWorkflows\"=true",
    ];
    let mut cluster = Cluster::start_with(&settings).await?;
    let (api, client) = (cluster.api()?, Client::new(cluster.api()?, "kept", 0));
    client.start("waits", "kept-open", "").await?;
    let random = RandomState::new();
    for id in (0..CLOSED).map(|number| format!("kept-{number}")) {
        let noise: String = (0..INPUT_BYTES / 16)
            .map(|it| format!("{:016x}", random.hash_one((&id, it))))
            .collect();
        client.start("waits", &id, &noise).await?;
        let (namespace, workflow_execution) = (NAMESPACE.into(), Some(execution(&id, "")));
        let request = TerminateWorkflowExecutionRequest {
            namespace,
            workflow_execution,
            ..Default::default()
        };
        api.node(0).terminate_workflow_execution(request).await?;
    }
    let data = cluster.node(2).data_dir();
    let full = bytes(&data);
    for (seconds, left) in [(3_600, CLOSED + 1), (1, 1)] {
        let retention = Some(duration(Duration::from_secs(seconds)));
        let config = Some(NamespaceConfig {
            workflow_execution_retention_ttl: retention,
            ..Default::default()
        });
        api.node(1)
            .update_namespace(UpdateNamespaceRequest {
                namespace: NAMESPACE.into(),
                config,
                ..Default::default()
            })
            .await?;
        let began = Instant::now();
        loop {
            tokio::time::sleep(A_WHILE).await;
            let found = list(&api, "kept-").await?;
            if found.len() == left && found.contains("kept-open") {
                break;
            }
            ensure!(
                began.elapsed() < TIMEOUT,
                "a retention of {seconds} s leaves {} runs",
                found.len()
            );
        }
    }
    until("a tenth of the bytes is left", async || Ok(bytes(&data) <= full / 10)).await?;
    println!("{full} bytes have become {}", bytes(&data));
    (1..=3).for_each(|id| cluster.node(id).kill());
    (1..=3).try_for_each(|id| cluster.node(id).start())?;
    cluster.wait_ready().await?;
    ensure!(list(&api, "kept-").await?.len() == 1);
    cluster.passed()
}

fn bytes(path: &Path) -> u64 {
    match path.read_dir() {
        Ok(files) => files.flatten().map(|file| bytes(&file.path())).sum(),
        Err(_) => path.metadata().map_or(0, |about| about.len()),
    }
}
