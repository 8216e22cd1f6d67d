//! `everlog demo`: a self-checking demonstration of fault tolerance, in half a minute.
//!
//! Three nodes and two workers, each a process of this binary, run up to a hundred subscriptions
//! that are charged every second. Meanwhile nodes and workers are killed with SIGKILL and
//! restarted. One worker dies in a long activity, and the demo measures how soon another has it.
//!
//! At the end every charge is accounted for: the expected charges follow from the histories, the
//! actual ones are in a bank's ledger, and all nodes must hold the same state. If anything is
//! missing, duplicated or different, the command reports it and exits with an error.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use everlog_client::Client;
use everlog_common::config::Config;
use everlog_launcher::Addresses;
use futures::future::join_all;
use serde_json::json;
use tokio::time::Instant;

mod capacity;
mod chaos;
mod check;
mod customers;
mod history;
mod leaders;
mod ledger;
mod screen;
mod slow_charge;
mod subscription;
mod timeout;
pub(super) mod worker;

use check::{Evidence, Verdict};
use customers::{Customers, Observations, Parameters};
use leaders::{Record, Watch};
use screen::{Progress, Screen, grouped, seconds};
use slow_charge::SlowCharge;
use timeout::{TimedOut, is_timeout};
use worker::{QUEUE, WorkerProcess};

use crate::local::{
    DataDir,
    cluster::{LocalCluster, Node, Supervision},
    setup::{Contents, listen_at, node_configs},
};
use crate::{runtime, signalled};

const IS_OPTIMIZED: bool = !cfg!(debug_assertions);
/// The server's default, or fewer: without optimization, the heartbeats of 16 shards alone can
/// saturate a busy machine.
const SHARDS: u64 = if IS_OPTIMIZED { 16 } else { 6 };
const NODES: u16 = 3;
const WORKERS: usize = 2;
const TRIAL: Duration = Duration::from_secs(2);
const PERIOD: Duration = Duration::from_secs(1);
/// Timeout for the nodes to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const LINE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Number of subscriptions to run. By default, as many as this build and machine serve with
    /// ease, up to 100.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    workflows: Option<u32>,
    /// Time before the subscriptions are cancelled, in seconds.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(3..=86_400))]
    seconds: u32,
    /// Number of times a node and a worker are killed.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=10_000))]
    kills: u32,
    /// Seed for the kills and the customers' changes. Random by default.
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for the demo's data and logs. It must not exist yet, and is kept afterwards.
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// Keep the temporary directory.
    #[arg(long)]
    keep: bool,
    /// Print the result as JSON on stdout, and the human-readable output on stderr.
    #[arg(long)]
    json: bool,
}

/// The observations of a scenario that ran to its end.
struct Outcome {
    seed: u64,
    killed: chaos::Killed,
    leaders: Record,
    evidence: Evidence,
    /// An error for each worker that did not stop cleanly.
    stop_errors: Vec<anyhow::Error>,
}

#[derive(Debug, thiserror::Error)]
#[error("the demo was interrupted: no results were checked")]
struct Interrupted;

/// Runs the demo. On failure, its directory is kept as evidence.
pub(super) fn run(options: &Options) -> anyhow::Result<()> {
    let mut dir = DataDir::choose(options.data_dir.as_deref(), "demo")?;
    anyhow::ensure!(
        options.data_dir.is_none() || !dir.path().exists(),
        "{} already exists; the demo needs a new directory, or it would count old charges",
        dir.path().display()
    );
    if options.keep {
        dir.keep();
    }

    let screen = Screen::new(options.json);
    let outcome = runtime()?.block_on(run_and_check(options, &dir, screen.clone()));
    if outcome.as_ref().is_err_and(is_timeout) {
        screen.line("");
        screen.line(
            "The demo ran out of time, which does not mean that any data is lost. Try it again when the",
        );
        screen.line(
            "machine is less busy. If the machine was idle, please report this, with the directory below.",
        );
    }

    let has_failed = match &outcome {
        Ok(has_passed) => !has_passed,
        Err(error) => !error.is::<Interrupted>(),
    };
    if has_failed || options.keep || options.data_dir.is_some() {
        dir.keep();
        screen.line(&format!("Logs, ledger and data are in {}.", dir.path().display()));
    }
    anyhow::ensure!(outcome?, "the demo found faults");
    Ok(())
}

