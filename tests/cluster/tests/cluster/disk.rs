//! A full disk: the node says so and ends, the others go on, and when there is room again nothing is missing. Before
//! all of them are full, no new work is taken.

use std::{
    process::{Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use everlog_cluster_tests::{
    api::{Api, NAMESPACE},
    cluster::{Cluster, SmallDisk, admin, binary, small_disk},
    scenario::Load,
    unique::unique,
};
use everlog_proto::api::{
    common::v1::{WorkflowExecution, WorkflowType},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{StartWorkflowExecutionRequest, TerminateWorkflowExecutionRequest},
};
use tonic::{Code, Status};

/// Small segments of the log, so that the disk is soon needed for a new one.
const SEGMENT: &str = "store.segment_bytes=1048576";
const DISK_BYTES: u64 = 64 << 20;
const SHARED_DISK_BYTES: u64 = 256 << 20;
/// What is left when the load begins.
const LEFT_BYTES: u64 = 128 << 10;
/// The node waits a while for room before it gives up, and the load needs some time to fill a segment.
const FULL_LIMIT: Duration = Duration::from_secs(90);
const REJECTION_LIMIT: Duration = Duration::from_secs(40);
const AFTER: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_three() -> Result<()> {
    let Some(disk) = disk(DISK_BYTES)? else { return Ok(()) };
    let full = 3;
    let mut cluster = Cluster::start_on_disk(&[full], disk.path(), &[SEGMENT]).await?;
    cluster.wait_spread().await?;
    let load = Load::start(cluster.api()?);
    load.run(Duration::from_secs(2)).await;
    disk.fill(LEFT_BYTES)?;
    let filled = Instant::now();
    let status = ended(&mut cluster, full).await?;
    println!("{:.1} s after its disk was filled node {full} ended: {status}", filled.elapsed().as_secs_f64());
    println!("{}", cluster.node(full).log_tail());
    ensure!(status.code().is_some_and(|code| code != 0), "it ended with {status}");
    let log = cluster.node(full).log_tail();
    ensure!(log.contains("no room is left on the disk"), "it does not say why");
    ensure!(!log.contains("damaged"), "nothing is damaged");
    let errors = std::fs::read_to_string(cluster.node(full).log_file())?.matches("ERROR").count();
    ensure!(errors <= 10, "one full disk wrote {errors} errors");
    let before = load.recorder.operations().len();
    load.run(AFTER).await;
    ensure!(load.recorder.operations().len() > before, "the others do not go on");

    disk.make_room()?;
    cluster.node(full).kill();
    cluster.node(full).start()?;
    cluster.wait_ready().await?;
    load.run(AFTER).await;
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

/// Nodes of one size are full at the same time. Before that, they take no new work.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_that_are_nearly_full() -> Result<()> {
    let Some(disk) = disk(SHARED_DISK_BYTES)? else { return Ok(()) };
    let mut cluster = Cluster::start_on_disk(&[1, 2, 3], disk.path(), &[SEGMENT]).await?;
    let api = cluster.api()?;
    let before = unique("before");
    start(&api, &before).await?;
    disk.fill(SHARED_DISK_BYTES / 20)?;
    let rejected = until(async || start(&api, &unique("more")).await.err()).await?;
    ensure!(rejected.code() == Code::ResourceExhausted, "it is rejected with {rejected}");
    ensure!(rejected.message().contains("nearly full"), "it does not say why: {rejected}");
    let status = admin::run(&cluster, &["status"]).await;
    admin::rejected(status, "new work is rejected")?;
    let terminate = TerminateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(WorkflowExecution { workflow_id: before, run_id: String::new() }),
        ..Default::default()
    };
    api.node(0).terminate_workflow_execution(terminate).await?;
    cluster.wait_ready().await?;
    disk.make_room()?;
    until(async || start(&api, &unique("after")).await.ok()).await?;
    cluster.passed()
}

async fn start(api: &Api, workflow_id: &str) -> Result<(), Status> {
    let start = StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: workflow_id.to_owned(),
        request_id: unique("request"),
        workflow_type: Some(WorkflowType { name: "waits".into() }),
        task_queue: Some(TaskQueue { name: "nobody".into(), ..Default::default() }),
        ..Default::default()
    };
    api.node(0).start_workflow_execution(start).await.map(drop)
}

async fn until<T>(look: impl AsyncFn() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + REJECTION_LIMIT;
    loop {
        if let Some(found) = look().await {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "nothing changed for {REJECTION_LIMIT:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_starts_on_a_full_disk() -> Result<()> {
    let Some(disk) = disk(DISK_BYTES)? else { return Ok(()) };
    disk.fill(LEFT_BYTES)?;
    let mut child = Command::new(binary()?)
        .args(["server", "--bootstrap-expect", "1", "--data-dir"])
        .arg(disk.path().join("data"))
        .args(
            ["api", "peer", "metrics"]
                .iter()
                .flat_map(|port| ["--set".into(), format!("{port}.listen=\"127.0.0.1:0\"")]),
        )
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let deadline = Instant::now() + REJECTION_LIMIT;
    while child.try_wait()?.is_none() {
        if Instant::now() > deadline {
            child.kill()?;
            bail!("it goes on without room");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let output = child.wait_with_output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    println!("{}: {said}", output.status);
    ensure!(output.status.code().is_some_and(|code| code != 0), "it ended with {}", output.status);
    ensure!(said.contains("No space left on device"), "it does not say why");
    Ok(())
}

fn disk(bytes: u64) -> Result<Option<SmallDisk>> {
    let disk = SmallDisk::new(bytes)?;
    if disk.is_none() {
        println!("nothing was tested: this machine does not let us make a small disk ({})", small_disk::HOW);
    }
    Ok(disk)
}

/// How a node ended by itself.
async fn ended(cluster: &mut Cluster, id: usize) -> Result<ExitStatus> {
    let deadline = Instant::now() + FULL_LIMIT;
    loop {
        if let Some(status) = cluster.node(id).exited()? {
            return Ok(status);
        }
        ensure!(Instant::now() < deadline, "node {id} goes on without room\n{}", cluster.node(id).log_tail());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
