//! A retention that is shortened reaches the runs that closed before, and no others.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::{NAMESPACE, duration, execution},
    cluster::Cluster,
    mix::{client::Client, verdict::list},
};
use everlog_proto::api::{
    namespace::v1::NamespaceConfig,
    workflowservice::v1::{TerminateWorkflowExecutionRequest, UpdateNamespaceRequest},
};

/// More than a page of a sweep.
const CLOSED: usize = 120;
const A_WHILE: Duration = Duration::from_secs(3);
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shorter_retention_reaches_closed_runs() -> Result<()> {
    let settings =
        ["raft.shards=2", "raft.balance_ms=0", "dynamic.\"system.namespaceMinRetentionLocal\"='1s'"];
    let cluster = Cluster::start_with(&settings).await?;
    let (api, client) = (cluster.api()?, Client::new(cluster.api()?, "kept", 0));
    client.start("waits", "kept-open", "").await?;
    for id in (0..CLOSED).map(|number| format!("kept-{number}")) {
        client.start("waits", &id, "").await?;
        let (namespace, workflow_execution) = (NAMESPACE.into(), Some(execution(&id, "")));
        let request =
            TerminateWorkflowExecutionRequest { namespace, workflow_execution, ..Default::default() };
        api.node(0).terminate_workflow_execution(request).await?;
    }
    for (seconds, left) in [(3_600, CLOSED + 1), (1, 1)] {
        let retention = Some(duration(Duration::from_secs(seconds)));
        let config =
            Some(NamespaceConfig { workflow_execution_retention_ttl: retention, ..Default::default() });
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
            ensure!(began.elapsed() < PATIENCE, "a retention of {seconds} s leaves {} runs", found.len());
        }
    }
    cluster.passed()
}
