//! `everlog chaos`: runs the user's command while faults are injected into its workflows.
//!
//! The injector is in the crate `everlog-chaos`. One [`trial`] runs the command once, with three
//! nodes at `TEMPORAL_ADDRESS`. If the command starts servers of its own, [`sdk_cache`] makes them
//! this program, and [`hosting`] puts each behind an injector. After a failure, [`triage`] runs
//! further trials to find its causes, for the [`report`].

mod finding;
mod histories;
mod hosting;
mod journal;
mod report;
mod sdk_cache;
mod sources;
mod triage;
mod trial;

use std::{
    ffi::OsString,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result};
use clap::Args;
use everlog_chaos::{FaultId, Kind, Plan};
use everlog_launcher::Addresses;
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::SetOnce,
};

use self::{
    hosting::Host,
    report::{Outcome, Run},
    sdk_cache::SdkCache,
    sources::Sources,
    trial::{Harness, NODES, Trial},
};
use crate::{
    local::{setup::Setup, target::Faults},
    output::Output,
};

pub(super) const EXIT_CODES: &str = "Exit codes: 0 if all runs passed, 1 if faults made a run \
    fail, 2 for a wrong flag, 3 if no fault was injected, 4 if the cluster or the command could not \
    be run or the replicas differ, 5 if the command fails without faults too, 130 if interrupted.";
const EXIT_USAGE: u8 = 2;
/// The port that programs use unless they are told otherwise.
const USUAL_PORT: u16 = 7233;

#[derive(Debug, Args)]
pub(super) struct Options {
    /// A shell command that runs a worker, which is then also killed and restarted. Can be
    /// repeated.
    #[arg(long = "worker", value_name = "COMMAND")]
    workers: Vec<String>,
    /// The number of runs, each with a new cluster and the next seed. The first failure ends them.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    #[command(flatten)]
    faults: Faults,
    /// Inject only the faults with these ids, which a report gives for each finding.
    #[arg(long, value_name = "ID,..", value_delimiter = ',', conflicts_with = "faults")]
    only: Vec<FaultId>,
    /// Port on 127.0.0.1 for the command to connect to. Defaults to 7233, or to any free port if
    /// that is in use.
    #[arg(long)]
    port: Option<u16>,
    /// Report and terminate a workflow if a client waits for it, nothing has completed for this
    /// long, and no timer fires within the same time again.
    #[arg(long, default_value_t = 35, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    stall_timeout: u32,
    /// Time limit for finding the faults that cause a failure. Defaults to ten times the run
    /// without faults, but at least 60 and at most 300.
    #[arg(long, value_name = "SECONDS")]
    shrink_timeout: Option<u32>,
    /// Directory for the report and the histories of a failed run.
    #[arg(long, default_value = "chaos-failures", value_name = "DIRECTORY")]
    output_dir: PathBuf,
    #[command(flatten)]
    setup: Setup,
    #[command(flatten)]
    output: Output,
    /// The tests or the program. It must exit with 0. It can start the test servers of the SDKs, or
    /// connect to the cluster at TEMPORAL_ADDRESS.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub(super) fn run(options: &Options) -> ExitCode {
    let kinds = match options.faults.kinds(NODES.into(), !options.workers.is_empty()) {
        Ok(kinds) => kinds,
        Err(error) => {
            crate::print_error(&crate::describe(&error));
            return EXIT_USAGE.into();
        }
    };

    let mut runs = Vec::new();
    let ran = crate::runtime()
        .map_err(Into::into)
        .and_then(|it| it.block_on(run_all(options, &kinds, &mut runs)));
    let error = ran.err().map(|error| crate::describe(&error));
    if let Some(error) = &error {
        crate::print_error(error);
    }

    let outcome = runs.last().filter(|_| error.is_none()).map_or(Outcome::Error, |run| run.outcome);
    if options.output.json {
        outln!("{:#}", report::json(outcome, error, &runs));
    } else if outcome == Outcome::Passed && runs.len() > 1 {
        outln!("chaos: all {} runs passed", runs.len());
    }
    outcome.exit_code().into()
}

async fn run_all(options: &Options, kinds: &[Kind], runs: &mut Vec<Run>) -> Result<()> {
    let interrupted = catch_interrupts()?;
    let listener = listen(options.port).await?;
    let address = listener.local_addr()?;
    let sources = Sources::scan(Path::new("."));
    let host = Host::bind().await?;
    let harness = Harness {
        options,
        listener,
        addresses: Addresses::reserve(NODES.into())?,
        cache: SdkCache::create(&host.variable()?, &sources.versions)?,
        host,
        interrupted,
    };

    let first_seed = options.faults.seed();
    for number in 0..options.runs {
        let seed = first_seed.wrapping_add(number.into());
        options.output.note(format!(
            "chaos: run {} of {}, seed {seed}, TEMPORAL_ADDRESS={address}",
            number + 1,
            options.runs
        ));

        let mut run = run_seed(&harness, seed, kinds).await?;
        if run.outcome == Outcome::NothingInjected {
            run.obstacles = [harness.cache.obstacles(), sources.obstacles(address)].concat();
        }
        options.output.note_lines(run.text().trim_end());

        let has_passed = run.outcome == Outcome::Passed;
        runs.push(run);
        if !has_passed {
            break;
        }
    }
    Ok(())
}

/// Runs the command under the faults of a seed, and looks for the causes if it fails.
async fn run_seed(harness: &Harness<'_>, seed: u64, kinds: &[Kind]) -> Result<Run> {
    let options = harness.options;
    let is_repeat = !options.only.is_empty();
    let plan = if is_repeat {
        Plan::only(seed, options.only.iter().copied())
    } else {
        Plan::dense(seed, kinds)
    };

    let evidence = harness.cache.scratch(&format!("seed-{seed}"))?;
    let trial = Trial {
        histories: Some(evidence.join(report::HISTORIES_DIR)),
        ..Trial::new(plan.exempting(&options.faults.exempt), options.stall_timeout())
    };
    let mut run = Run::new(seed, harness.run(trial).await?);
    if run.outcome == Outcome::Failed {
        triage::explain(harness, &mut run, &evidence).await?;
    }

    let name = format!("seed-{seed}{}", if is_repeat { "-repeat" } else { "" });
    run.save(&evidence, &options.output_dir.join(name));
    Ok(run)
}

impl Options {
    fn stall_timeout(&self) -> Duration {
        Duration::from_secs(self.stall_timeout.into())
    }
}

/// Installs the handlers at once, so that no signal ends this process before its children.
fn catch_interrupts() -> Result<Arc<SetOnce<()>>> {
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
    ];
    let mut signals = kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>()?;

    let interrupted = Arc::new(SetOnce::new());
    let flag = interrupted.clone();
    tokio::spawn(async move {
        futures::future::select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
        flag.set(())
    });
    Ok(interrupted)
}

async fn listen(port: Option<u16>) -> Result<TcpListener> {
    let bind = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    match (bind(port.unwrap_or(USUAL_PORT)).await, port) {
        (Err(_), None) => Ok(bind(0).await?),
        (bound, _) => {
            bound.with_context(|| format!("cannot listen on port {}", port.unwrap_or_default()))
        }
    }
}
