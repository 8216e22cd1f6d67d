//! How many consensus rounds a request waits for: counted, not timed, so the machine does not
//! matter.
//!
//! | request | rounds |
//! | --- | --- |
//! | start | 1 |
//! | activity step: the workflow task's completion and the activity's | 2 |
//! | signal | 1 |
//! | query, poll | 0 |
//!
//! Rounds are shared: requests queued for a busy workflow are batched into one log entry.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use everlog_cluster_tests::{
    api::{Answer, Api, NAMESPACE, execution, history, number},
    cluster::{Cluster, STABLE_LEADERS},
    load::{self, Workers},
    program::Program,
    record::Recorder,
    unique::unique,
};
use everlog_proto::api::{
    enums::v1::EventType, query::v1::WorkflowQuery, workflowservice::v1::QueryWorkflowRequest,
};
use futures::future::join_all;

const ROUNDS: &str = "everlog_rounds_waited_total";
const ENTRIES: &str = "everlog_log_entries_total";
const MESSAGES: &str = "everlog_raft_link_messages_total";
const TIMEOUT: Duration = Duration::from_secs(60);
const STEPS: u64 = 5;
const SIGNALS: u64 = 20;
const BURST: u64 = 1_000;
/// Without batching there is one entry per signal. The size of a batch depends on the speed of the
/// machine.
const BURST_ENTRIES_MAX: u64 = BURST / 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_start_waits_for_one_round() -> Result<()> {
    let (cluster, api, recorder) = stable_cluster().await?;
    let before = rounds(&cluster).await?;
    let program: Program = "s1".parse().map_err(anyhow::Error::msg)?;
    for index in 0..10 {
        load::start(&api, &recorder, index, &unique("start"), &program, TIMEOUT)
            .await
            .context("no start")?;
    }
    expect("10 starts", rounds(&cluster).await? - before, 10)?;
    // Followers may not have applied the last ones yet.
    let rows = cluster.total("everlog_rows_written_total", "history").await?;
    ensure!((10..=30).contains(&rows), "{rows} rows of histories on three nodes");
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_signal_waits_for_one_round() -> Result<()> {
    let (cluster, api, recorder) = stable_cluster().await?;
    let program: Program = "s99".parse().map_err(anyhow::Error::msg)?;
    let id = unique("signals");
    load::start(&api, &recorder, 0, &id, &program, TIMEOUT).await.context("no start")?;
    let before = rounds(&cluster).await?;
    for index in 0..SIGNALS {
        ensure!(
            load::signal(&api, &recorder, index as usize, &id, index, TIMEOUT).await,
            "no signal"
        );
    }
    expect("20 signals, one after the other", rounds(&cluster).await? - before, SIGNALS)?;
    cluster.passed()
}

/// N steps of one activity each: the start, then for each step the workflow task that schedules the
/// activity and the activity's completion, and the last workflow task.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn an_activity_step_waits_for_two_rounds() -> Result<()> {
    let (cluster, api, recorder) = stable_cluster().await?;
    let before = rounds(&cluster).await?;
    let program = ["a1"; STEPS as usize].join(" ");
    run_to_the_end(&api, &recorder, &program).await?;
    expect("five activity steps", rounds(&cluster).await? - before, 1 + 2 * STEPS + 1)?;
    cluster.passed()
}

