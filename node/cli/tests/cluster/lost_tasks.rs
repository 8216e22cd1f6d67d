//! Nodes fail while activities are dispatched. Unless the polled node dies just then, each activity
//! reaches exactly one worker, although it has a single attempt and a very long timeout.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use everlog_cluster_tests::{
    api::{Api, NAMESPACE, duration, with_deadline},
    cluster::Cluster,
};
use everlog_proto::api::{
    common::v1::{ActivityType, RetryPolicy},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{PollActivityTaskQueueRequest, StartActivityExecutionRequest},
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};

/// Enough for every node to own some.
const QUEUES: usize = 24;
const BETWEEN: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn no_task_is_lost_while_the_polled_node_lives() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let (api, stop) = (Arc::new(cluster.api()?), Arc::new(AtomicBool::new(false)));
    let (received, mut tasks) = mpsc::unbounded_channel();
    let (mut starters, mut workers) = (JoinSet::new(), JoinSet::new());
    for queue in 0..QUEUES {
        let queue = TaskQueue { name: format!("queue-{queue}"), ..Default::default() };
        workers.spawn(poll(api.clone(), 0, queue.clone(), received.clone()));
        workers.spawn(poll(api.clone(), 0, queue.clone(), received.clone()));
        starters.spawn(start(api.clone(), queue, stop.clone()));
    }
    for id in [2, 3] {
        sleep(BETWEEN).await;
        cluster.node(id).kill();
        sleep(BETWEEN).await;
        cluster.node(id).start()?;
        cluster.wait_ready().await?;
    }
    stop.store(true, Ordering::Relaxed);
    let mut open = BTreeSet::new();
    for started in starters.join_all().await {
        open.extend(started?);
    }
    println!("{} activities were started", open.len());
    receive_once(open, &mut tasks).await?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn the_polls_of_a_silent_node_get_no_task() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.wait_balanced().await?;
    let api = Arc::new(cluster.api()?);
    let queue = |number: usize| TaskQueue { name: format!("queue-{number}"), ..Default::default() };
    let queues = Vec::from_iter((0..QUEUES).map(queue));
    let (received, mut tasks) = mpsc::unbounded_channel();
    let mut workers = JoinSet::new();

    // These polls are the oldest, and so the first to be served.
    for queue in &queues {
        workers.spawn(poll(api.clone(), 2, queue.clone(), received.clone()));
    }
    sleep(BETWEEN).await;
    cluster.node(3).suspend()?;
    sleep(BETWEEN).await;

    let mut open = BTreeSet::new();
    for queue in &queues {
        workers.spawn(poll(api.clone(), 0, queue.clone(), received.clone()));
        start_one(&api, queue, &queue.name).await?;
        open.insert(queue.name.clone());
    }
    receive_once(open, &mut tasks).await?;
    cluster.node(3).resume()?;
    cluster.passed()
}

/// Waits until workers have received these activities.
async fn receive_once(
    mut open: BTreeSet<String>,
    tasks: &mut mpsc::UnboundedReceiver<String>,
) -> Result<()> {
    while !open.is_empty() {
        let id = timeout(TIMEOUT, tasks.recv()).await.ok().flatten();
        let id = id.with_context(|| format!("these never reached a worker: {open:?}"))?;
        ensure!(open.remove(&id), "{id} was dispatched twice");
    }
    ensure!(tasks.is_empty(), "one was dispatched twice");
    Ok(())
}

/// Starts activities sequentially and returns their ids.
async fn start(api: Arc<Api>, queue: TaskQueue, stop: Arc<AtomicBool>) -> Result<Vec<String>> {
    let mut started = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let id = format!("{}-{}", queue.name, started.len());
        start_one(&api, &queue, &id).await?;
        started.push(id);
    }
    Ok(started)
}

async fn start_one(api: &Api, queue: &TaskQueue, id: &str) -> Result<()> {
    let request = &StartActivityExecutionRequest {
        namespace: NAMESPACE.into(),
        activity_id: id.into(),
        request_id: id.into(),
        activity_type: Some(ActivityType { name: "work".into() }),
        task_queue: Some(queue.clone()),
        start_to_close_timeout: Some(duration(Duration::from_hours(1))),
        retry_policy: Some(RetryPolicy { maximum_attempts: 1, ..Default::default() }),
        ..Default::default()
    };
    api.read(0, Instant::now() + TIMEOUT, |mut node| async move {
        node.start_activity_execution(request.clone()).await
    })
    .await?;
    Ok(())
}

/// Polls the node with this index, and reports the id of each task.
async fn poll(
    api: Arc<Api>,
    node: usize,
    queue: TaskQueue,
    received: mpsc::UnboundedSender<String>,
) {
    let request = PollActivityTaskQueueRequest {
        namespace: NAMESPACE.into(),
        task_queue: Some(queue),
        ..Default::default()
    };
    loop {
        match api.node(node).poll_activity_task_queue(with_deadline(request.clone(), TIMEOUT)).await
        {
            Ok(task) if !task.get_ref().task_token.is_empty() => {
                drop(received.send(task.into_inner().activity_id))
            }
            _ => sleep(Duration::from_millis(50)).await,
        }
    }
}
