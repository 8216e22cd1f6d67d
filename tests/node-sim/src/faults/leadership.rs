//! Faults of a leader that its clients can still reach.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use everlog_cluster_tests::{
    api::{self, Api, CALL_TIMEOUT, NAMESPACE, execution, limited},
    unique::unique,
};
use everlog_proto::api::workflowservice::v1::{
    DescribeWorkflowExecutionRequest, SignalWorkflowExecutionRequest,
};
use futures::future::{select_all, try_join_all};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::sleep;

use super::{links_to_peers, victim};
use crate::{
    operator::Operator, plan::Step, trace, workload::start_unattended, world::network::LinkFault,
};

/// Enough for most shards to have one.
const WORKFLOWS: usize = 8;
const CALL_INTERVAL: Duration = Duration::from_millis(30);
/// A write that is forwarded to a dead leader is soon sent again.
const WRITE_TIMEOUT: Duration = Duration::from_millis(300);
/// Longer than an election.
const PHASE: Duration = Duration::from_secs(4);
/// Longer than an election timeout, and shorter than it takes to count as slow.
const BUSY_FOR: Duration = Duration::from_secs(3);
/// The time in which balancing ends.
const SETTLE: Duration = Duration::from_secs(15);

/// Invariant: a deposed leader serves no stale read. It is first cut off from all peers, and then
/// reaches all but one, which may be its successor.
pub(crate) async fn stale_leader(operator: &Operator, step: &Step) -> Result<()> {
    let world = &operator.world;
    let victim = victim(world, step);
    trace::note(format_args!("{step}: {victim} is cut off"));

    let others = world.deployed().map(|it| it.index).filter(|index| *index != victim.index);
    let writer = operator.api_of(others)?;
    let reader = operator.api_of([victim.index])?;
    let workflows: [_; WORKFLOWS] = std::array::from_fn(|_| (unique("read"), AtomicI64::new(0)));
    try_join_all(workflows.iter().map(|(id, _)| start_unattended(&writer, id))).await?;

    let faults = async {
        let links = links_to_peers(world, victim);
        let last = links[StdRng::seed_from_u64(step.seed).random_range(0..links.len())];
        tokio::join!(
            world.network.during((LinkFault::Hold, links), PHASE),
            world.network.during((LinkFault::Hold, vec![last]), 2 * PHASE)
        )
    };
    let writes = workflows.iter().map(|(id, signals)| Box::pin(signal(&writer, id, signals)));
    let reads = workflows.iter().map(|(id, signals)| Box::pin(read(&reader, id, signals)));
    tokio::select! {
        _ = faults => {}
        (never, ..) = select_all(writes) => never,
        (stale, ..) = select_all(reads) => stale?,
    }
    operator.repair().await
}

/// Signals a workflow, and counts the acknowledged signals.
async fn signal(api: &Api, workflow_id: &str, acknowledged: &AtomicI64) -> ! {
    loop {
        let request = SignalWorkflowExecutionRequest {
            namespace: NAMESPACE.into(),
            workflow_execution: Some(execution(workflow_id, "")),
            signal_name: "count".into(),
            request_id: acknowledged.load(Ordering::Relaxed).to_string(),
            ..Default::default()
        };
        if limited(WRITE_TIMEOUT, api.node(0).signal_workflow_execution(request)).await.is_ok() {
            acknowledged.fetch_add(1, Ordering::Relaxed);
        }
        sleep(CALL_INTERVAL).await;
    }
}

/// Reads a workflow until a read lacks a signal that was acknowledged before it began.
async fn read(api: &Api, workflow_id: &str, acknowledged: &AtomicI64) -> Result<!> {
    /// The events of a run that no worker has seen, besides its signals.
    const FIRST_EVENTS: i64 = 2;
    let request = DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution(workflow_id, "")),
    };

    let mut node: api::Client = api.node(0);
    loop {
        let expected = FIRST_EVENTS + acknowledged.load(Ordering::Relaxed);
        let described = limited(CALL_TIMEOUT, node.describe_workflow_execution(request.clone()));
        if let Ok(described) = described.await {
            let info = described.into_inner().workflow_execution_info.unwrap_or_default();
            let events = info.history_length;
            ensure!(events >= expected, "a stale read: {events} of {expected} events");
        }
        sleep(CALL_INTERVAL).await;
    }
}

/// Invariant: no leader changes while the threads that serve callers compute, on one node or on all.
pub(crate) async fn busy_node(operator: &Operator, step: &Step) -> Result<()> {
    let world = &operator.world;
    let are_all_busy = StdRng::seed_from_u64(step.seed).random();
    let victim = victim(world, step);
    trace::note(format_args!(
        "{step}: {victim} is busy{}",
        if are_all_busy { ", like all" } else { "" }
    ));

    sleep(SETTLE).await;
    let before = terms(operator).await?;
    for machine in world.deployed().filter(|it| are_all_busy || it.index == victim.index) {
        world.network.keep_busy(machine.index, BUSY_FOR);
    }
    sleep(BUSY_FOR + PHASE).await;

    let after = terms(operator).await?;
    ensure!(after == before, "computing has caused elections: terms {before:?}, then {after:?}");
    Ok(())
}

/// The latest term of each shard.
pub(super) async fn terms(operator: &Operator) -> Result<BTreeMap<u64, u64>> {
    let mut terms = BTreeMap::new();
    for (machine, status) in operator.statuses().await {
        for group in status.with_context(|| format!("{machine} does not respond"))?.groups {
            let latest = terms.entry(group.group).or_default();
            *latest = group.term.max(*latest);
        }
    }
    Ok(terms)
}
