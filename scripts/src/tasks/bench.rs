//! `cargo x bench`: end-to-end benchmarks of Everlog, Temporal and Restate, in one run on one machine.
//!
//! Measurements from different days or machines are not comparable, so every server is measured in the same run under
//! the same load: one and three nodes of Everlog, Temporal's development server (with durable writes and its rate
//! limits lifted), and Restate. The load generators are in `tests/load`. Downloads and builds are kept in the cache.
//!
//! No number fails the task: a run passes if it could be measured without errors.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};

use crate::{tally::Tally, tools, workspace::Workspace};

mod client;
mod growth;
mod load;
mod peers;
mod report;
mod scenario;
mod subject;
mod turnover;
mod usage;

use scenario::Scenario;
use subject::Kind;

const USAGE: &str = "cargo x bench [--server FILE] [--servers a,b] [--scenarios a,b] [--seconds N]
                [--warmup N] [--idle N] [--idle-peers N]
                [--open N | --turnover N | --due N | --client] [--markdown FILE]

  --server     the Everlog binary to measure, such as an older one (default: build one)
  --servers    everlog-1, everlog-3, temporal, restate-1, restate-3 (default: the first four)
  --scenarios  by name, such as hello-c1 (default: all; `none` lists them)
  --seconds    measured time of a run (default 8)
  --warmup     seconds of load before the measurement (default 2)
  --idle       sleeping workflows for measuring Everlog's memory (default 100000; 0 skips it)
  --idle-peers the same for Temporal and Restate, which take longer to start them (default 2000)
  --open       only: start N workflows that stay open, in ten steps, and report the cost of a start
  --turnover   only: start, complete and delete N workflows, in ten steps, on one node
  --due        only: fire N timers that are due at the same time, on one node
  --client     only: compare the Rust crate with the official SDK: crates, build, processor time
  --markdown   output file for the tables (default target/bench.md)";

/// The parsed command line.
#[derive(Debug)]
struct Options {
    server: Option<PathBuf>,
    subjects: Vec<Kind>,
    scenarios: Vec<&'static Scenario>,
    seconds: f64,
    warmup: f64,
    idle: u64,
    idle_peers: u64,
    campaign: Option<Campaign>,
    markdown: PathBuf,
}

/// A measurement that replaces the scenarios.
#[derive(Clone, Copy, Debug)]
enum Campaign {
    Open(u64),
    Turnover(u64),
    Due(u64),
    Client,
}

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let options = options(workspace, arguments)?;
    let load = load::build(workspace)?;
    let peers = peers::install(&options.subjects)?;
    let server = match options.server.is_none() && options.subjects.iter().any(|kind| kind.is_ours()) {
        true => Some(tools::packaged_server(workspace)?),
        false => options.server.clone(),
    };
    let data = workspace.path("target/bench-data");
    let mut tally = Tally::default();
    if let Some(campaign) = options.campaign {
        let start = |kind| subject::start(kind, server.as_deref(), &peers, &data);
        let one_node = || start(Kind::Everlog { nodes: 1 });
        let grow = |open, kind: &Kind| growth::run(&load, start(*kind)?, &data, open, options.seconds);
        let markdown = match campaign {
            Campaign::Open(open) => options.subjects.iter().map(|kind| grow(open, kind)).collect(),
            Campaign::Turnover(workflows) => turnover::run(&load, &one_node()?, &data, workflows),
            Campaign::Due(timers) => turnover::fall_due(&load, &one_node()?, timers),
            Campaign::Client => client::run(workspace, &load, &one_node()?),
        };
        finish(&options, &data, &markdown?)?;
        return Ok(Tally { passed: 1, ..tally });
    }
    let mut measured = Vec::new();
    for kind in &options.subjects {
        println!("=== {}", kind.name());
        let started = subject::start(*kind, server.as_deref(), &peers, &data.join(kind.name()));
        let subject = match started {
            Ok(subject) => subject,
            Err(error) => {
                tally.failures.push(format!("bench: {}: {error:#}", kind.name()));
                continue;
            }
        };
        for scenario in options.scenarios.iter().filter(|scenario| scenario.arguments(*kind).is_some()) {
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
                    tally.failures.push(format!("bench: {} {}: {error:#}", kind.name(), scenario.name));
                }
            }
        }
        drop(subject);
        let asleep = if kind.is_ours() { options.idle } else { options.idle_peers };
        if asleep > 0 {
            match measure_idle(*kind, asleep, &load, server.as_deref(), &peers, &data) {
                Ok(measurement) => {
                    println!("    {}", report::idle_line(asleep, &measurement));
                    tally.passed += 1;
                    measured.push((scenario::IDLE, *kind, measurement));
                }
                Err(error) => tally.failures.push(format!("bench: {} idle: {error:#}", kind.name())),
            }
        }
    }
    println!("{}", report::text(&measured));
    finish(&options, &data, &report::markdown(&measured))?;
    Ok(tally.not_empty("bench"))
}

