//! One run of the user's command under one plan.

use std::{
    collections::BTreeSet,
    fs::File,
    net::SocketAddr,
    path::PathBuf,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use everlog_chaos::{Injector, Plan, Symptom, Target as _};
use everlog_launcher::Addresses;
use futures::future::OptionFuture;
use tokio::{
    net::TcpListener,
    process::Command,
    sync::{RwLock, SetOnce},
    task::JoinSet,
    time::{sleep, sleep_until, timeout},
};

use super::{
    Options, histories,
    hosting::{Host, Servers},
    journal::{CHECK_INTERVAL, Entries, Journal},
    sdk_cache::SdkCache,
};
use crate::{
    cluster::{are_comparable, differ, fetch_hashes},
    local::{
        DataDir, balancer,
        cluster::{LocalCluster, Supervision},
        delegation,
        setup::listen_at,
        target::{Processes, WorkerCommand},
    },
    user_process::UserProcess,
};

pub(super) const NODES: u16 = 3;
/// Only catches a hang, as does the next.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const COMPARE_TIMEOUT: Duration = Duration::from_secs(60);

/// The resources that all trials share.
pub(super) struct Harness<'a> {
    pub(super) options: &'a Options,
    /// The port at `TEMPORAL_ADDRESS`.
    pub(super) listener: TcpListener,
    pub(super) addresses: Vec<Addresses>,
    pub(super) host: Host,
    pub(super) cache: SdkCache,
    pub(super) interrupted: Arc<SetOnce<()>>,
}

pub(super) struct Trial {
    pub(super) plan: Plan,
    pub(super) stall_timeout: Duration,
    /// Whether the three nodes are started.
    pub(super) has_cluster: bool,
    /// The file for the output of the command and the workers. Without one, the user sees it.
    pub(super) log: Option<PathBuf>,
    /// The directory for the histories. With one, the replicas are compared too.
    pub(super) histories: Option<PathBuf>,
    /// The trial ends as soon as it shows a symptom like this one.
    pub(super) goal: Option<Symptom>,
    pub(super) deadline: Option<Instant>,
}

impl Trial {
    pub(super) fn new(plan: Plan, stall_timeout: Duration) -> Trial {
        Trial {
            plan,
            stall_timeout,
            has_cluster: true,
            log: None,
            histories: None,
            goal: None,
            deadline: None,
        }
    }
}

/// The way in which the command has ended.
#[derive(Default)]
pub(super) enum Exit {
    Success,
    Failure(String),
    /// By a signal, or at the deadline or the goal of the trial.
    #[default]
    Stopped,
}

/// The result of a trial.
#[derive(Default)]
pub(super) struct Record {
    pub(super) exit: Exit,
    pub(super) entries: Entries,
    /// The data of the three nodes, if the command has connected to them.
    pub(super) data: Option<DataDir>,
    /// The number of shards whose replicas agree, if they were compared.
    pub(super) shards: Option<Result<usize>>,
    pub(super) took: Duration,
}

impl Record {
    pub(super) fn failure(&self) -> Option<&str> {
        match &self.exit {
            Exit::Failure(why) => Some(why),
            Exit::Success | Exit::Stopped => None,
        }
    }
}

/// Starts the user's processes.
#[derive(Clone)]
struct Launcher {
    address: SocketAddr,
    temp_dir: PathBuf,
    host: String,
    log: Option<Arc<File>>,
}

impl Launcher {
    /// Without a log, the output goes to standard error unless `keeps_stdout`.
    fn spawn(&self, command: &mut Command, keeps_stdout: bool) -> Result<UserProcess> {
        // `go test` would repeat its cached result instead of the tests.
        let go_flags = format!("{} -count=1", std::env::var("GOFLAGS").unwrap_or_default());
        command.env("GOFLAGS", go_flags.trim_start());
        command.env("TMPDIR", &self.temp_dir).env(delegation::VARIABLE, &self.host);

        match &self.log {
            Some(log) => command.stdout(log.try_clone()?).stderr(log.try_clone()?),
            None if keeps_stdout => command.stdout(Stdio::inherit()),
            None => command.stdout(std::io::stderr()),
        };
        UserProcess::spawn(command, self.address)
    }

    fn worker(&self, line: &str) -> WorkerCommand {
        let launcher = self.clone();
        let script = line.to_owned();
        let spawn = move || launcher.spawn(Command::new("sh").args(["-c", &script]), false);
        WorkerCommand { line: line.to_owned(), spawn: Box::new(spawn) }
    }
}

