//! A sticky queue is on the node that its worker polls, and follows the worker to another.
//!
//! The worker of these tests polls no normal queue after the first task of a run. So a task that
//! leaves its sticky queue fails a test.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use everlog_cluster_tests::{
    api::{Api, NAMESPACE, duration, execution, with_deadline},
    cluster::{Cluster, STABLE_LEADERS},
    unique::unique,
};
use everlog_proto::api::{
    common::v1::WorkflowType,
    enums::v1::TaskQueueKind,
    taskqueue::v1::{StickyExecutionAttributes, TaskQueue},
    workflowservice::v1::{
        DescribeTaskQueueRequest, DescribeWorkflowExecutionRequest, PollWorkflowTaskQueueRequest,
        RespondWorkflowTaskCompletedRequest, SignalWorkflowExecutionRequest,
        StartWorkflowExecutionRequest,
    },
};
use futures::future::try_join_all;

const IDENTITY: &str = "worker";
const MESSAGES: &str = "everlog_raft_link_messages_total";
const SHARDS: usize = 16;
/// Each has a workflow and a sticky queue. They are enough for every node to lead some of both.
const WORKERS: u64 = 24;
const STEPS: u64 = 5;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The shortest deadline that a poll may have, and some time for its way.
const SHORT_POLL: Duration = Duration::from_millis(2_500);
/// `REFRESH_AFTER` of `node/engine/src/sticky.rs`, in seconds.
const REFRESH_SECONDS: u64 = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_sticky_task_involves_only_the_leader_and_the_polled_node() -> Result<()> {
    let (cluster, api, workers) = spread_cluster().await?;
    let remote = led_elsewhere(&cluster, &api, &workers, 0).await?;
    ensure!((1..WORKERS).contains(&remote), "{remote} workflows have another leader");

    let began = Instant::now();
    let calls = sent(&cluster, "call").await?;
    let requests = sent(&cluster, "internal").await?;
    let offers = sent(&cluster, "one_way").await?;
    for _ in 0..STEPS {
        step_all(&api, &workers, 0).await?;
    }
    let calls = sent(&cluster, "call").await? - calls;
    let requests = sent(&cluster, "internal").await? - requests;
    let offers = sent(&cluster, "one_way").await? - offers;
    println!("{remote} x {STEPS} steps: {calls} calls, {requests} requests, {offers} offers");

    // The signal and the completion are forwarded, but no poll. The only other requests are the
    // offer and the start, and now and then two that ask for a host.
    let lookups_max = 2 * WORKERS * (1 + began.elapsed().as_secs() / REFRESH_SECONDS);
    ensure!(calls == 2 * remote * STEPS);
    ensure!(offers > 0 && requests + offers <= 2 * remote * STEPS + lookups_max);
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_sticky_queue_follows_its_worker() -> Result<()> {
    let (mut cluster, api, workers) = spread_cluster().await?;

    // A proxy sends each call to another node.
    for node in [1, 2, 0, 2, 1] {
        step_all(&api, &workers, node).await?;
    }

    // The workers stay at the second node. Each queue moves there while a task waits in it.
    let remote = led_elsewhere(&cluster, &api, &workers, 1).await?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let calls = sent(&cluster, "call").await?;
        step_all(&api, &workers, 1).await?;
        if sent(&cluster, "call").await? - calls == 2 * remote {
            break;
        }
        ensure!(Instant::now() < deadline, "polls are still forwarded");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    cluster.node(2).kill();
    wait_until_spread(&cluster, &[1, 3]).await?;
    try_join_all(workers.iter().map(|worker| worker.appear(&api, 2))).await?;
    step_all(&api, &workers, 2).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_poll_outlasts_the_graceful_stop_of_its_host() -> Result<()> {
    let (mut cluster, api, workers) = spread_cluster().await?;

    // These polls are forwarded to the first node, whose claims are recent.
    let calls = sent(&cluster, "call").await?;
    let polls = workers.iter().map(|worker| worker.work(&api, 1, worker.sticky_queue()));
    let stop_and_signal = async {
        let deadline = Instant::now() + TIMEOUT;
        while sent(&cluster, "call").await? < calls + WORKERS {
            ensure!(Instant::now() < deadline, "the polls are not forwarded");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        tokio::task::block_in_place(|| cluster.node(1).terminate(TIMEOUT))?;
        wait_until_spread(&cluster, &[2, 3]).await?;
        try_join_all(workers.iter().map(|worker| worker.signal(&api, 2))).await
    };
    tokio::try_join!(try_join_all(polls), stop_and_signal)?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn every_node_lists_the_poller_of_a_sticky_queue() -> Result<()> {
    let (cluster, api, workers) = spread_cluster().await?;

    for node in [1, 2, 0] {
        for worker in &workers {
            let request = DescribeTaskQueueRequest {
                namespace: NAMESPACE.into(),
                task_queue: Some(worker.sticky_queue()),
                ..Default::default()
            };
            let described =
                api.node(node).describe_task_queue(with_deadline(request, TIMEOUT)).await?;
            let pollers = described.into_inner().pollers;
            ensure!(pollers.iter().map(|it| &it.identity).eq([IDENTITY]), "{node}: {pollers:?}");
        }
    }
    cluster.passed()
}

/// Three nodes with spread leaders, and workers that have polled the first.
async fn spread_cluster() -> Result<(Cluster, Api, Vec<Worker>)> {
    let shards = format!("raft.shards={SHARDS}");
    let cluster = Cluster::start_with(&[&STABLE_LEADERS[..], &[&shards]].concat()).await?;
    wait_until_spread(&cluster, &[1, 2, 3]).await?;
    let api = cluster.api()?;

    let workers: Vec<_> = (0..WORKERS).map(|_| Worker { name: unique("worker") }).collect();
    try_join_all(workers.iter().map(|worker| worker.start_workflow(&api))).await?;
    try_join_all(workers.iter().map(|worker| worker.appear(&api, 0))).await?;
    Ok((cluster, api, workers))
}

/// Waits until these nodes lead all shards, in equal shares. No leader moves after that.
async fn wait_until_spread(cluster: &Cluster, nodes: &[usize]) -> Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let leaders = cluster.leaders().await;
        let counts = nodes.iter().map(|node| leaders.values().filter(|it| *it == node).count());
        let share = SHARDS / nodes.len();
        if counts.clone().sum::<usize>() == SHARDS
            && counts.clone().all(|count| (share..=SHARDS.div_ceil(nodes.len())).contains(&count))
        {
            return Ok(());
        }

        ensure!(Instant::now() < deadline, "the leaders are not spread: {leaders:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn step_all(api: &Api, workers: &[Worker], node: usize) -> Result<()> {
    try_join_all(workers.iter().map(|worker| worker.step(api, node))).await.map(drop)
}

/// The number of workflows whose calls a node forwards.
async fn led_elsewhere(
    cluster: &Cluster,
    api: &Api,
    workers: &[Worker],
    node: usize,
) -> Result<u64> {
    let before = sent(cluster, "call").await?;
    for worker in workers {
        let request = DescribeWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            execution: Some(execution(&worker.name, "")),
        };
        api.node(node).describe_workflow_execution(with_deadline(request, TIMEOUT)).await?;
    }
    Ok(sent(cluster, "call").await? - before)
}

async fn sent(cluster: &Cluster, kind: &str) -> Result<u64> {
    cluster.total(MESSAGES, &format!("\"{kind}\"")).await
}

/// A worker with one workflow. Its name is also that of the workflow and of its normal queue.
struct Worker {
    name: String,
}

impl Worker {
    fn normal_queue(&self) -> TaskQueue {
        TaskQueue { name: self.name.clone(), ..Default::default() }
    }

    fn sticky_queue(&self) -> TaskQueue {
        TaskQueue {
            name: format!("sticky-{}", self.name),
            kind: TaskQueueKind::Sticky.into(),
            normal_name: self.name.clone(),
        }
    }

    /// Starts the workflow, and completes its first task.
    async fn start_workflow(&self, api: &Api) -> Result<()> {
        let request = StartWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_id: self.name.clone(),
            workflow_type: Some(WorkflowType { name: "listen".into() }),
            task_queue: Some(self.normal_queue()),
            ..Default::default()
        };
        api.node(0).start_workflow_execution(with_deadline(request, TIMEOUT)).await?;
        self.work(api, 0, self.normal_queue()).await
    }

    /// Polls the empty sticky queue, which accepts tasks only after that.
    async fn appear(&self, api: &Api, node: usize) -> Result<()> {
        poll(api, node, self.sticky_queue(), SHORT_POLL).await.map(drop)
    }

    /// Signals the workflow, and completes the task that this causes.
    async fn step(&self, api: &Api, node: usize) -> Result<()> {
        self.signal(api, node).await?;
        self.work(api, node, self.sticky_queue()).await
    }

    async fn signal(&self, api: &Api, node: usize) -> Result<()> {
        let request = SignalWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: Some(execution(&self.name, "")),
            signal_name: "next".into(),
            ..Default::default()
        };
        api.node(node).signal_workflow_execution(with_deadline(request, TIMEOUT)).await?;
        Ok(())
    }

    async fn work(&self, api: &Api, node: usize, queue: TaskQueue) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let mut task_token = Vec::new();
        // A poll returns empty when its queue moves.
        while task_token.is_empty() {
            ensure!(Instant::now() < deadline, "{} gets no task", queue.name);
            task_token = poll(api, node, queue.clone(), TIMEOUT).await?;
        }

        let request = RespondWorkflowTaskCompletedRequest {
            namespace: NAMESPACE.into(),
            task_token,
            sticky_attributes: Some(StickyExecutionAttributes {
                worker_task_queue: Some(self.sticky_queue()),
                schedule_to_start_timeout: Some(duration(Duration::from_hours(1))),
            }),
            ..Default::default()
        };
        api.node(node).respond_workflow_task_completed(with_deadline(request, TIMEOUT)).await?;
        Ok(())
    }
}

/// Returns the token of a task, which is empty if there was none.
async fn poll(api: &Api, node: usize, queue: TaskQueue, timeout: Duration) -> Result<Vec<u8>> {
    let request = PollWorkflowTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: Some(queue),
        identity: IDENTITY.into(),
        ..Default::default()
    };
    let response = api.node(node).poll_workflow_task_queue(with_deadline(request, timeout)).await?;
    Ok(response.into_inner().task_token)
}
