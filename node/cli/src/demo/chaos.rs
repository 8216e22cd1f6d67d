//! Fault injection: the schedule of kills.
//!
//! Each round kills the leader of one shard and, while that node is down, a worker. Both are
//! restarted. The next round waits until the cluster is healthy, because three nodes tolerate
//! the loss of only one. The seed selects the shard and the worker; the node depends on the
//! leadership at that moment.
//!
//! If there is a slow charge, the first round kills the worker that runs it, and lasts until
//! another worker has it.

use std::time::Duration;

use anyhow::Context as _;
use everlog_chaos::{Kind, Plan};
use rustix::process::Signal;
use tokio::time::Instant;

use super::leaders::Watch;
use super::screen::{Screen, seconds};
use super::slow_charge::SlowCharge;
use super::timeout::TimedOut;
use super::worker::WorkerProcess;
use crate::local::cluster::Node;

/// Long enough for the other nodes to take over.
pub(super) const NODE_DOWNTIME: Duration = Duration::from_secs(3);
/// Consecutive delays within that time: until the worker is killed, and until it restarts.
const WORKER_DIES_AFTER: Duration = Duration::from_millis(700);
const WORKER_RETURNS_AFTER: Duration = Duration::from_millis(800);
/// The start of the round with the slow charge, which must not complete first, however long the run.
const SLOW_ROUND_AFTER: Duration = Duration::from_secs(3);
/// Timeout for the cluster to become healthy after a node restarts.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of kills, and the delay that they caused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub(super) struct Killed {
    pub(super) nodes: u32,
    pub(super) workers: u32,
    /// The time from the kill of the slow charge's worker until another worker had the charge.
    #[serde(skip)]
    pub(super) resumed_after: Option<Duration>,
}

/// One round of kills.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Round {
    after: Duration,
    /// Indexes into the lists of shards and workers.
    shard: usize,
    worker: usize,
}

/// Runs `rounds` rounds spread over `time`, and returns when the cluster is healthy again.
pub(super) async fn run(
    nodes: &[Node],
    workers: &mut [WorkerProcess],
    watch: &Watch,
    screen: &Screen,
    rounds: u32,
    time: Duration,
    seed: u64,
    mut slow_charge: Option<SlowCharge>,
) -> anyhow::Result<Killed> {
    let started = Instant::now();
    let shards = watch.shards();
    let mut killed = Killed::default();
    for mut round in plan(seed, rounds, time, shards.len(), workers.len()) {
        let mut slow = slow_charge.take();
        if let Some(slow) = &mut slow {
            round.after = SLOW_ROUND_AFTER;
            round.worker = slow.wait_for_attempt(1, workers).await?;
            screen.note(&format!(
                "{} runs the slow charge of {}: a timeout of 1 h, and no heartbeats",
                workers[round.worker].name, slow.workflow
            ));
        }

        tokio::time::sleep_until(started + round.after).await;
        let leader = wait_healthy(nodes, workers, watch, shards[round.shard]).await?;
        let node = &nodes[usize::try_from(leader)? - 1];
        let shards_led = watch.leader_counts().get(&leader).copied().unwrap_or_default();
        let pid = node.pid().with_context(|| format!("node {leader} is not running"))?;
        node.signal(Signal::KILL);
        killed.nodes += 1;
        screen.note(&format!(
            "kill -9 {pid}: node {leader}, the leader of shard {} and {} more",
            shards[round.shard],
            shards_led.saturating_sub(1)
        ));

        tokio::time::sleep(WORKER_DIES_AFTER).await;
        if let Some(slow) = &mut slow {
            slow.ensure_not_retried()?;
        }
        let worker = &mut workers[round.worker];
        worker.process.kill()?;
        let killed_at = Instant::now();
        killed.workers += 1;
        let activity = if slow.is_some() { ", in the middle of the slow charge" } else { "" };
        screen.note(&format!("kill -9 {}: {}{activity}", worker.process.pid(), worker.name));

        tokio::time::sleep(WORKER_RETURNS_AFTER).await;
        worker.restart()?;
        screen.note(&format!("{} restarted as process {}", worker.name, worker.process.pid()));

        let pid = wait_restarted(node, pid).await;
        screen.note(&format!("node {leader} restarted as process {pid}"));

        if let Some(slow) = &mut slow {
            let index = slow.wait_for_attempt(2, workers).await?;
            let resumed_after = killed_at.elapsed();
            killed.resumed_after = Some(resumed_after);
            screen.note(&format!(
                "{}, process {}, has the slow charge, {} after the kill",
                workers[index].name,
                workers[index].process.pid(),
                seconds(resumed_after)
            ));
        }
    }

    if let Some(shard) = shards.first() {
        wait_healthy(nodes, workers, watch, *shard).await?;
    }
    Ok(killed)
}

/// Waits until the supervisor has replaced a killed process, and returns the id of the new one. If
/// the supervisor fails, it cancels the whole scenario.
async fn wait_restarted(node: &Node, killed_pid: u32) -> u32 {
    loop {
        if let Some(pid) = node.pid().filter(|pid| *pid != killed_pid) {
            return pid;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until all nodes are ready and all shards have leaders. Returns the leader of `shard`.
async fn wait_healthy(
    nodes: &[Node],
    workers: &mut [WorkerProcess],
    watch: &Watch,
    shard: u64,
) -> anyhow::Result<u64> {
    let deadline = Instant::now() + HEALTHY_TIMEOUT;
    loop {
        workers.iter_mut().try_for_each(WorkerProcess::ensure_alive)?;
        if watch.is_healthy(nodes.len())
            && let Some(leader) = watch.leader(shard)
        {
            return Ok(leader);
        }

        anyhow::ensure!(
            Instant::now() < deadline,
            TimedOut::new("all nodes to be ready and all shards to have a leader", HEALTHY_TIMEOUT)
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Spreads the rounds evenly: each starts a third of the way into its share of the time.
fn plan(seed: u64, rounds: u32, time: Duration, shards: usize, workers: usize) -> Vec<Round> {
    let plan = Plan::dense(seed, &[Kind::KillNode, Kind::KillWorker]);
    let part = time / rounds.max(1);
    (0..rounds)
        .map(|round| Round {
            after: part * round + part / 3,
            shard: plan.choose(&format!("shard of round {round}"), shards),
            worker: plan.choose(&format!("worker of round {round}"), workers),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_selects_the_victims_and_rounds_are_spread() {
        let time = Duration::from_secs(30);
        let plan_of = |seed| plan(seed, 3, time, 16, 2);
        assert_eq!(plan_of(7), plan_of(7));
        assert!((0..20).any(|seed| plan_of(seed) != plan_of(7)));
        let at: Vec<u64> = plan_of(7).iter().map(|round| round.after.as_millis() as u64).collect();
        assert_eq!(at, [3_333, 13_333, 23_333]);
        assert!(plan_of(7).iter().all(|round| round.shard < 16 && round.worker < 2));
        assert!(plan(7, 0, time, 16, 2).is_empty());
    }
}
