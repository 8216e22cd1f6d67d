//! SDKs wait for their polls to return when they stop. `ShutdownWorker` completes all of them, on
//! every node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    api::{Api, NAMESPACE, limited, with_deadline},
    cluster::Cluster,
};
use everlog_proto::api::{
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{PollActivityTaskQueueRequest, ShutdownWorkerRequest},
};
use futures::future::try_join_all;

/// Enough for every node to own some.
const QUEUES: usize = 12;
/// Without the shutdown, a poll takes a minute.
const POLL_TIMEOUT: Duration = Duration::from_secs(70);
const ENDED_WITHIN: Duration = Duration::from_secs(40);
const WORKER: &str = "stops";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn completes_polls_on_all_queues_and_nodes_including_late_ones() -> Result<()> {
    let cluster = Cluster::start_with(&[]).await?;
    let api = cluster.api()?;
    let shutdown = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let request = &ShutdownWorkerRequest {
            namespace: NAMESPACE.into(),
            task_queue: "queue-0".into(),
            worker_instance_key: WORKER.into(),
            ..Default::default()
        };
        let deadline = Instant::now() + ENDED_WITHIN;
        api.read(0, deadline, |mut node| async move { node.shutdown_worker(request.clone()).await })
            .await
    };
    futures::future::try_join(polls(&api, 0), shutdown).await?;
    polls(&api, QUEUES).await?;
    cluster.passed()
}

async fn polls(api: &Api, first: usize) -> Result<()> {
    let all = try_join_all((first..first + QUEUES).map(|queue| poll(api, queue)));
    tokio::time::timeout(ENDED_WITHIN, all).await.context("polls did not end")?.map(drop)
}

async fn poll(api: &Api, queue: usize) -> Result<()> {
    let request = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: Some(TaskQueue { name: format!("queue-{queue}"), ..Default::default() }),
        worker_instance_key: WORKER.into(),
        ..Default::default()
    };
    let mut node = api.node(queue);
    let task =
        limited(POLL_TIMEOUT, node.poll_activity_task_queue(with_deadline(request, POLL_TIMEOUT)))
            .await?;
    ensure!(task.get_ref().task_token.is_empty(), "received a task that was never scheduled");
    Ok(())
}
