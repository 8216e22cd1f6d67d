//! `everlog chaos`: runs the user's command against three nodes, through a fault injector.
//!
//! Each run has a new cluster. The injector is in the crate `everlog-chaos`; this module runs the
//! processes, decides the outcome, and reports it.

mod histories;
mod report;

use std::{
    collections::BTreeSet,
    ffi::OsString,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    process::ExitCode,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use everlog_chaos::{Injector, Kind, Plan, Target as _};
use everlog_launcher::Addresses;
use tokio::{
    net::TcpListener,
    process::Command,
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};

use self::report::{Outcome, Run};
use crate::{
    cluster::{are_comparable, differ, fetch_hashes},
    local::{
        DataDir, balancer,
        cluster::{LocalCluster, Supervision},
        setup::{Setup, listen_at},
        target::{Faults, Processes},
    },
    output::Output,
    user_process::UserProcess,
};

pub(super) const EXIT_CODES: &str = "Exit codes: 0 if all runs passed, 1 if a run failed, 2 for a wrong flag, 3 if no \
    fault was injected, 4 if the cluster or the command could not be run or the replicas differ, 130 if interrupted.";
const EXIT_USAGE: u8 = 2;
const NODES: u16 = 3;
/// The port that programs use unless they are told otherwise.
const USUAL_PORT: u16 = 7233;
/// Only catches a hang, as does the next.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const COMPARE_TIMEOUT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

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
    /// Port on 127.0.0.1 for the command to connect to. Defaults to 7233, or to any free port if
    /// that is in use.
    #[arg(long)]
    port: Option<u16>,
    /// Fail a run if nothing completes for this long while a client waits, and a task keeps failing
    /// or the workflow has nothing to do.
    #[arg(long, default_value_t = 35, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..))]
    stall_timeout: u32,
    /// Directory for the report and the histories of a failed run.
    #[arg(long, default_value = "chaos-failures", value_name = "DIRECTORY")]
    output_dir: PathBuf,
    #[command(flatten)]
    setup: Setup,
    #[command(flatten)]
    output: Output,
    /// The tests or the program. It gets the address of the cluster in TEMPORAL_ADDRESS, and must
    /// exit with 0.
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
    let mut interrupted = std::pin::pin!(interrupted()?);
    let listener = listen(options.port).await?;
    let addresses = Addresses::reserve(NODES.into())?;
    let first_seed = options.faults.seed();

    for number in 0..options.runs {
        let seed = first_seed.wrapping_add(number.into());
        let address = listener.local_addr()?;
        options.output.note(format!(
            "chaos: run {} of {}, seed {seed}, at {address}",
            number + 1,
            options.runs
        ));

        let trial = Trial { options, listener: &listener, addresses: &addresses };
        let run = trial.run(seed, kinds, interrupted.as_mut()).await?;
        options.output.note(run.text().trim_end());

        let has_passed = run.outcome == Outcome::Passed;
        runs.push(run);
        if !has_passed {
            break;
        }
    }
    Ok(())
}

