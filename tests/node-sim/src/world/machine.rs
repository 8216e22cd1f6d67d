//! One machine: a disk, a clock, and a supervisor that keeps the node's process running.

use std::{
    collections::BTreeMap,
    fmt,
    future::pending,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use everlog_common::{
    clock::{Clock, Nanos, nanos},
    config::Config,
    metrics::{HealthChecks, Metrics},
    random,
};
use everlog_proto::api::enums::v1::IndexedValueType;
use everlog_raft_store::{Key, Store, disk::sim::SimDisk, threads::lock};
use everlog_runtime::{drivers::cluster::Bootstrap, lifecycle};
use everlog_server::join;
use everlog_types::time::Time;
use parking_lot::{Mutex, MutexGuard};
use tokio::{runtime::Handle, sync::oneshot, time::sleep};
use turmoil::Sim;

use super::{
    TICK,
    network::{LinkFault, Network, Outage},
};
use crate::trace;

/// The time at which every run begins: 2027-01-01.
const EPOCH: Nanos = 1_798_761_600_000_000_000;
/// The supervisor restarts a process that has exited after this time.
const RESTART_AFTER: Duration = Duration::from_secs(1);

/// After the faults, a node may still find damage, repair it, and be resynced to another timeline.
const LATE_EXITS_MAX: usize = 4;

/// Set while the tasks of a dead process are dropped. Their destructors would not run in reality.
static IS_KILLING: AtomicBool = AtomicBool::new(false);

pub(crate) fn is_killing() -> bool {
    IS_KILLING.load(Ordering::Relaxed)
}

/// The time since the Unix epoch that a right clock shows.
pub(crate) fn true_time() -> Duration {
    Duration::from_nanos(EPOCH.unsigned_abs()) + trace::now()
}

/// Whether a node has exited because it is no longer a member.
pub(crate) fn is_removal(exit_error: &str) -> bool {
    exit_error.contains("was removed")
}

/// The applied index of each shard.
pub(crate) type Positions = BTreeMap<u64, u64>;

pub(crate) struct Machine {
    pub(crate) index: usize,
    /// The memory that its node seems to use.
    pub(crate) resident_bytes: Arc<AtomicU64>,
    network: Arc<Network>,
    sync_latency: Duration,
    state: Mutex<State>,
}

/// The ways in which a node is taken down. Of several, the last variant applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Down {
    Stopped,
    Killed,
    PowerOff,
}

pub(crate) struct State {
    /// The configuration of the next process.
    pub(crate) config: Config,
    pub(crate) disk: SimDisk,
    /// The encryption key of the latest process's store.
    pub(crate) store_key: Option<Key>,
    /// Whether the supervisor runs a node.
    pub(crate) is_deployed: bool,
    /// The faults that keep the node down.
    pub(crate) down: Vec<Down>,
    pub(crate) process: Option<Process>,
    /// The error with which the last process has exited.
    pub(crate) exit_error: Option<String>,
    /// Whether anything has happened to this machine that may make a node exit.
    pub(crate) may_exit: bool,
    /// The exits since the faults have ended, if they have.
    pub(crate) late_exits: Option<usize>,
    pub(crate) disk_faults: DiskFaults,
    /// The files that were damaged on purpose, and positions that are after all their rows.
    pub(crate) rotten_files: Vec<String>,
    pub(crate) rotten_before: Positions,
    clock_error: Nanos,
    is_off: bool,
    restart_at: Duration,
}

/// The conditions that outlast a process and a power cut.
#[derive(Default)]
pub(crate) struct DiskFaults {
    pub(crate) slow: usize,
    pub(crate) hanging: usize,
    pub(crate) limits: Vec<u64>,
}

#[derive(Default)]
pub(crate) struct Process {
    pub(crate) started: Duration,
    /// The checks of `/readyz` and of `/clusterz`, once the node listens.
    pub(crate) health: Option<(HealthChecks, HealthChecks)>,
    pub(crate) metrics: Option<Metrics>,
    pub(crate) store: Weak<Store>,
    /// Set once the process runs.
    pub(crate) runtime: Option<Handle>,
    clock: Option<Clock>,
    stop: Option<oneshot::Sender<()>>,
    has_exited: bool,
}

