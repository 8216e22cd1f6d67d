//! A load generator built on the Rust client: clients and a worker in one process. It prints its
//! result as one line of JSON.

mod aged;
mod bulk;
mod faults;
mod orders;
mod overload;
mod scale;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::{Instant, SystemTime},
};

use anyhow::ensure;
use clap::{Parser, ValueEnum};
use everlog_client::{
    api::{
        namespace::v1::NamespaceConfig,
        workflowservice::v1::{RegisterNamespaceRequest, UpdateNamespaceRequest},
    },
    prelude::*,
};
use everlog_load_driver::{OnFailure, Outcome, Plan, drive, fresh_payload, timed};
use tokio::time::sleep;

const PAYLOAD: &str = "sixteen bytes...";
/// The start rate that is assumed when choosing the time at which the timers fire.
const SLEEPERS_PER_SECOND: f64 = 800.0;
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Parser)]
struct Options {
    /// Node addresses, separated by commas.
    #[arg(long)]
    address: String,
    #[arg(long)]
    scenario: Scenario,
    #[command(flatten)]
    plan: Plan,
    /// It is registered if it does not exist.
    #[arg(long, default_value = "default")]
    namespace: String,
    /// The task queue. By default a new one.
    #[arg(long, default_value_t = everlog_client::new_id())]
    queue: String,
    /// Bytes of input of each workflow, for `start`, `hello`, `offer` and `orders`.
    #[arg(long, default_value_t = 16)]
    payload: usize,
    /// For `hello` and `orders`: one in this many workflows never closes.
    #[arg(long, default_value_t = u64::MAX)]
    open_every: u64,
    /// For `orders`: the number of the first.
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// For `list` and `count`.
    #[arg(long, default_value = "")]
    query: String,
    /// Activities of each workflow.
    #[arg(long, default_value_t = 10)]
    n: u32,
    /// For `accounts`: the number of its `n` days that each workflow lives through before the next
    /// one has its turn.
    #[arg(long, default_value_t = 1)]
    days_at_once: u32,
    /// For `offer`: starts per second.
    #[arg(long, default_value_t = 100.0)]
    rate: f64,
    /// Sets the namespace's retention first, in seconds.
    #[arg(long)]
    retention: Option<u64>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// Starts only, without a worker.
    Start,
    /// A worker only, for the workflows of an earlier `start`.
    Serve,
    /// Deletion of all workflows.
    Delete,
    /// One activity.
    Hello,
    /// Activities in a row.
    Chain,
    /// All activities at once.
    Joined,
    /// A hundred activities at a time.
    Windowed,
    /// Timers that fire at the same time. The latencies are those of another client's starts
    /// meanwhile.
    Due,
    /// Workflows with a signal and an activity on each of `n` days; with a retention, among short
    /// ones.
    Accounts,
    /// Starts of one activity at a fixed `rate`, without a worker.
    Offer,
    /// A worker for those, which also runs activities that heartbeat.
    Heartbeat,
    /// A worker only, for the workflows of `tests/load/faults`.
    Squares,
    /// Starts of workflows with eight search attributes, most of which are then terminated.
    Orders,
    /// The first results of a `query`.
    List,
    Count,
    // The phases of `scale.rs`, in their order.
    Fill,
    Drain,
    StartTimers,
    AwaitTimers,
    Terminate,
    AwaitRemoval,
}

#[activity(start_to_close = "1m")]
async fn echo(text: String) -> Result<String> {
    Ok(text)
}

