//! Tracks shard leadership and leaderless time.
//!
//! The leader of a shard is the node that reports itself as leader with the highest term.
//! Followers' views are ignored, because they lag after a leader crashes. A slow node keeps its
//! last reported status; an unreachable node is leader of nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use everlog_proto::cluster::admin_client::AdminClient;
use everlog_proto::cluster::{HashesRequest, StatusReply, StatusRequest};
use parking_lot::Mutex;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::check::Replica;
use super::timeout::TimedOut;

/// Interval and timeout of status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for all replicas to reach the same applied index after the last request.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);
const CONVERGE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a node to hash its whole state.
const HASHES_TIMEOUT: Duration = Duration::from_secs(60);

/// Polls all nodes until it is dropped.
pub(super) struct Watch {
    seen: Arc<Mutex<Seen>>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

/// The latest observations.
#[derive(Debug, Default)]
struct Seen {
    nodes: BTreeMap<u64, StatusReply>,
    record: Record,
}

/// Leadership statistics.
#[derive(Debug, Clone, Default)]
pub(super) struct Record {
    leaders: BTreeMap<u64, Option<u64>>,
    last_leaders: BTreeMap<u64, u64>,
    /// The time at which each leaderless shard lost its leader.
    leaderless_since: BTreeMap<u64, Instant>,
    last_observed: Option<Instant>,
    pub(super) changes: u64,
    /// Time during which at least one shard had no leader.
    pub(super) without: Duration,
    /// The longest time that a shard had none.
    pub(super) longest: Duration,
}

impl Watch {
    /// Starts polling the nodes, given their peer addresses by node id.
    pub(super) fn start(addresses: BTreeMap<u64, String>) -> anyhow::Result<Self> {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let mut tasks = Vec::new();
        for (node, address) in addresses {
            tasks.push(tokio::spawn(poll_status(node, admin(&address)?, Arc::clone(&seen))));
        }
        Ok(Self { seen, tasks })
    }

    /// Resets the statistics.
    pub(super) fn begin(&self) {
        let mut seen = self.seen.lock();
        let leaders = std::mem::take(&mut seen.record.leaders);
        let last_leaders = std::mem::take(&mut seen.record.last_leaders);
        seen.record = Record { leaders, last_leaders, ..Record::default() };
    }

    pub(super) fn record(&self) -> Record {
        self.seen.lock().record.clone()
    }

    /// Whether all nodes are ready and all shards have leaders.
    pub(super) fn is_healthy(&self, nodes: usize) -> bool {
        let seen = self.seen.lock();
        seen.nodes.len() == nodes
            && seen.nodes.values().all(|status| status.ready)
            && !seen.record.leaders.is_empty()
            && seen.record.leaders.values().all(Option::is_some)
    }

    /// How many shards each node leads.
    pub(super) fn leader_counts(&self) -> BTreeMap<u64, usize> {
        let mut leads = BTreeMap::new();
        for node in self.seen.lock().record.leaders.values().flatten() {
            *leads.entry(*node).or_default() += 1;
        }
        leads
    }

    /// The ids of all shards.
    pub(super) fn shards(&self) -> Vec<u64> {
        self.seen.lock().record.leaders.keys().copied().collect()
    }