/// Without balancing, one node leads all shards, so no task travels between nodes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn an_activity_step_is_four_messages_between_nodes() -> Result<()> {
    let cluster =
        Cluster::start_with(&[&STABLE_LEADERS[..], &["raft.balance_ms=0"]].concat()).await?;
    let api = cluster.api()?;
    let recorder = Recorder::new();
    let program = ["a1"; STEPS as usize].join(" ");
    run_to_the_end(&api, &recorder, &program).await?;
    let counts = async || {
        let internal = cluster.total(MESSAGES, "\"internal\"").await?;
        anyhow::Ok((cluster.total(MESSAGES, "\"append\"").await?, internal))
    };

    let before = counts().await?;
    run_to_the_end(&api, &recorder, &program).await?;
    let after = counts().await?;

    // Two entries for each step and two more, each to two followers. One of them may still be due
    // from before.
    let appends = after.0 - before.0;
    ensure!(
        (2 * STEPS..=2 * (2 * STEPS + 2) + 1).contains(&appends),
        "{appends} requests with entries"
    );
    expect("offers and starts of tasks", after.1 - before.1, 0)?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn polls_and_queries_wait_for_none() -> Result<()> {
    let (cluster, api, recorder) = stable_cluster().await?;
    let id = run_to_the_end(&api, &recorder, "a1").await?;
    let workers = Workers::start(&api, &recorder, 1, 1);
    // The polls are in flight before counting starts, and stay in flight.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (rounds_before, entries_before) =
        (rounds(&cluster).await?, cluster.total(ENTRIES, "").await?);
    for index in 0..20 {
        let known = query(&api, index, &id).await?;
        ensure!(known >= 10, "the worker knows {known} events of a history that is longer");
    }
    let entries = cluster.total(ENTRIES, "").await? - entries_before;
    workers.kill().await;
    expect("20 queries", rounds(&cluster).await? - rounds_before, 0)?;
    expect("log entries of 20 queries", entries, 0)?;
    cluster.passed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: run by `cargo x cluster`"]
async fn a_thousand_signals_at_once_share_their_rounds() -> Result<()> {
    let (cluster, api, recorder) = stable_cluster().await?;
    let program: Program = "s1000".parse().map_err(anyhow::Error::msg)?;
    let id = unique("burst");
    load::start(&api, &recorder, 0, &id, &program, TIMEOUT).await.context("no start")?;
    let before = cluster.total(ENTRIES, "").await?;
    let began = Instant::now();
    let signals = (0..BURST).map(|index| {
        let (api, recorder, id) = (api.clone(), recorder.clone(), id.clone());
        // All through one node, whether or not it is the leader.
        tokio::spawn(async move { load::signal(&api, &recorder, 0, &id, index, TIMEOUT).await })
    });
    for is_acknowledged in join_all(signals).await {
        ensure!(is_acknowledged?, "a signal was not acknowledged");
    }
    let entries = cluster.total(ENTRIES, "").await? - before;
    println!("{BURST} signals in {} ms made {entries} log entries", began.elapsed().as_millis());
    let events = history(api.node(1), &id, "").await?;
    let signaled = events
        .iter()
        .filter(|event| event.event_type == EventType::WorkflowExecutionSignaled as i32)
        .count();
    ensure!(signaled as u64 == BURST, "{signaled} signals are in the history");
    ensure!(entries > 0, "{ENTRIES} does not count");
    ensure!(
        entries <= BURST_ENTRIES_MAX,
        "{entries} log entries for {BURST} signals, at most {BURST_ENTRIES_MAX}"
    );
    cluster.passed()
}

/// A cluster whose leaders do not change: a new leader would write an entry of its own.
async fn stable_cluster() -> Result<(Cluster, Api, Recorder)> {
    let cluster = Cluster::start_with(&STABLE_LEADERS).await?;
    let api = cluster.api()?;
    Ok((cluster, api, Recorder::new()))
}

async fn rounds(cluster: &Cluster) -> Result<u64> {
    cluster.total(ROUNDS, "").await
}

fn expect(what: &str, found: u64, expected: u64) -> Result<()> {
    println!("{what}: {found}");
    ensure!(found == expected, "{what}: {found}, and not {expected}");
    Ok(())
}

/// Runs one workflow to completion with workers of its own, which are then stopped.
async fn run_to_the_end(api: &Api, recorder: &Recorder, program: &str) -> Result<String> {
    let program: Program = program.parse().map_err(anyhow::Error::msg)?;
    let id = unique("steps");
    let workers = Workers::start(api, recorder, 1, 1);
    load::start(api, recorder, 0, &id, &program, TIMEOUT).await.context("no start")?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let events = history(api.node(0), &id, "").await?;
        if events
            .last()
            .is_some_and(|it| it.event_type == EventType::WorkflowExecutionCompleted as i32)
        {
            break;
        }
        if Instant::now() > deadline {
            bail!("{id} does not finish");
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    workers.kill().await;
    Ok(id)
}

async fn query(api: &Api, node: usize, id: &str) -> Result<u64> {
    let request = QueryWorkflowRequest {
        namespace: NAMESPACE.into(),
        execution: Some(execution(id, "")),
        query: Some(WorkflowQuery { query_type: "events".into(), ..Default::default() }),
        ..Default::default()
    };
    let answer = api
        .retry(node, Instant::now() + TIMEOUT, |mut client| {
            let request = request.clone();
            async move { client.query_workflow(request).await }
        })
        .await;
    match answer {
        Answer::Done(answered) => Ok(number(answered.query_result.as_ref())),
        Answer::Rejected(status) => Err(status).context("a query was rejected"),
        Answer::Unknown(..) => bail!("a query was not answered"),
    }
}
