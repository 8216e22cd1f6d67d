//! Long polls do not block other calls, neither on a client's connection nor on one between nodes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    api::{Api, Client, NAMESPACE, with_deadline},
    cluster::Cluster,
};
use everlog_proto::api::{
    enums::v1::TaskQueueType,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{DescribeTaskQueueRequest, PollActivityTaskQueueRequest},
};
use tokio::task::JoinSet;

/// Polls per node, all for one queue. HTTP/2 libraries default to 100 to 200 concurrent streams.
const POLLS: usize = 300;
const POLL_TIMEOUT: Duration = Duration::from_secs(70);
/// Shorter than a poll, so that no poll expires and frees a stream.
const TIMEOUT: Duration = Duration::from_secs(35);

/// A new cluster is still balancing its leaders, so the polls must also follow their queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn all_reach_their_queue_and_other_calls_pass_them() -> Result<()> {
    let cluster = Cluster::start().await?;
    let api = cluster.api()?;
    let (mut workers, all) = (JoinSet::new(), POLLS * api.nodes());
    for worker in 0..all {
        workers.spawn(keep_polling(api.clone(), worker));
    }
    let deadline = Instant::now() + TIMEOUT;
    for node in 0..api.nodes() {
        loop {
            let seen = pollers(&api, node, deadline).await.context("polls block another call")?;
            if seen == all {
                break;
            }
            ensure!(Instant::now() < deadline, "the queue has {seen} of {all} pollers");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    workers.shutdown().await;
    cluster.passed()
}

fn queue() -> Option<TaskQueue> {
    Some(TaskQueue { name: "crowded".into(), ..Default::default() })
}

async fn keep_polling(api: Api, worker: usize) {
    let request = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(),
        identity: format!("worker-{worker}"),
        ..Default::default()
    };
    loop {
        let _ = api
            .node(worker)
            .poll_activity_task_queue(with_deadline(request.clone(), POLL_TIMEOUT))
            .await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn pollers(api: &Api, node: usize, deadline: Instant) -> Result<usize> {
    let request = &DescribeTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: queue(),
        task_queue_type: TaskQueueType::Activity.into(),
        ..Default::default()
    };
    let describe =
        |mut node: Client| async move { node.describe_task_queue(request.clone()).await };
    Ok(api.read(node, deadline, describe).await?.pollers.len())
}