/// Installs the handlers at once, so that no signal ends this process before its children.
fn interrupted() -> Result<impl Future<Output = ()>> {
    let kinds = [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
    ];
    let mut signals = kinds.into_iter().map(signal).collect::<Result<Vec<_>, _>>()?;
    Ok(async move {
        futures::future::select_all(signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    })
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

/// The resources that all runs share.
struct Trial<'a> {
    options: &'a Options,
    listener: &'a TcpListener,
    addresses: &'a [Addresses],
}

impl Trial<'_> {
    async fn run(
        &self,
        seed: u64,
        kinds: &[Kind],
        interrupted: impl Future<Output = ()>,
    ) -> Result<Run> {
        let began = Instant::now();
        let mut data = DataDir::choose(None, &format!("chaos-{seed}"))?;
        let cluster = self.prepare(&data)?;

        let address = self.listener.local_addr()?;
        let (on_fault, faults) = mpsc::channel();
        let on_fault = move |fault| drop(on_fault.send(fault));
        let plan = Plan::dense(seed, kinds);
        let (processes, injector) =
            Processes::inject(&cluster, address, &self.options.workers, plan, on_fault)?;

        let mut run = Run::new(seed, address);
        let test = async {
            timeout(START_TIMEOUT, cluster.ready())
                .await
                .context("the cluster did not become ready")?;
            let problem = self.test(&processes, &injector, address).await?;
            processes.stop_workers();
            injector.close();

            run.conclude(faults.try_iter().collect(), injector.withheld_outages(), problem);
            if run.outcome == Outcome::Failed {
                run.save(&self.options.output_dir, &cluster).await;
            }
            if run.outcome != Outcome::NothingInjected {
                run.compared(compare_replicas(&cluster).await);
            }
            Ok(true)
        };
        let is_complete = cluster
            .run(async {
                tokio::select! {
                    is_complete = test => is_complete,
                    () = interrupted => Ok(false),
                }
            })
            .await;
        processes.stop_workers();

        if !is_complete? {
            run.outcome = Outcome::Interrupted;
        }
        if matches!(run.outcome, Outcome::Failed | Outcome::Error) {
            data.keep();
            run.data = Some(data.path().to_owned());
        }
        run.finish(began.elapsed());
        Ok(run)
    }

    fn prepare(&self, data: &DataDir) -> Result<Arc<LocalCluster>> {
        let setup = &self.options.setup;
        let configs = setup.configs(data, NODES, |node, config| {
            listen_at(config, &self.addresses[usize::from(node) - 1])
        })?;
        data.remember(NODES)?;
        LocalCluster::prepare(configs, &setup.contents, Supervision::Test)
    }

    /// Runs the workers and the command, until that exits or something else fails. Returns the
    /// problem.
    async fn test(
        &self,
        processes: &Processes,
        injector: &Injector,
        address: SocketAddr,
    ) -> Result<Option<String>> {
        let [program, arguments @ ..] = self.options.command.as_slice() else {
            bail!("the command is empty")
        };
        let mut command = Command::new(program);
        if self.options.output.json {
            command.stdout(std::io::stderr());
        }

        processes.start_workers();
        let mut command =
            UserProcess::spawn(command.args(arguments), address).map_err(|error| {
                let is_quoted = program.as_encoded_bytes().contains(&b' ');
                if is_quoted {
                    error.context("the command after `--` must not be in quotes")
                } else {
                    error
                }
            })?;
        let stall_timeout = Duration::from_secs(self.options.stall_timeout.into());
        let is_stuck = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                if let Some(problem) =
                    processes.worker_failure().or(injector.stall(stall_timeout).await)
                {
                    return problem;
                }
            }
        };

        Ok(tokio::select! {
            biased;
            problem = injector.nondeterminism() => Some(problem),
            exited = command.wait() => {
                let exited = exited?;
                (!exited.success()).then(|| format!("the command failed ({exited})"))
            }
            problem = is_stuck => Some(problem),
            never = balancer::accept(self.listener, |connection| injector.serve(connection)) => match never {},
        })
    }
}

/// Compares the replicas of each shard, once they have caught up. Returns the number of shards.
async fn compare_replicas(cluster: &LocalCluster) -> Result<usize> {
    let began = Instant::now();
    let address = cluster.nodes[0].config.peer.listen.to_string();
    let mut compared = BTreeSet::new();
    loop {
        let why = match fetch_hashes(&address).await {
            Ok(shards) => {
                for (shard, replicas) in &shards {
                    ensure!(
                        !differ(replicas),
                        "the replicas of shard {shard} differ, which is a bug in Everlog"
                    );
                    if replicas.len() == cluster.nodes.len() && are_comparable(replicas) {
                        compared.insert(*shard);
                    }
                }
                if !shards.is_empty() && compared.len() == shards.len() {
                    return Ok(shards.len());
                }
                "they do not catch up".to_owned()
            }
            // A killed node may still be restarting.
            Err(error) => format!("{error:#}"),
        };

        ensure!(began.elapsed() < COMPARE_TIMEOUT, "cannot compare the replicas: {why}");
        sleep(CHECK_INTERVAL).await;
    }
}