/// Runs the scenario on a new cluster, and stops the cluster. Returns whether the check passed.
async fn run_and_check(
    options: &Options,
    dir: &DataDir,
    mut screen: Screen,
) -> anyhow::Result<bool> {
    let cluster = prepare_cluster(dir)?;
    let scenario = async {
        tokio::select! {
            outcome = run_scenario(options, &cluster.nodes, dir.path(), &mut screen) => outcome,
            () = signalled() => Err(Interrupted.into()),
        }
    };
    let mut stop_errors = Vec::new();
    let mut outcome = cluster.run_with(scenario, |error| stop_errors.push(error)).await?;

    for error in outcome.stop_errors.iter().chain(&stop_errors) {
        if is_timeout(error) {
            screen.note(&format!("warning: {error}"));
        } else {
            outcome.evidence.unclean_exits.push(format!("{error:#}"));
        }
    }

    let verdict = check::check(&outcome.evidence);
    report(&screen, options.json, &outcome, &verdict);
    Ok(verdict.is_good())
}

fn prepare_cluster(dir: &DataDir) -> anyhow::Result<Arc<LocalCluster>> {
    let mut base = Config::default();
    base.raft.shards = SHARDS;

    let addresses = Addresses::reserve(NODES.into())?;
    let configs = node_configs(&base, dir, NODES, |node, config| {
        listen_at(config, &addresses[usize::from(node) - 1])
    })?;
    dir.remember(NODES)?;

    let supervision = Supervision::Demo { downtime: chaos::NODE_DOWNTIME };
    LocalCluster::prepare(configs, &Contents::default(), supervision)
}

