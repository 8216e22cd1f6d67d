//! Full disks. The affected node reports the cause and exits, the others continue, and nothing is
//! missing once space is freed. When all disks are nearly full, new work is rejected.

use std::{
    process::{Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use everlog_cluster_tests::{
    api::{Api, NAMESPACE},
    cluster::{Cluster, SmallDisk, admin, binary},
    scenario::Load,
    unique::unique,
};
use everlog_proto::api::{
    common::v1::{WorkflowExecution, WorkflowType},
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{StartWorkflowExecutionRequest, TerminateWorkflowExecutionRequest},
};
use tonic::{Code, Status};

/// Small log segments, so that a new one must soon be allocated.
const SEGMENT: &str = "store.segment_bytes=1048576";
const DISK_BYTES: u64 = 64 << 20;
const SHARED_DISK_BYTES: u64 = 256 << 20;
/// Free space left after filling the disk.
const LEFT_BYTES: u64 = 128 << 10;
/// The node waits a while for free space before it exits, and the load needs time to fill a
/// segment.
const FULL_LIMIT: Duration = Duration::from_secs(240);
const REJECTION_LIMIT: Duration = Duration::from_secs(120);
const AFTER: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces: run by `cargo x cluster`"]
async fn a_node_of_three() -> Result<()> {
    let disk = SmallDisk::new(DISK_BYTES)?;
    let full = 3;
    let mut cluster = Cluster::start_on_disk(&[full], disk.path(), &[SEGMENT]).await?;
    let load = Load::start(cluster.api()?);
    load.run(Duration::from_secs(2)).await;
    disk.fill(LEFT_BYTES)?;
    let filled = Instant::now();
    let status = exit_status(&mut cluster, full).await?;
    println!(
        "{:.1} s after its disk was filled node {full} exited: {status}",
        filled.elapsed().as_secs_f64()
    );
    println!("{}", cluster.node(full).log_tail());
    ensure!(status.code().is_some_and(|code| code != 0), "it exited with {status}");
    let log = cluster.node(full).log_tail();
    ensure!(log.contains("no space is left on the disk"), "it does not give the reason");
    ensure!(!log.contains("damaged"), "nothing is damaged");
    let errors = std::fs::read_to_string(cluster.node(full).log_file())?.matches("ERROR").count();
    ensure!(errors <= 10, "one full disk wrote {errors} errors");
    load.acknowledge(20).await?;

    disk.free_space()?;
    cluster.node(full).kill();
    cluster.node(full).start()?;
    cluster.wait_ready().await?;
    load.run(AFTER).await;
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

/// Equally sized disks fill up at the same time, so nodes must reject new work before that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces: run by `cargo x cluster`"]
async fn all_nodes_that_are_nearly_full() -> Result<()> {
    let disk = SmallDisk::new(SHARED_DISK_BYTES)?;
    let mut cluster = Cluster::start_on_disk(&[1, 2, 3], disk.path(), &[SEGMENT]).await?;
    let api = cluster.api()?;
    let before = unique("before");
    start(&api, &before).await?;
    disk.fill(SHARED_DISK_BYTES / 20)?;
    let rejected = until(async || start(&api, &unique("more")).await.err()).await?;
    ensure!(rejected.code() == Code::ResourceExhausted, "it is rejected with {rejected}");
    ensure!(rejected.message().contains("nearly full"), "it does not give the reason: {rejected}");
    let status = admin::run(&cluster, &["status"]).await;
    admin::rejected(status, "new work is rejected")?;
    let terminate = TerminateWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: Some(WorkflowExecution { workflow_id: before, run_id: String::new() }),
        ..Default::default()
    };
    api.node(0).terminate_workflow_execution(terminate).await?;
    cluster.wait_ready().await?;
    disk.free_space()?;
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

async fn until<T>(probe: impl AsyncFn() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + REJECTION_LIMIT;
    loop {
        if let Some(found) = probe().await {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "nothing changed for {REJECTION_LIMIT:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs user namespaces: run by `cargo x cluster`"]
async fn a_node_that_starts_on_a_full_disk() -> Result<()> {
    let disk = SmallDisk::new(DISK_BYTES)?;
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
            bail!("it keeps running on a full disk");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let output = child.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    println!("{}: {stderr}", output.status);
    ensure!(output.status.code().is_some_and(|code| code != 0), "it exited with {}", output.status);
    ensure!(stderr.contains("No space left on device"), "it does not give the reason");
    Ok(())
}

/// Waits for a node to exit and returns its status.
async fn exit_status(cluster: &mut Cluster, id: usize) -> Result<ExitStatus> {
    let deadline = Instant::now() + FULL_LIMIT;
    loop {
        if let Some(status) = cluster.node(id).exited()? {
            return Ok(status);
        }
        ensure!(
            Instant::now() < deadline,
            "node {id} keeps running on a full disk\n{}",
            cluster.node(id).log_tail()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
