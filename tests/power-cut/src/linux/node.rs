//! Power cuts of a whole node, at any point from startup to shutdown, while a client starts and
//! signals workflows.
//!
//! The node must become ready on the remaining files, and its API must show each acknowledged call
//! exactly once.

use std::{fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, ensure};
use everlog_common::config::Config;
use everlog_proto::api::{
    common::v1::{WorkflowExecution, WorkflowType},
    enums::v1::EventType,
    taskqueue::v1::TaskQueue,
    workflowservice::v1::{
        GetWorkflowExecutionHistoryRequest, SignalWorkflowExecutionRequest,
        StartWorkflowExecutionRequest, workflow_service_client::WorkflowServiceClient,
    },
};
use everlog_runtime::lifecycle;
use futures::{FutureExt as _, future::try_join};
use rand::{RngExt, rngs::StdRng};
use tokio::sync::oneshot;
use tonic::transport::{Channel, Endpoint};

use super::{
    POLL_INTERVAL, PREALLOCATION_PAUSE,
    cut::{self, SledSyncs},
    record,
};

type Client = WorkflowServiceClient<Channel>;

const NAMESPACE: &str = "default";
/// Calls per run of the node.
const CALLS: u64 = 200;
/// The first call for a workflow starts it, and the others signal it.
const CALLS_PER_WORKFLOW: u64 = 4;
const CUTS_PER_RUN: usize = 20;
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

/// Performs `cuts` power cuts, and fails at the first one that loses data.
pub fn cut(work: &Path, cuts: usize, random: &mut StdRng) -> Result<()> {
    let (live, left) = (work.join("node"), work.join("node-left"));
    for done in (0..cuts).step_by(CUTS_PER_RUN) {
        // An earlier run leaves rows that the cuts could damage.
        with_node(&live, async |client| call(client, 0).await)?;
        std::thread::sleep(PREALLOCATION_PAUSE);
        record::begin(&live);
        with_node(&live, async |client| call(client, CALLS).await)?;
        let recording = record::end();
        for _ in 0..CUTS_PER_RUN.min(cuts - done) {
            let at = random.random_range(0..=recording.events.len());
            cut::reconstruct(&recording, at, SledSyncs::Honoured, random, &left);
            let acknowledged = recording.acknowledged_before(at).unwrap_or(CALLS);
            with_node(&left, async |client| check(client, acknowledged).await)
                .with_context(|| format!("event {at} of {}", recording.events.len()))?;
        }
        cut::reconstruct(&recording, 0, SledSyncs::Honoured, random, &left);
        let control = with_node(&left, async |client| check(client, CALLS + 1).await);
        let code = control.err().and_then(|error| error.downcast_ref().map(tonic::Status::code));
        ensure!(
            code == Some(tonic::Code::NotFound),
            "a lost call goes unnoticed: these cuts prove nothing"
        );
        fs::remove_dir_all(&live)?;
    }
    Ok(())
}

fn execution(call: u64) -> WorkflowExecution {
    WorkflowExecution {
        workflow_id: (call / CALLS_PER_WORKFLOW).to_string(),
        run_id: String::new(),
    }
}

async fn call(mut client: Client, first: u64) -> Result<()> {
    for call in first..first + CALLS {
        if call.is_multiple_of(CALLS_PER_WORKFLOW) {
            let start = StartWorkflowExecutionRequest {
                namespace: NAMESPACE.into(),
                workflow_id: execution(call).workflow_id,
                workflow_type: Some(WorkflowType { name: "waits".into() }),
                task_queue: Some(TaskQueue { name: "nobody".into(), ..Default::default() }),
                ..Default::default()
            };
            client.start_workflow_execution(start).await?;
        } else {
            let signal = SignalWorkflowExecutionRequest {
                namespace: NAMESPACE.into(),
                workflow_execution: Some(execution(call)),
                signal_name: call.to_string(),
                ..Default::default()
            };
            client.signal_workflow_execution(signal).await?;
        }
        record::acknowledged(call + 1);
    }
    Ok(())
}

async fn check(mut client: Client, acknowledged: u64) -> Result<()> {
    for first in (0..acknowledged).step_by(CALLS_PER_WORKFLOW as usize) {
        let request = GetWorkflowExecutionHistoryRequest {
            namespace: NAMESPACE.into(),
            execution: Some(execution(first)),
            ..Default::default()
        };
        let history = client.get_workflow_execution_history(request).await?.into_inner().history;
        let events = history.unwrap_or_default().events;
        let signals = events
            .iter()
            .filter(|event| event.event_type() == EventType::WorkflowExecutionSignaled);
        let found = 1 + signals.count() as u64;
        // One call may have been in flight.
        let [least, most] =
            [0, 1].map(|more| (acknowledged + more - first).min(CALLS_PER_WORKFLOW));
        ensure!(
            (least..=most).contains(&found),
            "from call {first} on, found {found} calls, expected {least}"
        );
    }
    Ok(())
}

/// A node with fast elections and frequent checkpoints, each of which writes histories to sled.
fn config(dir: &Path) -> Config {
    let mut config = Config { data_dir: dir.to_owned(), bootstrap_expect: 1, ..Config::default() };
    for listen in [&mut config.api.listen, &mut config.peer.listen, &mut config.metrics.listen] {
        listen.set_port(0);
    }
    let (raft, store) = (&mut config.raft, &mut config.store);
    (raft.shards, raft.snapshot_entries, raft.snapshot_keep_entries) = (2, 40, 5);
    (raft.heartbeat_ms, raft.election_min_ms, raft.election_max_ms) = (20, 40, 60);
    (store.segment_bytes, store.checkpoint_bytes, store.free_bytes_min) = (1 << 20, 32 << 10, 0);
    store.ballast_bytes = 0;
    config
}

/// Starts a node, runs `work` once it is ready, and stops it.
fn with_node(dir: &Path, work: impl AsyncFnOnce(Client) -> Result<()>) -> Result<()> {
    let (up, is_up) = oneshot::channel();
    let up = |node: &lifecycle::Node, addresses: &lifecycle::Addresses| {
        drop(up.send((node.health.clone(), addresses.api)))
    };
    let working = async {
        let (health, address) = is_up.await?;
        while !health.ready().0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        work(Client::new(Endpoint::from_shared(format!("http://{address}"))?.connect().await?))
            .await
    };

    let (done, is_done) = oneshot::channel::<()>();
    let working = async {
        let _stops_the_node = done;
        tokio::time::timeout(RUN_TIMEOUT, working)
            .await
            .map_err(|_| anyhow!("the node did not serve"))?
    };
    let stop = async { is_done.await.unwrap_or_default() };
    let node = lifecycle::run(config(dir), Arc::new(everlog_server::application()), up, stop);
    let ((), worked) = tokio::runtime::Runtime::new()?.block_on(try_join(node, working.map(Ok)))?;
    worked
}
