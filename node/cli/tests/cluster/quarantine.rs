//! Quarantining, releasing and removing a workflow, without affecting other workflows.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    api::{Answer, Api, NAMESPACE, execution},
    cluster::{
        Cluster,
        admin::{self, compare_replicas, run},
    },
};
use everlog_proto::api::{
    common::v1::WorkflowType,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest},
};
use tonic::Code;

const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_workflow_is_quarantined_released_and_removed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let api = cluster.api()?;
    start(&api, "broken").await?;
    start(&api, "sound").await?;

    let listed = run(&cluster, &["quarantine", "add", "--workflow", "broken"]).await?;
    ensure!(listed.contains("workflow \"broken\""), "{listed}");
    let rejected = signal(&api, "broken").await;
    ensure!(rejected == Err(Code::FailedPrecondition), "{rejected:?}");
    ensure!(signal(&api, "sound").await.is_ok(), "the other workflow is affected");
    compare_replicas(&cluster).await?;

    // Without leaders, a node lists what it knows and warns that the list may be incomplete.
    for node in 2..=3 {
        cluster.node(node).kill();
    }
    let listed = run(&cluster, &["quarantine"]).await?;
    ensure!(listed.contains("workflow \"broken\""), "{listed}");
    ensure!(listed.contains("shard 0: its leader did not reply"), "{listed}");
    let released = run(&cluster, &["quarantine", "release", "--workflow", "sound"]).await;
    admin::rejected(released, "is not known to be quarantined")?;

    // The quarantine survives a restart of all nodes.
    cluster.node(1).kill();
    for node in 1..=3 {
        cluster.node(node).start()?;
    }
    cluster.wait_ready().await?;
    let rejected = signal(&api, "broken").await;
    ensure!(rejected == Err(Code::FailedPrecondition), "{rejected:?}");

    run(&cluster, &["quarantine", "release", "--workflow", "broken"]).await?;
    ensure!(signal(&api, "broken").await.is_ok(), "the released workflow rejects signals");

    run(&cluster, &["quarantine", "add", "--workflow", "broken"]).await?;
    let listed = run(&cluster, &["quarantine", "remove", "--workflow", "broken"]).await?;
    ensure!(listed.contains("nothing is quarantined"), "{listed}");
    let gone = signal(&api, "broken").await;
    ensure!(gone == Err(Code::NotFound), "{gone:?}");
    start(&api, "broken").await.context("its id is free")?;
    compare_replicas(&cluster).await?;
    cluster.passed()
}

async fn start(api: &Api, id: &str) -> Result<()> {
    let request = StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: id.into(),
        workflow_type: Some(WorkflowType { name: "waits".into() }),
        task_queue: Some(TaskQueue { name: "nobody".into(), ..Default::default() }),
        request_id: format!("start-{id}"),
        ..Default::default()
    };
    let answer = api.retry(0, Instant::now() + TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.start_workflow_execution(request).await }
    });
    match answer.await {
        Answer::Done(_) => Ok(()),
        other => anyhow::bail!("{id} is not started: {other:?}"),
    }
}

/// Sends a signal. The error is the code with which it was rejected.
async fn signal(api: &Api, id: &str) -> Result<(), Code> {
    let request = SignalWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution(id, "")),
        signal_name: "hello".into(),
        ..Default::default()
    };
    let answer = api.retry(0, Instant::now() + TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.signal_workflow_execution(request).await }
    });
    match answer.await {
        Answer::Done(_) => Ok(()),
        Answer::Rejected(status) | Answer::Unknown(_, status) => Err(status.code()),
    }
}
