//! `cargo x bench`: end-to-end benchmarks of Everlog, Temporal and Restate, in one run on one
//! machine.
//!
//! Measurements from different days or machines are not comparable, so every server is measured in
//! the same run under the same load: one and three nodes of Everlog, Temporal's development server
//! (with durable writes and its rate limits lifted), and Restate. The load generators are in
//! `tests/load`. Downloads and builds are kept in the cache.
//!
//! A campaign replaces the scenarios by one long measurement, such as the growth of the data.
//!
//! A run passes if it could be measured without errors. Only `--faults` also fails on a number.

use std::{
    fs,
    num::NonZero,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use everlog_launcher::log_tail;

use crate::{process::stream, tally::Tally, tasks::release, workspace::Workspace};

mod aged;
mod backlog;
mod client;
mod faults;
mod growth;
mod kind;
mod load;
mod overload;
mod peers;
mod replace;
mod report;
mod scale;
mod scenario;
mod size;
mod subject;
mod turnover;
mod upkeep;
mod usage;

use kind::Kind;
use report::Page;
use scenario::Scenario;
use subject::Subject;

const MEGABYTE: f64 = 1e6;
const GIGABYTE: f64 = 1e9;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3_600);

const USAGE: &str = "cargo x bench [--server FILE] [--servers a,b] [--scenarios a,b] [--seconds N]
                [--warmup N] [--runs N] [--idle N] [--idle-peers N]
                [--size GB | --replace GB | --turnover MINUTES | --backlog N | --scale N | --due N | --client]
                [--growth N | --upkeep GB | --overload | --aged [--workflows N] | --faults N [--seed N]]
                [--payload BYTES] [--set KEY=VALUE] [--generators DIRECTORY] [--markdown FILE]

  --server     the Everlog binary to measure, such as an older one (default: build the packages)
  --servers    everlog-1, everlog-3, temporal, restate-1, restate-3 (default: all;
               with --size, everlog-1 and restate-1)
  --scenarios  by name, such as hello-c1 (default: all; `none` lists them)
  --seconds    measured time of a run (default 8)
  --warmup     seconds of load before the measurement (default 2)
  --runs       runs of each scenario, with the servers in turn; the table has the medians (default 3)
  --idle       sleeping workflows for measuring Everlog's memory (default 100000; 0 skips it)
  --idle-peers the same for Temporal and Restate, which take longer to start them (default 2000)
  --size       only: store so many GB of payloads; then kill -9, back up and restore
  --growth     only: search, inspect, restart and back up a tenth of N small workflows, and all N
  --upkeep     only: store so many GB a month, with mixed retention; then let one of three nodes return
  --replace    only: store so many GB on three nodes, and resync one that has lost its disk
  --turnover   only: start, complete and expire workflows for so many minutes; then delete all
  --backlog    only: start N workflows with a memory limit of 512 MB; then serve them
  --scale      only: on three nodes, drain 2N tasks; fire N timers; terminate and remove their workflows
  --overload   only: on three nodes, offer up to five times the sustainable load; then a backfill, and timers
  --due        only: fire N timers that are due at the same time, on one node
  --client     only: compare the Rust crate with the official SDK: crates, build, processor time
  --aged       only: resume, back up and copy workflows that are 365 checkpoints old, and young ones
  --workflows  for --aged (default 200)
  --faults     only: kill, freeze and cut off N nodes and workers; fails if a workflow stands still for 20 s
  --seed       for --faults (default 1)
  --payload    of each workflow, for --size, --upkeep and --replace (default 8192), --turnover (4096),
               --growth and --backlog (128)
  --set        a configuration key of Everlog; can be repeated
  --generators a directory with built load generators (default: build them)
  --markdown   output file for the tables (default target/bench.md); a chart is written beside it";

/// The parsed command line.
#[derive(Debug)]
struct Options {
    server: Option<PathBuf>,
    subjects: Vec<Kind>,
    scenarios: Vec<&'static Scenario>,
    seconds: f64,
    warmup: f64,
    runs: usize,
    idle: u64,
    idle_peers: u64,
    campaign: Option<Campaign>,
    workflows: u64,
    seed: u64,
    payload: Option<u64>,
    settings: Vec<String>,
    generators: Option<PathBuf>,
    markdown: PathBuf,
}

/// A measurement that replaces the scenarios.
#[derive(Clone, Copy, Debug)]
enum Campaign {
    Size(f64),
    Growth(u64),
    Upkeep(f64),
    Replace(f64),
    Turnover(f64),
    Backlog(u64),
    Scale(u64),
    Due(u64),
    Overload,
    Client,
    Aged,
    Faults(u64),
}