/// Runs the workers, the customers and the kills, and collects the evidence.
async fn run_scenario(
    options: &Options,
    nodes: &[Node],
    dir: &Path,
    screen: &mut Screen,
) -> anyhow::Result<Outcome> {
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let time = Duration::from_secs(options.seconds.into());
    if !IS_OPTIMIZED {
        screen.line(
            "This build is unoptimized, and many times slower than `cargo run --release -- demo`.",
        );
        screen.line("");
    }

    let peers: BTreeMap<u64, String> = nodes
        .iter()
        .map(|node| (node.config.node_id.get(), node.config.peer.listen.to_string()))
        .collect();
    let api: Vec<String> = nodes.iter().map(|node| node.config.api.listen.to_string()).collect();
    let watch = Watch::start(peers.clone())?;
    let mut workers = start_workers(&watch, &api, dir).await?;
    show(screen, nodes, &workers, &watch);

    let client = Client::connect(api).queue(QUEUE).deadline(customers::CALL_TIMEOUT).await?;
    let count = match options.workflows {
        Some(count) => count as usize,
        None => {
            let rate = capacity::measure(&client).await?;
            screen.line(&format!(
                "These processes complete {rate:.0} short workflows a second. The load is sized to fit:"
            ));
            capacity::subscriptions(rate, PERIOD)
        }
    };
    let has_slow_charge = options.kills > 0 && time >= slow_charge::RUN_MIN;
    let parameters = Parameters { count, trial: TRIAL, period: PERIOD, has_slow_charge, seed };
    introduce(screen, options, parameters);

    let observations = Observations::default();
    watch.begin();
    screen.begin();
    let customers = Customers::start(&client, parameters);

    let scenario = async {
        let started = Instant::now();
        customers.subscribed().await;
        let slow = has_slow_charge.then(|| SlowCharge::new(dir));
        let killed =
            chaos::run(nodes, &mut workers, &watch, screen, options.kills, time, seed, slow)
                .await?;
        while started.elapsed() < time && !customers.any_ended() {
            workers.iter_mut().try_for_each(WorkerProcess::ensure_alive)?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        observations.wait_for_an_answer().await?;
        screen.note("cancelling all subscriptions");
        Ok::<_, anyhow::Error>((killed, customers.cancel_all().await?))
    };

    let (killed, ended) = tokio::select! {
        scenario = scenario => scenario?,
        failed = print_progress(screen, &watch, &observations, dir) => return Err(failed),
        () = customers::monitor(client.clone(), parameters, &observations) => {
            anyhow::bail!("the query monitor stopped unexpectedly")
        }
    };

    let leaders = watch.record();
    let evidence = Evidence {
        customers: customers::with_histories(&client, ended).await?,
        shards: leaders::replicas(&peers).await?,
        ledger: ledger::Reader::new(&dir.join(ledger::FILE)).read_new()?,
        nodes: nodes.len(),
        queries: observations.queries(),
        stale_answers: observations.stale_answers(),
        unclean_exits: Vec::new(),
    };

    drop((watch, client));
    let stops = join_all(workers.into_iter().map(WorkerProcess::stop)).await;
    let stop_errors = stops.into_iter().filter_map(Result::err).collect();
    Ok(Outcome { seed, killed, leaders, evidence, stop_errors })
}

fn introduce(screen: &Screen, options: &Options, parameters: Parameters) {
    let Parameters { count, trial, period, has_slow_charge, seed } = parameters;
    screen.line(&format!(
        "{count} subscriptions get a trial of {}, then a charge every {}, and are cancelled after {} s.",
        seconds(trial),
        seconds(period),
        options.seconds
    ));
    screen.line(&format!(
        "Nodes and workers are killed, {} of each. To reproduce: --workflows {count} --seed {seed}",
        options.kills
    ));
    if has_slow_charge {
        screen.line(
            "The bank would take half an hour to confirm one slow charge, but answers a repeat at once.",
        );
    } else if options.kills > 0 {
        screen.line(&format!(
            "With --seconds {} or more, a worker is also killed in a long activity.",
            slow_charge::RUN_MIN.as_secs()
        ));
    }
}

/// Starts the workers once the cluster is ready.
async fn start_workers(
    watch: &Watch,
    api: &[String],
    dir: &Path,
) -> anyhow::Result<Vec<WorkerProcess>> {
    let started = Instant::now();
    while !watch.is_healthy(NODES.into()) {
        anyhow::ensure!(
            started.elapsed() < READY_TIMEOUT,
            TimedOut::new("the nodes to start", READY_TIMEOUT)
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let mut workers = Vec::new();
    for number in 1..=WORKERS {
        workers.push(WorkerProcess::start(number, api, dir)?);
    }
    Ok(workers)
}

fn show(screen: &Screen, nodes: &[Node], workers: &[WorkerProcess], watch: &Watch) {
    let counts = watch.leader_counts();
    for node in nodes {
        let id = node.config.node_id.get();
        screen.line(&format!(
            "node {id}    process {:<7} API at {}, leads {} shards",
            node.pid().unwrap_or_default(),
            node.config.api.listen,
            counts.get(&id).copied().unwrap_or_default()
        ));
    }
    for worker in workers {
        screen.line(&format!("{}  process {}", worker.name, worker.process.pid()));
    }
    screen.line("");
}

/// Prints a progress line every second. Returns only on error.
async fn print_progress(
    screen: &Screen,
    watch: &Watch,
    observations: &Observations,
    dir: &Path,
) -> anyhow::Error {
    let mut reader = ledger::Reader::new(&dir.join(ledger::FILE));
    let mut progress = Progress::default();
    let mut ticks = tokio::time::interval_at(Instant::now() + LINE_INTERVAL, LINE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        ticks.tick().await;
        let records = match reader.read_new() {
            Ok(records) => records,
            Err(error) => return anyhow::anyhow!("the ledger cannot be read: {error}"),
        };
        for record in records {
            match record.entry {
                ledger::Entry::Charged => progress.charged += 1,
                ledger::Entry::Repeated => progress.repeated += 1,
            }
        }

        progress.leaders = watch.record();
        (progress.open, progress.answer) = observations.take();
        screen.progress(&progress);
    }
}

/// Prints the result.
fn report(screen: &Screen, as_json: bool, outcome: &Outcome, verdict: &Verdict) {
    let Outcome { seed, killed, leaders, .. } = outcome;
    screen.table(verdict);
    screen.statistic(
        "charge attempts",
        &format!(
            "{}, of which {} repeats moved no money",
            grouped(verdict.attempts),
            grouped(verdict.repeats)
        ),
    );
    screen.statistic(
        "events",
        &format!("{} in {} histories", grouped(verdict.events), grouped(verdict.runs)),
    );
    screen.statistic("queries answered", &grouped(verdict.queries));
    screen.statistic(
        "killed with SIGKILL",
        &format!("nodes: {}, workers: {}", killed.nodes, killed.workers),
    );
    if let Some(resumed_after) = killed.resumed_after {
        screen.statistic(
            "slow charge, with a timeout of 1 h",
            &format!("retried {} after its worker was killed", seconds(resumed_after)),
        );
    }
    screen.statistic(
        "leader changes",
        &format!(
            "{}; longest time a shard had no leader: {}",
            leaders.changes,
            seconds(leaders.longest)
        ),
    );
    screen.line("");

    let good = verdict.is_good();
    if good {
        screen.line("Nothing is missing, nothing is doubled, all nodes agree.");
    } else {
        screen.line(
            "Something is wrong. This is a bug in Everlog: please report it, with the directory below.",
        );
    }

    if as_json {
        let outcome = json!({
            "good": good, "seed": seed, "table": verdict.rows, "faults": verdict.faults,
            "attempts": verdict.attempts, "repeats": verdict.repeats, "runs": verdict.runs, "events": verdict.events,
            "queries": verdict.queries, "killed": killed, "leader_changes": leaders.changes,
            "seconds_without_leader": leaders.without.as_secs_f64(),
            "seconds_without_leader_max": leaders.longest.as_secs_f64(),
            "seconds_until_slow_charge_retried": killed.resumed_after.map(|after| after.as_secs_f64()),
        });
        outln!("{outcome:#}");
    }
}
