//! Invariant (I23): nothing leaks at quiescence. No task is queued, no call is pending, and no
//! shard has a wake-up before a closed run expires, or its failure is no longer reported.

use std::time::Duration;

use everlog_engine::queue::{QueueKey, QueueKind};
use everlog_types::time::Time;

use super::{Checked, Evidence};
use crate::{
    machine::QUEUE,
    sim::{NAMESPACE, Violation},
};

/// Much longer than any timer of a program, and shorter than any retention period.
const QUIET: Duration = Duration::from_secs(60 * 60);

pub(super) fn check(evidence: &Evidence<'_>) -> Checked {
    let sim = evidence.sim;
    for node in &sim.nodes {
        for (shard, driver) in node.drivers.iter().enumerate() {
            let wake = driver.shard.wake_at().unwrap_or(Time::NEVER);
            if wake < quiet_until(evidence, shard) {
                return wrong(format!(
                    "shard {shard} on node {} wants to wake in {:?}",
                    node.id,
                    wake.since(sim.now)
                ));
            }
            if let Some((call, caller)) = driver.calls.iter().next() {
                return wrong(format!(
                    "call {call} of {caller:?} hangs in shard {shard} on node {}",
                    node.id
                ));
            }
        }
        // On other nodes a late offer may remain until its lease expires.
        let slot = everlog_types::key::slot(&NAMESPACE.into(), QUEUE);
        if node.drivers[sim.shard_of_slot(slot)].known_leader != Some(node.id) {
            continue;
        }
        for kind in [QueueKind::Workflow, QueueKind::Activity] {
            let key = QueueKey::unversioned(&NAMESPACE.into(), QUEUE, kind);
            let waiting = node
                .queues
                .describe(sim.now, &key, true)
                .map_or(0, |d| d.stats.approximate_backlog_count);
            if waiting > 0 {
                return wrong(format!("{waiting} tasks wait in {kind:?} on node {}", node.id));
            }
        }
    }
    Ok(())
}

fn quiet_until(evidence: &Evidence<'_>, shard: usize) -> Time {
    let runs = evidence.runs.iter().filter(|run| run.shard == shard);
    let report_ends = runs.filter_map(|run| run.execution.failure_reported_until());
    report_ends.fold(evidence.sim.now + QUIET, Time::min)
}

fn wrong(text: String) -> Checked {
    Err(Violation { invariant: "nothing leaks at quiescence (I23)", workflow: None, text })
}
