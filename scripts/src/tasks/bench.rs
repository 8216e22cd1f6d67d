//! `cargo x bench`: speed, beside the peers, in one run on one machine.
//!
//! Figures of different days or machines say nothing about each other, so every subject is measured here
//! and now, by the same load: one node of Everlog, three nodes, the real development server (made durable,
//! its limits lifted) and Restate. The load generator is not part of this repository; `--load-dir` says where
//! its sources are. Everything that must be fetched or built is kept in the cache.
//!
//! The figures decide nothing: a run counts as passed when it could be measured.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};

use crate::{
    tally::Tally,
    tools::{self, Build},
    workspace::Workspace,
};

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

const USAGE: &str =
    "cargo x bench [--load-dir DIR] [--server FILE] [--subjects a,b] [--scenarios a,b] [--seconds N]
                [--warmup N] [--idle N] [--idle-peers N]
                [--open N | --turnover N | --due N | --client] [--markdown FILE]

  --load-dir   directory with temporal-load/ and restate-load/ (default ../shared/bench beside the checkout)
  --server     measure this binary of ours, such as an older one (default: build one)
  --subjects   everlog-1, everlog-3, temporal, restate-1, restate-3 (default: the first four)
  --scenarios  by name, such as hello-c1 (default: all; `none` lists them)
  --seconds    measured time of a run (default 8)
  --warmup     load thrown away first (default 2)
  --idle       sleeping workflows for the memory figure of ours (default 100000; 0 leaves it out)
  --idle-peers the same for the peers, which take longer to start them (default 2000)
  --open       only start so many workflows that stay open, in ten steps, and show what each costs by then
  --turnover   only let so many workflows start, work, close and be deleted, in ten steps, on one node
  --due        only let so many timers fall due in one second, on one node
  --client     only compare the Rust crate with the official SDK: crates, build, processor time
  --markdown   where the tables go as Markdown (default target/bench.md)";

/// What the command line asks for.
#[derive(Debug)]
struct Options {
    load_dir: PathBuf,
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

/// A measurement in the place of the scenarios.
#[derive(Clone, Copy, Debug)]
enum Campaign {
    Open(u64),
    Turnover(u64),
    Due(u64),
    Client,
}

pub fn run(workspace: &Workspace, arguments: &[String]) -> Result<Tally> {
    let options = options(workspace, arguments)?;
    if !options.load_dir.join("temporal-load").is_dir() {
        println!("    there is no load generator in {}: nothing is measured", options.load_dir.display());
        println!("    give its directory with --load-dir");
        return Ok(Tally::default());
    }
    let load = load::build(workspace, &options.load_dir)?;
    let peers = peers::install(&options.subjects)?;
    let server = match options.server.is_none() && options.subjects.iter().any(|kind| kind.is_ours()) {
        true => Some(tools::server_binary(workspace, Build::Shipped)?),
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
                Ok(figures) => {
                    println!("    {}", report::line(scenario.name, &figures));
                    tally.check(
                        figures.errors == 0,
                        format!("bench: {} {}: errors", kind.name(), scenario.name),
                    );
                    measured.push((scenario.name, *kind, figures));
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
                Ok(figures) => {
                    println!("    {}", report::idle_line(asleep, &figures));
                    tally.passed += 1;
                    measured.push((scenario::IDLE, *kind, figures));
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
    // Best effort: the data of a server that was killed may be large, and is of no use to anyone.
    let _ = fs::remove_dir_all(data);
    if let Some(dir) = options.markdown.parent() {
        fs::create_dir_all(dir)?;
    }
    fs::write(&options.markdown, markdown)
        .with_context(|| format!("write {}", options.markdown.display()))?;
    println!("    as Markdown: {}", options.markdown.display());
    Ok(())
}

/// Workflows that sleep, on a server that has done nothing else: what earlier load left in its caches would
/// hide what these take.
fn measure_idle(
    kind: Kind,
    asleep: u64,
    load: &load::Load,
    server: Option<&Path>,
    peers: &peers::Peers,
    data: &Path,
) -> Result<load::Figures> {
    let subject = subject::start(kind, server, peers, &data.join(format!("{}-idle", kind.name())))?;
    load.idle(&subject, asleep)
}

/// One run of the load must end by itself; a server that hangs must not hold up the others.
fn run_limit(seconds: f64, warmup: f64) -> Duration {
    Duration::from_secs_f64(seconds + warmup) + Duration::from_secs(120)
}

fn options(workspace: &Workspace, arguments: &[String]) -> Result<Options> {
    let mut options = Options {
        load_dir: workspace.path("../shared/bench"),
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
            "--load-dir" => options.load_dir = value()?.into(),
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
            "--subjects" => options.subjects = value()?.split(',').map(Kind::parse).collect::<Result<_>>()?,
            "--scenarios" => {
                options.scenarios = value()?.split(',').map(scenario::find).collect::<Result<_>>()?;
            }
            _ => bail!("{argument} is unknown\n{USAGE}"),
        }
    }
    Ok(options)
}