impl Harness<'_> {
    pub(super) async fn run(&self, trial: Trial) -> Result<Record> {
        let began = Instant::now();
        let output = trial.log.is_none().then_some(self.options.output);
        // The other stuck workflows of a test are terminated first.
        let hang_timeout = 2 * self.options.stall_timeout();
        let journal = Journal::new(trial.stall_timeout, hang_timeout, output);
        let launcher = Launcher {
            address: self.listener.local_addr()?,
            temp_dir: self.cache.path(),
            host: self.host.variable()?,
            log: trial.log.as_ref().map(File::create).transpose()?.map(Arc::new),
        };

        let mut record = if trial.has_cluster {
            self.run_with_cluster(&trial, &launcher, &journal).await?
        } else {
            let exit = self.run_command(&trial, &launcher, &journal, None).await?;
            Record { exit, ..Record::default() }
        };
        record.entries = std::mem::take(&mut journal.entries());
        record.took = began.elapsed();
        Ok(record)
    }

    async fn run_with_cluster(
        &self,
        trial: &Trial,
        launcher: &Launcher,
        journal: &Journal,
    ) -> Result<Record> {
        // The data of the first trial outlasts the others.
        let data = DataDir::choose(None, &format!("chaos-{:08x}", rand::random::<u32>()))?;
        let cluster = self.prepare(&data)?;
        let workers = self.options.workers.iter().map(|line| launcher.worker(line)).collect();
        let (processes, injector) =
            Processes::inject(&cluster, workers, trial.plan.clone(), journal.listener())?;

        let is_used = AtomicBool::new(false);
        let test = async {
            tokio::select! {
                ready = timeout(START_TIMEOUT, cluster.ready()) => {
                    ready.context("the cluster did not become ready")?;
                }
                () = self.stopped(trial) => return Ok(Record::default()),
            }

            processes.start_workers();
            let exit = tokio::select! {
                exit = self.run_command(trial, launcher, journal, Some(&processes)) => exit?,
                never = self.serve(&injector, &is_used) => never,
                never = journal.watch(&injector) => never,
            };
            processes.stop_workers();
            journal.close(&injector);

            let mut record = Record { exit, ..Record::default() };
            if is_used.load(Ordering::Relaxed) {
                tokio::select! {
                    biased;
                    () = self.stopped(trial) => {}
                    () = examine(&cluster, trial, journal, &mut record) => {}
                }
            }
            Ok(record)
        };
        let record = cluster.run(test).await;
        processes.stop_workers();
        injector.close();

        Ok(Record { data: is_used.into_inner().then_some(data), ..record? })
    }

    fn prepare(&self, data: &DataDir) -> Result<Arc<LocalCluster>> {
        let setup = &self.options.setup;
        let configs = setup.configs(data, NODES, |node, config| {
            listen_at(config, &self.addresses[usize::from(node) - 1])
        })?;
        data.remember(NODES)?;
        LocalCluster::prepare(configs, &setup.contents, Supervision::Test)
    }

    async fn serve(&self, injector: &Injector, is_used: &AtomicBool) -> ! {
        let serve = |connection| {
            is_used.store(true, Ordering::Relaxed);
            injector.serve(connection);
        };
        balancer::accept(&self.listener, serve).await
    }

    /// Resolves on a signal, or at the deadline.
    async fn stopped(&self, trial: &Trial) {
        let deadline = OptionFuture::from(trial.deadline.map(|at| sleep_until(at.into())));
        tokio::select! {
            _ = self.interrupted.wait() => {}
            Some(()) = deadline => {}
        }
    }

    /// Runs the command and the servers that it starts, until it exits or something else ends it.
    async fn run_command(
        &self,
        trial: &Trial,
        launcher: &Launcher,
        journal: &Journal,
        processes: Option<&Processes>,
    ) -> Result<Exit> {
        let servers = Arc::new(Servers {
            token: self.host.token.clone(),
            plan: trial.plan.clone(),
            journal: journal.clone(),
            histories: trial.histories.clone(),
            stop: SetOnce::new(),
            stopping: RwLock::new(()),
        });
        let mut tasks = JoinSet::new();
        let host = |connection| drop(tasks.spawn(servers.clone().serve(connection)));

        let mut command = self.spawn_command(launcher)?;
        let exit = tokio::select! {
            exited = command.wait() => match exited? {
                status if status.success() => Exit::Success,
                status => Exit::Failure(format!("the command failed ({status})")),
            },
            exit = early_exit(trial, journal, processes) => exit,
            () = self.stopped(trial) => Exit::Stopped,
            never = balancer::accept(&self.host.listener, host) => never,
        };

        drop(command);
        servers.stop.set(()).expect("it is set only here");
        tasks.join_all().await;
        Ok(exit)
    }

    fn spawn_command(&self, launcher: &Launcher) -> Result<UserProcess> {
        let [program, arguments @ ..] = self.options.command.as_slice() else {
            bail!("the command is empty")
        };

        let keeps_stdout = !self.options.output.json;
        launcher.spawn(Command::new(program).args(arguments), keeps_stdout).map_err(|error| {
            let is_quoted = program.as_encoded_bytes().contains(&b' ');
            if is_quoted {
                error.context("the command after `--` must not be in quotes")
            } else {
                error
            }
        })
    }
}

/// Resolves when there is no need to wait for the command any longer.
async fn early_exit(trial: &Trial, journal: &Journal, processes: Option<&Processes>) -> Exit {
    loop {
        sleep(CHECK_INTERVAL).await;
        if let Some(failure) = processes.and_then(Processes::worker_failure) {
            return Exit::Failure(failure);
        }
        if trial.goal.as_ref().is_some_and(|goal| journal.entries().has(goal)) {
            return Exit::Stopped;
        }
        if journal.entries().is_hung {
            return Exit::Failure("the command hangs, and was killed".to_owned());
        }
    }
}

/// Saves the histories of a failed trial and compares the replicas, if the trial asks for that.
async fn examine(cluster: &LocalCluster, trial: &Trial, journal: &Journal, record: &mut Record) {
    let Some(dir) = &trial.histories else { return };
    let (namespaces, has_symptom) = {
        let entries = journal.entries();
        let namespaces: BTreeSet<_> =
            entries.faults.iter().map(|it| it.namespace.clone()).collect();
        (namespaces, entries.failures().next().is_some())
    };
    if namespaces.is_empty() {
        return;
    }

    if has_symptom || record.failure().is_some() {
        histories::save(&cluster.nodes[0].config, namespaces, dir).await;
    }
    record.shards = Some(compare_replicas(cluster).await);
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
