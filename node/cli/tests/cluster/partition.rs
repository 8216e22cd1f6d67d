//! Network partitions under load: complete, one-way and partial.
//!
//! A leader that has lost its quorum must not acknowledge writes or serve stale reads. The other
//! nodes continue without it. After healing, replicas converge despite delayed messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use everlog_cluster_tests::{
    api::{Api, history},
    cluster::{
        Cluster, NODES, STABLE_LEADERS, admin, metrics,
        network::{all_links, inbound, outbound},
    },
    history::Run,
    load,
    record::{Kind, Outcome, Recorder},
    scenario::Load,
    stale_reads::{Tally, observe},
    unique::unique,
};
use everlog_proto::api::enums::v1::EventType;
use futures::future::{join_all, try_join_all};

/// Duration of the partition.
const CUT: Duration = Duration::from_secs(10);
/// How long calls to the isolated node are started. The last of them finish before the partition
/// heals.
const PROBE_DURATION: Duration = Duration::from_secs(6);
const AFTER: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Enough that every node is the leader for some.
const WORKFLOWS: usize = 48;
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Only printed, never asserted: the machine may be busy.
const RESUME_GOAL: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_leader_that_is_isolated() -> Result<()> {
    isolate_leader("is isolated", |leader| all_links(leader).collect()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_leader_that_cannot_receive() -> Result<()> {
    isolate_leader("cannot receive", |leader| inbound(leader).collect()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_leader_that_cannot_send() -> Result<()> {
    isolate_leader("cannot send", |leader| outbound(leader).collect()).await
}

/// The follower misses heartbeats and campaigns unsuccessfully. Its return must not cause an
/// election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_returning_follower_causes_no_election() -> Result<()> {
    // The partition outlasts these timeouts, but a stall of a busy machine does not.
    let (cluster, network) =
        Cluster::start_over_network(&[&STABLE_LEADERS[..], &["raft.balance_ms=0"]].concat())
            .await?;
    let follower = NODES;
    for (shard, leader) in cluster.leaders().await {
        if leader == follower {
            admin::transfer_leader(&cluster, shard, 1 + shard as usize % (NODES - 1)).await?;
        }
    }
    let load = Load::start(cluster.api()?);
    load.run(Duration::from_secs(2)).await;
    let before = terms(&cluster).await?;
    network.hold(all_links(follower));
    load.run(CUT).await;
    network.heal();
    load.run(AFTER).await;
    let after = terms(&cluster).await?;
    println!("a follower was partitioned for {} s; {}", CUT.as_secs(), load.slowest_write());
    load.conclude(Some(&cluster)).await?;
    ensure!(before == after, "there were elections: the terms were {before:?} and are {after:?}");
    cluster.passed()
}

/// A partial partition with all leaders on the two separated nodes: the third node relays their
/// calls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn calls_go_around_a_broken_link() -> Result<()> {
    let separated = [1, 3];
    let (cluster, network) = Cluster::start_over_network(&["raft.balance_ms=0"]).await?;
    for (shard, leader) in cluster.leaders().await {
        let wanted = separated[shard as usize % separated.len()];
        if leader != wanted {
            admin::transfer_leader(&cluster, shard, wanted).await?;
        }
    }
    let watched = Watched::start(&cluster).await?;
    network.hold([(1, 3), (3, 1)]);
    let through = separated
        .map(|node| Api::new(std::slice::from_ref(&cluster.nodes[node - 1].addresses.api)));
    for isolated in through {
        let isolated = isolated?;
        let writes = watched.ids.iter().map(|(id, count)| {
            let (isolated, watched) = (&isolated, &watched);
            async move {
                let is_acknowledged =
                    load::signal(isolated, &watched.recorder, 0, id, 0, TIMEOUT).await;
                count.fetch_add(usize::from(is_acknowledged), Ordering::SeqCst);
                ensure!(
                    is_acknowledged,
                    "{id}: a signal was not acknowledged, though a third node reaches both"
                );
                Ok(())
            }
        });
        join_all(writes).await.into_iter().collect::<Result<Vec<_>>>()?;
    }
    network.heal();
    watched.verify().await?;
    cluster.passed()
}

type Directions = Vec<(usize, usize)>;

/// Isolates the leader of most shards, keeps sending it reads and writes, and checks that the
/// others continue.
async fn isolate_leader(what: &str, directions: fn(usize) -> Directions) -> Result<()> {
    let (cluster, network) = Cluster::start_over_network(&[]).await?;
    let load = Load::start(cluster.api()?);
    load.run(Duration::from_secs(2)).await;
    let watched = Watched::start(&cluster).await?;
    let (leader, shards) = cluster.busiest_leader().await?;
    let isolated = Api::new(std::slice::from_ref(&cluster.nodes[leader - 1].addresses.api))?;

    network.hold(directions(leader));
    let cut = Instant::now();
    let reading = watched.ids.keys().map(|id| read_isolated(&watched, isolated.clone(), id, cut));
    let writing = watched.ids.keys().map(|id| write_isolated(&watched, isolated.clone(), id, cut));
    let (resumed, answers, _) = tokio::try_join!(
        write_through_quorum(&watched, leader, cut),
        try_join_all(reading),
        try_join_all(writing),
    )?;
    let (mut right, mut rejected) = (0, 0);
    for answer in answers {
        right += answer.right;
        rejected += answer.rejected;
    }
    println!(
        "node {leader}, leader of {shards} shards, {what}: all writes worked again after {:.2} s (goal {} s); it \
         answered {right} reads correctly, {rejected} not at all, and acknowledged nothing",
        resumed.as_secs_f64(),
        RESUME_GOAL.as_secs()
    );

    load.run(CUT.saturating_sub(cut.elapsed())).await;
    network.heal();
    load.run(AFTER).await;
    let answers_again = async {
        loop {
            let (id, signals) = watched.ids.first_key_value().context("there are workflows")?;
            if observe(isolated.clone(), id.clone(), signals.load(Ordering::SeqCst)).await? {
                return Ok::<_, anyhow::Error>(());
            }
        }
    };
    tokio::time::timeout(TIMEOUT, answers_again)
        .await
        .context("the node does not answer any more")??;
    watched.verify().await?;
    load.conclude(Some(&cluster)).await?;
    cluster.passed()
}

/// Workflows that receive signals, with the number acknowledged for each.
struct Watched {
    api: Api,
    recorder: Recorder,
    ids: BTreeMap<String, Arc<AtomicUsize>>,
}

impl Watched {
    async fn start(cluster: &Cluster) -> Result<Self> {
        let (api, recorder) = (cluster.api()?, Recorder::new());
        let mut ids = BTreeMap::new();
        for index in 0..WORKFLOWS {
            let id = unique("watched");
            load::start_unattended(&api, &recorder, index, &id, TIMEOUT)
                .await
                .context("no start")?;
            ids.insert(id, Arc::default());
        }
        Ok(Self { api, recorder, ids })
    }

    fn acknowledged(&self, id: &str) -> usize {
        self.ids.get(id).map_or(0, |count| count.load(Ordering::SeqCst))
    }

    /// Checks that every acknowledged signal is in the history, and none twice.
    async fn verify(&self) -> Result<()> {
        for (id, node) in self.ids.keys().zip(0..) {
            let run = Run::new(id, "", &history(self.api.node(node), id, "").await?);
            let signals = run
                .events
                .iter()
                .filter(|event| event.kind == EventType::WorkflowExecutionSignaled);
            let marks: Vec<&str> = signals.filter_map(|event| event.mark.as_deref()).collect();
            let different: BTreeSet<&str> = marks.iter().copied().collect();
            ensure!(
                marks.len() == different.len(),
                "{id}: a signal is in the history twice: {marks:?}"
            );
            for operation in self.recorder.operations() {
                let is_acknowledged = matches!(operation.outcome, Outcome::Acknowledged { .. });
                if operation.workflow_id == *id
                    && matches!(operation.kind, Kind::Signal)
                    && is_acknowledged
                {
                    ensure!(
                        different.contains(&*operation.mark),
                        "{id}: {} is lost",
                        operation.mark
                    );
                }
            }
        }
        Ok(())
    }
}

/// Writes to all workflows through the nodes that have a quorum. Returns the time until all writes
/// succeeded.
async fn write_through_quorum(watched: &Watched, without: usize, cut: Instant) -> Result<Duration> {
    let others: Vec<usize> = (0..NODES).filter(|node| node + 1 != without).collect();
    let writes = watched.ids.iter().zip(0..).map(|((id, count), index)| {
        let node = others[index % others.len()];
        async move {
            let is_acknowledged =
                load::signal(&watched.api, &watched.recorder, node, id, 0, TIMEOUT).await;
            ensure!(is_acknowledged, "{id}: the quorum did not acknowledge a signal");
            count.fetch_add(1, Ordering::SeqCst);
            Ok(cut.elapsed())
        }
    });
    let took = join_all(writes).await.into_iter().collect::<Result<Vec<_>>>()?;
    took.into_iter().max().context("there were writes")
}

/// Reads repeatedly from the isolated node, and fails on a stale read.
async fn read_isolated(watched: &Watched, isolated: Api, id: &str, cut: Instant) -> Result<Tally> {
    let mut answers = Tally::default();
    while cut.elapsed() < PROBE_DURATION {
        let signals = watched.acknowledged(id);
        answers.add(observe(isolated.clone(), id.to_owned(), signals).await?);
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    Ok(answers)
}

/// Writes through the isolated node. It cannot confirm a quorum, so it must not acknowledge the
/// write.
async fn write_isolated(watched: &Watched, isolated: Api, id: &str, cut: Instant) -> Result<()> {
    let timeout = PROBE_DURATION.saturating_sub(cut.elapsed());
    if load::signal(&isolated, &watched.recorder, 0, id, 1, timeout).await {
        bail!(
            "{id}: acknowledged {:?} into the partition by a node without a quorum",
            cut.elapsed()
        );
    }
    Ok(())
}

/// The term of every shard.
async fn terms(cluster: &Cluster) -> Result<BTreeMap<String, u64>> {
    let scrape = metrics::read(&cluster.nodes[0].addresses.metrics).await?;
    let shard = |labels| metrics::label(labels, "shard").map(str::to_owned);
    Ok(scrape
        .all("everlog_raft_term")
        .filter_map(|(labels, term)| Some((shard(labels)?, term as u64)))
        .collect())
}