impl Machine {
    pub(super) fn new(
        index: usize,
        config: Config,
        network: Arc<Network>,
        sync_latency: Duration,
    ) -> Machine {
        let state = State {
            config,
            disk: SimDisk::new(random::seed()),
            store_key: None,
            is_deployed: false,
            down: Vec::new(),
            process: None,
            exit_error: None,
            may_exit: false,
            late_exits: None,
            disk_faults: DiskFaults::default(),
            rotten_files: Vec::new(),
            rotten_before: Positions::new(),
            clock_error: 0,
            is_off: false,
            restart_at: Duration::ZERO,
        };
        let machine = Machine {
            index,
            resident_bytes: Arc::default(),
            network,
            sync_latency,
            state: Mutex::new(state),
        };
        machine.change_disk(|_| {});
        machine
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// The content of `identity.json`, or null if the directory has none.
    pub(crate) fn identity(&self) -> serde_json::Value {
        serde_json::from_slice(&self.state().disk.content("identity.json")).unwrap_or_default()
    }

    /// Takes the node down until [`Machine::bring_up`], and waits until its process is gone.
    pub(crate) async fn take_down(&self, how: Down) {
        self.state().down.push(how);
        sleep(TICK).await;
        while self.state().process.is_some() {
            sleep(TICK).await;
        }
    }

    pub(crate) fn bring_up(&self, how: Down) {
        let down = &mut self.state().down;
        if let Some(index) = down.iter().position(|it| *it == how) {
            down.remove(index);
        }
    }

    /// Changes the disk or its faults, and mounts it.
    pub(crate) fn change_disk<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        const SLOW_SYNC: Duration = Duration::from_millis(700);
        let mut state = self.state();
        let result = change(&mut state);
        let State { disk, disk_faults: faults, config, .. } = &*state;
        disk.slow_syncs(if faults.slow > 0 { SLOW_SYNC } else { self.sync_latency });
        disk.hang(faults.hanging > 0);
        disk.limit(faults.limits.iter().min().copied());
        disk.mount(&config.data_dir);
        result
    }

    pub(crate) fn step_clock(&self, by: Nanos) {
        let mut state = self.state();
        state.clock_error += by;
        state
            .process
            .iter()
            .flat_map(|process| &process.clock)
            .for_each(|clock| clock.step_machine_time(by));
    }

    /// Stops the machine's clocks and its packets for a while. Its monotonic clock misses that time.
    pub(crate) async fn suspend(&self, duration: Duration) {
        let clock = self.state().process.as_ref().and_then(|process| process.clock.clone());
        let runtime = self.state().process.as_ref().and_then(|process| process.runtime.clone());
        let set_suspended = |is_suspended| {
            // Each host has its own monotonic time.
            let _entered = runtime.as_ref().map(Handle::enter);
            clock.iter().for_each(|clock| clock.set_suspended(is_suspended));
        };

        self.network.begin(self.silence());
        sleep(TICK).await;
        set_suspended(true);
        sleep(duration).await;
        set_suspended(false);
        self.network.end(&self.silence());
    }

    /// The outage of a machine without power, which does not even close its connections.
    pub(crate) fn silence(&self) -> Outage {
        (LinkFault::Hold, self.network.links_from(&[self.index]))
    }

    pub(super) fn reconcile(&self, sim: &mut Sim<'_>) {
        let mut state = self.state();
        let down =
            state.down.iter().max().copied().or((!state.is_deployed).then_some(Down::Stopped));
        let is_cut = state.disk.is_off();
        let is_off = down == Some(Down::PowerOff) || is_cut;
        let was_off = std::mem::replace(&mut state.is_off, is_off);
        let has_exited = state.process.as_ref().is_some_and(|process| process.has_exited);
        let dies = state.process.is_some() && (is_off || has_exited || down == Some(Down::Killed));
        let starts = state.process.is_none()
            && !is_off
            && down.is_none()
            && trace::now() >= state.restart_at;
        if let Some(stop) =
            state.process.as_mut().filter(|_| down.is_some()).and_then(|it| it.stop.take())
        {
            let _ = stop.send(());
        }
        if has_exited && down.is_none() {
            state.restart_at = trace::now() + RESTART_AFTER;
        }
        drop(state);

        if is_off != was_off {
            trace::note(format_args!("{self}: power {}", if is_off { "off" } else { "on" }));
            if is_off {
                self.network.begin(self.silence())
            } else {
                self.network.end(&self.silence())
            }
            self.network.reconcile(sim);
        }
        // A disk that is cut while the machine is already off must be replaced by its survivor too,
        // or it stays off.
        if dies || is_cut || (is_off && !was_off) {
            self.kill(sim, is_off);
        } else if starts {
            self.state().process = Some(Process { started: trace::now(), ..Process::default() });
            sim.bounce(self.to_string());
        }
    }