#[workflow]
async fn hello(cx: &Cx, text: String, stays_open: bool) -> Result<String> {
    let text = cx.call(echo, text).await?;
    if stays_open {
        cx.sleep(YEAR).await?;
    }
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
    let register = RegisterNamespaceRequest {
        namespace: options.namespace.clone(),
        workflow_execution_retention_period: Some(Duration::from_hours(24).try_into()?),
        ..Default::default()
    };
    // This call is not retried, and a worker may start while leaders change.
    if !matches!(options.scenario, Scenario::Squares)
        && let Err(status) =
            Client::connect(&options.address).await?.service().register_namespace(register).await
    {
        ensure!(status.code() == tonic::Code::AlreadyExists, status);
    }
    let client = Client::connect(&options.address)
        .namespace(&options.namespace)
        .queue(&options.queue)
        .await?;
    if let Some(seconds) = options.retention {
        let retention = Some(Duration::from_secs(seconds).try_into()?);
        let config = Some(NamespaceConfig {
            workflow_execution_retention_ttl: retention,
            ..Default::default()
        });
        let namespace = client.namespace().to_owned();
        client
            .service()
            .update_namespace(UpdateNamespaceRequest { namespace, config, ..Default::default() })
            .await?;
    }
    let worker = Worker::new(&client, client.queue())
        .workflow(bulk::accept)
        .workflow(aged::account)
        .workflow(hello)
        .workflow(echoes)
        .workflow(sleeper)
        .workflow(overload::order)
        .activity(echo)
        .max_concurrent(512);
    let outcome = match options.scenario {
        Scenario::Start => bulk::start(&client, options.plan, options.payload).await?,
        Scenario::Serve => {
            worker.run_during(bulk::serve(&client, options.plan.workflows)).await??
        }
        Scenario::Delete => bulk::delete_all(&client).await?,
        Scenario::Hello => worker.run_during(one_activity(&client, &options)).await??,
        Scenario::Chain => worker.run_during(complete(&client, &options, Some(1))).await??,
        Scenario::Joined => worker.run_during(complete(&client, &options, None)).await??,
        Scenario::Windowed => worker.run_during(complete(&client, &options, Some(100))).await??,
        Scenario::Due => fall_due(&client, &options, worker).await?,
        Scenario::Accounts => {
            let Options { plan, n, days_at_once, retention, .. } = options;
            worker
                .run_during(aged::fill(&client, plan, n, days_at_once, retention.is_some()))
                .await??
        }
        Scenario::Offer => {
            let mut nodes = Vec::new();
            for address in options.address.split(',') {
                nodes.push(
                    Client::connect(address)
                        .namespace(&options.namespace)
                        .queue(&options.queue)
                        .await?,
                );
            }
            overload::offer(&nodes, options.rate, options.plan.seconds, options.payload).await?
        }
        Scenario::Heartbeat => worker.run_during(overload::heartbeat(&client)).await??,
        Scenario::Squares => faults::serve(&client).await?,
        Scenario::Orders => {
            let Options { plan, first, open_every, payload, .. } = options;
            orders::start(&client, plan, first, open_every, payload).await?
        }
        Scenario::List => orders::list(&client, options.plan, &options.query).await?,
        Scenario::Count => orders::count(&client, options.plan, &options.query).await?,
        Scenario::Fill => scale::fill(&client, options.plan).await?,
        Scenario::Drain => scale::drain(&client, options.plan).await?,
        Scenario::StartTimers => scale::start_timers(&client, options.plan).await?,
        Scenario::AwaitTimers => scale::await_timers(&client, options.plan.workflows).await?,
        Scenario::Terminate => scale::terminate(&client).await?,
        Scenario::AwaitRemoval => scale::await_removal(&client).await?,
    };
    println!("{}", outcome.into_json());
    Ok(())
}

/// Runs `operation` with the numbers from zero, and retries each until it succeeds.
async fn repeat<F>(
    plan: Plan,
    operation: impl Fn(u64) -> F + Send + Sync + 'static,
) -> anyhow::Result<Outcome>
where
    F: Future<Output = anyhow::Result<()>> + Send,
{
    drive(plan, OnFailure::Retry { is_rejection }, move |_, number| timed(operation(number))).await
}

fn is_rejection(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(tonic::Status::code) == Some(tonic::Code::ResourceExhausted)
}

async fn one_activity(client: &Client, options: &Options) -> anyhow::Result<Outcome> {
    let (client, payload, open_every) = (client.clone(), options.payload, options.open_every);
    repeat(options.plan, move |number| {
        let (client, stays_open) = (client.clone(), (number + 1).is_multiple_of(open_every));
        async move {
            let handle = client.start(hello, (fresh_payload(payload), stays_open)).await?;
            ensure!(
                stays_open || handle.result().await?.len() == payload,
                "the result differs from the input"
            );
            Ok(())
        }
    })
    .await
}

async fn complete(
    client: &Client,
    options: &Options,
    window: Option<usize>,
) -> anyhow::Result<Outcome> {
    let (client, count) = (client.clone(), options.n);
    repeat(options.plan, move |_| {
        let client = client.clone();
        async move {
            let bytes = client.start(echoes, (count, window)).await?.result().await?;
            ensure!(bytes == count as usize * PAYLOAD.len(), "{bytes} bytes were echoed");
            Ok(())
        }
    })
    .await
}

/// The worker has stopped by the time that the timers fire, so the time is the server's alone.
async fn fall_due(client: &Client, options: &Options, worker: Worker) -> anyhow::Result<Outcome> {
    let workflows = options.plan.workflows;
    let due =
        SystemTime::now() + Duration::from_secs_f64(10.0 + workflows as f64 / SLEEPERS_PER_SECOND);
    let id = |client: &Client, number| format!("{}-{number}", client.queue());
    let asleep = async {
        let client = client.clone();
        repeat(options.plan, move |number| {
            let client = client.clone();
            async move { Ok(client.start(sleeper, due).id(id(&client, number)).await.map(drop)?) }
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
        for number in (0..workflows).step_by(100) {
            last = last.max(fired(client, &id(client, number), due).await?);
        }
        is_over.store(true, Ordering::Relaxed);
        anyhow::Ok(last)
    };
    let (latencies, last) = tokio::try_join!(bystander, last_fired)?;
    let meanwhile = latencies.into_iter().filter(|(ended, took)| *ended - *took <= last);
    let latencies = meanwhile.map(|(_, took)| took).collect();
    Ok(Outcome { workflows, took: last.duration_since(due)?, latencies, ..Outcome::default() })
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