    pub(super) fn leader(&self, shard: u64) -> Option<u64> {
        self.seen.lock().record.leaders.get(&shard).copied().flatten()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Record {
    /// Records the current leaders.
    fn observe(&mut self, now: Instant, leaders: BTreeMap<u64, Option<u64>>) {
        if let Some(before) = self.last_observed.replace(now)
            && self.leaders.values().any(Option::is_none)
        {
            self.without += now - before;
        }

        for (shard, leader) in &leaders {
            match leader {
                Some(leader) => {
                    if self.last_leaders.insert(*shard, *leader).is_some_and(|last| last != *leader)
                    {
                        self.changes += 1;
                    }
                    if let Some(since) = self.leaderless_since.remove(shard) {
                        self.longest = self.longest.max(now - since);
                    }
                }
                None => {
                    let since = *self.leaderless_since.entry(*shard).or_insert(now);
                    self.longest = self.longest.max(now - since);
                }
            }
        }
        self.leaders = leaders;
    }
}

/// Polls the status of one node forever.
async fn poll_status(node: u64, mut admin: AdminClient<Channel>, seen: Arc<Mutex<Seen>>) {
    loop {
        let answer = tokio::time::timeout(POLL_TIMEOUT, admin.status(StatusRequest {})).await;
        {
            let mut seen = seen.lock();
            match answer {
                Ok(Ok(status)) => drop(seen.nodes.insert(node, status.into_inner())),
                Ok(Err(status)) if status.code() != Code::DeadlineExceeded => {
                    drop(seen.nodes.remove(&node))
                }
                // A timeout means slow, not down.
                Ok(Err(_)) | Err(_) => {}
            }

            let leaders = leaders(&seen.nodes, seen.record.leaders.keys().copied());
            seen.record.observe(Instant::now(), leaders);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The self-reported leader of each known shard.
fn leaders(
    nodes: &BTreeMap<u64, StatusReply>,
    known: impl Iterator<Item = u64>,
) -> BTreeMap<u64, Option<u64>> {
    let mut claims: BTreeMap<u64, Option<(u64, u64)>> = known.map(|shard| (shard, None)).collect();
    for (node, status) in nodes {
        for group in &status.groups {
            let best = claims.entry(group.group).or_default();
            if group.role == "leader" && group.serving {
                *best = (*best).max(Some((group.term, *node)));
            }
        }
    }
    claims.into_iter().map(|(shard, claim)| (shard, claim.map(|(_, node)| node))).collect()
}

/// The state hash of every replica, once all replicas have the same applied index.
pub(super) async fn replicas(
    addresses: &BTreeMap<u64, String>,
) -> anyhow::Result<BTreeMap<u64, Vec<Replica>>> {
    let deadline = Instant::now() + CONVERGE_TIMEOUT;
    loop {
        let mut shards: BTreeMap<u64, Vec<Replica>> = BTreeMap::new();
        for (node, address) in addresses {
            let mut admin = admin(address)?;
            let answer = tokio::time::timeout(HASHES_TIMEOUT, admin.hashes(HashesRequest {})).await;
            let answer = answer
                .map_err(|_| {
                    TimedOut::new(format!("node {node} to hash its state"), HASHES_TIMEOUT)
                })?
                .map_err(|status| anyhow::anyhow!("node {node}: {}", status.message()))?;
            for group in answer.into_inner().groups {
                let hash = hex::encode(&group.hash);
                let replica = Replica { node: *node, applied_index: group.applied_index, hash };
                shards.entry(group.group).or_default().push(replica);
            }
        }

        let converged = shards.values().all(|replicas| {
            replicas.windows(2).all(|pair| pair[0].applied_index == pair[1].applied_index)
        });
        if converged {
            return Ok(shards);
        }

        anyhow::ensure!(
            Instant::now() < deadline,
            TimedOut::new("all replicas to catch up", CONVERGE_TIMEOUT)
        );
        tokio::time::sleep(CONVERGE_POLL_INTERVAL).await;
    }
}

fn admin(address: &str) -> anyhow::Result<AdminClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    Ok(AdminClient::new(endpoint.connect_lazy()))
}

#[cfg(test)]
mod tests {
    use everlog_proto::cluster::GroupStatus;

    use super::*;

    fn claim(shard: u64, term: u64) -> StatusReply {
        let group = GroupStatus {
            group: shard,
            role: "leader".into(),
            serving: true,
            term,
            ..Default::default()
        };
        StatusReply { groups: vec![group], ..Default::default() }
    }

    #[test]
    fn the_highest_term_wins_and_an_unclaimed_shard_has_no_leader() {
        let nodes = [(1, claim(0, 3)), (2, claim(0, 4))].into();
        let found = leaders(&nodes, [0, 1].into_iter());
        assert_eq!(found, [(0, Some(2)), (1, None)].into());
    }

    #[test]
    fn leaderless_time_and_leader_changes_are_counted() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut record = Record::default();
        record.observe(at(0), [(0, Some(1)), (1, Some(2))].into());
        record.observe(at(100), [(0, None), (1, Some(2))].into());
        record.observe(at(900), [(0, None), (1, None)].into());
        record.observe(at(1_100), [(0, Some(2)), (1, None)].into());
        record.observe(at(1_200), [(0, Some(2)), (1, Some(2))].into());
        record.observe(at(5_000), [(0, Some(2)), (1, Some(2))].into());
        assert_eq!(record.changes, 1, "shard 1 has its old leader again");
        assert_eq!(record.without, Duration::from_millis(1_100));
        assert_eq!(record.longest, Duration::from_millis(1_000));
    }
}