    fn kill(&self, sim: &mut Sim<'_>, loses_power: bool) {
        let (process, disk) = {
            let mut state = self.state();
            (
                state.process.take(),
                if loses_power { state.disk.survivor() } else { state.disk.reopened() },
            )
        };
        IS_KILLING.store(true, Ordering::Relaxed);
        // The health checks and the metrics have handles of the store, whose threads need their
        // runtime to exit.
        let runtime = process.as_ref().and_then(|process| process.runtime.clone());
        let entered = runtime.as_ref().map(Handle::enter);
        drop((process, entered));
        sim.bounce(self.to_string());
        IS_KILLING.store(false, Ordering::Relaxed);
        self.change_disk(|state| state.disk = disk);
    }

    /// The software of the host. Without a process, it only lets the host reject connections.
    pub(super) async fn boot(self: Arc<Self>) -> turmoil::Result {
        if self.state().process.is_some() {
            tokio::spawn(self.supervise());
        }
        pending().await
    }

    async fn supervise(self: Arc<Self>) {
        let outcome = self.serve().await;
        let mut state = self.state();
        state.exit_error = outcome.err().map(|error| format!("{error:#}"));
        if let Some(error) = state.exit_error.clone() {
            trace::note(format_args!("{self} exits: {error}"));
            if !state.may_exit && !state.disk.is_off() {
                trace::violate(format_args!("a node exits without a fault: {self}: {error}"));
            }
            state.late_exits =
                state.late_exits.map(|exits| exits + usize::from(!is_removal(&error)));
            if state.late_exits > Some(LATE_EXITS_MAX) {
                trace::violate(format_args!("a node is in a crash loop: {self}: {error}"));
            }
        }
        state.process.iter_mut().for_each(|process| process.has_exited = true);
    }

    /// Does what `everlog server` does.
    async fn serve(&self) -> anyhow::Result<()> {
        let (stop, mut stopped) = oneshot::channel();
        let (config, clock) = {
            let mut state = self.state();
            let clock = Clock::simulated(Time(nanos(true_time()) + state.clock_error));
            if let Some(process) = &mut state.process {
                (process.runtime, process.clock) = (Some(Handle::current()), Some(clock.clone()));
                process.stop = Some(stop);
            }
            (state.config.clone(), clock)
        };
        let network = Arc::new(self.network.host(self.index));
        tokio::select! {
            joined = join::join(&config, network.clone()) => joined?,
            _ = &mut stopped => return Ok(()),
        }
        let attributes = [
            ("EverlogConcurrencyKey", IndexedValueType::Keyword),
            ("EverlogConcurrencyLimit", IndexedValueType::Int),
        ];
        let search_attributes =
            attributes.map(|(name, kind)| (name.to_owned(), kind.into())).into();
        let application = everlog_server::application()
            .with_bootstrap(Bootstrap { search_attributes, ..Bootstrap::default() })
            .with_network(network)
            .with_resident_bytes(self.resident_bytes.clone())
            .with_clock(clock);
        let listens = |node: &lifecycle::Node, _: &lifecycle::Addresses| {
            self.state().store_key = node.store.key();
            if let Some(process) = &mut self.state().process {
                process.health = Some((node.health.clone(), node.cluster_health.clone()));
                process.metrics = Some(node.metrics.clone());
                process.store = Arc::downgrade(&node.store);
            }
        };
        let stop = async { stopped.await.unwrap_or_default() };
        lifecycle::run(join::with_assigned_id(config)?, Arc::new(application), listens, stop).await
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "m{}", self.index + 1)
    }
}