/// The programs and the directory of a run. The directory is deleted on drop.
struct Bench {
    options: Options,
    load: load::Load,
    peers: peers::Peers,
    server: Option<PathBuf>,
    data: PathBuf,
}

impl Bench {
    /// Starts a server on an empty directory. `settings` are configuration keys of Everlog.
    fn start(&self, kind: Kind, settings: &[String]) -> Result<Subject> {
        let settings = [settings, &self.options.settings].concat();
        subject::start(kind, self.server.as_deref(), &settings, &self.peers, &self.data)
    }

    /// Starts three nodes of Everlog on an empty directory, without lifting any limit.
    fn start_with_defaults(&self) -> Result<Subject> {
        subject::empty(&self.data)?;
        subject::start_dev_server(self.server()?, 3, Vec::new(), &self.options.settings, &self.data)
    }

    /// Starts one node of Everlog on the existing data.
    fn restart(&self) -> Result<Subject> {
        subject::start_everlog(self.server()?, 1, &self.options.settings, &self.data)
    }

    fn server(&self) -> Result<&Path> {
        self.server.as_deref().context("--servers has no Everlog")
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        // Best effort: the data may be large, and is not needed again.
        let _ = fs::remove_dir_all(&self.data);
    }
}

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let options = options(workspace, arguments)?;
    let load = match &options.generators {
        Some(binaries) => load::Load { binaries: binaries.clone() },
        None => load::build(workspace)?,
    };
    let peers = peers::install(&options.subjects)?;
    let server =
        match options.server.is_none() && options.subjects.iter().any(|kind| kind.is_ours()) {
            true => Some(release::build_packages(workspace)?),
            false => options.server.clone(),
        };
    let mut page = Page::create(&options.markdown)?;
    let bench = Bench { options, load, peers, server, data: workspace.path("target/bench-data") };
    let outcome = match bench.options.campaign {
        None => return scenarios(&bench, &mut page),
        Some(Campaign::Faults(count)) => return faults::run(workspace, &bench, &mut page, count),
        Some(Campaign::Size(gigabytes)) => size::run(&bench, &mut page, gigabytes),
        Some(Campaign::Growth(workflows)) => growth::run(&bench, &mut page, workflows),
        Some(Campaign::Upkeep(gigabytes)) => upkeep::run(&bench, &mut page, gigabytes),
        Some(Campaign::Replace(gigabytes)) => replace::run(&bench, &mut page, gigabytes),
        Some(Campaign::Turnover(minutes)) => turnover::run(&bench, &mut page, minutes),
        Some(Campaign::Backlog(workflows)) => backlog::run(&bench, &mut page, workflows),
        Some(Campaign::Scale(workflows)) => scale::run(&bench, &mut page, workflows),
        Some(Campaign::Due(timers)) => turnover::fall_due(&bench, &mut page, timers),
        Some(Campaign::Overload) => overload::run(&bench, &mut page),
        Some(Campaign::Aged) => aged::run(workspace, &bench, &mut page),
        Some(Campaign::Client) => client::run(workspace, &bench, &mut page),
    };
    page.save()?;
    // The log is deleted with the data.
    let log = bench.data.join("log");
    outcome
        .map_err(|error| anyhow!("{error:#}\nthe server's log ends with:\n{}", log_tail(&log)))?;
    ensure!(page.errors == 0, "{} calls failed", page.errors);
    Ok(Tally { passed: 1, ..Tally::default() })
}

fn scenarios(bench: &Bench, page: &mut Page) -> Result<Tally> {
    let (Bench { options, load, .. }, mut tally) = (bench, Tally::default());
    let mut measured = Vec::new();
    let turns = (1..=options.runs).flat_map(|run| options.subjects.iter().map(move |it| (run, it)));
    for (run, kind) in turns {
        println!("=== {}, run {run} of {}", kind.name(), options.runs);
        let subject = match bench.start(*kind, &[]) {
            Ok(subject) => subject,
            Err(error) => {
                tally.failures.push(format!("bench: {}: {error:#}", kind.name()));
                continue;
            }
        };
        for scenario in
            options.scenarios.iter().filter(|scenario| scenario.arguments(*kind).is_some())
        {
            match load.run(&subject, scenario, options.seconds, options.warmup) {
                Ok(measurement) => {
                    println!("    {}", report::line(scenario.name, &measurement));
                    tally.check(
                        measurement.errors == 0,
                        format!("bench: {} {}: errors", kind.name(), scenario.name),
                    );
                    measured.push((scenario.name, *kind, measurement));
                }
                Err(error) => {
                    println!("    {:12} failed: {error:#}", scenario.name);
                    tally.failures.push(format!(
                        "bench: {} {}: {error:#}",
                        kind.name(),
                        scenario.name
                    ));
                }
            }
        }
        drop(subject);
        let asleep = if kind.is_ours() { options.idle } else { options.idle_peers };
        if asleep > 0 && run == 1 {
            // On a fresh server, because caches filled by earlier load would hide their memory.
            match bench.start(*kind, &[]).and_then(|subject| load.idle(&subject, asleep)) {
                Ok(measurement) => {
                    println!("    {}", report::idle_line(asleep, &measurement));
                    tally.passed += 1;
                    measured.push((scenario::IDLE, *kind, measurement));
                }
                Err(error) => {
                    tally.failures.push(format!("bench: {} idle: {error:#}", kind.name()))
                }
            }
        }
    }
    page.heading("All scenarios");
    report::summarize(page, &measured);
    page.save()?;
    Ok(tally.not_empty("bench"))
}

