//! A load generator built on the Rust client: clients and a worker in one process. It prints its result as one line of
//! JSON.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Instant, SystemTime},
};

use anyhow::ensure;
use clap::{Parser, ValueEnum};
use everlog_client::{
    api::{namespace::v1::NamespaceConfig, workflowservice::v1::UpdateNamespaceRequest},
    prelude::*,
};
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

const PAYLOAD: &str = "sixteen bytes...";
/// The start rate that is assumed when choosing the time at which the timers fire.
const SLEEPERS_PER_SECOND: f64 = 800.0;

#[derive(Parser)]
struct Options {
    /// Node addresses, separated by commas.
    #[arg(long)]
    address: String,
    #[arg(long)]
    scenario: Scenario,
    #[arg(long, default_value_t = 16)]
    concurrency: usize,
    #[arg(long)]
    workflows: u64,
    /// Activities of each workflow.
    #[arg(long, default_value_t = 10)]
    n: u32,
    /// Sets the namespace's retention first, in seconds.
    #[arg(long)]
    retention: Option<u64>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// Activities in a row.
    Chain,
    /// All activities at once.
    Joined,
    /// A hundred activities at a time.
    Windowed,
    /// Timers that fire at the same time. The latencies are those of another client's starts meanwhile.
    Due,
}

#[activity(start_to_close = "1m")]
async fn echo(text: String) -> Result<String> {
    Ok(text)
}

#[workflow]
async fn echoes(cx: &Cx, count: u32, window: Option<usize>) -> Result<usize> {
    let call = |_| cx.call(echo, PAYLOAD);
    let echoed = match window {
        Some(window) => cx.each(0..count, window, call).await,
        None => cx.join_all((0..count).map(call)).await,
    };
    echoed.into_iter().try_fold(0, |bytes, text| Ok(bytes + text?.len()))
}

#[workflow]
async fn sleeper(cx: &Cx, until: SystemTime) -> Result<()> {
    Ok(cx.sleep_until(until).await?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let client = Client::connect(&options.address).queue(everlog_client::new_id()).await?;
    if let Some(seconds) = options.retention {
        let retention = Some(Duration::from_secs(seconds).try_into()?);
        let config =
            Some(NamespaceConfig { workflow_execution_retention_ttl: retention, ..Default::default() });
        let namespace = client.namespace().to_owned();
        client
            .service()
            .update_namespace(UpdateNamespaceRequest { namespace, config, ..Default::default() })
            .await?;
    }
    let worker = Worker::new(&client, client.queue())
        .workflow(echoes)
        .workflow(sleeper)
        .activity(echo)
        .max_concurrent(512);
    let (took, mut latencies) = match options.scenario {
        Scenario::Chain => worker.run_during(complete(&client, &options, Some(1))).await??,
        Scenario::Joined => worker.run_during(complete(&client, &options, None)).await??,
        Scenario::Windowed => worker.run_during(complete(&client, &options, Some(100))).await??,
        Scenario::Due => fall_due(&client, &options, worker).await?,
    };
    latencies.sort_unstable();
    let percentile =
        |part: usize| latencies.get(latencies.len() * part / 100).map(|took| took.as_secs_f64() * 1e3);
    let rate = options.workflows as f64 / took.as_secs_f64();
    println!(
        "{}",
        json!({ "workflows_per_s": rate, "latency_ms": { "p50": percentile(50), "p99": percentile(99) } })
    );
    Ok(())
}

/// The total duration, and the latency of each workflow.
type Timed = anyhow::Result<(Duration, Vec<Duration>)>;

async fn complete(client: &Client, options: &Options, window: Option<usize>) -> Timed {
    let count = options.n;
    repeat(client, options, move |client, _| async move {
        let bytes = client.start(echoes, (count, window)).await?.result().await?;
        ensure!(bytes == count as usize * PAYLOAD.len(), "{bytes} bytes were echoed");
        Ok(())
    })
    .await
}

/// The worker has stopped by the time that the timers fire, so the time is the server's alone.
async fn fall_due(client: &Client, options: &Options, worker: Worker) -> Timed {
    let due =
        SystemTime::now() + Duration::from_secs_f64(10.0 + options.workflows as f64 / SLEEPERS_PER_SECOND);
    let id = |client: &Client, number| format!("{}-{number}", client.queue());
    let asleep = async {
        repeat(client, options, move |client, number| async move {
            Ok(client.start(sleeper, due).id(id(&client, number)).await.map(drop)?)
        })
        .await?;
        sleep(due.duration_since(SystemTime::now())?.saturating_sub(Duration::from_secs(5))).await;
        anyhow::Ok(())
    };
    worker.cached_runs(0).run_during(asleep).await??;
    sleep(due.duration_since(SystemTime::now())?).await;
    let is_over = AtomicBool::new(false);
    let bystander = async {
        let mut latencies = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            let began = Instant::now();
            client.start(sleeper, due).queue("nobody").await?;
            latencies.push((SystemTime::now(), began.elapsed()));
        }
        anyhow::Ok(latencies)
    };
    // Samples the firing time of one timer in a hundred.
    let last_fired = async {
        let mut last = due;
        for number in (0..options.workflows).step_by(100) {
            last = last.max(fired(client, &id(client, number), due).await?);
        }
        is_over.store(true, Ordering::Relaxed);
        anyhow::Ok(last)
    };
    let (latencies, last) = tokio::try_join!(bystander, last_fired)?;
    let meanwhile = latencies.into_iter().filter(|(ended, took)| *ended - *took <= last);
    Ok((last.duration_since(due)?, meanwhile.map(|(_, took)| took).collect()))
}

async fn fired(client: &Client, id: &str, due: SystemTime) -> anyhow::Result<SystemTime> {
    use everlog_client::api::enums::v1::EventType::TimerFired;
    loop {
        let events = client.handle_untyped(id).history().await?.events;
        if let Some(event) = events.iter().find(|event| event.event_type() == TimerFired) {
            return Ok(event.event_time.unwrap_or_default().try_into()?);
        }
        ensure!(due.elapsed()? < Duration::from_secs(120), "the timer of {id} does not fire");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Runs closed-loop clients until the requested number of workflows is reached.
async fn repeat<F>(
    client: &Client,
    options: &Options,
    one: impl Fn(Client, u64) -> F + Copy + Send + 'static,
) -> Timed
where
    F: Future<Output = anyhow::Result<()>> + Send,
{
    let (began, next, all) = (Instant::now(), Arc::new(AtomicU64::new(0)), options.workflows);
    let mut loops = JoinSet::new();
    for _ in 0..options.concurrency {
        let (client, next) = (client.clone(), Arc::clone(&next));
        loops.spawn(async move {
            let mut latencies = Vec::new();
            while let number = next.fetch_add(1, Ordering::Relaxed)
                && number < all
            {
                let began = Instant::now();
                one(client.clone(), number).await?;
                latencies.push(began.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }
    let latencies = loops.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    Ok((began.elapsed(), latencies.concat()))
}