fn finish(options: &Options, data: &Path, markdown: &str) -> Result<()> {
    // Best effort: the data may be large, and is not needed again.
    let _ = fs::remove_dir_all(data);
    if let Some(dir) = options.markdown.parent() {
        fs::create_dir_all(dir)?;
    }
    fs::write(&options.markdown, markdown)
        .with_context(|| format!("write {}", options.markdown.display()))?;
    println!("    as Markdown: {}", options.markdown.display());
    Ok(())
}

/// Measures sleeping workflows on a fresh server, because caches filled by earlier load would hide their memory.
fn measure_idle(
    kind: Kind,
    asleep: u64,
    load: &load::Load,
    server: Option<&Path>,
    peers: &peers::Peers,
    data: &Path,
) -> Result<load::Measurement> {
    let subject = subject::start(kind, server, peers, &data.join(format!("{}-idle", kind.name())))?;
    load.idle(&subject, asleep)
}

/// The timeout of one run, so that a hung server does not block the others.
fn run_timeout(seconds: f64, warmup: f64) -> Duration {
    Duration::from_secs_f64(seconds + warmup) + Duration::from_secs(120)
}

fn options(workspace: &Workspace, arguments: &[String]) -> Result<Options> {
    let mut options = Options {
        server: None,
        subjects: vec![
            Kind::Everlog { nodes: 1 },
            Kind::Everlog { nodes: 3 },
            Kind::Temporal,
            Kind::Restate { nodes: 1 },
        ],
        scenarios: scenario::ALL.iter().collect(),
        seconds: 8.0,
        warmup: 2.0,
        idle: 100_000,
        idle_peers: 2_000,
        campaign: None,
        markdown: workspace.path("target/bench.md"),
    };
    let mut arguments = arguments.iter();
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().with_context(|| format!("{argument} needs a value\n{USAGE}"));
        match argument.as_str() {
            "--server" => options.server = Some(value()?.into()),
            "--markdown" => options.markdown = value()?.into(),
            "--seconds" => options.seconds = value()?.parse()?,
            "--warmup" => options.warmup = value()?.parse()?,
            "--open" => options.campaign = Some(Campaign::Open(value()?.parse()?)),
            "--turnover" => options.campaign = Some(Campaign::Turnover(value()?.parse()?)),
            "--due" => options.campaign = Some(Campaign::Due(value()?.parse()?)),
            "--client" => options.campaign = Some(Campaign::Client),
            "--idle" => options.idle = value()?.parse()?,
            "--idle-peers" => options.idle_peers = value()?.parse()?,
            "--servers" => options.subjects = value()?.split(',').map(Kind::parse).collect::<Result<_>>()?,
            "--scenarios" => {
                options.scenarios = value()?.split(',').map(scenario::find).collect::<Result<_>>()?;
            }
            _ => bail!("{argument} is unknown\n{USAGE}"),
        }
    }
    Ok(options)
}
