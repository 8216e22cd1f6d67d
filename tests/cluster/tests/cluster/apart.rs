//! What an operator does with a workflow that is to be out of service: it costs nobody else anything.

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

const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_workflow_is_set_apart_released_and_removed() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let api = cluster.api()?;
    start(&api, "broken").await?;
    start(&api, "sound").await?;

    let listed = run(&cluster, &["apart", "set", "--workflow", "broken"]).await?;
    ensure!(listed.contains("workflow \"broken\""), "{listed}");
    let rejected = signal(&api, "broken").await;
    ensure!(rejected == Err(Code::FailedPrecondition), "{rejected:?}");
    ensure!(signal(&api, "sound").await.is_ok(), "the other one goes on");
    compare_replicas(&cluster).await?;

    // A node without leaders tells what it knows, and that this may not be all.
    for node in 2..=3 {
        cluster.node(node).kill();
    }
    let listed = run(&cluster, &["apart"]).await?;
    ensure!(listed.contains("workflow \"broken\""), "{listed}");
    ensure!(listed.contains("shard 0: no leader answers"), "{listed}");
    let released = run(&cluster, &["apart", "release", "--workflow", "sound"]).await;
    admin::rejected(released, "is not known to be set apart")?;

    // Also after a start of all nodes.
    cluster.node(1).kill();
    for node in 1..=3 {
        cluster.node(node).start()?;
    }
    cluster.wait_ready().await?;
    let rejected = signal(&api, "broken").await;
    ensure!(rejected == Err(Code::FailedPrecondition), "{rejected:?}");

    run(&cluster, &["apart", "release", "--workflow", "broken"]).await?;
    ensure!(signal(&api, "broken").await.is_ok(), "it goes on");

    run(&cluster, &["apart", "set", "--workflow", "broken"]).await?;
    let listed = run(&cluster, &["apart", "remove", "--workflow", "broken"]).await?;
    ensure!(listed.contains("nothing is set apart"), "{listed}");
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
    let answer = api.persist(0, Instant::now() + TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.start_workflow_execution(request).await }
    });
    match answer.await {
        Answer::Done(_) => Ok(()),
        other => anyhow::bail!("{id} is not started: {other:?}"),
    }
}

/// What a signal is rejected with, if it is.
async fn signal(api: &Api, id: &str) -> Result<(), Code> {
    let request = SignalWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(execution(id, "")),
        signal_name: "hello".into(),
        ..Default::default()
    };
    let answer = api.persist(0, Instant::now() + TIMEOUT, |mut client| {
        let request = request.clone();
        async move { client.signal_workflow_execution(request).await }
    });
    match answer.await {
        Answer::Done(_) => Ok(()),
        Answer::Rejected(status) | Answer::Unknown(_, status) => Err(status.code()),
    }
}