/// Runs a command of Everlog, and shows its output.
fn run_to_end(command: &mut Command) -> Result<()> {
    let status = stream(command, COMMAND_TIMEOUT, |_| {})?;
    ensure!(status.success(), "the command failed with {status}");
    Ok(())
}

/// The timeout of one run, so that a hung server does not block the others.
fn run_timeout(seconds: f64, warmup: f64) -> Duration {
    Duration::from_secs_f64(seconds + warmup) + Duration::from_secs(120)
}

fn options(workspace: &Workspace, arguments: &[String]) -> Result<Options> {
    let mut options = Options {
        server: None,
        subjects: Vec::new(),
        scenarios: scenario::ALL.iter().collect(),
        seconds: 8.0,
        warmup: 2.0,
        runs: 3,
        idle: 100_000,
        idle_peers: 2_000,
        campaign: None,
        workflows: 200,
        seed: 1,
        payload: None,
        settings: Vec::new(),
        generators: None,
        markdown: workspace.path("target/bench.md"),
    };
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        let mut value =
            || arguments.next().with_context(|| format!("{argument} needs a value\n{USAGE}"));
        match argument.as_str() {
            "--server" => options.server = Some(value()?.into()),
            "--markdown" => options.markdown = value()?.into(),
            "--seconds" => options.seconds = value()?.parse()?,
            "--warmup" => options.warmup = value()?.parse()?,
            "--runs" => options.runs = value()?.parse::<NonZero<usize>>()?.get(),
            "--payload" => options.payload = Some(value()?.parse::<NonZero<u64>>()?.get()),
            "--set" => options.settings.push(value()?.clone()),
            "--generators" => options.generators = Some(value()?.into()),
            "--size" => options.campaign = Some(Campaign::Size(value()?.parse()?)),
            "--growth" => options.campaign = Some(Campaign::Growth(value()?.parse()?)),
            "--upkeep" => options.campaign = Some(Campaign::Upkeep(value()?.parse()?)),
            "--replace" => options.campaign = Some(Campaign::Replace(value()?.parse()?)),
            "--backlog" => options.campaign = Some(Campaign::Backlog(value()?.parse()?)),
            "--turnover" => options.campaign = Some(Campaign::Turnover(value()?.parse()?)),
            "--scale" => {
                options.campaign = Some(Campaign::Scale(value()?.parse::<NonZero<u64>>()?.get()))
            }
            "--due" => options.campaign = Some(Campaign::Due(value()?.parse()?)),
            "--overload" => options.campaign = Some(Campaign::Overload),
            "--client" => options.campaign = Some(Campaign::Client),
            "--aged" => options.campaign = Some(Campaign::Aged),
            "--workflows" => options.workflows = value()?.parse::<NonZero<u64>>()?.get(),
            "--faults" => options.campaign = Some(Campaign::Faults(value()?.parse()?)),
            "--seed" => options.seed = value()?.parse()?,
            "--idle" => options.idle = value()?.parse()?,
            "--idle-peers" => options.idle_peers = value()?.parse()?,
            "--servers" => {
                options.subjects = value()?.split(',').map(Kind::parse).collect::<Result<_>>()?
            }
            "--scenarios" => {
                options.scenarios =
                    value()?.split(',').map(scenario::find).collect::<Result<_>>()?;
            }
            _ => bail!("{argument} is unknown\n{USAGE}"),
        }
    }
    if options.subjects.is_empty() {
        let (everlog, restate) = (Kind::Everlog { nodes: 1 }, Kind::Restate { nodes: 1 });
        options.subjects = match options.campaign {
            None => {
                vec![
                    everlog,
                    Kind::Everlog { nodes: 3 },
                    Kind::Temporal,
                    restate,
                    Kind::Restate { nodes: 3 },
                ]
            }
            Some(Campaign::Size(_)) => vec![everlog, restate],
            Some(Campaign::Aged) => vec![everlog, Kind::Temporal],
            Some(_) => vec![everlog],
        };
    }
    Ok(options)
}
